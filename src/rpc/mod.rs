//! Requests between clients and nodes, over core NATS.
//!
//! An application makes a [`RoutedCall`] and gets a [`Reply`] or a [`CallError`]. [`traced`] and [`current_trace`]
//! carry a W3C trace context along with its calls.
//!
//! # Internals
//! Start at `router` (the caller's side) and `server` (the owner's side). Two kinds of caller exist. A *native* caller
//! is a router, in a node or Rust client, and wraps its requests in an envelope. A *plain client* is any other NATS
//! client: it publishes a bare payload on one of the ring's subjects, and nothing retries on its behalf.
//!
//! The sub-layers, lowest first. Each uses only earlier ones.
//!
//! 1. `wire`: subjects, message formats, and the `Bus` and [`Caller`] traits.
//! 2. `trace`: propagates trace contexts and records spans.
//! 3. `transport`: the bus over NATS, its in-memory fake, and micro-service discovery.
//! 4. `routes`: the routing table, and the latency, clock and send window of each node.
//! 5. `server`: executes, parks or forwards the requests that reach a node.
//! 6. `router`: sends a call to the key's owner or a replica, and retries when that is safe.
//! 7. `connectivity`: changes server, or makes the node yield, when the network fails in part.

mod connectivity;
mod router;
mod routes;
pub mod server;
pub(crate) mod trace;
mod transport;
mod wire;

#[cfg(feature = "http")]
pub(crate) use router::Pauses;
pub use router::RoutedCall;
pub(crate) use router::{AttemptPath, InSyncLookup, LocalReplicaReader, QueuedCall, RouterRef, WriteLimit};
#[doc(hidden)]
pub use router::{Router, RouterParts};
pub use routes::Route;
pub(crate) use routes::{Loss, LossEnd};
#[doc(hidden)]
pub use routes::{RouteChanges, RouteTable};
#[cfg(feature = "opentelemetry")]
pub use trace::record_spans;
#[doc(hidden)]
pub use trace::{TRACE_HEADER, parse_traceparent};
pub use trace::{current_trace, traced};
#[doc(hidden)]
pub use transport::{mem, micro, nats};
pub use wire::status;
pub(crate) use wire::{
    BATCH_OPERATION, REPLICA_READ_PREFIX, REQUEST_ID_HEADER, ReplicaReadReason, ReplicaResponse, stale_seconds,
    with_stale,
};
pub use wire::{Bus, BusError};
pub use wire::{CallError, CallOptions, Caller, OneCall, READ_TIMEOUT, Reply, Resend, WRITE_TIMEOUT};
pub(crate) use wire::{DEADLINE_PASSED, PARTLY_APPLIED, RETRY_AGE_HEADER};
#[doc(hidden)]
pub use wire::{Headers, Message, QueuedRequest, RequestError, Source, Subscription, UNREADABLE_HEADER};
#[cfg(feature = "cli")]
pub(crate) use wire::{Rejection, StatedVerdict};
#[doc(hidden)]
pub use wire::{drain, envelope, subject};

pub(crate) use connectivity::{ConnectivityMonitor, NetworkFault, NetworkStatus, Participant, RingPeers};
pub(crate) use server::relayed_response;
pub(crate) use wire::link_probe::{LINK_PROBE, ProbeReport};
pub(crate) use wire::log_report::WithLogProblem;
pub(crate) use wire::memory_report::{MEMORY_QUERY, MemoryReport};
pub(crate) use wire::peer_probe;
pub(crate) use wire::reply_relay::{is_no_responders, parse_relay_token};
pub(crate) use wire::reply_subject::is_allowed_for_relay;
