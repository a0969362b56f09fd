//! Writes a node's events to the ring's journal, along with the records that its service, router and server add to a
//! `JournalBuffer`.
//!
//! `entry` selects and formats the events. Nothing blocks on the stream: during an outage a bounded queue fills, and
//! further entries are counted as missed. Start at `write_journal`, which connects a `Collector` to a `StreamWriter`.

mod entry;

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{mpsc, watch};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use super::ring::{JOURNAL_FLUSH_TIMEOUT, Ring, WeakRing};
use crate::coord::StoreError;
use crate::coord::nats::journal::JournalStream;
use crate::node::base::log_panic;
use crate::ring::Event;
use crate::rpc::server::{Refusal, RequestObserver};
use crate::service::JournalBuffer;
use crate::types::{Backoff, Clock, NodeName, PartitionId, RandomSource, RequestId, RequestTotals, Time};
use entry::{EntryBuilder, JournalDraft};

/// Backoff range for failed writes.
const MIN_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(10);
/// Interval at which the `JournalBuffer` is emptied.
const COLLECT_INTERVAL: Duration = Duration::from_secs(1);
/// Queue capacity. Records from the `JournalBuffer` are accepted only while it is at most half full, so that a flood of
/// requests cannot displace ring events.
const QUEUE_CAPACITY: usize = 8192;
/// Maximum number of entries in flight.
const MAX_IN_FLIGHT: usize = 64;

/// Spawns the journal writer, which runs until the node ends. `retention` applies to a new stream. `write_error` holds
/// the reason while writes fail. The returned token is cancelled when the writer finishes.
pub(super) fn write_journal(
    ring: &Ring,
    stream: JournalStream,
    retention: Duration,
    buffer: Arc<JournalBuffer>,
    write_error: watch::Sender<Option<String>>,
) -> CancellationToken {
    let parts = &ring.inner.parts;
    ring.inner.router.set_journal_buffer(Arc::clone(&buffer));
    parts.service.note_in(Arc::clone(&buffer));

    let (queue, queued) = mpsc::channel(QUEUE_CAPACITY);
    let events = ring.events();
    let status = ring.status();
    let clock = Arc::clone(&parts.clock);
    let is_coordinator = status.members.iter().any(|member| member.node == status.node && member.coordinator);
    let writer = StreamWriter { stream, retention, write_error, clock: Arc::clone(&clock), rng: parts.chance.clone() };
    let entries = EntryBuilder::new(status.node, is_coordinator);
    let mut collector = Collector { ring: ring.downgrade(), entries, buffer, queue, clock, missed: 0 };

    // The lease may have been acquired before the subscription to events.
    if let Some(id) = ring.node_id() {
        collector.event(&Event::LeaseAcquired { incarnation: id.incarnation });
    }

    let finished = CancellationToken::new();
    let finish_guard = finished.clone().drop_guard();
    let ended = ring.ended();

    parts.process.spawn(log_panic("journal", async move {
        let _finish_guard = finish_guard;
        let node_ended = CancellationToken::new();
        let collecting = async {
            collector.run(events, ended).await;
            node_ended.cancel();

            // Give the writer limited time to write what is still queued.
            tokio::time::sleep(JOURNAL_FLUSH_TIMEOUT).await;
        };

        tokio::select! {
            () = collecting => {}
            () = writer.run(queued, &node_ended) => {}
        }
    }));

    finished
}

/// Turns events and buffered records into entries, and queues them for the [`StreamWriter`].
struct Collector {
    ring: WeakRing,
    entries: EntryBuilder,
    buffer: Arc<JournalBuffer>,
    queue: mpsc::Sender<(Time, JournalDraft)>,
    clock: Arc<dyn Clock>,
    /// Number of entries dropped since the last `journal.missed` entry.
    missed: u64,
}

impl Collector {
    async fn run(mut self, mut events: Receiver<Arc<Event>>, ended: impl Future<Output = ()>) {
        let mut ticks = tokio::time::interval(COLLECT_INTERVAL);
        let mut ended = std::pin::pin!(ended);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            tokio::select! {
                biased;
                event = events.recv() => match event {
                    Ok(event) => self.event(&event),
                    Err(RecvError::Lagged(missed)) => self.missed += missed,
                    Err(RecvError::Closed) => break,
                },
                () = &mut ended => break,
                _ = ticks.tick() => self.collect_buffered(),
            }
        }

        self.collect_buffered();
    }

    fn event(&mut self, event: &Event) {
        let ring = self.ring.upgrade();
        let was_evicted = |node: &NodeName| ring.as_ref().is_some_and(|ring| ring.was_evicted(node));
        let Some(mut draft) = self.entries.entry(event, was_evicted) else { return };

        if let (Event::Config { .. }, Some(machine)) = (event, ring.and_then(|ring| ring.shared_machine())) {
            draft.add_settings(&machine.lock().config());
        }

        self.enqueue(draft);
    }

    fn collect_buffered(&mut self) {
        let (records, missed) = self.buffer.take();
        self.missed += missed;

        if self.queue.capacity() < QUEUE_CAPACITY / 2 {
            self.missed += records.len() as u64;
            return;
        }

        for (kind, fields) in records {
            self.enqueue(self.entries.local_entry(kind, fields));
        }

        if self.missed > 0 {
            let draft = self.entries.missed_entry(std::mem::take(&mut self.missed));
            self.enqueue(draft);
        }
    }

    fn enqueue(&mut self, draft: JournalDraft) {
        // Drop an invalid entry here: the writer would retry it forever, and so block all later ones.
        self.missed += u64::from(!draft.can_be_written() || self.queue.try_send((self.clock.now(), draft)).is_err());
    }
}

/// Appends the queued entries to the journal's stream, retrying until each is acknowledged.
struct StreamWriter {
    stream: JournalStream,
    retention: Duration,
    write_error: watch::Sender<Option<String>>,
    clock: Arc<dyn Clock>,
    rng: RandomSource,
}

/// An entry that the stream has not acknowledged yet.
struct PendingEntry {
    /// Retries reuse this ID, so that the entry is stored once.
    dedup_id: String,
    queued_at: Time,
    draft: JournalDraft,
}

impl StreamWriter {
    /// Runs until the queue is closed and empty, or until an attempt that began after `node_ended` fails.
    async fn run(self, mut queued: mpsc::Receiver<(Time, JournalDraft)>, node_ended: &CancellationToken) {
        let mut batch = Vec::new();
        while queued.recv_many(&mut batch, MAX_IN_FLIGHT).await > 0 {
            let identified = batch.drain(..).map(|(queued_at, draft)| PendingEntry {
                dedup_id: RequestId::generate(&self.rng).to_string(),
                queued_at,
                draft,
            });

            let mut pending = identified.collect();
            let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
            loop {
                let is_last_attempt = node_ended.is_cancelled();
                let failure = self.write(&mut pending).await.err().map(|error| error.0);
                self.write_error.send_replace(failure.clone());

                let Some(reason) = failure else { break };

                if is_last_attempt {
                    let entries = pending.len() + queued.len();
                    return tracing::warn!(%reason, entries, "cannot write the journal's last entries");
                }

                // Warn only about the batch's first failure.
                if backoff.delay() == MIN_BACKOFF {
                    tracing::warn!(
                        %reason,
                        "cannot write the journal at the moment; the ring keeps running without it"
                    );
                }

                // The backoff may be longer than the time that an ended node has left.
                let _ = tokio::time::timeout(backoff.next_delay(), node_ended.cancelled()).await;
            }
        }
    }

    /// Appends the entries, creating the stream on failure in case it was deleted or never existed.
    async fn write(&self, pending: &mut Vec<PendingEntry>) -> Result<(), StoreError> {
        if self.append(pending).await.is_err() {
            self.stream.ensure(self.retention).await?;
        }

        self.append(pending).await
    }

    /// Appends the entries, and leaves the unacknowledged ones in `pending`.
    async fn append(&self, pending: &mut Vec<PendingEntry>) -> Result<(), StoreError> {
        let now = self.clock.now();
        let results = join_all(pending.iter().map(|PendingEntry { dedup_id, queued_at, draft }| {
            self.stream.append(draft.kind, dedup_id, draft.json(now.since(*queued_at)))
        }))
        .await;

        let mut outcomes = results.iter();
        pending.retain(|_| outcomes.next().is_some_and(Result::is_err));
        results.into_iter().collect()
    }
}

/// Records rejected requests in the journal, and forwards every call to the inner observer.
pub(super) struct JournalObserver {
    pub(super) inner: Arc<dyn RequestObserver>,
    pub(super) buffer: Arc<JournalBuffer>,
}

impl RequestObserver for JournalObserver {
    fn answered(&self, operation: &str, code: &str, elapsed: Duration) {
        self.inner.answered(operation, code, elapsed);
    }

    fn answered_many(&self, operation: &str, code: &str, elapsed: Duration, count: u64) {
        self.inner.answered_many(operation, code, elapsed, count);
    }

    fn request_totals(&self) -> RequestTotals {
        self.inner.request_totals()
    }

    fn confirmed(&self) {
        self.inner.confirmed();
    }

    fn held_back(&self, partition: PartitionId, held: usize) {
        self.inner.held_back(partition, held);
    }

    fn refused(&self, operation: &str, partition: PartitionId, refusal: &Refusal) {
        self.buffer.record_rejection(operation, partition, refusal.code(), &refusal.message());
        self.inner.refused(operation, partition, refusal);
    }
}
