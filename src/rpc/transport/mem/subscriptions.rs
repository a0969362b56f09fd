//! The in-memory bus's subscription table, indexed by the literal prefix of each pattern.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use tokio::sync::mpsc;

use super::routed::Routed;
use super::{HashMap, Port, pattern};
use crate::types::RandomSource;

/// Maximum number of subjects in the match cache.
const MATCH_CACHE_MAX: usize = 1024;

/// A subscription. Modified only under the switch's lock; the mutable fields are atomic so that it can be shared.
#[derive(Debug)]
pub(super) struct Subscriber {
    pub(super) id: u64,
    pattern: String,
    queue: Option<String>,
    pub(super) sender: mpsc::Sender<Routed>,
    pub(super) port: Arc<Port>,
    /// The subscription has reached the switch.
    registered: AtomicBool,
    /// The subscription has ended.
    ended: AtomicBool,
}

impl Subscriber {
    fn is_reachable(&self) -> bool {
        self.registered.load(Relaxed)
            && !self.ended.load(Relaxed)
            && self.port.is_connected()
            && !self.sender.is_closed()
    }
}

/// The subscribers whose patterns match a subject.
#[derive(Debug, Default)]
struct SubjectMatches {
    ungrouped: Vec<Arc<Subscriber>>,
    /// By queue group, in the order of their first members.
    queue_groups: Vec<Vec<Arc<Subscriber>>>,
}

#[derive(Debug, Default)]
pub(super) struct SubscriptionTable {
    subscribers: BTreeMap<u64, Arc<Subscriber>>,
    by_prefix: HashMap<String, Vec<u64>>,
    /// Per bus, the subscriptions that have not reached the switch yet.
    unregistered: HashMap<u64, Vec<u64>>,
    /// Matches cached by subject, because many messages share one. Cleared when a subscription is added or removed.
    match_cache: HashMap<String, SubjectMatches>,
    last_id: u64,
}

/// The tokens before the first wildcard.
fn literal_prefix(pattern: &str) -> &str {
    let mut end = 0;
    for token in pattern.split('.') {
        if token == "*" || token == ">" {
            return pattern[..end].trim_end_matches('.');
        }

        end += token.len() + 1;
    }

    pattern
}

impl SubscriptionTable {
    /// Allocates an ID for a subscription or port, and invalidates the match cache.
    pub(super) fn next_id(&mut self) -> u64 {
        self.match_cache.clear();
        self.last_id += 1;
        self.last_id
    }

    pub(super) fn add(
        &mut self,
        pattern: &str,
        queue: Option<&str>,
        sender: mpsc::Sender<Routed>,
        port: &Arc<Port>,
    ) -> u64 {
        let id = self.next_id();
        self.unregistered.entry(port.number).or_default().push(id);
        self.by_prefix.entry(literal_prefix(pattern).to_owned()).or_default().push(id);

        let pattern = pattern.to_owned();
        let queue = queue.map(str::to_owned);
        let port = Arc::clone(port);
        let registered = AtomicBool::new(false);
        let ended = AtomicBool::new(false);
        let subscriber = Subscriber { id, pattern, queue, sender, port, registered, ended };

        self.subscribers.insert(id, Arc::new(subscriber));
        id
    }

    /// Marks a subscription as having reached the switch.
    pub(super) fn register(&mut self, id: u64) {
        let Some(subscriber) = self.subscribers.get(&id) else { return };

        subscriber.registered.store(true, Relaxed);
        let port = subscriber.port.number;
        if let Some(ids) = self.unregistered.get_mut(&port) {
            ids.retain(|other| *other != id);

            if ids.is_empty() {
                self.unregistered.remove(&port);
            }
        }
    }

    /// Marks all of a bus's subscriptions as having reached the switch.
    pub(super) fn register_all(&mut self, port: u64) {
        if self.unregistered.is_empty() {
            return;
        }

        for id in self.unregistered.remove(&port).unwrap_or_default() {
            if let Some(subscriber) = self.subscribers.get(&id) {
                subscriber.registered.store(true, Relaxed);
            }
        }
    }

    /// Removes a subscription. Messages in flight are still delivered, and then its stream ends.
    pub(super) fn remove(&mut self, id: u64) {
        // Takes the ID out of `unregistered`, if it is still there.
        self.register(id);
        let Some(subscriber) = self.subscribers.remove(&id) else { return };

        subscriber.ended.store(true, Relaxed);

        // The cache holds a sender, and the stream ends only once all senders are dropped.
        self.match_cache.clear();
        let prefix = literal_prefix(&subscriber.pattern);
        if let Some(ids) = self.by_prefix.get_mut(prefix) {
            ids.retain(|other| *other != id);

            if ids.is_empty() {
                self.by_prefix.remove(prefix);
            }
        }
    }

    /// Chooses the recipients of a message: one member of each queue group, and every subscription outside one.
    pub(super) fn choose(&mut self, subject: &str, rng: &RandomSource) -> Vec<Arc<Subscriber>> {
        if !self.match_cache.contains_key(subject) {
            if self.match_cache.len() >= MATCH_CACHE_MAX {
                self.match_cache.clear();
            }

            self.match_cache.insert(subject.to_owned(), self.find(subject));
        }

        let Some(found) = self.match_cache.get(subject) else { return Vec::new() };

        let reachable = |member: &'_ &Arc<Subscriber>| member.is_reachable();
        let mut chosen: Vec<_> = found.ungrouped.iter().filter(reachable).cloned().collect();
        for queue in &found.queue_groups {
            let last = queue.iter().filter(reachable).count().checked_sub(1);
            let pick = last.map(|last| rng.up_to(u64::try_from(last).unwrap_or(u64::MAX)));
            let pick = pick.and_then(|pick| queue.iter().filter(reachable).nth(usize::try_from(pick).unwrap_or(0)));

            chosen.extend(pick.cloned());
        }

        chosen
    }

    /// The matching subscribers, in subscription order.
    fn find(&self, subject: &str) -> SubjectMatches {
        let dots = subject.match_indices('.').map(|(at, _)| &subject[..at]);
        let prefixes = std::iter::once("").chain(dots).chain(std::iter::once(subject));
        let ids = prefixes.filter_map(|prefix| self.by_prefix.get(prefix)).flatten();
        let candidates = ids.filter_map(|id| self.subscribers.get(id));
        let mut matching: Vec<_> =
            candidates.filter(|subscriber| pattern::matches(&subscriber.pattern, subject)).collect();

        matching.sort_unstable_by_key(|subscriber| subscriber.id);
        let mut found = SubjectMatches::default();
        for subscriber in matching {
            let is_same_group = |queue: &&mut Vec<Arc<Subscriber>>| {
                queue.first().is_some_and(|member| member.queue == subscriber.queue)
            };

            if subscriber.queue.is_none() {
                found.ungrouped.push(Arc::clone(subscriber));
            } else if let Some(queue) = found.queue_groups.iter_mut().find(is_same_group) {
                queue.push(Arc::clone(subscriber));
            } else {
                found.queue_groups.push(vec![Arc::clone(subscriber)]);
            }
        }

        found
    }
}

#[cfg(test)]
mod tests {
    use super::literal_prefix;

    #[test]
    fn a_prefix_ends_before_the_first_wildcard() {
        for (pattern, prefix) in
            [("a.b", "a.b"), ("a.*", "a"), ("a.*.b", "a"), (">", ""), ("*.a", ""), ("a.b.>", "a.b")]
        {
            assert_eq!(literal_prefix(pattern), prefix, "{pattern}");
        }
    }
}
