//! Makes the links of some seeds busy, so that `eventual` writes accumulate and forwarded plain requests share bundles.
//!
//! Their clients, most of them plain, all send at the same moments. The bus reports a cluster, so nodes relay responses.

use std::collections::BTreeMap;
use std::time::Duration;

use nats_ring::internals::rpc::Message;
use nats_ring::internals::testing::NodeProcess;

use crate::generator::Scenario;
use crate::ways::WAYS;

/// Earlier seeds have no bursts, so that the recorded ones replay unchanged.
pub(crate) const FIRST_SEED: u64 = 8_000_000_000;
const CLIENTS: usize = 12;
/// The requests of one client in one burst.
const REQUESTS: u32 = 3;
const REQUEST_GAP: Duration = Duration::from_millis(1);
/// The time between the rounds of a busy link, as timers round it.
const ROUND_GAPS: std::ops::RangeInclusive<Duration> = Duration::from_millis(4)..=Duration::from_millis(5);

/// What the bursts must reach.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Reached {
    BundledPlainRequest,
    RelayedResponse,
    /// A replication message that followed the previous one by exactly the interval of a busy link.
    AccumulatedRound,
}

pub(crate) fn adapt(scenario: &mut Scenario) {
    scenario.ways = WAYS;
    scenario.load.clients = CLIENTS;
    scenario.load.plain_percent = 75;
    scenario.load.requests *= 2;
}

/// The time from `now` to a client's request with this number. `think` is the mean time between its requests.
pub(crate) fn pause_before(request: u32, now: Duration, think: Duration) -> Duration {
    if !request.is_multiple_of(REQUESTS) {
        return REQUEST_GAP;
    }

    let period_ms = u64::try_from((think * REQUESTS).as_millis()).unwrap().max(1);
    Duration::from_millis(period_ms - u64::try_from(now.as_millis()).unwrap() % period_ms)
}

/// When each link last sent a replication message.
#[derive(Default)]
pub(crate) struct Rounds(BTreeMap<(NodeProcess, String), Duration>);

impl Rounds {
    /// Records a message, and returns whether it is an accumulated round.
    pub(crate) fn is_accumulated(&mut self, at: Duration, by: &NodeProcess, message: &Message) -> bool {
        if !message.subject.ends_with(".copy") {
            return false;
        }

        let previous = self.0.insert((by.clone(), message.subject.clone()), at);
        previous.is_some_and(|previous| ROUND_GAPS.contains(&(at - previous)))
    }
}

#[cfg(test)]
mod tests {
    use nats_ring::types::Consistency;

    use super::*;
    use crate::generator::FaultClass;
    use crate::run::run_seed;

    #[test]
    fn bursts_reach_accumulated_replication_and_bundled_forwarding() {
        // Without delays, only the interval can separate two messages by its length.
        let fits = |seed: &u64| {
            let scenario = Scenario::of(*seed);
            let rules = scenario.copying.map(|copying| copying.rules);

            scenario.fault_class == FaultClass::Planned
                && scenario.bus_delay.is_zero()
                && scenario.first_nodes > 2
                && rules.is_some_and(|rules| rules.replicas.get() > 1 && rules.consistency == Consistency::Eventual)
        };

        let seed = (FIRST_SEED..).find(fits).unwrap();
        let outcome = run_seed(seed);
        assert_eq!(outcome.broken, None, "replay it: make sim SEED={seed}");

        for reached in [Reached::BundledPlainRequest, Reached::RelayedResponse, Reached::AccumulatedRound] {
            let count = outcome.fired.count(reached);
            assert!(count >= 20, "seed {seed} reaches {reached:?} {count} times");
        }
    }
}
