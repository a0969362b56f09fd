//! This process's routing information: each partition's owner, and each node's latency, clock and send window.
//!
//! The owners may be out of date, and safety never depends on them: the receiver itself checks that it owns the
//! partition. Start at `RouteTable`.

mod latency;
mod link;
mod link_state;
mod peer_clock;
mod table;

pub(super) use latency::LatencyTracker;
pub(super) use link::{LinkDenial, LinkIo};
pub(super) use link_state::Demand;
pub(super) use table::PreparedRoute;
pub(crate) use table::{Loss, LossEnd};
pub use table::{Route, RouteTable};
