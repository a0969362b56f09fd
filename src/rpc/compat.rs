//! Deprecated names, kept for programs written against earlier releases.

use bytes::Bytes;

use super::envelope::{CallHead, DedupHead};
use super::mem::{BusFaultCounts, MemBus, MemSwitch};
use super::server::{Job, ResponseTarget, Server};
use super::status::{CatchUpProgress, LossWait, PartitionLearner, WaitingPartition};
use super::subject::{PlainSubject, matching_subject, node_with_token, parse_plain};
use super::{CallOptions, parse_traceparent};
use crate::types::{NodeName, Process, RingName, Time};

/// Former name of [`CallOptions`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `CallOptions`")]
pub type How = CallOptions;

/// Former name of [`parse_traceparent`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `parse_traceparent`")]
pub fn sound_trace(text: &str) -> Option<String> {
    parse_traceparent(text)
}

/// Former name of `ResponseTarget`.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `ResponseTarget`")]
pub use super::server::ResponseTarget as Answer;

/// Former name of [`BusFaultCounts`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `BusFaultCounts`")]
pub type BusFired = BusFaultCounts;

/// Former name of [`DedupHead`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `DedupHead`")]
pub type OnceHead = DedupHead;

/// Former name of [`LossWait`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `LossWait`")]
pub type Waits = LossWait;

/// Former name of [`WaitingPartition`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `WaitingPartition`")]
pub type Waiting = WaitingPartition;

/// Former name of [`CatchUpProgress`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `CatchUpProgress`")]
pub type CopiesUnderWay = CatchUpProgress;

/// Former name of [`PartitionLearner`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `PartitionLearner`")]
pub type CopyStatus = PartitionLearner;

/// Former name of `LossWaitKind`.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `LossWaitKind`")]
pub use super::status::LossWaitKind as WaitsFor;

/// Former name of [`PlainSubject`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `PlainSubject`")]
pub type Asked<'a> = PlainSubject<'a>;

/// Former name of [`parse_plain`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `parse_plain`")]
pub fn asked(subject: &str) -> PlainSubject<'_> {
    parse_plain(subject)
}

/// Former name of [`matching_subject`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `matching_subject`")]
pub fn any_of(pattern: &str) -> String {
    matching_subject(pattern)
}

/// Former name of [`node_with_token`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `node_with_token`")]
pub fn node_start(ring: &RingName, node: &NodeName, incarnation: &str) -> String {
    node_with_token(ring, node, incarnation)
}

impl CatchUpProgress {
    /// Former name of [`Self::merge`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `merge`")]
    pub fn together(reports: impl IntoIterator<Item = Self>, listed_max: usize) -> Self {
        Self::merge(reports, listed_max)
    }
}

impl Job {
    /// Former name of [`Job::from_head`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `from_head`")]
    pub fn arrived(head: CallHead, payload: Bytes, (now, is_retry): (Time, bool), target: ResponseTarget) -> Self {
        Self::from_head(head, payload, now, is_retry, target)
    }
}

impl MemBus {
    /// Former name of [`Self::set_link_open`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `set_link_open`")]
    pub fn set_carries(&self, outbound: bool, inbound: bool) {
        self.set_link_open(outbound, inbound);
    }

    /// Former name of [`Self::simulate_round_trip`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `simulate_round_trip`")]
    pub fn made_round_trip(&self) {
        self.simulate_round_trip();
    }
}

impl MemSwitch {
    /// Former name of [`Self::with_process`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `with_process`")]
    pub fn under(seed: u64, process: Process) -> Self {
        Self::with_process(seed, process)
    }

    /// Former name of [`Self::fault_counts`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `fault_counts`")]
    pub fn fired(&self) -> BusFaultCounts {
        self.fault_counts()
    }
}

impl Server {
    /// Former name of [`Self::wait_for_parked`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `wait_for_parked`")]
    pub async fn something_parked(&self) {
        self.wait_for_parked().await;
    }
}
