//! The ownership rules that every request obeys, whether it comes from the network or from this process:
//!
//! 1. `admit` checks the *gate*, which is open while the node's lease is valid, and counts the request as running.
//! 2. The caller executes the request. The service may return something to wait for, such as its replicas.
//! 3. `wait` awaits that.
//! 4. `confirm` waits for the write-ahead log, and then checks the gate again. If it has closed, only the followers can
//!    vouch for the owner.
//!
//! A handoff waits until no request of its partition is running.

use std::borrow::Borrow;
use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::confirm::{Confirmation, await_confirmation};
use super::job::{Job, is_admissible};
use super::notice::Notice;
use super::response::Refusal;
use super::waiting::until_swept;
use super::{PartitionMode, RequestSlot, Server};
use crate::service::{Grant, Preparation, ServiceError};
use crate::types::guard::{self, Guard};
use crate::types::{Epoch, PartitionId, Time, lazy_timeout};

/// How long a suspended owner executes writes after its followers have responded, before it asks them again.
const FOLLOWERS_REACHED_TTL: Duration = Duration::from_millis(250);
/// How long a local caller waits beyond its deadline for the server's own, more specific, error.
const LOCAL_TIMEOUT_MARGIN: Duration = Duration::from_millis(200);

/// The facts by which a routed request is admitted.
#[derive(Clone, Copy)]
pub(super) struct RoutedRequest<'a> {
    /// The epoch known to the sender.
    pub(super) epoch: Epoch,
    pub(super) operation: &'a str,
    /// See `Job::waiting_bytes`.
    pub(super) waiting_bytes: Option<usize>,
}

/// Why a request may not run.
pub(super) enum Denial {
    /// The partition is not served here, or the sender knows a later epoch.
    NotServed,
    Suspended,
    /// A write on a suspended owner that may be isolated.
    FollowersUnreached(Grant),
    NoMemory,
    TooManyRunning,
}

/// The right to execute on a partition. It counts as one running request until it is dropped, which must not happen
/// under the lock of the partition's slot.
pub(crate) struct Execution<S: Borrow<Arc<Server>> = Arc<Server>> {
    running: Running<S>,
    grant: Grant,
}

/// An execution that has not had to wait, and so needs no reference count.
pub(crate) type BorrowedExecution<'a> = Execution<&'a Arc<Server>>;

/// Steps 3 and 4 of a local execution. After an error, its results must not be shown.
pub(crate) type Conclusion = Pin<Box<dyn Future<Output = Result<(), Refusal>> + Send + Sync>>;

impl<'a> Execution<&'a Arc<Server>> {
    /// `routed` is `None` for the commands of a local caller, which the router takes over if they are denied.
    #[inline(always)]
    pub(super) fn admit(
        server: &'a Arc<Server>,
        slot: &mut RequestSlot,
        routed: Option<RoutedRequest<'_>>,
    ) -> Result<Self, Denial> {
        let PartitionMode::Serving(grant) = &slot.mode else { return Err(Denial::NotServed) };
        if routed.is_some_and(|request| request.epoch > grant.epoch()) && guard::holds(Guard::EpochOfRequest) {
            return Err(Denial::NotServed);
        }

        if guard::holds(Guard::GateBefore) && !grant.is_current() {
            let request = routed.ok_or(Denial::Suspended)?;
            check_suspended(server, slot, grant, request.operation)?;
        }

        if let Some(RoutedRequest { operation, waiting_bytes: Some(bytes), .. }) = routed
            && !is_admissible(&*server.parts.service, operation, bytes)
        {
            return Err(Denial::NoMemory);
        }

        if server.running.fetch_add(1, Ordering::Relaxed) >= server.parts.limits.running {
            server.running.fetch_sub(1, Ordering::Relaxed);
            return Err(Denial::TooManyRunning);
        }

        slot.running += 1;
        Ok(Self { running: Running { server, partition: grant.partition }, grant: grant.clone() })
    }

    /// Like `admit`, unless that would overtake a parked request.
    #[inline(always)]
    pub(super) fn admit_in_order(
        server: &'a Arc<Server>,
        partition: PartitionId,
        routed: Option<RoutedRequest<'_>>,
    ) -> Option<Self> {
        let mut slot = server.slot(partition)?;
        if slot.resuming.is_some() {
            return None;
        }

        Self::admit(server, &mut slot, routed).ok()
    }

    /// Admits the commands of a caller in this process. `None` if they must be routed.
    #[inline]
    pub(crate) fn admit_local(server: &'a Arc<Server>, partition: PartitionId) -> Option<Self> {
        Self::admit_in_order(server, partition, None)
    }

    /// Ends a local execution. `now` must be read after its last command. Returns `None` if its results may be shown
    /// at once.
    #[inline(always)]
    pub(crate) fn conclude_local(self, wait: Option<Preparation>, now: Time, deadline: Time) -> Option<Conclusion> {
        let logged = if wait.is_none() { self.logged() } else { None };
        if wait.is_none() && self.is_owner_at(now) {
            return logged.map(|logged| self.conclude_after_log(logged, now, deadline));
        }

        Some(self.conclude_in_lane(wait, logged, now, deadline))
    }

    /// Ends the execution, and leaves the wait for the log to the caller, which saves the switches to a lane and back.
    /// The commands ran within the grant, so a handoff during that wait takes their writes along.
    #[inline(never)]
    fn conclude_after_log(self, logged: LogWait, now: Time, deadline: Time) -> Conclusion {
        let server = Arc::clone(self.running.server);
        let grant = self.grant;

        let steps = async move {
            let timed_out = || "the write-ahead log was not written in time".to_owned();
            lazy_timeout((deadline + LOCAL_TIMEOUT_MARGIN).since(now), logged).await.ok_or_else(timed_out)?;

            if server.parts.gate.is_open() || !guard::holds(Guard::GateAfter) {
                return Ok(());
            }

            Box::pin(await_confirmation(&server.parts, &grant, None, deadline)).await
        };

        // A conclusion must be `Sync`. The mutex is never locked.
        let mut steps = Mutex::new(steps.boxed());
        Box::pin(poll_fn(move |context| steps.get_mut().poll_unpin(context).map_err(Refusal::Unknown)))
    }

    /// The server drives the wait, because a caller that stopped polling it would delay a handoff.
    fn conclude_in_lane(
        self,
        wait: Option<Preparation>,
        mut logged: Option<LogWait>,
        now: Time,
        deadline: Time,
    ) -> Conclusion {
        let Running { server, partition } = self.running;
        let limit = server.parts.limits.execution.min(deadline.since(now));
        let execution = self.into_owned();

        let steps = async move {
            let result = match wait {
                Some(wait) => {
                    let result = execution.wait(wait, now, limit).await?;
                    logged = execution.logged();

                    result
                }
                None => Ok(()),
            };

            execution.confirm(logged, None, deadline).await.map_err(Refusal::Unknown)?;
            result.map_err(Refusal::Service)
        };

        let (sender, receiver) = oneshot::channel();
        server.queue_waiting(partition, steps.map(|result| drop(sender.send(result))).boxed(), None);

        let clock = Arc::clone(&server.parts.clock);
        Box::pin(async move {
            let timeout = (deadline + LOCAL_TIMEOUT_MARGIN).since(clock.now());

            match lazy_timeout(timeout, receiver).await {
                Some(Ok(result)) => result,
                Some(Err(_)) => Err(Refusal::Unknown("execution was interrupted".to_owned())),
                None => Err(Refusal::Unknown("the service did not respond in time".to_owned())),
            }
        })
    }

    pub(super) fn into_owned(self) -> Execution {
        let running = Running { server: Arc::clone(self.running.server), partition: self.running.partition };

        // The new guard ends the execution.
        std::mem::forget(self.running);
        Execution { running, grant: self.grant }
    }
}

/// A wait for the write-ahead log. The log bounds this wait itself.
pub(super) type LogWait = BoxFuture<'static, ()>;

impl<S: Borrow<Arc<Server>>> Execution<S> {
    pub(crate) fn grant(&self) -> &Grant {
        &self.grant
    }

    fn server(&self) -> &Server {
        self.running.server.borrow()
    }

    /// Awaits the service until `limit` after `started`. Must run in a lane, whose sweep notices the limit.
    pub(super) async fn wait(
        &self,
        wait: Preparation,
        started: Time,
        limit: Duration,
    ) -> Result<Result<(), ServiceError>, Refusal> {
        let wait = AssertUnwindSafe(wait).catch_unwind();
        let outcome = until_swept(&*self.server().parts.clock, started + limit, wait).await;

        finished_within(limit, outcome)
    }

    /// The check of the gate after the execution. If it fails, another node may have taken over.
    #[inline]
    pub(super) fn is_owner_at(&self, now: Time) -> bool {
        self.grant.is_current_at(now) || !guard::holds(Guard::GateAfter)
    }

    /// The wait for the write-ahead log, if the response needs one. Call this once, after the service has finished.
    #[inline]
    pub(super) fn logged(&self) -> Option<LogWait> {
        self.grant.log()?.logged()
    }

    /// Like `logged`, for an operation whose caller may do that wait itself. A backlog of the log still slows it down.
    pub(super) fn logged_for(&self, operation: &str) -> Option<LogWait> {
        let log = self.grant.log()?;
        let hooks = self.server().parts.service.builtin_hooks().key_queue;

        if hooks.is_some_and(|hooks| hooks.defers_log_wait(operation)) { log.backlog_logged() } else { log.logged() }
    }

    /// Waits for the log, and then until this node is known to be still the owner.
    ///
    /// # Errors
    /// Another node may have taken over. A read then counts as not executed, and a write has an unknown outcome.
    pub(super) async fn confirm(
        &self,
        logged: Option<LogWait>,
        test_only_confirmation: Option<Confirmation>,
        deadline: Time,
    ) -> Result<(), String> {
        if let Some(logged) = logged {
            logged.await;
        }

        let server = self.server();
        if !self.is_owner_at(server.now()) {
            Box::pin(await_confirmation(&server.parts, &self.grant, test_only_confirmation, deadline)).await?;
        }

        Ok(())
    }
}

/// A suspended owner runs a request if its followers can confirm it afterwards. An unconfirmed write has an unknown
/// outcome, so a write also needs a recent sign that they can be reached.
#[cold]
fn check_suspended(server: &Server, slot: &RequestSlot, grant: &Grant, operation: &str) -> Result<(), Denial> {
    if !grant.may_be_confirmed() {
        return Err(Denial::Suspended);
    }

    let is_recent = |reached_at| server.now().since(reached_at) < FOLLOWERS_REACHED_TTL;
    if !slot.followers_reached_at.is_some_and(is_recent) && !server.parts.service.only_reads(operation) {
        return Err(Denial::FollowersUnreached(grant.clone()));
    }

    Ok(())
}

/// Converts a panic of the service, or its timeout (`None`), to an unknown outcome.
pub(super) fn finished_within<T>(limit: Duration, outcome: Option<std::thread::Result<T>>) -> Result<T, Refusal> {
    let timed_out = || Refusal::Unknown(format!("the service did not respond within {limit:?}"));
    outcome.ok_or_else(timed_out)?.map_err(|_| panic_error())
}

pub(super) fn panic_error() -> Refusal {
    Refusal::Unknown("the service panicked while executing the request".into())
}

/// Decrements the running counts even if the execution's task is dropped.
struct Running<S: Borrow<Arc<Server>>> {
    server: S,
    partition: PartitionId,
}

impl<S: Borrow<Arc<Server>>> Drop for Running<S> {
    fn drop(&mut self) {
        let server: &Arc<Server> = self.server.borrow();
        server.running.fetch_sub(1, Ordering::Relaxed);

        let Some(mut slot) = server.slot(self.partition) else { return };
        slot.running -= 1;

        if let PartitionMode::Parked(epoch) = slot.mode
            && slot.running == 0
        {
            server.notify(Notice::Idle(self.partition, epoch));
        }
    }
}

/// One of a key's concurrent executions. It must not be dropped under the lock of the partition's slot.
pub(super) struct KeyPermit {
    server: Arc<Server>,
    partition: PartitionId,
    key: Bytes,
}

/// How long a key runs nothing after the service has deferred one of its requests.
pub(super) const DEFERRAL_PAUSE: Duration = Duration::from_millis(100);

type Performing<'a> = BoxFuture<'a, (Result<Bytes, ServiceError>, Option<Preparation>)>;

impl KeyPermit {
    #[cold]
    pub(super) fn acquire(server: &Arc<Server>, slot: &mut RequestSlot, job: &Job) -> Box<Self> {
        let key = job.request.key.clone();
        slot.keys.acquire(key.clone());

        Box::new(Self { server: Arc::clone(server), partition: job.partition, key })
    }

    /// Holds the permit while `work` exists. Cancels `work` when the server has closed, because the server of the
    /// node's next incarnation knows nothing of this permit.
    pub(super) fn hold_during(self: Box<Self>, work: Performing<'_>) -> Performing<'_> {
        Box::pin(async move {
            let result = self.server.interrupt.run_until_cancelled(work).await;

            match &result {
                Some((Err(error), _)) if error.is_deferred() => self.drop_after_pause(),
                _ => drop(self),
            }

            result.unwrap_or_else(|| {
                (Err(ServiceError::outcome_unknown("the node left the ring during the execution")), None)
            })
        })
    }

    #[cold]
    fn drop_after_pause(self: Box<Self>) {
        Arc::clone(&self.server).spawn(async move {
            tokio::time::sleep(DEFERRAL_PAUSE).await;
            drop(self);
        });
    }
}

impl Drop for KeyPermit {
    fn drop(&mut self) {
        let needs_task = self.server.slot(self.partition).is_some_and(|mut slot| slot.keys.release(&self.key));

        // A separate task, so that requests that finish at once do not recurse.
        if needs_task {
            self.server.spawn(Arc::clone(&self.server).start_waiting(self.partition, self.key.clone()));
        }
    }
}
