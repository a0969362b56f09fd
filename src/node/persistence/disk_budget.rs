//! Decides how large the logs may grow, from the size of the node's data and the free space. Pure.
//!
//! A round of snapshots begins when the logs are as large as the data, so each change is written about twice. The logs
//! keep growing during the round, within an *allowance* that rises as the round advances. Snapshots and logs together
//! stay below three times the data plus 64 MiB, and leave the room that the round needs. Start at `DiskBudget::new`.

const MIB: u64 = 1024 * 1024;
/// Logs of this size are replayed quickly, however little data there is.
const ROUND_AT_BYTES_MIN: u64 = 16 * MIB;
/// Half of the 64 MiB. The other half is for the writes that are in flight when the allowance is reached.
const EXTRA_LOG_BYTES: u64 = 32 * MIB;
/// Left free for those writes on a disk that is nearly full.
const RESERVE_BYTES: u64 = 16 * MIB;
/// On a disk without room, a round still covers this much.
const STEP_BYTES_MIN: u64 = MIB;

/// Sizes in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct DiskUsage {
    /// All replicas of the node.
    pub(super) data_bytes: u64,
    /// The same when the last round began.
    pub(super) saved_data_bytes: u64,
    pub(super) largest_replica_bytes: u64,
    pub(super) log_bytes: u64,
    /// `None` if that is unknown.
    pub(super) free_bytes: Option<u64>,
}

impl DiskUsage {
    /// The size of the snapshots' entries that no longer exist.
    pub(super) fn removed_bytes(&self) -> u64 {
        self.saved_data_bytes.saturating_sub(self.data_bytes)
    }
}

/// Limits on the total size of the logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct DiskBudget {
    /// A round begins above this size.
    pub(super) round_at_bytes: u64,
    /// Acknowledgements wait above this size.
    pub(super) limit_bytes: u64,
    /// Above this size, the disk would lack the room for a round.
    room_bytes: u64,
    /// `round_at_bytes` on a large disk.
    preferred_bytes: u64,
}

impl DiskBudget {
    pub(super) const UNLIMITED: Self =
        Self { round_at_bytes: u64::MAX, limit_bytes: u64::MAX, room_bytes: u64::MAX, preferred_bytes: 0 };

    pub(super) fn new(usage: &DiskUsage) -> Self {
        let DiskUsage { data_bytes, saved_data_bytes, largest_replica_bytes, log_bytes, free_bytes } = *usage;

        // A round replaces one snapshot at a time, and the new ones are larger by what the logs have added.
        let growth_bytes = data_bytes.saturating_sub(saved_data_bytes).min(log_bytes);
        let round_bytes = largest_replica_bytes + growth_bytes + RESERVE_BYTES;
        let room_bytes = free_bytes.map_or(u64::MAX, |free| free.saturating_add(log_bytes).saturating_sub(round_bytes));

        let preferred_bytes = data_bytes.max(ROUND_AT_BYTES_MIN);
        let round_at_bytes = preferred_bytes.min(room_bytes / 2).max(STEP_BYTES_MIN);

        let limit_bytes = (2 * data_bytes + EXTRA_LOG_BYTES).saturating_sub(largest_replica_bytes);
        let limit_bytes = limit_bytes.min(room_bytes).max(round_at_bytes + STEP_BYTES_MIN);

        Self { round_at_bytes, limit_bytes, room_bytes, preferred_bytes }
    }

    /// Whether a round would free enough of the disk to be worth its cost.
    pub(super) fn wants_round(&self, usage: &DiskUsage) -> bool {
        usage.log_bytes > self.round_at_bytes || usage.removed_bytes() > self.preferred_bytes
    }

    /// Whether rounds are more than four times as frequent as on a large disk.
    pub(super) fn is_space_short(&self) -> bool {
        self.round_at_bytes < self.preferred_bytes / 4
    }

    /// The allowance for the logs, which had `initial_bytes` when the round began, once it has saved `done` of `total`
    /// replicas. It rises in steps, so that writers wait often and briefly instead of for the whole round.
    pub(super) fn allowance(&self, initial_bytes: u64, done: usize, total: usize) -> u64 {
        // Logs that a crash or a failure has left too long must not stop all writes.
        let usual_bytes = self.limit_bytes - self.round_at_bytes;
        let extra_bytes = self.limit_bytes.saturating_sub(initial_bytes).max(usual_bytes / 2);
        let extra_bytes = extra_bytes.min(self.room_bytes.saturating_sub(initial_bytes)).max(STEP_BYTES_MIN);

        let head_start_bytes = extra_bytes / 4;
        let step_bytes = (extra_bytes - head_start_bytes) / total.max(1) as u64;

        initial_bytes + head_start_bytes + step_bytes * done as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Data in 64 equal partitions, all of it in snapshots.
    fn usage(data_mib: u64, log_mib: u64, disk_mib: Option<u64>) -> DiskUsage {
        DiskUsage {
            data_bytes: data_mib * MIB,
            saved_data_bytes: data_mib * MIB,
            largest_replica_bytes: data_mib * MIB / 64,
            log_bytes: log_mib * MIB,
            free_bytes: disk_mib.map(|disk_mib| (disk_mib - data_mib - log_mib) * MIB),
        }
    }

    fn wants_round(usage: DiskUsage) -> bool {
        DiskBudget::new(&usage).wants_round(&usage)
    }

    #[test]
    fn a_round_begins_when_the_logs_exceed_both_the_data_and_16_mib() {
        let cases = [(1, 16), (1, 17), (2000, 2000), (2000, 2001)];

        assert_eq!(cases.map(|(data, log)| wants_round(usage(data, log, None))), [false, true, false, true]);
    }

    #[test]
    fn a_round_begins_when_the_free_space_nears_the_size_of_the_logs() {
        let cases = [300, 500].map(|log| wants_round(usage(2000, log, Some(3000))));

        assert_eq!(cases, [false, true]);
    }

    #[test]
    fn a_round_begins_when_most_of_the_data_has_been_removed() {
        let shrunk = |data_mib| DiskUsage { saved_data_bytes: 2000 * MIB, ..usage(data_mib, 0, None) };

        assert_eq!([1100, 900].map(|data_mib| wants_round(shrunk(data_mib))), [false, true]);
    }

    #[test]
    fn a_round_stays_within_the_advised_disk_and_within_a_smaller_one() {
        for data_mib in [0, 1, 16, 40, 2000] {
            for partitions in [1, 8, 64] {
                let advised_mib = 3 * data_mib + 64;
                let small_mib = data_mib + data_mib / partitions + 32;

                for disk_mib in [advised_mib, small_mib] {
                    let largest_replica_bytes = data_mib * MIB / partitions;
                    let usage = DiskUsage { largest_replica_bytes, ..usage(data_mib, 0, Some(disk_mib)) };
                    let budget = DiskBudget::new(&usage);

                    let log_bytes = budget.allowance(budget.round_at_bytes, 64, 64);
                    let peak_bytes = usage.data_bytes + largest_replica_bytes + log_bytes;

                    assert!(peak_bytes + RESERVE_BYTES <= disk_mib * MIB, "{usage:?}");
                    assert!(disk_mib != advised_mib || !budget.is_space_short(), "{usage:?}");
                }
            }
        }
    }

    #[test]
    fn the_allowance_rises_during_a_round_even_if_the_logs_were_too_long_before_it() {
        let budget = DiskBudget::new(&usage(100, 500, None));
        let allowances = [0, 1, 64].map(|done| budget.allowance(500 * MIB, done, 64));

        assert!(500 * MIB < allowances[0] && allowances[0] < allowances[1] && allowances[1] < allowances[2]);
    }
}
