//! Requests between clients and nodes, over core NATS.
//!
//! An application makes a [`RoutedCall`] and gets a [`Reply`] or a [`CallError`].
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
pub(crate) mod server;
pub(crate) mod trace;
mod transport;
mod wire;

#[cfg(feature = "http")]
pub(crate) use router::Pauses;
pub use router::RoutedCall;
pub(crate) use router::{AttemptPath, InSyncLookup, LocalReplicaReader, QueuedCall, RouterRef, WriteLimit};
pub(crate) use router::{Router, RouterParts};
pub(crate) use routes::Route;
pub(crate) use routes::RouteTable;
pub(crate) use routes::{Loss, LossEnd};
#[cfg(feature = "opentelemetry")]
pub use trace::record_spans;
pub(crate) use trace::{TRACE_HEADER, parse_traceparent};
pub(crate) use trace::{current_trace, traced};
pub(crate) use transport::{mem, micro, nats};
pub(crate) use wire::Bus;
pub use wire::BusError;
#[cfg(feature = "cli")]
pub(crate) use wire::Rejection;
pub use wire::RequestError;
pub(crate) use wire::status;
pub(crate) use wire::{
    BATCH_OPERATION, REPLICA_READ_PREFIX, REQUEST_ID_HEADER, ReplicaReadReason, ReplicaResponse, stale_seconds,
    with_stale,
};
pub use wire::{CallError, CallOptions, Caller, OneCall, Reply, Resend};
pub(crate) use wire::{DEADLINE_PASSED, PARTLY_APPLIED, RETRY_AGE_HEADER};
pub(crate) use wire::{Headers, Message, Subscription, UNREADABLE_HEADER};
pub(crate) use wire::{READ_TIMEOUT, WRITE_TIMEOUT};
pub(crate) use wire::{drain, envelope, subject};

pub(crate) use connectivity::{ConnectivityMonitor, NetworkFault, NetworkStatus, Participant, RingPeers};
pub(crate) use server::relayed_response;
pub(crate) use wire::link_probe::{LINK_PROBE, ProbeReport};
pub(crate) use wire::log_report::WithLogProblem;
pub(crate) use wire::memory_report::{MEMORY_QUERY, MemoryReport};
pub(crate) use wire::peer_probe;
pub(crate) use wire::reply_relay::{is_no_responders, parse_relay_token};
pub(crate) use wire::reply_subject::is_allowed_for_relay;

/// Exported as `internals::rpc`.
#[cfg(feature = "internals")]
#[allow(missing_docs)]
pub(crate) mod for_tests {
    pub use crate::rpc::router::{Router, RouterParts};
    pub use crate::rpc::routes::RouteTable;
    pub use crate::rpc::trace::{current_trace, traced};
    pub use crate::rpc::wire::Bus;
    pub use crate::rpc::wire::WRITE_TIMEOUT;
    pub use crate::rpc::wire::{Headers, Message, Subscription};

    pub mod drain {
        pub use crate::rpc::drain::{DrainAnswer, DrainRequest};
    }

    pub mod envelope {
        pub use crate::rpc::envelope::{
            CallHead, ChunkHead, DedupHead, EnvelopeError, FarewellHead, MAX_HOPS, OfferHead, ReplyHead, Verdict, open,
            seal,
        };
    }

    pub mod mem {
        pub use crate::rpc::mem::{BusFaults, MemBus, MemSwitch};
    }

    pub mod micro {
        pub use crate::rpc::micro::{EndpointInfo, MicroService, ServiceInfo};
    }

    pub mod nats {
        pub use crate::rpc::nats::NatsBus;
    }

    pub mod server {
        pub use crate::rpc::server::ServerLimits;
    }

    pub mod subject {
        pub use crate::rpc::subject::{Intent, QUEUE};
    }
}
