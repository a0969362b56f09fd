//! [`CacheClient`]: its settings, how it sends commands to their owners, and its use of the near cache.
//!
//! The operations are in `operations` (on keys) and `selection` (on the whole cache).
//!
//! Sending has two levels. `run`, `head`, `call` and `call_all` invalidate their keys in the near
//! cache. The `request_*` and `send*` methods, `call_many` and `call_partition` do not. A caller of these that reads or
//! writes an entry must hold a `NearRequestGuard`, which caches the response or invalidates the key.

use std::collections::BTreeMap;
use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryFutureExt;

use super::key_order::{StoppedKeys, WavePlanner, WavePosition};
use super::local;
#[cfg(feature = "http")]
use super::near::NearListener;
use super::near::entries::NearEntries;
use super::near::{NearCache, NearLookup, NearRequestGuard};
use crate::cache::model::content_type::ContentType;
use crate::cache::model::limits::{LOADING, Limits, bad_request, check_key};
use crate::cache::model::replies::GetReply;
use crate::cache::model::tags;
use crate::cache::protocol::command::Command;
use crate::cache::protocol::native::{append_command, encode_command};
use crate::rpc::{
    CallError, CallOptions, Caller, OneCall, QueuedCall, READ_TIMEOUT, Reply, Resend, RouterRef, WRITE_TIMEOUT,
};
use crate::service::ServiceError;
use crate::types::{
    BootClock, Clock, Consistency, ErrorCode, PartitionCount, PartitionId, Process, ReadFrom, RequestId,
};

/// Delay between the retries of a caller that waits for another's load.
const LOADING_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Maximum time a read waits for an in-flight read of the same key.
const FIRST_READ_TIMEOUT: Duration = Duration::from_millis(500);

/// A client of the cache that can reach any key in the ring.
///
/// Get one from [`CacheNode::cache`](crate::CacheNode::cache), or wrap a [`Ring`](crate::Ring) or
/// [`RingClient`](crate::RingClient) with [`CacheClient::new`]. Clones are cheap, so a `with_*` method on a clone
/// changes a setting for a single call.
///
/// ```no_run
/// # async fn example(cache: nats_ring::cache::CacheClient) -> Result<(), nats_ring::BoxError> {
/// use std::time::Duration;
/// use nats_ring::types::Consistency;
///
/// cache.set("user:1".into(), r#"{"name":"Ada"}"#.into(), Some(Duration::from_secs(60))).await?;
/// if let Some(entry) = cache.get("user:1".into()).await?.found {
///     println!("{:?} at version {}", entry.value, entry.version);
/// }
///
/// let durable = cache.clone().with_consistency(Consistency::Quorum);
/// let orders = durable.increment("orders".into(), 1, None).await?.value;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct CacheClient {
    pub(in crate::cache) caller: Arc<dyn Caller>,
    pub(super) limits: Limits,
    pub(super) read_timeout: Duration,
    pub(super) write_timeout: Duration,
    /// Overrides the ring's consistency level.
    pub(super) consistency: Option<Consistency>,
    /// The read preference, if one was set explicitly.
    pub(super) read_from: Option<ReadFrom>,
    pub(super) request_id: Option<Bytes>,
    /// Encoded tags, appended to the content type of stored values.
    tags: Bytes,
    pub(in crate::cache) near: Option<Arc<NearCache>>,
    /// Whether every command is routed, even to this node. See `local::after_local_attempt`.
    pub(super) is_routed: bool,
}

impl fmt::Debug for CacheClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CacheClient").field("limits", &self.limits).finish_non_exhaustive()
    }
}

impl CacheClient {
    /// Creates a client with the default timeouts. Requests that exceed `limits` are rejected before they are sent.
    pub fn new(caller: Arc<dyn Caller>, limits: Limits) -> Self {
        let read_timeout = READ_TIMEOUT;
        let write_timeout = WRITE_TIMEOUT;
        let consistency = None;
        let read_from = None;
        let is_routed = false;
        let request_id = None;
        let tags = Bytes::new();
        let near = None;

        Self { caller, limits, read_timeout, write_timeout, consistency, read_from, request_id, tags, near, is_routed }
    }

    /// Overrides the ring's consistency level for this client's reads and writes.
    #[must_use]
    pub fn with_consistency(self, consistency: Consistency) -> Self {
        Self { consistency: Some(consistency), ..self }
    }

    /// Sets the read preference, which lets replicas serve a [`read`](CacheClient::read) at `eventual` consistency.
    #[must_use]
    pub fn with_reads_from(self, read_from: ReadFrom) -> Self {
        Self { read_from: Some(read_from), ..self }
    }

    /// Sets the request ID of this client's writes.
    ///
    /// A write repeated with the same ID within a minute, by any client or over HTTP, is executed once and gets the
    /// same response. Each distinct write needs its own ID. By default, every call generates an ID for its own retries.
    ///
    /// An owner records a limited number of IDs, so a busy partition can forget one in less than a minute. The manual's
    /// page on retries gives the limits.
    #[must_use]
    pub fn with_request_id(self, request_id: impl Into<Bytes>) -> Self {
        Self { request_id: Some(request_id.into()), ..self }
    }

    /// Sets up to 16 tags on the values that this client stores, by which they can be listed and invalidated. Modifying
    /// an entry keeps its tags, and `append` and `merge` add these; replacing its value replaces or clears them.
    ///
    /// # Errors
    /// `bad_request` or `too_large` if the tags are invalid.
    pub fn with_tags<'t>(self, tags: impl IntoIterator<Item = &'t str>) -> Result<Self, ServiceError> {
        Ok(Self { tags: tags::suffix(tags)?.into(), ..self })
    }

    /// Sets the read and write timeouts.
    #[must_use]
    pub fn with_timeouts(self, read_timeout: Duration, write_timeout: Duration) -> Self {
        Self { read_timeout, write_timeout, ..self }
    }

    /// Adds a near cache, shared with this client's clones, that serves reads from local memory where possible. It
    /// suits keys that are read much more often than they are written. A response is never staler than `max_staleness`,
    /// even if messages are delayed or lost, and the client sees its own writes immediately. Up to `max_bytes` of
    /// responses are cached.
    ///
    /// While reads continue, each owner is polled for changes four times per `max_staleness`, with one message per
    /// poll. Reads at *quorum* and *strong*, and reads directed to the owner by [`CacheClient::with_reads_from`],
    /// bypass the near cache.
    ///
    /// A client does not know the settings of backing stores. If a store has `stale_while_revalidate` or
    /// `stale_if_error`, the client can serve a row in that period for about 12 s before the row is reloaded.
    #[must_use]
    pub fn with_near_cache(self, max_bytes: u64, max_staleness: Duration) -> Self {
        self.with_near_cache_in((max_bytes, max_staleness), Arc::new(BootClock), Process::real())
    }

    /// Like `with_near_cache`, with an explicit clock and a process to spawn tasks on. For simulation.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn with_near_cache_in(
        mut self,
        (max_bytes, max_staleness): (u64, Duration),
        clock: Arc<dyn Clock>,
        process: Process,
    ) -> Self {
        self.near = None;

        // Only a caller attached to a ring knows the partition count. Without a ring there are no owners to poll.
        let Some(partitions) = self.partition_count() else { return self };

        let entries = NearEntries::new(max_bytes, max_staleness, partitions, clock);
        self.near = Some(Arc::new(NearCache::new(entries, self.clone(), process)));
        self
    }

    /// The limits that this client enforces.
    pub fn limits(&self) -> Limits {
        self.limits
    }

    /// The content type in its stored form, including the tags.
    pub(crate) fn content_type_with_tags(&self, content_type: &ContentType) -> Bytes {
        if self.tags.is_empty() {
            return content_type.stored_bytes();
        }

        [content_type.stored(), &self.tags].concat().into()
    }

    /// The request ID set by the caller, if any.
    #[cfg(feature = "http")]
    pub(super) fn request_id(&self) -> Option<&[u8]> {
        self.request_id.as_deref()
    }

    pub(in crate::cache) fn partition_count(&self) -> Option<PartitionCount> {
        self.caller.partitions()
    }

    /// Whether the key is owned by the node that makes the calls.
    pub(crate) fn owns(&self, key: &[u8]) -> bool {
        self.caller.partition_of(key).is_some_and(|partition| self.caller.owns(partition))
    }

    /// The partitions owned by the calling node.
    #[cfg(any(feature = "sqlite", feature = "postgres"))]
    pub(crate) fn owned_partitions(&self) -> Vec<PartitionId> {
        let count = self.partition_count().map_or(0, PartitionCount::get);
        (0..count).map(PartitionId::new).filter(|partition| self.caller.owns(*partition)).collect()
    }
}

/// Sending commands.
impl CacheClient {
    /// Runs any command at the owner, and retries while another caller is loading the key. Decode the reply with
    /// `decode_response`.
    pub(crate) async fn run(&self, key: Bytes, command: &Command<'_>) -> Result<Reply, CallError> {
        let timeout = if command.is_read_only() { self.read_timeout } else { self.write_timeout };
        let near_guard = self.invalidate_near_on_drop(&key);
        let reply = self.request_owner(&key, command, timeout).await;

        drop(near_guard);

        match reply {
            Err(CallError::Service(error)) if error.code == LOADING => {
                Box::pin(self.retry_while_loading(key, command, timeout, error)).await
            }
            reply => reply,
        }
    }

    /// Runs a [`Command::Add`] whose response includes the entry's TTL.
    #[cfg(feature = "http")]
    pub(crate) async fn run_add_with_ttl(&self, key: Bytes, command: &Command<'_>) -> Result<Reply, CallError> {
        check_key(&key)?;
        let _near_guard = self.invalidate_near_on_drop(&key);

        if let Some(reply) = local::run(self, &key, command, true, self.write_timeout).await {
            return reply;
        }

        let (payload, resend) = self.prepare_payload(&key, command)?;
        let payload = crate::cache::protocol::native::ask_for_ttl(&payload);
        let timeout = self.write_timeout;

        self.caller.call_with(key.clone(), command.name(), payload, CallOptions { timeout, resend }).await
    }

    /// Runs `inspect` with the read preference, as a use of the entry, and invalidates the key in the near cache, whose
    /// entry may be older than the response.
    #[cfg(feature = "http")]
    pub(crate) async fn head(&self, key: Bytes) -> Result<(Reply, Option<Duration>), CallError> {
        use crate::cache::protocol::command::CacheResponse::Inspected;

        let _near_guard = self.invalidate_near_on_drop(&key);
        let (reply, staleness) = self.request_anywhere(&key, &Command::Inspect).await?;
        let response = super::decode::decode_response(&reply);

        if matches!(response, Ok(Inspected(Some(entry))) if entry.remaining_ttl_ms.is_some()) {
            // The TTL may be sliding, and `inspect` does not renew it. The response is valid even if this fails.
            let _ = self.request_anywhere(&key, &Command::Exists).await;
        }

        Ok((reply, staleness))
    }

    /// Sends a command to the owner, then invalidates the key in the near cache.
    pub(super) async fn call(&self, key: Bytes, command: &Command<'_>, timeout: Duration) -> Result<Reply, CallError> {
        let _near_guard = self.invalidate_near_on_drop(&key);
        self.request_owner(&key, command, timeout).await
    }

    /// Sends a read to the owner or a replica, as the read preference allows. If a replica responds, also returns an
    /// upper bound on its staleness.
    pub(super) fn request_anywhere(
        &self,
        key: &Bytes,
        command: &Command<'_>,
    ) -> impl Future<Output = Result<(Reply, Option<Duration>), CallError>> {
        let is_eventual = self.consistency.is_none_or(|level| level == Consistency::Eventual);
        let read_from = if is_eventual { self.read_from } else { None };

        self.request(key, command, read_from.unwrap_or(ReadFrom::Owner), self.read_timeout)
    }

    /// Sends a command to the key's owner.
    pub(super) fn request_owner(
        &self,
        key: &Bytes,
        command: &Command<'_>,
        timeout: Duration,
    ) -> impl Future<Output = Result<Reply, CallError>> {
        self.request(key, command, ReadFrom::Owner, timeout).map_ok(|(reply, _)| reply)
    }

    /// Runs a command in the cheapest way that is open to it: as a function call, as a queued call, or as any other call.
    pub(super) async fn request(
        &self,
        key: &Bytes,
        command: &Command<'_>,
        from: ReadFrom,
        timeout: Duration,
    ) -> Result<(Reply, Option<Duration>), CallError> {
        check_key(key)?;
        command.condition().check_size()?;

        if local::is_possible(self)
            && let Some(reply) = local::run(self, key, command, false, timeout).await
        {
            return Ok((reply?, None));
        }

        let mut queued = self.queue(key, command, from, timeout);
        if let Some(call) = &mut queued
            && let Some(reply) = poll_fn(|context| call.poll_success(context)).await
        {
            return Ok((reply, None));
        }

        // Boxed, so that a queued call's future stays small.
        Box::pin(self.send(key, command, from, timeout, queued)).await
    }

    fn queue(&self, key: &[u8], command: &Command<'_>, from: ReadFrom, timeout: Duration) -> Option<QueuedCall<'_>> {
        if !matches!(from, ReadFrom::Owner | ReadFrom::Available) {
            return None;
        }

        let router = RouterRef::of(&*self.caller)?;
        let options = CallOptions { timeout, resend: self.retry_policy(key, command).ok()? };
        let bytes = value_bytes(command);

        router.queue(key, command.name(), options, bytes, |out| {
            append_command(out, command, self.consistency, bytes).ok()
        })
    }

    /// Sends a command, or resumes its queued call.
    async fn send(
        &self,
        key: &Bytes,
        command: &Command<'_>,
        from: ReadFrom,
        timeout: Duration,
        queued: Option<QueuedCall<'_>>,
    ) -> Result<(Reply, Option<Duration>), CallError> {
        let (payload, resend) = self.prepare_payload(key, command)?;

        match queued {
            Some(call) => Box::pin(call.resume(key.clone(), command.name(), payload, from)).await,
            None if from == ReadFrom::Owner => {
                let call = self.caller.call_with(key.clone(), command.name(), payload, CallOptions { timeout, resend });
                Ok((call.await?, None))
            }
            None => self.caller.read_from(key.clone(), command.name(), payload, (from, timeout)).await,
        }
    }

    /// Encodes a command and returns its retry policy.
    pub(super) fn prepare_payload(&self, key: &[u8], command: &Command<'_>) -> Result<(Bytes, Resend), ServiceError> {
        Ok((encode_command(command, self.consistency, value_bytes(command))?, self.retry_policy(key, command)?))
    }

    fn retry_policy(&self, key: &[u8], command: &Command<'_>) -> Result<Resend, ServiceError> {
        if command.is_idempotent() {
            return Ok(Resend::Read);
        }

        self.given_request_id(key, command).map(Resend::Once)
    }

    /// The ID under which the owner records the command, if the caller has given one and the command needs it.
    #[inline]
    pub(super) fn given_request_id(
        &self,
        key: &[u8],
        command: &Command<'_>,
    ) -> Result<Option<RequestId>, ServiceError> {
        match &self.request_id {
            Some(name) if !command.is_idempotent() => named_request_id(name, command.name(), key).map(Some),
            _ => Ok(None),
        }
    }

    /// Sends the calls with one message per owner. Results are in the order of the calls.
    pub(super) async fn call_many(&self, calls: Vec<OneCall>) -> Vec<Result<Reply, CallError>> {
        self.caller.call_many(calls, self.write_timeout).await
    }

    /// Retries a command while another caller is loading its key. The client does the waiting, because a request that
    /// waited long at the owner would block a handoff. Returns `loading_error` after `timeout`.
    pub(super) async fn retry_while_loading(
        &self,
        key: Bytes,
        command: &Command<'_>,
        timeout: Duration,
        loading_error: ServiceError,
    ) -> Result<Reply, CallError> {
        let retries = async {
            loop {
                tokio::time::sleep(LOADING_RETRY_DELAY).await;

                match self.call(key.clone(), command, timeout).await {
                    Err(CallError::Service(error)) if error.code == LOADING => {}
                    reply => return reply,
                }
            }
        };

        tokio::time::timeout(timeout, retries).await.unwrap_or(Err(loading_error.into()))
    }

    /// Builds the call for one command of a batch, without sending it.
    pub(super) fn batch_call(&self, key: Bytes, command: &Command<'_>) -> Result<OneCall, CallError> {
        check_key(&key)?;
        let (payload, resend) = self.prepare_payload(&key, command)?;
        Ok(OneCall { key, partition: None, operation: command.name().to_owned(), payload, resend })
    }

    /// Like `send_all`, then invalidates the keys in the near cache.
    pub(super) async fn call_all(&self, calls: Vec<Result<OneCall, CallError>>) -> Vec<Result<Reply, CallError>> {
        let keys = calls.iter().flatten().map(|call| &call.key);
        let _near_guards: Vec<_> = keys.filter_map(|key| self.invalidate_near_on_drop(key)).collect();
        self.send_all(calls).await
    }

    /// Sends the valid calls, in order on each key. Invalid calls keep their error at their index.
    pub(super) async fn send_all(&self, calls: Vec<Result<OneCall, CallError>>) -> Vec<Result<Reply, CallError>> {
        let mut planner = WavePlanner::new();
        let placements = calls.iter().enumerate().filter_map(|(index, call)| {
            let OneCall { key, operation, payload, resend, .. } = call.as_ref().ok()?;
            Some(planner.place(index, key, (*resend == Resend::Read).then_some((operation, payload))))
        });

        let placements: Vec<_> = placements.collect();
        let mut results: Vec<_> = calls.iter().map(|call| call.as_ref().err().cloned().map(Err)).collect();
        let valid = calls.into_iter().enumerate().filter_map(|(index, call)| Some((index, call.ok()?)));
        let mut calls_by_wave = BTreeMap::<usize, Vec<_>>::new();
        let mut copies = Vec::new();

        for (WavePosition { wave, copy_of }, (index, call)) in placements.into_iter().zip(valid) {
            match copy_of {
                Some(original) => copies.push((index, original)),
                None => calls_by_wave.entry(wave).or_default().push((index, call)),
            }
        }

        let mut stopped_keys = StoppedKeys::default();
        for mut wave in calls_by_wave.into_values() {
            wave.retain(|(index, call)| {
                results[*index] = stopped_keys.error(&call.key).map(Err);
                results[*index].is_none()
            });

            let (sent, calls): (Vec<_>, Vec<_>) =
                wave.into_iter().map(|(index, call)| ((index, call.key.clone()), call)).unzip();
            for ((index, key), reply) in sent.into_iter().zip(self.call_many(calls).await) {
                results[index] = Some(reply.inspect_err(|error| stopped_keys.record(&key, error)));
            }
        }

        for (index, original) in copies {
            results[index] = results[original].clone();
        }

        results.into_iter().map(|result| result.unwrap_or_else(|| Err(missing_result()))).collect()
    }

    /// Sends a command to the owner of a partition.
    pub(in crate::cache) async fn call_partition(
        &self,
        partition: PartitionId,
        command: &Command<'_>,
    ) -> Result<Reply, CallError> {
        let (payload, resend) = self.prepare_payload(&[], command)?;
        let key = Bytes::new();
        let operation = command.name().to_owned();
        let call = OneCall { key, partition: Some(partition), operation, payload, resend };
        let missing =
            || CallError::Service(ServiceError::new(ErrorCode::Internal, "internal error: a call returned no result"));

        self.call_many(vec![call]).await.pop().unwrap_or_else(|| Err(missing()))
    }
}

/// The near cache's part in reads and writes.
impl CacheClient {
    /// Returns the near cache if it may serve this client's reads.
    #[inline]
    pub(super) fn near(&self) -> Option<&Arc<NearCache>> {
        let near = self.near.as_ref()?;
        if self.read_from == Some(ReadFrom::Owner) {
            return None;
        }

        let level = self.consistency.unwrap_or(near.entries.default_consistency());
        (level == Consistency::Eventual).then_some(near)
    }

    /// Starts a read that missed in [`CacheClient::read_near`]. Concurrent misses on a key wait for the first one.
    pub(super) async fn begin_read(&self, key: &Bytes) -> NearLookup<'_> {
        let Some(near) = self.near() else {
            // A client that reads a newer value by bypassing the near cache must not then read an older cached one.
            return NearLookup::Miss(self.near.as_deref().map(|near| NearRequestGuard::bypass(near, key)));
        };

        if let Some(first_read) = near.entries.in_flight(key) {
            // The semaphore is closed when the first read finishes.
            let _ = Box::pin(tokio::time::timeout(FIRST_READ_TIMEOUT, first_read.acquire())).await;

            if let Some((reply, age)) = near.lookup(key) {
                return NearLookup::Hit(reply, age);
            }
        }

        NearLookup::Miss(Some(near.begin(key)))
    }

    /// Returns the cached response and an upper bound on its staleness.
    #[inline]
    pub(super) fn read_near(&self, key: &Bytes) -> Option<(GetReply, Duration)> {
        self.near()?.lookup(key)
    }

    /// Starts one read of a batch, without waiting for concurrent reads.
    pub(super) fn begin_batch_read(&self, key: &Bytes) -> Option<NearRequestGuard<'_>> {
        match self.near() {
            Some(near) => Some(near.begin(key)),
            None => self.near.as_deref().map(|near| NearRequestGuard::bypass(near, key)),
        }
    }

    /// Returns the guard for a write, or any other request that bypasses the near cache. Dropping the guard invalidates
    /// the key, whatever the outcome. An empty key invalidates everything.
    pub(super) fn invalidate_near_on_drop(&self, key: &Bytes) -> Option<NearRequestGuard<'_>> {
        self.near.as_deref().map(|near| NearRequestGuard::bypass(near, key))
    }

    /// Returns a listener that invalidates changed keys in the near cache. A watch must pass it each change before
    /// delivering that change, so that a read prompted by the change does not return the old value.
    #[cfg(feature = "http")]
    pub(crate) fn near_listener(&self) -> Option<NearListener> {
        self.near.as_ref().map(|near| NearListener(Arc::downgrade(near)))
    }
}

#[inline(always)]
pub(super) fn named_request_id(name: &[u8], operation: &str, key: &[u8]) -> Result<RequestId, ServiceError> {
    RequestId::named(name, operation, key).map_err(|error| bad_request(error.to_string()))
}

fn value_bytes(command: &Command<'_>) -> usize {
    command.value().map_or(0, |(value, _)| value.len())
}

/// The error for a `Caller` that returned fewer results than it was given calls.
pub(super) fn missing_result() -> CallError {
    CallError::Service(ServiceError::new(ErrorCode::Internal, "internal error: a batched call returned no result"))
}
