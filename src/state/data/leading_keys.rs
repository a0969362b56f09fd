//! Chooses the keys that continue when a partition has no room for all its jobs. Does no I/O.
//!
//! These *leading keys* are the largest of the keys with jobs, because finishing their work is likely to free the most.
//! Start at `LeadingKeys::of`.

use std::collections::BinaryHeap;
use std::sync::Arc;

use super::partition::PartitionState;
use crate::types::Time;

/// More than one, so that a key whose job keeps failing does not stop the partition.
const LEADING_KEYS: usize = 4;

/// See the [module](self).
pub(in crate::state) struct LeadingKeys<'a> {
    pub(in crate::state) keys: Vec<&'a Arc<str>>,
    /// The bytes that do not keep these keys from starting attempts: the state and the jobs of all keys with jobs,
    /// apart from the results that these keys have yet to handle.
    pub(in crate::state) exempt_bytes: u64,
}

/// A key with its jobs.
struct KeyLoad<'a> {
    key: &'a Arc<str>,
    bytes: u64,
    result_bytes: u64,
    /// False if all jobs wait for a retry.
    can_continue: bool,
}

impl<'a> LeadingKeys<'a> {
    /// Reads all jobs of the partition.
    pub(in crate::state) fn of(data: &'a PartitionState, now: Time) -> Self {
        let loads = loads_of(data, now);
        let total_bytes: u64 = loads.iter().map(|load| load.bytes).sum();

        let mut ranked = BinaryHeap::from_iter(loads.iter().map(|load| (load.rank(), load.key, load.result_bytes)));
        let leading = Vec::from_iter(std::iter::from_fn(|| ranked.pop()).take(LEADING_KEYS));
        let result_bytes: u64 = leading.iter().map(|(_, _, result_bytes)| result_bytes).sum();

        Self { keys: leading.into_iter().map(|(_, key, _)| key).collect(), exempt_bytes: total_bytes - result_bytes }
    }

    pub(in crate::state) fn contains(&self, key: &Arc<str>) -> bool {
        self.keys.contains(&key)
    }
}

fn loads_of(data: &PartitionState, now: Time) -> Vec<KeyLoad<'_>> {
    let mut loads: Vec<KeyLoad<'_>> = Vec::new();

    for ((key, _), stored) in data.jobs.all() {
        let mut load = loads.pop_if(|last| last.key == key).unwrap_or_else(|| {
            let bytes = data.keys().get(&**key).map_or(0, |entry| entry.bytes(key));
            KeyLoad { key, bytes, result_bytes: 0, can_continue: false }
        });

        load.bytes += stored.bytes();
        load.result_bytes += if stored.outcome().is_some() { stored.bytes() } else { 0 };
        load.can_continue |= stored.due_at <= now;

        loads.push(load);
    }

    loads
}

impl KeyLoad<'_> {
    /// A key that waits gives way only to keys of a similar size. Smaller ones would grow, and then wait too.
    fn rank(&self) -> impl Ord + use<> {
        (self.bytes.ilog2(), self.can_continue, self.bytes)
    }
}
