//! The coordination store: compare-and-set on keys and an ordered watch, nothing more.
//!
//! [`Store`] is what the ring needs of JetStream KV. `nats` is the real one and the sole home of its quirks, `mem` its
//! twin in memory; one conformance suite runs on both. [`Follower`] keeps a watch alive and reads its records.

mod ended;
mod follow;
pub mod mem;
pub mod nats;
mod records;
mod ring_config;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use serde::{Deserialize, Serialize};

pub use ended::end_lease;
#[cfg(feature = "cli")]
pub(crate) use ended::revoke_lease;
pub use follow::{Followed, Follower, ReadMetaError, Update, read_meta};
pub(crate) use follow::{read_entry, read_leases, read_records};
pub use records::{
    Claim, ClaimState, FORMAT, KeptPlaces, Key, Knew, Lease, LeaseState, Member, MemberState, Meta, PlanMember,
    PlanRecord, Record, RecordError, Resumed,
};
pub use ring_config::{OnLoss, RingConfig};

/// A position in the store's history: each acknowledged write has a higher one than all before it, whatever the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Revision(pub u64);

impl Revision {
    /// Expected by a write that creates its key.
    pub const NONE: Self = Self(0);
}

/// The highest revision that a node has seen since it agreed on `meta`, over all its watches, writes and incarnations: a store
/// that ends before it went back. Clones are one.
#[derive(Debug, Clone, Default)]
pub struct Position(Arc<AtomicU64>);

impl Position {
    /// What was seen so far.
    pub fn get(&self) -> Revision {
        Revision(self.0.load(Ordering::SeqCst))
    }

    /// That revision was seen.
    pub fn saw(&self, revision: Revision) {
        self.0.fetch_max(revision.0, Ordering::SeqCst);
    }
}

/// Which life of the store this is, told by its `meta`: changes when that is written anew, as by whoever finds the store deleted and
/// created again, or gone back.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct StoreIdentity(pub String);

/// One key's value at one revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The key as the store spells it.
    pub key: String,
    /// The value; `None` where the key was deleted.
    pub value: Option<Bytes>,
    /// When it was written.
    pub revision: Revision,
}

/// Why a compare-and-set was not acknowledged.
#[derive(Debug, Clone, PartialEq, Eq, Hash, thiserror::Error)]
pub enum CasError {
    /// Another revision is there. It did not apply.
    #[error("revision conflict")]
    Conflict,
    /// No answer in time, or the connection went away: it may have applied, or may still apply later.
    #[error("outcome unknown: {0}")]
    Unknown(String),
    /// The store refused it for good (permissions, size, no such bucket). It did not apply.
    #[error("rejected: {0}")]
    Refused(String),
    /// It never left this process (not connected, or the send queue stayed full): it did not and will not apply.
    #[error("not sent: {0}")]
    NotSent(String),
}

/// Why a read or a watch failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("metadata store: {0}")]
pub struct StoreError(pub String);

/// A stream that stores what is sent to somebody else, and answers it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AnsweringStream {
    /// Its name.
    pub name: String,
    /// Which of its subjects that is.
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
    /// What routing needs: `meta`, `own.*`.
    Routes,
    /// All leases.
    AllLeases,
    /// The leases of these nodes. Not empty.
    Leases(Vec<crate::types::NodeName>),
}

impl WatchScope {
    /// Whether a watch of this scope follows the key.
    pub(crate) fn has(&self, key: &str) -> bool {
        let lease = key.strip_prefix("lease.");
        match self {
            Self::Ring => {
                matches!(key, "meta" | "config" | "plan") || key.starts_with("member.") || key.starts_with("own.")
            }
            Self::Routes => key == "meta" || key.starts_with("own."),
            Self::AllLeases => lease.is_some(),
            Self::Leases(nodes) => lease.is_some_and(|name| nodes.iter().any(|node| node.as_str() == name)),
        }
    }
}

/// What a watch yields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchItem {
    /// The state at the start of the watch, and again after a relist: all keys of the scope that exist, in one unit.
    Snapshot(Vec<Entry>),
    /// One change after the snapshot. Per key revisions only grow, and a change may be repeated; two keys may be told in another
    /// order than they were written in.
    Change(Entry),
    /// The watch cannot go on where it was: a [`WatchItem::Snapshot`] follows, or the stream ends.
    Gap(String),
    /// The store is another one, or went back: the stream ends.
    Reset(String),
}

/// An ordered watch; dropping it ends it. It ends by itself only after a failure that it could not mend.
pub type WatchStream = BoxStream<'static, WatchItem>;

/// Compare-and-set on keys, and an ordered watch.
#[async_trait]
pub trait Store: Send + Sync + 'static {
    /// Writes `value` if the key's last revision is `expected` ([`Revision::NONE`]: the key must not exist).
    /// Answers within `timeout`; [`CasError::Unknown`] where it could not be told by then.
    async fn cas(&self, key: &str, expected: Revision, value: Bytes, timeout: Duration) -> Result<Revision, CasError>;

    /// Some past value of the key: possibly stale, never a basis for a decision.
    async fn get(&self, key: &str) -> Result<Option<Entry>, StoreError>;

    /// The same, from whoever answers [`Store::cas`]: what a write that was just refused was refused for. It may still be
    /// stale, once another answers those.
    async fn get_latest(&self, key: &str) -> Result<Option<Entry>, StoreError> {
        self.get(key).await
    }

    /// Follows the keys of `scope`. The first item is a snapshot, also where no key of the scope exists; or a
    /// [`WatchItem::Reset`] where the store ends before `position`, which the watch moves on.
    async fn watch_from(&self, scope: WatchScope, position: Position) -> Result<WatchStream, StoreError>;

    /// The same by somebody who has seen nothing so far.
    async fn watch(&self, scope: WatchScope) -> Result<WatchStream, StoreError> {
        self.watch_from(scope, Position::default()).await
    }

    /// `meta` as a watch would begin with it: a read may be answered by a replica that lags behind. `None` where there is none.
    async fn meta(&self) -> Result<Option<Entry>, StoreError> {
        let mut items = self.watch(WatchScope::Routes).await?;
        let meta = Key::Meta.text();
        match items.next().await {
            Some(WatchItem::Snapshot(entries)) => Ok(entries.into_iter().find(|entry| entry.key == meta)),
            other => Err(StoreError(format!("the watch began with an unexpected item: {other:?}"))),
        }
    }

    /// Removes what the key had at `revision`, without a trace. What was written since stays.
    async fn remove(&self, key: &str, revision: Revision) -> Result<(), StoreError> {
        Err(StoreError(format!(
            "cannot remove key '{key}' at revision {}: this store does not support removal",
            revision.0
        )))
    }

    /// Which life of the store this is.
    async fn identity(&self) -> Result<StoreIdentity, StoreError>;

    /// Why no ring may be begun here, though one that is there goes on.
    fn unfit_for_new_ring(&self) -> Option<String> {
        None
    }

    /// A stream beside the store that answers requests to any of these subjects, which begin with the same token.
    async fn answering_stream(&self, _subjects: &[String]) -> Result<Option<AnsweringStream>, StoreError> {
        Ok(None)
    }

    /// Creates the store anew where it does not exist any more.
    async fn ensure(&self) -> Result<(), StoreError> {
        Ok(())
    }
}
