//! The ring protocol as a pure state machine, one per incarnation of a node.
//!
//! `handle(now, inputs)` returns actions, and [`Machine::next_wake`] gives the deadline for the next call. There is no
//! I/O, clock or randomness. Each step applies its inputs and then reconciles towards the plan. The machine is
//! level-triggered, so a lost or repeated input affects only timing. Start at `dispatch::step`.
//!
//! The data is in `state`, and the protocol's rules are functions over it. Each module uses only earlier ones:
//!
//! 1. `state`: the data, and shared queries on it.
//! 2. `generation`: starting a new generation after metadata loss.
//! 3. `coordinator`: failure detection and planning.
//! 4. `pacing`: congestion control for claims, new replicas and handoffs.
//! 5. `partition`: each partition's phases on this node, and its in-sync set.
//! 6. `lifecycle`: acquiring and renewing this node's lease, and ending the incarnation.
//! 7. `validate`: the invariants that test builds check in each step.
//! 8. `initial_sync`, `dispatch`, `queries`: what the methods of [`Machine`] do.
//!
//! Throughout, the *store* is the ring's bucket, and a write *lands* when the store applies it, which can happen after
//! it has timed out. A write is *settled* once its outcome is known. An incarnation is *gone* once it can never act
//! again. `guard::holds` is always true outside tests, which switch off one safety rule at a time to show that it is
//! needed.

mod coordinator;
mod dispatch;
mod generation;
mod initial_sync;
mod lifecycle;
mod pacing;
mod partition;
mod queries;
mod state;
mod succession;
#[cfg(test)]
mod tests;
#[cfg(feature = "guard-switches")]
mod validate;

use crate::ring::io::{Action, Input};
use crate::ring::settings::{Identity, Timing};
use crate::types::Time;

use generation::restore;
use state::MachineState;

pub(crate) use coordinator::gc::{ExpiredFailure, GcRound, StaleRecords};
pub(crate) use generation::restore::Inheritance;

/// The ring state machine of one incarnation of a node.
#[derive(Debug, Clone)]
pub(crate) struct Machine {
    state: MachineState,
}

impl Machine {
    /// Creates the machine for a node that inherits nothing.
    #[cfg(test)]
    pub(crate) fn new(identity: Identity, timing: Timing, now: Time) -> Self {
        Self { state: MachineState::new(identity, timing, now) }
    }

    /// Creates the machine for an incarnation that may have had predecessors.
    pub(crate) fn inheriting(identity: Identity, timing: Timing, now: Time, inheritance: Inheritance) -> Self {
        let mut state = MachineState::new(identity, timing, now);
        restore::seed(&mut state, inheritance);

        Self { state }
    }

    /// One step: applies the inputs in order, reconciles once, and returns the actions to execute, in order. Nothing
    /// else changes the machine. Inputs are ignored once the incarnation has ended.
    pub(crate) fn handle(&mut self, now: Time, inputs: impl IntoIterator<Item = Input>) -> Vec<Action> {
        dispatch::step(&mut self.state, now, inputs)
    }

    /// The latest time at which to call [`Machine::handle`] again, even without new input.
    pub(crate) fn next_wake(&self) -> Option<Time> {
        dispatch::next_wake(&self.state)
    }
}
