//! `RingClient` under metadata faults: watch gaps and duplicates, lost connections, server restarts, a deleted bucket,
//! and a ring recreated with a different shape.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::disallowed_methods)]

use crate::common;

use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream;
use common::eventually::eventually;
use common::nats_server::NatsServer;
use common::recorder::{Embedded, Recorder, settled};
use nats_ring::client::RingClient;
use nats_ring::internals::client::ClientParts;
use nats_ring::internals::coord::mem::{Faults, MemStore};
use nats_ring::internals::coord::{Claim, ClaimState, Key, Meta, Record, Revision, Store};
use nats_ring::internals::rpc::mem::MemSwitch;
use nats_ring::types::{
    BootClock, Epoch, Generation, Incarnation, KeyHash, NodeId, NodeName, PartitionCount, PartitionId, RandomSource,
    RingName,
};
use uuid::Uuid;

const SOON: Duration = Duration::from_secs(30);
const BUCKET: &str = "KV_ring-embedded";

/// A simulated ring, whose metadata the test writes directly.
struct FakeRing {
    store: MemStore,
    /// The client's connection to the store.
    client_store: MemStore,
}

impl FakeRing {
    async fn new(partitions: u16) -> (Self, RingClient) {
        let store = MemStore::new(7);
        let ring = Self { client_store: store.connect(), store };
        ring.meta(1, partitions).await;

        let parts = ClientParts {
            ring: RingName::new("played").unwrap(),
            store: Arc::new(ring.client_store.clone()),
            bus: Arc::new(MemSwitch::new(7).bus()),
            clock: Arc::new(BootClock),
            chance: RandomSource::seeded(7),
        };

        let client = RingClient::start(parts).await.unwrap();
        (ring, client)
    }

    async fn write(&self, key: &Key, record: Record) {
        let current = self.store.get(&key.text()).await.unwrap().map_or(Revision::NONE, |entry| entry.revision);
        self.store.cas(&key.text(), current, record.encode(), SOON).await.unwrap();
    }

    async fn meta(&self, generation: u64, partitions: u16) {
        let meta = Meta::new(
            Uuid::from_u128(1),
            Generation::new(generation),
            PartitionCount::new(partitions).unwrap(),
            KeyHash::Xxh3,
        );

        self.write(&Key::Meta, Record::Meta(meta)).await;
    }

    async fn claim(&self, partition: u16, epoch: u64, owner: &str, state: ClaimState) {
        let incarnation = Incarnation { start: 1, id: Uuid::from_u128(2) };
        let owner = NodeId { node: NodeName::new(owner).unwrap(), incarnation };
        let generation = Generation::new(1);
        let epoch = Epoch::new(epoch);
        let claim = Claim::new(generation, epoch, owner.clone(), vec![owner], state);

        self.write(&Key::Own(PartitionId::new(partition)), Record::Own(claim)).await;
    }
}

async fn until_owned(client: &RingClient, partition: u16, owner: Option<(&str, u64)>) {
    eventually(SOON, &format!("partition {partition} is {owner:?}'s"), || async {
        let route = client.route(PartitionId::new(partition)).map(|r| (r.owner.node.to_string(), r.epoch.get()));
        let wanted = owner.map(|(node, epoch)| (node.to_owned(), epoch));
        if route == wanted { Ok(()) } else { Err(route) }
    })
    .await;
}

#[tokio::test]
async fn routes_stay_correct_across_gaps_duplicates_and_a_lost_connection() {
    let (ring, client) = FakeRing::new(4).await;
    ring.store.set_faults(Faults { watch_repeat: 0.3, watch_gap: 0.3, ..Faults::default() });

    for epoch in 1..40 {
        let owner = if epoch % 2 == 0 { "even" } else { "odd" };
        ring.claim(u16::try_from(epoch % 4).unwrap(), epoch, owner, ClaimState::Held).await;
        tokio::task::yield_now().await;
    }

    until_owned(&client, 3, Some(("odd", 39))).await;
    until_owned(&client, 0, Some(("even", 36))).await;
    ring.client_store.set_connected(false);
    ring.claim(0, 50, "later", ClaimState::Held).await;
    ring.claim(1, 51, "later", ClaimState::Released).await;
    ring.client_store.set_connected(true);
    until_owned(&client, 0, Some(("later", 50))).await;
    until_owned(&client, 1, None).await;
    client.close().await;
}

#[tokio::test]
async fn a_ring_recreated_with_another_shape_is_followed_and_old_routes_are_dropped() {
    let (ring, client) = FakeRing::new(4).await;
    ring.claim(2, 9, "before", ClaimState::Held).await;
    until_owned(&client, 2, Some(("before", 9))).await;

    ring.store.reset();
    ring.meta(2, 4).await;
    ring.claim(1, 1, "after", ClaimState::Held).await;
    until_owned(&client, 1, Some(("after", 1))).await;
    until_owned(&client, 2, None).await;

    ring.store.reset();
    ring.meta(1, 16).await;
    ring.claim(15, 1, "wider", ClaimState::Held).await;
    until_owned(&client, 15, Some(("wider", 1))).await;
    assert_eq!(client.partitions().get(), 16);
    assert_eq!(client.partition_for("key"), KeyHash::Xxh3.partition(b"key", PartitionCount::new(16).unwrap()));
    client.close().await;
}

#[tokio::test]
async fn a_later_generation_is_followed_when_only_its_meta_is_seen() {
    let (ring, client) = FakeRing::new(4).await;
    ring.claim(2, 9, "before", ClaimState::Held).await;
    until_owned(&client, 2, Some(("before", 9))).await;
    ring.meta(2, 8).await;
    eventually(SOON, "the client has read meta again", || async {
        let partitions = client.partitions().get();
        if partitions == 8 { Ok(()) } else { Err(partitions) }
    })
    .await;

    until_owned(&client, 2, Some(("before", 9))).await;
    client.close().await;
}

#[tokio::test]
async fn rolled_back_claims_are_accepted() {
    let (ring, client) = FakeRing::new(4).await;
    ring.claim(0, 1, "first", ClaimState::Held).await;
    ring.claim(0, 2, "lost", ClaimState::Held).await;
    until_owned(&client, 0, Some(("lost", 2))).await;
    ring.store.rollback(1);
    until_owned(&client, 0, Some(("first", 1))).await;
    ring.meta(2, 4).await;
    ring.claim(0, 3, "next", ClaimState::Held).await;
    until_owned(&client, 0, Some(("next", 3))).await;
    client.close().await;
}

/// Retries a call until `owner` responds. Panics after `SOON`.
async fn until_answered(client: &RingClient, owner: &str) {
    eventually(SOON, "the owner answers", || async {
        match client.call("key", "who", "").timeout(Duration::from_secs(1)).await {
            Ok(reply) if reply.node.as_str() == owner => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

#[tokio::test]
async fn calls_succeed_after_a_server_restart_and_after_bucket_deletion() {
    let mut server = NatsServer::start();
    let embedded = Embedded::fast(server.connect_options());
    let one = embedded.start("one", Recorder::new("one")).await;
    settled(&one, 1, SOON).await;
    let ring = RingName::new("embedded").unwrap();
    let client = RingClient::connect(server.connect_options(), ring).await.unwrap();
    until_answered(&client, "one").await;

    server.restart();
    until_answered(&client, "one").await;
    let two = embedded.start("two", Recorder::new("two")).await;
    settled(&two, 2, SOON).await;
    one.shutdown().await.unwrap();
    until_answered(&client, "two").await;

    let jetstream = jetstream::new(async_nats::connect(server.url()).await.unwrap());
    jetstream.delete_stream(BUCKET).await.unwrap();
    eventually(SOON, "the ring goes on under the next generation", || async {
        let epochs: Vec<_> = two.status().partitions.iter().map(|partition| partition.epoch.get()).collect();
        // The new generation's epochs start above any that the previous generation could have used.
        if epochs.iter().all(|epoch| *epoch > 1 << 32) { Ok(()) } else { Err(epochs) }
    })
    .await;
    until_answered(&client, "two").await;
    two.shutdown().await.unwrap();
}
