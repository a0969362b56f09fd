//! Write-through and write-behind: flushes each partition's pending writes to the backing databases in queue order.
//!
//! Only the owner flushes, and only writes that its replicas already have, so the next owner can continue where it
//! stopped. The database stores each partition's epoch and *progress* (the version of the last write applied) in the
//! same transaction as the data. This fences former owners and prevents duplicate writes. Start at `write_loop`.
//!
//! Pending writes wait in the partition's *outbox*, whose `settled` notification fires when one of them is committed or
//! rejected. A write that the database rejects is evicted from the cache, so that the two agree again. A row that
//! the database cannot write yet is held while other keys go ahead: see `batching`.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};

use super::backing_store::WriteMode;
use super::batching::{Batching, FlushStep, MAX_BACKOFF, MIN_BACKOFF, latest_per_key, mergeable_len, next_backoff};
use super::read_back;
use super::source::BackingSource;
use super::state::BackingState;
use super::writer::{WriteError, WriteFence, Writer, Written};
use crate::cache::client::cache_client::CacheClient;
use crate::cache::engine::context::CommandContext;
use crate::cache::engine::store::CacheStore;
use crate::cache::engine::writes;
use crate::cache::model::condition::Condition;
use crate::cache::model::consistency;
use crate::cache::model::content_type::ContentType;
use crate::cache::model::tags::media_type_of;
use crate::cache::protocol::command::Command;
use crate::cache::storage::outbox::{DatabaseRejection, DueWrite, Keys, Outbox, WriteStatus};
use crate::cache::storage::partition::Partition;
use crate::cache::storage::stats::add;
use crate::rpc::trace::{Span, SpanRole};
use crate::service::{Grant, ServiceError, UNKNOWN};
use crate::types::{Consistency, Epoch, ErrorCode, PartitionId, Time, Version};

/// Approximate maximum bytes per transaction.
const BATCH_MAX_BYTES: u64 = 4 << 20;
/// The timeout of a batch, as a multiple of the load timeout.
const WRITE_TIMEOUT_FACTOR: u32 = 10;
/// Timeout of a request that the flush sends to its own partition.
const OWN_REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a handoff waits for the database's verdict on write-through writes that the next owner could also send.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a failed load is reported as a problem, unless a later load succeeds. Long, because misses may be rare.
const LOAD_FAILURE_WINDOW: Duration = Duration::from_secs(300);
/// How long a write may wait for another row, such as the target of a foreign key, beyond the write-behind delay.
const DEPENDENCY_TIMEOUT: Duration = Duration::from_secs(30);
/// The same if no store is write-behind. No acknowledged row can then be pending, and the caller awaits the verdict.
const WRITE_THROUGH_DEPENDENCY_TIMEOUT: Duration = Duration::from_millis(500);
/// An attempt that takes this long counts as blocked, for example by a table lock.
const BLOCKED_AFTER: Duration = Duration::from_secs(5);
/// How long writes count as stalled after a sign of it. The next sign can take `MAX_BACKOFF` plus `BLOCKED_AFTER`.
const STALL_PERIOD: Duration = Duration::from_secs(11);

/// Pending writes may use this fraction (1/n) of a node's memory, shared equally among the databases. Beyond that, new
/// writes wait.
const PENDING_MEMORY_DIVISOR: u64 = 8;
/// A write that is delayed by backpressure checks again after this long, or when the pending writes shrink.
const BACKPRESSURE_RECHECK: Duration = Duration::from_millis(500);

/// A wait for the database, which can fail the request.
type BackingWait = BoxFuture<'static, Result<(), ServiceError>>;

/// The unit of flushing: one partition's writes to the database for one key prefix.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Destination {
    partition: PartitionId,
    prefix: Box<[u8]>,
}

/// The outcome of an attempt to flush a batch.
#[derive(Default)]
enum FlushOutcome {
    /// Nothing is left to write, except writes that arrived meanwhile.
    #[default]
    Done,
    /// More writes are due at once.
    Backlog,
    /// Only held keys are pending, and none is due before this time.
    Held(Time),
    /// Retry later: a prerequisite is not met yet.
    Blocked(String),
    /// Retry later: the database is failing.
    Failed(String),
    /// Retry later: the database belongs to another ring.
    Foreign(String),
}

impl From<WriteError> for FlushOutcome {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::Foreign(reason) => Self::Foreign(reason),
            error => Self::Failed(error.to_string()),
        }
    }
}

/// The state that is kept between the flushes of a destination.
#[derive(Default)]
struct FlushState {
    outcome: FlushOutcome,
    /// Set after an attempt that was blocked or failed.
    backoff: Option<Duration>,
    /// The epoch for which [`Writer::begin`] has succeeded. If `None`, the next flush calls it again, and so rereads
    /// the database's progress.
    begun_epoch: Option<Epoch>,
    /// The epoch that `batching` belongs to.
    batching_epoch: Option<Epoch>,
    batching: Batching,
}

/// Why the database did not take one write.
enum RowFailure {
    Rejected,
    /// The write needs another row.
    NotYet,
    /// The row is locked, or a later write of its key needs another row.
    Busy,
}

/// Flushes pending writes to the backing databases, and makes requests wait for them.
pub(in crate::cache) struct FlushHandler<'a> {
    /// The cache's own partitions and entries.
    pub(in crate::cache) store: &'a Arc<CacheStore>,
    pub(in crate::cache) backing: &'a BackingState,
}

impl FlushHandler<'_> {
    /// The limit on pending bytes for each database.
    fn pending_max_bytes(&self) -> u64 {
        self.store.limit_bytes / PENDING_MEMORY_DIVISOR / self.backing.writer_count() as u64
    }

    /// Describes the first database that is failing or falling behind.
    pub(in crate::cache) fn database_problem(&self) -> Option<String> {
        self.backing.sources.iter().find_map(|source| {
            let pending_bytes = self.store.pending_writes.bytes_of(&source.settings.prefix);
            let backlog = || {
                format!(
                    "{pending_bytes} bytes of writes to '{}…' are pending",
                    String::from_utf8_lossy(&source.settings.prefix)
                )
            };
            if pending_bytes > 0 && source.last_write_failed.load(Ordering::Relaxed) {
                Some(format!("{}: {}", backlog(), source.last_error()))
            } else if let Some((at, reason)) = &*source.long_hold.lock().unwrap_or_else(PoisonError::into_inner)
                && pending_bytes > 0
                && self.store.now().since(*at) < 3 * MAX_BACKOFF
            {
                Some(format!("{}: {reason}", backlog()))
            } else if pending_bytes > self.pending_max_bytes() / 2 {
                Some(format!("{}, more than half of the limit", backlog()))
            } else {
                (source.last_load_failed.load(Ordering::Relaxed)
                    && source.is_failing(self.store.now() - LOAD_FAILURE_WINDOW))
                .then(|| source.last_error())
            }
        })
    }

    /// Runs at most one flush at a time per partition and prefix, with exponential back-off after failures. Never
    /// returns.
    pub(in crate::cache) async fn write_loop(&self, client: &CacheClient) {
        let (mut in_flight, mut flushes) = (BTreeSet::<Destination>::new(), FuturesUnordered::new());
        let mut states = BTreeMap::<Destination, FlushState>::new();
        // After a restart of this loop, resume the flushes that were in flight.
        for partition in self.store.partitions() {
            self.store.pending_writes.schedule_flush(partition.id);
        }
        loop {
            tokio::select! {
                biased;
                Some((destination, state)) = flushes.next() => {
                    in_flight.remove(&destination);
                    states.insert(destination.clone(), state);
                    // Pick up writes that arrived during the flush.
                    if !self.pending_prefixes(destination.partition).is_empty() {
                        self.store.pending_writes.schedule_flush(destination.partition);
                    }
                }
                scheduled = self.store.pending_writes.take_scheduled() => {
                    for partition in scheduled {
                        for prefix in self.pending_prefixes(partition) {
                            let destination = Destination { partition, prefix };
                            if in_flight.insert(destination.clone()) {
                                let state = states.remove(&destination).unwrap_or_default();
                                flushes.push(self.flush_prefix(client, destination, state));
                            }
                        }
                    }
                }
            }
        }
    }

    /// The prefixes with pending writes. Empty unless this node owns the partition.
    fn pending_prefixes(&self, partition: PartitionId) -> Vec<Box<[u8]>> {
        let Some(partition) = self.store.partition(partition) else { return Vec::new() };
        let data = partition.read();
        if data.owner().is_some() { data.outbox.prefixes() } else { Vec::new() }
    }

    /// Waits until the next flush of a destination is due.
    async fn wait_until_due(&self, destination: &Destination, state: &FlushState, write_delay: Duration) {
        // A release cuts every wait short, but a failing database is still not retried without a pause.
        let (delay, urgent_delay) = match (&state.outcome, state.backoff) {
            (_, Some(backoff)) => (backoff, MIN_BACKOFF),
            (FlushOutcome::Backlog, _) => return,
            (FlushOutcome::Held(due_at), _) => (due_at.since(self.store.now()), MIN_BACKOFF),
            _ => (write_delay, Duration::ZERO),
        };
        let urgent = async {
            self.backing.releases.urgent(&**self.store.clock()).await;
            tokio::time::sleep(urgent_delay).await;
        };
        let another_write = async {
            let partition = self.store.partition(destination.partition);
            if let Some(added) = partition.map(|partition| partition.read().outbox.added(&destination.prefix)) {
                added.notified().await;
                tokio::time::sleep(write_delay).await;
            }
        };
        tokio::select! {
            biased;
            () = tokio::time::sleep(delay) => {}
            () = urgent => {}
            () = another_write, if matches!(state.outcome, FlushOutcome::Held(_)) => {}
        }
    }

    /// Waits for the back-off or the write-behind delay, writes one batch, and updates the health of the store.
    async fn flush_prefix(
        &self,
        client: &CacheClient,
        destination: Destination,
        mut state: FlushState,
    ) -> (Destination, FlushState) {
        let Some((source, writer, mode)) = self.backing.writer_of(&destination.prefix) else {
            // Another node queued these writes for a store that this node lacks. They stay pending until this node is
            // restarted with the same stores as the others.
            tokio::time::sleep(MAX_BACKOFF).await;
            return (destination, state);
        };
        self.wait_until_due(&destination, &state, mode.delay()).await;
        let _slot = source.write_slots.acquire().await;
        let Some(partition) = self.store.partition(destination.partition) else {
            return (destination, FlushState::default());
        };
        let fence = partition.read().owner().map(|token| WriteFence {
            ring: token.ring,
            partition: partition.id,
            epoch: token.epoch,
        });
        let Some(fence) = fence else { return (destination, FlushState::default()) };
        let (store, backing, prefix) = (&**self.store, self.backing, &*destination.prefix);
        let attempt = FlushAttempt {
            store,
            backing,
            client,
            source,
            writer: &*writer,
            mode,
            partition: &partition,
            prefix,
            fence,
        };
        // The writer is user code and may hang or panic. The timeout covers a whole batch.
        let timeout = source.settings.timeout * WRITE_TIMEOUT_FACTOR;
        let run = attempt.reporting_stalls(attempt.run(&mut state));
        state.outcome = match tokio::time::timeout(timeout, AssertUnwindSafe(run).catch_unwind()).await {
            Ok(Ok(Ok(outcome) | Err(outcome))) => outcome,
            Ok(Err(_)) => FlushOutcome::Failed("the writer panicked".to_owned()),
            Err(_) => FlushOutcome::Failed(format!("the database did not respond within {timeout:?}")),
        };
        attempt.record_outcome(&mut state);
        (destination, state)
    }

    /// Applies backpressure: rejects a write-through while the database is failing and any write while it belongs to
    /// another ring, and delays a write while too much is pending for its store or its key.
    pub(in crate::cache) fn backpressure(
        &self,
        source: &BackingSource,
        id: PartitionId,
        key: &[u8],
        command: &Command<'_>,
        was_executed: impl Fn() -> bool,
    ) -> Option<BackingWait> {
        let (_, mode) = source.settings.writer.as_ref()?;
        // Only commands that write to the database are held back. A value stored under a load permit came from the
        // database, and `Evict` and `GetOrLoad` affect only the cache.
        let is_write = !command.is_read_only() && !command.targets_partition() && !command.condition().has_permit();
        if !is_write || matches!(command, Command::Evict { .. } | Command::GetOrLoad { .. }) {
            return None;
        }
        let is_refusing = match mode {
            WriteMode::Through => source.last_write_failed.load(Ordering::Relaxed),
            WriteMode::Behind(_) => source.is_foreign.load(Ordering::Relaxed),
        };
        // A retry of an executed write is let through, so that it gets its original response.
        if is_refusing && source.is_failing(self.store.now()) && !was_executed() {
            let reason = source.last_error();
            let message = format!("not executed: the backing database is not accepting writes: {reason}");
            return Some(Box::pin(std::future::ready(Err(ServiceError::new(ErrorCode::Unavailable, message)))));
        }
        let store = Arc::clone(self.store);
        let prefix = &source.settings.prefix;
        let is_key_full = store.partition(id).is_some_and(|partition| partition.read().outbox.is_key_full(prefix, key));
        if !is_key_full && store.pending_writes.bytes_of(prefix) <= self.pending_max_bytes() {
            return None;
        }
        Some(Box::pin(async move {
            let _ = tokio::time::timeout(BACKPRESSURE_RECHECK, store.pending_writes.bytes_released.notified()).await;
            Ok(())
        }))
    }

    /// Flushes, within a deadline, the pending writes of a partition that is being handed off: all of them if no other
    /// replica will survive, and otherwise the write-through ones, whose callers only this node can answer.
    pub(in crate::cache) async fn write_before_release(&self, grant: &Grant) {
        // Other replicas do not help if all nodes are stopping together.
        let is_last_replica = consistency::replica_status(grant).in_sync <= 1
            || self.backing.others_remain.get().is_some_and(|others_remain| !others_remain());
        let Some(partition) = self.store.partition(grant.partition) else { return };
        let is_awaited = |prefix: &[u8]| {
            self.backing.writer_of(prefix).is_some_and(|(source, _, mode)| {
                mode == WriteMode::Through && !source.last_write_failed.load(Ordering::Relaxed)
            })
        };
        let due_prefixes = || {
            let mut prefixes = partition.read().outbox.prefixes();
            prefixes.retain(|prefix| is_last_replica || is_awaited(prefix));
            prefixes
        };
        if due_prefixes().is_empty() {
            return;
        }
        let release = self.backing.releases.begin(grant.partition, self.store.now());
        let timeout = if is_last_replica { release.timeout } else { release.timeout.min(VERDICT_TIMEOUT) };
        let flushed = async {
            loop {
                let settled = Arc::clone(&partition.read().outbox.settled);
                let mut settled = std::pin::pin!(settled.notified());
                // Register before checking, so that no notification is missed.
                settled.as_mut().enable();
                // The partition no longer executes requests, so those that the flush sends have no effect. Evict
                // the rejected writes and requeue the held ones directly.
                let rejections: Vec<_> = partition.read().outbox.rejections().collect();
                for DatabaseRejection { key, version, .. } in rejections {
                    let _ =
                        writes::delete(self.store, &CommandContext::new(grant, &key), &Condition::if_version(version));
                }
                let prefixes = due_prefixes();
                if prefixes.is_empty() {
                    return;
                }
                for prefix in prefixes {
                    writes::requeue(&mut partition.write(), grant, &prefix, self.store.now());
                }
                settled.await;
            }
        };
        if tokio::time::timeout(timeout, flushed).await.is_err() && is_last_replica {
            let pending = partition.read().outbox.len();
            let writes = self.backing.releases.abandon(&partition, pending, self.store.now());
            if writes == 0 {
                return;
            }
            tracing::error!(
                partition = %grant.partition,
                writes,
                "pending writes did not reach the backing database in time; they are lost with this node unless it \
                 runs with --data-dir or another replica sends them"
            );
        }
    }

    /// For a write-through key, returns a future that resolves once the database commits or rejects the write.
    pub(in crate::cache) fn await_write_through(
        &self,
        id: PartitionId,
        key: &Bytes,
        version: Version,
    ) -> Option<BackingWait> {
        let prefix_len = self.backing.write_through_prefix_len(key)?;
        let (store, key) = (Arc::clone(self.store), key.clone());
        Some(Span::in_current_trace(SpanRole::Client, "database write").around(async move {
            loop {
                let partition_moved = || {
                    ServiceError::new(
                        UNKNOWN,
                        "outcome unknown: the partition moved before the backing database confirmed the write; read \
                         the key before retrying",
                    )
                };
                let partition = store.partition(id).ok_or_else(partition_moved)?;
                let settled = Arc::clone(&partition.read().outbox.settled);
                let mut settled = std::pin::pin!(settled.notified());
                // Register before checking, so that no notification is missed.
                settled.as_mut().enable();
                let status = partition.read().outbox.status(&key[..prefix_len], &key, version);
                match status {
                    WriteStatus::Flushed => return Ok(()),
                    WriteStatus::Rejected(reason) => {
                        // A replica that lacks the rejection would send the write again as the next owner.
                        let last_version = partition.read().last_version();
                        let replicated = partition.read().replicated(last_version);
                        if let Some(replicated) = replicated {
                            replicated.await.map_err(|_| partition_moved())?;
                        }
                        let message = format!("not executed: the backing database rejected the write: {reason}");
                        return Err(ServiceError::new(ErrorCode::WriteRefused, message));
                    }
                    WriteStatus::Pending => {}
                }
                drop(partition);
                settled.await;
            }
        }))
    }
}

/// One attempt to flush a partition's writes to one database. An `Err` ends the attempt with that outcome.
struct FlushAttempt<'a> {
    store: &'a CacheStore,
    backing: &'a BackingState,
    client: &'a CacheClient,
    source: &'a BackingSource,
    writer: &'a dyn Writer,
    mode: WriteMode,
    partition: &'a Arc<Partition>,
    prefix: &'a [u8],
    fence: WriteFence,
}

impl FlushAttempt<'_> {
    /// Runs `work`, and records a stall for as long as it is blocked.
    async fn reporting_stalls<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            match tokio::time::timeout(BLOCKED_AFTER, work.as_mut()).await {
                Ok(output) => return output,
                Err(_) => self.backing.record_stall(self.store.now()),
            }
        }
    }

    /// Settles the next window of writes.
    async fn run(&self, state: &mut FlushState) -> Result<FlushOutcome, FlushOutcome> {
        let (partition, prefix, epoch) = (self.partition, self.prefix, Some(self.fence.epoch));
        if state.batching_epoch != epoch {
            (state.batching_epoch, state.batching) = (epoch, Batching::default());
        }
        if state.begun_epoch != epoch {
            let upto = self.writer.begin(self.fence).await?;
            partition.write().outbox.mark_flushed(prefix, upto);
            let misordered = partition.read().outbox.misordered_keys(prefix);
            self.requeue(misordered).await?;
            state.begun_epoch = epoch;
        }
        // Finish evicting any rejected write first. It must not be sent again, because an earlier request to evict it
        // may still be executed at any moment.
        self.evict_rejected().await?;
        let (batching, now) = (&mut state.batching, self.store.now());
        let max_backoff = if self.backing.releases.is_urgent(now) { MIN_BACKOFF } else { MAX_BACKOFF };
        self.update_held(batching);
        let step = batching.next_step(partition.read().outbox.keys(prefix), now, max_backoff);
        match step {
            FlushStep::Write => {}
            FlushStep::Requeue(keys) => self.requeue(keys).await?,
            FlushStep::Wait(due_at) => return Ok(FlushOutcome::Held(due_at)),
        }
        let (due, is_whole_queue, replicated) = {
            let data = partition.read();
            let mut due = data.outbox.next_batch(
                prefix,
                batching.window_len(data.outbox.keys(prefix), self.mode),
                BATCH_MAX_BYTES,
            );
            due.truncate(mergeable_len(&due));
            let Some(upto) = due.last().map(|last| last.position) else { return Ok(FlushOutcome::Done) };
            let is_whole_queue = data.outbox.keys(prefix).nth(due.len()).is_none();
            (due, is_whole_queue, data.replicated(upto.max(data.last_version())))
        };
        // Wait for the replicas, so that the database is never ahead of the next owner. They need more than these
        // writes: the next owner would take a rejected or requeued write below the progress for a written one.
        if let Some(replicated) = replicated
            && replicated.await.is_err()
        {
            state.begun_epoch = None;
            return Ok(FlushOutcome::Blocked("the partition has moved".to_owned()));
        }
        let (committed, failure) = self.write_window(&due, batching).await?;
        if let Some((failure, reason)) = failure {
            self.handle_failure(&due[committed], failure, &reason, batching).await?;
        }
        let still_pending = partition.read().outbox.len();
        self.backing.releases.record_flush(partition, still_pending);
        self.update_held(batching);
        if committed > 0 {
            // Best effort: if this is lost, the next owner reads the progress from the database.
            self.unless_releasing(self.report_progress()).await;
        }
        let is_done = still_pending == 0 || is_whole_queue && committed == due.len();
        Ok(if is_done { FlushOutcome::Done } else { FlushOutcome::Backlog })
    }

    /// Commits a leading part of `window` and returns its length, with the failure of the next write if it is known.
    async fn write_window(
        &self,
        mut window: &[DueWrite],
        batching: &mut Batching,
    ) -> Result<(usize, Option<(RowFailure, String)>), FlushOutcome> {
        let mut next_failure = None;
        while let Some(last) = window.last() {
            let sent = latest_per_key(window);
            let writes: Vec<&DueWrite> = sent.iter().map(|index| &window[*index]).collect();
            let batch: Vec<Written> = writes.iter().map(|write| to_written(write, write.position)).collect();
            let (number, failure, reason) = match write_traced(self.writer, self.mode, self.fence, &batch).await {
                Ok(()) => {
                    // Readers of a write-through key wait while its write is pending, so they never see a value that
                    // was converted. Readers of a write-behind key would reload the pending value after its eviction.
                    let mark_flushed = || self.partition.write().outbox.mark_flushed(self.prefix, last.position);
                    if self.mode != WriteMode::Through {
                        mark_flushed();
                    }
                    if self.source.settings.reads_back_writes {
                        let client = self.own_client();
                        self.unless_releasing(read_back::evict_converted(&client, self.source, &writes)).await;
                    }
                    if self.mode == WriteMode::Through {
                        mark_flushed();
                    }
                    batching.record_commit(&window[0].key);
                    break;
                }
                Err(WriteError::Refused { number, reason }) => (number, RowFailure::Rejected, reason),
                Err(WriteError::NotYet { number, reason }) => (number, RowFailure::NotYet, reason),
                Err(WriteError::Busy { number, reason }) => (number, RowFailure::Busy, reason),
                Err(error) => return Err(error.into()),
            };
            let Some(&index) = sent.get(number) else { return Err(FlushOutcome::Failed(reason)) };
            // Retry with only the writes before the failed one. They must be committed first, because logging a
            // rejection drops every pending write up to it, here and on the replicas.
            let len;
            (len, next_failure) = match failure {
                // No earlier write was skipped, so the database has judged this write as it was made.
                _ if number == index => (index, Some((failure, reason))),
                RowFailure::Rejected => (batching.shrink_window(index), None),
                RowFailure::NotYet | RowFailure::Busy => {
                    let first_of_key = window.iter().position(|write| write.key == window[index].key);
                    (first_of_key.unwrap_or(index), Some((RowFailure::Busy, reason)))
                }
            };
            window = &window[..len];
        }
        Ok((window.len(), next_failure))
    }

    /// Holds or rejects the write at the head of the queue.
    async fn handle_failure(
        &self,
        write: &DueWrite,
        failure: RowFailure,
        reason: &str,
        batching: &mut Batching,
    ) -> Result<(), FlushOutcome> {
        let (now, last_version) = (self.store.now(), self.partition.read().last_version());
        if !matches!(failure, RowFailure::Rejected) {
            let (is_busy, write_delay) = (matches!(failure, RowFailure::Busy), self.backing.longest_write_delay());
            // The row that this one needs may be among the stalled writes.
            if is_busy || write_delay.is_some() && self.backing.has_stalled(now, STALL_PERIOD) {
                batching.pause_wait(&write.key, now);
            }
            let backoff = batching.hold(&write.key, now);
            let timeout = write_delay.map_or(WRITE_THROUGH_DEPENDENCY_TIMEOUT, |delay| DEPENDENCY_TIMEOUT + delay);
            if is_busy || batching.waited(write, last_version.max(write.version), now) < timeout {
                if backoff == MAX_BACKOFF {
                    if is_busy {
                        self.backing.record_stall(now);
                    }
                    let reason = format!("key '{}': {reason}", String::from_utf8_lossy(&write.key));
                    self.warn_delayed(&reason);
                    *self.source.long_hold.lock().unwrap_or_else(PoisonError::into_inner) = Some((now, reason));
                }
                return Ok(());
            }
        }
        batching.skip_backoff(&write.key);
        self.writer.keep_refused(self.fence, &to_written(write, write.version), reason).await?;
        add(&self.backing.rejected_writes, 1);
        if let Some(suppressed) = self.source.rejection_warnings.pass(now) {
            let (key, version) = (String::from_utf8_lossy(&write.key), write.version);
            tracing::warn!(%key, %version, reason, held_back = suppressed, "the backing database rejected a write");
        }
        {
            let mut data = self.partition.write();
            if data.serves(self.fence.epoch) {
                data.outbox.note_rejection(self.prefix, write.position, reason);
            }
        }
        self.evict_rejected().await
    }

    /// Updates the back-off and the health of the store.
    fn record_outcome(&self, state: &mut FlushState) {
        let source = self.source;
        let has_failed = matches!(state.outcome, FlushOutcome::Failed(_) | FlushOutcome::Foreign(_));
        let backoff = next_backoff(state.backoff.take());
        match &state.outcome {
            FlushOutcome::Failed(reason) | FlushOutcome::Foreign(reason) => {
                // A store counts as failing for only a short time after a failure. Date the failure at the next
                // attempt, so that the store counts as failing until then.
                source.record_failure(self.store.now() + backoff, reason);
                self.warn_delayed(reason);
                state.batching.record_outage();
                self.backing.record_stall(self.store.now());
                // The transaction may have been committed, so the next attempt reads the progress from the database.
                (state.backoff, state.begun_epoch) = (Some(backoff), None);
            }
            // These say nothing about the database.
            FlushOutcome::Blocked(reason) => {
                state.backoff = Some(backoff);
                return self.warn_delayed(reason);
            }
            FlushOutcome::Held(_) => return,
            FlushOutcome::Done | FlushOutcome::Backlog => source.record_success(),
        }
        source.last_write_failed.store(has_failed, Ordering::Relaxed);
        source.is_foreign.store(matches!(state.outcome, FlushOutcome::Foreign(_)), Ordering::Relaxed);
        add(&self.backing.write_failures, has_failed.into());
    }

    fn warn_delayed(&self, reason: &str) {
        if let Some(suppressed) = self.source.delay_warnings.pass(self.store.now()) {
            let (partition, prefix) = (self.partition.id, String::from_utf8_lossy(self.prefix));
            tracing::warn!(
                %partition,
                %prefix,
                reason,
                held_back = suppressed,
                "writes to the backing database are delayed"
            );
        }
    }

    /// Shows the outbox which keys are held, for backpressure.
    fn update_held(&self, batching: &mut Batching) {
        let outbox = &mut self.partition.write().outbox;
        let held = batching.retain_held(|key| outbox.pending(key).is_some());
        outbox.set_held(self.prefix, held);
    }

    /// Sends the progress to the replicas, so that they drop the flushed writes. Also performs a requested requeue.
    async fn report_progress(&self) {
        let upto = self.partition.read().outbox.flushed(self.prefix);
        let _ =
            self.own_client().call_partition(self.partition.id, &Command::Arrived { prefix: self.prefix, upto }).await;
    }

    /// Moves the writes of these keys to the end of the queue.
    async fn requeue(&self, keys: Keys) -> Result<(), FlushOutcome> {
        /// Withdraws the request, even on a timeout: a write must not move while it is being sent.
        struct Withdraw<'a>(&'a Partition, &'a [u8]);
        impl Drop for Withdraw<'_> {
            fn drop(&mut self) {
                self.0.write().outbox.request_requeue(self.1, Keys::new());
            }
        }
        if keys.is_empty() {
            return Ok(());
        }
        self.partition.write().outbox.request_requeue(self.prefix, keys);
        let _withdraw = Withdraw(self.partition, self.prefix);
        let is_done = |outbox: &Outbox| !outbox.is_requeue_requested(self.prefix);
        let reason = "a row must wait, and other rows cannot go first during a handoff or with nodes of release 0.2";
        self.change_outbox(self.report_progress(), is_done, reason).await
    }

    /// Evicts the write that the database has rejected, if there is one, which also logs the rejection for the
    /// replicas.
    async fn evict_rejected(&self) -> Result<(), FlushOutcome> {
        let rejection = |outbox: &Outbox| outbox.rejections().find(|found| *found.prefix == *self.prefix);
        let Some(DatabaseRejection { key, version, .. }) = rejection(&self.partition.read().outbox) else {
            return Ok(());
        };
        let client = self.client.clone().with_consistency(Consistency::Eventual);
        let evict = Command::Evict { condition: Condition::if_version(version) };
        let request = client.run(key.into(), &evict).map(drop);
        self.change_outbox(request, |outbox| rejection(outbox).is_none(), "a rejected write could not be evicted yet")
            .await
    }

    /// Changes the outbox by a request, so that the change cannot overlap a handoff. While the partition is being
    /// released, the request is parked (queued), and `write_before_release` makes the change instead.
    async fn change_outbox(
        &self,
        request: impl Future<Output = ()>,
        is_done: impl Fn(&Outbox) -> bool,
        blocked_reason: &str,
    ) -> Result<(), FlushOutcome> {
        let is_done = || is_done(&self.partition.read().outbox);
        let changed = async {
            loop {
                let settled = Arc::clone(&self.partition.read().outbox.settled);
                let mut settled = std::pin::pin!(settled.notified());
                settled.as_mut().enable();
                if is_done() {
                    return;
                }
                settled.await;
            }
        };
        tokio::select! {
            biased;
            () = request => {}
            () = changed => {}
        }
        if is_done() { Ok(()) } else { Err(FlushOutcome::Blocked(blocked_reason.to_owned())) }
    }

    /// Runs optional work that sends requests to the partition, which would only use up the time of a release.
    async fn unless_releasing(&self, work: impl Future<Output = ()>) {
        tokio::select! {
            biased;
            () = self.backing.releases.releasing(self.partition.id) => {}
            () = work => {}
        }
    }

    fn own_client(&self) -> CacheClient {
        self.client
            .clone()
            .with_consistency(Consistency::Eventual)
            .with_timeouts(OWN_REQUEST_TIMEOUT, OWN_REQUEST_TIMEOUT)
    }
}

/// Writes a batch in its own trace, because a transaction serves many requests that may have completed long ago.
async fn write_traced(
    writer: &dyn Writer,
    mode: WriteMode,
    fence: WriteFence,
    writes: &[Written],
) -> Result<(), WriteError> {
    // An empty parent starts a new trace.
    let span = Span::child_of(Some(""), SpanRole::Client, || "database transaction".to_owned());
    span.set_number("nats_ring.partition", fence.partition.get().into());
    span.set_number("nats_ring.writes", writes.len() as i64);
    let written = match mode {
        WriteMode::Through => writer.write(fence, writes).await,
        WriteMode::Behind(_) => writer.write_acknowledged(fence, writes).await,
    };
    written.inspect_err(|_| span.fail("not_written"))
}

fn to_written(write: &DueWrite, version: Version) -> Written {
    let entry = write.entry.as_ref().map(|(value, content_type)| {
        // The stored content type also carries the entry's tags, which the database does not receive.
        let content_type = ContentType::from_stored(Bytes::copy_from_slice(media_type_of(content_type)));
        (Bytes::copy_from_slice(value), content_type.unwrap_or(ContentType::BINARY))
    });
    Written { key: Bytes::copy_from_slice(&write.key), entry, version }
}
