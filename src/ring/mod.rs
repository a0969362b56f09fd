//! The ring protocol as a pure state machine: leases, planning and the phases of each partition.
//!
//! `Machine` consumes timestamped `Input`s and returns `Action`s. It does no I/O and uses no clock or randomness,
//! so that it can be simulated and model-checked. Start at `Machine`.
//!
//! An embedder needs only [`Event`], the types in its variants, and [`Timing`].

mod congestion;
mod event;
mod failure;
pub(crate) mod io;
mod lease;
mod machine;
mod metadata_backup;
pub(crate) mod plan;
mod settings;
pub(crate) mod status;
mod view;

pub(crate) use congestion::CongestionWindow;
pub use event::{Event, MemberChange, Origin, RemovalReason, ReservationEnd};
pub(crate) use failure::StepFailure;
pub(crate) use io::{
    CopySet, IncarnationOutcome, Offer, OpId, RecoveryTerms, RefillOutcome, RefillRequest, YieldCause,
};
pub(crate) use machine::{ExpiredFailure, GcRound, Inheritance, Machine, StaleRecords};
pub(crate) use metadata_backup::MetadataBackup;
pub use settings::Timing;
pub(crate) use settings::{Identity, PreviousMembership};
pub(crate) use status::{Participation, PartitionWait, WaitKind};

/// Exported as `internals::ring`.
#[cfg(feature = "internals")]
#[allow(missing_docs)]
pub(crate) mod for_tests {

    pub mod plan {
        pub use crate::ring::plan::{Absent, Assignment, Candidate, CurrentRow, PlanError, PlanInput, plan};
    }
}
