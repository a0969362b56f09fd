//! Publishes the committed messages of the partitions that this node owns, and deletes them once a stream has them.
//!
//! A message is sent only after the previous one of its key was stored. If that fails, the key is *blocked*. Blocked
//! keys are retried beside the others, because an attempt can take seconds to fail. A message can be sent again, also
//! by the next owner, always with the same `Nats-Msg-Id`. A planned release first waits in `finish_publishing`, so that
//! it repeats nothing, however late the next owner starts.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{self, Excluded, Unbounded};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::service::Grant;
use crate::state::data::due::AttemptQueue;
use crate::state::data::rows::{MESSAGE_ID_HEADER, MessageId, OutgoingMessage, PendingMessage, Row};
use crate::state::partition::durability::{CommitRule, commit_wait, wait_until_durable};
use crate::state::partition::held::HeldPartition;
use crate::state::sends::budget::InFlightBudget;
use crate::state::turns::executor::TurnExecutor;
use crate::state::turns::store::{StateSlot, StateStore};
use crate::state::turns::subjects::message_id;
use crate::types::Backoff;
use crate::types::guard::{self, Guard};

const BATCH_MESSAGES_MAX: usize = 256;
const IN_FLIGHT_MIN_BYTES: usize = 4096;
const IN_FLIGHT_MAX_BYTES: usize = 1024 * 1024;
/// How long a planned release waits for an acknowledgement.
pub(in crate::state) const RELEASE_ACK_TIMEOUT: Duration = Duration::from_secs(3);
/// How soon messages are looked at again while their partition cannot serve.
const RECHECK_DELAY: Duration = Duration::from_millis(50);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);

/// JetStream, as the publisher uses it.
#[async_trait]
pub(in crate::state) trait MessageSink: Send + Sync + 'static {
    /// Returns once a stream has stored the message, or fails within a few seconds.
    async fn store(&self, message: OutgoingMessage) -> Result<(), String>;

    /// Reports unfit and weak streams, for as long as there is anything to check.
    async fn monitor(&self, _executor: &TurnExecutor) {}
}

type Batch = Vec<(MessageId, PendingMessage)>;

/// How far an owner has got with a partition's messages.
struct OutboxProgress {
    /// All earlier messages are being published, or belong to blocked keys.
    next: Bound<MessageId>,
    blocked: BTreeSet<Arc<str>>,
}

/// A partition's messages, during one grant.
struct Outbox<'a> {
    slot: &'a StateSlot,
    grant: Grant,
    releasing: CancellationToken,
    progress: Mutex<OutboxProgress>,
    has_blocked_keys: Notify,
}

impl<'a> Outbox<'a> {
    fn new(slot: &'a StateSlot, grant: Grant) -> Self {
        let releasing = slot.lock().releasing.clone();
        let progress = OutboxProgress { next: Unbounded, blocked: BTreeSet::new() };

        Self { slot, grant, releasing, progress: Mutex::new(progress), has_blocked_keys: Notify::new() }
    }

    fn progress(&self) -> MutexGuard<'_, OutboxProgress> {
        self.progress.lock()
    }

    /// The next messages of the keys that are not blocked.
    fn take_batch(&self, held: &HeldPartition) -> Batch {
        let mut progress = self.progress();
        let mut batch = Vec::new();

        for (id, message) in held.data.outbox().range((progress.next, Unbounded)) {
            progress.next = Excluded(*id);

            if !progress.blocked.contains(&message.key) {
                batch.push((*id, message.clone()));
            }

            if batch.len() == BATCH_MESSAGES_MAX {
                break;
            }
        }

        batch
    }

    /// Lets `take_batch` return the messages that it has skipped for these keys. Returns whether any key is still
    /// blocked.
    fn unblock(&self, keys: &BTreeSet<Arc<str>>) -> bool {
        let mut progress = self.progress();

        if !keys.is_empty() {
            progress.blocked.retain(|key| !keys.contains(key));
            progress.next = Unbounded;
            self.slot.has_messages.notify_one();
        }

        !progress.blocked.is_empty()
    }
}

/// The first message of each key, in the order of their turns.
fn first_messages(held: &HeldPartition, mut keys: BTreeSet<Arc<str>>) -> Batch {
    let first = held.data.outbox().iter().filter(|(_, message)| keys.remove(&message.key));
    first.map(|(id, message)| (*id, message.clone())).collect()
}

/// The outcome of publishing some messages of one key.
struct KeyOutcome {
    key: Arc<str>,
    stored: Vec<MessageId>,
    failure: Option<FailedPublish>,
}

struct FailedPublish {
    id: MessageId,
    reason: String,
    was_sent: bool,
}

pub(in crate::state) struct Publisher<'a> {
    executor: &'a TurnExecutor,
    sink: &'a dyn MessageSink,
    budget: InFlightBudget,
}

impl<'a> Publisher<'a> {
    pub(in crate::state) fn new(executor: &'a TurnExecutor, sink: &'a dyn MessageSink) -> Self {
        Self { executor, sink, budget: InFlightBudget::new(IN_FLIGHT_MIN_BYTES, IN_FLIGHT_MAX_BYTES) }
    }

    /// Never returns.
    pub(in crate::state) async fn run(&self) {
        join_all(self.executor.store.slots().map(|(_, slot)| self.run_partition(slot))).await;
    }

    async fn run_partition(&self, slot: &StateSlot) {
        loop {
            let outbox = Outbox::new(slot, slot.next_grant(&slot.has_messages).await);

            tokio::select! {
                biased;
                () = self.publish_new(&outbox) => {}
                () = self.retry_blocked(&outbox) => {}
            }
        }
    }

    /// Calls `read` once the partition may publish, or has nothing to publish. `None` if the grant has ended.
    async fn read_when_active<T>(&self, grant: &Grant, read: impl FnOnce(&HeldPartition) -> T) -> Option<T> {
        loop {
            {
                let held = self.executor.store.owned(grant).ok()?;
                if held.active_grant().is_some() || held.data.outbox().is_empty() {
                    return Some(read(&held));
                }
            }

            tokio::time::sleep(RECHECK_DELAY).await;
        }
    }

    /// Returns when the grant has ended.
    async fn publish_new(&self, outbox: &Outbox<'_>) {
        while let Some(batch) = self.read_when_active(&outbox.grant, |held| outbox.take_batch(held)).await {
            if batch.is_empty() {
                outbox.slot.has_messages.notified().await;
                continue;
            }

            let failed = self.publish_batch(outbox, batch, AttemptQueue::FirstAttempts).await;
            if !failed.is_empty() {
                outbox.progress().blocked.extend(failed);
                outbox.has_blocked_keys.notify_one();
            }
        }
    }

    /// Sends the first message of each blocked key until that is stored. Returns when the grant has ended.
    async fn retry_blocked(&self, outbox: &Outbox<'_>) {
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);

        loop {
            while outbox.progress().blocked.is_empty() {
                backoff.reset();
                outbox.has_blocked_keys.notified().await;
            }

            let delay = backoff.next_delay();
            outbox.slot.lock().retry_publishes_at(self.executor.store.clock.now() + delay);
            tokio::time::sleep(delay).await;

            let mut recovered = outbox.progress().blocked.clone();
            let messages = self.read_when_active(&outbox.grant, |held| first_messages(held, recovered.clone())).await;
            let Some(messages) = messages else { return };

            for batch in messages.chunks(BATCH_MESSAGES_MAX) {
                for key in self.publish_batch(outbox, batch.to_vec(), AttemptQueue::Retries).await {
                    recovered.remove(&key);
                }
            }

            let is_stalled = outbox.unblock(&recovered);
            if !is_stalled && let Ok(mut held) = self.executor.store.owned(&outbox.grant) {
                held.failed_messages.clear();
            }
        }
    }

    /// Returns the keys that have failed.
    async fn publish_batch(&self, outbox: &Outbox<'_>, batch: Batch, queue: AttemptQueue) -> Vec<Arc<str>> {
        let grant = &outbox.grant;
        let Some((last, _)) = batch.last() else { return Vec::new() };

        // A published message cannot be taken back, so its turn must survive even a power failure.
        let is_guarded = guard::holds(Guard::PublishAfterCommit);
        let committed = if is_guarded { wait_until_durable(grant, last.version).await } else { Ok(()) };
        let _publishing = outbox.slot.publishing.read().await;

        let mut by_key: BTreeMap<Arc<str>, Vec<(MessageId, OutgoingMessage)>> = BTreeMap::new();
        for (id, message) in batch {
            by_key.entry(message.key).or_default().push((id, message.content));
        }

        let publish = |(key, messages)| self.publish_key(outbox, key, messages, &committed, queue);
        let outcomes = join_all(by_key.into_iter().map(publish)).await;

        self.record(grant, outcomes)
    }

    /// Publishes the messages in order, up to the first failure, or until the partition is being released.
    async fn publish_key(
        &self,
        outbox: &Outbox<'_>,
        key: Arc<str>,
        messages: Vec<(MessageId, OutgoingMessage)>,
        committed: &Result<(), String>,
        queue: AttemptQueue,
    ) -> KeyOutcome {
        let grant = &outbox.grant;
        let mut outcome = KeyOutcome { key, stored: Vec::new(), failure: None };

        for (id, mut message) in messages {
            if let Err(reason) = committed.clone() {
                return KeyOutcome { failure: Some(FailedPublish { id, reason, was_sent: false }), ..outcome };
            }

            if message.own_id().is_none() {
                message.headers.push((MESSAGE_ID_HEADER.to_owned(), message_id(grant, id)));
            }

            let _permit = outbox.releasing.run_until_cancelled(self.budget.acquire(queue, message.body.len())).await;

            if outbox.releasing.is_cancelled() {
                break;
            }

            if !grant.is_current() {
                let reason = "this node's lease has lapsed".to_owned();
                return KeyOutcome { failure: Some(FailedPublish { id, reason, was_sent: false }), ..outcome };
            }

            // An operator may have discarded it.
            if !outbox.slot.lock().data.outbox().contains_key(&id) {
                continue;
            }

            if let Err(reason) = self.store_message(outbox, message).await {
                return KeyOutcome { failure: Some(FailedPublish { id, reason, was_sent: true }), ..outcome };
            }

            outcome.stored.push(id);
        }

        outcome
    }

    /// During a release, gives up early enough for the other messages of the batch to be deleted.
    async fn store_message(&self, outbox: &Outbox<'_>, message: OutgoingMessage) -> Result<(), String> {
        let release_timeout = async {
            outbox.releasing.cancelled().await;
            tokio::time::sleep(RELEASE_ACK_TIMEOUT).await;
        };

        tokio::select! {
            biased;
            stored = self.sink.store(message) => stored,
            () = release_timeout => Err("no acknowledgement arrived before the partition was released".to_owned()),
        }
    }

    /// Deletes the stored messages, and returns the keys that have failed.
    fn record(&self, grant: &Grant, outcomes: Vec<KeyOutcome>) -> Vec<Arc<str>> {
        let TurnExecutor { store, counters, .. } = self.executor;
        let stored = outcomes.iter().flat_map(|outcome| &outcome.stored);
        let deletions = Vec::from_iter(stored.map(|id| Row::Message { id: *id, message: None }));
        counters.messages_published.fetch_add(deletions.len() as u64, Ordering::Relaxed);

        // If ownership has ended, the next owner sends the messages again.
        if !deletions.is_empty() {
            let _ = store.commit_rows(grant, deletions);
        }

        let (failed_keys, failures): (Vec<_>, Vec<_>) =
            outcomes.into_iter().filter_map(|outcome| Some((outcome.key, outcome.failure?))).unzip();
        counters.publish_failures.fetch_add(failures.len() as u64, Ordering::Relaxed);

        if !failures.is_empty()
            && let Ok(mut held) = store.owned(grant)
        {
            record_failures(&mut held, failures);
        }

        failed_keys
    }
}

fn record_failures(held: &mut HeldPartition, failures: Vec<FailedPublish>) {
    let HeldPartition { data, failed_messages, publish_retry_at, .. } = held;
    failed_messages.retain(|id, _| data.outbox().contains_key(id));

    for FailedPublish { id, reason, was_sent } in failures {
        let attempts = failed_messages.entry(id).or_default();

        attempts.record_failure(Some(&reason), *publish_retry_at);
        attempts.runs = attempts.runs.saturating_add(was_sent.into());
    }
}

/// Stops publishing the partition's messages. Returns once those in flight have an outcome, and the deletions of all
/// stored messages have committed. The caller limits the wait.
pub(in crate::state) async fn finish_publishing(store: &StateStore, grant: &Grant) {
    let slot = store.slot(grant.partition);
    slot.lock().releasing.cancel();

    drop(slot.publishing.write().await);

    let version = slot.lock().data.version();
    if let Some(committed) = commit_wait(grant, CommitRule::Replicated, version, false) {
        // The handoff itself deals with replicas that fail.
        let _ = committed.await;
    }
}
