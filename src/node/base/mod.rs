//! Types that every part of a node uses: its settings, its status and its task supervisor.
//!
//! The node's *gate* (`service::Gate`) is open while its lease allows it to act, and its *shape* (`RingShape`) is the
//! identity and partitioning of its ring.
//!
//! Nothing here performs I/O. A node's clock, randomness, store and bus all come from `NodeParts`, so that tests can
//! replace them. Start at `parts`.

mod bounds;
mod leave_signal;
mod panics;
mod parts;
mod settings;
mod status;
mod supervisor;
mod withdrawal;

pub(super) use bounds::replica_bounds;
pub(super) use leave_signal::LeaveSignal;
pub(super) use panics::{catch_panic, catch_panic_sync, log_panic};
pub use parts::{FullSyncLimits, InitialRingSettings, LaterAnswer, NodeParts, RejoinSettings, RingShape};
pub(crate) use settings::NodeSettings;
pub use status::{
    LearnerStatus, LossWait, LossWaitKind, MemberStatus, MoveStatus, PartitionState, PartitionStatus, Phase,
    ReservationStatus, ShortOfMemory, Status, Suspended,
};
pub(super) use supervisor::Supervisor;
pub(super) use withdrawal::{Withdrawal, WithdrawalRequest};
