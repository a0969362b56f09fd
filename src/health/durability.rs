//! Says which failures the data of a stateful ring survives, and which settings it lacks for production. Does no I/O.

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use super::alert::{Alert, AlertKind};
use super::verdict::listed;
use crate::types::{Consistency, NodeName, OnLoss, ReplicationSettings, RingName};

/// A majority of fewer replicas cannot lose one.
const PRODUCTION_REPLICAS: usize = 3;

/// How a node is set up to keep its replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Storage {
    Memory,
    /// With a write-ahead log.
    Log,
    /// Replies also wait until the log is synced.
    SyncedLog,
}

pub(crate) struct DurabilityEvidence<'a> {
    pub(crate) ring: &'a RingName,
    /// The live ones.
    pub(crate) nodes: BTreeMap<&'a NodeName, Storage>,
    pub(crate) settings: ReplicationSettings,
    /// Whether the ring raises its level by itself.
    pub(crate) follows_size: bool,
    /// The in-sync replicas of the partition that has the fewest. One that is not served has none.
    pub(crate) fewest_replicas: usize,
    pub(crate) alerts: &'a [Alert],
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Durability {
    /// A sentence about the ring's state.
    summary: String,
    /// The steps to a production setup, in a safe order.
    missing: Vec<String>,
}

impl DurabilityEvidence<'_> {
    /// `None` without nodes.
    pub(crate) fn durability(&self) -> Option<Durability> {
        (!self.nodes.is_empty()).then(|| Durability { summary: self.summarise(), missing: self.find_missing() })
    }

    fn summarise(&self) -> String {
        let has_data_dirs = self.nodes_with(Storage::Memory).is_none();
        let has_logs = has_data_dirs && self.nodes_with_failing_log().is_none();
        let waits_for_files = self.settings.on_loss == OnLoss::Wait;

        let summary = match (self.fewest_replicas.min(self.nodes.len()), has_logs, waits_for_files) {
            (0, ..) => return "state may be lost, because some partitions have no serving replica".to_owned(),
            (1, false, _) | (1, _, false) => return "state can be lost if one node crashes".to_owned(),
            // The alert can be an early warning, and the other nodes' files may suffice.
            (_, false, _) if has_data_dirs => {
                return "state survives the loss of a node, but may not survive a restart of all nodes".to_owned();
            }
            (_, false, _) => return "state survives the loss of a node, but not a restart of all nodes".to_owned(),
            (1, true, true) => "state survives a restart of all nodes, but not the loss of a disk",
            (_, true, false) => {
                "state survives the loss of a node, but a restart of all nodes only if none returns late"
            }
            (_, true, true) => "state survives the loss of a node and a restart of all nodes",
        };

        match self.nodes_with(Storage::Log) {
            Some(names) => format!("{summary}; a power failure can lose the last second (--sync=false on {names})"),
            None => format!("{summary}; a power failure is no worse than a restart"),
        }
    }

    fn find_missing(&self) -> Vec<String> {
        let mut missing = Vec::new();

        // These come first, because a node that restarts without a data directory needs a replica on another node.
        if self.nodes.len() < PRODUCTION_REPLICAS {
            missing.push(format!("keep at least {PRODUCTION_REPLICAS} nodes running"));
        }

        if self.settings.replicas.get() < PRODUCTION_REPLICAS {
            missing.push(self.advise_command(&format!("replicas {PRODUCTION_REPLICAS}")));
        }

        if let Some(names) = self.nodes_with(Storage::Memory) {
            missing.push(format!("give {names} --data-dir in a rolling restart"));
        }

        if let Some(names) = self.nodes_with_failing_log() {
            missing.push(format!("repair the data directory of {names}, as the alert keep-failing says"));
        }

        // The ring adopts the remaining settings by itself after the steps above, unless the user has chosen others.
        if !missing.is_empty() {
            return missing;
        }

        if self.settings.consistency == Consistency::Eventual && !self.follows_size {
            missing.push(self.advise_command("consistency quorum"));
        }

        if self.settings.on_loss == OnLoss::Accept {
            missing.push(self.advise_command("on-loss wait"));
        }

        missing
    }

    fn advise_command(&self, arguments: &str) -> String {
        format!("run '{}'", self.ring.command(arguments))
    }

    fn nodes_with(&self, wanted: Storage) -> Option<String> {
        listed(self.nodes.iter().filter(|(_, storage)| **storage == wanted).map(|(node, _)| *node))
    }

    fn nodes_with_failing_log(&self) -> Option<String> {
        let is_failing = |node: &&NodeName| {
            let mut own_alerts = self.alerts.iter().filter(|alert| alert.node.as_ref() == Some(node));
            own_alerts.any(|alert| alert.is_active() && alert.name == AlertKind::KeepFailing.name())
        };

        listed(self.nodes.keys().copied().filter(is_failing))
    }
}

impl fmt::Display for Durability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.summary)?;

        if !self.missing.is_empty() {
            write!(f, ". For production: {}", self.missing.join("; "))?;
        }

        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::health::verdict::tests::active_alert;
    use crate::types::Factor;

    /// Describes a ring that lacks nothing, after `change`, which also gets the node `b`.
    fn describe(change: impl for<'a> FnOnce(&mut DurabilityEvidence<'a>, &'a NodeName, &'a [Alert])) -> String {
        let names = ["a", "b", "c"].map(|name| NodeName::new(name).unwrap());
        let failing_log = active_alert(AlertKind::KeepFailing, &names[1]);
        let ring = RingName::new("shop").unwrap();

        let mut evidence = DurabilityEvidence {
            ring: &ring,
            nodes: names.iter().map(|name| (name, Storage::SyncedLog)).collect(),
            settings: ReplicationSettings {
                consistency: Consistency::Quorum,
                on_loss: OnLoss::Wait,
                ..Default::default()
            },
            follows_size: false,
            fewest_replicas: 3,
            alerts: &[],
        };

        change(&mut evidence, &names[1], &failing_log);
        evidence.durability().unwrap().to_string()
    }

    #[test]
    fn replicas_are_advised_before_a_restart() {
        let text = describe(|ring, b, _| {
            ring.nodes = [(b, Storage::Memory)].into();
            ring.settings = ReplicationSettings { replicas: Factor::new(1).unwrap(), ..Default::default() };
        });

        assert_eq!(
            text,
            "state can be lost if one node crashes. For production: keep at least 3 nodes running; run 'nats-ring \
             replicas 3 --platform shop'; give b --data-dir in a rolling restart"
        );
    }

    #[test]
    fn unsafe_choices_are_named_once_nothing_else_is_missing() {
        let text = describe(|ring, _, _| ring.settings = ReplicationSettings::default());
        let steps = "run 'nats-ring consistency quorum --platform shop'; run 'nats-ring on-loss wait --platform shop'";

        assert!(text.ends_with(steps), "{text}");
    }

    #[test]
    fn a_level_that_will_rise_by_itself_needs_no_command() {
        let text = describe(|ring, _, _| {
            ring.settings.consistency = Consistency::Eventual;
            ring.follows_size = true;
        });

        assert!(!text.contains("For production"), "{text}");
    }

    #[test]
    fn the_weakest_node_decides() {
        let with = |storage| describe(|ring, b, _| _ = ring.nodes.insert(b, storage));

        assert!(with(Storage::Memory).contains("not a restart of all nodes. For production: give b --data-dir"));
        assert!(with(Storage::Log).ends_with("can lose the last second (--sync=false on b)"));
        assert!(with(Storage::SyncedLog).ends_with("a power failure is no worse than a restart"));
    }

    #[test]
    fn a_failing_log_is_not_relied_on() {
        let text = describe(|ring, _, failing_log| ring.alerts = failing_log);

        assert!(
            text.contains("may not survive a restart of all nodes. For production: repair the data directory of b"),
            "{text}"
        );
    }

    #[test]
    fn files_protect_fully_only_if_partitions_wait_for_them() {
        let with = |fewest_replicas, on_loss| {
            describe(|ring, _, _| {
                ring.fewest_replicas = fewest_replicas;
                ring.settings.on_loss = on_loss;
            })
        };

        assert!(with(3, OnLoss::Accept).contains("only if none returns late"));
        assert!(with(1, OnLoss::Accept).starts_with("state can be lost if one node crashes"));
        assert!(with(1, OnLoss::Wait).contains("but not the loss of a disk"));
        assert!(with(0, OnLoss::Wait).starts_with("state may be lost"));
    }
}
