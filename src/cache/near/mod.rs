//! The near cache of whoever reads: what was read is answered from this process's memory, never older than was asked for.
//!
//! - `kept`: what is kept, bounded in bytes, and whether it may still be answered.
//! - `asking`: asks the owners, several times within the longest age, what was written since.

mod asking;
mod kept;

use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use serde::Serialize;
use tokio_util::task::AbortOnDropHandle;

use self::kept::{Hit, NearEntries, ReadUnderWay};
use super::client::CacheClient;
use super::json::Fields;
use super::plain;
use super::replies::GetReply;
use super::service::CacheService;
use super::watch::EntryChange;
use crate::rpc::CallError;
use crate::service::{Form, ReadThrough, Request};
use crate::types::{BootClock, Clock, Consistency, Process, ReadFrom};

/// A field of a plain read.
const READ_FROM: &[u8] = b"read_from";
/// How long a read waits for another one of the same key.
const WAIT_FOR_OTHERS: Duration = Duration::from_millis(500);

/// What one client and its clones have read.
pub(super) struct NearCache {
    kept: Arc<NearEntries>,
    /// Without a near cache.
    client: CacheClient,
    process: Process,
    asker: Mutex<Option<AbortOnDropHandle<Option<()>>>>,
}

/// A near cache in figures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(crate) struct NearStats {
    /// Reads answered by it.
    pub(crate) hits: u64,
    /// Reads that it had no answer to.
    pub(crate) misses: u64,
    /// Answers that it keeps.
    pub(crate) entries: u64,
    /// What they weigh.
    pub(crate) bytes: u64,
}

impl CacheClient {
    /// Whose reads, and those of its clones, are answered from this process's memory where they can be, without a message: for keys that are
    /// read much more often than they are written. An answer is never older than `max_staleness`, whatever is late or lost; what this client
    /// writes itself it reads at once. Up to `max_bytes` of answers are kept.
    ///
    /// Owners are asked four times within `max_staleness` what was written, by one message each, while something is read. Reads at *quorum*
    /// and *strong*, and [`CacheClient::with_reads_from`] the owner, go past it.
    #[must_use]
    pub fn with_near_cache(self, max_bytes: u64, max_staleness: Duration) -> Self {
        self.with_near_cache_in((max_bytes, max_staleness), Arc::new(BootClock), Process::real())
    }

    /// The same on this clock; its tasks are of this process. For simulation.
    #[doc(hidden)]
    #[must_use]
    pub fn with_near_cache_in(
        mut self,
        (max_bytes, max_staleness): (u64, Duration),
        clock: Arc<dyn Clock>,
        process: Process,
    ) -> Self {
        self.near = None;
        // Who makes calls to a ring knows how many partitions it has; for others there is nobody to ask.
        let Some(partitions) = self.caller_partitions() else { return self };
        let kept = Arc::new(NearEntries::new((max_bytes, max_staleness), partitions, clock));
        self.near = Some(Arc::new(NearCache { kept, client: self.clone(), process, asker: Mutex::default() }));
        self
    }

    /// The near cache, where it may answer this client's reads.
    #[inline]
    fn near(&self) -> Option<&Arc<NearCache>> {
        let near = self.near.as_ref().filter(|_| self.read_from != Some(ReadFrom::Owner))?;
        let level = self.consistency.unwrap_or(near.kept.usual_consistency());
        (level == Consistency::Eventual).then_some(near)
    }

    /// A read begins that [`CacheClient::read_near`] has no answer to. Of several that miss a key at a time, the others wait for the first.
    pub(super) async fn begin_reading(&self, key: &Bytes) -> Near<'_> {
        let Some(near) = self.near() else {
            // Who read something newer past the near cache is not to read what is older from it.
            return Near::Ask(self.near.as_deref().map(|near| NearReading::past(near, key)));
        };
        if let Some(first) = near.kept.under_way(key) {
            // It is closed once the first one ended; longer than this nobody waits for another.
            let _ = Box::pin(tokio::time::timeout(WAIT_FOR_OTHERS, first.acquire())).await;
            if let Some((reply, age)) = near.answer(key) {
                return Near::Answer(reply, age);
            }
        }
        Near::Ask(Some(near.begin(key)))
    }

    /// What is answered without a message, and how old it may be.
    #[inline]
    pub(super) fn read_near(&self, key: &Bytes) -> Option<(GetReply, Duration)> {
        self.near()?.answer(key)
    }

    /// One of several reads begins.
    pub(super) fn begin_one(&self, key: &Bytes) -> Option<NearReading<'_>> {
        match self.near() {
            Some(near) => Some(near.begin(key)),
            None => self.near.as_deref().map(|near| NearReading::past(near, key)),
        }
    }

    /// A write begins, or whatever else goes past the near cache: however it ends, what was kept of its key is forgotten then. Without a key all
    /// is.
    pub(super) fn begin_writing(&self, key: &Bytes) -> Option<NearReading<'_>> {
        self.near.as_deref().map(|near| NearReading::past(near, key))
    }

    /// Who is to hear of what others write, before anybody is told of it here.
    pub(crate) fn near_listener(&self) -> Option<NearListener> {
        self.near.as_ref().map(|near| NearListener(Arc::downgrade(near)))
    }
}

/// Forgets what others have written; holds on to nothing.
pub(crate) struct NearListener(Weak<NearCache>);

impl NearListener {
    pub(crate) fn heard(&self, change: &EntryChange) {
        if let Some(near) = self.0.upgrade() {
            near.forget(change.key.as_deref().unwrap_or_default().as_bytes());
        }
    }
}

impl CacheService {
    /// That client's near cache is this node's: plain clients read through it as well, and its figures are shown. The first one stays.
    pub(crate) fn reads_through(&self, client: &CacheClient) {
        if let Some(near) = &client.near {
            let _ = self.near.set(Arc::downgrade(near));
        }
    }

    /// The node's near cache in figures, if it has one.
    pub(crate) fn near_stats(&self) -> Option<NearStats> {
        Some(self.near.get()?.upgrade()?.kept.stats())
    }

    /// Whether a plain client's read asks to be answered by whoever is nearest.
    pub(crate) fn is_for_nearest(request: &Request) -> bool {
        let payload = &request.payload;
        // Few do: the others are not read twice.
        payload.windows(READ_FROM.len()).any(|part| part == READ_FROM)
            && Fields::read_beside_key("get", payload).is_ok_and(|fields| fields.is_for_nearest().unwrap_or(false))
    }

    /// A plain client's `get` that asks for it, answered from the node's near cache, or by the owner through it. The next request of such a client
    /// goes to another node: without being asked for, it could read what is older than its own write.
    pub(crate) fn read_through(&self, request: &Request) -> Option<ReadThrough> {
        let near = self.near.get()?.upgrade().filter(|_| request.operation == "get" && request.form == Form::Plain)?;
        if !Self::is_for_nearest(request) {
            return None;
        }
        // What is malformed its owner refuses.
        let level = Fields::read_beside_key("get", &request.payload).ok()?.consistency().ok()?;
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
            limits.check_answer(&text)?;
            Ok((text, age))
        };
        Some(read.boxed())
    }
}

impl NearCache {
    #[inline]
    fn answer(self: &Arc<Self>, key: &Bytes) -> Option<(GetReply, Duration)> {
        let Hit { reply, age, is_due } = self.kept.get(key)?;
        if is_due {
            let (near, key) = (Arc::clone(self), key.clone());
            self.process.spawn(async move { near.ask_again(key).await });
        }
        Some((reply, age))
    }

    /// So that the owner knows that it is in use.
    async fn ask_again(&self, key: Bytes) {
        let reading = self.begin(&key);
        let answer = self.client.get(key).await.map(|reply| (reply, None));
        reading.end(&answer);
    }

    fn begin(&self, key: &Bytes) -> NearReading<'_> {
        let caller = &self.client.caller;
        let Some(partition) = caller.partition_of(key).filter(|partition| !caller.owns(*partition)) else {
            return NearReading::past(self, key);
        };
        self.see_to_asking();
        NearReading { near: self, key: key.clone(), reading: Some(self.kept.begin(partition, key)), is_kept: false }
    }

    /// Sees to it that the owners are asked, from the first read on: only then there is a runtime for sure.
    fn see_to_asking(&self) {
        let mut asker = self.asker.lock().unwrap_or_else(PoisonError::into_inner);
        if asker.as_ref().is_none_or(|asker| asker.is_finished()) {
            let asking = Arc::clone(&self.kept).keep_asking(self.client.clone());
            *asker = Some(AbortOnDropHandle::new(self.process.spawn(asking)));
        }
    }

    fn forget(&self, key: &[u8]) {
        if key.is_empty() {
            self.kept.forget_all();
        } else if let Some(partition) = self.client.caller.partition_of(key) {
            self.kept.forget(partition, key);
        }
    }
}

/// What a near cache has for a read.
pub(super) enum Near<'n> {
    Answer(GetReply, Duration),
    Ask(Option<NearReading<'n>>),
}

/// A request on its way to the owner.
pub(super) struct NearReading<'n> {
    near: &'n NearCache,
    key: Bytes,
    /// `None`: its answer is not kept, and what was before it is forgotten.
    reading: Option<ReadUnderWay>,
    is_kept: bool,
}

impl<'n> NearReading<'n> {
    fn past(near: &'n NearCache, key: &Bytes) -> Self {
        Self { near, key: key.clone(), reading: None, is_kept: false }
    }

    /// Its answer came: from the owner, or from a copy, which may be so much older.
    pub(super) fn end(mut self, answer: &Result<(GetReply, Option<Duration>), CallError>) {
        if let (Some(reading), Ok((reply, None))) = (&self.reading, answer) {
            self.is_kept = self.near.kept.keep(reading, &self.key, reply);
        }
    }
}

impl Drop for NearReading<'_> {
    fn drop(&mut self) {
        match &self.reading {
            None => self.near.forget(&self.key),
            Some(_) if self.is_kept => {}
            Some(_) => self.near.kept.is_to_be_asked_again(&self.key),
        }
    }
}
