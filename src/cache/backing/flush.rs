//! Write-through and write-behind: flushes each partition's pending writes to the backing databases in version order.
//!
//! Only the owner flushes, and only writes that its replicas already have, so the next owner can continue where it
//! stopped. The database stores each partition's epoch and *progress* (the version of the last write applied) in the
//! same transaction as the data. This fences former owners and prevents duplicate writes. Start at `write_loop`.
//!
//! Pending writes wait in the partition's *outbox*, whose `settled` notification fires when one of them is committed or
//! rejected. A write that the database rejects is evicted from the cache, so that the two agree again.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};

use super::backing_store::WriteMode;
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
use crate::cache::storage::outbox::{DatabaseRejection, DueWrite, WriteStatus};
use crate::cache::storage::partition::Partition;
use crate::cache::storage::stats::add;
use crate::rpc::trace::{Span, SpanRole};
use crate::service::{Grant, ServiceError, UNKNOWN};
use crate::types::{Consistency, Epoch, ErrorCode, PartitionId, Version};

/// Maximum writes, and approximate maximum bytes, per transaction.
const BATCH_MAX_WRITES: usize = 500;
const BATCH_MAX_BYTES: u64 = 4 << 20;
/// The timeout of a batch, as a multiple of the load timeout.
const WRITE_TIMEOUT_FACTOR: u32 = 10;
/// Timeout for reporting the database's progress to the replicas.
const NOTIFY_REPLICAS_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a failed load is reported as a problem, unless a later load succeeds. Long, because misses may be rare.
const LOAD_FAILURE_WINDOW: Duration = Duration::from_secs(300);
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// Pending writes may use this fraction (1/n) of a node's memory, shared equally among the databases. Beyond that, new
/// writes wait.
const PENDING_MEMORY_DIVISOR: u64 = 8;
/// How long a partition without another replica waits for the database before it is released.
const RELEASE_FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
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
enum FlushOutcome {
    /// Nothing is left to write.
    Done,
    /// More writes may be pending.
    More,
    /// Retry later: a prerequisite is not met yet.
    Blocked(String),
    /// Retry later: the database is failing.
    Failed(String),
}

/// The result of one flush.
struct FlushResult {
    destination: Destination,
    outcome: FlushOutcome,
    /// The epoch for which [`Writer::begin`] has succeeded. If `None`, the next flush calls it again, and so rereads
    /// the database's progress.
    begun_epoch: Option<Epoch>,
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
        let (mut backoffs, mut begun_epochs) =
            (BTreeMap::<Destination, Duration>::new(), BTreeMap::<Destination, Epoch>::new());
        loop {
            tokio::select! {
                scheduled = self.store.pending_writes.take_scheduled() => {
                    for partition in scheduled {
                        for prefix in self.pending_prefixes(partition) {
                            let destination = Destination { partition, prefix };
                            if in_flight.insert(destination.clone()) {
                                let backoff = backoffs.get(&destination).copied();
                                let begun_epoch = begun_epochs.get(&destination).copied();
                                flushes.push(self.flush_prefix(client, destination, backoff, begun_epoch));
                            }
                        }
                    }
                }
                Some(FlushResult { destination, outcome, begun_epoch }) = flushes.next() => {
                    in_flight.remove(&destination);
                    match outcome {
                        FlushOutcome::Done | FlushOutcome::More => drop(backoffs.remove(&destination)),
                        FlushOutcome::Blocked(reason) | FlushOutcome::Failed(reason) => {
                            let backoff = next_backoff(backoffs.get(&destination).copied());
                            self.warn_delayed(&destination, &reason);
                            backoffs.insert(destination.clone(), backoff);
                        }
                    }
                    match begun_epoch {
                        Some(begun_epoch) => drop(begun_epochs.insert(destination.clone(), begun_epoch)),
                        None => drop(begun_epochs.remove(&destination)),
                    }
                    // Pick up writes that arrived during the flush.
                    if !self.pending_prefixes(destination.partition).is_empty() {
                        self.store.pending_writes.schedule_flush(destination.partition);
                    }
                }
            }
        }
    }

    fn warn_delayed(&self, Destination { partition, prefix }: &Destination, reason: &str) {
        let Some((source, ..)) = self.backing.writer_of(prefix) else { return };
        if let Some(suppressed) = source.delay_warnings.pass(self.store.now()) {
            let prefix = String::from_utf8_lossy(prefix);
            tracing::warn!(
                %partition,
                %prefix,
                reason,
                held_back = suppressed,
                "writes to the backing database are delayed"
            );
        }
    }

    /// The prefixes with pending writes. Empty unless this node owns the partition.
    fn pending_prefixes(&self, partition: PartitionId) -> Vec<Box<[u8]>> {
        let Some(partition) = self.store.partition(partition) else { return Vec::new() };
        let data = partition.read();
        if data.owner().is_some() { data.outbox.prefixes() } else { Vec::new() }
    }

    /// Waits for the back-off or the write-behind delay, writes one batch, and updates the health of the store.
    async fn flush_prefix(
        &self,
        client: &CacheClient,
        destination: Destination,
        backoff: Option<Duration>,
        begun_epoch: Option<Epoch>,
    ) -> FlushResult {
        let Some((source, writer, mode)) = self.backing.writer_of(&destination.prefix) else {
            // Another node queued these writes for a store that this node lacks. They stay pending until this node is
            // restarted with the same stores as the others.
            tokio::time::sleep(MAX_BACKOFF).await;
            let outcome = FlushOutcome::Failed("this node has no database configured for these keys".to_owned());
            return FlushResult { destination, outcome, begun_epoch: None };
        };
        let write_delay = match mode {
            WriteMode::Through => Duration::ZERO,
            WriteMode::Behind(delay) => delay,
        };
        let flush_timer = tokio::time::sleep(backoff.unwrap_or(write_delay));
        tokio::select! {
            () = flush_timer => {}
            () = self.backing.flush_now.cancelled(), if backoff.is_none() => {}
        }
        let slot = source.write_slots.acquire().await;
        // The timeout covers a whole batch. At the maximum back-off, `WriteError::NotYet` counts as a rejection.
        let (timeout, is_last_attempt) = (source.settings.timeout * WRITE_TIMEOUT_FACTOR, backoff == Some(MAX_BACKOFF));
        let writing = self.write_batch(client, &destination, &*writer, begun_epoch, is_last_attempt);
        // The writer is user code and may hang or panic. In both cases the next attempt reads the progress from the
        // database.
        let (outcome, begun_epoch) = match tokio::time::timeout(timeout, AssertUnwindSafe(writing).catch_unwind()).await
        {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => (FlushOutcome::Failed("the writer panicked".to_owned()), None),
            Err(_) => (FlushOutcome::Failed(format!("the database did not respond within {timeout:?}")), None),
        };
        drop(slot);
        let has_failed = matches!(outcome, FlushOutcome::Failed(_));
        source.last_write_failed.store(has_failed, Ordering::Relaxed);
        add(&self.backing.write_failures, has_failed.into());
        match &outcome {
            // A store counts as failing for only a short time after a failure. Date the failure at the next attempt, so
            // that the store counts as failing until then.
            FlushOutcome::Failed(reason) => source.record_failure(self.store.now() + next_backoff(backoff), reason),
            FlushOutcome::Done | FlushOutcome::More | FlushOutcome::Blocked(_) => source.record_success(),
        }
        FlushResult { destination, outcome, begun_epoch }
    }

    /// Writes the oldest pending writes in one transaction. Returns the outcome and the new
    /// [`FlushResult::begun_epoch`]. If `is_last_attempt`, `WriteError::NotYet` counts as a rejection.
    async fn write_batch(
        &self,
        client: &CacheClient,
        Destination { partition: id, prefix }: &Destination,
        writer: &dyn Writer,
        begun_epoch: Option<Epoch>,
        is_last_attempt: bool,
    ) -> (FlushOutcome, Option<Epoch>) {
        let Some(partition) = self.store.partition(*id) else { return (FlushOutcome::Done, None) };
        let fence =
            partition.read().owner().map(|token| WriteFence { ring: token.ring, partition: *id, epoch: token.epoch });
        let Some(fence) = fence else { return (FlushOutcome::Done, None) };
        if begun_epoch != Some(fence.epoch) {
            match writer.begin(fence).await {
                Ok(upto) => partition.write().outbox.mark_flushed(prefix, upto),
                Err(error) => return (FlushOutcome::Failed(error.to_string()), None),
            }
        }
        // Finish evicting any rejected write first. It must not be sent again, because an earlier request to evict it
        // may still be executed at any moment.
        if let Some(outcome) = evict_rejected(client, &partition, prefix).await {
            return (outcome, Some(fence.epoch));
        }
        let due: Vec<Written> = partition
            .read()
            .outbox
            .next_batch(prefix, BATCH_MAX_WRITES, BATCH_MAX_BYTES)
            .into_iter()
            .map(Written::from)
            .collect();
        let Some(upto) = due.last().map(|last| last.version) else { return (FlushOutcome::Done, Some(fence.epoch)) };
        // Wait for the replicas, so that the database is never ahead of the next owner's entries.
        let replicated = partition.read().replicated(upto);
        if let Some(replicated) = replicated
            && replicated.await.is_err()
        {
            return (FlushOutcome::Done, None);
        }
        let (mut batch, mut rejected) = (&due[..], None);
        while let Some(upto) = batch.last().map(|last| last.version) {
            match write_traced(writer, fence, batch).await {
                Ok(()) => {
                    partition.write().outbox.mark_flushed(prefix, upto);
                    break;
                }
                Err(WriteError::NotYet { reason, .. }) if !is_last_attempt => {
                    return (FlushOutcome::Blocked(reason), Some(fence.epoch));
                }
                Err(WriteError::Refused { number, reason } | WriteError::NotYet { number, reason }) => {
                    let Some(write) = batch.get(number) else {
                        return (FlushOutcome::Failed(reason), Some(fence.epoch));
                    };
                    // Retry with only the writes before the rejected one. They must be committed first, because logging
                    // the rejection drops every pending write up to its version, here and on the replicas.
                    (batch, rejected) = (&batch[..number], Some((write, reason)));
                }
                Err(error) => return (FlushOutcome::Failed(error.to_string()), None),
            }
        }
        if let Some((write, reason)) = rejected {
            return (
                self.handle_rejection(client, &partition, fence, prefix, writer, write, &reason).await,
                Some(fence.epoch),
            );
        }
        // Tell the replicas how far the database has got, so that they drop these writes from their outboxes. Best
        // effort: if this is lost, the next owner reads the progress from the database.
        let client = client.clone().with_timeouts(NOTIFY_REPLICAS_TIMEOUT, NOTIFY_REPLICAS_TIMEOUT);
        let _ = client.call_partition(*id, &Command::Arrived { prefix, upto }).await;
        (FlushOutcome::More, Some(fence.epoch))
    }

    /// Records a write that the database rejected, and evicts it from the cache.
    async fn handle_rejection(
        &self,
        client: &CacheClient,
        partition: &Partition,
        fence: WriteFence,
        prefix: &[u8],
        writer: &dyn Writer,
        write: &Written,
        reason: &str,
    ) -> FlushOutcome {
        add(&self.backing.rejected_writes, 1);
        if let Some(suppressed) =
            self.backing.writer_of(prefix).and_then(|(source, ..)| source.rejection_warnings.pass(self.store.now()))
        {
            let (key, version) = (String::from_utf8_lossy(&write.key), write.version);
            tracing::warn!(%key, %version, reason, held_back = suppressed, "the backing database rejected a write");
        }
        if let Err(error) = writer.keep_refused(fence, write, reason).await {
            return FlushOutcome::Failed(error.to_string());
        }
        {
            let mut data = partition.write();
            if data.serves(fence.epoch) {
                data.outbox.note_rejection(prefix, write.version, reason);
            }
        }
        evict_rejected(client, partition, prefix).await.unwrap_or(FlushOutcome::More)
    }

    /// Applies backpressure: rejects a write-through while the database is failing, and delays a write while too many
    /// bytes are pending.
    pub(in crate::cache) fn backpressure(
        &self,
        source: &BackingSource,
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
        // A retry of an executed write is let through, so that it gets its original response.
        if *mode == WriteMode::Through && source.is_failing(self.store.now()) && !was_executed() {
            let reason = source.last_error();
            let message = format!("not executed: the backing database is not accepting writes: {reason}");
            return Some(Box::pin(std::future::ready(Err(ServiceError::new(ErrorCode::Unavailable, message)))));
        }
        let store = Arc::clone(self.store);
        if store.pending_writes.bytes_of(&source.settings.prefix) <= self.pending_max_bytes() {
            return None;
        }
        Some(Box::pin(async move {
            let _ = tokio::time::timeout(BACKPRESSURE_RECHECK, store.pending_writes.bytes_released.notified()).await;
            Ok(())
        }))
    }

    /// Flushes a partition's pending writes, within a deadline, if no other replica will survive its release.
    pub(in crate::cache) async fn write_before_release(&self, grant: &Grant) {
        // Other replicas do not help if all nodes are stopping together.
        let is_last_replica = consistency::replica_status(grant).in_sync <= 1
            || self.backing.others_remain.get().is_some_and(|others_remain| !others_remain());
        let Some(partition) = self.store.partition(grant.partition).filter(|_| is_last_replica) else { return };
        if partition.read().outbox.is_empty() {
            return;
        }
        let flushed = async {
            loop {
                let settled = Arc::clone(&partition.read().outbox.settled);
                let mut settled = std::pin::pin!(settled.notified());
                // Register before checking, so that no notification is missed.
                settled.as_mut().enable();
                // The partition no longer executes requests, so the one that `evict_rejected` sends has no effect.
                // Evict the rejected writes directly.
                let rejections: Vec<_> = partition.read().outbox.rejections().collect();
                for DatabaseRejection { key, version, .. } in rejections {
                    let context = CommandContext {
                        grant,
                        key: &key,
                        dedup_key: None,
                        backing_prefix_len: None,
                        is_backed: false,
                    };
                    let _ = writes::delete(self.store, &context, &Condition::if_version(version));
                }
                if partition.read().outbox.is_empty() {
                    return;
                }
                // Skip the write-behind delay.
                self.backing.flush_now.cancel();
                settled.await;
            }
        };
        // All partitions being released share one deadline, so that their waits do not add up.
        let time_left =
            self.backing.shared_release_deadline(self.store.now() + RELEASE_FLUSH_TIMEOUT).since(self.store.now());
        if tokio::time::timeout(time_left, flushed).await.is_err() {
            let writes = partition.read().outbox.len();
            add(&self.backing.abandoned_writes, writes as u64);
            tracing::error!(
                partition = %grant.partition,
                writes,
                "pending writes did not reach the backing database in time; they are lost with this node unless it \
                 runs with --data-dir"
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

/// Evicts the write that the database has rejected, which also logs the rejection for the replicas. Returns `None` if
/// there is no such write. The eviction is sent as a request, so that it cannot overlap a handoff.
async fn evict_rejected(client: &CacheClient, partition: &Partition, prefix: &[u8]) -> Option<FlushOutcome> {
    let rejection = || partition.read().outbox.rejections().find(|found| *found.prefix == *prefix);
    let DatabaseRejection { key, version, .. } = rejection()?;
    let client = client.clone().with_consistency(Consistency::Eventual);
    let evict = Command::Evict { condition: Condition::if_version(version) };
    // Also stop waiting once the write has been evicted by other means: while the partition is being released, the
    // request is parked (queued), and `write_before_release` evicts the write instead.
    let evicted = async {
        loop {
            let settled = Arc::clone(&partition.read().outbox.settled);
            let mut settled = std::pin::pin!(settled.notified());
            settled.as_mut().enable();
            if rejection().is_none() {
                return;
            }
            settled.await;
        }
    };
    tokio::select! {
        biased;
        _ = client.run(key.into(), &evict) => {}
        () = evicted => {}
    }
    Some(
        rejection().map_or(FlushOutcome::More, |_| {
            FlushOutcome::Blocked("a rejected write could not be evicted yet".to_owned())
        }),
    )
}

/// Writes a batch in its own trace, because a transaction serves many requests that may have completed long ago.
async fn write_traced(writer: &dyn Writer, fence: WriteFence, writes: &[Written]) -> Result<(), WriteError> {
    // An empty parent starts a new trace.
    let span = Span::child_of(Some(""), SpanRole::Client, || "database transaction".to_owned());
    span.set_number("nats_ring.partition", fence.partition.get().into());
    span.set_number("nats_ring.writes", writes.len() as i64);
    writer.write(fence, writes).await.inspect_err(|_| span.fail("not_written"))
}

fn next_backoff(previous: Option<Duration>) -> Duration {
    previous.map_or(MIN_BACKOFF, |backoff| (backoff * 2).min(MAX_BACKOFF))
}

impl From<DueWrite> for Written {
    fn from(DueWrite { version, key, entry }: DueWrite) -> Self {
        let entry = entry.map(|(value, content_type)| {
            // The stored content type also carries the entry's tags, which the database does not receive.
            let content_type = ContentType::from_stored(Bytes::copy_from_slice(media_type_of(&content_type)));
            (Bytes::from(value), content_type.unwrap_or(ContentType::BINARY))
        });
        Self { key: key.into(), entry, version }
    }
}
