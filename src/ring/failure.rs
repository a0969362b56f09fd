//! The kinds of failure that the state machine tells apart.
//!
//! Inputs and the response to an offer carry a failure as a string. The markers below encode the
//! kind in that string, so they must not be reworded. The state machine decodes each string once, on arrival.

/// The prefix of a [`FailureKind::Restore`].
pub(crate) const RESTORE_FAILED: &str = "restore failed: ";
/// The prefix of a [`FailureKind::Snapshot`].
pub(crate) const SNAPSHOT_FAILED: &str = "snapshot failed: ";
/// The whole text of a [`FailureKind::OnProbation`]. Part of the wire format.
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
#[derive(Debug)]
pub(crate) struct StepFailure {
    pub(crate) kind: FailureKind,
    /// The text for events and logs, including any marker.
    pub(crate) reason: String,
}

impl StepFailure {
    pub(crate) fn decode(reason: String) -> Self {
        let kind = if reason.starts_with(RESTORE_FAILED) {
            FailureKind::Restore
        } else if reason.starts_with(SNAPSHOT_FAILED) {
            FailureKind::Snapshot
        } else if reason == ON_PROBATION {
            FailureKind::OnProbation
        } else {
            FailureKind::Other
        };

        Self { kind, reason }
    }
}
