//! A typed map that is shared by all processes of a ring and replicated like any other cache data.

use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::cache_client::CacheClient;
use super::selection::Selection;
use crate::cache::model::condition::{Condition, PRECONDITION_FAILED};
use crate::cache::model::content_type::ContentType;
use crate::cache::model::limits::bad_request;
use crate::cache::model::replies::{CacheEntry, NewEntry, SetReply};
use crate::rpc::CallError;
use crate::service::{ServiceError, json};
use crate::types::{ErrorCode, Version};

/// Maximum attempts of [`ReplicatedMap::update`] under contention.
const MAX_UPDATE_ATTEMPTS: u32 = 100;

/// A map from strings to values of type `V`.
///
/// Its entries are ordinary cache entries in JSON, whose keys are prefixed with the map's name and a colon, so `curl`
/// and other languages can read `sessions:7` too. They are routed, replicated, handed off and evicted like any other
/// entry.
///
/// ```no_run
/// # async fn example(cache: nats_ring::cache::CacheClient) -> Result<(), nats_ring::BoxError> {
/// use std::time::Duration;
/// use nats_ring::ReplicatedMap;
///
/// let carts = ReplicatedMap::<Vec<String>>::new(cache, "carts").with_ttl(Duration::from_secs(3600));
/// carts.insert("ada", &vec!["tea".to_owned()]).await?;
/// carts.update("ada", |cart| Some([cart.unwrap_or_default(), vec!["milk".to_owned()]].concat())).await?;
/// assert_eq!(carts.get("ada").await?.map(|cart| cart.len()), Some(2));
/// # Ok(()) }
/// ```
pub struct ReplicatedMap<V> {
    cache: CacheClient,
    prefix: String,
    ttl: Option<Duration>,
    values: PhantomData<fn() -> V>,
}

impl<V> Clone for ReplicatedMap<V> {
    fn clone(&self) -> Self {
        Self { cache: self.cache.clone(), prefix: self.prefix.clone(), ttl: self.ttl, values: PhantomData }
    }
}

impl<V> fmt::Debug for ReplicatedMap<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplicatedMap").field("prefix", &self.prefix).field("ttl", &self.ttl).finish_non_exhaustive()
    }
}

impl<V: Serialize + DeserializeOwned> ReplicatedMap<V> {
    /// Opens the named map in the client's ring. A map need not be created: it exists once it has an entry.
    pub fn new(cache: CacheClient, name: &str) -> Self {
        Self::with_prefix(cache, format!("{name}:"))
    }

    pub(super) fn with_prefix(cache: CacheClient, prefix: String) -> Self {
        Self { cache, prefix, ttl: None, values: PhantomData }
    }

    /// Makes values expire `ttl` after they were stored, or last read by [`ReplicatedMap::get_and_touch`].
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> Self {
        Self { ttl: Some(ttl), ..self }
    }

    /// Returns the value of a key.
    ///
    /// # Errors
    /// The errors of any routed call, or `bad_request` if the stored value is not a `V`.
    pub async fn get(&self, key: &str) -> Result<Option<V>, CallError> {
        let found = self.cache.get(self.cache_key(key)).await?.found;
        Ok(found.as_ref().map(|entry| self.decode(key, entry)).transpose()?)
    }

    /// Returns the value of a key and resets its TTL to the map's, as for a session that expires when idle.
    ///
    /// # Errors
    /// As [`ReplicatedMap::get`].
    pub async fn get_and_touch(&self, key: &str) -> Result<Option<V>, CallError> {
        let Some(ttl) = self.ttl else { return self.get(key).await };
        let found = self.cache.get_and_touch(self.cache_key(key), ttl).await?.found;
        Ok(found.as_ref().map(|entry| self.decode(key, entry)).transpose()?)
    }

    /// Stores a value, replacing any existing one.
    ///
    /// # Errors
    /// The errors of any routed call, or a failure to encode the value.
    pub async fn insert(&self, key: &str, value: &V) -> Result<(), CallError> {
        self.store(key, value, Condition::NONE).await.map(drop)
    }

    /// Stores a value if the key has none, and returns whether it did. Among concurrent callers, only one succeeds.
    ///
    /// # Errors
    /// The errors of any routed call, or a failure to encode the value.
    pub async fn insert_new(&self, key: &str, value: &V) -> Result<bool, CallError> {
        was_applied(self.store(key, value, Condition::if_absent()).await)
    }

    /// Removes a value and returns it. Among concurrent callers, only one receives it.
    ///
    /// # Errors
    /// As [`ReplicatedMap::get`]. The code `answer_gone` means that the value was removed but the response was lost.
    pub async fn remove(&self, key: &str) -> Result<Option<V>, CallError> {
        let found = self.cache.take(self.cache_key(key), Condition::NONE).await?.found;
        Ok(found.as_ref().map(|entry| self.decode(key, entry)).transpose()?)
    }

    /// Replaces the value with the result of `change`, and returns that result. `None` stands for no value. Concurrent
    /// updates are never lost: after a conflict, `change` is called again with the current value.
    ///
    /// # Errors
    /// As [`ReplicatedMap::get`], or `overloaded` after 100 conflicts.
    pub async fn update(
        &self,
        key: &str,
        mut change: impl FnMut(Option<V>) -> Option<V>,
    ) -> Result<Option<V>, CallError> {
        for _ in 0..MAX_UPDATE_ATTEMPTS {
            let found = self.cache.get(self.cache_key(key)).await?.found;
            let version = found.as_ref().map(|entry| entry.version);
            let current = found.as_ref().map(|entry| self.decode(key, entry)).transpose()?;
            let updated = change(current);

            let is_applied = match &updated {
                Some(value) => was_applied(self.store(key, value, if_unchanged(version)).await)?,
                None if version.is_none() => true,
                None => was_applied(self.cache.delete_if(self.cache_key(key), if_unchanged(version)).await)?,
            };

            if is_applied {
                return Ok(updated);
            }
        }

        let message = format!(
            "the update of '{}{key}' conflicted with other writers {MAX_UPDATE_ATTEMPTS} times; retry",
            self.prefix
        );

        Err(ServiceError::not_executed(ErrorCode::Overloaded, message).into())
    }

    /// Returns all keys, in unspecified order. Every key that exists throughout the call is included.
    ///
    /// # Errors
    /// As [`CacheClient::keys`].
    pub async fn keys(&self) -> Result<Vec<String>, CallError> {
        let mut keys = Vec::new();
        let mut cursor = None;
        loop {
            let page = self.cache.keys(&self.selection(), cursor.as_deref(), KEYS_PER_PAGE).await?;
            let names = page.keys.iter().filter_map(|key| std::str::from_utf8(key).ok()?.strip_prefix(&*self.prefix));
            keys.extend(names.map(str::to_owned));
            cursor = page.cursor;

            if cursor.is_none() {
                return Ok(keys);
            }
        }
    }

    /// Returns the number of entries.
    ///
    /// # Errors
    /// As [`CacheClient::count`].
    pub async fn len(&self) -> Result<u64, CallError> {
        self.cache.count(&self.selection()).await
    }

    /// Whether the map has no entries.
    ///
    /// # Errors
    /// As [`CacheClient::count`].
    pub async fn is_empty(&self) -> Result<bool, CallError> {
        Ok(self.len().await? == 0)
    }

    /// Removes all entries at once, however many there are.
    ///
    /// **Deprecated for a map without a prefix**, as from [`CacheClient::typed`]: it empties the whole cache, and logs a
    /// warning. Use [`CacheClient::clear_whole_cache`] for that.
    ///
    /// # Errors
    /// As [`CacheClient::invalidate`].
    pub async fn clear(&self) -> Result<(), CallError> {
        // An attribute would also deprecate the method for named maps, which have the same type.
        if self.prefix.is_empty() {
            tracing::warn!(
                "clear() on a map without a prefix empties the whole cache, and is deprecated; use \
                 CacheClient::clear_whole_cache, or a named map"
            );
        }

        self.cache.invalidate(&self.selection()).await
    }

    /// Selects all of this map's entries.
    fn selection(&self) -> Selection {
        if self.prefix.is_empty() { Selection::All } else { Selection::Prefix(self.prefix.clone().into()) }
    }

    fn cache_key(&self, key: &str) -> Bytes {
        [&*self.prefix, key].concat().into()
    }

    async fn store(&self, key: &str, value: &V, condition: Condition) -> Result<SetReply, CallError> {
        let entry = NewEntry { value: json(value)?, content_type: ContentType::JSON, ttl: self.ttl };
        self.cache.put(self.cache_key(key), entry, condition).await
    }

    fn decode(&self, key: &str, entry: &CacheEntry) -> Result<V, ServiceError> {
        serde_json::from_slice(&entry.value).map_err(|error| {
            let type_name = std::any::type_name::<V>();
            bad_request(format!("cannot decode the value of '{}{key}' as {type_name}: {error}", self.prefix))
        })
    }
}

/// Page size for listing all keys.
const KEYS_PER_PAGE: usize = 1000;

/// A condition that holds only while the entry has this version, or is absent for `None`.
fn if_unchanged(version: Option<Version>) -> Condition {
    version.map_or_else(Condition::if_absent, Condition::if_version)
}

/// Maps success to `true` and a failed precondition to `false`.
fn was_applied<T>(result: Result<T, CallError>) -> Result<bool, CallError> {
    match result {
        Ok(_) => Ok(true),
        Err(CallError::Service(error)) if error.code == PRECONDITION_FAILED => Ok(false),
        Err(error) => Err(error),
    }
}
