//! A partition as it was at one version, from which an export reads its pages.
//!
//! An export cannot read the live data page by page. A key that is deleted in between would leave no trace of the
//! stream messages that it had applied.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::imported::LanePosition;
use super::partition::{KeyEntry, PartitionState, message_bytes};
use super::rows::{MessageId, OutgoingMessage, PendingMessage};
use crate::consumer::StreamPosition;
use crate::service::Grant;
use crate::types::{RequestId, Time, Version};

/// A key's state and timer, or one of its unpublished messages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum KeyItem {
    Entry {
        /// As JSON.
        state: Option<Arc<str>>,
        /// The time until the timer fires.
        timer: Option<Duration>,
        /// The ID of its turn. It travels after the message, where older releases ignore it.
        #[serde(skip)]
        timer_id: Option<RequestId>,
    },
    Message {
        /// Its `Nats-Msg-Id`, which is not among the headers.
        id: Option<String>,
        content: OutgoingMessage,
    },
}

impl KeyItem {
    pub(in crate::state) fn timer_id(&self) -> Option<RequestId> {
        match self {
            Self::Entry { timer_id, .. } => *timer_id,
            Self::Message { .. } => None,
        }
    }

    pub(crate) fn set_timer_id(&mut self, id: Option<RequestId>) {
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
    keys: Vec<(Arc<str>, KeyEntry)>,
    messages: Vec<(MessageId, PendingMessage)>,
}

/// Bounds the time that a page takes if few keys have the prefix.
const PAGE_MAX_ITEMS: usize = 16 * 1024;

impl FrozenPartition {
    pub(in crate::state) fn of(data: &PartitionState) -> Self {
        Self {
            version: data.version(),
            position: data.applied.position.clone(),
            lanes: data.applied.lanes(),
            keys: data.keys().iter().map(|(key, entry)| (Arc::clone(key), entry.clone())).collect(),
            messages: data.outbox().iter().map(|(id, message)| (*id, message.clone())).collect(),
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

        for index in start..self.keys.len() + self.messages.len() {
            let (key, item, item_bytes) = match self.keys.get(index) {
                Some((key, entry)) => {
                    let timer = entry.timer.map(|timer| timer.due_at.since(now));
                    let timer_id = entry.timer.map(|timer| timer.identity.turn_id(grant));

                    (key, KeyItem::Entry { state: entry.state.clone(), timer, timer_id }, entry.bytes(key))
                }
                None => {
                    let (id, message) = &self.messages[index - self.keys.len()];
                    (&message.key, export_message(*id, &message.content), message_bytes(message))
                }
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
