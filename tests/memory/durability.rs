//! `ChangeLog::durable` completes only for writes that every member could recover from its disk.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use futures::{FutureExt, StreamExt};
use nats_ring::internals::rpc::Bus;
use nats_ring::node::RejoinSettings;
use nats_ring::service::NotCommitted;
use nats_ring::testing::TestRing;
use nats_ring::{Bytes, Grant};
use tokio::time::timeout;

use crate::ledger::Ledger;

const SECOND: Duration = Duration::from_secs(1);
/// Shorter than the intervals of the periodic sync and of the check for missing checkpoints.
const PROMPTLY: Duration = Duration::from_millis(200);
/// The envelope head of a durability request, which names partition 65533.
const REQUEST_HEAD: &[u8] = b"\x01\x03\x00\xfd\xff\x03";

struct Fixture {
    ring: TestRing,
    folder: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        let folder = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let settings = RejoinSettings { keep: Some(folder.path().to_owned()), ..RejoinSettings::default() };
        let ring = TestRing::builder().partitions(8).rejoin_settings(settings).keep_every(Some(SECOND * 3600)).build();

        Self { ring, folder }
    }

    async fn start<const N: usize>(&self, names: [&str; N]) -> [Arc<Ledger>; N] {
        let ledgers = names.map(|_| Ledger::of_kind(None));
        for (name, ledger) in names.iter().zip(&ledgers) {
            self.ring.add_node(*name, ledger.clone()).await;
        }

        self.ring.settled().await;
        ledgers
    }

    fn has_checkpoint(&self, node: &str, grant: &Grant) -> bool {
        self.folder.path().join(format!("test-ring.{node}.{}.base", grant.partition)).exists()
    }
}

fn durable(grant: &Grant) -> BoxFuture<'static, Result<(), NotCommitted>> {
    grant.log().unwrap().durable().unwrap()
}

fn write(ledger: &Ledger, grant: &Grant) -> BoxFuture<'static, Result<(), NotCommitted>> {
    ledger.append(grant, Bytes::from_static(b"change"));
    durable(grant)
}

fn problem(grant: &Grant) -> Option<String> {
    grant.log().unwrap().durability_problem()
}

#[tokio::test(start_paused = true)]
async fn concurrent_waits_of_all_partitions_share_their_requests_and_a_repeated_wait_needs_none() {
    let fixture = Fixture::new();
    let [a, _, _] = fixture.start(["a", "b", "c"]).await;
    fixture.ring.advance(SECOND * 2).await;

    let grants = a.current_grants();
    let bus = fixture.ring.bus();
    let mut messages = bus.subscribe("test-ring.node.b.*.copy", None, 4096).await.unwrap();
    let waits = Vec::from_iter(grants.iter().cycle().take(300).map(|grant| write(&a, grant)));
    let outcomes = timeout(PROMPTLY, join_all(waits)).await.unwrap();
    assert_eq!(outcomes, [Ok(()); 300]);

    let received = std::iter::from_fn(|| messages.next().now_or_never().flatten());
    let requests = received.filter(|message| message.payload.starts_with(REQUEST_HEAD)).count();
    assert!(grants.len() > 1);
    assert!((1..=3).contains(&requests), "{requests} requests");

    assert_eq!(durable(&grants[0]).now_or_never(), Some(Ok(())));
    assert_eq!(write(&a, &grants[0]).now_or_never(), None);
}

#[tokio::test(start_paused = true)]
async fn a_new_replica_is_awaited_and_writes_its_checkpoint_promptly() {
    let fixture = Fixture::new();
    let [a] = fixture.start(["a"]).await;
    fixture.ring.add_node("b", Ledger::of_kind(None)).await;

    let find_replicated = async {
        loop {
            match a.current_grants().into_iter().find(|grant| grant.log().unwrap().copies().in_sync == 2) {
                Some(grant) => return grant,
                None => fixture.ring.advance(Duration::from_millis(1)).await,
            }
        }
    };

    let grant = timeout(SECOND * 30, find_replicated).await.unwrap();
    assert!(!fixture.has_checkpoint("b", &grant));
    assert_eq!(timeout(PROMPTLY, durable(&grant)).await, Ok(Ok(())));
    assert!(fixture.has_checkpoint("b", &grant));
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_cannot_write_checkpoints_is_named_and_awaited_until_it_can() {
    let fixture = Fixture::new();
    let [a] = fixture.start(["a"]).await;
    let b = Ledger::of_kind(None);
    b.fails_checkpoints.store(true, Ordering::SeqCst);
    fixture.ring.add_node("b", b.clone()).await;
    fixture.ring.settled().await;

    let grant = a.current_grants().remove(0);
    let mut wait = write(&a, &grant);
    assert!(timeout(SECOND * 20, &mut wait).await.is_err());
    assert!(problem(&grant).unwrap().starts_with("b cannot save writes to disk"));

    // Nothing polls the wait meanwhile, as when the service rejects all calls.
    b.fails_checkpoints.store(false, Ordering::SeqCst);
    fixture.ring.advance(SECOND * 2).await;
    assert_eq!(problem(&grant), None);
    assert_eq!(timeout(PROMPTLY, wait).await, Ok(Ok(())));
}

#[tokio::test(start_paused = true)]
async fn a_paused_log_is_awaited_until_it_is_replaced_and_then_recovers_every_write() {
    let fixture = Fixture::new();
    let [a] = fixture.start(["a"]).await;
    let grant = a.current_grants().remove(0);

    // The log is paused when more than 64 MiB are queued.
    a.fails_checkpoints.store(true, Ordering::SeqCst);
    let body = Bytes::from(vec![0; 700_000]);
    (0..100).for_each(|_| a.append(&grant, body.clone()));

    let mut wait = durable(&grant);
    assert_eq!(timeout(SECOND, grant.log().unwrap().synced().unwrap()).await, Ok(Ok(())));
    assert!(timeout(SECOND * 5, &mut wait).await.is_err());
    assert!(problem(&grant).unwrap().contains("paused"));

    a.fails_checkpoints.store(false, Ordering::SeqCst);
    assert_eq!(timeout(SECOND * 10, wait).await, Ok(Ok(())));
    assert_eq!(problem(&grant), None);

    fixture.ring.crash("a").await;
    let [restarted] = fixture.start(["a"]).await;
    assert_eq!(restarted.changes(), 100);
}

#[tokio::test(start_paused = true)]
async fn a_member_that_dies_is_awaited_only_until_it_leaves_the_set() {
    let fixture = Fixture::new();
    let [a, _, _] = fixture.start(["a", "b", "c"]).await;
    let grant = a.current_grants().remove(0);

    a.append(&grant, Bytes::new());
    fixture.ring.advance(PROMPTLY).await;
    fixture.ring.crash("c").await;

    let mut wait = durable(&grant);
    assert!(timeout(PROMPTLY, &mut wait).await.is_err());
    assert_eq!(timeout(SECOND * 10, wait).await, Ok(Ok(())));
}

#[tokio::test(start_paused = true)]
async fn a_drain_makes_the_last_writes_durable_before_it_hands_them_off() {
    let fixture = Fixture::new();
    let [a, _] = fixture.start(["a", "b"]).await;
    let grants = a.current_grants();
    write(&a, &grants[0]).await.unwrap();

    grants.iter().for_each(|grant| a.append(grant, Bytes::new()));
    fixture.ring.leave("a").await.unwrap();
    for grant in &grants {
        assert_eq!(durable(grant).now_or_never(), Some(Ok(())));
    }

    assert_eq!(write(&a, &grants[0]).await, Err(NotCommitted));
}

#[tokio::test(start_paused = true)]
async fn a_wait_for_committed_writes_completes_after_their_partition_has_moved() {
    let fixture = Fixture::new();
    let [a] = fixture.start(["a"]).await;
    let grants = a.current_grants();
    grants.iter().for_each(|grant| a.append(grant, Bytes::new()));

    fixture.start(["b"]).await;
    let moved = grants.iter().find(|grant| !grant.is_current()).unwrap();
    assert_eq!(timeout(PROMPTLY, durable(moved)).await, Ok(Ok(())));
}

#[tokio::test(start_paused = true)]
async fn an_owner_without_a_log_reports_that_as_its_problem() {
    let ring = TestRing::new();
    let a = Ledger::of_kind(None);
    ring.add_node("a", a.clone()).await;
    ring.settled().await;

    let grant = a.current_grants().remove(0);
    assert!(grant.log().unwrap().durable().is_none());
    assert!(problem(&grant).unwrap().contains("--data-dir"));
}
