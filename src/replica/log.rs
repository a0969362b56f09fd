//! The in-memory log of a partition's recent writes, from which a slightly lagging replica catches up.
//!
//! The log has no gaps and is bounded in bytes. A pin extends the bound while a follower still needs older writes.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};

#[cfg(feature = "guard-switches")]
use super::Validate;
use crate::types::{Time, Version};

/// Fixed cost of a change in addition to its body: its version and its queue slot.
pub(super) const CHANGE_BYTES: usize = 64;
/// Estimated heap overhead per change: spare queue capacity, and the body's reference count and allocator rounding.
const HEAP_BYTES: usize = 64;
/// Short bodies share chunks of this fraction (1/n) of the log's bound. By the time a write is trimmed, its memory has
/// left the processor's cache, and freeing each body separately would cost more than applying the write did.
const CHUNK_DIVISOR: usize = 32;
const CHUNK_MAX_BYTES: usize = 4096;
/// A body is short if it takes at most this fraction (1/n) of a chunk, so that chunks fill well.
const SHORT_BODY_DIVISOR: usize = 8;
/// The queue is not shrunk at or below this capacity.
const SHRINK_THRESHOLD: usize = 64;

/// One write, as the owner executed it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicatedChange {
    /// The version that identifies the write.
    pub version: Version,
    /// When the write was executed, on the local clock. Not serialised: the transport sends an age and converts it
    /// back.
    #[serde(skip)]
    pub made: Time,
    /// The effect of the write, in the service's own encoding.
    pub body: Bytes,
}

impl ReplicatedChange {
    /// The bytes that this change counts against size limits.
    pub fn weight(&self) -> usize {
        CHANGE_BYTES + self.body.len()
    }
}

/// Whether `next` can directly follow `previous`: it is the next sequence number of the same epoch, or the first
/// version of a later epoch.
pub(super) fn follows(previous: Version, next: Version) -> bool {
    next == previous.next() || (next.epoch > previous.epoch && next == Version::first_of(next.epoch))
}

/// A contiguous run of a partition's latest writes, bounded in bytes. The newest write is retained whatever its size.
#[derive(Debug, Clone)]
pub(crate) struct Log {
    /// The version just before the oldest retained write.
    base: Version,
    pub(super) entries: VecDeque<LogEntry>,
    /// The running byte total at `base`; see [`LogEntry::total_bytes`].
    pub(super) total_at_base: u64,
    pub(super) max_bytes: usize,
    pub(super) pin: Option<Pin>,
    /// The unused end of the newest chunk.
    chunk: BytesMut,
}

#[derive(Debug, Clone)]
pub(super) struct LogEntry {
    pub(super) change: ReplicatedChange,
    /// Running total of bytes appended, including this write. Subtracting two totals gives the size of a range.
    pub(super) total_bytes: u64,
}

/// Retains writes beyond the log's normal bound, because a follower still needs them.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pin {
    pub(super) after: Version,
    pub(super) max_bytes: usize,
}

impl Log {
    /// Creates an empty log for a replica that has every write up to `base`.
    pub(crate) fn starting_at(base: Version, max_bytes: usize) -> Self {
        Self { base, entries: VecDeque::new(), total_at_base: 0, max_bytes, pin: None, chunk: BytesMut::new() }
    }

    /// The newest version, or the base if the log is empty.
    pub(crate) fn tail(&self) -> Version {
        self.entries.back().map_or(self.base, |newest| newest.change.version)
    }

    /// The version just before the oldest retained write.
    pub(crate) fn base(&self) -> Version {
        self.base
    }

    /// Total weight of the retained writes.
    pub(crate) fn bytes(&self) -> usize {
        (self.total_at_tail() - self.total_at_base) as usize
    }

    /// Estimated memory use, including heap overhead.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes() + self.entries.len() * HEAP_BYTES
    }

    /// Whether `version` is the base or a retained write.
    pub(crate) fn contains(&self, version: Version) -> bool {
        self.index_after(version).is_some()
    }

    /// Appends a write that follows the tail, and trims the oldest ones.
    pub(super) fn push_copy(&mut self, change: &ReplicatedChange) {
        let change = ReplicatedChange { body: self.retain_body(&change.body), ..*change };
        let total_bytes = self.total_at_tail() + change.weight() as u64;
        self.entries.push_back(LogEntry { change, total_bytes });
        self.trim();

        #[cfg(feature = "guard-switches")]
        self.validate();
    }

    /// Returns the writes after `version`, up to `max_bytes`; the first is included whatever its size. Returns `None`
    /// if the log does not contain `version`.
    pub(crate) fn after(&self, version: Version, max_bytes: usize) -> Option<Vec<ReplicatedChange>> {
        let start = self.index_after(version)?;
        let limit = self.total_before(start).saturating_add(max_bytes as u64);
        let fitting = self.entries.range(start..).take_while(|entry| entry.total_bytes <= limit).count();

        Some(self.entries.range(start..).take(fitting.max(1)).map(|entry| entry.change.clone()).collect())
    }

    /// Total weight of the writes after `version`, or `None` if the log does not contain it.
    pub(crate) fn bytes_after(&self, version: Version) -> Option<usize> {
        Some((self.total_at_tail() - self.total_before(self.index_after(version)?)) as usize)
    }

    /// Total weight of the retained writes after `version`, and the time of the oldest.
    pub(super) fn extent_after(&self, version: Version) -> (usize, Option<Time>) {
        let start = self.index_after(version).unwrap_or(0);
        let bytes = (self.total_at_tail() - self.total_before(start)) as usize;

        (bytes, self.entries.get(start).map(|entry| entry.change.made))
    }

    /// Retains the writes after `after` beyond the normal bound, up to `max_bytes` in total. `None` removes the pin.
    pub(super) fn pin(&mut self, after: Option<Version>, max_bytes: usize) {
        self.pin = after.map(|after| Pin { after, max_bytes });
        self.trim();

        #[cfg(feature = "guard-switches")]
        self.validate();
    }

    /// Whether a pinned write was dropped, because the log outgrew the pin's bound.
    pub(super) fn has_outgrown_pin(&self) -> bool {
        self.pin.is_some_and(|pin| pin.after < self.base)
    }

    fn retain_body(&mut self, body: &Bytes) -> Bytes {
        let chunk_bytes = CHUNK_MAX_BYTES.min(self.max_bytes / CHUNK_DIVISOR);
        if body.len() > chunk_bytes / SHORT_BODY_DIVISOR {
            return body.clone();
        }

        if self.chunk.capacity() < body.len() {
            self.chunk = BytesMut::with_capacity(chunk_bytes);
        }

        self.chunk.extend_from_slice(body);
        self.chunk.split().freeze()
    }

    fn trim(&mut self) {
        while self.bytes() > self.max_bytes && self.entries.len() > 1 {
            let Some(oldest) = self.entries.front() else { return };

            let version = oldest.change.version;
            let total_bytes = oldest.total_bytes;

            if self.pin.is_some_and(|pin| pin.after < version && self.bytes() <= pin.max_bytes) {
                return;
            }

            self.base = version;
            self.total_at_base = total_bytes;
            self.entries.pop_front();

            // Release capacity left over from a burst or a pin.
            if self.entries.capacity() > SHRINK_THRESHOLD.max(4 * self.entries.len()) {
                self.entries.shrink_to(2 * self.entries.len());
            }
        }
    }

    /// The running byte total just before index `start`.
    fn total_before(&self, start: usize) -> u64 {
        start
            .checked_sub(1)
            .and_then(|index| self.entries.get(index))
            .map_or(self.total_at_base, |entry| entry.total_bytes)
    }

    fn total_at_tail(&self) -> u64 {
        self.entries.back().map_or(self.total_at_base, |newest| newest.total_bytes)
    }

    /// Index of the first write after `version`.
    fn index_after(&self, version: Version) -> Option<usize> {
        if version == self.base {
            return Some(0);
        }

        // Fast path: sequence numbers within the latest epoch have no gaps, so the index can be computed.
        let tail = self.tail();
        if version.epoch == tail.epoch {
            let index = self
                .entries
                .len()
                .checked_sub(usize::try_from(tail.sequence.checked_sub(version.sequence)?).ok()?.checked_add(1)?)?;

            return (self.entries[index].change.version == version).then_some(index + 1);
        }

        self.entries.binary_search_by(|entry| entry.change.version.cmp(&version)).ok().map(|index| index + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_bodies_are_packed_and_all_bodies_are_returned_unchanged() {
        let mut log = Log::starting_at(Version::default(), 128 * 1024);
        let mut written = Vec::new();
        for number in 0..1000 {
            let body = Bytes::from(vec![number as u8; [100, 0, 512, 513, 5000, 7][number % 6]]);
            let change = ReplicatedChange { version: log.tail().next(), made: Time::ZERO, body };
            log.push_copy(&change);
            assert!(change.body.is_empty() || change.body.is_unique() == (change.body.len() <= 512), "{number}");

            written.push(change);
        }

        written.retain(|change| change.version > log.base());
        assert!((100..200).contains(&written.len()));
        assert_eq!(log.after(log.base(), usize::MAX), Some(written));
    }
}
