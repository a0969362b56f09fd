//! Brings a partition's calls to an end for a handoff, when they are slow or call the ring themselves.
//!
//! A handoff parks new requests and waits for the running ones. That alone would fail a *nested* request, which a
//! running call waits for, and every request that is parked for most of its time. So while calls are still in the
//! service, a task reviews the parked requests. Start at `WindDown::verdict`.
//!
//! - A request does not say whether it is nested. But the oldest running call cannot be, so requests of its *kind* stay
//!   parked, and all others start. The kinds are used up one by one, until the last call ends.
//! - For one call timeout, the handoff only looks for a gap: any request starts before it would run out of time.
//! - After that, a request with less time left than calls of its kind take is rejected, which makes it safe to retry.
//!
//! No request starts once the partition is idle, because the handoff has then been told to continue.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::job::Job;
use super::response::{Refusal, ResponseTarget};
use super::{DispatchDecision, PartitionMode, RequestSlot, Server};
use crate::service::Grant;
use crate::types::{PartitionId, Time, split_operation};

const REVIEW_INTERVAL: Duration = Duration::from_millis(20);
/// No request starts after this many call timeouts, however many kinds there are.
const MAX_CALL_TIMEOUTS: u32 = 3;

/// Distinguishes a nested request from its parent: the operation, or that a service calls through its own node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct CallKind {
    operation: String,
    is_local: bool,
}

impl CallKind {
    fn new(operation: &str, target: &ResponseTarget) -> Self {
        let (name, _parameter) = split_operation(operation);

        Self { operation: name.to_owned(), is_local: matches!(target, ResponseTarget::Here(_)) }
    }
}

/// The calls of one partition that are waiting inside `Service::perform`.
#[derive(Debug, Default)]
pub(super) struct PendingCalls {
    /// The oldest has the lowest number.
    kinds: BTreeMap<u64, CallKind>,
    next_number: u64,
}

impl PendingCalls {
    pub(super) fn is_empty(&self) -> bool {
        self.kinds.is_empty()
    }
}

/// An entry in [`PendingCalls`]. It must not be dropped under the lock of the partition's slot.
pub(super) struct PendingCall<'a> {
    server: &'a Server,
    partition: PartitionId,
    number: u64,
    started: Time,
}

impl Drop for PendingCall<'_> {
    fn drop(&mut self) {
        let Some(mut slot) = self.server.slot(self.partition) else { return };
        let Some(kind) = slot.calls.kinds.remove(&self.number) else { return };
        let Some(wind_down) = &mut slot.wind_down else { return };

        let duration = self.server.now().since(self.started);
        let shortest = wind_down.shortest.entry(kind).or_insert(duration);
        *shortest = duration.min(*shortest);
    }
}

/// The wait of one handoff for the running requests.
#[derive(Debug)]
pub(super) struct WindDown {
    grant: Grant,
    since: Time,
    /// The kinds that the oldest running call has had.
    outer_kinds: BTreeSet<CallKind>,
    /// The shortest duration of each kind, among the calls that have ended meanwhile.
    shortest: BTreeMap<CallKind, Duration>,
}

enum Verdict {
    Start,
    Wait,
    Reject,
}

impl WindDown {
    fn verdict(&self, job: &Job, kind: &CallKind, now: Time, call_timeout: Duration, is_crowded: bool) -> Verdict {
        let elapsed = now.since(self.since);
        let remaining = job.deadline.since(now);
        let timeout = job.request.remaining;
        let shortest = self.shortest.get(kind).copied();

        if !self.outer_kinds.contains(kind) && elapsed < call_timeout.saturating_mul(MAX_CALL_TIMEOUTS) {
            return Verdict::Start;
        }

        if elapsed < call_timeout {
            let is_overdue = timeout.saturating_sub(remaining) >= max_wait(timeout, shortest);
            return if is_crowded || is_overdue { Verdict::Start } else { Verdict::Wait };
        }

        // The margin is for the rest of the handoff.
        let is_hopeless = shortest.is_some_and(|shortest| remaining < shortest + timeout / 32);
        if is_hopeless { Verdict::Reject } else { Verdict::Wait }
    }
}

/// How long a request stays parked while the handoff looks for a gap. `duration` is that of such calls, if it is known.
fn max_wait(timeout: Duration, duration: Option<Duration>) -> Duration {
    let brief_wait = timeout / 8;
    let Some(duration) = duration else { return brief_wait };

    let spare_time = timeout.saturating_sub(duration);
    let whole_pause = duration + timeout / 16;

    // If the request cannot wait until the running calls have ended, a long wait would only leave it less time.
    if whole_pause < spare_time { whole_pause.max(brief_wait) } else { brief_wait.min(spare_time / 2) }
}

/// Records that a call has begun to wait inside the service.
#[cold]
pub(super) fn track_call<'a>(
    server: &'a Server,
    partition: PartitionId,
    operation: &str,
    target: &ResponseTarget,
    started: Time,
) -> Option<Box<PendingCall<'a>>> {
    let kind = CallKind::new(operation, target);
    let calls = &mut server.slot(partition)?.calls;
    let number = calls.next_number;

    calls.next_number += 1;
    calls.kinds.insert(number, kind);

    Some(Box::new(PendingCall { server, partition, number, started }))
}

/// Starts reviewing the parked requests of a partition that was served under `grant` until now.
pub(super) fn begin_wind_down(server: &Arc<Server>, slot: &mut RequestSlot, grant: Grant) {
    let partition = grant.partition;
    let since = server.now();
    let wind_down = WindDown { grant, since, outer_kinds: BTreeSet::new(), shortest: BTreeMap::new() };
    slot.wind_down = Some(Box::new(wind_down));

    let reviewer = Arc::clone(server);
    let review = async move {
        loop {
            tokio::time::sleep(REVIEW_INTERVAL).await;

            let Some(mut decisions) = review_parked(&reviewer, partition, since) else { return };
            reviewer.dispatch_each(partition, || decisions.pop_front()).await;
        }
    };

    server.spawn(review);
}

/// Decides about the parked requests that should wait no longer. `None` once the wind-down that began at `since` is
/// over.
fn review_parked(server: &Arc<Server>, partition: PartitionId, since: Time) -> Option<VecDeque<DispatchDecision>> {
    let mut slot = server.slot(partition)?;
    let mut wind_down = slot.wind_down.take_if(|wind_down| wind_down.since == since)?;
    if slot.running == 0 {
        return None;
    }

    let mut decisions = VecDeque::new();
    if let Some(oldest) = slot.calls.kinds.values().next() {
        wind_down.outer_kinds.insert(oldest.clone());
        server.parts.notices.add_busy(partition, wind_down.grant.epoch());
        decisions = decide_parked(server, &mut slot, &wind_down);
    }

    slot.wind_down = Some(wind_down);
    Some(decisions)
}

fn decide_parked(server: &Arc<Server>, slot: &mut RequestSlot, wind_down: &WindDown) -> VecDeque<DispatchDecision> {
    let now = server.now();
    let limits = &server.parts.limits;
    let is_crowded = slot.parked.len() >= limits.parked / 2;
    let mut decisions = VecDeque::new();
    // A request must not overtake an earlier one for its key that may be from the same client.
    let mut blocked_keys = BTreeSet::new();

    for (job, memory) in std::mem::take(&mut slot.parked) {
        let kind = CallKind::new(&job.request.operation, &job.answer);
        let key = (job.request.key.clone(), kind.is_local);
        let may_start = !blocked_keys.contains(&key)
            && job.epoch <= wind_down.grant.epoch()
            && wind_down.grant.is_current()
            && server.calls_per_key.is_none_or(|limit| !slot.keys.is_busy(&job.request.key, limit));

        match wind_down.verdict(&job, &kind, now, limits.execution, is_crowded) {
            Verdict::Start if may_start => decisions.push_back(admit_parked(server, slot, &wind_down.grant, job)),
            Verdict::Reject => {
                let reason = format!("partition {} is moving, and too little time is left", job.partition);
                decisions.push_back(DispatchDecision::Reject(job, Refusal::out_of_time(&reason)));
            }
            Verdict::Start | Verdict::Wait => {
                blocked_keys.insert(key);
                slot.parked.push_back((job, memory));
            }
        }
    }

    decisions
}

/// Admits a request as if the partition were still served.
fn admit_parked(server: &Arc<Server>, slot: &mut RequestSlot, grant: &Grant, job: Job) -> DispatchDecision {
    let parked = std::mem::replace(&mut slot.mode, PartitionMode::Serving(grant.clone()));
    let decision = server.decide_admission(slot, job);
    slot.mode = parked;

    match decision {
        // The gate has just closed. Only the task of `resuming` may hold a request.
        DispatchDecision::Hold(job, _) => server.park(slot, job),
        decision => decision,
    }
}
