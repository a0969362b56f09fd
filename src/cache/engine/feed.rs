//! The change feed: publishes the keys and versions of this node's writes, without values, while there are watchers.
//!
//! Watchers announce themselves every few seconds on `<ring>.watch`. Each node then publishes on
//! `<ring>.changes.<node>`. Messages are numbered, so a watcher can detect gaps.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use tokio::sync::Notify;

use super::bans::Selector;
use super::json::json_string;
use super::service::CacheService;
use super::tags::tags_of;
use super::write::Write;
use crate::rpc::{Bus, BusError, Message, Subscription};
use crate::types::{RingName, Time, Version, panics};

/// The subject on which watchers announce themselves.
pub(super) fn interest_subject(ring: &RingName) -> String {
    format!("{ring}.watch")
}

/// The wildcard subject for the changes of all nodes.
pub(super) fn changes_subject(ring: &RingName) -> String {
    format!("{ring}.changes.*")
}

/// How long a watcher's announcement is valid.
const WATCH_TTL: Duration = Duration::from_secs(15);
/// Limit on buffered changes. Beyond it, changes are dropped and watchers are notified, so writers never wait.
const BUFFER_MAX_BYTES: usize = 4 * 1024 * 1024;
/// Approximate maximum size of a message.
const MESSAGE_BYTES: usize = 128 * 1024;
/// Changes within this interval are batched.
const LINGER: Duration = Duration::from_millis(2);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const CAPACITY: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct ChangeFeed {
    is_watched: AtomicBool,
    buffer: Mutex<BufferedChanges>,
    wake: Notify,
}

#[derive(Debug, Default)]
struct BufferedChanges {
    changes: Vec<String>,
    bytes: usize,
    missed: bool,
}

impl ChangeFeed {
    /// Records a write or delete. Call it under the partition's lock, so that changes are in version order.
    pub(super) fn record_change(&self, event: &str, write: &Write<'_>, version: Version, content_type: &[u8]) {
        if !self.is_watched() {
            return;
        }
        let text = |bytes: &[u8]| json_string(&String::from_utf8_lossy(bytes));
        let tags: Vec<String> = tags_of(content_type).map(text).collect();
        let (key, partition, tags) = (text(write.key), write.grant.partition, tags.join(","));
        self.add(format!(
            r#"{{"event":"{event}","key":{key},"partition":{partition},"version":"{version}","tags":[{tags}]}}"#
        ));
    }

    pub(super) fn record_invalidation(&self, selector: Selector<'_>, write: &Write<'_>, version: Version) {
        if !self.is_watched() {
            return;
        }
        let text = |bytes: &[u8]| json_string(&String::from_utf8_lossy(bytes));
        let what = match selector {
            Selector::All => r#""all":true"#.to_owned(),
            Selector::Prefix(prefix) => format!(r#""prefix":{}"#, text(prefix)),
            Selector::Tag(tag) => format!(r#""tag":{}"#, text(tag)),
        };
        let partition = write.grant.partition;
        self.add(format!(r#"{{"event":"invalidate",{what},"partition":{partition},"version":"{version}"}}"#));
    }

    pub(super) fn is_watched(&self) -> bool {
        self.is_watched.load(Ordering::Relaxed)
    }

    fn add(&self, change: String) {
        let mut waiting = self.buffer.lock().unwrap_or_else(PoisonError::into_inner);
        if waiting.bytes > BUFFER_MAX_BYTES {
            waiting.missed = true;
            return;
        }
        waiting.bytes += change.len() + 1;
        waiting.changes.push(change);
        drop(waiting);
        self.wake.notify_one();
    }

    fn take(&self) -> BufferedChanges {
        std::mem::take(&mut *self.buffer.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Publishes the changes of one incarnation of a node.
struct ChangePublisher {
    service: Arc<CacheService>,
    bus: Arc<dyn Bus>,
    subject: String,
    /// Distinguishes this incarnation from others of the same node.
    incarnation: u64,
    number: u64,
    watched_until: Time,
}

impl CacheService {
    /// Publishes this node's changes to the ring's watchers until the future is dropped. Run it alongside the node.
    pub async fn keep_telling(self: Arc<Self>, bus: Arc<dyn Bus>, ring: RingName) {
        let subject = format!("{ring}.changes.{}", self.node());
        let incarnation = self.store().random_u64();
        let mut publisher =
            ChangePublisher { service: self, bus, subject, incarnation, number: 0, watched_until: Time::ZERO };
        loop {
            match publisher.bus.subscribe(&interest_subject(&ring), None, CAPACITY).await {
                Ok(announcements) => {
                    if panics("change publisher", publisher.run(announcements)).await {
                        // Skip a number, so that watchers see a gap.
                        publisher.number += 1;
                    }
                }
                Err(error) => tracing::debug!(%error, "cannot subscribe to watch requests; retrying"),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

impl ChangePublisher {
    async fn run(&mut self, mut announcements: Subscription) {
        let service = Arc::clone(&self.service);
        let feed = &service.store().feed;
        loop {
            let is_watched = service.now() < self.watched_until;
            if feed.is_watched.swap(is_watched, Ordering::Relaxed) && !is_watched {
                drop(feed.take());
                // Skip a number, so that a watcher that was merely slow sees a gap.
                self.number += 1;
            }
            let published = tokio::select! {
                message = announcements.next() => match message {
                    Some(_) => {
                        self.watched_until = service.now() + WATCH_TTL;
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

    async fn publish(&mut self, BufferedChanges { changes, mut missed, .. }: BufferedChanges) -> Result<(), BusError> {
        let mut changes = changes.into_iter().peekable();
        loop {
            let mut body = String::new();
            while let Some(change) = changes.next_if(|next| body.is_empty() || body.len() + next.len() < MESSAGE_BYTES)
            {
                body.push_str(if body.is_empty() { "" } else { "," });
                body.push_str(&change);
            }
            self.number += 1;
            let (node, life, number) = (self.service.node(), self.incarnation, self.number);
            let payload = format!(
                r#"{{"node":"{node}","life":"{life:016x}","number":{number},"missed":{missed},"changes":[{body}]}}"#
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
