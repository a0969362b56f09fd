//! What stands behind the cache: for keys with some prefix, who loads what is missing, and how long that is good.
//!
//! - `source`: asks the loader, for many keys at once and within bounds.
//! - `loads`: at the owner of a key, what has to be loaded before a request can be executed.
//! - `writes`: at the owner, what was written on its way to the database; `writer`: who takes it there.

mod loads;
mod source;
mod writer;
mod writes;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use serde::Serialize;

use super::client::{CacheClient, answer_of, unexpected};
use super::command::{Answer, Command};
use super::condition::Condition;
use super::content_type::ContentType;
use super::replies::{DeleteReply, NewEntry};
use crate::rpc::CallError;
use crate::service::BoxError;
use crate::types::{PartitionCount, PartitionId};

pub(super) use loads::Loads;
pub use source::LoadStats;
pub use writer::{Turn, WriteError, Writer, Written};
use writes::WriteMode;

/// Keys that a loader is asked for at once, at most.
pub const MAX_LOADED_AT_ONCE: usize = 100;

/// Loads entries that the cache does not have: from a database, a service, files.
#[async_trait]
pub trait Loader: Send + Sync + 'static {
    /// What there is for these keys, up to [`MAX_LOADED_AT_ONCE`] of them, in their order; `None` where there is nothing. An entry without a
    /// time to live gets the [`BackingStore`]'s.
    ///
    /// # Errors
    /// Whatever went wrong: none of them was loaded, and whoever asked is told so.
    async fn load(&self, keys: Vec<Bytes>) -> Result<Vec<Option<NewEntry>>, BoxError>;
}

/// A loader, the keys that it is for, and how long what it loads is good.
#[derive(Clone)]
pub struct BackingStore {
    loader: Arc<dyn Loader>,
    prefix: Bytes,
    ttl: Duration,
    while_revalidate: Duration,
    if_error: Duration,
    missing_for: Duration,
    timeout: Duration,
    at_once: usize,
    writer: Option<(Arc<dyn Writer>, WriteMode)>,
}

impl fmt::Debug for BackingStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackingStore").field("prefix", &self.prefix).field("ttl", &self.ttl).finish_non_exhaustive()
    }
}

impl BackingStore {
    /// Behind all keys. What is loaded is good for 10 minutes; what is not there is looked for again after a second.
    pub fn new(loader: impl Loader) -> Self {
        Self {
            loader: Arc::new(loader),
            prefix: Bytes::new(),
            ttl: Duration::from_secs(600),
            while_revalidate: Duration::ZERO,
            if_error: Duration::ZERO,
            missing_for: Duration::from_secs(1),
            timeout: Duration::from_secs(3),
            at_once: 4,
            writer: None,
        }
    }

    /// The same for a function that loads one value, which is stored as JSON.
    pub fn of<V, E, F>(load: impl Fn(String) -> F + Send + Sync + 'static) -> Self
    where
        V: Serialize,
        E: Into<BoxError>,
        F: Future<Output = Result<Option<V>, E>> + Send + 'static,
    {
        Self::new(OneByOne(load))
    }

    /// Only behind keys that begin with this. Of several that fit, the longest counts.
    #[must_use]
    pub fn for_keys(self, prefix: impl Into<Bytes>) -> Self {
        Self { prefix: prefix.into(), ..self }
    }

    /// How long what was loaded is good: up to a tenth less, so that not all that was loaded together ends together.
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl, ..self }
    }

    /// For so long after that, whoever reads it gets it as it is, while it is loaded anew.
    #[must_use]
    pub fn stale_while_revalidate(self, while_revalidate: Duration) -> Self {
        Self { while_revalidate, ..self }
    }

    /// For so long after that, it is still answered where it cannot be loaded anew.
    #[must_use]
    pub fn stale_if_error(self, if_error: Duration) -> Self {
        Self { if_error, ..self }
    }

    /// How long nobody looks again for what was not there. Whatever writes or deletes the key in the cache ends it.
    #[must_use]
    pub fn missing_for(self, missing_for: Duration) -> Self {
        Self { missing_for, ..self }
    }

    /// How long the loader may take.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// What is written to these keys goes to the database, and is answered once that has it. Readers wait as long; what it refuses is not in the
    /// cache.
    #[must_use]
    pub fn write_through(self, writer: impl Writer) -> Self {
        Self { writer: Some((Arc::new(writer), WriteMode::Through)), ..self }
    }

    /// What is written to these keys goes to the database after `delay`, together with what else came meanwhile: of each key the last write.
    /// Until it is there, the copies of its partition have it as well.
    #[must_use]
    pub fn write_behind(self, writer: impl Writer, delay: Duration) -> Self {
        Self { writer: Some((Arc::new(writer), WriteMode::Behind(delay))), ..self }
    }

    /// How many calls of the loader are under way at a node, at most; others wait, and are asked for together.
    #[must_use]
    pub fn loads_at_once(self, at_once: usize) -> Self {
        Self { at_once: at_once.max(1), ..self }
    }

    /// How long an entry is kept once it is not fresh any more.
    fn grace(&self) -> Duration {
        self.while_revalidate.max(self.if_error)
    }
}

impl CacheClient {
    /// Takes an entry out of the cache, not out of the database behind it: whoever reads it next has it loaded anew.
    ///
    /// # Errors
    /// As [`CacheClient::delete`].
    pub async fn evict(&self, key: Bytes) -> Result<DeleteReply, CallError> {
        self.evict_if(key, Condition::NONE).await
    }

    async fn evict_if(&self, key: Bytes, condition: Condition) -> Result<DeleteReply, CallError> {
        let reply = self.run(key, &Command::Evict { condition }).await?;
        let Answer::Deleted { existed, version } = answer_of(&reply)? else { return Err(unexpected(&reply)) };
        Ok(DeleteReply { node: reply.node, existed, version })
    }

    /// The partitions of the node that makes the calls.
    pub(crate) fn owned(&self) -> Vec<PartitionId> {
        let all = self.caller_partitions().map_or(0, PartitionCount::get);
        (0..all).map(PartitionId::new).filter(|partition| self.caller.owns(*partition)).collect()
    }
}

/// See [`BackingStore::of`].
struct OneByOne<L>(L);

#[async_trait]
impl<L, F, V, E> Loader for OneByOne<L>
where
    L: Fn(String) -> F + Send + Sync + 'static,
    F: Future<Output = Result<Option<V>, E>> + Send + 'static,
    V: Serialize,
    E: Into<BoxError>,
{
    async fn load(&self, keys: Vec<Bytes>) -> Result<Vec<Option<NewEntry>>, BoxError> {
        let one = |key: Bytes| {
            let key = String::from_utf8(key.into()).map_err(|_| "the key is not valid UTF-8");
            let loading = key.map(|key| (self.0)(key));
            async move {
                let json = loading?.await.map_err(Into::into)?.map(|value| serde_json::to_vec(&value)).transpose()?;
                let entry =
                    |value: Vec<u8>| NewEntry { value: value.into(), content_type: ContentType::JSON, ttl: None };
                Ok(json.map(entry))
            }
        };
        futures::future::try_join_all(keys.into_iter().map(one)).await
    }
}
