//! A node of the stand-in: responds to bundles of requests and to replication messages, and serves HTTP.

use std::sync::Arc;

use async_nats::Subscriber;
use futures::StreamExt;
use tokio::task::JoinSet;

use super::connection::Connection;
use super::front::Front;
use super::replication::Replication;
use super::wire::{self, Operation};
use crate::Done;

/// Runs node `me` of `nodes` until one of its tasks fails. The port opens once the node is subscribed.
pub(crate) async fn serve(nats: &str, me: usize, nodes: usize, port: u16) -> Done {
    let mut tasks = JoinSet::new();
    let connection = Connection::open(nats, nodes, &mut tasks).await?;
    let replication = Replication::start(Arc::clone(&connection), me, &mut tasks);
    let messages = connection.client.subscribe(wire::subject(me, "*")).await?;

    connection.client.flush().await?;
    tasks.spawn(read(messages, Arc::clone(&connection), Arc::clone(&replication)));
    tasks.spawn(Front { me, connection, replication }.serve(port));

    tasks.join_next().await.ok_or("the node has no tasks")??
}

async fn read(mut messages: Subscriber, connection: Arc<Connection>, replication: Arc<Replication>) -> Done {
    while let Some(message) = messages.next().await {
        let inbox = message.reply.ok_or("a message has no reply subject")?;

        if message.subject.ends_with(".copy") {
            connection.client.publish(inbox, wire::outcomes(&message.payload)).await?;
            continue;
        }

        for (token, request) in wire::frames(message.payload) {
            match Operation::of_request(&request).ok_or("unknown operation")? {
                Operation::Get => connection.respond(&inbox, token, Operation::Get),
                Operation::EventualSet => {
                    replication.append(&request, None)?;
                    connection.respond(&inbox, token, Operation::EventualSet);
                }
                Operation::QuorumSet => replication.append(&request, Some((inbox.clone(), token)))?,
            }
        }
    }

    Err("the connection was closed".into())
}
