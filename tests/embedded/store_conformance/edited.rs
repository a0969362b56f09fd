//! A bucket keeps its identity across an operator's edit and a server restart, whatever creation time the server
//! reports.

use std::collections::BTreeSet;

use async_nats::jetstream::stream::Config;
use nats_ring::coord::nats::NatsStore;
use nats_ring::internals::coord::nats::bucket_name;
use nats_ring::internals::coord::{Store, WatchScope};

use super::common::nats_server::{NatsServer, ServerOptions, other_creation_server};
use super::fixture::*;
use super::server::{put_in_the_end, until_seen};

/// Changes a setting of the ring's stream, as `nats stream edit` does. Returns the creation time that the server
/// reports.
async fn edit(server: &NatsServer, description: &str) -> String {
    let jetstream = async_nats::jetstream::new(async_nats::connect(server.url()).await.unwrap());
    let stream = jetstream.get_stream(format!("KV_{}", bucket_name(&ring()))).await.unwrap();
    let config = stream.cached_info().config.clone();
    let edited = Config { description: Some(description.to_owned()), ..config };

    jetstream.update_stream(edited).await.unwrap().created.to_string()
}

#[tokio::test]
async fn a_bucket_edited_between_restarts_keeps_its_identity_despite_a_new_creation_time() {
    let program = other_creation_server();
    let mut server = NatsServer::start_with(ServerOptions { program: Some(program), ..ServerOptions::default() });
    let store = NatsStore::open(&server.connect().await, &ring(), None).await.unwrap();

    create(&store, "meta").await;
    let mut at = create(&store, "own.1").await;
    let lease = create(&store, "lease.a").await;
    let identity = store.identity().await.unwrap();
    let mut claims = store.watch(WatchScope::Ring).await.unwrap();
    let mut leases = store.watch(WatchScope::AllLeases).await.unwrap();

    until_seen(&mut claims, "own.1", at).await;
    let mut created = BTreeSet::new();
    for restart in ["first", "second"] {
        server.restart();
        created.insert(edit(&server, restart).await);
        at = put_in_the_end(&store, "own.1", at).await;
        until_seen(&mut claims, "own.1", at).await;
        until_seen(&mut leases, "lease.a", lease).await;
    }

    assert_eq!(created.len(), 2, "this server keeps the time of creation: the test shows nothing");
    assert_eq!(store.identity().await.unwrap(), identity);
}
