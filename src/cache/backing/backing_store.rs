//! [`BackingStore`]: the settings of one database or service behind the cache, and the [`Loader`] that reads from it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use serde::Serialize;

use super::writer::Writer;
use crate::cache::model::content_type::ContentType;
use crate::cache::model::replies::NewEntry;
use crate::service::BoxError;
use crate::types::RandomSource;

/// Maximum number of keys in one call to a loader.
pub(crate) const MAX_LOADED_AT_ONCE: usize = 100;

/// Loads entries that the cache does not have, for example from a database or another service. Implement it to load
/// many keys with one query; otherwise [`BackingStore::of`] is shorter.
///
/// ```no_run
/// use nats_ring::cache::{BackingStore, ContentType, Loader, NewEntry};
/// use nats_ring::{BoxError, Bytes, async_trait};
/// # async fn select_pages(_: &[Bytes]) -> Result<HashMap<Bytes, Bytes>, BoxError> { unimplemented!() }
/// # use std::collections::HashMap;
///
/// struct Pages;
///
/// #[async_trait]
/// impl Loader for Pages {
///     async fn load(&self, keys: Vec<Bytes>) -> Result<Vec<Option<NewEntry>>, BoxError> {
///         let pages = select_pages(&keys).await?;
///         let entry = |value| NewEntry { value, content_type: ContentType::TEXT, ttl: None };
///         Ok(keys.iter().map(|key| pages.get(key).cloned().map(entry)).collect())
///     }
/// }
/// let store = BackingStore::new(Pages).for_keys("page:");
/// ```
#[async_trait]
pub trait Loader: Send + Sync + 'static {
    /// Loads up to 100 keys and returns one result per key, in order; `None` if the key does not
    /// exist. An entry without a TTL gets the [`BackingStore`]'s.
    ///
    /// # Errors
    /// After an error, the keys are loaded again in smaller groups, so that only the requests for an unreadable key
    /// receive it. That stops when the store's timeout has passed, or when no call succeeds.
    async fn load(&self, keys: Vec<Bytes>) -> Result<Vec<Option<NewEntry>>, BoxError>;
}

/// When a write is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteMode {
    /// After the database has committed it.
    Through,
    /// According to the consistency level. The database receives it after at least this delay.
    Behind(Duration),
}

impl WriteMode {
    /// How long writes are collected before they are sent.
    pub(super) fn delay(self) -> Duration {
        match self {
            Self::Through => Duration::ZERO,
            Self::Behind(delay) => delay,
        }
    }
}

/// A database or service behind the cache: a [`Loader`] and an optional [`Writer`], with their key prefix and freshness
/// settings.
///
/// ```no_run
/// # async fn price_of(_: &str) -> std::io::Result<Option<f64>> { Ok(None) }
/// # async fn example(builder: nats_ring::NodeBuilder) -> Result<(), nats_ring::BoxError> {
/// use std::time::Duration;
/// use nats_ring::{CacheNode, cache::BackingStore};
///
/// let prices = BackingStore::of(|key: String| async move { price_of(&key).await })
///     .for_keys("price:")
///     .ttl(Duration::from_secs(60))
///     .stale_if_error(Duration::from_secs(600));
/// let node = CacheNode::start_backed_by(builder, 64 << 20, vec![prices]).await?;
/// let price = node.cache().get("price:7".into()).await?.found; // a miss calls `price_of`
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct BackingStore {
    pub(super) loader: Arc<dyn Loader>,
    pub(super) prefix: Bytes,
    ttl: Duration,
    pub(super) stale_while_revalidate: Duration,
    stale_if_error: Duration,
    /// How long a key that the loader did not find is remembered as missing.
    pub(super) missing_for: Duration,
    pub(super) timeout: Duration,
    /// Maximum concurrent calls to the loader, and separately to the writer.
    pub(super) concurrency: usize,
    pub(super) writer: Option<(Arc<dyn Writer>, WriteMode)>,
    pub(super) reads_back_writes: bool,
    pub(super) rejects_writes: bool,
}

impl fmt::Debug for BackingStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackingStore").field("prefix", &self.prefix).field("ttl", &self.ttl).finish_non_exhaustive()
    }
}

impl BackingStore {
    /// Backs all keys. By default, loaded entries are fresh for 10 minutes and missing keys are remembered for a
    /// second.
    pub fn new(loader: impl Loader) -> Self {
        Self {
            loader: Arc::new(loader),
            prefix: Bytes::new(),
            ttl: Duration::from_secs(600),
            stale_while_revalidate: Duration::ZERO,
            stale_if_error: Duration::ZERO,
            missing_for: Duration::from_secs(1),
            timeout: Duration::from_secs(3),
            concurrency: 4,
            writer: None,
            reads_back_writes: false,
            rejects_writes: false,
        }
    }

    /// Like `new`, for a function that loads one value. The value is stored as JSON.
    pub fn of<V, E, F>(load: impl Fn(String) -> F + Send + Sync + 'static) -> Self
    where
        V: Serialize,
        E: Into<BoxError>,
        F: Future<Output = Result<Option<V>, E>> + Send + 'static,
    {
        Self::new(PerKeyLoader(load))
    }

    /// Restricts the store to keys with this prefix. If several stores match a key, the longest prefix wins.
    #[must_use]
    pub fn for_keys(self, prefix: impl Into<Bytes>) -> Self {
        Self { prefix: prefix.into(), ..self }
    }

    /// Sets how long a loaded entry is fresh. Up to 10% is subtracted at random, so that entries loaded together do not
    /// expire together. With a writer, this also applies to a written entry that gets no TTL from its request or the
    /// ring.
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl, ..self }
    }

    /// Serves a stale entry for this long after its TTL, while it is reloaded in the background.
    #[must_use]
    pub fn stale_while_revalidate(self, stale_while_revalidate: Duration) -> Self {
        Self { stale_while_revalidate, ..self }
    }

    /// Serves a stale entry for this long after its TTL if reloading fails.
    #[must_use]
    pub fn stale_if_error(self, stale_if_error: Duration) -> Self {
        Self { stale_if_error, ..self }
    }

    /// Sets how long a key that the loader did not find is remembered as missing, so that it is not loaded again.
    /// Writing or deleting the key in the cache ends this early.
    #[must_use]
    pub fn missing_for(self, missing_for: Duration) -> Self {
        Self { missing_for, ..self }
    }

    /// Sets the timeout of a loader call, by default 3 s. A batch of writes may take ten times as long.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Sends writes to the database and acknowledges them once it has committed them. Reads of the key wait too. A
    /// write that the database rejects is removed from the cache.
    #[must_use]
    pub fn write_through(self, writer: impl Writer) -> Self {
        Self { writer: Some((Arc::new(writer), WriteMode::Through)), ..self }
    }

    /// Sends writes to the database in batches after `delay`. A batch has only the last write to each key; if the
    /// database rejects that write, the earlier ones are sent. Pending writes are replicated with their partition.
    #[must_use]
    pub fn write_behind(self, writer: impl Writer, delay: Duration) -> Self {
        Self { writer: Some((Arc::new(writer), WriteMode::Behind(delay))), ..self }
    }

    /// Loads each written key again after the commit, and evicts its entry if the database holds another value, for
    /// example a rounded number. This costs one loader call per batch. The loader must see what the writer has
    /// committed.
    #[must_use]
    pub fn read_back_writes(self) -> Self {
        Self { reads_back_writes: true, ..self }
    }

    /// Limits concurrent loader calls per node, by default to 4. Further keys wait and are loaded in batches.
    /// Concurrent writer calls have a separate limit of the same size.
    #[must_use]
    pub fn loads_at_once(self, concurrency: usize) -> Self {
        Self { concurrency: concurrency.max(1), ..self }
    }

    /// Rejects the commands that would change a value in the cache only.
    #[cfg(feature = "cli")]
    pub(crate) fn reject_writes(self) -> Self {
        Self { rejects_writes: true, ..self }
    }

    /// The grace period: how long an entry is retained after it has become stale.
    pub(super) fn grace(&self) -> Duration {
        self.stale_while_revalidate.max(self.stale_if_error)
    }

    pub(super) fn is_written_through(&self) -> bool {
        matches!(self.writer, Some((_, WriteMode::Through)))
    }

    /// An entry's TTL: the time it stays fresh, by default the store's, plus the grace period.
    pub(super) fn entry_ttl(&self, fresh_for: Option<Duration>, rng: &RandomSource) -> Duration {
        // `jittered` returns half to all of its argument, so this is 90% to 100% of the TTL.
        let fresh_for = fresh_for.unwrap_or_else(|| self.ttl - self.ttl / 5 + rng.jittered(self.ttl / 5));
        fresh_for.saturating_add(self.grace())
    }
}

/// See [`BackingStore::of`].
struct PerKeyLoader<L>(L);

#[async_trait]
impl<L, F, V, E> Loader for PerKeyLoader<L>
where
    L: Fn(String) -> F + Send + Sync + 'static,
    F: Future<Output = Result<Option<V>, E>> + Send + 'static,
    V: Serialize,
    E: Into<BoxError>,
{
    async fn load(&self, keys: Vec<Bytes>) -> Result<Vec<Option<NewEntry>>, BoxError> {
        let load_one = |key: Bytes| {
            let key = String::from_utf8(key.into()).map_err(|_| "the key is not valid UTF-8");
            let loading = key.map(|key| (self.0)(key));
            async move {
                let json = loading?.await.map_err(Into::into)?.map(|value| serde_json::to_vec(&value)).transpose()?;
                let entry =
                    |value: Vec<u8>| NewEntry { value: value.into(), content_type: ContentType::JSON, ttl: None };
                Ok(json.map(entry))
            }
        };

        futures::future::try_join_all(keys.into_iter().map(load_one)).await
    }
}
