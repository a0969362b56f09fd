//! A map whose values are of a type of one's own: shared by all processes of a ring, and kept by its copies.

use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::client::CacheClient;
use super::condition::{Condition, PRECONDITION_FAILED};
use super::content_type::ContentType;
use super::limits::bad_request;
use super::replies::{CacheEntry, NewEntry};
use super::selection::Selection;
use crate::rpc::CallError;
use crate::service::{ServiceError, json};
use crate::types::{ErrorCode, Version};

/// How often [`ReplicatedMap::update`] begins again where others were faster.
const UPDATES_MAX: u32 = 100;

/// A map from text to values of a type of one's own.
///
/// Its entries are those of the cache with the map's name and a colon before their keys, in JSON: `sessions:7` is there for `curl` and other
/// languages as well. They are routed, copied, handed over and evicted as all others.
pub struct ReplicatedMap<V> {
    cache: CacheClient,
    begin: String,
    ttl: Option<Duration>,
    values: PhantomData<fn() -> V>,
}

impl<V> Clone for ReplicatedMap<V> {
    fn clone(&self) -> Self {
        Self { cache: self.cache.clone(), begin: self.begin.clone(), ttl: self.ttl, values: PhantomData }
    }
}

impl<V> fmt::Debug for ReplicatedMap<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplicatedMap").field("begin", &self.begin).field("ttl", &self.ttl).finish_non_exhaustive()
    }
}

impl CacheClient {
    /// The whole cache as a map from `&str` to values of this type: `cache.typed::<User>().get("user:1")`.
    pub fn typed<V: Serialize + DeserializeOwned>(&self) -> ReplicatedMap<V> {
        ReplicatedMap { cache: self.clone(), begin: String::new(), ttl: None, values: PhantomData }
    }
}

impl<V: Serialize + DeserializeOwned> ReplicatedMap<V> {
    /// The map of this name, in whatever ring the client speaks to. It is there as soon as something is in it.
    pub fn new(cache: CacheClient, name: &str) -> Self {
        Self { cache, begin: format!("{name}:"), ttl: None, values: PhantomData }
    }

    /// Whose values end so long after they were stored, or read by [`ReplicatedMap::get_and_touch`].
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> Self {
        Self { ttl: Some(ttl), ..self }
    }

    /// The value of a key.
    ///
    /// # Errors
    /// As routed calls have them; `bad_request` where what is stored is no `V`. The same holds for all below.
    pub async fn get(&self, key: &str) -> Result<Option<V>, CallError> {
        let found = self.cache.get(self.key(key)).await?.found;
        Ok(found.as_ref().map(|entry| self.read(key, entry)).transpose()?)
    }

    /// The value of a key, which lives for the map's time from now on: a session that ends a while after its last use.
    ///
    /// # Errors
    /// As [`ReplicatedMap::get`].
    pub async fn get_and_touch(&self, key: &str) -> Result<Option<V>, CallError> {
        let Some(ttl) = self.ttl else { return self.get(key).await };
        let found = self.cache.get_and_touch(self.key(key), ttl).await?.found;
        Ok(found.as_ref().map(|entry| self.read(key, entry)).transpose()?)
    }

    /// Stores a value, whatever was there.
    ///
    /// # Errors
    /// As [`ReplicatedMap::get`].
    pub async fn insert(&self, key: &str, value: &V) -> Result<(), CallError> {
        self.store(key, value, Condition::NONE).await.map(drop)
    }

    /// Stores a value where there is none; whether it did. Of many who ask at once, one does.
    ///
    /// # Errors
    /// As [`ReplicatedMap::get`].
    pub async fn insert_new(&self, key: &str, value: &V) -> Result<bool, CallError> {
        unless_refused(self.store(key, value, Condition::if_absent()).await)
    }

    /// Takes a value out and answers it. Of many who ask at once, one gets it.
    ///
    /// # Errors
    /// As [`ReplicatedMap::get`]; with the code `answer_gone` it was taken out, and its answer lost on the way.
    pub async fn remove(&self, key: &str) -> Result<Option<V>, CallError> {
        let found = self.cache.take(self.key(key), Condition::NONE).await?.found;
        Ok(found.as_ref().map(|entry| self.read(key, entry)).transpose()?)
    }

    /// Puts in the place of a value what `change` makes of it, `None` for none; answers that. No change of others is lost: where somebody
    /// was faster, `change` is called again with what is there then.
    ///
    /// # Errors
    /// As [`ReplicatedMap::get`]; `overloaded` where others were faster a hundred times.
    pub async fn update(
        &self,
        key: &str,
        mut change: impl FnMut(Option<V>) -> Option<V>,
    ) -> Result<Option<V>, CallError> {
        for _ in 0..UPDATES_MAX {
            let found = self.cache.get(self.key(key)).await?.found;
            let version = found.as_ref().map(|entry| entry.version);
            let before = found.as_ref().map(|entry| self.read(key, entry)).transpose()?;
            let next = change(before);
            let done = match &next {
                Some(value) => unless_refused(self.store(key, value, only(version)).await)?,
                None if version.is_none() => true,
                None => unless_refused(self.cache.delete_if(self.key(key), only(version)).await)?,
            };
            if done {
                return Ok(next);
            }
        }
        let message = format!(
            "not executed: the update of '{}{key}' conflicted with other writers {UPDATES_MAX} times; retry",
            self.begin
        );
        Err(ServiceError::new(ErrorCode::Overloaded, message).into())
    }

    /// All keys, in no order that means anything. One that is there throughout is among them.
    ///
    /// # Errors
    /// As [`CacheClient::keys`].
    pub async fn keys(&self) -> Result<Vec<String>, CallError> {
        let (mut keys, mut cursor) = (Vec::new(), None);
        loop {
            let page = self.cache.keys(&self.all(), cursor.as_deref(), KEYS_PAGE).await?;
            let names = page.keys.iter().filter_map(|key| std::str::from_utf8(key).ok()?.strip_prefix(&*self.begin));
            keys.extend(names.map(str::to_owned));
            cursor = page.cursor;
            if cursor.is_none() {
                return Ok(keys);
            }
        }
    }

    /// How many there are.
    ///
    /// # Errors
    /// As [`CacheClient::count`].
    pub async fn len(&self) -> Result<u64, CallError> {
        self.cache.count(&self.all()).await
    }

    /// Whether there is none.
    ///
    /// # Errors
    /// As [`CacheClient::count`].
    pub async fn is_empty(&self) -> Result<bool, CallError> {
        Ok(self.len().await? == 0)
    }

    /// Takes all out, however many they are, at once.
    ///
    /// # Errors
    /// As [`CacheClient::invalidate`].
    pub async fn clear(&self) -> Result<(), CallError> {
        self.cache.invalidate(&self.all()).await
    }

    fn all(&self) -> Selection {
        if self.begin.is_empty() { Selection::All } else { Selection::Prefix(self.begin.clone().into()) }
    }

    fn key(&self, key: &str) -> Bytes {
        [&*self.begin, key].concat().into()
    }

    async fn store(&self, key: &str, value: &V, condition: Condition) -> Result<super::SetReply, CallError> {
        let new = NewEntry { value: json(value)?, content_type: ContentType::JSON, ttl: self.ttl };
        self.cache.put(self.key(key), new, condition).await
    }

    fn read(&self, key: &str, entry: &CacheEntry) -> Result<V, ServiceError> {
        serde_json::from_slice(&entry.value).map_err(|error| {
            let wanted = std::any::type_name::<V>();
            bad_request(format!("cannot decode the value of '{}{key}' as {wanted}: {error}", self.begin))
        })
    }
}

/// Keys of a page, where all are wanted.
const KEYS_PAGE: usize = 1000;

/// Only as long as this is there.
fn only(version: Option<Version>) -> Condition {
    version.map_or_else(Condition::if_absent, Condition::if_version)
}

/// Whether it was done, or another one was there.
fn unless_refused<T>(done: Result<T, CallError>) -> Result<bool, CallError> {
    match done {
        Ok(_) => Ok(true),
        Err(CallError::Service(error)) if error.code == PRECONDITION_FAILED => Ok(false),
        Err(error) => Err(error),
    }
}
