//! Contests a stateful ring that lacks the state in this node's files. `coord::succession` has the rules.

use std::time::Duration;

use uuid::Uuid;

use super::meta::{KnownRing, MetaError};
use crate::coord::{
    CasError, ClaimState, Key, Meta, Record, Revision, RingConfig, Rival, Succession, Update, WatchScope, read_records,
};
use crate::node::base::NodeParts;
use crate::types::Generation;
use crate::types::guard::{Guard, holds};

const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// Stops the ring in the store, which is in `generation`, and returns whether the ring `earlier` replaces it. A used
/// ring that is not `is_related` to the earlier one, by its age or its nodes, is left alone.
///
/// # Errors
/// [`MetaError::TwoRings`] until an operator has chosen.
pub(super) async fn contest(
    parts: &NodeParts,
    generation: Generation,
    earlier: Uuid,
    is_related: bool,
) -> Result<bool, MetaError> {
    let (revision, mut config) = read_config(parts).await?;
    let succession = config.succession.of(generation).cloned().unwrap_or_else(|| Succession::new(generation));

    let gives_way = succession.is_unused && holds(Guard::UnusedRingGivesWay);

    if succession.abandoned.contains(&earlier) || !(is_related || gives_way) {
        return Ok(false);
    }

    let rival = succession.rival.clone().unwrap_or(Rival { node: parts.node.clone(), ring: earlier });

    if succession.rival.is_none() {
        config.succession = succession.clone();
        config.succession.rival = Some(rival.clone());
        write_config(parts, revision, config).await?;
    }

    if !succession.is_unused && holds(Guard::UsedRingStops) {
        return Err(MetaError::TwoRings { node: rival.node });
    }

    Ok(true)
}

/// Whether the ring in the store has resumed, or is about to, from files that are older than this node's.
pub(super) async fn has_later_files(parts: &NodeParts, known: &KnownRing, meta: &Meta) -> Result<bool, MetaError> {
    let is_same_ring = meta.exclusive_kind.is_some() && meta.nonce == known.shape.nonce;
    let saved = known.saved.as_ref().filter(|saved| is_same_ring && saved.is_from_before(meta, known.shape.generation));
    let Some(saved) = saved else { return Ok(false) };

    let records = read_records(&*parts.store, WatchScope::Ring).await?;

    Ok(final_origin(meta, records).is_some_and(|origin| saved.has_run_after(origin, &parts.node)))
}

/// The last plan before the generation of `meta`. `None` while a node that joins can still restore a later one, because
/// the ring waits for its nodes.
fn final_origin(meta: &Meta, records: Vec<Update>) -> Option<(Generation, u64)> {
    let mut resumed_from = None;
    let mut has_served = false;
    let mut needs_second_replica = false;

    for update in records {
        match update.record {
            Record::Plan(plan) if plan.generation == meta.generation => resumed_from = plan.resumed_from,
            Record::Own(claim) if claim.generation == meta.generation => {
                has_served |= claim.state != ClaimState::Recovering;
            }
            Record::Config(Ok(config)) => needs_second_replica = config.needs_second_replica(),
            _ => {}
        }
    }

    // A ring of one node waits for no other, and may serve before this node has loaded its files.
    let is_final = has_served || (meta.resumed_alone_at.is_some() && !needs_second_replica);

    resumed_from.or(meta.resumed_alone_at).filter(|_| is_final)
}

/// Whether an operator has given up the later state in this node's files.
pub(super) async fn are_files_abandoned(parts: &NodeParts, known: &KnownRing, meta: &Meta) -> Result<bool, MetaError> {
    if !has_later_files(parts, known, meta).await? {
        return Ok(false);
    }

    let (_, config) = read_config(parts).await?;

    Ok(config.succession.of(meta.generation).is_some_and(|succession| succession.abandoned.contains(&meta.nonce)))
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
