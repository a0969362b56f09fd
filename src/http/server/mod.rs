//! Accepts connections and runs HTTP/1.1 on them, optionally over TLS.
//!
//! The number of connections is bounded, and requests in flight at shutdown still get their responses. Start at
//! `listener`. `head_timer` and `error_body_stream` adapt hyper, and `tls` keeps the certificate current.

mod error_body_stream;
mod head_timer;
mod listener;
mod tls;

#[cfg(feature = "cli")]
pub(crate) use listener::serve_with;
pub use listener::{BindError, ConnectionLimits, ServeEnd, bind, serve};
#[cfg(feature = "cli")]
pub(crate) use tls::TlsFiles;
