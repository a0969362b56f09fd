//! The messages of a refill, in postcard. Variants must keep their order, and new ones go last.
//!
//! The owner sends `Reserve`. Unless the response ends the refill, it sends `Keys` for each batch of its entries,
//! `Entries` with those that the target lacks, and then `Finish`.

use serde::{Deserialize, Serialize};

use super::command::WireKey;
use crate::cache::model::encoding::as_bytes;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::cache) enum RefillCommand<'a> {
    /// Asks for room to own a partition of this size. If it `is_forced`, the target must not decline.
    Reserve {
        bytes: u64,
        is_forced: bool,
    },
    Keys(#[serde(borrow)] Vec<WireKey<'a>>),
    /// An entry chunk of a snapshot.
    Entries(#[serde(serialize_with = "as_bytes")] &'a [u8]),
    /// The replica is complete, unless it has evicted since the response to `Reserve`.
    Finish {
        evictions: u64,
    },
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::cache) enum RefillReply {
    NoRoom,
    /// Nothing remains to be sent.
    Complete,
    /// The replica has evicted this many entries, or stems from one that had evicted any.
    MayLackEntries {
        evictions: u64,
    },
    /// The indexes of the keys that the replica lacks.
    Lacking(Vec<u32>),
    /// Whether the target skipped an entry, because a later write may have affected it.
    Stored {
        has_skipped: bool,
    },
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_is_stable() {
        let commands: [(_, &[u8]); 4] = [
            (RefillCommand::Reserve { bytes: 9, is_forced: true }, b"\x00\x09\x01"),
            (RefillCommand::Keys(vec![WireKey(b"k")]), b"\x01\x01\x01k"),
            (RefillCommand::Entries(b"e"), b"\x02\x01e"),
            (RefillCommand::Finish { evictions: 7 }, b"\x03\x07"),
        ];
        let replies: [(_, &[u8]); 5] = [
            (RefillReply::NoRoom, b"\x00"),
            (RefillReply::Complete, b"\x01"),
            (RefillReply::MayLackEntries { evictions: 7 }, b"\x02\x07"),
            (RefillReply::Lacking(vec![5]), b"\x03\x01\x05"),
            (RefillReply::Stored { has_skipped: true }, b"\x04\x01"),
        ];

        for (command, bytes) in commands {
            assert_eq!(postcard::to_vec(&command).unwrap(), bytes);
            assert_eq!(postcard::from_bytes(bytes), Ok(command));
        }

        for (reply, bytes) in replies {
            assert_eq!(postcard::to_vec(&reply).unwrap(), bytes);
            assert_eq!(postcard::from_bytes(bytes), Ok(reply));
        }
    }
}
