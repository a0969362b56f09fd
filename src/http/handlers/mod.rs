//! The request handlers, grouped by interface. The cache's work through [`AppState`].
//!
//! A handler that takes a body reads it before it validates the options, because a response to a client that is still
//! sending may be lost with the connection. Start at `rest`.
//!
//! - `rest`, `actions`: one entry at `/v1/keys/{key}`, and the commands that are posted to it.
//! - `json_api`: the endpoints that use the JSON of the NATS API.
//! - `read_window`: the limit on concurrent fetches of values.
//! - `status`: probes and introspection.
//! - `watch`, `watch_hub`: changes to entries, as server-sent events.
//! - `openapi`, `overview_schemas`: the description of the endpoints.

pub(super) mod actions;
pub(super) mod json_api;
pub(crate) mod openapi;
mod overview_schemas;
mod read_window;
pub(super) mod rest;
mod state;
pub(crate) mod status;
pub(super) mod watch;
mod watch_hub;

pub use state::AppState;
pub use watch_hub::WatchHub;
