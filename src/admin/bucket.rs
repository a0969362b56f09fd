//! Reads the ring's JetStream key-value bucket. It uses watches rather than gets, because a get may be served by a
//! lagging JetStream replica.
//!
//! Start at `RingBucket::read_and_watch`. It opens two watches, one on the ring's records and one on all leases, and
//! applies their initial snapshots to a `BucketView`.

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;

use super::bucket_view::BucketView;
use super::error::AdminError;
use crate::connect::Connection;
use crate::coord::nats::bucket_name;
use crate::coord::{
    ApprovedDrains, Entry, Key, LeaseState, Record, Revision, Store, WatchItem, WatchScope, WatchStream,
};
use crate::types::{NodeName, RingName};

const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The merged items of the ring watch and the lease watch.
pub(super) type BucketChanges = BoxStream<'static, WatchItem>;

/// A ring's bucket, with the timeout of each command that uses it. Cheap to clone.
#[derive(Clone)]
pub(super) struct RingBucket {
    pub(super) ring: RingName,
    pub(super) store: Arc<dyn Store>,
    pub(super) timeout: Duration,
    /// `None` for a store in memory.
    pub(super) connection: Option<Connection>,
}

impl RingBucket {
    /// Runs `read` under the command timeout, and repeats it while a cluster may be electing a leader.
    async fn run_with_timeout<T, F>(&self, operation: &str, read: impl Fn() -> F) -> Result<T, AdminError>
    where
        F: Future<Output = Result<T, AdminError>>,
    {
        let limit = self.timeout;
        let mut failure = AdminError::Timeout { what: operation.to_owned(), limit };

        let attempts = async {
            loop {
                match read().await {
                    Err(error @ AdminError::Store(_)) if self.may_be_electing() => failure = error,
                    result => return result,
                }

                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        };

        let result = tokio::time::timeout(limit, attempts).await;
        result.unwrap_or(Err(failure))
    }

    fn may_be_electing(&self) -> bool {
        self.connection.as_ref().is_some_and(Connection::may_be_electing)
    }

    /// Reads the current state.
    pub(super) async fn read(&self) -> Result<BucketView, AdminError> {
        let (view, _) = self.read_and_watch().await?;
        Ok(view)
    }

    pub(super) async fn read_exclusive_kind(&self) -> Result<Option<String>, AdminError> {
        let read = || async { self.store.meta().await.map_err(|error| AdminError::Store(error.to_string())) };
        let entry = self.run_with_timeout("reading the ring's metadata", read).await?;

        let Some(value) = entry.and_then(|entry| entry.value) else { return Ok(None) };

        match Record::decode(&Key::Meta, &value) {
            Ok(Record::Meta(meta)) => Ok(meta.exclusive_kind),
            _ => Ok(None),
        }
    }

    pub(super) async fn read_approved_drains(&self) -> Result<ApprovedDrains, AdminError> {
        let read =
            || async { ApprovedDrains::read(&*self.store).await.map_err(|error| AdminError::Store(error.to_string())) };
        self.run_with_timeout("reading the ring's metadata", read).await
    }

    /// Reads the current state and returns it with a stream of later changes.
    pub(super) async fn read_and_watch(&self) -> Result<(BucketView, BucketChanges), AdminError> {
        self.run_with_timeout("reading the ring's metadata", || async {
            let mut view = BucketView::default();
            let ring = self.start_watch(WatchScope::Ring, &mut view).await?;
            let leases = self.start_watch(WatchScope::AllLeases, &mut view).await?;

            if view.meta.is_none() && !view.unreadable.contains_key("meta") {
                return Err(AdminError::NoRing {
                    ring: self.ring.clone(),
                    bucket: bucket_name(&self.ring),
                    what: "is empty",
                });
            }

            if let Some(reason) = view.unreadable.get("meta") {
                return Err(AdminError::Unreadable { key: "meta".to_owned(), reason: reason.clone() });
            }

            Ok((view, merge_by_revision(ring, leases)))
        })
        .await
    }

    /// Opens a watch, and applies its items to `view` up to and including the initial snapshot.
    async fn start_watch(&self, scope: WatchScope, view: &mut BucketView) -> Result<WatchStream, AdminError> {
        let store_error = |reason: String| AdminError::Store(reason);
        let mut changes = self.store.watch(scope).await.map_err(|error| store_error(error.to_string()))?;
        loop {
            match changes.next().await {
                Some(WatchItem::Snapshot(entries)) => {
                    entries.iter().for_each(|entry| _ = view.apply(entry));
                    return Ok(changes);
                }
                Some(WatchItem::Change(entry)) => _ = view.apply(&entry),
                // A gap is followed by a new snapshot, so nothing is lost by ignoring it.
                Some(WatchItem::Gap(_)) => {}
                Some(WatchItem::Reset(reason)) => return Err(store_error(reason)),
                None => return Err(watch_closed()),
            }
        }
    }

    /// Reads the current state, after observing the leases unless `limit` is zero.
    pub(super) async fn observe(&self, limit: Duration) -> Result<(BucketView, LeaseObservation), AdminError> {
        match limit {
            Duration::ZERO => Ok((self.read().await?, LeaseObservation::default())),
            limit => self.observe_leases(limit).await,
        }
    }

    /// Watches until every live lease has been renewed or `limit` passes. A node that did not renew is a *suspect*, one
    /// that may have failed, provided that `limit` is at least half the duration of its lease.
    pub(super) async fn observe_leases(&self, limit: Duration) -> Result<(BucketView, LeaseObservation), AdminError> {
        let (mut view, mut changes) = self.read_and_watch().await?;
        let mut renewed = BTreeSet::new();
        let await_renewals = tokio::time::timeout(limit, async {
            while not_renewed(&view, &renewed).next().is_some() {
                let Some(item) = changes.next().await else { return Err(watch_closed()) };
                for entry in into_entries(item)? {
                    if view.apply(&entry)
                        && let Some(node) = entry.key.strip_prefix("lease.").and_then(|name| NodeName::new(name).ok())
                    {
                        renewed.insert(node);
                    }
                }
            }

            Ok(())
        });

        if let Ok(Err(error)) = await_renewals.await {
            return Err(error);
        }

        let was_watched_long_enough = |node: &NodeName| {
            view.leases.get(node).is_some_and(|lease| limit >= Duration::from_millis(lease.lease_ms) / 2)
        };

        let (suspects, undecided): (BTreeSet<NodeName>, BTreeSet<NodeName>) =
            not_renewed(&view, &renewed).partition(|node| was_watched_long_enough(node));
        Ok((view, LeaseObservation { suspects, conclusive: undecided.is_empty() }))
    }
}

/// The result of observing the leases.
#[derive(Debug, Default)]
pub(super) struct LeaseObservation {
    /// Nodes with a live lease that was not renewed.
    pub(super) suspects: BTreeSet<NodeName>,
    /// Whether the observation was long enough to classify every node.
    pub(super) conclusive: bool,
}

fn not_renewed<'a>(view: &'a BucketView, renewed: &'a BTreeSet<NodeName>) -> impl Iterator<Item = NodeName> + 'a {
    let live = view.leases.iter().filter(|(_, lease)| lease.state == LeaseState::Live);
    live.map(|(node, _)| node.clone()).filter(|node| !renewed.contains(node))
}

/// Merges two watches, taking the lower revision when both are ready, so that a slow reader still sees changes in
/// order. Ends when either watch ends.
fn merge_by_revision(first: WatchStream, second: WatchStream) -> BucketChanges {
    let mut first = first.peekable();
    let mut second = second.peekable();
    futures::stream::poll_fn(move |context| {
        let next_revision = |item: Poll<Option<&WatchItem>>| item.map(|item| item.map(revision_of));
        let first_revision = next_revision(Pin::new(&mut first).poll_peek(context));
        let second_revision = next_revision(Pin::new(&mut second).poll_peek(context));

        let take_first = match (first_revision, second_revision) {
            (Poll::Ready(Some(first_revision)), Poll::Ready(Some(second_revision))) => {
                first_revision <= second_revision
            }
            (Poll::Ready(_), _) => true,
            (Poll::Pending, Poll::Ready(_)) => false,
            (Poll::Pending, Poll::Pending) => return Poll::Pending,
        };

        if take_first { first.poll_next_unpin(context) } else { second.poll_next_unpin(context) }
    })
    .boxed()
}

/// The revision by which an item is ordered. Items other than changes have none, and come first.
fn revision_of(item: &WatchItem) -> Revision {
    if let WatchItem::Change(entry) = item { entry.revision } else { Revision::NONE }
}

/// Extracts the entries of a watch item. A bucket reset is an error.
pub(super) fn into_entries(item: WatchItem) -> Result<Vec<Entry>, AdminError> {
    match item {
        WatchItem::Snapshot(entries) => Ok(entries),
        WatchItem::Change(entry) => Ok(vec![entry]),
        WatchItem::Gap(_) => Ok(Vec::new()),
        WatchItem::Reset(reason) => Err(AdminError::Store(reason)),
    }
}

/// The error for a watch that closed unexpectedly.
pub(super) fn watch_closed() -> AdminError {
    AdminError::Store("the watch on the bucket was closed".to_owned())
}
