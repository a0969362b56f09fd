//! The read preference: which nodes may serve a read at `eventual` consistency.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Which nodes may serve a read at `eventual` consistency. At the other levels, only the owner does.
///
/// # Examples
/// ```
/// # fn main() -> Result<(), nats_ring::BoxError> {
/// use nats_ring::types::ReadFrom;
///
/// let preference: ReadFrom = "nearest".parse()?;
/// assert_eq!(preference, ReadFrom::Nearest);
/// assert_eq!(ReadFrom::default(), ReadFrom::Available);
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum ReadFrom {
    /// Only the owner.
    Owner,
    /// The owner, or a replica if the owner does not respond.
    #[default]
    Available,
    /// The local replica if there is one, otherwise the replica with the lowest latency, which may be the owner.
    Nearest,
    /// A random replica, which may be the owner. This spreads the reads of a hot key.
    Any,
}

/// An invalid read preference.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid read preference '{given}': expected owner, available, nearest or any")]
pub struct UnknownReadFrom {
    given: String,
}

impl ReadFrom {
    /// All read preferences.
    pub const ALL: [Self; 4] = [Self::Owner, Self::Available, Self::Nearest, Self::Any];

    /// The preference's name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Owner => "owner",
            Self::Available => "available",
            Self::Nearest => "nearest",
            Self::Any => "any",
        }
    }
}

impl fmt::Display for ReadFrom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for ReadFrom {
    type Err = UnknownReadFrom;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let found = Self::ALL.into_iter().find(|preference| preference.as_str().eq_ignore_ascii_case(text));
        found.ok_or_else(|| UnknownReadFrom { given: text.escape_debug().to_string() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_preferences_round_trip_and_ignore_case() {
        for preference in ReadFrom::ALL {
            assert_eq!(preference.to_string().parse(), Ok(preference));
        }

        assert_eq!("Owner".parse(), Ok(ReadFrom::Owner));
        assert!("leader".parse::<ReadFrom>().is_err());
    }
}
