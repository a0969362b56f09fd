//! Deprecated names, kept for programs written against earlier releases.

use super::{
    Apply, Bounds, Follower, Leader, ReplicatedChange, ReplicationFailure, ReplicationRequest, ReplicationResponse,
    ScheduledSend,
};
use crate::types::{Epoch, NodeId, PartitionCount, Time, Version};

/// The name of `ReplicationRequest` in release 0.2.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `ReplicationRequest`")]
pub use super::ReplicationRequest as Ask;

/// The name of `ReplicationResponse` in release 0.2.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `ReplicationResponse`")]
pub use super::ReplicationResponse as Told;

/// The name of [`ReplicatedChange`] in release 0.2.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `ReplicatedChange`")]
pub type Change = ReplicatedChange;

/// The name of `ReplicationFailure` in release 0.2.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `ReplicationFailure`")]
pub use super::ReplicationFailure as Failure;

/// The name of `LeaderReport` in release 0.2.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `LeaderReport`")]
pub use super::LeaderReport as Report;

/// The name of `PeerState` in release 0.2.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `PeerState`")]
pub use super::PeerState as Standing;

/// The name of [`ScheduledSend`] in release 0.2.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `ScheduledSend`")]
pub type Due = ScheduledSend;

/// The name of `SendKind` in release 0.2.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `SendKind`")]
pub use super::SendKind as Send;

impl Bounds {
    /// The name of [`Self::scaled_to_memory`] in release 0.2.
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `scaled_to_memory`")]
    #[must_use]
    pub fn within(self, memory_bytes: u64, partitions: PartitionCount) -> Self {
        self.scaled_to_memory(memory_bytes, partitions)
    }
}

impl Follower {
    /// The name of [`Self::handle`] in release 0.2.
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `handle`")]
    pub fn ask(&mut self, now: Time, request: ReplicationRequest) -> (Vec<Apply>, ReplicationResponse) {
        self.handle(now, request)
    }

    /// The name of [`Self::without_replica`] in release 0.2.
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `without_replica`")]
    #[must_use]
    pub fn let_go(&self, known: Epoch) -> Self {
        self.without_replica(known)
    }

    /// The name of [`Self::restored`] in release 0.2.
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `restored`")]
    pub fn kept(promised: Epoch, at: Version, bounds: Bounds) -> Self {
        Self::restored(promised, at, bounds)
    }

    /// The name of [`Self::is_consistent`] in release 0.2.
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `is_consistent`")]
    pub fn is_sharp(&self) -> bool {
        self.is_consistent()
    }

    /// The name of [`Self::last_message_number`] in release 0.2.
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `last_message_number`")]
    pub fn heard(&self) -> u64 {
        self.last_message_number()
    }
}

impl Leader {
    /// The name of [`Self::on_response`] in release 0.2.
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `on_response`")]
    pub fn told(
        &mut self,
        now: Time,
        from: &NodeId,
        number: u64,
        response: Result<ReplicationResponse, ReplicationFailure>,
    ) {
        self.on_response(now, from, number, response);
    }

    /// The name of [`Self::finish_full_sync`] in release 0.2.
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `finish_full_sync`")]
    pub fn copied(&mut self, now: Time, to: &NodeId, stream: u64, result: Result<(), ReplicationFailure>) {
        self.finish_full_sync(now, to, stream, result);
    }

    /// The name of [`Self::begin_full_sync`] in release 0.2.
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `begin_full_sync`")]
    pub fn copy_begins(&mut self, to: &NodeId, stream: u64) -> Option<Version> {
        self.begin_full_sync(to, stream)
    }

    /// The name of [`Self::full_sync_tail`] in release 0.2.
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `full_sync_tail`")]
    pub fn copy_tail(&self, to: &NodeId, stream: u64) -> Option<Version> {
        self.full_sync_tail(to, stream)
    }

    /// The name of [`Self::respond`] in release 0.2.
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `respond`")]
    pub fn answer(&self, request: &ReplicationRequest) -> ReplicationResponse {
        self.respond(request)
    }

    /// The name of [`Self::retained_for_absent`] in release 0.2.
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `retained_for_absent`")]
    pub fn kept_for_absent(&self) -> Option<(Time, usize)> {
        self.retained_for_absent()
    }
}
