//! Passes an operator's drain request from the NATS subject to the code that runs the node.

use tokio_util::sync::CancellationToken;

/// A one-shot signal. Only the first request counts.
#[derive(Debug, Clone, Default)]
pub(super) struct LeaveSignal {
    pub(super) requested: CancellationToken,
    permanent: CancellationToken,
}

impl LeaveSignal {
    /// Requests that the node leave, permanently or not.
    pub(super) fn request(&self, permanent: bool) {
        if permanent && !self.requested.is_cancelled() {
            self.permanent.cancel();
        }
        self.requested.cancel();
    }

    pub(super) fn is_permanent(&self) -> bool {
        self.permanent.is_cancelled()
    }
}
