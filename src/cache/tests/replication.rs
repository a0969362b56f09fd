//! Tests of replicas following their owner and taking over, and of consistency levels that are rejected, awaited or not
//! reached.

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::sync::watch;

use super::*;
use crate::cache::model::consistency::await_replication;
use crate::cache::protocol::native::encode_command;
use crate::replica::ReplicatedChange;
use crate::service::NOT_ENOUGH_REPLICAS;
use crate::service::{ChangeLog, NotCommitted, Release, ReplicationState};
use crate::types::{Consistency, Time};

/// A fake log that records changes and commits only when the test says so.
#[derive(Debug)]
pub(super) struct FakeChangeLog {
    changes: Mutex<Vec<ReplicatedChange>>,
    state: Mutex<ReplicationState>,
    committed: watch::Sender<Option<Version>>,
}

impl FakeChangeLog {
    /// A log with `in_sync` of `factor` replicas in sync.
    pub(super) fn new(in_sync: usize, factor: usize) -> Arc<Self> {
        let state = Mutex::new(ReplicationState { in_sync, factor, consistency: Consistency::Eventual });
        Arc::new(Self { changes: Mutex::default(), state, committed: watch::Sender::new(None) })
    }

    pub(super) fn take(&self) -> Vec<ReplicatedChange> {
        std::mem::take(&mut *self.changes.lock())
    }

    pub(super) fn commit(&self, version: Version) {
        self.committed.send_replace(Some(version));
    }
}

impl ChangeLog for FakeChangeLog {
    fn append(&self, change: ReplicatedChange) {
        self.changes.lock().push(change);
    }

    fn copies(&self) -> ReplicationState {
        *self.state.lock()
    }

    fn committed(&self, version: Version) -> BoxFuture<'static, Result<ReplicationState, NotCommitted>> {
        let mut committed = self.committed.subscribe();
        let state = self.copies();
        async move {
            committed.wait_for(|upto| upto.is_some_and(|upto| upto >= version)).await.map_err(|_| NotCommitted)?;
            Ok(state)
        }
        .boxed()
    }
}

const PARTITION: PartitionId = PartitionId::new(0);

async fn owner(epoch: u64, log: &Arc<FakeChangeLog>) -> (Node, Grant) {
    node().owning(grant(0, epoch).with_log(log.clone())).await
}

async fn contents(node: &Node, grant: &Grant, keys: u32) -> Vec<Option<(Vec<u8>, Version)>> {
    let mut all = Vec::new();
    for key in 0..keys {
        all.push(node.get(grant, format!("k{key}").as_bytes()).await.map(|entry| (entry.value, entry.version)));
    }

    all
}

async fn write_at_random(node: &Node, grant: &Grant, rng: &mut StdRng, keys: u32) {
    let key = format!("k{}", rng.random_range(0..keys));
    match rng.random_range(0..4) {
        0 => _ = node.delete(grant, key.as_bytes()).await,
        1 => _ = node.set_ttl(grant, key.as_bytes(), rng.random::<bool>().then_some(50_000)).await,
        _ => {
            let value = rng.random::<u32>().to_string();
            node.set(grant, key.as_bytes(), value.as_bytes(), rng.random::<bool>().then_some(90_000)).await;
        }
    }
}

#[tokio::test]
async fn a_full_sync_during_writes_matches_the_owner() {
    const KEYS: u32 = 30;

    for seed in 0..200 {
        let mut rng = StdRng::seed_from_u64(seed);
        let log = FakeChangeLog::new(1, 3);
        let (owner, epoch_1) = owner(1, &log).await;

        for _ in 0..60 {
            write_at_random(&owner, &epoch_1, &mut rng, KEYS).await;
        }

        log.take();
        let replica = node();
        replica.clock.advance(Duration::from_secs(seed));
        replica.cache.clear(PARTITION);

        let mut chunks = owner.cache.snapshot(&epoch_1, 400).await.unwrap();
        while let Some(chunk) = chunks.next().await {
            replica.cache.copy_chunk(PARTITION, chunk.unwrap(), Duration::ZERO).unwrap();

            for _ in 0..rng.random_range(0..9) {
                write_at_random(&owner, &epoch_1, &mut rng, KEYS).await;
            }
        }

        let now = replica.clock.now();
        let changes: Vec<ReplicatedChange> =
            log.take().into_iter().map(|change| ReplicatedChange { made: now, ..change }).collect();
        for batch in changes.chunks(7) {
            replica.cache.copy_changes(PARTITION, batch).unwrap();
        }

        let expected = contents(&owner, &epoch_1, KEYS).await;
        let epoch_2 = grant(0, 2).with_log(FakeChangeLog::new(1, 3));
        replica.own(&epoch_2).await;
        assert_eq!(contents(&replica, &epoch_2, KEYS).await, expected, "seed {seed}");
        assert_eq!(replica.set(&epoch_2, b"k0", b"1", None).await, version(2, 1));
    }
}

#[tokio::test]
async fn transit_time_of_changes_and_chunks_is_subtracted_from_the_ttl() {
    let log = FakeChangeLog::new(2, 3);
    let (owner, epoch_1) = owner(1, &log).await;
    owner.set(&epoch_1, b"chunk", b"1", Some(10_000)).await;

    let chunk = owner.cache.snapshot(&epoch_1, 4096).await.unwrap().next().await.unwrap().unwrap();
    log.take();
    owner.set(&epoch_1, b"change", b"1", Some(10_000)).await;

    let replica = node();
    replica.clock.advance(Duration::from_secs(100));
    replica.cache.clear(PARTITION);
    replica.cache.copy_chunk(PARTITION, chunk, Duration::from_secs(3)).unwrap();

    let made = replica.clock.now();
    replica.clock.advance(Duration::from_secs(4));

    let changes: Vec<ReplicatedChange> =
        log.take().into_iter().map(|change| ReplicatedChange { made, ..change }).collect();
    replica.cache.copy_changes(PARTITION, &changes).unwrap();

    let epoch_2 = grant(0, 2);
    replica.own(&epoch_2).await;

    let remaining_ttl_ms_of = |entry: Option<ReadEntry>| entry.and_then(|entry| entry.remaining_ttl_ms);
    assert_eq!(
        remaining_ttl_ms_of(replica.get(&epoch_2, b"chunk").await),
        Some(3_000),
        "3 s in transit, then 4 s at the replica"
    );
    assert_eq!(remaining_ttl_ms_of(replica.get(&epoch_2, b"change").await), Some(6_000));
}

/// The replica applies the changes after both the original TTL and that of the first touch could have expired the
/// entry.
#[tokio::test]
async fn a_new_ttl_reaches_a_replica_that_considers_the_entry_expired() {
    for (chunk_before, persists) in [(false, false), (true, false), (false, true), (true, true)] {
        let log = FakeChangeLog::new(2, 3);
        let (owner, epoch_1) = owner(1, &log).await;
        let replica = node();

        replica.clock.advance(Duration::from_secs(1_000));
        let replica_start = replica.clock.now();
        replica.cache.clear(PARTITION);
        owner.set(&epoch_1, b"k", b"[1]", Some(30_000)).await;

        if chunk_before {
            owner.clock.advance(Duration::from_secs(5));
            replica.clock.advance(Duration::from_secs(5));

            let chunk = owner.cache.snapshot(&epoch_1, 4096).await.unwrap().next().await.unwrap().unwrap();
            replica.cache.copy_chunk(PARTITION, chunk, Duration::ZERO).unwrap();
        }

        for seconds in [20, 40] {
            owner.clock.advance(Duration::from_secs(seconds) - owner.clock.now().since(Time::ZERO));
            let ttl_ms = (!persists || seconds == 20).then_some(30_000);
            assert!(owner.set_ttl(&epoch_1, b"k", ttl_ms).await.is_some());
        }

        replica.clock.advance(Duration::from_secs(45) - replica.clock.now().since(replica_start));
        replica.sweep(100);
        owner.clock.advance(Duration::from_secs(5));

        // Both clocks are 45 s past their start, so each change has the same offset on both.
        let made = |change: &ReplicatedChange| replica_start + change.made.since(Time::ZERO);
        let changes = log.take().into_iter().map(|change| ReplicatedChange { made: made(&change), ..change });
        replica.cache.copy_changes(PARTITION, &changes.collect::<Vec<_>>()).unwrap();

        let epoch_2 = grant(0, 2);
        replica.own(&epoch_2).await;

        let expected = owner.get(&epoch_1, b"k").await.unwrap();
        assert_eq!((expected.version, expected.age_ms), (version(1, 3), 45_000));
        assert_eq!(expected.remaining_ttl_ms, (!persists).then_some(25_000));
        assert_eq!(replica.get(&epoch_2, b"k").await, Some(expected), "chunk {chunk_before}, persists {persists}");
    }
}

#[tokio::test]
async fn a_former_owner_follows_its_successor_and_may_own_again() {
    let log = FakeChangeLog::new(2, 2);
    let (first, epoch_1) = owner(1, &log).await;
    first.set(&epoch_1, b"a", b"1", None).await;
    first.cache.on_release(std::slice::from_ref(&epoch_1), Release::Handoff).await.unwrap();
    first.cache.follow(PARTITION);

    let second = node();
    second.cache.clear(PARTITION);
    second.cache.copy_changes(PARTITION, &log.take()).unwrap();

    let epoch_2 = grant(0, 2).with_log(log.clone());
    second.own(&epoch_2).await;
    second.set(&epoch_2, b"b", b"2", None).await;
    second.delete(&epoch_2, b"a").await;
    first.cache.copy_changes(PARTITION, &log.take()).unwrap();

    let epoch_3 = grant(0, 3);
    first.own(&epoch_3).await;
    assert_eq!(first.get(&epoch_3, b"a").await, None);
    assert_eq!(first.get(&epoch_3, b"b").await.unwrap().version, version(2, 1));
    assert_eq!(first.set(&epoch_3, b"b", b"3", None).await, version(3, 1));
}

#[tokio::test]
async fn an_undecodable_change_is_rejected() {
    let node = node();
    let change = ReplicatedChange { version: version(1, 1), made: node.clock.now(), body: Bytes::from_static(b"\x09") };
    let error = node.cache.copy_changes(PARTITION, &[change]).unwrap_err();
    assert!(error.to_string().contains("format 9"), "{error}");
    assert!(node.cache.copy_chunk(PARTITION, Bytes::from_static(b"\x01\x00\xff"), Duration::ZERO).is_err());
}

async fn execute_at(
    node: &Node,
    grant: &Grant,
    operation: &Command<'_>,
    level: Consistency,
) -> Result<Bytes, ServiceError> {
    let payload = encode_command(operation, Some(level), 0).unwrap();
    node.cache.handle(grant, request(operation.name(), b"k", payload, Form::Native)).await
}

#[tokio::test]
async fn too_few_in_sync_replicas_reject_a_request_before_execution() {
    for (in_sync, factor, eventual, quorum, strong) in [
        (1, 1, true, true, true),
        (1, 2, true, false, false),
        (1, 3, true, false, false),
        (2, 3, true, true, false),
        (3, 3, true, true, true),
    ] {
        let log = FakeChangeLog::new(in_sync, factor);
        log.commit(version(9, 0));

        let (node, epoch_1) = owner(1, &log).await;
        for (level, is_accepted) in Consistency::ALL.into_iter().zip([eventual, quorum, strong]) {
            log.take();

            for operation in [set(b"1", None), DELETE, Command::Get] {
                let response = execute_at(&node, &epoch_1, &operation, level).await;
                assert_eq!(response.is_ok(), is_accepted, "{in_sync} of {factor}, {level}, {operation:?}");

                if let Err(error) = response {
                    assert_eq!(error.code, NOT_ENOUGH_REPLICAS);
                    assert!(error.message.contains(&format!("it has {in_sync} of")), "{error}");
                }
            }

            assert_eq!(log.take().is_empty(), !is_accepted);
        }
    }
}

#[tokio::test]
async fn a_response_waits_until_the_replicas_have_the_write_it_depends_on() {
    let log = FakeChangeLog::new(3, 3);
    let (node, epoch_1) = owner(1, &log).await;
    assert!(
        execute_at(&node, &epoch_1, &Command::Get, Consistency::Quorum).now_or_never().is_none(),
        "nothing is committed yet"
    );

    node.set(&epoch_1, b"k", b"1", None).await;

    for level in [Consistency::Quorum, Consistency::Strong] {
        let mut read = Box::pin(execute_at(&node, &epoch_1, &Command::Get, level));
        assert!((&mut read).now_or_never().is_none(), "only the owner has the entry that was read");
        assert!(execute_at(&node, &epoch_1, &Command::Get, Consistency::Eventual).now_or_never().is_some());
    }

    log.commit(version(1, 1));
    assert!(execute_at(&node, &epoch_1, &Command::Get, Consistency::Strong).await.is_ok());

    let mut write = Box::pin(execute_at(&node, &epoch_1, &DELETE, Consistency::Quorum));
    assert!((&mut write).now_or_never().is_none());

    let mut absent = Box::pin(execute_at(&node, &epoch_1, &Command::Get, Consistency::Quorum));
    assert!((&mut absent).now_or_never().is_none(), "the miss depends on the uncommitted deletion");

    log.commit(version(1, 2));
    assert!(write.await.is_ok() && absent.await.is_ok());
}

#[tokio::test]
async fn a_level_not_reached_after_execution_is_an_unknown_outcome() {
    let log = FakeChangeLog::new(3, 3);
    let (node, epoch_1) = owner(1, &log).await;
    node.set(&epoch_1, b"k", b"1", None).await;

    // A replica left the in-sync set meanwhile. The remaining ones have the write.
    let shrunk_log = FakeChangeLog::new(2, 3);
    shrunk_log.commit(version(1, 1));

    let result = await_replication(&epoch_1.with_log(shrunk_log), Consistency::Strong, version(1, 1)).await;

    let error = result.unwrap_err();
    assert_eq!(error.code, "unknown");
    assert!(error.message.contains("only 2"), "{error}");
}

#[tokio::test]
async fn plain_clients_name_a_consistency_in_a_field() {
    let log = FakeChangeLog::new(1, 3);
    let (node, epoch_1) = owner(1, &log).await;
    let set = |level: &str| format!(r#"{{"key":"k","value":1,"consistency":{level}}}"#);

    for level in ["null", r#""eventual""#] {
        assert!(node.plain(&epoch_1, "set", "k", &set(level)).await.is_ok(), "{level}");
    }

    for (level, code) in [(r#""strong""#, NOT_ENOUGH_REPLICAS), (r#""all""#, "bad_request"), ("3", "bad_request")] {
        let error = node.plain(&epoch_1, "set", "k", &set(level)).await.unwrap_err();
        assert_eq!(error.code, code, "{level}");
    }

    let escaped = r#"{"key":"k","value":1,"\u0063onsistency":"quorum"}"#;
    assert_eq!(node.plain(&epoch_1, "set", "k", escaped).await.unwrap_err().code, NOT_ENOUGH_REPLICAS);

    let quorum = r#"{"key":"k","consistency":"quorum"}"#;
    for operation in ["get", "delete", "persist", "inspect"] {
        assert_eq!(node.plain(&epoch_1, operation, "k", quorum).await.unwrap_err().code, NOT_ENOUGH_REPLICAS);
    }
}

#[tokio::test]
async fn a_comparison_waits_while_two_scans_are_running() {
    let (node, epoch_1) = node().owning(grant(0, 1)).await;

    let process = crate::types::Process::real();
    let start_scan = || {
        let (finish, finished) = tokio::sync::oneshot::channel::<()>();
        let scan = node.cache.store.scan_threads.run(&process, move || finished.blocking_recv());

        assert!(futures::FutureExt::now_or_never(scan).is_none());
        finish
    };
    let scans = [start_scan(), start_scan()];

    let command = Command::Digests { bits: 4 };
    let mut comparison = Box::pin(node.native(&epoch_1, b"k", &command));
    assert!(tokio::time::timeout(Duration::from_millis(200), &mut comparison).await.is_err());

    drop(scans);
    tokio::time::timeout(Duration::from_secs(30), comparison).await.unwrap().unwrap();
}
