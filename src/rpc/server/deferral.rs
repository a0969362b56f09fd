//! Repeats a request that the service cannot execute for the moment, as while a sidecar's worker restarts.
//!
//! A *deferred* request returns to the front of its key's queue, and the key pauses. It does not count as running
//! meanwhile, so its partition can move, and the request follows. This also serves callers that never retry.

use std::sync::Arc;
use std::time::Duration;

use super::execution::{DEFERRAL_PAUSE, KeyPermit};
use super::job::{EXPIRY_MARGIN, Job, charge_waiting};
use super::key_queue::QueuedJob;
use super::response::ResponseTarget;
use super::{PartitionMode, Server};
use crate::types::Time;

/// With less time left, the request could expire in the queue, and its caller would not learn the cause.
pub(super) const DEFERRAL_TIME_MIN: Duration = EXPIRY_MARGIN.saturating_add(DEFERRAL_PAUSE.saturating_mul(2));

/// A copy of the job for another caller.
pub(super) fn copy_of(job: &Job, answer: ResponseTarget) -> Job {
    Job { request: job.request.clone(), trace: job.trace.clone(), answer, ..*job }
}

/// Queues the job for its caller, followed by the resends that were waiting for its outcome.
#[cold]
pub(super) fn requeue(
    server: &Arc<Server>,
    job: &Job,
    deadline: Time,
    caller: ResponseTarget,
    resends: Vec<ResponseTarget>,
) {
    for answer in resends {
        let mut resend = Job { deadline, ..copy_of(job, answer) };
        resend.request.once.iter_mut().for_each(|dedup| dedup.again = true);

        push_front(server, resend);
    }

    push_front(server, Job { deadline, ..copy_of(job, caller) });
}

fn push_front(server: &Arc<Server>, job: Job) {
    let partition = job.partition;
    let memory = charge_waiting(job.waiting_bytes());
    let Some(mut slot) = server.slot(partition) else { return };

    match slot.mode {
        PartitionMode::Serving(_) => {
            // Dropping a permit starts the queue, in case the pause has ended already.
            let permit = KeyPermit::acquire(server, &mut slot, &job);
            slot.keys.push_front(QueuedJob::new(job, memory, &*server.parts.service));

            drop(slot);
            drop(permit);
        }
        PartitionMode::Parked(_) => slot.parked.push_front((job, memory)),
        PartitionMode::Remote => server.dispatch_in_order(partition, slot, [(job, memory)].into()),
    }

    server.request_parked.notify_one();
}
