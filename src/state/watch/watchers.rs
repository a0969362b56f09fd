//! The watchers of one key in one process: which read is due, and who gets its outcome. Does no I/O.
//!
//! Watchers with the same request form a *group*, and share its reads. A *round* lasts while the key has one digest,
//! and each group is read once in it. The groups take turns, so a key that keeps changing starves none of them.
//!
//! A reply that changes a watcher's cursor takes it out of its group. Once it has taken that reply, it joins the group
//! of the new cursor. A slow watcher thus misses nothing, and causes no reads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use super::cursor::Cursor;
use super::event::{ReplyEvent, SharedEvent};
use super::wire::WatchedRead;
use crate::types::guard::{self, Guard};
use crate::types::{Backoff, Time};

const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);
/// The pause after a reply that has more to come.
const MORE_DELAY: Duration = Duration::from_millis(50);

/// Later watchers have higher numbers.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WatcherId(u64);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ReadRequest {
    /// Its body lacks the cursor.
    pub(super) read: Arc<WatchedRead>,
    pub(super) cursor: Option<Cursor>,
}

impl ReadRequest {
    /// The request as the owner gets it.
    pub(super) fn to_wire(&self) -> WatchedRead {
        let WatchedRead { operation, body } = (*self.read).clone();
        let with_cursor = self.cursor.as_ref().map(|cursor| cursor.add_to(&body));

        WatchedRead { operation, body: with_cursor.unwrap_or(body) }
    }
}

/// The one event that a watcher has yet to take.
#[derive(Default)]
struct Mailbox {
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
    fn peek(&mut self, waker: &Waker) -> Option<Arc<SharedEvent>> {
        if self.pending.is_none() {
            self.waker = Some(waker.clone());
        }

        self.pending.clone()
    }

    /// Like `peek`, and removes the event.
    fn take(&mut self, waker: &Waker) -> Option<Arc<SharedEvent>> {
        self.peek(waker)?;
        self.taken_fingerprint = self.latest_fingerprint;

        self.pending.take()
    }
}

/// How current a watcher is after a reply.
#[derive(Clone, Copy)]
struct Coverage {
    round: u64,
    /// When to read again within that round.
    more_at: Option<Time>,
}

struct Watcher {
    request: ReadRequest,
    mailbox: Mailbox,
    /// Set while it is in no group, because its pending reply has changed its request.
    between_groups: Option<Coverage>,
}

#[derive(Clone, Copy)]
enum LastRead {
    Decided { round: u64 },
    Failed { at: Time, retry_delay: Duration },
}

#[derive(Default)]
struct WatcherGroup {
    /// Its key in the queue.
    place: u64,
    members: BTreeSet<WatcherId>,
    /// When a member needs a read, whatever the last one was.
    wanted_at: Option<Time>,
    last_read: Option<LastRead>,
}

impl WatcherGroup {
    fn due_at(&self, current_round: u64) -> Option<Time> {
        let after_last_read = match self.last_read {
            Some(LastRead::Decided { round }) if round == current_round => None,
            Some(LastRead::Failed { at, retry_delay }) => Some(at + retry_delay),
            Some(LastRead::Decided { .. }) | None => Some(Time::ZERO),
        };

        after_last_read.into_iter().chain(self.wanted_at).min()
    }

    fn want_read_at(&mut self, time: Option<Time>) {
        self.wanted_at = self.wanted_at.into_iter().chain(time).min();
    }

    fn next_retry_delay(&self) -> Duration {
        match self.last_read {
            Some(LastRead::Failed { retry_delay, .. }) => {
                Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX).delay_following(retry_delay)
            }
            Some(LastRead::Decided { .. }) | None => RETRY_DELAY_MIN,
        }
    }
}

pub(super) struct StartedRead {
    pub(super) request: ReadRequest,
    /// Later watchers need a later read, because they may already know of a change that this one does not see.
    last_watcher: WatcherId,
}

/// An event that a watcher has taken.
pub(super) struct TakenEvent {
    pub(super) event: Arc<SharedEvent>,
    /// Whether the watcher's new cursor needs a read before the key changes again.
    pub(super) needs_read: bool,
}

#[derive(Default)]
pub(super) struct KeyWatchers {
    watchers: BTreeMap<WatcherId, Watcher>,
    groups: BTreeMap<ReadRequest, WatcherGroup>,
    /// The groups in the order of their turns. A new group, and one that has just been read, goes to the back.
    queue: BTreeMap<u64, ReadRequest>,
    round: u64,
    last_watcher: WatcherId,
}

impl KeyWatchers {
    pub(super) fn add(&mut self, request: ReadRequest) -> WatcherId {
        self.last_watcher.0 += 1;
        let id = self.last_watcher;

        let group = self.group_for(&request, None);
        group.members.insert(id);
        group.want_read_at(Some(Time::ZERO));

        self.watchers.insert(id, Watcher { request, mailbox: Mailbox::default(), between_groups: None });
        id
    }

    pub(super) fn remove(&mut self, id: WatcherId) {
        let Some(watcher) = self.watchers.remove(&id) else { return };

        self.leave_group(&watcher.request, &[id]);
    }

    /// Creates the group with this last read, if necessary.
    fn group_for(&mut self, request: &ReadRequest, last_read: Option<LastRead>) -> &mut WatcherGroup {
        self.groups.entry(request.clone()).or_insert_with(|| WatcherGroup {
            place: push_back(&mut self.queue, request),
            last_read,
            ..WatcherGroup::default()
        })
    }

    fn leave_group(&mut self, request: &ReadRequest, ids: &[WatcherId]) {
        let Some(group) = self.groups.get_mut(request) else { return };
        ids.iter().for_each(|id| _ = group.members.remove(id));

        if group.members.is_empty() {
            self.queue.remove(&group.place);
            self.groups.remove(request);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.watchers.is_empty()
    }

    /// Without an event, registers the waker.
    pub(super) fn peek(&mut self, id: WatcherId, waker: &Waker) -> Option<Arc<SharedEvent>> {
        self.watchers.get_mut(&id)?.mailbox.peek(waker)
    }

    /// Like `peek`, and removes the event.
    pub(super) fn take(&mut self, id: WatcherId, waker: &Waker) -> Option<TakenEvent> {
        let event = self.watchers.get_mut(&id)?.mailbox.take(waker)?;

        Some(TakenEvent { event, needs_read: self.join_next_group(id) })
    }

    /// Returns whether a watcher that was between groups needs a read in this round.
    fn join_next_group(&mut self, id: WatcherId) -> bool {
        let Some(watcher) = self.watchers.get_mut(&id) else { return false };
        let Some(coverage) = watcher.between_groups.take() else { return false };

        let wanted_at = if coverage.round == self.round { coverage.more_at } else { Some(Time::ZERO) };
        let request = watcher.request.clone();

        let group = self.group_for(&request, Some(LastRead::Decided { round: coverage.round }));
        group.members.insert(id);
        group.want_read_at(wanted_at);

        wanted_at.is_some()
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

    fn next_due(&self, now: Time) -> Option<&ReadRequest> {
        let is_due = |group: &WatcherGroup| group.due_at(self.round).is_some_and(|due_at| due_at <= now);

        self.queue.values().find(|request| self.groups.get(request).is_some_and(is_due))
    }

    pub(super) fn start_read(&mut self, now: Time) -> Option<StartedRead> {
        let request = self.next_due(now)?.clone();

        let group = self.groups.get_mut(&request)?;
        group.wanted_at = None;

        self.queue.remove(&group.place);
        group.place = push_back(&mut self.queue, &request);

        let last_watcher = if guard::holds(Guard::WatchStartsFresh) { self.last_watcher } else { WatcherId(u64::MAX) };
        Some(StartedRead { request, last_watcher })
    }

    /// Returns the watchers to wake.
    pub(super) fn finish_read(&mut self, read: &StartedRead, event: SharedEvent, now: Time) -> Vec<Waker> {
        let Some(group) = self.groups.get_mut(&read.request) else { return Vec::new() };
        let event = event.continued_from(read.request.cursor.as_ref());

        group.last_read = Some(match event.event {
            ReplyEvent::Reply(_) | ReplyEvent::Rejected(_) => LastRead::Decided { round: self.round },
            ReplyEvent::Failed(_) => LastRead::Failed { at: now, retry_delay: group.next_retry_delay() },
        });

        let more_at = event.continuation.as_ref().filter(|next| next.has_more).map(|_| now + MORE_DELAY);
        group.want_read_at(more_at);

        let recipients = Vec::from_iter(group.members.range(..=read.last_watcher).copied());
        let fingerprint = event.fingerprint();
        let event = Arc::new(event);

        let put = |id: &WatcherId| self.watchers.get_mut(id)?.mailbox.put(&event, fingerprint);
        let wakers = recipients.iter().filter_map(put).collect();

        if let Some(next) =
            event.continuation.as_ref().filter(|next| Some(&next.cursor) != read.request.cursor.as_ref())
        {
            self.change_cursor(&read.request, &recipients, &next.cursor, Coverage { round: self.round, more_at });
        }

        wakers
    }

    fn change_cursor(&mut self, request: &ReadRequest, ids: &[WatcherId], cursor: &Cursor, coverage: Coverage) {
        self.leave_group(request, ids);

        for id in ids {
            let Some(watcher) = self.watchers.get_mut(id) else { continue };
            watcher.request.cursor = Some(cursor.clone());
            watcher.between_groups = Some(coverage);

            if !guard::holds(Guard::CursorAfterTake) {
                self.join_next_group(*id);
            }
        }
    }
}

/// Returns the request's place.
fn push_back(queue: &mut BTreeMap<u64, ReadRequest>, request: &ReadRequest) -> u64 {
    let place = queue.last_key_value().map_or(0, |(last, _)| last + 1);
    queue.insert(place, request.clone());

    place
}
