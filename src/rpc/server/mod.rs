//! The owner's side of RPC: executes requests for partitions served here, parks those for partitions in transition and
//! forwards the rest.
//!
//! Requests come from the network or from this process. Each gets exactly one response, from the node that executes or
//! rejects it. `execution` has the ownership rules that all of them obey.
//!
//! Start at `Server::dispatch`, which takes a request as a `Job`. An admitted request continues in `execute`, and one
//! for another node in `forward`. A call that arrived in a bundle starts at `Server::try_call`, and a typed command of
//! this process at `Execution::admit_local`. They become jobs only if they cannot be executed at once.
//!
//! An application needs only [`RequestObserver`], to collect its own metrics, and [`ServerLimits`].

mod batch;
mod confirm;
mod deferral;
mod delay;
mod execute;
mod execution;
mod forward;
mod held;
mod job;
mod key_queue;
mod notice;
mod observer;
mod operations;
mod owner_span;
mod parts;
mod resends;
mod response;
mod waiting;
mod wind_down;
mod work_queue;

use std::collections::VecDeque;
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::rpc::routes::{PreparedRoute, Route};
use crate::rpc::transport::micro::MicroService;
use crate::rpc::wire::Reply;
use crate::rpc::wire::envelope::CallTiming;
use crate::service::{Grant, Service};
use crate::types::guard::{self, Guard};
use crate::types::{AdmissionBudget, BudgetShare, Epoch, NodeName, PartitionId, Time, split_operation};

pub(crate) use execute::CallScratch;
pub(crate) use execution::{BorrowedExecution, Conclusion};
use execution::{Denial, Execution, KeyPermit, RoutedRequest};
use forward::{Relays, send_to_owner};
use held::{HoldOutcome, Obstacle};
pub(crate) use job::Job;
use job::ParkedJob;
use key_queue::{KeyQueues, QueuedJob, key_timeout};
pub(crate) use notice::{Notice, Notices};
pub(crate) use observer::{RequestObserver, Unobserved};
pub(crate) use operations::{check_offered, own_operations, retryable_if_offered};
pub(crate) use owner_span::OwnerSpan;
pub use parts::ServerLimits;
pub(crate) use parts::ServerParts;
use resends::RunningAttempts;
#[cfg(feature = "http")]
pub(crate) use response::error_body;
pub(crate) use response::{LARGE_RESPONSE_BYTES, relayed_response, respond_plain};
pub(crate) use response::{Refusal, ResponseTarget, plain_message};
use waiting::WaitingResponse;
use wind_down::{PendingCalls, WindDown, begin_wind_down};
pub(crate) use work_queue::{QueueConsumer, WorkQueue};

/// Minimum number of worker threads for more than one lane. With fewer, the NATS connection and the task that reads
/// the requests already keep all threads busy.
const MIN_THREADS_FOR_LANES: usize = 3;
/// With more lanes, each would get too few of a bundle's calls to justify waking it.
const LANES_MAX: usize = 8;

/// How this node handles a partition's requests.
#[derive(Debug, Default)]
enum PartitionMode {
    /// Owned by another node, or the owner is unknown. Requests are forwarded, or parked until an owner is known.
    #[default]
    Remote,
    /// Being acquired or handed off at this epoch. Requests are parked.
    Parked(Epoch),
    /// Owned by this node. Requests are executed.
    Serving(Grant),
}

/// The request state of one partition.
#[derive(Debug, Default)]
struct RequestSlot {
    mode: PartitionMode,
    running: usize,
    parked: VecDeque<ParkedJob>,
    /// The requests that were parked or held and wait to be dispatched again, followed by the writes that came later.
    /// `Some` while a task dispatches them.
    resuming: Option<VecDeque<ParkedJob>>,
    /// When the followers last responded to a held write.
    followers_reached_at: Option<Time>,
    keys: KeyQueues,
    attempts: RunningAttempts,
    calls: PendingCalls,
    /// `Some` while a handoff waits for the running requests.
    wind_down: Option<Box<WindDown>>,
}

impl RequestSlot {
    /// Changes the mode. The requests that wait for their keys are parked, ahead of all that came later. Returns the
    /// previous mode.
    fn set_mode(&mut self, mode: PartitionMode) -> PartitionMode {
        self.wind_down = None;

        if self.keys.has_waiting() {
            let mut parked = self.keys.take_if(|_| true);
            parked.append(&mut self.parked);
            self.parked = parked;
        }

        std::mem::replace(&mut self.mode, mode)
    }
}

/// How a request is handled.
enum DispatchDecision {
    Run(Execution, Option<Box<KeyPermit>>, Job),
    Forward(Job, Arc<PreparedRoute>, CallTiming),
    Hold(Job, Obstacle),
    Reject(Job, Refusal),
    Parked,
}

/// The server of one incarnation.
pub struct Server {
    parts: ServerParts,
    slots: Vec<Mutex<RequestSlot>>,
    /// Number of requests executing, across all partitions.
    running: AtomicUsize,
    /// The responses that wait, for each lane. The limit on running requests bounds them.
    waiting: Vec<Arc<WorkQueue<WaitingResponse>>>,
    relays: Arc<Relays>,
    /// See [`Service::calls_per_key`].
    calls_per_key: Option<NonZeroUsize>,
    /// See [`Service::is_builtin`].
    is_builtin: bool,
    closed: AtomicBool,
    /// Cancels the executions that hold a `KeyPermit`.
    interrupt: CancellationToken,
    /// Notified when a request is parked.
    request_parked: Notify,
    tasks: TaskTracker,
    /// Runs the tasks. A local caller's own runtime may stop at any time, and other requests depend on them.
    runtime: Option<Handle>,
    /// Counts the errors returned to plain clients.
    micro: OnceLock<Arc<MicroService>>,
}

impl Server {
    /// Creates a server that initially forwards every request.
    pub fn new(parts: ServerParts) -> Arc<Self> {
        let slots = parts.partitions.ids().map(|_| Mutex::default()).collect();
        let calls_per_key = parts.service.calls_per_key();
        let is_builtin = parts.service.builtin_hooks().fast_path.is_some();
        let runtime = Handle::try_current().ok();
        let threads = runtime.as_ref().map_or(1, |runtime| runtime.metrics().num_workers());
        let lanes = if threads < MIN_THREADS_FOR_LANES { 1 } else { threads.min(LANES_MAX) };
        let relays = Relays::new(&parts);

        Arc::new(Self {
            parts,
            slots,
            running: AtomicUsize::new(0),
            waiting: (0..lanes).map(|_| WorkQueue::new()).collect(),
            relays,
            calls_per_key,
            is_builtin,
            closed: AtomicBool::new(false),
            interrupt: CancellationToken::new(),
            request_parked: Notify::new(),
            tasks: TaskTracker::new(),
            runtime,
            micro: OnceLock::new(),
        })
    }

    /// The number of *lanes*: groups of partitions whose requests are handled by separate tasks.
    pub(crate) fn lane_count(&self) -> usize {
        self.waiting.len()
    }

    /// Sets the micro service whose statistics count the errors returned to plain clients.
    pub(crate) fn set_micro_service(&self, micro: Arc<MicroService>) {
        let _ = self.micro.set(micro);
    }

    /// Reports an error that is about to be sent to `target`.
    fn observe_error(
        &self,
        target: &ResponseTarget,
        operation: &str,
        partition: PartitionId,
        rejection: &Refusal,
        elapsed: Duration,
    ) {
        // A router retries an unexecuted request or reads a replica, and reports the failure itself if it gives up.
        if matches!((target, rejection), (ResponseTarget::Here(_) | ResponseTarget::Native(_), Refusal::NotExecuted(_)))
        {
            return;
        }

        self.observe_rejection(operation, partition, rejection, elapsed);

        if let (ResponseTarget::Plain(_), Some(micro)) = (target, self.micro.get()) {
            micro.record_error(split_operation(operation).0, rejection.message());
        }
    }

    pub(crate) fn observe_rejection(
        &self,
        operation: &str,
        partition: PartitionId,
        rejection: &Refusal,
        elapsed: Duration,
    ) {
        self.parts.observer.answered(operation, rejection.code(), elapsed);
        self.parts.observer.refused(operation, partition, rejection);
    }

    /// The observer of this node's requests.
    pub(crate) fn observer(&self) -> &dyn RequestObserver {
        &*self.parts.observer
    }

    pub(crate) fn service(&self) -> &Arc<dyn Service> {
        &self.parts.service
    }

    pub(crate) fn node_name(&self) -> &NodeName {
        &self.parts.me.node
    }

    pub(crate) fn now(&self) -> Time {
        self.parts.clock.now()
    }

    fn slot(&self, partition: PartitionId) -> Option<MutexGuard<'_, RequestSlot>> {
        // Service panics are caught elsewhere and never occur under this lock.
        self.slots.get(partition.index()).map(|slot| slot.lock())
    }

    /// Accepts one request. Returns promptly: an execution that has to wait continues in another task.
    pub async fn dispatch(self: &Arc<Self>, job: Job) {
        if let Some(send) = self.admit(job) {
            send.await;
        }
    }

    /// Runs or parks the job, or returns a future that forwards or rejects it. Not `async`, because the job would
    /// enlarge every enclosing future.
    fn admit(self: &Arc<Self>, job: Job) -> Option<BoxFuture<'_, ()>> {
        if matches!(job.answer, ResponseTarget::Plain(_)) && self.parts.bus.has_overdue_responses() {
            return self.act(DispatchDecision::Reject(job, Refusal::link_saturated()));
        }

        let decision = self.decide(job);
        self.act(decision)
    }

    fn act(self: &Arc<Self>, decision: DispatchDecision) -> Option<BoxFuture<'_, ()>> {
        match decision {
            DispatchDecision::Run(execution, permit, job) => self.run(execution, permit, job),
            DispatchDecision::Forward(job, route, timing) => {
                return Some(Box::pin(async move { self.forward(job, &route.route, timing).await }));
            }
            DispatchDecision::Hold(job, obstacle) => return Some(Box::pin(self.hold(job, obstacle))),
            DispatchDecision::Reject(job, rejection) => return Some(Box::pin(self.reject(job, rejection))),
            DispatchDecision::Parked => {}
        }

        None
    }

    /// Holds the first write of a `resuming` queue. Then forwards it, rejects it or returns it to the queue.
    async fn hold(&self, job: Job, obstacle: Obstacle) {
        let followers_reached_at = match held::hold(&self.parts, &job, obstacle).await {
            Ok(HoldOutcome::Forward(route, timing)) => return self.forward(job, &route.route, timing).await,
            Err(rejection) => return self.reject(job, rejection).await,
            Ok(HoldOutcome::Rerouted) => None,
            Ok(HoldOutcome::FollowersReached) => Some(self.now()),
        };

        if let Some(mut slot) = self.slot(job.partition) {
            slot.followers_reached_at = followers_reached_at;
            slot.resuming.get_or_insert_default().push_front((job, None));
        }
    }

    fn decide(self: &Arc<Self>, job: Job) -> DispatchDecision {
        let partition = job.partition;
        let Some(mut slot) = self.slot(partition) else {
            return DispatchDecision::Reject(job, Refusal::NotExecuted(format!("there is no partition {partition}")));
        };

        // A write must not overtake the earlier writes of its client. With a limit per key, neither may a read.
        if let Some(resuming) = &mut slot.resuming
            && (self.calls_per_key.is_some() || !self.parts.service.only_reads(&job.request.operation))
        {
            return self.enqueue(resuming, job);
        }

        match self.decide_by_mode(&mut slot, job) {
            DispatchDecision::Hold(job, _) => {
                self.dispatch_in_order(partition, slot, VecDeque::from([(job, None)]));
                DispatchDecision::Parked
            }
            decision => decision,
        }
    }

    fn decide_by_mode(self: &Arc<Self>, slot: &mut RequestSlot, job: Job) -> DispatchDecision {
        let Some(limit) = self.calls_per_key else { return self.decide_admission(slot, job) };
        if matches!(slot.mode, PartitionMode::Remote) {
            return self.decide_admission(slot, job);
        }

        let Some(job) = slot.attempts.join(job) else { return DispatchDecision::Parked };
        if self.must_wait_for_key(slot, &job, limit) {
            return self.wait_for_key(&mut slot.keys, job);
        }

        self.decide_admission(slot, job)
    }

    #[inline]
    fn decide_admission(self: &Arc<Self>, slot: &mut RequestSlot, job: Job) -> DispatchDecision {
        let request =
            RoutedRequest { epoch: job.epoch, operation: &job.request.operation, waiting_bytes: job.waiting_bytes() };
        let denial = match Execution::admit(self, slot, Some(request)) {
            Ok(execution) => {
                let permit = self.calls_per_key.map(|_| KeyPermit::acquire(self, slot, &job));
                return DispatchDecision::Run(execution.into_owned(), permit, job);
            }
            Err(denial) => denial,
        };

        let rejection = match denial {
            Denial::NotServed => return self.decide_unserved(slot, job),
            Denial::FollowersUnreached(grant) => return DispatchDecision::Hold(job, Obstacle::Followers(grant)),
            Denial::Suspended => Refusal::NotExecuted("the owner's lease is suspended".into()),
            Denial::NoMemory => {
                AdmissionBudget::process().record_rejection(BudgetShare::Calls);
                Refusal::no_memory()
            }
            Denial::TooManyRunning => {
                let limit = self.parts.limits.running;
                Refusal::Overloaded(format!("the node is already executing its limit of {limit} requests"))
            }
        };

        DispatchDecision::Reject(job, rejection)
    }

    fn decide_unserved(&self, slot: &mut RequestSlot, job: Job) -> DispatchDecision {
        let partition = job.partition;

        match &slot.mode {
            // A serving node also parks a request whose sender knows a later epoch, because its own view is then stale.
            PartitionMode::Serving(_) | PartitionMode::Parked(_) => self.park(slot, job),
            PartitionMode::Remote => match self.destination(partition, job.epoch) {
                Some(route) => self.decide_forward(job, route),
                None => match self.parts.table.loss_reason(partition, self.parts.clock.now(), job.deadline) {
                    Some(reason) => DispatchDecision::Reject(job, Refusal::NotExecuted(reason)),
                    None => self.park(slot, job),
                },
            },
        }
    }

    fn decide_forward(&self, job: Job, route: Arc<PreparedRoute>) -> DispatchDecision {
        let now = self.now();
        if matches!(job.answer, ResponseTarget::Here(_)) || self.parts.service.only_reads(&job.request.operation) {
            let timing = CallTiming::from_arrival(now, job.deadline);
            return DispatchDecision::Forward(job, route, timing);
        }

        match route.link.try_admit(self.parts.link_io(), now, job.write_demand()) {
            Some(timing) => DispatchDecision::Forward(job, route, timing),
            None => DispatchDecision::Hold(job, Obstacle::Link(route)),
        }
    }

    /// The route for forwarding a request: the remote owner, if its epoch is at least the sender's. Otherwise `None`,
    /// and the request waits until this node's table catches up.
    fn destination(&self, partition: PartitionId, sender_epoch: Epoch) -> Option<Arc<PreparedRoute>> {
        let prepared = self.parts.table.prepared_route(partition)?;
        let route = &prepared.route;
        let not_behind = route.epoch >= sender_epoch || !guard::holds(Guard::EpochOfRequest);

        (not_behind && route.owner != self.parts.me).then_some(prepared)
    }

    fn park(&self, slot: &mut RequestSlot, job: Job) -> DispatchDecision {
        let partition = job.partition;
        let decision = self.enqueue(&mut slot.parked, job);
        if matches!(decision, DispatchDecision::Parked) {
            self.parts.observer.held_back(partition, slot.parked.len());

            // Warn the node while a quarter of the queue is still free. If it gave up a handoff that waits for slow
            // calls, a busy partition would never move.
            if slot.parked.len() == self.parts.limits.parked * 3 / 4 && slot.calls.is_empty() {
                self.notify(Notice::Pressure(partition));
            }
        }

        decision
    }

    /// Adds the job to one of a partition's queues, unless a limit forbids it.
    fn enqueue(&self, queue: &mut VecDeque<ParkedJob>, job: Job) -> DispatchDecision {
        if let Err(rejection) = self.check_open() {
            return DispatchDecision::Reject(job, rejection);
        }

        let limit = self.parts.limits.parked;
        if guard::holds(Guard::ParkedBound) && queue.len() >= limit {
            let reason = format!("{limit} requests are already waiting for partition {}", job.partition);
            return DispatchDecision::Reject(job, Refusal::Overloaded(reason));
        }
        match job.reserve_parked() {
            Ok(memory) => queue.push_back((job, memory)),
            Err(rejection) => return DispatchDecision::Reject(job, rejection),
        }

        self.request_parked.notify_one();
        DispatchDecision::Parked
    }

    fn check_open(&self) -> Result<(), Refusal> {
        if self.closed.load(Ordering::SeqCst) {
            return Err(Refusal::NotExecuted("the node is not in the ring".to_owned()));
        }

        Ok(())
    }

    /// Whether the job would be executed here, but must first wait for its key.
    fn must_wait_for_key(&self, slot: &RequestSlot, job: &Job, limit: NonZeroUsize) -> bool {
        let is_served = matches!(&slot.mode, PartitionMode::Serving(grant) if job.epoch <= grant.epoch());
        let hooks = || self.parts.service.builtin_hooks().key_queue;
        let skips_queue = || hooks().is_some_and(|hooks| hooks.skips_queue(&job.request.operation));

        is_served && slot.keys.is_busy(&job.request.key, limit) && !skips_queue()
    }

    /// Adds the job to the queue of its busy key, unless a limit forbids it.
    fn wait_for_key(&self, queues: &mut KeyQueues, job: Job) -> DispatchDecision {
        let reserved = self.check_open().and_then(|()| queues.check_room(&job, self.parts.limits.parked));
        let memory = match reserved.and_then(|()| job.reserve_parked()) {
            Ok(memory) => memory,
            Err(rejection) => return DispatchDecision::Reject(job, rejection),
        };

        queues.push(QueuedJob::new(job, memory, &*self.parts.service));

        self.request_parked.notify_one();
        DispatchDecision::Parked
    }

    /// The operations of the key's waiting requests, oldest first.
    pub(crate) fn queued_operations(&self, partition: PartitionId, key: &[u8]) -> Vec<String> {
        self.slot(partition).map(|slot| slot.keys.operations(key)).unwrap_or_default()
    }

    /// Starts the key's waiting requests until its limit is reached or none is left.
    async fn start_waiting(self: Arc<Self>, partition: PartitionId, key: Bytes) {
        self.dispatch_each(partition, || self.decide_next_waiting(partition, &key)).await;
    }

    fn decide_next_waiting(self: &Arc<Self>, partition: PartitionId, key: &[u8]) -> Option<DispatchDecision> {
        let mut slot = self.slot(partition)?;
        let QueuedJob { job, memory, is_unexecuted } = slot.keys.take_next(key, self.calls_per_key?)?;
        drop(memory);

        let now = self.now();
        if job.is_about_to_expire(now) {
            return Some(DispatchDecision::Reject(job, key_timeout()));
        }

        match self.decide_admission(&mut slot, job) {
            // The key's other requests must stay behind the held one.
            DispatchDecision::Hold(job, _) => {
                let mut held = slot.keys.take_of_key(key, |_| true);
                held.push_front((job, None));
                self.dispatch_in_order(partition, slot, held);

                Some(DispatchDecision::Parked)
            }
            // The service may have dropped other outcomes during the wait, and could no longer tell.
            DispatchDecision::Run(execution, permit, mut job) if is_unexecuted => {
                job.request.once.iter_mut().for_each(|dedup| dedup.first_sent = now);
                Some(DispatchDecision::Run(execution, permit, job))
            }
            decision => Some(decision),
        }
    }

    fn notify(&self, notice: Notice) {
        self.parts.notices.add(notice);
    }

    /// Responds to a request without executing it.
    pub(crate) async fn reject(&self, job: Job, mut rejection: Refusal) {
        rejection.allow_for_deferral(&*self.parts.service, &job.request);

        self.observe_error(&job.answer, &job.request.operation, job.partition, &rejection, Duration::ZERO);
        job.answer.send(&*self.parts.bus, &self.parts.me, job.partition, job.epoch, Err(rejection), || false).await;
    }

    async fn forward(&self, job: Job, route: &Route, timing: CallTiming) {
        match send_to_owner(&self.parts, &self.relays, &job, route, timing).await {
            Ok(None) => {}
            Ok(Some(relay_task)) => self.spawn(relay_task),
            Err(rejection) => self.reject(job, rejection).await,
        }
    }

    /// See `Relays::finish`.
    pub(crate) async fn finish_relays(&self) {
        self.relays.finish().await;
    }

    /// Parks the partition's new requests. [`Notice::Idle`] follows once none is running.
    pub fn park_partition(self: &Arc<Self>, partition: PartitionId, epoch: Epoch) {
        let Some(mut slot) = self.slot(partition) else { return };

        let previous = slot.set_mode(PartitionMode::Parked(epoch));

        if slot.running == 0 {
            self.notify(Notice::Idle(partition, epoch));
        } else if let PartitionMode::Serving(grant) = previous
            && !self.is_builtin
        {
            begin_wind_down(self, &mut slot, grant);
        }
    }

    /// Starts executing the partition's requests, including the parked ones.
    pub fn serve_partition(self: &Arc<Self>, grant: Grant) {
        self.set_mode(grant.partition, PartitionMode::Serving(grant));
    }

    /// Starts forwarding the partition's requests, including the parked ones.
    pub fn forward_partition(self: &Arc<Self>, partition: PartitionId) {
        self.set_mode(partition, PartitionMode::Remote);
    }

    fn set_mode(self: &Arc<Self>, partition: PartitionId, mode: PartitionMode) {
        if let Some(mut slot) = self.slot(partition) {
            // Parked requests are discarded only if a test disables the guard.
            if matches!(mode, PartitionMode::Remote) && !guard::holds(Guard::ForwardAfterSwitch) {
                slot.parked.clear();
            }

            slot.set_mode(mode);
            self.resume(partition, slot);
        }
    }

    /// Dispatches the parked requests again for partitions whose route has changed.
    pub fn routes_changed(self: &Arc<Self>, partitions: &[PartitionId]) {
        for partition in partitions {
            if let Some(slot) = self.slot(*partition)
                && matches!(slot.mode, PartitionMode::Remote)
            {
                self.resume(*partition, slot);
            }
        }
    }

    /// Dispatches the parked requests again.
    fn resume(self: &Arc<Self>, partition: PartitionId, mut slot: MutexGuard<'_, RequestSlot>) {
        let parked = std::mem::take(&mut slot.parked);
        if !parked.is_empty() {
            self.dispatch_in_order(partition, slot, parked);
        }
    }

    /// Dispatches `parked` before all later writes. Uses a separate task, because the caller may be the node's event
    /// loop, which must not execute requests, or a reader, which must not wait.
    fn dispatch_in_order(
        self: &Arc<Self>,
        partition: PartitionId,
        mut slot: MutexGuard<'_, RequestSlot>,
        mut parked: VecDeque<ParkedJob>,
    ) {
        let has_task = slot.resuming.is_some();

        // A write that was parked again has already left `resuming`, so it is older than those that remain.
        parked.extend(slot.resuming.take().into_iter().flatten());
        slot.resuming = Some(parked);
        drop(slot);

        if has_task {
            return;
        }

        let server = Arc::clone(self);
        self.spawn(async move { server.dispatch_each(partition, || server.decide_next_resuming(partition)).await });
    }

    /// Works through one of the partition's queues, until `decide_next` returns `None`.
    async fn dispatch_each(
        self: &Arc<Self>,
        partition: PartitionId,
        mut decide_next: impl FnMut() -> Option<DispatchDecision>,
    ) {
        while let Some(decision) = decide_next() {
            let dispatch = async {
                if let Some(send) = self.act(decision) {
                    send.await;
                }
            };

            // If this task ended, requests would queue for ever.
            if std::panic::AssertUnwindSafe(dispatch).catch_unwind().await.is_err() {
                tracing::error!(%partition, "the service panicked on a request that had been parked");
            }

            // New requests can keep the queue from emptying.
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Takes the oldest request that waits to be dispatched again. If there is none, lets new writes pass.
    fn decide_next_resuming(self: &Arc<Self>, partition: PartitionId) -> Option<DispatchDecision> {
        let mut slot = self.slot(partition)?;
        let Some((job, memory)) = slot.resuming.as_mut()?.pop_front() else {
            slot.resuming = None;
            return None;
        };

        drop(memory);
        Some(self.decide_by_mode(&mut slot, job))
    }

    /// Waits until there are parked requests that [`Server::expire_parked`] has not yet seen, or has left parked.
    pub async fn wait_for_parked(&self) {
        self.request_parked.notified().await;
    }

    /// Rejects parked requests whose deadline has passed. Call periodically while any request is parked.
    pub async fn expire_parked(&self) {
        let now = self.parts.clock.now();
        for partition in self.parts.partitions.ids() {
            for (job, _) in self.take_expired(partition, now) {
                let reason = format!("partition {partition} had no serving owner before the deadline");
                let rejection =
                    if job.deadline <= now { Refusal::NotExecuted(reason) } else { Refusal::out_of_time(&reason) };

                self.reject(job, rejection).await;
            }

            for (job, _) in self.take_expired_for_keys(partition, now) {
                self.reject(job, key_timeout()).await;
            }
        }
    }

    fn take_expired_for_keys(&self, partition: PartitionId, now: Time) -> VecDeque<ParkedJob> {
        let Some(mut slot) = self.slot(partition) else { return VecDeque::new() };
        let expired = slot.keys.take_if(|job| job.is_about_to_expire(now));

        if slot.keys.has_waiting() {
            self.request_parked.notify_one();
        }

        expired
    }

    fn take_expired(&self, partition: PartitionId, now: Time) -> VecDeque<ParkedJob> {
        let mut all_expired = VecDeque::new();
        let Some(mut slot) = self.slot(partition) else { return all_expired };
        let RequestSlot { parked, resuming, .. } = &mut *slot;

        // The cache's callers resend a request with its ID, and so can resolve an unknown outcome.
        let has_expired = |job: &Job| if self.is_builtin { job.deadline <= now } else { job.is_about_to_expire(now) };

        for queue in std::iter::once(parked).chain(resuming).filter(|queue| !queue.is_empty()) {
            let (mut expired, waiting) = queue.drain(..).partition(|(job, _)| has_expired(job));
            all_expired.append(&mut expired);
            *queue = waiting;

            if !queue.is_empty() {
                self.request_parked.notify_one();
            }
        }
        all_expired
    }

    /// Spawns a task that [`Server::close`] waits for.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let _entered = self.runtime.as_ref().map(Handle::enter);
        self.parts.process.spawn_on(&self.tasks, task);
    }

    /// Accepts a request from this process. The response arrives through the returned channel.
    pub async fn submit(self: &Arc<Self>, mut job: Job) -> oneshot::Receiver<Result<Reply, Refusal>> {
        let (sender, receiver) = oneshot::channel();
        job.answer = ResponseTarget::Here(sender);

        if let Some(send) = self.admit(job) {
            send.await;
        }

        receiver
    }

    /// Whether the partition is served here and the gate is open.
    pub fn is_serving(&self, partition: PartitionId) -> bool {
        self.slot(partition)
            .is_some_and(|slot| matches!(&slot.mode, PartitionMode::Serving(grant) if grant.is_current()))
    }

    /// Whether the partition is served here while the gate is closed, so that requests need the followers'
    /// confirmation.
    pub(crate) fn is_suspended(&self, partition: PartitionId) -> bool {
        self.slot(partition)
            .is_some_and(|slot| matches!(&slot.mode, PartitionMode::Serving(grant) if !grant.is_current()))
    }

    /// Whether requests for the partition are executed or parked here rather than forwarded.
    pub fn is_here(&self, partition: PartitionId) -> bool {
        self.slot(partition).is_some_and(|slot| !matches!(slot.mode, PartitionMode::Remote))
    }

    /// Shuts down: rejects the parked requests, then waits up to `timeout` for the running ones.
    pub async fn close(self: &Arc<Self>, timeout: Duration) {
        // Nothing is parked after this. A request being parked right now holds its slot's lock, so the sweep below
        // finds it.
        self.closed.store(true, Ordering::SeqCst);

        for partition in self.parts.partitions.ids() {
            for (job, _) in self.take_waiting(partition) {
                self.reject(job, Refusal::NotExecuted("the node is leaving the ring".into())).await;
            }
        }

        self.relays.close();
        self.tasks.close();
        let _ = tokio::time::timeout(timeout, self.tasks.wait()).await;

        if self.calls_per_key.is_some() {
            self.interrupt.cancel();
            let _ = tokio::time::timeout(timeout, self.tasks.wait()).await;
        }
    }

    /// Takes the requests that are parked or wait for their keys.
    fn take_waiting(&self, partition: PartitionId) -> VecDeque<ParkedJob> {
        let Some(mut slot) = self.slot(partition) else { return VecDeque::new() };

        let mut waiting = slot.keys.take_if(|_| true);
        waiting.append(&mut slot.parked);
        waiting
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
