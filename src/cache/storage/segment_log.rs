//! In-memory storage for a partition's entries: an append-only log of segments, compacted as entries are removed.
//!
//! Allocating each entry on the heap cannot honour a memory limit, because surviving entries pin pages that are
//! otherwise empty. After a change in value sizes, resident memory doubled (measured with three allocators). The log
//! instead packs live records together and frees whole segments.
//!
//! A record is *live* until it is released, and *dead* from then until its segment is freed. Start at `SegmentLog`.

use std::ops::Range;

use crate::cache::model::item::{Item, NEVER, rewrite_expiry, weight_of_record};
use crate::types::{Time, Version};

/// Approximate number of segments in a full log: few enough for large allocations, and enough that the segments being
/// filled and emptied waste little.
const SEGMENTS: u64 = 64;
const MIN_SEGMENT_BYTES: u64 = 4 * 1024;
const MAX_SEGMENT_BYTES: u64 = 256 * 1024;
/// A record of at least this fraction (1/n) of a segment gets its own segment, so that shared segments fill well.
const OWN_SEGMENT_DIVISOR: usize = 8;
/// Dead bytes are tolerated up to this fraction (1/n) of the live bytes. Tolerating more means less copying.
const DEAD_BYTES_DIVISOR: u64 = 12;

/// The bits for the length and for the offset of a record in a shared segment.
const LEN_BITS: u32 = (MAX_SEGMENT_BYTES / OWN_SEGMENT_DIVISOR as u64).ilog2();
const OFFSET_BITS: u32 = MAX_SEGMENT_BYTES.ilog2();
const IS_LONG: u64 = 1 << (LEN_BITS + OFFSET_BITS);
const HAS_DEADLINE: u64 = IS_LONG << 1;
const SEGMENT_SHIFT: u32 = HAS_DEADLINE.ilog2() + 1;

/// The location of a record in the log, packed because there is one per entry.
///
/// From the lowest bit: the length, the offset, `IS_LONG`, `HAS_DEADLINE` and the segment. A long record has its own
/// segment and needs no offset, so its length uses those bits too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RecordLocation(u64);

impl RecordLocation {
    fn of(item: &Item<'_>, segment: u32, offset: usize) -> Self {
        let len = item.record_len() as u64;
        let start = if len >> LEN_BITS == 0 { (offset as u64) << LEN_BITS } else { IS_LONG };
        let deadline = if item.deadline == NEVER { 0 } else { HAS_DEADLINE };

        Self(u64::from(segment) << SEGMENT_SHIFT | deadline | start | len)
    }

    /// Whether the item's record has the same length and weight as this one.
    #[inline]
    pub(super) fn fits(self, item: &Item<'_>) -> bool {
        self.len() == item.record_len() as u64 && self.has_deadline() == (item.deadline != NEVER)
    }

    pub(super) fn has_deadline(self) -> bool {
        self.0 & HAS_DEADLINE != 0
    }

    /// The bytes that the entry counts against the memory limit.
    pub(super) fn weight(self) -> u64 {
        weight_of_record(self.len(), self.has_deadline())
    }

    fn segment(self) -> u32 {
        (self.0 >> SEGMENT_SHIFT) as u32
    }

    /// Length of the record.
    fn len(self) -> u64 {
        self.0 & if self.0 & IS_LONG == 0 { (1 << LEN_BITS) - 1 } else { IS_LONG - 1 }
    }

    /// The record's bytes within its segment.
    fn range(self) -> Range<usize> {
        let start = if self.0 & IS_LONG == 0 { (self.0 & (IS_LONG - 1)) >> LEN_BITS } else { 0 };
        start as usize..(start + self.len()) as usize
    }
}

#[derive(Debug, Default)]
struct Segment {
    bytes: Vec<u8>,
    live_bytes: usize,
}

#[derive(Debug, Default)]
pub(super) struct SegmentLog {
    segments: Vec<Segment>,
    /// Indexes of unused segments.
    vacant: Vec<u32>,
    /// The segment being filled.
    open: Option<u32>,
    live_bytes: u64,
    /// Bytes of dead records in segments that also have live ones.
    dead_bytes: u64,
    /// The size of new shared segments.
    segment_bytes: usize,
}

impl SegmentLog {
    /// Sizes future segments for a log that holds up to `capacity` bytes.
    pub(super) fn size_for(&mut self, capacity: u64) {
        let size = (capacity / SEGMENTS).clamp(MIN_SEGMENT_BYTES, MAX_SEGMENT_BYTES);
        self.segment_bytes = size.next_power_of_two() as usize;
    }

    pub(super) fn append(&mut self, item: &Item<'_>) -> RecordLocation {
        let len = item.record_len();
        let index = self.segment_for(len);
        let segment = &mut self.segments[index as usize];
        let offset = segment.bytes.len();

        item.write(&mut segment.bytes);
        segment.live_bytes += len;
        self.live_bytes += len as u64;

        RecordLocation::of(item, index, offset)
    }

    /// Replaces the record at `location` with an item that `fits` there, which leaves nothing to compact.
    #[inline(always)]
    pub(super) fn overwrite(&mut self, location: RecordLocation, item: &Item<'_>) {
        item.overwrite(&mut self.segments[location.segment() as usize].bytes[location.range()]);
    }

    /// Reads a record, which must not have been released.
    #[inline(always)]
    pub(super) fn read(&self, location: RecordLocation) -> Item<'_> {
        Item::read(&self.segments[location.segment() as usize].bytes[location.range()])
    }

    /// Combines a byte from each of the record's first cache lines.
    pub(super) fn sample(&self, location: RecordLocation) -> u8 {
        let record = &self.segments[location.segment() as usize].bytes[location.range()];
        [0, 64, 128, 192].into_iter().fold(0, |bits, offset| bits ^ record[offset.min(record.len() - 1)])
    }

    /// Changes a record's version and deadline, and returns its possibly new location.
    pub(super) fn rewrite_expiry(
        &mut self,
        location: RecordLocation,
        version: Version,
        deadline: Time,
    ) -> RecordLocation {
        let record = &mut self.segments[location.segment() as usize].bytes[location.range()];
        if rewrite_expiry(record, version, deadline) {
            return location;
        }

        // The header's length changes, so the record cannot be rewritten in place.
        let record = record.to_vec();
        self.release(location);
        self.append(&Item { version, deadline, ..Item::read(&record) })
    }

    /// Marks a record as dead, and frees its segment if no live records remain.
    pub(super) fn release(&mut self, location: RecordLocation) {
        let segment = &mut self.segments[location.segment() as usize];
        segment.live_bytes -= location.len() as usize;
        self.live_bytes -= location.len();
        self.dead_bytes += location.len();

        if segment.live_bytes == 0 {
            self.take_bytes(location.segment());
            self.vacant.push(location.segment());
        }
    }

    /// If there are too many dead bytes, removes the segment with the most and returns it. The locations of all its
    /// records become invalid; the caller must re-add the live ones with [`SegmentLog::append`], and then call
    /// [`SegmentLog::free`]. Until then, no new location equals one of the invalid ones.
    pub(super) fn take_sparse(&mut self) -> Option<DetachedSegment> {
        // Count dead records and not unused space, so that each step makes progress and compaction terminates.
        if self.dead_bytes <= (self.live_bytes / DEAD_BYTES_DIVISOR).max(self.segment_bytes as u64) {
            return None;
        }

        let index = (0..self.segments.len() as u32)
            .filter(|index| Some(*index) != self.open && self.dead_bytes_in(*index) > 0)
            .max_by_key(|index| self.dead_bytes_in(*index))?;

        let live_bytes = self.segments[index as usize].live_bytes as u64;
        let bytes = self.take_bytes(index);
        self.live_bytes -= live_bytes;

        Some(DetachedSegment { segment: index, bytes })
    }

    /// Frees a compacted segment, and makes its index available for reuse.
    pub(super) fn free(&mut self, segment: DetachedSegment) {
        self.vacant.push(segment.segment);
    }

    fn dead_bytes_in(&self, index: u32) -> usize {
        let segment = &self.segments[index as usize];
        segment.bytes.len() - segment.live_bytes
    }

    /// Empties a segment, and returns its bytes.
    fn take_bytes(&mut self, index: u32) -> Vec<u8> {
        self.dead_bytes -= self.dead_bytes_in(index) as u64;
        let segment = std::mem::take(&mut self.segments[index as usize]);

        if self.open == Some(index) {
            self.open = None;
        }

        segment.bytes
    }

    /// A segment with room for a record of this length.
    fn segment_for(&mut self, len: usize) -> u32 {
        if len >= self.segment_bytes / OWN_SEGMENT_DIVISOR {
            return self.add_segment(len);
        }

        if let Some(open) = self.open {
            let bytes = &self.segments[open as usize].bytes;
            if bytes.capacity() - bytes.len() >= len {
                return open;
            }
        }

        let index = self.add_segment(self.segment_bytes);
        self.open = Some(index);
        index
    }

    fn add_segment(&mut self, bytes: usize) -> u32 {
        let segment = Segment { bytes: Vec::with_capacity(bytes), live_bytes: 0 };

        if let Some(index) = self.vacant.pop() {
            self.segments[index as usize] = segment;
            return index;
        }

        self.segments.push(segment);
        (self.segments.len() - 1) as u32
    }
}

/// A segment removed from the log for compaction.
#[derive(Debug)]
pub(super) struct DetachedSegment {
    segment: u32,
    bytes: Vec<u8>,
}

impl DetachedSegment {
    /// All its records, including dead ones, with their former locations.
    pub(super) fn records(&self) -> impl Iterator<Item = (RecordLocation, Item<'_>)> {
        let mut offset = 0;
        std::iter::from_fn(move || {
            let rest = &self.bytes[offset..];
            if rest.is_empty() {
                return None;
            }

            let item = Item::read(rest);
            let location = RecordLocation::of(&item, self.segment, offset);
            offset += location.len() as usize;

            Some((location, item))
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::HashMap;
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::cache::model::item::WrittenAt;

    fn item<'a>(key: &'a [u8], value: &'a [u8]) -> Item<'a> {
        let written = WrittenAt::before(Time::ZERO, Duration::ZERO);
        Item { key, value, content_type: b"", version: Version::default(), deadline: NEVER, written }
    }

    fn compact(log: &mut SegmentLog, locations: &mut HashMap<u8, (RecordLocation, usize)>) {
        while let Some(segment) = log.take_sparse() {
            for (location, item) in segment.records() {
                let (current, _) = locations.get_mut(&item.key[0]).unwrap();
                if *current == location {
                    *current = log.append(&item);
                }
            }

            log.free(segment);
        }
    }

    #[test]
    fn records_on_both_sides_of_the_longest_shared_length_are_read_back() {
        let mut log = SegmentLog::default();
        let bytes = vec![7; 1 << 20];
        log.size_for(u64::MAX);

        let header_and_key_len = item(b"k", b"").record_len();

        // The first nine records fill the largest segment almost to its last offset.
        let lens = [[32_767; 7].as_slice(), &[32_753, 22, 22, 32_768, 32_769, 1 << 20]].concat();
        let items: Vec<_> = lens.iter().map(|len| item(b"k", &bytes[..len - header_and_key_len])).collect();
        let locations: Vec<_> = items.iter().map(|item| log.append(item)).collect();
        assert_eq!(locations[8].range().end as u64, MAX_SEGMENT_BYTES);

        for (item, location) in items.iter().zip(locations) {
            assert!(log.read(location) == *item && location.fits(item) && location.weight() == item.weight());
        }
    }

    proptest! {
        /// Random overwrites scatter dead bytes over all segments.
        #[test]
        fn dead_bytes_stay_few_and_live_records_stay_whole(
            writes in prop::collection::vec((0u8..50, 0usize..3000), 1..600),
        ) {
            let mut log = SegmentLog::default();
            let mut locations = HashMap::new();
            log.size_for(0);
            for (key, len) in writes {
                let value = vec![key; len];
                let location = log.append(&item(&[key], &value));
                if let Some((old, _)) = locations.insert(key, (location, len)) {
                    log.release(old);
                }
                compact(&mut log, &mut locations);
                prop_assert!(log.dead_bytes <= log.live_bytes / DEAD_BYTES_DIVISOR + log.segment_bytes as u64);
            }
            for (key, (location, len)) in &locations {
                let value = vec![*key; *len];
                let key = [*key];
                prop_assert_eq!(log.read(*location), item(&key, &value));
            }
            locations.values().for_each(|(location, _)| log.release(*location));
            prop_assert_eq!((log.live_bytes, log.dead_bytes), (0, 0));
            prop_assert!(log.segments.iter().all(|segment| segment.bytes.capacity() == 0));
        }
    }
}
