//! One step of the machine: routes the input to its handler, then advances every part in a fixed order. Start at
//! [`step`].

use super::coordinator::{self, failure_detector, gc, planning};
use super::generation::restore;
use super::lifecycle::{self, own_lease, records, shutdown};
use super::pacing;
use super::partition::{self, followers, grace, handoff, hooks, recovery, refill, replica_set};
use super::state::{LeasePermissions, MachineState, ReconcileContext, Stage, Wakes};
use super::succession;
use crate::coord::{CasError, Key, Record, Revision, Update};
use crate::ring::event::Event;
use crate::ring::failure::StepFailure;
use crate::ring::io::{Action, IncarnationOutcome, Input, OpId};
use crate::types::Time;
use crate::types::guard::{self, Guard};

/// Applies the inputs, then reconciles. Returns the actions that both produced.
pub(super) fn step(state: &mut MachineState, now: Time, inputs: impl IntoIterator<Item = Input>) -> Vec<Action> {
    state.now = state.now.max(now);

    for input in inputs {
        if state.stage != Stage::Over {
            handle_input(state, input);
        }
    }

    if state.stage != Stage::Over {
        if restore::has_outlived_files(state) {
            shutdown::restart_without_replicas(state);
        } else if succession::is_overtaken(state) {
            shutdown::end_as_overtaken(state);
        }

        advance(state);

        // A node that has declined a handoff changes where the other partitions go.
        while pacing::resume(state) || state.refills.take_new_decline() {
            advance(state);
        }
    }

    #[cfg(feature = "guard-switches")]
    super::validate::node(state);

    std::mem::take(&mut state.actions)
}

fn handle_input(state: &mut MachineState, input: Input) {
    if input.concerns_membership() {
        coordinator::mark_membership_dirty(&mut state.coordination);
    }

    match input {
        Input::Wake => {}
        Input::RingSnapshot(updates) => {
            for update in updates {
                apply_update(state, update);

                // Only tests switch the guard off, to show that acting on part of a snapshot is unsafe.
                if !guard::holds(Guard::SnapshotAsUnit) {
                    state.ring_seen = true;
                    advance(state);
                }
            }

            state.ring_seen = true;
        }
        Input::RingChange(update) => apply_update(state, update),
        Input::LeaseSnapshot { all, leases } => {
            failure_detector::forget_removed_leases(state, all, &leases);
            leases.into_iter().for_each(|update| apply_update(state, update));
            state.leases_seen = true;
            state.coordination.all_leases_seen |= all;
        }
        Input::LeaseChange(update) => apply_update(state, update),
        Input::Cas { op, result } => cas_done(state, op, result),
        // A node that is giving up its lease starts and hands off nothing more.
        Input::Hook { .. } | Input::Idle { .. } | Input::Transferred { .. } if state.is_giving_up() => {}
        Input::Recovered { partition, epoch, result } => recovery::handle_result(state, partition, epoch, result),
        Input::RecoveryYielded { partition, epoch, cause } => recovery::give_way(state, partition, epoch, cause),
        // This node began to receive a full sync, so it must check again whether that replica is wanted here.
        Input::CopyBegun { partition } => replica_set::full_sync_begun(state, partition),
        Input::CaughtUp { partition, epoch, node, op } => followers::caught_up(state, partition, epoch, &node, op),
        Input::Silent { partition, epoch, node, needs_full_sync } => {
            followers::went_silent(state, partition, epoch, &node, needs_full_sync);
        }
        Input::Heard { partition, epoch, node } => followers::responded(state, partition, epoch, &node),
        Input::Hook { op, result } => {
            hooks::hook_done(state, op, result);
            shutdown::finish_if_losses_notified(state);
        }
        Input::Idle { partition, epoch } => handoff::mark_idle(&mut state.slots, partition, epoch),
        Input::Busy { partition, epoch } => handoff::extend_parking(state, partition, epoch),
        Input::Flushing => hooks::extend_releases(state),
        Input::Refilled(request, outcome) => refill::finish(state, &request, outcome),
        Input::JobGrace(grace) => state.job_grace = grace,
        Input::JobsEnded { op, partition } => grace::end_wait(state, op, partition),
        Input::Pressure { partition } => handoff::abandon_under_pressure(state, partition),
        Input::Transferred { partition, epoch, result } => handoff::transfer_done(state, partition, epoch, result),
        Input::Offered { op, offer } => handoff::handle_offer(state, op, &offer),
        Input::OfferRefused { partition, epoch, reason } => {
            handoff::offer_rejected(state, partition, epoch, StepFailure::rejected_offer(reason));
        }
        Input::Connection(up) => own_lease::connection_changed(state, up),
        Input::StoreReset(reason) => shutdown::store_reset(state, reason),
        Input::Drain => shutdown::request_drain(state),
        Input::DrainForGood => shutdown::drain_permanently(state),
        // The result of `Action::LetGo`: this draining node has released all its subscriptions.
        Input::LetGone => shutdown::subscriptions_released(&mut state.stage),
        Input::GiveUp(reason) => shutdown::drain_after_failure(state, reason),
        Input::DrainProgress(at) => state.drain_progress_at = state.drain_progress_at.max(at),
        Input::Running(nodes) => shutdown::await_successors(state, nodes),
        Input::Withdraw(reason) => shutdown::withdraw(state, reason),
        Input::Facts(facts) => state.identity.facts = facts,
        Input::Degraded(nodes) => planning::set_degraded(state, nodes),
        Input::FirstChange => state.coordination.has_changes = true,
        Input::FailingLogs(nodes) => replica_set::set_failing_logs(state, nodes),
        Input::UnableToServe(nodes) => planning::set_unable_to_serve(state, nodes),
        Input::StoreRevision(revision) => state.store_revision = state.store_revision.max(revision),
        Input::RecordsDeleted(nodes) => gc::remove_from_view(state, &nodes),
    }
}

fn apply_update(state: &mut MachineState, update: Update) {
    let Update { key, revision, record } = update;
    if let Record::Meta(meta) = &record {
        if meta.generation != state.identity.generation {
            shutdown::store_reset(state, format!("the ring has moved to generation {}", meta.generation));
        }

        state.restoring.generation_began_at.get_or_insert(revision);
        return;
    }

    let is_own_lease = matches!(&key, Key::Lease(node) if *node == state.identity.node);

    if let Key::Lease(node) = &key {
        state.observer.saw(node, revision, state.now);
    }

    let partition = match &key {
        Key::Own(partition) => Some(*partition),
        _ => None,
    };

    let is_config = key == Key::Config;
    let is_forgotten = matches!(&record, Record::Member(member) if member.is_forgotten());
    let member = if let Key::Member(node) = &key { Some(node.clone()) } else { None };
    let memory_before = member.as_ref().map(|node| state.view.memory_of(node));
    let is_awaited_successor = matches!(&key, Key::Member(node) if state.awaited_successors.contains(node));
    let known_incarnation = own_lease::stored_holder(&state.view, &state.identity);

    if !state.view.apply(key, revision, record) {
        return;
    }

    if is_config {
        config_changed(state);
    }

    let has_memory_changed = member.as_ref().map(|node| state.view.memory_of(node)) != memory_before;
    let may_be_answer = member.is_some() && state.view.has_disk_recovery(&state.identity.node);
    let may_change_successors = (has_memory_changed || may_be_answer) && awaits_successors(state);

    // Partitions may be waiting for that node's files, for its return, or for it to take over.
    if (is_forgotten && state.identity.replicates) || is_awaited_successor || may_change_successors {
        state.slots.touch_all();
    }

    if is_own_lease {
        own_lease::record_changed(state, known_incarnation);
    }

    if let Some(partition) = partition.filter(|partition| state.identity.partitions.contains(*partition)) {
        state.slots.touch(partition);
        state.emit_route(partition);
    }
}

/// Whether a partition may be waiting for a takeover, or for a node with room.
fn awaits_successors(state: &MachineState) -> bool {
    let owned: usize =
        state.view.held_by().filter(|(id, _)| state.view.is_live_target(id)).map(|(_, count)| count).sum();
    owned < usize::from(state.identity.partitions.get()) || !state.refills.declined.is_empty()
}

fn config_changed(state: &mut MachineState) {
    coordinator::safe_defaults::config_changed(state);
    succession::config_changed(state);

    let config = state.view.config_in_force();
    state.emit(match state.view.config_error() {
        Some(reason) => Event::ConfigRefused { reason: reason.to_owned() },
        None => Event::Config { paused: config.paused, cordoned: config.cordoned, pins: config.pins },
    });
}

/// Passes the result of a compare-and-set to the part of the machine that sent it.
fn cas_done(state: &mut MachineState, op: OpId, result: Result<Revision, CasError>) {
    pacing::note_write_result(state, &result);
    let handled = own_lease::cas_done(state, op, &result)
        || coordinator::cas_done(state, op, &result)
        || restore::cas_done(state, op, &result)
        || records::member_cas_done(state, op, &result);

    if !handled {
        partition::cas_done(state, op, &result);
    }
}

/// Advances the lifecycle, coordination and every partition that needs reconciling.
fn advance(state: &mut MachineState) {
    if !matches!(state.stage, Stage::Losing { .. } | Stage::GivingUp { .. }) {
        restore::advance(state);
    }

    shutdown::leave_without_lease(state);
    lifecycle::advance(state);

    if state.lease.is_none() || (guard::holds(Guard::SnapshotAsUnit) && !state.ring_seen) {
        return;
    }

    if !state.is_participating() {
        return;
    }

    coordinator::advance(state);
    succession::advance(state);
    records::announce(state);
    touch_affected(state);
    state.slots.touch_due(state.now);

    let mut reconciled = Vec::new();
    while let Some(partition) = state.slots.next_touched(reconciled.last().copied(), state.timing.parallel_moves) {
        if hooks::check_time_limit(state, partition) {
            shutdown::give_up(state, IncarnationOutcome::HookHung);
        }

        partition::reconcile(state, partition);
        reconciled.push(partition);

        // A hook that reached its time limit ends the incarnation.
        if !state.is_participating() {
            return;
        }
    }

    hooks::start_owned(state, &reconciled);
    state.slots.reschedule(&reconciled, state.now, &state.timing);

    #[cfg(feature = "guard-switches")]
    super::validate::partitions(state, &reconciled);

    shutdown::advance_drain(state);
}

/// Marks for reconciliation the partitions affected by a change in node-wide state.
fn touch_affected(state: &mut MachineState) {
    let plan = state.view.plan.as_ref().map(|plan| plan.revision);
    let context = ReconcileContext { plan, participating: state.is_participating(), draining: state.is_draining() };
    let allowed = LeasePermissions { to_act: state.may_act(), to_claim: state.may_claim() };

    match state.last_reconcile_context.replace((context, allowed)) {
        Some((previous, _)) if previous != context => state.slots.touch_all(),
        Some((_, previous)) if previous != allowed => state.slots.touch_lease_dependent(),
        Some(_) => {}
        None => state.slots.touch_all(),
    }
}

/// The earliest deadline of any part of the machine.
pub(super) fn next_wake(state: &MachineState) -> Option<Time> {
    let mut wakes = Wakes { now: state.now, next: None };
    lifecycle::add_wakes(state, &mut wakes);
    coordinator::add_wakes(state, &mut wakes);
    restore::add_wakes(state, &mut wakes);
    pacing::add_wakes(state, &mut wakes);
    wakes.extend(state.slots.next_wake(&state.timing, state.now));

    wakes.next
}
