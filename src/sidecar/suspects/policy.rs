//! Decides whether a call, timer, send or stream message may run, and what may run beside it. Does no I/O.
//!
//! A crash fails all running work, and most of it is innocent. Each crash therefore isolates a suspect further, until
//! it has no other explanation. Start at `isolation_of`.

use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64;

use crate::consumer::StreamMessage;
use crate::service::ServiceError;
use crate::sidecar::contract::not_executed;
use crate::types::{Backoff, RequestId, Time};

pub(super) const CRASHES_TO_ISOLATE: u32 = 2;
pub(super) const CRASHES_TO_HOLD: u32 = 3;
/// Work that hangs fails other keys for as long as it runs, so its first hold lasts this many times as long.
const HOLD_PER_RUN: u32 = 6;
const HOLD_MIN: Duration = Duration::from_secs(5);
const FIRST_HOLD_MAX: Duration = Duration::from_secs(60);
/// Holds double up to this multiple of the first, or up to `FIRST_HOLD_MAX` if that is longer.
const HOLD_GROWTH_MAX: u32 = 5;
const GROUP_SIZE: usize = 8;
/// The members of a group start this far apart, so that those that fail by themselves do not seem to fail together.
pub(super) const GROUP_INTERVAL: Duration = Duration::from_millis(35);
/// A reservation lapses unless its work asks again within this time.
const RESERVATION_TIME: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WorkKind {
    Call,
    Timer,
    Send,
    JobResult,
    Message {
        /// Whether the message is moved to a dead-letter subject if it keeps failing.
        has_dead_letter: bool,
    },
}

/// Identifies a piece of work across its attempts, on any node.
#[derive(Debug, Clone, Copy)]
pub(in crate::sidecar) struct Work {
    kind: WorkKind,
    pub(super) id: WorkId,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub(super) struct WorkId {
    pub(super) key_hash: u64,
    event_hash: u64,
}

impl WorkId {
    pub(super) const ANONYMOUS: Self = Self { key_hash: 0, event_hash: 0 };

    fn new(key: &[u8], event: [&[u8]; 3]) -> Self {
        Self { key_hash: xxh3_64(key), event_hash: RequestId::fingerprint(event, false) }
    }

    pub(super) fn of_job(key: &[u8], id: RequestId) -> Self {
        Self::new(key, [b"$job", &id.get().to_le_bytes(), &[]])
    }
}

impl Work {
    fn new(kind: WorkKind, key: &[u8], event: [&[u8]; 3]) -> Self {
        Self { kind, id: WorkId::new(key, event) }
    }

    /// A caller may retry without a request ID, or with a new one.
    pub(in crate::sidecar) fn call(key: &[u8], operation: &str, payload: &[u8]) -> Self {
        Self::new(WorkKind::Call, key, [operation.as_bytes(), payload, &[]])
    }

    pub(in crate::sidecar) fn timer(key: &[u8], id: RequestId) -> Self {
        Self::new(WorkKind::Timer, key, [b"$timer", &id.get().to_le_bytes(), &[]])
    }

    pub(in crate::sidecar) fn send(key: &[u8], id: RequestId) -> Self {
        Self::new(WorkKind::Send, key, [b"$send", &id.get().to_le_bytes(), &[]])
    }

    pub(in crate::sidecar) fn job_result(key: &[u8], id: RequestId) -> Self {
        Self::new(WorkKind::JobResult, key, [b"$result", &id.get().to_le_bytes(), &[]])
    }

    pub(in crate::sidecar) fn message(message: &StreamMessage, has_dead_letter: bool) -> Self {
        let event: [&[u8]; 3] = [b"$message", &message.timestamp_nanos.to_le_bytes(), &message.sequence.to_le_bytes()];

        Self::new(WorkKind::Message { has_dead_letter }, message.key.as_bytes(), event)
    }
}

/// The work that may run beside an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Isolation {
    /// Waits only for `Alone`.
    Urgent,
    /// Also waits for `Apart`.
    Patient,
    /// Like `Patient`, but only a few run at once, so that few are suspected of the next crash.
    Grouped,
    /// Runs only beside `Urgent`.
    Apart,
    /// One more crash makes it a dead letter, so nothing else may be the cause.
    Alone,
}

/// How to run work that has seen this many crashes.
///
/// # Errors
/// The work is *held*. The error of a message counts towards its dead letter.
pub(super) fn isolation_of(work: Work, crashes: u32, held_for: Duration) -> Result<Isolation, ServiceError> {
    let seconds = held_for.as_secs() + 1;
    let describe =
        |name| format!("the worker failed {crashes} times during this {name}, so it is held for {seconds} s");
    let is_held = !held_for.is_zero();

    match (work.kind, crashes) {
        (WorkKind::Call, ..CRASHES_TO_ISOLATE) | (WorkKind::Timer | WorkKind::Send | WorkKind::JobResult, 0) => {
            Ok(Isolation::Urgent)
        }
        (WorkKind::Message { .. }, 0) => Ok(Isolation::Patient),
        (_, ..CRASHES_TO_ISOLATE) => Ok(Isolation::Grouped),
        (WorkKind::Message { has_dead_letter: true }, ..CRASHES_TO_HOLD) => Ok(Isolation::Alone),
        (WorkKind::Message { has_dead_letter: true }, _) => Err(ServiceError::internal(format!(
            "the worker failed {crashes} times during this message, so it is no longer sent"
        ))),
        (WorkKind::Message { .. }, _) if is_held => Err(ServiceError::internal(describe("message"))),
        (WorkKind::Timer, _) if is_held => Err(not_executed(&describe("timer"))),
        (WorkKind::Send, _) if is_held => Err(not_executed(&describe("send"))),
        (WorkKind::JobResult, _) if is_held => Err(not_executed(&describe("result"))),
        (WorkKind::Call, _) if is_held => Err(not_executed(&describe("call"))),
        _ => Ok(Isolation::Apart),
    }
}

/// How long work is held after a crash. It is then tried again, in case the worker has been fixed.
pub(super) fn hold_after(crashes: u32, ran_for: Duration) -> Duration {
    let Some(earlier_holds) = crashes.checked_sub(CRASHES_TO_HOLD) else { return Duration::ZERO };

    let first = (ran_for * HOLD_PER_RUN).clamp(HOLD_MIN, FIRST_HOLD_MAX);
    let longest = FIRST_HOLD_MAX.max(first * HOLD_GROWTH_MAX);

    Backoff::new(first, longest).delay_after(earlier_holds)
}

/// The attempts that are running, and the room that waiting suspects have reserved.
#[derive(Default)]
pub(super) struct RunningWork {
    /// By `Isolation`.
    counts: [usize; 5],
    patient_waits_until: Time,
    urgent_waits_until: Time,
    grouped_waits_until: Time,
}

impl RunningWork {
    /// Counts the attempt as running, if it may start now. Otherwise reserves room for it, if it is isolated.
    pub(super) fn try_start(&mut self, isolation: Isolation, now: Time) -> bool {
        if !self.has_room_for(isolation, now) {
            self.reserve_until(isolation, now + RESERVATION_TIME);
            return false;
        }

        // The attempt's reservation ends, because its count now keeps other work out.
        self.reserve_until(isolation, now);
        self.counts[isolation as usize] += 1;

        if isolation == Isolation::Grouped {
            self.grouped_waits_until = now + GROUP_INTERVAL;
        }

        true
    }

    pub(super) fn is_empty(&self) -> bool {
        self.counts.iter().all(|count| *count == 0)
    }

    fn has_room_for(&self, isolation: Isolation, now: Time) -> bool {
        let [urgent, _patient, grouped, apart, alone] = self.counts;
        let is_shared = apart + alone == 0 && now >= self.patient_waits_until;

        match isolation {
            Isolation::Urgent => alone == 0 && now >= self.urgent_waits_until,
            Isolation::Patient => is_shared,
            Isolation::Grouped => is_shared && grouped < GROUP_SIZE && now >= self.grouped_waits_until,
            Isolation::Apart => self.has_only_urgent(),
            Isolation::Alone => self.has_only_urgent() && urgent == 0,
        }
    }

    fn has_only_urgent(&self) -> bool {
        matches!(self.counts, [_urgent, 0, 0, 0, 0])
    }

    /// Without a reservation, a busy worker would never have room. Callers are delayed only for the last step.
    fn reserve_until(&mut self, isolation: Isolation, end: Time) {
        if matches!(isolation, Isolation::Apart | Isolation::Alone) {
            self.patient_waits_until = end;
        }

        if isolation == Isolation::Alone && self.has_only_urgent() {
            self.urgent_waits_until = end;
        }
    }

    pub(super) fn end(&mut self, isolation: Isolation) {
        self.counts[isolation as usize] -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::Isolation::{Alone, Apart, Grouped, Patient, Urgent};
    use super::*;

    #[test]
    fn each_crash_isolates_work_further() {
        let steps = |work| [0, 1, 2].map(|crashes| isolation_of(work, crashes, Duration::ZERO).unwrap());
        let message = StreamMessage::default();

        assert_eq!(steps(Work::call(b"key", "add", b"")), [Urgent, Urgent, Apart]);
        assert_eq!(steps(Work::timer(b"key", RequestId::from_u128(1))), [Urgent, Grouped, Apart]);
        assert_eq!(steps(Work::message(&message, false)), [Patient, Grouped, Apart]);
        assert_eq!(steps(Work::message(&message, true)), [Patient, Grouped, Alone]);
    }

    #[test]
    fn work_that_hangs_is_held_longer_than_work_that_crashes_at_once() {
        let holds = |ran_for| [2, 3, 4, 5, 6, 7].map(|crashes| hold_after(crashes, ran_for).as_secs());

        assert_eq!(holds(Duration::ZERO), [0, 5, 10, 20, 40, 60]);
        assert_eq!(holds(Duration::from_secs(10)), [0, 60, 120, 240, 300, 300]);
    }

    #[test]
    fn a_suspect_that_must_run_alone_stops_first_messages_and_then_calls() {
        let mut running = RunningWork::default();
        let start =
            |running: &mut RunningWork| [Alone, Patient, Urgent].map(|each| running.try_start(each, Time::ZERO));

        assert!(running.try_start(Patient, Time::ZERO));
        assert_eq!(start(&mut running), [false, false, true]);

        running.end(Patient);
        assert_eq!(start(&mut running), [false, false, false]);

        running.end(Urgent);
        assert_eq!(start(&mut running), [true, false, false]);

        running.end(Alone);
        assert!(running.try_start(Patient, Time::ZERO) && running.try_start(Urgent, Time::ZERO));
    }

    #[test]
    fn a_group_is_small_and_staggered_and_an_abandoned_reservation_lapses() {
        let mut running = RunningWork::default();
        let starts = (0..400).filter(|ms| running.try_start(Grouped, Time::ZERO + Duration::from_millis(*ms)));
        assert_eq!(Vec::from_iter(starts), [0, 35, 70, 105, 140, 175, 210, 245]);

        assert!(!running.try_start(Apart, Time::ZERO));
        assert!(!running.try_start(Patient, Time::ZERO));
        assert!(running.try_start(Patient, Time::ZERO + RESERVATION_TIME));
    }
}
