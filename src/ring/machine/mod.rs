//! The ring protocol as a pure state machine, one per incarnation of a node.
//!
//! `step(now, input)` returns actions, and [`Machine::next_wake`] gives the deadline for the next call. There is no
//! I/O, clock or randomness. Each step applies its input and then reconciles towards the plan. The machine is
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
#[cfg(test)]
mod tests;
#[cfg(feature = "guard-switches")]
mod validate;

use std::collections::BTreeSet;
use std::time::Duration;

use crate::coord::{GenerationStart, MemberFacts, Revision};
use crate::ring::io::{Action, Input, RefillOutcome, RefillRequest};
use crate::ring::metadata_backup::MetadataBackup;
use crate::ring::settings::{Identity, Timing};
use crate::types::{Epoch, NodeId, NodeName, PartitionId, Time};

use coordinator::{gc, planning};
use generation::{fencing, restore};
use state::MachineState;

pub(crate) use coordinator::gc::{ExpiredFailure, GcRound, StaleRecords};

/// The ring state machine of one incarnation of a node.
#[derive(Debug, Clone)]
#[doc(hidden)]
pub struct Machine {
    state: MachineState,
}

impl Machine {
    /// Creates the machine for a node that is starting.
    pub fn new(identity: Identity, timing: Timing, now: Time) -> Self {
        Self { state: MachineState::new(identity, timing, now) }
    }

    /// Seeds the machine with the records that the previous incarnation remembered.
    #[must_use]
    pub(crate) fn with_backup(mut self, remembered: MetadataBackup) -> Self {
        restore::seed(&mut self.state, remembered);
        self
    }

    /// Records what `meta` says about the start of this generation.
    pub(crate) fn set_generation_start(&mut self, start: GenerationStart) {
        self.state.generation_start = start;
    }

    /// The longest lease among the nodes that may be acting.
    pub(crate) fn longest_lease(&self) -> Duration {
        fencing::longest_lease(&self.state)
    }

    /// How long this node may serve with its followers' confirmation once its gate has closed.
    pub(crate) fn max_suspension(&self) -> Duration {
        fencing::max_suspension(&self.state)
    }

    /// Records the partitions of which the node's files had no replica.
    pub(crate) fn set_missing_replicas(&mut self, missing: BTreeSet<PartitionId>) {
        self.state.restoring.missing_replicas = missing;
    }

    /// Records the ID of the incarnation whose files this one resumes from, if it does.
    pub(crate) fn set_saved_by(&mut self, id: Option<uuid::Uuid>) {
        let previous = self.state.identity.former.as_ref().map(|membership| membership.was);
        self.state.restoring.saved_by = previous.filter(|previous| Some(previous.id) == id);
        self.state.restoring.backup.set_saved_by(self.state.restoring.saved_by);
    }

    /// Applies an input and returns the actions to execute, in order. Inputs are ignored once the incarnation has
    /// ended.
    pub fn step(&mut self, now: Time, input: Input) -> Vec<Action> {
        dispatch::step(&mut self.state, now, input)
    }

    /// The latest time at which to call [`Machine::step`] again, even without new input.
    pub fn next_wake(&self) -> Option<Time> {
        dispatch::next_wake(&self.state)
    }

    /// Records the store's revision. Call this before passing in the records read at that revision.
    pub(crate) fn record_store_revision(&mut self, revision: Revision) {
        self.state.store_revision = self.state.store_revision.max(revision);
    }

    /// Restarts the time limits of the handoffs' `on_release` hooks, and of a drain that waits for them.
    pub(crate) fn extend_releases(&mut self, now: Time) {
        self.extend_drain(now);
        partition::hooks::extend_releases(&mut self.state);
    }

    /// Restarts the time limit of a handoff that waits for calls in the service.
    pub(crate) fn extend_parking(&mut self, now: Time, partition: PartitionId, epoch: Epoch) {
        let deadline = now + self.state.timing.move_timeout;
        partition::handoff::extend_parking(&mut self.state.slots, partition, epoch, deadline);
    }

    /// The refills to start after a step.
    pub(crate) fn take_refills(&mut self) -> Vec<RefillRequest> {
        std::mem::take(&mut self.state.refills.requests)
    }

    /// The partitions that this node may have to take over, if they have changed since the last call.
    pub(crate) fn take_vacant(&mut self) -> Option<&BTreeSet<PartitionId>> {
        let refills = &mut self.state.refills;
        let was_published = std::mem::replace(&mut refills.is_vacant_published, true);

        (!was_published).then_some(&refills.vacant)
    }

    /// Records that a refill is making progress. Returns `false` if it should stop.
    pub(crate) fn continue_refill(&mut self, now: Time, request: &RefillRequest) -> bool {
        partition::refill::note_progress(&mut self.state, now, request)
    }

    /// Records the outcome of a refill, on which the next step acts.
    pub(crate) fn finish_refill(&mut self, request: &RefillRequest, outcome: RefillOutcome) {
        partition::refill::finish(&mut self.state, request, outcome);
    }

    /// Changes the facts that the next step announces in the member record.
    pub(crate) fn set_facts(&mut self, facts: &MemberFacts) {
        self.state.identity.version = facts.encode();
    }

    /// Loses all partitions and ends the incarnation. The next step returns the actions.
    pub(crate) fn withdraw(&mut self, now: Time, reason: String) {
        self.state.now = self.state.now.max(now);
        lifecycle::shutdown::withdraw(&mut self.state, reason);
    }

    /// Keeps a drain from releasing partitions without a successor while one of the `running` nodes may return.
    pub(crate) fn await_successors(&mut self, running: BTreeSet<NodeName>) {
        lifecycle::shutdown::await_successors(&mut self.state, running);
    }

    /// Records that a member cannot catch up from the log. Call this before passing in its [`Input::Silent`].
    pub(crate) fn mark_needs_full_sync(&mut self, partition: PartitionId, epoch: Epoch, node: &NodeId) {
        partition::followers::needs_full_sync(&mut self.state, partition, epoch, node);
    }

    /// Restarts the drain timeout, because the drain has made progress.
    pub(crate) fn extend_drain(&mut self, now: Time) {
        self.state.drain_progress_at = now;
    }

    /// Sets the degraded nodes, which get no new assignments from the next step on. Ignored if they are more than half
    /// of the members, because the rest would be overloaded in turn.
    pub(crate) fn set_degraded(&mut self, degraded: BTreeSet<NodeName>) {
        planning::set_degraded(&mut self.state, degraded);
    }

    /// Sets the nodes whose service cannot execute requests. They hand off their partitions, but keep their replicas.
    pub(crate) fn set_unable_to_serve(&mut self, nodes: BTreeSet<NodeName>) {
        planning::set_unable_to_serve(&mut self.state, nodes);
    }

    /// See [`gc::begin_round`].
    pub(crate) fn begin_gc_round(&mut self, retention: Duration) -> GcRound {
        gc::begin_round(&mut self.state, retention)
    }

    /// See [`gc::take_stale`].
    #[cfg(feature = "testing")]
    pub(crate) fn take_stale(&mut self, retention: Duration) -> Vec<StaleRecords> {
        gc::take_stale(&mut self.state, retention)
    }
}
