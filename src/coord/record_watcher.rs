//! A self-reopening watch on the store that yields decoded records, for nodes and routing clients.
//!
//! A watch that fails or ends is retried with backoff indefinitely, so a NATS outage never requires a restart.
//! Undecodable records are logged and skipped. A `meta` record in a newer format ends the watch, because many other
//! records may then be unreadable too. Start at `RecordWatcher::next`.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::Peekable;
use futures::{FutureExt, StreamExt};

use super::meta::Meta;
use super::records::{Key, Lease, Record, RecordError};
use super::store::{Entry, Position, Revision, Store, StoreIdentity, WatchItem, WatchScope, WatchStream};
use crate::types::{Backoff, RandomSource};

const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// Timeout for reading `meta` or a snapshot.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// One record as a watch delivered it.
#[derive(Debug, Clone, PartialEq, Hash)]
pub struct Update {
    /// The record's key.
    pub key: Key,
    /// The revision at which it was written.
    pub revision: Revision,
    /// The decoded record.
    pub record: Record,
}

/// An event from a [`RecordWatcher`].
#[derive(Debug, Clone, PartialEq)]
#[allow(clippy::large_enum_variant)] // Most events are changes, so a box would only add an allocation.
pub enum RecordEvent {
    /// All records in the scope. Yielded first, and again after any gap.
    Snapshot(Vec<Update>),
    /// One record, later than the snapshot.
    Change(Update),
    /// The store was recreated or rolled back, or uses an unsupported format. This is the last item.
    Reset(String),
}

/// A watch that is reopened whenever it ends.
pub struct RecordWatcher {
    store: Arc<dyn Store>,
    scope: WatchScope,
    identity: StoreIdentity,
    position: Position,
    items: Option<Peekable<WatchStream>>,
    backoff: Backoff,
    rng: RandomSource,
    finished: bool,
}

impl RecordWatcher {
    /// Watches the keys of `scope` in the store incarnation given by `identity`.
    pub fn new(store: Arc<dyn Store>, scope: WatchScope, identity: StoreIdentity) -> Self {
        let position = Position::default();
        let rng = RandomSource::real();
        let backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        Self { store, scope, identity, position, items: None, backoff, rng, finished: false }
    }

    /// Shares the position that the caller's other watches have reached.
    #[must_use]
    pub fn with_position(self, position: Position) -> Self {
        Self { position, ..self }
    }

    /// Sets the random number generator used for jitter.
    #[must_use]
    pub fn with_rng(self, rng: RandomSource) -> Self {
        Self { rng, ..self }
    }

    /// Returns the next item, or `None` after a reset.
    pub async fn next(&mut self) -> Option<RecordEvent> {
        while !self.finished {
            let item = match &mut self.items {
                Some(items) => items.next().await,
                None => match self.store.watch_from(self.scope.clone(), self.position.clone()).await {
                    Ok(items) => {
                        self.items = Some(items.peekable());
                        continue;
                    }
                    Err(error) => {
                        tracing::debug!(scope = ?self.scope, %error, "watch not available");
                        None
                    }
                },
            };

            let event = match item {
                Some(item) => self.decode_item(item),
                None => self.on_watch_lost().await,
            };

            if event.is_some() {
                return event;
            }
        }

        None
    }

    /// Takes up to `max` changes of claims (`own.*`) that are already queued, so that a caller that has fallen behind
    /// can batch them.
    pub(crate) fn take_queued_claims(&mut self, max: usize) -> Vec<Update> {
        let Some(items) = &mut self.items else { return Vec::new() };

        let is_claim = |item: &WatchItem| matches!(item, WatchItem::Change(entry) if entry.key.starts_with("own."));
        let next_queued = || match Pin::new(&mut *items).next_if(is_claim).now_or_never()?? {
            WatchItem::Change(entry) => Some(read_entry(entry)),
            _ => None,
        };

        std::iter::from_fn(next_queued).take(max).flatten().collect()
    }

    /// Handles a lost watch: yields a reset if the store's identity changed, and otherwise backs off.
    async fn on_watch_lost(&mut self) -> Option<RecordEvent> {
        self.items = None;

        if self.store.identity().await.is_ok_and(|identity| identity != self.identity) {
            self.finished = true;
            return Some(RecordEvent::Reset(
                "the bucket's 'meta' record changed: the bucket was recreated or rolled back".to_owned(),
            ));
        }

        // Jitter keeps the watchers from all retrying at once.
        tokio::time::sleep(self.rng.jittered(self.backoff.delay())).await;
        self.backoff.double();
        None
    }

    fn decode_item(&mut self, item: WatchItem) -> Option<RecordEvent> {
        self.backoff.reset();

        if let Some(error) = unsupported_format(&item) {
            self.finished = true;
            return Some(RecordEvent::Reset(error.to_string()));
        }

        match item {
            WatchItem::Snapshot(entries) => {
                Some(RecordEvent::Snapshot(entries.into_iter().filter_map(read_entry).collect()))
            }
            WatchItem::Change(entry) => read_entry(entry).map(RecordEvent::Change),
            WatchItem::Gap(reason) => {
                tracing::info!(scope = ?self.scope, reason, "watch interrupted");
                None
            }
            WatchItem::Reset(reason) => {
                self.finished = true;
                Some(RecordEvent::Reset(reason))
            }
        }
    }
}

/// Returns an error if `item` contains a `meta` record in an unsupported format. Continuing would show only the records
/// that newer nodes have not yet rewritten.
fn unsupported_format(item: &WatchItem) -> Option<RecordError> {
    let entries = match item {
        WatchItem::Snapshot(entries) => entries.as_slice(),
        WatchItem::Change(entry) => std::slice::from_ref(entry),
        WatchItem::Gap(_) | WatchItem::Reset(_) => return None,
    };

    let key = Key::Meta.text();
    let meta = entries.iter().find(|entry| entry.key == key)?;
    let error = Record::decode(&Key::Meta, meta.value.as_ref()?).err()?;

    matches!(error, RecordError::Format { .. }).then_some(error)
}

/// Decodes an entry. Skips unknown keys and undecodable records. Also skips deletions, because a missing record does
/// not prove that a lease or an ownership has ended.
pub(crate) fn read_entry(entry: Entry) -> Option<Update> {
    let key = Key::parse(&entry.key)?;
    match Record::decode(&key, &entry.value?) {
        Ok(record) => Some(Update { key, revision: entry.revision, record }),
        Err(error) => {
            tracing::error!(%error, "ignoring a record that cannot be decoded");
            None
        }
    }
}

/// Why `meta` could not be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadMetaError {
    /// This version cannot decode the record.
    #[error("{0}")]
    Unreadable(String),
    /// The store did not respond.
    #[error("{0}")]
    Store(String),
}

/// Reads the current records of a scope.
///
/// # Errors
/// [`ReadMetaError::Store`] if the store does not respond.
pub(crate) async fn read_records(store: &dyn Store, scope: WatchScope) -> Result<Vec<Update>, ReadMetaError> {
    let store_error = |reason: String| ReadMetaError::Store(reason);
    let mut items = store.watch(scope).await.map_err(|error| store_error(error.to_string()))?;
    let first = tokio::time::timeout(READ_TIMEOUT, items.next());

    match first.await.map_err(|_| store_error(format!("no response within {READ_TIMEOUT:?}")))? {
        Some(WatchItem::Snapshot(entries)) => Ok(entries.into_iter().filter_map(read_entry).collect()),
        other => Err(store_error(format!("the watch began with an unexpected item: {other:?}"))),
    }
}

/// Reads the current leases in a scope.
pub(crate) async fn read_leases(store: &dyn Store, scope: WatchScope) -> Result<Vec<Lease>, ReadMetaError> {
    let lease = |update: Update| if let Record::Lease(lease) = update.record { Some(lease) } else { None };
    Ok(read_records(store, scope).await?.into_iter().filter_map(lease).collect())
}

/// Reads the current `meta` record, if any.
///
/// # Errors
/// [`ReadMetaError`] if the store does not respond or the record cannot be decoded.
pub async fn read_meta(store: &dyn Store) -> Result<Option<(Revision, Meta)>, ReadMetaError> {
    let store_error = |reason: String| ReadMetaError::Store(reason);
    let read = tokio::time::timeout(READ_TIMEOUT, store.meta()).await;
    let found = read.map_err(|_| store_error(format!("no response within {READ_TIMEOUT:?}")))?;

    let Some(Entry { value: Some(value), revision, .. }) = found.map_err(|error| store_error(error.to_string()))?
    else {
        return Ok(None);
    };

    match Record::decode(&Key::Meta, &value) {
        Ok(Record::Meta(meta)) => Ok(Some((revision, meta))),
        Ok(_) => Ok(None),
        Err(error) => Err(ReadMetaError::Unreadable(error.to_string())),
    }
}
