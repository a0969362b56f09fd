//! Judges the ring's health from one node's view. Does no I/O.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Serialize;

use super::bodies;
use crate::health::Alert;
use crate::node::Status;
use crate::types::NodeName;

/// A failed node stays listed long after the ring has replaced it, and its name may never return.
const RECENT_FAILURE: Duration = Duration::from_secs(300);

#[derive(Debug, Serialize)]
pub(super) struct HealthVerdict {
    status: &'static str,
    /// The most serious first.
    reasons: Vec<String>,
}

/// The partitions that reject requests at the ring's consistency level.
pub(in crate::http) struct Unavailability {
    pub(in crate::http) below_consistency: usize,
    pub(in crate::http) reason: String,
}

impl Unavailability {
    pub(in crate::http) fn of(status: &Status) -> Option<Self> {
        let (level, partitions) = (status.rules.consistency, status.partitions.len());
        let needed = level.replicas_needed(status.rules.replicas.get());
        // A served partition has at least its owner's replica.
        let served = status.partitions.iter().filter(|partition| status.is_served(partition));
        let below_consistency = served.filter(|partition| partition.replicas.len().max(1) < needed).count();
        let reason = match bodies::unserved(status).count() {
            0 if below_consistency == 0 => return None,
            0 => format!(
                "{below_consistency} of {partitions} partitions have fewer than the {needed} in-sync replicas that \
                 consistency {level} needs"
            ),
            unserved => format!("{unserved} of {partitions} partitions have no serving owner"),
        };
        Some(Self { below_consistency, reason })
    }
}

pub(super) struct HealthEvidence<'a> {
    pub(super) status: &'a Status,
    /// Whether this node's messages pass through NATS.
    pub(super) reaches_nats: bool,
    pub(super) active_alerts: &'a [Alert],
    /// Each unreachable member, with the age of its last report.
    pub(super) unreachable: Vec<(&'a NodeName, Option<Duration>)>,
    pub(super) moves: usize,
    pub(super) is_paused: bool,
}

impl HealthEvidence<'_> {
    /// Why this node's view may be out of date, if it may be.
    pub(super) fn staleness(&self) -> Option<String> {
        let node = &self.status.node;
        if !self.reaches_nats {
            return Some(format!("{node} cannot reach NATS"));
        }
        self.status.suspended.map(|_| format!("{node} cannot renew its lease in JetStream"))
    }

    pub(super) fn verdict(&self) -> HealthVerdict {
        let mut reasons = Vec::from_iter(self.staleness());
        if !self.reaches_nats {
            return HealthVerdict { status: "unavailable", reasons };
        }
        let partitions = self.status.partitions.len();
        let serving = self.status.members.iter().filter(|member| matches!(member.state, "active" | "draining")).count();
        let unavailability = Unavailability::of(self.status).map(|unavailability| unavailability.reason);
        let is_unavailable = unavailability.is_some();
        reasons.extend(unavailability.into_iter().chain(self.failed_nodes(serving)));
        if let short @ 1.. = self.status.under_replicated() {
            reasons.push(format!("{short} of {partitions} partitions are missing replicas"));
        }
        let alerts = BTreeSet::from_iter(self.active_alerts.iter().map(|alert| &alert.name)).len();
        reasons.extend((alerts > 0).then(|| counted(alerts, "active alert")));
        let status = match (is_unavailable, reasons.is_empty()) {
            (true, _) => "unavailable",
            (false, false) => "degraded",
            (false, true) => {
                reasons.push(format!("{} served by {}", counted(partitions, "partition"), counted(serving, "node")));
                "healthy"
            }
        };
        reasons.extend((self.moves > 0).then(|| format!("{} moving", counted(self.moves, "partition"))));
        reasons.extend(self.is_paused.then(|| "rebalancing is paused".to_owned()));
        HealthVerdict { status, reasons }
    }

    fn failed_nodes(&self, serving: usize) -> Option<String> {
        let is_needed = serving < self.status.rules.replicas.get();
        let failed =
            self.unreachable.iter().filter(|(_, age)| is_needed || age.is_some_and(|age| age < RECENT_FAILURE));
        match &Vec::from_iter(failed)[..] {
            [] => None,
            [(node, _)] => Some(format!("{node} is unreachable")),
            several => Some(format!("{} nodes are unreachable", several.len())),
        }
    }
}

fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
