//! Validated replication settings: the replication factor, consistency level and loss policy. All are set per ring, and
//! a request may override the consistency level.

use std::fmt;
use std::num::NonZeroU8;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The replication factor: the number of replicas of each partition, including the owner's. A ring never keeps more
/// replicas than it has nodes.
///
/// # Examples
/// ```
/// # fn main() -> Result<(), nats_ring::BoxError> {
/// use nats_ring::types::Factor;
///
/// let factor = Factor::new(5)?; // the owner and four followers
/// assert_eq!(factor.get(), 5);
/// assert!(Factor::new(Factor::MAX + 1).is_err());
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u8", into = "u8")]
pub struct Factor(NonZeroU8);

/// An invalid replication factor.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid replica count {given}: expected a number from 1 to {}", Factor::MAX)]
pub struct InvalidFactor {
    given: String,
}

impl Factor {
    /// The default of three replicas.
    pub const DEFAULT: Self = Self(NonZeroU8::new(3).unwrap());
    /// The maximum factor. It is small because every write goes to every replica.
    pub const MAX: u8 = 7;

    /// Validates a replication factor.
    ///
    /// # Errors
    /// [`InvalidFactor`] outside 1 to [`Factor::MAX`].
    pub fn new(replicas: u8) -> Result<Self, InvalidFactor> {
        let in_range = NonZeroU8::new(replicas).filter(|replicas| replicas.get() <= Self::MAX);
        in_range.map(Self).ok_or_else(|| InvalidFactor { given: replicas.to_string() })
    }

    /// The number of replicas.
    pub fn get(self) -> usize {
        usize::from(self.0.get())
    }
}

impl Default for Factor {
    fn default() -> Self {
        Self::DEFAULT
    }
}

impl TryFrom<u8> for Factor {
    type Error = InvalidFactor;

    fn try_from(replicas: u8) -> Result<Self, Self::Error> {
        Self::new(replicas)
    }
}

impl From<Factor> for u8 {
    fn from(factor: Factor) -> Self {
        factor.0.get()
    }
}

impl FromStr for Factor {
    type Err = InvalidFactor;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let invalid = |_| InvalidFactor { given: format!("'{text}'") };
        text.parse::<u8>().map_err(invalid).and_then(Self::new)
    }
}

impl fmt::Display for Factor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Which replicas must have a write before it is acknowledged.
///
/// # Examples
/// ```
/// # fn main() -> Result<(), nats_ring::BoxError> {
/// use nats_ring::types::Consistency;
///
/// let level: Consistency = "quorum".parse()?;
/// assert_eq!(level.replicas_needed(3), 2);
/// assert_eq!(Consistency::Strong.replicas_needed(3), 3);
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Consistency {
    /// Only the owner. Replication happens in the background.
    #[default]
    Eventual,
    /// Every in-sync replica, and these must be a majority of the replication factor.
    Quorum,
    /// Every in-sync replica, and these must number the full replication factor.
    Strong,
}

/// An invalid consistency level.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid consistency level '{given}': expected eventual, quorum or strong")]
pub struct UnknownConsistency {
    given: String,
}

impl Consistency {
    /// All levels, the weakest first.
    pub const ALL: [Self; 3] = [Self::Eventual, Self::Quorum, Self::Strong];

    /// The number of in-sync replicas that this level requires, including the owner's.
    pub const fn replicas_needed(self, factor: usize) -> usize {
        match self {
            Self::Eventual => 1,
            Self::Quorum => factor / 2 + 1,
            Self::Strong => factor,
        }
    }

    /// The level's name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Eventual => "eventual",
            Self::Quorum => "quorum",
            Self::Strong => "strong",
        }
    }
}

impl FromStr for Consistency {
    type Err = UnknownConsistency;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let found = Self::ALL.into_iter().find(|level| level.as_str().eq_ignore_ascii_case(text));
        found.ok_or_else(|| UnknownConsistency { given: text.to_owned() })
    }
}

impl fmt::Display for Consistency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The policy for a partition that has lost all its replicas.
///
/// # Examples
/// ```
/// # fn main() -> Result<(), nats_ring::BoxError> {
/// use nats_ring::types::OnLoss;
///
/// let policy: OnLoss = "wait".parse()?;
/// assert_eq!(policy, OnLoss::Wait);
/// assert_eq!(OnLoss::default(), OnLoss::Accept);
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnLoss {
    /// The partition starts empty.
    #[default]
    Accept,
    /// The partition is unavailable until an operator accepts the loss.
    Wait,
}

/// An invalid loss policy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid on-loss policy '{given}': expected accept or wait")]
pub struct UnknownOnLoss {
    given: String,
}

impl OnLoss {
    /// The policy's name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Accept => "accept",
            Self::Wait => "wait",
        }
    }
}

impl FromStr for OnLoss {
    type Err = UnknownOnLoss;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let found = [Self::Accept, Self::Wait].into_iter().find(|policy| policy.as_str().eq_ignore_ascii_case(text));
        found.ok_or_else(|| UnknownOnLoss { given: text.to_owned() })
    }
}

impl fmt::Display for OnLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A ring's replication settings, shared by all its nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct ReplicationSettings {
    /// The number of replicas of each partition, including the owner's.
    pub replicas: Factor,
    /// The consistency level of requests that specify none.
    pub consistency: Consistency,
    /// The policy for a partition that has lost all its replicas.
    pub on_loss: OnLoss,
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_factor_outside_one_to_seven_is_rejected_with_the_range() {
        assert_eq!(
            (1..=7).map(|replicas| Factor::new(replicas).unwrap().get()).collect::<Vec<_>>(),
            [1, 2, 3, 4, 5, 6, 7]
        );

        for bad in ["0", "8", "255", "256", "-1", "x", ""] {
            let message = bad.parse::<Factor>().unwrap_err().to_string();
            assert!(message.contains(bad) && message.contains("from 1 to 7"), "{message}");
        }

        assert!(serde_json::from_str::<Factor>("0").unwrap_err().to_string().contains("from 1 to 7"));
        assert_eq!(serde_json::to_string(&Factor::DEFAULT).unwrap(), "3");
    }

    #[test]
    fn a_level_round_trips_and_requires_replicas_by_the_factor() {
        for level in [Consistency::Eventual, Consistency::Quorum, Consistency::Strong] {
            assert_eq!(level.as_str().parse(), Ok(level));
            assert_eq!(serde_json::to_string(&level).unwrap(), format!("\"{level}\""));
        }

        assert_eq!("QUORUM".parse(), Ok(Consistency::Quorum));
        assert!("Most".parse::<Consistency>().unwrap_err().to_string().contains("'Most'"));

        let needed = |level: Consistency| [1, 2, 3, 4, 5].map(|factor| level.replicas_needed(factor));
        assert_eq!(needed(Consistency::Eventual), [1, 1, 1, 1, 1]);
        assert_eq!(needed(Consistency::Quorum), [1, 2, 2, 3, 3]);
        assert_eq!(needed(Consistency::Strong), [1, 2, 3, 4, 5]);
    }

    #[test]
    fn a_loss_policy_round_trips() {
        for policy in [OnLoss::Accept, OnLoss::Wait] {
            assert_eq!(policy.as_str().parse(), Ok(policy));
            assert_eq!(serde_json::to_string(&policy).unwrap(), format!("\"{policy}\""));
        }

        assert_eq!("Wait".parse(), Ok(OnLoss::Wait));
        let message = "no".parse::<OnLoss>().unwrap_err().to_string();
        assert!(message.contains("'no'") && message.contains("accept or wait"), "{message}");
    }
}
