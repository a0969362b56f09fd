//! Collects the observations for a decision. It probes a sample of the peers and JetStream at the same moment through
//! the data connection, through a scout on each server, and through other peers as *witnesses*.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::decision::{Arrival, Observations, PeerObservation, Reach};
use super::peers::{Participant, PeerBook};
use crate::connect::{Connection, Probe, ScoutReport, ScoutTask, Traffic};
use crate::rpc::wire::link_probe::ProbeReport;
use crate::rpc::wire::peer_probe::{PeerReport, peer_probe, witness_probe};
use crate::types::{NodeId, RingName, SharedSort};

/// The data connection has this much longer than the scouts, so that a peer that recovers meanwhile answers it too.
const GRACE: Duration = Duration::from_millis(50);
/// With a single server, scouts are sent only if a large message takes longer than this.
const PROMPT_ECHO: Duration = Duration::from_millis(250);
/// For `has_successors`. Few enough that the requests, and the responses, fit in one packet.
const CONCURRENT_PROBES: usize = 3;
const PROBE_TIMEOUT: Duration = Duration::from_millis(700);

/// The means to send probes.
pub(super) struct Prober {
    pub(super) ring: RingName,
    pub(super) data: Connection,
    /// `None` for a client.
    pub(super) heartbeat: Option<Connection>,
    /// The bucket counts as reached if all of them are answered.
    pub(super) bucket_probes: Vec<Probe>,
    pub(super) participant: Box<dyn Participant>,
    /// Orders equally good servers: differently in each process, but alike in each of its surveys.
    pub(super) server_seed: u64,
}

pub(super) struct Survey {
    pub(super) observations: Observations,
    pub(super) scouts: Vec<ScoutReport>,
}

impl Prober {
    /// Returns the peer's response on the data connection. The caller sets the time limit.
    pub(super) async fn probe_peer(&self, peer: &NodeId) -> Bytes {
        let response = self.data.probe(&peer_probe(&self.ring, peer, self.data.max_payload())).await;

        // If the peer has reconnected, the requests that wait for it need not wait for the survey to end.
        if let Some((table, report)) = self.participant.table().zip(ProbeReport::decode(&response)) {
            table.record_losses(peer, report.losses);
        }

        response
    }

    /// Returns once the bucket has responded on the data connection. The caller sets the time limit.
    pub(super) async fn probe_bucket(&self) {
        join_all(self.bucket_probes.iter().map(|probe| self.data.probe(probe))).await;
    }

    /// Takes at least `timeout`. At most, it takes twice as long, plus the time limit of a login. Looks for
    /// successors only if the node `may_yield`.
    pub(super) async fn survey(&self, book: &mut PeerBook, timeout: Duration, may_yield: bool) -> Survey {
        let server = self.data.server_name();
        let silent = book.sample(true, &server);
        let mut witnesses = book.sample(false, &server);

        // There are no routes to compare. In an overload, each further peer would seem silent and cause a survey.
        if !self.data.has_other_servers() {
            witnesses.truncate(usize::from(silent.is_empty()));
        }

        let peers = [silent.as_slice(), &witnesses].concat();

        let nodes = peers.iter().chain(&book.me).map(|id| peer_probe(&self.ring, id, self.data.max_payload()));
        let probes = Vec::from_iter(nodes.chain(self.bucket_probes.iter().cloned()));
        let task = ScoutTask { probes: &probes, sends_large: self.heartbeat.is_some(), timeout };

        let before = self.data.traffic();
        let end = CancellationToken::new();
        let scouting = async {
            let (scouts, ()) = tokio::join!(self.scout(task), sleep(timeout));
            sleep(GRACE).await;
            end.cancel();
            scouts
        };

        let (has_large, responses, bucket_response, testimonies, has_heartbeats, has_last_replica, mut scouts) = tokio::join!(
            async { task.sends_large && self.data.carries_large(timeout).await },
            join_all(peers.iter().map(|peer| end.run_until_cancelled(self.probe_peer(peer)))),
            end.run_until_cancelled(self.probe_bucket()),
            join_all(silent.iter().map(|peer| self.ask_witnesses(peer, &witnesses, timeout))),
            self.has_heartbeats(timeout),
            async { may_yield && !self.has_successors(2 * timeout).await },
            scouting,
        );

        let mut observed_peers = Vec::new();
        for (index, peer) in peers.iter().enumerate() {
            let testimony = testimonies.get(index).map_or(&[][..], Vec::as_slice);
            let scouted = scouts.iter().filter_map(|scout| scout.responses[index].as_ref());
            let report = responses[index].iter().chain(scouted).chain(testimony).find_map(PeerReport::decode);

            book.record_probe(peer, responses[index].is_some());
            observed_peers.push(observe_peer(book, peer, report, testimony.len()));
        }

        scouts.shared_sort_by_key(|scout| self.rank(&scout.server_name));
        let scouted = Vec::from_iter(scouts.iter().map(|scout| self.reach_of(scout, peers.len())));

        let answers = responses.iter().map(Option::is_some).collect();
        let own = Reach { server, jetstream: bucket_response.is_some(), peers: answers, ..Reach::default() };
        let here = scouted.iter().fold(own, merge_if_same_server);
        let arrival = if has_large { Arrival::LargeResponse } else { arrival_between(before, self.data.traffic()) };

        let observations =
            Observations { arrival, here, scouted, peers: observed_peers, has_heartbeats, has_last_replica };

        Survey { observations, scouts }
    }

    /// The responses are those of the peers, of this node if it was probed, and of the bucket.
    fn reach_of(&self, scout: &ScoutReport, peer_count: usize) -> Reach {
        let mut peers = Vec::from_iter(scout.responses.iter().map(Option::is_some));
        let jetstream = !peers.split_off(peers.len() - self.bucket_probes.len()).contains(&false);
        let me = peers.split_off(peer_count) == [true];

        Reach { server: scout.server_name.clone(), has_lost_large: scout.has_lost_large, jetstream, me, peers }
    }

    fn rank(&self, server: &str) -> u64 {
        xxhash_rust::xxh3::xxh3_64_with_seed(server.as_bytes(), self.server_seed)
    }

    async fn scout(&self, task: ScoutTask<'_>) -> Vec<ScoutReport> {
        if !self.data.has_other_servers() && self.data.carries_large(PROMPT_ECHO).await {
            return Vec::new();
        }

        match (self.data.scout_servers(task).await, &self.heartbeat) {
            (Some(reports), _) => reports,
            // The heartbeat connection has logged in already, and finds a working server by itself.
            (None, Some(heartbeat)) if self.has_heartbeats(task.timeout).await => {
                vec![heartbeat.scout_own_server(task).await]
            }
            (None, _) => Vec::new(),
        }
    }

    async fn has_heartbeats(&self, timeout: Duration) -> bool {
        let Some(heartbeat) = &self.heartbeat else { return false };
        heartbeat.inbox().round_trip(timeout).await.is_ok()
    }

    async fn has_successors(&self, timeout: Duration) -> bool {
        let Some(heartbeat) = &self.heartbeat else { return false };
        let check = has_successors(heartbeat, &self.ring, self.participant.fellow_replicas());

        tokio::time::timeout(timeout, check).await == Ok(true)
    }

    /// Returns the responses that the witnesses got from `peer`. On one server, they can add nothing.
    async fn ask_witnesses(&self, peer: &NodeId, witnesses: &[NodeId], timeout: Duration) -> Vec<Bytes> {
        if self.heartbeat.is_none() || !self.data.has_other_servers() {
            return Vec::new();
        }

        let probes = Vec::from_iter(witnesses.iter().map(|witness| witness_probe(&self.ring, witness, peer)));
        let responses = join_all(probes.iter().map(|probe| tokio::time::timeout(timeout, self.data.probe(probe))));

        responses.await.into_iter().flatten().collect()
    }
}

fn observe_peer(book: &mut PeerBook, peer: &NodeId, report: Option<PeerReport>, witnesses: usize) -> PeerObservation {
    if let Some(report) = report {
        book.record_report(peer, report);
    }

    let latest = book.report(peer);
    PeerObservation {
        name: peer.node.clone(),
        server: latest.map(|report| report.server.clone()),
        is_cut_off: latest.is_some_and(|report| report.is_cut_off),
        witnesses,
    }
}

fn merge_if_same_server(mut here: Reach, scout: &Reach) -> Reach {
    if scout.server == here.server {
        here.jetstream |= scout.jetstream;
        here.peers.iter_mut().zip(&scout.peers).for_each(|(here, scout)| *here |= scout);
    }

    here
}

fn arrival_between(before: Traffic, after: Traffic) -> Arrival {
    if after.responses > before.responses {
        Arrival::Response
    } else if after.bytes > before.bytes {
        Arrival::Bytes
    } else {
        Arrival::Nothing
    }
}

/// Whether each of `sets` has a member that works, so that this node can yield without loss. The data connection may be
/// useless by now, so this sends only small messages, on the heartbeat connection. The caller sets the time limit.
async fn has_successors(heartbeat: &Connection, ring: &RingName, mut sets: Vec<Vec<NodeId>>) -> bool {
    while let Some(set) = sets.iter().min_by_key(|set| set.len()) {
        let candidates = Vec::from_iter(set.iter().take(CONCURRENT_PROBES).cloned());
        if candidates.is_empty() {
            return false;
        }

        let results = join_all(candidates.iter().map(|node| works(heartbeat, ring, node))).await;
        for (node, works) in candidates.iter().zip(results) {
            if works {
                sets.retain(|set| !set.contains(node));
            } else {
                sets.iter_mut().for_each(|set| set.retain(|member| member != node));
            }
        }
    }

    true
}

/// As its own witness, the node must pass a large message to its server and back.
async fn works(heartbeat: &Connection, ring: &RingName, node: &NodeId) -> bool {
    let response = timeout(PROBE_TIMEOUT, heartbeat.probe(&witness_probe(ring, node, node))).await;
    response.ok().as_ref().and_then(PeerReport::decode).is_some_and(|report| !report.is_cut_off)
}
