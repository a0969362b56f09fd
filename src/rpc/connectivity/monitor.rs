//! Schedules the probes and surveys of one node or client, and carries out the decisions.

use std::collections::BTreeSet;
use std::mem::discriminant;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::decision::{Arrival, Decision, History, Step, decide};
use super::fault::NetworkFault;
use super::peers::{Participant, PeerBook};
use super::survey::{Prober, Survey};
use crate::connect::{Connection, Connections, Probe, ScoutReport};
use crate::rpc::wire::peer_probe::PeerReport;
use crate::types::{Backoff, BootClock, NodeId, RingName, run_catching_panic, spawn_boxed};

const TICK: Duration = Duration::from_millis(200);
/// Ticks between a node's probes of its next peer. A client probes only the owners that keep it waiting.
const PEER_TICKS: u64 = 8;
/// Ticks between probes of the bucket. A failed write or watch causes one at once.
const BUCKET_TICKS: u64 = 50;
/// A connection that receives this many messages in a tick has requests at stake, and probes in every tick.
const BUSY_MESSAGES: u64 = 10;
const PROBE_TIMEOUT: Duration = Duration::from_millis(600);
const SURVEY_TIMEOUT: Duration = Duration::from_millis(750);
/// For a survey after one in which nothing worked, because the link may only be slow.
const SLOW_SURVEY_TIMEOUT: Duration = Duration::from_millis(1500);
/// The pause between surveys doubles up to this while they find nothing to do.
const SURVEY_PAUSE_MAX: Duration = Duration::from_secs(2);
/// While no server reaches the bucket, the pause grows further, because each survey logs in to every server.
const OUTAGE_PAUSE_MAX: Duration = Duration::from_secs(30);

/// The monitor's findings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct NetworkStatus {
    /// What the node says about itself to its peers' probes.
    pub(crate) report: PeerReport,
    pub(crate) is_yielding: bool,
    /// A fault that makes requests fail.
    pub(crate) fault: Option<NetworkFault>,
}

/// What has not answered.
#[derive(Default)]
struct Silence {
    peers: BTreeSet<NodeId>,
    bucket: bool,
}

pub(crate) struct ConnectivityMonitor {
    prober: Prober,
    status: watch::Sender<NetworkStatus>,
    book: PeerBook,
    history: History,
    is_bucket_silent: bool,
    /// Whether the last survey has kept the node from yielding.
    has_last_replica: bool,
    ticks: u64,
    /// The connection's counts at the last tick.
    messages: u64,
    bucket_failures: u64,
    /// The latest decision, and since when its step and its kind of fault have been the same.
    decision: Decision,
    step_since: Instant,
    fault_since: Instant,
    /// As of the last survey.
    surveyed: Silence,
    survey_timeout: Duration,
    survey_pause: Backoff,
    next_survey_at: Instant,
    /// Since when the surveys have found all peers, but no server that reaches the bucket.
    outage_since: Option<Instant>,
}

impl ConnectivityMonitor {
    /// Returns the task that monitors a node. It never ends.
    pub(crate) fn for_node(
        connections: &Connections,
        ring: &RingName,
        bucket_probes: Vec<Probe>,
        node: impl Participant,
        status: watch::Sender<NetworkStatus>,
    ) -> BoxFuture<'static, ()> {
        let mut monitor = Self::new(connections.data(), ring, bucket_probes, Box::new(node));
        monitor.prober.heartbeat = Some(connections.heartbeat().clone());
        monitor.status = status;

        monitor.run()
    }

    /// Monitors a client until the handle is dropped. Returns `None` if it has no other server to change to.
    pub(crate) fn spawn_for_client(
        connection: &Connection,
        ring: &RingName,
        bucket_probe: Probe,
        client: impl Participant,
    ) -> Option<AbortOnDropHandle<()>> {
        let monitor = Self::new(connection, ring, vec![bucket_probe], Box::new(client));
        connection.has_other_servers().then(|| AbortOnDropHandle::new(spawn_boxed(monitor.run())))
    }

    fn new(data: &Connection, ring: &RingName, bucket_probes: Vec<Probe>, participant: Box<dyn Participant>) -> Self {
        let now = Instant::now();
        let ring = ring.clone();
        let server_seed = rand::random();

        Self {
            prober: Prober { ring, data: data.clone(), heartbeat: None, bucket_probes, participant, server_seed },
            status: watch::Sender::default(),
            book: PeerBook::default(),
            history: History::default(),
            is_bucket_silent: false,
            has_last_replica: false,
            ticks: 0,
            messages: 0,
            bucket_failures: 0,
            decision: Decision::default(),
            step_since: now,
            fault_since: now,
            surveyed: Silence::default(),
            survey_timeout: SURVEY_TIMEOUT,
            survey_pause: Backoff::new(TICK, SURVEY_PAUSE_MAX),
            next_survey_at: now,
            outage_since: None,
        }
    }

    fn run(mut self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            loop {
                self.publish();

                if !self.is_step_pending() || !self.prober.data.is_connected() {
                    BootClock.tick(TICK).await;
                }

                run_catching_panic("connectivity monitor", self.check()).await;
            }
        })
    }

    fn is_step_pending(&self) -> bool {
        match self.decision.step {
            Step::Stay => false,
            Step::ChangeServer(_) => true,
            Step::Yield => !self.history.is_yielding,
        }
    }

    async fn check(&mut self) {
        // The client is reconnecting, and the lease is not renewed for long meanwhile.
        if !self.prober.data.is_connected() {
            return;
        }

        if !self.is_step_pending() {
            self.send_due_probes().await;

            let needs_proof = self.history.is_yielding || self.history.has_lost_large;
            if self.book.silent.is_empty() && !self.is_bucket_silent && !needs_proof {
                return self.reset();
            }

            if !self.is_survey_due() {
                return;
            }
        }

        self.survey_and_act().boxed().await;
    }

    fn reset(&mut self) {
        self.decision = Decision::default();
        self.history = History::default();
        self.has_last_replica = false;
        self.surveyed = Silence::default();
        self.survey_timeout = SURVEY_TIMEOUT;
        self.survey_pause.reset();
        self.outage_since = None;
    }

    async fn send_due_probes(&mut self) {
        self.ticks += 1;

        let peers = self.take_due_peers();
        let is_bucket_due = self.take_bucket_turn();

        let (responses, is_bucket_silent) = tokio::join!(
            join_all(peers.iter().map(|peer| timeout(PROBE_TIMEOUT, self.prober.probe_peer(peer)))),
            async { is_bucket_due && timeout(PROBE_TIMEOUT, self.prober.probe_bucket()).await.is_err() },
        );

        self.is_bucket_silent = is_bucket_silent;
        for (peer, response) in peers.iter().zip(responses) {
            self.book.record_probe(peer, response.is_ok());

            if let Some(report) = response.ok().as_ref().and_then(PeerReport::decode) {
                self.book.record_report(peer, report);
            }
        }

        // A peer may be silent because it has just left.
        if !self.book.silent.is_empty() {
            self.book.update(self.prober.participant.peers());
        }
    }

    fn take_due_peers(&mut self) -> Vec<NodeId> {
        let messages = self.prober.data.traffic().messages;
        let is_busy = messages.saturating_sub(std::mem::replace(&mut self.messages, messages)) >= BUSY_MESSAGES;
        let has_turn = self.prober.heartbeat.is_some() && (is_busy || self.ticks.is_multiple_of(PEER_TICKS));

        let mut due = self.prober.participant.table().map(|table| table.take_overdue_owners()).unwrap_or_default();
        if due.is_empty() && !has_turn && self.book.silent.is_empty() {
            return due;
        }

        self.book.update(self.prober.participant.peers());
        due.extend(self.book.sample(true, ""));

        if has_turn {
            due.extend(self.book.next_in_turn());
        }

        due.sort_unstable();
        due.dedup();
        due
    }

    fn take_bucket_turn(&mut self) -> bool {
        let Prober { data, heartbeat, .. } = &self.prober;
        let failures = data.bucket_failures() + heartbeat.as_ref().map_or(0, Connection::bucket_failures);
        let has_failed = std::mem::replace(&mut self.bucket_failures, failures) != failures;

        data.has_other_servers() && (has_failed || self.is_bucket_silent || self.ticks.is_multiple_of(BUCKET_TICKS))
    }

    fn is_survey_due(&self) -> bool {
        let is_new =
            !self.book.silent.is_subset(&self.surveyed.peers) || (self.is_bucket_silent && !self.surveyed.bucket);
        is_new || Instant::now() >= self.next_survey_at
    }

    async fn survey_and_act(&mut self) {
        self.book.update(self.prober.participant.peers());

        let may_yield = !self.history.is_yielding && (self.decision.step == Step::Yield || self.has_last_replica);
        let Survey { observations, scouts } = self.prober.survey(&mut self.book, self.survey_timeout, may_yield).await;
        if observations.here.server != self.prober.data.server_name() || !self.prober.data.is_connected() {
            return;
        }

        let needs_no_scout = observations.arrival == Arrival::LargeResponse && !self.prober.data.has_other_servers();
        let has_worked = needs_no_scout || scouts.iter().any(|scout| !scout.has_lost_large);
        self.survey_timeout = if has_worked { SURVEY_TIMEOUT } else { SLOW_SURVEY_TIMEOUT };

        let is_bucket_reached = observations.here.jetstream || observations.scouted.iter().any(|reach| reach.jetstream);
        let is_outage = has_worked && !is_bucket_reached && self.book.silent.is_empty();
        self.schedule_survey(is_outage);

        self.is_bucket_silent = !observations.here.jetstream;
        self.surveyed = Silence { peers: self.book.silent.clone(), bucket: self.is_bucket_silent };

        let decision = decide(&observations, self.history);
        tracing::debug!(?observations, ?decision, "surveyed the network");
        self.record(decision);
        self.has_last_replica = observations.has_last_replica && self.decision.fault.is_some();

        if self.step_since.elapsed() >= self.decision.delay {
            self.act(&scouts).await;
        }
    }

    fn schedule_survey(&mut self, is_outage: bool) {
        let now = Instant::now();
        self.outage_since = is_outage.then(|| self.outage_since.unwrap_or(now));

        let outage = self.outage_since.map_or(Duration::ZERO, |since| now - since);
        self.next_survey_at = now + self.survey_pause.next_delay().max(pause_in_outage(outage));
    }

    fn record(&mut self, decision: Decision) {
        let is_same_fault = decision.fault.as_ref().map(discriminant) == self.decision.fault.as_ref().map(discriminant);
        if !is_same_fault {
            self.fault_since = Instant::now();
        }

        // Behind a load balancer, each survey may find other servers.
        if discriminant(&decision.step) != discriminant(&self.decision.step) {
            self.step_since = Instant::now();
        }

        self.history.has_lost_large = matches!(decision.fault, Some(NetworkFault::LargeMessagesLost { .. }));
        self.decision = decision;
    }

    async fn act(&mut self, scouts: &[ScoutReport]) {
        let fault = self.decision.fault.as_ref().map(ToString::to_string).unwrap_or_default();

        match &self.decision.step {
            Step::Stay if self.history.is_yielding => {
                tracing::info!("the network fault has ended; this node takes part in the ring again");
                self.history.is_yielding = false;
            }
            Step::Yield if !self.history.is_yielding => {
                tracing::error!("{fault}, and no other server helps: giving up this node's partitions");
                self.history.is_yielding = true;
            }
            Step::ChangeServer(server) => {
                let Some(target) = scouts.iter().find(|scout| scout.server_name == *server && !scout.has_lost_large)
                else {
                    return;
                };

                tracing::warn!(to = server, "{fault}: trying another server");
                self.change_server(target, fault).await;
            }
            Step::Stay | Step::Yield => {}
        }
    }

    async fn change_server(&mut self, target: &ScoutReport, fault: String) {
        self.history.is_stuck = !self.prober.data.move_to(target).await;

        if !self.history.is_stuck {
            self.prober.data.record_departure(format!("moved to server {} because {fault}", target.server_name));
            self.decision = Decision::default();
            self.next_survey_at = Instant::now();
            self.survey_pause.reset();
        }
    }

    fn publish(&self) {
        let is_yielding = self.history.is_yielding;
        let was_reported = self.status.borrow().fault.is_some();
        let is_due = |fault: &NetworkFault| was_reported || self.fault_since.elapsed() >= fault.report_delay();

        let status = NetworkStatus {
            report: PeerReport {
                server: self.prober.data.server_name(),
                is_cut_off: is_yielding || self.is_bucket_silent,
            },
            is_yielding,
            fault: self.decision.fault.clone().filter(is_due),
        };

        if *self.status.borrow() != status {
            self.status.send_replace(status);
        }
    }
}

/// If only the other servers recover, this prolongs the outage by at most a tenth.
fn pause_in_outage(outage: Duration) -> Duration {
    (outage / 10).min(OUTAGE_PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn surveys_become_rare_only_in_a_long_outage() {
        let pauses = [15, 60, 3600].map(|seconds| pause_in_outage(Duration::from_secs(seconds)).max(SURVEY_PAUSE_MAX));

        assert_eq!(pauses, [2, 6, 30].map(Duration::from_secs));
    }
}
