//! Watches a ring's writes, deletions and invalidations as they happen, from any process.
//!
//! A watcher *announces* itself every few seconds, and the nodes publish their changes while announcements keep coming
//! (see `cache::service::publisher`). The events of a key are delivered in version order, and gaps are reported as
//! `EntryEvent::Missed`. Start at `EntryWatch::next`.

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
const SUBSCRIPTION_CAPACITY: usize = 512;
/// A node that ignores this many announcements is presumed dead, and its last changes may be lost.
const MAX_SILENT_ROUNDS: u64 = 3;
/// Changes of any other kind come from a later release, and are skipped.
const KNOWN_EVENTS: [&str; 4] = ["set", "touch", "delete", "invalidate"];

/// A change to one entry, or an invalidation. See [`EntryWatch`] for an example.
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

/// An event delivered to a watcher. See [`EntryWatch`] for an example.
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
///
/// ```no_run
/// # async fn example(change: nats_ring::cache::EntryChange) -> Result<(), nats_ring::BoxError> {
/// use nats_ring::cache::WatchFilter;
///
/// let mut users = WatchFilter::default();
/// users.prefix = Some("user:".to_owned());
/// if users.covers(&change) {
///     println!("a user may have changed at version {}", change.version);
/// }
/// # Ok(()) }
/// ```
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
        let has_prefix = |key: &str| self.prefix.as_ref().is_none_or(|prefix| key.starts_with(prefix));
        if let Some(key) = &change.key {
            let has_tag = |tag: &String| change.event == "delete" || change.tags.contains(tag);
            return self.key.as_ref().is_none_or(|wanted| wanted == key)
                && has_prefix(key)
                && self.tag.as_ref().is_none_or(has_tag);
        }
        let Some(invalidated) = &change.prefix else { return true };
        let covers_key = self.key.as_ref().is_none_or(|key| key.starts_with(invalidated));
        covers_key
            && self
                .prefix
                .as_ref()
                .is_none_or(|prefix| prefix.starts_with(invalidated) || invalidated.starts_with(prefix))
    }
}

/// A batch of changes from one node.
#[derive(Deserialize)]
struct NodeMessage {
    node: String,
    #[serde(rename = "life")]
    incarnation: String,
    /// Increases by one with each message of the incarnation.
    #[serde(rename = "number")]
    sequence: u64,
    /// Whether the node dropped changes before this message.
    missed: bool,
    changes: Vec<EntryChange>,
}

/// The last message seen from a node.
struct FeedPosition {
    incarnation: String,
    sequence: u64,
    /// The watcher's `round` when the message arrived. Every node responds to each announcement, so a node whose round
    /// falls behind has gone silent.
    round: u64,
}

/// An event to deliver after a delay.
type DelayedEvent = (Pin<Box<Sleep>>, EntryEvent);

/// A stream of the changes to a ring's entries since [`CacheNode::watch`](crate::CacheNode::watch) opened it.
///
/// ```no_run
/// # async fn example(node: nats_ring::CacheNode) -> Result<(), nats_ring::BoxError> {
/// use nats_ring::cache::EntryEvent;
///
/// let mut watch = node.watch().await?;
/// while let Some(event) = watch.next().await {
///     match event {
///         EntryEvent::Changed(change) => println!("{} {:?}", change.event, change.key),
///         EntryEvent::Missed => println!("changes were missed: reread what matters"),
///         _ => {}
///     }
/// }
/// # Ok(()) }
/// ```
pub struct EntryWatch {
    bus: Arc<dyn Bus>,
    announce_subject: String,
    messages: Subscription,
    announce_timer: Interval,
    /// Number of periodic announcements so far.
    round: u64,
    /// The bus's connection count at the last announcement. A change means that it reconnected.
    connects: u64,
    /// A `Watching` or `Missed` event that is held back until the nodes have received the latest announcement.
    delayed: Option<DelayedEvent>,
    /// Whether `Watching` has been queued for delivery.
    is_established: bool,
    /// The last message seen from each node, by node name.
    nodes: HashMap<String, FeedPosition>,
    /// The newest version seen from each partition.
    newest_versions: HashMap<u16, Version>,
    ready_events: VecDeque<EntryEvent>,
}

impl fmt::Debug for EntryWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EntryWatch").field("nodes", &self.nodes.len()).finish_non_exhaustive()
    }
}

/// Delays an event until every node has received the announcement.
fn after_announce_delay(event: EntryEvent) -> Option<DelayedEvent> {
    Some((Box::pin(tokio::time::sleep(ANNOUNCE_DELAY)), event))
}

impl EntryWatch {
    /// Starts watching the named ring. [`Ring::bus`](crate::Ring::bus) provides `bus`.
    ///
    /// # Errors
    /// [`BusError`] if NATS is unavailable.
    pub async fn open(bus: Arc<dyn Bus>, ring: &RingName) -> Result<Self, BusError> {
        let messages = bus.subscribe(&changes_subject(ring), None, SUBSCRIPTION_CAPACITY).await?;
        bus.flush().await?;
        let announce_subject = interest_subject(ring);
        bus.publish(Message { subject: announce_subject.clone(), ..Message::default() }).await?;
        let mut announce_timer = tokio::time::interval(ANNOUNCE_INTERVAL);
        announce_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (connects, delayed) = (bus.connects(), after_announce_delay(EntryEvent::Watching));
        let (nodes, newest_versions, ready_events) = Default::default();
        let is_established = false;
        Ok(Self {
            bus,
            announce_subject,
            messages,
            announce_timer,
            round: 0,
            connects,
            delayed,
            is_established,
            nodes,
            newest_versions,
            ready_events,
        })
    }

    /// Returns the next event, or `None` once the connection is permanently closed. Call it again promptly, because a
    /// slow watcher misses changes and receives `Missed`. Cancel safe.
    pub async fn next(&mut self) -> Option<EntryEvent> {
        loop {
            if let Some(event) = self.ready_events.pop_front() {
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
                    self.is_established = true;
                    self.ready_events.extend(self.delayed.take().map(|(_, event)| event));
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

    /// Announces the watcher. Schedules `Missed` if the bus has reconnected or a node has gone silent.
    async fn announce(&mut self) {
        let subject = self.announce_subject.clone();
        if let Err(error) = self.bus.publish(Message { subject, ..Message::default() }).await {
            tracing::debug!(%error, "cannot announce the watch to the nodes");
        }
        self.round += 1;
        let (nodes_before, round) = (self.nodes.len(), self.round);
        self.nodes.retain(|_, position| position.round + MAX_SILENT_ROUNDS > round);
        let connects = self.bus.connects();
        let reconnected = std::mem::replace(&mut self.connects, connects) != connects;
        if self.is_established && (reconnected || self.nodes.len() < nodes_before) {
            self.delayed = after_announce_delay(EntryEvent::Missed);
        }
    }

    fn on_message(&mut self, message: &Message) {
        let Ok(NodeMessage { node, incarnation, sequence, missed, changes }) = serde_json::from_slice(&message.payload)
        else {
            tracing::debug!(subject = message.subject, "ignored a watch message that this release cannot decode");
            return;
        };
        let position = FeedPosition { incarnation: incarnation.clone(), sequence, round: self.round };
        let is_contiguous = match self.nodes.insert(node, position) {
            Some(previous) => previous.incarnation == incarnation && sequence == previous.sequence + 1,
            // The first message from this node. If the watch is already established, the node joined later, and may
            // have made changes before it learnt of the watcher.
            None => !self.is_established,
        };
        if missed || !is_contiguous {
            self.ready_events.push_back(EntryEvent::Missed);
        }
        let mut invalidated = BTreeSet::new();
        for change in changes {
            let Some(version) = change.version.parse().ok().filter(|_| KNOWN_EVENTS.contains(&&*change.event)) else {
                continue;
            };
            let newest = self.newest_versions.entry(change.partition).or_default();
            if version < *newest {
                // A late report from a former owner.
                self.ready_events.push_back(EntryEvent::Missed);
                continue;
            }
            *newest = version;
            // Every partition reports an invalidation. Deliver it once per message.
            if change.key.is_some() || invalidated.insert((change.prefix.clone(), change.tag.clone())) {
                self.ready_events.push_back(EntryEvent::Changed(change));
            }
        }
    }
}
