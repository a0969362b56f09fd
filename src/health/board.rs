//! Keeps the last report of each node: its load while that is fresh, its alerts for an hour.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::alert::LISTED_FOR;
use super::{Alert, Usage};
use crate::types::{NodeName, Time};

/// More names than a ring has in an hour.
const NODES_MAX: usize = 4096;
/// Loads are compared in so many steps: smaller differences would have all readers run from one node to the next.
pub(crate) const LOAD_STEPS: u8 = 4;

/// How loaded a node is. Shares are from 0 to 1, as in [`Usage`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeLoad {
    /// Which.
    pub node: NodeName,
    /// Of the processors that it may use, within one second.
    pub cpu: f64,
    /// Of the memory that it may have.
    pub memory: f64,
    /// The greater of the two.
    pub utilisation: f64,
    /// Why it is degraded; `None` where it is not.
    pub degraded: Option<String>,
}

impl NodeLoad {
    pub(crate) fn new(node: NodeName, usage: Usage, degraded: Option<String>) -> Self {
        Self { node, cpu: usage.cpu, memory: usage.memory, utilisation: usage.utilisation(), degraded }
    }
}

/// How the ring is, as one node has heard.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Health {
    /// The active ones first, then the newest.
    pub alerts: Vec<Alert>,
    /// Of the nodes that report, by name.
    pub load: Vec<NodeLoad>,
}

/// What a node tells the others, as JSON.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct HealthReport {
    pub(crate) load: NodeLoad,
    pub(crate) alerts: Vec<Alert>,
    /// Where no other follows within that time, the node is gone or cut off.
    pub(crate) good_for_ms: u32,
}

impl HealthReport {
    fn good_for(&self) -> Duration {
        Duration::from_millis(self.good_for_ms.into())
    }

    /// Its alerts so much later. Those of a node that fell silent ended with its last report.
    fn alerts_after(&self, age: Duration) -> impl Iterator<Item = Alert> {
        let ended = (age > self.good_for()).then_some(0);
        let aged = self.alerts.iter().map(move |alert| Alert {
            raised_seconds_ago: alert.raised_seconds_ago.saturating_add(age.as_secs()),
            resolved_seconds_ago: alert.resolved_seconds_ago.or(ended).map(|ago| ago.saturating_add(age.as_secs())),
            ..alert.clone()
        });
        aged.filter(|alert| alert.resolved_seconds_ago.is_none_or(|ago| ago < LISTED_FOR.as_secs()))
    }
}

type Reports = BTreeMap<NodeName, (Time, HealthReport)>;

#[derive(Debug, Default)]
pub(crate) struct HealthBoard(RwLock<Reports>);

fn fresh_load((heard, report): &(Time, HealthReport), now: Time) -> Option<&NodeLoad> {
    (now.since(*heard) <= report.good_for()).then_some(&report.load)
}

impl HealthBoard {
    fn reports(&self) -> RwLockReadGuard<'_, Reports> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn put(&self, now: Time, report: HealthReport) {
        let mut reports = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if !reports.contains_key(&report.load.node) {
            reports.retain(|_, (heard, _)| now.since(*heard) < LISTED_FOR);
            if reports.len() >= NODES_MAX {
                return;
            }
        }
        reports.insert(report.load.node.clone(), (now, report));
    }

    pub(crate) fn health(&self, now: Time) -> Health {
        let reports = self.reports();
        let mut alerts: Vec<Alert> =
            reports.values().flat_map(|(heard, report)| report.alerts_after(now.since(*heard))).collect();
        alerts.sort_by_key(|alert| (alert.resolved_seconds_ago, alert.raised_seconds_ago));
        Health { alerts, load: reports.values().filter_map(|heard| fresh_load(heard, now)).cloned().collect() }
    }

    pub(crate) fn degraded(&self, now: Time) -> BTreeSet<NodeName> {
        let reports = self.reports();
        let loads = reports.values().filter_map(|heard| fresh_load(heard, now));
        loads.filter(|load| load.degraded.is_some()).map(|load| load.node.clone()).collect()
    }

    /// 0 for a node that has little to do, or of which nothing is known; [`u8::MAX`] for one that is degraded.
    pub(crate) fn load_step(&self, node: &NodeName, now: Time) -> u8 {
        match self.reports().get(node).and_then(|heard| fresh_load(heard, now)) {
            Some(NodeLoad { degraded: Some(_), .. }) => u8::MAX,
            // A read takes no memory.
            Some(load) => ((load.cpu * f64::from(LOAD_STEPS)) as u8).min(LOAD_STEPS - 1),
            None => 0,
        }
    }
}
