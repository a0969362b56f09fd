//! Tests of a client's commands for its own node, on a real router and server whose lease the tests control.
#![allow(clippy::disallowed_methods)] // The runtime's clock is paused.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use futures::FutureExt;
use futures::future::BoxFuture;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::replication::FakeChangeLog;
use super::*;
use crate::cache::client::batch;
use crate::cache::storage::change::Effect;
use crate::cache::{CacheClient, after_local_attempt, get_local};
use crate::replica::ReplicatedChange;
use crate::rpc::mem::MemSwitch;
use crate::rpc::server::{BorrowedExecution, Notice, Notices, Server, ServerLimits, ServerParts, Unobserved};
use crate::rpc::{RouteTable, Router, RouterParts};
use crate::service::{ChangeLog, NotCommitted, ReplicationState};
use crate::types::{Consistency, KeyHash, NodeId, PartitionCount, Process, RandomSource, RingName, Time};

const PARTITION: PartitionId = PartitionId::new(0);

struct RuntimeClock(Instant);

impl Clock for RuntimeClock {
    fn now(&self) -> Time {
        Time::ZERO + self.0.elapsed()
    }
}

/// The cache's clock. Every command reads it, so it can end the lease in the middle of one.
struct TrippingClock {
    gate: Arc<Gate>,
    is_armed: AtomicBool,
}

impl Clock for TrippingClock {
    fn now(&self) -> Time {
        if self.is_armed.load(Ordering::SeqCst) {
            self.gate.close();
        }

        Time::ZERO
    }
}

/// A node that owns all partitions, and a client in its process.
struct Owner {
    client: CacheClient,
    server: Arc<Server>,
    notices: Arc<Notices>,
    clock: Arc<TrippingClock>,
    log: Arc<FakeChangeLog>,
}

impl Owner {
    async fn start() -> Self {
        Self::with_partitions(1, |_, log| log).await
    }

    /// `wrap_log` may replace the log that the partitions share.
    async fn with_partitions(
        count: u16,
        wrap_log: impl FnOnce(Arc<Gate>, Arc<dyn ChangeLog>) -> Arc<dyn ChangeLog>,
    ) -> Self {
        let ring_clock: Arc<dyn Clock> = Arc::new(RuntimeClock(Instant::now()));
        let gate = Gate::with_suspension(Arc::clone(&ring_clock), Duration::from_secs(60));
        let log = FakeChangeLog::new(1, 1);
        let token = grant(0, 1).token;

        log.commit(version(1, u64::MAX));
        let clock = Arc::new(TrippingClock { gate: Arc::clone(&gate), is_armed: AtomicBool::new(false) });
        let me = NodeId { node: NodeName::new("node-1").unwrap(), incarnation: token.incarnation };
        let config = CacheConfig { memory_bytes: 1 << 20, max_value_bytes: 1000, node: me.node.clone() };
        let service = Arc::new(CacheService::new(config, clock.clone()));
        let shared_log = wrap_log(Arc::clone(&gate), log.clone());
        let new_grant = |id| Grant::new(PartitionId::new(id), grant(id, 1).token, Validity::new(Arc::clone(&gate)));
        let grants: Vec<_> = (0..count).map(|id| new_grant(id).with_log(Arc::clone(&shared_log))).collect();

        service.on_own(&grants).await.unwrap();
        let partitions = PartitionCount::new(count).unwrap();
        let bus = Arc::new(MemSwitch::new(1).bus());
        let table = RouteTable::new(RingName::new("r").unwrap(), partitions);
        let notices = Arc::<Notices>::default();

        let server = Server::new(ServerParts {
            me,
            partitions,
            service: service.clone(),
            bus: bus.clone(),
            gate,
            clock: Arc::clone(&ring_clock),
            process: Process::real(),
            table: table.clone(),
            limits: ServerLimits::default(),
            notices: Arc::clone(&notices),
            observer: Arc::new(Unobserved),
        });

        for grant in grants {
            server.serve_partition(grant);
        }

        let chance = RandomSource::seeded(1);
        let key_hash = KeyHash::Xxh3;
        let router = Router::new(RouterParts { bus, table, clock: ring_clock, chance, key_hash, partitions });

        router.set_server(Some(Arc::clone(&server)));
        let owner = Self { client: CacheClient::new(Arc::new(router), service.limits()), server, notices, clock, log };
        owner.renew_lease();

        owner
    }

    fn renew_lease(&self) {
        self.clock.is_armed.store(false, Ordering::SeqCst);
        self.clock.gate.open_until(Time::from_nanos(u64::MAX));
    }

    fn lose_lease_in_next_command(&self) {
        self.renew_lease();
        self.clock.is_armed.store(true, Ordering::SeqCst);
    }

    /// For each write since the last call, whether it was recorded under a request ID.
    fn recorded_writes(&self) -> Vec<bool> {
        self.log.take().iter().map(|change| Effect::decode(&change.body).unwrap().1.unwrap().is_some()).collect()
    }

    /// Each command's value, or else its error code.
    async fn batch(&self, commands: Value) -> Vec<Value> {
        let response = batch::run(&self.client, commands.to_string().as_bytes(), 1 << 20).await.unwrap();
        let response: Value = serde_json::from_slice(&response).unwrap();
        let summary = |answer: &Value| answer.get("value").unwrap_or(&answer["error"]["code"]).clone();

        response["answers"].as_array().unwrap().iter().map(summary).collect()
    }
}

fn command(name: &str) -> Value {
    json!({ "command": name, "key": "k" })
}

#[tokio::test(start_paused = true)]
async fn a_local_write_has_a_request_id_only_if_its_caller_gives_one_or_it_waits_for_replicas() {
    let owner = Owner::start().await;
    let cache = || owner.client.clone();
    for client in [cache(), cache().with_request_id("mine"), cache().with_consistency(Consistency::Quorum)] {
        client.increment("k".into(), 1, None).await.unwrap();
    }

    assert_eq!(owner.recorded_writes(), [false, true, true]);
}

#[tokio::test(start_paused = true)]
async fn a_batch_keeps_its_order_when_some_commands_are_routed() {
    let owner = Owner::start().await;
    let routed = json!({ "command": "touch", "key": "k", "ttl": 60 });
    let malformed = json!(["incr"]);
    let values = owner.batch(json!([command("incr"), malformed, routed, command("incr"), command("get")])).await;
    assert_eq!(values, [json!(1), json!("bad_request"), Value::Null, json!(2), json!(2)]);
    assert_eq!(owner.recorded_writes(), [false, true, true]);
}

#[tokio::test(start_paused = true)]
async fn a_local_put_has_no_effect_if_it_is_declined_and_is_then_routed() {
    use crate::cache::{Condition, ContentType, NewEntry, put_local};

    let owner = Owner::start().await;
    let entry = |value: &'static [u8]| NewEntry { value: value.into(), content_type: ContentType::JSON, ttl: None };
    let put = async |value| put_local(&owner.client, b"k", &entry(value), &Condition::NONE).await;
    assert!(put(b"{").await.is_none() && put(&[b'1'; 1001]).await.is_none());
    assert!(put(b"1").await.unwrap().unwrap().created);
    assert!(!after_local_attempt(&owner.client).put("k".into(), entry(b"2"), Condition::NONE).await.unwrap().created);
    assert_eq!(owner.recorded_writes(), [false, true]);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_executed_without_a_lease() {
    let owner = Owner::start().await;
    owner.clock.gate.close();
    assert_eq!(owner.client.set("k".into(), "1".into(), None).await.unwrap_err().code(), "unavailable");
    assert_eq!(owner.batch(json!([command("incr")])).await, ["unavailable"]);
    assert_eq!(owner.log.take(), []);
}

#[tokio::test(start_paused = true)]
async fn no_result_is_returned_if_the_lease_ends_during_the_execution() {
    let owner = Owner::start().await;
    owner.lose_lease_in_next_command();
    assert_eq!(owner.client.set("k".into(), "1".into(), None).await.unwrap_err().code(), "unknown");

    owner.lose_lease_in_next_command();
    assert_eq!(owner.client.get("k".into()).await.unwrap_err().code(), "unavailable");

    owner.lose_lease_in_next_command();
    assert_eq!(owner.batch(json!([command("get")])).await, ["unavailable"]);

    owner.lose_lease_in_next_command();
    assert_eq!(owner.batch(json!([command("incr"), command("get")])).await, ["unknown", "unknown"]);

    owner.renew_lease();
    assert_eq!(owner.batch(json!([command("get")])).await, [2], "each write was executed once");
}

const CONFIRMATION_TIME: Duration = Duration::from_millis(100);

/// A log whose first write suspends the lease, and whose follower takes `CONFIRMATION_TIME` to confirm the owner.
#[derive(Debug)]
struct SuspendingLog(Arc<Gate>);

impl ChangeLog for SuspendingLog {
    fn append(&self, _change: ReplicatedChange) {
        self.0.open_until(Time::from_nanos(1));
    }

    fn copies(&self) -> ReplicationState {
        ReplicationState { in_sync: 2, factor: 2, consistency: Consistency::Eventual }
    }

    fn committed(&self, _version: Version) -> BoxFuture<'static, Result<ReplicationState, NotCommitted>> {
        std::future::ready(Ok(self.copies())).boxed()
    }

    fn confirm(&self) -> BoxFuture<'static, Result<(), NotCommitted>> {
        tokio::time::sleep(CONFIRMATION_TIME).map(Ok).boxed()
    }
}

#[tokio::test(start_paused = true)]
async fn the_partitions_of_a_batch_are_confirmed_at_the_same_time() {
    let owner = Owner::with_partitions(8, |gate, _| Arc::new(SuspendingLog(gate))).await;
    tokio::time::advance(Duration::from_secs(1)).await;

    let reads = (0..40).map(|number| json!({ "command": "get", "key": format!("key:{number}") }));
    let started_at = Instant::now();
    let values = owner.batch(reads.chain([command("incr")]).collect()).await;
    assert_eq!(values, [vec![Value::Null; 40], vec![json!(1)]].concat());
    assert!((CONFIRMATION_TIME..2 * CONFIRMATION_TIME).contains(&started_at.elapsed()), "{:?}", started_at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_command_with_a_duplicate_field_fails_alone_and_a_syntax_error_fails_the_batch() {
    let owner = Owner::start().await;
    let run = async |body: &[u8]| batch::run(&owner.client, body, 1 << 20).await;
    let body = br#"[{"command":"incr","key":"k","by":1,"by":2},{"k\u0065y":"k","command":"incr"}]"#;
    let response: Value = serde_json::from_slice(&run(body).await.unwrap()).unwrap();
    assert!(response["answers"][0]["error"]["message"].as_str().unwrap().contains("duplicate field `by`"));
    assert_eq!((&response["answers"][1]["value"], owner.log.take().len()), (&json!(1), 1));

    for rest in [&b",]"[..], b"]]", b",{\"key\":\"\xff\"}]", b",{\"value\":01}]"] {
        let body = [br#"[{"command":"incr","key":"k"}"#, rest].concat();
        assert_eq!(run(&body).await.unwrap_err().code, "bad_request", "{}", body.escape_ascii());
    }

    assert_eq!(owner.log.take(), []);
}

#[tokio::test(start_paused = true)]
async fn a_handoff_waits_for_a_local_execution_and_admits_no_other() {
    let owner = Owner::start().await;
    let execution = BorrowedExecution::admit_local(&owner.server, PARTITION).unwrap();
    owner.server.park_partition(PARTITION, Epoch::new(1));
    assert!(
        BorrowedExecution::admit_local(&owner.server, PARTITION).is_none()
            && owner.notices.next().now_or_never().is_none()
    );

    drop(execution);
    assert_eq!(owner.notices.next().now_or_never(), Some(vec![Notice::Idle(PARTITION, Epoch::new(1))]));
}

#[tokio::test(start_paused = true)]
async fn a_loop_of_local_commands_lets_other_tasks_run() {
    let owner = Owner::start().await;
    let other_task = tokio::spawn(async {});

    for _ in 0..1000 {
        owner.client.get("k".into()).await.unwrap();
    }

    assert!(other_task.is_finished());
}

#[tokio::test(start_paused = true)]
async fn a_batch_gives_the_same_responses_locally_as_when_routed() {
    let mut responses = Vec::new();
    for (level, is_routed) in [("eventual", false), ("quorum", false), ("eventual", true)] {
        let mut commands = json!([
            { "command": "incr", "ttl": 60 },
            { "command": "get-or-set", "value": 2 },
            { "command": "set", "value": "x", "if_absent": true },
            { "command": "set", "value": "text", "content_type": "text/plain", "tags": ["red"] },
            { "command": "get" },
            { "command": "delete" },
            { "command": "exists" },
            { "command": "append", "value": "a" },
        ]);

        for command in commands.as_array_mut().unwrap() {
            command["key"] = "k".into();
            command["consistency"] = level.into();
        }

        let owner = Owner::start().await;
        let client = if is_routed { after_local_attempt(&owner.client) } else { owner.client.clone() };
        let response = batch::run(&client, commands.to_string().as_bytes(), 1 << 20).await.unwrap();

        // A routed `get-or-set` that finds the entry uses up a version, and one without a request ID does not.
        let mut response: Value = serde_json::from_slice(&response).unwrap();
        for answer in response["answers"].as_array_mut().unwrap() {
            answer.as_object_mut().unwrap().remove("version");
        }

        assert_eq!(owner.recorded_writes().last(), Some(&true), "an append is always routed");
        responses.push(response);
    }

    assert_eq!(responses[0], responses[2]);
    assert_eq!(responses[1], responses[2]);
}

const COMMIT_TIME: Duration = Duration::from_millis(30);
const LOG_TIME: Duration = Duration::from_millis(10);

/// A `quorum` log whose replicas and disk take time.
#[derive(Debug, Default)]
struct SlowLog {
    commit_waits: AtomicUsize,
    log_waits: AtomicUsize,
    fails_next_commit: AtomicBool,
    is_disk_stalled: AtomicBool,
}

impl ChangeLog for SlowLog {
    fn append(&self, _change: ReplicatedChange) {}

    fn copies(&self) -> ReplicationState {
        ReplicationState { in_sync: 3, factor: 3, consistency: Consistency::Quorum }
    }

    fn committed(&self, _version: Version) -> BoxFuture<'static, Result<ReplicationState, NotCommitted>> {
        self.commit_waits.fetch_add(1, Ordering::SeqCst);
        let result =
            if self.fails_next_commit.swap(false, Ordering::SeqCst) { Err(NotCommitted) } else { Ok(self.copies()) };

        tokio::time::sleep(COMMIT_TIME).map(move |()| result).boxed()
    }

    fn logged(&self) -> Option<BoxFuture<'static, ()>> {
        self.log_waits.fetch_add(1, Ordering::SeqCst);

        let time = if self.is_disk_stalled.load(Ordering::SeqCst) { Duration::from_secs(15) } else { LOG_TIME };
        Some(tokio::time::sleep(time).boxed())
    }

    fn has_write_ahead_log(&self) -> bool {
        true
    }
}

async fn owner_with_slow_log(partitions: u16) -> (Owner, Arc<SlowLog>) {
    let log = Arc::new(SlowLog::default());
    let owner = Owner::with_partitions(partitions, |_, _| log.clone()).await;

    (owner, log)
}

#[tokio::test(start_paused = true)]
async fn a_local_write_waits_for_the_log_and_at_quorum_for_the_replicas() {
    let (owner, _) = owner_with_slow_log(1).await;

    for (level, expected) in [(Consistency::Eventual, LOG_TIME), (Consistency::Quorum, COMMIT_TIME + LOG_TIME)] {
        let started_at = Instant::now();
        owner.client.clone().with_consistency(level).increment("k".into(), 1, None).await.unwrap();

        assert_eq!(started_at.elapsed(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_local_write_creates_one_wait_for_the_log() {
    for level in [Consistency::Eventual, Consistency::Quorum] {
        let (owner, log) = owner_with_slow_log(1).await;
        owner.client.clone().with_consistency(level).increment("k".into(), 1, None).await.unwrap();

        assert_eq!(log.log_waits.load(Ordering::SeqCst), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_waits_once_per_partition_and_for_all_at_the_same_time() {
    let (owner, log) = owner_with_slow_log(4).await;
    let writes = (0..80).map(|number| json!({ "command": "incr", "key": format!("key:{number}") }));

    let started_at = Instant::now();
    assert_eq!(owner.batch(writes.collect()).await, vec![1; 80]);
    assert_eq!(started_at.elapsed(), COMMIT_TIME + LOG_TIME);
    assert_eq!(log.commit_waits.load(Ordering::SeqCst), 4);
}

#[tokio::test(start_paused = true)]
async fn a_local_write_that_the_replicas_do_not_confirm_is_retried_and_executed_once() {
    let (owner, log) = owner_with_slow_log(1).await;

    log.fails_next_commit.store(true, Ordering::SeqCst);
    assert_eq!(owner.client.increment("k".into(), 1, None).await.unwrap().value, 1);
    assert_eq!(log.commit_waits.load(Ordering::SeqCst), 2);

    log.fails_next_commit.store(true, Ordering::SeqCst);
    assert_eq!(owner.batch(json!([command("incr"), command("incr"), command("get")])).await, [2, 3, 3]);
}

#[tokio::test(start_paused = true)]
async fn an_unconfirmed_read_of_a_batch_never_sees_a_later_write_of_that_batch() {
    let (owner, log) = owner_with_slow_log(1).await;
    let other_key = json!({ "command": "incr", "key": "other" });

    log.fails_next_commit.store(true, Ordering::SeqCst);
    let values = owner.batch(json!([command("get"), command("incr"), other_key])).await;

    assert_eq!(values, [Value::Null, json!(1), json!(1)]);
}

#[tokio::test(start_paused = true)]
async fn a_caller_that_stops_polling_its_write_does_not_delay_a_handoff() {
    let (owner, _) = owner_with_slow_log(1).await;
    let mut write = Box::pin(owner.client.increment("k".into(), 1, None));
    assert!((&mut write).now_or_never().is_none());

    owner.server.park_partition(PARTITION, Epoch::new(1));
    assert!(owner.notices.next().now_or_never().is_none());

    let notices = tokio::time::timeout(Duration::from_secs(1), owner.notices.next()).await.unwrap();
    assert_eq!(notices, [Notice::Idle(PARTITION, Epoch::new(1))]);
    assert_eq!(write.await.unwrap().value, 1);
}

#[tokio::test(start_paused = true)]
async fn a_request_id_is_recognised_whether_its_attempts_are_local_or_routed() {
    let mut owner = Owner::start().await;
    let local = owner.client.clone().with_request_id("mine");

    for client in [local.clone(), after_local_attempt(&local), local] {
        owner.client = client;

        assert_eq!(owner.client.increment("k".into(), 1, None).await.unwrap().value, 1);
        assert_eq!(owner.batch(json!([command("incr"), command("incr")])).await, [2, 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_whose_lease_ends_while_it_waits_for_the_log_is_unknown_and_stops_its_key() {
    let (mut owner, _) = owner_with_slow_log(1).await;
    owner.client = owner.client.with_consistency(Consistency::Eventual);
    let lose_lease = tokio::time::sleep(LOG_TIME / 2).map(|()| owner.clock.gate.close());

    let (values, ()) = tokio::join!(owner.batch(json!([command("incr"), command("incr")])), lose_lease);
    assert_eq!(values[0], "unknown");

    owner.renew_lease();
    assert_eq!(owner.batch(json!([command("get")])).await, [1]);
}

#[tokio::test(start_paused = true)]
async fn a_stalled_log_does_not_hold_a_local_command_past_its_deadline() {
    let (owner, log) = owner_with_slow_log(1).await;
    let timeout = Duration::from_secs(1);
    let client = owner.client.with_consistency(Consistency::Eventual).with_timeouts(timeout, timeout);
    log.is_disk_stalled.store(true, Ordering::SeqCst);

    let started_at = Instant::now();
    assert_eq!(client.set("k".into(), "1".into(), None).await.unwrap_err().code(), "unknown");
    assert_eq!(client.get("k".into()).await.unwrap_err().code(), "unavailable");
    assert!(started_at.elapsed() < 3 * timeout, "{:?}", started_at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_local_read_holds_no_large_value_while_it_waits() {
    let (owner, _) = owner_with_slow_log(1).await;
    owner.client.set("k".into(), "12345".into(), None).await.unwrap();

    assert!(get_local(&owner.client, b"k", 5).await.unwrap().unwrap().found.is_some());
    assert!(get_local(&owner.client, b"k", 4).await.is_none());
}

#[tokio::test(start_paused = true)]
async fn the_routed_commands_of_a_batch_do_not_wait_for_the_replicas_of_its_local_ones() {
    let (owner, _) = owner_with_slow_log(2).await;
    let grant = BorrowedExecution::admit_local(&owner.server, PARTITION).unwrap().grant().clone();
    let writes = (0..20).map(|number| json!({ "command": "incr", "key": format!("key:{number}") }));

    owner.server.park_partition(PARTITION, Epoch::new(1));
    let serve = tokio::time::sleep(Duration::from_millis(1)).map(|()| owner.server.serve_partition(grant));

    let started_at = Instant::now();
    let (values, ()) = tokio::join!(owner.batch(writes.collect()), serve);

    assert_eq!(values, vec![1; 20]);
    assert!(started_at.elapsed() < 2 * COMMIT_TIME, "{:?}", started_at.elapsed());
}
