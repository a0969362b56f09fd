//! A node's reports about itself and the ring, independent of the transport.
//!
//! HTTP and plain NATS queries share this code, so they return the same JSON. Start at [`NodeView`]. [`bodies`] renders
//! a view as JSON, `metrics` converts its contents to metrics, and [`front`] implements it for a cache node.
//! `service_view` does that for other services, and `any_service` has what the two share. `overview` combines the
//! reports of all nodes for the web UI, and `ring_health` supplies the health verdict.

mod any_service;
pub(crate) mod bodies;
pub mod front;
mod metrics;
pub(super) mod overview;
pub(super) mod ring_health;
#[cfg(feature = "cli")]
pub(crate) mod service_view;
mod view;

pub use metrics::{cache_metrics, node_gauges};
pub(in crate::http) use metrics::{negotiate_format, verdict_metric};
pub use view::{NodeView, OwnerView};
