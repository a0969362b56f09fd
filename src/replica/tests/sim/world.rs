//! The state and event loop of the simulation: the nodes, the claim, the network and the invariant checks.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::checker::HistoryChecker;
use super::owner::{SimFullSync, SimOwner};
use super::service::SimService;
use super::takeover::Recovery;
use crate::replica::tests::fixtures::{BOUNDS, id};
use crate::replica::{Apply, Follower, Leader, Log, ReplicationRequest, ReplicationResponse, Ticket};
use crate::types::{Epoch, NodeId, Time, Version};

/// Request timeout.
const TIMEOUT_MS: u64 = 30;
const FAULTS_UNTIL_MS: u64 = 2500;
const WRITES_UNTIL_MS: u64 = 3200;
const END_MS: u64 = 6000;

/// Correlates a response with its request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RequestTag {
    Append(u64),
    Begin(u64),
    Chunk(u64, u32),
    End(u64),
    Promise,
    Fetch(Version),
}

/// The sender of a request: an incarnation, acting at an epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Requester {
    pub(super) id: NodeId,
    pub(super) epoch: Epoch,
}

/// The partition's claim in the simulated store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SimClaim {
    pub(super) owner: NodeId,
    pub(super) epoch: Epoch,
    pub(super) recovering: bool,
    pub(super) replicas: BTreeSet<NodeId>,
    pub(super) revision: u64,
}

#[derive(Debug, Clone)]
pub(super) enum SimEvent {
    Request {
        from: Requester,
        to: NodeId,
        tag: RequestTag,
        request: ReplicationRequest,
    },
    /// `response` is `None` for a timeout, and `Some(None)` for no responders.
    Response {
        to: Requester,
        from: NodeId,
        tag: RequestTag,
        response: Option<Option<ReplicationResponse>>,
    },
    Tick {
        id: NodeId,
    },
    Write {
        id: NodeId,
    },
    /// A client request arrives at a suspended owner.
    RequestArrives {
        id: NodeId,
    },
    /// The request is executed. `early_ticket` is a ticket taken before execution, if that guard is disabled.
    RequestExecutes {
        by: Requester,
        early_ticket: Option<Ticket>,
    },
    CasArrives {
        by: Requester,
        write: SimClaim,
    },
    CasSettles {
        by: Requester,
        write: SimClaim,
    },
    HandoffArrives {
        from: Requester,
        target: NodeId,
        revision: u64,
        tail: Version,
    },
    Superseded {
        id: NodeId,
        epoch: Epoch,
    },
    Crash {
        id: NodeId,
    },
    Restart {
        node: usize,
    },
    InjectFault,
}

#[derive(Debug)]
#[allow(clippy::large_enum_variant)] // There are only a few of these, in tests.
pub(super) enum SimRole {
    Follower(Follower),
    Recovering(Recovery),
    Owner(SimOwner),
    /// Placeholder while the role is being replaced.
    Replacing,
}

#[derive(Debug)]
pub(super) struct SimReplicaNode {
    pub(super) id: NodeId,
    pub(super) alive: bool,
    pub(super) role: SimRole,
    pub(super) service: SimService,
    /// The service failed to apply a change, and has had no full sync since.
    pub(super) failed: bool,
    /// Outgoing full syncs, while this node is the owner.
    pub(super) full_syncs: BTreeMap<NodeId, SimFullSync>,
}

impl SimReplicaNode {
    pub(super) fn at(&self) -> Option<Version> {
        match &self.role {
            SimRole::Follower(follower) => follower.at(),
            SimRole::Recovering(recovery) => recovery.follower.at(),
            SimRole::Owner(owner) => Some(owner.leader.tail()),
            SimRole::Replacing => None,
        }
    }

    /// The node's position, if its service holds exactly the state at that position.
    fn consistent_position(&self) -> Option<Version> {
        match &self.role {
            SimRole::Follower(follower) if !follower.is_consistent() => None,
            _ => self.at(),
        }
    }
}

pub(super) struct ReplicaSim {
    pub(super) rng: SmallRng,
    pub(super) now_ms: u64,
    order: u64,
    /// Scheduled events as (due time in ms, order of scheduling, key in `events`), earliest first.
    queue: BinaryHeap<Reverse<(u64, u64, usize)>>,
    events: BTreeMap<usize, SimEvent>,
    pub(super) nodes: Vec<SimReplicaNode>,
    pub(super) claim: SimClaim,
    /// The owner was evicted, so others may take over whether or not it knows.
    pub(super) owner_gone: bool,
    /// The nodes that the plan assigns replicas to.
    pub(super) row: BTreeSet<usize>,
    pub(super) factor: usize,
    pub(super) checker: HistoryChecker,
    pub(super) counts: BTreeMap<&'static str, u64>,
    loss_probability: f64,
    pub(super) fault_interval_ms: u64,
    pub(super) history: Option<Vec<String>>,
}

impl ReplicaSim {
    pub(super) fn new(seed: u64, history: bool) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        let count = rng.random_range(2..=5_usize);
        let factor = rng.random_range(2..=4_usize).min(count);
        let epoch = Epoch::new(1);

        let fresh = |node| SimReplicaNode {
            id: id(node, 1),
            alive: true,
            role: SimRole::Follower(Follower::new(Epoch::ZERO, BOUNDS)),
            service: SimService::default(),
            failed: false,
            full_syncs: BTreeMap::new(),
        };

        let owner = id(0, 1);
        let claim = SimClaim {
            owner: owner.clone(),
            epoch,
            recovering: false,
            replicas: BTreeSet::from([owner.clone()]),
            revision: 1,
        };

        let loss_probability = [0.0, 0.03, 0.15][rng.random_range(0..3_usize)];
        let fault_interval_ms = [15, 40, 100][rng.random_range(0..3_usize)];
        let mut world = Self {
            rng,
            now_ms: 0,
            order: 0,
            queue: BinaryHeap::new(),
            events: BTreeMap::new(),
            nodes: (0..count).map(fresh).collect(),
            claim,
            owner_gone: false,
            row: (0..factor).collect(),
            factor,
            checker: HistoryChecker::default(),
            counts: BTreeMap::new(),
            loss_probability,
            fault_interval_ms,
            history: history.then(Vec::new),
        };

        let leader = Leader::new(epoch, Log::starting_at(Version { epoch, sequence: 0 }, BOUNDS.log_bytes), BOUNDS);
        world.nodes[0].role = SimRole::Owner(SimOwner::new(leader, BTreeSet::new()));
        world.start_owner(&owner);
        world.schedule(40, SimEvent::InjectFault);

        world
    }

    pub(super) fn time(&self) -> Time {
        Time::ZERO + Duration::from_millis(self.now_ms)
    }

    /// Returns `true` with this probability.
    pub(super) fn roll(&mut self, probability: f64) -> bool {
        self.rng.random_bool(probability)
    }

    pub(super) fn faults_enabled(&self) -> bool {
        self.now_ms < FAULTS_UNTIL_MS
    }

    pub(super) fn writes_enabled(&self) -> bool {
        self.now_ms < WRITES_UNTIL_MS
    }

    pub(super) fn count(&mut self, label: &'static str) {
        *self.counts.entry(label).or_default() += 1;
    }

    pub(super) fn trace(&mut self, line: impl FnOnce() -> String) {
        let now = self.now_ms;

        if let Some(history) = &mut self.history {
            history.push(format!("{now:5} {}", line()));
        }
    }

    /// Schedules `event` to occur in `in_ms` milliseconds.
    pub(super) fn schedule(&mut self, in_ms: u64, event: SimEvent) {
        self.order += 1;
        let key = self.order as usize;
        self.events.insert(key, event);
        self.queue.push(Reverse((self.now_ms + in_ms, self.order, key)));
    }

    /// The index of the node with this incarnation, if it is alive.
    pub(super) fn index(&self, id: &NodeId) -> Option<usize> {
        self.nodes.iter().position(|node| node.id == *id && node.alive)
    }

    /// Checks that the node's service matches its position, and that every in-sync member has all committed writes.
    pub(super) fn check(&self, node: usize) -> Result<(), String> {
        let sim_node = &self.nodes[node];
        if let Some(version) = sim_node.consistent_position() {
            self.checker
                .is_exact(version, &sim_node.service)
                .map_err(|reason| format!("a replica differs from the history: {} {reason}", sim_node.id))?;
        }

        let alive = |id: &&NodeId| self.index(id).is_some();
        for id in self.claim.replicas.iter().filter(alive) {
            let Some(member) = self.index(id) else { continue };

            let member = &self.nodes[member];
            if member.failed {
                continue;
            }

            let at = member.consistent_position().ok_or_else(|| format!("a member has no consistent replica: {id}"))?;
            self.checker
                .has_committed(at)
                .map_err(|reason| format!("a member lacks a committed write: {id}: {reason}"))?;
        }

        Ok(())
    }

    /// Runs to the end, or to the first violated invariant.
    pub(super) fn run(&mut self) -> Result<(), String> {
        while let Some(Reverse((at, _, key))) = self.queue.pop() {
            self.now_ms = at;

            if at > END_MS {
                return self.check_converged();
            }

            let Some(event) = self.events.remove(&key) else { continue };
            self.dispatch(event).map_err(|reason| format!("at {at} ms: {reason}"))?;
        }

        self.check_converged()
    }

    fn dispatch(&mut self, event: SimEvent) -> Result<(), String> {
        match event {
            SimEvent::Request { from, to, tag, request } => self.on_request(&from, &to, tag, request),
            SimEvent::Response { to, from, tag, response } => self.on_response(&to, &from, tag, response),
            SimEvent::Tick { id } => self.tick(&id),
            SimEvent::Write { id } => self.write(&id),
            SimEvent::RequestArrives { id } => self.request_arrives(&id),
            SimEvent::RequestExecutes { by, early_ticket } => self.request_executes(&by, early_ticket),
            SimEvent::CasArrives { by, write } => self.cas_arrives(&by, &write).map(drop),
            SimEvent::CasSettles { by, write } => self.cas_settles(&by, write),
            SimEvent::HandoffArrives { from, target, revision, tail } => {
                self.handoff_arrives(&from, &target, revision, tail)
            }
            SimEvent::Superseded { id, epoch } => self.superseded(&id, epoch),
            SimEvent::Crash { id } => self.crash(&id),
            SimEvent::Restart { node } => self.restart(node),
            SimEvent::InjectFault => self.inject_fault(),
        }
    }

    fn check_converged(&self) -> Result<(), String> {
        let wanted: BTreeSet<NodeId> = self.row.iter().map(|node| self.nodes[*node].id.clone()).collect();
        let Some(owner) = self.index(&self.claim.owner) else { return Err("not converged: no live owner".to_owned()) };
        let SimRole::Owner(owner) = &self.nodes[owner].role else {
            return Err("not converged: the claim's owner is not acting as one".to_owned());
        };

        let tail = owner.leader.tail();
        let also_owner: BTreeSet<NodeId> = wanted.iter().chain([&self.claim.owner]).cloned().collect();
        if self.claim.recovering || (self.claim.replicas != wanted && self.claim.replicas != also_owner) {
            return Err(format!("the set did not converge to the plan: {:?}, wanted {wanted:?}", self.claim));
        }

        if owner.leader.committed() != tail {
            return Err(format!("writes remain uncommitted: {} of {tail}", owner.leader.committed()));
        }

        let behind = self
            .claim
            .replicas
            .iter()
            .find(|id| self.index(id).and_then(|at| self.nodes[at].consistent_position()) != Some(tail));

        match behind {
            Some(id) => Err(format!("replicas did not converge: {id} is not at {tail}")),
            None => (0..self.nodes.len()).try_for_each(|node| self.check(node)),
        }
    }
}

/// The network, which drops, duplicates and delays messages, and the handling of delivered requests.
impl ReplicaSim {
    /// A delivery delay: usually short, but sometimes longer than the sender's timeout.
    fn delay(&mut self) -> u64 {
        if self.faults_enabled() && self.roll(0.05) {
            return self.rng.random_range(20..=400);
        }

        self.rng.random_range(1..=6)
    }

    pub(super) fn request(&mut self, from: &Requester, to: &NodeId, tag: RequestTag, request: ReplicationRequest) {
        if self.index(to).is_none() {
            let response = if self.roll(0.5) { Some(None) } else { None };
            let wait = if response.is_some() { 1 } else { TIMEOUT_MS };
            return self.schedule(wait, SimEvent::Response { to: from.clone(), from: to.clone(), tag, response });
        }

        let timeout = SimEvent::Response { to: from.clone(), from: to.clone(), tag, response: None };
        self.schedule(TIMEOUT_MS, timeout);

        for _ in 0..self.delivery_count() {
            let delay = self.delay();
            self.schedule(
                delay,
                SimEvent::Request { from: from.clone(), to: to.clone(), tag, request: request.clone() },
            );
        }
    }

    /// How many times a message is delivered.
    fn delivery_count(&mut self) -> usize {
        let loss_probability = self.loss_probability;
        match self.faults_enabled() {
            true if self.roll(loss_probability) => 0,
            true if self.roll(loss_probability) => 2,
            _ => 1,
        }
    }

    fn on_request(
        &mut self,
        from: &Requester,
        to: &NodeId,
        tag: RequestTag,
        request: ReplicationRequest,
    ) -> Result<(), String> {
        let now = self.time();
        let Some(node) = self.index(to) else { return Ok(()) };

        let fails = self.faults_enabled() && self.roll(0.004);
        let response = match &mut self.nodes[node].role {
            SimRole::Owner(owner) => owner.leader.respond(&request),
            SimRole::Replacing => return Err("request received during a role change".to_owned()),
            SimRole::Follower(follower) | SimRole::Recovering(Recovery { follower, .. }) => {
                let (apply, response) = follower.handle(now, request.clone());
                let (chunks, bytes) = follower.waiting();
                if chunks >= 8 || bytes > BOUNDS.held_max_bytes {
                    return Err(format!("the chunk buffer exceeds its bound: {chunks} chunks, {bytes} bytes"));
                }

                let response = if fails && !apply.is_empty() { follower.failed() } else { response };
                self.apply_to_service(node, &request, &apply, fails);
                response
            }
        };

        self.trace(|| format!("{to} <- {request:?}: {response:?}"));

        for _ in 0..self.delivery_count() {
            let delay = self.delay();
            let response = Some(Some(response.clone()));
            self.schedule(delay, SimEvent::Response { to: from.clone(), from: to.clone(), tag, response });
        }

        self.check(node)
    }

    /// Applies the changes to the service, omitting the last one if `fails`.
    fn apply_to_service(&mut self, node: usize, request: &ReplicationRequest, apply: &[Apply], fails: bool) {
        let sim_node = &mut self.nodes[node];
        let done = if fails { apply.len().saturating_sub(1) } else { apply.len() };
        apply[..done].iter().for_each(|apply| sim_node.service.apply(apply));

        if fails && !apply.is_empty() {
            sim_node.failed = true;
            self.count("service failed");
        } else if matches!(request, ReplicationRequest::CopyEnd { .. }) && sim_node.at().is_some() {
            sim_node.failed = false;
        }
    }
}
