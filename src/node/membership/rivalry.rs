//! Contests a stateful ring that lacks the state in this node's files. `coord::succession` has the rules.

use std::collections::BTreeSet;
use std::time::Duration;

use super::meta::{KnownRing, MetaError};
use crate::coord::{
    CasError, Key, LeaseState, Meta, Record, Revision, RingConfig, Rival, Succession, Update, WatchScope, read_leases,
    read_records,
};
use crate::node::base::NodeParts;
use crate::types::guard::{Guard, holds};
use crate::types::{Generation, NodeId};

const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// Stops the ring in the store, which is in `generation`, and returns whether the `known` ring replaces it. A used
/// ring that is not `is_related` to the known one, by its age or its nodes, is left alone.
///
/// # Errors
/// [`MetaError::TwoRings`] until an operator has chosen.
pub(in crate::node) async fn contest(
    parts: &NodeParts,
    generation: Generation,
    known: &KnownRing,
    is_related: bool,
) -> Result<bool, MetaError> {
    let (revision, mut config) = read_config(parts).await?;
    let succession = config.succession.of(generation).cloned().unwrap_or_else(|| Succession::new(generation));

    let gives_way = succession.is_unused && holds(Guard::UnusedRingGivesWay);

    if is_abandoned(known, &succession) || !(is_related || gives_way) {
        return Ok(false);
    }

    let this_node = || Rival { node: parts.node.clone(), ring: known.shape.nonce, dispute: parts.chance.uuid() };
    let rival = succession.rival.clone().unwrap_or_else(this_node);

    if succession.rival.is_none() {
        config.succession = succession.clone();
        config.succession.rival = Some(rival.clone());
        write_config(parts, revision, config).await?;
    }

    if !succession.is_unused && holds(Guard::UsedRingStops) {
        return Err(MetaError::TwoRings { ring: parts.ring.clone(), node: rival.node });
    }

    Ok(true)
}

/// Whether the ring in the store has resumed, or is about to, from files that are older than this node's.
pub(super) async fn has_later_files(parts: &NodeParts, known: &KnownRing, meta: &Meta) -> Result<bool, MetaError> {
    let is_same_ring = meta.exclusive_kind.is_some() && meta.nonce == known.shape.nonce;
    let has_files = parts.returning.keep.is_some();

    if !is_same_ring || !has_files || !known.saved.is_from_before(meta, known.shape.generation) {
        return Ok(false);
    }

    let records = read_records(&*parts.store, WatchScope::Ring).await?;

    Ok(final_origin(meta, records).is_some_and(|origin| known.saved.has_run_after(origin, &parts.node)))
}

/// The last plan before the generation of `meta`. `None` while a node that joins can still restore a later one, because
/// the ring waits for its nodes.
fn final_origin(meta: &Meta, records: Vec<Update>) -> Option<(Generation, u64)> {
    let mut resumed_from = None;
    let mut has_served = false;
    let needs_second_replica = config_in(&records).is_some_and(RingConfig::needs_second_replica);

    for update in records {
        match update.record {
            Record::Plan(plan) if plan.generation == meta.generation => resumed_from = plan.resumed_from,
            Record::Own(claim) => has_served |= claim.has_served_in(meta.generation),
            _ => {}
        }
    }

    // A ring of one node waits for no other, and may serve before this node has loaded its files.
    let is_final = has_served || (meta.resumed_alone_at.is_some() && !needs_second_replica);

    if !is_final {
        return None;
    }

    resumed_from.or(meta.resumed_alone_at)
}

/// Whether an operator has given up this node's files, and their claims could outrank those of the ring. Files of an
/// earlier generation give way by themselves, and still count for the partitions that wait for them.
pub(super) async fn are_files_abandoned(parts: &NodeParts, known: &KnownRing, meta: &Meta) -> Result<bool, MetaError> {
    if known.shape.generation < meta.generation || !has_later_files(parts, known, meta).await? {
        return Ok(false);
    }

    let (_, config) = read_config(parts).await?;

    Ok(config.succession.of(meta.generation).is_some_and(|succession| is_abandoned(known, succession)))
}

fn is_abandoned(known: &KnownRing, succession: &Succession) -> bool {
    let saved = known.config.as_ref().map(|config| &config.succession);

    succession.has_abandoned(known.shape.nonce, saved)
}

/// Whether files that are ahead of a rolled-back store are disputed or have been given up, which holds whether or not
/// the ring is running. `records` are those of the ring's scope.
pub(super) fn is_fork_on_record(known: &KnownRing, records: &[Update]) -> bool {
    let succession = config_in(records).and_then(|config| config.succession.of(known.shape.generation));

    succession.is_some_and(|succession| succession.rival.is_some() || is_abandoned(known, succession))
}

/// Whether this node has stopped the ring at an earlier attempt to start.
pub(super) fn is_rival(parts: &NodeParts, generation: Generation, records: &[Update]) -> bool {
    let rival = config_in(records).and_then(|config| config.succession.of(generation)?.rival.as_ref());

    rival.is_some_and(|rival| rival.node == parts.node)
}

/// Whether nodes have started on a rolled-back store, and were enough to acknowledge changes. `known` are the
/// incarnations in this node's files, which were saved at the server's time `saved_at`.
pub(super) async fn have_strangers_served(
    parts: &NodeParts,
    records: &[Update],
    known: &[NodeId],
    saved_at: Option<Duration>,
) -> Result<bool, MetaError> {
    let replicas_min = if config_in(records).is_some_and(RingConfig::needs_second_replica) { 2 } else { 1 };

    let claims = records.iter().filter_map(|update| match &update.record {
        Record::Own(claim) if claim.replicas.len() >= replicas_min => Some(claim),
        _ => None,
    });
    let owners = BTreeSet::from_iter(claims.map(|claim| &claim.owner).filter(|id| !known.contains(id)));

    if owners.is_empty() {
        return Ok(false);
    }

    // The store also has the claims and leases of the nodes that ran when it was saved, which was before these files.
    for owner in &owners {
        let renewed_at = parts.store.written_at(&Key::Lease(owner.node.clone()).text()).await;
        let renewed_at = renewed_at.map_err(|error| MetaError::Store(error.to_string()))?;

        if saved_at.is_some() && renewed_at > saved_at {
            return Ok(true);
        }
    }

    // The server's clock may have been rolled back with it.
    let before = read_leases(&*parts.store, WatchScope::AllLeases).await?;
    tokio::time::sleep(parts.timing.lease / 2).await;
    let after = read_leases(&*parts.store, WatchScope::AllLeases).await?;

    let mut renewed = after.iter().filter(|lease| lease.state == LeaseState::Live && !before.contains(lease));
    Ok(renewed.any(|lease| owners.iter().any(|owner| owner.incarnation == lease.incarnation)))
}

fn config_in(records: &[Update]) -> Option<&RingConfig> {
    records.iter().find_map(|update| match &update.record {
        Record::Config(config) => config.as_ref().ok(),
        _ => None,
    })
}

async fn read_config(parts: &NodeParts) -> Result<(Revision, RingConfig), MetaError> {
    for update in read_records(&*parts.store, WatchScope::Ring).await? {
        if let Record::Config(config) = update.record {
            return Ok((update.revision, config.map_err(MetaError::Unreadable)?));
        }
    }

    Ok((Revision::NONE, RingConfig::default()))
}

/// After a conflict, the node's start is retried like any other failure of the store.
async fn write_config(parts: &NodeParts, expected: Revision, config: RingConfig) -> Result<(), MetaError> {
    let value = Record::Config(Ok(config)).encode();

    match parts.store.cas(&Key::Config.text(), expected, value, WRITE_TIMEOUT).await {
        Ok(_) => Ok(()),
        Err(CasError::Refused(reason)) => Err(MetaError::Refused(reason)),
        Err(error) => Err(MetaError::Store(error.to_string())),
    }
}
