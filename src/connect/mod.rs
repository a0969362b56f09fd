//! Opens NATS connections, and checks in one place that the server is suitable.
//!
//! [`ConnectOptions`] produce a [`Connection`], on which the ring's store and message bus are built.
//! [`Connections`] is the pair that a node needs, and can be shared within a process.
//!
//! # Internals
//! Start at `Connection::open`.
//!
//! The sub-layers, lowest first. Each uses only earlier ones.
//!
//! 1. `options`: servers, credentials, TLS, supported server versions and errors.
//! 2. `raw`: the NATS protocol without the client library.
//! 3. `link`: the client's events, whether the connection is up, and its payload limit.
//! 4. `request`: request-reply, with bundling of small messages and splitting of large ones.
//! 5. `connection`: one checked connection, and the means to test and change its server.
//! 6. `listener`: the separate connection that receives requests from NATS clients that do not use this library.
//! 7. `pair`: all connections of a process.
//!
//! `stream_client` gives stream consumers their access to JetStream, through a `stream_transport` such as
//! `stream_nats`.
#![allow(clippy::disallowed_methods)] // Real time is fine here: these timers never decide ownership.

mod connection;
mod elections;
mod link;
mod listener;
mod options;
mod pair;
mod raw;
mod request;
mod stream_client;
mod stream_nats;
mod stream_transport;

/// The NATS client, in the version that [`Connections::from_clients`] takes.
pub use async_nats;
pub use connection::Connection;
pub(crate) use connection::Traffic;
#[cfg(feature = "cli")]
pub(crate) use elections::ELECTION_TIMEOUT;
pub(crate) use elections::despite_elections;
#[cfg(feature = "cli")]
pub(crate) use link::{DeniedSubject, watch_denials};
pub(crate) use listener::{AGE_PROBE_INTERVAL, Listener, ListenerSubscription, backlog_time_after};
pub(crate) use options::ServerVersion;
#[cfg(feature = "cli")]
pub(crate) use options::check_version;
pub use options::{ConnectError, ConnectOptions, Credentials, Tls};
pub(crate) use options::{key_loss_warning, parse_version};
pub(crate) use pair::SUBSCRIPTION_CAPACITY;
pub use pair::{Connections, Nats};
pub(crate) use raw::protocol::RawMessage;
pub(crate) use raw::text::{decode_text, read_headers, read_stored_headers};
pub(crate) use raw::{Probe, ScoutReport, ScoutTask};
pub(crate) use request::{
    BUNDLED_PAYLOAD_MAX_BYTES, BundledReply, BundledRequest, Bundler, ExpectedResponder, InboxError, NOP_HEADER,
    Outbound, RESPONSE_MARKS, Reassembly, ReplyTo, RequestBundle, SEND_TIMEOUT, add_frame, add_response_marks,
    is_reply_to_node_request, is_standard_inbox, split_into_parts, subject_of_response_parts,
};
pub(crate) use stream_client::{PublishAck, StreamClient};
pub(crate) use stream_transport::{JetStreamError, PullInbox, Pulled, Silence, StreamDelivery};
#[cfg(feature = "testing")]
pub(crate) use stream_transport::{STREAM_REQUEST_TIMEOUT, StreamTransport};
