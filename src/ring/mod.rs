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
#[doc(hidden)]
pub mod plan;
mod settings;
mod status;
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
pub use status::{MemberStatus, MoveStatus, PartitionState, ReservationStatus};
pub(crate) use status::{Participation, PartitionWait, WaitKind};
