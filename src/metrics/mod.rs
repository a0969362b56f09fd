//! A node's Prometheus metrics, encoded as OpenMetrics text.
//!
//! [`Metrics`] records events cheaply from any thread, and [`Gauges`] samples the current state at each scrape. Names
//! start with `nats_ring_`, except for the standard process metrics. Units are seconds and bytes. All label values are
//! known in advance, so no request can add a time series.

mod counted;
mod labels;
mod process;
mod requests;
mod scrape;

pub use counted::Metrics;
pub use labels::{Hook, MoveEnd, Outcome};
pub use scrape::{Figure, Gauges};

/// Media type of [`Metrics::encode`]'s text.
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Prefix of the metric names.
const PREFIX: &str = "nats_ring";
