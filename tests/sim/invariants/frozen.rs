//! Bounds the time that a message may have waited at a frozen process, which its receiver cannot measure.

use std::collections::BTreeSet;
use std::time::Duration;

use nats_ring::internals::testing::{NodeProcess, ProcessChange};

/// Total time during which any process was frozen.
#[derive(Debug, Default)]
pub(crate) struct Frozen {
    processes: BTreeSet<NodeProcess>,
    /// When `processes` last changed.
    since: Duration,
    before: Duration,
}

impl Frozen {
    pub(super) fn process(&mut self, of: &NodeProcess, change: ProcessChange, at: Duration) {
        self.before = self.until(at);
        self.since = at;

        match change {
            ProcessChange::Paused => _ = self.processes.insert(of.clone()),
            ProcessChange::Resumed | ProcessChange::Crashed => _ = self.processes.remove(of),
            _ => {}
        }
    }

    /// Total frozen time up to `at`. This bounds the wait of any message, even across forwarding.
    pub(super) fn until(&self, at: Duration) -> Duration {
        self.before + if self.processes.is_empty() { Duration::ZERO } else { at.saturating_sub(self.since) }
    }
}
