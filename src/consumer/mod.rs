//! Consumes a JetStream stream on all nodes of a ring: in parallel, in order per key, and at least once.
//!
//! The stream's subject transform assigns each message to a partition, and the partition's owner handles it. Set the
//! stream up with `nats-ring prepare-stream` or [`StreamSetup`], then start a [`Consumer`] in each process:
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
//! - Pure logic: `layout` understands subject transforms, `checkpoint` records progress, `scheduler` orders a
//!   partition's messages by key, and `names` has the names and acknowledgement subjects of JetStream consumers.
//! - JetStream: `stream` checks a stream and `setup` prepares one. `durable` replaces a partition's JetStream
//!   consumer, and `reader` pulls from it.
//! - `delivery` calls the handler, with retries. `partition` is the task that runs one partition, with its shared
//!   state in `context`. `service` starts and stops these tasks from the ring's hooks, and `builder` starts the node.

mod builder;
mod checkpoint;
mod context;
mod delivery;
mod durable;
mod error;
mod handler;
mod layout;
mod names;
mod partition;
mod reader;
mod scheduler;
mod service;
mod setup;
mod stream;

pub use builder::Consumer;
pub use error::ConsumerError;
pub use handler::{Handler, StreamMessage};
pub use setup::{StreamPlan, StreamSetup};
