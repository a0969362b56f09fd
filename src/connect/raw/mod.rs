//! Speaks the NATS protocol without the client library, for what the library cannot do: tolerate malformed messages
//! (see `listener`), and learn the payload limit of an account.
//!
//! - `protocol`: parses and encodes protocol operations.
//! - `handshake`: opens one socket, including TLS and authentication.
//! - `dial`: chooses the server.

mod dial;
mod handshake;
pub(super) mod protocol;
pub(super) mod text;

pub(super) use dial::{dial_any, dial_beside};
pub(super) use handshake::{Dialled, send};
