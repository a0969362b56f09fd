//! Maintains the data directory (`--keep`): loads it before the first incarnation, updates it during each, and saves
//! after the last.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::copies::folder::{self, Opening};
use super::copies::{DiskLog, KeepTrouble, Kept, LastLife, RingFile};
use super::meta::Agreed;
use super::parts::{NodeParts, RingShape};
use super::shown::Shown;
use crate::coord::{Meta, WatchScope, read_leases};
use crate::ring::{Former, Machine, Remembered};

/// Polling interval, which bounds how stale the saved claims are if the node is killed.
const NOTED_EVERY: Duration = Duration::from_millis(200);

/// A node's persistence. Does nothing without a data directory.
pub(super) struct Keeping {
    parts: Arc<NodeParts>,
    /// Checkpoint interval; also enables the write-ahead log. With `None`, replicas are saved only on drain.
    every: Option<Duration>,
    disk_log: Option<Arc<DiskLog>>,
    trouble: KeepTrouble,
}

impl Keeping {
    pub(super) fn new(parts: Arc<NodeParts>, every: Option<Duration>, trouble: KeepTrouble) -> Self {
        Self { parts, every, disk_log: None, trouble }
    }

    pub(super) fn disk_log(&self) -> Option<(Arc<DiskLog>, Duration)> {
        self.disk_log.clone().zip(self.every)
    }

    /// Loads the replicas saved by the previous process. `former` is that process's identity in the ring.
    pub(super) async fn load(&mut self, shape: &RingShape, former: Option<&Former>) -> Kept {
        let parts = &self.parts;
        let Some(path) = RingFile::path(parts) else { return Kept::default() };
        let own = read_leases(&*parts.store, WatchScope::Leases(vec![parts.node.clone()])).await;
        let own = own.inspect_err(
            |error| tracing::warn!(%error, "cannot check the replicas on disk against this node's last lease"),
        );
        let last = LastLife { lease: own.unwrap_or_default().pop(), start: former.map(|former| former.was.start) };
        let opening = Opening { logs: self.every.is_some(), last, trouble: self.trouble.clone() };
        let (kept, disk_log) = folder::load(parts, shape, opening).await;
        self.disk_log = disk_log.map(Arc::new);
        // Any logs that remain belong to a running process.
        if self.every.is_none() && !self.has_logs() {
            // Like the snapshots, the ring file becomes stale once the node runs.
            let _ = parts.process.run_blocking(move || std::fs::remove_file(path)).await;
        }
        kept
    }

    /// Runs an incarnation while recording the state that the next process needs if this one is killed.
    pub(super) async fn beside<T>(
        &self,
        life: impl Future<Output = T>,
        agreed: &Agreed,
        shown: watch::Receiver<Shown>,
    ) -> T {
        let Some(disk_log) = &self.disk_log else { return life.await };
        let looks = Looks { shown, over: CancellationToken::new() };
        let life = async {
            let _over = looks.over.drop_guard_ref();
            life.await
        };
        // Separate futures, so that renewals are recorded while the ring file waits for the disk.
        tokio::join!(life, self.note_renewals(disk_log, &looks), self.note_ring(agreed, &looks)).0
    }

    async fn note_renewals(&self, disk_log: &Arc<DiskLog>, looks: &Looks) {
        while let Some((life, beat)) = looks.next(Machine::renewals).await {
            let disk_log = Arc::clone(disk_log);
            let _ = self.parts.process.run_blocking(move || disk_log.renewed(life, beat)).await;
        }
    }

    async fn note_ring(&self, agreed: &Agreed, looks: &Looks) {
        let mut noted = None;
        loop {
            let news = |machine: &Machine| {
                // Rewrite periodically even without changes, in case the directory was emptied.
                let round = self.parts.clock.now().as_nanos() / self.every?.as_nanos().max(1) as u64;
                let version = Some((machine.id()?, machine.remembered_version(), round));
                (version != noted).then(|| (version, machine.former(), machine.remembered()))
            };
            let Some((version, former, remembered)) = looks.next(news).await else { return };
            noted = if self.write_ring(agreed, (former, remembered)).await { version } else { None };
        }
    }

    fn has_logs(&self) -> bool {
        self.parts.returning.keep.as_ref().is_some_and(|folder| DiskLog::is_there(&self.parts, folder))
    }

    /// Removes the persisted state after a permanent leave, so that no later process resumes from it.
    pub(super) fn forget(&self) {
        if let Some((disk_log, path)) = self.disk_log.as_ref().zip(RingFile::path(&self.parts)) {
            disk_log.remove();
            let _ = std::fs::remove_file(path);
        }
    }

    /// Writes the ring file, and returns whether that succeeded.
    async fn write_ring(&self, agreed: &Agreed, (former, remembered): (Option<Former>, Remembered)) -> bool {
        let (Some(path), trouble) = (RingFile::path(&self.parts), self.trouble.clone()) else { return false };
        let RingShape { nonce, generation, partitions, key_hash } = agreed.shape;
        let (meta, reached) = (Meta { nonce, generation, partitions, key_hash }, agreed.position.get());
        let file = RingFile { meta, reached, former, remembered };
        let write = move || file.write(&path).inspect_err(|error| trouble.set(&path, error)).is_ok();
        self.parts.process.run_blocking(write).await.unwrap_or(false)
    }

    /// Saves the last incarnation's replicas and ring state for the next process.
    pub(super) async fn save(
        &self,
        agreed: &Agreed,
        (life, kept): (Option<uuid::Uuid>, Kept),
        knew: (Option<Former>, Remembered),
    ) {
        match &self.disk_log {
            Some(disk_log) if self.has_logs() => {
                let (disk_log, parts, shape) = (Arc::clone(disk_log), Arc::clone(&self.parts), agreed.shape.clone());
                let _ = self.parts.process.run_blocking(move || disk_log.finish(&parts, &shape, &kept)).await;
            }
            // The logs belong to another process or could not be opened. Snapshots would contradict them.
            None if self.every.is_some() => return,
            _ => folder::save(&self.parts, &agreed.shape, kept, life.unwrap_or_default()).await,
        }
        if life.is_some() || self.disk_log.is_some() {
            self.write_ring(agreed, knew).await;
        }
    }
}

/// Polls the state machine until its incarnation ends.
struct Looks {
    shown: watch::Receiver<Shown>,
    over: CancellationToken,
}

impl Looks {
    /// Polls until `look` returns a value. Returns `None` once the incarnation ends.
    async fn next<T>(&self, look: impl Fn(&Machine) -> Option<T>) -> Option<T> {
        loop {
            self.over.run_until_cancelled(tokio::time::sleep(NOTED_EVERY)).await?;
            let driven = self.shown.borrow().driven.clone();
            if let Some(found) = driven.and_then(|driven| look(&driven.machine())) {
                return Some(found);
            }
        }
    }
}
