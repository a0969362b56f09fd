//! The watchers of one key in one process: which read is due, and who gets its outcome. Does no I/O.
//!
//! Watchers with the same request form a *group*, and share its reads. A *round* lasts while the key has one digest,
//! and each group is read once in it. The groups take turns, so a key that keeps changing starves none of them.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;

use super::event::{ReplyEvent, SharedEvent};
use crate::types::Time;
use crate::types::guard::{self, Guard};

const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);

pub(super) struct WatcherId {
    /// The encoded `WatchedRead`.
    request: Bytes,
    number: u64,
}

/// The one event that a watcher has yet to take.
#[derive(Default)]
pub(super) struct Mailbox {
    pending: Option<Arc<SharedEvent>>,
    latest_fingerprint: Option<u64>,
    taken_fingerprint: Option<u64>,
    waker: Option<Waker>,
}

impl Mailbox {
    /// Returns the watcher's waker, if it is waiting and the event is new to it.
    fn put(&mut self, event: &Arc<SharedEvent>, fingerprint: u64) -> Option<Waker> {
        self.latest_fingerprint = Some(fingerprint);

        if self.taken_fingerprint == Some(fingerprint) {
            self.pending = None;
            return None;
        }

        self.pending = Some(Arc::clone(event));
        self.waker.take()
    }

    /// Without an event, registers the waker.
    pub(super) fn peek(&mut self, waker: &Waker) -> Option<Arc<SharedEvent>> {
        if self.pending.is_none() {
            self.waker = Some(waker.clone());
        }

        self.pending.clone()
    }

    /// Like `peek`, and removes the event.
    pub(super) fn take(&mut self, waker: &Waker) -> Option<Arc<SharedEvent>> {
        self.peek(waker)?;
        self.taken_fingerprint = self.latest_fingerprint;

        self.pending.take()
    }
}

#[derive(Clone, Copy)]
enum LastRead {
    Decided { round: u64 },
    Failed { at: Time, retry_delay: Duration },
}

#[derive(Default)]
struct WatcherGroup {
    mailboxes: BTreeMap<u64, Mailbox>,
    /// Whether a watcher has joined since the last read began.
    has_new_watcher: bool,
    last_read: Option<LastRead>,
}

impl WatcherGroup {
    fn due_at(&self, current_round: u64) -> Option<Time> {
        match self.last_read {
            _ if self.has_new_watcher => Some(Time::ZERO),
            Some(LastRead::Decided { round }) if round == current_round => None,
            Some(LastRead::Failed { at, retry_delay }) => Some(at + retry_delay),
            Some(LastRead::Decided { .. }) | None => Some(Time::ZERO),
        }
    }

    fn next_retry_delay(&self) -> Duration {
        match self.last_read {
            Some(LastRead::Failed { retry_delay, .. }) => RETRY_DELAY_MAX.min(retry_delay * 2),
            Some(LastRead::Decided { .. }) | None => RETRY_DELAY_MIN,
        }
    }
}

pub(super) struct StartedRead {
    pub(super) request: Bytes,
    /// Later watchers need a later read, because they may already know of a change that this one does not see.
    last_number: u64,
}

#[derive(Default)]
pub(super) struct KeyWatchers {
    groups: BTreeMap<Bytes, WatcherGroup>,
    round: u64,
    last_number: u64,
    /// That of the group that was read last.
    last_request: Bytes,
}

impl KeyWatchers {
    pub(super) fn add(&mut self, request: Bytes) -> WatcherId {
        self.last_number += 1;

        let group = self.groups.entry(request.clone()).or_default();
        group.mailboxes.insert(self.last_number, Mailbox::default());
        group.has_new_watcher = true;

        WatcherId { request, number: self.last_number }
    }

    pub(super) fn remove(&mut self, watcher: &WatcherId) {
        let Some(group) = self.groups.get_mut(&watcher.request) else { return };
        group.mailboxes.remove(&watcher.number);

        if group.mailboxes.is_empty() {
            self.groups.remove(&watcher.request);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    pub(super) fn mailbox(&mut self, watcher: &WatcherId) -> Option<&mut Mailbox> {
        self.groups.get_mut(&watcher.request)?.mailboxes.get_mut(&watcher.number)
    }

    /// The key may have changed.
    pub(super) fn start_round(&mut self) {
        self.round += 1;
    }

    /// The time until a read is due, unless a round starts first.
    pub(super) fn time_to_next_read(&self, now: Time) -> Option<Duration> {
        if self.next_due(now).is_some() {
            return Some(Duration::ZERO);
        }

        let earliest = self.groups.values().filter_map(|group| group.due_at(self.round)).min()?;
        Some(earliest.since(now))
    }

    fn next_due(&self, now: Time) -> Option<&Bytes> {
        let later = self.groups.range::<Bytes, _>((Excluded(&self.last_request), Unbounded));
        let is_due = |group: &WatcherGroup| group.due_at(self.round).is_some_and(|due_at| due_at <= now);

        let (request, _) = later.chain(&self.groups).find(|(_, group)| is_due(group))?;
        Some(request)
    }

    pub(super) fn start_read(&mut self, now: Time) -> Option<StartedRead> {
        let request = self.next_due(now)?.clone();

        self.groups.get_mut(&request)?.has_new_watcher = false;
        self.last_request = request.clone();

        let last_number = if guard::holds(Guard::WatchStartsFresh) { self.last_number } else { u64::MAX };
        Some(StartedRead { request, last_number })
    }

    /// Returns the watchers to wake.
    pub(super) fn finish_read(&mut self, read: &StartedRead, event: SharedEvent, now: Time) -> Vec<Waker> {
        let Some(group) = self.groups.get_mut(&read.request) else { return Vec::new() };

        group.last_read = Some(match event.event {
            ReplyEvent::Reply(_) | ReplyEvent::Rejected(_) => LastRead::Decided { round: self.round },
            ReplyEvent::Failed(_) => LastRead::Failed { at: now, retry_delay: group.next_retry_delay() },
        });

        let fingerprint = event.fingerprint();
        let event = Arc::new(event);
        let mailboxes = group.mailboxes.range_mut(..=read.last_number);

        mailboxes.filter_map(|(_, mailbox)| mailbox.put(&event, fingerprint)).collect()
    }
}
