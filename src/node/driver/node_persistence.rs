//! Maintains the data directory (`--keep`): loads it before the first incarnation, updates it during each, and saves
//! after the last.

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
use crate::ring::{Former, Machine, Remembered};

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
    pub(in crate::node) fn new(parts: Arc<NodeParts>, every: Option<Duration>, trouble: PersistenceAlert) -> Self {
        Self { parts, checkpoint_interval: every, wal: None, alert: trouble }
    }

    pub(super) fn wal(&self) -> Option<(Arc<Wal>, Duration)> {
        self.wal.clone().zip(self.checkpoint_interval)
    }

    /// Loads the replicas saved by the previous process. `former` is that process's identity in the ring.
    pub(super) async fn load(&mut self, shape: &RingShape, former: Option<&Former>) -> RetainedReplicas {
        let parts = &self.parts;
        let Some(path) = RingFile::path(parts) else { return RetainedReplicas::default() };
        let own = read_leases(&*parts.store, WatchScope::Leases(vec![parts.node.clone()])).await;
        let own = own.inspect_err(
            |error| tracing::warn!(%error, "cannot check the replicas on disk against this node's last lease"),
        );
        let last =
            PreviousIncarnation { lease: own.unwrap_or_default().pop(), start: former.map(|former| former.was.start) };
        let opening = DataDirOptions { logs: self.checkpoint_interval.is_some(), last, trouble: self.alert.clone() };
        let (kept, disk_log) = data_dir::load(parts, shape, opening).await;
        self.wal = disk_log.map(Arc::new);
        // Any logs that remain belong to a running process.
        if self.checkpoint_interval.is_none() && !self.has_logs() {
            // Like the snapshots, the ring file becomes stale once the node runs.
            let _ = parts.process.run_blocking(move || std::fs::remove_file(path)).await;
        }
        kept
    }

    /// Runs an incarnation while recording the state that the next process needs if this one is killed.
    pub(super) async fn run_with<T>(
        &self,
        incarnation: impl Future<Output = T>,
        agreed: &AgreedMeta,
        shown: watch::Receiver<IncarnationView>,
    ) -> T {
        let Some(disk_log) = &self.wal else { return incarnation.await };
        let poller = MachinePoller { shown, over: CancellationToken::new() };
        let incarnation = async {
            let _over = poller.over.drop_guard_ref();
            incarnation.await
        };
        // Separate futures, so that renewals are recorded while the ring file waits for the disk.
        tokio::join!(incarnation, self.record_renewals(disk_log, &poller), self.record_ring(agreed, &poller)).0
    }

    async fn record_renewals(&self, disk_log: &Arc<Wal>, poller: &MachinePoller) {
        while let Some((life, beat)) = poller.next(Machine::renewals).await {
            let disk_log = Arc::clone(disk_log);
            let _ = self.parts.process.run_blocking(move || disk_log.record_renewal(life, beat)).await;
        }
    }

    async fn record_ring(&self, agreed: &AgreedMeta, poller: &MachinePoller) {
        let mut noted = None;
        loop {
            let news = |machine: &Machine| {
                // Rewrite periodically even without changes, in case the directory was emptied.
                let round = self.parts.clock.now().as_nanos() / self.checkpoint_interval?.as_nanos().max(1) as u64;
                let version = Some((machine.id()?, machine.remembered_version(), round));
                (version != noted).then(|| (version, machine.former(), machine.remembered()))
            };
            let Some((version, former, remembered)) = poller.next(news).await else { return };
            noted = if self.write_ring(agreed, former, remembered).await { version } else { None };
        }
    }

    fn has_logs(&self) -> bool {
        self.parts.returning.keep.as_ref().is_some_and(|folder| Wal::exists(&self.parts, folder))
    }

    /// Removes the persisted state after a permanent leave, so that no later process resumes from it.
    pub(super) fn forget(&self) {
        if let Some((disk_log, path)) = self.wal.as_ref().zip(RingFile::path(&self.parts)) {
            disk_log.remove();
            let _ = std::fs::remove_file(path);
        }
    }

    /// Writes the ring file, and returns whether that succeeded.
    async fn write_ring(&self, agreed: &AgreedMeta, former: Option<Former>, remembered: Remembered) -> bool {
        let (Some(path), trouble) = (RingFile::path(&self.parts), self.alert.clone()) else { return false };
        let RingShape { nonce, generation, partitions, key_hash } = agreed.shape;
        let (meta, reached) = (Meta { nonce, generation, partitions, key_hash }, agreed.position.get());
        let file = RingFile { meta, reached, former, remembered };
        let write = move || file.write(&path).inspect_err(|error| trouble.set(&path, error)).is_ok();
        self.parts.process.run_blocking(write).await.unwrap_or(false)
    }

    /// Saves the last incarnation's replicas and ring state for the next process.
    pub(super) async fn save(
        &self,
        agreed: &AgreedMeta,
        incarnation: Option<uuid::Uuid>,
        kept: RetainedReplicas,
        former: Option<Former>,
        remembered: Remembered,
    ) {
        match &self.wal {
            Some(disk_log) if self.has_logs() => {
                let (disk_log, parts, shape) = (Arc::clone(disk_log), Arc::clone(&self.parts), agreed.shape.clone());
                let _ = self.parts.process.run_blocking(move || disk_log.finish(&parts, &shape, &kept)).await;
            }
            // The logs belong to another process or could not be opened. Snapshots would contradict them.
            None if self.checkpoint_interval.is_some() => return,
            _ => data_dir::save(&self.parts, &agreed.shape, kept, incarnation.unwrap_or_default()).await,
        }
        if incarnation.is_some() || self.wal.is_some() {
            self.write_ring(agreed, former, remembered).await;
        }
    }
}

/// Polls the state machine until its incarnation ends.
struct MachinePoller {
    shown: watch::Receiver<IncarnationView>,
    over: CancellationToken,
}

impl MachinePoller {
    /// Polls until `look` returns a value. Returns `None` once the incarnation ends.
    async fn next<T>(&self, look: impl Fn(&Machine) -> Option<T>) -> Option<T> {
        loop {
            self.over.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL)).await?;
            let driven = self.shown.borrow().machine.clone();
            if let Some(found) = driven.and_then(|driven| look(&driven.machine())) {
                return Some(found);
            }
        }
    }
}
