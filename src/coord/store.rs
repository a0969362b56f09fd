//! The [`Store`] trait, with its revisions, errors and watch items.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use serde::{Deserialize, Serialize};

use super::records::Key;
use crate::types::{NodeName, OUTCOME_UNKNOWN};

/// A position in the store's history. Each acknowledged write has a higher revision than all earlier writes, to any
/// key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Revision(pub u64);

impl Revision {
    /// Expected by a write that creates its key.
    pub const NONE: Self = Self(0);
}

/// The highest revision that a node has seen since it read or wrote the current `meta` record, across all its watches,
/// writes and incarnations. A store whose last revision is lower has been rolled back. Clones share the value.
#[derive(Debug, Clone, Default)]
pub struct Position(Arc<AtomicU64>);

impl Position {
    /// Returns the highest revision seen.
    pub fn get(&self) -> Revision {
        Revision(self.0.load(Ordering::SeqCst))
    }

    /// Records that `revision` was seen.
    pub fn saw(&self, revision: Revision) {
        self.0.fetch_max(revision.0, Ordering::SeqCst);
    }
}

/// Identifies an incarnation of the store. It changes whenever `meta` is rewritten, as happens after the store is
/// recreated or rolled back. For a store from `NatsStore::find`, it follows the bucket's creation time instead.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct StoreIdentity(pub String);

/// One key's value at one revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The key in its stored form.
    pub key: String,
    /// The value, or `None` if the key was deleted.
    pub value: Option<Bytes>,
    /// The revision at which it was written.
    pub revision: Revision,
}

/// Why a compare-and-set was not acknowledged.
#[derive(Debug, Clone, PartialEq, Eq, Hash, thiserror::Error)]
pub enum CasError {
    /// The key has a different revision. The write was not applied.
    #[error("revision conflict")]
    Conflict,
    /// The request timed out or the connection was lost. The write may have been applied, or may still be.
    #[error("{OUTCOME_UNKNOWN}: {0}")]
    Unknown(String),
    /// The store rejected the write permanently (permissions, size, missing bucket). It was not applied.
    #[error("rejected: {0}")]
    Refused(String),
    /// The write never left this process (not connected, or the send queue stayed full), and will never be applied.
    #[error("not sent: {0}")]
    NotSent(String),
}

/// Why a read or a watch failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("metadata store: {0}")]
pub struct StoreError(pub String);

/// A JetStream stream that captures the ring's subjects, and so replies to requests meant for nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AnsweringStream {
    /// The stream's name.
    pub name: String,
    /// The stream's subject that overlaps the ring's.
    pub subject: String,
}

impl std::fmt::Display for AnsweringStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { name, subject } = self;
        write!(
            f,
            "JetStream stream '{name}' has the subject '{subject}', so it captures this ring's requests and responds \
             instead of the nodes; change the stream's subjects ('nats stream edit {name}') or rename the ring \
             ('--platform')"
        )
    }
}

/// Which keys a watch follows.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum WatchScope {
    /// Everything but leases: `meta`, `config`, `plan`, `member.*`, `own.*`.
    Ring,
    /// The keys needed for routing: `meta`, `own.*`.
    Routes,
    /// All member records.
    Members,
    /// All leases.
    AllLeases,
    /// The leases of these nodes. Not empty.
    Leases(Vec<NodeName>),
}

impl WatchScope {
    /// Whether a watch of this scope follows the key.
    pub(crate) fn contains(&self, key: &str) -> bool {
        let lease = key.strip_prefix("lease.");
        match self {
            Self::Ring => {
                matches!(key, "meta" | "config" | "plan") || key.starts_with("member.") || key.starts_with("own.")
            }
            Self::Routes => key == "meta" || key.starts_with("own."),
            Self::Members => key.starts_with("member."),
            Self::AllLeases => lease.is_some(),
            Self::Leases(nodes) => lease.is_some_and(|name| nodes.iter().any(|node| node.as_str() == name)),
        }
    }
}

/// An item of a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchItem {
    /// All existing keys in the scope. Yielded at the start of the watch, and again whenever the watch rereads the
    /// whole state.
    Snapshot(Vec<Entry>),
    /// One change after the snapshot. Revisions never decrease per key, but a change may be repeated, and changes to
    /// different keys may arrive out of order.
    Change(Entry),
    /// The watch may have missed changes. A [`WatchItem::Snapshot`] follows, or the stream ends.
    Gap(String),
    /// The store was recreated or rolled back. The stream ends.
    Reset(String),
}

/// An ordered watch, cancelled by dropping it. It ends by itself only after an unrecoverable failure.
pub type WatchStream = BoxStream<'static, WatchItem>;

/// Compare-and-set on keys, and an ordered watch.
#[async_trait]
pub trait Store: Send + Sync + 'static {
    /// Writes `value` if the key's last revision is `expected` ([`Revision::NONE`]: the key must not exist). Returns
    /// within `timeout`, with [`CasError::Unknown`] if the outcome is not known by then.
    async fn cas(&self, key: &str, expected: Revision, value: Bytes, timeout: Duration) -> Result<Revision, CasError>;

    /// Reads the key. The value may be stale, so never base a decision on it.
    async fn get(&self, key: &str) -> Result<Option<Entry>, StoreError>;

    /// Reads the key from the server that handles [`Store::cas`], and so returns the value that just caused a conflict.
    /// It may still be stale after a leader change.
    async fn get_latest(&self, key: &str) -> Result<Option<Entry>, StoreError> {
        self.get(key).await
    }

    /// Watches the keys of `scope`, advancing `position`. The first item is a snapshot, even if empty, or a
    /// [`WatchItem::Reset`] if the store's last revision is below `position`.
    async fn watch_from(&self, scope: WatchScope, position: Position) -> Result<WatchStream, StoreError>;

    /// Watches the keys of `scope` with no prior position.
    async fn watch(&self, scope: WatchScope) -> Result<WatchStream, StoreError> {
        self.watch_from(scope, Position::default()).await
    }

    /// Reads `meta` from a watch snapshot, because a plain read may be served by a lagging replica. `None` if it does
    /// not exist.
    async fn meta(&self) -> Result<Option<Entry>, StoreError> {
        let mut items = self.watch(WatchScope::Routes).await?;
        let meta = Key::Meta.text();
        match items.next().await {
            Some(WatchItem::Snapshot(entries)) => Ok(entries.into_iter().find(|entry| entry.key == meta)),
            other => Err(StoreError(format!("the watch began with an unexpected item: {other:?}"))),
        }
    }

    /// Purges the key up to `revision`, leaving no delete marker. Later writes are retained.
    async fn remove(&self, key: &str, revision: Revision) -> Result<(), StoreError> {
        Err(StoreError(format!(
            "cannot remove key '{key}' at revision {}: this store does not support removal",
            revision.0
        )))
    }

    /// Returns the identity of the store's current incarnation.
    async fn identity(&self) -> Result<StoreIdentity, StoreError>;

    /// Returns a reason if a new ring must not be created in this store. An existing ring may keep running.
    fn unfit_for_new_ring(&self) -> Option<String> {
        None
    }

    /// The wall-clock time, from which a new ring derives its first epoch. `None` for a store in memory, whose rings
    /// start at epoch 1 so that tests are reproducible.
    fn unix_time(&self) -> Option<Duration> {
        None
    }

    /// The wall-clock time of the server that leads the store, if it tells.
    async fn server_time(&self) -> Option<Duration> {
        None
    }

    /// The server's time at the last write of the key, if the key exists and the store tells.
    async fn written_at(&self, _key: &str) -> Result<Option<Duration>, StoreError> {
        Ok(None)
    }

    /// Finds a stream that captures any of `subjects`, which must share their first token.
    async fn answering_stream(&self, _subjects: &[String]) -> Result<Option<AnsweringStream>, StoreError> {
        Ok(None)
    }

    /// Recreates the store if it no longer exists.
    async fn ensure(&self) -> Result<(), StoreError> {
        Ok(())
    }
}
