//! A service of an exclusive kind shares its ring with no other, even after metadata loss.

use std::sync::Arc;
use std::time::Duration;

use nats_ring::admin::Admin;
use nats_ring::internals::coord::{Key, Store};
use nats_ring::node::{MetaError, RejoinSettings};
use nats_ring::testing::TestRing;
use nats_ring::types::KeyHash;
use nats_ring::{Bytes, NodeError};
use serde_json::Value;

use crate::ledger::Ledger;

const STATE: Option<&str> = Some("state");
const SECOND: Duration = Duration::from_secs(1);

async fn assert_rejected(ring: &TestRing, name: &str, kind: Option<&'static str>) {
    let error = ring.try_add_node(name, Ledger::of_kind(kind)).await.err();
    assert!(matches!(error, Some(NodeError::Meta(MetaError::Disagrees { what: "service kind", .. }))), "{error:?}");
}

async fn kind_of(ring: &TestRing) -> Option<String> {
    let store = Arc::new(ring.store().clone());
    let admin = Admin::over("test-ring".parse().unwrap(), store, Arc::new(ring.bus())).await.unwrap();

    admin.exclusive_kind().await.unwrap()
}

async fn stored_key_hash(ring: &TestRing) -> Value {
    let meta = ring.store().get(&Key::Meta.text()).await.unwrap().unwrap().value.unwrap();
    serde_json::from_slice::<Value>(&meta).unwrap()["key_hash"].take()
}

#[tokio::test(start_paused = true)]
async fn a_ring_admits_only_nodes_of_its_own_kind() {
    for (own, other) in [(STATE, None), (None, STATE), (STATE, Some("other"))] {
        let ring = TestRing::new();
        ring.add_node("a", Ledger::of_kind(own)).await;
        assert_rejected(&ring, "b", other).await;

        ring.add_node("c", Ledger::of_kind(own)).await;
        ring.settled().await;
        assert_eq!(kind_of(&ring).await.as_deref(), own);
    }
}

#[tokio::test(start_paused = true)]
async fn earlier_releases_can_decode_the_key_hash_only_of_a_ring_without_a_kind() {
    for (kind, expected) in [(None, "xxh3"), (STATE, "xxh3+state")] {
        let ring = TestRing::new();
        ring.add_node("a", Ledger::of_kind(kind)).await;

        let stored = stored_key_hash(&ring).await;
        assert_eq!(stored, expected);
        assert_eq!(serde_json::from_value::<KeyHash>(stored).is_ok(), kind.is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_finds_the_bucket_empty_learns_the_kind_from_the_running_nodes() {
    for (own, other) in [(STATE, None), (None, STATE)] {
        let ring = TestRing::new();
        ring.add_node("a", Ledger::of_kind(own)).await;
        ring.settled().await;

        // The running node answers requests, but is slow to restore the record.
        ring.set_store_delay("a", SECOND / 4, SECOND / 4);
        ring.recreate_store();
        assert_rejected(&ring, "b", other).await;

        ring.set_store_delay("a", Duration::ZERO, Duration::ZERO);
        ring.advance(SECOND * 10).await;
        ring.settled().await;
        assert_eq!(kind_of(&ring).await.as_deref(), own);
    }
}

#[tokio::test(start_paused = true)]
async fn an_ordinary_node_that_founded_a_ring_after_metadata_loss_is_expelled_and_costs_no_state() {
    let ring = TestRing::new();
    let ledgers = [Ledger::of_kind(STATE), Ledger::of_kind(STATE)];
    ring.add_node("a", ledgers[0].clone()).await;
    ring.add_node("b", ledgers[1].clone()).await;
    ring.settled().await;

    for ledger in &ledgers {
        ledger.current_grants().iter().for_each(|grant| ledger.append(grant, Bytes::new()));
    }
    ring.advance(SECOND).await;

    ring.cut("a");
    ring.cut("b");
    ring.recreate_store();
    let founder = ring.add_node("c", Arc::new(Unreplicated)).await;
    founder.ready().await.unwrap();

    ring.heal("a");
    ring.heal("b");
    let exit = tokio::time::timeout(SECOND * 60, founder.wait()).await.unwrap();
    assert!(matches!(exit, Err(NodeError::Meta(MetaError::Disagrees { .. }))), "{exit:?}");

    ring.advance(SECOND * 60).await;
    ring.settled().await;
    assert_eq!(kind_of(&ring).await.as_deref(), STATE);
    assert_eq!(ledgers.map(|ledger| ledger.changes()), [16, 16]);
}

struct Unreplicated;

#[nats_ring::async_trait]
impl nats_ring::Service for Unreplicated {
    async fn handle(&self, _: &nats_ring::Grant, _: nats_ring::Request) -> Result<Bytes, nats_ring::ServiceError> {
        Ok(Bytes::new())
    }
}

#[tokio::test(start_paused = true)]
async fn the_data_directory_remembers_the_kind_when_the_bucket_is_lost() {
    for (own, other) in [(STATE, None), (None, STATE)] {
        let folder = tempfile::tempdir().unwrap();
        let settings = RejoinSettings { keep: Some(folder.path().to_owned()), ..RejoinSettings::default() };
        let ring = TestRing::builder().rejoin_settings(settings).build();
        ring.add_node("a", Ledger::of_kind(own)).await;
        ring.settled().await;
        ring.leave("a").await.unwrap();

        ring.recreate_store();
        assert_rejected(&ring, "a", other).await;

        ring.add_node("a", Ledger::of_kind(own)).await;
        assert_eq!(kind_of(&ring).await.as_deref(), own);
    }
}
