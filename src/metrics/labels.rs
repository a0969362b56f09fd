//! The prefix of metric names, and the fixed sets of label values.
//!
//! Each `ALL` lists its enum's variants in declaration order, because counters are indexed by discriminant.

use crate::types::ErrorCode;

/// Prefix of the metric names.
pub(super) const PREFIX: &str = "nats_ring";

/// How a request ended. Its label is the response's error code, or `ok`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestOutcome {
    /// Succeeded.
    Ok,
    /// Rejected as invalid.
    BadRequest,
    /// Exceeded a size limit.
    TooLarge,
    /// Rejected because its condition did not hold.
    PreconditionFailed,
    /// Rejected because too few replicas were in sync.
    NotEnoughReplicas,
    /// Rejected because a capacity limit was reached.
    Overloaded,
    /// No owner could be reached.
    Unavailable,
    /// Sent, but no response arrived.
    Unknown,
    /// Any other error of the service.
    Failed,
}

impl RequestOutcome {
    pub(super) const ALL: [Self; 9] = [
        Self::Ok,
        Self::BadRequest,
        Self::TooLarge,
        Self::PreconditionFailed,
        Self::NotEnoughReplicas,
        Self::Overloaded,
        Self::Unavailable,
        Self::Unknown,
        Self::Failed,
    ];

    /// The outcome of a request that ended with this error code.
    pub(crate) fn of_error(code: &str) -> Self {
        match ErrorCode::named(code) {
            Some(ErrorCode::BadRequest | ErrorCode::RequestIdReused) => Self::BadRequest,
            Some(ErrorCode::TooLarge) => Self::TooLarge,
            Some(ErrorCode::PreconditionFailed) => Self::PreconditionFailed,
            Some(ErrorCode::NotEnoughReplicas) => Self::NotEnoughReplicas,
            Some(ErrorCode::Overloaded) => Self::Overloaded,
            Some(ErrorCode::Unavailable) => Self::Unavailable,
            Some(ErrorCode::Unknown) => Self::Unknown,
            _ => Self::Failed,
        }
    }

    pub(super) const fn label(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::BadRequest => "bad_request",
            Self::TooLarge => "too_large",
            Self::PreconditionFailed => "precondition_failed",
            Self::NotEnoughReplicas => "not_enough_replicas",
            Self::Overloaded => "overloaded",
            Self::Unavailable => "unavailable",
            Self::Unknown => "unknown",
            Self::Failed => "failed",
        }
    }
}

/// A hook of the service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Hook {
    /// `on_own`
    OnOwn,
    /// `on_release`
    OnRelease,
    /// `snapshot`
    Snapshot,
    /// `restore`
    Restore,
}

impl Hook {
    pub(super) const ALL: [Self; 4] = [Self::OnOwn, Self::OnRelease, Self::Snapshot, Self::Restore];

    pub(super) const fn label(self) -> &'static str {
        match self {
            Self::OnOwn => "on_own",
            Self::OnRelease => "on_release",
            Self::Snapshot => "snapshot",
            Self::Restore => "restore",
        }
    }
}

/// How a planned move ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MoveOutcome {
    /// The target owns the partition.
    Done,
    /// The partition stayed where it was.
    Abandoned,
}

impl MoveOutcome {
    pub(super) const ALL: [Self; 2] = [Self::Done, Self::Abandoned];

    pub(super) const fn label(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::Abandoned => "abandoned",
        }
    }
}
