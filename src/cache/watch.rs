//! Watches the entries of a ring from anywhere: what is written, deleted and invalidated, as it happens.
//!
//! In: what the nodes publish while somebody watches (`feed`). Out: events, in the order of each key's versions; where some were missed, that.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use serde::{Deserialize, Serialize};
use tokio::time::{Interval, MissedTickBehavior, Sleep};

use super::feed::{changes, interest};
use crate::rpc::{Bus, BusError, Message, Subscription};
use crate::types::{RingName, Version};

/// How often the nodes are told that somebody watches.
const ASK_EVERY: Duration = Duration::from_secs(5);
/// By then every node has heard it the first time.
const HEARD_WITHIN: Duration = Duration::from_millis(300);
/// Messages that may wait, of up to 128 KiB each.
const CAPACITY: usize = 512;
/// A node that does not answer so many questions is gone, and what it told last may be lost.
const SILENT_ROUNDS: u64 = 3;
const EVENTS: [&str; 4] = ["set", "touch", "delete", "invalidate"];

/// What became of entries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryChange {
    /// `set`, `touch`, `delete` or `invalidate`.
    pub event: String,
    /// Of one entry; an invalidation has `prefix`, `tag` or `all` instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// All keys that begin so are gone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// All entries with this tag are gone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tag: Option<String>,
    /// All entries are gone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub all: bool,
    /// Of the write. Those of one key only grow.
    pub version: String,
    /// That the entry has from now on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// An invalidation is told by each.
    #[serde(default, skip_serializing)]
    partition: u16,
}

/// What a watcher is told.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum EntryEvent {
    /// All that changes from now on is told.
    Watching,
    /// Something changed.
    Changed(EntryChange),
    /// Some changes were missed: because a node ended, a connection broke, or the watcher was too slow. Read again what matters.
    Missed,
}

/// Which changes are told; what is not said selects all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Watched {
    /// Of this key.
    pub key: Option<String>,
    /// Of keys that begin so.
    pub prefix: Option<String>,
    /// Of entries with this tag. A deletion does not tell the tags that there were: it is told for every tag.
    pub tag: Option<String>,
}

impl Watched {
    /// Whether the change may be about one of these.
    pub fn covers(&self, change: &EntryChange) -> bool {
        let begins = |key: &str| self.prefix.as_ref().is_none_or(|prefix| key.starts_with(prefix));
        if let Some(key) = &change.key {
            let tagged = |tag: &String| change.event == "delete" || change.tags.contains(tag);
            return self.key.as_ref().is_none_or(|wanted| wanted == key)
                && begins(key)
                && self.tag.as_ref().is_none_or(tagged);
        }
        let Some(gone) = &change.prefix else { return true };
        let key = self.key.as_ref().is_none_or(|key| key.starts_with(gone));
        key && self.prefix.as_ref().is_none_or(|prefix| prefix.starts_with(gone) || gone.starts_with(prefix))
    }
}

/// A message of one node.
#[derive(Deserialize)]
struct NodeMessage {
    node: String,
    life: String,
    number: u64,
    missed: bool,
    changes: Vec<EntryChange>,
}

/// What is known of a node that tells.
struct TellingNode {
    life: String,
    number: u64,
    /// Of this watcher's questions, which all nodes answer.
    round: u64,
}

/// An event that is due in a moment.
type Soon = (Pin<Box<Sleep>>, EntryEvent);

/// What happens to the entries of a ring, from when it was opened on.
pub struct EntryWatch {
    bus: Arc<dyn Bus>,
    interest: String,
    messages: Subscription,
    ask: Interval,
    round: u64,
    connects: u64,
    soon: Option<Soon>,
    is_ready: bool,
    nodes: HashMap<String, TellingNode>,
    /// The newest version of each partition.
    newest: HashMap<u16, Version>,
    due: VecDeque<EntryEvent>,
}

impl fmt::Debug for EntryWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EntryWatch").field("nodes", &self.nodes.len()).finish_non_exhaustive()
    }
}

/// Once every node has heard that somebody watches.
fn soon(event: EntryEvent) -> Option<Soon> {
    Some((Box::pin(tokio::time::sleep(HEARD_WITHIN)), event))
}

impl EntryWatch {
    /// Watches the ring of this name.
    ///
    /// # Errors
    /// [`BusError`] where NATS is away.
    pub async fn open(bus: Arc<dyn Bus>, ring: &RingName) -> Result<Self, BusError> {
        let messages = bus.subscribe(&changes(ring), None, CAPACITY).await?;
        bus.flush().await?;
        let interest = interest(ring);
        bus.publish(Message { subject: interest.clone(), ..Message::default() }).await?;
        let mut ask = tokio::time::interval(ASK_EVERY);
        ask.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (connects, soon) = (bus.connects(), soon(EntryEvent::Watching));
        let (nodes, newest, due) = Default::default();
        let is_ready = false;
        Ok(Self { bus, interest, messages, ask, round: 0, connects, soon, is_ready, nodes, newest, due })
    }

    /// The next event; `None` once the connection was closed for good. To be asked for again soon: who is slow is told that it missed some.
    /// Cancelling it loses none.
    pub async fn next(&mut self) -> Option<EntryEvent> {
        loop {
            if let Some(event) = self.due.pop_front() {
                return Some(event);
            }
            let is_soon = async {
                match &mut self.soon {
                    Some((sleep, _)) => sleep.await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = is_soon => {
                    self.is_ready = true;
                    self.due.extend(self.soon.take().map(|(_, event)| event));
                }
                _ = self.ask.tick() => self.say_so().await,
                message = self.messages.next() => self.take(&message?),
            }
        }
    }

    /// Whether any node has answered yet: soon after [`EntryEvent::Watching`] one has, if there is such a ring.
    pub fn is_answered(&self) -> bool {
        !self.nodes.is_empty()
    }

    async fn say_so(&mut self) {
        let subject = self.interest.clone();
        if let Err(error) = self.bus.publish(Message { subject, ..Message::default() }).await {
            tracing::debug!(%error, "cannot announce the watch to the nodes");
        }
        self.round += 1;
        let (before, round) = (self.nodes.len(), self.round);
        self.nodes.retain(|_, heard| heard.round + SILENT_ROUNDS > round);
        let connects = self.bus.connects();
        let is_anew = std::mem::replace(&mut self.connects, connects) != connects;
        if self.is_ready && (is_anew || self.nodes.len() < before) {
            self.soon = soon(EntryEvent::Missed);
        }
    }

    fn take(&mut self, message: &Message) {
        let Ok(NodeMessage { node, life, number, missed, changes }) = serde_json::from_slice(&message.payload) else {
            tracing::debug!(subject = message.subject, "ignored a watch message that this release cannot decode");
            return;
        };
        let heard = TellingNode { life: life.clone(), number, round: self.round };
        let is_whole = match self.nodes.insert(node, heard) {
            Some(before) => before.life == life && number == before.number + 1,
            // It joined, and did not know at once that somebody watches.
            None => !self.is_ready,
        };
        if missed || !is_whole {
            self.due.push_back(EntryEvent::Missed);
        }
        let mut invalidated = BTreeSet::new();
        for change in changes {
            let Some(version) = change.version.parse().ok().filter(|_| EVENTS.contains(&&*change.event)) else {
                continue;
            };
            let newest = self.newest.entry(change.partition).or_default();
            if version < *newest {
                // Told by a former owner, late.
                self.due.push_back(EntryEvent::Missed);
                continue;
            }
            *newest = version;
            // Each partition tells of an invalidation: once for a message is enough.
            if change.key.is_some() || invalidated.insert((change.prefix.clone(), change.tag.clone())) {
                self.due.push_back(EntryEvent::Changed(change));
            }
        }
    }
}
