//! Requests that wait: held back while their partition is on its way, until their deadline; and for what their service needs before it executes
//! them, or before they are answered. Meanwhile they are not under way, and their partition may move.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::{Job, Refusal, Server};
use crate::service::Preparation;

/// How much earlier than its caller a request gives up.
const HEAD_START: Duration = Duration::from_millis(200);

impl Server {
    /// Decides anew about a request once what it needs is there.
    pub(super) async fn run_after(self: &Arc<Self>, prepared: Preparation, job: Job, left: Duration) {
        // So that the reason arrives in time.
        let left = left.saturating_sub((left / 10).min(HEAD_START));
        let refusal = match tokio::time::timeout(left, prepared).await {
            Ok(Ok(())) => return self.dispatch_again(VecDeque::from([job])),
            Ok(Err(error)) => Refusal::Service(error),
            Err(_) => Refusal::NotExecuted(
                "a dependency, such as the backing database, was not ready before the deadline".to_owned(),
            ),
        };
        self.refuse(job, refusal).await;
    }

    /// Waits until requests are held back that [`Server::expire_parked`] has not seen yet, or has left.
    pub async fn something_parked(&self) {
        self.parked.notified().await;
    }

    /// Answers what was held back beyond its deadline. To be called every so often while something is.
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
                self.refuse(job, Refusal::NotExecuted(reason)).await;
            }
        }
    }
}

/// The answer, once what it has to wait for is done.
pub(super) async fn answered_after(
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
