//! A cache entry, its record format in the in-memory log, and its memory weight.
//!
//! The *log* here is the `storage::segment_log` that holds a partition's entries, not the replication log. An entry's
//! *weight* is the number of bytes that it counts against the memory limit. Start at `Item`.

use std::time::Duration;

use super::encoding::{nanos, put};
use crate::types::{Epoch, Time, Version};

/// Per-entry overhead beyond the record: its hash table slots, including slack after growth, and its share of the
/// history of recently evicted keys that the eviction policy keeps. `tests/cache_memory.rs` checks that this is enough.
const SLOT_BYTES: u64 = 94;
/// Extra overhead of an entry with a TTL: its slot in the deadline index.
const DEADLINE_BYTES: u64 = 64;
/// The most weight that an entry can gain from a new version and deadline.
pub(in crate::cache) const EXPIRY_CHANGE_MAX_BYTES: u64 = DEADLINE_BYTES + (HEADER_MAX_BYTES - header_len(0)) as u64;

/// A write time on the local clock, in nanoseconds. It is signed, because an entry can be older than this machine's
/// uptime.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::cache) struct WrittenAt(i64);

impl WrittenAt {
    pub(in crate::cache) const EARLIEST: Self = Self(i64::MIN);

    /// The time `age` before `now`.
    pub(in crate::cache) fn before(now: Time, age: Duration) -> Self {
        Self::nanos_before(now, nanos(age))
    }

    /// The time `age_ns` nanoseconds before `now`.
    pub(in crate::cache) fn nanos_before(now: Time, age_ns: u64) -> Self {
        Self((now.as_nanos() as i64).saturating_sub(i64::try_from(age_ns).unwrap_or(i64::MAX)))
    }

    /// The time elapsed until `now`; zero if the write happened just after `now` was read.
    pub(in crate::cache) fn age(self, now: Time) -> Duration {
        Duration::from_nanos((now.as_nanos() as i64).saturating_sub(self.0).max(0).unsigned_abs())
    }
}

/// Field widths of the narrow header, which fits most entries.
///
/// A record starts with a flags byte (`IS_WIDE`, `HAS_DEADLINE`). Then come, little-endian and in these widths, the
/// epoch, the sequence, and the lengths of the key, content type and value. The write time and the optional deadline
/// follow with 8 bytes each, and then the key, content type and value. Records never leave the process, so the format
/// can change freely.
const NARROW: Widths = [4, 4, 1, 1, 2];
const WIDE: Widths = [8, 8, 2, 2, 4];
const IS_WIDE: u8 = 1;
const HAS_DEADLINE: u8 = 2;
const HEADER_MAX_BYTES: usize = header_len(IS_WIDE | HAS_DEADLINE);

/// The widths in bytes of the epoch, the sequence, and the lengths of the key, content type and value.
type Widths = [usize; 5];

/// The length of a header with these flags.
const fn header_len(flags: u8) -> usize {
    fields_len(if flags & IS_WIDE == 0 { NARROW } else { WIDE }) + if flags & HAS_DEADLINE == 0 { 0 } else { 8 }
}

/// The length of a header without a deadline: the flags byte, the variable-width fields and the write time.
const fn fields_len([epoch, sequence, key, content_type, value]: Widths) -> usize {
    1 + epoch + sequence + key + content_type + value + 8
}

/// Reads a little-endian number of `width` bytes, and advances `bytes` past it.
#[inline(always)] // Compiles to a single load when the width is constant.
fn take_number(bytes: &mut &[u8], width: usize) -> u64 {
    let mut number = [0; 8];
    number[..width].copy_from_slice(&bytes[..width]);
    *bytes = &bytes[width..];

    u64::from_le_bytes(number)
}

/// Reads the variable-width fields and the write time, and advances `record` past them.
#[inline(always)]
fn take_fields(record: &mut &[u8], widths: Widths) -> ([u64; 5], WrittenAt) {
    // One bounds check covers all fields.
    let (fields, rest) = record.split_at(fields_len(widths));
    let mut fields = &fields[1..];
    let mut numbers = [0; 5];

    for (number, width) in numbers.iter_mut().zip(widths) {
        *number = take_number(&mut fields, width);
    }

    *record = rest;
    (numbers, WrittenAt(take_number(&mut fields, 8) as i64))
}

/// An entry that borrows its bytes from a request, a snapshot or the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::cache) struct Item<'a> {
    pub(in crate::cache) key: &'a [u8],
    pub(in crate::cache) value: &'a [u8],
    /// The stored form of the content type: the media type (empty for JSON), followed by any tags.
    pub(in crate::cache) content_type: &'a [u8],
    pub(in crate::cache) version: Version,
    /// Expiry time; [`NEVER`] if it has no TTL.
    pub(in crate::cache) deadline: Time,
    pub(in crate::cache) written: WrittenAt,
}

impl<'a> Item<'a> {
    pub(in crate::cache) fn is_expired(&self, now: Time) -> bool {
        self.deadline <= now
    }

    /// The remaining TTL, if it has one.
    pub(in crate::cache) fn remaining(&self, now: Time) -> Option<Duration> {
        (self.deadline != NEVER).then(|| self.deadline.since(now))
    }

    /// The variable-width header fields, in the order of [`Widths`].
    fn header_numbers(&self) -> [u64; 5] {
        let Self { version, key, content_type, value, .. } = self;
        [version.epoch.get(), version.sequence, key.len() as u64, content_type.len() as u64, value.len() as u64]
    }

    #[inline]
    fn flags(&self) -> u8 {
        let numbers = self.header_numbers();
        let overflow = (0..NARROW.len()).fold(0, |bits, field| bits | numbers[field] >> (8 * NARROW[field]));
        u8::from(overflow != 0) * IS_WIDE + u8::from(self.deadline != NEVER) * HAS_DEADLINE
    }

    /// The total length of the key, content type and value.
    pub(in crate::cache) fn content_len(&self) -> usize {
        self.key.len() + self.content_type.len() + self.value.len()
    }

    #[inline]
    pub(in crate::cache) fn record_len(&self) -> usize {
        header_len(self.flags()) + self.content_len()
    }

    /// Writes the header to the start of `record`, and returns the rest of `record`.
    #[inline(always)]
    fn put_header<'r>(&self, record: &'r mut [u8]) -> &'r mut [u8] {
        let flags = self.flags();
        let rest = match flags & IS_WIDE {
            0 => self.put_fields(record, flags, NARROW),
            _ => self.put_fields(record, flags, WIDE),
        };

        if flags & HAS_DEADLINE == 0 { rest } else { put(rest, &self.deadline.as_nanos().to_le_bytes()) }
    }

    #[inline(always)] // Compiles to a few stores when the widths are constant.
    fn put_fields<'r>(&self, record: &'r mut [u8], flags: u8, widths: Widths) -> &'r mut [u8] {
        let (fields, rest) = record.split_at_mut(fields_len(widths));
        let mut fields = put(fields, &[flags]);
        for (number, width) in self.header_numbers().into_iter().zip(widths) {
            fields = put(fields, &number.to_le_bytes()[..width]);
        }

        put(fields, &self.written.0.to_le_bytes());
        rest
    }

    /// Appends the entry to `out` as a record.
    pub(in crate::cache) fn write(&self, out: &mut Vec<u8>) {
        let mut header = [0; HEADER_MAX_BYTES];
        let len = HEADER_MAX_BYTES - self.put_header(&mut header).len();
        for part in [&header[..len], self.key, self.content_type, self.value] {
            out.extend_from_slice(part);
        }
    }

    /// Writes the record over another of the same length.
    #[inline(always)] // The caller has just computed the flags.
    pub(in crate::cache) fn overwrite(&self, record: &mut [u8]) {
        let mut rest = put(self.put_header(record), self.key);

        if !self.content_type.is_empty() {
            rest = put(rest, self.content_type);
        }

        put(rest, self.value);
    }

    /// Decodes the record at the start of `record`, as written by [`Item::write`].
    #[inline(always)] // Most callers use only a few fields.
    pub(in crate::cache) fn read(record: &'a [u8]) -> Self {
        let flags = record[0];
        let mut rest = record;
        let ([epoch, sequence, key_len, type_len, value_len], written) =
            if flags & IS_WIDE == 0 { take_fields(&mut rest, NARROW) } else { take_fields(&mut rest, WIDE) };
        let deadline = if flags & HAS_DEADLINE == 0 { NEVER } else { Time::from_nanos(take_number(&mut rest, 8)) };
        let (key, rest) = rest.split_at(key_len as usize);
        let (content_type, rest) = rest.split_at(type_len as usize);
        let version = Version { epoch: Epoch::new(epoch), sequence };

        Self { key, value: &rest[..value_len as usize], content_type, version, deadline, written }
    }

    /// Memory weight in bytes.
    pub(in crate::cache) fn weight(&self) -> u64 {
        weight_of_record(self.record_len() as u64, self.deadline != NEVER)
    }
}

/// Rewrites a record's version and deadline in place. Returns `false`, changing nothing, if the header's length would
/// change.
pub(in crate::cache) fn rewrite_expiry(record: &mut [u8], version: Version, deadline: Time) -> bool {
    let mut header = [0; HEADER_MAX_BYTES];
    let len = HEADER_MAX_BYTES - Item { version, deadline, ..Item::read(record) }.put_header(&mut header).len();
    let fits = header[0] == record[0];

    if fits {
        put(record, &header[..len]);
    }

    fits
}

/// The weight of an entry with this record length.
pub(in crate::cache) fn weight_of_record(record_len: u64, has_deadline: bool) -> u64 {
    record_len + SLOT_BYTES + if has_deadline { DEADLINE_BYTES } else { 0 }
}

/// The maximum weight of an entry whose key, content type and value total `content_len` bytes.
pub(in crate::cache) fn max_weight(content_len: usize) -> u64 {
    weight_of_record((HEADER_MAX_BYTES + content_len) as u64, true)
}

/// The deadline of an entry without a TTL: over 580 years of uptime.
pub(in crate::cache) const NEVER: Time = Time::from_nanos(u64::MAX);

/// The expiry time of an entry that is given this TTL at `now`.
pub(in crate::cache) fn deadline(ttl: Option<Duration>, now: Time) -> Time {
    ttl.map_or(NEVER, |ttl| now + ttl)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_read_back_as_it_was_written_and_rewritten() {
        let version = Version { epoch: Epoch::new(u64::MAX - 3), sequence: 1 << 40 };
        let written = WrittenAt(-5);
        let deadline = Time::from_nanos(77);
        let item = Item { key: b"k", value: b"[1,2]", content_type: b"text/html", version, deadline, written };
        let mut record = Vec::new();

        item.write(&mut record);
        assert_eq!(record.len(), item.record_len());

        record.extend_from_slice(b"the next record");
        assert_eq!(Item::read(&record), item);

        let key = vec![7; 1024];
        let content_type = vec![b't'; 2319];
        let longest = Item { key: &key, content_type: &content_type, ..item };
        let mut record_of_longest = Vec::new();

        longest.write(&mut record_of_longest);
        assert_eq!(Item::read(&record_of_longest), longest);

        let version = version.next();
        let deadline = Time::from_nanos(78);
        assert!(rewrite_expiry(&mut record, version, deadline));
        assert!(!rewrite_expiry(&mut record, version, NEVER));
        assert!(!rewrite_expiry(&mut record, Version::default(), deadline));
        assert_eq!(Item::read(&record), Item { version, deadline, ..item });
    }

    #[test]
    fn header_takes_21_bytes_unless_a_field_overflows_the_narrow_form() {
        let bytes = vec![7; 1 << 16];
        for overflowing_field in 0..=5 {
            // Every field has its largest narrow value, except one that is greater by 1. Index 5 selects no field.
            let [epoch, sequence, key, content_type, value] =
                std::array::from_fn(|field| (1_u64 << (8 * NARROW[field])) - u64::from(field != overflowing_field));
            let [key, content_type, value] = [key, content_type, value].map(|len| &bytes[..len as usize]);
            let version = Version { epoch: Epoch::new(epoch), sequence };
            let item = Item { key, value, content_type, version, deadline: NEVER, written: WrittenAt(-1) };
            let mut record = Vec::new();

            item.write(&mut record);
            assert_eq!(Item::read(&record), item);
            assert_eq!(
                record.len() - key.len() - content_type.len() - value.len(),
                if overflowing_field == 5 { 21 } else { 33 }
            );
        }
    }

    #[test]
    fn an_age_is_kept_across_clocks_and_never_negative() {
        let second = Duration::from_secs(1);
        let early = Time::ZERO + second;
        let written = WrittenAt::before(early, Duration::from_secs(3600));
        assert_eq!(written.age(early + second), Duration::from_secs(3601));
        assert_eq!(WrittenAt::before(early + second, Duration::ZERO).age(early), Duration::ZERO);
        assert_eq!(WrittenAt::before(early, Duration::MAX).age(early).as_secs(), i64::MAX as u64 / 1_000_000_000);
    }
}
