//! The background work of the write-ahead log: writing and syncing it, inspecting its files, and writing checkpoints,
//! promptly for replicas that lack one and in rounds for all replicas. Start at `write_checkpoints`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::fallback::FallbackPass;
use super::inspection::inspect;
use super::log_health::{LogInput, TICK};
use super::retained::RetainedReplicas;
use super::round::CheckpointRound;
use super::round_schedule::RoundSchedule;
use super::usage_file;
use super::wal::Wal;
use super::wal_writer::flush_continuously;
use crate::node::base::{NodeParts, RingShape};
use crate::types::{Epoch, PartitionId, Time, Version};

/// Interval between checks for replicas that lack a checkpoint, and between inspections of the files.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Longest interval between fsyncs, which bounds the writes lost in a power failure.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// Writes the queued records, periodically syncs the log and saves the usage record, and times the work on the disk.
/// None of these waits for another, or for checkpoints.
pub(in crate::node) async fn write_log(wal: Arc<Wal>, parts: Arc<NodeParts>) -> Result<(), String> {
    tokio::select! {
        biased;
        result = flush_continuously(&wal, &parts.process) => result,
        result = sync_periodically(&wal, &parts) => result,
        result = usage_file::save_periodically(&wal.dir, &parts) => result,
        result = tick_periodically(&wal) => result,
    }
}

async fn sync_periodically(wal: &Arc<Wal>, parts: &NodeParts) -> Result<(), String> {
    loop {
        let _ = tokio::time::timeout(SYNC_INTERVAL, wal.sync_wanted.notified()).await;
        let wal = Arc::clone(wal);
        parts.process.run_blocking(move || wal.sync()).await.map_err(|error| error.to_string())?;
    }
}

async fn tick_periodically(wal: &Wal) -> Result<(), String> {
    loop {
        tokio::time::sleep(TICK).await;
        wal.report(LogInput::Tick);
    }
}

/// Writes checkpoints until the incarnation ends. A round begins as `round_schedule` says, and at most `interval` after
/// a change. `position` returns a replica's epoch and the version of its last write, or `None` if the replica is
/// incomplete. It must wait until a write that is being applied has been logged.
pub(in crate::node) async fn write_checkpoints(
    wal: Arc<Wal>,
    position: impl Fn(PartitionId) -> Option<(Epoch, Version)> + Clone + Send + 'static,
    parts: Arc<NodeParts>,
    shape: RingShape,
    interval: Duration,
) -> Result<(), String> {
    let now = parts.clock.now();
    let mut timers = Timers { rounds: RoundSchedule::new(now, interval), next_inspection_at: now };

    loop {
        let _ = tokio::time::timeout(CHECK_INTERVAL, wal.checkpoint_wanted.notified()).await;

        let wal = Arc::clone(&wal);
        let position = position.clone();
        let task_parts = Arc::clone(&parts);
        let shape = shape.clone();

        let work = move || {
            let _round = wal.checkpoint_round.lock();

            let round =
                CheckpointRound { wal: &wal, position: &position, parts: &task_parts, shape: &shape, is_last: false };

            wal.report(LogInput::SnapshotBegan);
            run_pass(&round, &mut timers);
            wal.report(LogInput::SnapshotsEnded);

            timers
        };

        timers = parts.process.run_blocking(work).await.map_err(|error| error.to_string())?;
    }
}

/// The state that one pass leaves for the next.
struct Timers {
    rounds: RoundSchedule,
    next_inspection_at: Time,
}

/// Does all the work that is due. Blocks.
fn run_pass(round: &CheckpointRound<'_>, timers: &mut Timers) {
    let CheckpointRound { wal, parts, .. } = *round;
    let now = parts.clock.now();

    if now >= timers.next_inspection_at {
        timers.next_inspection_at = now + CHECK_INTERVAL;
        inspect(wal);
    }

    FallbackPass { round: *round }.run();

    let reasons = round.plan();
    if !timers.rounds.is_due(now, reasons) {
        round.checkpoint_new();
        return;
    }

    round.checkpoint_all();

    // This also ends the round's allowance.
    let is_incomplete = round.plan().is_retry;
    timers.rounds.record_round(parts.clock.now(), reasons.is_retry || is_incomplete);
}

impl Wal {
    /// Has the partition checkpointed soon, because it has gained entries that the log lacks.
    pub(in crate::node) fn request_checkpoint(&self, partition: PartitionId) {
        self.state().outdated_checkpoints.insert(partition);
        self.checkpoint_wanted.notify_one();
    }

    /// Brings the files up to date at shutdown, and returns the partitions that they lack. Blocks.
    pub(in crate::node) fn finish(
        &self,
        parts: &NodeParts,
        shape: &RingShape,
        retained: &RetainedReplicas,
    ) -> BTreeSet<PartitionId> {
        let _round = self.checkpoint_round.lock();
        let position = |partition| {
            let follower = retained.followers.get(&partition)?;
            Some((follower.promised(), follower.at()?))
        };

        let round = CheckpointRound { wal: self, position: &position, parts, shape, is_last: true };
        let unsaved = round.checkpoint_new();

        let is_logging = self.sync();
        inspect(self);

        let state = self.state();
        let needs_repair = state.health.needs_repair();
        let recoverable = state.recoverable.clone();
        let log = state.file.clone();
        drop(state);

        if is_logging && !needs_repair && log.is_some_and(|log| log.path.exists()) {
            return unsaved;
        }

        recoverable.difference(&retained.partitions()).for_each(|partition| self.log_dropped(*partition));
        round.checkpoint_all().unwrap_or_else(|| retained.partitions())
    }

    /// Waits for a round of checkpoints that is still running, and syncs the log. Returns `false` if the log is
    /// paused. Blocks.
    pub(in crate::node) fn close(&self) -> bool {
        let _round = self.checkpoint_round.lock();
        self.sync()
    }
}
