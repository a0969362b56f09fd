//! Speaks the NATS protocol without the client library, for what the library cannot do: tolerate malformed messages
//! (see `listener`), learn the payload limit of an account, and test a server without moving to it.
//!
//! - `protocol`: parses and encodes protocol operations.
//! - `handshake`: opens one socket, including TLS and authentication.
//! - `dial`: chooses the server.
//! - `scout`: finds out what can be reached through a server.
//!
//! Addresses come only from the client library, never from a greeting, which may precede TLS.

mod dial;
mod handshake;
pub(super) mod protocol;
mod scout;
pub(super) mod text;

pub(super) use dial::{dial_beside, known_addresses};
pub(super) use handshake::{Dialled, greet, send};
pub(super) use scout::{LARGE_MESSAGE_BYTES, ScoutFailure, login_error, scout};
pub(crate) use scout::{Probe, ScoutReport, ScoutTask};
