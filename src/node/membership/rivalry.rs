//! Contests a new stateful ring on behalf of the earlier one in this node's files. `coord::succession` has the rules.

use std::time::Duration;

use uuid::Uuid;

use super::meta::MetaError;
use crate::coord::{CasError, Key, Record, Revision, RingConfig, Rival, Succession, WatchScope, read_records};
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

/// Whether the ring may serve before a node that joins now has restored its later claims. A ring that needs a second
/// replica first waits for its nodes, and then writes a plan.
pub(super) async fn may_serve(parts: &NodeParts, generation: Generation) -> Result<bool, MetaError> {
    let records = read_records(&*parts.store, WatchScope::Ring).await?;

    let mut has_plan = false;
    let mut waits = false;

    for update in records {
        match update.record {
            Record::Plan(plan) => has_plan = plan.generation == generation,
            Record::Config(Ok(config)) => waits = config.needs_second_replica(),
            _ => {}
        }
    }

    Ok(has_plan || !waits)
}

/// Whether an operator has given up the ring `earlier`.
pub(super) async fn is_abandoned(parts: &NodeParts, generation: Generation, earlier: Uuid) -> Result<bool, MetaError> {
    let (_, config) = read_config(parts).await?;

    Ok(config.succession.of(generation).is_some_and(|succession| succession.abandoned.contains(&earlier)))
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
