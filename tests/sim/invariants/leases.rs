//! Checks lease writes: which node may end a lease and when, and that no healthy node is evicted.

use std::time::Duration;

use nats_ring::internals::coord::{Lease, LeaseState, Revision};
use nats_ring::internals::testing::{NodeProcess, ObservedWrite, ProcessChange};
use nats_ring::testing::Link;
use nats_ring::types::{Incarnation, NodeId, NodeName};

use super::outage::Outage;
use super::{HashMap, Held, ensure};

const FOLLOWS: &str = "a lease ends by its holder's word, or a lease after its last renewal";
const REACHABLE: &str = "who cannot be reached does not renew its lease";
const ENDED: &str = "nothing is executed by whose lease has ended";
const HEALTHY: &str = "nobody healthy and connected is evicted";
/// Rate of the fastest permitted clock, relative to true time.
const FASTEST: f64 = 1.05;

#[derive(Debug, Clone)]
struct Written {
    lease: Lease,
    revision: Revision,
    at: Duration,
    by: NodeProcess,
}

impl Written {
    /// Whether `write` replaced this lease only because a rollback reused its revision. The write was sent before this
    /// lease existed, by a node unaware of the rollback.
    fn is_met_by_chance(&self, write: &ObservedWrite) -> bool {
        write.expected == self.revision && write.sent_at < self.at
    }
}

/// The process state that affects heartbeats.
#[derive(Debug, Clone, Copy, Default)]
struct Health {
    number: u32,
    runs: bool,
    paused: bool,
    wedged: bool,
    cut: bool,
    withdrawn: bool,
    /// The last incarnation that a withdrawal ended. Its lease stays live if the store was down.
    withdrawn_incarnation: Option<Incarnation>,
    /// When it last rejoined after a withdrawal.
    rejoined: Option<Duration>,
    /// When its main (non-heartbeat) connection went down.
    unreachable: Option<Duration>,
    /// When it was last stopped, wedged or resumed.
    stopped: Duration,
    /// Whether it has sent a leave notification, delivered or not.
    leaves: bool,
    /// When it last became unhealthy or recovered.
    ill: Duration,
}

impl Health {
    fn is_ill(&self) -> bool {
        !self.runs || self.paused || self.wedged || self.cut || self.withdrawn
    }
}

/// A read in flight when the store stops responding takes its full timeout, during which its node may see no updates.
const BLIND: Duration = Duration::from_secs(5);

/// All leases and the health of their holders.
#[derive(Default)]
pub(crate) struct Leases {
    written: HashMap<NodeName, Written>,
    health: HashMap<NodeName, Health>,
    /// Whether the store is faulty. `store_was_ill` is when it last failed or recovered.
    store_ill: bool,
    store_was_ill: Duration,
    /// Until when each node's link delays its heartbeats.
    pub(super) slow_until: HashMap<NodeName, Duration>,
    pub(crate) outage: Outage,
    /// Number of evictions. A misbehaving hook can cost a node its lease, and the loop may wait for that.
    pub(crate) evictions: u32,
}

impl Leases {
    /// Forgets all leases after a rollback or recreation of the store.
    pub(crate) fn forget(&mut self, at: Duration) {
        self.written.clear();
        self.store_was_ill = at;
    }

    /// Records a new generation. Each node ends its incarnation on learning of it, and takes a new lease once its
    /// service has released its partitions. The old lease is not renewed meanwhile and may be evicted.
    pub(crate) fn begins_anew(&mut self, at: Duration) {
        self.store_was_ill = at;
    }

    pub(crate) fn removed(&mut self, node: &NodeName) {
        self.written.remove(node);
    }

    pub(crate) fn store(&mut self, ill: bool, at: Duration) {
        self.store_ill = ill;
        self.store_was_ill = at;
    }

    pub(crate) fn process(&mut self, of: &NodeProcess, change: ProcessChange, at: Duration) {
        let health = self.health.entry(of.node.clone()).or_default();
        match change {
            ProcessChange::Started => {
                *health = Health { number: of.number, runs: true, ..Health::default() };
            }
            ProcessChange::Crashed => health.runs = false,
            ProcessChange::Leaving => {}
            ProcessChange::Paused => health.paused = true,
            ProcessChange::Resumed => health.paused = false,
            ProcessChange::Wedged => health.wedged = true,
            ProcessChange::Unwedged => health.wedged = false,
        }

        health.stopped = at;
        health.ill = at;
    }

    pub(crate) fn link(&mut self, of: &NodeProcess, (link, heartbeat): (Link, Link), at: Duration) {
        let health = self.health.entry(of.node.clone()).or_default();
        health.cut = link != Link::Up || heartbeat != Link::Up;
        health.unreachable = (link == Link::Down).then(|| health.unreachable.unwrap_or(at));
        health.ill = at;
    }

    pub(crate) fn set_withdrawn(&mut self, of: &NodeProcess, is_withdrawn: bool, at: Duration) {
        let health = self.health.entry(of.node.clone()).or_default();
        health.withdrawn = is_withdrawn;
        health.ill = at;
        health.withdrawn_incarnation = self.written.get(&of.node).map(|written| written.lease.incarnation);
        health.rejoined = health.rejoined.max((!is_withdrawn).then_some(at));
    }

    pub(crate) fn is_withdrawn(&self, of: &NodeProcess) -> bool {
        self.health.get(&of.node).is_some_and(|health| health.withdrawn)
    }

    /// Records an in-flight lease write. A node that gives up its lease is leaving even if the write is lost.
    pub(crate) fn sent(&mut self, by: &NodeProcess, lease: &Lease) {
        let health = self.health.entry(by.node.clone()).or_default();
        health.leaves |= lease.state == LeaseState::Left && health.number == by.number;
    }

    /// When this process was last stopped, wedged or resumed.
    pub(crate) fn stopped_at(&self, of: &NodeProcess) -> Duration {
        self.health.get(&of.node).map_or(Duration::ZERO, |health| health.stopped)
    }

    /// Whether this node runs, holds its lease and is connected, as far as can be seen from outside.
    pub(crate) fn is_there(&self, id: &NodeId) -> bool {
        let health = self.health.get(&id.node).copied().unwrap_or_default();
        let of_its_process = self.written.get(&id.node).is_some_and(|written| written.by.number == health.number);
        self.is_live(id) == Some(true)
            && of_its_process
            && !health.is_ill()
            && !health.leaves
            && health.withdrawn_incarnation != Some(id.incarnation)
    }

    /// Checks that an executing node has neither given up its lease nor been evicted.
    pub(crate) fn executed(&self, by: &NodeId) -> Held {
        ensure(self.is_live(by) != Some(false), ENDED, || {
            format!("{by}, its lease is {:?}", self.written.get(&by.node))
        })
    }

    /// Records that the process exited by itself.
    pub(crate) fn ended(&mut self, node: &NodeName, at: Duration) {
        let health = self.health.entry(node.clone()).or_default();
        health.runs = false;
        health.ill = at;
    }

    /// Whether this incarnation holds its lease, as far as is known.
    pub(crate) fn is_live(&self, id: &NodeId) -> Option<bool> {
        let written = self.written.get(&id.node)?;
        Some(written.lease.incarnation == id.incarnation && written.lease.state == LeaseState::Live)
    }

    /// Checks a lease write that was assigned `revision`.
    pub(crate) fn wrote(
        &mut self,
        node: &NodeName,
        lease: Lease,
        (write, revision): (&ObservedWrite, Revision),
        at: Duration,
    ) -> Held {
        let by = &write.by;
        let before = self.written.get(node).cloned();

        // A write that matched a reused revision is exempt, but later writes are checked against it.
        let meant = before.as_ref().filter(|before| !before.is_met_by_chance(write));
        let held = meant.filter(|before| !self.is_given_up(before, &lease, write)).map_or(Ok(()), |before| {
            follows(before, &lease, at)?;

            if lease.state == LeaseState::Evicted {
                self.outage.evicted(node, before.lease.lease_ms, (write, self.stopped_at(by)))?;
            }

            self.is_reachable(before, &lease, write)?;
            self.is_not_evicted_in_health(node, before, &lease, at)
        });

        let ended = lease.state != LeaseState::Live;
        let holder = match before {
            Some(before) if ended => before.by,
            _ => by.clone(),
        };

        self.evictions += u32::from(lease.state == LeaseState::Evicted);
        self.written.insert(node.clone(), Written { lease, revision, at, by: holder });

        held
    }

    /// Whether this write ends a dead process's lease on its behalf, sent by the parent that saw it die, or is
    /// sent by a node that withdraws.
    fn is_given_up(&self, before: &Written, after: &Lease, write: &ObservedWrite) -> bool {
        let health = self.health.get(&write.by.node).filter(|health| health.number <= write.by.number);
        let dead = health.is_none_or(|health| !health.runs || health.number != write.by.number);
        let same = before.lease.incarnation == after.incarnation && before.lease.state == LeaseState::Live;
        let withdraws = health.is_some_and(|health| health.withdrawn || health.rejoined >= Some(write.sent_at));

        (dead || withdraws) && same && before.by == write.by && after.state == LeaseState::Evicted
    }

    /// Checks that an unreachable node stops renewing, even if its heartbeats would get through.
    fn is_reachable(&self, before: &Written, after: &Lease, write: &ObservedWrite) -> Held {
        let renews = after.state == LeaseState::Live && after.incarnation == before.lease.incarnation;
        let health = self.health.get(&write.by.node).filter(|health| health.number == write.by.number);
        let Some((since, stopped)) = health.and_then(|health| Some((health.unreachable?, health.stopped))) else {
            return Ok(());
        };

        let half = Duration::from_millis(before.lease.lease_ms).mul_f64(FASTEST + 0.005) / 2;
        ensure(!renews || write.sent_at <= since.max(stopped) + half, REACHABLE, || {
            format!("{} renews with a heartbeat sent at {:?}, unreachable since {since:?}", write.by, write.sent_at)
        })
    }

    /// A running, responsive and connected node keeps its lease while the store is healthy.
    fn is_not_evicted_in_health(&self, node: &NodeName, before: &Written, after: &Lease, at: Duration) -> Held {
        let evicted = before.lease.state == LeaseState::Live && after.state == LeaseState::Evicted;
        let health = self.health.get(node).copied().unwrap_or_default();
        let lives = health.number == before.by.number && !health.is_ill();

        if !evicted || !lives || self.store_ill {
            return Ok(());
        }

        // Allow one full lease of health, plus time for a heartbeat in flight or awaiting retry.
        let lease = Duration::from_millis(before.lease.lease_ms);
        let slow_until = self.slow_until.get(node).map_or(Duration::ZERO, |until| at.min(*until));
        let well_since = health.ill.max(slow_until).max(self.store_was_ill) + BLIND;

        ensure(at < well_since + lease.mul_f64(FASTEST) + lease / 2, HEALTHY, || {
            format!("{node} (start {}) is evicted at {at:?}, well since {well_since:?}", before.lease.incarnation.start)
        })
    }
}

/// The same incarnation never writes again after its lease has ended; start numbers grow; and a live lease is ended by
/// others only a whole lease after its last renewal.
fn follows(before: &Written, after: &Lease, at: Duration) -> Held {
    let Written { lease: old, at: written, .. } = before;
    let Incarnation { start: was, .. } = old.incarnation;
    let is = after.incarnation.start;
    let same = old.incarnation == after.incarnation;

    ensure(!same || old.state == LeaseState::Live, FOLLOWS, || format!("{old:?} is followed by {after:?}"))?;
    ensure(same || is > was, FOLLOWS, || format!("start number {is} after {was}"))?;

    let taken = old.state == LeaseState::Live && (!same || after.state == LeaseState::Evicted);
    let silent = at.saturating_sub(*written);
    let least = Duration::from_millis(old.lease_ms).div_f64(FASTEST + 0.001);

    ensure(!taken || silent >= least, FOLLOWS, || format!("{old:?} is ended as {after:?} after {silent:?} of silence"))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use nats_ring::types::Time;
    use uuid::Uuid;

    use super::*;

    /// Incarnation `life` of `n1` writes its lease. Times are in seconds; the write expects `expected` and is assigned
    /// `revision`.
    fn writes(leases: &mut Leases, life: u128, [sent, taken]: [u64; 2], [expected, revision]: [u64; 2]) -> Held {
        let by = NodeProcess { node: NodeName::new("n1").unwrap(), number: 1 };
        let incarnation = Incarnation { start: 1, id: Uuid::from_u128(life) };
        let lease = Lease { incarnation, state: LeaseState::Live, beat: 0, lease_ms: 2000, resumed: None };

        let write = ObservedWrite {
            number: 1,
            by: by.clone(),
            heartbeat: true,
            key: "lease.n1".to_owned(),
            expected: Revision(expected),
            value: Bytes::new(),
            sent_at: Duration::from_secs(sent),
            sent_local: Time::ZERO,
        };

        leases.wrote(&by.node, lease, (&write, Revision(revision)), Duration::from_secs(taken))
    }

    /// The store loses a lease at revision 38, and the next incarnation's lease reuses that revision. The store then
    /// accepts a heartbeat of the previous incarnation, sent at second `sent` for revision `expected`.
    fn former_life_beats(sent: u64, expected: u64) -> Result<(), &'static str> {
        let mut leases = Leases::default();
        writes(&mut leases, 1, [1, 1], [0, 38]).unwrap();
        leases.forget(Duration::from_secs(2));
        writes(&mut leases, 2, [5, 6], [0, 38]).unwrap();

        writes(&mut leases, 1, [sent, 7], [expected, 39]).map_err(|broken| broken.invariant)
    }

    #[test]
    fn a_heartbeat_unaware_of_a_rollback_may_match_a_reused_revision() {
        assert_eq!(former_life_beats(1, 38), Ok(()));
        assert_eq!(former_life_beats(3, 38), Ok(()));

        // Sent after the new lease existed, or expecting a different revision.
        assert_eq!(former_life_beats(7, 38), Err(FOLLOWS));
        assert_eq!(former_life_beats(3, 37), Err(FOLLOWS));
    }
}
