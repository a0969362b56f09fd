//! Derives the deadline of a plain client's write from the time that it may have waited in transit to this node.

use std::time::Duration;

use crate::rpc::WriteLimit;
use crate::types::Time;
use crate::types::guard::{self, Guard};

/// Even on a healthy link, the bound on a message's age includes a round trip and the interval between two probes. An
/// age up to this one is therefore no sign of a delay.
const AGE_RESOLUTION: Duration = Duration::from_secs(1);

/// When a plain client's request was read, and how old it may have been by then.
#[derive(Clone, Copy)]
pub(super) struct Arrival {
    pub(super) read_at: Time,
    max_age: Duration,
}

impl Arrival {
    pub(super) fn new(read_at: Time, max_age: Duration) -> Self {
        let max_age = if guard::holds(Guard::WriteDeadline) { max_age } else { Duration::ZERO };

        Self { read_at, max_age }
    }

    pub(super) fn write_deadline(self, timeout: Duration) -> Time {
        let remaining = timeout.max(AGE_RESOLUTION).saturating_sub(self.max_age);

        self.read_at + remaining.min(timeout)
    }

    /// The limit for the writes of a batch, which has no deadline as a whole unless its client gives a timeout.
    pub(super) fn write_limit(self, timeout: Option<Duration>) -> WriteLimit {
        timeout.map_or(WriteLimit::Waited(self.max_age), |timeout| WriteLimit::Deadline(self.write_deadline(timeout)))
    }

    /// The time during which a retry through another node may have overtaken the request.
    pub(super) fn delay(self) -> Duration {
        self.max_age.saturating_sub(AGE_RESOLUTION)
    }
}
