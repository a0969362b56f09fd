//! The owner's side of an operator's reads. They run beside a key's turns, so that a key whose handler hangs can be
//! inspected.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::consumer::{LaneBacklog, PartitionTasks};
use crate::service::{Grant, Request, ServiceError};
use crate::state::data::due::DueKind;
use crate::state::jobs::overview::JobOverview;
use crate::state::partition::held::{BackgroundKind, HeldPartition};
use crate::state::protocol::full_reply::split_headers;
use crate::state::protocol::inspection::{self, ListRequest, UndeliveredRange, UndeliveredRequest};
use crate::state::protocol::report::{EventKind, KeyReport, WaitingWork, shortened};
use crate::state::turns::executor::TurnExecutor;
use crate::state::turns::store::StateStore;
use crate::state::turns::transition::{OwnerResult, UncommittedOutcome};
use crate::state::turns::validation::parse_key;
use crate::types::{AttemptRecord, Time};

pub(in crate::state) fn list(store: &StateStore, grant: &Grant, payload: &[u8]) -> OwnerResult {
    let request: ListRequest = inspection::decode(payload)?;
    let held = store.owned(grant)?;

    // One more than the limit shows whether more follow.
    let count = request.limit.max(1).saturating_add(1);
    let mut keys = BTreeSet::new();
    keys.extend(held.data.keys().range::<str, _>(request.range()).map(|(key, _)| &**key).take(count));
    keys.extend(held.data.jobs.keys_from(request.range().0, count));

    let entries = keys.into_iter().map(|key| (key, held.data.entry(key)));
    let page = request.page_of(entries, store.change_max_bytes, store.clock.now());

    Ok(UncommittedOutcome { outcome: inspection::encode(&page), version: held.data.version() })
}

/// Leaves out the keys that only wait, for a full key or for a delivery, because repairing those would not help.
pub(in crate::state) fn list_failing(
    executor: &TurnExecutor,
    consumer: Option<&PartitionTasks>,
    grant: &Grant,
    payload: &[u8],
) -> OwnerResult {
    let request: ListRequest = inspection::decode(payload)?;
    let with_failing_message = consumer.map(|consumer| consumer.failing_keys(grant.partition)).unwrap_or_default();
    let limits = &executor.handler.job_limits();

    let store = &executor.store;
    let held = store.owned(grant)?;
    let quota = &store.account.quota();
    let jobs = JobOverview { held: &held, limits, quota, now: store.clock.now() };

    let mut keys = BTreeSet::new();
    keys.extend(with_failing_message.iter().map(String::as_str));
    keys.extend(DueKind::ALL.into_iter().flat_map(|kind| held.data.due_index(kind).failing_keys()));
    keys.extend(jobs.failing_keys());
    keys.extend(held.publish_failures().map(|(key, _)| key));

    let entries = keys.range::<str, _>(request.range()).map(|key| (*key, held.data.entry(key)));
    let page = request.page_of(entries, store.change_max_bytes, store.clock.now());

    Ok(UncommittedOutcome { outcome: inspection::encode(&page), version: held.data.version() })
}

pub(in crate::state) fn find_undelivered(store: &StateStore, grant: &Grant, payload: &[u8]) -> OwnerResult {
    let UndeliveredRequest { to, target, through } = inspection::decode(payload)?;
    let held = store.owned(grant)?;

    let to_key = held.data.sends.outgoing_to(target, None).filter(|(_, send)| *send.to == *to);
    let mut positions = to_key.map(|(position, _)| position).take_while(|at| through.is_none_or(|last| *at <= last));
    let range: UndeliveredRange = positions.next().map(|first| (first, positions.last().unwrap_or(first)));

    Ok(UncommittedOutcome { outcome: inspection::encode(&range), version: held.data.version() })
}

pub(in crate::state) fn get(
    executor: &TurnExecutor,
    consumer: Option<&PartitionTasks>,
    grant: &Grant,
    request: &Request,
) -> OwnerResult {
    let key = &parse_key(&request.key)?;
    let now = executor.store.clock.now();

    // The server calls the service under its own lock, so it is queried before the partition is locked.
    let calls = executor.ring().and_then(|ring| waiting_calls(&ring.queued_operations(key.as_bytes())));
    let backlog = consumer.and_then(|consumer| consumer.backlog_of(grant.partition, key));
    let messages = backlog.map(|backlog| waiting_messages(backlog, now));
    let turns = executor.recent_turns.of_key(key);
    let limits = &executor.handler.job_limits();

    let held = executor.store.owned(grant)?;
    let with_holdup = |kind, work: Option<WaitingWork>| {
        let waits_for = held.holdup_of(kind, key).map(|holdup| shortened(&holdup.demand.target));
        work.map(|work| WaitingWork { waits_for, ..work })
    };

    let waiting = [
        calls,
        with_holdup(BackgroundKind::Due(DueKind::Timer), waiting_timer(&held, key, now)),
        with_holdup(BackgroundKind::Message, messages),
        waiting_publishes(&held, key, now),
        with_holdup(BackgroundKind::Due(DueKind::Send), received_sends(&held, key, now)),
        outgoing_sends(&held, key, now),
        with_holdup(BackgroundKind::Due(DueKind::JobResult), waiting_results(&held, key, now)),
    ];

    let timers = held.data.entry(key).timers.named_delays(now);
    let quota = &executor.store.account.quota();
    let jobs = JobOverview { held: &held, limits, quota, now }.reports_of(key);
    let report = KeyReport { held: None, timers, jobs, waiting: waiting.into_iter().flatten().collect(), turns };
    let report = serde_json::to_string(&report).map_err(ServiceError::internal)?;
    let outcome = inspection::encode(&(inspection::get(&held.data, key, now), Some(report)));

    Ok(UncommittedOutcome { outcome, version: held.data.version() })
}

fn waiting_calls(operations: &[String]) -> Option<WaitingWork> {
    let mut calls = operations.iter().filter(|operation| !operation.starts_with('$'));
    let (first, _headers) = split_headers(calls.next()?);
    let count = 1 + calls.count() as u64;

    Some(WaitingWork { name: Some(shortened(first)), ..WaitingWork::new(EventKind::Call, count) })
}

fn waiting_timer(held: &HeldPartition, key: &str, now: Time) -> Option<WaitingWork> {
    let timers = held.data.entry(key).timers;
    let first = timers.earliest()?;

    let mut work = WaitingWork::new(EventKind::Timer, timers.all().len() as u64);
    work.name = first.name.as_deref().map(shortened);
    work.next_attempt = first.due_at.since(now);
    work.last_error = import_wait(held);

    Some(with_attempts(work, held.data.timers.attempts_of(key), now))
}

fn received_sends(held: &HeldPartition, key: &Arc<str>, now: Time) -> Option<WaitingWork> {
    let sends = &held.data.sends;
    let (_, first) = sends.next_for(key)?;

    let mut work = WaitingWork::new(EventKind::Send, sends.received_by(key).count() as u64);
    work.name = Some(shortened(&first.operation));
    work.peer = Some(shortened(&first.from));
    work.last_error = import_wait(held);

    Some(with_attempts(work, sends.due.attempts_of(key), now))
}

fn waiting_results(held: &HeldPartition, key: &Arc<str>, now: Time) -> Option<WaitingWork> {
    let jobs = &held.data.jobs;
    let first = jobs.next_result(key)?;
    let count = jobs.of_key(key).filter(|stored| stored.outcome().is_some()).count();

    let mut work = WaitingWork::new(EventKind::Result, count as u64);
    work.name = Some(shortened(&first.job.name));
    work.last_error = import_wait(held);

    Some(with_attempts(work, jobs.results.attempts_of(key), now))
}

fn import_wait(held: &HeldPartition) -> Option<String> {
    held.data.is_importing().then(|| "the partition waits for an import to finish".to_owned())
}

fn with_attempts(work: WaitingWork, attempts: Option<&AttemptRecord>, now: Time) -> WaitingWork {
    let Some(AttemptRecord { failures, last_error, retry_at, .. }) = attempts else { return work };

    WaitingWork { attempts: *failures, last_error: last_error.clone(), next_attempt: retry_at.since(now), ..work }
}

fn outgoing_sends(held: &HeldPartition, key: &str, now: Time) -> Option<WaitingWork> {
    let of_key = || held.data.sends.outgoing().iter().filter(|(_, send)| *send.from == *key);
    let ((target, _), oldest) = of_key().min_by_key(|((_, position), _)| position)?;

    let mut work = WaitingWork::new(EventKind::Outgoing, of_key().count() as u64);
    work.name = Some(shortened(&oldest.operation));
    work.peer = Some(shortened(&oldest.to));

    Some(with_attempts(work, held.failed_deliveries.get(target), now))
}

fn waiting_messages(backlog: LaneBacklog, now: Time) -> WaitingWork {
    let mut work = WaitingWork::new(EventKind::Message, backlog.count);
    work.sequence = Some(backlog.first_sequence);
    work.name = backlog.failure.as_ref().map(|failure| shortened(&failure.subject));

    with_attempts(work, backlog.failure.as_ref().map(|failure| &failure.attempts), now)
}

fn waiting_publishes(held: &HeldPartition, key: &str, now: Time) -> Option<WaitingWork> {
    let mut messages = held.data.messages_of(key);
    let first = messages.next()?;

    let mut work = WaitingWork::new(EventKind::Publish, 1 + messages.count() as u64);
    work.name = Some(shortened(&held.data.outbox().get(&first)?.content.subject));

    Some(with_attempts(work, held.failed_messages.get(&first), now))
}
