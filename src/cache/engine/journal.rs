//! Adds invalidations and a sample of reads to the journal, the ring's optional record of events (`crate::journal`).

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use serde_json::json;

use crate::cache::model::selector::Selector;
use crate::service::JournalBuffer;
use crate::types::{PartitionId, Time, key_text};

/// At most one hit and one miss are journalled per interval.
const SAMPLE_EVERY: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(in crate::cache) struct CacheJournal {
    /// Set only if the node has a journal.
    pub(in crate::cache) buffer: OnceLock<Arc<JournalBuffer>>,
    /// When the next miss and the next hit may be journalled, in nanoseconds on the local clock.
    next_sample_ns: [AtomicU64; 2],
}

impl CacheJournal {
    pub(super) fn sample_read(&self, partition: PartitionId, is_hit: bool, now: Time) {
        let Some(buffer) = self.buffer.get() else { return };

        let advance_if_due = |due_ns| (now.as_nanos() >= due_ns).then(|| (now + SAMPLE_EVERY).as_nanos());

        if self.next_sample_ns[usize::from(is_hit)]
            .try_update(Ordering::Relaxed, Ordering::Relaxed, advance_if_due)
            .is_ok()
        {
            // The key is left out, because it can be a secret, such as a session's ID.
            let fields = json!({ "partition": partition });
            buffer.add(if is_hit { "cache.hit" } else { "cache.miss" }, fields);
        }
    }

    /// Records that one partition has applied an invalidation.
    pub(super) fn invalidated(&self, selector: Selector<'_>) {
        let Some(buffer) = self.buffer.get() else { return };

        let fields = match selector {
            Selector::All => json!({ "all": true }),
            Selector::Prefix(prefix) => json!({ "prefix": key_text(prefix) }),
            Selector::Tag(tag) => json!({ "tag": key_text(tag) }),
        };

        buffer.count("cache.invalidated", &fields.to_string(), || fields);
    }
}
