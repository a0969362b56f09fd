//! Accounts for the time that a call has waited in a lane: always towards its deadline, and sometimes towards its age.
//!
//! The owner rejects a write that is older than the request IDs it has discarded, because another attempt may have been
//! among them. Counting every wait would let a long backlog for one partition make its own writes too old. A wait
//! therefore counts only from when another attempt may have overtaken the call.

use std::time::Duration;

use super::job::Job;
use super::{PartitionMode, Server};
use crate::service::{Form, Request};
use crate::types::Time;

/// How a call reached its lane, and how long it stayed there.
pub(super) struct LaneWait {
    pub(super) waited: Duration,
    pub(super) hops: u8,
    pub(super) is_batched: bool,
    /// Whether this node serves the partition at the sender's epoch.
    pub(super) is_at_owner: bool,
}

impl LaneWait {
    /// Backdates a request that was built as if it had just arrived.
    pub(super) fn apply(&self, request: &mut Request) {
        if let Some(dedup) = &mut request.once {
            let is_redirected = !self.is_at_owner || self.hops > 0 && request.form == Form::Native;
            let uncounted = if dedup.again || is_redirected {
                Duration::ZERO
            } else if self.is_batched || self.hops > 0 || !dedup.id.is_generated() {
                // The retry follows a timeout, and takes another path. A batch's timeout is half its time.
                request.remaining / 4
            } else {
                // The retry is behind this call in the same lane.
                Duration::MAX
            };
            dedup.first_sent = dedup.first_sent - self.waited.saturating_sub(uncounted);
        }
        request.remaining = request.remaining.saturating_sub(self.waited);
    }
}

impl Server {
    /// Backdates a job that was built as if it had just arrived, if it entered a lane at `queued_at`.
    pub(crate) fn count_time_in_lane(&self, job: &mut Job, queued_at: Option<Time>, is_batched: bool) {
        let Some(queued_at) = queued_at else { return };
        let waited = job.deadline.since(queued_at + job.request.remaining);
        let is_at_owner = self
            .slot(job.partition)
            .is_some_and(|slot| matches!(&slot.mode, PartitionMode::Serving(grant) if grant.epoch() == job.epoch));
        LaneWait { waited, hops: job.hops, is_batched, is_at_owner }.apply(&mut job.request);
        job.deadline = job.deadline - waited;
    }
}
