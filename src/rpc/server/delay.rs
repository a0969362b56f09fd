//! Accounts for a call's time in transit and in a lane: always towards its deadline, and sometimes towards its age.
//!
//! The owner rejects a write that is older than the request IDs it has discarded, because another attempt may have been
//! among them. Counting every wait would let a long backlog for one partition make its own writes too old. A wait
//! therefore counts only from when another attempt may have overtaken the call.

use std::time::Duration;

use crate::service::{Form, Request};

/// How a call reached this node, and how long it has waited since it was sent.
pub(super) struct CallDelay {
    pub(super) waited: Duration,
    pub(super) hops: u8,
    pub(super) is_batched: bool,
    /// Whether this node serves the partition at the sender's epoch.
    pub(super) is_at_owner: bool,
}

impl CallDelay {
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
