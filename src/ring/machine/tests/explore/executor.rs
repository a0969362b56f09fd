//! Executes the machines' actions in the model, standing in for the node's event loop, server and hooks, and for the
//! store.

use std::collections::BTreeSet;
use std::time::Duration;

use super::coverage::{CoverageEvent, Tally};
use super::state::{
    InFlightWrite, InboxItem, Node, SimPartition, SimSlotMode, SimWatchItem, State, TimedDelivery, follows,
};
use crate::coord::{CasError, Key, LeaseState, Record, Revision, Update};
use crate::ring::io::{Action, IncarnationOutcome, Input, OpId};
use crate::ring::machine::tests::invariants::{Checked, GroundTruth, check_lease_transition, supports_refills};
use crate::types::{Epoch, NodeId, PartitionId, Time};

impl State {
    pub(super) fn new_write(
        &self,
        process: usize,
        op: OpId,
        key: Key,
        expected: Revision,
        mut record: Record,
        timeout: Duration,
    ) -> InFlightWrite {
        // The renewal count is informational and must not distinguish states.
        if let Record::Lease(lease) = &mut record {
            lease.beat = 0;
        }

        let session = self.nodes[process].session;
        let by = self.delivery_deadline();
        InFlightWrite { process, session, op, key, expected, record, by, deadline: self.now + timeout, stray: false }
    }

    /// Stores and acknowledges a plain renewal at once; see `tick`. Returns the update for its watchers.
    pub(super) fn complete_renewal(&mut self, write: InFlightWrite, tally: &mut Tally) -> Result<Update, String> {
        let InFlightWrite { process, op, key, record, .. } = write;
        let revision = self.kv.make_mut().put(&key, &record, self.now);

        self.step(process, Input::Cas { op, result: Ok(revision) }, tally)?;
        Ok(Update { key, revision, record })
    }

    /// Resets the machine's counters and dead cache entries, so that they do not distinguish states.
    pub(super) fn forget_counts(&mut self, index: usize) {
        let node = self.nodes[index].make_mut();
        let Some(machine) = &mut node.machine else { return };

        if let Some(lease) = &mut machine.state.lease {
            lease.beat = 0;
        }

        // The cached plan inputs are only compared for equality, and never match again once the claims or the plan have
        // changed.
        let claims = machine.state.view.claims_version;
        let plan = machine.state.view.plan.as_ref().map(|plan| plan.revision);
        let verified = &mut machine.state.coordination.verified_inputs;

        verified.take_if(|inputs| inputs.claims_version != claims || inputs.plan != plan);
        verified.iter_mut().for_each(|inputs| inputs.claims_version = 0);
        machine.state.view.claims_version = 0;

        let is_tracked = machine.state.tracked_membership == Some(machine.state.view.membership_version);
        machine.state.tracked_membership = is_tracked.then_some(0);
        machine.state.view.membership_version = 0;
    }

    /// Feeds an input to a machine and executes its actions.
    pub(super) fn step(&mut self, index: usize, input: Input, tally: &mut Tally) -> Checked {
        self.step_with_reply(index, input, tally).map(drop)
    }

    /// Like `step`, but returns the reason if the machine rejected an offer.
    pub(super) fn step_with_reply(
        &mut self,
        index: usize,
        input: Input,
        tally: &mut Tally,
    ) -> Result<Option<String>, String> {
        let now = self.now;
        let Some(machine) = &mut self.nodes[index].make_mut().machine else { return Ok(None) };

        let actions = machine.handle(now, [input]);
        self.forget_counts(index);

        let mut rejection = None;
        for action in actions {
            match action {
                Action::Emit(event) => tally.event(&event),
                Action::AnswerOffer { result, .. } => rejection = result.err(),
                Action::Finish(outcome) => {
                    self.finished(index, &outcome, tally)?;
                    break;
                }
                other => self.execute_action(index, other, tally)?,
            }
        }

        Ok(rejection)
    }

    fn execute_action(&mut self, index: usize, action: Action, tally: &mut Tally) -> Checked {
        match action {
            Action::Cas { op, key, expected, record, timeout, .. } => {
                let renews = self.is_plain_renewal(index, &key, expected, &record);
                let write = self.new_write(index, op, key, expected, record, timeout);

                if renews {
                    let update = self.complete_renewal(write, tally)?;
                    return self.publish_lease(&update, true, tally);
                }

                self.writes.push(write);
            }
            Action::WatchLeases(scope) => self.watch_leases(index, scope),
            Action::OpenGate(until) => self.node(index).gate = until,
            Action::CloseGate => self.node(index).gate = Time::from_nanos(super::fingerprint::TIMES),
            Action::Park { partition, epoch } => self.park(index, partition, epoch),
            Action::Serve { partition, epoch } => self.serve(index, partition, epoch)?,
            Action::Forward { partition } => self.set_mode(index, partition, SimSlotMode::Forward),
            Action::Revoke { partition } | Action::Discard { partition } => {
                self.node(index).partitions[partition.index()].grant = None;
            }
            Action::OnOwn { op, grants, .. } => self.own(index, op, &grants)?,
            Action::OnRelease { op, grants, .. } => {
                let incarnation = self.nodes[index].session;
                for (partition, epoch) in &grants {
                    self.checker.make_mut().on_release((index, incarnation, *partition), *epoch, op)?;
                }

                self.post(index, self.now, InboxItem::HookEnds { op });
            }
            Action::Transfer { partition, epoch, to, .. } => {
                self.post(index, self.now, InboxItem::Transferred { to, partition, epoch });
            }
            Action::SendOffer { to, offer } => {
                let from = offer.from.clone();
                let partition = offer.partition;
                let epoch = offer.epoch;

                if [&from, &to].into_iter().all(|id| self.machine_of(id).is_some_and(supports_refills)) {
                    self.checker.check_refilled(&offer, &to)?;
                }

                self.checker.make_mut().offered(partition, epoch, from, to.clone());

                match self.nodes.iter().position(|node| node.id().as_ref() == Some(&to)) {
                    Some(target) => self.post(target, self.now, InboxItem::Offered(offer)),
                    None => self.post(
                        index,
                        self.now,
                        InboxItem::OfferRejected { partition, epoch, reason: "no responders".to_owned() },
                    ),
                }
            }
            Action::Refill(request) => self.post(index, self.now, InboxItem::Refilled(request)),
            Action::Replicate { op, partition, epoch, copies } => {
                let added = copies.pending.into_iter().flatten().filter(|id| !copies.in_sync.contains(id));
                let inbox = &mut self.node(index).inbox;
                inbox.retain(
                    |pending| !matches!(pending.item, InboxItem::CaughtUp { partition: p, .. } if p == partition),
                );

                for node in BTreeSet::from_iter(added.chain(copies.learners)) {
                    self.post(index, self.now, InboxItem::CaughtUp { partition, epoch, node, op });
                }
            }
            Action::Recover { partition, epoch, survivors, terms } => {
                self.post(index, self.now, InboxItem::Recovered { partition, epoch, survivors, terms });
            }
            Action::LetGo { .. } => self.post(index, self.now, InboxItem::LetGone),
            Action::Vacancy { .. }
            | Action::BeginGrace { .. }
            | Action::CancelGrace { .. }
            | Action::Route { .. }
            | Action::Unsubscribe { .. }
            | Action::AnswerOffer { .. }
            | Action::Copy { .. }
            | Action::Emit(_)
            | Action::Finish(_) => {}
        }

        Ok(())
    }

    fn node(&mut self, index: usize) -> &mut Node {
        self.nodes[index].make_mut()
    }

    fn set_mode(&mut self, index: usize, partition: PartitionId, mode: SimSlotMode) {
        let node = self.node(index);
        node.partitions[partition.index()].mode = mode;

        // Drop the idle notification of an earlier parking, which would be recognised as stale.
        node.inbox.retain(|pending| !matches!(&pending.item, InboxItem::Idle { partition: p, .. } if *p == partition));
    }

    fn park(&mut self, index: usize, partition: PartitionId, epoch: Epoch) {
        let before = self.nodes[index].partitions[partition.index()].mode;
        let running = matches!(before, SimSlotMode::Serve | SimSlotMode::Park { running: true });
        self.set_mode(index, partition, SimSlotMode::Park { running });

        // The machine waits for `Idle` only before a handoff, so it needs none if nothing is running.
        if running {
            self.post(index, self.now, InboxItem::Idle { partition, epoch });
        }
    }

    fn serve(&mut self, index: usize, partition: PartitionId, epoch: Epoch) -> Checked {
        let node = &self.nodes[index];
        let id = node.id().ok_or("served without a lease")?;
        self.checker.served((index, node.session, partition), epoch, &id)?;

        if node.partitions[partition.index()].grant != Some(epoch) {
            return Err(format!("{id}: partition {partition} is to be served at e{epoch} without a grant"));
        }

        self.set_mode(index, partition, SimSlotMode::Serve);
        Ok(())
    }

    fn own(&mut self, index: usize, op: OpId, grants: &[(PartitionId, Epoch)]) -> Checked {
        let session = self.nodes[index].session;
        for (partition, epoch) in grants {
            self.checker.make_mut().on_own((index, session, *partition), *epoch, op)?;
            let part = &mut self.node(index).partitions[partition.index()];
            part.grant = Some(*epoch);

            if let SimSlotMode::Park { running } = &mut part.mode {
                *running = false;
            }
        }

        self.post(index, self.now, InboxItem::HookEnds { op });
        Ok(())
    }

    /// A write reaches the store.
    pub(super) fn arrive(&mut self, write: &InFlightWrite, tally: &mut Tally) -> Checked {
        let InFlightWrite { process, session, op, key, expected, record, .. } = write;
        let result = if self.kv.revision(key) == *expected {
            if write.stray {
                tally.count(CoverageEvent::StrayLanded);
            }

            self.check_write(key, record)?;
            self.list_nodes(write, tally)?;

            let revision = self.kv.make_mut().put(key, record, self.now);
            self.drop_obsolete_writes();
            self.publish(&Update { key: key.clone(), revision, record: record.clone() }, tally)?;

            Ok(revision)
        } else {
            Err(CasError::Conflict)
        };

        if !write.stray && self.nodes[*process].session == *session && self.nodes[*process].machine.is_some() {
            self.post(*process, self.now, InboxItem::WriteResult { op: *op, result, deadline: write.deadline });
        }

        Ok(())
    }

    /// Drops stray writes that can no longer succeed, since revisions only increase.
    fn drop_obsolete_writes(&mut self) {
        let kv = &self.kv;
        self.writes.retain(|write| !write.stray || kv.revision(&write.key) <= write.expected);
    }

    fn check_write(&mut self, key: &Key, record: &Record) -> Checked {
        match (key, record) {
            (Key::Own(partition), Record::Own(claim)) => {
                self.checker.check_claim_transition(&*self.kv, *partition, claim)?;
                self.checker.make_mut().forget_before(*partition, claim.epoch);
            }
            (Key::Lease(node), Record::Lease(lease)) => {
                if let (Some(before), Some(at)) = (self.kv.lease(node), self.kv.leases_written.get(node)) {
                    check_lease_transition(before, lease, self.now.since(*at), super::state::LEASE)?;
                }
            }
            _ => {}
        }

        Ok(())
    }

    pub(super) fn publish(&mut self, update: &Update, tally: &mut Tally) -> Checked {
        if matches!(update.key, Key::Lease(_)) {
            return self.publish_lease(update, false, tally);
        }

        for index in 0..self.nodes.len() {
            if self.nodes[index].machine.is_some() {
                self.watch(index, SimWatchItem::RingChange(update.clone()));
            }
        }

        Ok(())
    }

    /// Delivers a lease change to its watchers. A plain renewal (`quiet`) is delivered at once if it cannot overtake
    /// anything due or queued.
    pub(super) fn publish_lease(&mut self, update: &Update, quiet: bool, tally: &mut Tally) -> Checked {
        let Key::Lease(name) = &update.key else { return Ok(()) };

        for index in 0..self.nodes.len() {
            let node = &self.nodes[index];
            if node.machine.is_none() || !node.scope.as_ref().is_some_and(|scope| follows(scope, name)) {
                continue;
            }

            if quiet && node.runs() && node.leases.is_empty() && !node.is_due(self.now) {
                self.step(index, Input::LeaseChange(update.clone()), tally)?;
            } else {
                self.queue_lease(index, update);
            }
        }

        Ok(())
    }

    /// Queues a lease change, coalescing renewals of the same lease: they would all be seen at the same instant, and
    /// only the newest matters.
    fn queue_lease(&mut self, index: usize, update: &Update) {
        let live = |update: &Update| matches!(&update.record, Record::Lease(lease) if lease.state == LeaseState::Live);
        let from = self.now;
        let by = self.delivery_deadline();
        let queue = &mut self.node(index).leases;

        let same = queue.iter_mut().find_map(|pending| match &mut pending.item {
            SimWatchItem::LeaseChange(known) if known.key == update.key && live(known) && live(update) => Some(known),
            _ => None,
        });

        match same {
            Some(known) => *known = update.clone(),
            None => queue.push_back(TimedDelivery { from, by, item: SimWatchItem::LeaseChange(update.clone()) }),
        }
    }

    /// Ends an incarnation. An evicted node may restart.
    fn finished(&mut self, index: usize, outcome: &IncarnationOutcome, tally: &mut Tally) -> Checked {
        let session = self.nodes[index].session;
        let (IncarnationOutcome::Evicted | IncarnationOutcome::Left) = outcome else {
            return Err(format!("{} ended as {outcome:?}", self.nodes[index].name));
        };

        self.checker.check_all_released(index, session)?;
        self.end(index);

        let returns = self.scenario.returns && *outcome == IncarnationOutcome::Evicted;
        if returns { self.start(index, tally) } else { Ok(()) }
    }

    /// Removes a machine and everything in flight to it. Its pending writes may still land.
    pub(super) fn end(&mut self, index: usize) {
        let node = self.node(index);
        let session = node.session;
        node.machine = None;
        node.paused = false;
        node.scope = None;
        node.gate = Time::from_nanos(super::fingerprint::TIMES);
        node.partitions = [SimPartition::default(); super::state::PARTITIONS.get() as usize];
        node.ring.clear();
        node.leases.clear();
        node.inbox.clear();
        self.checker.make_mut().forget_run(index, session);
        self.writes.iter_mut().filter(|write| write.process == index).for_each(|write| write.stray = true);
        self.drop_obsolete_writes();
    }

    /// The owner of each partition, for diagnostics.
    pub(super) fn owners(&self) -> Vec<Option<NodeId>> {
        super::state::PARTITIONS.ids().map(|p| self.kv.claim(p).and_then(|claim| claim.holder()).cloned()).collect()
    }
}
