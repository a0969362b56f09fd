//! The protocol between callers and owners: subjects, message formats and the traits at both ends. Does no I/O.
//!
//! Nodes of different releases share a ring during an upgrade, so a subject or format may only be extended in ways that
//! an older node can ignore or reject. Start at `envelope`.
//!
//! - `bus`: the transport trait and its message type.
//! - `call`: the `Caller` trait, and the options and results of a call.
//! - `rejection`: the facts in the wording of an error that arrives without them.
//! - `subject`: the subjects of a ring.
//! - `envelope`: the binary format between nodes.
//! - `outgoing_head`: encodes a request in that format from borrowed fields.
//! - `batch`, `replica_read`: the payloads of batched calls and of reads from replicas.
//! - `link_probe`: the request with which a sender reads a node's clock and learns what has arrived.
//! - `peer_probe`: a link probe of real size, which also asks for the node's server.
//! - `reply_relay`: the subjects for responses to clients that the owner cannot reach.
//! - `reply_subject`: the reply subjects that get no response.
//! - `drain`, `status`, `memory_report`, `log_report`: operators' requests, in JSON.

pub(super) mod batch;
mod bus;
mod call;
pub(crate) mod drain;
pub(crate) mod envelope;
pub(super) mod link_probe;
pub(super) mod log_report;
pub(super) mod memory_report;
pub(super) mod outgoing_head;
pub(crate) mod peer_probe;
mod rejection;
mod replica_read;
pub(crate) mod reply_relay;
pub(crate) mod reply_subject;
pub(crate) mod status;
pub(crate) mod subject;

pub(crate) use batch::BATCH_OPERATION;
pub(super) use bus::OwnerResponse;
pub(crate) use bus::UNREADABLE_HEADER;
pub use bus::{Bus, BusError, Headers, Message, QueuedRequest, RequestError, Source, Subscription};
pub use call::{CallError, CallOptions, Caller, OneCall, Reply, Resend, WRITE_TIMEOUT};
pub(crate) use call::{DEADLINE_PASSED, RESPONSES_MAX_BYTES, RETRY_AGE_HEADER};
pub(crate) use call::{READ_TIMEOUT, REQUEST_ID_HEADER};
pub(crate) use rejection::PARTLY_APPLIED;
#[cfg(feature = "cli")]
pub(crate) use rejection::Rejection;
pub(crate) use replica_read::{REPLICA_READ_PREFIX, ReplicaReadReason, ReplicaResponse, stale_seconds, with_stale};
