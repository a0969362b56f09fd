//! Positions in the write-ahead logs, and the *stamp*: a record of how far the logs were synced and how often the lease
//! was renewed. It is kept outside the logs, because a log that was truncated or restored from a backup looks intact by
//! itself.
//!
//! The stamp is stored in `<ring>.<node>.lock`: the little-endian XXH3-64 of the next [`BODY_BYTES`], then a
//! postcard-encoded [`Stamp`] padded with zeros.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use serde::{Deserialize, Serialize};
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

/// Space for the encoded stamp, enough for the largest.
const BODY_BYTES: usize = 56;
const CHECKSUM_BYTES: usize = 8;

/// A position in the logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct WalPosition {
    /// The number in the log file's name.
    pub(super) log: u64,
    /// Offset in that file.
    pub(super) bytes: u64,
}

impl WalPosition {
    /// Beyond the end of any log. As [`Stamp::synced`], it marks all logs as outdated.
    pub(super) const NEVER: Self = Self { log: u64::MAX, bytes: u64::MAX };
}

/// How far an incarnation got. See the [module](self).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stamp {
    pub(super) incarnation: Uuid,
    /// The incarnation's lease renewal count.
    pub(super) heartbeat: u64,
    /// Logs that end before this position are missing writes.
    pub(super) synced: Option<WalPosition>,
    /// The log is paused, but nothing after the pause has been acknowledged. The padding of older stamps reads as `false`.
    pub(super) is_paused: bool,
}

impl Stamp {
    /// Marks all logs as outdated, whichever incarnation wrote them.
    pub(super) fn outdated(self) -> Self {
        Self { synced: Some(WalPosition::NEVER), ..self }
    }

    /// The position that the logs are known to have reached.
    pub(super) fn reached(self) -> Option<WalPosition> {
        self.synced.filter(|synced| *synced != WalPosition::NEVER)
    }

    /// Returns `None` if the file holds no intact stamp.
    pub(super) fn read(file: &File) -> io::Result<Option<Self>> {
        let mut bytes = [0; CHECKSUM_BYTES + BODY_BYTES];
        match file.read_exact_at(&mut bytes, 0) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            result => result?,
        }

        let (checksum, body) = bytes.split_at(CHECKSUM_BYTES);
        if xxh3_64(body).to_le_bytes() != checksum {
            return Ok(None);
        }

        Ok(postcard::from_bytes(body).ok())
    }

    /// Overwrites in place, which works even if no new file can be created. It also works on a full disk, unless the
    /// file system copies on write, as ZFS and btrfs do.
    pub(super) fn write(&self, file: &File) -> io::Result<()> {
        let mut body = [0; BODY_BYTES];
        postcard::to_slice(self, &mut body).map_err(io::Error::other)?;
        file.write_all_at(&[&xxh3_64(&body).to_le_bytes()[..], &body].concat(), 0)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn largest_stamp_round_trips_and_empty_or_corrupt_stamp_is_ignored() {
        let file = tempfile::tempfile().unwrap();
        assert_eq!(Stamp::read(&file).unwrap(), None);

        let stamp =
            Stamp { incarnation: Uuid::max(), heartbeat: u64::MAX, synced: Some(WalPosition::NEVER), is_paused: true };
        stamp.write(&file).unwrap();
        assert_eq!(Stamp::read(&file).unwrap(), Some(stamp));

        file.write_all_at(&[1], 12).unwrap();
        assert_eq!(Stamp::read(&file).unwrap(), None);
    }
}
