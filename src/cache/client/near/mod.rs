//! The near cache: serves repeated reads from this process's memory, within a configured maximum staleness.
//!
//! - `kept`: the cached responses, bounded in bytes, and the check that they are still fresh.
//! - `asking`: polls the owners for changed keys, several times per staleness bound.

mod asking;
mod kept;

use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use serde::Serialize;
use tokio_util::task::AbortOnDropHandle;

use self::kept::{Hit, InFlightRead, NearEntries};
use super::client::CacheClient;
use super::json::RequestFields;
use super::plain;
use super::replies::GetReply;
use super::service::CacheService;
use super::watch::EntryChange;
use crate::rpc::CallError;
use crate::service::{Form, ReadThrough, Request};
use crate::types::{BootClock, Clock, Consistency, Process, ReadFrom};

/// Name of the read preference field in a plain request.
const READ_FROM: &[u8] = b"read_from";
/// Maximum time a read waits for an in-flight read of the same key.
const WAIT_FOR_OTHERS: Duration = Duration::from_millis(500);

/// The near cache shared by a client and its clones.
pub(super) struct NearCache {
    entries: Arc<NearEntries>,
    /// A client without a near cache, used to reach the owners.
    client: CacheClient,
    process: Process,
    poller: Mutex<Option<AbortOnDropHandle<Option<()>>>>,
}

/// Near cache statistics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(crate) struct NearStats {
    pub(crate) hits: u64,
    pub(crate) misses: u64,
    /// Number of cached responses.
    pub(crate) entries: u64,
    /// Total size of the cached responses.
    pub(crate) bytes: u64,
}

impl CacheClient {
    /// Adds a near cache, shared with this client's clones, that serves reads from local memory where possible. It
    /// suits keys that are read much more often than they are written. A response is never staler than `max_staleness`,
    /// even if messages are delayed or lost, and the client sees its own writes immediately. Up to `max_bytes` of
    /// responses are cached.
    ///
    /// While reads continue, each owner is polled for changes four times per `max_staleness`, with one message per
    /// poll. Reads at *quorum* and *strong*, and reads directed to the owner by [`CacheClient::with_reads_from`],
    /// bypass the near cache.
    #[must_use]
    pub fn with_near_cache(self, max_bytes: u64, max_staleness: Duration) -> Self {
        self.with_near_cache_in((max_bytes, max_staleness), Arc::new(BootClock), Process::real())
    }

    /// Like `with_near_cache`, with an explicit clock and a process to spawn tasks on. For simulation.
    #[doc(hidden)]
    #[must_use]
    pub fn with_near_cache_in(
        mut self,
        (max_bytes, max_staleness): (u64, Duration),
        clock: Arc<dyn Clock>,
        process: Process,
    ) -> Self {
        self.near = None;
        // Only a caller attached to a ring knows the partition count. Without a ring there are no owners to poll.
        let Some(partitions) = self.caller_partitions() else { return self };
        let kept = Arc::new(NearEntries::new((max_bytes, max_staleness), partitions, clock));
        self.near =
            Some(Arc::new(NearCache { entries: kept, client: self.clone(), process, poller: Mutex::default() }));
        self
    }

    /// Returns the near cache if it may serve this client's reads.
    #[inline]
    fn near(&self) -> Option<&Arc<NearCache>> {
        let near = self.near.as_ref().filter(|_| self.read_from != Some(ReadFrom::Owner))?;
        let level = self.consistency.unwrap_or(near.entries.default_consistency());
        (level == Consistency::Eventual).then_some(near)
    }

    /// Starts a read that missed in [`CacheClient::read_near`]. Concurrent misses on a key wait for the first one.
    pub(super) async fn begin_reading(&self, key: &Bytes) -> NearLookup<'_> {
        let Some(near) = self.near() else {
            // A client that reads a newer value by bypassing the near cache must not then read an older cached one.
            return NearLookup::Miss(self.near.as_deref().map(|near| NearRequestGuard::bypass(near, key)));
        };
        if let Some(first) = near.entries.in_flight(key) {
            // The semaphore is closed when the first read finishes.
            let _ = Box::pin(tokio::time::timeout(WAIT_FOR_OTHERS, first.acquire())).await;
            if let Some((reply, age)) = near.answer(key) {
                return NearLookup::Hit(reply, age);
            }
        }
        NearLookup::Miss(Some(near.begin(key)))
    }

    /// Returns the cached response and an upper bound on its staleness.
    #[inline]
    pub(super) fn read_near(&self, key: &Bytes) -> Option<(GetReply, Duration)> {
        self.near()?.answer(key)
    }

    /// Starts one read of a batch, without waiting for concurrent reads.
    pub(super) fn begin_one(&self, key: &Bytes) -> Option<NearRequestGuard<'_>> {
        match self.near() {
            Some(near) => Some(near.begin(key)),
            None => self.near.as_deref().map(|near| NearRequestGuard::bypass(near, key)),
        }
    }

    /// Starts a write, or any other request that bypasses the near cache. Dropping the guard invalidates the key,
    /// whatever the outcome. An empty key invalidates everything.
    pub(super) fn begin_writing(&self, key: &Bytes) -> Option<NearRequestGuard<'_>> {
        self.near.as_deref().map(|near| NearRequestGuard::bypass(near, key))
    }

    /// Returns the listener that must see each watched change before the change is delivered locally.
    pub(crate) fn near_listener(&self) -> Option<NearListener> {
        self.near.as_ref().map(|near| NearListener(Arc::downgrade(near)))
    }
}

/// Invalidates keys that other clients have written. Does not keep the near cache alive.
pub(crate) struct NearListener(Weak<NearCache>);

impl NearListener {
    pub(crate) fn on_change(&self, change: &EntryChange) {
        if let Some(near) = self.0.upgrade() {
            near.forget(change.key.as_deref().unwrap_or_default().as_bytes());
        }
    }
}

impl CacheService {
    /// Registers the client's near cache as the node's, so that plain clients can read through it and its statistics
    /// are reported. The first registration wins.
    pub(crate) fn register_near_cache(&self, client: &CacheClient) {
        if let Some(near) = &client.near {
            let _ = self.near.set(Arc::downgrade(near));
        }
    }

    /// Statistics of the node's near cache, if it has one.
    pub(crate) fn near_stats(&self) -> Option<NearStats> {
        Some(self.near.get()?.upgrade()?.entries.stats())
    }

    /// Whether a plain client's read asks for the nearest source.
    pub(crate) fn is_for_nearest(request: &Request) -> bool {
        let payload = &request.payload;
        // Few requests have the field, so a byte search avoids parsing most of them twice.
        payload.windows(READ_FROM.len()).any(|part| part == READ_FROM)
            && RequestFields::read_without_key("get", payload)
                .is_ok_and(|fields| fields.reads_from_nearest().unwrap_or(false))
    }

    /// Serves a plain client's `get` through the node's near cache, if the request opts in. Opting in is required
    /// because a plain client's requests go to different nodes, so it could read a value older than its own write.
    pub(crate) fn read_through(&self, request: &Request) -> Option<ReadThrough> {
        let near = self.near.get()?.upgrade().filter(|_| request.operation == "get" && request.form == Form::Plain)?;
        if !Self::is_for_nearest(request) {
            return None;
        }
        // Malformed requests are left for the owner to reject.
        let level = RequestFields::read_without_key("get", &request.payload).ok()?.consistency().ok()?;
        let mut client = near.client.clone().with_timeouts(request.remaining, request.remaining);
        (client.consistency, client.read_from, client.near) = (level, Some(ReadFrom::Available), Some(near));
        client.near()?;
        let (key, limits) = (request.key.clone(), self.limits());
        let read = async move {
            let (reply, age) = client.read(key).await?;
            let text = match &reply.found {
                Some(entry) => plain::found(entry, &reply.node),
                None => plain::not_found(&reply.node),
            };
            limits.check_response(&text)?;
            Ok((text, age))
        };
        Some(read.boxed())
    }
}

impl NearCache {
    #[inline]
    fn answer(self: &Arc<Self>, key: &Bytes) -> Option<(GetReply, Duration)> {
        let Hit { reply, age, needs_refetch: is_due } = self.entries.get(key)?;
        if is_due {
            let (near, key) = (Arc::clone(self), key.clone());
            self.process.spawn(async move { near.refresh(key).await });
        }
        Some((reply, age))
    }

    /// Rereads the key so that the owner sees that it is in use.
    async fn refresh(&self, key: Bytes) {
        let reading = self.begin(&key);
        let answer = self.client.get(key).await.map(|reply| (reply, None));
        reading.end(&answer);
    }

    fn begin(&self, key: &Bytes) -> NearRequestGuard<'_> {
        let caller = &self.client.caller;
        let Some(partition) = caller.partition_of(key).filter(|partition| !caller.owns(*partition)) else {
            return NearRequestGuard::bypass(self, key);
        };
        self.ensure_polling();
        NearRequestGuard {
            near: self,
            key: key.clone(),
            reading: Some(self.entries.begin(partition, key)),
            is_cached: false,
        }
    }

    /// Starts the polling task unless it is running. Deferred to the first read, when a runtime is certain to exist.
    fn ensure_polling(&self) {
        let mut asker = self.poller.lock().unwrap_or_else(PoisonError::into_inner);
        if asker.as_ref().is_none_or(|asker| asker.is_finished()) {
            let asking = Arc::clone(&self.entries).poll_loop(self.client.clone());
            *asker = Some(AbortOnDropHandle::new(self.process.spawn(asking)));
        }
    }

    fn forget(&self, key: &[u8]) {
        if key.is_empty() {
            self.entries.invalidate_all();
        } else if let Some(partition) = self.client.caller.partition_of(key) {
            self.entries.invalidate(partition, key);
        }
    }
}

/// Result of a near cache lookup.
pub(super) enum NearLookup<'n> {
    Hit(GetReply, Duration),
    Miss(Option<NearRequestGuard<'n>>),
}

/// Guard for a request in flight to the owner.
pub(super) struct NearRequestGuard<'n> {
    near: &'n NearCache,
    key: Bytes,
    /// `None` if the request bypasses the near cache: its response is not cached, and the key is invalidated on drop.
    reading: Option<InFlightRead>,
    is_cached: bool,
}

impl<'n> NearRequestGuard<'n> {
    fn bypass(near: &'n NearCache, key: &Bytes) -> Self {
        Self { near, key: key.clone(), reading: None, is_cached: false }
    }

    /// Records the response. A response from a replica carries a staleness and is not cached.
    pub(super) fn end(mut self, answer: &Result<(GetReply, Option<Duration>), CallError>) {
        if let (Some(reading), Ok((reply, None))) = (&self.reading, answer) {
            self.is_cached = self.near.entries.insert(reading, &self.key, reply);
        }
    }
}

impl Drop for NearRequestGuard<'_> {
    fn drop(&mut self) {
        match &self.reading {
            None => self.near.forget(&self.key),
            Some(_) if self.is_cached => {}
            Some(_) => self.near.entries.cancel_refetch(&self.key),
        }
    }
}
