//! A timer, send or stream message whose turn found no room for its sends.
//!
//! The turn's result is discarded and its key freed. The wait is no failure. Only the current owner knows of it.

use super::send_limits::{SendDemand, Shortage};
use crate::types::Time;

#[derive(Debug, Clone)]
pub(in crate::state) struct Holdup {
    pub(in crate::state) demand: SendDemand,
    /// At the last attempt.
    pub(super) shortage: Shortage,
    /// When the work was first held up.
    pub(in crate::state) since: Time,
    /// When it was last held up or resumed.
    pub(in crate::state) changed_at: Time,
    /// Whether its next attempt may start, or has started.
    pub(in crate::state) is_resumed: bool,
}

impl Holdup {
    /// `earlier` is that of the same work's previous attempt.
    pub(in crate::state) fn new(demand: SendDemand, shortage: Shortage, earlier: Option<&Self>, now: Time) -> Self {
        let since = earlier.map_or(now, |earlier| earlier.since);

        Self { demand: SendDemand { has_waited: true, ..demand }, shortage, since, changed_at: now, is_resumed: false }
    }

    /// Returns false if the work is resumed already.
    pub(in crate::state) fn resume(&mut self, now: Time) -> bool {
        self.changed_at = now;

        !std::mem::replace(&mut self.is_resumed, true)
    }

    pub(in crate::state) fn describe(&self) -> String {
        self.shortage.describe(&self.demand.target)
    }
}
