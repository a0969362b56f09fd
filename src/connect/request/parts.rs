//! Splits a message that exceeds the payload limit into *parts*, and joins them again. Does no I/O.
//!
//! This keeps stored values replicable and readable after `max_payload` was lowered below their size. A part is the
//! XXH3-64 of the whole message (8 bytes), the part's offset and the message's length (4 bytes each), all
//! little-endian, followed by the data. Parts are sent in order. If one is lost, so is the message.

use std::collections::VecDeque;

use bytes::{Buf, Bytes};
use xxhash_rust::xxh3::xxh3_64;

const HEAD_BYTES: usize = 16;
/// Size of the largest message that is split.
const MESSAGE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Bounds on the incomplete messages of one receiver. Beyond them, the oldest is dropped.
const INCOMPLETE_BYTES_MAX: usize = 2 * MESSAGE_BYTES_MAX;
const INCOMPLETE_MAX: usize = 256;

/// Splits `message` into parts of at most `max_bytes`. Returns `None` if that is not possible.
pub(crate) fn split_into_parts(message: &[u8], max_bytes: usize) -> Option<Vec<Bytes>> {
    if message.len() > MESSAGE_BYTES_MAX {
        return None;
    }

    let data_bytes = max_bytes.checked_sub(HEAD_BYTES).filter(|bytes| *bytes > 0)?;
    let length = u32::try_from(message.len()).ok()?;
    let checksum = xxh3_64(message);
    let part = |(offset, data): (u32, &[u8])| {
        Bytes::from([&checksum.to_le_bytes()[..], &offset.to_le_bytes(), &length.to_le_bytes(), data].concat())
    };

    Some((0..length).step_by(data_bytes).zip(message.chunks(data_bytes)).map(part).collect())
}

/// The messages of which some parts have arrived.
#[derive(Default)]
pub(crate) struct Reassembly {
    /// Oldest first.
    incomplete: VecDeque<IncompleteMessage>,
}

struct IncompleteMessage {
    subject: String,
    checksum: u64,
    data: Vec<u8>,
}

impl Reassembly {
    /// Adds a part that arrived on `subject`. Returns the message if it is now complete.
    pub(crate) fn add(&mut self, subject: &str, mut part: Bytes) -> Option<Bytes> {
        let checksum = part.try_get_u64_le().ok()?;
        let offset = part.try_get_u32_le().ok()? as usize;
        let length = part.try_get_u32_le().ok()? as usize;
        let continues = |message: &IncompleteMessage| {
            message.checksum == checksum && message.data.len() == offset && message.subject == subject
        };

        let mut message = match offset {
            0 => IncompleteMessage { subject: subject.to_owned(), checksum, data: Vec::new() },
            _ => self.incomplete.remove(self.incomplete.iter().position(continues)?)?,
        };

        message.data.extend_from_slice(&part);

        if message.data.len() >= length {
            return (xxh3_64(&message.data) == checksum).then(|| message.data.into());
        }

        self.incomplete.push_back(message);

        while self.incomplete.len() > INCOMPLETE_MAX || self.buffered_bytes() > INCOMPLETE_BYTES_MAX {
            self.incomplete.pop_front();
        }

        None
    }

    fn buffered_bytes(&self) -> usize {
        self.incomplete.iter().map(|message| message.data.len()).sum()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn message(seed: u8) -> Vec<u8> {
        (0..100).map(|byte| byte ^ seed).collect()
    }

    #[test]
    fn interleaved_messages_are_joined_even_if_they_are_equal() {
        let sent = [message(1), message(2), message(1)];
        let parts = sent.each_ref().map(|message| split_into_parts(message, 46).unwrap());
        assert!(parts.iter().all(|parts| parts.len() == 4 && parts.iter().all(|part| part.len() <= 46)));

        let interleaved = (0..4).flat_map(|number| parts.iter().map(move |parts| parts[number].clone()));
        let mut reassembly = Reassembly::default();
        assert_eq!(interleaved.filter_map(|part| reassembly.add("s", part)).collect::<Vec<_>>(), sent);
        assert!(reassembly.incomplete.is_empty());
    }

    #[test]
    fn a_message_with_a_lost_part_is_dropped_and_its_retry_arrives() {
        let parts = split_into_parts(&message(1), 46).unwrap();
        let mut reassembly = Reassembly::default();
        let mut receive = |numbers: &[usize]| -> Vec<Bytes> {
            numbers.iter().filter_map(|number| reassembly.add("s", parts[*number].clone())).collect()
        };

        assert!(receive(&[0, 2, 3]).is_empty());
        assert_eq!(receive(&[0, 1, 2, 3]), [message(1)]);
    }

    #[test]
    fn incomplete_messages_are_bounded() {
        let parts = split_into_parts(&message(1), 46).unwrap();
        let mut reassembly = Reassembly::default();
        (0..2 * INCOMPLETE_MAX).for_each(|_| assert_eq!(reassembly.add("s", parts[0].clone()), None));
        assert_eq!(reassembly.incomplete.len(), INCOMPLETE_MAX);
        assert!(split_into_parts(&vec![0; MESSAGE_BYTES_MAX + 1], 46).is_none());
        assert!(split_into_parts(&message(1), HEAD_BYTES).is_none());
    }
}
