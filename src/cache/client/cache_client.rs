//! `CacheClient`: the typed cache API. Each operation is encoded as a `Command` and routed to the key's owner.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::command::{CacheResponse, Command, FoundEntry};
use super::condition::Condition;
use super::content_type::ContentType;
use super::limits::{BAD_REQUEST, LOADING, Limits, bad_request, check_key, check_ttl};
use super::native::{UNKNOWN_COMMAND, decode, encode_command};
use super::near::{NearCache, NearLookup};
use super::replies::{
    AddReply, CacheEntry, ChangeReply, DeleteReply, EntryInfo, GetOrSetReply, GetReply, IncrementReply, InspectReply,
    NewEntry, SetReply,
};
use super::tags;
use crate::rpc::{CallError, Caller, How, OneCall, READ_TIMEOUT, Reply, Resend, WRITE_TIMEOUT};
use crate::service::ServiceError;
use crate::types::{Consistency, Decimal, PartitionCount, ReadFrom, RequestId};

/// A client of the cache that can reach any key in the ring.
#[derive(Clone)]
pub struct CacheClient {
    pub(super) caller: Arc<dyn Caller>,
    limits: Limits,
    read_timeout: Duration,
    write_timeout: Duration,
    pub(super) consistency: Option<Consistency>,
    /// The read preference, if one was set explicitly.
    pub(super) read_from: Option<ReadFrom>,
    request_id: Option<Bytes>,
    /// Encoded tags, appended to the content type of stored values.
    tags: Bytes,
    pub(super) near: Option<Arc<NearCache>>,
}

impl fmt::Debug for CacheClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CacheClient").field("limits", &self.limits).finish_non_exhaustive()
    }
}

impl CacheClient {
    /// Creates a client with the default timeouts. Requests that exceed `limits` are rejected before they are sent.
    pub fn new(caller: Arc<dyn Caller>, limits: Limits) -> Self {
        let (read_timeout, write_timeout) = (READ_TIMEOUT, WRITE_TIMEOUT);
        let (consistency, read_from) = (None, None);
        let (named, tags, near) = (None, Bytes::new(), None);
        Self { caller, limits, read_timeout, write_timeout, consistency, read_from, request_id: named, tags, near }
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
    #[must_use]
    pub fn with_request_id(self, name: impl Into<Bytes>) -> Self {
        Self { request_id: Some(name.into()), ..self }
    }

    /// Sets up to 16 tags on the values that this client stores, by which they can be listed and invalidated. Modifying
    /// an entry keeps its tags; replacing its value replaces or clears them.
    ///
    /// # Errors
    /// `bad_request` or `too_large` if the tags are invalid.
    pub fn with_tags<'t>(self, tags: impl IntoIterator<Item = &'t str>) -> Result<Self, ServiceError> {
        Ok(Self { tags: tags::suffix(tags)?.into(), ..self })
    }

    /// The content type in its stored form, including the tags.
    pub(crate) fn stored_type(&self, content_type: &ContentType) -> Bytes {
        if self.tags.is_empty() {
            return content_type.stored_bytes();
        }
        [content_type.stored(), &self.tags].concat().into()
    }

    /// Sets the read and write timeouts.
    #[must_use]
    pub fn with_timeouts(self, read_timeout: Duration, write_timeout: Duration) -> Self {
        Self { read_timeout, write_timeout, ..self }
    }

    /// The limits that this client enforces.
    pub fn limits(&self) -> Limits {
        self.limits
    }

    /// Reads an entry from its owner, or from the near cache (see [`CacheClient::with_near_cache`]).
    ///
    /// # Errors
    /// Any routing error, or [`CallError::Service`] if the key is invalid.
    pub async fn get(&self, key: Bytes) -> Result<GetReply, CallError> {
        // Fast path: a near cache hit costs one map lookup and awaits nothing.
        if let Some((reply, _)) = self.read_near(&key) {
            return Ok(reply);
        }
        let reading = match self.begin_reading(&key).await {
            NearLookup::Hit(reply, _) => return Ok(reply),
            NearLookup::Miss(reading) => reading,
        };
        let answer = self.request_owner(key, &Command::Get, self.read_timeout).await;
        let answer = answer.and_then(decode_get_reply).map(|reply| (reply, None));
        if let Some(reading) = reading {
            reading.end(&answer);
        }
        answer.map(|(reply, _)| reply)
    }

    /// Reads an entry using the read preference set by [`CacheClient::with_reads_from`]. By default, and always at
    /// `quorum` and `strong`, the owner serves the read.
    ///
    /// A replica may lack the latest writes, so its reply comes with an upper bound on its staleness.
    ///
    /// # Errors
    /// As [`CacheClient::get`].
    pub async fn read(&self, key: Bytes) -> Result<(GetReply, Option<Duration>), CallError> {
        if let Some((reply, age)) = self.read_near(&key) {
            return Ok((reply, Some(age)));
        }
        let reading = match self.begin_reading(&key).await {
            NearLookup::Hit(reply, age) => return Ok((reply, Some(age))),
            NearLookup::Miss(reading) => reading,
        };
        let answer = self.request_anywhere(key, &Command::Get).await;
        let answer = answer.and_then(|(reply, age)| Ok((decode_get_reply(reply)?, age)));
        if let Some(reading) = reading {
            reading.end(&answer);
        }
        answer
    }

    /// Runs a read-only command using the read preference.
    pub(crate) async fn run_anywhere(
        &self,
        key: Bytes,
        command: &Command<'_>,
    ) -> Result<(Reply, Option<Duration>), CallError> {
        let _write_guard = self.begin_writing(&key);
        self.request_anywhere(key, command).await
    }

    async fn request_anywhere(
        &self,
        key: Bytes,
        command: &Command<'_>,
    ) -> Result<(Reply, Option<Duration>), CallError> {
        let read_from = self.read_from.unwrap_or(ReadFrom::Owner);
        if read_from == ReadFrom::Owner || self.consistency.is_some_and(|level| level > Consistency::Eventual) {
            return self.request_owner(key, command, self.read_timeout).await.map(|reply| (reply, None));
        }
        check_key(&key)?;
        let (payload, _) = self.prepare_payload(&key, command)?;
        self.caller.read_from(key, command.name(), payload, (read_from, self.read_timeout)).await
    }

    /// Returns an entry's metadata. Does not count as a read or as a use of the entry.
    ///
    /// # Errors
    /// Any routing error, or [`CallError::Service`] if the key is invalid.
    pub async fn inspect(&self, key: Bytes) -> Result<InspectReply, CallError> {
        decode_inspect_reply(self.call(key, &Command::Inspect, self.read_timeout).await?)
    }

    /// Stores a JSON value with an optional TTL.
    ///
    /// # Errors
    /// Any routing error, or [`CallError::Service`] if the key, value or TTL is invalid.
    pub async fn set(&self, key: Bytes, value: Bytes, ttl: Option<Duration>) -> Result<SetReply, CallError> {
        self.put(key, NewEntry { value, content_type: ContentType::JSON, ttl }, Condition::NONE).await
    }

    /// Stores a value of any content type, if the condition holds.
    ///
    /// # Errors
    /// Any routing error, or [`CallError::Service`] if the key, value, TTL or condition is invalid. The code is
    /// [`PRECONDITION_FAILED`](super::PRECONDITION_FAILED) if the condition does not hold.
    pub async fn put(&self, key: Bytes, entry: NewEntry, condition: Condition) -> Result<SetReply, CallError> {
        self.check_entry(&entry)?;
        let NewEntry { value, content_type, ttl } = entry;
        let ttl_ms = ttl.map(milliseconds).transpose()?;
        self.store(
            key,
            &Command::Set { value: &value, content_type: &self.stored_type(&content_type), ttl_ms, condition },
        )
        .await
    }

    /// Deletes an entry.
    ///
    /// # Errors
    /// Any routing error, or [`CallError::Service`] if the key is invalid.
    pub async fn delete(&self, key: Bytes) -> Result<DeleteReply, CallError> {
        self.delete_if(key, Condition::NONE).await
    }

    /// Deletes an entry if the condition holds. If there is no entry, the condition is not evaluated.
    ///
    /// # Errors
    /// As [`CacheClient::put`].
    pub async fn delete_if(&self, key: Bytes, condition: Condition) -> Result<DeleteReply, CallError> {
        let reply = self.call(key, &Command::Delete { condition }, self.write_timeout).await?;
        let CacheResponse::Deleted { existed, version } = decode_response(&reply)? else {
            return Err(unexpected(&reply));
        };
        Ok(DeleteReply { node: reply.node, existed, version })
    }

    /// Sets an entry's TTL, counted from now, if the condition holds. The entry gets a new version and keeps its value
    /// and age.
    ///
    /// # Errors
    /// As [`CacheClient::put`].
    pub async fn touch(&self, key: Bytes, ttl: Duration, condition: Condition) -> Result<ChangeReply, CallError> {
        let ttl_ms = milliseconds(ttl)?;
        self.change(key, &Command::Touch { ttl_ms, condition }).await
    }

    /// Removes an entry's TTL if the condition holds. The entry gets a new version only if it had a TTL.
    ///
    /// # Errors
    /// As [`CacheClient::put`].
    pub async fn persist(&self, key: Bytes, condition: Condition) -> Result<ChangeReply, CallError> {
        self.change(key, &Command::Persist { condition }).await
    }

    /// Atomically adds to an integer entry, exactly once. A missing entry counts as 0. `ttl` restarts the entry's TTL;
    /// with `None` its expiry is unchanged.
    ///
    /// # Errors
    /// Any routing error, or [`CallError::Service`] if the key or TTL is invalid, the entry is not an integer, or the
    /// sum overflows an `i64`.
    pub async fn increment(&self, key: Bytes, by: i64, ttl: Option<Duration>) -> Result<IncrementReply, CallError> {
        let ttl_ms = ttl.map(milliseconds).transpose()?;
        let reply = self.call(key, &Command::Increment { by, ttl_ms }, self.write_timeout).await?;
        let CacheResponse::Incremented { value, version } = decode_response(&reply)? else {
            return Err(unexpected(&reply));
        };
        Ok(IncrementReply { node: reply.node, value, version })
    }

    /// Like `increment`, with exact decimal arithmetic. `new_ttl` applies only if the entry is created, which suits a
    /// rate-limit counter that expires a minute after its first call.
    ///
    /// # Errors
    /// As [`CacheClient::increment`], or if the entry is not a number.
    pub async fn add(&self, key: Bytes, by: Decimal, new_ttl: Option<Duration>) -> Result<AddReply, CallError> {
        let new_ttl_ms = new_ttl.map(milliseconds).transpose()?;
        let reply = self.run(key, &Command::Add { by, ttl_ms: None, new_ttl_ms }).await?;
        let (value, version) = match decode_response(&reply)? {
            CacheResponse::Sum { value, version } => (value, version),
            CacheResponse::Incremented { value, version } => (Decimal::from(value), version),
            _ => return Err(unexpected(&reply)),
        };
        Ok(AddReply { node: reply.node, value, version })
    }

    /// Whether the entry exists. Does not count as a read or as a use of the entry.
    ///
    /// # Errors
    /// As [`CacheClient::get`].
    pub async fn exists(&self, key: Bytes) -> Result<bool, CallError> {
        let reply = self.run(key, &Command::Exists).await?;
        let CacheResponse::Exists(exists) = decode_response(&reply)? else { return Err(unexpected(&reply)) };
        Ok(exists)
    }

    /// Reads an entry and restarts its TTL. The new TTL is replicated, so it survives a failover.
    ///
    /// # Errors
    /// As [`CacheClient::touch`].
    pub async fn get_and_touch(&self, key: Bytes, ttl: Duration) -> Result<GetReply, CallError> {
        let reply = self.run(key, &Command::GetAndTouch { ttl_ms: milliseconds(ttl)? }).await?;
        let CacheResponse::Got(found) = decode_response(&reply)? else { return Err(unexpected(&reply)) };
        let found = found.as_ref().map(|found| entry(&reply, found)).transpose()?;
        Ok(GetReply { node: reply.node, found })
    }

    /// Stores a value if the condition holds, and returns the previous entry.
    ///
    /// The previous entry is not retained for retries: if the response is lost, the call fails with the code
    /// `answer_gone`.
    ///
    /// # Errors
    /// As [`CacheClient::put`].
    pub async fn get_and_set(&self, key: Bytes, new: NewEntry, condition: Condition) -> Result<GetReply, CallError> {
        self.check_entry(&new)?;
        let (value, content_type, ttl_ms) = (&new.value[..], &self.stored_type(&new.content_type)[..], new.ttl_ms()?);
        self.replace(key, &Command::GetAndSet { value, content_type, ttl_ms, condition }).await
    }

    /// Atomically removes and returns an entry, so only one of several concurrent callers gets it. A lost response
    /// behaves as in [`CacheClient::get_and_set`].
    ///
    /// # Errors
    /// As [`CacheClient::put`].
    pub async fn take(&self, key: Bytes, condition: Condition) -> Result<GetReply, CallError> {
        self.replace(key, &Command::Take { condition }).await
    }

    async fn replace(&self, key: Bytes, command: &Command<'_>) -> Result<GetReply, CallError> {
        let reply = self.run(key, command).await?;
        let CacheResponse::Replaced { old, .. } = decode_response(&reply)? else { return Err(unexpected(&reply)) };
        let found = old.as_ref().map(|found| entry(&reply, found)).transpose()?;
        Ok(GetReply { node: reply.node, found })
    }

    /// Appends text to text, elements to a JSON array, or bytes to bytes of the same content type. Creates the entry if
    /// it is missing. Without a TTL, the entry keeps its current one.
    ///
    /// # Errors
    /// As [`CacheClient::put`], or if the two values are of different kinds.
    pub async fn append(&self, key: Bytes, new: NewEntry, condition: Condition) -> Result<SetReply, CallError> {
        self.check_entry(&new)?;
        let (value, content_type, ttl_ms) = (&new.value[..], &self.stored_type(&new.content_type)[..], new.ttl_ms()?);
        self.store(key, &Command::Append { value, content_type, ttl_ms, condition }).await
    }

    /// Applies a JSON merge patch (RFC 7396) to an entry, or to an empty object if there is none.
    ///
    /// # Errors
    /// As [`CacheClient::put`], or if the entry is not JSON.
    pub async fn merge(&self, key: Bytes, patch: Bytes, condition: Condition) -> Result<SetReply, CallError> {
        self.limits.check_value(&patch)?;
        let content_type = &self.stored_type(&ContentType::JSON)[..];
        self.store(key, &Command::Merge { value: &patch, content_type, ttl_ms: None, condition }).await
    }

    /// Whether the key is owned by the node that makes the calls.
    pub(crate) fn owns(&self, key: &[u8]) -> bool {
        self.caller.partition_of(key).is_some_and(|partition| self.caller.owns(partition))
    }

    async fn store(&self, key: Bytes, command: &Command<'_>) -> Result<SetReply, CallError> {
        let reply = self.run(key, command).await?;
        let CacheResponse::Stored { version, created } = decode_response(&reply)? else {
            return Err(unexpected(&reply));
        };
        Ok(SetReply { node: reply.node, version, created })
    }

    /// Reads an entry, or stores `new` if there is none. Of several concurrent callers, one stores and all get the same
    /// entry.
    ///
    /// # Errors
    /// Any routing error, or [`CallError::Service`] if the key, value or TTL is invalid.
    pub async fn get_or_set(&self, key: Bytes, new: NewEntry) -> Result<GetOrSetReply, CallError> {
        self.check_entry(&new)?;
        let NewEntry { value, content_type, ttl } = new;
        let ttl_ms = ttl.map(milliseconds).transpose()?;
        let operation = Command::GetOrSet { value: &value, content_type: &self.stored_type(&content_type), ttl_ms };
        let reply = self.call(key, &operation, self.write_timeout).await?;
        let (entry, stored) = match decode_response(&reply)? {
            CacheResponse::Got(Some(found)) => (entry(&reply, &found)?, false),
            CacheResponse::Stored { version, .. } => {
                (CacheEntry { value, content_type, version, age: Duration::ZERO, remaining_ttl: ttl }, true)
            }
            _ => return Err(unexpected(&reply)),
        };
        Ok(GetOrSetReply { node: reply.node, entry, stored })
    }

    fn check_entry(&self, NewEntry { value, .. }: &NewEntry) -> Result<(), ServiceError> {
        // The owner checks that a JSON value is well-formed.
        self.limits.check_value(value)
    }

    async fn change(&self, key: Bytes, operation: &Command<'_>) -> Result<ChangeReply, CallError> {
        let reply = self.call(key, operation, self.write_timeout).await?;
        let CacheResponse::Changed(version) = decode_response(&reply)? else { return Err(unexpected(&reply)) };
        Ok(ChangeReply { node: reply.node, version })
    }

    /// Sends a command to the owner, and tells the near cache that the key may be changing.
    pub(super) async fn call(&self, key: Bytes, command: &Command<'_>, timeout: Duration) -> Result<Reply, CallError> {
        let _write_guard = self.begin_writing(&key);
        self.request_owner(key, command, timeout).await
    }

    async fn request_owner(&self, key: Bytes, command: &Command<'_>, timeout: Duration) -> Result<Reply, CallError> {
        check_key(&key)?;
        command.condition().check_size()?;
        let reply = self.send(key.clone(), command, timeout).await;
        match (reply, command.legacy_equivalent()) {
            (Err(CallError::Service(error)), Some(older)) if is_unknown_command(&error) => {
                Box::pin(self.send(key, &older, timeout)).await
            }
            (Err(CallError::Service(error)), None) if is_unknown_command(&error) => Err(bad_request(format!(
                "{}: the key's owner runs an older release that does not support this command; upgrade all nodes",
                command.name()
            ))
            .into()),
            (reply, _) => reply,
        }
    }

    async fn send(&self, key: Bytes, command: &Command<'_>, timeout: Duration) -> Result<Reply, CallError> {
        let (payload, resend) = self.prepare_payload(&key, command)?;
        self.caller.call_with(key, command.name(), payload, How { timeout, resend }).await
    }

    /// Encodes a command and returns its retry policy.
    pub(super) fn prepare_payload(&self, key: &[u8], command: &Command<'_>) -> Result<(Bytes, Resend), ServiceError> {
        let payload = encode_command(command, self.consistency, command.value().map_or(0, |(value, _)| value.len()))?;
        let resend = match &self.request_id {
            _ if command.is_idempotent() => Resend::Read,
            None => Resend::Once(None),
            Some(name) => {
                let id = RequestId::named(name, command.name(), key);
                Resend::Once(Some(id.map_err(|error| bad_request(error.to_string()))?))
            }
        };
        Ok((payload, resend))
    }

    /// The request ID set by the caller, if any.
    pub(super) fn request_id(&self) -> Option<&[u8]> {
        self.request_id.as_deref()
    }

    pub(super) fn caller_partitions(&self) -> Option<PartitionCount> {
        self.caller.partitions()
    }

    pub(super) async fn call_many(&self, calls: Vec<OneCall>) -> Vec<Result<Reply, CallError>> {
        self.caller.call_many(calls, self.write_timeout).await
    }

    /// Runs any command, for the table-driven front ends. Decode the reply with [`decode_response`].
    pub(crate) async fn run(&self, key: Bytes, command: &Command<'_>) -> Result<Reply, CallError> {
        let timeout = if command.is_read_only() { self.read_timeout } else { self.write_timeout };
        match self.call(key.clone(), command, timeout).await {
            Err(CallError::Service(error)) if error.code == LOADING => {
                Box::pin(self.retry_while_loading((key, command), timeout, error)).await
            }
            reply => reply,
        }
    }
}

pub(crate) fn decode_get_reply(reply: Reply) -> Result<GetReply, CallError> {
    let CacheResponse::Got(found) = decode_response(&reply)? else { return Err(unexpected(&reply)) };
    let found = found.as_ref().map(|found| entry(&reply, found)).transpose()?;
    Ok(GetReply { node: reply.node, found })
}

pub(crate) fn decode_inspect_reply(reply: Reply) -> Result<InspectReply, CallError> {
    let CacheResponse::Inspected(found) = decode_response(&reply)? else { return Err(unexpected(&reply)) };
    let found = found.as_ref().map(EntryInfo::of).transpose();
    let found = found.map_err(|error| unreadable(&reply, &error.message))?;
    Ok(InspectReply { partition: reply.partition, node: reply.node, found })
}

/// Whether an older node rejected the command as unknown. Such a command was certainly not executed.
pub(super) fn is_unknown_command(error: &ServiceError) -> bool {
    error.code == BAD_REQUEST && error.message.contains(UNKNOWN_COMMAND)
}

/// Converts a found entry without copying: the result shares the reply's buffer.
pub(super) fn entry(reply: &Reply, found: &FoundEntry<'_>) -> Result<CacheEntry, CallError> {
    let content_type = ContentType::from_stored(reply.payload.slice_ref(found.content_type));
    Ok(CacheEntry {
        value: reply.payload.slice_ref(found.value),
        content_type: content_type.map_err(|error| unreadable(reply, &error.message))?,
        version: found.version,
        age: Duration::from_millis(found.age_ms),
        remaining_ttl: found.remaining_ttl_ms.map(Duration::from_millis),
    })
}

/// Validates a TTL and converts it to milliseconds, rounding up.
pub(super) fn milliseconds(ttl: Duration) -> Result<u64, ServiceError> {
    check_ttl(ttl)?;
    Ok(ttl.as_nanos().div_ceil(1_000_000) as u64)
}

/// Decodes a reply. A decoding failure is an unknown outcome, because the write may have been executed.
pub(crate) fn decode_response(reply: &Reply) -> Result<CacheResponse<'_>, CallError> {
    decode(&reply.payload).map_err(|ServiceError { message, .. }| unreadable(reply, &message))
}

pub(super) fn unexpected(reply: &Reply) -> CallError {
    unreadable(reply, "the response is for a different operation")
}

fn unreadable(reply: &Reply, why: &str) -> CallError {
    let reason = format!("cannot decode the response from {}: {why}", reply.node);
    CallError::Unknown { partition: reply.partition, reason }
}
