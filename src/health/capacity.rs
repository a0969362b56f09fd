//! How full a stateful ring is: the report of one node, and the sum that `status` and the web UI show.

use serde::{Deserialize, Serialize};

use crate::types::{NodeName, PartitionId};

/// The use of the quota in the partitions that one node owns.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct StateOccupancy {
    pub(crate) partitions: u64,
    pub(crate) used_bytes: u64,
    /// Of each partition.
    pub(crate) quota_bytes: u64,
    /// A node with the smallest quota, if the nodes differ.
    pub(crate) quota_set_by: Option<NodeName>,
    /// `None` if all are empty.
    pub(crate) fullest_partition: Option<PartitionId>,
    pub(crate) fullest_partition_bytes: u64,
}

impl StateOccupancy {
    pub(crate) fn add_partition(&mut self, partition: PartitionId, used_bytes: u64) {
        self.partitions += 1;
        self.used_bytes += used_bytes;

        if used_bytes > self.fullest_partition_bytes {
            self.fullest_partition = Some(partition);
            self.fullest_partition_bytes = used_bytes;
        }
    }
}

/// The size of a ring's state without replicas, and the size that its quotas allow.
#[cfg(feature = "http")]
#[derive(Debug, Serialize)]
pub(crate) struct RingCapacity {
    used_bytes: u64,
    capacity_bytes: u64,
    quota_bytes: u64,
    quota_set_by: Option<NodeName>,
    fullest_partition: Option<PartitionId>,
    fullest_partition_bytes: u64,
    /// Whether some partitions are not counted, because their owner is down.
    #[serde(rename = "partial")]
    is_partial: bool,
}

#[cfg(feature = "http")]
impl RingCapacity {
    /// `None` if no node reports state.
    pub(crate) fn of<'a>(reports: impl Iterator<Item = &'a StateOccupancy>, partitions: usize) -> Option<Self> {
        let reports = Vec::from_iter(reports);
        let strictest = reports.iter().min_by_key(|report| report.quota_bytes)?;
        let fullest = reports.iter().max_by_key(|report| report.fullest_partition_bytes)?;
        let sum = |field: fn(&StateOccupancy) -> u64| reports.iter().copied().map(field).fold(0, u64::saturating_add);

        // Reports from before and after a move count the same partition twice.
        let counted = sum(|report| report.partitions);
        let used_bytes = sum(|report| report.used_bytes);
        let surplus_bytes = used_bytes / counted.max(1) * counted.saturating_sub(partitions as u64);

        Some(Self {
            used_bytes: used_bytes - surplus_bytes,
            capacity_bytes: strictest.quota_bytes.saturating_mul(partitions as u64),
            quota_bytes: strictest.quota_bytes,
            quota_set_by: strictest.quota_set_by.clone(),
            fullest_partition: fullest.fullest_partition,
            fullest_partition_bytes: fullest.fullest_partition_bytes,
            is_partial: counted < partitions as u64,
        })
    }
}

/// `12.0 MiB of 512.0 MiB used (2%); the fullest partition, 17, uses 38% of its 8.0 MiB`.
#[cfg(feature = "http")]
impl std::fmt::Display for RingCapacity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        use crate::types::describe_bytes;

        let percent = |part: u64, whole: u64| part.saturating_mul(100) / whole.max(1);
        let qualifier = if self.is_partial { "at least " } else { "" };
        let used = describe_bytes(self.used_bytes);
        let capacity = describe_bytes(self.capacity_bytes);

        write!(f, "{qualifier}{used} of {capacity} used ({}%)", percent(self.used_bytes, self.capacity_bytes))?;

        if let Some(partition) = self.fullest_partition {
            let share = percent(self.fullest_partition_bytes, self.quota_bytes);
            write!(
                f,
                "; the fullest partition, {partition}, uses {share}% of its {}",
                describe_bytes(self.quota_bytes)
            )?;
        }

        match &self.quota_set_by {
            Some(node) => write!(f, "; {node} has the smallest quota, which applies to all nodes"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
#[cfg(feature = "http")]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn report(partition: u16, used_bytes: u64) -> StateOccupancy {
        let mut report = StateOccupancy { quota_bytes: 4096, ..StateOccupancy::default() };
        report.add_partition(PartitionId::new(partition), used_bytes);

        report
    }

    fn describe(reports: &[StateOccupancy]) -> Option<String> {
        RingCapacity::of(reports.iter(), 2).map(|capacity| capacity.to_string())
    }

    #[test]
    fn the_size_is_the_sum_of_the_reports_and_a_lower_bound_if_one_is_missing() {
        let whole = "4.0 KiB of 8.0 KiB used (50%); the fullest partition, 1, uses 75% of its 4.0 KiB";

        assert_eq!(describe(&[report(0, 1024), report(1, 3072)]).unwrap(), whole);
        assert_eq!(describe(&[report(0, 0)]).unwrap(), "at least 0 B of 8.0 KiB used (0%)");
        assert_eq!(describe(&[]), None);
    }

    #[test]
    fn a_partition_that_two_nodes_report_during_its_move_does_not_raise_the_size() {
        let reports = [report(0, 1024), report(1, 1024), report(1, 1024)];

        assert!(describe(&reports).unwrap().starts_with("2.0 KiB of"));
    }

    #[test]
    fn the_capacity_follows_the_smallest_quota_and_names_its_node() {
        let lowered = StateOccupancy { quota_bytes: 1024, quota_set_by: NodeName::new("b").ok(), ..report(1, 0) };
        let expected = "0 B of 2.0 KiB used (0%); b has the smallest quota, which applies to all nodes";

        assert_eq!(describe(&[report(0, 0), lowered]).unwrap(), expected);
    }
}
