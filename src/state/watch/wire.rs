//! The requests of a watching process to a key's owner, in postcard, and their timing.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::service::ServiceError;
use crate::types::Time;

/// A read is repeated at least this often, because new code or the time can change its reply too.
pub(super) const WAIT_TIME: Duration = Duration::from_secs(30);

/// Shortens the delay so that it ends on a tenth of a second. The timers of idle watches then share their wake-ups.
pub(crate) fn aligned_delay(now: Time, delay: Duration) -> Duration {
    const STEP_NANOS: u64 = 100_000_000;

    delay.saturating_sub(Duration::from_nanos((now + delay).as_nanos() % STEP_NANOS))
}

/// A hash of a key's state, timers and jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeyDigest(pub(super) u64);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct WatchedRead {
    /// With its parameter for the caller's headers, if it has any.
    pub(super) operation: String,
    pub(super) body: Bytes,
}

#[derive(Serialize, Deserialize)]
pub(super) struct WatchedOutcome {
    /// Of the data that the handler saw. A digest from any other moment would hide a change that is later undone.
    pub(super) digest: KeyDigest,
    /// A reply, which may be a full one, or the handler's rejection.
    pub(super) outcome: Result<Bytes, ServiceError>,
}
