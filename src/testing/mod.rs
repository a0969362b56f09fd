//! In-memory rings for testing programs that embed this crate. They need no NATS server, and run in simulated time.
//!
//! A [`TestRing`] runs the production node code on in-memory fakes of the *store* (the ring's JetStream bucket) and the
//! *bus* (core NATS), with tokio's clock paused. Enable the `testing` feature in your dev-dependencies:
//!
//! ```toml
//! [dev-dependencies]
//! nats-ring = { path = "../nats-ring", features = ["testing"] }
//! tokio = { version = "1", features = ["macros", "rt"] }
//! ```
//!
//! # Testing a service
//! ```
//! use std::sync::{Arc, Mutex};
//! use std::time::Duration;
//!
//! use nats_ring::testing::TestRing;
//! use nats_ring::{BoxError, Bytes, Grant, Release, Request, Service, ServiceError, async_trait};
//!
//! /// The service to be tested.
//! #[derive(Default)]
//! struct HookRecorder {
//!     lines: Mutex<Vec<String>>,
//! }
//!
//! #[async_trait]
//! impl Service for HookRecorder {
//!     async fn on_own(&self, grants: &[Grant]) -> Result<(), BoxError> {
//!         self.lines.lock().unwrap().push(format!("own {}", grants.len()));
//!         Ok(())
//!     }
//!     async fn on_release(&self, _: &[Grant], reason: Release) -> Result<(), BoxError> {
//!         self.lines.lock().unwrap().push(format!("{reason:?}"));
//!         Ok(())
//!     }
//!     async fn handle(&self, grant: &Grant, _: Request) -> Result<Bytes, ServiceError> {
//!         Ok(format!("epoch {}", grant.epoch()).into())
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread", start_paused = true)]
//! # async fn main() { a_crashed_node_is_replaced_under_a_new_epoch().await }
//! # /*
//! #[tokio::test(start_paused = true)]
//! # */
//! async fn a_crashed_node_is_replaced_under_a_new_epoch() {
//!     let ring = TestRing::builder().partitions(1).build();
//!     let first = Arc::new(HookRecorder::default());
//!     let second = Arc::new(HookRecorder::default());
//!     ring.add_node("node-1", first.clone()).await;
//!     ring.settled().await;
//!     ring.add_node("node-2", second.clone()).await;
//!     ring.settled().await;
//!
//!     // Call as an external client. `ring.node("node-2")` returns the handle of one node.
//!     let caller = ring.caller();
//!     let reply = caller.call("key".into(), "read", Bytes::new(), Duration::from_secs(2)).await.unwrap();
//!     assert_eq!((reply.node.as_str(), &reply.payload[..]), ("node-1", &b"epoch 1"[..]));
//!
//!     // No hook is called; the lease of 3 s runs out, in simulated time.
//!     ring.crash("node-1").await;
//!     ring.settled().await;
//!     let reply = caller.call("key".into(), "read", Bytes::new(), Duration::from_secs(2)).await.unwrap();
//!     assert_eq!((reply.node.as_str(), &reply.payload[..]), ("node-2", &b"epoch 2"[..]));
//!     assert_eq!(*first.lines.lock().unwrap(), ["own 1"]);
//!     assert_eq!(*second.lines.lock().unwrap(), ["own 1"]);
//!
//!     // A planned leave hands the partition off without waiting for the lease.
//!     ring.add_node("node-3", Arc::new(HookRecorder::default())).await;
//!     ring.leave("node-2").await.unwrap();
//!     assert_eq!(*second.lines.lock().unwrap(), ["own 1", "Handoff"]);
//! }
//! ```
//!
//! # Testing timeouts and expiry
//! Code that reads [`TestRing::clock`] and waits with `tokio::time` runs in the ring's simulated time.
//! [`TestRing::advance`] lets that time pass. It stands still while any task is runnable.
//!
//! ```
//! use std::sync::Arc;
//! use std::time::Duration;
//!
//! use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Limits};
//! use nats_ring::testing::TestRing;
//! use nats_ring::{Bytes, NodeName};
//!
//! # #[tokio::main(flavor = "current_thread", start_paused = true)]
//! # async fn main() { an_entry_lives_for_its_hour().await }
//! # /*
//! #[tokio::test(start_paused = true)]
//! # */
//! async fn an_entry_lives_for_its_hour() {
//!     let ring = TestRing::new();
//!     let limits = Limits { max_value_bytes: 1024 };
//!     let node = NodeName::new("node-1").unwrap();
//!     let config = CacheConfig { memory_bytes: 1 << 20, max_value_bytes: limits.max_value_bytes, node };
//!     ring.add_node("node-1", Arc::new(CacheService::new(config, ring.clock()))).await;
//!     ring.settled().await;
//!
//!     let cache = CacheClient::new(ring.caller(), limits);
//!     let key = Bytes::from("user:1");
//!     let hour = Duration::from_secs(3600);
//!     cache.set(key.clone(), Bytes::from("\"Alice\""), Some(hour)).await.unwrap();
//!     ring.advance(Duration::from_secs(59 * 60)).await;
//!     assert!(cache.get(key.clone()).await.unwrap().found.is_some());
//!     ring.advance(Duration::from_secs(2 * 60)).await;
//!     assert!(cache.get(key).await.unwrap().found.is_none());
//! }
//! ```
//!
//! # Injecting faults
//!
//! | Call | Simulates | Hook called |
//! |---|---|---|
//! | [`TestRing::leave`] | SIGTERM: the node drains | `on_release(Handoff)` |
//! | [`TestRing::crash`] | SIGKILL: others take over when the lease expires | none |
//! | [`TestRing::pause`], [`TestRing::resume`] | SIGSTOP, SIGCONT | `on_release(Lost)` on resuming, if replaced |
//! | [`TestRing::cut`], [`TestRing::heal`] | a disconnection | `on_release(Lost)`, if replaced |
//! | [`TestRing::set_link`] | undetected loss in one or both directions | as above |
//! | [`TestRing::set_data_link`], [`TestRing::set_heartbeat_link`] | a fault of one connection | as above |
//! | [`TestRing::wedge`], [`TestRing::unwedge`] | a stuck main loop | as after a pause |
//! | [`TestRing::set_store_delay`], [`TestRing::set_bus_delay`] | a slow network | none |
//! | [`TestRing::set_link_shape`] | a distant, saturated or stalled link | the same, with default shapes |
//! | [`TestNode::clock_rate`] | clock drift | none |
//!
//! A node that recovers within its lease resumes at the same epochs. Otherwise it is replaced, and rejoins as a new
//! incarnation.
//!
//! These faults affect all nodes:
//!
//! - [`TestRing::set_nats_outage`] simulates an outage of NATS, and [`TestRing::set_jetstream_silent`] of JetStream
//!   only.
//! - [`TestRing::set_store_faults`] and [`TestRing::set_bus_faults`] make writes, watches and messages fail at random.
//! - [`TestRing::roll_back`] and [`TestRing::recreate_store`] simulate metadata loss.
//!
//! [`TestRing::fault_counts`] counts the injected faults.
//!
//! # Caveats
//! - **Use a current-thread runtime**, the default of `#[tokio::test]`. All rings in one test share one clock.
//! - **Real I/O lets simulated time run ahead.** While a test waits for a socket, a file or another thread, no task is
//!   runnable, so the clock jumps forward. It does wait for `spawn_blocking`.
//! - **Do not use `tokio::time::advance`.** It skips the timers in between, including lease renewals.
//! - Tasks that a service spawns itself are not part of its node, so [`TestRing::crash`] and [`TestRing::pause`] do not
//!   affect them. A call made by the test runs in the test's task until the service first yields.
//! - A write that has been sent still reaches the store if its sender crashes or is paused. Messages are delivered as
//!   soon as they are published, unless they are delayed.
//! - **Replay.** The same seed reproduces a run in any process, down to each message's bytes and each hook's
//!   millisecond. The test must start on its own runtime with `start_paused = true`, or the first millisecond is
//!   fractional. The service must be deterministic: use [`TestRing::fork_rng`], and avoid `spawn_blocking` and unbiased
//!   `select!`. For the cache, use `CacheService::new_in` with [`TestRing::process`].

mod builder;
mod clock;
mod delayed_watch;
mod environment;
mod fault_injection;
mod faults;
mod link;
mod member;
mod observer;
mod ring;
mod settle;
mod store_connection;

pub use builder::{TestNode, TestRingBuilder};
pub use faults::{FaultKind, StoreFaults};
pub use link::Link;
pub(crate) use ring::PendingNode;
pub use ring::{TestRing, Unsettled};

#[doc(inline)]
pub use crate::rpc::mem::{BusFaults, LinkShape};

/// Exported as `internals::testing`.
#[cfg(feature = "internals")]
pub(crate) mod for_tests {
    pub use crate::testing::observer::{NodeProcess, Observed, ObservedWrite, Observer, ProcessChange, StoreChange};
}
