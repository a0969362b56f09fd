//! The health of the write-ahead log, as a pure state machine.
//!
//! Writes, syncs, snapshots and the inspection report what has happened as a [`LogInput`]. Acknowledgements,
//! confirmations of durability, leaving the in-sync sets, `safe-to-stop` and the alert all follow from the resulting
//! [`LogState`]. Start at `LogHealth::handle`.

use std::collections::BTreeMap;
use std::time::Duration;

/// The time that one [`LogInput::Tick`] stands for. Ticks are counted instead of reading a clock, so that a process that
/// was frozen does not blame the disk.
pub(super) const TICK: Duration = Duration::from_millis(500);
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);
/// For one partition, which may have gigabytes.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long acknowledgements wait for a round of snapshots to catch up.
const BEHIND_TIMEOUT: Duration = Duration::from_secs(10);

/// Ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LogState {
    Working,
    /// The logs have outgrown the running round of snapshots. Acknowledgements wait for it.
    Behind,
    /// The disk takes too long. Nothing is confirmed as durable.
    Stalled,
    /// A restart could not recover every replica. Nothing is confirmed as durable.
    Failing,
}

/// Something that has happened to the log or its files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum LogInput {
    Tick,
    /// Records have been left out of the log, because of this error.
    Paused(String),
    SyncBegan,
    SyncEnded {
        is_stamp_saved: bool,
    },
    /// Whether the logs are larger than their allowance.
    Backlog(bool),
    /// Whether the disk has too little room for the logs.
    SpaceShort(bool),
    /// The thread that writes snapshots has begun a pass, or its next partition.
    SnapshotBegan,
    /// That thread is idle.
    SnapshotsEnded,
    SnapshotFailed(String),
    /// Whether a replica lacks its first snapshot, although the node has tried to write it.
    SnapshotMissing(bool),
    /// A round of snapshots is needed, or has begun.
    RoundPending,
    /// Every replica has a new snapshot, and the older logs are gone.
    RoundCompleted,
    /// Another process has added, changed or removed files.
    Disturbed,
    /// Whether the directory has another name than the configured one.
    Renamed(bool),
    /// The outcome of writing the ring file.
    RingFileWritten(Result<(), String>),
}

/// A lasting effect of an input. The first one that applies explains the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LogCondition {
    Outdated,
    Disturbed,
    SnapshotMissing,
    StampUnsaved,
    Syncing,
    Snapshotting,
    Behind,
    Renamed,
    SpaceShort,
    RoundPending,
}

/// See the [module](self).
#[derive(Debug, Default)]
pub(super) struct LogHealth {
    /// Each with how long it has lasted.
    conditions: BTreeMap<LogCondition, Duration>,
    /// The last error since a round was completed.
    error: Option<String>,
    ring_file_error: Option<String>,
}

impl LogHealth {
    pub(super) fn handle(&mut self, input: LogInput) {
        match input {
            LogInput::Tick => self.conditions.values_mut().for_each(|age| *age += TICK),
            LogInput::Paused(error) => self.fail(LogCondition::Outdated, error),
            LogInput::SyncBegan => self.set(LogCondition::Syncing, true),
            LogInput::SyncEnded { is_stamp_saved } => {
                self.set(LogCondition::Syncing, false);
                self.set(LogCondition::StampUnsaved, !is_stamp_saved);
            }
            LogInput::Backlog(is_behind) => self.set(LogCondition::Behind, is_behind),
            LogInput::SpaceShort(is_short) => self.set(LogCondition::SpaceShort, is_short),
            LogInput::SnapshotBegan => _ = self.conditions.insert(LogCondition::Snapshotting, Duration::ZERO),
            LogInput::SnapshotsEnded => self.set(LogCondition::Snapshotting, false),
            LogInput::SnapshotFailed(error) => self.fail(LogCondition::RoundPending, error),
            LogInput::SnapshotMissing(is_missing) => self.set(LogCondition::SnapshotMissing, is_missing),
            LogInput::RoundPending => self.set(LogCondition::RoundPending, true),
            LogInput::RoundCompleted => self.complete_round(),
            LogInput::Disturbed => self.set(LogCondition::Disturbed, true),
            LogInput::Renamed(is_renamed) => self.set(LogCondition::Renamed, is_renamed),
            LogInput::RingFileWritten(result) => self.ring_file_error = result.err(),
        }
    }

    /// A condition that holds already keeps its age.
    fn set(&mut self, condition: LogCondition, holds: bool) {
        if holds {
            self.conditions.entry(condition).or_default();
        } else {
            self.conditions.remove(&condition);
        }
    }

    fn fail(&mut self, condition: LogCondition, error: String) {
        self.set(condition, true);
        self.error = Some(error);
    }

    fn complete_round(&mut self) {
        self.set(LogCondition::Outdated, false);
        self.set(LogCondition::Disturbed, false);

        if !self.has(LogCondition::SnapshotMissing) {
            self.set(LogCondition::RoundPending, false);
            self.error = None;
        }
    }

    fn has(&self, condition: LogCondition) -> bool {
        self.conditions.contains_key(&condition)
    }

    fn state_of(&self, condition: LogCondition, age: Duration) -> LogState {
        match condition {
            LogCondition::Outdated | LogCondition::Disturbed => LogState::Failing,
            LogCondition::SnapshotMissing | LogCondition::StampUnsaved => LogState::Failing,
            LogCondition::Syncing if age >= SYNC_TIMEOUT => LogState::Stalled,
            LogCondition::Snapshotting if age >= SNAPSHOT_TIMEOUT => LogState::Stalled,
            // It is no use waiting for rounds that fail.
            LogCondition::Behind if age >= BEHIND_TIMEOUT || self.error.is_some() => LogState::Stalled,
            LogCondition::Behind => LogState::Behind,
            LogCondition::Syncing | LogCondition::Snapshotting => LogState::Working,
            LogCondition::Renamed | LogCondition::SpaceShort | LogCondition::RoundPending => LogState::Working,
        }
    }

    pub(super) fn state(&self) -> LogState {
        let states = self.conditions.iter().map(|(condition, age)| self.state_of(*condition, *age));
        states.max().unwrap_or(LogState::Working)
    }

    /// Whether the files lack writes, which the stamp must show.
    pub(super) fn is_outdated(&self) -> bool {
        self.has(LogCondition::Outdated)
    }

    pub(super) fn is_renamed(&self) -> bool {
        self.has(LogCondition::Renamed)
    }

    /// Whether a restart could not use the files until a round has replaced them.
    pub(super) fn needs_repair(&self) -> bool {
        self.has(LogCondition::Outdated) || self.has(LogCondition::Disturbed)
    }

    pub(super) fn needs_round(&self) -> bool {
        self.needs_repair() || self.has(LogCondition::RoundPending)
    }

    /// Why nothing can be confirmed as durable. `None` unless the log is stalled or failing.
    pub(super) fn problem(&self) -> Option<String> {
        let mut conditions = self.conditions.iter();
        let (condition, _) =
            conditions.find(|(condition, age)| self.state_of(**condition, **age) >= LogState::Stalled)?;

        let summary = condition.describe();
        Some(self.cause().map_or_else(|| summary.to_owned(), |cause| format!("{summary} ({cause})")))
    }

    /// The text for the alert, which may apply even if the log still works.
    pub(super) fn alert(&self) -> Option<String> {
        let shortage = self.has(LogCondition::SpaceShort).then(|| LogCondition::SpaceShort.describe());

        self.problem().or_else(|| self.cause().or(shortage).map(str::to_owned))
    }

    /// A new name explains any error.
    fn cause(&self) -> Option<&str> {
        let renaming = self.has(LogCondition::Renamed).then(|| LogCondition::Renamed.describe());

        renaming.or(self.error.as_deref()).or(self.ring_file_error.as_deref())
    }
}

impl LogCondition {
    const fn describe(self) -> &'static str {
        match self {
            Self::Outdated => "its write-ahead log was paused, and is not complete again yet",
            Self::Disturbed => "another process has changed its files, and they are not complete again yet",
            Self::SnapshotMissing => "it cannot write a snapshot",
            Self::StampUnsaved => "it cannot write its lock file",
            Self::Syncing => "it does not complete a sync of its log",
            Self::Snapshotting => "it does not complete a snapshot",
            Self::Behind => "its snapshots do not keep up with the writes",
            Self::Renamed => "the directory was renamed: rename it back, or restart the node with the new name",
            Self::SpaceShort => {
                "its log still works, but the disk is too small: it needs three times the data plus 64 MiB"
            }
            Self::RoundPending => "its snapshots are being replaced",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::LogInput::*;
    use super::LogState::*;
    use super::*;

    const SYNCED: LogInput = SyncEnded { is_stamp_saved: true };

    fn after(inputs: impl IntoIterator<Item = LogInput>) -> LogHealth {
        let mut health = LogHealth::default();
        inputs.into_iter().for_each(|input| health.handle(input));
        health
    }

    fn wait(health: &mut LogHealth, duration: Duration) -> LogState {
        (0..duration.as_millis() / TICK.as_millis()).for_each(|_| health.handle(Tick));
        health.state()
    }

    #[test]
    fn work_that_takes_too_long_stalls_the_log_until_it_ends() {
        for (begin, end, timeout, meanwhile) in [
            (SyncBegan, SYNCED, SYNC_TIMEOUT, Working),
            (SnapshotBegan, SnapshotsEnded, SNAPSHOT_TIMEOUT, Working),
            (Backlog(true), Backlog(false), BEHIND_TIMEOUT, Behind),
        ] {
            let mut health = after([begin]);
            assert_eq!((wait(&mut health, timeout - TICK), health.alert()), (meanwhile, None));

            assert_eq!(wait(&mut health, TICK), Stalled);
            assert!(health.problem().is_some() && health.alert().is_some() && !health.is_outdated());

            health.handle(end);
            assert_eq!((wait(&mut health, timeout), health.alert()), (Working, None));
        }
    }

    #[test]
    fn a_long_round_does_not_stall_while_it_advances() {
        let mut health = LogHealth::default();

        for _ in 0..3 {
            health.handle(SnapshotBegan);
            assert_eq!(wait(&mut health, SNAPSHOT_TIMEOUT - TICK), Working);
        }
    }

    #[test]
    fn paused_or_disturbed_files_fail_until_a_round_is_completed() {
        for fault in [Paused("full".into()), Disturbed] {
            let mut health = after([fault, RoundPending, SyncBegan, SYNCED, SnapshotMissing(false)]);
            assert_eq!((health.state(), health.needs_repair()), (Failing, true));

            health.handle(RoundCompleted);
            assert_eq!((health.state(), health.needs_round(), health.alert()), (Working, false, None));
        }
    }

    #[test]
    fn a_failed_round_raises_the_alert_and_is_repeated_but_the_log_still_confirms() {
        let health = after([SnapshotFailed("full".into())]);

        assert_eq!((health.state(), health.needs_round(), health.needs_repair()), (Working, true, false));
        assert_eq!(health.alert().as_deref(), Some("full"));
    }

    #[test]
    fn acknowledgements_do_not_wait_for_rounds_that_fail() {
        assert_eq!(after([SnapshotFailed("full".into()), Backlog(true)]).state(), Stalled);
    }

    #[test]
    fn a_round_that_leaves_out_a_new_replica_ends_no_failure() {
        let health = after([SnapshotFailed("full".into()), SnapshotMissing(true), RoundCompleted]);

        assert_eq!(health.problem().as_deref(), Some("it cannot write a snapshot (full)"));
        assert!(health.needs_round());
    }

    #[test]
    fn a_new_name_explains_the_errors_that_it_causes() {
        let health = after([RingFileWritten(Err("not found".into())), Renamed(true)]);

        assert_eq!((health.state(), health.alert().as_deref()), (Working, Some(LogCondition::Renamed.describe())));
    }
}
