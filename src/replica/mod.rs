//! Replication of one partition, as pure state machines: start at `Leader` (the owner's side) and `Follower`.
//!
//! Every in-sync replica applies the writes of an epoch in order, from that epoch's single owner. The replicas are
//! therefore prefixes of one history, and a version alone identifies a replica's state. A follower can continue if the
//! owner's log contains its version; otherwise it is cleared and receives a full sync.
//!
//! A full sync runs concurrently with writes. It starts at the owner's current tail, and its chunks may reflect later
//! writes. The replica becomes exact once it has replayed all writes up to the owner's tail at the end of the sync.
//!
//! The inputs are times, writes, membership and received messages. The outputs are messages to send, changes for the
//! service to apply, and the committed version. There is no I/O, clock or randomness, so the node and the simulation
//! drive the same code.
//!
//! The *tail* is the version of a replica's last write, also called its *position*. In public names, `Copy` means a
//! full sync, and `stream` is the ID of one.

mod bounds;
mod confirm;
mod follower;
mod incoming_sync;
mod lag;
mod leader;
mod log;
mod message;
mod offline;
mod peer;
#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::panic)]
mod tests;
#[cfg(feature = "guard-switches")]
mod validate;

pub(crate) use bounds::Bounds;
pub(crate) use confirm::Ticket;
pub(crate) use follower::{Apply, Follower};
pub(crate) use lag::ReplicaLag;
#[cfg(test)]
pub(crate) use leader::ScheduledSend;
pub(crate) use leader::{Leader, LeaderReport, Members, ReplicationFailure, SendKind};
pub(crate) use log::Log;
pub use log::ReplicatedChange;
pub(crate) use message::{CHUNK_WINDOW, ReplicationRequest, ReplicationResponse};
pub(crate) use peer::{PeerState, Progress};

/// State that checks its invariants in test builds. This module's implementations are in `validate`.
#[cfg(feature = "guard-switches")]
pub(crate) trait Validate {
    /// Panics with the name of the first invariant that does not hold.
    fn assert_invariants(&self);

    /// Asserts the invariants, unless a test has disabled a guard.
    fn validate(&self) {
        if crate::types::guard::all_hold() {
            self.assert_invariants();
        }
    }
}
