//! Write-ahead log, from which a killed node recovers its replicas.
//!
//! Every change to a replica is logged before it is acknowledged. All partitions share one log. A round
//! checkpoints each partition, and then removes the older logs. Start at `Wal::log_changes` and `Wal::flush`.
//!
//! Runtime threads only queue records, each with a *ticket*, its number in the queue. The writer (see `wal_writer`)
//! flushes the queue to the file and *releases* the tickets. An acknowledgement waits for that through `Wal::written`.
//! While the log is behind (see `log_health`), tickets are not released, which slows the writers down.
//! `tickets` has the counters and their order.
//!
//! If the log cannot be written or has been removed, it is *paused*: the files stay, but are marked as outdated until a
//! round of checkpoints has replaced them all. A ring that syncs acknowledges nothing meanwhile, so its files stay
//! valid.
//!
//! # Locks
//!
//! A thread takes the mutexes in this order, and may skip any:
//!
//! 1. `checkpoint_round`, for a round of checkpoints or an inspection.
//! 2. `syncing`, so that the synced position only advances.
//! 3. `flushing`, so that records reach the file in the order of the queue.
//! 4. `stamping`, so that an older stamp cannot overwrite a newer one.
//! 5. `state`, the only one that runtime threads take. It is never held during I/O.
//!
//! The locks of a replica and of the service come after `checkpoint_round` and before `state`. The directory's
//! inventory comes after `flushing`.
//!
//! # Format 1
//!
//! A log, `<ring>.<node>.<number>.log`, is `NRJL`, `1`, then records. Each record is the body length (4 bytes), the
//! body's XXH3-64, and the body: a postcard-encoded [`WalRecord`]. Numbers are little-endian. The last record may be
//! torn if the process was killed while writing it; such a record was never acknowledged.
//!
//! A checkpoint, `<ring>.<node>.<partition>.base`, is a snapshot file (see `snapshot`) that also records its log
//! position.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::sync::{Arc, OnceLock};
use std::thread::Thread;

use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize, Serializer};
use tokio::sync::Notify;
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use super::alert::PersistenceAlert;
use super::boot_clocks::BootClocks;
use super::durability::DurabilityState;
use super::fallback_files::{self, Fallback, Fallbacks};
use super::files::{DataDir, FileKind, at};
use super::log_file::{LogFile, MAGIC};
use super::log_health::{LogHealth, LogInput, LogState};
use super::log_sizes::{LogSizes, SavedSizes};
use super::rebooted::RebootedReplicas;
use super::stamp::{Stamp, WalPosition};
use super::tickets::Tickets;
use crate::node::base::RingShape;
use crate::replica::ReplicatedChange;
use crate::types::{
    Epoch, Generation, HostClocks, KeyHash, PartitionCount, PartitionId, Throttle, Version, append_binary,
};

/// Length and checksum.
pub(super) const RECORD_HEAD_BYTES: usize = 12;
/// Minimum interval between warnings about failed checkpoints.
const WARNING_INTERVAL: std::time::Duration = std::time::Duration::from_secs(10);
/// Drift between the wall clock and the boot clock beyond which the wall clock counts as stepped.
const CLOCK_STEP_MS: u64 = 1000;
/// Size of the queued records from which every writer waits, even one whose outcome nobody sees.
const BACKLOG_BYTES: usize = 1024 * 1024;
/// Size of the queued records at which the log is paused. The queue grows this far only if the disk stalls.
const QUEUE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// A larger buffer is freed after its flush, instead of being reused.
const SPARE_BUFFER_BYTES_MAX: usize = 1024 * 1024;

/// A log record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum WalRecord<C, T = Vec<u64>> {
    /// Identifies the incarnation that wrote the following records.
    Header(WalHeader),
    /// Writes in order, with the time of each in nanoseconds on the boot clock.
    Changes { partition: PartitionId, write_times_ns: T, changes: C },
    /// The replica was dropped.
    Dropped { partition: PartitionId },
    /// A full sync has started. Until it is complete and checkpointed, the disk holds less than other nodes may expect.
    FullSyncStarted { partition: PartitionId },
    /// The replica is empty at version `at`, and follows the owner at epoch `promised`. Equivalent to a checkpoint at
    /// this position.
    Empty { partition: PartitionId, promised: Epoch, at: Version },
}

/// A record in the form for writing, which needs no allocation.
type BorrowedRecord<'a> = WalRecord<&'a [ReplicatedChange], WriteTimes<'a>>;

/// Encodes the times of the changes like a `Vec<u64>`.
struct WriteTimes<'a>(&'a [ReplicatedChange]);

impl Serialize for WriteTimes<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().map(|change| change.made.as_nanos()))
    }
}

/// Identifies the ring, incarnation and boot that a log belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WalHeader {
    /// The ring's random ID.
    pub(super) ring: Uuid,
    pub(super) generation: Generation,
    pub(super) partitions: PartitionCount,
    pub(super) key_hash: KeyHash,
    pub(super) incarnation: Uuid,
    /// The operating system's boot ID, or empty if the platform has none.
    pub(super) boot: String,
    /// The boot clock when the log was started.
    pub(super) since_boot_ms: u64,
    /// The wall clock at the same moment, which dates the log's writes after a reboot.
    pub(super) wall_ms: u64,
    /// End of the previous log, as written or replayed. If that log now ends elsewhere, it is damaged. `None` if no
    /// earlier log is needed. A later header in the same log overrides this value.
    pub(super) previous_end: Option<WalPosition>,
}

impl WalHeader {
    fn new(shape: &RingShape, incarnation: Uuid, machine: &dyn HostClocks) -> Self {
        let RingShape { nonce: ring, generation, partitions, key_hash } = *shape;
        let boot = machine.boot_id();
        let since_boot_ms = machine.since_boot_ms();
        let wall_ms = machine.wall_clock_ms();
        let previous_end = None;

        Self { ring, generation, partitions, key_hash, incarnation, boot, since_boot_ms, wall_ms, previous_end }
    }

    /// Whether the offset between the wall clock and the boot clock has changed since this header.
    fn has_clock_stepped(&self, since_boot_ms: u64, wall_ms: u64) -> bool {
        (self.wall_ms + since_boot_ms).abs_diff(wall_ms + self.since_boot_ms) > CLOCK_STEP_MS
    }
}

/// The write-ahead log of one node. See the [module](self).
#[derive(Debug)]
pub(in crate::node) struct Wal {
    pub(super) dir: Arc<DataDir>,
    state: Mutex<WalState>,
    /// The thread that calls `flush`.
    pub(super) writer: OnceLock<Thread>,
    /// Wakes the task that stands in for `writer` in a simulated process.
    pub(super) has_queued: Notify,
    pub(super) tickets: Tickets,
    on_release: Notify,
    /// Wakes the task that calls `sync` before its interval has passed.
    pub(super) sync_wanted: Notify,
    /// Wakes the task that writes checkpoints before its interval has passed.
    pub(super) checkpoint_wanted: Notify,
    on_sync: Notify,
    /// Each of these serialises one kind of I/O. See the [module](self) for their order.
    flushing: Mutex<()>,
    syncing: Mutex<()>,
    stamping: Mutex<()>,
    pub(super) checkpoint_round: Mutex<()>,
    pub(super) warning_throttle: Throttle,
    pub(super) alert: PersistenceAlert,
    /// Empty unless the service is stateful.
    pub(in crate::node) rebooted: RebootedReplicas,
}

/// The mutable state of a [`Wal`].
#[derive(Debug)]
pub(super) struct WalState {
    /// `None` while the log is paused. Logging resumes with the next round of checkpoints.
    pub(super) file: Option<Arc<LogFile>>,
    /// The previous log, until its end has been synced.
    unsynced_file: Option<Arc<LogFile>>,
    /// Encoded records that have not been written yet, with the log that they belong to.
    queue: Vec<(Arc<LogFile>, Vec<u8>)>,
    /// Empty buffers for `queue`.
    spare_buffers: Vec<Vec<u8>>,
    /// The writer does not look at the queue again until it is woken.
    pub(super) is_writer_asleep: bool,
    /// Where the next record will be written.
    pub(super) end: WalPosition,
    header: WalHeader,
    /// The first header of the current log names an earlier generation or another ring.
    has_old_header: bool,
    /// How far the logs were synced, and the lease renewal count.
    stamp: Stamp,
    /// Whether every member acknowledges only what the logs have synced, and has done so throughout any current pause.
    ring_syncs: bool,
    /// Changed only by `Wal::report`.
    pub(super) health: LogHealth,
    pub(super) sizes: LogSizes,
    /// Partitions recoverable from disk, unless the files need a repair: a checkpoint or an `Empty` record, plus all
    /// later changes.
    pub(super) recoverable: BTreeSet<PartitionId>,
    /// Recoverable partitions that have gained entries which were not logged.
    pub(super) outdated_checkpoints: BTreeSet<PartitionId>,
    /// The partition being checkpointed. Cleared if its replica is dropped or replaced meanwhile.
    pub(super) checkpointing: Option<PartitionId>,
    pub(super) durability: DurabilityState,
    pub(super) fallbacks: Fallbacks,
}

impl WalState {
    /// The size of all logs, including the queued records.
    pub(super) fn log_bytes(&self) -> u64 {
        let current_bytes = if self.file.is_some() { self.end.bytes } else { 0 };
        self.sizes.older_logs_bytes + current_bytes
    }

    fn queued_bytes(&self) -> usize {
        self.queue.iter().map(|(_, bytes)| bytes.len()).sum()
    }

    /// The buffer for the next record, or `None` if the log is paused.
    fn buffer(&mut self) -> Option<&mut Vec<u8>> {
        let file = self.file.as_ref()?;

        let has_buffer = self.queue.last().is_some_and(|(queued_for, _)| Arc::ptr_eq(queued_for, file));
        if !has_buffer {
            let buffer = self.spare_buffers.pop().unwrap_or_default();
            self.queue.push((Arc::clone(file), buffer));
        }

        self.queue.last_mut().map(|(_, buffer)| buffer)
    }
}

/// The files that a new [`Wal`] continues.
pub(super) struct WalStart {
    /// The number of the log to create.
    pub(super) log: u64,
    /// End of the previous process's last log, if it is needed.
    pub(super) previous_end: Option<WalPosition>,
    /// The incarnation whose replicas the files hold, or nil.
    pub(super) incarnation: Uuid,
    pub(super) stamp: Stamp,
    pub(super) recoverable: BTreeSet<PartitionId>,
    /// When the oldest log began on the wall clock, if the logs hold any changes.
    pub(super) changed_since_wall_ms: Option<u64>,
}

/// Appends a record to `buffer`, and returns its size. After an error, the buffer must be discarded.
fn encode(record: &BorrowedRecord<'_>, buffer: &mut Vec<u8>) -> io::Result<usize> {
    let start = buffer.len();
    buffer.extend_from_slice(&[0; RECORD_HEAD_BYTES]);
    append_binary(buffer, record).map_err(io::Error::other)?;

    let (head, body) = buffer[start..].split_at_mut(RECORD_HEAD_BYTES);
    head[..4].copy_from_slice(&u32::try_from(body.len()).map_err(io::Error::other)?.to_le_bytes());
    head[4..].copy_from_slice(&xxh3_64(body).to_le_bytes());

    Ok(buffer.len() - start)
}

// Queueing. Nothing here waits for the disk.
impl Wal {
    pub(super) fn state(&self) -> MutexGuard<'_, WalState> {
        self.state.lock()
    }

    /// Passes an input to the log's health, and acts on the new state.
    pub(super) fn report(&self, input: LogInput) {
        self.report_in(&mut self.state(), input);
    }

    fn report_in(&self, state: &mut WalState, input: LogInput) {
        let was_behind = state.health.state() == LogState::Behind;
        state.health.handle(input);

        if was_behind && state.health.state() != LogState::Behind {
            self.release(self.tickets.last_flushed(state));
        }

        let alert = state.health.alert();
        self.alert.set_log_problem(alert.map(|alert| format!("{}: {alert}", self.dir.folder.display())));
    }

    /// Sets the sizes of the logs above which a round is wanted, and above which acknowledgements wait.
    pub(super) fn set_limits(&self, round_at_bytes: u64, allowance_bytes: u64) {
        let mut state = self.state();
        state.sizes.round_at_bytes = round_at_bytes;
        state.sizes.allowance_bytes = allowance_bytes;

        let is_behind = state.log_bytes() > allowance_bytes;
        self.report_in(&mut state, LogInput::Backlog(is_behind));
    }

    /// Acts on logs that have outgrown a limit.
    fn check_limits(&self, state: &mut WalState) {
        let log_bytes = state.log_bytes();

        // Rounds that have failed are retried on their own schedule.
        if log_bytes > state.sizes.round_at_bytes && !state.health.needs_round() {
            self.checkpoint_wanted.notify_one();
        }

        if log_bytes > state.sizes.allowance_bytes {
            self.report_in(state, LogInput::Backlog(true));
        }
    }

    /// Whether the files should be rewritten because of the log's header. After a reboot, entry ages are derived from
    /// the wall clock, so a clock step invalidates the recorded times. And `last_ring` reads only a log's first header.
    pub(super) fn has_outdated_header(&self) -> bool {
        let machine = &self.dir.machine;
        let state = self.state();

        state.file.is_some()
            && (state.has_old_header
                || state.header.has_clock_stepped(machine.since_boot_ms(), machine.wall_clock_ms()))
    }

    /// Continues the log for a new incarnation that holds replicas of `held_partitions`.
    pub(in crate::node) fn begin(&self, shape: &RingShape, incarnation: Uuid, held_partitions: &BTreeSet<PartitionId>) {
        let mut state = self.state();
        state.has_old_header |= (state.header.ring, state.header.generation) != (shape.nonce, shape.generation);

        // The clock readings stay, so that a step since the log began is still noticed.
        let WalHeader { since_boot_ms, wall_ms, .. } = state.header;
        state.header = WalHeader { since_boot_ms, wall_ms, ..WalHeader::new(shape, incarnation, &*self.dir.machine) };
        state.stamp = Stamp { incarnation, heartbeat: 0, ..state.stamp };

        let end = state.end;
        self.append_header(&mut state, Some(end));

        let dropped: Vec<PartitionId> = state.recoverable.difference(held_partitions).copied().collect();
        let unsaved: Vec<PartitionId> = held_partitions.difference(&state.recoverable).copied().collect();
        drop(state);

        // Mark the replicas that are not on disk yet as if a full sync had started. If the node is killed before they
        // are checkpointed, the next process then knows that it has less than other nodes expect.
        unsaved.into_iter().for_each(|partition| self.log_full_sync_started(partition));
        dropped.into_iter().for_each(|partition| self.log_dropped(partition));

        // Files that do not name this incarnation are outdated from its first heartbeat on.
        self.sync_wanted.notify_one();
    }

    pub(super) fn shape(&self) -> RingShape {
        let WalHeader { ring: nonce, generation, partitions, key_hash, .. } = self.state().header;
        RingShape { nonce, generation, partitions, key_hash }
    }

    /// Logs writes to one partition, in order. Returns the ticket to pass to [`Wal::written`].
    pub(in crate::node) fn log_changes(&self, partition: PartitionId, changes: &[ReplicatedChange]) -> u64 {
        let record = WalRecord::Changes { partition, write_times_ns: WriteTimes(changes), changes };
        let mut state = self.state();

        self.append(&mut state, &record);
        self.tickets.last_issued(&state)
    }

    /// Logs that the replica was dropped.
    pub(in crate::node) fn log_dropped(&self, partition: PartitionId) {
        self.mark_unrecoverable(partition, &WalRecord::Dropped { partition });
    }

    /// Logs that a full sync is replacing the replica.
    pub(in crate::node) fn log_full_sync_started(&self, partition: PartitionId) {
        self.mark_unrecoverable(partition, &WalRecord::FullSyncStarted { partition });
    }

    fn mark_unrecoverable(&self, partition: PartitionId, record: &BorrowedRecord<'_>) {
        let mut state = self.state();
        state.checkpointing.take_if(|current| *current == partition);
        state.recoverable.remove(&partition);

        if let Some(fallback @ (Fallback::Wanted | Fallback::Current(_))) = state.fallbacks.get_mut(&partition) {
            *fallback = Fallback::Needed;
        }

        self.append(&mut state, record);
        drop(state);

        // No acknowledgement may be waiting, yet the files now claim a replica that is gone.
        self.unpark_writer();
    }

    /// Logs that the replica starts empty.
    pub(in crate::node) fn log_empty(&self, partition: PartitionId, promised: Epoch, at: Version) {
        let mut state = self.state();
        self.append(&mut state, &WalRecord::Empty { partition, promised, at });
        state.recoverable.insert(partition);
        drop(state);

        // Until the record is synced, a power failure looks like a lost disk, and a new ring would await an operator.
        self.sync_wanted.notify_one();
    }

    /// Records that the checkpoints and the current log suffice for recovery, so earlier logs may be removed.
    pub(super) fn log_checkpoint_complete(&self) {
        self.append_header(&mut self.state(), None);
    }

    fn append_header(&self, state: &mut WalState, previous_end: Option<WalPosition>) {
        let header = WalHeader { previous_end, ..state.header.clone() };
        self.append(state, &WalRecord::Header(header));
    }

    /// Queues a record, unless the log is paused.
    fn append(&self, state: &mut WalState, record: &BorrowedRecord<'_>) {
        state.sizes.has_changed |= !matches!(record, WalRecord::Header(_));

        if state.queued_bytes() > QUEUE_BYTES_MAX {
            return self.pause(state, &io::Error::other("the disk does not keep up with the writes"));
        }

        let Some(buffer) = state.buffer() else { return };
        match encode(record, buffer) {
            Ok(bytes) => {
                state.end.bytes += bytes as u64;
                self.issue_ticket(state);
            }
            Err(error) => self.pause(state, &error),
        }
    }

    /// Adds a ticket, and ensures that a flush follows even if no acknowledgement waits for it.
    fn issue_ticket(&self, state: &mut WalState) {
        let is_backlog = state.queued_bytes() > BACKLOG_BYTES || state.health.state() == LogState::Behind;
        self.tickets.issue(state, is_backlog);

        if state.is_writer_asleep {
            state.is_writer_asleep = false;
            self.unpark_writer();
        }

        if self.writer.get().is_none() {
            self.has_queued.notify_one();
        }
    }

    pub(super) fn unpark_writer(&self) {
        if let Some(writer) = self.writer.get() {
            writer.unpark();
        }
    }

    /// Stops logging. The new ticket delays acknowledgements until `flush` has marked the files as outdated.
    pub(super) fn pause(&self, state: &mut WalState, error: &io::Error) {
        self.report_in(state, LogInput::Paused(error.to_string()));
        state.sizes.older_logs_bytes = state.log_bytes();

        if state.file.take().is_none() {
            return;
        }

        tracing::error!(
            %error, folder = %self.dir.folder.display(),
            "failed to write the write-ahead log; persistence is paused until a retry succeeds"
        );

        state.queue = Vec::new();
        state.unsynced_file = None;

        self.issue_ticket(state);
        self.on_sync.notify_waiters();
    }

    /// Pauses the log because a write does not return. Returns the ticket of the waiting acknowledgements, which the
    /// caller must release once it has tried to mark the files as outdated with [`Wal::write_stamp`].
    pub(super) fn abandon_stalled_write(&self) -> u64 {
        let mut state = self.state();
        self.pause(&mut state, &io::Error::other("a write has stalled"));
        self.tickets.last_issued(&state)
    }

    /// Pauses the log, because a flush that has panicked may have lost records.
    pub(super) fn pause_after_panic(&self) {
        self.pause(&mut self.state(), &io::Error::other("the writer has panicked"));
    }

    pub(super) fn release(&self, ticket: u64) {
        self.tickets.mark_released(ticket);
        self.on_release.notify_waiters();
    }

    /// The ticket that covers all records so far.
    pub(in crate::node) fn last_ticket(&self) -> u64 {
        self.tickets.last_issued(&self.state())
    }

    /// The oldest ticket that is queued or being flushed.
    pub(super) fn first_unflushed(&self) -> Option<u64> {
        self.tickets.first_unflushed(&self.state())
    }

    /// Completes when the records up to `ticket` would survive a kill, or the log is paused. Returns `None` if that is
    /// already so. The flush is requested when the future is first polled, so all records until then share one write.
    pub(in crate::node) fn written(self: &Arc<Self>, ticket: u64) -> Option<BoxFuture<'static, ()>> {
        if self.tickets.is_released(ticket) {
            return None;
        }

        let wal = Arc::clone(self);
        Some(Box::pin(async move {
            if !wal.tickets.is_taken(ticket) {
                wal.unpark_writer();
            }

            while !wal.tickets.is_released(ticket) {
                // Created before the second check, so that a release just after it is not missed.
                let on_release = wal.on_release.notified();

                if !wal.tickets.is_released(ticket) {
                    on_release.await;
                }
            }
        }))
    }

    /// Like `written`, but `None` while the log keeps up with the records.
    pub(in crate::node) fn backlog_written(self: &Arc<Self>) -> Option<BoxFuture<'static, ()>> {
        self.written(self.tickets.last_backlog())
    }

    /// Requests a sync, and completes when all records so far would survive a power failure, or the log is paused.
    pub(in crate::node) async fn synced(&self) {
        let ticket = self.last_ticket();
        loop {
            // Created before the check, so that a sync just after it is not missed.
            let on_sync = self.on_sync.notified();

            if self.tickets.is_synced(ticket) || self.state().file.is_none() {
                return;
            }

            self.sync_wanted.notify_one();
            on_sync.await;
        }
    }
}

// I/O. Everything here blocks.
impl Wal {
    /// Creates the next log, and syncs its header.
    pub(super) fn open(
        dir: Arc<DataDir>,
        shape: &RingShape,
        start: WalStart,
        alert: PersistenceAlert,
        service_syncs: bool,
    ) -> io::Result<Self> {
        let WalStart { log: number, previous_end, incarnation, stamp, recoverable, changed_since_wall_ms } = start;
        if let Some(end) = previous_end {
            // A killed process has not synced the end of its log, on which the new header depends.
            let path = dir.numbered_path(FileKind::Log, end.log);
            File::open(&path).and_then(|file| file.sync_data()).map_err(at(&path))?;
        }

        // This also allocates the stamp's space. See `Stamp::write`.
        dir.set_stamp(stamp)?;

        let header = WalHeader::new(shape, incarnation, &*dir.machine);
        let sizes =
            LogSizes::read(&dir, changed_since_wall_ms.is_some(), changed_since_wall_ms.unwrap_or(header.wall_ms))?;

        let log = LogFile::create(&dir, number)?;
        let mut record = Vec::new();
        encode(&WalRecord::Header(WalHeader { previous_end, ..header.clone() }), &mut record)?;

        log.append(&record).map_err(at(&log.path))?;
        log.file.sync_data().map_err(at(&log.path))?;

        let state = WalState {
            file: Some(Arc::new(log)),
            unsynced_file: None,
            queue: Vec::new(),
            spare_buffers: Vec::new(),
            is_writer_asleep: false,
            end: WalPosition { log: number, bytes: (MAGIC.len() + record.len()) as u64 },
            header,
            has_old_header: false,
            stamp,
            ring_syncs: service_syncs,
            health: LogHealth::default(),
            sizes,
            recoverable,
            outdated_checkpoints: BTreeSet::new(),
            checkpointing: None,
            durability: DurabilityState::default(),
            fallbacks: fallback_files::list(&dir)?,
        };

        Ok(Self {
            dir,
            state: Mutex::new(state),
            writer: OnceLock::new(),
            has_queued: Notify::new(),
            tickets: Tickets::default(),
            on_release: Notify::new(),
            sync_wanted: Notify::new(),
            checkpoint_wanted: Notify::new(),
            on_sync: Notify::new(),
            flushing: Mutex::default(),
            syncing: Mutex::default(),
            stamping: Mutex::default(),
            checkpoint_round: Mutex::default(),
            warning_throttle: Throttle::new(WARNING_INTERVAL),
            alert,
            rebooted: RebootedReplicas::default(),
        })
    }

    pub(in crate::node) fn boot_clocks(&self) -> &BootClocks {
        &self.dir.boot_clocks
    }

    /// Writes the queued records, without syncing them.
    pub(super) fn flush(&self) {
        let _flushing = self.flushing.lock();
        let mut state = self.state();
        let mut queue = std::mem::take(&mut state.queue);
        let ticket = self.tickets.last_issued(&state);
        drop(state);

        self.tickets.mark_taken(ticket);
        let write = |(log, bytes): &(Arc<LogFile>, Vec<u8>)| {
            self.alert.check_injected_fault()?;
            log.append(bytes)
        };

        if let Err(error) = queue.iter().try_for_each(write) {
            self.pause(&mut self.state(), &error);
        }

        let is_paused = self.state().file.is_none();
        if is_paused {
            self.write_stamp();
        }

        if let Some((_, mut buffer)) = queue.pop()
            && buffer.capacity() <= SPARE_BUFFER_BYTES_MAX
        {
            buffer.clear();
            self.state().spare_buffers.push(buffer);
        }

        let mut state = self.state();
        self.tickets.mark_flushed(&state, ticket);
        self.check_limits(&mut state);

        let is_behind = state.health.state() == LogState::Behind;
        drop(state);

        if !is_behind {
            self.release(ticket);
        }
    }

    /// Whether the log has exactly the length of what this process has appended.
    pub(super) fn has_written_all_of(&self, log: &LogFile) -> io::Result<bool> {
        let _flushing = self.flushing.lock();

        // A write that fails may leave a part of its bytes.
        let is_paused = self.state().file.is_none();
        Ok(is_paused || log.has_expected_length()?)
    }

    /// Makes all records so far durable. Returns `false` if the log is paused. Writes continue meanwhile.
    pub(in crate::node) fn sync(&self) -> bool {
        let _syncing = self.syncing.lock();
        let mut state = self.state();
        let previous_file = state.unsynced_file.take();
        let current_file = state.file.clone();
        let end = state.end;
        let ticket = self.tickets.last_issued(&state);
        let was_outdated = state.health.is_outdated();
        self.report_in(&mut state, LogInput::SyncBegan);
        drop(state);

        self.flush();

        let synced = previous_file.iter().chain(&current_file).try_for_each(|log| log.file.sync_data());
        if let Some(log) = previous_file {
            self.seal(&log);
        }

        let mut state = self.state();
        match synced {
            // A pause has dropped the records that were not written yet.
            Ok(()) if current_file.is_none() || state.file.is_none() => {}
            Ok(()) => state.stamp.synced = Some(end),
            Err(error) => self.pause(&mut state, &error),
        }

        let is_logging = current_file.is_some() && state.file.is_some();
        drop(state);

        let is_stamp_saved = self.write_stamp() && self.dir.lock_file().sync_data().is_ok();

        let mut state = self.state();
        self.report_in(&mut state, LogInput::SyncEnded { is_stamp_saved });

        if is_stamp_saved && !was_outdated && !state.health.is_outdated() {
            self.tickets.mark_durable(&state, ticket);
        }
        drop(state);

        self.tickets.mark_synced(ticket);
        self.on_sync.notify_waiters();

        is_logging
    }

    /// Leaves the logs to the inventory while none is being written. The caller must hold `checkpoint_round`.
    pub(super) fn seal_paused_logs(&self) -> io::Result<()> {
        let _flushing = self.flushing.lock();
        self.dir.inventory().seal_growing()
    }

    /// Leaves a log that has been flushed for the last time to the inventory.
    fn seal(&self, log: &LogFile) {
        match self.has_written_all_of(log) {
            Ok(true) => _ = self.dir.inventory().add(&log.path, &log.file),
            Ok(false) => self.dir.inventory().forget(&log.path),
            Err(_) => {}
        }
    }

    /// Like `sync`, but does no I/O if all records are durable already.
    pub(super) fn ensure_synced(&self) -> bool {
        let state = self.state();
        let is_synced = state.file.is_some() && state.stamp.synced == Some(state.end);
        drop(state);

        is_synced || self.sync()
    }

    /// Starts the next log and returns its number. On an error, the current log stays in use. The caller must sync
    /// before it writes a checkpoint that refers to the new log.
    pub(super) fn rotate(&self) -> io::Result<u64> {
        self.alert.check_injected_fault()?;
        let number = self.state().end.log + 1;
        let log = LogFile::create(&self.dir, number)?;

        let mut state = self.state();
        state.sizes.older_logs_bytes = state.log_bytes();
        state.sizes.has_changed = false;

        state.unsynced_file = state.file.replace(Arc::new(log));
        let previous_end = state.unsynced_file.is_some().then_some(state.end);
        state.end = WalPosition { log: number, bytes: MAGIC.len() as u64 };

        state.header.since_boot_ms = self.dir.machine.since_boot_ms();
        state.header.wall_ms = self.dir.machine.wall_clock_ms();
        state.has_old_header = false;
        self.append_header(&mut state, previous_end);

        Ok(number)
    }

    /// Records that the checkpoints and the current log, which began at `began_wall_ms`, are the only files. Outdated
    /// files are then valid again. Returns `None` if the log has been paused meanwhile.
    pub(super) fn complete_round(&self, saved: SavedSizes, began_wall_ms: u64) -> Option<()> {
        let mut state = self.state();
        state.file.as_ref()?;
        state.sizes = LogSizes { older_logs_bytes: 0, saved, began_wall_ms, ..state.sizes };

        let was_outdated = state.health.is_outdated();
        self.report_in(&mut state, LogInput::RoundCompleted);
        drop(state);

        // The stamp still marks the files as outdated.
        (!was_outdated || self.sync()).then_some(())
    }

    /// Records whether every member syncs. Once one has not during a pause, the files may lack what it has acknowledged.
    pub(in crate::node) fn set_ring_syncs(&self, ring_syncs: bool) {
        let mut state = self.state();

        state.ring_syncs = ring_syncs && (state.ring_syncs || !state.health.is_outdated());
    }

    /// Records the incarnation's lease renewal count.
    pub(in crate::node) fn record_renewal(&self, incarnation: Uuid, heartbeat: u64) {
        let mut state = self.state();
        if state.stamp.incarnation == incarnation {
            state.stamp.heartbeat = heartbeat;
        }
        drop(state);

        self.write_stamp();
    }

    /// Returns whether the write succeeded.
    pub(super) fn write_stamp(&self) -> bool {
        let _stamping = self.stamping.lock();
        let state = self.state();
        let stamp = match state.health.is_outdated() {
            true if !state.ring_syncs => state.stamp.outdated(),
            is_paused => Stamp { is_paused, ..state.stamp },
        };
        drop(state);

        // If this write fails, the stamp falls behind the lease, so the next process does not trust the files to be
        // complete (see `freshness`).
        stamp.write(&self.dir.lock_file()).is_ok()
    }
}

impl Drop for Wal {
    fn drop(&mut self) {
        // The writer finds the log gone, and ends.
        self.unpark_writer();
    }
}

#[cfg(test)]
impl Wal {
    pub(in crate::node) fn for_test(folder: &std::path::Path) -> io::Result<Self> {
        let generation = Generation::new(1);
        let partitions = PartitionCount::DEFAULT;
        let shape = RingShape { nonce: Uuid::nil(), generation, partitions, key_hash: KeyHash::Xxh3 };
        let stamp = Stamp::default();
        let recoverable = BTreeSet::new();
        let incarnation = Uuid::nil();
        let start =
            WalStart { log: 1, previous_end: None, incarnation, stamp, recoverable, changed_since_wall_ms: None };

        Self::open(Arc::new(DataDir::for_test(folder)?), &shape, start, PersistenceAlert::default(), false)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn waiting_for_a_sync_requests_one_and_outlasts_a_plain_write() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let wal = Wal::for_test(folder.path())?;
        wal.log_dropped(PartitionId::new(0));
        wal.flush();

        let mut synced = Box::pin(wal.synced());
        assert!(synced.as_mut().now_or_never().is_none());
        assert!(wal.sync_wanted.notified().now_or_never().is_some());
        assert!(wal.sync());
        assert!(synced.now_or_never().is_some());

        Ok(())
    }

    #[test]
    fn acknowledgements_wait_while_the_log_is_behind_but_not_for_ever() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let wal = Arc::new(Wal::for_test(folder.path())?);

        let write_beyond_allowance = || {
            let log_bytes = wal.state().log_bytes();
            wal.set_limits(u64::MAX, log_bytes);

            let ticket = wal.log_changes(PartitionId::new(0), &[]);
            wal.flush();
            assert!(wal.written(ticket).is_some());

            ticket
        };

        let ticket = write_beyond_allowance();
        wal.set_limits(u64::MAX, u64::MAX);
        assert!(wal.written(ticket).is_none());

        let ticket = write_beyond_allowance();
        (0..20).for_each(|_| wal.report(LogInput::Tick));
        assert!(wal.written(ticket).is_none() && wal.durability_problem().is_some());

        Ok(())
    }

    #[test]
    fn only_a_long_queue_or_a_log_that_is_behind_is_a_backlog() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let wal = Arc::new(Wal::for_test(folder.path())?);
        wal.set_limits(u64::MAX, u64::MAX);

        let has_backlog_after = |bytes| {
            let body = vec![0; bytes].into();
            let change = ReplicatedChange { version: Version::default(), made: crate::types::Time::ZERO, body };
            wal.log_changes(PartitionId::new(0), &[change]);

            wal.backlog_written().is_some()
        };

        assert!(!has_backlog_after(BACKLOG_BYTES / 2));
        assert!(has_backlog_after(BACKLOG_BYTES / 2));

        wal.flush();
        assert!(!has_backlog_after(1));

        wal.set_limits(u64::MAX, 0);
        assert!(has_backlog_after(1));

        Ok(())
    }

    #[test]
    fn records_that_share_a_buffer_each_have_the_bytes_of_format_1() -> io::Result<()> {
        let version = Version { epoch: Epoch::new(2), sequence: 8 };
        let made = crate::types::Time::ZERO + std::time::Duration::from_nanos(5);
        let changes: &[_] = &[ReplicatedChange { version, made, body: "b".into() }];
        let record =
            WalRecord::Changes { partition: PartitionId::new(3), write_times_ns: WriteTimes(changes), changes };

        let body = [1, 3, 1, 5, 1, 2, 8, 1, b'b'];
        let expected = [&9_u32.to_le_bytes()[..], &xxh3_64(&body).to_le_bytes()[..], &body[..]].concat();

        let mut buffer = Vec::new();
        encode(&record, &mut buffer)?;
        assert_eq!(encode(&record, &mut buffer)?, expected.len());
        assert_eq!(buffer, expected.repeat(2));

        Ok(())
    }

    #[test]
    fn wall_clock_step_is_detected_in_both_directions() {
        let header = WalHeader {
            ring: Uuid::nil(),
            generation: Generation::new(1),
            partitions: PartitionCount::DEFAULT,
            key_hash: KeyHash::Xxh3,
            incarnation: Uuid::nil(),
            boot: String::new(),
            since_boot_ms: 5_000,
            wall_ms: 900_000,
            previous_end: None,
        };

        let a_minute_later =
            [840_000, 959_500, 960_500, 1_080_000].map(|wall_ms| header.has_clock_stepped(65_000, wall_ms));
        assert_eq!(a_minute_later, [true, false, false, true]);
    }
}
