//! The settings for random store faults, and the kinds of injected fault.

use std::time::Duration;

/// Random faults of store writes and watches. All are off by default. Probabilities range from 0 to 1.
///
/// # Examples
/// ```no_run
/// # use std::sync::Arc;
/// # use std::time::Duration;
/// # use nats_ring::testing::*;
/// # async fn example(ring: TestRing) {
/// ring.set_store_faults(StoreFaults { write_lost: 0.05, write_unanswered: 0.05, ..StoreFaults::default() });
/// ring.advance(Duration::from_secs(60)).await;
/// ring.set_store_faults(StoreFaults::default());
/// ring.settled().await;
/// println!("{} writes were lost", ring.fault_counts()[&FaultKind::WriteLost]);
/// # }
/// ```
#[derive(Debug, Clone, Default, PartialEq)]
pub struct StoreFaults {
    /// Probability that a write is lost before it reaches the store.
    pub write_lost: f64,
    /// Probability that the store processes a write but the response is lost.
    pub write_unanswered: f64,
    /// Probability that a write is delayed by up to [`StoreFaults::late_by`]. It is still applied if its revision
    /// matches, even if the sender has crashed.
    pub write_late: f64,
    /// See [`StoreFaults::write_late`].
    pub late_by: Duration,
    /// Probability that a write is rejected with a spurious conflict, as can happen with a replicated stream.
    pub write_conflict: f64,
    /// Maximum delay of a change to each watch, in whole milliseconds. Each watch stays in order.
    pub watch_lag: Duration,
    /// Probability that a change is delivered twice.
    pub watch_repeat: f64,
    /// Probability that a change is replaced by a gap and a new snapshot.
    pub watch_gap: f64,
}

/// The kinds of injected fault, for counting. See the example of [`StoreFaults`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FaultKind {
    /// `TestRing::crash` killed a node.
    Crash,
    /// `TestRing::pause` froze a node.
    Pause,
    /// `TestRing::wedge` stopped a node's main loop.
    Wedge,
    /// A node's connections were closed.
    LinkDown,
    /// A node's outgoing traffic was blocked.
    LinkMute,
    /// A node's incoming traffic was blocked.
    LinkDeaf,
    /// A node's traffic was blocked in both directions.
    LinkSilent,
    /// Only a node's data connection failed.
    DataLinkAlone,
    /// Only a node's heartbeat connection failed.
    HeartbeatLinkAlone,
    /// A NATS outage began for all nodes.
    NatsAway,
    /// A write arrived while JetStream was unresponsive.
    JetStreamSilent,
    /// A write was lost before it reached the store.
    WriteLost,
    /// The response to a write was lost.
    WriteUnanswered,
    /// A write was delayed.
    WriteLate,
    /// A write was rejected with a spurious conflict.
    WriteConflict,
    /// A change was delayed on a watch.
    WatchLagged,
    /// A watch delivered a change twice.
    WatchRepeated,
    /// A watch replaced a change with a gap and a new snapshot.
    WatchGap,
    /// The store lost its latest writes.
    Rollback,
    /// The store was deleted and recreated.
    StoreRecreated,
    /// A key was removed by expiry or garbage collection.
    CleanUp,
    /// A message was delayed.
    MessageDelayed,
    /// A message was delivered out of order.
    MessageReordered,
    /// A message was delivered twice.
    MessageDuplicated,
    /// A message was lost at random.
    MessageLost,
    /// A message was silently dropped because its sender's link was blocked, or its receiver's link was blocked or
    /// closed.
    MessageSwallowed,
    /// A subscription took effect late.
    SubscribedLate,
}

impl FaultKind {
    /// All kinds.
    pub const ALL: [Self; 27] = [
        Self::Crash,
        Self::Pause,
        Self::Wedge,
        Self::LinkDown,
        Self::LinkMute,
        Self::LinkDeaf,
        Self::LinkSilent,
        Self::DataLinkAlone,
        Self::HeartbeatLinkAlone,
        Self::NatsAway,
        Self::JetStreamSilent,
        Self::WriteLost,
        Self::WriteUnanswered,
        Self::WriteLate,
        Self::WriteConflict,
        Self::WatchLagged,
        Self::WatchRepeated,
        Self::WatchGap,
        Self::Rollback,
        Self::StoreRecreated,
        Self::CleanUp,
        Self::MessageDelayed,
        Self::MessageReordered,
        Self::MessageDuplicated,
        Self::MessageLost,
        Self::MessageSwallowed,
        Self::SubscribedLate,
    ];
}
