//! A replicated cache, stateful workers and ordered stream consumers on NATS JetStream. The nodes of a *ring* share
//! partitions, so that each key has one owner while nodes join, leave or crash.
//!
//! Every kind of node starts from a [`NodeBuilder`]. Run the same program several times, each with its own node name:
//!
//! ```no_run
//! use nats_ring::{ConnectOptions, NodeBuilder, NodeName, RingName};
//!
//! # fn example() -> Result<(), nats_ring::BoxError> {
//! let nats = ConnectOptions::new(["nats://localhost:4222"]);
//! let node = NodeBuilder::new(nats, RingName::new("shop")?, NodeName::new("node-1")?);
//! # Ok(()) }
//! ```
//!
//! # A replicated cache
//! [`CacheNode`] holds a share of the entries, and reaches all of them.
//!
//! ```no_run
//! # async fn example(node: nats_ring::NodeBuilder) -> Result<(), nats_ring::BoxError> {
//! let memory_bytes = 64 << 20;
//! let cache = nats_ring::CacheNode::start(node, memory_bytes).await?;
//!
//! let stock = cache.map::<u32>("stock");
//! stock.insert("tea", &12).await?;
//! assert_eq!(stock.get("tea").await?, Some(12));
//! # Ok(()) }
//! ```
//!
//! # State per key
//! [`Stateful`](state::Stateful) runs the calls of a key one at a time, and replicates its state before each reply.
//!
//! ```no_run
//! use nats_ring::state::{StateHandler, Stateful, Turn};
//! use nats_ring::{Bytes, Request, ServiceError, async_trait};
//!
//! struct Visits;
//!
//! #[async_trait]
//! impl StateHandler for Visits {
//!     type State = u64;
//!
//!     async fn call(&self, turn: &mut Turn<u64>, _: Request) -> Result<Bytes, ServiceError> {
//!         let count = turn.state().unwrap_or(&0) + 1;
//!         turn.set(count);
//!
//!         Ok(count.to_string().into())
//!     }
//! }
//!
//! # async fn example(node: nats_ring::NodeBuilder) -> Result<(), nats_ring::BoxError> {
//! let ring = Stateful::new(Visits).operations(["visit"]).data_dir("data").start(node).await?;
//! let reply = ring.call("home", "visit", "").await?;
//! # Ok(()) }
//! ```
//!
//! # A stream consumer
//! [`Consumer`](consumer::Consumer) handles a JetStream stream on all nodes, in order per key.
//!
//! ```no_run
//! use nats_ring::consumer::{Consumer, Handler, StreamMessage};
//! use nats_ring::{BoxError, Grant, async_trait};
//!
//! struct Billing;
//!
//! #[async_trait]
//! impl Handler for Billing {
//!     async fn handle(&self, _: &Grant, message: &StreamMessage) -> Result<(), BoxError> {
//!         println!("message {} for {}", message.sequence, message.key);
//!         Ok(())
//!     }
//! }
//!
//! # async fn example(node: nats_ring::NodeBuilder) -> Result<(), BoxError> {
//! let ring = Consumer::new("ORDERS", Billing).start(node).await?;
//! ring.wait().await?;
//! # Ok(()) }
//! ```
//!
//! # Your own service
//! A [`Service`] runs each request on the owner of its key. It keeps its own state, and can implement hooks that are
//! called when ownership moves. A process that is not a node reaches the owners with [`RingClient`].
//!
//! ```no_run
//! use std::sync::Arc;
//!
//! use nats_ring::{Bytes, Grant, Request, Service, ServiceError, async_trait};
//!
//! struct Echo;
//!
//! #[async_trait]
//! impl Service for Echo {
//!     async fn handle(&self, _: &Grant, request: Request) -> Result<Bytes, ServiceError> {
//!         Ok(request.payload)
//!     }
//! }
//!
//! # async fn example(node: nats_ring::NodeBuilder) -> Result<(), nats_ring::BoxError> {
//! let ring = node.start(Arc::new(Echo)).await?;
//! let reply = ring.call("user:1", "echo", "hello").await?;
//! ring.shutdown().await?;
//! # Ok(()) }
//! ```
//!
//! `examples/` has one program per idea, such as state that follows its partition (`counter`), a fencing token that a
//! database checks (`external_store`), and background work on a partition's owner (`sharded_worker`).
//!
//! # Cargo features
//! The examples above need none. The default features build the `nats-ring` program, so a library should turn them off.
//!
//! | Feature | Adds |
//! |---|---|
//! | `http` | The cache's HTTP API and Prometheus metrics |
//! | `sqlite`, `postgres` | Databases behind the cache |
//! | `nkeys` | NATS logins by `.creds` files and nkeys |
//! | `opentelemetry` | Spans for your own tracer |
//! | `testing` | In-memory rings on a simulated clock |
//!
//! # Modules
//! - [`service`]: the trait that a service implements, and the grant that permits it to act.
//! - [`node`]: [`NodeBuilder`], the [`Ring`] handle and its [`Status`].
//! - [`ring`]: a node's [`Event`]s and its [`Timing`].
//! - [`client`]: [`RingClient`], which routes requests without joining the ring.
//! - [`connect`]: NATS connections. [`Connections`] is the pair that a process shares.
//! - [`rpc`]: the [`Caller`] trait, the results of calls, and tracing.
//! - [`cache`]: the cache service and its client. [`CacheNode`] runs that service as a node.
//! - [`state`]: state per key that the ring keeps and replicates for a handler of one method.
//! - [`consumer`]: consumes a JetStream stream on all nodes, in order per key.
//! - [`sql`]: SQLite and PostgreSQL as databases behind the cache.
//! - [`http`] and [`metrics`]: the cache's HTTP API, and its Prometheus metrics.
//! - [`admin`]: inspects and controls a ring without joining it.
//! - [`coord`]: ends the lease of a node whose process has died.
//! - [`health`] and [`journal`]: load and alerts, and the ring's event history.
//! - [`types`]: identifiers, time and the key hash.
//! - `testing` (with the feature of that name): in-memory rings on a simulated clock.

// Some items are public, or exist, only for the tests. The linters run with `internals`.
#![cfg_attr(not(feature = "internals"), allow(dead_code, unreachable_pub, unused_imports))]

pub mod admin;
pub mod cache;
mod cache_node;
#[cfg(feature = "cli")]
pub mod cli;
pub mod client;
#[cfg(feature = "cli")]
mod config;
pub mod connect;
pub mod consumer;
pub mod coord;
pub mod health;
mod host;
#[cfg(feature = "http")]
pub mod http;
#[cfg(feature = "internals")]
#[doc(hidden)]
pub mod internals;
pub mod journal;
#[cfg(feature = "http")]
pub mod metrics;
pub mod node;
mod replica;
pub mod ring;
pub mod rpc;
pub mod service;
#[cfg(feature = "cli")]
mod sidecar;
#[cfg(any(feature = "sqlite", feature = "postgres"))]
pub mod sql;
pub mod state;
#[cfg(feature = "testing")]
pub mod testing;
pub mod types;

pub use async_trait::async_trait;
pub use bytes::Bytes;

pub use cache::ReplicatedMap;
pub use cache_node::CacheNode;
pub use client::{ClientError, RingClient};
pub use connect::{ConnectError, ConnectOptions, Connections, Credentials};
pub use node::{NodeBuilder, NodeError, Ring, StartError, Status, WeakRing};
pub use ring::{Event, Timing};
pub use rpc::{CallError, Caller, Reply, RoutedCall};
pub use service::{BoxError, Chunks, Form, Grant, Release, Request, Service, ServiceError, json};
pub use types::{Epoch, ErrorCode, FencingToken, NodeId, NodeName, PartitionCount, PartitionId, RingName};

/// Compiles the README's Rust example.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

/// Compiles the examples of the library guide.
#[cfg(doctest)]
#[doc = include_str!("../docs/guides/own-service.md")]
struct Embedding;

/// Compiles the example of the guide to stateful workers.
#[cfg(doctest)]
#[doc = include_str!("../docs/guides/stateful-workers.md")]
struct StatefulWorkers;
