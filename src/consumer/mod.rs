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
//! - `jetstream` has the requests to the server, and `pull` reads from one JetStream consumer.
//! - Messages reach a partition's scheduler through the `relay`, or straight from a `prepared` stream. `delivery` then
//!   calls the handler, with retries, and `congestion` limits those calls. Their shared state is in `context`.
//! - `builder` starts a node, after `startup` has checked the stream. `service` starts and stops the partitions'
//!   `tasks` from the ring's hooks. `operator` has the actions of `nats-ring stream`.

mod builder;
mod checkpoint;
mod congestion;
mod context;
mod delivery;
mod error;
mod handler;
mod jetstream;
mod key;
mod layout;
#[cfg(feature = "cli")]
mod operator;
mod options;
mod prepared;
mod pull;
mod relay;
mod scheduler;
mod service;
mod startup;
mod tasks;

pub use builder::Consumer;
pub(crate) use checkpoint::{LaneId, lane_of};
pub use error::ConsumerError;
pub use handler::{Handler, StreamMessage};
pub use key::MessageKey;
pub(crate) use layout::{is_literal_token, is_subject_pattern};
#[cfg(feature = "cli")]
pub(crate) use operator::{Redrive, command_relay};
pub(crate) use options::MESSAGE_TIMEOUT_MAX;
pub use options::{StartPosition, StreamOptions};
pub use prepared::setup::{StreamPlan, StreamSetup};
pub(crate) use relay::position::StreamPosition;
pub(crate) use relay::position_store::{AlreadyFailed, PositionStore};
#[cfg(feature = "cli")]
pub(crate) use relay::wire::RelayCommand;
pub(crate) use startup::OpenedStream;
pub(crate) use tasks::PartitionTasks;
