//! A watch whose requests for consumers get no response, as when a cluster places them on an unreachable server.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_nats::{Client, Subscriber};
use futures::{StreamExt, TryStreamExt};
use nats_ring::connect::{ConnectOptions, Connection};
use nats_ring::coord::nats::NatsStore;
use nats_ring::internals::coord::nats::bucket_name;
use nats_ring::internals::coord::{Store, WatchItem, WatchScope};

use super::fixture::*;
use super::server::until_seen;

/// The API of a domain that exists only through `relay`. A store treats any domain as a cluster.
const RELAYED_API: &str = "$JS.relayed.API";

/// Forwards requests to the server's own API. While `is_lossy`, drops the first request for each filter's consumer in
/// each attempt to open a watch.
async fn relay(client: Client, mut requests: Subscriber, is_lossy: Arc<AtomicBool>) {
    let mut requested_filters = HashSet::new();

    while let Some(request) = requests.next().await {
        let body: serde_json::Value = serde_json::from_slice(&request.payload).unwrap_or_default();

        let starts_attempt = request.subject.contains("STREAM.INFO") && body.get("subjects_filter").is_none();
        if starts_attempt {
            requested_filters.clear();
        }

        let filter = body["config"]["filter_subject"].as_str();
        let is_first = filter.is_some_and(|filter| requested_filters.insert(filter.to_owned()));
        if is_first && is_lossy.load(Ordering::Relaxed) {
            continue;
        }

        let subject = request.subject.replace(RELAYED_API, "$JS.API");
        let reply = request.reply.unwrap_or_else(|| client.new_inbox().into());
        client.publish_with_reply(subject, reply, request.payload).await.unwrap();
    }
}

#[tokio::test]
async fn a_lost_watch_is_replaced_although_the_first_request_for_each_consumer_is_lost() {
    let real = NatsFixture::open().await;
    let client = async_nats::connect(real.server.url()).await.unwrap();
    let requests = client.subscribe(format!("{RELAYED_API}.>")).await.unwrap();
    let is_lossy = Arc::new(AtomicBool::new(false));
    tokio::spawn(relay(client, requests, Arc::clone(&is_lossy)));

    let options = ConnectOptions::new([format!("{}?domain=relayed", real.server.url())]);
    let connection = Connection::open(&options).await.unwrap();
    let store = NatsStore::open(&connection, &ring(), None).await.unwrap();
    let mut watch = store.watch(WatchScope::Ring).await.unwrap();
    snapshot(&mut watch).await;

    is_lossy.store(true, Ordering::Relaxed);

    let stream = real.jetstream().await.get_stream(format!("KV_{}", bucket_name(&ring()))).await.unwrap();
    let consumers: Vec<String> = stream.consumer_names().try_collect().await.unwrap();
    stream.delete_consumer(&consumers[0]).await.unwrap();

    let item = next(&mut watch).await;
    assert!(matches!(item, WatchItem::Gap(_)), "{item:?}");

    let revision = create(&real.store, "own.1").await;
    until_seen(&mut watch, "own.1", revision).await;
}
