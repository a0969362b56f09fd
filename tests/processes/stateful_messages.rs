//! A Rust handler takes several stream messages in one turn.

use std::collections::BTreeSet;
use std::time::Duration;

use async_nats::jetstream::stream::Config;
use nats_ring::consumer::{StreamMessage, StreamOptions};
use nats_ring::state::{StateHandler, Stateful, Turn};
use nats_ring::{Bytes, ConnectOptions, NodeBuilder, Request, ServiceError, async_trait, json};

use crate::common::cluster::Cluster;
use crate::common::eventually::eventually;

const LIMIT: Duration = Duration::from_secs(60);
const MESSAGES: usize = 200;

/// The IDs of the messages, with one list for each call of the handler.
type Calls = Vec<Vec<String>>;

struct OneAtATime;
struct AllAtOnce;

#[async_trait]
impl StateHandler for OneAtATime {
    type State = Calls;

    async fn call(&self, turn: &mut Turn<Calls>, _: Request) -> Result<Bytes, ServiceError> {
        json(&turn.state().cloned().unwrap_or_default())
    }

    async fn message(&self, turn: &mut Turn<Calls>, message: &StreamMessage) -> Result<(), ServiceError> {
        assert_eq!((turn.id(), message.attempt), (turn.message_id(message), 1));

        let id = turn.id().to_string();
        turn.state_or_default().push(vec![id]);

        Ok(())
    }
}

#[async_trait]
impl StateHandler for AllAtOnce {
    type State = Calls;

    async fn call(&self, turn: &mut Turn<Calls>, request: Request) -> Result<Bytes, ServiceError> {
        OneAtATime.call(turn, request).await
    }

    async fn messages(&self, turn: &mut Turn<Calls>, messages: &[StreamMessage]) -> Result<(), ServiceError> {
        let ids = Vec::from_iter(messages.iter().map(|message| turn.message_id(message).to_string()));
        assert_eq!(ids.last(), Some(&turn.id().to_string()));

        turn.state_or_default().push(ids);
        Ok(())
    }
}

async fn cluster_with_backlog() -> Cluster {
    let cluster = Cluster::start();
    let jetstream = async_nats::jetstream::new(async_nats::connect(cluster.server.url()).await.unwrap());
    let config = Config { name: "ORDERS".to_owned(), subjects: vec!["orders.*".to_owned()], ..Config::default() };
    jetstream.create_stream(config).await.unwrap();

    for _ in 0..MESSAGES {
        jetstream.publish("orders.a", "1".into()).await.unwrap().await.unwrap();
    }

    cluster
}

fn node(cluster: &Cluster) -> NodeBuilder {
    NodeBuilder::new(ConnectOptions::new([cluster.server.url()]), "billing".parse().unwrap(), "w1".parse().unwrap())
}

/// Runs a node without a data directory until it has handled the backlog.
async fn consume(cluster: &Cluster, service: Stateful<impl StateHandler>) -> Calls {
    let ring = service.temporary().consume(StreamOptions::new("ORDERS")).start(node(cluster)).await.unwrap();

    let calls = eventually(LIMIT, "the backlog is handled", || async {
        let reply = ring.call("orders.a", "read", "").await.map_err(|error| error.to_string())?;
        let calls: Calls = reply.json().unwrap();

        if calls.concat().len() == MESSAGES { Ok(calls) } else { Err(format!("{} calls", calls.len())) }
    })
    .await;

    ring.shutdown().await.unwrap();
    calls
}

#[tokio::test]
async fn a_message_has_the_same_id_whichever_others_share_its_turn() {
    let cluster = cluster_with_backlog().await;

    let alone = consume(&cluster, Stateful::new(AllAtOnce)).await;
    let shared = consume(&cluster, Stateful::new(AllAtOnce).messages_per_turn(25)).await;
    let by_default_method = consume(&cluster, Stateful::new(OneAtATime).messages_per_turn(25)).await;

    assert_eq!((alone.len(), BTreeSet::from_iter(alone.concat()).len()), (MESSAGES, MESSAGES));
    assert_eq!(shared.iter().map(Vec::len).max(), Some(25));
    assert_eq!(shared.concat(), alone.concat());
    assert_eq!(by_default_method, alone);
}

#[tokio::test]
async fn a_number_outside_1_to_1000_is_rejected_at_the_start() {
    let cluster = Cluster::start();

    for messages in [0, 1001] {
        let Err(error) = Stateful::new(AllAtOnce).temporary().messages_per_turn(messages).start(node(&cluster)).await
        else {
            panic!("{messages} is accepted");
        };

        assert!(error.to_string().contains("messages per turn") && error.to_string().contains("1 to 1000"), "{error}");
    }
}
