//! Keeps the default level of a stateful ring within what its nodes can supply. The coordinator only raises it
//! (`ring::machine::coordinator::safe_defaults`). Does no I/O.

use super::bucket_view::BucketView;
use super::error::AdminError;
use crate::coord::RingConfig;
use crate::types::{Consistency, Factor, NodeName};

fn has_raised_level(config: &RingConfig) -> bool {
    config.follows_size() && config.consistency == Consistency::Quorum
}

/// The nodes that belong to the ring once `removed` has gone. Stopped and crashed nodes do.
fn remaining<'a>(view: &'a BucketView, removed: &'a NodeName) -> impl Iterator<Item = &'a NodeName> {
    view.members.iter().filter(move |(node, member)| *node != removed && member.remains()).map(|(node, _)| node)
}

/// Lowers the level if the nodes that remain without `removed` cannot form a majority.
pub(super) fn lower_without(view: &BucketView, config: &mut RingConfig, removed: &NodeName) {
    let has_state = view.members.get(removed).is_some_and(|member| member.facts.recovers_disks);

    if has_state && config.follows_size() && remaining(view, removed).count() < config.majority() {
        config.lower_level(removed);
    }
}

/// Explains the level after `removed` has gone, if that is not obvious.
pub(super) fn note_without(view: &BucketView, config: &RingConfig, removed: &NodeName) -> Option<String> {
    if config.was_lowered() {
        return Some("with so few nodes, the ring needs no quorum until it grows".to_owned());
    }

    let (running, stopped): (Vec<_>, Vec<_>) =
        remaining(view, removed).partition(|node| view.live_incarnation(node).is_some());
    let stopped = Vec::from_iter(stopped.into_iter().map(NodeName::as_str)).join(", ");

    (has_raised_level(config) && running.len() < config.majority())
        .then(|| format!("the ring still needs a quorum: start or forget the other stopped nodes ({stopped})"))
}

/// Rejects a replica count whose majority the running nodes could not supply.
pub(super) fn check_replicas(view: &BucketView, config: &RingConfig, replicas: Factor) -> Result<(), AdminError> {
    let needed = Consistency::Quorum.replicas_needed(replicas.get());
    let nodes = view.live_members().iter().filter(|member| !member.draining).count();

    if has_raised_level(config) && needed > config.majority() && needed > nodes {
        return Err(AdminError::TooFewNodes { replicas, needed, nodes });
    }

    Ok(())
}
