//! The HTTP API of a node: cache operations, and introspection of the node and the ring.
//!
//! To serve it from your own program, start at [`app`]. [`front`] has the adapters that connect it to a cache node, and
//! `examples/cache_http.rs` is a complete program.
//!
//! Responses are JSON or a value as stored, and every error is `{"error":{"code","message"}}`. Key operations go to the
//! key's owner through a [`CacheClient`](crate::cache::CacheClient). Everything else is served from a `NodeView`.
//!
//! # Layout
//! Each sub-layer uses only those listed before it.
//!
//! 1. `protocol`: parses requests, and builds responses and errors.
//! 2. `introspection`: the node's status as JSON and as metrics, and the adapters in [`front`].
//! 3. `handlers`: one function per endpoint. `ui` has the files of the program's web UI.
//! 4. `router`: the routes ([`app`]), [`BrowserPolicy`], authentication and the request timeout.
//! 5. `server`: the listener ([`bind`], [`serve`]), TLS and graceful shutdown.

pub(crate) mod handlers;
pub(crate) mod introspection;
pub(crate) mod protocol;
pub(crate) mod router;
mod server;
#[cfg(feature = "cli")]
mod ui;

pub use handlers::AppState;
#[cfg(feature = "cli")]
pub(crate) use handlers::WatchHub;
pub use introspection::front;
#[cfg(feature = "cli")]
pub(crate) use protocol::ApiError;
pub use protocol::RequestLimits;
#[cfg(feature = "cli")]
pub(crate) use protocol::rights::{Rights, TokenRole};
#[cfg(feature = "cli")]
pub(crate) use router::{Access, App, AppSlot, Login, NamedToken, TokenSet};
pub use router::{BrowserPolicy, BrowserPolicyError, app};
pub use server::{BindError, ConnectionLimits, ServeEnd, bind, serve};
#[cfg(feature = "cli")]
pub(crate) use server::{TlsFiles, serve_with};

/// Exported as `internals::http`.
#[cfg(feature = "internals")]
pub(crate) mod for_tests {
    pub use crate::http::handlers::WatchHub;
    pub use crate::http::introspection::{NodeView, OwnerView, cache_metrics, node_gauges};
}
