//! The change feed's buffer: collects the keys and versions of this node's writes, without values, while there are
//! watchers. `service::publisher` sends them.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, oneshot};

use super::context::CommandContext;
use crate::cache::model::encoding::json_string;
use crate::cache::model::selector::Selector;
use crate::cache::model::tags::tags_of;
use crate::service::{Grant, Release};
use crate::types::{PartitionId, Version};

/// Limit on buffered changes. Beyond it, changes are dropped and watchers are notified, so writers never wait.
const BUFFER_MAX_BYTES: usize = 4 * 1024 * 1024;

/// How long a change of ownership waits for the publisher. If it goes ahead without it, watchers see a gap.
pub(in crate::cache) const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(in crate::cache) struct ChangeFeed {
    pub(in crate::cache) is_watched: AtomicBool,
    state: Mutex<FeedState>,
    /// Notified when there is something to publish.
    pub(in crate::cache) wake: Notify,
}

#[derive(Debug, Default)]
struct FeedState {
    buffer: BufferedChanges,
    owned: BTreeSet<PartitionId>,
    has_ever_owned: bool,
}

#[derive(Debug, Default)]
pub(in crate::cache) struct BufferedChanges {
    /// One JSON object per change.
    pub(in crate::cache) changes: Vec<String>,
    bytes: usize,
    /// Changes were dropped because the buffer was full, or may be undone because a partition was lost.
    pub(in crate::cache) missed: bool,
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

        let quote = |bytes: &[u8]| json_string(&String::from_utf8_lossy(bytes));
        let tags: Vec<String> = tags_of(type_and_tags).map(quote).collect();
        let key = quote(context.key);
        let partition = context.grant.partition;
        let tags = tags.join(",");

        self.add(format!(
            r#"{{"event":"{event}","key":{key},"partition":{partition},"version":"{version}","tags":[{tags}]}}"#
        ));
    }

    pub(super) fn record_invalidation(&self, selector: Selector<'_>, context: &CommandContext<'_>, version: Version) {
        if !self.is_watched() {
            return;
        }

        let quote = |bytes: &[u8]| json_string(&String::from_utf8_lossy(bytes));
        let selector_field = match selector {
            Selector::All => r#""all":true"#.to_owned(),
            Selector::Prefix(prefix) => format!(r#""prefix":{}"#, quote(prefix)),
            Selector::Tag(tag) => format!(r#""tag":{}"#, quote(tag)),
        };

        let partition = context.grant.partition;
        self.add(format!(r#"{{"event":"invalidate",{selector_field},"partition":{partition},"version":"{version}"}}"#));
    }

    pub(super) fn is_watched(&self) -> bool {
        self.is_watched.load(Ordering::Relaxed)
    }

    fn state(&self) -> MutexGuard<'_, FeedState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add(&self, change: String) {
        let mut state = self.state();
        let buffer = &mut state.buffer;
        if buffer.bytes > BUFFER_MAX_BYTES {
            buffer.missed = true;
            return;
        }

        buffer.bytes += change.len() + 1;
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
            state.owned.extend(grants.iter().map(|grant| grant.partition));
            state.has_ever_owned = true;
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

            state.buffer.missed |= reason == Release::Lost && self.is_watched();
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
