//! Announces the service's operations in the member record, and passes those of other members to the routing table.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::ring::Machine;
use crate::rpc::RouteTable;
use crate::rpc::server::own_operations;
use crate::service::Service;
use crate::types::Time;

/// Shorter than the time for which the coordinator waits before it plans a joining node.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Starts the label of an operation, among the capabilities in a member's version.
const LABEL_PREFIX: &str = "op-";

#[derive(Default)]
pub(super) struct OperationsTracker {
    /// `None` until the first poll, and always for a service whose operations are fixed.
    next_poll_at: Option<Time>,
    operations: Vec<&'static str>,
}

impl OperationsTracker {
    pub(super) fn operations(&self) -> &[&'static str] {
        &self.operations
    }

    pub(super) fn time_to_next_poll(&self, now: Time) -> Option<Duration> {
        self.next_poll_at.map(|at| at.since(now))
    }

    /// Reads the service's operations if that is due, and returns whether it was.
    pub(super) fn poll(&mut self, now: Time, service: &dyn Service) -> bool {
        if self.next_poll_at.is_some_and(|at| now < at) || service.is_builtin() {
            return false;
        }

        self.next_poll_at = Some(now + POLL_INTERVAL);
        self.operations = own_operations(service);
        true
    }

    /// The text to append to the member's version.
    pub(super) fn labels(&self) -> String {
        // A dot separates the labels. A name with one fits only `<ring>.<operation>`, which needs no announcement.
        let names = self.operations.iter().filter(|operation| !operation.contains('.'));
        names.map(|operation| format!(".{LABEL_PREFIX}{operation}")).collect()
    }

    pub(super) fn share_peer_operations(machine: &Machine, table: &RouteTable) {
        let peer_labels = machine.live_peer_versions().flat_map(|version| version.split('.'));
        let offered: BTreeSet<&str> = peer_labels.filter_map(|label| label.strip_prefix(LABEL_PREFIX)).collect();
        table.set_peer_operations(offered.into_iter().map(str::to_owned).collect());
    }
}
