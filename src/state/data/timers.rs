//! The timers of one key. One of them may have no name.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::ids::TimerIdentity;
use crate::types::Time;

pub(in crate::state) const TIMER_DELAY_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
pub(crate) const NAMED_TIMERS_MAX: usize = 64;
const NAME_MAX_BYTES: usize = 128;
/// The size that a timer counts against the quota. A name adds as much again, and its length.
const TIMER_BYTES: u64 = 48;

pub(crate) fn check_timer_name(name: &str) -> Result<(), String> {
    match name.len() {
        1..=NAME_MAX_BYTES => Ok(()),
        _ => Err(format!("invalid timer name '{name:.64}': expected 1 to {NAME_MAX_BYTES} bytes")),
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::state) struct Timer {
    pub(in crate::state) name: Option<Arc<str>>,
    pub(in crate::state) due_at: Time,
    pub(in crate::state) identity: TimerIdentity,
}

impl Timer {
    fn bytes(&self) -> u64 {
        TIMER_BYTES + self.name.as_ref().map_or(0, |name| TIMER_BYTES + name.len() as u64)
    }
}

/// In the order in which they fire. Those with equal deadlines stay in the order in which they were set, which lets a
/// snapshot or an export keep the order of overdue ones.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::state) struct KeyTimers(Option<Arc<[Timer]>>);

impl KeyTimers {
    pub(in crate::state) fn all(&self) -> &[Timer] {
        self.0.as_deref().unwrap_or_default()
    }

    pub(in crate::state) fn earliest(&self) -> Option<&Timer> {
        self.all().first()
    }

    pub(in crate::state) fn get(&self, name: Option<&str>) -> Option<&Timer> {
        self.all().iter().find(|timer| timer.name.as_deref() == name)
    }

    pub(in crate::state) fn names(&self) -> impl Iterator<Item = &Arc<str>> {
        self.all().iter().filter_map(|timer| timer.name.as_ref())
    }

    /// The time until the timer without a name fires.
    pub(in crate::state) fn unnamed_delay(&self, now: Time) -> Option<Duration> {
        self.get(None).map(|timer| timer.due_at.since(now))
    }

    pub(in crate::state) fn named_delays(&self, now: Time) -> BTreeMap<String, Duration> {
        let delay_of = |timer: &Timer| Some((timer.name.as_deref()?.to_owned(), timer.due_at.since(now)));
        let mut delays = BTreeMap::new();
        delays.extend(self.all().iter().filter_map(delay_of));

        delays
    }

    pub(in crate::state) fn bytes(&self) -> u64 {
        self.all().iter().map(Timer::bytes).sum()
    }

    /// Replaces any timer of the same name.
    pub(in crate::state) fn set(&mut self, timer: Timer) {
        let mut timers = self.all_except(timer.name.as_deref());
        let index = timers.partition_point(|other| other.due_at <= timer.due_at);

        timers.insert(index, timer);
        self.0 = Some(timers.into());
    }

    pub(in crate::state) fn cancel(&mut self, name: Option<&str>) {
        let timers = self.all_except(name);
        self.0 = (!timers.is_empty()).then(|| timers.into());
    }

    fn all_except(&self, name: Option<&str>) -> Vec<Timer> {
        self.all().iter().filter(|timer| timer.name.as_deref() != name).cloned().collect()
    }
}
