//! When a change counts as committed: every in-sync replica has it, and the ring's consistency level is only their
//! minimum number. A ring of one node therefore works at the default level.

use std::time::Duration;

use crate::service::{Grant, NotCommitted, Preparation, ReplicationState, ServiceError};
use crate::types::{Consistency, ErrorCode, PartitionId, Version, lazy_timeout};

const DURABLE_TIMEOUT: Duration = Duration::from_secs(10);

/// A change is committed once the replicas have done this with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::state) enum CommitRule {
    /// Applied it, and written it to their logs if they have any.
    Replicated,
    /// Also synced their logs to disk, if they have any.
    Synced,
}

/// Rejects a request as not executed if its change could not be committed at present.
pub(in crate::state) fn check_replicas(grant: &Grant, rule: CommitRule) -> Result<(), ServiceError> {
    let Some(log) = grant.log() else { return Ok(()) };

    let replicas = log.copies();
    if !replicas.suffice_for(replicas.consistency) {
        let shortage = describe_shortage(grant.partition, replicas);
        let advice = match replicas.consistency {
            Consistency::Quorum => {
                "start the stopped ones, or remove those that will not return with 'nats-ring forget NODE'"
            }
            // The ring also demands more replicas than it has in order to stop a partition for other reasons.
            _ => "'nats-ring status' has the cause",
        };

        let message = format!("{shortage}; retry when more nodes are available: {advice}");
        return Err(ServiceError::not_executed(ErrorCode::NotEnoughReplicas, message));
    }

    if rule == CommitRule::Synced
        && let Some(problem) = log.durability_problem()
    {
        return Err(ServiceError::safe_to_retry(&problem));
    }

    Ok(())
}

/// Like `check_replicas`, after waiting for lagging replicas for up to half of the request's `remaining` time.
pub(in crate::state) async fn admit_write(
    grant: &Grant,
    rule: CommitRule,
    bytes: usize,
    remaining: Duration,
) -> Result<(), ServiceError> {
    if let Some(caught_up) = grant.log().and_then(|log| log.before_write(bytes))
        && lazy_timeout(remaining / 2, caught_up).await.is_none()
    {
        let message = format!(
            "the replicas of partition {} cannot keep up with the changes; retry later, and check the \
             network between the nodes and NATS",
            grant.partition
        );

        return Err(ServiceError::not_executed(ErrorCode::Overloaded, message));
    }

    check_replicas(grant, rule)
}

/// The wait until all changes up to `version` are committed, or `None` if they are. The caller limits it. If it fails,
/// a read was not executed and anything else has an unknown outcome.
pub(in crate::state) fn commit_wait(
    grant: &Grant,
    rule: CommitRule,
    version: Version,
    is_read: bool,
) -> Option<Preparation> {
    let log = grant.log()?;
    let partition = grant.partition;

    let synced = if rule == CommitRule::Synced { log.durable() } else { None };
    let is_replicated = log.committed_now(version).is_some_and(|replicas| replicas.suffice_for(replicas.consistency));
    if is_replicated && synced.is_none() {
        return None;
    }

    let replicated = log.committed(version);
    let synced = synced.map(|synced| (synced, grant.clone()));
    let ownership_ended = move |error: NotCommitted| uncommitted_error(is_read, &error.to_string());

    Some(Box::pin(async move {
        if let Some((synced, grant)) = synced {
            synced.await.map_err(ownership_ended)?;

            // The wait also ends if a member leaves without having synced, although it had the change.
            let replicas = grant.log().map(|log| log.copies());
            if let Some(replicas) = replicas.filter(|replicas| !replicas.suffice_for(replicas.consistency)) {
                return Err(uncommitted_error(is_read, &describe_shortage(partition, replicas)));
            }
        }

        // Replicas may have left the in-sync set during the wait.
        let replicas = replicated.await.map_err(ownership_ended)?;
        if !replicas.suffice_for(replicas.consistency) {
            return Err(uncommitted_error(is_read, &describe_shortage(partition, replicas)));
        }

        Ok(())
    }))
}

/// Like `commit_wait` for a write, and also waits for this node's own log. The caller limits it.
pub(in crate::state) async fn wait_until_logged(
    grant: &Grant,
    rule: CommitRule,
    version: Version,
) -> Result<(), ServiceError> {
    if let Some(logged) = grant.log().and_then(|log| log.logged()) {
        logged.await;
    }

    match commit_wait(grant, rule, version, false) {
        Some(committed) => committed.await,
        None => Ok(()),
    }
}

/// Waits until the changes up to `version` would survive a power failure, or returns why they would not.
pub(in crate::state) async fn wait_until_durable(grant: &Grant, version: Version) -> Result<(), String> {
    let Some(committed) = commit_wait(grant, CommitRule::Synced, version, false) else { return Ok(()) };

    match tokio::time::timeout(DURABLE_TIMEOUT, committed).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(error.cause().to_owned()),
        Err(_) => Err(sync_problem(grant)
            .unwrap_or_else(|| format!("its turn was not replicated and synced to disk within {DURABLE_TIMEOUT:?}"))),
    }
}

/// Why a wait for `CommitRule::Synced` would not end at present.
pub(in crate::state) fn sync_problem(grant: &Grant) -> Option<String> {
    grant.log().filter(|log| log.has_write_ahead_log())?.durability_problem()
}

fn uncommitted_error(is_read: bool, reason: &str) -> ServiceError {
    match is_read {
        true => ServiceError::not_executed(ErrorCode::NotEnoughReplicas, reason).with_retry_advice(),
        false => ServiceError::outcome_unknown(format!("{reason}; retry with the same request ID")),
    }
}

fn describe_shortage(partition: PartitionId, replicas: ReplicationState) -> String {
    let ReplicationState { in_sync, factor, consistency } = replicas;
    let needed = consistency.replicas_needed(factor);

    format!("{consistency} needs {needed} in-sync replicas of partition {partition}, but it has {in_sync} of {factor}")
}
