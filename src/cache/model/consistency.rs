//! Enforces consistency levels. A command executes only if enough replicas are in sync. Afterwards, its `ReplicaWait`
//! lasts until they have the version that it wrote or read.

use std::time::Duration;

use super::limits::bad_request;
use crate::rpc::trace::{Span, SpanRole};
use crate::service::{Grant, NOT_ENOUGH_REPLICAS, NotCommitted, Preparation, ReplicationState, Request, ServiceError};
use crate::types::{Consistency, ErrorCode, PartitionId, Version, lazy_timeout};

/// The partition's replica counts and the ring's default consistency level.
pub(in crate::cache) fn replica_status(grant: &Grant) -> ReplicationState {
    grant.log().map_or(ReplicationState::ONE, |log| log.copies())
}

/// The replication that the result of a command depends on. Of two waits at one level on one partition, the greater
/// covers both, because replicas receive writes in version order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::cache) struct ReplicaWait {
    /// At `eventual`, writes wait only while the replicas lag too far.
    level: Consistency,
    version: Version,
}

impl ReplicaWait {
    /// `None` if the result never waits.
    #[inline]
    pub(in crate::cache) fn new(level: Consistency, version: Version, is_throttled: bool) -> Option<Self> {
        (is_throttled || level != Consistency::Eventual).then_some(Self { level, version })
    }

    /// Whether `complete` would succeed at once.
    #[inline]
    pub(in crate::cache) fn is_over(self, grant: &Grant) -> bool {
        let Some(log) = grant.log() else { return true };

        match self.level {
            Consistency::Eventual => !log.is_far_ahead(),
            level => log.committed_now(self.version).is_some_and(|replicas| replicas.suffice_for(level)),
        }
    }

    /// Any failure is an unknown outcome.
    pub(in crate::cache) async fn complete(self, grant: &Grant) -> Result<(), ServiceError> {
        match self.level {
            Consistency::Eventual => throttle_for_replicas(grant, self.version).await,
            level => await_replication(grant, level, self.version).await,
        }
    }
}

#[cold]
pub(in crate::cache) fn too_few_replicas(
    partition: PartitionId,
    replicas: &ReplicationState,
    level: Consistency,
) -> ServiceError {
    let ReplicationState { in_sync, factor, .. } = *replicas;
    let needed = level.replicas_needed(factor);

    ServiceError::not_executed(
        NOT_ENOUGH_REPLICAS,
        format!(
            "{level} needs {needed} in-sync replicas of partition {partition}, but it has {in_sync} of \
             {factor}; retry when more nodes are available, or use a lower consistency level"
        ),
    )
}

/// Maximum time that a write is delayed only to save memory.
const MAX_MEMORY_WAIT: Duration = Duration::from_secs(1);

/// Returns the wait before a write may execute, if the replicas lag too far. It fails with `overloaded` after half of
/// the request's time, or sooner if the write needs more than the other half to be replicated.
pub(in crate::cache) fn await_admission(grant: &Grant, request: &Request) -> Option<Preparation> {
    let log = grant.log()?;
    let partition = grant.partition;

    let Some(spare_time) = request.remaining.checked_sub(log.replication_time()) else {
        return Some(Box::pin(async move { Err(replicas_overloaded(partition)) }));
    };

    let admitted = log.before_write(request.payload.len())?;
    let limit = spare_time.min(request.remaining / 2);

    // If the grant has ended, the request continues at the new owner.
    Some(Box::pin(async move {
        lazy_timeout(limit, admitted).await.map(drop).ok_or_else(|| replicas_overloaded(partition))
    }))
}

/// Whether `await_admission` would delay or reject a write with this much time left.
#[inline]
pub(in crate::cache) fn delays_writes(grant: &Grant, remaining: Duration) -> bool {
    grant.log().is_some_and(|log| remaining < log.replication_time() || log.before_write(0).is_some())
}

fn replicas_overloaded(partition: PartitionId) -> ServiceError {
    let message = format!(
        "the replicas of partition {partition} cannot keep up with the writes; retry later, and check \
         the network between the nodes and NATS"
    );

    ServiceError::not_executed(ErrorCode::Overloaded, message)
}

/// Delays the response to a write while the replicas lag, or while unreplicated writes use too much memory.
async fn throttle_for_replicas(grant: &Grant, version: Version) -> Result<(), ServiceError> {
    let Some(log) = grant.log().filter(|log| log.is_far_ahead()) else { return Ok(()) };

    if let Some(replicated) = log.before_acknowledgement() {
        return replicated.await.map_err(unknown_outcome);
    }

    // Respond even after a timeout, because the lag is within its bound.
    let _ = lazy_timeout(MAX_MEMORY_WAIT, log.committed(version)).await;
    Ok(())
}

fn unknown_outcome(error: NotCommitted) -> ServiceError {
    ServiceError::outcome_unknown(format!("{error}; read the key before retrying"))
}

/// Waits until all writes up to `version` are replicated as `level` requires. Any failure is an unknown outcome.
pub(in crate::cache) async fn await_replication(
    grant: &Grant,
    level: Consistency,
    version: Version,
) -> Result<(), ServiceError> {
    let Some(log) = grant.log() else { return Ok(()) };

    let partition = grant.partition;
    let _span = Span::in_current_trace(SpanRole::Internal, "wait for copies");

    match log.committed(version).await {
        Ok(replicas) if replicas.suffice_for(level) => Ok(()),
        Ok(ReplicationState { in_sync, factor, .. }) => Err(ServiceError::outcome_unknown(format!(
            "partition {partition} lost a replica and only {in_sync} of {factor} have the write, \
             too few for {level}; the owner executed the request, but its result could still be lost"
        ))),
        Err(error) => Err(unknown_outcome(error)),
    }
}

/// Replaces a rejection whose write has not been replicated as `level` requires. A rejection, such as a failed
/// precondition, reveals that write to the caller just as a read does, so it must not be sent while the write could
/// still be lost.
pub(in crate::cache) fn unconfirmed_rejection(
    partition: PartitionId,
    level: Consistency,
    rejection: &ServiceError,
) -> ServiceError {
    let code = &rejection.code;
    let message = format!(
        "the request was rejected ({code}) based on a write that has not reached enough replicas of \
         partition {partition} for {level}; retry"
    );

    ServiceError::not_executed(NOT_ENOUGH_REPLICAS, message)
}

/// Parses a consistency level. `source` names the field or header in the error.
pub(in crate::cache) fn parse(source: &str, text: &str) -> Result<Consistency, ServiceError> {
    text.parse().map_err(|error| bad_request(format!("{source}: {error}")))
}
