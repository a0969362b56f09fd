//! HTTP of a node: the cache's operations, and what the node knows of itself and of the ring.
//!
//! In: requests. Out: JSON, or a value as it was stored; for errors `{"error":{"code","message"}}` without exception. Operations on keys go through a
//! [`Caller`](crate::rpc::Caller) to the key's owner; everything else is answered from a [`NodeView`],
//! which [`front::Front`] is.
//!
//! # Layout
//! - [`app`]: the routes; `operations`, `rest`, `action` and `state`: their handlers; [`bodies`]: the JSON of what is seen.
//! - [`front`]: a node with the cache, as HTTP, plain questions and figures see it.
//! - `watch`: what happens to entries, as it happens.
//! - `access`: who may ask; `tls`: encrypted.
//! - `key`, `headers`, `body`: what is taken from a request; `error`: refusals and their statuses; `guard`: around every
//!   request.
//! - [`bind`], [`serve`]: the listener, connections, and their end without cutting an answer; `timer`: how long a head may take.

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
pub(crate) use apps::{App, Apps};
pub use error::ApiError;
pub use routes::{AppState, RequestLimits, app};
pub(crate) use serve::serve_over;
pub use serve::{BindError, ConnectionLimits, ServeEnd, bind, serve};
pub(crate) use tls::TlsFiles;
pub use view::{NodeView, OwnerView, cache_figures, gauges};
pub use watch::WatchHub;
