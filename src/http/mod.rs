//! The HTTP API of a node: cache operations, and introspection of the node and the ring.
//!
//! Responses are JSON or a value as stored, and every error is `{"error":{"code","message"}}`. Key operations go to the
//! key's owner through a [`Caller`](crate::rpc::Caller). Everything else is served from a [`NodeView`], which
//! [`front::Front`] implements.
//!
//! # Layout
//! - [`app`]: the routes. Their handlers are in `operations`, `rest`, `action` and `state`.
//! - [`bodies`]: the JSON of the introspection endpoints.
//! - [`front`]: adapts a cache node to HTTP, plain NATS queries and metrics.
//! - `watch`: streams changes to entries.
//! - `access`, `tls`: authentication and encryption.
//! - `key`, `headers`, `body`: request parsing.
//! - `error`: error responses. `guard`: request timeout and panic handling.
//! - [`bind`], [`serve`]: the listener, connections and graceful shutdown. `timer`: the header read timeout.

mod access;
mod action;
mod apps;
pub mod bodies;
mod body;
mod error;
pub mod front;
mod guard;
mod headers;
mod key;
mod openapi;
mod operations;
mod oversized;
mod rest;
mod routes;
mod serve;
mod state;
mod timer;
mod tls;
mod view;
mod watch;

pub(crate) use access::Access;
pub(crate) use apps::{App, AppSlot};
pub use error::ApiError;
pub use routes::{AppState, RequestLimits, app};
pub(crate) use serve::serve_over;
pub use serve::{BindError, ConnectionLimits, ServeEnd, bind, serve};
pub(crate) use tls::TlsFiles;
pub use view::{NodeView, OwnerView, cache_figures, gauges};
pub use watch::WatchHub;
