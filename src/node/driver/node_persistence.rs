//! Maintains the data directory (`--data-dir`): loads it before the first incarnation, updates it during each, and
//! saves after the last.
//!
//! The *ring file* holds what this node knows of the ring's metadata and of its own membership, for its next process.
//!
//! With the write-ahead log enabled, the ring file and the lease renewal count are updated while the node runs, because
//! a killed process cannot save them. Start at `NodePersistence::load`.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::coord::{Meta, WatchScope, read_leases};
use crate::node::base::{NodeParts, RingShape};
use crate::node::membership::{AgreedMeta, IncarnationView};
use crate::node::persistence::{
    DataDirOptions, PersistenceAlert, PreviousIncarnation, RetainedReplicas, RingFile, Wal, data_dir,
};
use crate::ring::{Machine, MetadataBackup, PreviousMembership};

/// Polling interval, which bounds how stale the saved claims are if the node is killed.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A node's persistence. Does nothing without a data directory.
pub(in crate::node) struct NodePersistence {
    parts: Arc<NodeParts>,
    /// Checkpoint interval; also enables the write-ahead log. With `None`, replicas are saved only on drain.
    checkpoint_interval: Option<Duration>,
    wal: Option<Arc<Wal>>,
    alert: PersistenceAlert,
}

impl NodePersistence {
    pub(in crate::node) fn new(
        parts: Arc<NodeParts>,
        checkpoint_interval: Option<Duration>,
        alert: PersistenceAlert,
    ) -> Self {
        Self { parts, checkpoint_interval, wal: None, alert }
    }

    /// The write-ahead log and its checkpoint interval, if the log is enabled and open.
    pub(super) fn wal(&self) -> Option<(Arc<Wal>, Duration)> {
        self.wal.clone().zip(self.checkpoint_interval)
    }

    /// Loads the replicas saved by the previous process. `previous_membership` is that process's identity in the ring.
    pub(super) async fn load(
        &mut self,
        shape: &RingShape,
        previous_membership: Option<&PreviousMembership>,
    ) -> RetainedReplicas {
        let parts = &self.parts;
        let Some(path) = RingFile::path(parts) else { return RetainedReplicas::default() };
        let leases = read_leases(&*parts.store, WatchScope::Leases(vec![parts.node.clone()])).await;
        let leases = leases.inspect_err(
            |error| tracing::warn!(%error, "cannot check the replicas on disk against this node's last lease"),
        );
        let previous = PreviousIncarnation {
            lease: leases.unwrap_or_default().pop(),
            start: previous_membership.map(|membership| membership.was.start),
        };
        let options =
            DataDirOptions { wal_enabled: self.checkpoint_interval.is_some(), previous, alert: self.alert.clone() };
        let (retained, wal) = data_dir::load(parts, shape, options).await;
        self.wal = wal.map(Arc::new);
        // With the log disabled, loading has removed any old logs. If some remain, they and the ring file belong to
        // another process that is still running.
        if self.checkpoint_interval.is_none() && !self.has_logs() {
            // Like the snapshots, the ring file becomes stale once the node runs.
            let _ = parts.process.run_blocking(move || std::fs::remove_file(path)).await;
        }
        retained
    }

    /// Runs an incarnation while recording the state that the next process needs if this one is killed.
    pub(super) async fn run_with<T>(
        &self,
        incarnation: impl Future<Output = T>,
        agreed: &AgreedMeta,
        view: watch::Receiver<IncarnationView>,
    ) -> T {
        let Some(wal) = &self.wal else { return incarnation.await };
        let poller = MachinePoller { view, ended: CancellationToken::new() };
        let incarnation = async {
            let _end_guard = poller.ended.drop_guard_ref();
            incarnation.await
        };
        // Separate futures, so that renewals are recorded while the ring file waits for the disk.
        let (outcome, (), ()) =
            tokio::join!(incarnation, self.record_renewals(wal, &poller), self.update_ring_file(agreed, &poller));
        outcome
    }

    /// Records the lease renewal count on disk until the incarnation ends, so that the next process can check its logs
    /// against the last lease.
    async fn record_renewals(&self, wal: &Arc<Wal>, poller: &MachinePoller) {
        while let Some((incarnation_id, heartbeat)) = poller.next(Machine::renewals).await {
            let wal = Arc::clone(wal);
            let _ = self.parts.process.run_blocking(move || wal.record_renewal(incarnation_id, heartbeat)).await;
        }
    }

    /// Rewrites the ring file whenever its content changes, until the incarnation ends.
    async fn update_ring_file(&self, agreed: &AgreedMeta, poller: &MachinePoller) {
        let mut saved_version = None;
        loop {
            let changed = |machine: &Machine| {
                // Rewrite periodically even without changes, in case the directory was emptied.
                let period = self.parts.clock.now().as_nanos() / self.checkpoint_interval?.as_nanos().max(1) as u64;
                let version = Some((machine.id()?, machine.backup_version(), period));
                (version != saved_version).then(|| (version, machine.previous_membership(), machine.backup()))
            };
            let Some((version, previous_membership, backup)) = poller.next(changed).await else { return };
            saved_version =
                if self.write_ring_file(agreed, previous_membership, backup).await { version } else { None };
        }
    }

    /// Whether the data directory holds write-ahead logs under this node's name.
    fn has_logs(&self) -> bool {
        self.parts.returning.keep.as_ref().is_some_and(|folder| Wal::exists(&self.parts, folder))
    }

    /// Removes the persisted state after a permanent leave, so that no later process resumes from it.
    pub(super) fn remove_files(&self) {
        if let Some((wal, path)) = self.wal.as_ref().zip(RingFile::path(&self.parts)) {
            wal.remove();
            let _ = std::fs::remove_file(path);
        }
    }

    /// Writes the ring file, and returns whether that succeeded.
    async fn write_ring_file(
        &self,
        agreed: &AgreedMeta,
        previous_membership: Option<PreviousMembership>,
        backup: MetadataBackup,
    ) -> bool {
        let (Some(path), alert) = (RingFile::path(&self.parts), self.alert.clone()) else { return false };
        let RingShape { nonce, generation, partitions, key_hash } = agreed.shape;
        let (meta, highest_revision) = (Meta { nonce, generation, partitions, key_hash }, agreed.position.get());
        let file = RingFile { meta, highest_revision, previous_membership, backup };
        let write = move || file.write(&path).inspect_err(|error| alert.set(&path, error)).is_ok();
        self.parts.process.run_blocking(write).await.unwrap_or(false)
    }

    /// Saves the last incarnation's replicas and ring state for the next process.
    pub(super) async fn save(
        &self,
        agreed: &AgreedMeta,
        incarnation: Option<uuid::Uuid>,
        retained: RetainedReplicas,
        previous_membership: Option<PreviousMembership>,
        backup: MetadataBackup,
    ) {
        match &self.wal {
            Some(wal) if self.has_logs() => {
                let (wal, parts, shape) = (Arc::clone(wal), Arc::clone(&self.parts), agreed.shape.clone());
                let _ = self.parts.process.run_blocking(move || wal.finish(&parts, &shape, &retained)).await;
            }
            // The logs belong to another process or could not be opened. Snapshots would contradict them.
            None if self.checkpoint_interval.is_some() => return,
            _ => data_dir::save(&self.parts, &agreed.shape, retained, incarnation.unwrap_or_default()).await,
        }
        if incarnation.is_some() || self.wal.is_some() {
            self.write_ring_file(agreed, previous_membership, backup).await;
        }
    }
}

/// Polls the state machine until its incarnation ends.
struct MachinePoller {
    view: watch::Receiver<IncarnationView>,
    ended: CancellationToken,
}

impl MachinePoller {
    /// Polls until `read` returns a value. Returns `None` once the incarnation ends.
    async fn next<T>(&self, read: impl Fn(&Machine) -> Option<T>) -> Option<T> {
        loop {
            self.ended.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL)).await?;
            let machine = self.view.borrow().machine.clone();
            if let Some(value) = machine.and_then(|machine| read(&machine.lock())) {
                return Some(value);
            }
        }
    }
}
