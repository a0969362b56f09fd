//! Runs the decisions of all nodes together on random networks.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::time::Duration;

use super::decision::{Arrival, History, Observations, PeerObservation, Reach, Step, decide};
use super::fault::NetworkFault;
use crate::types::{NodeName, RandomSource};

const SEEDS: u64 = 400;
const SURVEY: Duration = Duration::from_millis(800);
/// A node that stops renewing its lease is evicted after one and a half leases.
const EVICTION: Duration = Duration::from_millis(4500);
/// Five leases, less the time until the first survey ends.
const RECOVERY: Duration = Duration::from_secs(13);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Access {
    Full,
    SmallOnly,
    None,
}

#[derive(Debug, Default)]
struct Node {
    server: usize,
    /// By server.
    access: Vec<Access>,
    /// It answers nobody, but keeps its lease.
    is_deaf: bool,
    history: History,
    step: Step,
    step_age: Duration,
    without_lease_for: Duration,
}

#[derive(Debug)]
struct Network {
    random: RandomSource,
    servers: usize,
    cut: BTreeSet<(usize, usize)>,
    /// `None` during an election.
    leader: Option<usize>,
    nodes: Vec<Node>,
    /// The changes of server, and those between yielding and taking part.
    steps: usize,
    have_yielded: BTreeSet<usize>,
}

impl Network {
    /// Server 0 leads the bucket.
    fn healthy(seed: u64) -> Self {
        let random = RandomSource::seeded(seed);
        let servers = 3 + random.number() as usize % 3;
        let node = |_| Node {
            server: random.number() as usize % servers,
            access: vec![Access::Full; servers],
            ..Node::default()
        };
        let nodes = (0..2 + random.number() % 6).map(node).collect();

        Self { random, servers, cut: BTreeSet::new(), leader: Some(0), nodes, steps: 0, have_yielded: BTreeSet::new() }
    }

    fn below(&self, limit: usize) -> usize {
        self.random.number() as usize % limit
    }

    /// Breaks routes and links at random, except those of the servers before `first`.
    fn damage_from(&mut self, first: usize) {
        for server in first..self.servers {
            for other in server + 1..self.servers {
                if self.below(3) == 0 {
                    self.cut.insert((server, other));
                }
            }

            for node in 0..self.nodes.len() {
                let access = [Access::SmallOnly, Access::None].get(self.below(6));
                self.nodes[node].access[server] = access.copied().unwrap_or(Access::Full);
            }
        }
    }

    fn has_route(&self, one: usize, other: usize) -> bool {
        !self.cut.contains(&(one.min(other), one.max(other)))
    }

    fn has_jetstream(&self, server: usize) -> bool {
        self.leader.is_some_and(|leader| self.has_route(server, leader))
    }

    fn answers(&self, node: usize, through: usize) -> bool {
        let Node { server, access, is_deaf, .. } = &self.nodes[node];
        !is_deaf && access[*server] == Access::Full && self.has_route(through, *server)
    }

    fn members(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.nodes[*node].without_lease_for < EVICTION).collect()
    }

    fn is_whole(&self) -> bool {
        let members = self.members();
        let mut servers = members.iter().map(|node| self.nodes[*node].server);

        servers.all(|server| self.has_jetstream(server) && members.iter().all(|peer| self.answers(*peer, server)))
    }

    fn observe(&self, me: usize) -> Observations {
        let node = &self.nodes[me];
        let peers = Vec::from_iter(self.members().into_iter().filter(|peer| *peer != me));

        let reach = |server: usize| {
            let works = node.access[server] == Access::Full;
            Reach {
                server: server.to_string(),
                has_lost_large: !works,
                jetstream: works && self.has_jetstream(server),
                me: works && self.answers(me, server),
                peers: peers.iter().map(|peer| works && self.answers(*peer, server)).collect(),
            }
        };

        let here = reach(node.server);
        let witnesses = peers.iter().zip(&here.peers).filter(|(_, answers)| **answers);
        let observe_peer = |peer: &usize| PeerObservation {
            name: NodeName::new(format!("n{peer}")).unwrap(),
            server: Some(self.nodes[*peer].server.to_string()),
            is_cut_off: self.nodes[*peer].history.is_yielding || !self.has_jetstream(self.nodes[*peer].server),
            witnesses: witnesses
                .clone()
                .filter(|(witness, _)| self.answers(*peer, self.nodes[**witness].server))
                .count(),
        };

        // Every node has a replica of every partition.
        let works = |peer: &usize| {
            let Node { server, history, .. } = &self.nodes[*peer];
            self.answers(*peer, *server) && self.has_jetstream(*server) && !history.is_yielding
        };

        // Each node has its own order of preference.
        let servers = (0..self.servers).map(|place| (place + me) % self.servers);

        Observations {
            arrival: self.arrival(node),
            scouted: servers.filter(|server| node.access[*server] != Access::None).map(reach).collect(),
            peers: peers.iter().map(observe_peer).collect(),
            has_heartbeats: node.access.iter().any(|access| *access != Access::None),
            has_last_replica: !peers.iter().any(works),
            here,
        }
    }

    fn arrival(&self, node: &Node) -> Arrival {
        match node.access[node.server] {
            Access::Full => Arrival::LargeResponse,
            // The client has reconnected.
            Access::SmallOnly if node.history.has_lost_large && self.below(2) == 0 => Arrival::Response,
            Access::SmallOnly | Access::None => Arrival::Nothing,
        }
    }

    /// All nodes survey at the same moment, so none sees the step that another is about to take.
    fn run(&mut self, duration: Duration) {
        for _ in 0..duration.as_millis() / SURVEY.as_millis() {
            let surveys = Vec::from_iter((0..self.nodes.len()).map(|node| self.observe(node)));

            for (node, seen) in surveys.iter().enumerate() {
                self.act(node, seen);
                self.renew_lease(node);
            }
        }
    }

    fn act(&mut self, me: usize, seen: &Observations) {
        let node = &mut self.nodes[me];
        let before = (node.server, node.history.is_yielding);
        let decision = decide(seen, node.history);

        node.history.has_lost_large = matches!(decision.fault, Some(NetworkFault::LargeMessagesLost { .. }));
        node.step_age = if decision.step == node.step { node.step_age + SURVEY } else { Duration::ZERO };
        node.step = decision.step;

        match &node.step {
            _ if node.step_age < decision.delay => {}
            Step::ChangeServer(server) => node.server = server.parse().unwrap(),
            step => node.history.is_yielding = *step == Step::Yield,
        }

        self.steps += usize::from(before != (node.server, node.history.is_yielding));
        self.have_yielded.extend(node.history.is_yielding.then_some(me));
    }

    fn renew_lease(&mut self, me: usize) {
        let is_usable = |server| self.nodes[me].access[server] != Access::None && self.has_jetstream(server);
        let is_renewed = (0..self.servers).any(is_usable) && !self.nodes[me].history.is_yielding;

        let waited = &mut self.nodes[me].without_lease_for;
        *waited = if is_renewed || self.leader.is_none() { Duration::ZERO } else { *waited + SURVEY };
    }
}

#[test]
fn no_node_acts_for_an_election_or_for_peers_that_are_silent_for_everyone() {
    for seed in 0..SEEDS {
        let mut network = Network::healthy(seed);
        network.leader = seed.is_multiple_of(2).then_some(0);
        network.nodes.iter_mut().for_each(|node| node.is_deaf = network.random.number().is_multiple_of(2));

        network.run(RECOVERY);
        assert_eq!(network.steps, 0, "seed {seed}");
    }
}

#[test]
fn the_ring_recovers_without_a_yield_if_one_server_is_intact() {
    for seed in 0..SEEDS {
        let mut network = Network::healthy(seed);
        network.damage_from(1);
        network.leader = Some(network.below(network.servers));

        network.run(RECOVERY);
        assert!(network.is_whole() && network.have_yielded.is_empty(), "seed {seed}: {network:?}");
    }
}

#[test]
fn a_node_that_loses_large_messages_on_all_links_yields_once_and_alone() {
    for seed in 0..SEEDS {
        let mut network = Network::healthy(seed);
        network.nodes[0].access.fill(Access::SmallOnly);

        network.run(RECOVERY);
        assert!(network.is_whole(), "seed {seed}");
        assert_eq!((network.steps, Vec::from_iter(network.have_yielded)), (1, vec![0]), "seed {seed}");
    }
}

#[test]
fn the_last_replica_stays_however_the_nodes_come_to_lose_large_messages() {
    for seed in 0..SEEDS {
        let mut network = Network::healthy(seed);

        for node in 0..network.nodes.len() {
            network.nodes[node].access.fill(Access::SmallOnly);
            network.run(SURVEY * network.below(8) as u32);
        }

        network.run(RECOVERY);
        assert!(network.have_yielded.len() < network.nodes.len(), "seed {seed}: {network:?}");
    }
}

#[test]
fn a_cut_route_costs_at_most_one_node_whichever_servers_the_nodes_know() {
    for seed in 0..SEEDS {
        let mut network = Network::healthy(seed);
        network.cut.insert((1, 2));

        for node in &mut network.nodes {
            for (server, access) in node.access.iter_mut().enumerate() {
                let is_known = server == node.server || network.random.number().is_multiple_of(6);
                *access = if is_known { Access::Full } else { Access::None };
            }
        }

        network.run(2 * RECOVERY);
        assert!(network.have_yielded.len() <= 1, "seed {seed}: {network:?}");

        let count_on = |server| network.nodes.iter().filter(|node| node.server == server).count();
        let has_witness = count_on(1) + count_on(2) < network.nodes.len();
        let is_curable = has_witness && count_on(1).min(count_on(2)) <= 1;
        assert!(network.is_whole() || !is_curable, "seed {seed}: {network:?}");
    }
}

#[test]
fn two_nodes_that_know_only_each_others_servers_do_not_swap_them() {
    let mut network = Network::healthy(0);
    let access = vec![Access::None, Access::Full, Access::Full];
    network.servers = access.len();
    network.nodes = [1, 2].map(|server| Node { server, access: access.clone(), ..Node::default() }).into();
    network.cut.insert((1, 2));

    network.run(RECOVERY);
    assert!(network.is_whole() && network.steps == 1, "{network:?}");
}

#[test]
fn any_network_comes_to_rest_and_all_nodes_return_after_its_repair() {
    for seed in 0..5 * SEEDS {
        let mut network = Network::healthy(seed);
        network.damage_from(0);
        network.run(3 * RECOVERY);

        let steps = network.steps;
        network.run(RECOVERY);
        assert_eq!(network.steps, steps, "seed {seed}: {network:?}");

        network.cut.clear();
        network.nodes.iter_mut().for_each(|node| node.access.fill(Access::Full));
        network.run(SURVEY);
        assert!(network.is_whole() && network.members().len() == network.nodes.len(), "seed {seed}");
    }
}

#[test]
fn a_backlog_is_tolerated_for_the_deadline_of_a_request_and_a_stuck_connection_yields() {
    let seen = Observations { arrival: Arrival::Bytes, ..Network::healthy(0).observe(0) };

    let decision = decide(&seen, History::default());
    assert!(matches!(decision.step, Step::ChangeServer(_)) && decision.delay >= crate::rpc::WRITE_TIMEOUT);

    assert_eq!(decide(&seen, History { is_stuck: true, ..History::default() }).step, Step::Yield);
}
