//! Checks that the node can be reached over NATS, by sending a request to one of its own subjects every second.
//!
//! A node may hold its lease and yet receive nothing, for example after a permission was removed. It is then not ready,
//! and raises an alert. Only nodes on real NATS run the probe, because its messages would change simulated runs.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::connect::Connections;
use crate::node::ingress::{LIVENESS_PROBE, own_subject};
use crate::node::membership::IncarnationView;
use crate::rpc::status::UNREACHABLE_PREFIX;
use crate::rpc::subject::{self, Intent};
use crate::rpc::{Bus, BusError, Message, RequestError};
use crate::types::{NodeId, RingName};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The probe queues behind the node's other requests, so this allows for a backlog.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Consecutive failures from which the node is unreachable. One may only mean that the process was paused.
const FAILURES_MIN: u32 = 2;
/// A new incarnation subscribes shortly after it has its lease. Its first probes follow each other quickly, so that
/// they do not delay readiness, and do not count as failures if they find no subscriber.
const STARTUP_INTERVAL: Duration = Duration::from_millis(20);
const STARTUP_PROBES: u32 = 50;
/// The subjects that are probed in turn. If a permission denies only part of a wildcard subscription, the server drops
/// the messages without an error.
const PROBED: [Intent; 7] =
    [Intent::Status, Intent::Call, Intent::Again, Intent::Copy, Intent::Switch, Intent::Chunk, Intent::Offer];

/// The results of a node's probes.
pub(super) struct SelfProbe {
    connections: Connections,
    ring: RingName,
    results: Mutex<ProbeResults>,
}

/// The results for one incarnation.
#[derive(Default)]
struct ProbeResults {
    me: Option<NodeId>,
    probes: u32,
    has_succeeded: bool,
    /// The index in `PROBED` of the next subject. A subject that fails is probed until it succeeds.
    turn: usize,
    /// Another member's subject to which this node may not publish.
    denied: Option<String>,
    /// Failures since the last success.
    failures: u32,
    last_error: String,
}

impl ProbeResults {
    fn is_starting(&self) -> bool {
        !self.has_succeeded && self.probes < STARTUP_PROBES
    }

    fn record(&mut self, result: Result<(), &RequestError>) {
        self.probes = self.probes.saturating_add(1);

        match result {
            Ok(()) => (self.has_succeeded, self.failures, self.turn) = (true, 0, (self.turn + 1) % PROBED.len()),
            // A lost connection has its own report.
            Err(RequestError::NotSent(BusError::Disconnected)) => {}
            Err(RequestError::NoResponders(_)) if self.is_starting() => {}
            Err(error) => (self.failures, self.last_error) = (self.failures.saturating_add(1), error.to_string()),
        }
    }

    fn failure(&self) -> Option<String> {
        let denied = || self.denied.as_ref().map(|subject| format!("this node may not publish to {subject}"));
        (self.failures >= FAILURES_MIN).then(|| self.last_error.clone()).or_else(denied)
    }
}

impl SelfProbe {
    pub(super) fn new(connections: Connections, ring: RingName) -> Arc<Self> {
        Arc::new(Self { connections, ring, results: Mutex::default() })
    }

    fn results(&self) -> MutexGuard<'_, ProbeResults> {
        self.results.lock()
    }

    /// Why the node cannot be reached although it is connected: the server has rejected a subscription to one of the
    /// ring's subjects or a publish to another node, or the probe fails.
    pub(super) fn failure(&self) -> Option<String> {
        self.failure_except(|_| false)
    }

    fn failure_except(&self, is_optional: impl Fn(&str) -> bool) -> Option<String> {
        if !self.connections.data().is_connected() {
            return None;
        }

        self.connections.lost_subscription(&format!("{}.", self.ring), is_optional).or_else(|| self.results().failure())
    }

    /// Why the incarnation with this start number is not ready, given the reason that it has apart from the probe.
    pub(super) fn not_ready(&self, start: u64, other_reason: Option<String>) -> Option<String> {
        let unconfirmed = || {
            let results = self.results();
            let is_confirmed =
                results.has_succeeded && results.me.as_ref().is_some_and(|me| me.incarnation.start == start);
            (!is_confirmed).then(|| "no request to this node's own subject has returned yet".to_owned())
        };

        // A failover can put every survivor over `max_subscriptions` at once. They still serve all requests but those
        // on the subjects of some partitions, so they stay ready.
        let failure = self.failure_except(|lost| lost.starts_with(&subject::partition_prefix(&self.ring)));
        failure.map(|reason| format!("{UNREACHABLE_PREFIX}{reason}")).or(other_reason).or_else(unconfirmed)
    }

    /// Probes each incarnation while it is in the ring. Never returns.
    pub(super) async fn run(self: Arc<Self>, view: watch::Receiver<IncarnationView>, bus: Arc<dyn Bus>) {
        let mut connected = self.connections.data().connected();
        loop {
            let machine = view.borrow().machine.clone();
            let me = machine.filter(|machine| !machine.lock().is_over()).and_then(|machine| machine.lock().id());

            if self.results().me != me {
                *self.results() = ProbeResults { me: me.clone(), ..ProbeResults::default() };
            }

            self.check_denied_publish(&*bus, &view).await;

            if let Some(me) = me {
                connected.mark_unchanged();
                tokio::select! {
                    () = self.probe(&*bus, &me) => {}
                    // The response is lost with the connection.
                    Ok(()) = connected.changed() => continue,
                }
            }

            let is_starting = self.results().is_starting();
            tokio::time::sleep(if is_starting { STARTUP_INTERVAL } else { PROBE_INTERVAL }).await;
        }
    }

    /// Records a rejected publish to a member, and repeats it, so that it is reported until the permission returns.
    async fn check_denied_publish(&self, bus: &dyn Bus, view: &watch::Receiver<IncarnationView>) {
        let is_subject_of = |denied: &str, member: &NodeId| {
            let node = subject::node(&self.ring, member);
            PROBED.iter().any(|intent| intent.at(&node) == denied)
        };

        let denied = self.connections.data().denied_publish();
        let members = || view.borrow().query(|machine| Vec::from_iter(machine.serving_members()));
        let denied = denied.filter(|denied| members().iter().any(|member| is_subject_of(denied, member)));
        self.results().denied.clone_from(&denied);

        if let Some(subject) = denied {
            let message = Message { subject, payload: Bytes::from_static(LIVENESS_PROBE), ..Message::default() };
            let _ = tokio::time::timeout(PROBE_INTERVAL, bus.publish(message)).await;
        }
    }

    async fn probe(&self, bus: &dyn Bus, me: &NodeId) {
        let subject = PROBED[self.results().turn].at(&subject::node(&self.ring, me));
        let result = bus.request(&subject, Vec::new(), Bytes::from_static(LIVENESS_PROBE), PROBE_TIMEOUT).await;
        let mut results = self.results();

        results.record(result.as_ref().map(drop));

        if let (Err(RequestError::NoResponders(_)), Some(reason)) = (&result, results.failure()) {
            self.connections.data().on_missing_subscription(&own_subject(&self.ring, me), reason);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_failures_make_a_node_unreachable() {
        let timeout = RequestError::Timeout("s".to_owned(), PROBE_TIMEOUT);
        let no_responders = RequestError::NoResponders("s".to_owned());
        let disconnected = BusError::Disconnected.into();
        let mut results = ProbeResults::default();

        let mut fails_after = |outcomes: &[Result<(), &RequestError>]| {
            outcomes.iter().for_each(|outcome| results.record(*outcome));
            results.failure().is_some()
        };

        assert!(!fails_after(&[Err(&no_responders); 10]), "it has not subscribed yet");
        assert!(!fails_after(&[Ok(()), Err(&timeout), Ok(()), Err(&timeout), Err(&disconnected)]));
        assert!(fails_after(&[Err(&timeout)]));
        assert!(!fails_after(&[Ok(())]));
        assert!(fails_after(&[Err(&no_responders); 2]));
    }
}
