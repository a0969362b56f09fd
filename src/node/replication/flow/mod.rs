//! Flow control for replication.
//!
//! - `link` decides when the appends for a peer leave.
//! - `peers` measures each peer's link, and tells a slow peer from a silent one.
//! - `delivery` waits for a reply, and tells a queued message from a lost one.
//! - `backlog` makes writers wait when replication falls behind.

pub(super) mod backlog;
pub(super) mod delivery;
pub(super) mod link;
pub(super) mod peers;
