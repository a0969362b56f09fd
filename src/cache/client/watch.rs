//! Watches a ring's writes, deletions, invalidations and, on request, expiries as they happen, from any process.
//!
//! A watcher *announces* itself every few seconds, and the nodes publish their changes while announcements keep coming
//! (see `cache::service::publisher`). The events of a key are delivered in version order, and gaps are reported as
//! `EntryEvent::Missed`. Start at `EntryWatch::next`.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use serde::{Deserialize, Serialize};
use tokio::time::{Interval, MissedTickBehavior, Sleep};

use crate::cache::protocol::evictions::EvictionSummary;
use crate::cache::protocol::subjects::{EXPIRY_ANNOUNCEMENT, changes_subject, interest_subject};
use crate::rpc::{Bus, BusError, Message, Subscription};
use crate::types::{RingName, Version};

/// Interval at which the watcher checks its connection and the nodes. It counts these ticks instead of reading a clock,
/// so that its own stall does not look like the silence of a node.
const TICK: Duration = Duration::from_millis(500);
/// The watcher announces itself to the nodes every 5 s.
const TICKS_PER_ANNOUNCEMENT: u64 = 10;
/// Time allowed for an announcement to reach every node.
const ANNOUNCE_DELAY: Duration = Duration::from_millis(300);
/// Maximum buffered messages, each of up to 128 KiB.
const SUBSCRIPTION_CAPACITY: usize = 512;
/// A node that sends no heartbeat for 4 s is presumed dead, and its last changes may be lost.
const SILENT_TICKS_MAX: u64 = 8;
/// Changes of any other kind come from a later release, and are skipped.
const KNOWN_EVENTS: [&str; 4] = ["set", "touch", "delete", "invalidate"];

/// A change to one entry, or an invalidation. See [`EntryWatch`] for an example.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryChange {
    /// `set`, `touch`, `delete` or `invalidate`; also `expire` in a watch with expiry.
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
    /// Version of the write, or of the expired entry. The versions of a key's writes only increase.
    pub version: String,
    /// The entry's tags after the write.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// The reporting partition. Every partition reports an invalidation separately.
    #[serde(default, skip_serializing)]
    partition: u16,
    /// The epoch of the owner that reports an expiry.
    #[serde(default, skip_serializing)]
    epoch: u64,
}

/// An event delivered to a watcher. See [`EntryWatch`] for an example.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum EntryEvent {
    /// The watch is established, and reports every change from now on.
    Watching,
    /// Something changed.
    Changed(EntryChange),
    /// Changes may have been missed, because a node failed, a connection broke or the watcher was too slow. Reread the
    /// entries that matter. A failure is reported within 5 s. Joins, drains and moves lose no writes, but can lose
    /// expiries, so a watch with expiry receives this event after them too. It also does if entries that it
    /// [selects](EntryWatch::with_filter) may have been evicted.
    Missed,
}

/// An event, before a filter is applied.
pub(crate) enum WatchNotice {
    Event(EntryEvent),
    /// A gap for the watchers that select any of these entries.
    Evicted(EvictionSummary),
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

    /// Whether an entry that the filter selects may be among the evicted ones.
    pub(crate) fn covers_evicted(&self, evicted: &EvictionSummary) -> bool {
        self.key.as_ref().is_none_or(|key| evicted.may_have_key(key))
            && self.prefix.as_ref().is_none_or(|prefix| evicted.may_have_key_with_prefix(prefix))
            && self.tag.as_ref().is_none_or(|tag| evicted.may_have_tag(tag))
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
    /// Whether the node owns no partition after these changes.
    idle: bool,
    /// Present while the node reports expiries.
    expiry: Option<NodeExpiries>,
}

/// The expiries that follow a message's other changes.
#[derive(Deserialize)]
struct NodeExpiries {
    /// Whether entries may have expired unreported before this message.
    missed: bool,
    changes: Vec<EntryChange>,
    /// Absent if the node has evicted nothing.
    #[serde(default)]
    evicted: EvictionSummary,
}

/// The last message seen from a node.
struct FeedPosition {
    incarnation: String,
    sequence: u64,
    /// The node owned no partition, so nothing is lost if it stops.
    is_idle: bool,
    /// The tick at which the node counts as silent.
    silent_at: u64,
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
    announcement: Message,
    wants_expiry: bool,
    /// An owner has sent a message without expiries, and no `Missed` has been scheduled since.
    has_expiry_gap: bool,
    /// Since the last tick, a node has sent a message without expiries, as it does after its start.
    needs_announcement: bool,
    messages: Subscription,
    timer: Interval,
    ticks: u64,
    /// The bus's connection count at the last tick. A change means that it reconnected.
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
    /// The evictions since the last tick. A full cache evicts all the time, so they are reported together.
    evicted: EvictionSummary,
    filter: WatchFilter,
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
        Self::open_with(bus, ring, false).await
    }

    /// Like [`EntryWatch::open`], and also reports each expired entry as an `expire` event, normally within a second.
    ///
    /// # Errors
    /// [`BusError`] if NATS is unavailable.
    pub async fn open_with_expiry(bus: Arc<dyn Bus>, ring: &RingName) -> Result<Self, BusError> {
        Self::open_with(bus, ring, true).await
    }

    pub(crate) async fn open_with(bus: Arc<dyn Bus>, ring: &RingName, wants_expiry: bool) -> Result<Self, BusError> {
        // The server has the subscription before the announcement. A flush would need the right to publish to an inbox.
        let messages = bus.subscribe(&changes_subject(ring), None, SUBSCRIPTION_CAPACITY).await?;

        let payload = Bytes::from(if wants_expiry { EXPIRY_ANNOUNCEMENT } else { "" });
        let announcement = Message { subject: interest_subject(ring), payload, ..Message::default() };
        bus.publish(announcement.clone()).await?;

        let mut timer = tokio::time::interval(TICK);
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let connects = bus.connects();
        let delayed = after_announce_delay(EntryEvent::Watching);
        let (nodes, newest_versions, ready_events) = Default::default();
        let is_established = false;

        Ok(Self {
            bus,
            announcement,
            wants_expiry,
            has_expiry_gap: false,
            needs_announcement: false,
            messages,
            timer,
            ticks: 0,
            connects,
            delayed,
            is_established,
            nodes,
            newest_versions,
            ready_events,
            evicted: EvictionSummary::default(),
            filter: WatchFilter::default(),
        })
    }

    /// Reports only the changes that `filter` covers, and only the evictions of entries that it may select.
    #[must_use]
    pub fn with_filter(self, filter: WatchFilter) -> Self {
        Self { filter, ..self }
    }

    /// Returns the next event, or `None` once the connection is permanently closed. Call it again promptly, because a
    /// slow watcher misses changes and receives `Missed`. Cancel safe.
    pub async fn next(&mut self) -> Option<EntryEvent> {
        loop {
            match self.next_notice().await? {
                WatchNotice::Event(EntryEvent::Changed(change)) if !self.filter.covers(&change) => {}
                WatchNotice::Event(event) => return Some(event),
                WatchNotice::Evicted(evicted) if self.filter.covers_evicted(&evicted) => {
                    return Some(EntryEvent::Missed);
                }
                WatchNotice::Evicted(_) => {}
            }
        }
    }

    /// Like `next`, for a caller that has several filters.
    pub(crate) async fn next_notice(&mut self) -> Option<WatchNotice> {
        loop {
            if let Some(event) = self.ready_events.pop_front() {
                return Some(WatchNotice::Event(event));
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
                _ = self.timer.tick() => {
                    self.on_tick().await;

                    if self.is_established && !self.evicted.is_empty() {
                        return Some(WatchNotice::Evicted(std::mem::take(&mut self.evicted)));
                    }
                }
                message = self.messages.next() => self.on_message(&message?),
            }
        }
    }

    /// Whether any node has responded yet. If the ring exists, one does soon after [`EntryEvent::Watching`].
    pub fn is_answered(&self) -> bool {
        !self.nodes.is_empty()
    }

    /// Schedules `Missed` if the bus has reconnected or an owner has gone silent, and announces the watcher when due.
    async fn on_tick(&mut self) {
        let is_due = self.ticks.is_multiple_of(TICKS_PER_ANNOUNCEMENT);
        self.ticks += 1;

        let connects = self.bus.connects();
        let mut has_gap = std::mem::replace(&mut self.connects, connects) != connects;
        self.nodes.retain(|_, position| {
            let is_silent = position.silent_at <= self.ticks;
            has_gap |= is_silent && !position.is_idle;
            !is_silent
        });

        // A node may keep reporting no expiries, so that gap is reported only every 5 s.
        if is_due {
            has_gap |= std::mem::take(&mut self.has_expiry_gap);
        }

        if self.is_established && has_gap {
            self.delayed = after_announce_delay(EntryEvent::Missed);
        }

        let needs_announcement = std::mem::take(&mut self.needs_announcement);
        if (is_due || has_gap || needs_announcement)
            && let Err(error) = self.bus.publish(self.announcement.clone()).await
        {
            tracing::debug!(%error, "cannot announce the watch to the nodes");
        }
    }

    fn on_message(&mut self, message: &Message) {
        let Ok(NodeMessage { node, incarnation, sequence, missed, changes, idle, expiry }) =
            serde_json::from_slice(&message.payload)
        else {
            tracing::debug!(subject = message.subject, "ignored a watch message that this release cannot decode");
            return;
        };

        let silent_at = self.ticks + SILENT_TICKS_MAX;
        let position = FeedPosition { incarnation: incarnation.clone(), sequence, is_idle: idle, silent_at };

        let is_from_start = sequence == 1;
        let is_contiguous = match self.nodes.insert(node, position) {
            Some(previous) if previous.incarnation == incarnation => sequence == previous.sequence + 1,
            Some(previous) => previous.is_idle && is_from_start,
            None => is_from_start || !self.is_established,
        };

        if missed || !is_contiguous {
            self.ready_events.push_back(EntryEvent::Missed);
        }

        self.on_changes(changes);

        if self.wants_expiry {
            self.on_expiries(expiry, idle);
        }
    }

    fn on_expiries(&mut self, expiries: Option<NodeExpiries>, is_idle: bool) {
        let Some(NodeExpiries { missed, changes, evicted }) = expiries else {
            self.has_expiry_gap |= self.is_established && !is_idle;
            self.needs_announcement = true;
            return;
        };

        self.evicted.merge(&evicted);

        // The delay merges the gaps of partitions that move together.
        if missed && self.delayed.is_none() {
            self.delayed = after_announce_delay(EntryEvent::Missed);
        }

        for change in changes {
            // A former owner's report can arrive after the next owner has written the key again.
            let newest = self.newest_versions.get(&change.partition);
            let is_late = newest.is_some_and(|newest| change.epoch < newest.epoch.get());

            self.ready_events.push_back(if is_late { EntryEvent::Missed } else { EntryEvent::Changed(change) });
        }
    }

    fn on_changes(&mut self, changes: Vec<EntryChange>) {
        let mut invalidated = BTreeSet::new();
        for change in changes {
            if !KNOWN_EVENTS.contains(&&*change.event) {
                continue;
            }

            let Ok(version) = change.version.parse() else {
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

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::rpc::mem::MemSwitch;

    /// Whether an established watcher reports a gap within `seconds` of these messages from one node, each given as
    /// incarnation, number and `idle`.
    async fn reports_gap(messages: &[(&str, u64, bool)], seconds: u64) -> bool {
        let switch = MemSwitch::new(1);
        let mut watch = EntryWatch::open(Arc::new(switch.bus()), &RingName::new("r").unwrap()).await.unwrap();
        assert_eq!(watch.next().await, Some(EntryEvent::Watching));

        for (life, number, idle) in messages {
            let body =
                json!({"node": "n", "life": life, "number": number, "missed": false, "changes": [], "idle": idle});
            watch.on_message(&Message { payload: body.to_string().into(), ..Message::default() });
        }

        tokio::time::timeout(Duration::from_secs(seconds), watch.next()).await == Ok(Some(EntryEvent::Missed))
    }

    #[tokio::test(start_paused = true)]
    async fn an_owner_that_reports_no_expiries_is_a_gap_every_five_seconds() {
        let bus = Arc::new(MemSwitch::new(1).bus());
        let mut watch = EntryWatch::open_with_expiry(bus, &RingName::new("r").unwrap()).await.unwrap();
        let mut gaps = 0;

        for number in 1..=15 {
            let body =
                json!({"node": "n", "life": "a", "number": number, "missed": false, "changes": [], "idle": false});
            watch.on_message(&Message { payload: body.to_string().into(), ..Message::default() });

            while let Ok(event) = tokio::time::timeout(Duration::from_secs(1), watch.next()).await {
                gaps += u32::from(event == Some(EntryEvent::Missed));
            }
        }

        assert_eq!(gaps, 3);
    }

    #[tokio::test(start_paused = true)]
    async fn an_expiry_that_a_former_owner_reports_late_is_a_gap() {
        let bus = Arc::new(MemSwitch::new(1).bus());
        let mut watch = EntryWatch::open_with_expiry(bus, &RingName::new("r").unwrap()).await.unwrap();

        let set = json!([{"event": "set", "key": "k", "version": "2.1"}]);
        let expire = |epoch: u64| json!([{"event": "expire", "key": "k", "version": "1.1", "epoch": epoch}]);

        for (node, changes, expiries) in [("new", set, expire(2)), ("old", json!([]), expire(1))] {
            let expiry = json!({"missed": false, "changes": expiries});
            let body = json!({"node": node, "life": "a", "number": 1, "missed": false, "changes": changes, "idle": false, "expiry": expiry});

            watch.on_message(&Message { payload: body.to_string().into(), ..Message::default() });
        }

        let is_gap = Vec::from_iter(watch.ready_events.iter().map(|event| *event == EntryEvent::Missed));
        assert_eq!(is_gap, [false, false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_gap_is_reported_exactly_when_a_node_may_have_unreported_changes() {
        let idle = true;
        let owner = false;
        assert!(!reports_gap(&[("a", 1, idle), ("a", 2, owner), ("a", 3, idle)], 60).await, "join and drain");
        assert!(!reports_gap(&[("a", 1, idle), ("b", 1, idle)], 60).await, "restart after a drain");
        assert!(reports_gap(&[("a", 1, idle), ("a", 2, owner)], 5).await, "crash");
        assert!(reports_gap(&[("a", 1, owner), ("b", 1, idle)], 1).await, "restart after a crash");
        assert!(reports_gap(&[("a", 2, idle)], 1).await, "first message lost");
        assert!(reports_gap(&[("a", 1, idle), ("a", 3, idle)], 1).await, "later message lost");
    }
}
