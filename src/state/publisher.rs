//! Publishes the committed messages of the partitions that this node owns, and deletes them once a stream has them.
//!
//! A message is sent only after the previous one of its key was stored. If that fails, the key is *blocked* until the
//! next retry, and other keys continue. A message can be sent again, also by the next owner, always with the same
//! `Nats-Msg-Id`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{self, Excluded, Unbounded};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::join_all;
use tokio::sync::Semaphore;

use super::data::rows::{MessageId, OutgoingMessage, PendingMessage};
use super::durability::{CommitRule, commit_wait};
use super::executor::TurnExecutor;
use super::store::PartitionSlot;
use crate::connect::StreamClient;
use crate::service::Grant;
use crate::types::guard::{self, Guard};
use crate::types::{Epoch, Time};

const MESSAGE_ID_HEADER: &str = "Nats-Msg-Id";
const BATCH_MESSAGES_MAX: usize = 256;
/// Limits the unacknowledged bytes of a node, so that a backlog does not delay its other traffic on a slow link.
const IN_FLIGHT_MAX_BYTES: usize = 1024 * 1024;
/// What a message counts against that limit at least.
const IN_FLIGHT_MIN_BYTES: usize = 4096;
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How soon messages are looked at again while their partition cannot serve.
const RECHECK_DELAY: Duration = Duration::from_millis(50);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);

/// JetStream, as the publisher uses it.
#[async_trait]
pub(super) trait MessageSink: Send + Sync + 'static {
    /// Returns once a stream has stored the message, or fails within a few seconds.
    async fn store(&self, message: OutgoingMessage) -> Result<(), String>;
}

#[async_trait]
impl MessageSink for StreamClient {
    async fn store(&self, message: OutgoingMessage) -> Result<(), String> {
        let stored = Self::store(self, &message.subject, &message.headers, message.body).await;
        stored.map_err(|error| error.to_string())
    }
}

/// One pass of an owner over a partition's messages.
struct Pass {
    epoch: Epoch,
    next: Bound<MessageId>,
    blocked: BTreeSet<Arc<str>>,
    /// `None` unless something has failed.
    retry: Option<Retry>,
    /// The delay after a failure in this pass.
    retry_delay: Duration,
}

/// When the next pass starts.
#[derive(Clone, Copy)]
struct Retry {
    at: Time,
    /// The last message at the time of the failure. This pass gets that far, so that failing keys do not starve those
    /// behind them. It need not get further, so that new messages do not prevent the retry.
    after: MessageId,
}

impl Pass {
    fn new(epoch: Epoch, retry_delay: Duration) -> Self {
        Self { epoch, next: Unbounded, blocked: BTreeSet::new(), retry: None, retry_delay }
    }
}

/// What a partition's publisher does next.
enum NextStep {
    Publish(Grant, Vec<(MessageId, PendingMessage)>),
    /// Wait for new messages, or at most this long.
    Wait(Option<Duration>),
}

/// The outcome of publishing some messages of one key.
struct KeyOutcome {
    key: Arc<str>,
    stored: Vec<MessageId>,
    failure: Option<String>,
}

pub(super) struct Publisher<'a> {
    executor: &'a TurnExecutor,
    sink: &'a dyn MessageSink,
    in_flight_bytes: Semaphore,
}

impl<'a> Publisher<'a> {
    pub(super) fn new(executor: &'a TurnExecutor, sink: &'a dyn MessageSink) -> Self {
        Self { executor, sink, in_flight_bytes: Semaphore::new(IN_FLIGHT_MAX_BYTES) }
    }

    /// Never returns.
    pub(super) async fn run(&self) {
        join_all(self.executor.store.slots().map(|(_, slot)| self.run_partition(slot))).await;
    }

    async fn run_partition(&self, slot: &PartitionSlot) {
        let mut pass = Pass::new(Epoch::ZERO, RETRY_DELAY_MIN);

        loop {
            match self.next_step(slot, &mut pass) {
                NextStep::Publish(grant, batch) => self.publish_batch(&grant, batch, &mut pass).await,
                NextStep::Wait(None) => slot.has_messages.notified().await,
                NextStep::Wait(Some(limit)) => drop(tokio::time::timeout(limit, slot.has_messages.notified()).await),
            }
        }
    }

    /// Advances the pass to its next messages.
    fn next_step(&self, slot: &PartitionSlot, pass: &mut Pass) -> NextStep {
        let now = self.executor.store.clock.now();
        let mut held = slot.lock();

        let Some(grant) = held.active_grant().cloned() else {
            let is_waiting_for_grant = held.grant.is_some() && !held.data.outbox().is_empty();
            return NextStep::Wait(is_waiting_for_grant.then_some(RECHECK_DELAY));
        };

        if pass.epoch != grant.epoch() {
            *pass = Pass::new(grant.epoch(), RETRY_DELAY_MIN);
        }

        let next_message = held.data.outbox().range((pass.next, Unbounded)).next();
        if pass.retry.is_some_and(|retry| retry.at <= now && next_message.is_none_or(|(id, _)| *id > retry.after)) {
            *pass = Pass::new(pass.epoch, (pass.retry_delay * 2).min(RETRY_DELAY_MAX));
        }

        let mut batch = Vec::new();
        for (id, message) in held.data.outbox().range((pass.next, Unbounded)) {
            pass.next = Excluded(*id);

            if !pass.blocked.contains(&message.key) {
                batch.push((*id, message.clone()));
            }

            if batch.len() == BATCH_MESSAGES_MAX {
                break;
            }
        }

        if !batch.is_empty() {
            return NextStep::Publish(grant, batch);
        }

        if pass.retry.is_none() {
            pass.retry_delay = RETRY_DELAY_MIN;
            held.publish_failure = None;
        }

        NextStep::Wait(pass.retry.map(|retry| retry.at.since(now)))
    }

    async fn publish_batch(&self, grant: &Grant, batch: Vec<(MessageId, PendingMessage)>, pass: &mut Pass) {
        let Some((last, _)) = batch.last() else { return };
        let committed = wait_until_committed(grant, *last).await;

        let mut by_key: BTreeMap<Arc<str>, Vec<(MessageId, OutgoingMessage)>> = BTreeMap::new();
        for (id, message) in batch {
            by_key.entry(message.key).or_default().push((id, message.content));
        }

        let outcomes = match committed {
            Ok(()) => join_all(by_key.into_iter().map(|(key, messages)| self.publish_key(grant, key, messages))).await,
            Err(reason) => {
                let not_sent = |key| KeyOutcome { key, stored: Vec::new(), failure: Some(reason.clone()) };
                by_key.into_keys().map(not_sent).collect()
            }
        };

        self.record(grant, outcomes, pass);
    }

    /// Publishes the messages in order, up to the first failure.
    async fn publish_key(
        &self,
        grant: &Grant,
        key: Arc<str>,
        messages: Vec<(MessageId, OutgoingMessage)>,
    ) -> KeyOutcome {
        let mut outcome = KeyOutcome { key, stored: Vec::new(), failure: None };

        for (id, mut message) in messages {
            // Epochs are never reused within a ring, even after metadata loss.
            let message_id = format!("{}.{}.{id}", grant.token.ring.simple(), grant.partition);
            message.headers.push((MESSAGE_ID_HEADER.to_owned(), message_id));

            let weight = message.body.len().clamp(IN_FLIGHT_MIN_BYTES, IN_FLIGHT_MAX_BYTES);
            let _permit = self.in_flight_bytes.acquire_many(weight as u32).await;

            if !grant.is_current() {
                outcome.failure = Some("this node's lease has lapsed".to_owned());
                break;
            }

            if let Err(reason) = self.sink.store(message).await {
                outcome.failure = Some(reason);
                break;
            }

            outcome.stored.push(id);
        }

        outcome
    }

    /// Deletes the stored messages, and blocks the keys that have failed.
    fn record(&self, grant: &Grant, outcomes: Vec<KeyOutcome>, pass: &mut Pass) {
        let TurnExecutor { store, counters, .. } = self.executor;
        let mut stored = Vec::new();
        let mut last_failure = None;

        for outcome in outcomes {
            stored.extend(outcome.stored);

            if let Some(reason) = outcome.failure {
                last_failure = Some(format!("a message of key '{:.64}' is not published: {reason:.300}", outcome.key));
                counters.publish_failures.fetch_add(1, Ordering::Relaxed);
                pass.blocked.insert(outcome.key);
            }
        }

        counters.messages_published.fetch_add(stored.len() as u64, Ordering::Relaxed);

        // If ownership has ended, the next owner sends the messages again.
        if !stored.is_empty() && store.remove_messages(grant, &stored).is_err() {
            return;
        }

        if let Some(failure) = last_failure
            && let Ok(mut held) = store.owned(grant)
        {
            let after = held.data.outbox().last_key_value().map(|(id, _)| *id).unwrap_or_default();

            pass.retry.get_or_insert(Retry { at: store.clock.now() + pass.retry_delay, after });
            held.publish_failure = Some(failure);
        }
    }
}

/// A published message cannot be taken back, so its turn must survive even a power failure.
async fn wait_until_committed(grant: &Grant, id: MessageId) -> Result<(), String> {
    if !guard::holds(Guard::PublishAfterCommit) {
        return Ok(());
    }

    let Some(committed) = commit_wait(grant, CommitRule::Synced, id.version, false) else { return Ok(()) };

    match tokio::time::timeout(COMMIT_TIMEOUT, committed).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(crate::rpc::error_cause(&error.message).to_owned()),
        Err(_) => Err(grant
            .log()
            .and_then(|log| log.durability_problem())
            .unwrap_or_else(|| format!("its turn was not replicated and synced to disk within {COMMIT_TIMEOUT:?}"))),
    }
}
