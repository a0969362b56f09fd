//! Consumes a JetStream stream on all nodes of a ring: in parallel, in order per key, and at least once.
//!
//! Each message goes to the owner of its [key](MessageKey), and the stream is never changed. For effects that happen
//! exactly once, see [`Stateful::consume`](crate::state::Stateful::consume). Start a [`Consumer`] in each process:
//!
//! ```no_run
//! use nats_ring::consumer::{Consumer, Handler, StreamMessage};
//! use nats_ring::{BoxError, ConnectOptions, Grant, NodeBuilder, NodeName, RingName, async_trait};
//!
//! struct Billing;
//!
//! #[async_trait]
//! impl Handler for Billing {
//!     async fn handle(&self, grant: &Grant, message: &StreamMessage) -> Result<(), BoxError> {
//!         Ok(println!("{}: message {} at epoch {}", message.key, message.sequence, grant.epoch()))
//!     }
//! }
//!
//! # async fn example() -> Result<(), BoxError> {
//! let nats = ConnectOptions::new(["nats://localhost:4222"]);
//! let node = NodeBuilder::new(nats, RingName::new("billing")?, NodeName::new("w1")?);
//! let ring = Consumer::new("ORDERS", Billing).start(node).await?;
//! ring.wait().await?;
//! # Ok(()) }
//! ```
//!
//! # Layout
//! - Pure logic: `options` has the settings, `key` finds a message's key, `layout` understands subjects and their
//!   transforms, `checkpoint` records progress, and `scheduler` orders a partition's messages by key.
//! - `jetstream` has the requests to the server, and `pull` reads from one JetStream consumer, at a `pull_size`.
//! - Messages reach a partition's scheduler through the `relay`, or straight from a `prepared` stream. `delivery` then
//!   calls the handler, with retries, and `congestion` limits those calls. One that keeps failing goes to the dead
//!   `letters`. Their shared state is in `context`. A sidecar's handler can send several messages in a `batch`.
//!   With state, a key's messages can share a turn, as a `group`, whose size `group_limit` adapts.
//! - `builder` starts a node, after `startup` has checked the stream. `service` starts and stops the partitions'
//!   `tasks` from the ring's hooks. `in_memory` starts one in the simulation.
//! - `monitor` watches the streams and the node's progress, and keeps the `notes` on missed messages and blocked keys
//!   in the bucket. `operator` has the actions of `nats-ring stream`.

mod batch;
mod builder;
mod checkpoint;
mod congestion;
mod context;
mod delivery;
mod error;
mod group;
mod group_limit;
mod handler;
#[cfg(feature = "testing")]
pub(crate) mod in_memory;
mod jetstream;
mod key;
mod layout;
mod letters;
mod monitor;
mod notes;
#[cfg(feature = "cli")]
mod operator;
mod options;
mod prepared;
mod pull;
mod pull_size;
mod relay;
mod scheduler;
mod service;
mod startup;
mod tasks;

#[cfg(feature = "cli")]
pub(crate) use batch::{
    batcher::{BatchItem, BatchOutcome, Batcher, batch_failure},
    size::BATCH_MAX_BYTES,
};
pub use builder::Consumer;
pub(crate) use checkpoint::{LaneId, lane_of};
pub(crate) use context::NodeAccess;
pub use error::ConsumerError;
pub(crate) use group::{GroupHandler, MESSAGES_PER_TURN_MAX, count_fitting};
pub use handler::{Handler, StreamMessage};
pub(crate) use jetstream::fitness::{Severity, StreamRole, flaws_of};
pub(crate) use jetstream::stream::{StreamInfo, streams_storing};
pub(crate) use jetstream::weakness::find_weakness;
pub use key::MessageKey;
pub(crate) use layout::{is_literal_token, is_subject_pattern};
#[cfg(feature = "cli")]
pub(crate) use operator::{LetterSelection, Redrive, StreamStatus, command_relay};
pub(crate) use options::MESSAGE_TIMEOUT_MAX;
pub use options::{StartPosition, StreamOptions};
#[cfg(feature = "cli")]
pub(crate) use prepared::setup::StreamSetup;
pub(crate) use relay::origin::StreamOrigin;
pub(crate) use relay::position::StreamPosition;
pub(crate) use relay::position_store::{AlreadyFailed, HeldUp, PositionStore};
#[cfg(feature = "cli")]
pub(crate) use relay::wire::RelayCommand;
pub(crate) use scheduler::LaneBacklog;
pub(crate) use startup::OpenedStream;
pub(crate) use tasks::PartitionTasks;

/// Exported as `internals::consumer`.
#[cfg(all(feature = "cli", feature = "testing", feature = "guard-switches"))]
pub(crate) mod for_tests {
    pub use crate::consumer::batch::simulated::SimulatedBatcher;
}
