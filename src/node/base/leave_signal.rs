//! Passes an operator's drain request from the NATS subject to the code that runs the node.

use tokio_util::sync::CancellationToken;

/// A one-shot signal. Only the first request counts.
#[derive(Debug, Clone, Default)]
pub(in crate::node) struct LeaveSignal {
    /// Cancelled once the node has been asked to leave.
    pub(in crate::node) requested: CancellationToken,
    /// Used as a shared flag: cancelled if the node will not return, so that its data need not be saved.
    permanent: CancellationToken,
}

impl LeaveSignal {
    /// Requests that the node leave, permanently or not.
    pub(in crate::node) fn request(&self, permanent: bool) {
        if permanent && !self.requested.is_cancelled() {
            self.permanent.cancel();
        }

        self.requested.cancel();
    }

    pub(in crate::node) fn is_permanent(&self) -> bool {
        self.permanent.is_cancelled()
    }
}
