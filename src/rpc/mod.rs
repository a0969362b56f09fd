//! Requests between clients and nodes, over core NATS. Start at `router` (the caller's side) and `server` (the owner's
//! side).
//!
//! - `bus`: the transport trait, implemented by `nats` and by the in-memory fake `mem`.
//! - `subject`, `envelope`: subject names and the wire format.
//! - `table`: the routing table.
//! - `attempt`, `resend`: the outcome of one attempt, and the retry policy.
//! - `way_back`: relays responses to clients that the owner cannot reach.
//! - `heard`: decodes plain clients' messages, including malformed ones.
//! - `together`, `frames`: several calls batched in one message.
//! - `copies`: reads served by replicas.

mod attempt;
mod bus;
mod call;
mod caller;
mod copies;
pub mod drain;
pub mod envelope;
mod frames;
mod heard;
pub mod mem;
pub mod micro;
pub mod nats;
mod nearness;
mod resend;
mod routed;
mod router;
pub mod server;
pub mod status;
pub mod subject;
mod table;
mod together;
pub(crate) mod trace;
pub(crate) mod way_back;

pub use bus::{Bus, BusError, Headers, Message, RequestError, Source, Subscription, UNREADABLE_HEADER};
pub(crate) use call::REQUEST_ID_HEADER;
pub use call::{CallError, Caller, How, OneCall, READ_TIMEOUT, Reply, Resend, WRITE_TIMEOUT};
pub(crate) use copies::{
    InSyncLookup, LocalReplicaReader, REPLICA_READ_PREFIX, ReplicaResponse, stale_seconds, with_stale,
};
pub(crate) use frames::BATCH_OPERATION;
pub(crate) use resend::cause;
pub use routed::RoutedCall;
pub use router::{Router, RouterParts};
pub(crate) use table::Loss;
pub use table::{Route, RouteChanges, RouteTable};
#[cfg(feature = "opentelemetry")]
pub use trace::record_spans;
pub use trace::{TRACE_HEADER, current_trace, sound_trace, traced};
