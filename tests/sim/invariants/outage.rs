//! Checks that a store outage causes no evictions: none by a node that is itself disconnected, and none until every
//! node has had one lease to renew.

use std::time::Duration;

use nats_ring::internals::testing::ObservedWrite;
use nats_ring::types::NodeName;

use super::{Held, ensure};

const DEAF: &str = "nobody is evicted by who hears nothing itself";
const AWAY: &str = "nobody is evicted because the store was away";
/// Rates of the slowest and fastest permitted clocks.
const SLOWEST: f64 = 0.95;
const FASTEST: f64 = 1.051;
/// Upper bound on the time to execute a step.
const SLACK: Duration = Duration::from_millis(5);

/// The latest period in which no node could reach the store.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Outage {
    /// Outage flags for all of NATS and for JetStream alone.
    away: [bool; 2],
    from: Option<Duration>,
    until: Option<Duration>,
}

impl Outage {
    /// Records the start or end of a full NATS outage.
    pub(crate) fn nats(&mut self, away: bool, at: Duration) {
        self.set(0, away, at);
    }

    /// Records the start or end of a JetStream outage.
    pub(crate) fn jetstream(&mut self, away: bool, at: Duration) {
        self.set(1, away, at);
    }

    fn set(&mut self, which: usize, away: bool, at: Duration) {
        let was = self.away.contains(&true);
        self.away[which] = away;

        let is = self.away.contains(&true);
        if is && !was {
            self.from = Some(at);
            self.until = None;
        } else if was && !is {
            self.until = Some(at);
        }
    }

    /// Checks the eviction of `node` by `write`, whose sender was last stopped or resumed at `stopped`.
    pub(crate) fn evicted(&self, node: &NodeName, lease_ms: u64, (write, stopped): (&ObservedWrite, Duration)) -> Held {
        let (Some(from), sent) = (self.from, write.sent_at) else { return Ok(()) };

        let lease = Duration::from_millis(lease_ms);
        let how = || format!("{node} is evicted by {}, sent at {sent:?}: {self:?}", write.by);

        // A node may evict for a sixth of a lease after its last acknowledged heartbeat. A sender that was stopped
        // meanwhile is exempt.
        let deaf = from + lease.div_f64(6.0 * SLOWEST) + SLACK;
        let within = self.until.is_none_or(|until| sent < until);
        ensure(sent <= deaf || !within || stopped >= from, DEAF, how)?;

        let Some(until) = self.until else { return Ok(()) };

        // After a third of a lease without an acknowledgement, on any clock, every node restarts its observation.
        let all_noticed = until - from > lease.div_f64(3.0 * SLOWEST) + SLACK;
        let early = sent >= until && sent + SLACK < until + lease.div_f64(FASTEST);
        ensure(!all_noticed || !early, AWAY, how)
    }
}
