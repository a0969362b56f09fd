//! The kinds of alerts, and one node's book of them: a condition that lasts is raised, and is listed until an hour after it was resolved.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::{NodeName, Time};

/// How long a resolved alert is listed.
pub(super) const LISTED_FOR: Duration = Duration::from_secs(3600);
/// A condition that is back sooner was never over.
const RESOLVED_AFTER: Duration = Duration::from_secs(5);
/// Details quote what databases and services say.
const DETAIL_MAX_CHARS: usize = 300;

/// What an alert is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum AlertKind {
    /// Under half of the nodes are active.
    ClusterUnhealthy,
    /// Several zones, and under three nodes.
    SplitBrainRisk,
    /// Partitions lack copies.
    UnderReplicated,
    /// Partitions ought to leave a node, and none does.
    MoveStuck,
    /// A node's heartbeats are acknowledged late.
    LeaseMarginLow,
    /// A node is near its limit, or evicts much of what it holds.
    MemoryShort,
    /// One key takes much of a node.
    HotKey,
    /// A database behind the cache fails, or does not keep up.
    DatabaseBehind,
    /// A node is overloaded, or meets error after error.
    NodeDegraded,
    /// A node cannot write to the folder in which it keeps its copies.
    KeepFailing,
}

impl AlertKind {
    /// All there are.
    pub const ALL: &[Self] = &[
        Self::ClusterUnhealthy,
        Self::SplitBrainRisk,
        Self::UnderReplicated,
        Self::MoveStuck,
        Self::LeaseMarginLow,
        Self::MemoryShort,
        Self::HotKey,
        Self::DatabaseBehind,
        Self::NodeDegraded,
        Self::KeepFailing,
    ];

    /// As JSON, the log and metrics have it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::ClusterUnhealthy => "cluster-unhealthy",
            Self::SplitBrainRisk => "split-brain-risk",
            Self::UnderReplicated => "under-replicated",
            Self::MoveStuck => "move-stuck",
            Self::LeaseMarginLow => "lease-margin-low",
            Self::MemoryShort => "memory-short",
            Self::HotKey => "hot-key",
            Self::DatabaseBehind => "database-behind",
            Self::NodeDegraded => "node-degraded",
            Self::KeepFailing => "keep-failing",
        }
    }

    /// Whether it is about the ring, so that every node raises it, and not about one node.
    pub const fn is_about_ring(self) -> bool {
        matches!(self, Self::ClusterUnhealthy | Self::SplitBrainRisk | Self::UnderReplicated)
    }

    /// How long its condition holds before it is raised: longer than it does in a start, a crash or a rolling restart that goes well.
    const fn raised_after(self) -> Duration {
        Duration::from_secs(match self {
            Self::SplitBrainRisk | Self::UnderReplicated | Self::MoveStuck => 60,
            Self::ClusterUnhealthy | Self::MemoryShort | Self::HotKey | Self::DatabaseBehind => 10,
            // Their conditions are about a span of time themselves.
            Self::LeaseMarginLow | Self::NodeDegraded => 0,
            Self::KeepFailing => 1,
        })
    }

    const fn hint(self) -> &'static str {
        match self {
            Self::ClusterUnhealthy => "find the unreachable nodes with 'nats-ring nodes --all' and restart them",
            Self::SplitBrainRisk => {
                "add a node in a third zone; if the two zones are disconnected, neither has a quorum"
            }
            Self::UnderReplicated => {
                "check sync progress with 'nats-ring status'; if it is slow, check --copy-rate and the nodes' load"
            }
            Self::MoveStuck => "search the node's log for 'move abandoned' or 'full sync abandoned' to find the reason",
            Self::LeaseMarginLow => "check the NATS servers, their disks and the network, or set a longer --lease",
            Self::MemoryShort => "increase --memory together with the container's memory limit, or add nodes",
            Self::HotKey => "spread reads of the key with --near-cache or 'nats-ring read-from any'",
            Self::DatabaseBehind => {
                "check the database; until it recovers, writes queue in memory and uncached keys may fail to load"
            }
            Self::NodeDegraded => "give the node more CPU or memory, add nodes, or check its log for errors",
            Self::KeepFailing => {
                "check free space and permissions of --data-dir; restart the node if it failed at startup"
            }
        }
    }
}

/// An alert that is active, or was within the last hour.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Alert {
    /// An [`AlertKind::name`]; nodes of later releases may have others.
    pub name: String,
    /// Whom it is about; `None`: the ring.
    pub node: Option<NodeName>,
    /// When it was raised last.
    pub raised_seconds_ago: u64,
    /// `None` while it is active.
    pub resolved_seconds_ago: Option<u64>,
    /// How often it was raised since it is listed.
    pub times: u32,
    /// What was seen last.
    pub detail: String,
    /// What an operator can do.
    pub hint: String,
}

impl Alert {
    /// Whether its condition still holds.
    pub fn is_active(&self) -> bool {
        self.resolved_seconds_ago.is_none()
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum AlertChange {
    Raised(AlertKind, String),
    Resolved(AlertKind, Duration),
}

struct RaisedAlert {
    at: Time,
    seen_at: Time,
    is_active: bool,
    times: u32,
    detail: String,
}

/// One line for each kind, so it is bounded however often they come and go.
#[derive(Default)]
pub(crate) struct AlertBook {
    holds_since: BTreeMap<AlertKind, Time>,
    raised: BTreeMap<AlertKind, RaisedAlert>,
}

impl AlertBook {
    /// Takes all conditions that hold now, with their details.
    pub(crate) fn update(&mut self, now: Time, conditions: &BTreeMap<AlertKind, String>) -> Vec<AlertChange> {
        self.holds_since.retain(|kind, _| conditions.contains_key(kind));
        let mut changes: Vec<_> =
            conditions.iter().filter_map(|(kind, detail)| self.holds(now, *kind, detail)).collect();
        for (kind, alert) in &mut self.raised {
            if alert.is_active && now.since(alert.seen_at) >= RESOLVED_AFTER {
                alert.is_active = false;
                changes.push(AlertChange::Resolved(*kind, alert.seen_at.since(alert.at)));
            }
        }
        self.raised.retain(|_, alert| now.since(alert.seen_at) < LISTED_FOR);
        changes
    }

    fn holds(&mut self, now: Time, kind: AlertKind, detail: &str) -> Option<AlertChange> {
        let detail: String = detail.chars().take(DETAIL_MAX_CHARS).collect();
        let since = *self.holds_since.entry(kind).or_insert(now);
        match self.raised.get_mut(&kind) {
            Some(alert) if alert.is_active => {
                (alert.seen_at, alert.detail) = (now, detail);
                None
            }
            _ if now.since(since) < kind.raised_after() => None,
            before => {
                let times = before.map_or(1, |before| before.times + 1);
                self.raised.insert(
                    kind,
                    RaisedAlert { at: now, seen_at: now, is_active: true, times, detail: detail.clone() },
                );
                Some(AlertChange::Raised(kind, detail))
            }
        }
    }

    /// As the node of this name reports them.
    pub(crate) fn list(&self, now: Time, node: &NodeName) -> Vec<Alert> {
        let listed = |(kind, alert): (&AlertKind, &RaisedAlert)| Alert {
            name: kind.name().to_owned(),
            node: (!kind.is_about_ring()).then(|| node.clone()),
            raised_seconds_ago: now.since(alert.at).as_secs(),
            resolved_seconds_ago: (!alert.is_active).then(|| now.since(alert.seen_at).as_secs()),
            times: alert.times,
            detail: alert.detail.clone(),
            hint: kind.hint().to_owned(),
        };
        self.raised.iter().map(listed).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_lasts_is_raised_once_outlives_a_gap_and_is_listed_for_an_hour() {
        let (mut book, node) = (AlertBook::default(), NodeName::new("a").unwrap());
        let hot = BTreeMap::from([(AlertKind::HotKey, "k".to_owned())]);
        let (mut changes, mut listed) = (Vec::new(), Vec::new());
        for second in 0..4000 {
            let now = Time::ZERO + Duration::from_secs(second);
            let holds = matches!(second, 0..=5 | 20..=40 | 43..=50);
            let changed = book.update(now, &if holds { hot.clone() } else { BTreeMap::new() });
            changes.extend(changed.into_iter().map(|change| (second, change)));
            listed.extend(book.list(now, &node).iter().map(|_| second));
        }
        let resolved = AlertChange::Resolved(AlertKind::HotKey, Duration::from_secs(20));
        assert_eq!(changes, [(30, AlertChange::Raised(AlertKind::HotKey, "k".to_owned())), (55, resolved)]);
        assert_eq!(listed, (30..3650).collect::<Vec<_>>());
    }
}
