//! Prints the nodes' logs with simulated times.

use std::sync::Arc;

use nats_ring::types::Clock;
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

struct SimulatedTime(Arc<dyn Clock>);

impl FormatTime for SimulatedTime {
    fn format_time(&self, writer: &mut Writer<'_>) -> std::fmt::Result {
        write!(writer, "{:?}", self.0.now())
    }
}

/// Prints this thread's logs until the result is dropped.
pub(crate) fn print_with(clock: Arc<dyn Clock>) -> DefaultGuard {
    tracing::subscriber::set_default(
        tracing_subscriber::fmt().with_ansi(false).with_timer(SimulatedTime(clock)).finish(),
    )
}
