//! Passes an operator's drain request from the NATS subject to the code that runs the node.

use tokio_util::sync::CancellationToken;

/// A one-shot signal. Only the first request counts.
#[derive(Debug, Clone, Default)]
pub(super) struct Leave {
    pub(super) asked: CancellationToken,
    for_good: CancellationToken,
}

impl Leave {
    /// Requests that the node leave, permanently or not.
    pub(super) fn ask(&self, for_good: bool) {
        if for_good && !self.asked.is_cancelled() {
            self.for_good.cancel();
        }
        self.asked.cancel();
    }

    pub(super) fn is_for_good(&self) -> bool {
        self.for_good.is_cancelled()
    }
}
