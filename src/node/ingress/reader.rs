//! Lossless unsubscription: a subscription ends only after more messages have arrived than could have been in flight.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use crate::types::Time;

/// Handle that tells a subscription's reader to unsubscribe.
#[derive(Clone, Debug, Default)]
pub(super) struct ReaderHandle {
    unsubscribe: Arc<Notify>,
}

/// Measures the message rate, to estimate how many messages can be in flight.
pub(super) struct ArrivalRate {
    since: Time,
    counted: u64,
    before: u64,
}

impl ArrivalRate {
    /// Length of the counting window.
    const WINDOW: Duration = Duration::from_millis(500);
    /// Minimum estimate, added to half a window's messages. A message is assumed to be in flight for less than half a
    /// window.
    const AT_LEAST: u64 = 128;

    pub(super) fn new(now: Time) -> Self {
        Self { since: now, counted: 0, before: 0 }
    }

    pub(super) fn count(&mut self, now: Time) {
        if now.since(self.since) >= Self::WINDOW {
            (self.since, self.before, self.counted) = (now, self.counted, 0);
        }
        self.counted += 1;
    }

    pub(super) fn in_flight_at_most(&self) -> u64 {
        Self::AT_LEAST + self.before.max(self.counted) / 2
    }
}

impl ReaderHandle {
    /// Ends the subscription once more messages have arrived than could be in flight, so that none is lost.
    pub(super) fn unsubscribe(&self) {
        self.unsubscribe.notify_one();
    }

    /// Waits for an unsubscribe request.
    pub(super) async fn unsubscribe_requested(&self) {
        self.unsubscribe.notified().await;
    }
}
