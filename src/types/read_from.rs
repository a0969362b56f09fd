//! Who may answer a read at *eventual*.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Who may answer a read at *eventual*; at the other levels it is the owner in any case.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum ReadFrom {
    /// The owner alone.
    Owner,
    /// The owner; where it does not answer, a copy.
    #[default]
    Available,
    /// The copy of the process that is asked, where it has one; else whoever of those that have one, the owner included, answers soonest.
    Nearest,
    /// Whoever has a copy, the owner included, by turns of chance: reads of one key are spread over them.
    Any,
}

/// Nobody that a read could come from.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid read preference '{given}': expected owner, available, nearest or any")]
pub struct UnknownReadFrom {
    given: String,
}

impl ReadFrom {
    /// All there are.
    pub const ALL: [Self; 4] = [Self::Owner, Self::Available, Self::Nearest, Self::Any];

    /// As it is spelled.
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
        let found = Self::ALL.into_iter().find(|from| from.as_str() == text);
        found.ok_or_else(|| UnknownReadFrom { given: text.escape_debug().to_string() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_is_read_as_it_is_spelled_and_nothing_else() {
        for from in ReadFrom::ALL {
            assert_eq!(from.to_string().parse(), Ok(from));
        }
        assert!("Owner".parse::<ReadFrom>().is_err());
    }
}
