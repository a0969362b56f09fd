//! Divides a node's memory for callers' request IDs among its partitions, and tells when it does not suffice.

use std::time::Duration;

use super::{DEDUP_RETENTION, records_within};
use crate::types::Time;

/// Callers' IDs may take this fraction (1/n) of the node's memory limit.
const SHARE_DIVISOR: u64 = 8;

/// The state of one node. A partition gets as many records as it needs, and the busiest ones share what is left.
#[derive(Debug)]
pub(in crate::cache) struct CallerIdShare {
    node_max_records: usize,
    partition_max_records: usize,
    /// When the newest write was executed whose ID was dropped for lack of room.
    displaced_until: Option<Time>,
    /// How long that ID had lasted.
    lifetime: Duration,
}

impl CallerIdShare {
    pub(in crate::cache) fn new(limit_bytes: u64) -> Self {
        let node_max_records = records_within(limit_bytes / SHARE_DIVISOR);

        Self {
            node_max_records,
            partition_max_records: node_max_records,
            displaced_until: None,
            lifetime: Duration::ZERO,
        }
    }

    pub(in crate::cache) fn partition_max_records(&self) -> usize {
        self.partition_max_records
    }

    /// Recomputes the limit from the number of records of each partition.
    pub(in crate::cache) fn divide(&mut self, mut counts: Vec<usize>) {
        counts.sort_unstable();

        let mut free_records = self.node_max_records;
        self.partition_max_records = free_records;

        for (position, count) in counts.iter().enumerate() {
            self.partition_max_records = free_records / (counts.len() - position);
            if *count >= self.partition_max_records {
                return;
            }

            free_records -= count;
        }
    }

    /// Notes a partition's `DedupTable::displaced_until`.
    pub(in crate::cache) fn note_displaced(&mut self, until: Time, now: Time) {
        if self.displaced_until < Some(until) {
            self.displaced_until = Some(until);
            self.lifetime = now.since(until);
        }
    }

    /// Describes the shortage for as long as a timely retry could be executed again.
    pub(in crate::cache) fn describe_shortage(&self, now: Time) -> Option<String> {
        if now.since(self.displaced_until?) >= DEDUP_RETENTION {
            return None;
        }

        let seconds = self.lifetime.as_secs();
        let promised_seconds = DEDUP_RETENTION.as_secs();

        Some(format!("request IDs last {seconds} s instead of {promised_seconds} s; a later retry is executed again"))
    }
}

#[cfg(test)]
mod tests {
    use super::super::DEDUP_RECORD_BYTES;
    use super::*;

    #[test]
    fn the_busiest_partitions_share_the_records_that_the_others_leave() {
        let mut share = CallerIdShare::new(1000 * DEDUP_RECORD_BYTES as u64 * SHARE_DIVISOR);
        let mut limit_for = |counts: &[usize]| {
            share.divide(counts.to_vec());
            share.partition_max_records()
        };

        assert_eq!(limit_for(&[]), 1000);
        assert_eq!(limit_for(&[0, 0, 5]), 1000);
        assert_eq!(limit_for(&[100, 2000, 0]), 900);
        assert_eq!(limit_for(&[700, 100, 2000]), 450);
    }
}
