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
        if self.next_poll_at.is_some_and(|at| now < at) || service.builtin_hooks().fast_path.is_some() {
            return false;
        }

        self.next_poll_at = Some(now + POLL_INTERVAL);
        self.operations = own_operations(service);
        true
    }

    pub(super) fn share_peer_operations(machine: &Machine, table: &RouteTable) {
        let offered: BTreeSet<&str> = machine.live_peer_operations().collect();
        table.set_peer_operations(offered.into_iter().map(str::to_owned).collect());
    }
}
