//! Checks which requests through a node may fail while links are slow or saturated.

use nats_ring::rpc::CallError;
use nats_ring::types::{Consistency, NodeName};

use crate::invariants::ensure;
use crate::load::Wanted;
use crate::world::World;

const RECOVERS: &str = "all keys are served within five leases of one node becoming slow";
const SHEDS_LOAD: &str = "saturation fails requests only as overloaded";

/// What the ring promises a request when it begins.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Promise {
    Nothing,
    Success,
    SuccessOrOverloaded,
}

impl Promise {
    pub(crate) fn of_request(world: &World, wanted: Wanted, node: &NodeName) -> Self {
        if world.witness.ask(|judge| judge.saturation.is_some()) {
            return Self::SuccessOrOverloaded;
        }

        // `strong` may need the slow node's replica.
        let must_succeed = world.must_have_recovered(node) && wanted.level != Some(Consistency::Strong);
        if must_succeed { Self::Success } else { Self::Nothing }
    }

    pub(crate) fn check_failure(self, world: &World, error: &CallError) {
        world.witness.judge(|_, at| {
            let describe = || format!("at {at:?}: {error}");
            match self {
                Self::Nothing => Ok(()),
                Self::Success => ensure(false, RECOVERS, describe),
                Self::SuccessOrOverloaded => ensure(error.code() == "overloaded", SHEDS_LOAD, describe),
            }
        });
    }
}
