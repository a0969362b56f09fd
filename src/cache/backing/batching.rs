//! Chooses which pending writes to send next. Pure: `attempt` does the I/O.
//!
//! A *window* is a run of writes at the head of the queue, which one transaction settles. Only the last write of each
//! key in it is sent. If the database rejects a write whose predecessors were skipped, the window shrinks until each
//! write gets its own verdict. A window never has both a value and a delete of one key.
//!
//! A key is *held* while the database cannot write its row yet. It is retried alone, with back-off, and is requeued
//! whenever it would delay another key. A *hurry* shortens the back-off of the keys that lack another row, because
//! that row may just have been written.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::backing_store::WriteMode;
use crate::cache::storage::outbox::{DueWrite, HeldKeys, Keys};
use crate::types::{Backoff, Time, Version};

/// Maximum writes per window.
const WINDOW_MAX_WRITES: usize = 500;
pub(super) const MIN_BACKOFF: Duration = Duration::from_millis(100);
pub(super) const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// After a hurry, the pause between attempts is this fraction (1/n) of the time since. It grows slowly, because the
/// next row of a chain is often on another node, whose commits cause no hurry here.
const HURRIED_PAUSE_DIVISOR: u32 = 4;

pub(super) fn next_backoff(previous: Option<Duration>) -> Duration {
    Backoff::new(MIN_BACKOFF, MAX_BACKOFF).delay_following(previous.unwrap_or_default())
}

/// The indices of the last write of each key, in order.
pub(super) fn latest_per_key(window: &[DueWrite]) -> Vec<usize> {
    let mut seen = BTreeSet::new();
    let mut latest: Vec<_> = (0..window.len()).rev().filter(|index| seen.insert(&window[*index].key)).collect();
    latest.reverse();

    latest
}

/// The number of leading writes in which no key has both a value and a delete. Neither can stand in for the other: a
/// delete also removes the row's other columns and its dependent rows, and its triggers see the last value.
pub(super) fn mergeable_len(writes: &[DueWrite]) -> usize {
    let mut is_deleted = BTreeMap::new();
    let mergeable = writes.iter().take_while(|write| {
        let is_delete = write.entry.is_none();
        *is_deleted.entry(&write.key).or_insert(is_delete) == is_delete
    });

    mergeable.count()
}

#[derive(Clone, Copy)]
pub(super) struct Hurry {
    pub(super) at: Time,
    pub(super) min_pause: Duration,
}

/// Limits on the back-off of held keys.
#[derive(Clone, Copy)]
pub(super) struct RetryPace {
    pub(super) max_backoff: Duration,
    pub(super) hurry: Option<Hurry>,
}

struct Hold {
    held_at: Time,
    tried_at: Time,
    backoff: Duration,
    /// If the last attempt lacked another row, the version of its write and the time at which it began.
    lacked_row: Option<(Version, Time)>,
    /// Since when the key's writes up to this version have been waiting for another row.
    waiting: Option<(Time, Version)>,
}

impl Hold {
    fn due_at(&self, pace: RetryPace) -> Time {
        let hurried_pause = match pace.hurry {
            Some(hurry) if self.lacked_row.is_some() => {
                (self.tried_at.since(hurry.at) / HURRIED_PAUSE_DIVISOR).max(hurry.min_pause)
            }
            _ => MAX_BACKOFF,
        };

        self.tried_at + self.backoff.min(pace.max_backoff).min(hurried_pause)
    }
}

/// The next action for the head of the queue.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FlushStep {
    Write,
    /// Move these held keys behind the writes that they delay.
    Requeue(Keys),
    /// Only held keys are pending, and none is due.
    Wait,
}

/// The batching state of one partition's writes to one database, for one period of ownership.
#[derive(Default)]
pub(super) struct Batching {
    holds: BTreeMap<Box<[u8]>, Hold>,
    /// The key that the last attempt held. Other keys go next, because an attempt can take longer than a back-off.
    last_held: Option<Box<[u8]>>,
    /// A reduced window length, which saves searching for each one of a series of rejected writes.
    window_limit: Option<usize>,
}

impl Batching {
    /// `queue` has the key of each pending write, in order.
    pub(super) fn next_step<'k>(
        &mut self,
        queue: impl DoubleEndedIterator<Item = &'k [u8]> + Clone,
        now: Time,
        pace: RetryPace,
    ) -> FlushStep {
        let last_held = self.last_held.take();
        let is_due = |key: &[u8]| self.holds.get(key).is_none_or(|hold| hold.due_at(pace) <= now);
        let are_unheld_next = last_held.is_some() && queue.clone().any(|key| !self.holds.contains_key(key));
        let yielding = last_held.as_deref().filter(|held| queue.clone().any(|key| key != *held && is_due(key)));
        let must_wait =
            |key: &[u8]| !is_due(key) || yielding == Some(key) || are_unheld_next && self.holds.contains_key(key);

        if !queue.clone().next().is_some_and(must_wait) {
            return FlushStep::Write;
        }

        let in_the_way: BTreeSet<_> =
            queue.rev().skip_while(|key| must_wait(key)).filter(|key| must_wait(key)).collect();
        if in_the_way.is_empty() {
            return FlushStep::Wait;
        }

        FlushStep::Requeue(in_the_way.into_iter().map(Box::from).collect())
    }

    /// When the first held key is due.
    pub(super) fn next_due_at(&self, pace: RetryPace) -> Option<Time> {
        self.holds.values().map(|hold| hold.due_at(pace)).min()
    }

    /// The length of the next window. With write-through no write is skipped, because its caller awaits the verdict.
    pub(super) fn window_len<'k>(&self, queue: impl Iterator<Item = &'k [u8]>, mode: WriteMode) -> usize {
        let mut seen = BTreeSet::new();
        let window = queue.take(self.window_limit.unwrap_or(WINDOW_MAX_WRITES));
        let fits = |key: &&'k [u8]| !self.holds.contains_key(*key) && (mode != WriteMode::Through || seen.insert(*key));

        window.take_while(fits).count().max(1)
    }

    /// Halves a window whose write at `index` was rejected after earlier writes were skipped. Returns the new length.
    pub(super) fn shrink_window(&mut self, index: usize) -> usize {
        *self.window_limit.insert(index.div_ceil(2))
    }

    /// Records that the database has committed a window that begins with this key. Returns whether the key was held.
    pub(super) fn record_commit(&mut self, first_key: &[u8]) -> bool {
        self.window_limit = self.window_limit.map(|limit| limit * 2).filter(|limit| *limit < WINDOW_MAX_WRITES);
        self.holds.remove(first_key).is_some()
    }

    /// Holds a key after a failed attempt, and returns how long it has been held. See `Hold::lacked_row`.
    pub(super) fn hold(&mut self, key: &[u8], lacked_row: Option<(Version, Time)>, now: Time) -> Duration {
        let previous = self.holds.remove(key);
        let backoff = next_backoff(previous.as_ref().map(|hold| hold.backoff));
        let (held_at, waiting) = previous.map_or((now, None), |hold| (hold.held_at, hold.waiting));

        self.holds.insert(key.into(), Hold { held_at, tried_at: now, backoff, lacked_row, waiting });
        self.last_held = Some(key.into());
        now.since(held_at)
    }

    /// Since when a write of a held key has been waiting for another row. The writes that were queued behind it, up to
    /// `last_version`, wait at the same time, so that their waits do not add up.
    pub(super) fn waiting_since(&mut self, write: &DueWrite, last_version: Version, now: Time) -> Time {
        let Some(hold) = self.holds.get_mut(&write.key) else { return now };

        let waiting = hold.waiting.filter(|(_, upto)| write.version <= *upto).unwrap_or((now, last_version));
        hold.waiting = Some(waiting);
        waiting.0
    }

    /// Makes a held key due at once, because its first write is settled.
    pub(super) fn skip_backoff(&mut self, key: &[u8]) {
        if let Some(hold) = self.holds.get_mut(key) {
            hold.backoff = Duration::ZERO;
        }
    }

    /// Drops the holds of keys without pending writes, and returns the remaining keys.
    pub(super) fn retain_held(&mut self, is_pending: impl Fn(&[u8]) -> bool) -> HeldKeys {
        self.holds.retain(|key, _| is_pending(key));
        self.holds.iter().map(|(key, hold)| (key.clone(), hold.lacked_row)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACE: RetryPace = RetryPace { max_backoff: MAX_BACKOFF, hurry: None };

    fn queue(keys: &'static str) -> impl DoubleEndedIterator<Item = &'static [u8]> + Clone {
        keys.as_bytes().chunks(1)
    }

    #[test]
    fn a_held_key_is_requeued_only_if_it_delays_another_and_is_retried_alone() {
        let mut batching = Batching::default();
        let now = Time::ZERO;
        assert_eq!(batching.window_len(queue("abac"), WriteMode::Through), 2);
        assert_eq!(batching.window_len(queue("abac"), WriteMode::Behind(Duration::ZERO)), 4);

        batching.hold(b"a", None, now);
        let later = now + MIN_BACKOFF;
        assert_eq!(batching.next_step(queue("abac"), later, PACE), FlushStep::Requeue(Keys::from([b"a"[..].into()])));
        assert_eq!(batching.window_len(queue("bcaa"), WriteMode::Through), 2);
        assert_eq!(batching.next_step(queue("aa"), now, PACE), FlushStep::Wait);
        assert_eq!(batching.next_due_at(PACE), Some(later));
        assert_eq!(batching.next_step(queue("aab"), later, PACE), FlushStep::Write);
        assert_eq!(batching.window_len(queue("aab"), WriteMode::Behind(Duration::ZERO)), 1);
    }

    #[test]
    fn held_keys_that_are_due_take_turns() {
        let mut batching = Batching::default();
        batching.hold(b"b", None, Time::ZERO);
        batching.hold(b"a", None, Time::ZERO);

        let step = batching.next_step(queue("ab"), Time::ZERO + MAX_BACKOFF, PACE);
        assert_eq!(step, FlushStep::Requeue(Keys::from([b"a"[..].into()])));
    }

    #[test]
    fn a_hurry_shortens_only_the_wait_for_another_row_and_keeps_its_minimum_pause() {
        let now = Time::ZERO;
        let min_pause = Duration::from_secs(2);
        let pace = RetryPace { hurry: Some(Hurry { at: now, min_pause }), ..PACE };

        for (lacked_row, pause) in [(Some((Version::default(), now)), min_pause), (None, MAX_BACKOFF)] {
            let mut batching = Batching::default();
            for _ in 0..10 {
                batching.hold(b"a", lacked_row, now);
            }

            assert_eq!(batching.next_due_at(pace), Some(now + pause));
        }
    }
}
