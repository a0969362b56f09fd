//! Deprecated names, kept for programs written against earlier releases.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use super::front::{CacheNodeView, CacheQueries};
use super::{AppState, WatchHub, cache_metrics, node_gauges};
use crate::cache::CacheStats;
use crate::metrics::{Gauges, SampledMetric};
use crate::node::Status;

/// The former name of [`CacheNodeView`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `CacheNodeView`")]
pub type Front = CacheNodeView;

/// The former name of [`CacheQueries`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `CacheQueries`")]
pub type Answers = CacheQueries;

/// The former name of `RequestCounter`.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `RequestCounter`")]
pub use super::front::RequestCounter as Counting;

/// The former name of [`cache_metrics`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `cache_metrics`")]
pub fn cache_figures(stats: &CacheStats) -> Vec<SampledMetric> {
    cache_metrics(stats)
}

/// The former [`node_gauges`], with the totals of dropped messages and retries as a pair.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "use `node_gauges`")]
pub fn gauges(status: &Status, totals: (u64, u64), cache: Vec<SampledMetric>) -> Gauges {
    let (dropped_messages, retries) = totals;
    node_gauges(status, dropped_messages, retries, cache)
}

impl AppState {
    /// The former name of [`Self::with_watch_hub`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `with_watch_hub`")]
    #[must_use]
    pub fn watched_by(self, watch_hub: Arc<WatchHub>) -> Self {
        self.with_watch_hub(watch_hub)
    }

    /// The former name of [`Self::with_shutdown_token`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `with_shutdown_token`")]
    #[must_use]
    pub fn leaving_once(self, shutdown: CancellationToken) -> Self {
        self.with_shutdown_token(shutdown)
    }
}
