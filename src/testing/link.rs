//! The simulated state of a node's connections.

/// State of a node's connections to NATS, or of one of them.
///
/// # Examples
/// ```no_run
/// # use std::sync::Arc;
/// # use std::time::Duration;
/// # use nats_ring::testing::*;
/// # async fn example(ring: TestRing) {
/// // The node still receives, but its heartbeats are lost.
/// ring.set_link("node-1", Link::Mute);
/// ring.settled().await; // the other nodes have taken over
/// ring.set_link("node-1", Link::Up);
/// ring.settled().await; // it has rejoined
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Link {
    /// Fully working.
    #[default]
    Up,
    /// Outgoing traffic is dropped, and neither end notices. Incoming traffic arrives.
    Mute,
    /// Incoming traffic is dropped, and neither end notices. Outgoing traffic arrives.
    Deaf,
    /// All traffic is dropped, and neither end notices.
    Silent,
    /// The connections are closed, and both ends know.
    Down,
}

impl Link {
    /// Whether traffic from the node reaches NATS.
    pub(super) fn carries_out(self) -> bool {
        matches!(self, Self::Up | Self::Deaf)
    }

    /// Whether traffic from NATS reaches the node.
    pub(super) fn carries_in(self) -> bool {
        matches!(self, Self::Up | Self::Mute)
    }

    /// Combines two faults, such as a node's own link state and a NATS outage.
    pub(super) fn and(self, other: Self) -> Self {
        if self == Self::Down || other == Self::Down {
            return Self::Down;
        }

        match (self.carries_out() && other.carries_out(), self.carries_in() && other.carries_in()) {
            (true, true) => Self::Up,
            (false, true) => Self::Mute,
            (true, false) => Self::Deaf,
            (false, false) => Self::Silent,
        }
    }
}
