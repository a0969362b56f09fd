//! A simulated owner: it writes, drives its `Leader`, sends full syncs, serves requests while suspended, and changes
//! the in-sync set by the ring's rules.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;

use super::service::SimOp;
use super::world::{ReplicaSim, RequestTag, Requester, SimClaim, SimEvent, SimRole};
use crate::replica::tests::fixtures::BOUNDS;
use crate::replica::{
    CHUNK_WINDOW, Follower, Leader, LeaderReport, Members, ReplicatedChange, ReplicationFailure, ReplicationRequest,
    ReplicationResponse, SendKind, Ticket,
};
use crate::types::guard::{Guard, holds};
use crate::types::{Epoch, NodeId, Time, Version};

const TICK_MS: u64 = 4;
const PARK_MS: u64 = 60;
/// Retries allowed in one full sync.
const MAX_RETRIES: u32 = 8;
/// Maximum delay before a request is executed.
const MAX_EXECUTION_DELAY_MS: u64 = 25;
const RESPONSE_TIMEOUT_MS: u64 = 400;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OwnerPhase {
    Recovering {
        until_ms: u64,
    },
    Serving,
    /// Preparing a handoff: writes are paused until all are committed.
    Parking {
        until_ms: u64,
    },
    Offered,
}

#[derive(Debug)]
pub(super) struct SimOwner {
    pub(super) leader: Leader,
    pub(super) phase: OwnerPhase,
    pub(super) members: Members,
    pub(super) caught_up: BTreeSet<NodeId>,
    pub(super) silent: BTreeSet<NodeId>,
    /// Whether a change of the in-sync set has an unknown outcome.
    pub(super) unsettled: bool,
    pub(super) committed: Version,
    /// In a takeover, the nodes that promised and their positions.
    pub(super) promised: Vec<(NodeId, Version)>,
    /// Requests executed while suspended that still await confirmation.
    pub(super) unconfirmed: Vec<UnconfirmedRequest>,
}

impl SimOwner {
    pub(super) fn new(mut leader: Leader, in_sync: BTreeSet<NodeId>) -> Self {
        let members = Members { in_sync, pending: None, learners: BTreeSet::new() };
        leader.set_members(&members);
        Self {
            leader,
            phase: OwnerPhase::Serving,
            members,
            caught_up: BTreeSet::new(),
            silent: BTreeSet::new(),
            unsettled: false,
            committed: Version::default(),
            promised: Vec::new(),
            unconfirmed: Vec::new(),
        }
    }
}

#[derive(Debug, Clone)]
struct UnackedChunk {
    body: Bytes,
    created_ms: u64,
}

#[derive(Debug)]
pub(super) struct SimFullSync {
    stream: u64,
    since: Version,
    begin_acked: bool,
    /// The next key to send.
    cursor: Option<u8>,
    next: u32,
    sent: BTreeMap<u32, UnackedChunk>,
    end_version: Option<Version>,
    retries: u32,
}

/// An executed request whose response awaits confirmation.
#[derive(Debug)]
pub(super) struct UnconfirmedRequest {
    ticket: Ticket,
    executed_ms: u64,
    /// The owner's tail at execution.
    tail: Version,
}

/// Writes, replication, changes of the in-sync set, and handoffs.
impl ReplicaSim {
    pub(super) fn start_owner(&mut self, id: &NodeId) {
        self.schedule(0, SimEvent::Tick { id: id.clone() });
        self.schedule(1, SimEvent::Write { id: id.clone() });
        self.schedule(7, SimEvent::RequestArrives { id: id.clone() });
    }

    pub(super) fn write(&mut self, id: &NodeId) -> Result<(), String> {
        let Some(node) = self.index(id) else { return Ok(()) };

        let burst = if self.roll(0.04) { self.rng.random_range(5..=30) } else { 1 };
        for _ in 0..burst {
            let key = self.rng.random_range(0..16);
            let value = self.rng.random_range(0..1000);
            let op = match self.rng.random_range(0..10) {
                0..=3 => SimOp::Set { key, value, padding: Vec::new() },
                4 => SimOp::Set { key, value, padding: vec![0; 400 * usize::from(self.roll(0.1))] },
                5..=6 => SimOp::Delete { key },
                _ => SimOp::Add { key, amount: value },
            };

            let writes_enabled = self.writes_enabled();
            let sim_node = &mut self.nodes[node];
            let SimRole::Owner(owner) = &mut sim_node.role else { return Ok(()) };

            if owner.phase != OwnerPhase::Serving || !writes_enabled {
                break;
            }

            let after = owner.leader.tail();
            let version = owner.leader.next_version();
            let change = ReplicatedChange { version, made: Time::ZERO, body: op.encode() };

            sim_node.service.change(&change);
            owner.leader.append(change.clone()).map_err(|error| error.to_string())?;

            let exceeds_bound = owner.leader.log_bytes() > BOUNDS.pinned_max_bytes + change.weight();
            self.checker.wrote(after, &change)?;

            if exceeds_bound {
                return Err("the log exceeds its bound".to_owned());
            }
        }

        let next_in_ms = self.rng.random_range(1..=24);
        self.schedule(next_in_ms, SimEvent::Write { id: id.clone() });
        self.drive(node)
    }

    pub(super) fn tick(&mut self, id: &NodeId) -> Result<(), String> {
        let Some(node) = self.index(id) else { return Ok(()) };

        if !matches!(self.nodes[node].role, SimRole::Owner(_)) {
            return Ok(());
        }

        self.schedule(TICK_MS, SimEvent::Tick { id: id.clone() });
        self.drive(node)?;
        self.reconcile(node)
    }

    /// Sends the leader's due messages and processes its reports.
    fn drive(&mut self, node: usize) -> Result<(), String> {
        let now = self.time();
        let id = self.nodes[node].id.clone();
        let SimRole::Owner(owner) = &mut self.nodes[node].role else { return Ok(()) };

        let me = Requester { id, epoch: owner.leader.epoch() };
        let due = owner.leader.due(now);
        self.respond_to_confirmed(node)?;

        for due in due {
            match due.send {
                SendKind::Copy => self.begin_full_sync(node, &me, &due.to, due.number)?,
                SendKind::Append(request) => {
                    let ReplicationRequest::Append { changes, .. } = &request else {
                        return Err("expected an append request".to_owned());
                    };

                    if changes.len() > 1
                        && changes.iter().map(ReplicatedChange::weight).sum::<usize>() > BOUNDS.batch_max_bytes
                    {
                        return Err("a batch exceeds its bound".to_owned());
                    }

                    self.request(&me, &due.to, RequestTag::Append(due.number), request);
                }
            }
        }

        self.process_reports(node)
    }

    fn process_reports(&mut self, node: usize) -> Result<(), String> {
        let SimRole::Owner(owner) = &mut self.nodes[node].role else { return Ok(()) };

        let reports = owner.leader.reports();
        for report in reports {
            self.trace(|| format!("reported: {report:?}"));

            match report {
                LeaderReport::CaughtUp(learner) => self.caught_up(node, learner)?,
                LeaderReport::Silent(silent) => {
                    self.count("silent");
                    let SimRole::Owner(owner) = &mut self.nodes[node].role else { return Ok(()) };

                    owner.caught_up.remove(&silent);

                    if owner.members.learners.remove(&silent) {
                        owner.leader.set_members(&owner.members);
                    }

                    owner.silent.insert(silent);
                }
                LeaderReport::Heard(member) => {
                    let SimRole::Owner(owner) = &mut self.nodes[node].role else { return Ok(()) };
                    owner.silent.remove(&member);
                }
                LeaderReport::Stale(_) => {
                    self.count("stale");
                    let id = self.nodes[node].id.clone();
                    self.evict_owner(&id);
                    self.schedule(0, SimEvent::Crash { id });
                }
            }
        }

        let SimRole::Owner(owner) = &mut self.nodes[node].role else { return Ok(()) };

        let committed = owner.leader.committed();
        if committed > owner.committed && !matches!(owner.phase, OwnerPhase::Recovering { .. }) {
            owner.committed = committed;
            self.checker.committed(committed)?;

            let claimed = if self.claim.recovering { None } else { self.index(&self.claim.owner) };
            if let Some(SimRole::Owner(current)) = claimed.map(|claimed| &self.nodes[claimed].role) {
                let result = self.checker.has_committed(current.leader.tail());
                result.map_err(|reason| format!("a later owner lacks a committed write: {reason}"))?;
            }

            self.check(node)?;
        }

        Ok(())
    }

    fn caught_up(&mut self, node: usize, learner: NodeId) -> Result<(), String> {
        self.count("caught up");

        // Skip the check for an owner that was replaced unawares: its set change will be rejected.
        let is_owner = self.nodes[node].id == self.claim.owner;
        if let Some(at) = self.index(&learner).filter(|at| is_owner && !self.nodes[*at].failed) {
            let position = self.nodes[at].at().ok_or("caught up without a replica")?;
            let result = self.checker.has_committed(position);
            result.map_err(|reason| format!("a caught-up learner lacks a committed write: {reason}"))?;
        }

        let SimRole::Owner(owner) = &mut self.nodes[node].role else { return Ok(()) };

        owner.caught_up.insert(learner);
        Ok(())
    }

    pub(super) fn on_response(
        &mut self,
        to: &Requester,
        from: &NodeId,
        tag: RequestTag,
        response: Option<Option<ReplicationResponse>>,
    ) -> Result<(), String> {
        let now = self.time();
        let Some(node) = self.index(&to.id) else { return Ok(()) };
        match &mut self.nodes[node].role {
            SimRole::Recovering(recovery) if recovery.epoch == to.epoch => {
                self.on_recovery_response(node, from, tag, response.flatten())
            }
            SimRole::Owner(owner) if owner.leader.epoch() == to.epoch => {
                if let RequestTag::Append(number) = tag {
                    let response = match response {
                        None => Err(ReplicationFailure::Timeout),
                        Some(None) => Err(ReplicationFailure::NoResponders),
                        Some(Some(response)) => Ok(response),
                    };

                    owner.leader.on_response(now, from, number, response);
                } else {
                    self.on_full_sync_response(node, to, from, tag, response.flatten());
                }

                self.drive(node)
            }
            _ => Ok(()),
        }
    }

    /// Advances recovery, in-sync set changes and handoffs.
    fn reconcile(&mut self, node: usize) -> Result<(), String> {
        let id = self.nodes[node].id.clone();
        let wanted: BTreeSet<NodeId> = self
            .row
            .iter()
            .map(|index| &self.nodes[*index])
            .filter(|node| node.alive)
            .map(|node| node.id.clone())
            .collect();

        let now = self.now_ms;
        let hands_off = self.roll(0.01);
        let forget_silent = self.roll(0.05);
        let writes_enabled = self.writes_enabled();
        let alive: BTreeSet<NodeId> = self.nodes.iter().filter(|node| node.alive).map(|node| node.id.clone()).collect();
        let SimRole::Owner(owner) = &mut self.nodes[node].role else { return Ok(()) };

        match owner.phase {
            OwnerPhase::Offered => return Ok(()),
            OwnerPhase::Parking { until_ms } => return self.advance_handoff(node, until_ms),
            OwnerPhase::Recovering { until_ms } => return self.advance_recovery(node, until_ms),
            OwnerPhase::Serving if owner.unsettled => return Ok(()),
            OwnerPhase::Serving => {}
        }

        let mut target = owner.members.in_sync.clone();
        target.retain(|member| alive.contains(member) && !owner.silent.contains(member));
        target.extend(owner.caught_up.iter().filter(|node| wanted.contains(node)).cloned());

        if target == owner.members.in_sync && wanted.iter().all(|node| *node == id || target.contains(node)) {
            target.retain(|node| wanted.contains(node));
        }

        if target != owner.members.in_sync {
            owner.members.pending = Some(target.clone());
            owner.leader.set_members(&owner.members);
            return self.change_set(node, target);
        }

        if forget_silent {
            owner.silent.clear();
        }

        let learners: BTreeSet<NodeId> =
            wanted.into_iter().filter(|node| *node != id && !target.contains(node)).collect();
        let learners: BTreeSet<NodeId> = learners.into_iter().filter(|node| !owner.silent.contains(node)).collect();
        if learners != owner.members.learners {
            owner.caught_up.retain(|node| learners.contains(node));
            owner.members.learners = learners;
            owner.leader.set_members(&owner.members);
        }

        if hands_off && writes_enabled && !target.is_empty() {
            owner.phase = OwnerPhase::Parking { until_ms: now + PARK_MS };
        }

        Ok(())
    }

    fn advance_handoff(&mut self, node: usize, until_ms: u64) -> Result<(), String> {
        let now = self.now_ms;
        let SimRole::Owner(owner) = &mut self.nodes[node].role else { return Ok(()) };

        let members = owner.members.in_sync.clone();

        if owner.leader.committed() == owner.leader.tail() {
            self.offer_handoff(node, &members);
        } else if now > until_ms {
            owner.phase = OwnerPhase::Serving;
        }

        Ok(())
    }

    pub(super) fn change_set(&mut self, node: usize, others: BTreeSet<NodeId>) -> Result<(), String> {
        self.count("set change");
        let id = self.nodes[node].id.clone();
        let SimRole::Owner(owner) = &mut self.nodes[node].role else { return Ok(()) };

        owner.unsettled = true;
        let by = Requester { id, epoch: owner.leader.epoch() };
        let mut replicas = others;

        replicas.insert(by.id.clone());
        let owner = by.id.clone();
        let epoch = by.epoch;
        let revision = self.claim.revision;
        let write = SimClaim { owner, epoch, recovering: false, replicas, revision };

        if self.claim.owner != by.id || self.claim.epoch != by.epoch {
            return Ok(());
        }

        self.trace(|| format!("set change: {write:?}"));
        let max_delay_ms = if self.faults_enabled() && self.roll(0.3) { 300 } else { 5 };
        let arrival_ms = self.rng.random_range(0..=max_delay_ms);
        let settle_ms = self.rng.random_range(1..=max_delay_ms);

        if !self.faults_enabled() || self.roll(0.8) {
            self.schedule(arrival_ms, SimEvent::CasArrives { by: by.clone(), write: write.clone() });
        }

        self.schedule(arrival_ms + settle_ms, SimEvent::CasSettles { by, write });
        Ok(())
    }

    pub(super) fn cas_arrives(&mut self, by: &Requester, write: &SimClaim) -> Result<bool, String> {
        if self.claim.revision != write.revision || self.claim.owner != by.id {
            return Ok(false);
        }

        self.claim = SimClaim { revision: write.revision + 1, ..write.clone() };
        let node = self.index(&by.id);
        node.map_or(Ok(true), |node| self.check(node).map(|()| true))
    }

    /// The owner learns the outcome of its set change: it has been written, or never will be.
    pub(super) fn cas_settles(&mut self, by: &Requester, write: SimClaim) -> Result<(), String> {
        let Some(node) = self.index(&by.id) else { return Ok(()) };

        if !matches!(&self.nodes[node].role, SimRole::Owner(owner) if owner.leader.epoch() == by.epoch) {
            return Ok(());
        }

        if self.claim.revision == write.revision {
            if !write.recovering && !self.claim.recovering && self.roll(0.3) {
                self.claim.revision += 1;
            } else {
                self.cas_arrives(by, &write)?;
            }
        }

        if self.claim.owner != by.id || self.claim.epoch != by.epoch {
            return Ok(());
        }

        let mut in_sync = self.claim.replicas.clone();
        in_sync.remove(&by.id);

        let SimRole::Owner(owner) = &mut self.nodes[node].role else { return Ok(()) };

        owner.unsettled = false;
        owner.caught_up.retain(|node| !in_sync.contains(node));
        owner.members.learners.retain(|node| !in_sync.contains(node));
        owner.members.in_sync = in_sync;
        owner.members.pending = None;
        owner.leader.set_members(&owner.members);

        if matches!(owner.phase, OwnerPhase::Recovering { .. }) {
            return self.recovered(node);
        }

        self.drive(node)
    }

    fn offer_handoff(&mut self, node: usize, members: &BTreeSet<NodeId>) {
        let at = self.rng.random_range(0..members.len());
        let Some(target) = members.iter().nth(at).cloned() else { return };

        let id = self.nodes[node].id.clone();
        let revision = self.claim.revision;
        let SimRole::Owner(owner) = &mut self.nodes[node].role else { return };

        if self.claim.owner != id || self.claim.epoch != owner.leader.epoch() {
            return;
        }

        owner.phase = OwnerPhase::Offered;
        let from = Requester { id, epoch: owner.leader.epoch() };
        let tail = owner.leader.tail();

        self.count("handoff");
        let delay = self.rng.random_range(1..=30);
        self.schedule(delay, SimEvent::HandoffArrives { from, target, revision, tail });
    }

    /// The target claims the partition at a new epoch. If it cannot, the current owner does.
    pub(super) fn handoff_arrives(
        &mut self,
        from: &Requester,
        target: &NodeId,
        revision: u64,
        tail: Version,
    ) -> Result<(), String> {
        if self.claim.revision != revision || self.owner_gone {
            return Ok(());
        }

        let epoch = from.epoch.next();
        let successor = self.index(target).filter(|target| {
            let SimRole::Follower(follower) = &self.nodes[*target].role else { return false };
            follower.at() == Some(tail) && follower.promised() < epoch
        });

        let (claimant, node) = match (successor, self.index(&from.id)) {
            (Some(successor), _) => (target, successor),
            (None, Some(owner)) => (&from.id, owner),
            (None, None) => return Ok(()),
        };

        self.count(if successor.is_some() { "handoff completed" } else { "handoff abandoned" });
        self.claim = SimClaim { owner: claimant.clone(), epoch, revision: revision + 1, ..self.claim.clone() };

        let in_sync: BTreeSet<NodeId> = self.claim.replicas.iter().filter(|id| *id != claimant).cloned().collect();
        let leader = match std::mem::replace(&mut self.nodes[node].role, SimRole::Replacing) {
            SimRole::Owner(owner) => {
                let (log, bounds) = owner.leader.into_log();
                Leader::new(epoch, log, bounds)
            }
            SimRole::Follower(follower) => follower.into_leader(epoch).ok_or("the handoff target has no replica")?,
            SimRole::Recovering(_) | SimRole::Replacing => {
                return Err("the handoff target is not a follower".to_owned());
            }
        };

        self.nodes[node].full_syncs.clear();
        self.nodes[node].role = SimRole::Owner(SimOwner::new(leader, in_sync));
        self.checker.began(epoch, self.now_ms);
        self.start_owner(&claimant.clone());

        if successor.is_some() {
            let delay = self.rng.random_range(1..=40);
            self.schedule(delay, SimEvent::Superseded { id: from.id.clone(), epoch });
        }

        self.check(node)
    }

    /// A former owner sees that its handoff succeeded, and keeps its replica as a follower.
    pub(super) fn superseded(&mut self, id: &NodeId, epoch: Epoch) -> Result<(), String> {
        let Some(node) = self.index(id) else { return Ok(()) };

        match std::mem::replace(&mut self.nodes[node].role, SimRole::Replacing) {
            SimRole::Owner(owner) if owner.leader.epoch() < epoch => {
                self.nodes[node].full_syncs.clear();
                self.nodes[node].role = SimRole::Follower(Follower::from_leader(epoch, owner.leader));
            }
            role => self.nodes[node].role = role,
        }

        self.check(node)
    }
}

/// The sending side of a full sync: chunks are created concurrently with writes, with a window of them in flight.
impl ReplicaSim {
    fn begin_full_sync(&mut self, node: usize, from: &Requester, to: &NodeId, stream: u64) -> Result<(), String> {
        self.count("full sync begun");
        let SimRole::Owner(owner) = &mut self.nodes[node].role else { return Ok(()) };
        let Some(since) = owner.leader.begin_full_sync(to, stream) else {
            return Err(format!("a scheduled full sync was already cancelled: to {to}"));
        };

        let begin_acked = false;
        let cursor = Some(0);
        let next = 0;
        let end_version = None;
        let retries = 0;
        let outgoing =
            SimFullSync { stream, since, begin_acked, cursor, next, sent: BTreeMap::new(), end_version, retries };

        self.nodes[node].full_syncs.insert(to.clone(), outgoing);
        self.request(
            from,
            to,
            RequestTag::Begin(stream),
            ReplicationRequest::CopyBegin { epoch: from.epoch, stream, since },
        );

        Ok(())
    }

    /// Handles the response to a full-sync message, or its absence.
    fn on_full_sync_response(
        &mut self,
        node: usize,
        me: &Requester,
        from: &NodeId,
        tag: RequestTag,
        response: Option<ReplicationResponse>,
    ) {
        let Some(outgoing) = self.nodes[node].full_syncs.get_mut(from) else { return };

        match (tag, response) {
            (RequestTag::Begin(stream), Some(ReplicationResponse::Accepted)) if stream == outgoing.stream => {
                outgoing.begin_acked = true
            }
            (RequestTag::Chunk(stream, number), Some(ReplicationResponse::Accepted)) if stream == outgoing.stream => {
                outgoing.sent.remove(&number);
            }
            (RequestTag::End(stream), Some(ReplicationResponse::At(_))) if stream == outgoing.stream => {
                return self.end_full_sync(node, from, Ok(()));
            }
            (_, Some(response @ ReplicationResponse::Stale { .. })) => {
                return self.end_full_sync(node, from, Err(ReplicationFailure::Told(response)));
            }
            (RequestTag::Begin(stream) | RequestTag::Chunk(stream, _) | RequestTag::End(stream), _)
                if stream == outgoing.stream =>
            {
                let outstanding = match tag {
                    RequestTag::Begin(_) => !outgoing.begin_acked,
                    RequestTag::Chunk(_, number) => outgoing.sent.contains_key(&number),
                    _ => true,
                };

                if !outstanding {
                    return;
                }

                outgoing.retries += 1;

                if outgoing.retries > MAX_RETRIES {
                    return self.end_full_sync(node, from, Err(ReplicationFailure::Timeout));
                }

                return self.resend(node, me, from, tag);
            }
            _ => return,
        }

        self.continue_full_sync(node, me, from);
    }

    fn resend(&mut self, node: usize, me: &Requester, to: &NodeId, tag: RequestTag) {
        let epoch = me.epoch;
        let now = self.now_ms;
        let Some(outgoing) = self.nodes[node].full_syncs.get(to) else { return };

        let request = match tag {
            RequestTag::Begin(stream) => ReplicationRequest::CopyBegin { epoch, stream, since: outgoing.since },
            RequestTag::End(stream) => {
                let Some(until) = outgoing.end_version else { return };
                ReplicationRequest::CopyEnd { epoch, stream, chunks: outgoing.next, until }
            }
            RequestTag::Chunk(stream, number) => {
                let Some(sent) = outgoing.sent.get(&number) else { return };
                ReplicationRequest::chunk(
                    epoch,
                    stream,
                    number,
                    Duration::from_millis(now - sent.created_ms),
                    sent.body.clone(),
                )
            }
            _ => return,
        };

        self.request(me, to, tag, request);
    }

    fn continue_full_sync(&mut self, node: usize, me: &Requester, to: &NodeId) {
        loop {
            let max_entries = self.rng.random_range(1..=2);
            let now = self.now_ms;
            let sim_node = &mut self.nodes[node];
            let SimRole::Owner(owner) = &sim_node.role else { return };
            let Some(outgoing) = sim_node.full_syncs.get_mut(to) else { return };

            if !outgoing.begin_acked || outgoing.end_version.is_some() {
                return;
            }

            let Some(tail) = owner.leader.full_sync_tail(to, outgoing.stream) else {
                return self.end_full_sync(node, to, Err(ReplicationFailure::Timeout));
            };

            let stream = outgoing.stream;
            let Some(cursor) = outgoing.cursor else {
                if outgoing.sent.is_empty() {
                    outgoing.end_version = Some(tail);
                    let request =
                        ReplicationRequest::CopyEnd { epoch: me.epoch, stream, chunks: outgoing.next, until: tail };
                    self.request(me, to, RequestTag::End(stream), request);
                }

                return;
            };

            let first = outgoing.sent.keys().next().copied();
            if first.is_some_and(|first| outgoing.next - first >= CHUNK_WINDOW) {
                return;
            }

            let number = outgoing.next;
            let (body, next) = sim_node.service.chunk(cursor, max_entries);
            outgoing.cursor = next;
            outgoing.next = number + 1;
            outgoing.sent.insert(number, UnackedChunk { body: body.clone(), created_ms: now });

            let mut request = ReplicationRequest::chunk(me.epoch, stream, number, Duration::ZERO, body);

            if self.faults_enabled() && self.roll(0.02) {
                self.count("chunk corrupted");
                let ReplicationRequest::CopyChunk { checksum, .. } = &mut request else { return };
                *checksum ^= 1;
            }

            self.request(me, to, RequestTag::Chunk(stream, number), request);
        }
    }

    fn end_full_sync(&mut self, node: usize, to: &NodeId, result: Result<(), ReplicationFailure>) {
        let now = self.time();
        let sim_node = &mut self.nodes[node];
        let Some(outgoing) = sim_node.full_syncs.remove(to) else { return };
        let SimRole::Owner(owner) = &mut sim_node.role else { return };

        owner.leader.finish_full_sync(now, to, outgoing.stream, result.clone());
        self.count(if result.is_ok() { "full sync done" } else { "full sync failed" });
    }
}

/// Requests to a suspended owner, which executes each one but responds only after all members confirm its epoch.
impl ReplicaSim {
    pub(super) fn request_arrives(&mut self, id: &NodeId) -> Result<(), String> {
        let Some(node) = self.index(id) else { return Ok(()) };

        let next_in_ms = self.rng.random_range(3..=60);
        let execution_ms = self.rng.random_range(0..=MAX_EXECUTION_DELAY_MS);
        let writes_enabled = self.writes_enabled();
        let SimRole::Owner(owner) = &mut self.nodes[node].role else { return Ok(()) };

        if writes_enabled {
            let early_ticket = if holds(Guard::ConfirmAfterExecution) { None } else { owner.leader.ticket() };
            let by = Requester { id: id.clone(), epoch: owner.leader.epoch() };
            self.schedule(execution_ms, SimEvent::RequestExecutes { by, early_ticket });
            self.schedule(next_in_ms, SimEvent::RequestArrives { id: id.clone() });
        }

        self.drive(node)
    }

    pub(super) fn request_executes(&mut self, by: &Requester, early_ticket: Option<Ticket>) -> Result<(), String> {
        let now = self.now_ms;
        let Some(node) = self.index(&by.id) else { return Ok(()) };
        let SimRole::Owner(owner) = &mut self.nodes[node].role else { return Ok(()) };

        if owner.leader.epoch() != by.epoch || owner.phase != OwnerPhase::Serving {
            return Ok(());
        }

        let tail = owner.leader.tail();
        match early_ticket.or_else(|| owner.leader.ticket()) {
            Some(ticket) => owner.unconfirmed.push(UnconfirmedRequest { ticket, executed_ms: now, tail }),
            None => self.count("nobody to confirm"),
        }

        self.drive(node)
    }

    /// Responds to the requests that have been confirmed.
    fn respond_to_confirmed(&mut self, node: usize) -> Result<(), String> {
        let now = self.now_ms;
        let SimRole::Owner(owner) = &mut self.nodes[node].role else { return Ok(()) };

        let epoch = owner.leader.epoch();
        let confirmed = owner.leader.confirmed();
        let before = owner.unconfirmed.len();

        owner.unconfirmed.retain(|request| now < request.executed_ms + RESPONSE_TIMEOUT_MS);
        let late = before - owner.unconfirmed.len();
        let (covered, outstanding) = std::mem::take(&mut owner.unconfirmed)
            .into_iter()
            .partition::<Vec<_>, _>(|request| confirmed.covers(request.ticket));

        owner.unconfirmed = outstanding;

        if late > 0 {
            self.count("not confirmed in time");
        }

        // The checker normally learns of commits with the reports, which may not have been processed yet.
        let SimRole::Owner(owner) = &self.nodes[node].role else { return Ok(()) };

        let committed = owner.leader.committed();
        if !covered.is_empty() && committed > owner.committed {
            self.checker.committed(committed)?;
        }

        for request in covered {
            self.count("confirmed");
            self.checker.check_response(epoch, request.executed_ms, request.tail)?;
        }

        Ok(())
    }
}
