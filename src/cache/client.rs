//! The cache as callers see it: its operations by key, routed to whichever node owns it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::command::{Answer, Command, Found};
use super::condition::Condition;
use super::content_type::ContentType;
use super::limits::{BAD_REQUEST, LOADING, Limits, bad_request, check_key, check_ttl};
use super::native::{UNKNOWN_COMMAND, decode, encode_command};
use super::near::{Near, NearCache};
use super::replies::{
    AddReply, CacheEntry, ChangeReply, DeleteReply, EntryInfo, GetOrSetReply, GetReply, IncrementReply, InspectReply,
    NewEntry, SetReply,
};
use super::tags;
use crate::rpc::{CallError, Caller, How, OneCall, READ_TIMEOUT, Reply, Resend, WRITE_TIMEOUT};
use crate::service::ServiceError;
use crate::types::{Consistency, Decimal, PartitionCount, ReadFrom, RequestId};

/// The cache, from anywhere in the ring.
#[derive(Clone)]
pub struct CacheClient {
    pub(super) caller: Arc<dyn Caller>,
    limits: Limits,
    read_timeout: Duration,
    write_timeout: Duration,
    pub(super) consistency: Option<Consistency>,
    /// As it was asked for.
    pub(super) read_from: Option<ReadFrom>,
    named: Option<Bytes>,
    /// Behind the content type of what is stored.
    tags: Bytes,
    pub(super) near: Option<Arc<NearCache>>,
}

impl fmt::Debug for CacheClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CacheClient").field("limits", &self.limits).finish_non_exhaustive()
    }
}

impl CacheClient {
    /// A client with the default timeouts. What is over the limits is refused before it is sent.
    pub fn new(caller: Arc<dyn Caller>, limits: Limits) -> Self {
        let (read_timeout, write_timeout) = (READ_TIMEOUT, WRITE_TIMEOUT);
        let (consistency, read_from) = (None, None);
        let (named, tags, near) = (None, Bytes::new(), None);
        Self { caller, limits, read_timeout, write_timeout, consistency, read_from, named, tags, near }
    }

    /// Whose reads and writes are of this consistency, whatever the ring's is.
    #[must_use]
    pub fn with_consistency(self, consistency: Consistency) -> Self {
        Self { consistency: Some(consistency), ..self }
    }

    /// Whose [`read`](CacheClient::read)s may be answered by others than the owner, where their consistency is *eventual*.
    #[must_use]
    pub fn with_reads_from(self, read_from: ReadFrom) -> Self {
        Self { read_from: Some(read_from), ..self }
    }

    /// Whose writes have this name: one that is made again under it, by whatever client of this kind or over HTTP, is executed once and answered the
    /// same, for as long as a minute. Every other write needs another name. Without one, each call has a name of its own,
    /// by which it is sent again where no answer comes.
    #[must_use]
    pub fn with_request_id(self, name: impl Into<Bytes>) -> Self {
        Self { named: Some(name.into()), ..self }
    }

    /// Whose values are stored with these tags, up to 16: by any of them they can be listed and invalidated. What changes an entry leaves its
    /// tags; what stores another value in its place gives it new ones, or none.
    ///
    /// # Errors
    /// `bad_request` or `too_large` where one is none.
    pub fn with_tags<'t>(self, tags: impl IntoIterator<Item = &'t str>) -> Result<Self, ServiceError> {
        Ok(Self { tags: tags::suffix(tags)?.into(), ..self })
    }

    /// The content type as its owner stores it.
    pub(crate) fn stored_type(&self, content_type: &ContentType) -> Bytes {
        if self.tags.is_empty() {
            return content_type.stored_bytes();
        }
        [content_type.stored(), &self.tags].concat().into()
    }

    /// With other timeouts.
    #[must_use]
    pub fn with_timeouts(self, read_timeout: Duration, write_timeout: Duration) -> Self {
        Self { read_timeout, write_timeout, ..self }
    }

    /// What is accepted.
    pub fn limits(&self) -> Limits {
        self.limits
    }

    /// Reads an entry: from its owner, or from what [`CacheClient::with_near_cache`] keeps.
    ///
    /// # Errors
    /// As routed calls have them; [`CallError::Service`] where the key is refused.
    pub async fn get(&self, key: Bytes) -> Result<GetReply, CallError> {
        // Before anything is awaited: it takes no longer than a look into a map.
        if let Some((reply, _)) = self.read_near(&key) {
            return Ok(reply);
        }
        let reading = match self.begin_reading(&key).await {
            Near::Answer(reply, _) => return Ok(reply),
            Near::Ask(reading) => reading,
        };
        let answer = self.ask(key, &Command::Get, self.read_timeout).await;
        let answer = answer.and_then(got).map(|reply| (reply, None));
        if let Some(reading) = reading {
            reading.end(&answer);
        }
        answer.map(|(reply, _)| reply)
    }

    /// Reads an entry as [`CacheClient::with_reads_from`] says; by default, and in any case at *quorum* and *strong*, from its owner. What a
    /// copy has may lack the owner's last writes: with it comes how much older than the owner's answer it may be.
    ///
    /// # Errors
    /// As [`CacheClient::get`].
    pub async fn read(&self, key: Bytes) -> Result<(GetReply, Option<Duration>), CallError> {
        if let Some((reply, age)) = self.read_near(&key) {
            return Ok((reply, Some(age)));
        }
        let reading = match self.begin_reading(&key).await {
            Near::Answer(reply, age) => return Ok((reply, Some(age))),
            Near::Ask(reading) => reading,
        };
        let answer = self.ask_anywhere(key, &Command::Get).await;
        let answer = answer.and_then(|(reply, age)| Ok((got(reply)?, age)));
        if let Some(reading) = reading {
            reading.end(&answer);
        }
        answer
    }

    /// A command that only reads, wherever it may be answered.
    pub(crate) async fn run_anywhere(
        &self,
        key: Bytes,
        command: &Command<'_>,
    ) -> Result<(Reply, Option<Duration>), CallError> {
        let _past = self.begin_writing(&key);
        self.ask_anywhere(key, command).await
    }

    async fn ask_anywhere(&self, key: Bytes, command: &Command<'_>) -> Result<(Reply, Option<Duration>), CallError> {
        let read_from = self.read_from.unwrap_or(ReadFrom::Owner);
        if read_from == ReadFrom::Owner || self.consistency.is_some_and(|level| level > Consistency::Eventual) {
            return self.ask(key, command, self.read_timeout).await.map(|reply| (reply, None));
        }
        check_key(&key)?;
        let (payload, _) = self.prepared(&key, command)?;
        self.caller.read_from(key, command.name(), payload, (read_from, self.read_timeout)).await
    }

    /// What is known of an entry without its value; counts neither as a read nor as a use of it.
    ///
    /// # Errors
    /// As routed calls have them; [`CallError::Service`] where the key is refused.
    pub async fn inspect(&self, key: Bytes) -> Result<InspectReply, CallError> {
        inspected(self.call(key, &Command::Inspect, self.read_timeout).await?)
    }

    /// Stores a value, JSON text, for ever or for a time.
    ///
    /// # Errors
    /// As routed calls have them; [`CallError::Service`] where key, value or time to live are refused.
    pub async fn set(&self, key: Bytes, value: Bytes, ttl: Option<Duration>) -> Result<SetReply, CallError> {
        self.put(key, NewEntry { value, content_type: ContentType::JSON, ttl }, Condition::NONE).await
    }

    /// Stores a value of any content type, if the condition holds.
    ///
    /// # Errors
    /// As routed calls have them; [`CallError::Service`] where key, value, time to live or condition are refused, and
    /// with the code [`PRECONDITION_FAILED`](super::PRECONDITION_FAILED) where the condition does not hold.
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
    /// As routed calls have them; [`CallError::Service`] where the key is refused.
    pub async fn delete(&self, key: Bytes) -> Result<DeleteReply, CallError> {
        self.delete_if(key, Condition::NONE).await
    }

    /// Deletes an entry if the condition holds for it. Where there is none, nothing is to be done and the condition is
    /// not asked.
    ///
    /// # Errors
    /// As [`CacheClient::put`].
    pub async fn delete_if(&self, key: Bytes, condition: Condition) -> Result<DeleteReply, CallError> {
        let reply = self.call(key, &Command::Delete { condition }, self.write_timeout).await?;
        let Answer::Deleted { existed, version } = answer_of(&reply)? else { return Err(unexpected(&reply)) };
        Ok(DeleteReply { node: reply.node, existed, version })
    }

    /// Gives an entry another time to live, from now on, if the condition holds for it. It gets a new version; value and
    /// age stay.
    ///
    /// # Errors
    /// As [`CacheClient::put`].
    pub async fn touch(&self, key: Bytes, ttl: Duration, condition: Condition) -> Result<ChangeReply, CallError> {
        let ttl_ms = milliseconds(ttl)?;
        self.change(key, &Command::Touch { ttl_ms, condition }).await
    }

    /// Takes an entry's time to live away, if the condition holds for it. It gets a new version where it had one.
    ///
    /// # Errors
    /// As [`CacheClient::put`].
    pub async fn persist(&self, key: Bytes, condition: Condition) -> Result<ChangeReply, CallError> {
        self.change(key, &Command::Persist { condition }).await
    }

    /// Adds to the integer that the entry is, or to 0 where there is none: exactly once, whoever else does so at the same
    /// time. With a time to live it lives that long from now on, else as long as it would have.
    ///
    /// # Errors
    /// As routed calls have them; [`CallError::Service`] where key or time to live are refused, the entry is no integer, or
    /// the sum is beyond an `i64`.
    pub async fn increment(&self, key: Bytes, by: i64, ttl: Option<Duration>) -> Result<IncrementReply, CallError> {
        let ttl_ms = ttl.map(milliseconds).transpose()?;
        let reply = self.call(key, &Command::Increment { by, ttl_ms }, self.write_timeout).await?;
        let Answer::Incremented { value, version } = answer_of(&reply)? else { return Err(unexpected(&reply)) };
        Ok(IncrementReply { node: reply.node, value, version })
    }

    /// The same for numbers with a fraction, added exactly. With `new_ttl` an entry that there was not before lives that long: so many calls a
    /// minute are counted by a key that ends a minute after the first.
    ///
    /// # Errors
    /// As [`CacheClient::increment`]; where the entry is no number.
    pub async fn add(&self, key: Bytes, by: Decimal, new_ttl: Option<Duration>) -> Result<AddReply, CallError> {
        let new_ttl_ms = new_ttl.map(milliseconds).transpose()?;
        let reply = self.run(key, &Command::Add { by, ttl_ms: None, new_ttl_ms }).await?;
        let (value, version) = match answer_of(&reply)? {
            Answer::Sum { value, version } => (value, version),
            Answer::Incremented { value, version } => (Decimal::from(value), version),
            _ => return Err(unexpected(&reply)),
        };
        Ok(AddReply { node: reply.node, value, version })
    }

    /// Whether there is an entry; counts neither as a read nor as a use of it.
    ///
    /// # Errors
    /// As [`CacheClient::get`].
    pub async fn exists(&self, key: Bytes) -> Result<bool, CallError> {
        let reply = self.run(key, &Command::Exists).await?;
        let Answer::Exists(exists) = answer_of(&reply)? else { return Err(unexpected(&reply)) };
        Ok(exists)
    }

    /// Reads an entry, which lives so long from now on. Copies learn of it: it holds after a crash as well.
    ///
    /// # Errors
    /// As [`CacheClient::touch`].
    pub async fn get_and_touch(&self, key: Bytes, ttl: Duration) -> Result<GetReply, CallError> {
        let reply = self.run(key, &Command::GetAndTouch { ttl_ms: milliseconds(ttl)? }).await?;
        let Answer::Got(found) = answer_of(&reply)? else { return Err(unexpected(&reply)) };
        let found = found.as_ref().map(|found| entry(&reply, found)).transpose()?;
        Ok(GetReply { node: reply.node, found })
    }

    /// Stores a value, if the condition holds, and answers the entry before it. What it answered is
    /// not kept: where its answer is lost on the way, so is the old entry, and the error has the code `answer_gone`.
    ///
    /// # Errors
    /// As [`CacheClient::put`].
    pub async fn get_and_set(&self, key: Bytes, new: NewEntry, condition: Condition) -> Result<GetReply, CallError> {
        self.check_entry(&new)?;
        let (value, content_type, ttl_ms) = (&new.value[..], &self.stored_type(&new.content_type)[..], new.ttl_ms()?);
        self.replace(key, &Command::GetAndSet { value, content_type, ttl_ms, condition }).await
    }

    /// Takes an entry out and answers it: of many who ask at once, one gets it. A lost answer is as with [`CacheClient::get_and_set`].
    ///
    /// # Errors
    /// As [`CacheClient::put`].
    pub async fn take(&self, key: Bytes, condition: Condition) -> Result<GetReply, CallError> {
        self.replace(key, &Command::Take { condition }).await
    }

    async fn replace(&self, key: Bytes, command: &Command<'_>) -> Result<GetReply, CallError> {
        let reply = self.run(key, command).await?;
        let Answer::Replaced { old, .. } = answer_of(&reply)? else { return Err(unexpected(&reply)) };
        let found = old.as_ref().map(|found| entry(&reply, found)).transpose()?;
        Ok(GetReply { node: reply.node, found })
    }

    /// Puts text behind a text, elements behind those of a JSON array, or bytes behind bytes of the same type; where there is no entry, it is
    /// stored. Without a time to live the entry keeps its own.
    ///
    /// # Errors
    /// As [`CacheClient::put`]; where the two are not alike.
    pub async fn append(&self, key: Bytes, new: NewEntry, condition: Condition) -> Result<SetReply, CallError> {
        self.check_entry(&new)?;
        let (value, content_type, ttl_ms) = (&new.value[..], &self.stored_type(&new.content_type)[..], new.ttl_ms()?);
        self.store(key, &Command::Append { value, content_type, ttl_ms, condition }).await
    }

    /// Applies a JSON merge patch (RFC 7396) to an entry, or to an empty object where there is none.
    ///
    /// # Errors
    /// As [`CacheClient::put`]; where the entry is no JSON.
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
        let Answer::Stored { version, created } = answer_of(&reply)? else { return Err(unexpected(&reply)) };
        Ok(SetReply { node: reply.node, version, created })
    }

    /// Reads an entry; where there is none, stores this one. Of many who ask at once, one stores, and all get the same.
    ///
    /// # Errors
    /// As routed calls have them; [`CallError::Service`] where key, value or time to live are refused.
    pub async fn get_or_set(&self, key: Bytes, new: NewEntry) -> Result<GetOrSetReply, CallError> {
        self.check_entry(&new)?;
        let NewEntry { value, content_type, ttl } = new;
        let ttl_ms = ttl.map(milliseconds).transpose()?;
        let operation = Command::GetOrSet { value: &value, content_type: &self.stored_type(&content_type), ttl_ms };
        let reply = self.call(key, &operation, self.write_timeout).await?;
        let (entry, stored) = match answer_of(&reply)? {
            Answer::Got(Some(found)) => (entry(&reply, &found)?, false),
            Answer::Stored { version, .. } => {
                (CacheEntry { value, content_type, version, age: Duration::ZERO, remaining_ttl: ttl }, true)
            }
            _ => return Err(unexpected(&reply)),
        };
        Ok(GetOrSetReply { node: reply.node, entry, stored })
    }

    fn check_entry(&self, NewEntry { value, .. }: &NewEntry) -> Result<(), ServiceError> {
        // Whether it is the JSON that it says its owner looks at.
        self.limits.check_value(value)
    }

    async fn change(&self, key: Bytes, operation: &Command<'_>) -> Result<ChangeReply, CallError> {
        let reply = self.call(key, operation, self.write_timeout).await?;
        let Answer::Changed(version) = answer_of(&reply)? else { return Err(unexpected(&reply)) };
        Ok(ChangeReply { node: reply.node, version })
    }

    /// Past the near cache.
    pub(super) async fn call(&self, key: Bytes, command: &Command<'_>, timeout: Duration) -> Result<Reply, CallError> {
        let _past = self.begin_writing(&key);
        self.ask(key, command, timeout).await
    }

    async fn ask(&self, key: Bytes, command: &Command<'_>, timeout: Duration) -> Result<Reply, CallError> {
        check_key(&key)?;
        command.condition().check_size()?;
        let reply = self.send(key.clone(), command, timeout).await;
        match (reply, command.for_older()) {
            (Err(CallError::Service(error)), Some(older)) if is_unknown(&error) => {
                Box::pin(self.send(key, &older, timeout)).await
            }
            (Err(CallError::Service(error)), None) if is_unknown(&error) => Err(bad_request(format!(
                "{}: the key's owner runs an older release that does not support this command; upgrade all nodes",
                command.name()
            ))
            .into()),
            (reply, _) => reply,
        }
    }

    async fn send(&self, key: Bytes, command: &Command<'_>, timeout: Duration) -> Result<Reply, CallError> {
        let (payload, resend) = self.prepared(&key, command)?;
        self.caller.call_with(key, command.name(), payload, How { timeout, resend }).await
    }

    /// A command as its owner takes it, and whether it may be sent again.
    pub(super) fn prepared(&self, key: &[u8], command: &Command<'_>) -> Result<(Bytes, Resend), ServiceError> {
        let payload = encode_command(command, self.consistency, command.value().map_or(0, |(value, _)| value.len()))?;
        let resend = match &self.named {
            _ if command.is_repeatable() => Resend::Read,
            None => Resend::Once(None),
            Some(name) => {
                let id = RequestId::named(name, command.name(), key);
                Resend::Once(Some(id.map_err(|error| bad_request(error.to_string()))?))
            }
        };
        Ok((payload, resend))
    }

    /// What its requests are called.
    pub(super) fn name(&self) -> Option<&[u8]> {
        self.named.as_deref()
    }

    pub(super) fn caller_partitions(&self) -> Option<PartitionCount> {
        self.caller.partitions()
    }

    pub(super) async fn call_many(&self, calls: Vec<OneCall>) -> Vec<Result<Reply, CallError>> {
        self.caller.call_many(calls, self.write_timeout).await
    }

    /// Any command, for fronts that go by the table. Its answer is for [`answer_of`].
    pub(crate) async fn run(&self, key: Bytes, command: &Command<'_>) -> Result<Reply, CallError> {
        let timeout = if command.reads() { self.read_timeout } else { self.write_timeout };
        match self.call(key.clone(), command, timeout).await {
            Err(CallError::Service(error)) if error.code == LOADING => {
                Box::pin(self.ask_again((key, command), timeout, error)).await
            }
            reply => reply,
        }
    }
}

pub(crate) fn got(reply: Reply) -> Result<GetReply, CallError> {
    let Answer::Got(found) = answer_of(&reply)? else { return Err(unexpected(&reply)) };
    let found = found.as_ref().map(|found| entry(&reply, found)).transpose()?;
    Ok(GetReply { node: reply.node, found })
}

pub(crate) fn inspected(reply: Reply) -> Result<InspectReply, CallError> {
    let Answer::Inspected(found) = answer_of(&reply)? else { return Err(unexpected(&reply)) };
    let found = found.as_ref().map(EntryInfo::of).transpose();
    let found = found.map_err(|error| unreadable(&reply, &error.message))?;
    Ok(InspectReply { partition: reply.partition, node: reply.node, found })
}

/// What a node of an older release says of a command that it does not know: it was surely not executed.
pub(super) fn is_unknown(error: &ServiceError) -> bool {
    error.code == BAD_REQUEST && error.message.contains(UNKNOWN_COMMAND)
}

/// An entry as it was answered; it points into the answer.
pub(super) fn entry(reply: &Reply, found: &Found<'_>) -> Result<CacheEntry, CallError> {
    let content_type = ContentType::from_stored(reply.payload.slice_ref(found.content_type));
    Ok(CacheEntry {
        value: reply.payload.slice_ref(found.value),
        content_type: content_type.map_err(|error| unreadable(reply, &error.message))?,
        version: found.version,
        age: Duration::from_millis(found.age_ms),
        remaining_ttl: found.remaining_ttl_ms.map(Duration::from_millis),
    })
}

/// A time to live in the messages' unit, rounded up.
pub(super) fn milliseconds(ttl: Duration) -> Result<u64, ServiceError> {
    check_ttl(ttl)?;
    Ok(ttl.as_nanos().div_ceil(1_000_000) as u64)
}

/// An answer that cannot be read says nothing about whether a write was executed.
pub(crate) fn answer_of(reply: &Reply) -> Result<Answer<'_>, CallError> {
    decode(&reply.payload).map_err(|ServiceError { message, .. }| unreadable(reply, &message))
}

pub(super) fn unexpected(reply: &Reply) -> CallError {
    unreadable(reply, "the response is for a different operation")
}

fn unreadable(reply: &Reply, why: &str) -> CallError {
    let reason = format!("cannot decode the response from {}: {why}", reply.node);
    CallError::Unknown { partition: reply.partition, reason }
}
