//! Finds the call, timer, job or stream message that crashes a worker, and keeps it from failing other keys.
//!
//! `policy` decides from the `counts` of crashes. A crash can move the work to another node, so sidecars broadcast each
//! change of a count. A node that misses one sees one more crash. `disconnects` tells a crash from a handler that only
//! closes its own connection. Start at `CrashSuspects::admit`.

mod counts;
mod disconnects;
mod jobs;
mod policy;

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use xxhash_rust::xxh3::xxh3_64;

use super::contract::not_executed;
use super::instance::WorkerInstance;
use crate::node::Ring;
use crate::rpc::{Bus, Message};
use crate::service::{BoxError, ServiceError};
use crate::types::{BootClock, Clock, ErrorCode, NodeName, Time, run_catching_panic};

use counts::{CrashCounts, CrashReport, UnansweredAttempt};
pub(super) use disconnects::COINCIDENCE_TIME;
use disconnects::{BrokenRequest, RecentDisconnects};
pub(super) use jobs::{JobTrial, JobVerdict};
pub(super) use policy::Work;
use policy::{GROUP_INTERVAL, Isolation, RunningWork, WorkId, isolation_of};

const UNREAD_MESSAGES_MAX: usize = 1024;
const RESUBSCRIBE_DELAY: Duration = Duration::from_secs(1);

/// Whether an attempt has crashed the worker.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Evidence {
    None,
    Survived,
    Crashed,
    /// It has broken its connection, but harmed neither the worker nor another request.
    FailedAlone,
    /// It counts as a crash if the instance fails before the work gets a response.
    Unanswered,
}

impl Evidence {
    /// The meaning of an exchange's error. `unknown` stands for no complete response.
    pub(super) fn of(error: Option<&ServiceError>) -> Self {
        match error {
            Some(error) if error.is_retryable() => Self::None,
            Some(error) if error.code == ErrorCode::Unknown.as_str() => Self::Unanswered,
            _ => Self::Survived,
        }
    }
}

/// The error of work that `CrashSuspects::admit` has found no room for.
pub(super) fn isolation_error() -> ServiceError {
    not_executed("work that may have crashed the worker has to run alone")
}

#[derive(Serialize, Deserialize)]
struct CrashBroadcast {
    node: NodeName,
    reports: Vec<CrashReport>,
}

#[derive(Default)]
struct SuspectState {
    counts: CrashCounts,
    running: RunningWork,
    running_jobs: usize,
    disconnects: RecentDisconnects,
}

#[derive(Default)]
pub(super) struct CrashSuspects {
    state: Mutex<SuspectState>,
    attempt_ended: Notify,
    has_reports: Notify,
}

impl CrashSuspects {
    fn state(&self) -> MutexGuard<'_, SuspectState> {
        self.state.lock()
    }

    /// Waits until the work may be sent. Returns `None` after `patience`; a prompt retry keeps its reservation.
    ///
    /// # Errors
    /// The work is held.
    pub(super) async fn admit(&self, work: Work, patience: Duration) -> Result<Option<Trial<'_>>, ServiceError> {
        let mut now = BootClock.now();
        let deadline = now + patience;

        loop {
            let attempt_ended = self.attempt_ended.notified();
            let trial = self.try_admit(work, now)?;
            if trial.is_some() || now >= deadline {
                return Ok(trial);
            }

            let wait = deadline.since(now).min(GROUP_INTERVAL);
            let _ = Box::pin(timeout(wait, attempt_ended)).await;
            now = BootClock.now();
        }
    }

    fn try_admit(&self, work: Work, now: Time) -> Result<Option<Trial<'_>>, ServiceError> {
        let mut state = self.state();
        let CrashReport { crashes, held_ms, .. } = state.counts.report_of(work.id, now);
        let isolation = isolation_of(work, crashes, Duration::from_millis(held_ms.into()))?;

        if !state.running.try_start(isolation, now) {
            return Ok(None);
        }

        let evidence = Evidence::Unanswered;
        Ok(Some(Trial { suspects: self, work: work.id, crashes, isolation, sent: None, broken: None, evidence }))
    }

    /// Call this when an instance has failed, before its partitions move.
    pub(super) fn blame_unanswered(&self) {
        self.update(|state| state.counts.blame_unanswered(BootClock.now()));
    }

    /// Counts a crash for work whose attempt has just timed out, although its instance has not failed.
    pub(super) fn blame_timeout(&self, work: Work) {
        self.update(|state| state.counts.blame(work.id, BootClock.now()));
    }

    /// For a request without a `Trial`, such as a batch. Work that broke together with it has not broken alone.
    pub(super) fn record_anonymous_disconnect(&self, instance: &WorkerInstance, sent_at: Time) {
        let request = BrokenRequest { work: WorkId::ANONYMOUS, sent_at, broken_at: BootClock.now() };

        instance.record_unanswered_work();
        self.state().disconnects.record(request);
    }

    /// Gives the key's held work another attempt.
    pub(super) fn end_holds(&self, key: &str) {
        self.update(|state| state.counts.end_holds(xxh3_64(key.as_bytes())));
    }

    fn update(&self, change: impl FnOnce(&mut SuspectState)) {
        let mut state = self.state();
        change(&mut state);

        if state.counts.has_reports() {
            self.has_reports.notify_one();
        }
    }

    /// Exchanges counts with the other sidecars until the node has ended.
    pub(super) fn share_with(self: Arc<Self>, ring: &Ring) {
        let bus = ring.bus();
        let node = ring.name().clone();
        let subject = format!("{}.node.crashes", ring.status().ring);

        ring.spawn_background("crash reports", async move {
            tokio::join!(
                async { while run_catching_panic("crash reports", self.send_reports(&*bus, &subject, &node)).await {} },
                async { while run_catching_panic("crash reports", self.read_reports(&*bus, &subject, &node)).await {} },
            );
        });
    }

    /// Never returns.
    async fn send_reports(&self, bus: &dyn Bus, subject: &str, node: &NodeName) {
        loop {
            let reports = self.state().counts.take_reports(BootClock.now());

            if reports.is_empty() {
                self.has_reports.notified().await;
            } else if let Err(error) = publish(bus, subject, &CrashBroadcast { node: node.clone(), reports }).await {
                tracing::debug!(%error, "cannot report the worker's crashes to other nodes");
            }
        }
    }

    /// Never returns.
    async fn read_reports(&self, bus: &dyn Bus, subject: &str, node: &NodeName) {
        loop {
            if let Ok(mut messages) = bus.subscribe(subject, None, UNREAD_MESSAGES_MAX).await {
                while let Some(message) = messages.next().await {
                    self.adopt(&message.payload, node);
                }
            }

            sleep(RESUBSCRIBE_DELAY).await;
        }
    }

    fn adopt(&self, payload: &[u8], own_node: &NodeName) {
        let Ok(CrashBroadcast { node, reports }) = serde_json::from_slice(payload) else { return };

        if node != *own_node {
            let mut state = self.state();
            reports.into_iter().for_each(|report| state.counts.adopt(report, BootClock.now()));
        }
    }
}

async fn publish(bus: &dyn Bus, subject: &str, broadcast: &CrashBroadcast) -> Result<(), BoxError> {
    let payload = serde_json::to_vec(broadcast)?.into();

    Ok(bus.publish(Message { subject: subject.to_owned(), payload, ..Message::default() }).await?)
}

/// One attempt that may be sent. If it is dropped after that, it counts as unanswered.
pub(super) struct Trial<'a> {
    suspects: &'a CrashSuspects,
    work: WorkId,
    crashes: u32,
    isolation: Isolation,
    sent: Option<(Arc<WorkerInstance>, Time)>,
    /// Its last request whose connection broke.
    broken: Option<BrokenRequest>,
    evidence: Evidence,
}

impl Trial<'_> {
    pub(super) fn is_suspect(&self) -> bool {
        self.crashes > 0
    }

    pub(super) fn is_isolated(&self) -> bool {
        matches!(self.isolation, Isolation::Apart | Isolation::Alone)
    }

    /// Names the instance that is about to receive the work.
    pub(super) fn send_to(&mut self, instance: Arc<WorkerInstance>) {
        self.sent = Some((instance, BootClock.now()));
    }

    pub(super) fn record_disconnect(&mut self, sent_at: Time) {
        let request = BrokenRequest { work: self.work, sent_at, broken_at: BootClock.now() };

        self.suspects.state().disconnects.record(request);
        self.broken = Some(request);
    }

    pub(super) fn has_broken(&self) -> bool {
        self.broken.is_some()
    }

    pub(super) fn broke_alone(&self) -> bool {
        self.broken.is_some_and(|request| self.suspects.state().disconnects.broke_alone(request))
    }

    /// Whether the work has broken the connection of a request that then succeeded. Each victim counts once.
    pub(super) fn take_victim(&self) -> bool {
        self.suspects.state().disconnects.take_victim(self.work)
    }

    pub(super) fn end(mut self, evidence: Evidence) {
        self.evidence = evidence;
    }

    fn record_in(&mut self, SuspectState { counts, disconnects, .. }: &mut SuspectState) {
        let Some((instance, sent_at)) = self.sent.take() else { return };

        if self.broken.is_some() || matches!(self.evidence, Evidence::Crashed | Evidence::Unanswered) {
            instance.record_unanswered_work();
        }

        let attempt =
            || UnansweredAttempt { earlier_crashes: self.crashes, sent_at, ended_at: BootClock.now(), instance };

        match self.evidence {
            Evidence::None => {}
            Evidence::Survived => {
                counts.record_survival(self.work);
                disconnects.record_survival(self.work);
            }
            Evidence::FailedAlone => counts.end_isolation(self.work),
            Evidence::Crashed => counts.record_crash(self.work, &attempt(), BootClock.now()),
            Evidence::Unanswered => counts.record_silence(self.work, attempt(), BootClock.now()),
        }
    }
}

impl Drop for Trial<'_> {
    fn drop(&mut self) {
        let suspects = self.suspects;

        suspects.update(|state| {
            self.record_in(state);
            state.running.end(self.isolation);
        });

        suspects.attempt_ended.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consumer::StreamMessage;

    #[test]
    fn no_call_runs_beside_the_attempt_that_decides_on_a_dead_letter() {
        let suspects = CrashSuspects::default();
        let admit = |work| suspects.try_admit(work, BootClock.now()).unwrap();
        let message = Work::message(&StreamMessage::default(), true);
        let call = Work::call(b"key", "add", b"");

        let running_call = admit(call).unwrap();
        for _ in 0..2 {
            let mut trial = admit(message).unwrap();
            trial.send_to(Arc::default());
            trial.end(Evidence::Crashed);
        }
        assert!(admit(message).is_none());

        drop(running_call);
        let last_attempt = admit(message).unwrap();
        assert!(admit(call).is_none());

        last_attempt.end(Evidence::Survived);
        assert!(admit(call).is_some());
    }
}
