//! Write versions. A version identifies one write to a partition, and therefore also a replica's log position.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::Epoch;

/// Orders all writes to one partition: by the owner's epoch, then by sequence number.
///
/// # Examples
/// ```
/// # fn main() -> Result<(), nats_ring::BoxError> {
/// use nats_ring::types::{Epoch, Version};
///
/// let version: Version = "4.17".parse()?;
/// assert_eq!((version.epoch, version.sequence), (Epoch::new(4), 17));
/// assert_eq!(version.next().to_string(), "4.18");
/// assert!(Version::first_of(Epoch::new(5)) > version);
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Version {
    /// The epoch of the owner that executed the write.
    pub epoch: Epoch,
    /// The write's number within the epoch, from 1.
    pub sequence: u64,
}

impl Version {
    /// The version of an owner's first write.
    #[must_use]
    pub const fn first_of(epoch: Epoch) -> Self {
        Self { epoch, sequence: 1 }
    }

    /// The version of the same owner's next write.
    #[must_use]
    pub const fn next(self) -> Self {
        Self { epoch: self.epoch, sequence: self.sequence + 1 }
    }
}

impl fmt::Display for Version {
    /// `<epoch>.<sequence>`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch, self.sequence)
    }
}

/// Text that is not a canonical `<epoch>.<sequence>`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid version: expected <epoch>.<number>, such as \"4.17\"")]
pub struct VersionError;

impl FromStr for Version {
    type Err = VersionError;

    /// Accepts only the canonical form: `04.17` and `+4.17` are rejected.
    fn from_str(text: &str) -> Result<Self, VersionError> {
        let (epoch, sequence) = text.split_once('.').ok_or(VersionError)?;
        let number = |digits: &str| {
            let canonical =
                digits.bytes().all(|b| b.is_ascii_digit()) && (digits.len() == 1 || !digits.starts_with('0'));
            if !canonical {
                return Err(VersionError);
            }

            digits.parse().map_err(|_| VersionError)
        };

        Ok(Self { epoch: Epoch::new(number(epoch)?), sequence: number(sequence)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_versions_parse() {
        let version = Version { epoch: Epoch::new(4), sequence: 170 };
        assert_eq!(version.to_string().parse(), Ok(version));

        for bad in ["", "4", "4.", ".1", "04.1", "4.01", "+4.1", "4.-1", "4.1.2", " 4.1", "4.99999999999999999999"] {
            assert_eq!(bad.parse::<Version>(), Err(VersionError), "{bad:?}");
        }
    }
}
