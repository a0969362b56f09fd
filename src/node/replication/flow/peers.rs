//! Measures the link to each peer, over all partitions: its send windows, its round trip and its progress. Does no I/O.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use crate::types::{ChunkWindow, NodeId, SendWindow, Time};

/// How long appends may queue on a saturated link.
const QUEUE_DELAY: Duration = Duration::from_millis(200);
/// The rate that is assumed for messages in flight. A message crosses two links, and shares both with other traffic.
const ASSUMED_BYTES_PER_SECOND: f64 = 500_000.0;
/// A write can wait for one round trip before it is sent, so with a longer one it is at risk for over a second.
pub(in crate::node::replication) const SLOW_ROUND_TRIP: Duration = Duration::from_millis(500);
/// How long a slow reply counts.
const ROUND_TRIP_MEMORY: Duration = Duration::from_secs(3);
/// A few messages of this size can delay a reply beyond the silence timeout, before any round trip has shown it.
const BULK_MIN_BYTES: usize = 192 * 1024;
const BULK_MEMORY: Duration = Duration::from_secs(1);
/// An unused link is forgotten after this long, since its peer has usually ended.
const IDLE_LINK_MEMORY: Duration = Duration::from_secs(60);

struct LinkMeasurements {
    appends: SendWindow,
    /// Bytes of unanswered messages of all kinds.
    in_flight_bytes: usize,
    /// Messages are numbered in the order of sending.
    last_sent: u64,
    last_answered: u64,
    heard_at: Time,
    next_probe_at: Time,
    longest_round_trip: Duration,
    longest_round_trip_at: Time,
}

impl LinkMeasurements {
    fn recent_round_trip(&self, now: Time) -> Duration {
        if now.since(self.longest_round_trip_at) < ROUND_TRIP_MEMORY { self.longest_round_trip } else { Duration::ZERO }
    }
}

/// The link to one peer.
pub(in crate::node::replication) struct ReplicationLink {
    state: Mutex<LinkMeasurements>,
    pub(in crate::node::replication) chunks: Arc<ChunkWindow>,
}

impl ReplicationLink {
    fn new() -> Self {
        let state = LinkMeasurements {
            appends: SendWindow::new(QUEUE_DELAY),
            in_flight_bytes: 0,
            last_sent: 0,
            last_answered: 0,
            heard_at: Time::ZERO,
            next_probe_at: Time::ZERO,
            longest_round_trip: Duration::ZERO,
            longest_round_trip_at: Time::ZERO,
        };

        Self { state: Mutex::new(state), chunks: Arc::default() }
    }

    fn state(&self) -> MutexGuard<'_, LinkMeasurements> {
        self.state.lock()
    }

    /// The bytes of appends that may be sent now.
    pub(in crate::node::replication) fn room_bytes(&self, now: Time) -> usize {
        self.state().appends.room_bytes(now)
    }

    pub(in crate::node::replication) fn begin_appends(&self, bytes: usize) {
        self.state().appends.occupy(bytes);
    }

    pub(in crate::node::replication) fn end_appends(&self, now: Time, sent_at: Time, bytes: usize, is_answered: bool) {
        let window = &mut self.state().appends;
        window.release(bytes);

        if is_answered {
            window.record_delivery(now, sent_at, bytes);
        }
    }

    pub(super) fn recent_round_trip(&self, now: Time) -> Duration {
        self.state().recent_round_trip(now)
    }

    /// Registers a message of any kind that is sent now.
    pub(super) fn transmit(&self, now: Time, bytes: usize) -> Transmission<'_> {
        let mut state = self.state();
        state.in_flight_bytes += bytes;
        state.last_sent += 1;

        Transmission { link: self, number: state.last_sent, sent_at: now, bytes }
    }

    /// Returns true at most once per `interval`, so that all late messages share one probe.
    pub(super) fn take_probe_turn(&self, now: Time, interval: Duration) -> bool {
        let mut state = self.state();
        if now < state.next_probe_at {
            return false;
        }

        state.next_probe_at = now + interval;
        true
    }
}

/// A message that counts as in flight until this is dropped.
pub(super) struct Transmission<'a> {
    link: &'a ReplicationLink,
    number: u64,
    sent_at: Time,
    bytes: usize,
}

impl Transmission<'_> {
    pub(super) fn record_reply(&self, now: Time) {
        let mut state = self.link.state();
        state.last_answered = state.last_answered.max(self.number);
        state.heard_at = now;

        let round_trip = now.since(self.sent_at);
        if round_trip >= state.recent_round_trip(now) {
            state.longest_round_trip = round_trip;
            state.longest_round_trip_at = now;
        }
    }

    /// Whether the peer has answered a later message.
    pub(super) fn is_overtaken(&self) -> bool {
        self.link.state().last_answered > self.number
    }
}

impl Drop for Transmission<'_> {
    fn drop(&mut self) {
        self.link.state().in_flight_bytes -= self.bytes;
    }
}

/// The links to all peers. The map is locked before a link.
#[derive(Default)]
pub(in crate::node::replication) struct ReplicationLinks {
    links: Mutex<BTreeMap<NodeId, Arc<ReplicationLink>>>,
    /// The longest delay that a slow link can excuse.
    max_grace: Duration,
    /// Until this time, the peers count as busy with large values.
    bulk_until_nanos: AtomicU64,
}

impl ReplicationLinks {
    pub(in crate::node::replication) fn new(max_grace: Duration) -> Self {
        Self { links: Mutex::default(), max_grace, bulk_until_nanos: AtomicU64::new(0) }
    }

    /// Records a replication message from any peer.
    pub(in crate::node::replication) fn record_received(&self, now: Time, bytes: usize) {
        if bytes >= BULK_MIN_BYTES {
            self.bulk_until_nanos.store((now + BULK_MEMORY).as_nanos(), Ordering::Relaxed);
        }
    }

    pub(in crate::node::replication) fn to(&self, peer: &NodeId, now: Time) -> Arc<ReplicationLink> {
        let mut links = self.links.lock();
        if let Some(link) = links.get(peer) {
            return Arc::clone(link);
        }

        links.retain(|_, link| Arc::strong_count(link) > 1 || now.since(link.state().heard_at) < IDLE_LINK_MEMORY);

        let link = Arc::new(ReplicationLink::new());
        links.insert(peer.clone(), Arc::clone(&link));
        link
    }

    /// Whether every peer that has replied recently has been slow to do so.
    pub(in crate::node::replication) fn are_all_slow(&self, now: Time) -> bool {
        let links = self.links.lock();

        links.values().all(|link| {
            let state = link.state();
            now.since(state.heard_at) >= ROUND_TRIP_MEMORY || state.longest_round_trip >= SLOW_ROUND_TRIP
        })
    }

    /// When the silence of a peer begins, if it has owed a reply since `awaited_since`. Any reply restarts the wait,
    /// and a slow or busy link extends it.
    pub(in crate::node::replication) fn silence_begins_at(&self, peer: &NodeId, awaited_since: Time) -> Time {
        let links = self.links.lock();
        let Some(link) = links.get(peer) else { return awaited_since };

        let state = link.state();
        let since = awaited_since.max(state.heard_at);
        let transmission = Duration::from_secs_f64(state.in_flight_bytes as f64 / ASSUMED_BYTES_PER_SECOND);
        let grace = 2 * state.recent_round_trip(since) + transmission;
        drop(state);

        // If several peers owe a reply and none responds, the fault is more likely in this node's own link.
        let awaited_peers = links.values().filter(|link| link.state().in_flight_bytes > 0).count();
        let has_heard_any = links.values().any(|link| link.state().heard_at > since);
        let are_peers_busy = since.as_nanos() < self.bulk_until_nanos.load(Ordering::Relaxed);
        if (awaited_peers > 1 && !has_heard_any) || are_peers_busy {
            return since + self.max_grace;
        }

        since + grace.min(self.max_grace)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::types::{Incarnation, NodeName};

    fn id(name: &str) -> NodeId {
        NodeId { node: NodeName::new(name).unwrap(), incarnation: Incarnation { start: 1, id: uuid::Uuid::nil() } }
    }

    fn at(millis: u64) -> Time {
        Time::ZERO + Duration::from_millis(millis)
    }

    #[test]
    fn replies_and_bytes_in_flight_postpone_a_peers_silence_up_to_a_limit() {
        let links = ReplicationLinks::new(Duration::from_secs(2));
        let link = links.to(&id("a"), at(0));

        let first = link.transmit(at(0), 250_000);
        assert_eq!(links.silence_begins_at(&id("a"), at(0)), at(500));

        first.record_reply(at(300));
        drop(first);
        assert_eq!(links.silence_begins_at(&id("a"), at(0)), at(900));
        assert_eq!(links.silence_begins_at(&id("a"), at(9000)), at(9000));

        let _large = link.transmit(at(9000), 8_000_000);
        assert_eq!(links.silence_begins_at(&id("a"), at(9000)), at(11_000));
    }

    #[test]
    fn a_node_that_hears_none_of_its_peers_suspects_its_own_link() {
        let links = ReplicationLinks::new(Duration::from_secs(2));
        let peers = ["a", "b"].map(|name| links.to(&id(name), at(0)));
        let messages = peers.each_ref().map(|link| link.transmit(at(10), 500));
        assert_eq!(links.silence_begins_at(&id("a"), at(10)), at(2010));

        messages[1].record_reply(at(11));
        assert_eq!(links.silence_begins_at(&id("a"), at(10)), at(11));
    }
}
