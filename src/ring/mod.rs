//! The ring protocol as a pure state machine: leases, planning and the phases of each partition.
//!
//! `Machine` consumes timestamped `Input`s and returns `Action`s. It does no I/O and uses no clock or randomness,
//! so that it can be simulated and model-checked. Start at `Machine`.
//!
//! An embedder needs only [`Event`], the types in its variants, and [`Timing`].

mod congestion;
mod event;
mod io;
mod lease;
mod machine;
mod metadata_backup;
#[doc(hidden)]
pub mod plan;
mod report;
mod settings;
mod view;

pub(crate) use congestion::CongestionWindow;
pub use event::{Event, MemberChange, Origin, RemovalReason, ReservationEnd};
pub(crate) use event::{RESTORE_FAILED, SNAPSHOT_FAILED};
pub use io::{Action, CopySet, IncarnationOutcome, Input, Offer, OpId};
pub use machine::Machine;
pub(crate) use machine::{ExpiredFailure, GcRound, StaleRecords};
pub(crate) use metadata_backup::MetadataBackup;
pub use report::{
    CopiesReport, MachineReport, MemberReport, MoveReport, OwnershipStatus, ReservationReport, Wait, WaitReport,
};
pub use settings::{Identity, PreviousMembership, Timing};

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

/// The former name of [`IncarnationOutcome`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `IncarnationOutcome`")]
pub use io::IncarnationOutcome as Outcome;

/// The former name of [`ReservationEnd`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `ReservationEnd`")]
pub use event::ReservationEnd as PlacesEnd;

/// The former name of [`OwnershipStatus`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `OwnershipStatus`")]
pub use report::OwnershipStatus as Standing;
