//! A partitioned ring on NATS: exactly one owner per partition, hooks as ownership moves, requests routed to the owner.
//!
//! Implement [`Service`], start it as a node with [`NodeBuilder`], and send requests through the returned [`Ring`]. A
//! process that is not a node reaches the same owners with [`RingClient`]. [`CacheNode`] starts the built-in cache. The
//! crate root re-exports everything that these tasks need.
//!
//! ```no_run
//! use std::sync::Arc;
//!
//! use nats_ring::{BoxError, Bytes, ConnectOptions, Grant, NodeBuilder, NodeName, Release, Request, RingName};
//! use nats_ring::{Service, ServiceError, async_trait};
//!
//! struct Echo;
//!
//! #[async_trait]
//! impl Service for Echo {
//!     async fn on_own(&self, _: &[Grant]) -> Result<(), BoxError> {
//!         Ok(()) // load the state of these partitions
//!     }
//!     async fn on_release(&self, _: &[Grant], _: Release) -> Result<(), BoxError> {
//!         Ok(()) // flush or drop their state
//!     }
//!     async fn handle(&self, _: &Grant, request: Request) -> Result<Bytes, ServiceError> {
//!         Ok(request.payload) // runs on the key's owner
//!     }
//! }
//!
//! # async fn example() -> Result<(), BoxError> {
//! let nats = ConnectOptions::new(["nats://localhost:4222"]);
//! let node = NodeBuilder::new(nats, RingName::new("echoes")?, NodeName::new("node-1")?);
//! let ring = node.start(Arc::new(Echo)).await?;
//! let reply = ring.call("user:1", "echo", "hello").await?;
//! ring.shutdown().await?;
//! # Ok(()) }
//! ```
//!
//! `examples/` has one program per idea, such as state that follows its partition (`counter`), a fencing token that a
//! database checks (`external_store`), and background work on a partition's owner (`sharded_worker`).
//!
//! # Modules
//! - [`service`]: the trait that a service implements, and the grant that permits it to act.
//! - [`node`]: [`NodeBuilder`], the [`Ring`] handle and its [`Status`].
//! - [`ring`]: a node's [`Event`]s and its [`Timing`]. The ownership protocol, a pure state machine, is also here.
//! - [`client`]: [`RingClient`], which routes requests without joining the ring.
//! - [`connect`]: NATS connections. [`Connections`] is the pair that a process shares.
//! - [`rpc`]: the [`Caller`] trait, the results of calls, and tracing.
//! - [`cache`]: the cache service and its client. [`CacheNode`] runs that service as a node.
//! - [`state`]: state per key that the ring keeps and replicates for a handler of one method.
//! - [`consumer`]: consumes a JetStream stream on all nodes, in order per key.
//! - [`sql`]: SQLite and PostgreSQL as databases behind the cache.
//! - [`http`] and [`metrics`]: the cache's HTTP API, and its Prometheus metrics.
//! - [`admin`]: inspects and controls a ring without joining it.
//! - [`health`] and [`journal`]: load and alerts, and the ring's event history.
//! - [`types`]: identifiers, time and the key hash.
//! - `testing` (with the feature of that name): in-memory rings on a simulated clock.
//!
//! # Internals
//! These modules are not part of this documentation. Code that uses items which an earlier release exported from them
//! still compiles.
//! - `replica`: replication of one partition, as pure state machines for the leader and its followers.
//! - `coord`: the coordination store (JetStream KV) behind a trait, its records and its watches.
//! - `cli` and `config`: the `nats-ring` program and its settings.
//! - `sidecar`: the service behind `nats-ring sidecar`, which calls a worker over HTTP.
//! - `host`: the container's resource limits, and PEM and text files.
//!
//! `docs/internals/architecture.md` shows how the modules are layered.
//!
//! ## The path of a request
//! 1. The request arrives over [`http`], as a plain NATS message, or from [`Ring::call`] or [`RingClient::call`].
//! 2. The key's hash selects the partition. The `RouteTable`, built from the claims, gives its owner and epoch.
//! 3. The `Router` passes the request to the owner's `Server`: directly if that is in this process, otherwise on the
//!    owner's subject.
//! 4. The server checks the gate, which is open only while the node may act as owner. It calls [`Service::handle`],
//!    and checks the gate again.
//! 5. The response goes directly to the caller.
//!
//! ## The path of a partition
//! 1. `ring::plan` computes which node should own the partition, and the coordinator writes that plan to the store.
//! 2. On each node, `ring::Machine` moves the claims towards the plan, and `node` executes its actions: it parks
//!    requests, calls the hooks, transfers the state and writes the claim by compare-and-set.
//! 3. Every node and client sees the new claim in its watch (`coord::RecordWatcher`) and updates its routes.

pub mod admin;
pub mod cache;
mod cache_node;
#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod cli;
pub mod client;
#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod config;
pub mod connect;
pub mod consumer;
#[doc(hidden)]
pub mod coord;
pub mod health;
mod host;
#[cfg(feature = "http")]
pub mod http;
pub mod journal;
#[cfg(feature = "http")]
pub mod metrics;
pub mod node;
#[doc(hidden)]
pub mod replica;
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
