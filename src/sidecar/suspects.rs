//! Finds the call, timer or stream message that crashes a worker, and keeps it from failing other keys.
//!
//! A crash fails all running work, and most of it is innocent. Work that has seen two crashes therefore runs without
//! other suspects and messages. After a third, it is *held*: it fails without being sent, and is tried alone again at
//! growing intervals, in case the worker has been fixed. Calls and timers wait only for an attempt that decides on a
//! dead letter. Start at `CrashSuspects::admit`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use super::worker::{WorkerInstance, not_executed};
use crate::consumer::StreamMessage;
use crate::service::ServiceError;
use crate::types::{Backoff, BootClock, Clock, ErrorCode, RequestId, Time};

const CRASHES_TO_RUN_ALONE: u32 = 2;
const CRASHES_TO_HOLD: u32 = 3;
const HOLD_MIN: Duration = Duration::from_secs(5);
const HOLD_MAX: Duration = Duration::from_secs(60);
/// Other nodes finish most suspects, so a suspicion is forgotten this long after its last crash.
const RETENTION: Duration = Duration::from_secs(600);
const SUSPECTS_MAX: usize = 100_000;
/// More than the highest concurrency.
const ALL_TURNS: u32 = 1 << 20;
/// After one crash, timers and messages run in small groups, so that few have to run alone.
const SUSPECTS_AT_ONCE: u32 = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WorkKind {
    Call,
    Timer,
    Message {
        /// Whether the message is moved to a dead-letter subject if it keeps failing.
        has_dead_letter: bool,
    },
}

/// Identifies a piece of work across its attempts.
#[derive(Debug, Clone, Copy)]
pub(super) struct Work {
    kind: WorkKind,
    id: u64,
}

impl Work {
    /// A caller may retry without a request ID, or with a new one.
    pub(super) fn call(key: &[u8], operation: &str, payload: &[u8]) -> Self {
        Self { kind: WorkKind::Call, id: RequestId::fingerprint([operation.as_bytes(), key, payload], false) }
    }

    pub(super) fn timer(id: RequestId) -> Self {
        Self { kind: WorkKind::Timer, id: RequestId::fingerprint([b"$timer", &[], &id.get().to_le_bytes()], false) }
    }

    pub(super) fn message(message: &StreamMessage, has_dead_letter: bool) -> Self {
        let parts: [&[u8]; 3] = [b"$message", &message.timestamp_nanos.to_le_bytes(), &message.sequence.to_le_bytes()];

        Self { kind: WorkKind::Message { has_dead_letter }, id: RequestId::fingerprint(parts, false) }
    }

    /// How many of `ALL_TURNS` an attempt takes. A call that has seen one crash takes none, because its caller waits.
    fn turns(self, crashes: u32) -> u32 {
        match (self.kind, crashes) {
            (_, CRASHES_TO_RUN_ALONE..) => ALL_TURNS,
            (WorkKind::Call, _) | (WorkKind::Timer, 0) => 0,
            (WorkKind::Message { .. }, 0) => 1,
            _ => ALL_TURNS / SUSPECTS_AT_ONCE,
        }
    }

    /// Whether one more crash makes the work a dead letter, so that nothing else may be its cause.
    fn is_last_attempt(self, crashes: u32) -> bool {
        self.kind == (WorkKind::Message { has_dead_letter: true }) && crashes + 1 == CRASHES_TO_HOLD
    }

    /// Fails if the work is held. The error of a message counts towards its dead letter.
    fn check_hold(self, crashes: u32, since_last_crash: Duration) -> Result<(), ServiceError> {
        let Some(holds) = crashes.checked_sub(CRASHES_TO_HOLD) else { return Ok(()) };

        let remaining = Backoff::new(HOLD_MIN, HOLD_MAX).delay_after(holds).saturating_sub(since_last_crash);
        let seconds = remaining.as_secs() + 1;
        let describe =
            |name| format!("the worker failed {crashes} times during this {name}, so it is held for {seconds} s");

        Err(match self.kind {
            WorkKind::Message { has_dead_letter: true } => ServiceError::internal(format!(
                "the worker failed {crashes} times during this message, so it is no longer sent"
            )),
            _ if remaining.is_zero() => return Ok(()),
            WorkKind::Message { .. } => ServiceError::internal(describe("message")),
            WorkKind::Timer => not_executed(&describe("timer")),
            WorkKind::Call => not_executed(&describe("call")),
        })
    }
}

/// Whether an attempt has crashed the worker.
enum Evidence {
    /// The worker has survived it.
    Harmless,
    Crashed,
    /// It counts as a crash if this instance fails before the next attempt.
    Unanswered(Arc<WorkerInstance>),
}

struct Suspicion {
    crashes: u32,
    changed_at: Time,
    unanswered_by: Option<Arc<WorkerInstance>>,
}

/// The suspicions by `Work::id`.
#[derive(Default)]
struct Suspicions(BTreeMap<u64, Suspicion>);

impl Suspicions {
    /// The number of crashes that the work has seen. Fails if it is held.
    fn check(&mut self, work: Work, now: Time) -> Result<u32, ServiceError> {
        let Some(suspicion) = self.0.get_mut(&work.id) else { return Ok(0) };

        if now.since(suspicion.changed_at) >= RETENTION {
            self.0.remove(&work.id);
            return Ok(0);
        }

        if suspicion.unanswered_by.take_if(|instance| instance.check().is_err()).is_some() {
            suspicion.crashes += 1;
            suspicion.changed_at = now;
        }

        work.check_hold(suspicion.crashes, now.since(suspicion.changed_at))?;
        Ok(suspicion.crashes)
    }

    /// `crashes` is the result of the attempt's `check`, so that equal calls that run together count one crash once.
    fn record(&mut self, work: Work, crashes: u32, evidence: Evidence, now: Time) {
        let suspicion = match evidence {
            Evidence::Harmless => return drop(self.0.remove(&work.id)),
            Evidence::Crashed => Suspicion { crashes: crashes + 1, changed_at: now, unanswered_by: None },
            Evidence::Unanswered(instance) => Suspicion { crashes, changed_at: now, unanswered_by: Some(instance) },
        };

        if self.0.len() >= SUSPECTS_MAX {
            self.0.retain(|_, suspicion| suspicion.crashes >= CRASHES_TO_RUN_ALONE);
        }

        if self.0.len() >= SUSPECTS_MAX {
            self.0.clear();
        }

        self.0.insert(work.id, suspicion);
    }
}

pub(super) struct CrashSuspects {
    /// Keeps suspects apart from messages and other suspects.
    turns: Semaphore,
    /// Every attempt takes one, and a last attempt takes all.
    running: Semaphore,
    suspicions: Mutex<Suspicions>,
}

impl Default for CrashSuspects {
    fn default() -> Self {
        let permits = || Semaphore::new(ALL_TURNS as usize);

        Self { turns: permits(), running: permits(), suspicions: Mutex::default() }
    }
}

impl CrashSuspects {
    fn suspicions(&self) -> MutexGuard<'_, Suspicions> {
        self.suspicions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for up to `patience` until the work may be sent.
    pub(super) async fn admit(&self, work: Work, patience: Duration) -> Result<Trial<'_>, ServiceError> {
        let crashes = self.suspicions().check(work, BootClock.now())?;

        let turns = match work.turns(crashes) {
            0 => None,
            count => Some(acquire(&self.turns, count, patience).await?),
        };

        let running_count = if work.is_last_attempt(crashes) { ALL_TURNS } else { 1 };
        let running = acquire(&self.running, running_count, patience).await?;

        // An equal call may have crashed the worker during the wait.
        let crashes = if turns.is_some() { self.suspicions().check(work, BootClock.now())? } else { crashes };

        Ok(Trial { suspects: self, work, crashes, instance: None, _turns: turns, _running: running })
    }
}

async fn acquire(permits: &Semaphore, count: u32, patience: Duration) -> Result<SemaphorePermit<'_>, ServiceError> {
    if let Ok(permit) = permits.try_acquire_many(count) {
        return Ok(permit);
    }

    let acquired = Box::pin(timeout(patience, permits.acquire_many(count))).await;
    acquired
        .ok()
        .and_then(Result::ok)
        .ok_or_else(|| not_executed("work that may have crashed the worker has to run alone"))
}

/// One attempt that may be sent.
pub(super) struct Trial<'a> {
    suspects: &'a CrashSuspects,
    work: Work,
    crashes: u32,
    /// Has received the work, and has not responded.
    instance: Option<Arc<WorkerInstance>>,
    _turns: Option<SemaphorePermit<'a>>,
    _running: SemaphorePermit<'a>,
}

impl Trial<'_> {
    pub(super) fn is_suspect(&self) -> bool {
        self.crashes > 0
    }

    /// Names the instance that is about to receive the work. Its failure can show only after the attempt has ended or
    /// was cancelled.
    pub(super) fn send_to(&mut self, instance: Arc<WorkerInstance>) {
        self.instance = Some(instance);
    }

    /// Records how the attempt has ended. `unknown` stands for no complete response.
    pub(super) fn end(mut self, error: Option<&ServiceError>) {
        let instance = self.instance.take();

        self.record(match error {
            Some(error) if error.is_retryable() => return,
            Some(error) if error.code == ErrorCode::Unknown.as_str() => {
                instance.map_or(Evidence::Crashed, Evidence::Unanswered)
            }
            _ => Evidence::Harmless,
        });
    }

    /// Like `end`, for a worker that does not name its instances. A broken connection is the only sign of its crash.
    pub(super) fn end_unnamed(mut self, error: Option<&ServiceError>) {
        self.instance = None;
        self.end(error);
    }

    fn record(&self, evidence: Evidence) {
        self.suspects.suspicions().record(self.work, self.crashes, evidence, BootClock.now());
    }
}

impl Drop for Trial<'_> {
    fn drop(&mut self) {
        if let Some(instance) = self.instance.take() {
            self.record(Evidence::Unanswered(instance));
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Time {
        Time::ZERO + Duration::from_secs(seconds)
    }

    /// The seconds at which work that always crashes the worker is sent, if it is attempted every second.
    fn times_sent(work: Work) -> Vec<u64> {
        let mut suspicions = Suspicions::default();
        let mut is_sent = |second| {
            let crashes = suspicions.check(work, at(second));
            crashes.map(|crashes| suspicions.record(work, crashes, Evidence::Crashed, at(second))).is_ok()
        };

        (0..200).filter(|second| is_sent(*second)).collect()
    }

    #[test]
    fn work_that_always_crashes_is_tried_at_growing_intervals_unless_it_becomes_a_dead_letter() {
        let message = StreamMessage::default();

        for work in
            [Work::call(b"key", "add", b""), Work::timer(RequestId::from_u128(1)), Work::message(&message, false)]
        {
            assert_eq!(times_sent(work), [0, 1, 2, 7, 17, 37, 77, 137, 197], "{work:?}");
        }

        assert_eq!(times_sent(Work::message(&message, true)), [0, 1, 2]);
    }

    #[test]
    fn a_suspicion_concerns_one_call_and_ends_with_a_response_or_with_time() {
        let work = Work::call(b"key", "add", b"1");
        let mut suspicions = Suspicions::default();

        suspicions.record(work, 2, Evidence::Crashed, at(0));
        assert!(suspicions.check(work, at(1)).unwrap_err().is_retryable());
        assert_eq!(suspicions.check(Work::call(b"key", "add", b"2"), at(1)), Ok(0));
        assert_eq!([599, 600].map(|second| suspicions.check(work, at(second))), [Ok(3), Ok(0)]);

        suspicions.record(work, 2, Evidence::Crashed, at(600));
        suspicions.record(work, 3, Evidence::Harmless, at(601));
        assert_eq!(suspicions.check(work, at(601)), Ok(0));
    }

    #[tokio::test(start_paused = true)]
    async fn no_call_runs_beside_the_attempt_that_decides_on_a_dead_letter() {
        let suspects = CrashSuspects::default();
        let admit = |work| suspects.admit(work, Duration::from_secs(1));
        let message = Work::message(&StreamMessage::default(), true);
        let call = Work::call(b"key", "add", b"");
        let crash = ServiceError::new(ErrorCode::Unknown, "the connection broke");

        let running_call = admit(call).await.unwrap();
        admit(message).await.unwrap().end(Some(&crash));
        admit(message).await.unwrap().end(Some(&crash));
        assert!(admit(message).await.is_err_and(|error| error.is_retryable()));

        drop(running_call);
        let last_attempt = admit(message).await.unwrap();
        assert!(admit(call).await.is_err_and(|error| error.is_retryable()));

        last_attempt.end(None);
        assert!(admit(call).await.is_ok());
    }

    #[test]
    fn an_unanswered_attempt_counts_once_its_instance_has_failed() {
        let work = Work::call(b"key", "add", b"");
        let instance = Arc::new(WorkerInstance::default());
        let mut suspicions = Suspicions::default();

        suspicions.record(work, 0, Evidence::Unanswered(Arc::clone(&instance)), at(0));
        assert_eq!(suspicions.check(work, at(1)), Ok(0));

        instance.fail("it has exited");
        assert_eq!([2, 3].map(|second| suspicions.check(work, at(second))), [Ok(1), Ok(1)]);
    }
}
