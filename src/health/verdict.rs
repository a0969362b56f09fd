//! Judges the ring's health. Nodes and the command line collect the evidence, each from its own view, and all show the
//! verdict of [`HealthEvidence::verdict`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::Serialize;

use super::alert::{Alert, AlertKind};
use crate::types::{Consistency, NodeName};

/// Keeps a reason readable when a whole zone of a large ring fails.
const NAMED_NODES_MAX: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum HealthStatus {
    Healthy,
    /// All requests are served, but the ring needs attention.
    Degraded,
    /// Some requests fail.
    Unavailable,
}

impl HealthStatus {
    pub(crate) const ALL: [Self; 3] = [Self::Healthy, Self::Degraded, Self::Unavailable];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Unavailable => "unavailable",
        }
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct HealthVerdict {
    pub(crate) status: HealthStatus,
    /// The most serious first. They are shown without authentication, so they omit the details of alerts.
    pub(crate) reasons: Vec<String>,
}

impl HealthVerdict {
    /// The verdict of an observer that cannot see the ring.
    pub(crate) fn unavailable(reason: String) -> Self {
        Self { status: HealthStatus::Unavailable, reasons: vec![reason] }
    }
}

impl fmt::Display for HealthVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.status.name(), self.reasons.join("; "))
    }
}

/// One observer's view of the ring. The counts are of partitions.
#[derive(Default)]
pub(crate) struct HealthEvidence<'a> {
    pub(crate) partitions: usize,
    pub(crate) unserved: usize,
    /// Served, but with too few in-sync replicas for `consistency`.
    pub(crate) below_consistency: usize,
    /// See [`expected_replicas`].
    pub(crate) missing_replicas: usize,
    pub(crate) moving: usize,
    pub(crate) consistency: Consistency,
    pub(crate) configured_replicas: usize,
    pub(crate) is_paused: bool,
    pub(crate) serving: Vec<&'a NodeName>,
    /// The nodes that have stopped without leaving the ring, and are not forgotten.
    pub(crate) failed: Vec<&'a NodeName>,
    pub(crate) suspended: Vec<&'a NodeName>,
    /// The stopped nodes whose replicas are reserved for their return.
    pub(crate) awaited: Vec<&'a NodeName>,
    /// Active or not.
    pub(crate) alerts: &'a [Alert],
    /// Further reasons why the observer's requests fail.
    pub(crate) request_failures: Vec<String>,
}

/// The in-sync replicas that each partition should have. A ring may be meant to be small, but the replica of a failed
/// node counts as missing.
pub(crate) fn expected_replicas(configured: usize, active_nodes: usize, failed_nodes: usize) -> usize {
    configured.min(active_nodes + failed_nodes)
}

impl HealthEvidence<'_> {
    pub(crate) fn verdict(&self) -> HealthVerdict {
        let outages = self.outages();
        let faults = self.faults();
        let status = match (outages.is_empty(), faults.is_empty()) {
            (false, _) => HealthStatus::Unavailable,
            (true, false) => HealthStatus::Degraded,
            (true, true) => HealthStatus::Healthy,
        };

        let mut reasons = [outages, faults].concat();
        if reasons.is_empty() {
            let nodes = counted(self.serving.len(), "node");
            reasons.push(format!("{} served by {nodes}", counted(self.partitions, "partition")));
        }
        if self.moving > 0 {
            reasons.push(format!("{} moving", counted(self.moving, "partition")));
        }
        if self.is_paused {
            reasons.push("rebalancing is paused".to_owned());
        }

        HealthVerdict { status, reasons }
    }

    /// The reasons why requests fail.
    fn outages(&self) -> Vec<String> {
        let Self { partitions, unserved, below_consistency, consistency, .. } = *self;
        let mut reasons = Vec::new();

        if unserved > 0 {
            reasons.push(format!("{unserved} of {partitions} partitions have no serving owner"));
        }
        if below_consistency > 0 {
            let needed = consistency.replicas_needed(self.configured_replicas);
            reasons.push(format!(
                "{below_consistency} of {partitions} partitions have fewer than the {needed} in-sync replicas that \
                 consistency {consistency} needs"
            ));
        }
        reasons.extend_from_slice(&self.request_failures);

        for (kind, outage) in [
            (AlertKind::SelfProbeFailing, "requests do not reach"),
            (AlertKind::NetworkFault, "a network fault makes requests fail on"),
            (AlertKind::CallsFailing, "every call fails on"),
        ] {
            let mut affected = self.active_alerts().remove(kind.name()).unwrap_or_default();
            affected.retain(|node| self.serving.contains(node));
            reasons.extend(listed(affected).map(|nodes| format!("{outage} {nodes}")));
        }

        let down = self.active_alerts().remove(AlertKind::ServiceDown.name()).unwrap_or_default();
        if !self.serving.is_empty() && self.serving.iter().all(|node| down.contains(node)) {
            reasons.push("the service is down on every node".to_owned());
        }

        // Only this alert shows whether the failing logs leave too few that work.
        let find_active =
            |kind: AlertKind| self.alerts.iter().find(|alert| alert.is_active() && alert.name == kind.name());
        if reasons.is_empty() && find_active(AlertKind::KeepFailing).is_some() {
            reasons.extend(find_active(AlertKind::PartitionsUnavailable).map(|alert| alert.detail.clone()));
        }

        reasons
    }

    /// The reasons why the ring needs attention.
    fn faults(&self) -> Vec<String> {
        let mut reasons = Vec::new();

        if let Some(nodes) = listed(self.failed.iter().copied()) {
            let verb = if self.failed.len() == 1 { "is" } else { "are" };
            reasons.push(format!("{nodes} {verb} unreachable"));
        }
        if let Some(nodes) = listed(self.suspended.iter().copied()) {
            let leases = if self.suspended.len() == 1 { "its lease" } else { "their leases" };
            reasons.push(format!("{nodes} cannot renew {leases} in JetStream"));
        }
        if self.missing_replicas > 0 {
            reasons.push(format!("{} of {} partitions are missing replicas", self.missing_replicas, self.partitions));

            let drained = BTreeSet::from_iter(self.awaited.iter().copied().filter(|node| !self.failed.contains(node)));
            reasons.extend(listed(drained).map(|nodes| format!("waiting for {nodes} to return")));
        }

        for (name, nodes) in self.active_alerts() {
            // The coordinator raises these about other nodes, which only the detail names.
            let is_about_others = [AlertKind::CrashLoop.name(), AlertKind::LeasesDiffer.name()].contains(&name);
            let alert = self.alerts.iter().find(|alert| alert.is_active() && alert.name == name);

            let location = match alert {
                Some(alert) if is_about_others => format!(": {}", alert.detail),
                _ => listed(nodes).map(|nodes| format!(" on {nodes}")).unwrap_or_default(),
            };

            reasons.push(format!("alert {name} is active{location}"));
        }

        reasons
    }

    /// The affected nodes by the name of the alert.
    fn active_alerts(&self) -> BTreeMap<&str, BTreeSet<&NodeName>> {
        let mut by_name = BTreeMap::<_, BTreeSet<_>>::new();

        for alert in self.alerts.iter().filter(|alert| alert.is_active()) {
            by_name.entry(alert.name.as_str()).or_default().extend(&alert.node);
        }

        by_name
    }
}

/// `a, b and c`, or `None` without nodes.
pub(super) fn listed<'a>(nodes: impl IntoIterator<Item = &'a NodeName>) -> Option<String> {
    let names = Vec::from_iter(nodes.into_iter().map(NodeName::as_str));
    if names.len() > NAMED_NODES_MAX {
        return Some(format!("{} and {} more", names[..NAMED_NODES_MAX].join(", "), names.len() - NAMED_NODES_MAX));
    }

    Some(match names.split_last()? {
        (only, []) => (*only).to_owned(),
        (last, others) => format!("{} and {last}", others.join(", ")),
    })
}

fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(super) mod tests {
    use super::*;
    use crate::health::AlertTracker;
    use crate::types::Time;

    pub(in crate::health) fn active_alert(kind: AlertKind, node: &NodeName) -> Vec<Alert> {
        let conditions = BTreeMap::from([(kind, "private".to_owned())]);
        let later = Time::ZERO + std::time::Duration::from_secs(60);

        let mut tracker = AlertTracker::default();
        tracker.update(Time::ZERO, &conditions);
        tracker.update(later, &conditions);
        tracker.list(later, node)
    }

    #[test]
    fn moves_and_a_pause_do_not_degrade_the_ring() {
        let evidence = HealthEvidence { partitions: 4, moving: 2, is_paused: true, ..HealthEvidence::default() };

        assert_eq!(evidence.verdict().status, HealthStatus::Healthy);
    }

    #[test]
    fn an_alert_degrades_the_ring_and_names_its_node_but_not_its_detail() {
        let alerts = active_alert(AlertKind::HotKey, &NodeName::new("a").unwrap());
        let evidence = HealthEvidence { alerts: &alerts, ..HealthEvidence::default() };

        assert_eq!(evidence.verdict().to_string(), "degraded: alert hot-key is active on a");
    }

    #[test]
    fn a_node_that_requests_do_not_reach_makes_the_ring_unavailable_only_while_it_is_a_member() {
        let node = NodeName::new("a").unwrap();
        let alerts = active_alert(AlertKind::SelfProbeFailing, &node);
        let mut evidence = HealthEvidence { alerts: &alerts, ..HealthEvidence::default() };
        assert_eq!(evidence.verdict().status, HealthStatus::Degraded);

        evidence.serving.push(&node);
        assert_eq!(evidence.verdict().status, HealthStatus::Unavailable);
    }

    #[test]
    fn a_crash_loop_names_the_failing_node_and_not_the_coordinator() {
        let mut alerts = active_alert(AlertKind::CrashLoop, &NodeName::new("coordinator").unwrap());
        alerts[0].detail = "b failed 3 times".to_owned();

        let evidence = HealthEvidence { alerts: &alerts, ..HealthEvidence::default() };
        assert_eq!(evidence.verdict().reasons, ["alert crash-loop is active: b failed 3 times"]);
    }

    #[test]
    fn the_ring_is_unavailable_only_if_the_service_is_down_on_every_member() {
        let down = NodeName::new("a").unwrap();
        let up = NodeName::new("b").unwrap();
        let alerts = active_alert(AlertKind::ServiceDown, &down);
        let mut evidence = HealthEvidence { alerts: &alerts, serving: vec![&down], ..HealthEvidence::default() };
        assert_eq!(evidence.verdict().status, HealthStatus::Unavailable);

        evidence.serving.push(&up);
        assert_eq!(evidence.verdict().status, HealthStatus::Degraded);
    }

    #[test]
    fn missing_replicas_name_the_drained_node_that_they_are_reserved_for() {
        let node = NodeName::new("a").unwrap();
        let evidence = HealthEvidence { missing_replicas: 1, awaited: vec![&node], ..HealthEvidence::default() };

        assert_eq!(evidence.verdict().reasons[1], "waiting for a to return");
    }

    #[test]
    fn a_long_list_of_failed_nodes_is_cut() {
        let nodes = Vec::from_iter((0..10).map(|number| NodeName::new(format!("n{number}")).unwrap()));
        let evidence = HealthEvidence { failed: nodes.iter().collect(), ..HealthEvidence::default() };

        assert_eq!(evidence.verdict().reasons, ["n0, n1, n2, n3, n4, n5, n6, n7 and 2 more are unreachable"]);
    }
}
