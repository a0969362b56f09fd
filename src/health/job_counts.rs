//! The jobs of a stateful node.

use serde::{Deserialize, Serialize};

/// The jobs of one operation, in the partitions that a node owns.
///
/// ```no_run
/// # fn example(ring: nats_ring::Ring) {
/// for load in ring.health().load {
///     for (operation, jobs) in &load.jobs {
///         println!("{}: {} jobs of {operation} wait", load.node, jobs.waiting);
///     }
/// }
/// # }
/// ```
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobCounts {
    /// Jobs whose attempt has started.
    pub running: u64,
    /// Jobs that wait for a free slot, or for their next attempt.
    pub waiting: u64,
    /// Jobs that wait for the turn of their result.
    pub finished: u64,
    /// The longest time for which a waiting job has been due.
    pub oldest_wait_ms: u64,
    /// The running jobs for which a planned move is waiting.
    #[serde(default)]
    pub delaying_moves: u64,
}

impl JobCounts {
    pub(crate) fn add(&mut self, other: &Self) {
        self.running = self.running.saturating_add(other.running);
        self.waiting = self.waiting.saturating_add(other.waiting);
        self.finished = self.finished.saturating_add(other.finished);
        self.delaying_moves = self.delaying_moves.saturating_add(other.delaying_moves);
        self.oldest_wait_ms = self.oldest_wait_ms.max(other.oldest_wait_ms);
    }
}
