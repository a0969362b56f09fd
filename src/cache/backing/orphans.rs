//! Decides when a write that needs another row is an *orphan*: no pending write in the ring can still provide that row.
//!
//! The cache does not know which row a write needs, so it looks for a standstill. Once a write is overdue, a *search*
//! takes each partition's last version as its *horizon*, and polls the owners. The writes up to the horizons are at a
//! standstill if none was committed between two polls, and each pending one was tried in that time and lacked a row.
//! Every write that was overdue when the search began is then an orphan. Later writes do not count, so a search also
//! ends in a busy ring. Start at `Orphans::is_orphan`.
//!
//! A write is *superseded* if its key has a later pending write. That one is not tried until the first is settled, and
//! may be the row that others need. So superseded writes have their own search, and are rejected first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::batching::{Hurry, MIN_BACKOFF};
use crate::cache::client::cache_client::CacheClient;
use crate::cache::client::decode::decode_response;
use crate::cache::engine::store::CacheStore;
use crate::cache::protocol::command::{CacheResponse, Command, WriteBacklog};
use crate::cache::protocol::native::encode_command;
use crate::cache::storage::outbox::Outbox;
use crate::rpc::{OneCall, Resend};
use crate::service::{Grant, ServiceError};
use crate::types::{Consistency, PartitionId, Time, Version};

/// Minimum pause between the polls of a search.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// A search is dropped if no overdue write was tried for this long.
const SEARCH_IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// A hurry adds at most one attempt per this interval to a node's load on the databases.
const HURRIED_ATTEMPT_INTERVAL: Duration = Duration::from_millis(10);

/// The searches for one kind of write.
#[derive(Default)]
struct Searches {
    wanted: Notify,
    /// When the last search that found a standstill began.
    standstill_at: Mutex<Option<Time>>,
}

/// A node's searches for orphans, and the pace at which it retries the writes that need another row.
#[derive(Default)]
pub(super) struct Orphans {
    superseded: Searches,
    latest: Searches,
    last_hurry: Mutex<Option<Hurry>>,
    /// Notified on each hurry.
    pub(super) hurried: Notify,
}

impl Orphans {
    fn searches(&self, is_superseded: bool) -> &Searches {
        if is_superseded { &self.superseded } else { &self.latest }
    }

    /// Whether a write that has been overdue since `deadline` is known to be an orphan. If not, requests a poll.
    pub(super) fn is_orphan(&self, deadline: Time, is_superseded: bool) -> bool {
        let searches = self.searches(is_superseded);
        let is_orphan = Some(deadline) <= *searches.standstill_at.lock();
        if !is_orphan {
            searches.wanted.notify_one();
        }

        is_orphan
    }

    pub(super) fn last_hurry(&self) -> Option<Hurry> {
        *self.last_hurry.lock()
    }

    /// Shortens the back-off of the node's writes that need another row. The more keys are held, the longer each waits.
    pub(super) fn hurry(&self, store: &CacheStore) {
        let now = store.now();
        if self.last_hurry().is_some_and(|last| now.since(last.at) < MIN_BACKOFF) {
            return;
        }

        let mut held_keys = 0;
        for partition in store.partitions().iter() {
            let data = partition.read();
            held_keys += data.owner().map_or(0, |_| data.outbox.held_len());
        }

        let min_pause = HURRIED_ATTEMPT_INTERVAL.saturating_mul(u32::try_from(held_keys).unwrap_or(u32::MAX));
        let hurry = Hurry { at: now, min_pause: min_pause.max(MIN_BACKOFF) };
        *self.last_hurry.lock() = Some(hurry);
        self.hurried.notify_waiters();
    }

    /// Responds to a poll. A search that has no horizon yet is new, and needs each held write to be tried again.
    pub(super) fn backlog(
        &self,
        store: &CacheStore,
        grant: &Grant,
        horizon: Option<Version>,
    ) -> Result<WriteBacklog, ServiceError> {
        let partition = store.owned(grant)?;

        if horizon.is_none() {
            self.hurry(store);
        }

        let data = partition.read();
        Ok(summarize(&data.outbox, horizon.unwrap_or(data.last_version()), store.now()))
    }

    /// Runs the searches that `is_orphan` requests. Never returns.
    pub(super) async fn search_loop(&self, store: &CacheStore, client: &CacheClient) {
        let run = |is_superseded| async move {
            loop {
                self.searches(is_superseded).wanted.notified().await;
                self.search(store, client, is_superseded).await;
            }
        };

        tokio::join!(run(true), run(false));
    }

    async fn search(&self, store: &CacheStore, client: &CacheClient, is_superseded: bool) {
        let searches = self.searches(is_superseded);
        let began_at = store.now();
        let mut horizons = BTreeMap::new();
        let mut detector = StandstillDetector::default();

        loop {
            let sent_at = store.now();

            if let Some(backlogs) = poll_owners(client, &mut horizons).await
                && detector.is_standstill(&backlogs, sent_at, store.now())
                && (is_superseded || !backlogs.iter().any(|backlog| backlog.has_superseded))
            {
                *searches.standstill_at.lock() = Some(began_at);
                return self.hurry(store);
            }

            tokio::time::sleep(POLL_INTERVAL).await;

            if tokio::time::timeout(SEARCH_IDLE_TIMEOUT, searches.wanted.notified()).await.is_err() {
                return;
            }
        }
    }
}

/// Requests every partition's backlog, with one message per owner, and fills in the missing horizons. Returns `None` if
/// an owner did not respond, because its writes may be blocked.
async fn poll_owners(client: &CacheClient, horizons: &mut BTreeMap<u16, Version>) -> Option<Vec<WriteBacklog>> {
    let partitions = 0..client.caller.partitions()?.get();
    let mut calls = Vec::new();
    for partition in partitions.clone() {
        let command = Command::Backlog { upto: horizons.get(&partition).copied() };
        calls.push(OneCall {
            key: Bytes::new(),
            partition: Some(PartitionId::new(partition)),
            operation: command.name().to_owned(),
            payload: encode_command(&command, Some(Consistency::Eventual), 0).ok()?,
            resend: Resend::Read,
        });
    }

    let mut backlogs = Vec::new();
    let mut is_complete = true;
    for (partition, reply) in partitions.zip(client.caller.call_many(calls, POLL_TIMEOUT).await) {
        match reply.as_ref().map(decode_response) {
            Ok(Ok(CacheResponse::Backlog(backlog))) => {
                horizons.insert(partition, backlog.upto);
                backlogs.push(backlog);
            }
            _ => is_complete = false,
        }
    }

    is_complete.then_some(backlogs)
}

/// Describes an outbox's writes up to the version `upto`.
fn summarize(outbox: &Outbox, upto: Version, now: Time) -> WriteBacklog {
    // A rejection changes no row, so it must not look like a commit.
    let uncommitted = outbox.rejected_count(upto) as u64;
    let mut backlog = WriteBacklog { upto, uncommitted, tried_within_ms: Some(0), has_superseded: false };
    for prefix in outbox.prefixes() {
        let mut waiting_keys = BTreeSet::new();
        for (key, _, lacked_row_at) in outbox.attempts(&prefix).filter(|(_, version, _)| *version <= upto) {
            backlog.uncommitted += 1;

            if waiting_keys.contains(key) {
                backlog.has_superseded = true;
            } else if let Some(at) = lacked_row_at {
                waiting_keys.insert(key);
                let age_ms = now.since(at).as_nanos().div_ceil(1_000_000) as u64;
                backlog.tried_within_ms = backlog.tried_within_ms.map(|oldest_ms| oldest_ms.max(age_ms));
            } else {
                backlog.tried_within_ms = None;
            }
        }
    }

    backlog
}

/// Compares the polls of one search.
#[derive(Default)]
struct StandstillDetector {
    /// The number of uncommitted writes, which falls with each commit, and the end of the first poll that returned it.
    unchanged: Option<(u64, Time)>,
}

impl StandstillDetector {
    fn is_standstill(&mut self, backlogs: &[WriteBacklog], sent_at: Time, received_at: Time) -> bool {
        let uncommitted = backlogs.iter().map(|backlog| backlog.uncommitted).sum();
        let Some((_, since)) = self.unchanged.filter(|(previous, _)| *previous == uncommitted) else {
            self.unchanged = Some((uncommitted, received_at));
            return false;
        };

        let is_recent = |age_ms| Duration::from_millis(age_ms) <= sent_at.since(since);
        backlogs.iter().all(|backlog| backlog.tried_within_ms.is_some_and(is_recent))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::storage::outbox::HeldKeys;
    use crate::cache::storage::partition::{Partition, PartitionRole};

    fn second(seconds: u64) -> Time {
        Time::ZERO + Duration::from_secs(seconds)
    }

    #[test]
    fn a_standstill_needs_an_attempt_of_every_write_after_the_last_commit() {
        let mut detector = StandstillDetector::default();
        let mut poll = |at, uncommitted, tried_within_ms| {
            let upto = Version::default();
            let backlog = WriteBacklog { upto, uncommitted, tried_within_ms, has_superseded: false };
            detector.is_standstill(&[backlog], second(at), second(at))
        };

        assert!(!poll(0, 3, Some(0)), "there is nothing to compare with");
        assert!(!poll(1, 2, Some(0)), "a write was committed");
        assert!(!poll(2, 2, Some(1500)), "a write was last tried before that commit");
        assert!(!poll(3, 2, None), "a write is blocked");
        assert!(poll(4, 2, Some(2500)));
    }

    #[test]
    fn writes_behind_a_waiting_one_count_only_if_they_can_overtake_it() {
        let version = |sequence| Version { sequence, ..Version::default() };
        let partition = Partition::new(PartitionId::new(0), PartitionRole::Replica, 0, Time::ZERO, &Default::default());
        let outbox = &mut partition.write().outbox;

        for (sequence, key) in [(1, b"a"), (2, b"a"), (3, b"b")] {
            outbox.add(b"", version(sequence), key, None);
        }

        outbox.set_held(b"", HeldKeys::from([(b"a"[..].into(), Some((version(1), second(1))))]));
        let summary = |outbox: &Outbox, upto| {
            let backlog = summarize(outbox, version(upto), second(3));
            (backlog.uncommitted, backlog.tried_within_ms, backlog.has_superseded)
        };

        assert_eq!(summary(outbox, 1), (1, Some(2000), false));
        assert_eq!(summary(outbox, 2), (2, Some(2000), true));
        assert_eq!(summary(outbox, 3), (3, None, true));

        outbox.mark_rejected(b"", version(1), "it has no parent");
        assert_eq!(summary(outbox, 2), (2, None, false), "the key's next write has not been tried");
    }
}
