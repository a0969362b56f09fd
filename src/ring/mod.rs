//! The ring protocol as a pure state machine: leases, planning and the phases of each partition.
//!
//! [`Machine`] consumes timestamped [`Input`]s and returns [`Action`]s. It does no I/O and uses no clock or randomness,
//! so that it can be simulated and model-checked. Start at [`Machine`].

mod event;
mod io;
mod lease;
mod machine;
mod metadata_backup;
pub mod plan;
mod settings;
mod view;

pub use event::{Event, MemberChange, Origin, PlacesEnd, RemovalReason};
pub(crate) use event::{RESTORE_FAILED, SNAPSHOT_FAILED};
pub use io::{Action, CopySet, Input, Offer, OpId, Outcome};
pub(crate) use machine::StaleRecords;
pub use machine::{CopiesReport, Machine, MemberReport, MoveReport, PlacesReport, Report, Standing, Wait, WaitReport};
pub(crate) use metadata_backup::Remembered;
pub use settings::{Former, Identity, Timing};
