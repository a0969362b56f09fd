//! One attempt to flush a partition's writes to one database. Start at `FlushAttempt::run`.
//!
//! A write that the database rejects is evicted from the cache, so that the two agree again. A row that the database
//! cannot write yet is held while other keys go ahead: see `batching`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::join_all;

use super::backing_store::WriteMode;
use super::batching::{Batching, FlushStep, MAX_BACKOFF, latest_per_key, mergeable_len, next_backoff};
use super::read_back;
use super::settled::check_until;
use super::source::BackingSource;
use super::state::BackingState;
use super::writer::{WriteError, WriteFence, Writer, Written};
use crate::cache::client::cache_client::CacheClient;
use crate::cache::engine::context::CommandContext;
use crate::cache::engine::store::CacheStore;
use crate::cache::engine::writes::delete;
use crate::cache::model::condition::Condition;
use crate::cache::model::content_type::ContentType;
use crate::cache::model::tags::media_type_of;
use crate::cache::protocol::command::Command;
use crate::cache::storage::outbox::{DatabaseRejection, DueWrite, Keys, Outbox};
use crate::cache::storage::partition::Partition;
use crate::cache::storage::stats::add;
use crate::rpc::trace::{Span, SpanRole};
use crate::types::{Consistency, Epoch, Time, Version};

/// Approximate maximum bytes per transaction.
const BATCH_MAX_BYTES: u64 = 4 << 20;
/// Timeout of a request that the flush sends to its own partition.
const OWN_REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a write waits for another row, such as the target of a foreign key, beyond the write-behind delay. After
/// that it waits only for the writes that are already pending.
const DEPENDENCY_TIMEOUT: Duration = Duration::from_secs(30);
/// The same if no store is write-behind. No acknowledged row can then be pending, and the caller awaits the verdict.
const WRITE_THROUGH_DEPENDENCY_TIMEOUT: Duration = Duration::from_millis(500);

/// The outcome of an attempt to flush a batch.
#[derive(Default)]
pub(super) enum FlushOutcome {
    /// Nothing is left to write, except writes that arrived meanwhile.
    #[default]
    Done,
    /// More writes are due at once.
    Backlog,
    /// Only held keys are pending, and none is due.
    Held,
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
pub(super) struct FlushState {
    pub(super) outcome: FlushOutcome,
    /// Set after an attempt that was blocked or failed.
    pub(super) backoff: Option<Duration>,
    /// The epoch for which [`Writer::begin`] has succeeded. If `None`, the next flush calls it again, and so rereads
    /// the database's progress.
    begun_epoch: Option<Epoch>,
    /// The epoch that `batching` belongs to.
    batching_epoch: Option<Epoch>,
    pub(super) batching: Batching,
}

/// Why the database did not take one write.
enum RowFailure {
    Rejected,
    /// The write needed another row in the transaction that began at this time.
    NotYet(Time),
    /// The row is locked, or a later write of its key needs another row.
    Busy,
}

/// One attempt to flush a partition's writes to one database. An `Err` ends the attempt with that outcome.
pub(super) struct FlushAttempt<'a> {
    pub(super) store: &'a CacheStore,
    pub(super) backing: &'a BackingState,
    pub(super) client: &'a CacheClient,
    pub(super) source: &'a BackingSource,
    pub(super) writer: &'a dyn Writer,
    pub(super) mode: WriteMode,
    pub(super) partition: &'a Arc<Partition>,
    pub(super) prefix: &'a [u8],
    pub(super) fence: WriteFence,
}

impl FlushAttempt<'_> {
    /// Settles the next window of writes.
    pub(super) async fn run(&self, state: &mut FlushState) -> Result<FlushOutcome, FlushOutcome> {
        let partition = self.partition;
        let prefix = self.prefix;
        let epoch = Some(self.fence.epoch);

        if state.batching_epoch != epoch {
            state.batching_epoch = epoch;
            state.batching = Batching::default();
        }

        if state.begun_epoch != epoch {
            let upto = self.writer.begin(self.fence).await?;
            let pending_before = partition.read().outbox.len();
            partition.write().outbox.mark_flushed(prefix, upto);

            // The replicas still hold the writes whose commit was not reported.
            if partition.read().outbox.len() < pending_before {
                self.unless_releasing(self.report_progress()).await;
            }

            let misordered = partition.read().outbox.misordered_keys(prefix);
            self.requeue(misordered).await?;
            state.begun_epoch = epoch;
        }

        // Finish evicting any rejected write first. It must not be sent again, because an earlier request to evict it
        // may still be executed at any moment.
        self.evict_rejected().await?;
        let batching = &mut state.batching;
        let now = self.store.now();
        let pace = self.backing.retry_pace(now);

        self.update_held(batching);
        let step = batching.next_step(partition.read().outbox.keys(prefix), now, pace);
        match step {
            FlushStep::Write => {}
            FlushStep::Requeue(keys) => self.requeue(keys).await?,
            FlushStep::Wait => return Ok(FlushOutcome::Held),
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
            self.backing.releases.record_commit(partition.id);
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
            let began_at = self.store.now();

            let (number, failure, reason) = match write_traced(self.writer, self.mode, self.fence, &batch).await {
                Ok(()) => {
                    self.finish_commit(&writes, last.position).await;

                    if batching.record_commit(&window[0].key) {
                        self.backing.orphans.hurry(self.store);
                    }

                    break;
                }
                Err(WriteError::Refused { number, reason }) => (number, RowFailure::Rejected, reason),
                Err(WriteError::NotYet { number, reason }) => (number, RowFailure::NotYet(began_at), reason),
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
                RowFailure::NotYet(_) | RowFailure::Busy => {
                    let first_of_key = window.iter().position(|write| write.key == window[index].key);
                    (first_of_key.unwrap_or(index), Some((RowFailure::Busy, reason)))
                }
            };

            window = &window[..len];
        }

        Ok((window.len(), next_failure))
    }

    /// Marks the writes up to this position as flushed, and evicts the values that the database has converted.
    async fn finish_commit(&self, writes: &[&DueWrite], upto: Version) {
        let mark_flushed = || self.partition.write().outbox.mark_flushed(self.prefix, upto);

        if self.mode == WriteMode::Through {
            // Readers and handoffs wait while the write is pending, so no reader sees the unconverted value.
            self.evict_converted(writes).await;
            mark_flushed();
        } else {
            // A reader would reload a pending value after its eviction. A release needs its time for pending writes.
            mark_flushed();
            self.unless_releasing(self.evict_converted(writes)).await;
        }
    }

    async fn evict_converted(&self, writes: &[&DueWrite]) {
        if !self.source.settings.reads_back_writes {
            return;
        }

        let converted = read_back::find_converted(self.source, writes).await;
        let client = self.own_client();
        let mut requests = Vec::new();

        for write in &converted {
            requests.push(client.evict_if(write.key.clone().into(), Condition::if_version(write.version)));
        }

        self.unless_releasing(join_all(requests).map(drop)).await;
        self.backing.releases.change_if_releasing(self.partition.id, |grant| {
            for DueWrite { key, version, .. } in converted {
                let _ = delete(self.store, &CommandContext::new(grant, key), &Condition::if_version(*version));
            }
        });
    }

    /// Holds or rejects the write at the head of the queue.
    async fn handle_failure(
        &self,
        write: &DueWrite,
        failure: RowFailure,
        reason: &str,
        batching: &mut Batching,
    ) -> Result<(), FlushOutcome> {
        let now = self.store.now();

        if !matches!(failure, RowFailure::Rejected) {
            let lacked_row = if let RowFailure::NotYet(at) = failure { Some((write.version, at)) } else { None };
            let held_for = batching.hold(&write.key, lacked_row, now);

            if lacked_row.is_none() || !self.is_orphan(write, batching, now) {
                if held_for >= MAX_BACKOFF {
                    let reason = format!("key '{}': {reason}", String::from_utf8_lossy(&write.key));
                    self.warn_delayed(&reason);
                    *self.source.long_hold.lock() = Some((now, reason));
                }

                return Ok(());
            }
        }

        batching.skip_backoff(&write.key);
        self.writer.keep_refused(self.fence, &to_written(write, write.version), reason).await?;
        add(&self.backing.rejected_writes, 1);

        if let Some(suppressed) = self.source.rejection_warnings.pass(now) {
            let key = String::from_utf8_lossy(&write.key);
            let version = write.version;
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

    /// Whether a held write that lacks another row has no reason to wait any longer.
    fn is_orphan(&self, write: &DueWrite, batching: &mut Batching, now: Time) -> bool {
        let data = self.partition.read();
        let since = batching.waiting_since(write, data.last_version().max(write.version), now);
        let Some(write_delay) = self.backing.longest_write_delay() else {
            return now >= since + WRITE_THROUGH_DEPENDENCY_TIMEOUT;
        };

        let deadline = since + DEPENDENCY_TIMEOUT + write_delay;
        let is_superseded = || data.outbox.keys(self.prefix).filter(|key| **key == *write.key).count() > 1;
        now >= deadline && self.backing.orphans.is_orphan(deadline, is_superseded())
    }

    /// Updates the back-off and the health of the store.
    pub(super) fn record_outcome(&self, state: &mut FlushState) {
        let source = self.source;
        let has_failed = matches!(state.outcome, FlushOutcome::Failed(_) | FlushOutcome::Foreign(_));
        let backoff = next_backoff(state.backoff.take());

        match &state.outcome {
            FlushOutcome::Failed(reason) | FlushOutcome::Foreign(reason) => {
                // A store counts as failing for only a short time after a failure. Date the failure at the next
                // attempt, so that the store counts as failing until then.
                source.record_failure(self.store.now() + backoff, reason);
                self.warn_delayed(reason);

                // The transaction may have been committed, so the next attempt reads the progress from the database.
                state.backoff = Some(backoff);
                state.begun_epoch = None;
            }
            // These say nothing about the database.
            FlushOutcome::Blocked(reason) => {
                state.backoff = Some(backoff);
                return self.warn_delayed(reason);
            }
            FlushOutcome::Held => return,
            FlushOutcome::Done | FlushOutcome::Backlog => source.record_success(),
        }

        source.last_write_failed.store(has_failed, Ordering::Relaxed);
        source.is_foreign.store(matches!(state.outcome, FlushOutcome::Foreign(_)), Ordering::Relaxed);
        add(&self.backing.write_failures, has_failed.into());
    }

    fn warn_delayed(&self, reason: &str) {
        if let Some(suppressed) = self.source.delay_warnings.pass(self.store.now()) {
            let partition = self.partition.id;
            let prefix = String::from_utf8_lossy(self.prefix);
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
        let reason = "a row must wait, and other rows cannot go first during a handoff";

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
        let changed = check_until(Arc::downgrade(self.partition), |_| is_done().then_some(()));
        tokio::select! {
            biased;
            () = request => {}
            _ = changed => {}
        }

        if is_done() { Ok(()) } else { Err(FlushOutcome::Blocked(blocked_reason.to_owned())) }
    }

    /// Runs `work`, but stops if the partition is being released, because it then executes no requests.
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
