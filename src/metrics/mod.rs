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

pub use labels::{Hook, MoveOutcome, RequestOutcome};
pub use recorder::Metrics;
pub use sampled::{Gauges, SampledMetric};

/// Media type of [`Metrics::encode`]'s text.
#[doc(hidden)]
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The former name of [`SampledMetric`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `SampledMetric`")]
pub type Figure = SampledMetric;

/// The former name of [`MoveOutcome`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `MoveOutcome`")]
pub use labels::MoveOutcome as MoveEnd;

/// The former name of [`RequestOutcome`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `RequestOutcome`")]
pub use labels::RequestOutcome as Outcome;
