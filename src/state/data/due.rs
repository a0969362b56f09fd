//! The keys of one partition in the order in which their work is due. A partition has one index for each key's earliest
//! timer, one for its oldest received send, and one for its first finished job. Every replica maintains them, so that a
//! takeover needs no scan.
//!
//! An owner *postpones* a key's work while its turn is running, after a failure, and during a `holdup`. That is not
//! replicated.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::holdup::Holdup;
use crate::types::{AttemptRecord, Backoff, Time};

const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// Work is overdue once it has waited this long for a free slot, or this long behind its own key's earlier work.
const SLOT_WAIT_MAX: Duration = Duration::from_secs(5);
const KEY_WAIT_MAX: Duration = Duration::from_secs(60);

/// The kinds of turn that an owner starts by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::state) enum DueKind {
    Timer,
    Send,
    JobResult,
}

impl DueKind {
    pub(in crate::state) const ALL: [Self; 3] = [Self::Timer, Self::Send, Self::JobResult];

    pub(in crate::state) fn name(self) -> &'static str {
        match self {
            Self::Timer => "timer",
            Self::Send => "send",
            Self::JobResult => "job's result",
        }
    }
}

/// An attempt that has started.
pub(in crate::state) struct DueAttempt {
    pub(in crate::state) key: Arc<str>,
    /// The key's next work can start before this attempt is finished.
    serial: u64,
}

/// Keys wait in two queues, so that those that keep failing cannot crowd out the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::state) enum AttemptQueue {
    FirstAttempts,
    Retries,
}

#[derive(Debug, Default)]
struct Postponement {
    due_at: Time,
    /// Of the latest attempt.
    serial: u64,
    until: Time,
    attempts: AttemptRecord,
    /// Whether the current attempt has reached the handler.
    has_run: bool,
    /// Whether the key's next call should run this work first.
    is_crowded_out: bool,
    is_running: bool,
    /// Whether the first attempt began more than `KEY_WAIT_MAX` late.
    is_late: bool,
    /// Work that is held up is in neither queue, and returns to that of the first attempts.
    holdup: Option<Box<Holdup>>,
}

/// Work that keeps failing. The alert names the one with the lowest rank.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::state) struct Stall {
    pub(in crate::state) rank: StallRank,
    pub(in crate::state) description: String,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::state) enum StallRank {
    /// The oldest comes first, because later work may only be its victim.
    DueAt(Time),
    /// A job that crashes have interrupted. Any other stall may be their cause. The longest hold comes first.
    HeldFor(std::cmp::Reverse<Duration>),
}

#[derive(Debug, Default)]
pub(in crate::state) struct DueIndex {
    first_attempts: BTreeSet<(Time, Arc<str>)>,
    /// The postponed keys.
    retries: BTreeSet<(Time, Arc<str>)>,
    postponed: BTreeMap<Arc<str>, Postponement>,
    attempts_started: u64,
}

impl DueIndex {
    /// When the queue's next key should be attempted.
    pub(in crate::state) fn next_attempt_at(&self, queue: AttemptQueue) -> Option<Time> {
        let first = match queue {
            AttemptQueue::FirstAttempts => self.first_attempts.first(),
            AttemptQueue::Retries => self.retries.first(),
        };

        first.map(|(time, _)| *time)
    }

    /// Replaces the key's work, and forgets its attempts. The times say when the old and the new work are due.
    pub(in crate::state) fn replace(&mut self, key: &Arc<str>, old_due_at: Option<Time>, new_due_at: Option<Time>) {
        if let Some(due_at) = old_due_at {
            if let Some(postponement) = self.postponed.remove(key) {
                self.retries.remove(&(postponement.until, Arc::clone(key)));
            }

            self.first_attempts.remove(&(due_at, Arc::clone(key)));
        }

        self.first_attempts.extend(new_due_at.map(|due_at| (due_at, Arc::clone(key))));
    }

    /// Returns a key whose work should be attempted now, and postpones that work `until` then.
    pub(in crate::state) fn take_due(&mut self, queue: AttemptQueue, now: Time, until: Time) -> Option<DueAttempt> {
        if self.next_attempt_at(queue)? > now {
            return None;
        }

        let (due_at, key) = match queue {
            AttemptQueue::FirstAttempts => self.first_attempts.pop_first()?,
            AttemptQueue::Retries => self.retries.pop_first()?,
        };

        let is_late = now.since(due_at) > KEY_WAIT_MAX;
        let first = Postponement { due_at, is_late, attempts: AttemptRecord::new(now), ..Postponement::default() };
        let postponement = self.postponed.entry(Arc::clone(&key)).or_insert(first);

        self.attempts_started += 1;
        postponement.serial = self.attempts_started;
        postponement.until = until;
        postponement.attempts.retry_at = now;
        postponement.has_run = false;
        postponement.is_running = true;
        self.retries.insert((until, Arc::clone(&key)));

        Some(DueAttempt { key, serial: self.attempts_started })
    }

    /// Schedules a retry with backoff, if the attempt has left the work as it was. Returns the time of the retry.
    pub(in crate::state) fn finish_attempt(
        &mut self,
        DueAttempt { key, serial }: &DueAttempt,
        failure: Option<&str>,
        now: Time,
    ) -> Option<Time> {
        let postponement = self.postponed.get_mut(key).filter(|postponement| postponement.serial == *serial)?;
        self.retries.remove(&(postponement.until, Arc::clone(key)));

        let backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        postponement.until = now + backoff.delay_after(postponement.attempts.failures);
        postponement.attempts.record_failure(failure, postponement.until);
        postponement.is_crowded_out = failure.is_some() && !postponement.has_run;
        postponement.is_running = false;
        postponement.holdup = None;
        self.retries.insert((postponement.until, Arc::clone(key)));

        Some(postponement.until)
    }

    /// Ends the key's attempt without a failure. Its work waits for `resume`.
    pub(in crate::state) fn hold_up(&mut self, key: &Arc<str>, holdup: Holdup) {
        let Some(postponement) = self.postponed.get_mut(key) else { return };
        self.retries.remove(&(postponement.until, Arc::clone(key)));
        self.first_attempts.remove(&(postponement.due_at, Arc::clone(key)));

        // No attempt has this serial, so `finish_attempt` does nothing.
        postponement.serial = 0;
        postponement.is_running = false;
        postponement.attempts.last_error = None;
        postponement.holdup = Some(Box::new(holdup));
    }

    /// Lets work that is held up run again.
    pub(in crate::state) fn resume(&mut self, key: &Arc<str>, now: Time) {
        if let Some(Postponement { due_at, holdup: Some(holdup), .. }) = self.postponed.get_mut(key)
            && holdup.resume(now)
        {
            self.first_attempts.insert((*due_at, Arc::clone(key)));
        }
    }

    pub(in crate::state) fn holdup_of(&self, key: &str) -> Option<&Holdup> {
        self.postponed.get(key)?.holdup.as_deref()
    }

    pub(in crate::state) fn holdups(&self) -> impl Iterator<Item = (&Arc<str>, &Holdup)> {
        self.postponed.iter().filter_map(|(key, postponement)| Some((key, postponement.holdup.as_deref()?)))
    }

    pub(in crate::state) fn running_keys(&self) -> impl Iterator<Item = &Arc<str>> {
        self.postponed.iter().filter(|(_, postponement)| postponement.is_running).map(|(key, _)| key)
    }

    /// The oldest work that is overdue although it has not failed and is not held up, with the time when it was due.
    pub(in crate::state) fn oldest_overdue(&self, now: Time) -> Option<(Time, &Arc<str>)> {
        let lacks_slot = |(due_at, key): &&(Time, Arc<str>)| {
            now.since(*due_at) >= SLOT_WAIT_MAX && !self.postponed.contains_key(key)
        };
        let waiting = self.first_attempts.first().filter(lacks_slot).map(|(due_at, key)| (*due_at, key));

        let is_late = |work: &Postponement| work.is_late && work.attempts.failures == 0 && work.holdup.is_none();
        let late = self.postponed.iter().filter(|(_, work)| is_late(work)).map(|(key, work)| (work.due_at, key));

        late.chain(waiting).min()
    }

    /// Records that the key's work is being passed to the handler. Returns the number of this run, from 1.
    pub(in crate::state) fn start_turn(&mut self, key: &str) -> u32 {
        let Some(postponement) = self.postponed.get_mut(key) else { return 1 };

        postponement.has_run = true;
        postponement.is_crowded_out = false;
        postponement.attempts.runs = postponement.attempts.runs.saturating_add(1);
        postponement.attempts.runs
    }

    /// Ends the backoff of work that has failed.
    pub(in crate::state) fn retry_now(&mut self, key: &Arc<str>, now: Time) {
        let is_backing_off = |work: &&mut Postponement| !work.is_running && work.holdup.is_none();
        let Some(postponement) = self.postponed.get_mut(key).filter(is_backing_off) else { return };

        self.retries.remove(&(postponement.until, Arc::clone(key)));
        self.retries.insert((now, Arc::clone(key)));
        postponement.until = now;
        postponement.attempts.retry_at = now;
    }

    /// Takes back a run that did not start after all.
    pub(in crate::state) fn undo_turn(&mut self, key: &str) {
        if let Some(postponement) = self.postponed.get_mut(key) {
            postponement.attempts.runs = postponement.attempts.runs.saturating_sub(1);
        }
    }

    /// Whether the last attempt got no turn, as when the key's queue is full. Returns true once per such attempt, which
    /// keeps the backoff.
    pub(in crate::state) fn take_crowded_out(&mut self, key: &str) -> bool {
        self.postponed.get_mut(key).is_some_and(|postponement| std::mem::take(&mut postponement.is_crowded_out))
    }

    /// Returns all keys to their original times, because ownership has ended.
    pub(in crate::state) fn reset(&mut self) {
        for (key, postponement) in std::mem::take(&mut self.postponed) {
            self.first_attempts.insert((postponement.due_at, key));
        }

        self.retries.clear();
    }

    /// When the work that is being attempted became due.
    pub(in crate::state) fn due_at(&self, key: &str) -> Option<Time> {
        Some(self.postponed.get(key)?.due_at)
    }

    /// `None` before this owner's first attempt.
    pub(in crate::state) fn attempts_of(&self, key: &str) -> Option<&AttemptRecord> {
        Some(&self.postponed.get(key)?.attempts)
    }

    pub(in crate::state) fn failing_keys(&self) -> impl Iterator<Item = &str> {
        let failing = self.postponed.iter().filter(|(_, postponement)| postponement.attempts.last_error.is_some());
        failing.map(|(key, _)| &**key)
    }

    /// Describes the oldest work that is stalled. `name_of` names the work of a key.
    pub(in crate::state) fn describe_stall(
        &self,
        now: Time,
        name_of: impl FnOnce(&Arc<str>) -> Option<String>,
    ) -> Option<Stall> {
        let stalled = self.postponed.iter().filter_map(|(key, Postponement { due_at, attempts, .. })| {
            Some((*due_at, key, attempts.stall_cause(now)?))
        });

        let (due_at, key, cause) = stalled.min()?;
        Some(Stall { rank: StallRank::DueAt(due_at), description: format!("{} keeps failing: {cause}", name_of(key)?) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_an_attempt_does_not_count_against_the_next_work_of_its_key() {
        let mut index = DueIndex::default();
        let [first, _second] = [(); 2].map(|()| {
            index.replace(&"a".into(), Some(Time::ZERO), Some(Time::ZERO));
            index.take_due(AttemptQueue::FirstAttempts, Time::ZERO, Time::ZERO).unwrap()
        });

        assert_eq!(index.finish_attempt(&first, Some("late"), Time::ZERO), None);
        assert_eq!(index.failing_keys().count(), 0);
    }
}
