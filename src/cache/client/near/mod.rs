//! The near cache: serves repeated reads from this process's memory, within a configured maximum staleness.
//!
//! - `entries`: the cached responses, bounded in bytes, and the check that they are still fresh.
//! - `front_end`: what a node's front ends need to share its near cache.
//! - `poll`: polls the owners for changed keys, several times per staleness bound.
//!
//! A request for a key holds a `NearRequestGuard`, which caches the response or invalidates the key.
//! Keys that the local node owns are never cached.

pub(in crate::cache) mod entries;
#[cfg(feature = "http")]
mod front_end;
mod poll;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use self::entries::{Hit, InFlightRead, NearEntries};
#[cfg(feature = "http")]
pub(crate) use self::front_end::NearListener;
use super::cache_client::CacheClient;
use crate::cache::model::replies::GetReply;
use crate::rpc::CallError;
use crate::types::Process;

/// The near cache shared by a client and its clones.
pub(in crate::cache) struct NearCache {
    pub(super) entries: Arc<NearEntries>,
    /// A client without a near cache, used to reach the owners.
    client: CacheClient,
    /// Spawns the polling and refetch tasks.
    process: Process,
    poller: Mutex<Option<AbortOnDropHandle<Option<()>>>>,
}

impl NearCache {
    /// `client` must not have a near cache itself.
    pub(super) fn new(entries: NearEntries, client: CacheClient, process: Process) -> Self {
        Self { entries: Arc::new(entries), client, process, poller: Mutex::default() }
    }

    /// Returns the cached response and an upper bound on its staleness. Starts a background refetch if one is due.
    #[inline]
    pub(super) fn lookup(self: &Arc<Self>, key: &Bytes) -> Option<(GetReply, Duration)> {
        let Hit { reply, staleness, needs_refetch } = self.entries.get(key)?;
        if needs_refetch {
            let near = Arc::clone(self);
            let key = key.clone();
            self.process.spawn(async move { near.refetch(key).await });
        }

        Some((reply, staleness))
    }

    /// Rereads the key. The owner does not see near cache hits, and would otherwise consider the entry unused.
    async fn refetch(&self, key: Bytes) {
        let read_guard = self.begin(&key);
        let response = self.client.get(key).await.map(|reply| (reply, None));
        read_guard.finish(&response);
    }

    /// Starts a read that missed. A key that the local node owns bypasses the near cache.
    pub(super) fn begin(&self, key: &Bytes) -> NearRequestGuard<'_> {
        let caller = &self.client.caller;
        let Some(partition) = caller.partition_of(key).filter(|partition| !caller.owns(*partition)) else {
            return NearRequestGuard::bypass(self, key);
        };

        self.ensure_polling();
        NearRequestGuard {
            near: self,
            key: key.clone(),
            read: Some(self.entries.begin(partition, key)),
            is_cached: false,
        }
    }

    /// Starts the polling task unless it is running. Deferred to the first read, when a runtime is certain to exist.
    fn ensure_polling(&self) {
        let mut poller = self.poller.lock();
        if poller.as_ref().is_none_or(|poller| poller.is_finished()) {
            let polling = Arc::clone(&self.entries).poll_loop(self.client.clone());
            *poller = Some(AbortOnDropHandle::new(self.process.spawn(polling)));
        }
    }

    /// Invalidates one key, or all keys if `key` is empty.
    fn invalidate(&self, key: &[u8]) {
        if key.is_empty() {
            self.entries.invalidate_all();
        } else if let Some(partition) = self.client.caller.partition_of(key) {
            self.entries.invalidate(partition, key);
        }
    }
}

/// Result of a near cache lookup.
pub(super) enum NearLookup<'n> {
    /// The response, and an upper bound on its staleness.
    Hit(GetReply, Duration),
    /// The guard is `None` if the client has no near cache.
    Miss(Option<NearRequestGuard<'n>>),
}

/// Guard for a request in flight to the owner.
pub(super) struct NearRequestGuard<'n> {
    near: &'n NearCache,
    key: Bytes,
    /// `None` if the request bypasses the near cache: its response is not cached, and the key is invalidated on drop.
    read: Option<InFlightRead>,
    is_cached: bool,
}

impl<'n> NearRequestGuard<'n> {
    pub(super) fn bypass(near: &'n NearCache, key: &Bytes) -> Self {
        Self { near, key: key.clone(), read: None, is_cached: false }
    }

    /// Records the response. A response from a replica carries a staleness and is not cached.
    pub(super) fn finish(mut self, response: &Result<(GetReply, Option<Duration>), CallError>) {
        if let (Some(read), Ok((reply, None))) = (&self.read, response) {
            self.is_cached = self.near.entries.insert(read, &self.key, reply);
        }
    }
}

impl Drop for NearRequestGuard<'_> {
    fn drop(&mut self) {
        match &self.read {
            None => self.near.invalidate(&self.key),
            Some(_) if self.is_cached => {}
            Some(_) => self.near.entries.cancel_refetch(&self.key),
        }
    }
}
