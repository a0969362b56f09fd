//! The change feed's buffer: collects the keys and versions of this node's writes, without values, while there are
//! watchers. `service::publisher` sends them.
//!
//! Expiries are collected only while a watcher asks for them. They are not writes: each replica removes its own entries,
//! and only the owner reports that. An entry can therefore expire unreported between two owners, so a new owner reports
//! a gap in the expiries. An evicted entry never expires, so those watchers also get a summary of the evictions.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};

use super::context::CommandContext;
use crate::cache::model::encoding::json_string;
use crate::cache::model::hashing::key_hash;
use crate::cache::model::item::Item;
use crate::cache::model::selector::Selector;
use crate::cache::model::tags::tags_of;
use crate::cache::protocol::evictions::EvictionSummary;
use crate::cache::storage::bounded_map::RemovalCause;
use crate::service::{Grant, Release};
use crate::types::{PartitionId, Version, key_text};

/// Limit on buffered writes, and on expiries. Beyond it, they are dropped and watchers are notified, so writers never
/// wait.
const BUFFER_MAX_BYTES: usize = 4 * 1024 * 1024;

/// How long a change of ownership waits for the publisher. If it goes ahead without it, watchers see a gap.
pub(in crate::cache) const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(in crate::cache) struct ChangeFeed {
    pub(in crate::cache) is_watched: AtomicBool,
    pub(in crate::cache) is_expiry_watched: AtomicBool,
    state: Mutex<FeedState>,
    /// Notified when there is something to publish.
    pub(in crate::cache) wake: Notify,
}

#[derive(Debug, Default)]
struct FeedState {
    buffer: BufferedChanges,
    owned: BTreeMap<PartitionId, Grant>,
    has_ever_owned: bool,
}

#[derive(Debug)]
pub(in crate::cache) struct BufferedChange {
    pub(in crate::cache) json: String,
    pub(in crate::cache) is_expiry: bool,
    /// `None` for an invalidation.
    pub(in crate::cache) key_hash: Option<u64>,
}

/// The part of the buffer that either writes or expiries take, so that a burst of one kind drops none of the other.
#[derive(Debug, Default)]
pub(in crate::cache) struct BufferShare {
    bytes: usize,
    /// Changes were dropped because the share was full, or are in doubt because of a change of ownership.
    pub(in crate::cache) missed: bool,
}

#[derive(Debug, Default)]
pub(in crate::cache) struct BufferedChanges {
    pub(in crate::cache) changes: Vec<BufferedChange>,
    pub(in crate::cache) writes: BufferShare,
    pub(in crate::cache) expiries: BufferShare,
    pub(in crate::cache) evicted: EvictionSummary,
    /// The node owned no partition after these changes.
    pub(in crate::cache) is_idle: bool,
    /// To be dropped once NATS has received the changes.
    pub(in crate::cache) flush_waiters: Vec<oneshot::Sender<()>>,
}

impl ChangeFeed {
    /// Records a write or delete. Call it under the partition's lock, so that changes are in version order.
    ///
    /// `type_and_tags` is the entry's stored content type, which carries its tags as a suffix (see `model::tags`). Only
    /// the tags are reported.
    pub(super) fn record_change(
        &self,
        event: &str,
        context: &CommandContext<'_>,
        version: Version,
        type_and_tags: &[u8],
    ) {
        if !self.is_watched() {
            return;
        }

        let fields = entry_fields(context.grant.partition, context.key, version, type_and_tags);
        let json = format!(r#"{{"event":"{event}",{fields}}}"#);

        self.add(BufferedChange { json, is_expiry: false, key_hash: Some(key_hash(context.key)) });
    }

    /// Records an expiry or an eviction, if this node owns the entry. Call it under the partition's lock.
    pub(super) fn record_removal(&self, partition: PartitionId, item: &Item<'_>, cause: RemovalCause) {
        if !self.is_expiry_watched() {
            return;
        }

        let mut state = self.state();
        let Some(grant) = state.owned.get(&partition) else { return };

        // The next message carries this, at the latest a heartbeat.
        if cause == RemovalCause::Eviction {
            state.buffer.evicted.add(item.key, tags_of(item.content_type));
            return;
        }

        // Without a lease, the entry may have been renewed at another owner.
        if !grant.is_current() {
            state.buffer.expiries.missed = true;
            return;
        }

        let epoch = grant.epoch();
        drop(state);

        let fields = entry_fields(partition, item.key, item.version, item.content_type);
        let json = format!(r#"{{"event":"expire",{fields},"epoch":{epoch}}}"#);

        self.add(BufferedChange { json, is_expiry: true, key_hash: Some(key_hash(item.key)) });
    }

    pub(super) fn record_invalidation(&self, selector: Selector<'_>, context: &CommandContext<'_>, version: Version) {
        if !self.is_watched() {
            return;
        }

        let selector_field = match selector {
            Selector::All => r#""all":true"#.to_owned(),
            Selector::Prefix(prefix) => format!(r#""prefix":{}"#, quote(prefix)),
            Selector::Tag(tag) => format!(r#""tag":{}"#, quote(tag)),
        };

        let partition = context.grant.partition;
        let json =
            format!(r#"{{"event":"invalidate",{selector_field},"partition":{partition},"version":"{version}"}}"#);

        self.add(BufferedChange { json, is_expiry: false, key_hash: None });
    }

    pub(super) fn is_watched(&self) -> bool {
        self.is_watched.load(Ordering::Relaxed)
    }

    /// Starts to collect expiries, if it has not. The watcher may have begun earlier, so an owner reports a gap.
    pub(in crate::cache) fn watch_expiry(&self) {
        let mut state = self.state();
        let was_watched = self.is_expiry_watched.swap(true, Ordering::Relaxed);

        state.buffer.expiries.missed |= !was_watched && !state.owned.is_empty();
    }

    pub(in crate::cache) fn is_expiry_watched(&self) -> bool {
        self.is_expiry_watched.load(Ordering::Relaxed)
    }

    fn state(&self) -> MutexGuard<'_, FeedState> {
        self.state.lock()
    }

    fn add(&self, change: BufferedChange) {
        let mut state = self.state();
        let buffer = &mut state.buffer;

        let share = if change.is_expiry { &mut buffer.expiries } else { &mut buffer.writes };
        if share.bytes > BUFFER_MAX_BYTES {
            share.missed = true;
            return;
        }

        share.bytes += change.json.len() + 1;
        buffer.changes.push(change);
        drop(state);
        self.wake.notify_one();
    }

    pub(in crate::cache) fn take(&self) -> BufferedChanges {
        let mut state = self.state();
        BufferedChanges { is_idle: state.owned.is_empty(), ..std::mem::take(&mut state.buffer) }
    }

    /// Whether the node can have made any change yet.
    pub(in crate::cache) fn has_ever_owned(&self) -> bool {
        self.state().has_ever_owned
    }

    /// Call this before serving the partitions. Watchers ignore the silence of an idle node, so they must first learn
    /// that it is no longer idle.
    pub(in crate::cache) async fn own(&self, grants: &[Grant]) {
        {
            let mut state = self.state();
            state.owned.extend(grants.iter().map(|grant| (grant.partition, grant.clone())));
            state.has_ever_owned = true;
            state.buffer.expiries.missed |= self.is_expiry_watched();
        }

        self.flush().await;
    }

    /// Call this after the last change to the partitions. A handoff waits until the changes are published, so that they
    /// precede those of the next owner, and are not lost when this node exits.
    pub(in crate::cache) async fn release(&self, grants: &[Grant], reason: Release) {
        {
            let mut state = self.state();
            for grant in grants {
                state.owned.remove(&grant.partition);
            }

            state.buffer.writes.missed |= reason == Release::Lost && self.is_watched();
        }

        // After a loss, the next heartbeat reports the gap.
        if reason == Release::Handoff {
            self.flush().await;
        }
    }

    async fn flush(&self) {
        if !self.is_watched() {
            return;
        }

        let (waiter, flushed) = oneshot::channel();
        {
            let waiters = &mut self.state().buffer.flush_waiters;
            waiters.retain(|waiter| !waiter.is_closed());
            waiters.push(waiter);
        }

        self.wake.notify_one();
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, flushed).await;
    }
}

fn quote(text: &[u8]) -> String {
    json_string(&key_text(text))
}

fn entry_fields(partition: PartitionId, key: &[u8], version: Version, type_and_tags: &[u8]) -> String {
    let key = quote(key);
    let tags: Vec<String> = tags_of(type_and_tags).map(quote).collect();
    let tags = tags.join(",");

    format!(r#""key":{key},"partition":{partition},"version":"{version}","tags":[{tags}]"#)
}
