//! Publishes the change feed while there are watchers.
//!
//! Watchers announce themselves every few seconds on `<ring>.watch`. Each node then publishes on
//! `<ring>.changes.<node>`. Messages are numbered, so a watcher can detect gaps.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;

use crate::cache::engine::feed::BufferedChanges;
use crate::cache::engine::store::CacheStore;
use crate::cache::protocol::subjects::{interest_subject, node_changes_subject};
use crate::rpc::{Bus, BusError, Message, Subscription};
use crate::types::{NodeName, RingName, Time, run_catching_panic};

/// How long a watcher's announcement is valid.
const WATCH_TTL: Duration = Duration::from_secs(15);

/// Approximate maximum size of a message.
const MAX_MESSAGE_BYTES: usize = 128 * 1024;

/// Changes within this interval are batched.
const LINGER: Duration = Duration::from_millis(2);

/// Delay before resubscribing, and the interval at which `watched_until` is checked.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

const SUBSCRIPTION_CAPACITY: usize = 1024;

/// Publishes the changes of one incarnation of a node.
struct ChangePublisher<'a> {
    store: &'a CacheStore,
    node: &'a NodeName,
    bus: Arc<dyn Bus>,
    subject: String,
    /// A random ID that tells watchers when the message numbers have restarted. Sent as `life`.
    incarnation: u64,
    /// The number of the last message.
    sequence: u64,
    /// When the latest announcement by a watcher expires.
    watched_until: Time,
}

/// Publishes the store's changes. Never returns.
pub(super) async fn run(store: &CacheStore, node: &NodeName, bus: Arc<dyn Bus>, ring: RingName) {
    let subject = node_changes_subject(&ring, node);
    let incarnation = store.random_u64();
    let mut publisher =
        ChangePublisher { store, node, bus, subject, incarnation, sequence: 0, watched_until: Time::ZERO };
    loop {
        match publisher.bus.subscribe(&interest_subject(&ring), None, SUBSCRIPTION_CAPACITY).await {
            Ok(announcements) => {
                if run_catching_panic("change publisher", publisher.run(announcements)).await {
                    // Skip a number, so that watchers see a gap.
                    publisher.sequence += 1;
                }
            }
            Err(error) => tracing::debug!(%error, "cannot subscribe to watch requests; retrying"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

impl ChangePublisher<'_> {
    async fn run(&mut self, mut announcements: Subscription) {
        let store = self.store;
        let feed = &store.feed;
        loop {
            let is_watched = store.now() < self.watched_until;
            if feed.is_watched.swap(is_watched, Ordering::Relaxed) && !is_watched {
                // The last announcement has just expired, so changes are no longer collected.
                drop(feed.take());
                // Skip a number, so that a watcher whose announcement was merely late sees a gap.
                self.sequence += 1;
            }
            let published = tokio::select! {
                message = announcements.next() => match message {
                    Some(_) => {
                        self.watched_until = store.now() + WATCH_TTL;
                        feed.is_watched.store(true, Ordering::Relaxed);
                        // Publish even without changes, so that watchers learn the current number.
                        self.publish(feed.take()).await
                    }
                    None => return,
                },
                () = feed.wake.notified() => {
                    tokio::time::sleep(LINGER).await;
                    self.publish(feed.take()).await
                }
                () = tokio::time::sleep(RETRY_INTERVAL), if is_watched => Ok(()),
            };
            if let Err(error) = published {
                tracing::debug!(%error, "cannot publish changes to watchers");
            }
        }
    }

    /// Publishes the changes in as many messages as they need, and at least one.
    async fn publish(&mut self, BufferedChanges { changes, mut missed, .. }: BufferedChanges) -> Result<(), BusError> {
        let mut changes = changes.into_iter().peekable();
        loop {
            let mut body = String::new();
            while let Some(change) =
                changes.next_if(|next| body.is_empty() || body.len() + next.len() < MAX_MESSAGE_BYTES)
            {
                body.push_str(if body.is_empty() { "" } else { "," });
                body.push_str(&change);
            }
            self.sequence += 1;
            let (node, id, sequence) = (self.node, self.incarnation, self.sequence);
            let payload = format!(
                r#"{{"node":"{node}","life":"{id:016x}","number":{sequence},"missed":{missed},"changes":[{body}]}}"#
            );
            missed = false;
            let subject = self.subject.clone();
            self.bus.publish(Message { subject, payload: Bytes::from(payload), ..Message::default() }).await?;
            if changes.peek().is_none() {
                return Ok(());
            }
        }
    }
}
