//! Restores the previous generation's claims, last plan and configuration after metadata loss.
//!
//! Each remembered record that is missing from the store, or older there, is written with one compare-and-set. Takeover
//! then proceeds as after any owner failure: a member of the recorded set recovers from its replica.
//!
//! An owner restores its own claims, as released, before it takes its lease. A coordinator that has seen the leases of
//! all former members therefore sees all their claims. Other nodes' claims are restored at once if their owner was
//! already gone, and otherwise after three leases, because the owner may return with a newer version.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::fencing;
use crate::coord::{CasError, Claim, ClaimState, Key, Record, Revision};
use crate::ring::io::{Action, OpId};
use crate::ring::machine::state::{MachineState, RestoreState, Wakes};
use crate::ring::machine::succession;
use crate::ring::metadata_backup::{MetadataBackup, claim_order, plan_order};
use crate::ring::settings::Identity;
use crate::ring::view::View;
use crate::types::guard::{self, Guard};
use crate::types::{CollectByInsertion, Epoch, Generation, Incarnation, NodeId, NodeName, PartitionId, Time, Version};

/// Maximum number of restore writes in flight.
const MAX_IN_FLIGHT: usize = 256;

/// How many leases to wait before restoring other owners' claims.
const OWNER_GRACE_LEASES: u32 = 3;

/// How many leases restoring may delay acquiring this node's lease. Beyond that, the store must be rejecting claims for
/// another reason.
const MAX_DELAY_LEASES: u32 = 3;

/// The initial state of an incarnation, from `meta`, its predecessors and its files.
#[derive(Default)]
pub(crate) struct Inheritance {
    /// The epoch of each partition's first owner, if it is not the lowest of the generation.
    pub(crate) first_epoch: Option<Epoch>,
    /// The longest lease that was known to be in use before this generation, or zero.
    pub(crate) previous_lease: Duration,
    /// The records that the previous incarnation remembered.
    pub(crate) backup: MetadataBackup,
    /// The partitions of which the node's files had no replica.
    pub(crate) missing_replicas: BTreeSet<PartitionId>,
    /// The version of each inherited replica.
    pub(crate) versions: BTreeMap<PartitionId, Version>,
    /// The inherited replicas that are from an earlier boot.
    pub(crate) rebooted: BTreeSet<PartitionId>,
    /// The ID of the incarnation whose files this one resumes from, if it does.
    pub(crate) saved_by: Option<uuid::Uuid>,
}

pub(crate) fn seed(state: &mut MachineState, inheritance: Inheritance) {
    let Inheritance { first_epoch, previous_lease, backup, missing_replicas, versions, rebooted, saved_by } =
        inheritance;
    let previous = state.identity.former.as_ref().map(|membership| membership.was);
    let saved_by = previous.filter(|previous| Some(previous.id) == saved_by);

    let next_incarnation = Incarnation { start: 0, id: state.identity.incarnation_id };
    let generation = state.identity.generation;
    let partitions = state.identity.partitions;
    let mut backup = backup.for_next_incarnation(&state.identity.node, &next_incarnation);
    let claims = backup.claims.iter().filter(|(_, known)| known.claim.generation < generation);
    let claims = claims.map(|(partition, _)| *partition).filter(|partition| partitions.contains(*partition));
    let plan = backup.plan.iter().filter(|plan| plan.generation < generation);
    let keys = claims.map(Key::Own).chain(plan.map(|_| Key::Plan));
    let remaining = if state.identity.replicates && guard::holds(Guard::PutBack) {
        keys.collect_by_insertion()
    } else {
        BTreeSet::new()
    };

    backup.set_saved_by(saved_by);
    state.first_epoch = first_epoch;
    state.previous_lease = previous_lease;
    state.restoring =
        RestoreState { backup, remaining, missing_replicas, versions, rebooted, saved_by, ..RestoreState::default() };
}

/// Writes the records that are due and are missing or older in the store.
pub(crate) fn advance(state: &mut MachineState) {
    let start_at = || restore_start_time(state).max(state.restoring.retry_at);
    if !state.ring_seen || state.restoring.remaining.is_empty() || state.now < start_at() {
        return;
    }

    let owner_grace_over = state.now >= owner_grace_deadline(state);
    for key in state.restoring.remaining.clone() {
        let Some(record) = state.restoring.record(&key) else { continue };

        let expected = if is_stored(&state.view, &key) {
            revision_to_replace(&state.view, &state.restoring, &record, &key)
        } else {
            Some(Revision::NONE)
        };

        let Some(expected) = expected else {
            state.restoring.remaining.remove(&key);
            continue;
        };

        if state.restoring.writes.len() >= MAX_IN_FLIGHT || (state.restoring.waits_for_owner(&key) && !owner_grace_over)
        {
            continue;
        }

        state.restoring.remaining.remove(&key);

        if key == Key::Plan {
            state.restoring.outdated_config = replaceable_config(&state.view, &state.restoring);
        }

        let op = state.next_op();
        state.restoring.writes.insert(op, key.clone());

        let timeout = state.timing.lease / 2;
        state.actions.push(Action::Cas { op, key, expected, record, heartbeat: false, subscribe: None, timeout });
    }
}

/// Handles the result of a restore write. Returns whether `op` was such a write.
pub(crate) fn cas_done(state: &mut MachineState, op: OpId, result: &Result<Revision, CasError>) -> bool {
    let Some(key) = state.restoring.writes.remove(&op) else { return false };

    match (result, state.restoring.record(&key)) {
        (Ok(revision), Some(record)) => {
            match &key {
                Key::Own(partition) => state.slots.touch(*partition),
                // The node with the newer plan also has the newer configuration.
                Key::Plan if state.restoring.backup.config.is_some() => {
                    _ = state.restoring.remaining.insert(Key::Config)
                }
                _ => {}
            }

            state.view.apply(key, *revision, record);
        }
        // The watch will deliver the record that is stored instead.
        _ => {
            state.restoring.remaining.insert(key);
            state.restoring.retry_at = state.now + state.timing.beat();
        }
    }

    true
}

/// Whether every record that this node is responsible for has been restored, or the time limit has passed.
pub(crate) fn is_finished(state: &MachineState) -> bool {
    let restoring = &state.restoring;
    let is_done =
        || restoring.writes.is_empty() && restoring.remaining.iter().all(|key| restoring.waits_for_owner(key));

    state.now >= deadline(state) || (is_done() && !succession::may_be_overtaken(state))
}

/// The end of the time for which restoring delays the lease.
pub(crate) fn deadline(state: &MachineState) -> Time {
    state.started_at + fencing::longest_lease(state) * (1 + MAX_DELAY_LEASES)
}

/// When restoring may begin. By then every node has seen the new generation, and will not mistake the old records
/// for current ones.
fn restore_start_time(state: &MachineState) -> Time {
    state.started_at + fencing::longest_lease(state) / 2
}

fn owner_grace_deadline(state: &MachineState) -> Time {
    state.started_at + fencing::longest_lease(state) * OWNER_GRACE_LEASES
}

/// The revision to overwrite, or `None` if the stored record is at least as new.
fn revision_to_replace(view: &View, restoring: &RestoreState, record: &Record, key: &Key) -> Option<Revision> {
    let (revision, older) = match (record, key) {
        (Record::Own(claim), Key::Own(partition)) => {
            let seen = view.claims.get(partition)?;

            // Two versions with the same owner do not show which is later, except to a node that saw itself leave the
            // set. Its files lack the writes since, so it must not be taken for a member.
            let is_saver = |id: &NodeId| restoring.saved_by.is_some_and(|saver| saver.continues(&id.incarnation));
            let has_left_set = seen.record.replicas.iter().any(is_saver) && !claim.replicas.iter().any(is_saver);
            let order = claim_order(&seen.record).cmp(&claim_order(claim));

            (seen.revision, order.is_lt() || (order.is_eq() && has_left_set))
        }
        (Record::Plan(plan), _) => {
            let seen = view.plan.as_ref()?;
            (seen.revision, plan_order(&seen.record) < plan_order(plan))
        }
        (Record::Config(Ok(config)), _) => {
            let seen = view.config.as_ref()?;
            (seen.revision, restoring.outdated_config == Some(seen.revision) && seen.record != *config)
        }
        _ => return None,
    };

    older.then_some(revision)
}

fn is_stored(view: &View, key: &Key) -> bool {
    match key {
        Key::Own(partition) => view.claims.contains_key(partition),
        Key::Config => view.config.is_some() || view.config_error().is_some(),
        _ => view.plan.is_some(),
    }
}

/// The revision of the stored `config`, unless an operator changed it after the metadata loss or after the stored plan
/// was made.
fn replaceable_config(view: &View, restoring: &RestoreState) -> Option<Revision> {
    let config = view.config.as_ref()?;
    let is_replaceable = match &view.plan {
        Some(plan) => plan.record.config == config.record.known(),
        // Until a plan is stored, nodes write `config` only before `meta`.
        None => restoring.generation_began_at.is_none_or(|began_at| config.revision < began_at),
    };

    is_replaceable.then_some(config.revision)
}

/// The last plan before this generation that any node has brought back in time, which is before a partition was served.
pub(crate) fn resumed_from(state: &MachineState) -> Option<(Generation, u64)> {
    let generation = state.identity.generation;
    let plan = &state.view.plan.as_ref()?.record;
    let planned = if plan.generation < generation { Some(plan_order(plan)) } else { plan.resumed_from };

    if !generation.has_former() || state.view.claims.values().any(|seen| seen.record.has_served_in(generation)) {
        return planned;
    }

    // Once this generation has a plan, a returning node restores only its claims.
    let rejoined = state.view.leases.values().filter_map(|seen| seen.record.resumed?.knew);
    let known = rejoined.filter(|knew| knew.generation < generation).map(|knew| (knew.generation, knew.plan));

    known.chain(planned).max()
}

/// Whether this is a claim of an earlier generation that may be only another node's outdated copy. An owner restores
/// its own final version as released, so any other state is second-hand.
pub(crate) fn is_second_hand(identity: &Identity, claim: &Claim) -> bool {
    claim.generation < identity.generation && claim.state != ClaimState::Released
}

/// Whether a restored claim names a later incarnation of this node than the one that saved its files. They are then an
/// old copy, which the node's last lease would have shown if the store still had it.
pub(crate) fn has_outlived_files(state: &MachineState) -> bool {
    let Some(saved_by) = state.restoring.saved_by else { return false };
    let Some(files_start) = state.restoring.backup.files_start else { return false };

    // The start numbers of this generation begin at its first epoch.
    let later_starts = files_start.saturating_add(1)..Epoch::first_of(state.identity.generation).get();
    let is_later = |id: &NodeId| {
        id.node == state.identity.node && id.incarnation != saved_by && later_starts.contains(&id.incarnation.start)
    };

    !later_starts.is_empty() && state.view.named().any(is_later)
}

/// Whether this node's replica is from files that the other members of the claim's set may have outlived.
///
/// A killed node cannot know whether the others stopped with it, and the store that knew is lost. A node that had run
/// on would have restored a newer claim. So the files count as current only if another member of the set is back, or
/// most of the nodes that the files name. A node that is back without its own files confirms nothing. In a stateful
/// ring, an operator can end the wait by forgetting the other members, as if the store had not been lost.
pub(crate) fn may_files_be_stale(state: &MachineState, claim: &Claim) -> bool {
    let in_files = &state.restoring.backup.members_in_files;
    let me = &state.identity.node;
    let is_from_files = |id: &NodeId| id.node == *me && in_files.contains(id);

    if claim.generation >= state.identity.generation || !claim.replicas.iter().any(is_from_files) {
        return false;
    }

    let is_back = |id: &NodeId| state.view.successor(id).is_some();
    let others = || claim.replicas.iter().filter(|id| id.node != *me);
    if others().next().is_none() || others().any(is_back) {
        return false;
    }

    let is_forgotten = |id: &NodeId| state.view.members.get(&id.node).is_some_and(|seen| seen.record.is_forgotten());
    if state.view.has_disk_recovery(me) && others().all(is_forgotten) {
        return false;
    }

    let nodes: BTreeSet<&NodeName> = in_files.iter().map(|id| &id.node).collect_by_insertion();
    let returned: BTreeSet<&NodeName> =
        in_files.iter().filter(|id| is_back(id)).map(|id| &id.node).collect_by_insertion();
    2 * returned.len() <= nodes.len()
}

pub(crate) fn add_wakes(state: &MachineState, wakes: &mut Wakes) {
    if !state.restoring.remaining.is_empty() {
        wakes.extend([restore_start_time(state), state.restoring.retry_at, owner_grace_deadline(state)]);
    }

    if succession::may_be_overtaken(state) {
        wakes.extend([deadline(state)]);
    }
}
