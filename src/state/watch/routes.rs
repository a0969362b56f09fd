//! Notices that a partition has a new owner, or this process a new connection. A wait at the owner may then never get
//! its response. One task checks for all watched keys, so an idle watch needs no timer of its own for that.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;

use crate::rpc::{AttemptPath, Caller, RouterRef};
use crate::types::PartitionId;
use crate::types::guard::{self, Guard};

const CHECK_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
struct KnownPath {
    path: Option<AttemptPath>,
    changed: CancellationToken,
}

impl KnownPath {
    fn update(&mut self, path: Option<AttemptPath>) {
        if self.path != path && guard::holds(Guard::WatchFollowsOwner) {
            self.path = path;
            std::mem::take(&mut self.changed).cancel();
        }
    }
}

pub(super) struct RouteMonitor {
    caller: Arc<dyn Caller>,
    paths: Mutex<BTreeMap<PartitionId, KnownPath>>,
}

impl RouteMonitor {
    pub(super) fn new(caller: Arc<dyn Caller>) -> Self {
        Self { caller, paths: Mutex::default() }
    }

    fn paths(&self) -> MutexGuard<'_, BTreeMap<PartitionId, KnownPath>> {
        self.paths.lock()
    }

    fn path_to(&self, partition: PartitionId) -> Option<AttemptPath> {
        RouterRef::of(&*self.caller)?.owner_path(partition)
    }

    /// Is cancelled when the path to the key's owner is no longer the current one.
    pub(super) fn next_change(&self, key: &[u8]) -> CancellationToken {
        let Some(partition) = self.caller.partition_of(key) else { return CancellationToken::new() };

        let mut paths = self.paths();
        let known = paths.entry(partition).or_default();
        known.update(self.path_to(partition));

        known.changed.clone()
    }

    /// Never returns.
    pub(super) async fn run(&self) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;

            for (partition, known) in self.paths().iter_mut() {
                known.update(self.path_to(*partition));
            }
        }
    }
}
