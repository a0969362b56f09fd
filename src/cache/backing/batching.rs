//! Chooses which pending writes to send next. Pure: `flush` does the I/O.
//!
//! A *window* is a run of writes at the head of the queue, which one transaction settles. Only the last write of each
//! key in it is sent. If the database rejects a write whose predecessors were skipped, the window shrinks until each
//! write gets its own verdict. A window never has both a value and a delete of one key.
//!
//! A key is *held* while the database cannot write its row yet. It is retried alone, with back-off, and is requeued
//! whenever it would delay another key.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::backing_store::WriteMode;
use crate::cache::storage::outbox::{DueWrite, Keys};
use crate::types::{Time, Version};

/// Maximum writes per window.
const WINDOW_MAX_WRITES: usize = 500;
pub(super) const MIN_BACKOFF: Duration = Duration::from_millis(100);
pub(super) const MAX_BACKOFF: Duration = Duration::from_secs(5);

pub(super) fn next_backoff(previous: Option<Duration>) -> Duration {
    previous.map_or(MIN_BACKOFF, |backoff| (backoff * 2).clamp(MIN_BACKOFF, MAX_BACKOFF))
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

struct Hold {
    tried_at: Time,
    backoff: Duration,
    /// Since when the key's writes up to this version have been waiting for another row.
    waiting: Option<(Time, Version)>,
}

/// The next action for the head of the queue.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FlushStep {
    Write,
    /// Move these held keys behind the writes that they delay.
    Requeue(Keys),
    /// Only held keys are pending, and none is due before this time.
    Wait(Time),
}

/// The batching state of one partition's writes to one database, for one period of ownership.
#[derive(Default)]
pub(super) struct Batching {
    holds: BTreeMap<Box<[u8]>, Hold>,
    /// The last attempt ended in a hold, so keys that are not held go next. An attempt can wait long for a lock.
    are_others_next: bool,
    /// A reduced window length, which saves searching for each one of a series of rejected writes.
    window_limit: Option<usize>,
}

impl Batching {
    /// `queue` has the key of each pending write, in order. Back-offs are cut to `max_backoff`.
    pub(super) fn next_step<'k>(
        &mut self,
        queue: impl DoubleEndedIterator<Item = &'k [u8]> + Clone,
        now: Time,
        max_backoff: Duration,
    ) -> FlushStep {
        let are_others_next =
            std::mem::take(&mut self.are_others_next) && queue.clone().any(|key| !self.holds.contains_key(key));
        let due_at = |hold: &Hold| hold.tried_at + hold.backoff.min(max_backoff);
        let must_wait = |key: &[u8]| self.holds.get(key).is_some_and(|hold| are_others_next || due_at(hold) > now);
        if !queue.clone().next().is_some_and(must_wait) {
            return FlushStep::Write;
        }
        let in_the_way: BTreeSet<_> =
            queue.rev().skip_while(|key| must_wait(key)).filter(|key| must_wait(key)).collect();
        if in_the_way.is_empty() {
            return FlushStep::Wait(self.holds.values().map(due_at).min().unwrap_or(now));
        }
        FlushStep::Requeue(in_the_way.into_iter().map(Box::from).collect())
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

    /// Records that the database has committed a window that begins with this key.
    pub(super) fn record_commit(&mut self, first_key: &[u8]) {
        self.holds.remove(first_key);
        self.window_limit = self.window_limit.map(|limit| limit * 2).filter(|limit| *limit < WINDOW_MAX_WRITES);
    }

    /// Holds a key after a failed attempt, and returns its back-off.
    pub(super) fn hold(&mut self, key: &[u8], now: Time) -> Duration {
        let previous = self.holds.remove(key);
        let backoff = next_backoff(previous.as_ref().map(|hold| hold.backoff));
        self.holds.insert(key.into(), Hold { tried_at: now, backoff, waiting: previous.and_then(|hold| hold.waiting) });
        self.are_others_next = true;
        backoff
    }

    /// How long a write of a held key has been waiting for another row. The writes that were queued behind it, up to
    /// `last_version`, wait at the same time, so that their waits do not add up.
    pub(super) fn waited(&mut self, write: &DueWrite, last_version: Version, now: Time) -> Duration {
        let Some(hold) = self.holds.get_mut(&write.key) else { return Duration::ZERO };
        let waiting = hold.waiting.filter(|(_, upto)| write.version <= *upto).unwrap_or((now, last_version));
        hold.waiting = Some(waiting);
        now.since(waiting.0)
    }

    /// Leaves the time since a held key's last attempt out of its wait for another row. Call this before `hold`.
    pub(super) fn pause_wait(&mut self, key: &[u8], now: Time) {
        if let Some(Hold { tried_at, waiting: Some((since, _)), .. }) = self.holds.get_mut(key) {
            *since = *since + now.since(*tried_at);
        }
    }

    /// Makes a held key due at once, because its first write is settled.
    pub(super) fn skip_backoff(&mut self, key: &[u8]) {
        if let Some(hold) = self.holds.get_mut(key) {
            hold.backoff = Duration::ZERO;
        }
    }

    /// Restarts the waits for other rows, which could not be written either while the database was failing.
    pub(super) fn record_outage(&mut self) {
        self.holds.values_mut().for_each(|hold| hold.waiting = None);
    }

    /// Drops the holds of keys without pending writes, and returns the remaining keys.
    pub(super) fn retain_held(&mut self, is_pending: impl Fn(&[u8]) -> bool) -> Keys {
        self.holds.retain(|key, _| is_pending(key));
        self.holds.keys().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue(keys: &'static str) -> impl DoubleEndedIterator<Item = &'static [u8]> + Clone {
        keys.as_bytes().chunks(1)
    }

    #[test]
    fn a_held_key_is_requeued_only_if_it_delays_another_and_is_retried_alone() {
        let (mut batching, now) = (Batching::default(), Time::ZERO);
        assert_eq!(batching.window_len(queue("abac"), WriteMode::Through), 2);
        assert_eq!(batching.window_len(queue("abac"), WriteMode::Behind(Duration::ZERO)), 4);
        batching.hold(b"a", now);
        let later = now + MIN_BACKOFF;
        assert_eq!(
            batching.next_step(queue("abac"), later, MAX_BACKOFF),
            FlushStep::Requeue(Keys::from([b"a"[..].into()]))
        );
        assert_eq!(batching.window_len(queue("bcaa"), WriteMode::Through), 2);
        assert_eq!(batching.next_step(queue("aa"), now, MAX_BACKOFF), FlushStep::Wait(later));
        assert_eq!(batching.next_step(queue("aab"), later, MAX_BACKOFF), FlushStep::Write);
        assert_eq!(batching.window_len(queue("aab"), WriteMode::Behind(Duration::ZERO)), 1);
    }
}
