//! The interface through which an owner's service replicates its changes and queries the state of the replicas.

use std::fmt;
use std::time::Duration;

use futures::future::BoxFuture;

use crate::replica::ReplicatedChange;
use crate::types::{Consistency, Version};

/// The replication state of a partition. See the example of [`ChangeLog`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicationState {
    /// Number of in-sync replicas, including the owner's. While the set is changing, the smaller of the old and new
    /// sizes.
    pub in_sync: usize,
    /// The configured number of replicas, including the owner's.
    pub factor: usize,
    /// The ring's default consistency level.
    pub consistency: Consistency,
}

impl ReplicationState {
    /// The state of an unreplicated partition.
    pub const ONE: Self = Self { in_sync: 1, factor: 1, consistency: Consistency::Eventual };

    /// Whether enough replicas are in sync for `level`.
    pub const fn suffice_for(&self, level: Consistency) -> bool {
        self.in_sync >= level.replicas_needed(self.factor)
    }
}

/// The grant ended before all in-sync replicas acknowledged the write. They may or may not have it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the partition changed owner before its replicas acknowledged the write")]
pub struct NotCommitted;

/// The replication log of one partition for the duration of one grant.
///
/// The ring implements this trait. A service that [replicates](super::Service::replicates) gets the log from
/// [`Grant::log`](super::Grant::log).
///
/// # Examples
/// ```no_run
/// # use nats_ring::service::{ChangeLog, ReplicatedChange};
/// # use nats_ring::types::{BootClock, Clock, Consistency, Version};
/// # use nats_ring::{Bytes, ErrorCode, ServiceError};
/// # async fn example(log: &dyn ChangeLog, version: Version, body: Bytes) -> Result<(), ServiceError> {
/// if !log.copies().suffice_for(Consistency::Quorum) {
///     return Err(ServiceError::new(ErrorCode::NotEnoughReplicas, "too few replicas are in sync"));
/// }
/// // Apply the write and append it under the partition's lock.
/// log.append(ReplicatedChange { version, made: BootClock.now(), body });
/// // Release the lock, and wait for the replicas before responding.
/// let committed = log.committed(version).await;
/// let replicas = committed.map_err(|error| ServiceError::new(ErrorCode::Unknown, error.to_string()))?;
/// // Replicas may have left the in-sync set during the wait.
/// if !replicas.suffice_for(Consistency::Quorum) {
///     return Err(ServiceError::new(ErrorCode::Unknown, "the write reached too few replicas"));
/// }
/// # Ok(()) }
/// ```
pub trait ChangeLog: fmt::Debug + Send + Sync {
    /// Appends the next change, without blocking. Versions must have the grant's epoch and count 1, 2, 3, … Call this
    /// under the service's own lock, so that changes are logged in the order they were applied.
    fn append(&self, change: ReplicatedChange);

    /// Returns the current replication state: how many replicas are in sync, and how many are configured.
    fn copies(&self) -> ReplicationState;

    /// Waits until every in-sync replica has all changes up to `version`, and returns the replication state. There is
    /// no timeout: an unresponsive replica is removed from the set, and the caller has its own deadline. The set may
    /// therefore have shrunk: check the returned state with [`ReplicationState::suffice_for`].
    ///
    /// # Errors
    /// [`NotCommitted`] if the grant ends first.
    fn committed(&self, version: Version) -> BoxFuture<'static, Result<ReplicationState, NotCommitted>>;

    /// The state that `committed` would return at once. `None` if it would wait or fail, or if that is not known.
    fn committed_now(&self, _version: Version) -> Option<ReplicationState> {
        None
    }

    /// Completes when the node's write-ahead log has all changes appended so far. `None` if there is nothing to wait
    /// for. The ring waits for this before it responds to a request.
    fn logged(&self) -> Option<BoxFuture<'static, ()>> {
        None
    }

    /// Replaces `logged` for a response that nobody sees. `None` while the log keeps up with the changes.
    fn backlog_logged(&self) -> Option<BoxFuture<'static, ()>> {
        self.logged()
    }

    /// Whether responses may have to wait for `logged`.
    fn has_write_ahead_log(&self) -> bool {
        false
    }

    /// Completes when all changes appended so far would survive a power failure of all in-sync replicas, or fails if
    /// the grant ends first. `None` if this node has no write-ahead log. There is no timeout.
    fn synced(&self) -> Option<BoxFuture<'static, Result<(), NotCommitted>>> {
        None
    }

    /// Like `synced`, but never completes successfully on the strength of a log that is paused, or of a replica that
    /// could not be recovered from disk. Concurrent calls share their syncs. If the changes were committed when the
    /// grant ended, the wait continues for a limited time.
    fn durable(&self) -> Option<BoxFuture<'static, Result<(), NotCommitted>>> {
        self.synced()
    }

    /// Why `durable` cannot complete at present, as far as this node knows.
    fn durability_problem(&self) -> Option<String> {
        None
    }

    /// Whether the owner is so far ahead of its replicas that the unreplicated changes take too long to send, or use
    /// memory needed elsewhere. If so, the service should slow its writes by waiting for `committed`, even at
    /// `eventual`. Defaults to false.
    fn is_far_ahead(&self) -> bool {
        false
    }

    /// The time that a write must have left when it executes, so that it is replicated before its deadline.
    fn replication_time(&self) -> Duration {
        Duration::ZERO
    }

    /// The wait before a write of this size may execute, if the replicas lag too far. There is no timeout. It may fail
    /// if the grant ends.
    fn before_write(&self, _bytes: usize) -> Option<BoxFuture<'static, Result<(), NotCommitted>>> {
        None
    }

    /// The wait before the writes so far may be acknowledged at `eventual`, if the replicas lag. There is no timeout.
    /// It fails if the grant ends.
    fn before_acknowledgement(&self) -> Option<BoxFuture<'static, Result<(), NotCommitted>>> {
        None
    }

    /// The TTL for writes that specify none. Defaults to no expiry.
    fn default_ttl(&self) -> Option<Duration> {
        None
    }

    /// The default TTL if it is sliding, that is, renewed by reads. Defaults to `None`.
    fn sliding_ttl(&self) -> Option<Duration> {
        None
    }

    /// Waits until every replica that is in sync at the time of the call confirms that it still follows this grant's
    /// epoch and has all earlier writes. Success proves that no other node owned the partition when the call was made.
    /// There is no timeout.
    ///
    /// # Errors
    /// [`NotCommitted`] if there is no other replica, a replica follows a later epoch, or the grant ends.
    fn confirm(&self) -> BoxFuture<'static, Result<(), NotCommitted>> {
        Box::pin(std::future::ready(Err(NotCommitted)))
    }
}
