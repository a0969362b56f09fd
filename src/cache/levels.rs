//! Consistency levels: whether there are enough copies for a request, and waiting until they have what it wrote or read.

use std::time::Duration;

use super::limits::bad_request;
use crate::rpc::trace::{Span, SpanRole};
use crate::service::{Copies, Grant, NOT_ENOUGH_REPLICAS, ServiceError, UNKNOWN};
use crate::types::{Consistency, Version, within};

/// How many copies the partition has, and what its ring asks for.
pub(super) fn copies(grant: &Grant) -> Copies {
    grant.log().map_or(Copies::ONE, |log| log.copies())
}

/// Refuses, before anything is executed, what too few copies are in sync for; answers the level in force.
pub(super) fn check(grant: &Grant, asked: Option<Consistency>) -> Result<Consistency, ServiceError> {
    let copies = copies(grant);
    let level = asked.unwrap_or(copies.consistency);
    if copies.suffice_for(level) {
        return Ok(level);
    }
    let Copies { in_sync, factor, .. } = copies;
    let (partition, needed) = (grant.partition, level.copies_needed(factor));
    Err(ServiceError::new(
        NOT_ENOUGH_REPLICAS,
        format!(
            "not executed: {level} needs {needed} in-sync replicas of partition {partition}, but it has {in_sync} of \
             {factor}; retry when more nodes are available, or use a lower consistency level"
        ),
    ))
}

/// The longest that a write waits for copies which it was not asked to wait for.
const PACE_LIMIT: Duration = Duration::from_secs(1);

/// Has who writes faster than the copies can follow wait for them, once what they lack takes too much memory: they would be left
/// behind, and have to be made anew.
pub(super) async fn keep_pace(grant: &Grant, version: Version) {
    if let Some(log) = grant.log().filter(|log| log.is_far_ahead()) {
        // Answered all the same: nothing was promised of copies.
        let _ = within(PACE_LIMIT, log.committed(version)).await;
    }
}

/// Waits until everything up to `version` is where `level` wants it.
pub(super) async fn settle(grant: &Grant, level: Consistency, version: Version) -> Result<(), ServiceError> {
    if level == Consistency::Eventual {
        return Ok(());
    }
    let Some(log) = grant.log() else { return Ok(()) };
    let partition = grant.partition;
    let _span = Span::here(SpanRole::Works, "wait for copies");
    match log.committed(version).await {
        Ok(copies) if copies.suffice_for(level) => Ok(()),
        Ok(Copies { in_sync, factor, .. }) => Err(ServiceError::new(
            UNKNOWN,
            format!(
                "outcome unknown: partition {partition} lost a replica and only {in_sync} of {factor} have the write, \
                 too few for {level}; the owner executed the request, but its result could still be lost"
            ),
        )),
        Err(error) => {
            Err(ServiceError::new(UNKNOWN, format!("outcome unknown: {error}; read the key before retrying")))
        }
    }
}

/// What the caller of a refused request is told: the refusal once the write that it was judged by is where `level` wants it, like
/// any other reading of it; before that, it may still be lost.
pub(super) async fn settle_refusal(
    grant: &Grant,
    level: Consistency,
    judged_by: Version,
    refusal: ServiceError,
) -> ServiceError {
    if settle(grant, level, judged_by).await.is_ok() {
        return refusal;
    }
    let (partition, code) = (grant.partition, refusal.code);
    let message = format!(
        "not executed: the request was rejected ({code}) based on a write that has not reached enough replicas of \
         partition {partition} for {level}; retry"
    );
    ServiceError::new(NOT_ENOUGH_REPLICAS, message)
}

/// The level a request names.
pub(super) fn parse(what: &str, text: &str) -> Result<Consistency, ServiceError> {
    text.parse().map_err(|error| bad_request(format!("{what}: {error}")))
}
