//! Tests of request deduplication: a retry is executed once and gets the same response, records are bounded, and they
//! move with the partition.

use futures::TryStreamExt;

use super::replication::FakeChangeLog;
use super::*;
use crate::cache::protocol::native::encode_command;
use crate::cache::storage::change::Effect;
use crate::cache::storage::dedup::{
    DEDUP_RECORDS_MAX, DEDUP_RETENTION, DedupKey, DedupOutcome, DedupRecord, DedupTable, ExecutedWrite,
};
use crate::cache::storage::outbox::WriteStatus;
use crate::replica::ReplicatedChange;
use crate::types::{Consistency, DedupInfo, RandomSource, RequestId, Time};

const PARTITION: PartitionId = PartitionId::new(0);
const INCR: Command<'static> = Command::Increment { by: 1, ttl_ms: None };

fn id(number: u64) -> RequestId {
    RequestId::named(number.to_string().as_bytes(), "", b"").unwrap()
}

/// The first attempt of request `number`, sent now.
fn first_attempt(node: &Node, number: u64) -> DedupInfo {
    DedupInfo { id: id(number), first_sent: node.clock.now(), again: false }
}

/// A retry of request `number`, whose first attempt was sent now.
fn retry_of(node: &Node, number: u64) -> DedupInfo {
    DedupInfo { again: true, ..first_attempt(node, number) }
}

impl Node {
    async fn send_with_id(
        &self,
        grant: &Grant,
        operation: &Command<'_>,
        dedup: DedupInfo,
    ) -> Result<Bytes, ServiceError> {
        self.send_with_id_at_level(grant, operation, dedup, None).await
    }

    async fn send_with_id_at_level(
        &self,
        grant: &Grant,
        operation: &Command<'_>,
        dedup: DedupInfo,
        level: Option<Consistency>,
    ) -> Result<Bytes, ServiceError> {
        let payload = encode_command(operation, level, 0).unwrap();
        let request = Request { once: Some(dedup), ..request(operation.name(), b"k", payload, Form::Native) };
        self.cache.handle(grant, request).await
    }
}

async fn owner(epoch: u64) -> (Node, Grant, Arc<FakeChangeLog>) {
    let log = FakeChangeLog::new(1, 1);
    let node = node();
    let grant = grant(0, epoch).with_log(log.clone());

    node.own(&grant).await;
    (node, grant, log)
}

/// Sends `count` writes with IDs from `id_of`, at 2,000 per second.
async fn send_many(node: &Node, grant: &Grant, count: u64, id_of: impl Fn(u64) -> RequestId) {
    let touch = Command::Touch { ttl_ms: 600_000, condition: Condition::NONE };

    for number in 0..count {
        let dedup = DedupInfo { id: id_of(number), ..first_attempt(node, 0) };
        node.send_with_id(grant, &touch, dedup).await.unwrap();
        node.clock.advance(Duration::from_micros(500));

        if number % 200 == 0 {
            node.sweep(1);
        }
    }
}

fn record(sequence: u64, at: Time) -> DedupRecord {
    let executed = ExecutedWrite { id: id(sequence), fingerprint: 7, outcome: DedupOutcome::Lifetime };
    DedupRecord { version: version(1, sequence), at, executed }
}

fn at(seconds: u64) -> Time {
    Time::ZERO + Duration::from_secs(seconds)
}

fn retry_key(number: u64, first_sent: Time) -> DedupKey {
    DedupKey { dedup: DedupInfo { id: id(number), first_sent, again: true }, fingerprint: 7 }
}

#[tokio::test]
async fn a_retry_of_any_write_gets_the_first_response_and_executes_once() {
    let condition = Condition::NONE;
    let writes = [
        Command::Set { value: b"1", content_type: b"", ttl_ms: None, condition: Condition::if_absent() },
        INCR,
        Command::Touch { ttl_ms: 5000, condition: condition.clone() },
        Command::Persist { condition: condition.clone() },
        Command::Set { value: b"2", content_type: b"", ttl_ms: None, condition: Condition::if_version(version(1, 4)) },
        Command::Delete { condition },
        Command::GetOrSet { value: b"5", content_type: b"", ttl_ms: None },
    ];

    let (node, grant, log) = owner(1).await;
    let mut first = Vec::new();
    for (number, write) in (0..).zip(&writes) {
        let dedup = first_attempt(&node, number);
        let response = node.send_with_id(&grant, write, dedup).await.unwrap();
        assert_eq!(
            node.send_with_id(&grant, write, DedupInfo { again: true, ..dedup }).await.unwrap(),
            response,
            "{write:?}"
        );

        first.push((dedup, response));
    }

    // The same holds after other writes have followed.
    for (write, (dedup, response)) in writes.iter().zip(&first) {
        assert_eq!(node.send_with_id(&grant, write, *dedup).await.unwrap(), *response, "{write:?}");
    }

    assert_eq!(log.take().len(), writes.len());
    assert_eq!(node.get(&grant, b"k").await.unwrap().version, version(1, 7));
}

#[tokio::test]
async fn a_plain_client_sets_a_request_id_field_and_gets_the_first_response() {
    let (node, grant, _) = owner(1).await;
    for (operation, body) in [
        ("incr", r#"{"key":"k","by":5,"request_id":"a"}"#),
        ("set", r#"{"key":"k","value":[1],"request_id":"a"}"#),
        ("get-or-set", r#"{"key":"other","value":7,"request_id":"b"}"#),
        ("delete", r#"{"key":"k","request_id":"a"}"#),
    ] {
        let key = if body.contains("other") { "other" } else { "k" };
        let response = node.plain(&grant, operation, key, body).await.unwrap();
        assert_eq!(node.plain(&grant, operation, key, body).await.unwrap(), response, "{operation}");
    }

    let reused = node.plain(&grant, "incr", "k", r#"{"key":"k","by":6,"request_id":"a"}"#).await.unwrap_err();
    assert_eq!(reused.code, "request_id_reused");

    for bad in [r#"{"key":"k","request_id":""}"#, r#"{"key":"k","request_id":7}"#] {
        let rejected = node.plain(&grant, "incr", "k", bad).await.unwrap_err();
        assert!(rejected.code == "bad_request" && rejected.message.contains("request_id"), "{bad}: {rejected}");
    }
}

#[tokio::test]
async fn a_reused_id_is_rejected_and_rejections_are_not_recorded() {
    let (node, grant, log) = owner(1).await;
    let first_id = first_attempt(&node, 1);
    node.send_with_id(&grant, &INCR, first_id).await.unwrap();

    let reused = node.send_with_id(&grant, &Command::Increment { by: 2, ttl_ms: None }, first_id).await.unwrap_err();
    assert_eq!(reused.code, "request_id_reused");
    assert_eq!(node.get(&grant, b"k").await.unwrap().value, b"1");

    let second_id = first_attempt(&node, 2);
    let absent = Command::Set { value: b"2", content_type: b"", ttl_ms: None, condition: Condition::if_absent() };
    assert_eq!(node.send_with_id(&grant, &absent, second_id).await.unwrap_err().code, "precondition_failed");

    node.delete(&grant, b"k").await;
    node.send_with_id(&grant, &absent, second_id).await.unwrap();
    assert_eq!(log.take().len(), 3);
}

#[tokio::test]
async fn a_late_attempt_is_rejected_like_the_retry_at_this_owner_and_the_next() {
    let (owner, epoch_1, log) = owner(1).await;
    let lock = Command::Set { value: b"2", content_type: b"", ttl_ms: None, condition: Condition::if_absent() };
    let is_final = |error: ServiceError| {
        assert_eq!(error.code, "precondition_failed");
        error.facts.is_final
    };

    owner.set(&epoch_1, b"k", b"1", None).await;
    assert!(is_final(owner.send_with_id(&epoch_1, &lock, retry_of(&owner, 1)).await.unwrap_err()));

    let late = first_attempt(&owner, 1);

    // Long after a change of owner, a request with a user's ID can be evaluated again.
    owner.clock.advance(Duration::from_secs(10));
    assert!(!is_final(owner.send_with_id(&epoch_1, &lock, retry_of(&owner, 2)).await.unwrap_err()));

    owner.delete(&epoch_1, b"k").await;
    let replica = node();
    let epoch_2 = grant(0, 2);

    replica.cache.copy_changes(PARTITION, &log.take()).unwrap();
    replica.own(&epoch_2).await;

    for (node, grant) in [(&owner, &epoch_1), (&replica, &epoch_2)] {
        assert!(is_final(node.send_with_id(grant, &lock, late).await.unwrap_err()));
        assert_eq!(node.get(grant, b"k").await, None);
    }

    owner.send_with_id(&epoch_1, &lock, first_attempt(&owner, 2)).await.unwrap();
}

#[tokio::test]
async fn a_retry_at_another_level_is_deduplicated_and_waits_for_that_level() {
    let log = FakeChangeLog::new(2, 3);
    let (node, grant) = node().owning(grant(0, 1).with_log(log.clone())).await;
    let first_id = first_attempt(&node, 1);
    let first = node.send_with_id(&grant, &INCR, first_id).await.unwrap();
    let retry = node.send_with_id_at_level(&grant, &INCR, first_id, Some(Consistency::Quorum));

    tokio::pin!(retry);
    assert!(futures::poll!(&mut retry).is_pending(), "not committed yet");

    log.commit(version(1, 1));
    assert_eq!(retry.await.unwrap(), first);

    // Only two of three replicas are in sync, so a request is rejected unless it was already executed.
    let rejected = node
        .send_with_id_at_level(&grant, &INCR, first_attempt(&node, 2), Some(Consistency::Strong))
        .await
        .unwrap_err();

    assert_eq!(rejected.code, "not_enough_replicas");
    let unknown = node.send_with_id_at_level(&grant, &INCR, first_id, Some(Consistency::Strong)).await.unwrap_err();
    assert_eq!(unknown.code, "unknown");
    assert_eq!(node.get(&grant, b"k").await.unwrap().value, b"1");
}

#[tokio::test]
async fn a_promoted_replica_knows_the_executed_requests() {
    let (owner, epoch_1, log) = owner(1).await;
    let early = retry_of(&owner, 1);
    let first = owner.send_with_id(&epoch_1, &INCR, early).await.unwrap();
    let replica = node();

    replica.clock.advance(Duration::from_secs(500));
    replica.cache.clear(PARTITION);

    let chunks: Vec<Bytes> = owner.cache.snapshot(&epoch_1, 4096).await.unwrap().try_collect().await.unwrap();
    let late = retry_of(&owner, 2);
    let second = owner.send_with_id(&epoch_1, &INCR, late).await.unwrap();

    replica.apply_chunks(chunks, Duration::ZERO);

    let now = replica.clock.now();
    let changes: Vec<ReplicatedChange> =
        log.take().into_iter().map(|change| ReplicatedChange { made: now, ..change }).collect();
    replica.cache.copy_changes(PARTITION, &changes).unwrap();

    let epoch_2 = grant(0, 2).with_log(FakeChangeLog::new(1, 1));
    replica.own(&epoch_2).await;

    let on_replica_clock = |dedup: DedupInfo| DedupInfo { first_sent: now, ..dedup };
    assert_eq!(replica.send_with_id(&epoch_2, &INCR, on_replica_clock(early)).await.unwrap(), first);
    assert_eq!(replica.send_with_id(&epoch_2, &INCR, on_replica_clock(late)).await.unwrap(), second);
    assert_eq!(replica.get(&epoch_2, b"k").await.unwrap().value, b"2");
    assert!(
        replica.send_with_id(&epoch_2, &INCR, on_replica_clock(retry_of(&replica, 3))).await.is_ok(),
        "the history is complete, so a new ID is executed"
    );
}

/// If a record were omitted, a late first attempt from a paused process would be executed again.
#[tokio::test]
async fn a_replica_gets_all_records_however_small_the_chunks() {
    let (owner, epoch_1, _) = owner(1).await;
    let mut first = Vec::new();
    for number in 0..9 {
        let dedup = first_attempt(&owner, number);
        first.push((dedup, owner.send_with_id(&epoch_1, &INCR, dedup).await.unwrap()));
    }

    let chunks: Vec<Bytes> = owner.cache.copy_snapshot(&epoch_1, 256).await.unwrap().try_collect().await.unwrap();
    assert!(chunks.iter().all(|chunk| chunk.len() <= 256));

    let replica = node();
    replica.cache.clear(PARTITION);

    replica.apply_chunks(chunks, Duration::ZERO);

    replica.clock.advance(Duration::from_secs(2));
    let epoch_2 = grant(0, 2).with_log(FakeChangeLog::new(1, 1));
    replica.own(&epoch_2).await;

    for (dedup, response) in first {
        let late = DedupInfo { first_sent: replica.clock.now(), ..dedup };
        assert_eq!(replica.send_with_id(&epoch_2, &INCR, late).await.unwrap(), response);
    }

    assert_eq!(replica.get(&epoch_2, b"k").await.unwrap().value, b"9");
}

#[tokio::test]
async fn a_handoff_transfers_the_records_with_their_ages() {
    let (owner, epoch_1, _) = owner(1).await;
    let early = retry_of(&owner, 1);
    let first = owner.send_with_id(&epoch_1, &INCR, early).await.unwrap();

    owner.clock.advance(Duration::from_secs(20));
    let chunks: Vec<Bytes> = owner.cache.snapshot(&epoch_1, 4096).await.unwrap().try_collect().await.unwrap();
    let next = node();
    let epoch_2 = grant(0, 2);

    next.clock.advance(Duration::from_secs(1000));
    next.cache.restore(&epoch_2, chunks, Duration::ZERO).await.unwrap();
    next.own(&epoch_2).await;

    let retry = DedupInfo { first_sent: at(980), ..early };
    assert_eq!(next.send_with_id(&epoch_2, &INCR, retry).await.unwrap(), first);

    // Retention counts from the execution, not from the record's arrival here.
    next.clock.advance(DEDUP_RETENTION - Duration::from_secs(19));
    next.sweep(10);
    assert_eq!(next.send_with_id(&epoch_2, &INCR, retry).await.unwrap_err().code, "unknown");
    assert_eq!(next.get(&epoch_2, b"k").await.unwrap().value, b"1");
}

#[tokio::test]
async fn data_from_an_earlier_release_leaves_earlier_requests_unknown() {
    let (owner, epoch_1, log) = owner(1).await;
    owner.set(&epoch_1, b"k", b"1", None).await;

    let mut chunks: Vec<Bytes> = owner.cache.snapshot(&epoch_1, 4096).await.unwrap().try_collect().await.unwrap();
    chunks.pop();

    let next = node();
    let epoch_2 = grant(0, 2);
    next.clock.advance(Duration::from_secs(100));

    let before = next.clock.now();
    next.cache.clear(PARTITION);
    next.clock.advance(Duration::from_secs(5));

    next.apply_chunks(chunks, Duration::ZERO);

    // A change from a release without request IDs could have been this request.
    let body = encode_without_id(&Effect::Delete { key: b"x" });
    let written_at = next.clock.now();

    log.take();
    next.cache.copy_changes(PARTITION, &[ReplicatedChange { version: version(1, 2), made: written_at, body }]).unwrap();
    next.own(&epoch_2).await;

    let retry = |first_sent| DedupInfo { id: id(9), first_sent, again: true };
    for first_sent in [before, written_at] {
        assert_eq!(next.send_with_id(&epoch_2, &INCR, retry(first_sent)).await.unwrap_err().code, "unknown");
    }

    assert!(
        next.send_with_id(&epoch_2, &INCR, DedupInfo { again: false, ..retry(written_at) }).await.is_ok(),
        "a first attempt cannot have been executed before"
    );

    next.clock.advance(Duration::from_secs(6));
    let later = DedupInfo { id: id(10), ..retry(next.clock.now()) };
    assert!(next.send_with_id(&epoch_2, &INCR, later).await.is_ok());
}

/// Encodes a change as a release without request IDs does.
fn encode_without_id(effect: &Effect<'_>) -> Bytes {
    postcard::to_vec(&(1_u8, effect)).unwrap().into()
}

#[tokio::test]
async fn requests_sent_before_a_takeover_from_an_owner_without_ids_are_unknown() {
    let second = node();
    let third = node();
    let body = encode_without_id(&Effect::Delete { key: b"x" });

    for replica in [&second, &third] {
        replica.cache.clear(PARTITION);
        let change = ReplicatedChange { version: version(1, 1), made: replica.clock.now(), body: body.clone() };
        replica.cache.copy_changes(PARTITION, &[change]).unwrap();
        replica.clock.advance(Duration::from_secs(20));
    }

    let log = FakeChangeLog::new(1, 1);
    let sent = second.clock.now();
    let epoch_2 = grant(0, 2).with_log(log.clone());

    second.own(&epoch_2).await;
    let retry = DedupInfo { id: id(9), first_sent: sent, again: true };
    assert_eq!(second.send_with_id(&epoch_2, &INCR, retry).await.unwrap_err().code, "unknown");

    // A replica of both owners cannot know either: the former owner may have executed the request, or forwarded it to
    // the later one, without its ID.
    second.set(&epoch_2, b"k", b"1", None).await;
    third.cache.copy_changes(PARTITION, &log.take()).unwrap();
    third.clock.advance(Duration::from_secs(1));

    let epoch_3 = grant(0, 3).with_log(FakeChangeLog::new(1, 1));
    third.own(&epoch_3).await;
    assert_eq!(third.send_with_id(&epoch_3, &INCR, retry).await.unwrap_err().code, "unknown");

    third.clock.advance(Duration::from_secs(20));
    let later = DedupInfo { first_sent: third.clock.now(), ..retry };
    assert!(third.send_with_id(&epoch_3, &INCR, later).await.is_ok());
}

#[tokio::test]
async fn a_persisted_replica_older_than_the_retention_leaves_earlier_requests_unknown() {
    let (owner, epoch_1, _) = owner(1).await;
    let early = retry_of(&owner, 1);
    owner.send_with_id(&epoch_1, &INCR, early).await.unwrap();

    let chunks: Vec<Bytes> = owner.cache.snapshot(&epoch_1, 4096).await.unwrap().try_collect().await.unwrap();
    let restarted = node();
    let epoch_2 = grant(0, 2);

    restarted.clock.advance(Duration::from_secs(1000));

    restarted.apply_chunks(chunks, DEDUP_RETENTION * 2);

    restarted.own(&epoch_2).await;
    restarted.sweep(10);

    let retry = DedupInfo { first_sent: at(999), ..early };
    assert_eq!(restarted.send_with_id(&epoch_2, &INCR, retry).await.unwrap_err().code, "unknown");
}

/// The caller has acted on the response to a retry that changed nothing. A late first attempt must therefore do
/// nothing, at this owner or the next.
#[tokio::test]
async fn a_late_first_attempt_of_a_no_op_is_also_a_no_op() {
    let none = Condition::NONE;
    let touch = Command::Touch { ttl_ms: 1000, condition: none.clone() };
    let persist = Command::Persist { condition: none };
    let get_or_set = Command::GetOrSet { value: b"5", content_type: b"", ttl_ms: None };
    let (owner, epoch_1, log) = owner(1).await;
    let retry = |number| retry_of(&owner, number);
    let missing = owner.send_with_id(&epoch_1, &touch, retry(1)).await.unwrap();

    owner.set(&epoch_1, b"k", b"1", None).await;
    let persisted = owner.send_with_id(&epoch_1, &persist, retry(2)).await.unwrap();
    let found = owner.send_with_id(&epoch_1, &get_or_set, retry(3)).await.unwrap();
    let replica = node();

    replica.cache.clear(PARTITION);
    let chunks: Vec<Bytes> = owner.cache.snapshot(&epoch_1, 4096).await.unwrap().try_collect().await.unwrap();
    let successor = node();

    successor.cache.restore(&grant(0, 2), chunks, Duration::ZERO).await.unwrap();
    replica.cache.copy_changes(PARTITION, &log.take()).unwrap();

    for (node, epoch) in [(&owner, 1), (&replica, 2), (&successor, 2)] {
        let grant = grant(0, epoch).with_log(FakeChangeLog::new(1, 1));
        node.own(&grant).await;

        let late = |number| DedupInfo { again: false, ..first_attempt(&owner, number) };
        assert_eq!(node.send_with_id(&grant, &touch, late(1)).await.unwrap(), missing);
        assert_eq!(node.get(&grant, b"k").await.unwrap().remaining_ttl_ms, None);

        node.set_ttl(&grant, b"k", Some(9000)).await;
        assert_eq!(node.send_with_id(&grant, &persist, late(2)).await.unwrap(), persisted);
        assert_eq!(node.get(&grant, b"k").await.unwrap().remaining_ttl_ms, Some(9000));

        node.set_ttl(&grant, b"k", None).await;
        let CacheResponse::Got(Some(before)) = decode(&found).unwrap() else { panic!("not found") };

        let replayed = node.send_with_id(&grant, &get_or_set, late(3)).await.unwrap();
        let CacheResponse::Got(Some(replayed)) = decode(&replayed).unwrap() else { panic!("not found") };

        assert_eq!(replayed.value, before.value);
        node.delete(&grant, b"k").await;
        assert_eq!(node.send_with_id(&grant, &get_or_set, late(3)).await.unwrap_err().code, "unknown");
        assert_eq!(node.get(&grant, b"k").await, None);
    }
}

#[tokio::test]
async fn a_late_retry_does_not_take_effect_after_the_first_attempt_changed_nothing() {
    let (owner, epoch_1, log) = owner(1).await;
    let rng = RandomSource::seeded(1);
    let first = || DedupInfo { id: RequestId::generate(&rng), ..first_attempt(&owner, 0) };
    let take_id = first();
    let get_or_set_id = first();
    let take = Command::Take { condition: Condition::NONE };
    let get_or_set = Command::GetOrSet { value: b"5", content_type: b"", ttl_ms: None };
    let missing = owner.send_with_id(&epoch_1, &take, take_id).await.unwrap();

    owner.set(&epoch_1, b"k", b"1", None).await;
    assert_eq!(owner.send_with_id(&epoch_1, &take, DedupInfo { again: true, ..take_id }).await.unwrap(), missing);

    owner.send_with_id(&epoch_1, &get_or_set, get_or_set_id).await.unwrap();
    assert_eq!(log.take().len(), 3, "the replicas get both records");
    assert_eq!(owner.get(&epoch_1, b"k").await.unwrap().version, version(1, 2));

    owner.delete(&epoch_1, b"k").await;
    let late = owner.send_with_id(&epoch_1, &get_or_set, DedupInfo { again: true, ..get_or_set_id }).await;
    assert_eq!(late.unwrap_err().code, "answer_gone");
    assert_eq!(owner.get(&epoch_1, b"k").await, None);
}

#[test]
fn an_attempt_delayed_for_seconds_is_not_mistaken_for_a_new_request() {
    let mut table = DedupTable::new(1);
    let micros = |micros| Time::ZERO + Duration::from_micros(micros);

    // 5000 writes per second for two seconds, so the records of the first 360 ms are dropped.
    for sequence in 0..10_000 {
        table.record(record(sequence, micros(sequence * 200)));
    }

    // The 51st request is retried with a reported age of 250 ms, after 1.75 s in the network.
    let retry = retry_key(50, micros(1_750_000));
    assert_eq!(table.look_up(&retry).unwrap_err().code, "unknown");

    // A first attempt is also unknown if it was delayed until its retry's record may have been dropped.
    let late = |first_sent| DedupKey { dedup: DedupInfo { again: false, first_sent, ..retry.dedup }, ..retry };
    assert_eq!(table.look_up(&late(micros(300_000))).unwrap_err().code, "unknown");
    assert_eq!(table.look_up(&late(micros(400_000))).unwrap(), None);
}

#[test]
fn a_reexecuted_request_keeps_its_latest_record() {
    let mut table = DedupTable::new(1);
    let reexecuted = DedupRecord { version: version(1, 9), ..record(1, at(70)) };
    for entry in [record(1, at(1)), reexecuted, record(1, at(1))] {
        table.record(entry);
    }

    assert_eq!(table.look_up(&retry_key(1, at(1))).unwrap(), Some((version(1, 9), DedupOutcome::Lifetime)));
    table.expire(at(71));
    assert_eq!(table.look_up(&retry_key(1, at(1))).unwrap(), Some((version(1, 9), DedupOutcome::Lifetime)));
    assert_eq!(table.newest(9).0.count(), 1);
}

#[test]
fn records_are_bounded_and_requests_older_than_the_dropped_ones_are_unknown() {
    let mut table = DedupTable::new(1);
    assert!(table.look_up(&retry_key(1, at(0))).unwrap().is_none(), "no record has been dropped yet");

    for sequence in 1..=DEDUP_RECORDS_MAX as u64 + 10 {
        table.record(record(sequence, at(sequence)));
        table.record(record(sequence, at(sequence)));
    }

    assert_eq!(table.newest(usize::MAX).0.count(), DEDUP_RECORDS_MAX);
    assert_eq!(table.look_up(&retry_key(11, at(11))).unwrap(), Some((version(1, 11), DedupOutcome::Lifetime)));
    assert_eq!(table.look_up(&retry_key(10, at(10))).unwrap_err().code, "unknown");
    assert_eq!(table.look_up(&retry_key(99_999, at(10))).unwrap_err().code, "unknown");
    assert_eq!(
        table.look_up(&retry_key(99_999, at(15))).unwrap_err().code,
        "unknown",
        "the first attempt may have been in flight for that long"
    );
    assert_eq!(table.look_up(&retry_key(99_999, at(16))).unwrap(), None);

    let (newest, dropped_until) = table.newest(2);
    let newest: Vec<u64> = newest.map(|record| record.version.sequence).collect();
    assert_eq!(newest, [DEDUP_RECORDS_MAX as u64 + 9, DEDUP_RECORDS_MAX as u64 + 10]);
    assert_eq!(dropped_until, Some(at(DEDUP_RECORDS_MAX as u64 + 8)));
}

#[test]
fn records_last_a_minute_and_are_ordered_by_version() {
    let mut table = DedupTable::with_unknown_history(1, at(3));
    assert_eq!(table.look_up(&retry_key(1, at(4))).unwrap_err().code, "unknown");

    for sequence in [30, 10, 20, 20] {
        table.record(record(sequence, at(sequence)));
    }

    let order: Vec<u64> = table.newest(9).0.map(|record| record.version.sequence).collect();
    assert_eq!(order, [10, 20, 30]);

    table.expire(at(20) + DEDUP_RETENTION);
    assert_eq!(table.look_up(&retry_key(10, at(10))).unwrap_err().code, "unknown");
    assert_eq!(table.look_up(&retry_key(20, at(20))).unwrap(), Some((version(1, 20), DedupOutcome::Lifetime)));
}

#[tokio::test]
async fn a_callers_id_outlasts_any_number_of_generated_ones() {
    let (node, grant, _) = owner(1).await;
    let first = node.send_with_id(&grant, &INCR, first_attempt(&node, 1)).await.unwrap();

    let rng = RandomSource::seeded(1);
    send_many(&node, &grant, 2 * DEDUP_RECORDS_MAX as u64, |_| RequestId::generate(&rng)).await;

    assert_eq!(node.send_with_id(&grant, &INCR, first_attempt(&node, 1)).await.unwrap(), first);
    assert_eq!(node.cache.vitals().request_id_shortage, None);
}

#[tokio::test]
async fn callers_ids_of_a_busy_partition_last_a_minute_at_the_owner_and_at_a_new_replica() {
    let owner = node_with_memory(256 << 20);
    let epoch_1 = grant(0, 1).with_log(FakeChangeLog::new(1, 1));
    owner.own(&epoch_1).await;

    let first = owner.send_with_id(&epoch_1, &INCR, first_attempt(&owner, 1)).await.unwrap();
    send_many(&owner, &epoch_1, 70_000, |number| id(number + 2)).await;
    owner.clock.advance(Duration::from_secs(24));
    owner.sweep(1);

    assert_eq!(owner.send_with_id(&epoch_1, &INCR, first_attempt(&owner, 1)).await.unwrap(), first);
    assert_eq!(owner.cache.vitals().request_id_shortage, None);

    let replica = node_with_memory(256 << 20);
    let chunks: Vec<Bytes> = owner.cache.copy_snapshot(&epoch_1, 65_536).await.unwrap().try_collect().await.unwrap();
    replica.apply_chunks(chunks, Duration::ZERO);

    let epoch_2 = grant(0, 2).with_log(FakeChangeLog::new(1, 1));
    replica.own(&epoch_2).await;
    assert_eq!(replica.send_with_id(&epoch_2, &INCR, first_attempt(&replica, 1)).await.unwrap(), first);
}

#[tokio::test]
async fn callers_ids_stay_within_an_eighth_of_the_memory_and_a_shortage_is_reported_while_it_matters() {
    let (node, grant, _) = owner(1).await;
    send_many(&node, &grant, 20_000, id).await;
    node.sweep(1);

    let held_bytes = node.cache.store.partition(PARTITION).unwrap().read().dedup.bytes();
    assert!((2_000_000..=2 << 20).contains(&held_bytes), "{held_bytes}");

    let shortage = node.cache.vitals().request_id_shortage.unwrap();
    assert!(shortage.starts_with("request IDs last 7 s instead of 60 s"), "{shortage}");

    node.clock.advance(DEDUP_RETENTION - Duration::from_secs(7));
    assert_eq!(node.cache.vitals().request_id_shortage, None);
}

#[test]
fn no_callers_id_counts_as_generated() {
    assert!((0..300_000).all(|number| !id(number).is_generated()));
}

#[tokio::test]
async fn the_rejection_of_a_write_is_kept_as_long_as_its_request_id() {
    let (node, grant, _) = owner(1).await;
    node.send_with_id(&grant, &INCR, first_attempt(&node, 1)).await.unwrap();

    let partition = node.cache.store.partition(PARTITION).unwrap();
    for sequence in 1..=2 * DEDUP_RECORDS_MAX as u64 {
        let outbox = &mut partition.write().outbox;
        outbox.add(b"", version(1, sequence), b"k", None);
        outbox.mark_rejected(b"", version(1, sequence), "no");
    }

    let is_rejected = || matches!(partition.read().outbox.status(b"", b"k", version(1, 1)), WriteStatus::Rejected(_));
    node.sweep(1);
    assert!(is_rejected());

    node.clock.advance(2 * DEDUP_RETENTION);
    node.sweep(1);
    assert!(!is_rejected());
}
