//! Explains why timers and sends wait although they have not failed, for the alert `state-stalled`. Does no I/O.
//!
//! Each description leads to the cause: a key that waits names the key that it waits for. Start at
//! `Congestion::observe`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::account::MemoryAccount;
use super::held::HeldPartition;
use crate::state::data::due::{DueKind, Stall, StallRank};
use crate::types::Time;

/// A shorter holdup is ordinary pacing.
const HOLDUP_MAX: Duration = Duration::from_secs(5);
/// A key that is being drained hovers around its limit, so it counts as full from this percentage.
const FULL_PERCENT: u64 = 85;
/// The longest backlogs can be those of keys that other nodes own.
const FULL_KEYS_MAX: usize = 8;

const MULTIPLYING: &str = "its sends have multiplied until no room is left: fix its handler if that is an endless loop, \
                           and otherwise raise --memory";
const SLOW: &str =
    "they arrive faster than it handles them: make its handler faster, or spread its work over more keys";

/// A full key that this node owns.
struct FullKey {
    bytes: u64,
    description: String,
    /// Otherwise it is only slow, or waits for another key.
    is_at_fault: bool,
}

/// Collects the causes of delay from the owned partitions.
pub(in crate::state) struct Congestion<'a> {
    account: &'a MemoryAccount,
    /// With their backlogs, longest first.
    full_keys: Vec<(Arc<str>, u64)>,
    full_key: Option<FullKey>,
    holdup: Option<Stall>,
    overdue: Option<Stall>,
    /// The timers and sends that have failed.
    failing: usize,
    /// For each operation or timer that is running, the number of its turns and one of their keys.
    running: BTreeMap<String, (usize, Arc<str>)>,
}

impl<'a> Congestion<'a> {
    pub(in crate::state) fn new(account: &'a MemoryAccount) -> Self {
        let backlogs = account.backlogs();
        let min_bytes = backlogs.room().backlog_max_bytes() * FULL_PERCENT / 100;
        let full_keys = backlogs.longest().into_iter().filter(|(_, bytes)| *bytes > min_bytes).take(FULL_KEYS_MAX);

        Self {
            account,
            full_keys: full_keys.collect(),
            full_key: None,
            holdup: None,
            overdue: None,
            failing: 0,
            running: BTreeMap::new(),
        }
    }

    pub(in crate::state) fn observe(&mut self, held: &HeldPartition, now: Time) {
        let full_key =
            self.full_keys.iter().find_map(|(key, bytes)| describe_full_key(held, self.account, key, *bytes));
        self.full_key = self.full_key.take().into_iter().chain(full_key).max_by_key(|key| (key.is_at_fault, key.bytes));
        self.holdup = self.holdup.take().into_iter().chain(describe_holdup(held, now)).min();

        for kind in DueKind::ALL {
            self.overdue = self.overdue.take().into_iter().chain(describe_overdue(held, kind, now)).min();

            self.failing += held.data.due_index(kind).failing_keys().count();

            for key in held.data.due_index(kind).running_keys() {
                let entry = self.running.entry(name_of_turn(held, kind, key));
                entry.or_insert_with(|| (0, Arc::clone(key))).0 += 1;
            }
        }
    }

    /// `failure` describes the oldest work that keeps failing. A full key that is at fault comes first, because it holds
    /// up others.
    pub(in crate::state) fn describe(self, failure: Option<String>) -> Option<String> {
        let overdue = self.describe_occupation();

        let description = match self.full_key {
            Some(key) if key.is_at_fault || failure.is_none() => key.description,
            _ => failure.or(self.holdup.map(|stall| stall.description)).or(overdue)?,
        };

        Some(match self.failing {
            0 | 1 => description,
            count => format!("{description}; {count} background turns are failing on this node"),
        })
    }

    fn describe_occupation(&self) -> Option<String> {
        let overdue = &self.overdue.as_ref()?.description;
        let (name, (count, key)) = self.running.iter().max_by_key(|(_, (count, _))| *count)?;
        let total: usize = self.running.values().map(|(count, _)| count).sum();

        let remedy =
            if total > 1 { ", add nodes, or raise --max-calls" } else { ", or spread its work over more keys" };

        Some(format!(
            "{overdue}; {count} of the {total} running background turns are {name}, as for key '{key:.64}'; make that \
             handler faster{remedy}"
        ))
    }
}

/// `None` if the partition has no send for the key.
fn describe_full_key(held: &HeldPartition, account: &MemoryAccount, key: &Arc<str>, bytes: u64) -> Option<FullKey> {
    let sends = &held.data.sends;
    let (_, next) = sends.next_for(key)?;
    let error = sends.due.attempts_of(key).and_then(|attempts| attempts.last_error.as_deref());

    let holdup = sends.due.holdup_of(key).map(|holdup| account.backlogs().awaited_key(key, holdup));

    let (is_at_fault, cause) = match (holdup, error) {
        (Some(Some(other)), _) => (false, format!("it only waits for key '{other:.128}', which is full too")),
        (Some(None), _) => (true, MULTIPLYING.to_owned()),
        (None, Some(error)) => (true, format!("{} keeps failing: {error}", next.describe())),
        (None, None) => (false, SLOW.to_owned()),
    };

    let description = format!(
        "key '{key:.128}' is full with {bytes} bytes of sends, and holds up the turns that send to it; {cause}"
    );

    Some(FullKey { bytes, description, is_at_fault })
}

fn describe_holdup(held: &HeldPartition, now: Time) -> Option<Stall> {
    let (kind, key, holdup) = held.holdups().min_by_key(|(.., holdup)| holdup.since)?;
    let describe = || format!("a {} of key '{key:.64}' only waits: {}", kind.name(), holdup.describe());

    (now.since(holdup.since) >= HOLDUP_MAX)
        .then(|| Stall { rank: StallRank::DueAt(holdup.since), description: describe() })
}

fn describe_overdue(held: &HeldPartition, kind: DueKind, now: Time) -> Option<Stall> {
    let (due_at, key) = held.data.due_index(kind).oldest_overdue(now)?;
    let description = format!("{} is overdue by {} s", held.describe_work(kind, key)?, now.since(due_at).as_secs());

    Some(Stall { rank: StallRank::DueAt(due_at), description })
}

/// Timers often have a name of their own for each key, so they all count as one.
fn name_of_turn(held: &HeldPartition, kind: DueKind, key: &Arc<str>) -> String {
    match (kind, held.data.sends.next_for(key)) {
        (DueKind::Send, Some((_, send))) => format!("'{:.64}'", send.operation),
        (DueKind::JobResult, _) => "job results".to_owned(),
        _ => "timers".to_owned(),
    }
}
