//! Waiting requests: those parked until their partition has an owner or their deadline passes, and those waiting for a
//! service dependency before execution or before the response.
//!
//! A waiting request does not count as running, so its partition may move meanwhile.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::{Job, Refusal, Server};
use crate::service::Preparation;

/// Maximum margin by which a request times out before its caller does.
const TIMEOUT_MARGIN: Duration = Duration::from_millis(200);

impl Server {
    /// Dispatches the request again once `prepared` completes, or rejects it on failure or timeout.
    pub(super) async fn run_after(self: &Arc<Self>, prepared: Preparation, job: Job, left: Duration) {
        // Time out early, so that the error reaches the caller before its deadline.
        let left = left.saturating_sub((left / 10).min(TIMEOUT_MARGIN));
        let refusal = match tokio::time::timeout(left, prepared).await {
            Ok(Ok(())) => return self.dispatch_again(VecDeque::from([job])),
            Ok(Err(error)) => Refusal::Service(error),
            Err(_) => Refusal::NotExecuted(
                "a dependency, such as the backing database, was not ready before the deadline".to_owned(),
            ),
        };
        self.reject(job, refusal).await;
    }

    /// Waits until there are parked requests that [`Server::expire_parked`] has not yet seen, or has left parked.
    pub async fn something_parked(&self) {
        self.parked.notified().await;
    }

    /// Rejects parked requests whose deadline has passed. Call periodically while any request is parked.
    pub async fn expire_parked(&self) {
        let now = self.parts.clock.now();
        for partition in self.parts.partitions.ids() {
            let late: VecDeque<Job> = match self.slot(partition) {
                Some(mut slot) if !slot.parked.is_empty() => {
                    let (late, kept) = slot.parked.drain(..).partition(|job: &Job| job.deadline <= now);
                    slot.parked = kept;
                    if !slot.parked.is_empty() {
                        self.parked.notify_one();
                    }
                    late
                }
                _ => continue,
            };
            for job in late {
                let reason = format!("partition {partition} had no serving owner before the deadline");
                self.reject(job, Refusal::NotExecuted(reason)).await;
            }
        }
    }
}

/// Returns `result` once `until` completes. On timeout, the outcome is reported as unknown.
pub(super) async fn respond_after(
    until: Preparation,
    result: Result<Bytes, Refusal>,
    left: Duration,
) -> Result<Bytes, Refusal> {
    match tokio::time::timeout(left, until).await {
        Ok(Ok(())) => result,
        Ok(Err(error)) => Err(Refusal::Service(error)),
        Err(_) => Err(Refusal::Unknown(
            "the owner applied the request, but a dependency, such as the backing database, did not \
             finish before the deadline"
                .to_owned(),
        )),
    }
}
