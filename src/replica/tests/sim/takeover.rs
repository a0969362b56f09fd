//! Fault injection for the simulation, and takeover by an in-sync replica when the owner fails.

use std::collections::{BTreeMap, BTreeSet};

use rand::RngExt;

use super::owner::{OwnerPhase, SimOwner};
use super::service::SimService;
use super::world::{ReplicaSim, RequestTag, Requester, SimClaim, SimEvent, SimRole};
use crate::replica::tests::fixtures::{BOUNDS, id};
use crate::replica::{Follower, Leader, Log, ReplicationRequest, ReplicationResponse};
use crate::types::{Epoch, NodeId, Version};

/// Time limit for collecting promises in a takeover.
const COLLECT_MS: u64 = 150;
/// Time limit for bringing the survivors up to date.
const PUSH_MS: u64 = 300;

/// State of a member that is taking over and collecting the survivors' writes.
#[derive(Debug)]
pub(super) struct Recovery {
    pub(super) follower: Follower,
    pub(super) epoch: Epoch,
    until_ms: u64,
    waits_for: BTreeSet<NodeId>,
    promised: BTreeMap<NodeId, Version>,
    fetches: u32,
}

impl ReplicaSim {
    /// Injects a random fault. After the fault period, restarts all failed nodes instead.
    pub(super) fn inject_fault(&mut self) -> Result<(), String> {
        let interval_ms = self.fault_interval_ms;
        self.schedule(interval_ms, SimEvent::InjectFault);
        self.take_over()?;

        if !self.faults_enabled() {
            for node in (0..self.nodes.len()).filter(|node| !self.nodes[*node].alive).collect::<Vec<_>>() {
                self.restart(node)?;
            }

            return Ok(());
        }

        let node = self.rng.random_range(0..self.nodes.len());
        match self.rng.random_range(0..100) {
            0 => {
                self.count("crash");
                self.crash(&self.nodes[node].id.clone())?;
            }
            1 => {
                self.count("owner crashed");
                self.crash(&self.claim.owner.clone())?;
            }
            2..=3 => {
                self.count("owner evicted unawares");
                let owner = self.claim.owner.clone();
                self.evict_owner(&owner);

                let duration_ms = self.rng.random_range(50..=500);
                self.schedule(duration_ms, SimEvent::Crash { id: owner });
            }
            4..=5 => {
                let mut all: Vec<usize> = (0..self.nodes.len()).collect();
                let factor = self.factor;
                self.row.clear();

                while self.row.len() < factor {
                    let at = self.rng.random_range(0..all.len());
                    self.row.insert(all.swap_remove(at));
                }

                self.count("plan changed");
            }
            6..=8 => self.discard(node),
            _ => {}
        }

        Ok(())
    }

    /// Drops an unwanted replica, but only once no owner tracks it: a delayed claim write could still add it to the
    /// set.
    fn discard(&mut self, node: usize) {
        let epoch = self.claim.epoch;
        let id = &self.nodes[node].id;
        let is_tracked = self.nodes.iter().filter(|sim_node| sim_node.alive).any(|sim_node| {
            let SimRole::Owner(owner) = &sim_node.role else { return false };
            owner.unsettled || owner.members.in_sync.contains(id) || owner.members.learners.contains(id)
        });

        if is_tracked {
            return;
        }

        let sim_node = &mut self.nodes[node];

        if self.row.contains(&node)
            || self.claim.replicas.contains(&sim_node.id)
            || !matches!(sim_node.role, SimRole::Follower(_))
        {
            return;
        }

        sim_node.role = SimRole::Follower(Follower::new(epoch, BOUNDS));
        sim_node.service = SimService::default();
        sim_node.failed = false;
        self.count("discarded");
    }

    pub(super) fn evict_owner(&mut self, id: &NodeId) {
        if self.claim.owner == *id {
            self.owner_gone = true;
        }
    }

    pub(super) fn crash(&mut self, id: &NodeId) -> Result<(), String> {
        let Some(node) = self.index(id) else { return Ok(()) };

        self.trace(|| format!("{id} is gone"));
        self.evict_owner(id);
        self.nodes[node].alive = false;

        let downtime_ms = self.rng.random_range(20..=400);
        self.schedule(downtime_ms, SimEvent::Restart { node });
        Ok(())
    }

    pub(super) fn restart(&mut self, node: usize) -> Result<(), String> {
        let epoch = self.claim.epoch;
        let sim_node = &mut self.nodes[node];
        if !sim_node.alive {
            sim_node.id = id(node, sim_node.id.incarnation.start + 1);
            sim_node.alive = true;
            sim_node.failed = false;
            sim_node.service = SimService::default();
            sim_node.role = SimRole::Follower(Follower::new(epoch, BOUNDS));
            sim_node.full_syncs.clear();
        }

        Ok(())
    }

    /// If the owner is gone, a member of the recorded set that has a replica claims the partition.
    fn take_over(&mut self) -> Result<(), String> {
        if !self.owner_gone || self.roll(0.7) {
            return Ok(());
        }

        let failed_owner = self.claim.owner.clone();
        let alive = |id: &&NodeId| **id != failed_owner && self.index(id).is_some();
        let survivors: BTreeSet<NodeId> = self.claim.replicas.iter().filter(alive).cloned().collect();
        let candidates = |id: &&NodeId| self.index(id).is_some_and(|node| self.nodes[node].at().is_some());
        let candidates: Vec<NodeId> = survivors.iter().filter(candidates).cloned().collect();
        let epoch = self.claim.epoch.next();
        let revision = self.claim.revision + 1;

        if candidates.is_empty() && self.index(&failed_owner).is_some() {
            // Accepting data loss does not imply that the old owner has stopped acting.
            return Ok(());
        }

        self.owner_gone = false;

        if candidates.is_empty() {
            return self.start_empty(epoch, revision);
        }

        let me = candidates[self.rng.random_range(0..candidates.len())].clone();
        self.trace(|| format!("{me} takes over at {epoch}, with {survivors:?}"));
        self.count("takeover");

        let Some(node) = self.index(&me) else { return Ok(()) };

        self.superseded(&me, self.claim.epoch)?;
        self.claim = SimClaim { owner: me.clone(), epoch, recovering: true, replicas: survivors.clone(), revision };

        let SimRole::Follower(mut follower) = std::mem::replace(&mut self.nodes[node].role, SimRole::Replacing) else {
            return Err("the successor is not a follower".to_owned());
        };

        follower.promise(epoch);
        let waits_for: BTreeSet<NodeId> = survivors.into_iter().filter(|id| *id != me).collect();
        let until_ms = self.now_ms + COLLECT_MS;
        let promised = BTreeMap::new();
        let recovery = Recovery { follower, epoch, until_ms, waits_for: waits_for.clone(), promised, fetches: 0 };

        self.nodes[node].role = SimRole::Recovering(recovery);
        let requester = Requester { id: me.clone(), epoch };
        for survivor in &waits_for {
            self.request(&requester, survivor, RequestTag::Promise, ReplicationRequest::Promise { epoch });
        }

        if waits_for.is_empty() {
            return self.advance_collection(node);
        }

        Ok(())
    }

    /// No replica survives: the partition restarts empty, as if an operator had accepted the loss.
    fn start_empty(&mut self, epoch: Epoch, revision: u64) -> Result<(), String> {
        let failed_owner = self.claim.owner.clone();
        let Some(node) =
            (0..self.nodes.len()).find(|node| self.nodes[*node].alive && self.nodes[*node].id != failed_owner)
        else {
            self.owner_gone = true;
            return Ok(());
        };

        self.count("all lost");
        self.checker.all_lost();

        let owner = self.nodes[node].id.clone();
        self.trace(|| format!("{owner} starts empty at {epoch}"));
        self.claim =
            SimClaim { owner: owner.clone(), epoch, recovering: false, replicas: [owner.clone()].into(), revision };

        let leader = Leader::new(epoch, Log::starting_at(Version { epoch, sequence: 0 }, BOUNDS.log_bytes), BOUNDS);
        let sim_node = &mut self.nodes[node];
        sim_node.service = SimService::default();
        sim_node.failed = false;
        sim_node.role = SimRole::Owner(SimOwner::new(leader, BTreeSet::new()));
        self.checker.began(epoch, self.now_ms);
        self.start_owner(&owner);

        Ok(())
    }

    pub(super) fn on_recovery_response(
        &mut self,
        node: usize,
        from: &NodeId,
        tag: RequestTag,
        response: Option<ReplicationResponse>,
    ) -> Result<(), String> {
        let now = self.now_ms;
        let requester = Requester { id: self.nodes[node].id.clone(), epoch: self.claim.epoch };
        let SimRole::Recovering(recovery) = &mut self.nodes[node].role else { return Ok(()) };

        let epoch = recovery.epoch;
        match (tag, response) {
            (RequestTag::Promise, Some(ReplicationResponse::Promised { at })) => {
                if recovery.waits_for.remove(from) {
                    recovery.promised.extend(at.map(|at| (from.clone(), at)));
                }
            }
            (RequestTag::Promise, Some(_)) => {
                recovery.waits_for.remove(from);
            }
            (RequestTag::Promise, None) if recovery.waits_for.contains(from) => {
                if now < recovery.until_ms {
                    self.request(&requester, from, RequestTag::Promise, ReplicationRequest::Promise { epoch });
                    return Ok(());
                }

                recovery.waits_for.remove(from);
            }
            (RequestTag::Fetch(after), response) if recovery.follower.at() == Some(after) => {
                recovery.fetches += 1;

                match response {
                    Some(ReplicationResponse::Fetched(changes)) if !changes.is_empty() => {
                        let apply = recovery.follower.fetched(after, changes);
                        recovery.fetches = 0;

                        let at = &mut self.nodes[node];
                        apply.iter().for_each(|apply| at.service.apply(apply));
                        self.count("fetched");
                        self.check(node)?;
                    }
                    Some(_) => recovery.fetches = u32::MAX,
                    None => {}
                }
            }
            _ => return Ok(()),
        }

        self.advance_collection(node)
    }

    /// Once the promises are in, fetches from the most advanced survivor, then becomes the leader.
    fn advance_collection(&mut self, node: usize) -> Result<(), String> {
        let now = self.now_ms;
        let id = self.nodes[node].id.clone();
        let SimRole::Recovering(recovery) = &mut self.nodes[node].role else { return Ok(()) };

        let epoch = recovery.epoch;
        let at = recovery.follower.at();

        if !recovery.waits_for.is_empty() {
            return Ok(());
        }

        let ahead = recovery.promised.iter().max_by_key(|(_, at)| **at).filter(|(_, position)| Some(**position) > at);
        if let (Some((ahead, _)), Some(after), true) = (ahead, at, recovery.fetches < 4) {
            let ahead = ahead.clone();
            self.request(
                &Requester { id, epoch },
                &ahead,
                RequestTag::Fetch(after),
                ReplicationRequest::Fetch { epoch, after },
            );

            return Ok(());
        }

        let SimRole::Recovering(recovery) = std::mem::replace(&mut self.nodes[node].role, SimRole::Replacing) else {
            return Ok(());
        };

        let Some(leader) = recovery.follower.into_leader(epoch) else {
            // Another node is already taking over, and this one has promised it a later epoch.
            let replaced = self.claim.owner != id || self.nodes[node].failed;
            return if replaced { self.crash(&id) } else { Err("the successor has no replica".to_owned()) };
        };

        let mut owner = SimOwner::new(leader, recovery.promised.keys().cloned().collect());
        owner.phase = OwnerPhase::Recovering { until_ms: now + PUSH_MS };
        owner.promised = recovery.promised.into_iter().collect();

        for (survivor, promised_at) in &owner.promised {
            let Some(at) = self.index(survivor).and_then(|at| self.nodes[at].at()) else { continue };

            // The survivor may have moved on if a later takeover has replaced this one.
            let replaced = self.claim.epoch > epoch;
            if !replaced && at != *promised_at && !self.checker.includes(owner.leader.tail(), at) {
                return Err(format!(
                    "a survivor followed another owner after promising: {survivor} was at {promised_at} and is at {at}"
                ));
            }
        }

        self.nodes[node].role = SimRole::Owner(owner);
        self.start_owner(&id);
        self.check(node)
    }

    /// Once all survivors have the tail, or the deadline passes, records those that have it as the in-sync set.
    pub(super) fn advance_recovery(&mut self, node: usize, until_ms: u64) -> Result<(), String> {
        let now = self.now_ms;
        let SimRole::Owner(owner) = &mut self.nodes[node].role else { return Ok(()) };

        let tail = owner.leader.tail();
        if owner.unsettled || (owner.leader.committed() != tail && now < until_ms) {
            return Ok(());
        }

        let has_tail = |progress: &crate::replica::Progress| progress.acknowledged == Some(tail);
        let in_sync: BTreeSet<NodeId> =
            owner.leader.progress().into_iter().filter(has_tail).map(|progress| progress.node).collect();
        owner.members.in_sync = in_sync.clone();
        owner.leader.set_members(&owner.members);

        self.change_set(node, in_sync)
    }

    pub(super) fn recovered(&mut self, node: usize) -> Result<(), String> {
        let SimRole::Owner(owner) = &mut self.nodes[node].role else { return Ok(()) };

        owner.phase = OwnerPhase::Serving;
        let tail = owner.leader.tail();
        let epoch = owner.leader.epoch();

        self.checker.began(epoch, self.now_ms);
        self.count("recovered");

        let result = self.checker.has_committed(tail);
        result.map_err(|reason| format!("a later owner lacks a committed write: {reason}"))
    }
}
