//! Coverage counters. An exploration proves nothing about an event that never occurred in it.

use std::collections::BTreeMap;

use crate::ring::event::{Event, Origin};

/// An event that is counted once for each step in which it occurs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CoverageEvent {
    LeaseAcquired,
    Planned,
    MoveStarted,
    Refilled,
    Declined,
    /// Refilled although the target had no room.
    Forced,
    Left,
    HandedOff,
    MoveAbandoned,
    Reclaimed,
    TakenOver,
    /// A takeover finished without a confirmed replica.
    RecoveredFromFiles,
    /// A claim listed an eligible node.
    LeftEligible,
    Evicted,
    Suspended,
    Resumed,
    LeaseLost,
    Crashed,
    Paused,
    TimedOut,
    StrayLanded,
    Converged,
    /// Settled, with every budget used up and every node joined.
    AllDone,
    /// Settled after both a handoff and a takeover.
    HandedOffAndTakenOver,
}

/// Event counts, and the reasons for abandoned handoffs.
#[derive(Debug, Clone, Default)]
pub(super) struct Tally {
    counts: BTreeMap<CoverageEvent, u64>,
    reasons: BTreeMap<String, u64>,
}

impl Tally {
    pub(super) fn count(&mut self, seen: CoverageEvent) {
        *self.counts.entry(seen).or_default() += 1;
    }

    pub(super) fn of(&self, seen: CoverageEvent) -> u64 {
        self.counts.get(&seen).copied().unwrap_or(0)
    }

    pub(super) fn add(&mut self, other: &Self) {
        other.counts.iter().for_each(|(seen, number)| *self.counts.entry(*seen).or_default() += number);

        for (reason, number) in &other.reasons {
            *self.reasons.entry(reason.clone()).or_default() += number;
        }
    }

    pub(super) fn event(&mut self, event: &Event) {
        match event {
            Event::LeaseAcquired { .. } => self.count(CoverageEvent::LeaseAcquired),
            Event::Planned { .. } => self.count(CoverageEvent::Planned),
            Event::MoveStarted { .. } => self.count(CoverageEvent::MoveStarted),
            Event::MoveAbandoned { reason, .. } => {
                self.count(CoverageEvent::MoveAbandoned);
                *self.reasons.entry(reason.clone()).or_default() += 1;
            }
            Event::Owned { origin: Origin::Switch, .. } => self.count(CoverageEvent::HandedOff),
            Event::Owned { origin: Origin::Takeover, .. } => self.count(CoverageEvent::TakenOver),
            Event::Owned { origin: Origin::Abandoned, .. } => self.count(CoverageEvent::Reclaimed),
            Event::Evicted { .. } => self.count(CoverageEvent::Evicted),
            Event::Left => self.count(CoverageEvent::Left),
            Event::Suspended => self.count(CoverageEvent::Suspended),
            Event::Resumed { .. } => self.count(CoverageEvent::Resumed),
            Event::LeaseLost { .. } => self.count(CoverageEvent::LeaseLost),
            _ => {}
        }
    }
}
