//! The five ways in which a command reaches an owner's engine, and the scenarios that use them.
//!
//! The seed modulo 6 selects a local command (0), a local JSON batch (1), a bundled call (2), a synchronous job (3), an
//! asynchronous job (4), or all five (5). A command that cannot take the selected way becomes a job. Batches contain
//! only `get` and `set`. A local execution takes no simulated time, so its seed for `gate-after` runs without
//! `gate-before`. `cargo test --test sim ways:: -- --nocapture` prints a failing seed for each way and guard.
//!
//! `local` observes executions that bypass the wrapping service, `batch` sends JSON batches, and `tests` shows that
//! each way is reached and needs its ownership checks.

pub(crate) mod batch;
pub(crate) mod local;
mod tests;

use std::time::Duration;

use nats_ring::testing::Link;
use rand::RngExt;
use rand::rngs::SmallRng;

use crate::generator::{FaultClass, Scenario, one_of};
use crate::schedule::{Action, Wires};

/// Earlier seeds use only jobs, so that the recorded ones replay unchanged.
pub(crate) const FIRST_SEED: u64 = 6_000_000_000;
/// Number of faults added to a schedule, each of which outlasts a node's lease.
const LEASE_FAULTS: usize = 3;

/// A way into the engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Way {
    LocalCommand,
    LocalBatch,
    BundledCall,
    SynchronousJob,
    AsynchronousJob,
}

pub(crate) const WAYS: &[Way] =
    &[Way::LocalCommand, Way::LocalBatch, Way::BundledCall, Way::SynchronousJob, Way::AsynchronousJob];

/// Seeds select each way in turn, and then all of them. A request that cannot take a selected way becomes a job.
pub(crate) fn selected_by(seed: u64) -> &'static [Way] {
    let Some(offset) = seed.checked_sub(FIRST_SEED) else { return &[] };

    let index = offset % (WAYS.len() as u64 + 1);
    WAYS.get(index as usize).map_or(WAYS, std::slice::from_ref)
}

/// Changes a scenario so that requests take the selected ways, also at owners whose leases have expired.
pub(crate) fn adapt(rng: &mut SmallRng, scenario: &mut Scenario) {
    // A caller without request IDs has no access to its node's engine.
    scenario.load.nameless = false;

    // A request that takes time is an asynchronous job. With at most 1 ms, that applies to half of the keys.
    match scenario.ways {
        [Way::AsynchronousJob] => {}
        [_] => scenario.load.execution_ms = 0,
        _ => scenario.load.execution_ms = 1,
    }

    if scenario.fault_class == FaultClass::Planned {
        return;
    }

    for _ in 0..LEASE_FAULTS {
        let at = scenario.heals_at.mul_f64(rng.random_range(0.1..0.8));
        scenario.schedule.push((at, lease_fault(rng, scenario.timing.lease)));
    }

    scenario.schedule.sort_by_key(|(at, _)| *at);
}

/// A fault that closes a node's gate, while the node keeps its data and its callers.
fn lease_fault(rng: &mut SmallRng, lease: Duration) -> Action {
    let who = rng.random_range(0..1000);
    let lasts = lease.mul_f64(rng.random_range(0.8..2.0));
    let faults = [
        Action::Pause { who, lasts },
        Action::Wedge { who, lasts },
        Action::Cut { who, wires: Wires::Heartbeat, link: Link::Silent, lasts },
        Action::Cut { who, wires: Wires::Both, link: Link::Silent, lasts },
    ];

    one_of(rng, &faults)
}
