//! Writes a node's events and its service's notes to the ring's journal.
//!
//! `entry` selects and formats the events. Nothing blocks on the stream: during an outage a bounded queue fills, and
//! further entries are counted as missed.

mod entry;

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use super::ring::{JOURNAL_FLUSH_TIMEOUT, Ring, WeakRing};
use crate::coord::StoreError;
use crate::coord::nats::journal::JournalStream;
use crate::node::base::log_panic;
use crate::ring::Event;
use crate::rpc::server::{Refusal, RequestObserver};
use crate::service::JournalBuffer;
use crate::types::{Clock, NodeName, PartitionId, RandomSource, RequestId, Time};
use entry::{EntryBuilder, JournalDraft};

/// Backoff range for failed writes.
const MIN_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(10);
const COLLECT_EVERY: Duration = Duration::from_secs(1);
/// Queue capacity. Notes are accepted only while it is at most half full, so that a flood of requests cannot displace
/// ring events.
const QUEUED_MAX: usize = 8192;
/// Maximum number of entries in flight.
const MAX_IN_FLIGHT: usize = 64;

/// Spawns the journal writer, which runs until the node ends. `retention` applies to a new stream. The returned token
/// is cancelled when the writer finishes.
pub(super) fn write_journal(
    ring: &Ring,
    stream: JournalStream,
    retention: Duration,
    notes: Arc<JournalBuffer>,
) -> CancellationToken {
    let parts = &ring.inner.parts;
    ring.inner.router.set_notes(Arc::clone(&notes));
    parts.service.note_in(Arc::clone(&notes));
    let (queue, queued) = mpsc::channel(QUEUED_MAX);
    let (events, status, clock) = (ring.events(), ring.status(), Arc::clone(&parts.clock));
    let is_coordinator = status.members.iter().any(|member| member.node == status.node && member.coordinator);
    let writer = StreamWriter { stream, retention, clock: Arc::clone(&clock), rng: parts.chance.clone() };
    let entries = EntryBuilder::new(status.node, is_coordinator);
    let mut collector = Collector { ring: ring.downgrade(), entries, notes, queue, clock, missed: 0 };
    // The lease may have been acquired before the subscription to events.
    if let Some(id) = ring.node_id() {
        collector.event(&Event::LeaseAcquired { incarnation: id.incarnation });
    }
    let written = CancellationToken::new();
    let (done, ended) = (written.clone().drop_guard(), ring.ended());
    parts.process.spawn(log_panic("journal", async move {
        let _done = done;
        let collecting = async {
            collector.run(events, ended).await;
            tokio::time::sleep(JOURNAL_FLUSH_TIMEOUT).await;
        };
        tokio::select! {
            () = collecting => {}
            () = writer.run(queued) => {}
        }
    }));
    written
}

struct Collector {
    ring: WeakRing,
    entries: EntryBuilder,
    notes: Arc<JournalBuffer>,
    queue: mpsc::Sender<(Time, JournalDraft)>,
    clock: Arc<dyn Clock>,
    missed: u64,
}

impl Collector {
    async fn run(mut self, mut events: Receiver<Arc<Event>>, ended: impl Future<Output = ()>) {
        let (mut ticks, mut ended) = (tokio::time::interval(COLLECT_EVERY), std::pin::pin!(ended));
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
                _ = ticks.tick() => self.collect_notes(),
            }
        }
        self.collect_notes();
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

    fn collect_notes(&mut self) {
        let (notes, missed) = self.notes.take();
        self.missed += missed;
        if self.queue.capacity() < QUEUED_MAX / 2 {
            self.missed += notes.len() as u64;
            return;
        }
        for (kind, fields) in notes {
            self.enqueue(self.entries.local_entry(kind, fields));
        }
        if self.missed > 0 {
            let missed = self.entries.missed(std::mem::take(&mut self.missed));
            self.enqueue(missed);
        }
    }

    fn enqueue(&mut self, draft: JournalDraft) {
        // An entry that the stream always rejects would block all later ones.
        self.missed += u64::from(!draft.can_be_written() || self.queue.try_send((self.clock.now(), draft)).is_err());
    }
}

struct StreamWriter {
    stream: JournalStream,
    retention: Duration,
    clock: Arc<dyn Clock>,
    rng: RandomSource,
}

/// A deduplication ID, the time of the event, and the entry. Retries reuse the ID, so the entry is stored once.
type PendingEntry = (String, Time, JournalDraft);

impl StreamWriter {
    async fn run(self, mut queued: mpsc::Receiver<(Time, JournalDraft)>) {
        let mut batch = Vec::new();
        while queued.recv_many(&mut batch, MAX_IN_FLIGHT).await > 0 {
            let identified = batch.drain(..).map(|(at, draft)| (RequestId::generate(&self.rng).to_string(), at, draft));
            let (mut pending, mut pause) = (identified.collect(), MIN_BACKOFF);
            while let Err(reason) = self.write(&mut pending).await {
                if pause == MIN_BACKOFF {
                    tracing::warn!(
                        %reason,
                        "cannot write the journal at the moment; the ring keeps running without it"
                    );
                }
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(MAX_BACKOFF);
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
        let results = join_all(
            pending.iter().map(|(id, at, draft)| self.stream.append(draft.kind, id, draft.json(now.since(*at)))),
        )
        .await;
        let mut each = results.iter();
        pending.retain(|_| each.next().is_some_and(Result::is_err));
        results.into_iter().collect()
    }
}

/// Records rejections as journal notes, and forwards every call to the inner observer.
pub(super) struct JournalObserver(pub(super) Arc<dyn RequestObserver>, pub(super) Arc<JournalBuffer>);

impl RequestObserver for JournalObserver {
    fn answered(&self, operation: &str, code: &str, elapsed: Duration) {
        self.0.answered(operation, code, elapsed);
    }

    fn confirmed(&self) {
        self.0.confirmed();
    }

    fn held_back(&self, partition: PartitionId, held: usize) {
        self.0.held_back(partition, held);
    }

    fn refused(&self, operation: &str, partition: PartitionId, refusal: &Refusal) {
        self.1.record_rejection(operation, partition, refusal.code(), &refusal.message());
        self.0.refused(operation, partition, refusal);
    }
}
