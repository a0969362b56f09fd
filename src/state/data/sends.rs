//! The sends of one partition.
//!
//! A turn adds its sends to the *outgoing* queue. The target's partition copies them to its *inbox*, and raises its
//! *mark* for their source in the same change, so that it recognises a repeat. The source then deletes them. Epochs
//! only grow, so a source that starts empty continues above all marks.

use std::collections::BTreeMap;
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::due::DueIndex;
use super::rows::MessageId;
use crate::types::{PartitionId, RequestId, Time};

/// The memory of a send apart from its text: its slots in a queue and the index, and its allocations.
const SEND_OVERHEAD_BYTES: u64 = 320;
const MARK_BYTES: u64 = 48;

/// A message from one key to another. The order of the fields is part of the stored format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeySend {
    pub(crate) from: Arc<str>,
    pub(crate) to: Arc<str>,
    pub(crate) operation: String,
    pub(crate) body: Bytes,
    /// The ID of its turn.
    pub(crate) id: RequestId,
    /// The `traceparent` of the turn that sent it.
    pub(crate) trace: Option<String>,
}

impl KeySend {
    pub(in crate::state) fn bytes(&self) -> u64 {
        let name_bytes = self.from.len() + self.to.len() + self.operation.len();
        let trace_bytes = self.trace.as_ref().map_or(0, String::len);

        SEND_OVERHEAD_BYTES + (name_bytes + self.body.len() + trace_bytes) as u64
    }

    pub(in crate::state) fn describe(&self) -> String {
        format!("the send '{:.64}' from key '{:.64}' to key '{:.64}'", self.operation, self.from, self.to)
    }
}

/// For each source, the position of the last send that a partition has accepted.
pub(crate) type SendMarks = BTreeMap<PartitionId, MessageId>;

/// A change of the queues. The order of variants and fields is part of the stored format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::state) enum SendRow {
    Outgoing {
        target: PartitionId,
        position: MessageId,
        send: Arc<KeySend>,
    },
    /// Deletes the outgoing sends for `target`, up to a position.
    Delivered {
        target: PartitionId,
        through: MessageId,
    },
    /// `position` orders the inbox, and is unrelated to the position at the source.
    Received {
        position: MessageId,
        send: Arc<KeySend>,
    },
    Mark {
        source: PartitionId,
        through: MessageId,
    },
    /// Deletes a received send.
    Finished {
        key: Arc<str>,
        position: MessageId,
    },
    /// Deletes the received sends of a key, and its outgoing ones for `targets`. Only logs of release 0.6 name any.
    Discarded {
        key: Arc<str>,
        targets: Vec<PartitionId>,
    },
}

pub(in crate::state) type OutgoingPlace = (PartitionId, MessageId);
pub(in crate::state) type InboxPlace = (Arc<str>, MessageId);

#[derive(Debug)]
pub(in crate::state) struct ReceivedSend {
    pub(in crate::state) send: Arc<KeySend>,
    received_at: Time,
}

/// The memory of waiting sends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::state) struct SendUsage {
    pub(in crate::state) outgoing_bytes: u64,
    pub(in crate::state) inbox_bytes: u64,
}

impl SendUsage {
    pub(in crate::state) fn total_bytes(self) -> u64 {
        self.outgoing_bytes + self.inbox_bytes
    }
}

/// A growth or reduction of the sends that wait for a key.
#[derive(Debug)]
pub(in crate::state) struct BacklogChange {
    pub(in crate::state) key: Arc<str>,
    pub(in crate::state) bytes: i64,
}

/// The changes that the node's `Backlogs` have not taken yet.
#[derive(Debug, Default)]
struct BacklogChanges {
    /// Only an owner's sends count.
    is_counted: bool,
    changes: Vec<BacklogChange>,
}

impl BacklogChanges {
    /// `sign` is 1 for a send that is added, and -1 for one that is removed.
    fn record(&mut self, send: &KeySend, sign: i64) {
        if !self.is_counted {
            return;
        }

        let bytes = sign * send.bytes() as i64;

        match self.changes.last_mut() {
            Some(last) if last.key == send.to => last.bytes += bytes,
            _ => self.changes.push(BacklogChange { key: Arc::clone(&send.to), bytes }),
        }
    }
}

#[derive(Debug, Default)]
pub(in crate::state) struct SendQueues {
    outgoing: BTreeMap<OutgoingPlace, Arc<KeySend>>,
    inbox: BTreeMap<InboxPlace, ReceivedSend>,
    marks: SendMarks,
    usage: SendUsage,
    backlog: BacklogChanges,
    /// The keys that have a send in the inbox.
    pub(in crate::state) due: DueIndex,
}

impl SendQueues {
    pub(in crate::state) fn outgoing(&self) -> &BTreeMap<OutgoingPlace, Arc<KeySend>> {
        &self.outgoing
    }

    pub(in crate::state) fn inbox(&self) -> &BTreeMap<InboxPlace, ReceivedSend> {
        &self.inbox
    }

    pub(in crate::state) fn marks(&self) -> &SendMarks {
        &self.marks
    }

    pub(in crate::state) fn usage(&self) -> SendUsage {
        self.usage
    }

    /// Starts or stops counting the sends towards the backlogs of their targets.
    pub(in crate::state) fn set_counted(&mut self, is_counted: bool) {
        if self.backlog.is_counted == is_counted {
            return;
        }

        let sign = if is_counted { 1 } else { -1 };
        let sends = self.outgoing.values().chain(self.inbox.values().map(|received| &received.send));

        self.backlog.is_counted = true;
        sends.for_each(|send| self.backlog.record(send, sign));
        self.backlog.is_counted = is_counted;
    }

    pub(in crate::state) fn take_backlog_changes(&mut self) -> Vec<BacklogChange> {
        std::mem::take(&mut self.backlog.changes)
    }

    /// All memory, including the marks.
    pub(in crate::state) fn bytes(&self) -> u64 {
        self.usage.total_bytes() + self.marks.len() as u64 * MARK_BYTES
    }

    pub(in crate::state) fn len(&self) -> usize {
        self.outgoing.len() + self.inbox.len()
    }

    /// For each send, the key of this partition that it belongs to.
    pub(in crate::state) fn keys(&self) -> impl Iterator<Item = &Arc<str>> {
        self.outgoing.values().map(|send| &send.from).chain(self.inbox.keys().map(|(key, _)| key))
    }

    /// The outgoing sends for `target` that follow `after`, oldest first.
    pub(in crate::state) fn outgoing_to(
        &self,
        target: PartitionId,
        after: Option<MessageId>,
    ) -> impl Iterator<Item = (MessageId, &Arc<KeySend>)> {
        let start: Bound<OutgoingPlace> = match after {
            Some(position) => Excluded((target, position)),
            None => Included((target, MessageId::default())),
        };

        let of_target = self.outgoing.range((start, Unbounded)).take_while(move |((other, _), _)| *other == target);
        of_target.map(|((_, position), send)| (*position, send))
    }

    /// The key's received sends, oldest first.
    pub(in crate::state) fn received_by<'a>(
        &'a self,
        key: &Arc<str>,
    ) -> impl Iterator<Item = (MessageId, &'a ReceivedSend)> {
        let from_key = self.inbox.range((Arc::clone(key), MessageId::default())..);
        let of_key = from_key.take_while(move |((other, _), _)| other == key);

        of_key.map(|((_, position), received)| (*position, received))
    }

    /// The send that the key handles next.
    pub(in crate::state) fn next_for(&self, key: &Arc<str>) -> Option<(MessageId, Arc<KeySend>)> {
        self.received_by(key).next().map(|(position, received)| (position, Arc::clone(&received.send)))
    }

    pub(in crate::state) fn apply(&mut self, row: SendRow, encoded_at: Time) {
        match row {
            SendRow::Outgoing { target, position, send } => self.replace_outgoing((target, position), Some(send)),
            SendRow::Delivered { target, through } => self.remove_delivered(target, through),
            SendRow::Received { position, send } => {
                let key = Arc::clone(&send.to);
                self.replace_received(&key, position, Some(ReceivedSend { send, received_at: encoded_at }));
            }
            SendRow::Mark { source, through } => _ = self.marks.insert(source, through),
            SendRow::Finished { key, position } => self.replace_received(&key, position, None),
            SendRow::Discarded { key, targets } => self.discard(&key, &targets),
        }
    }

    fn replace_outgoing(&mut self, place: OutgoingPlace, send: Option<Arc<KeySend>>) {
        let replaced = match send {
            Some(send) => {
                self.usage.outgoing_bytes += send.bytes();
                self.backlog.record(&send, 1);
                self.outgoing.insert(place, send)
            }
            None => self.outgoing.remove(&place),
        };

        if let Some(send) = replaced {
            self.usage.outgoing_bytes -= send.bytes();
            self.backlog.record(&send, -1);
        }
    }

    fn remove_delivered(&mut self, target: PartitionId, through: MessageId) {
        while let Some((place, _)) = self.outgoing.range((target, MessageId::default())..=(target, through)).next() {
            self.replace_outgoing(*place, None);
        }
    }

    fn replace_received(&mut self, key: &Arc<str>, position: MessageId, received: Option<ReceivedSend>) {
        let old_first = self.first_arrival(key);
        self.replace_in_inbox((Arc::clone(key), position), received);

        let new_first = self.first_arrival(key);
        if new_first != old_first {
            self.due.replace(key, old_first.map(|(_, time)| time), new_first.map(|(_, time)| time));
        }
    }

    /// Does not update the index.
    fn replace_in_inbox(&mut self, place: InboxPlace, received: Option<ReceivedSend>) {
        let replaced = match received {
            Some(received) => {
                self.usage.inbox_bytes += received.send.bytes();
                self.backlog.record(&received.send, 1);
                self.inbox.insert(place, received)
            }
            None => self.inbox.remove(&place),
        };

        if let Some(ReceivedSend { send, .. }) = replaced {
            self.usage.inbox_bytes -= send.bytes();
            self.backlog.record(&send, -1);
        }
    }

    fn first_arrival(&self, key: &Arc<str>) -> Option<(MessageId, Time)> {
        self.received_by(key).next().map(|(position, received)| (position, received.received_at))
    }

    fn discard(&mut self, key: &Arc<str>, targets: &[PartitionId]) {
        let of_key = self.outgoing.iter().filter(|((target, _), send)| send.from == *key && targets.contains(target));
        for place in Vec::from_iter(of_key.map(|(place, _)| *place)) {
            self.replace_outgoing(place, None);
        }

        self.due.replace(key, self.first_arrival(key).map(|(_, time)| time), None);

        for position in Vec::from_iter(self.received_by(key).map(|(position, _)| position)) {
            self.replace_in_inbox((Arc::clone(key), position), None);
        }
    }
}
