//! Ownership confirmation while the node is suspended.
//!
//! The *gate* is open while the node's lease is valid. If it is closed when a request finishes executing, the response
//! is held until all followers confirm that this node still owned the partition. The confirmation must be requested
//! after the execution. The response is also released if the gate reopens, which proves that there was no takeover.

use std::time::Duration;

use futures::future::BoxFuture;

use super::parts::ServerParts;
use super::response::Refusal;
use crate::service::{Grant, NotCommitted};
use crate::types::Time;
use crate::types::guard::{self, Guard};

/// How often to check whether the gate has reopened.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) type Confirmation = BoxFuture<'static, Result<(), NotCommitted>>;

fn request_confirmation(grant: &Grant) -> Option<Confirmation> {
    if !grant.may_be_confirmed() {
        return None;
    }

    Some(grant.log()?.confirm())
}

/// Always `None`, unless a test disables `Guard::ConfirmAfterExecution`. It then deliberately requests confirmation
/// before the execution, which does not prove that this node was still the owner during it.
pub(super) fn premature_confirmation(grant: &Grant) -> Option<Confirmation> {
    if guard::holds(Guard::ConfirmAfterExecution) || grant.is_current() {
        return None;
    }

    request_confirmation(grant)
}

/// Waits until the response to a request that has just executed may be sent. `test_only_confirmation` is the result of
/// `premature_confirmation`.
pub(super) async fn await_confirmation(
    parts: &ServerParts,
    grant: &Grant,
    test_only_confirmation: Option<Confirmation>,
    deadline: Time,
) -> Result<(), String> {
    let Some(confirmation) = test_only_confirmation.or_else(|| request_confirmation(grant)) else {
        return Err(suspended("the lease expired during execution"));
    };

    wait_for(parts, grant, confirmation, deadline).await?;
    if !grant.is_current() {
        parts.observer.confirmed();
    }
    Ok(())
}

/// Waits until the followers respond, before a write is executed. This does not replace the confirmation after it.
pub(super) async fn reach_followers(parts: &ServerParts, grant: &Grant, deadline: Time) -> Result<(), String> {
    let confirmation = request_confirmation(grant).ok_or_else(|| suspended("it can no longer serve"))?;

    wait_for(parts, grant, confirmation, deadline).await
}

async fn wait_for(
    parts: &ServerParts,
    grant: &Grant,
    mut confirmation: Confirmation,
    deadline: Time,
) -> Result<(), String> {
    let confirm_by = deadline.min(parts.clock.now() + parts.limits.execution);
    loop {
        let remaining = confirm_by.since(parts.clock.now());
        let result = tokio::time::timeout(POLL_INTERVAL.min(remaining), &mut confirmation).await;

        if grant.is_current() {
            return Ok(());
        }

        match result {
            Ok(Ok(())) if grant.may_be_confirmed() => return Ok(()),
            Ok(_) => {
                return Err(suspended("its replicas follow another owner or are unavailable"));
            }
            Err(_) if remaining.is_zero() || !grant.may_be_confirmed() => {
                return Err(suspended("not all replicas confirmed its ownership in time"));
            }
            Err(_) => {}
        }
    }
}

/// The error for an unconfirmed request: a read is safe to retry, but a write's outcome is unknown.
pub(super) fn unconfirmed_error(parts: &ServerParts, operation: &str, reason: String) -> Refusal {
    match parts.service.only_reads(operation) {
        true => Refusal::NotExecuted(reason),
        false => Refusal::Unknown(reason),
    }
}

fn suspended(cause: &str) -> String {
    format!("the owner's lease is suspended: {cause}")
}
