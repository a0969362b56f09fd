//! The deduplication record of one write, and the packed form in which a partition retains it.

use serde::{Deserialize, Serialize};

use crate::types::{Epoch, RequestId, Time, Version};

/// The outcome of a write, from which the response to a retry is rebuilt. It omits what the retry itself contains, such
/// as the value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::cache) enum DedupOutcome {
    Stored {
        created: bool,
    },
    Deleted {
        existed: bool,
    },
    /// The write changed a TTL, or was an invalidation.
    Lifetime,
    Incremented(i64),
    /// The write changed nothing. `entry` is the version of the existing entry, if any.
    ///
    /// `change` and `snapshot` encode such records in a separate trailing field.
    Nothing {
        entry: Option<Version>,
    },
}

/// An executed write, as replicated with its change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::cache) struct ExecutedWrite {
    pub(in crate::cache) id: RequestId,
    /// See `DedupKey::fingerprint`.
    pub(in crate::cache) fingerprint: u64,
    pub(in crate::cache) outcome: DedupOutcome,
}

/// An executed write with its version and time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::cache) struct DedupRecord {
    pub(in crate::cache) version: Version,
    /// Time of execution, on the local clock.
    pub(in crate::cache) at: Time,
    pub(in crate::cache) executed: ExecutedWrite,
}

/// A `DedupRecord` in less memory.
#[derive(Debug, Clone)]
pub(super) struct PackedRecord {
    pub(super) id: RequestId,
    pub(super) at: Time,
    fingerprint: u64,
    result: PackedResult,
}

const _: () = assert!(size_of::<PackedRecord>() == 48, "a partition retains thousands of records");

/// A write's version and outcome.
#[derive(Debug, Clone)]
enum PackedResult {
    /// `high` and `low` hold the outcome's field, if it has one: a number of 48 bits, or an entry's version as the
    /// distance to its epoch and its sequence number.
    Narrow { kind: OutcomeKind, epoch: u32, sequence: u32, high: i16, low: u32 },
    /// A version or a number does not fit the narrow form.
    Wide(Box<(Version, DedupOutcome)>),
}

#[derive(Debug, Clone, Copy)]
enum OutcomeKind {
    Stored,
    Deleted,
    Lifetime,
    Incremented,
    NothingWithoutEntry,
    NothingWithEntry,
}

fn narrow(version: Version) -> Option<(u32, u32)> {
    Some((version.epoch.get().try_into().ok()?, version.sequence.try_into().ok()?))
}

fn widen(epoch: u32, sequence: u32) -> Version {
    Version { epoch: Epoch::new(epoch.into()), sequence: sequence.into() }
}

impl PackedResult {
    #[inline]
    fn narrow(version: Version, outcome: DedupOutcome) -> Option<Self> {
        let (epoch, sequence) = narrow(version)?;
        let (kind, high, low) = match outcome {
            DedupOutcome::Stored { created } => (OutcomeKind::Stored, 0, created.into()),
            DedupOutcome::Deleted { existed } => (OutcomeKind::Deleted, 0, existed.into()),
            DedupOutcome::Lifetime => (OutcomeKind::Lifetime, 0, 0),
            DedupOutcome::Incremented(value) => {
                (OutcomeKind::Incremented, (value >> 32).try_into().ok()?, value as u32)
            }
            DedupOutcome::Nothing { entry: None } => (OutcomeKind::NothingWithoutEntry, 0, 0),
            DedupOutcome::Nothing { entry: Some(entry) } => {
                let (entry_epoch, entry_sequence) = narrow(entry)?;
                let distance = entry_epoch.wrapping_sub(epoch).cast_signed();
                (OutcomeKind::NothingWithEntry, distance.try_into().ok()?, entry_sequence)
            }
        };

        Some(Self::Narrow { kind, epoch, sequence, high, low })
    }

    fn outcome(&self) -> DedupOutcome {
        match *self {
            Self::Narrow { kind, epoch, high, low, .. } => match kind {
                OutcomeKind::Stored => DedupOutcome::Stored { created: low != 0 },
                OutcomeKind::Deleted => DedupOutcome::Deleted { existed: low != 0 },
                OutcomeKind::Lifetime => DedupOutcome::Lifetime,
                OutcomeKind::Incremented => DedupOutcome::Incremented(i64::from(high) << 32 | i64::from(low)),
                OutcomeKind::NothingWithoutEntry => DedupOutcome::Nothing { entry: None },
                OutcomeKind::NothingWithEntry => {
                    DedupOutcome::Nothing { entry: Some(widen(epoch.wrapping_add_signed(high.into()), low)) }
                }
            },
            Self::Wide(ref wide) => wide.1,
        }
    }
}

impl PackedRecord {
    #[inline]
    pub(super) fn of(DedupRecord { version, at, executed }: DedupRecord) -> Self {
        let ExecutedWrite { id, fingerprint, outcome } = executed;
        let wide = || PackedResult::Wide(Box::new((version, outcome)));
        Self { id, at, fingerprint, result: PackedResult::narrow(version, outcome).unwrap_or_else(wide) }
    }

    pub(super) fn version(&self) -> Version {
        match self.result {
            PackedResult::Narrow { epoch, sequence, .. } => widen(epoch, sequence),
            PackedResult::Wide(ref wide) => wide.0,
        }
    }

    pub(super) fn unpack(&self) -> DedupRecord {
        let executed = ExecutedWrite { id: self.id, fingerprint: self.fingerprint, outcome: self.result.outcome() };
        DedupRecord { version: self.version(), at: self.at, executed }
    }
}
