//! A node's Prometheus metrics, encoded as OpenMetrics text.
//!
//! [`Metrics`] records events cheaply from any thread, and the node's current state is sampled at each scrape. Names
//! start with `nats_ring_`, except for the standard process metrics. Units are seconds and bytes. All label values are
//! known in advance, so no request can add a time series.

mod labels;
mod process;
mod recorder;
mod requests;
mod sampled;
pub(crate) mod traffic;

pub(crate) use labels::{Hook, RequestOutcome};
pub use recorder::Metrics;
pub(crate) use sampled::{Gauges, SampledMetric};

/// Media type of [`Metrics::encode`]'s text.
pub(crate) const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
