//! The kinds of failure that the state machine tells apart.

use std::fmt::Display;

/// The whole response to an offer for a [`FailureKind::OnProbation`]. Part of the wire format.
pub(super) const ON_PROBATION: &str = "the target's hooks are failing";

/// The cause of a [`StepFailure`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FailureKind {
    /// Handoff state could not be restored, so `on_own` was not called.
    Restore,
    /// The service's `snapshot` failed, rather than the network or the target.
    Snapshot,
    /// The target rejected an offer because its hooks keep failing.
    OnProbation,
    Other,
}

/// A failed hook, transfer or offer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StepFailure {
    pub(crate) kind: FailureKind,
    /// The text for events and logs.
    pub(crate) reason: String,
}

impl StepFailure {
    pub(crate) fn restore(cause: impl Display) -> Self {
        Self { kind: FailureKind::Restore, reason: format!("restore failed: {cause}") }
    }

    pub(crate) fn snapshot(cause: impl Display) -> Self {
        Self { kind: FailureKind::Snapshot, reason: format!("snapshot failed: {cause}") }
    }

    /// The target runs no hook before it responds to an offer, so no service can have chosen `reason`.
    pub(super) fn rejected_offer(reason: String) -> Self {
        let kind = if reason == ON_PROBATION { FailureKind::OnProbation } else { FailureKind::Other };

        Self { kind, reason }
    }
}

impl From<String> for StepFailure {
    fn from(reason: String) -> Self {
        Self { kind: FailureKind::Other, reason }
    }
}
