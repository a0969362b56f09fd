//! Projects the bytes that each node would hold under a plan, to tell whether a change loses a cache's entries, or
//! gives a stateful node more than fits in its memory.
//!
//! A partition's size is that on its owner. A node that sends no report has unknown figures, and is assumed to have
//! room.

use std::collections::BTreeMap;

use serde::Serialize;

use super::bucket_view::BucketView;
use super::error::AdminError;
use super::preview::rows_after_stop;
use crate::rpc::MemoryReport;
use crate::types::{NodeName, PartitionId, describe_bytes};

pub(super) type MemoryReports = BTreeMap<NodeName, MemoryReport>;

/// A node's entries now, and under a plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct NodeProjection {
    pub(crate) node: NodeName,
    pub(crate) bytes_before: u64,
    /// With complete replicas. A cache evicts what exceeds its capacity.
    pub(crate) bytes_after: u64,
    /// The size of its own partitions, plus the request IDs of its replicas.
    pub(crate) owned_bytes_after: u64,
    /// `None` for a node that is not running.
    pub(crate) capacity_bytes: Option<u64>,
    /// The part of the capacity that its own partitions may take.
    pub(crate) owned_capacity_bytes: Option<u64>,
}

impl NodeProjection {
    /// `None` if the node's capacity is unknown.
    #[cfg(feature = "cli")]
    pub(crate) fn fits(&self) -> Option<bool> {
        Some(self.bytes_after <= self.capacity_bytes? && self.owned_bytes_after <= self.owned_capacity_bytes?)
    }
}

/// Projects each node that has an assignment in `rows`. Empty if no node reports its memory.
pub(super) fn project(reports: &MemoryReports, rows: &[Vec<NodeName>]) -> Vec<NodeProjection> {
    let sizes: BTreeMap<PartitionId, u64> = reports.values().flat_map(|report| report.usage.owned.clone()).collect();
    let request_ids = BTreeMap::from_iter(reports.values().flat_map(|report| report.usage.request_id_bytes.clone()));
    let mut nodes = BTreeMap::<&NodeName, NodeProjection>::new();

    for (partition, row) in (0..).map(PartitionId::new).zip(rows) {
        let bytes = sizes.get(&partition).copied().unwrap_or(0);
        let request_id_bytes = request_ids.get(&partition).copied().unwrap_or(0);

        for (rank, node) in row.iter().enumerate() {
            let projection = nodes.entry(node).or_insert_with(|| without_entries(node, reports));
            projection.bytes_after += bytes;
            projection.owned_bytes_after += if rank == 0 { bytes } else { request_id_bytes };
        }
    }

    if reports.is_empty() { Vec::new() } else { nodes.into_values().collect() }
}

fn without_entries(node: &NodeName, reports: &MemoryReports) -> NodeProjection {
    let usage = reports.get(node).map(|report| &report.usage);

    NodeProjection {
        node: node.clone(),
        bytes_before: usage.map_or(0, |usage| usage.held_bytes),
        bytes_after: 0,
        owned_bytes_after: 0,
        capacity_bytes: usage.map(|usage| usage.capacity_bytes),
        owned_capacity_bytes: usage.map(|usage| usage.owned_capacity_bytes),
    }
}

/// Whether the stored plan assigns the node more than it has room to own.
pub(super) fn declines_partitions(reports: &MemoryReports, node: &NodeName) -> bool {
    reports.get(node).is_some_and(|report| report.usage.declined_bytes.is_some())
}

/// Explains why the other nodes lack the memory for `node`'s entries, if they do.
pub(super) fn objection_to_stop(
    view: &BucketView,
    reports: &MemoryReports,
    node: &NodeName,
    is_for_good: bool,
) -> Result<Option<String>, AdminError> {
    if reports.is_empty() {
        return Ok(None);
    }

    let is_expected_back = !is_for_good && reports.get(node).is_some_and(|report| report.is_expected_back);
    let projections = project(reports, &rows_after_stop(view, node, is_expected_back)?);

    let excess = match reports.values().any(|report| report.is_stateful) {
        true => describe_state_excess(reports, view.plan.as_ref().map_or(&[], |plan| &plan.rows), &projections),
        false => describe_cache_excess(view, reports, node, &projections),
    };

    Ok(excess.map(|excess| format!("without '{node}', {excess}; add a node first")))
}

/// Only a node that would gain state counts. A ring that is already too small must be able to restart with more memory.
fn describe_state_excess(
    reports: &MemoryReports,
    current_rows: &[Vec<NodeName>],
    projections: &[NodeProjection],
) -> Option<String> {
    let assigned = project(reports, current_rows);

    projections.iter().find_map(|NodeProjection { node, bytes_after, capacity_bytes, .. }| {
        let capacity_bytes = (*capacity_bytes)?;
        let assigned_bytes = assigned.iter().find(|now| now.node == *node).map_or(0, |now| now.bytes_after);

        (*bytes_after > capacity_bytes.max(assigned_bytes)).then(|| {
            let needed = describe_bytes(*bytes_after);
            let room = describe_bytes(capacity_bytes);

            format!("node '{node}' would hold {needed} of state but has room for {room}, so it may run out of memory")
        })
    })
}

fn describe_cache_excess(
    view: &BucketView,
    reports: &MemoryReports,
    node: &NodeName,
    projections: &[NodeProjection],
) -> Option<String> {
    let cordoned = view.effective_config().cordoned;
    let mut substitutes = projections.iter().filter(|projection| !cordoned.contains(&projection.node));
    let has_substitute = substitutes.any(|projection| can_take_all(reports, projection, node));

    let cannot_own = projections.iter().find_map(|projection| describe_owned_excess(reports, projection));
    let cannot_own = cannot_own.filter(|_| !has_substitute);

    cannot_own.or_else(|| projections.iter().find_map(|projection| describe_excess(reports, projection)))
}

fn owned_bytes(reports: &MemoryReports, node: &NodeName) -> u64 {
    reports.get(node).map_or(0, |report| report.usage.owned.iter().map(|(_, bytes)| bytes).sum())
}

/// Whether the node has room for every partition of `stopping` that its planned owner may decline.
fn can_take_all(reports: &MemoryReports, projection: &NodeProjection, stopping: &NodeName) -> bool {
    let Some(report) = reports.get(&projection.node).filter(|_| projection.node != *stopping) else { return false };
    let owned_before = owned_bytes(reports, &projection.node);
    let most_bytes = projection.owned_bytes_after.max(owned_before) + owned_bytes(reports, stopping);

    most_bytes <= report.usage.owned_capacity_bytes
}

fn describe_owned_excess(reports: &MemoryReports, projection: &NodeProjection) -> Option<String> {
    let usage = &reports.get(&projection.node)?.usage;
    let owned_before = owned_bytes(reports, &projection.node);

    (projection.owned_bytes_after > usage.owned_capacity_bytes.max(owned_before)).then(|| {
        let needed = describe_bytes(projection.owned_bytes_after);
        let room = describe_bytes(usage.owned_capacity_bytes);

        format!(
            "node '{}' would own {needed} of entries but has room for {room}, so entries may be lost",
            projection.node
        )
    })
}

/// The replicas of a cache that evicts anyway never fit after a stop, and that must not prevent its restarts.
fn describe_excess(reports: &MemoryReports, projection: &NodeProjection) -> Option<String> {
    let capacity_bytes = projection.capacity_bytes?;
    let has_evicted = reports.values().any(|report| report.usage.has_evicted);
    let is_evicting = reports.get(&projection.node)?.usage.has_incomplete_replica;

    (!has_evicted && !is_evicting && projection.bytes_after > capacity_bytes).then(|| {
        let needed = describe_bytes(projection.bytes_after);
        let room = describe_bytes(capacity_bytes);

        format!(
            "node '{}' would hold {needed} with its replicas but has room for {room}, so it would evict",
            projection.node
        )
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Each row is a string with one letter for each node.
    fn rows(rows: [&str; 3]) -> Vec<Vec<NodeName>> {
        rows.map(|row| row.chars().map(|name| NodeName::new(name.to_string()).unwrap()).collect()).into()
    }

    /// Each partition has 1 KiB.
    fn state_excess(capacity_bytes: u64, before: [&str; 3], after: [&str; 3]) -> Option<String> {
        let before = rows(before);
        let mut reports = MemoryReports::new();

        for (partition, row) in (0..).map(PartitionId::new).zip(&before) {
            let usage = &mut reports.entry(row[0].clone()).or_default().usage;

            usage.capacity_bytes = capacity_bytes;
            usage.owned.push((partition, 1024));
        }

        describe_state_excess(&reports, &before, &project(&reports, &rows(after)))
    }

    #[test]
    fn a_stop_is_refused_if_the_replicas_that_a_stateful_node_gains_exceed_its_capacity() {
        let before = ["ab", "bc", "ca"];
        let after = ["ab", "ba", "ab"];

        assert_eq!(state_excess(3072, before, after), None);
        assert!(state_excess(3071, before, after).unwrap().starts_with("node 'a' would hold 3.0 KiB of state"));
    }

    #[test]
    fn a_stateful_node_that_is_already_over_its_capacity_prevents_no_stop_that_adds_nothing() {
        assert_eq!(state_excess(1, ["abc", "bca", "cab"], ["ab", "ba", "ab"]), None);
    }
}
