//! Tracks the ring's waiting sends, from this node's partitions and the other nodes' reports. Does no I/O.
//!
//! A node's *use* includes its replicas. Any member may come to hold any partition, and a follower cannot refuse a
//! change, so the node with the least room decides. A key's backlog counts only what owners hold, so that the reports
//! of all nodes add up.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use foldhash::fast::RandomState;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::holdup::Holdup;
use super::send_limits::{SendDemand, SendRoom, Shortage, short_backlog_bytes};
use super::sends::{BacklogChange, KeySend, SendUsage};
use crate::types::{NodeName, SharedSort, Time};

/// A node repeats its report every second.
const REPORT_LIFETIME: Duration = Duration::from_secs(4);
/// A node has nothing to report while it uses less than this fraction (1/n) of its account.
const QUIET_DIVISOR: u64 = 16;
/// A report lists the backlogs from this fraction (1/n) of the length at which a key is full.
const LISTED_DIVISOR: u64 = 4;
/// A report is due early only after a change of at least this fraction (1/n) of the account.
const CHANGE_MIN_DIVISOR: u64 = 256;
/// Keeps a report within the smallest supported message size.
const LISTED_KEYS_MAX: usize = 2048;

/// A node's waiting sends. It is encoded with postcard, so fields can only be appended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::state) struct RoomReport {
    account_bytes: u64,
    used_bytes: u64,
    short_bytes: u64,
    /// The longest backlogs, each with the XXH3-64 of its key.
    backlogs: Vec<(u64, u64)>,
}

#[derive(Debug)]
pub(in crate::state) struct Backlogs {
    account_bytes: u64,
    usage: SendUsage,
    by_key: HashMap<Arc<str>, u64, RandomState>,
    short_bytes: u64,
    /// The use at the time of this node's last report.
    reported_bytes: u64,
    /// Each with the time at which it expires.
    reports: BTreeMap<NodeName, (RoomReport, Time)>,
    remote: RemoteTotals,
}

/// The sum of the other nodes' reports.
#[derive(Debug, Default)]
struct RemoteTotals {
    by_hash: HashMap<u64, u64, RandomState>,
    short_bytes: u64,
    least_room: Option<SendRoom>,
}

/// Negative within the reserve.
fn signed_free_bytes(room: &SendRoom) -> i128 {
    i128::from(room.account_bytes) - i128::from(room.used_bytes)
}

impl Backlogs {
    pub(in crate::state) fn new(account_bytes: u64) -> Self {
        Self {
            account_bytes,
            usage: SendUsage::default(),
            by_key: HashMap::default(),
            short_bytes: 0,
            reported_bytes: 0,
            reports: BTreeMap::new(),
            remote: RemoteTotals::default(),
        }
    }

    /// This node's, including its replicas.
    pub(in crate::state) fn usage(&self) -> SendUsage {
        self.usage
    }

    pub(in crate::state) fn replace_usage(&mut self, old: SendUsage, new: SendUsage) {
        self.usage.outgoing_bytes = self.usage.outgoing_bytes + new.outgoing_bytes - old.outgoing_bytes;
        self.usage.inbox_bytes = self.usage.inbox_bytes + new.inbox_bytes - old.inbox_bytes;
    }

    pub(in crate::state) fn apply(&mut self, BacklogChange { key, bytes }: BacklogChange) {
        let old_bytes = self.by_key.get(&key).copied().unwrap_or(0);
        let new_bytes = old_bytes.saturating_add_signed(bytes);

        let short_max_bytes = short_backlog_bytes(self.account_bytes);
        self.short_bytes = self.short_bytes + new_bytes.min(short_max_bytes) - old_bytes.min(short_max_bytes);

        match new_bytes {
            0 => self.by_key.remove(&key),
            _ => self.by_key.insert(key, new_bytes),
        };
    }

    pub(in crate::state) fn room(&self) -> SendRoom {
        let own = SendRoom { account_bytes: self.account_bytes, used_bytes: self.usage.total_bytes(), short_bytes: 0 };
        let remote = self.remote.least_room.filter(|remote| signed_free_bytes(remote) < signed_free_bytes(&own));

        SendRoom { short_bytes: self.short_bytes + self.remote.short_bytes, ..remote.unwrap_or(own) }
    }

    /// The size of the sends that wait for the key, as far as this node knows.
    pub(in crate::state) fn of(&self, key: &str) -> u64 {
        let own_bytes = self.by_key.get(key).copied().unwrap_or(0);
        if self.remote.by_hash.is_empty() {
            return own_bytes;
        }

        own_bytes + self.remote.by_hash.get(&xxh3_64(key.as_bytes())).copied().unwrap_or(0)
    }

    /// `None` if there are no sends. A limit that holds for the longest backlog holds for all.
    pub(in crate::state) fn busiest_target<'a>(
        &self,
        sends: impl Iterator<Item = &'a KeySend>,
    ) -> Option<&'a Arc<str>> {
        sends.map(|send| &send.to).max_by_key(|key| self.of(key))
    }

    /// Whether the turn of `key` may add its sends.
    pub(in crate::state) fn admit(&self, key: &str, demand: &SendDemand) -> Result<(), Shortage> {
        self.room().admit(demand, self.of(key), self.of(&demand.target))
    }

    /// The key that the work of `key` waits for, unless it waits for room in the whole ring. The shortage at the last
    /// attempt may be out of date, and two keys would then appear to wait for each other.
    pub(in crate::state) fn awaited_key<'a>(&self, key: &str, holdup: &'a Holdup) -> Option<&'a Arc<str>> {
        let shortage = self.admit(key, &holdup.demand).err().unwrap_or(holdup.shortage);

        (shortage == Shortage::FullTarget).then_some(&holdup.demand.target)
    }

    /// This node's part of the backlogs that are, or may soon be, those of full keys. The longest comes first.
    pub(in crate::state) fn longest(&self) -> Vec<(Arc<str>, u64)> {
        // When no room is left, every key is full, and there can be too many to sort.
        let min_bytes = self.room().backlog_max_bytes().max(short_backlog_bytes(self.account_bytes)) / LISTED_DIVISOR;
        if self.usage.total_bytes() < min_bytes {
            return Vec::new();
        }

        let long = self.by_key.iter().filter(|(_, bytes)| **bytes >= min_bytes);
        let mut longest = Vec::from_iter(long.map(|(key, bytes)| (Arc::clone(key), *bytes)));

        longest.shared_sort_by(|(key, bytes), (other_key, other_bytes)| (other_bytes, key).cmp(&(bytes, other_key)));
        longest.truncate(LISTED_KEYS_MAX);

        longest
    }

    /// Whether this node's use has changed so much that the next regular report would come too late.
    pub(in crate::state) fn is_report_due(&self) -> bool {
        let min_bytes = (self.room().backlog_max_bytes() / QUIET_DIVISOR).max(self.account_bytes / CHANGE_MIN_DIVISOR);

        self.usage.total_bytes().abs_diff(self.reported_bytes) >= min_bytes
    }

    /// `None` if the other nodes need not know of this node's sends.
    pub(in crate::state) fn take_report(&mut self) -> Option<RoomReport> {
        let used_bytes = self.usage.total_bytes();
        self.reported_bytes = used_bytes;

        // Otherwise the map would keep the capacity of its largest burst.
        if self.by_key.capacity() > self.by_key.len().max(LISTED_KEYS_MAX) * 4 {
            self.by_key.shrink_to_fit();
        }

        let backlogs = Vec::from_iter(self.longest().iter().map(|(key, bytes)| (xxh3_64(key.as_bytes()), *bytes)));
        let is_quiet = used_bytes < self.account_bytes / QUIET_DIVISOR && backlogs.is_empty();

        let Self { account_bytes, short_bytes, .. } = *self;
        (!is_quiet).then_some(RoomReport { account_bytes, used_bytes, short_bytes, backlogs })
    }

    /// The number of other nodes that have a report.
    pub(in crate::state) fn reporting_nodes(&self) -> usize {
        self.reports.len()
    }

    /// Replaces another node's report.
    pub(in crate::state) fn adopt(&mut self, node: NodeName, report: Option<RoomReport>, now: Time) {
        match report {
            Some(report) => self.reports.insert(node, (report, now + REPORT_LIFETIME)),
            None => self.reports.remove(&node),
        };

        self.add_up_reports();
    }

    /// Drops the reports of the nodes that have gone, or whose last report was lost.
    pub(in crate::state) fn expire(&mut self, now: Time) {
        let count = self.reports.len();
        self.reports.retain(|_, (_, expires_at)| now < *expires_at);

        if self.reports.len() < count {
            self.add_up_reports();
        }
    }

    fn add_up_reports(&mut self) {
        let mut totals = RemoteTotals::default();

        for (RoomReport { account_bytes, used_bytes, short_bytes, backlogs }, _) in self.reports.values() {
            let room = SendRoom { account_bytes: *account_bytes, used_bytes: *used_bytes, short_bytes: 0 };

            totals.least_room = totals.least_room.into_iter().chain([room]).min_by_key(signed_free_bytes);
            totals.short_bytes += short_bytes;
            backlogs.iter().for_each(|(hash, bytes)| *totals.by_hash.entry(*hash).or_default() += bytes);
        }

        self.remote = totals;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holding(account_bytes: u64, bytes: u64) -> Backlogs {
        let mut backlogs = Backlogs::new(account_bytes);
        backlogs.replace_usage(SendUsage::default(), SendUsage { outgoing_bytes: 0, inbox_bytes: bytes });
        backlogs.apply(BacklogChange { key: "key".into(), bytes: bytes as i64 });

        backlogs
    }

    #[test]
    fn backlogs_add_up_and_the_node_with_the_least_room_decides_until_its_report_expires() {
        let mut small = holding(100_000, 60_000);
        let mut large = holding(1_000_000, 1000);
        assert_eq!(large.take_report(), None);

        large.adopt(NodeName::new("small").unwrap(), small.take_report(), Time::ZERO);
        assert_eq!((large.of("key"), large.room().backlog_max_bytes()), (61_000, 40_000));

        large.expire(Time::ZERO + REPORT_LIFETIME);
        assert_eq!((large.of("key"), large.room().backlog_max_bytes()), (1000, 999_000));
    }

    #[test]
    fn a_full_account_of_short_backlogs_lists_no_key() {
        let mut backlogs = Backlogs::new(100_000);
        backlogs.replace_usage(SendUsage::default(), SendUsage { outgoing_bytes: 0, inbox_bytes: 100_000 });
        (0..250).for_each(|key| backlogs.apply(BacklogChange { key: key.to_string().into(), bytes: 400 }));

        assert_eq!((backlogs.room().backlog_max_bytes(), backlogs.longest()), (0, Vec::new()));
    }

    #[test]
    fn a_report_has_the_bytes_of_format_1() {
        let report = RoomReport { account_bytes: 1, used_bytes: 2, short_bytes: 3, backlogs: vec![(4, 5)] };

        assert_eq!(postcard::to_vec(&report).unwrap(), [1, 2, 3, 1, 4, 5]);
    }
}
