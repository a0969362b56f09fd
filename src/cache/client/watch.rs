//! Watches a ring's writes, deletions and invalidations as they happen, from any process.
//!
//! The nodes publish changes while a watcher is present (see `service::publisher`). The events of a key are delivered
//! in version order, and gaps are reported as `EntryEvent::Missed`.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use serde::{Deserialize, Serialize};
use tokio::time::{Interval, MissedTickBehavior, Sleep};

use crate::cache::protocol::subjects::{changes_subject, interest_subject};
use crate::rpc::{Bus, BusError, Message, Subscription};
use crate::types::{RingName, Version};

/// Interval at which the watcher announces itself to the nodes.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(5);
/// Time allowed for an announcement to reach every node.
const ANNOUNCE_DELAY: Duration = Duration::from_millis(300);
/// Maximum buffered messages, each of up to 128 KiB.
const CAPACITY: usize = 512;
/// A node that ignores this many announcements is presumed dead, and its last changes may be lost.
const SILENT_ROUNDS: u64 = 3;
const EVENTS: [&str; 4] = ["set", "touch", "delete", "invalidate"];

/// A change to one entry, or an invalidation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryChange {
    /// `set`, `touch`, `delete` or `invalidate`.
    pub event: String,
    /// The entry's key. An invalidation has `prefix`, `tag` or `all` instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// All keys with this prefix were invalidated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// All entries with this tag were invalidated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tag: Option<String>,
    /// All entries were invalidated.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub all: bool,
    /// Version of the write. The versions of a key only increase.
    pub version: String,
    /// The entry's tags after the write.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// The reporting partition. Every partition reports an invalidation separately.
    #[serde(default, skip_serializing)]
    partition: u16,
}

/// An event delivered to a watcher.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum EntryEvent {
    /// The watch is established, and reports every change from now on.
    Watching,
    /// Something changed.
    Changed(EntryChange),
    /// Some changes were missed, because a node stopped, a connection broke or the watcher was too slow. Reread the
    /// entries that matter.
    Missed,
}

/// A filter on changes. An unset field matches everything.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WatchFilter {
    /// Only this key.
    pub key: Option<String>,
    /// Only keys with this prefix.
    pub prefix: Option<String>,
    /// Only entries with this tag. Deletions carry no tags, so they match every tag.
    pub tag: Option<String>,
}

impl WatchFilter {
    /// Whether the change may affect an entry that the filter selects.
    pub fn covers(&self, change: &EntryChange) -> bool {
        let begins = |key: &str| self.prefix.as_ref().is_none_or(|prefix| key.starts_with(prefix));
        if let Some(key) = &change.key {
            let tagged = |tag: &String| change.event == "delete" || change.tags.contains(tag);
            return self.key.as_ref().is_none_or(|wanted| wanted == key)
                && begins(key)
                && self.tag.as_ref().is_none_or(tagged);
        }
        let Some(invalidated) = &change.prefix else { return true };
        let key = self.key.as_ref().is_none_or(|key| key.starts_with(invalidated));
        key && self
            .prefix
            .as_ref()
            .is_none_or(|prefix| prefix.starts_with(invalidated) || invalidated.starts_with(prefix))
    }
}

/// A batch of changes from one node.
#[derive(Deserialize)]
struct NodeMessage {
    node: String,
    life: String,
    number: u64,
    missed: bool,
    changes: Vec<EntryChange>,
}

/// The last message seen from a node.
struct FeedPosition {
    incarnation: String,
    number: u64,
    /// The watcher's announcement round at the time. Every node responds to each announcement.
    round: u64,
}

/// An event to deliver after a delay.
type DelayedEvent = (Pin<Box<Sleep>>, EntryEvent);

/// A stream of the changes to a ring's entries since the watch was opened.
pub struct EntryWatch {
    bus: Arc<dyn Bus>,
    interest: String,
    messages: Subscription,
    announce_timer: Interval,
    round: u64,
    connects: u64,
    delayed: Option<DelayedEvent>,
    is_ready: bool,
    nodes: HashMap<String, FeedPosition>,
    /// The newest version of each partition.
    newest: HashMap<u16, Version>,
    due: VecDeque<EntryEvent>,
}

impl fmt::Debug for EntryWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EntryWatch").field("nodes", &self.nodes.len()).finish_non_exhaustive()
    }
}

/// Delays an event until every node has received the announcement.
fn delayed(event: EntryEvent) -> Option<DelayedEvent> {
    Some((Box::pin(tokio::time::sleep(ANNOUNCE_DELAY)), event))
}

impl EntryWatch {
    /// Starts watching the named ring.
    ///
    /// # Errors
    /// [`BusError`] if NATS is unavailable.
    pub async fn open(bus: Arc<dyn Bus>, ring: &RingName) -> Result<Self, BusError> {
        let messages = bus.subscribe(&changes_subject(ring), None, CAPACITY).await?;
        bus.flush().await?;
        let interest = interest_subject(ring);
        bus.publish(Message { subject: interest.clone(), ..Message::default() }).await?;
        let mut announce_timer = tokio::time::interval(ANNOUNCE_INTERVAL);
        announce_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (connects, delayed) = (bus.connects(), delayed(EntryEvent::Watching));
        let (nodes, newest, due) = Default::default();
        let is_ready = false;
        Ok(Self { bus, interest, messages, announce_timer, round: 0, connects, delayed, is_ready, nodes, newest, due })
    }

    /// Returns the next event, or `None` once the connection is permanently closed. Call it again promptly, because a
    /// slow watcher misses changes and receives `Missed`. Cancel safe.
    pub async fn next(&mut self) -> Option<EntryEvent> {
        loop {
            if let Some(event) = self.due.pop_front() {
                return Some(event);
            }
            let delay_elapsed = async {
                match &mut self.delayed {
                    Some((sleep, _)) => sleep.await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = delay_elapsed => {
                    self.is_ready = true;
                    self.due.extend(self.delayed.take().map(|(_, event)| event));
                }
                _ = self.announce_timer.tick() => self.announce().await,
                message = self.messages.next() => self.on_message(&message?),
            }
        }
    }

    /// Whether any node has responded yet. If the ring exists, one does soon after [`EntryEvent::Watching`].
    pub fn is_answered(&self) -> bool {
        !self.nodes.is_empty()
    }

    async fn announce(&mut self) {
        let subject = self.interest.clone();
        if let Err(error) = self.bus.publish(Message { subject, ..Message::default() }).await {
            tracing::debug!(%error, "cannot announce the watch to the nodes");
        }
        self.round += 1;
        let (before, round) = (self.nodes.len(), self.round);
        self.nodes.retain(|_, position| position.round + SILENT_ROUNDS > round);
        let connects = self.bus.connects();
        let reconnected = std::mem::replace(&mut self.connects, connects) != connects;
        if self.is_ready && (reconnected || self.nodes.len() < before) {
            self.delayed = delayed(EntryEvent::Missed);
        }
    }

    fn on_message(&mut self, message: &Message) {
        let Ok(NodeMessage { node, life, number, missed, changes }) = serde_json::from_slice(&message.payload) else {
            tracing::debug!(subject = message.subject, "ignored a watch message that this release cannot decode");
            return;
        };
        let position = FeedPosition { incarnation: life.clone(), number, round: self.round };
        let is_contiguous = match self.nodes.insert(node, position) {
            Some(before) => before.incarnation == life && number == before.number + 1,
            // The node joined later, and did not know of the watcher from its start.
            None => !self.is_ready,
        };
        if missed || !is_contiguous {
            self.due.push_back(EntryEvent::Missed);
        }
        let mut invalidated = BTreeSet::new();
        for change in changes {
            let Some(version) = change.version.parse().ok().filter(|_| EVENTS.contains(&&*change.event)) else {
                continue;
            };
            let newest = self.newest.entry(change.partition).or_default();
            if version < *newest {
                // A late report from a former owner.
                self.due.push_back(EntryEvent::Missed);
                continue;
            }
            *newest = version;
            // Every partition reports an invalidation. Deliver it once per message.
            if change.key.is_some() || invalidated.insert((change.prefix.clone(), change.tag.clone())) {
                self.due.push_back(EntryEvent::Changed(change));
            }
        }
    }
}
