//! Accepts connections and runs HTTP/1.1 on them, optionally over TLS.
//!
//! The number of connections is bounded, and requests in flight at shutdown still get their responses. Start at
//! `listener`, then `connection`. `slots` bounds the connections, `activity` and `error_body_stream` adapt hyper,
//! `arrival` dates the input, and `tls` keeps the certificate current.
#![allow(clippy::disallowed_methods)] // Real time is fine here: these timers never decide ownership.

mod activity;
mod arrival;
mod connection;
mod detached;
mod error_body_stream;
mod listener;
mod slots;
mod tls;

#[cfg(feature = "cli")]
pub(crate) use listener::serve_with;
pub use listener::{BindError, ConnectionLimits, ServeEnd, bind, serve};
#[cfg(feature = "cli")]
pub(crate) use tls::TlsFiles;
