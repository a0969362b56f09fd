//! The operations of [`CacheClient`] on keys, singly and in bulk. Each builds a `Command` and decodes its response.

use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::cache_client::{CacheClient, missing_result};
use super::decode::{cache_entry, decode_get_reply, decode_inspect_reply, decode_response, unexpected};
use super::load::{
    LoadDecision, LoadError, LoadPermitGuard, get_or_acquire_permit, known_missing, load_with_permit, store_loaded,
};
use super::lock::{self, LockError, LockGuard, LockOptions};
use super::near::NearLookup;
use super::replicated_map::ReplicatedMap;
use crate::cache::model::condition::{Condition, PRECONDITION_FAILED};
use crate::cache::model::content_type::ContentType;
use crate::cache::model::limits::{DEFAULT_PERMIT_TTL, checked_ttl_ms};
use crate::cache::model::replies::{
    AddReply, CacheEntry, ChangeReply, DeleteReply, GetOrSetReply, GetReply, IncrementReply, InspectReply, NewEntry,
    SetReply,
};
use crate::cache::protocol::command::{CacheResponse, Command};
use crate::rpc::{CallError, Reply};
use crate::service::ServiceError;
use crate::types::{Decimal, ReadFrom};

impl CacheClient {
    /// Reads an entry from its owner, or from the near cache (see [`CacheClient::with_near_cache`]).
    ///
    /// # Errors
    /// Any routing error, or [`CallError::Service`] if the key is invalid.
    pub async fn get(&self, key: Bytes) -> Result<GetReply, CallError> {
        if self.near.is_none() {
            return decode_get_reply(self.request(&key, &Command::Get, ReadFrom::Owner, self.read_timeout).await?.0);
        }

        // Fast path: a near cache hit costs one map lookup and awaits nothing.
        if let Some((reply, _)) = self.read_near(&key) {
            return Ok(reply);
        }

        // Boxed, so that it does not enlarge the future of every other read.
        Box::pin(self.get_after_near_miss(key)).await
    }

    async fn get_after_near_miss(&self, key: Bytes) -> Result<GetReply, CallError> {
        let read_guard = match self.begin_read(&key).await {
            NearLookup::Hit(reply, _) => return Ok(reply),
            NearLookup::Miss(read_guard) => read_guard,
        };

        let response = self.request_owner(&key, &Command::Get, self.read_timeout).await;
        let response = response.and_then(decode_get_reply).map(|reply| (reply, None));

        if let Some(read_guard) = read_guard {
            read_guard.finish(&response);
        }

        response.map(|(reply, _)| reply)
    }

    /// Reads an entry using the read preference set by [`CacheClient::with_reads_from`]. By default, and always at
    /// `quorum` and `strong`, the owner serves the read.
    ///
    /// A replica may lack the latest writes, so its reply comes with an upper bound on its staleness.
    ///
    /// # Errors
    /// As [`CacheClient::get`].
    pub async fn read(&self, key: Bytes) -> Result<(GetReply, Option<Duration>), CallError> {
        if let Some((reply, staleness)) = self.read_near(&key) {
            return Ok((reply, Some(staleness)));
        }

        let read_guard = match self.begin_read(&key).await {
            NearLookup::Hit(reply, staleness) => return Ok((reply, Some(staleness))),
            NearLookup::Miss(read_guard) => read_guard,
        };

        let response = self.request_anywhere(&key, &Command::Get).await;
        let response = response.and_then(|(reply, staleness)| Ok((decode_get_reply(reply)?, staleness)));

        if let Some(read_guard) = read_guard {
            read_guard.finish(&response);
        }

        response
    }

    /// Returns an entry's metadata. Does not count as a read or as a use of the entry.
    ///
    /// # Errors
    /// Any routing error, or [`CallError::Service`] if the key is invalid.
    pub async fn inspect(&self, key: Bytes) -> Result<InspectReply, CallError> {
        decode_inspect_reply(self.call(key, &Command::Inspect, self.read_timeout).await?)
    }

    /// Whether the entry exists. Renews a sliding TTL, but does not count as a read or delay an eviction.
    ///
    /// # Errors
    /// As [`CacheClient::get`].
    pub async fn exists(&self, key: Bytes) -> Result<bool, CallError> {
        let reply = self.run(key, &Command::Exists).await?;
        let CacheResponse::Exists(exists) = decode_response(&reply)? else { return Err(unexpected(&reply)) };
        Ok(exists)
    }

    /// Stores a JSON value with an optional TTL.
    ///
    /// # Errors
    /// Any routing error, or [`CallError::Service`] if the key, value or TTL is invalid.
    pub async fn set(&self, key: Bytes, value: Bytes, ttl: Option<Duration>) -> Result<SetReply, CallError> {
        // Calling `put` would double the size of this future.
        self.limits.check_value(&value)?;
        let ttl_ms = ttl.map(checked_ttl_ms).transpose()?;
        let condition = Condition::NONE;
        let content_type = &self.content_type_with_tags(&ContentType::JSON);

        decode_set_reply(self.run(key, &Command::Set { value: &value, content_type, ttl_ms, condition }).await?)
    }

    /// Stores a value of any content type, if the condition holds.
    ///
    /// # Errors
    /// Any routing error, or [`CallError::Service`] if the key, value, TTL or condition is invalid. The code is
    /// `precondition_failed` if the condition does not hold.
    pub async fn put(&self, key: Bytes, entry: NewEntry, condition: Condition) -> Result<SetReply, CallError> {
        self.check_entry(&entry)?;
        let NewEntry { value, content_type, ttl } = entry;
        let ttl_ms = ttl.map(checked_ttl_ms).transpose()?;
        let content_type = &self.content_type_with_tags(&content_type);

        decode_set_reply(self.run(key, &Command::Set { value: &value, content_type, ttl_ms, condition }).await?)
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

    /// Removes an entry from the cache but not from the backing store. The next read reloads it.
    ///
    /// # Errors
    /// As [`CacheClient::delete`].
    pub async fn evict(&self, key: Bytes) -> Result<DeleteReply, CallError> {
        self.evict_if(key, Condition::NONE).await
    }

    pub(in crate::cache) async fn evict_if(&self, key: Bytes, condition: Condition) -> Result<DeleteReply, CallError> {
        let reply = self.run(key, &Command::Evict { condition }).await?;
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
        let ttl_ms = checked_ttl_ms(ttl)?;
        self.run_ttl_change(key, &Command::Touch { ttl_ms, condition }).await
    }

    /// Removes an entry's TTL if the condition holds. The entry gets a new version only if it had a TTL.
    ///
    /// # Errors
    /// As [`CacheClient::put`].
    pub async fn persist(&self, key: Bytes, condition: Condition) -> Result<ChangeReply, CallError> {
        self.run_ttl_change(key, &Command::Persist { condition }).await
    }

    /// Atomically adds to an integer entry, exactly once. A missing entry counts as 0. `ttl` restarts the entry's TTL;
    /// with `None` its expiry is unchanged.
    ///
    /// # Errors
    /// Any routing error, or [`CallError::Service`] if the key or TTL is invalid, the entry is not an integer, or the
    /// sum overflows an `i64`.
    pub async fn increment(&self, key: Bytes, by: i64, ttl: Option<Duration>) -> Result<IncrementReply, CallError> {
        let ttl_ms = ttl.map(checked_ttl_ms).transpose()?;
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
        let new_ttl_ms = new_ttl.map(checked_ttl_ms).transpose()?;
        let reply = self.run(key, &Command::Add { by, ttl_ms: None, new_ttl_ms }).await?;
        let (value, version) = match decode_response(&reply)? {
            CacheResponse::Sum { value, version } => (value, version),
            CacheResponse::Incremented { value, version } => (Decimal::from(value), version),
            _ => return Err(unexpected(&reply)),
        };

        Ok(AddReply { node: reply.node, value, version })
    }

    /// Reads an entry and restarts its TTL. The new TTL is replicated, so it survives a failover.
    ///
    /// # Errors
    /// As [`CacheClient::touch`].
    pub async fn get_and_touch(&self, key: Bytes, ttl: Duration) -> Result<GetReply, CallError> {
        let reply = self.run(key, &Command::GetAndTouch { ttl_ms: checked_ttl_ms(ttl)? }).await?;
        let CacheResponse::Got(found) = decode_response(&reply)? else { return Err(unexpected(&reply)) };

        let found = found.as_ref().map(|found| cache_entry(&reply, found)).transpose()?;
        Ok(GetReply { node: reply.node, found })
    }

    /// Stores a value if the condition holds, and returns the previous entry.
    ///
    /// The previous entry is not retained for retries: if the response is lost, the call fails with the code
    /// `answer_gone`.
    ///
    /// # Errors
    /// As [`CacheClient::put`].
    pub async fn get_and_set(
        &self,
        key: Bytes,
        new_entry: NewEntry,
        condition: Condition,
    ) -> Result<GetReply, CallError> {
        self.check_entry(&new_entry)?;
        let value = &new_entry.value[..];
        let content_type = &self.content_type_with_tags(&new_entry.content_type)[..];
        let ttl_ms = new_entry.ttl_ms()?;

        self.run_replace(key, &Command::GetAndSet { value, content_type, ttl_ms, condition }).await
    }

    /// Atomically removes and returns an entry, so only one of several concurrent callers gets it. A lost response
    /// behaves as in [`CacheClient::get_and_set`].
    ///
    /// # Errors
    /// As [`CacheClient::put`].
    pub async fn take(&self, key: Bytes, condition: Condition) -> Result<GetReply, CallError> {
        self.run_replace(key, &Command::Take { condition }).await
    }

    /// Appends text to text, elements to a JSON array, or bytes to bytes of the same content type. Creates the entry if
    /// it is missing. Without a TTL, the entry keeps its current one.
    ///
    /// # Errors
    /// As [`CacheClient::put`], or if the two values are of different kinds.
    pub async fn append(&self, key: Bytes, new_entry: NewEntry, condition: Condition) -> Result<SetReply, CallError> {
        self.check_entry(&new_entry)?;
        let value = &new_entry.value[..];
        let content_type = &self.content_type_with_tags(&new_entry.content_type)[..];
        let ttl_ms = new_entry.ttl_ms()?;

        decode_set_reply(self.run(key, &Command::Append { value, content_type, ttl_ms, condition }).await?)
    }

    /// Applies a JSON merge patch (RFC 7396) to an entry, or to an empty object if there is none.
    ///
    /// # Errors
    /// As [`CacheClient::put`], or if the entry is not JSON.
    pub async fn merge(&self, key: Bytes, patch: Bytes, condition: Condition) -> Result<SetReply, CallError> {
        self.limits.check_value(&patch)?;
        let content_type = &self.content_type_with_tags(&ContentType::JSON)[..];
        decode_set_reply(self.run(key, &Command::Merge { value: &patch, content_type, ttl_ms: None, condition }).await?)
    }

    /// Reads an entry, or stores `new_entry` if there is none. Of several concurrent callers, one stores and all get
    /// the same entry.
    ///
    /// # Errors
    /// Any routing error, or [`CallError::Service`] if the key, value or TTL is invalid.
    pub async fn get_or_set(&self, key: Bytes, new_entry: NewEntry) -> Result<GetOrSetReply, CallError> {
        self.check_entry(&new_entry)?;
        let NewEntry { value, content_type, ttl } = new_entry;
        let ttl_ms = ttl.map(checked_ttl_ms).transpose()?;
        let command =
            Command::GetOrSet { value: &value, content_type: &self.content_type_with_tags(&content_type), ttl_ms };
        let reply = self.call(key, &command, self.write_timeout).await?;

        let (entry, stored) = match decode_response(&reply)? {
            CacheResponse::Got(Some(found)) => (cache_entry(&reply, &found)?, false),
            CacheResponse::Stored { version, .. } => {
                (CacheEntry { value, content_type, version, age: Duration::ZERO, remaining_ttl: ttl }, true)
            }
            _ => return Err(unexpected(&reply)),
        };

        Ok(GetOrSetReply { node: reply.node, entry, stored })
    }

    /// Reads an entry, or loads and stores it if it is missing.
    ///
    /// Of all concurrent callers on any node, one loads and the others wait for its result, for up to 15 s. If the
    /// loader fails, panics or is dropped, the next caller loads at once; if it hangs, after 10 s.
    ///
    /// The loaded value is not stored if the key was written, deleted or invalidated meanwhile. The call then returns
    /// the current entry or, if there is none, the loaded value with a version that no entry has.
    ///
    /// ```no_run
    /// # async fn example(cache: nats_ring::cache::CacheClient) -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn report() -> Result<String, std::io::Error> { Ok("{}".to_owned()) }
    /// use nats_ring::cache::{ContentType, NewEntry};
    /// let entry = cache
    ///     .get_or_load("report:7".into(), || async {
    ///         let value = report().await?.into();
    ///         Ok::<_, std::io::Error>(NewEntry { value, content_type: ContentType::JSON, ttl: None })
    ///     })
    ///     .await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`LoadError::Load`] with the loader's error, or [`LoadError::Call`] as for [`CacheClient::put`].
    pub async fn get_or_load<E, F>(&self, key: Bytes, load: impl FnOnce() -> F) -> Result<CacheEntry, LoadError<E>>
    where
        F: Future<Output = Result<NewEntry, E>>,
    {
        match get_or_acquire_permit(self, &key, DEFAULT_PERMIT_TTL, None).await? {
            LoadDecision::Found(entry) => Ok(entry),
            LoadDecision::Missing => Err(known_missing().into()),
            LoadDecision::Load { permit, .. } => load_with_permit(self, permit, key, load).await,
        }
    }

    /// Like `get_or_load`, for a loader that may find nothing. The absence is remembered for `missing_for`, or until
    /// the key is written or deleted.
    ///
    /// # Errors
    /// As [`CacheClient::get_or_load`].
    pub async fn get_or_load_optional<E, F>(
        &self,
        key: Bytes,
        missing_for: Duration,
        load: impl FnOnce() -> F,
    ) -> Result<Option<CacheEntry>, LoadError<E>>
    where
        F: Future<Output = Result<Option<NewEntry>, E>>,
    {
        let guard = match get_or_acquire_permit(self, &key, DEFAULT_PERMIT_TTL, None).await? {
            LoadDecision::Found(entry) => return Ok(Some(entry)),
            LoadDecision::Missing => return Ok(None),
            LoadDecision::Load { permit, .. } => LoadPermitGuard::new(self, permit, &key),
        };

        if let Some(new_entry) = load().await.map_err(LoadError::Load)? {
            return Ok(Some(store_loaded(self, guard, new_entry).await?));
        }

        match guard.report_missing(missing_for).await {
            Ok(()) => guard.mark_used(),
            Err(error) if error.code() == PRECONDITION_FAILED => return Ok(self.get(key.clone()).await?.found),
            Err(error) => return Err(error.into()),
        }

        Ok(None)
    }

    /// Like [`CacheClient::get_or_load`], with refresh-ahead. An entry that expires within `refresh_within` (plus
    /// jitter) is returned as it is, while one caller reloads it in the background. Readers of a frequently read key
    /// therefore never wait.
    ///
    /// # Errors
    /// As [`CacheClient::get_or_load`]. Background failures are logged.
    pub async fn get_or_refresh<E, F>(
        &self,
        key: Bytes,
        refresh_within: Duration,
        load: impl FnOnce() -> F + Send + 'static,
    ) -> Result<CacheEntry, LoadError<E>>
    where
        E: std::fmt::Display + Send + 'static,
        F: Future<Output = Result<NewEntry, E>> + Send + 'static,
    {
        match get_or_acquire_permit(self, &key, DEFAULT_PERMIT_TTL, Some(refresh_within)).await? {
            LoadDecision::Found(entry) => Ok(entry),
            LoadDecision::Missing => Err(known_missing().into()),
            LoadDecision::Load { permit, expiring: None } => load_with_permit(self, permit, key, load).await,
            LoadDecision::Load { permit, expiring: Some(entry) } => {
                let client = self.clone();
                tokio::spawn(async move {
                    if let Err(error) = load_with_permit(&client, permit, key, load).await {
                        tracing::warn!(%error, "cannot refresh an entry that is about to expire");
                    }
                });

                Ok(entry)
            }
        }
    }

    /// Waits until `key` has no entry, and acquires it as a lock. The guard renews the lock in the background.
    ///
    /// All requests use `quorum`, or `strong` if this client does. Waiters acquire the lock in no particular order, and
    /// a holder that locks the key again waits like any other.
    ///
    /// ```no_run
    /// # async fn write_report(_: nats_ring::cache::Version) {}
    /// # async fn example(cache: nats_ring::cache::CacheClient) -> Result<(), nats_ring::cache::LockError> {
    /// use nats_ring::cache::LockOptions;
    ///
    /// let lock = cache.lock("lock:report".into(), LockOptions::default()).await?;
    /// tokio::select! {
    ///     error = lock.lost() => return Err(error),
    ///     () = write_report(lock.token()) => {}
    /// }
    /// lock.release().await
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`LockError::Held`] if the wait ends first. [`LockError::NotALock`], or [`LockError::Call`] if the key or the TTL
    /// is invalid. Other failures are retried until [the wait](LockOptions::wait) ends, and the last one is returned.
    ///
    /// After a failure, or if the future is dropped, an entry without a holder may remain until its TTL has passed.
    pub async fn lock(&self, key: Bytes, options: LockOptions) -> Result<LockGuard, LockError> {
        lock::acquire_lock(self, key, options, |_| {}).await
    }

    /// Reads several entries. Results are in the order of the keys.
    pub async fn get_many(&self, keys: Vec<Bytes>) -> Vec<Result<GetReply, CallError>> {
        let near_hits: Vec<_> = keys.iter().map(|key| self.read_near(key)).collect();
        let remote_keys = || keys.iter().zip(&near_hits).filter(|(_, hit)| hit.is_none()).map(|(key, _)| key);
        let read_guards: Vec<_> = remote_keys().map(|key| self.begin_batch_read(key)).collect();
        let calls = remote_keys().map(|key| self.batch_call(key.clone(), &Command::Get)).collect();

        let mut replies = self.send_all(calls).await.into_iter().zip(read_guards).map(|(reply, read_guard)| {
            let response = reply.and_then(decode_get_reply).map(|reply| (reply, None));

            if let Some(read_guard) = read_guard {
                read_guard.finish(&response);
            }

            response.map(|(reply, _)| reply)
        });

        let responses = near_hits.into_iter().map(|hit| match hit {
            Some((reply, _)) => Ok(reply),
            None => replies.next().unwrap_or_else(|| Err(missing_result())),
        });

        responses.collect()
    }

    /// Stores several values unconditionally. Results are in the order of the entries. Not atomic: some may succeed
    /// while others fail. Entries with the same key are stored in the order given.
    pub async fn set_many(&self, entries: Vec<(Bytes, NewEntry)>) -> Vec<Result<SetReply, CallError>> {
        let call = |(key, new_entry): (Bytes, NewEntry)| {
            let ttl_ms = new_entry.ttl_ms()?;
            let condition = Condition::NONE;
            self.limits().check_value(&new_entry.value)?;

            let value = &new_entry.value[..];
            let content_type = &self.content_type_with_tags(&new_entry.content_type)[..];
            self.batch_call(key, &Command::Set { value, content_type, ttl_ms, condition })
        };

        let calls = entries.into_iter().map(call).collect();
        self.call_all(calls).await.into_iter().map(|reply| reply.and_then(decode_set_reply)).collect()
    }

    /// Deletes several entries. Results are in the order of the keys.
    pub async fn delete_many(&self, keys: Vec<Bytes>) -> Vec<Result<DeleteReply, CallError>> {
        let command = Command::Delete { condition: Condition::NONE };
        let calls = keys.into_iter().map(|key| self.batch_call(key, &command)).collect();
        let decode = |reply: Reply| {
            let CacheResponse::Deleted { existed, version } = decode_response(&reply)? else {
                return Err(unexpected(&reply));
            };

            Ok(DeleteReply { node: reply.node, existed, version })
        };

        self.call_all(calls).await.into_iter().map(|reply| reply.and_then(decode)).collect()
    }

    /// The whole cache as a map from `&str` to values of this type: `cache.typed::<User>().get("user:1")`.
    pub fn typed<V: Serialize + DeserializeOwned>(&self) -> ReplicatedMap<V> {
        ReplicatedMap::with_prefix(self.clone(), String::new())
    }

    /// Removes every entry of the cache, including those of all named maps.
    ///
    /// # Errors
    /// As [`CacheClient::invalidate`].
    pub async fn clear_whole_cache(&self) -> Result<(), CallError> {
        self.invalidate(&crate::cache::Selection::All).await
    }

    fn check_entry(&self, NewEntry { value, .. }: &NewEntry) -> Result<(), ServiceError> {
        // The owner checks that a JSON value is well-formed.
        self.limits.check_value(value)
    }

    /// Runs a command that returns the entry that it replaces or removes.
    async fn run_replace(&self, key: Bytes, command: &Command<'_>) -> Result<GetReply, CallError> {
        let reply = self.run(key, command).await?;
        let CacheResponse::Replaced { old, .. } = decode_response(&reply)? else { return Err(unexpected(&reply)) };

        let found = old.as_ref().map(|found| cache_entry(&reply, found)).transpose()?;
        Ok(GetReply { node: reply.node, found })
    }

    /// Runs a command that changes an entry's TTL.
    async fn run_ttl_change(&self, key: Bytes, command: &Command<'_>) -> Result<ChangeReply, CallError> {
        let reply = self.call(key, command, self.write_timeout).await?;
        let CacheResponse::Changed(version) = decode_response(&reply)? else { return Err(unexpected(&reply)) };
        Ok(ChangeReply { node: reply.node, version })
    }
}

fn decode_set_reply(reply: Reply) -> Result<SetReply, CallError> {
    let CacheResponse::Stored { version, created } = decode_response(&reply)? else { return Err(unexpected(&reply)) };
    Ok(SetReply { node: reply.node, version, created })
}
