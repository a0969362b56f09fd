//! Deprecated names, kept for programs written against earlier releases.

use super::plan::PlanConstraints;
use super::{Machine, MachineReport, PreviousMembership, ReservationReport};

/// The former name of [`PreviousMembership`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `PreviousMembership`")]
pub type Former = PreviousMembership;

/// The former name of [`ReservationReport`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `ReservationReport`")]
pub type PlacesReport = ReservationReport;

/// The former name of [`MachineReport`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `MachineReport`")]
pub type Report = MachineReport;

/// The former name of `IncarnationOutcome`.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `IncarnationOutcome`")]
pub use super::IncarnationOutcome as Outcome;

/// The former name of `ReservationEnd`.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `ReservationEnd`")]
pub use super::ReservationEnd as PlacesEnd;

/// The former name of `OwnershipStatus`.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `OwnershipStatus`")]
pub use super::OwnershipStatus as Standing;

/// The former name of [`PlanConstraints`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `PlanConstraints`")]
pub type Wishes<'a> = PlanConstraints<'a>;

impl Machine {
    /// The former name of [`Machine::previous_membership`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `previous_membership`")]
    pub fn former(&self) -> Option<PreviousMembership> {
        self.previous_membership()
    }
}
