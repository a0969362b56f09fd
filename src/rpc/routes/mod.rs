//! This process's routing information: each partition's owner, and each node's latency.
//!
//! This knowledge may be out of date, and safety never depends on it: the receiver itself checks that it owns the
//! partition. Start at `RouteTable`.

mod latency;
mod table;

pub(super) use latency::LatencyTracker;
pub(crate) use table::Loss;
pub(super) use table::PreparedRoute;
pub use table::{Route, RouteChanges, RouteTable};
