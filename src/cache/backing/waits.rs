//! Makes new writes (backpressure), write-through callers and handoffs wait for pending writes.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;

use super::backing_store::WriteMode;
use super::batching::MAX_BACKOFF;
use super::flush::FlushHandler;
use super::settled::check_until;
use super::source::BackingSource;
use crate::cache::engine::context::CommandContext;
use crate::cache::engine::writes;
use crate::cache::model::condition::Condition;
use crate::cache::model::consistency;
use crate::cache::protocol::command::Command;
use crate::cache::storage::outbox::{DatabaseRejection, WriteStatus};
use crate::cache::storage::partition::Partition;
use crate::rpc::trace::{Span, SpanRole};
use crate::service::{Grant, ServiceError};
use crate::types::{ErrorCode, PartitionId, Version};

/// How long a handoff waits for the database's verdict on write-through writes that the next owner could also send.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a failed load is reported as a problem, unless a later load succeeds. Long, because misses may be rare.
const LOAD_FAILURE_WINDOW: Duration = Duration::from_secs(300);
/// Pending writes may use this fraction (1/n) of a node's memory, shared equally among the databases. Beyond that, new
/// writes wait.
const PENDING_MEMORY_DIVISOR: u64 = 8;
/// A write that is delayed by backpressure checks again after this long, or when the pending writes shrink.
const BACKPRESSURE_RECHECK: Duration = Duration::from_millis(500);

/// A wait for the database, which can fail the request.
type BackingWait = BoxFuture<'static, Result<(), ServiceError>>;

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
            } else if let Some((at, reason)) = &*source.long_hold.lock()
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

        if !command.needs_backing_write() {
            return None;
        }

        let is_refusing = match mode {
            WriteMode::Through => source.last_write_failed.load(Ordering::Relaxed),
            WriteMode::Behind(_) => source.is_foreign.load(Ordering::Relaxed),
        };

        // A retry of an executed write is let through, so that it gets its original response.
        if is_refusing && source.is_failing(self.store.now()) && !was_executed() {
            let reason = source.last_error();
            let message = format!("the backing database is not accepting writes: {reason}");
            let error = ServiceError::not_executed(ErrorCode::Unavailable, message);
            return Some(Box::pin(std::future::ready(Err(error))));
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
        let is_last_node = self.backing.stop_conditions.get().is_some_and(|stop| !(stop.others_remain)());
        let is_last_replica = is_last_node || consistency::replica_status(grant).in_sync <= 1;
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
        let awaited_prefixes = due_prefixes();
        if awaited_prefixes.is_empty() {
            return;
        }
        let release = self.backing.releases.begin(grant, self.store.now());
        let timeout = if is_last_replica { release.timeout } else { release.timeout.min(VERDICT_TIMEOUT) };
        let flushed = check_until(Arc::downgrade(&partition), |partition| {
            // The partition no longer executes requests, so those that the flush sends have no effect. Evict the
            // rejected writes and requeue the held ones directly.
            let rejections: Vec<_> = partition.read().outbox.rejections().collect();
            for DatabaseRejection { key, version, .. } in rejections {
                let _ = writes::delete(self.store, &CommandContext::new(grant, &key), &Condition::if_version(version));
            }

            let prefixes = due_prefixes();
            for prefix in &prefixes {
                writes::requeue(&mut partition.write(), grant, prefix, self.store.now());
            }

            prefixes.is_empty().then_some(())
        });
        let settled = async {
            flushed.await;

            for prefix in &awaited_prefixes {
                writes::log_progress(&mut partition.write(), grant, prefix, self.store.now());
            }

            // A caller learns of a rejection only once the replicas have it, which must be before the grant ends.
            let last_version = partition.read().last_version();
            let replicated = partition.read().replicated(last_version);
            if let Some(replicated) = replicated
                && !is_last_replica
            {
                let _ = replicated.await;
            }
        };

        let mut settled = pin!(settled);
        if tokio::time::timeout(timeout, &mut settled).await.is_ok() || !is_last_replica {
            return;
        }

        if self.must_keep_waiting(&due_prefixes(), is_last_node) {
            tracing::warn!(partition = %grant.partition, "waiting for the backing database to take pending writes");
            tokio::select! {
                biased;
                () = settled => return,
                () = self.backing.releases.stalled(timeout, &**self.store.clock()) => {}
            }
        }

        self.abandon_pending(&partition);
    }

    /// Whether a longer wait is the only way to save the acknowledged writes with these prefixes.
    fn must_keep_waiting(&self, prefixes: &[Box<[u8]>], is_last_node: bool) -> bool {
        let Some(stop) = self.backing.stop_conditions.get() else { return false };
        if is_last_node && stop.has_data_dir {
            return false;
        }

        let mut writers = prefixes.iter().filter_map(|prefix| self.backing.writer_of(prefix));
        writers.any(|(source, _, mode)| mode != WriteMode::Through && !source.is_foreign.load(Ordering::Relaxed))
    }

    fn abandon_pending(&self, partition: &Arc<Partition>) {
        let pending = partition.read().outbox.len();
        let writes = self.backing.releases.abandon(partition, pending, self.store.now());

        if writes > 0 {
            tracing::error!(
                partition = %partition.id,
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
        let partition = self.store.partition(id).as_ref().map(Arc::downgrade).unwrap_or_default();
        let key = key.clone();

        let rejection = check_until(partition, move |partition| {
            let data = partition.read();
            match data.outbox.status(&key[..prefix_len], &key, version) {
                WriteStatus::Pending => None,
                WriteStatus::Flushed => Some(None),
                WriteStatus::Rejected(reason) => Some(Some((reason, data.replicated(data.last_version())))),
            }
        });

        Some(Span::in_current_trace(SpanRole::Client, "database write").around(async move {
            let Some((reason, replicated)) = rejection.await.ok_or_else(partition_moved)? else { return Ok(()) };

            // A replica that lacks the rejection would send the write again as the next owner.
            if let Some(replicated) = replicated {
                replicated.await.map_err(|_| partition_moved())?;
            }

            let message = format!("the backing database rejected the write: {reason}");
            Err(ServiceError::not_executed(ErrorCode::WriteRefused, message))
        }))
    }
}

fn partition_moved() -> ServiceError {
    ServiceError::outcome_unknown(
        "the partition moved before the backing database confirmed the write; read the key before retrying",
    )
}
