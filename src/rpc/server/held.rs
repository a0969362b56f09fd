//! Holds a write that can be neither executed nor forwarded yet.
//!
//! The task that works through the partition's `resuming` queue does the waiting. Later writes therefore queue behind
//! the held one, and no reader of a subscription is blocked.

use std::sync::Arc;

use super::confirm::reach_followers;
use super::job::Job;
use super::parts::ServerParts;
use super::response::Refusal;
use crate::rpc::routes::{LinkDenial, PreparedRoute};
use crate::rpc::wire::envelope::CallTiming;
use crate::service::Grant;
use crate::types::Time;

/// The event that a held write waits for.
pub(super) enum Obstacle {
    /// The link to its owner: a reading of the owner's clock, or room in the window.
    Link(Arc<PreparedRoute>),
    /// A response from the followers of this suspended owner. Without them the write could not be confirmed after its
    /// execution, and its outcome would be unknown.
    Followers(Grant),
}

/// How a held write continues.
pub(super) enum HoldOutcome {
    Forward(Arc<PreparedRoute>, CallTiming),
    /// To be dispatched again, because its partition's route has changed.
    Rerouted,
    /// To be dispatched again, because the followers have responded.
    FollowersReached,
}

/// Waits for the obstacle to clear, until the job's deadline at most.
pub(super) async fn hold(parts: &ServerParts, job: &Job, obstacle: Obstacle) -> Result<HoldOutcome, Refusal> {
    let _memory = job.reserve_parked()?;

    match obstacle {
        Obstacle::Link(route) => wait_for_link(parts, job, route).await,
        Obstacle::Followers(grant) => {
            reach_followers(parts, &grant, job.deadline).await.map_err(Refusal::NotExecuted)?;
            Ok(HoldOutcome::FollowersReached)
        }
    }
}

async fn wait_for_link(parts: &ServerParts, job: &Job, route: Arc<PreparedRoute>) -> Result<HoldOutcome, Refusal> {
    let rerouted = parts.table.rerouted(job.partition, &route.route);
    let admitted = route.link.admit(parts.link_io(), job.write_demand(), rerouted).await;

    match admitted {
        Ok(timing) => Ok(HoldOutcome::Forward(route, timing)),
        Err(LinkDenial::Rerouted) => Ok(HoldOutcome::Rerouted),
        Err(LinkDenial::Overloaded(reason)) => Err(Refusal::Overloaded(reason)),
        Err(LinkDenial::Unavailable(reason)) => {
            let loss_reason = parts.table.loss_reason(job.partition, parts.clock.now(), Time::ZERO);
            Err(Refusal::NotExecuted(loss_reason.unwrap_or(reason)))
        }
    }
}
