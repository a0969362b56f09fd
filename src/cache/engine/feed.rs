//! The change feed's buffer: collects the keys and versions of this node's writes, without values, while there are
//! watchers. `service::publisher` sends them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use tokio::sync::Notify;

use super::context::CommandContext;
use crate::cache::model::encoding::json_string;
use crate::cache::model::selector::Selector;
use crate::cache::model::tags::tags_of;
use crate::types::Version;

/// Limit on buffered changes. Beyond it, changes are dropped and watchers are notified, so writers never wait.
const BUFFER_MAX_BYTES: usize = 4 * 1024 * 1024;

#[derive(Debug, Default)]
pub(in crate::cache) struct ChangeFeed {
    pub(in crate::cache) is_watched: AtomicBool,
    buffer: Mutex<BufferedChanges>,
    /// Notified when a change is buffered.
    pub(in crate::cache) wake: Notify,
}

#[derive(Debug, Default)]
pub(in crate::cache) struct BufferedChanges {
    /// One JSON object per change.
    pub(in crate::cache) changes: Vec<String>,
    bytes: usize,
    /// Changes were dropped because the buffer was full.
    pub(in crate::cache) missed: bool,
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
        let (key, partition, tags) = (quote(context.key), context.grant.partition, tags.join(","));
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

    fn add(&self, change: String) {
        let mut buffer = self.buffer.lock().unwrap_or_else(PoisonError::into_inner);
        if buffer.bytes > BUFFER_MAX_BYTES {
            buffer.missed = true;
            return;
        }
        buffer.bytes += change.len() + 1;
        buffer.changes.push(change);
        drop(buffer);
        self.wake.notify_one();
    }

    pub(in crate::cache) fn take(&self) -> BufferedChanges {
        std::mem::take(&mut *self.buffer.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
