//! A partition as it was at one version, from which an export reads its pages.
//!
//! An export cannot read the live data page by page. A key that is deleted in between would leave no trace of the
//! stream messages that it had applied.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::imported::LanePosition;
use super::job::{JobOutcome, JobSpec};
use super::job_table::StoredJob;
use super::partition::{KeyEntry, PartitionState, message_bytes};
use super::rows::{MessageId, OutgoingMessage, PendingMessage};
use super::sends::KeySend;
use crate::consumer::StreamPosition;
use crate::service::Grant;
use crate::state::api::turn::TimerUpdate;
use crate::types::{RequestId, Time, Version};

/// A key's state and timers, or one of its unpublished messages, waiting sends or jobs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum KeyItem {
    Entry {
        /// As JSON.
        state: Option<Arc<str>>,
        /// The time until the timer fires.
        timer: Option<Duration>,
        /// The ID of its turn. It travels after the message.
        #[serde(skip)]
        timer_id: Option<RequestId>,
    },
    Message {
        /// Its `Nats-Msg-Id`, which is not among the headers.
        id: Option<String>,
        content: OutgoingMessage,
    },
    /// An entry that has a named timer.
    TimedEntry {
        state: Option<Arc<str>>,
        /// All of the key's timers, in the order in which they fire.
        timers: Vec<TimerUpdate>,
    },
    Send(SendItem),
    Job(JobItem),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JobItem {
    pub(crate) name: Arc<str>,
    pub(crate) id: Option<RequestId>,
    pub(crate) spec: JobSpec,
    pub(crate) failures: u32,
    /// `None` unless the job has finished.
    pub(crate) outcome: Option<JobOutcome>,
}

impl JobItem {
    fn of(stored: &StoredJob) -> Self {
        Self {
            name: Arc::clone(&stored.job.name),
            id: Some(stored.job.id),
            spec: stored.job.spec.clone(),
            failures: stored.failures,
            outcome: stored.outcome().cloned(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SendItem {
    /// Whether it waits at its sender. Otherwise it waits at its target.
    pub(crate) is_outgoing: bool,
    /// The key at its other end.
    pub(crate) peer: Arc<str>,
    pub(crate) operation: String,
    pub(crate) body: Bytes,
    /// The ID of its turn.
    pub(crate) id: Option<RequestId>,
    /// Its place in its queue.
    pub(crate) position: MessageId,
}

impl SendItem {
    fn of(send: &KeySend, is_outgoing: bool, position: MessageId) -> Self {
        let peer = Arc::clone(if is_outgoing { &send.to } else { &send.from });
        let operation = send.operation.clone();

        Self { is_outgoing, peer, operation, body: send.body.clone(), id: Some(send.id), position }
    }
}

impl KeyItem {
    pub(in crate::state) fn timer_id(&self) -> Option<RequestId> {
        match self {
            Self::Entry { timer_id, .. } => *timer_id,
            Self::Message { .. } | Self::TimedEntry { .. } | Self::Send(_) | Self::Job(_) => None,
        }
    }

    /// Lets an import generate the IDs of the item's turns.
    #[cfg(feature = "cli")]
    pub(crate) fn remove_turn_ids(&mut self) {
        match self {
            Self::Entry { timer_id: id, .. } | Self::Send(SendItem { id, .. }) | Self::Job(JobItem { id, .. }) => {
                *id = None
            }
            Self::TimedEntry { timers, .. } => timers.iter_mut().for_each(|timer| timer.id = None),
            Self::Message { .. } => {}
        }
    }

    fn of_entry(entry: &KeyEntry, grant: &Grant, now: Time) -> Self {
        let timers = entry.timers.all().iter().map(|timer| TimerUpdate {
            name: timer.name.clone(),
            delay: Some(timer.due_at.since(now)),
            id: Some(timer.identity.turn_id(grant, timer.name.as_deref())),
        });

        Self::entry(entry.state.clone(), timers.collect())
    }

    /// Uses the shorter form, unless a timer has a name.
    pub(crate) fn entry(state: Option<Arc<str>>, mut timers: Vec<TimerUpdate>) -> Self {
        if timers.iter().any(|timer| timer.name.is_some()) {
            return Self::TimedEntry { state, timers };
        }

        let TimerUpdate { delay, id, .. } = timers.pop().unwrap_or_default();
        Self::Entry { state, timer: delay, timer_id: id }
    }

    #[cfg(feature = "cli")]
    pub(in crate::state) fn set_timer_id(&mut self, id: Option<RequestId>) {
        if let Self::Entry { timer_id, .. } = self {
            *timer_id = id;
        }
    }
}

/// The states and message bodies are shared with the live data.
#[derive(Debug)]
pub(in crate::state) struct FrozenPartition {
    pub(in crate::state) version: Version,
    pub(in crate::state) position: StreamPosition,
    pub(in crate::state) lanes: Vec<LanePosition>,
    /// The memory that the copy takes once all of the live data has changed.
    pub(in crate::state) bytes: u64,
    keys: Vec<(Arc<str>, KeyEntry)>,
    queued: Vec<QueuedItem>,
}

#[derive(Debug)]
enum QueuedItem {
    Message(MessageId, PendingMessage),
    Received(MessageId, Arc<KeySend>),
    Outgoing(MessageId, Arc<KeySend>),
    /// With its key and size.
    Job(Arc<str>, Box<JobItem>, u64),
}

/// Bounds the time that a page takes if few keys have the prefix.
const PAGE_MAX_ITEMS: usize = 16 * 1024;

impl FrozenPartition {
    pub(in crate::state) fn of(data: &PartitionState) -> Self {
        let messages = data.outbox().iter().map(|(id, message)| QueuedItem::Message(*id, message.clone()));
        let inbox = data.sends.inbox().iter();
        let received = inbox.map(|((_, position), entry)| QueuedItem::Received(*position, Arc::clone(&entry.send)));
        let queue = data.sends.outgoing().iter();
        let outgoing = queue.map(|((_, position), send)| QueuedItem::Outgoing(*position, Arc::clone(send)));
        let table = data.jobs.all().iter();
        let jobs = table.map(|((key, _), job)| QueuedItem::Job(Arc::clone(key), JobItem::of(job).into(), job.bytes()));

        Self {
            version: data.version(),
            position: data.applied.position.clone(),
            lanes: data.applied.lanes(),
            bytes: data.usage().key_bytes + data.usage().message_bytes + data.sends.bytes() + data.jobs.bytes(),
            keys: data.keys().iter().map(|(key, entry)| (Arc::clone(key), entry.clone())).collect(),
            queued: messages.chain(received).chain(outgoing).chain(jobs).collect(),
        }
    }

    /// The items with this prefix from the index `start` on: up to `max_bytes` of them, or a single larger one. Also
    /// returns the start of the next page. `export_message` gives a message its ID.
    pub(in crate::state) fn page(
        &self,
        grant: &Grant,
        prefix: &str,
        start: usize,
        max_bytes: usize,
        now: Time,
        export_message: impl Fn(MessageId, &OutgoingMessage) -> KeyItem,
    ) -> (Vec<(Arc<str>, KeyItem)>, Option<usize>) {
        let mut items = Vec::new();
        let mut bytes = 0;

        for index in start..self.keys.len() + self.queued.len() {
            let (key, item, item_bytes) = match self.keys.get(index) {
                Some((key, entry)) => (key, KeyItem::of_entry(entry, grant, now), entry.bytes(key)),
                None => match &self.queued[index - self.keys.len()] {
                    QueuedItem::Message(id, message) => {
                        (&message.key, export_message(*id, &message.content), message_bytes(message))
                    }
                    QueuedItem::Received(position, send) => {
                        (&send.to, KeyItem::Send(SendItem::of(send, false, *position)), send.bytes())
                    }
                    QueuedItem::Outgoing(position, send) => {
                        (&send.from, KeyItem::Send(SendItem::of(send, true, *position)), send.bytes())
                    }
                    QueuedItem::Job(key, job, bytes) => (key, KeyItem::Job(JobItem::clone(job)), *bytes),
                },
            };

            let is_selected = key.starts_with(prefix);
            bytes += if is_selected { item_bytes as usize } else { 0 };

            if (bytes > max_bytes && !items.is_empty()) || index - start == PAGE_MAX_ITEMS {
                return (items, Some(index));
            }

            if is_selected {
                items.push((Arc::clone(key), item));
            }
        }

        (items, None)
    }
}
