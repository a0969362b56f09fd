//! Executes the machines' actions in the simulation, standing in for a real node's event loop, RPC server and hooks.

use rand::RngExt;

use super::checker::Checked;
use super::process::WorldSlotMode;
use super::store::WorldWrite;
use super::{LEASE, MS, World, WorldEvent};
use crate::ring::io::{Action, IncarnationOutcome, Input, Offer, OpId, RefillOutcome};
use crate::types::{Epoch, NodeId, PartitionId};

/// Offer IDs start here so as not to collide with the machine's own operation IDs, which start at zero.
const FIRST_OFFER: u64 = 1 << 62;

impl World {
    /// Delivers an input to a machine, or queues it while the process is paused.
    pub(super) fn deliver(&mut self, process: usize, session: u32, input: Input) -> Checked {
        let node = &mut self.processes[process];
        if node.session != session {
            return Ok(());
        }

        if node.paused {
            node.backlog.push_back(input);
            return Ok(());
        }

        self.step(process, input)
    }

    pub(super) fn wake(&mut self, process: usize, session: u32) -> Checked {
        let node = &self.processes[process];
        if node.session != session || node.paused || self.now < node.wake_at {
            return Ok(());
        }

        self.step(process, Input::Wake)
    }

    pub(super) fn step(&mut self, process: usize, input: Input) -> Checked {
        self.trace_input(process, &input);
        let local = self.processes[process].local(self.now);
        let Some(machine) = &mut self.processes[process].machine else { return Ok(()) };

        if let Input::Refilled(request, RefillOutcome::Done) = &input {
            self.checker.refilled(request);
        }

        let actions = machine.handle(local, [input]);
        for action in actions {
            self.trace_action(process, &action);

            if let Action::Finish(outcome) = action {
                return self.finished(process, outcome);
            }

            self.execute(process, action)?;
        }

        self.schedule_wake(process);
        Ok(())
    }

    fn schedule_wake(&mut self, process: usize) {
        let node = &mut self.processes[process];
        let Some(at) = node.machine.as_ref().and_then(|machine| machine.next_wake()) else { return };

        let at = node.global(at);
        if node.wake_at == at {
            return;
        }

        node.wake_at = at;
        let session = node.session;
        self.schedule_at(at, WorldEvent::Wake { process, session });
    }

    fn trace_input(&mut self, process: usize, input: &Input) {
        if !matches!(input, Input::Wake | Input::Cas { .. } | Input::LeaseChange(_)) {
            self.trace(|| match input {
                Input::RingChange(update) => {
                    format!("p{} sees {} {}", process + 1, update.key.text(), super::store::brief(&update.record))
                }
                Input::RingSnapshot(updates) => format!("p{} sees the ring, {} keys", process + 1, updates.len()),
                Input::LeaseSnapshot { leases, .. } => format!("p{} sees {} leases", process + 1, leases.len()),
                other => format!("p{} {other:?}", process + 1),
            });
        }
    }

    fn trace_action(&mut self, process: usize, action: &Action) {
        if !matches!(action, Action::Cas { .. } | Action::OpenGate(_) | Action::Route { .. }) {
            self.trace(|| format!("   p{} -> {action:?}", process + 1));
        }
    }

    fn execute(&mut self, process: usize, action: Action) -> Checked {
        let session = self.processes[process].session;
        match action {
            Action::Cas { op, key, expected, record, heartbeat, timeout, .. } => {
                let write = WorldWrite { process, session, op, key, expected, record, respond_by: None };
                let timeout = u64::try_from(timeout.as_nanos()).expect("fits");
                self.send_write(write, heartbeat, timeout);
            }
            Action::WatchLeases(scope) => self.watch_leases(process, Some(scope)),
            Action::OpenGate(until) => self.processes[process].gate = until,
            Action::CloseGate => self.processes[process].gate = crate::types::Time::ZERO,
            Action::Park { partition, epoch } => self.park(process, partition, epoch),
            Action::Serve { partition, epoch } => self.serve(process, partition, epoch)?,
            Action::Forward { partition } => self.set_mode(process, partition, WorldSlotMode::Forward),
            Action::Revoke { partition } => self.processes[process].partitions[partition.index()].grant = None,
            Action::Discard { partition } => {
                self.processes[process].partitions[partition.index()].grant = None;
                self.processes[process].replicas[partition.index()].log = None;
            }
            Action::OnOwn { op, grants, .. } => self.own(process, op, &grants)?,
            Action::OnRelease { op, grants, .. } => self.release(process, op, &grants)?,
            Action::Transfer { partition, in_sync: true, .. } => self.transfer_in_sync(process, partition),
            Action::Transfer { partition, epoch, .. } => self.transfer(process, partition, epoch),
            Action::SendOffer { to, offer } => {
                if self.supports_refills(&offer.from) && self.supports_refills(&to) {
                    self.checker.check_refilled(&offer, &to)?;
                }

                self.send_offer(process, to, offer);
            }
            Action::Refill(request) => self.refill(process, request),
            Action::AnswerOffer { op, result } => self.reply_to_offer(op, result),
            Action::LetGo { .. } => {
                let session = self.processes[process].session;
                let delay = self.rng.random_range(MS..=100 * MS);
                self.schedule_in(delay, WorldEvent::Deliver { process, session, input: Input::LetGone });
            }
            Action::Replicate { op, partition, epoch, copies } => {
                self.replicate(process, op, partition, epoch, copies);
            }
            Action::Recover { partition, epoch, survivors, .. } => self.recover(process, partition, epoch, &survivors),
            Action::Copy { partition, epoch, wanted } => self.set_replica_wanted(process, partition, epoch, wanted)?,
            Action::Route { .. } | Action::Unsubscribe { .. } | Action::Vacancy { .. } => {}
            Action::BeginGrace { .. } | Action::CancelGrace { .. } => {}
            Action::Emit(_) | Action::Finish(_) => {}
        }

        Ok(())
    }

    pub(super) fn watch_leases(&mut self, process: usize, scope: Option<crate::coord::WatchScope>) {
        let node = &mut self.processes[process];

        if scope.is_some() {
            node.scope = scope;
        }

        node.lease_watch += 1;
        node.lease_live = false;

        let session = node.session;
        let watch = node.lease_watch;
        let delay = self.rng.random_range(MS..=20 * MS);

        self.schedule_in(delay, WorldEvent::LeaseWatch { process, session, watch });
    }

    fn set_mode(&mut self, process: usize, partition: PartitionId, mode: WorldSlotMode) {
        let part = &mut self.processes[process].partitions[partition.index()];
        part.mode_version += 1;
        part.mode = mode;
    }

    fn park(&mut self, process: usize, partition: PartitionId, epoch: Epoch) {
        let before = self.processes[process].partitions[partition.index()].mode;
        let running = matches!(before, WorldSlotMode::Serve | WorldSlotMode::Park { running: true });
        self.set_mode(process, partition, WorldSlotMode::Park { running });

        let node = &mut self.processes[process];
        let part = &mut node.partitions[partition.index()];
        part.parked_at = epoch;

        let session = node.session;
        let mode_version = part.mode_version;
        let max_delay = if !running {
            MS
        } else if self.faulty && self.roll_percent(3) {
            3 * LEASE
        } else {
            30 * MS
        };

        let delay = self.rng.random_range(MS / 10..=max_delay);
        self.schedule_in(delay, WorldEvent::PartitionIdle { process, session, partition, mode_version });

        if self.faulty && self.roll_percent(5) {
            let delay = self.rng.random_range(MS..=LEASE / 2);
            self.schedule_in(delay, WorldEvent::Deliver { process, session, input: Input::Pressure { partition } });
        }
    }

    pub(super) fn parked_idle(
        &mut self,
        process: usize,
        session: u32,
        partition: PartitionId,
        mode_version: u64,
    ) -> Checked {
        let node = &mut self.processes[process];
        let part = &mut node.partitions[partition.index()];
        if node.session != session || part.mode_version != mode_version {
            return Ok(());
        }

        part.mode = WorldSlotMode::Park { running: false };
        let epoch = part.parked_at;
        self.deliver(process, session, Input::Idle { partition, epoch })
    }

    fn serve(&mut self, process: usize, partition: PartitionId, epoch: Epoch) -> Checked {
        let node = &self.processes[process];
        let id = node.machine.as_ref().and_then(|machine| machine.id()).ok_or("served without a lease")?;
        self.checker.served((process, node.run_id, partition), epoch, &id)?;

        if node.partitions[partition.index()].grant != Some(epoch) {
            return Err(format!("{id}: partition {partition} is to be served at e{epoch} without a grant"));
        }

        self.set_mode(process, partition, WorldSlotMode::Serve);
        self.begin_writes(process, partition, epoch);
        Ok(())
    }

    fn own(&mut self, process: usize, op: OpId, grants: &[(PartitionId, Epoch)]) -> Checked {
        let run_id = self.processes[process].run_id;
        for (partition, epoch) in grants {
            self.checker.on_own((process, run_id, *partition), *epoch, op)?;
            let part = &mut self.processes[process].partitions[partition.index()];
            part.grant = Some(*epoch);

            if let WorldSlotMode::Park { running } = &mut part.mode {
                *running = false;
            }
        }

        self.run_hook(process, op);
        Ok(())
    }

    fn release(&mut self, process: usize, op: OpId, grants: &[(PartitionId, Epoch)]) -> Checked {
        let run_id = self.processes[process].run_id;
        for (partition, epoch) in grants {
            self.checker.on_release((process, run_id, *partition), *epoch, op)?;
        }

        self.run_hook(process, op);
        Ok(())
    }

    fn run_hook(&mut self, process: usize, op: OpId) {
        let run_id = self.processes[process].run_id;
        let session = self.processes[process].session;
        let max_delay = match self.rng.random_range(0..100) {
            _ if !self.faulty => 20 * MS,
            roll if roll < self.fault_rates.hang => 6 * LEASE,
            roll if roll < self.fault_rates.hang + 6 => 2 * LEASE,
            _ => 60 * MS,
        };

        let failed = self.faulty && self.roll_percent(self.fault_rates.hook_fails);
        let result = if failed { Err("no luck".to_owned()) } else { Ok(()) };
        let delay = self.rng.random_range(MS / 10..=max_delay);

        self.schedule_in(delay, WorldEvent::HookEnds { process, run_id, session, op, result });
    }

    pub(super) fn hook_ends(
        &mut self,
        process: usize,
        run_id: u32,
        session: u32,
        op: OpId,
        result: Result<(), String>,
    ) -> Checked {
        if self.processes[process].run_id != run_id {
            return Ok(());
        }

        self.checker.hook_ended(process, run_id, op, result.is_ok());
        self.deliver(process, session, Input::Hook { op, result: result.map_err(Into::into) })
    }

    fn transfer(&mut self, process: usize, partition: PartitionId, epoch: Epoch) {
        let session = self.processes[process].session;
        let failed = self.faulty && self.roll_percent(self.fault_rates.lost);
        let result = if failed { Err("chunk lost".to_owned().into()) } else { Ok(100) };
        let max_delay = if self.faulty && self.roll_percent(5) { 2 * LEASE } else { 40 * MS };
        let delay = self.rng.random_range(MS..=max_delay);

        self.schedule_in(
            delay,
            WorldEvent::Deliver { process, session, input: Input::Transferred { partition, epoch, result } },
        );
    }

    fn send_offer(&mut self, from: usize, to: NodeId, offer: Offer) {
        self.checker.offered(offer.partition, offer.epoch, offer.from.clone(), to.clone());
        let session = self.processes[from].session;
        let deliveries = match self.rng.random_range(0..100) {
            roll if self.faulty && roll < self.fault_rates.lost => 0,
            roll if self.faulty && roll > 95 => 2,
            _ => 1,
        };

        for _ in 0..deliveries {
            let max_delay = if self.faulty && self.roll_percent(5) { 3 * LEASE } else { 10 * MS };
            let delay = self.rng.random_range(MS / 10..=max_delay);
            self.schedule_in(delay, WorldEvent::Offer { from, session, to: to.clone(), offer: offer.clone() });
        }
    }

    pub(super) fn offer_arrives(&mut self, from: usize, session: u32, to: &NodeId, offer: Offer) -> Checked {
        let is_target =
            |node: &super::WorldProcess| node.machine.as_ref().and_then(|machine| machine.id()).as_ref() == Some(to);
        let Some(target) = self.processes.iter().position(is_target) else {
            let partition = offer.partition;
            let epoch = offer.epoch;
            let reason = "no responders".to_owned();
            let input = Input::OfferRefused { partition, epoch, reason };

            self.schedule_in(MS, WorldEvent::Deliver { process: from, session, input });
            return Ok(());
        };

        self.order += 1;
        let op = OpId(FIRST_OFFER + self.order);
        self.offers.insert(op, (from, session, offer.clone()));

        let target_session = self.processes[target].session;
        self.deliver(target, target_session, Input::Offered { op, offer })
    }

    fn reply_to_offer(&mut self, op: OpId, result: Result<(), String>) {
        let Some((process, session, offer)) = self.offers.remove(&op) else { return };

        let lost = self.faulty && self.roll_percent(self.fault_rates.lost);

        if let Err(reason) = result
            && !lost
        {
            let input = Input::OfferRefused { partition: offer.partition, epoch: offer.epoch, reason };
            let delay = self.rng.random_range(MS / 10..=20 * MS);
            self.schedule_in(delay, WorldEvent::Deliver { process, session, input });
        }
    }

    /// Ends an incarnation. The outcome decides whether the process rejoins or exits.
    fn finished(&mut self, process: usize, outcome: IncarnationOutcome) -> Checked {
        let run_id = self.processes[process].run_id;
        self.end_session(process);

        match outcome {
            IncarnationOutcome::Evicted | IncarnationOutcome::StoreReset(_) => {
                self.checker.check_all_released(process, run_id)?;
                let delay = self.rng.random_range(MS..=100 * MS);
                self.start_later(process, delay);
            }
            IncarnationOutcome::Left => {
                self.checker.check_all_released(process, run_id)?;
                self.exit_process(process, 30);
            }
            IncarnationOutcome::NameLive { .. } => self.exit_process(process, 50),
            IncarnationOutcome::HookHung | IncarnationOutcome::DrainIncomplete | IncarnationOutcome::GaveUp(_) => {
                self.exit_process(process, super::faults::RESTART_PERCENT)
            }
        }

        Ok(())
    }
}
