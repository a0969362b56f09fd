//! The admin API: inspects and configures a ring without joining it.
//!
//! Start at [`Admin`]. It reads the ring's bucket, and writes only the `config` key and the member records of dead
//! nodes. Liveness is never inferred from timestamps, only from the lease records and from renewals observed while
//! watching.
//!
//! - `types`, `error`: the results, which are plain data that serialises to JSON, and the errors.
//! - `bucket`, `bucket_view`: read and decode the bucket.
//! - `overview`, `events`: the ring's state, and its changes.
//! - `preview`, `safety`: run the nodes' planner to preview a change, or to check that a node can stop.
//! - `projection`: the bytes that each node would hold after a change.
//! - `config`: changes the configuration.
//! - `forget`: declares that a dead node will not return.
//! - `drain`, `node_reports`, `status_reports`: requests that go directly to the nodes.

mod bucket;
mod bucket_view;
mod config;
mod drain;
mod error;
mod events;
mod failing_logs;
mod forget;
mod handle;
mod level;
mod node_reports;
mod overview;
mod preview;
mod projection;
mod safety;
#[cfg(feature = "cli")]
mod status_reports;
mod types;

pub use error::AdminError;
pub use handle::Admin;
#[cfg(feature = "cli")]
pub(crate) use projection::NodeProjection;
#[cfg(feature = "cli")]
pub(crate) use status_reports::{NodeReports, SuspendedNode};
pub use types::{
    ConfigChange, ConfigView, DrainOptions, DrainStep, DrainSteps, NodeOverview, NodeShare, NodeState, Overview,
    OwnershipState, PartitionMove, PartitionOverview, Preview, Reason, ReservationOverview, RingEvent, RingEvents,
    Safety,
};
