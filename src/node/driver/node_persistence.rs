//! Maintains the data directory (`--data-dir`): locks and loads it before the first incarnation, updates it during
//! each, and saves after the last. All file I/O runs on blocking threads.
//!
//! The *ring file* holds what this node knows of the ring's metadata and of its own membership, for its next process.
//!
//! With the write-ahead log enabled, the ring file and the lease renewal count are updated while the node runs, because
//! a killed process cannot save them. Start at `NodePersistence::load`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::coord::{Key, Lease, LeaseState, Meta, ReadMetaError, Record, WatchScope, read_leases, read_records};
use crate::node::base::{NodeParts, RingShape};
use crate::node::membership::{AgreedMeta, IncarnationView, failed_disk};
use crate::node::persistence::data_dir::{self, Loaded};
use crate::node::persistence::{
    DataDir, DataDirOptions, LoadedFiles, PersistenceAlert, PreviousIncarnation, RetainedReplicas, RingAtStart,
    RingFile, Wal, find_orphans, last_write, report_unused,
};
use crate::node::replication::learn_clocks;
use crate::ring::{Machine, MetadataBackup, PreviousMembership};
use crate::types::guard::{Guard, holds};
use crate::types::{NodeId, PartitionId, Time};

/// Polling interval, which bounds how stale the saved claims are if the node is killed.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Longest interval between writes of the ring file.
const RING_FILE_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// Interval between checks whether an operator has removed the files that were moved aside.
const UNUSED_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between searches for the files of another node name. Nodes that start together have locked theirs by then.
const ORPHAN_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const CLOCK_REFRESH_INTERVAL: Duration = Duration::from_secs(5 * 60);
const CLOCK_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for the lock if this node's name has a live lease. A killed process takes a moment to exit.
const LOCK_WAIT_WHILE_LIVE: Duration = Duration::from_secs(5);
/// How long to wait for the lock otherwise. A process saves its replicas after it has given up its lease.
const LOCK_WAIT: Duration = Duration::from_secs(60);

/// Why a node cannot use its data directory.
pub(super) enum DataDirError {
    /// The running node `0` has this node's name and directory.
    InUse(NodeId),
    Io(io::Error),
}

impl From<io::Error> for DataDirError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// The leases against which the files are checked.
#[derive(Default)]
pub(super) struct LeasesAtStart {
    /// The last lease of this node's name.
    own: Option<Lease>,
    others: Vec<Lease>,
    /// Read only in a stateful ring.
    pub(super) ring: RingAtStart,
}

/// The state of a process that has ended, to be saved for the next.
pub(super) struct FinalState {
    /// The incarnation that held the replicas.
    pub(super) incarnation: Option<Uuid>,
    pub(super) replicas: RetainedReplicas,
    pub(super) previous_membership: Option<PreviousMembership>,
    pub(super) backup: MetadataBackup,
}

/// A node's persistence. Does nothing without a data directory.
pub(in crate::node) struct NodePersistence {
    parts: Arc<NodeParts>,
    /// Longest time from a change to a round of checkpoints; also enables the write-ahead log. With `None`, replicas are saved only on drain.
    checkpoint_interval: Option<Duration>,
    dir: Option<Arc<DataDir>>,
    wal: Option<Arc<Wal>>,
    /// The files found at startup, if they held any entries.
    loaded_files: Option<Arc<LoadedFiles>>,
    /// Held until a write of the ring file returns, which may be after its incarnation has ended.
    ring_file_lock: Arc<Mutex<()>>,
    alert: PersistenceAlert,
}

impl Drop for NodePersistence {
    fn drop(&mut self) {
        self.dir.iter().for_each(|dir| dir.unlock());
    }
}

// Startup.
impl NodePersistence {
    /// Locks the data directory, and reads the ring file.
    pub(super) async fn open(
        parts: Arc<NodeParts>,
        checkpoint_interval: Option<Duration>,
        alert: PersistenceAlert,
    ) -> Result<(Self, Option<RingFile>), DataDirError> {
        let folder = if parts.service.replicates() { parts.returning.keep.clone() } else { None };
        let mut persistence = Self {
            parts,
            checkpoint_interval,
            dir: None,
            wal: None,
            loaded_files: None,
            ring_file_lock: Arc::default(),
            alert,
        };

        let Some(folder) = folder else { return Ok((persistence, None)) };

        let dir = Arc::new(persistence.lock(&folder).await?);
        persistence.dir = Some(Arc::clone(&dir));

        let task_dir = Arc::clone(&dir);
        let ring_file = persistence.blocking(move |parts| RingFile::read(&task_dir, parts)).await?;
        dir.boot_clocks.learn_last_run(ring_file.as_ref().and_then(|file| file.written_at));

        Ok((persistence, ring_file))
    }

    async fn lock(&self, folder: &Path) -> Result<DataDir, DataDirError> {
        let started_at = self.parts.clock.now();
        loop {
            let task_folder = folder.to_owned();
            if let Some(dir) = self.blocking(move |parts| DataDir::try_lock(parts, &task_folder)).await? {
                return Ok(dir);
            }

            let waited = self.parts.clock.now().since(started_at);
            if waited >= LOCK_WAIT_WHILE_LIVE
                && let Ok(Some(Lease { state: LeaseState::Live, incarnation, .. })) = self.last_lease().await
            {
                return Err(DataDirError::InUse(NodeId { node: self.parts.node.clone(), incarnation }));
            }

            if waited >= LOCK_WAIT {
                let reason = format!("another process with this node's name has locked {}", folder.display());
                return Err(io::Error::other(reason).into());
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Runs file I/O on a blocking thread.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&NodeParts) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let parts = Arc::clone(&self.parts);
        self.parts.process.run_blocking(move || work(&parts)).await.map_err(io::Error::other)?
    }

    /// The last lease of this node's name.
    async fn last_lease(&self) -> Result<Option<Lease>, ReadMetaError> {
        Ok(read_leases(&*self.parts.store, WatchScope::Leases(vec![self.parts.node.clone()])).await?.pop())
    }

    /// Reads nothing without a data directory.
    pub(super) async fn leases(&self) -> Result<LeasesAtStart, ReadMetaError> {
        if self.dir.is_none() {
            return Ok(LeasesAtStart::default());
        }

        let mut leases = LeasesAtStart::default();
        for update in read_records(&*self.parts.store, WatchScope::AllLeases).await? {
            match (update.key, update.record) {
                (Key::Lease(node), Record::Lease(lease)) if node == self.parts.node => leases.own = Some(lease),
                (_, Record::Lease(lease)) => leases.others.push(lease),
                _ => {}
            }
        }

        if self.parts.service.builtin_hooks().exclusive_kind.is_some() {
            leases.ring = RingAtStart::from(read_records(&*self.parts.store, WatchScope::Ring).await?);
        }

        Ok(leases)
    }

    /// The write-ahead log and its checkpoint interval, if the log is enabled.
    pub(super) fn wal(&self) -> Option<(Arc<Wal>, Duration)> {
        self.wal.clone().zip(self.checkpoint_interval)
    }

    /// Waits until the disk syncs. If that hangs, a stateful ring is told not to wait for this node.
    pub(super) async fn wait_for_disk(&self) {
        let Some(dir) = self.dir.clone().filter(|_| !self.parts.process.is_simulated()) else { return };

        // Loading reports any error.
        let _ = failed_disk::watch(&self.parts, self.blocking(move |_| dir.sync_lock_file())).await;
    }

    /// Loads the replicas saved by the previous process. `previous_membership` and `backup` are from its ring file.
    pub(super) async fn load(
        &mut self,
        agreed: &AgreedMeta,
        LeasesAtStart { own: lease, others: other_leases, ring }: LeasesAtStart,
        previous_membership: Option<&PreviousMembership>,
        backup: &MetadataBackup,
    ) -> io::Result<RetainedReplicas> {
        let Some(dir) = self.dir.clone() else { return Ok(RetainedReplicas::default()) };

        // A cache's entries had better expire early than late.
        if self.parts.service.builtin_hooks().exclusive_kind.is_some() {
            dir.boot_clocks.learn_server_time(self.parts.store.server_time().await);
        }

        if keeps_boot_clocks(&self.parts) && holds(Guard::PeersKeepClocks) {
            learn_clocks(&self.parts, &dir.boot_clocks, ring.clock_keepers(&self.parts.node)).await;
        }

        let was = previous_membership.map(|membership| membership.was);
        let known_incarnations = [lease.as_ref().map(|lease| lease.incarnation), was];
        let voided = agreed.voided.iter().find(|id| id.node == self.parts.node).map(|id| id.incarnation.id);

        let start = was.map(|was| was.start);
        let options = DataDirOptions {
            wal_enabled: self.checkpoint_interval.is_some(),
            previous: PreviousIncarnation {
                lease,
                start,
                voided,
                is_abandoned: agreed.has_abandoned_files,
                survives_empty_run: ring.keeps_files_of_earlier_runs(),
            },
            backup: backup.clone(),
            other_leases,
            may_have_skipped_wait: ring.may_have_ended_wait(&self.parts.node, backup),
            alert: self.alert.clone(),
        };

        let shape = agreed.shape.clone();
        let alert = self.alert.clone();
        let load = move |parts: &NodeParts| {
            data_dir::load(&dir, parts, &shape, options).inspect(|_| report_unused(&dir, &alert))
        };

        let Loaded { replicas, wal, files } = self.blocking(load).await?;
        self.wal = wal.map(Arc::new);
        self.loaded_files = files.map(Arc::new);

        let saved_by = known_incarnations.into_iter().flatten().find(|known| Some(known.id) == replicas.incarnation());
        if let Some(incarnation) = saved_by {
            let saved_by = NodeId { node: self.parts.node.clone(), incarnation };
            last_write::rejoin_sets(&*self.parts.store, &saved_by, &replicas.versions()).await;
        }

        Ok(replicas)
    }
}

// While an incarnation runs.
impl NodePersistence {
    /// Runs an incarnation while recording the state that the next process needs if this one is killed.
    pub(super) async fn run_with<T>(
        &self,
        incarnation: impl Future<Output = T>,
        agreed: &AgreedMeta,
        view: watch::Receiver<IncarnationView>,
    ) -> T {
        let Some(dir) = &self.dir else { return incarnation.await };

        let poller = MachinePoller { view, ended: CancellationToken::new() };
        let incarnation = async {
            let _end_guard = poller.ended.drop_guard_ref();
            incarnation.await
        };

        // Separate futures, so that renewals are recorded while the others wait for the disk.
        let (outcome, ..) = tokio::join!(
            incarnation,
            self.record_renewals(&poller),
            self.update_ring_file(dir, agreed, &poller),
            self.follow_loaded_files(dir, &poller),
            self.follow_orphans(dir, agreed.shape.nonce, &poller),
            self.follow_free_space(dir, &agreed.shape, &poller),
            self.follow_boot_clocks(dir, &poller),
            self.follow_server_time(dir, &poller),
        );

        outcome
    }

    /// Records the lease renewal count on disk until the incarnation ends, so that the next process can check its logs
    /// against the last lease.
    async fn record_renewals(&self, poller: &MachinePoller) {
        let Some(wal) = &self.wal else { return };
        while let Some((incarnation_id, heartbeat)) = poller.next(Machine::renewals).await {
            let wal = Arc::clone(wal);
            poller.finish(self.parts.process.run_blocking(move || wal.record_renewal(incarnation_id, heartbeat))).await;
        }
    }

    /// Reads the boot clock of each new peer, and then again often enough to correct for drift.
    async fn follow_boot_clocks(&self, dir: &DataDir, poller: &MachinePoller) {
        if !keeps_boot_clocks(&self.parts) {
            return;
        }

        let mut read_at = BTreeMap::<NodeId, Time>::new();

        while let Some(mut peers) = poller.next(clock_keepers).await {
            let now = self.parts.clock.now();
            read_at.retain(|_, time| now.since(*time) < CLOCK_REFRESH_INTERVAL);
            peers.retain(|peer| !read_at.contains_key(peer));

            let responders = poller.finish(learn_clocks(&self.parts, &dir.boot_clocks, peers)).await;
            read_at.extend(responders.into_iter().flatten().map(|peer| (peer, now)));

            poller.sleep(CLOCK_RETRY_INTERVAL).await;
        }
    }

    /// The ring file is dated by the server's clock, from which this machine's drifts.
    async fn follow_server_time(&self, dir: &DataDir, poller: &MachinePoller) {
        if dir.boot_clocks.wall_clocks().is_none() {
            return;
        }

        while poller.sleep(CLOCK_REFRESH_INTERVAL).await.is_some() {
            let reading = poller.ended.run_until_cancelled(self.parts.store.server_time()).await;
            if let Some(time) = reading.flatten() {
                dir.boot_clocks.learn_server_time(Some(time));
            }
        }
    }

    /// Rewrites the ring file whenever its content changes, until the incarnation ends.
    async fn update_ring_file(&self, dir: &DataDir, agreed: &AgreedMeta, poller: &MachinePoller) {
        let Some(interval) = self.checkpoint_interval else { return };
        let interval = interval.min(RING_FILE_INTERVAL_MAX);

        let mut saved_version = None;
        loop {
            let changed = |machine: &Machine| {
                // Rewrite periodically even without changes, to keep the highest revision recent.
                let period = self.parts.clock.now().as_nanos() / interval.as_nanos().max(1) as u64;
                let version = Some((machine.id()?, machine.backup_version(), period, dir.disturbances()));
                (version != saved_version).then(|| (version, machine.previous_membership(), machine.backup()))
            };

            let Some((version, previous_membership, backup)) = poller.next(changed).await else { return };

            let is_written = poller.finish(self.write_ring_file(agreed, previous_membership, backup)).await;
            saved_version = if is_written == Some(true) { version } else { None };
        }
    }

    /// Writes the ring file, and returns whether that succeeded.
    async fn write_ring_file(
        &self,
        agreed: &AgreedMeta,
        previous_membership: Option<PreviousMembership>,
        backup: MetadataBackup,
    ) -> bool {
        let Some(dir) = self.dir.clone() else { return false };

        let RingShape { nonce, generation, partitions, key_hash } = agreed.shape;
        let meta = Meta::new(nonce, generation, partitions, key_hash);
        let highest_revision = agreed.position.get();
        let exclusive_kind = self.parts.service.builtin_hooks().exclusive_kind.map(str::to_owned);
        let written_at = dir.boot_clocks.wall_clocks();
        let file = RingFile { meta, exclusive_kind, highest_revision, previous_membership, backup, written_at };
        let guard = Arc::clone(&self.ring_file_lock).lock_owned().await;

        let write = move || {
            let _guard = guard;
            file.write(&dir).map_err(|error| error.to_string())
        };

        let Ok(result) = self.parts.process.run_blocking(write).await else { return false };
        let is_written = result.is_ok();

        match (&self.wal, result) {
            (Some(wal), result) => wal.record_ring_file(result),
            (None, Err(error)) => tracing::warn!(%error, "cannot save the ring's metadata"),
            (None, Ok(())) => {}
        }

        is_written
    }

    /// Decides the fate of the files found at startup, then keeps the alert about unused files current.
    async fn follow_loaded_files(&self, dir: &Arc<DataDir>, poller: &MachinePoller) {
        if let Some(files) = &self.loaded_files {
            let mut is_running = true;
            while is_running && !files.is_decided() {
                // The last pass sees the incarnation's final state.
                is_running = poller.sleep(POLL_INTERVAL).await.is_some();
                let IncarnationView { machine, replicas } = poller.view.borrow().clone();
                let state = machine.and_then(|machine| {
                    let machine = machine.lock();
                    Some((machine.id()?, machine.backup()))
                });

                let Some(((me, claims), replicas)) = state.zip(replicas) else { continue };
                if files.observe(&me, &claims, |partition| replicas.replaced_at(partition)) {
                    // With the log, a replica that was used is on disk already.
                    poller.finish(self.update_loaded_files(self.wal.is_some())).await;
                }
            }
        }

        while self.alert.unused_files().is_some() && poller.sleep(UNUSED_CHECK_INTERVAL).await.is_some() {
            let dir = Arc::clone(dir);
            let alert = self.alert.clone();
            poller.finish(self.parts.process.run_blocking(move || report_unused(&dir, &alert))).await;
        }
    }

    /// Reports the files that an earlier ring has left under other node names, for as long as there are any.
    async fn follow_orphans(&self, dir: &Arc<DataDir>, ring_id: Uuid, poller: &MachinePoller) -> Option<()> {
        let search = || {
            let dir = Arc::clone(dir);
            poller.finish(self.blocking(move |parts| find_orphans(&dir, &parts.ring, ring_id)))
        };

        // The first result is not reported, because the files' node may be about to start.
        let mut is_clear = matches!(search().await?, Ok(None));
        while !is_clear {
            poller.sleep(ORPHAN_CHECK_INTERVAL).await?;

            if let Ok(orphans) = search().await? {
                is_clear = orphans.is_none();
                self.alert.set_orphans(orphans.map(|orphans| orphans.to_string()));
            }
        }

        self.alert.set_orphans(None);
        Some(())
    }

    /// Without a log, nothing is written until the drain, which would find a full disk too late.
    async fn follow_free_space(&self, dir: &Arc<DataDir>, shape: &RingShape, poller: &MachinePoller) -> Option<()> {
        if self.wal.is_some() || self.parts.process.is_simulated() {
            return None;
        }

        loop {
            poller.sleep(SPACE_CHECK_INTERVAL).await?;

            let dir = Arc::clone(dir);
            let shape = shape.clone();
            let check = self.blocking(move |parts| Ok(data_dir::find_save_problem(&dir, parts, &shape)));

            self.alert.set_save_problem(poller.finish(check).await?.unwrap_or_default());
        }
    }

    /// Moves the files found at startup aside, unless the ring has already used or superseded all their replicas.
    pub(super) async fn reject_loaded_files(&self) {
        if let Some(files) = &self.loaded_files {
            files.conclude(|_| false, &BTreeSet::new());
            self.update_loaded_files(self.wal.is_some()).await;
        }
    }

    async fn update_loaded_files(&self, is_saved_again: bool) {
        let Some((dir, files)) = self.dir.clone().zip(self.loaded_files.clone()) else { return };

        let alert = self.alert.clone();
        let update = move |_: &NodeParts| {
            let updated = files.update(&dir, is_saved_again);
            report_unused(&dir, &alert);
            updated
        };

        if let Err(error) = self.blocking(update).await {
            tracing::warn!(%error, "cannot tidy up the files loaded at startup; they stay in the data directory");
        }
    }
}

// Shutdown.
impl NodePersistence {
    /// Ends the background work on the files, which must not continue once the lock is released.
    /// Returns whether there is a log that has every write.
    pub(super) async fn close(&self) -> bool {
        let is_logged = match self.wal.clone() {
            Some(wal) => self.parts.process.run_blocking(move || wal.close()).await.unwrap_or(false),
            None => false,
        };

        drop(self.ring_file_lock.lock().await);

        // This follows any update that is still running.
        self.update_loaded_files(self.wal.is_some()).await;

        is_logged
    }

    /// Removes the persisted state after a permanent leave, so that no later process resumes from it.
    pub(super) async fn remove_files(&self) {
        let Some(dir) = self.dir.clone() else { return };

        self.close().await;

        if let Err(error) = self.blocking(move |_| data_dir::remove_files(&dir)).await {
            tracing::error!(%error, "cannot remove an outdated file: delete it before the next start");
        }

        self.conclude_loaded_files(|_| true, &BTreeSet::new()).await;
    }

    async fn conclude_loaded_files(&self, saved: impl Fn(PartitionId) -> bool, lost: &BTreeSet<PartitionId>) {
        if let Some(files) = &self.loaded_files {
            files.conclude(saved, lost);
            self.update_loaded_files(true).await;
        }
    }

    /// Saves the last incarnation's replicas and ring state for the next process. Returns `false` if no replica could
    /// be saved, or one that no running node holds could not.
    pub(super) async fn save(&self, agreed: &AgreedMeta, state: FinalState) -> bool {
        let Some(dir) = self.dir.clone() else { return true };

        let FinalState { incarnation, replicas, previous_membership, backup } = state;
        let held = replicas.partitions();
        let versions = replicas.versions();
        let last_replicas: BTreeSet<PartitionId> =
            held.iter().copied().filter(|partition| backup.depends_on(*partition, &self.parts.node)).collect();
        let wal = self.wal.clone();
        let shape = agreed.shape.clone();
        let task_last_replicas = last_replicas.clone();

        let write = move |parts: &NodeParts| {
            Ok(match wal {
                Some(wal) => wal.finish(parts, &shape, &replicas),
                None => {
                    data_dir::save(&dir, parts, &shape, incarnation.unwrap_or_default(), &replicas, &task_last_replicas)
                }
            })
        };

        let record_last_writes = async {
            if let Some(me) = incarnation.and_then(|incarnation| backup.releaser(incarnation)) {
                last_write::record(&*self.parts.store, me, &versions).await;
            }
        };

        let (written, ()) = tokio::join!(self.blocking(write), record_last_writes);
        let unsaved = written.unwrap_or_else(|error| {
            tracing::error!(%error, "saving replicas to disk did not complete");
            held.clone()
        });

        if incarnation.is_some() || self.wal.is_some() {
            self.write_ring_file(agreed, previous_membership, backup).await;
        }

        let lost = if unsaved == held { unsaved.clone() } else { &unsaved & &last_replicas };
        self.conclude_loaded_files(|partition| held.contains(&partition) && !unsaved.contains(&partition), &lost).await;

        if !lost.is_empty() {
            tracing::error!(copies = lost.len(), "the drain could not save replicas that the next start needs");
        }

        lost.is_empty()
    }
}

/// A platform without boot IDs has no clock that another node could keep.
pub(super) fn keeps_boot_clocks(parts: &NodeParts) -> bool {
    let has_state = parts.service.builtin_hooks().exclusive_kind.is_some();
    let has_files = parts.returning.keep.is_some();

    parts.learns_boot_clocks && has_state && has_files && !parts.process.machine().boot_id().is_empty()
}

fn clock_keepers(machine: &Machine) -> Option<Vec<NodeId>> {
    let is_keeper = |peer: &&NodeId| machine.facts_of(&peer.node).is_some_and(|facts| facts.keeps_boot_clocks);

    Some(machine.live_peers()?.filter(is_keeper).cloned().collect())
}

/// Polls the state machine until its incarnation ends.
struct MachinePoller {
    view: watch::Receiver<IncarnationView>,
    ended: CancellationToken,
}

impl MachinePoller {
    /// Returns `None` as soon as the incarnation ends.
    async fn sleep(&self, duration: Duration) -> Option<()> {
        self.ended.run_until_cancelled(tokio::time::sleep(duration)).await
    }

    /// Waits for `work`, but does not let a slow disk delay the next incarnation. The work is started even if the
    /// incarnation has ended, and its blocking part then runs on by itself.
    async fn finish<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            output = work => Some(output),
            () = self.ended.cancelled() => None,
        }
    }

    /// Polls until `read` returns a value. Returns `None` once the incarnation ends.
    async fn next<T>(&self, read: impl Fn(&Machine) -> Option<T>) -> Option<T> {
        loop {
            self.sleep(POLL_INTERVAL).await?;
            let machine = self.view.borrow().machine.clone();
            if let Some(value) = machine.and_then(|machine| read(&machine.lock())) {
                return Some(value);
            }
        }
    }
}
