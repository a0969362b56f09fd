//! Runs the connectivity monitor for a node, and reports its findings.

use std::time::Duration;

use tokio::sync::watch;

use crate::connect::Connections;
use crate::coord::nats::{bucket_probe, bucket_write_probe};
use crate::node::base::LeaveSignal;
use crate::node::driver::NodeError;
use crate::node::membership::IncarnationView;
use crate::rpc::nats::NatsBus;
use crate::rpc::status::UNREACHABLE_PREFIX;
use crate::rpc::{ConnectivityMonitor, NetworkFault, NetworkStatus, Participant, RingPeers, RouteTable};
use crate::types::NodeId;

/// How long a change of server is reported. Nothing tests the server that was left.
const DEPARTURE_REPORTED_FOR: Duration = Duration::from_secs(120);

/// The network of a node on real NATS.
#[derive(Clone)]
pub(crate) struct NodeNetwork {
    connections: Connections,
    status: watch::Sender<NetworkStatus>,
}

impl NodeNetwork {
    pub(super) fn new(connections: Connections) -> Self {
        Self { connections, status: watch::Sender::default() }
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<NetworkStatus> {
        self.status.subscribe()
    }

    /// Never returns.
    pub(super) async fn run(self, view: watch::Receiver<IncarnationView>, table: RouteTable) {
        let ring = table.ring().clone();
        let data = self.connections.data();
        let probes = vec![bucket_probe(data, &ring), bucket_write_probe(data, &ring)];
        let member = RingMember { view, table };
        let monitor = ConnectivityMonitor::for_node(&self.connections, &ring, probes, member, self.status.clone());

        tokio::join!(monitor, self.replace_listener_on_yield());
    }

    /// The listener may have stalled too, and could then neither leave the queue groups nor join them again.
    async fn replace_listener_on_yield(&self) {
        let Some(listener) = self.connections.listener() else { return };
        let mut status = self.subscribe();
        let mut is_yielding = false;

        while status.wait_for(|status| status.is_yielding != is_yielding).await.is_ok() {
            is_yielding = !is_yielding;
            listener.reconnect();
        }
    }

    /// Drains the node once either NATS client has stopped, because a client never starts again. Partitions that can
    /// no longer be handed off fail over when the lease expires.
    pub(super) async fn leave_when_closed(self, leave: LeaveSignal) {
        self.connections.closed().await;

        let connection = self.connections.closed_connection();
        tracing::error!(connection, "the NATS client has stopped; leaving the ring");
        leave.request(false);
    }

    /// The node's result, given that of its main task. A NATS client that has stopped makes it an error.
    pub(super) fn final_result(&self, result: Result<(), NodeError>) -> Result<(), NodeError> {
        match self.connections.closed_connection() {
            Some(connection) => Err(closed_client_error(connection, result)),
            None => result,
        }
    }

    pub(super) fn describe_fault(&self) -> Option<String> {
        let status = self.status.borrow();
        let consequence = if status.is_yielding { "; this node stays out of the ring" } else { "" };

        status.fault.as_ref().map(|fault| format!("{fault}{consequence}"))
    }

    pub(super) fn describe_departure(&self) -> Option<String> {
        let connections = [self.connections.data(), self.connections.heartbeat()];
        connections.iter().find_map(|connection| connection.departure_within(DEPARTURE_REPORTED_FOR))
    }

    pub(super) fn not_ready(&self) -> Option<String> {
        let status = self.status.borrow();
        let fault = status.fault.as_ref().filter(|fault| fault.is_local())?;

        self.connections.data().is_connected().then(|| format!("{UNREACHABLE_PREFIX}{fault}"))
    }

    /// The heartbeat connection, if it may be the only one that still works.
    pub(super) fn spare_bus(&self) -> Option<NatsBus> {
        let status = self.status.borrow();
        let is_needed = status.is_yielding || matches!(status.fault, Some(NetworkFault::LargeMessagesLost { .. }));

        is_needed.then(|| NatsBus::new(self.connections.heartbeat().clone()))
    }
}

struct RingMember {
    view: watch::Receiver<IncarnationView>,
    table: RouteTable,
}

impl Participant for RingMember {
    fn table(&self) -> Option<RouteTable> {
        Some(self.table.clone())
    }

    fn peers(&self) -> Option<RingPeers> {
        let machine = self.view.borrow().machine.clone()?;
        let machine = machine.lock();

        // After metadata loss, a restored plan lists incarnations that have ended.
        if !machine.has_current_plan() {
            return None;
        }

        Some(RingPeers { me: machine.id(), others: machine.live_peers()?.cloned().collect() })
    }

    fn fellow_replicas(&self) -> Vec<Vec<NodeId>> {
        let machine = self.view.borrow().machine.clone();
        machine.map(|machine| machine.lock().fellow_replicas()).unwrap_or_default()
    }
}

/// Includes the error of the main task, which may report lost data.
fn closed_client_error(connection: &str, main_result: Result<(), NodeError>) -> NodeError {
    let cause = format!("the NATS client of the connection '{connection}' has closed or panicked");

    NodeError::GaveUp(match main_result {
        Ok(()) => cause,
        Err(error) => format!("{cause}, and {error}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closed_client_does_not_hide_the_error_of_the_main_task() {
        let main_error = NodeError::GaveUp("cannot save the replicas".to_owned());
        let error = closed_client_error("data", Err(main_error)).to_string();

        assert!(error.contains("'data' has closed") && error.contains("cannot save the replicas"), "{error}");
    }
}
