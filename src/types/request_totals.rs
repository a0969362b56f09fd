//! A node's request counters, as its metrics pass them to its health monitor.

/// The upper bounds of the latency buckets, apart from the last bucket, which has none. Health reports carry these
/// buckets between nodes, so the bounds must not change.
pub(crate) const LATENCY_BOUNDS_MICROS: [u64; 15] = [
    100, 250, 500, 1000, 2500, 5000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000, 5_000_000,
];
pub(crate) const LATENCY_BUCKETS: usize = LATENCY_BOUNDS_MICROS.len() + 1;

/// The requests of clients since the process started.
#[derive(Debug, Clone, Copy, Default)]
pub struct RequestTotals {
    pub(crate) by_latency: [u64; LATENCY_BUCKETS],
    /// The sum of all latencies.
    pub(crate) seconds: f64,
    /// The requests that failed through no fault of the caller.
    pub(crate) failures: u64,
}
