//! The HTTP API that a sidecar serves in place of the cache's, built from the parts of `http`.
//!
//! Start at `routes`. `calls` has the handlers without `--state`, and `stateful` those with it. `reply_watch` streams a
//! worker's reads as `reply_events`, up to a `watch_limit`. `view` adds the service's part to the node's
//! status, and `openapi` describes the endpoints. `state_json` has the JSON form of a key.

mod calls;
mod openapi;
mod reply_events;
mod reply_watch;
mod routes;
pub(crate) mod state_json;
mod stateful;
mod view;
mod watch_limit;

pub(crate) use calls::SidecarState;
pub(crate) use routes::{sidecar_routes, stateful_routes};
pub(crate) use stateful::StatefulState;
