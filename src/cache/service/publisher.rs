//! Publishes the change feed while there are watchers.
//!
//! Watchers announce themselves every few seconds on `<ring>.watch`. Each node then publishes on
//! `<ring>.changes.<node>`. Messages are numbered, so a watcher can detect gaps, and a watched node sends
//! at least one per second, so a watcher can detect its failure.
//!
//! Expiries have a field of their own, which watchers that did not ask for them ignore.

use std::collections::HashSet;
use std::iter::Peekable;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;

use crate::cache::engine::feed::{BufferedChange, BufferedChanges, FLUSH_TIMEOUT};
use crate::cache::engine::store::CacheStore;
use crate::cache::protocol::evictions::EvictionSummary;
use crate::cache::protocol::subjects::{asks_for_expiry, interest_subject, node_changes_subject};
use crate::rpc::{Bus, BusError, Message, RequestError, Subscription};
use crate::types::{NodeName, RingName, Time, run_catching_panic};

/// How long a watcher's announcement is valid.
const WATCH_TTL: Duration = Duration::from_secs(15);

/// Approximate maximum size of a message.
const MAX_MESSAGE_BYTES: usize = 128 * 1024;

/// Changes within this interval are batched.
const LINGER: Duration = Duration::from_millis(2);

/// Longest silence of a watched node.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// How long a starting node waits for NATS to report that there are no watchers.
const DISCOVERY_TIMEOUT: Duration = Duration::from_millis(250);

/// Delay before resubscribing.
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
    /// The same for the watchers of expiries.
    expiry_watched_until: Time,
}

/// The content of one message. The lists are JSON objects, separated by commas.
#[derive(Default)]
struct MessageBody {
    writes: String,
    expiries: String,
    has_missed_writes: bool,
    has_missed_expiries: bool,
    evicted: EvictionSummary,
    is_idle: bool,
}

impl MessageBody {
    /// Takes the changes for one message. Watchers apply its expiries last, so it ends before a write to an expired key.
    fn take_from(changes: &mut Peekable<impl Iterator<Item = BufferedChange>>) -> Self {
        let mut body = Self::default();
        let mut expired_keys = HashSet::new();

        while let Some(change) = changes.next_if(|next| body.has_room(next) && !expired_keys.contains(&next.key_hash)) {
            let list = if change.is_expiry { &mut body.expiries } else { &mut body.writes };
            list.push_str(if list.is_empty() { "" } else { "," });
            list.push_str(&change.json);

            if change.is_expiry {
                expired_keys.insert(change.key_hash);
            }
        }

        body
    }

    fn has_room(&self, change: &BufferedChange) -> bool {
        let bytes = self.writes.len() + self.expiries.len();
        bytes == 0 || bytes + change.json.len() < MAX_MESSAGE_BYTES
    }
}

/// Publishes the store's changes. Never returns.
pub(super) async fn run(store: &CacheStore, node: &NodeName, bus: Arc<dyn Bus>, ring: RingName) {
    let subject = node_changes_subject(&ring, node);
    let incarnation = store.random_u64();

    // A watcher may be waiting already, and the node can own partitions before that watcher's next announcement.
    store.feed.is_watched.store(true, Ordering::Relaxed);

    // Number 1 tells watchers that no change precedes the message.
    let sequence = u64::from(store.feed.has_ever_owned());
    let watched_until = store.now() + WATCH_TTL;
    let expiry_watched_until = Time::ZERO;
    let mut publisher =
        ChangePublisher { store, node, bus, subject, incarnation, sequence, watched_until, expiry_watched_until };
    let mut is_starting = true;

    loop {
        match publisher.bus.listen(&interest_subject(&ring), None, SUBSCRIPTION_CAPACITY).await {
            Ok(announcements) => {
                if std::mem::take(&mut is_starting) {
                    publisher.discover_watchers().await;
                }

                run_catching_panic("change publisher", publisher.run(announcements)).await;
            }
            Err(error) => tracing::debug!(%error, "cannot subscribe to watch requests; retrying"),
        }

        publisher.stop_collecting();
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

impl ChangePublisher<'_> {
    /// Sends the first message as a request. Watchers do not respond, but NATS does if there are none.
    async fn discover_watchers(&mut self) {
        let is_idle = !self.store.feed.has_ever_owned();
        let payload = self.next_payload(MessageBody { is_idle, ..MessageBody::default() });
        let response = self.bus.request(&self.subject, Default::default(), payload, DISCOVERY_TIMEOUT).await;

        if matches!(response, Err(RequestError::NoResponders(_))) {
            self.watched_until = Time::ZERO;
        }
    }

    async fn run(&mut self, mut announcements: Subscription) {
        let store = self.store;
        let feed = &store.feed;
        loop {
            let is_watched = store.now() < self.watched_until;
            if feed.is_watched.swap(is_watched, Ordering::Relaxed) && !is_watched {
                self.stop_collecting();
            }

            if store.now() >= self.expiry_watched_until {
                feed.is_expiry_watched.store(false, Ordering::Relaxed);
            }

            tokio::select! {
                biased;
                message = announcements.next() => {
                    let Some(message) = message else { return };
                    self.on_announcement(&message.payload);
                }
                () = feed.wake.notified(), if is_watched => tokio::time::sleep(LINGER).await,
                () = tokio::time::sleep(HEARTBEAT_INTERVAL), if is_watched => {}
            }

            // Publish even without changes, so that watchers learn the current number.
            if let Err(error) = self.publish(feed.take()).await {
                tracing::debug!(%error, "cannot publish changes to watchers");
            }
        }
    }

    fn on_announcement(&mut self, payload: &[u8]) {
        let feed = &self.store.feed;

        self.watched_until = self.store.now() + WATCH_TTL;
        feed.is_watched.store(true, Ordering::Relaxed);

        if asks_for_expiry(payload) {
            self.expiry_watched_until = self.watched_until;
            feed.watch_expiry();
        }
    }

    /// Discards the buffer, and skips a number so that any remaining watcher sees a gap.
    fn stop_collecting(&mut self) {
        self.store.feed.is_watched.store(false, Ordering::Relaxed);
        self.store.feed.is_expiry_watched.store(false, Ordering::Relaxed);
        drop(self.store.feed.take());
        self.sequence += 1;
    }

    /// Publishes the changes in as many messages as they need, and at least one.
    async fn publish(&mut self, buffered: BufferedChanges) -> Result<(), BusError> {
        let BufferedChanges { changes, mut writes, mut expiries, mut evicted, is_idle, flush_waiters } = buffered;
        let mut changes = changes.into_iter().peekable();

        loop {
            let mut body = MessageBody::take_from(&mut changes);
            let is_last = changes.peek().is_none();

            body.has_missed_writes = std::mem::take(&mut writes.missed);
            body.has_missed_expiries = std::mem::take(&mut expiries.missed);
            body.is_idle = is_idle && is_last;

            // The summary follows the writes of the evicted entries.
            if is_last {
                body.evicted = std::mem::take(&mut evicted);
            }

            let payload = self.next_payload(body);
            self.bus.publish(Message { subject: self.subject.clone(), payload, ..Message::default() }).await?;

            if is_last {
                break;
            }
        }

        if flush_waiters.is_empty() {
            return Ok(());
        }

        tokio::time::timeout(FLUSH_TIMEOUT, self.bus.flush()).await.unwrap_or(Ok(()))
    }

    fn next_payload(&mut self, body: MessageBody) -> Bytes {
        let MessageBody { writes, expiries, has_missed_writes: missed, has_missed_expiries, evicted, is_idle } = body;

        self.sequence += 1;
        let node = self.node;
        let id = self.incarnation;
        let sequence = self.sequence;
        let head = format_args!(r#""node":"{node}","life":"{id:016x}","number":{sequence},"missed":{missed}"#);

        let evicted = match evicted.is_empty() {
            true => String::new(),
            false => format!(r#","evicted":{}"#, serde_json::json!(evicted)),
        };

        let expiry = match self.store.feed.is_expiry_watched() {
            true => format!(r#","expiry":{{"missed":{has_missed_expiries},"changes":[{expiries}]{evicted}}}"#),
            false => String::new(),
        };

        Bytes::from(format!(r#"{{{head},"changes":[{writes}],"idle":{is_idle}{expiry}}}"#))
    }
}
