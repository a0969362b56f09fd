//! Implements the ring's `Service`: connects requests to the executor, and replication and persistence to the store.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use futures::future::{BoxFuture, join_all};
use tokio::sync::Semaphore;

use super::backup::{export, import};
use super::data::due::DueKind;
use super::data::quota::{Quota, QuotaSetting};
use super::jobs::{crash_notes, grace};
use super::messages::publisher::{RELEASE_ACK_TIMEOUT, finish_publishing};
use super::operator::queries;
use super::partition::durability::{CommitRule, commit_wait, sync_problem};
use super::protocol::full_reply::{FullReply, split_headers, with_headers};
use super::protocol::operation::{InternalOperation, KeyAccess, OutcomeWait};
use super::sends::delivery;
use super::turns::executor::TurnExecutor;
use super::turns::stats::StateStats;
use super::turns::transition::{TurnOutcome, UncommittedOutcome};
use super::{turns, watch};
use crate::consumer::PartitionTasks;
use crate::health::Vitals;
use crate::service::{
    BoxError, BuiltinHooks, CallerHeaders, Chunks, CopyChunks, Form, Grant, JobHooks, KeyQueueHooks, MembershipHooks,
    MemoryUsage, PlainHeaders, Preparation, Release, ReplicatedChange, Request, Service, ServiceError,
    StoredStateHooks,
};
use crate::types::guard::{self, Guard};
use crate::types::{DedupInfo, NodeName, PartitionId, ServiceFacts, StateFacts, Version, describe_bytes};

/// The kind of a stateful ring, which no other service may join.
pub(crate) const STATE_KIND: &str = "state";
/// How long a handoff waits for the disk on behalf of replies that are still pending.
const RELEASE_SYNC_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a handoff waits for the messages that are being published. Calls are parked meanwhile.
const RELEASE_PUBLISH_TIMEOUT: Duration = RELEASE_ACK_TIMEOUT.saturating_add(Duration::from_secs(1));

/// How a member with this service keeps its state. `None` if it is not a stateful node.
#[cfg(feature = "http")]
pub(crate) fn storage_of(service: &ServiceFacts, has_write_ahead_log: bool) -> Option<crate::health::Storage> {
    use crate::health::Storage;

    Some(match (has_write_ahead_log, service.state?.syncs) {
        (false, _) => Storage::Memory,
        (true, false) => Storage::Log,
        (true, true) => Storage::SyncedLog,
    })
}

pub(crate) struct StateService {
    pub(super) executor: TurnExecutor,
    pub(super) node: NodeName,
    /// This node's setting. The quota in force is the smallest of all members.
    pub(super) own_quota_bytes: u64,
    pub(super) job_grace: Duration,
    /// The names of the callers' headers that reach the handler.
    pub(crate) forward_headers: Vec<String>,
    pub(super) settings_hash: Option<u64>,
    /// Set before the node starts, if it consumes a stream.
    pub(super) consumer: OnceLock<Arc<PartitionTasks>>,
    /// Limits the waits for the changes of keys that this node owns.
    pub(super) wait_permits: Arc<Semaphore>,
    /// The watches that HTTP clients have open at this node.
    pub(crate) open_watches: AtomicU64,
}

impl StateService {
    pub(crate) fn stats(&self) -> StateStats {
        let TurnExecutor { store, counters, handler, .. } = &self.executor;

        let mut stats = StateStats::collect(store, counters, &handler.job_limits());
        stats.watches = self.open_watches.load(Ordering::Relaxed);

        stats
    }

    #[cfg(feature = "cli")]
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.executor.store.account.memory_bytes()
    }

    /// When the outcome of the operation may be shown. `None` for at once.
    fn commit_rule_of(&self, grant: &Grant, operation: Option<InternalOperation>) -> Option<CommitRule> {
        let is_unguarded_watch = operation == Some(InternalOperation::Read) && !guard::holds(Guard::WatchAfterCommit);
        if is_unguarded_watch || !guard::holds(Guard::ReplyAfterCommit) {
            return None;
        }

        match operation.map_or(OutcomeWait::Commit, InternalOperation::outcome_wait) {
            OutcomeWait::None => None,
            OutcomeWait::Sync if sync_problem(grant).is_none() => Some(CommitRule::Synced),
            OutcomeWait::Sync | OutcomeWait::Commit => Some(self.executor.commit_rule),
        }
    }

    /// Returns the outcome, and the wait that must end before the caller gets it.
    async fn execute(
        &self,
        grant: &Grant,
        request: Request,
    ) -> Result<(TurnOutcome, Option<Preparation>), ServiceError> {
        use InternalOperation as Operation;

        let executor = &self.executor;
        let store = &executor.store;
        let consumer = self.consumer.get().map(Arc::as_ref);
        let operation = if request.form == Form::Native { Operation::named(&request.operation) } else { None };

        let is_read = self.only_reads(&request.operation);
        let commit_rule = self.commit_rule_of(grant, operation);
        let payload = &request.payload;

        let UncommittedOutcome { outcome, version } = match operation {
            None => executor.call(grant, request).await?,
            Some(Operation::Timer) => executor.due_work(DueKind::Timer, grant, &request).await?,
            Some(Operation::Send) => executor.due_work(DueKind::Send, grant, &request).await?,
            Some(Operation::JobResult) => executor.due_work(DueKind::JobResult, grant, &request).await?,
            Some(Operation::Message) => executor.message(grant, &request).await?,
            Some(Operation::Deliver) => return delivery::accept(executor, grant, &request).await,
            Some(Operation::Read) => Box::pin(watch::owner::read(executor, grant, request)).await?,
            Some(Operation::Wait) => {
                let changed = watch::owner::wait(store, &self.wait_permits, grant, &request)?;
                return Ok((Ok(Bytes::new()), changed));
            }
            Some(Operation::Get) => queries::get(executor, consumer, grant, &request)?,
            Some(Operation::List) => queries::list(store, grant, payload)?,
            Some(Operation::Undelivered) => queries::find_undelivered(store, grant, payload)?,
            Some(Operation::Failing) => queries::list_failing(executor, consumer, grant, payload)?,
            Some(
                repair @ (Operation::Set
                | Operation::Delete
                | Operation::Skip
                | Operation::Discard
                | Operation::CancelJob
                | Operation::RetryJob
                | Operation::Import),
            ) => Box::pin(executor.repair(repair, grant, &request)).await?,
            Some(Operation::Census) => export::census(executor, grant, payload, consumer.is_some())?,
            Some(Operation::Hold) => export::hold(store, grant, payload)?,
            Some(Operation::Export) => export::page(store, grant, payload, consumer.is_some())?,
            Some(Operation::BeginImport) => import::begin(executor, grant, &request, consumer.is_some())?,
            Some(Operation::FinishImport) => import::finish(executor, grant, &request)?,
        };

        Ok((outcome, commit_rule.and_then(|rule| commit_wait(grant, rule, version, is_read))))
    }
}

#[async_trait]
impl Service for StateService {
    async fn on_own(&self, grants: &[Grant]) -> Result<(), BoxError> {
        grants.iter().for_each(|grant| self.executor.store.own(grant));

        if let Some(consumer) = self.consumer.get() {
            consumer.start(grants);
        }

        Ok(())
    }

    async fn on_release(&self, grants: &[Grant], reason: Release) -> Result<(), BoxError> {
        for grant in grants.iter().filter(|_| reason == Release::Handoff) {
            grace::end_for_handoff(&self.executor.store, grant);
            crash_notes::record_handoff(&self.executor, grant);
            turns::crash_notes::record_handoff(&self.executor.store, grant);
        }

        if reason == Release::Handoff && !self.executor.publish_rules.patterns.is_empty() {
            let finished = grants.iter().map(|grant| finish_publishing(&self.executor.store, grant));
            let _ = tokio::time::timeout(RELEASE_PUBLISH_TIMEOUT, join_all(finished)).await;
        }

        grants.iter().for_each(|grant| self.executor.store.release(grant.partition));

        // Even a handoff need not wait: the running turns have ended, and their marks are in the state.
        if let Some(consumer) = self.consumer.get() {
            consumer.stop(grants, Release::Lost).await?;
        }

        if reason == Release::Handoff && self.executor.commit_rule == CommitRule::Synced {
            let syncs = grants.iter().filter_map(|grant| grant.log()?.durable());
            let _ = tokio::time::timeout(RELEASE_SYNC_TIMEOUT, join_all(syncs)).await;
        }

        Ok(())
    }

    fn calls_per_key(&self) -> Option<NonZeroUsize> {
        Some(NonZeroUsize::MIN)
    }

    async fn perform(&self, grant: &Grant, request: Request) -> (Result<Bytes, ServiceError>, Option<Preparation>) {
        self.execute(grant, request).await.unwrap_or_else(|failure| (Err(failure), None))
    }

    async fn handle(&self, grant: &Grant, request: Request) -> Result<Bytes, ServiceError> {
        let (outcome, committed) = self.perform(grant, request).await;

        if let Some(committed) = committed {
            committed.await?;
        }

        outcome
    }

    fn operations(&self) -> Vec<&'static str> {
        self.executor.handler.operations()
    }

    fn only_reads(&self, operation: &str) -> bool {
        let (operation, _headers) = split_headers(operation);

        match InternalOperation::named(operation) {
            Some(internal) => !matches!(internal.access(), KeyAccess::Write | KeyAccess::UnqueuedWrite),
            None => self.executor.handler.is_read(operation),
        }
    }

    fn replicates(&self) -> bool {
        true
    }

    fn clear(&self, partition: PartitionId) {
        self.executor.store.clear(partition);
    }

    async fn discard(&self, partition: PartitionId) {
        self.clear(partition);
    }

    fn follow(&self, partition: PartitionId) {
        self.executor.store.release(partition);
    }

    async fn snapshot(&self, grant: &Grant, max_bytes: usize) -> Result<Chunks, BoxError> {
        let store = &self.executor.store;
        let clock = Arc::clone(&store.clock);
        let chunks = store.snapshot(grant.partition, max_bytes, move || clock.now());

        Ok(futures::stream::iter(chunks).boxed())
    }

    async fn restore(&self, grant: &Grant, chunks: Vec<Bytes>, waited: Duration) -> Result<(), BoxError> {
        let store = &self.executor.store;
        store.restore(grant, chunks, store.clock.now() - waited).await
    }

    fn copy_changes(&self, partition: PartitionId, changes: &[ReplicatedChange]) -> Result<(), BoxError> {
        let store = &self.executor.store;
        changes.iter().try_for_each(|change| store.apply_encoded(partition, &change.body, change.version, change.made))
    }

    fn copy_chunk(&self, partition: PartitionId, chunk: Bytes, age: Duration) -> Result<(), BoxError> {
        let store = &self.executor.store;
        store.apply_encoded(partition, &chunk, Version::default(), store.clock.now() - age)
    }

    fn copy_chunks(&self, partition: PartitionId, chunk_bytes: usize) -> Option<CopyChunks> {
        let store = &self.executor.store;

        // All chunks of a file get the age of its header. Timers that counted from a later time would fire early.
        let started_at = store.clock.now();
        Some(Box::new(store.snapshot(partition, chunk_bytes, move || started_at)))
    }

    fn held_bytes(&self, partition: PartitionId) -> Option<u64> {
        Some(self.executor.store.slot(partition).lock().data.bytes())
    }

    fn share_memory(&self, _retained_bytes: u64) -> Option<u64> {
        Some(self.executor.store.account.log_bytes())
    }

    fn vitals(&self) -> Vitals {
        let consumer = self.consumer.get().map(|consumer| consumer.report());
        Vitals { consumer, ..self.stats().into_vitals(self.executor.handler.unable_to_serve()) }
    }

    fn builtin_hooks(&self) -> BuiltinHooks<'_> {
        BuiltinHooks {
            membership: Some(self),
            key_queue: Some(self),
            plain_headers: Some(self),
            stored_state: Some(self),
            jobs: Some(self),
            exclusive_kind: Some(STATE_KIND),
            memory_bytes: Some(self.executor.store.account.memory_bytes()),
            needs_working_log: true,
            ..BuiltinHooks::default()
        }
    }
}

impl KeyQueueHooks for StateService {
    fn skips_queue(&self, operation: &str) -> bool {
        InternalOperation::named(operation)
            .is_some_and(|internal| !matches!(internal.access(), KeyAccess::Write | KeyAccess::Read))
    }

    fn is_long_poll(&self, operation: &str) -> bool {
        InternalOperation::named(operation).is_some_and(|internal| internal.access() == KeyAccess::LongPoll)
    }

    fn defers_log_wait(&self, operation: &str) -> bool {
        operation == InternalOperation::Message.name()
    }

    fn is_unexecuted(&self, partition: PartitionId, request: &Request) -> bool {
        let is_first_attempt = |dedup: &DedupInfo| !dedup.again && request.form == Form::Native;
        let Some(dedup) = request.once.filter(is_first_attempt) else { return false };

        self.executor.store.slot(partition).lock().data.replies.is_unexecuted(dedup)
    }

    /// A turn commits in its last step. A caller with its own ID could still fetch a late outcome.
    fn is_cancellable(&self, request: &Request) -> bool {
        request.form == Form::Native && request.once.is_some_and(|dedup| dedup.id.is_generated())
    }
}

impl JobHooks for StateService {
    fn grace(&self) -> Duration {
        self.job_grace
    }

    fn begin_grace(&self, grant: &Grant) -> BoxFuture<'static, ()> {
        grace::begin(&self.executor.store, grant)
    }

    fn cancel_grace(&self, partition: PartitionId) {
        grace::cancel(&self.executor.store, partition);
    }
}

impl StoredStateHooks for StateService {
    fn usage(&self) -> MemoryUsage {
        let store = &self.executor.store;
        let capacity_bytes = store.account.capacity_bytes();
        let mut usage = MemoryUsage { capacity_bytes, owned_capacity_bytes: capacity_bytes, ..MemoryUsage::default() };

        for (partition, slot) in store.slots() {
            let held = slot.lock();
            let bytes = held.data.lasting_bytes();

            usage.held_bytes += bytes;
            usage.owned.extend(held.grant.is_some().then_some((partition, bytes)));
        }

        usage
    }
}

impl PlainHeaders for StateService {
    fn plain_operation(&self, request: &Request, headers: &[(String, String)]) -> Option<String> {
        let headers = CallerHeaders::of_nats(&self.forward_headers, headers);

        (!headers.is_empty()).then(|| with_headers(&request.operation, &headers))
    }

    fn take_plain_headers(&self, response: &mut Bytes) -> Vec<(String, String)> {
        let Some(FullReply { head, body, .. }) = FullReply::decode(response) else { return Vec::new() };

        *response = body;
        head.into_nats_headers()
    }
}

impl MembershipHooks for StateService {
    fn facts(&self) -> ServiceFacts {
        let syncs = self.executor.commit_rule == CommitRule::Synced;
        let state = StateFacts { quota_bytes: self.own_quota_bytes, syncs };

        ServiceFacts { state: Some(state), settings_hash: self.settings_hash, ..ServiceFacts::default() }
    }

    fn set_peer_facts(&self, peers: &BTreeMap<NodeName, ServiceFacts>) {
        let account = &self.executor.store.account;
        let own = QuotaSetting { node: &self.node, bytes: self.own_quota_bytes };
        let peers =
            peers.iter().filter_map(|(node, facts)| Some(QuotaSetting { node, bytes: facts.state?.quota_bytes }));

        let quota = Quota::smallest(own, peers.clone());

        if quota.set_by.as_ref() == Some(&self.node) && quota != account.quota() {
            let largest_bytes = peers.map(|peer| peer.bytes).max().unwrap_or_default();

            tracing::warn!(
                "this node lowers the state quota of the whole ring from {} to {} per partition; give all nodes the \
                 same --memory and --state-quota",
                describe_bytes(largest_bytes),
                describe_bytes(quota.bytes)
            );
        }

        account.set_quota(quota);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::service::{Gate, Validity};
    use crate::state::api::handler::{StateHandler, TypedHandler};
    use crate::state::api::turn::Turn;
    use crate::state::builder::{NodeFacts, StateSettings};
    use crate::state::data::rows::{self, Row, TimerRow};
    use crate::types::{
        Epoch, FencingToken, Generation, Incarnation, ManualClock, PartitionCount, RandomSource, RingName,
    };

    const PARTITION: PartitionId = PartitionId::new(0);

    struct Idle;

    #[async_trait]
    impl StateHandler for Idle {
        type State = ();

        async fn call(&self, _: &mut Turn<()>, _: Request) -> Result<Bytes, ServiceError> {
            Ok(Bytes::new())
        }
    }

    fn service(clock: &Arc<ManualClock>) -> Arc<StateService> {
        let handler = TypedHandler::new(Idle);
        let facts = NodeFacts {
            ring: RingName::new("ring").unwrap(),
            name: NodeName::new("node").unwrap(),
            partitions: PartitionCount::DEFAULT,
            clock: clock.clone(),
            rng: RandomSource::seeded(1),
            max_payload_bytes: 1 << 20,
            has_data_dir: false,
        };

        StateSettings::default().build_service(Arc::new(handler), facts).unwrap()
    }

    fn chunk_with_timer(key: &str) -> Bytes {
        let timer = TimerRow { remaining_ms: 60_000, identity: Default::default() };
        rows::encode(&[Row::Timer { key: key.into(), timer: Some(timer) }]).unwrap()
    }

    #[test]
    fn the_time_that_a_checkpoint_takes_does_not_bring_timers_forward() {
        let clock = Arc::new(ManualClock::default());
        let saved = service(&clock);
        let loaded = service(&clock);
        saved.copy_chunk(PARTITION, chunk_with_timer("key"), Duration::ZERO).unwrap();

        let chunks = saved.copy_chunks(PARTITION, 1024).unwrap();
        let age = Duration::from_secs(5);
        clock.advance(age);

        for chunk in chunks {
            loaded.copy_chunk(PARTITION, chunk.unwrap(), age).unwrap();
        }

        let entry = |service: &StateService| service.executor.store.slot(PARTITION).lock().data.entry("key");
        assert_eq!(entry(&loaded), entry(&saved));
    }

    #[tokio::test]
    async fn a_restore_adds_nothing_to_a_replica_that_was_started_meanwhile() {
        let clock = Arc::new(ManualClock::default());
        let service = service(&clock);
        let incarnation = Incarnation { start: 1, id: uuid::Uuid::nil() };
        let token =
            FencingToken { ring: uuid::Uuid::nil(), generation: Generation::new(1), epoch: Epoch::new(1), incarnation };
        let grant = Grant::new(PARTITION, token, Validity::new(Gate::closed(clock)));

        let mut restore = service.restore(&grant, vec![chunk_with_timer("a"), chunk_with_timer("b")], Duration::ZERO);
        assert!((&mut restore).now_or_never().is_none());
        service.clear(PARTITION);

        assert!(restore.await.is_err());
        assert_eq!(service.held_bytes(PARTITION), Some(0));
    }
}
