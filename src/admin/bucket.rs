//! Reads the bucket through watches, because a lagging JetStream replica may serve a get.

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
use crate::coord::nats::bucket_name;
use crate::coord::{Entry, LeaseState, Revision, Store, WatchItem, WatchScope, WatchStream};
use crate::types::{NodeName, RingName};

/// The merged items of the ring watch and the lease watch.
pub(super) type BucketChanges = BoxStream<'static, WatchItem>;

/// A ring's bucket, with the timeout of each command that uses it. Cheap to clone.
#[derive(Clone)]
pub(super) struct RingBucket {
    pub(super) ring: RingName,
    pub(super) store: Arc<dyn Store>,
    pub(super) timeout: Duration,
}

impl RingBucket {
    /// Runs `work` under the command timeout.
    async fn run_with_timeout<T>(
        &self,
        what: &str,
        work: impl Future<Output = Result<T, AdminError>>,
    ) -> Result<T, AdminError> {
        let limit = self.timeout;
        let timed_out = |_| AdminError::Timeout { what: what.to_owned(), limit };
        tokio::time::timeout(limit, work).await.map_err(timed_out)?
    }

    /// Reads the current state.
    pub(super) async fn read(&self) -> Result<BucketView, AdminError> {
        Ok(self.follow().await?.0)
    }

    /// Reads the current state and returns it with a stream of later changes.
    pub(super) async fn follow(&self) -> Result<(BucketView, BucketChanges), AdminError> {
        self.run_with_timeout("reading the ring's metadata", async {
            let mut state = BucketView::default();
            let ring = self.start_watch(WatchScope::Ring, &mut state).await?;
            let leases = self.start_watch(WatchScope::AllLeases, &mut state).await?;
            if state.meta.is_none() && !state.unreadable.contains_key("meta") {
                return Err(AdminError::NoRing {
                    ring: self.ring.clone(),
                    bucket: bucket_name(&self.ring),
                    what: "is empty",
                });
            }
            if let Some(reason) = state.unreadable.get("meta") {
                return Err(AdminError::Unreadable { key: "meta".to_owned(), reason: reason.clone() });
            }
            Ok((state, merge_by_revision(ring, leases)))
        })
        .await
    }

    async fn start_watch(&self, scope: WatchScope, state: &mut BucketView) -> Result<WatchStream, AdminError> {
        let failed = |reason: String| AdminError::Store(reason);
        let mut items = self.store.watch(scope).await.map_err(|error| failed(error.to_string()))?;
        loop {
            match items.next().await {
                Some(WatchItem::Snapshot(entries)) => {
                    entries.iter().for_each(|entry| _ = state.apply(entry));
                    return Ok(items);
                }
                Some(WatchItem::Change(entry)) => _ = state.apply(&entry),
                Some(WatchItem::Gap(_)) => {}
                Some(WatchItem::Reset(reason)) => return Err(failed(reason)),
                None => return Err(watch_closed()),
            }
        }
    }

    /// Watches until every live lease has been renewed or `limit` passes. Nodes that did not renew are suspects if
    /// `limit` is at least half their lease.
    pub(super) async fn observe(&self, limit: Duration) -> Result<(BucketView, LeaseObservation), AdminError> {
        let (mut state, mut items) = self.follow().await?;
        let mut renewed = BTreeSet::new();
        let watching = tokio::time::timeout(limit, async {
            while not_renewed(&state, &renewed).next().is_some() {
                let Some(item) = items.next().await else { return Err(watch_closed()) };
                for entry in entries(item)? {
                    if state.apply(&entry)
                        && let Some(node) = entry.key.strip_prefix("lease.").and_then(|name| NodeName::new(name).ok())
                    {
                        renewed.insert(node);
                    }
                }
            }
            Ok(())
        });
        if let Ok(Err(error)) = watching.await {
            return Err(error);
        }
        let long_enough = |node: &NodeName| {
            state.leases.get(node).is_some_and(|lease| limit >= Duration::from_millis(lease.lease_ms) / 2)
        };
        let (suspects, too_short): (BTreeSet<NodeName>, BTreeSet<NodeName>) =
            not_renewed(&state, &renewed).partition(|node| long_enough(node));
        Ok((state, LeaseObservation { suspects, conclusive: too_short.is_empty() }))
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

fn not_renewed<'a>(state: &'a BucketView, renewed: &'a BTreeSet<NodeName>) -> impl Iterator<Item = NodeName> + 'a {
    let live = state.leases.iter().filter(|(_, lease)| lease.state == LeaseState::Live);
    live.map(|(node, _)| node.clone()).filter(|node| !renewed.contains(node))
}

/// Merges two watches, taking the lower revision when both are ready, so that a slow reader still sees changes in
/// order. Ends when either watch ends.
fn merge_by_revision(first: WatchStream, second: WatchStream) -> BucketChanges {
    let (mut first, mut second) = (first.peekable(), second.peekable());
    futures::stream::poll_fn(move |context| {
        let ahead = |item: Poll<Option<&WatchItem>>| item.map(|item| item.map(revision_of));
        let (one, two) =
            (ahead(Pin::new(&mut first).poll_peek(context)), ahead(Pin::new(&mut second).poll_peek(context)));
        let take_first = match (one, two) {
            (Poll::Ready(Some(one)), Poll::Ready(Some(two))) => one <= two,
            (Poll::Ready(_), _) => true,
            (Poll::Pending, Poll::Ready(_)) => false,
            (Poll::Pending, Poll::Pending) => return Poll::Pending,
        };
        if take_first { first.poll_next_unpin(context) } else { second.poll_next_unpin(context) }
    })
    .boxed()
}

fn revision_of(item: &WatchItem) -> Revision {
    if let WatchItem::Change(entry) = item { entry.revision } else { Revision::NONE }
}

/// Extracts the entries of a watch item. A bucket reset is an error.
pub(super) fn entries(item: WatchItem) -> Result<Vec<Entry>, AdminError> {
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
