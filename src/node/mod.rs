//! A node: a member of a ring, running in this process.
//!
//! Configure and start one with [`NodeBuilder`]. The returned [`Ring`] sends requests, reports the node's [`Status`]
//! and drains the node.
//!
//! # Layout of the source
//!
//! The private sub-layers, lowest first. Each uses only earlier ones. Start at `driver`.
//!
//! - `events` logs and broadcasts the node's events. Users name its module path in log filters.
//! - `base` holds the settings, the status types and the task supervisor.
//! - `handoff` calls the service's hooks and transfers state to a new owner.
//! - `persistence` preserves replicas between incarnations and on disk.
//! - `replication` leads owned partitions and follows the others.
//! - `membership` agrees on the ring's metadata and watches the store.
//! - `ingress` receives messages from clients and other nodes.
//! - `driver` runs the state machine and executes its actions.
//! - `handle` is the public handle and its builder.

mod base;
mod driver;
mod events;
mod handle;
mod handoff;
mod ingress;
mod membership;
mod persistence;
mod replication;

#[doc(inline)]
pub use crate::coord::StoreError;
pub use crate::ring::Event;
#[cfg(feature = "http")]
pub(crate) use crate::ring::MemberChange;
#[cfg(feature = "http")]
pub(crate) use base::LaterAnswer;
#[cfg(feature = "testing")]
pub(crate) use base::NodeParts;
#[cfg(feature = "testing")]
pub(crate) use base::NodeSettings;
pub use base::{
    FullSyncLimits, InitialRingSettings, LearnerStatus, LossWait, LossWaitKind, MemberStatus, MoveStatus,
    PartitionState, PartitionStatus, Phase, RejoinSettings, ReservationStatus, RingShape, ShortOfMemory, Status,
    Suspended,
};
pub use driver::NodeError;
pub use handle::{NodeBuilder, Queries, Ring, StartError, WeakRing};
pub use membership::MetaError;
#[cfg(feature = "cli")]
pub(crate) use persistence::UnusedFiles;

/// Exported as `internals::node`.
#[cfg(feature = "internals")]
pub(crate) mod for_tests {
    pub use crate::node::base::LaterAnswer;
}
