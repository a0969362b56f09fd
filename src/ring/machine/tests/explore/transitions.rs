//! The model's transitions: the moves possible in a state, and the state or invariant violation that each leads to.
//!
//! Messages to different destinations arrive in any order, and time advances only when nothing is overdue. Where two
//! orders certainly lead to the same state, only one is explored; a comment justifies each such reduction.

use super::coverage::{CoverageEvent, Tally};
use super::shared_part::SharedPart;
use super::state::{HEARTBEAT, InFlightWrite, InboxItem, Node, SimSlotMode, SimWatchItem, State, TimedDelivery};
use crate::coord::{CasError, Key, LeaseState, Record, Revision, Update};
use crate::ring::io::{Action, Input, OpId, RefillOutcome};
use crate::ring::machine::tests::invariants::supports_refills;
use crate::types::Time;

/// An operation ID reserved for the explorer.
const OFFERED: OpId = OpId(1);

/// A transition of the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Move {
    /// A node receives the next update from its ring watch.
    Ring(u8),
    /// A node receives the next update from its lease watch.
    Leases(u8),
    /// A node receives an item from its inbox.
    Inbox(u8, u8),
    /// A node that was paused past a write's deadline times out, although the response has arrived.
    TimeOutResponse(u8, u8),
    /// A node handles its due timers.
    Wake(u8),
    /// A write reaches the store.
    Arrive(u8),
    /// A write reaches the store, but its response is lost. Uses a timeout fault.
    LoseResponse(u8),
    /// A write stays in flight past its timeout, for arbitrarily long. Uses a timeout fault.
    Defer(u8),
    /// Time advances to the next deadline.
    Tick,
    /// Like `Tick`, and the node's due heartbeat is deferred. Uses a timeout fault.
    TickDeferring(u8),
    /// Like `Tick`, and the node pauses between its heartbeat and the response. Uses a pause fault.
    TickPausing(u8),
    /// The third node starts.
    Join,
    /// A process dies.
    Crash(u8),
    /// A process dies, and the next one starts from its files.
    Restart(u8),
    /// A process pauses.
    Pause(u8),
    /// A paused process resumes.
    Resume(u8),
    Drain(u8),
    Withdraw(u8),
    /// The target of a refill in a node's inbox has no room.
    Decline(u8, u8),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HeartbeatFate {
    /// Acknowledged at once.
    Acked,
    Deferred,
    Pausing,
}

fn byte(index: usize) -> u8 {
    u8::try_from(index).expect("the index fits in a u8")
}

fn watch_input(item: SimWatchItem) -> Input {
    match item {
        SimWatchItem::LeaseSnapshot { all, updates } => Input::LeaseSnapshot { all, leases: updates },
        SimWatchItem::LeaseChange(update) => Input::LeaseChange(update),
        SimWatchItem::RingSnapshot(updates) => Input::RingSnapshot(updates),
        SimWatchItem::RingChange(update) => Input::RingChange(update),
    }
}

impl State {
    /// All possible moves. An `fixed_order` scenario explores only one delivery order, so it keeps only the first
    /// ordinary move.
    pub(super) fn moves(&self) -> Vec<Move> {
        let mut moves = self.possible();

        if self.scenario.fixed_order {
            let mut turn_taken = false;
            moves.retain(|step| {
                let is_ordinary = !self.is_fault(*step) && !matches!(step, Move::Resume(_));
                !is_ordinary || !std::mem::replace(&mut turn_taken, true)
            });
        }

        moves
    }

    /// Whether the move is a fault or an external event.
    pub(super) fn is_fault(&self, step: Move) -> bool {
        match step {
            Move::LoseResponse(_) | Move::Defer(_) | Move::TickDeferring(_) | Move::TickPausing(_) => true,
            Move::Join | Move::Crash(_) | Move::Pause(_) | Move::TimeOutResponse(..) => true,
            Move::Drain(_) | Move::Withdraw(_) | Move::Restart(_) | Move::Decline(..) => true,
            Move::Arrive(number) => self.writes[usize::from(number)].stray,
            _ => false,
        }
    }

    fn possible(&self) -> Vec<Move> {
        let mut moves = Vec::new();
        let mut idle = true;
        for (index, node) in self.nodes.iter().enumerate().filter(|(_, node)| node.runs()) {
            idle &= !self.deliveries(byte(index), node, &mut moves);
        }

        let (writes_idle, overdue) = self.arrivals(&mut moves);

        // Defer only the sole overdue item. Any other would be handled before time advances, and cannot observe whether
        // this write is late.
        if idle && overdue.len() == 1 && self.budget.timeouts > 0 {
            moves.push(Move::Defer(overdue[0]));
        }

        let idle = idle && writes_idle;
        if idle && self.next_instant().is_some() {
            moves.push(Move::Tick);
            let is_running = |node: &&usize| self.nodes[**node].runs();
            for index in [0, 1, 2].iter().filter(is_running).map(|index| byte(*index)) {
                moves.extend((self.budget.timeouts > 0).then_some(Move::TickDeferring(index)));
                moves.extend((self.budget.pauses > 0).then_some(Move::TickPausing(index)));
            }
        }

        self.add_faults(idle, &mut moves);
        moves
    }

    /// Adds the deliveries possible at this node. Returns whether any is overdue.
    fn deliveries(&self, index: u8, node: &Node, moves: &mut Vec<Move>) -> bool {
        let mut overdue = false;
        for (queue, step) in [(&node.ring, Move::Ring(index)), (&node.leases, Move::Leases(index))] {
            if let Some(head) = queue.front() {
                overdue |= head.by <= self.now;
                moves.push(step);
            }
        }

        for (number, pending) in node.inbox.iter().enumerate().filter(|(_, pending)| self.can_arrive(pending)) {
            overdue |= pending.by <= self.now;
            moves.push(Move::Inbox(index, byte(number)));

            if self.budget.declines > 0 && matches!(&pending.item, InboxItem::Refilled(request) if !request.is_forced) {
                moves.push(Move::Decline(index, byte(number)));
            }

            if matches!(pending.item, InboxItem::WriteResult { deadline, .. } if deadline <= self.now && deadline > pending.from)
            {
                moves.push(Move::TimeOutResponse(index, byte(number)));
            }
        }

        if node.is_due(self.now) {
            overdue = true;
            moves.push(Move::Wake(index));
        }

        overdue
    }

    /// Adds the arrivals of writes at the store. Returns whether none is overdue, and the overdue ones.
    fn arrivals(&self, moves: &mut Vec<Move>) -> (bool, Vec<u8>) {
        let mut overdue = Vec::new();
        for (number, write) in self.writes.iter().enumerate() {
            let number = byte(number);
            moves.push(Move::Arrive(number));

            if !write.stray {
                moves.extend((self.budget.timeouts > 0).then_some(Move::LoseResponse(number)));
                overdue.extend((write.by <= self.now).then_some(number));
            }
        }

        (overdue.is_empty(), overdue)
    }

    /// Adds joins, crashes, withdrawals, drains, pauses and resumes.
    ///
    /// Stopping a process slightly earlier or later makes no difference unless something could reach it in between. So
    /// it stops only where something could, or where time would advance.
    fn add_faults(&self, idle: bool, moves: &mut Vec<Move>) {
        if self.budget.joins > 0 {
            moves.push(Move::Join);
        }

        for (index, node) in self.nodes.iter().enumerate() {
            if node.machine.is_some() && node.paused {
                moves.push(Move::Resume(byte(index)));
            }

            let awaited = |other: &SharedPart<Node>| {
                other
                    .inbox
                    .iter()
                    .filter_map(|pending| pending.item.responder())
                    .any(|id| node.id().as_ref() == Some(id))
            };

            let writes = self.writes.iter().any(|write| write.process == index && !write.stray);
            let reached = !node.ring.is_empty()
                || !node.leases.is_empty()
                || node.inbox.iter().any(|pending| self.can_arrive(pending))
                || node.is_due(self.now);

            if node.runs() && (idle || reached || writes || self.nodes.iter().any(awaited)) {
                moves.extend((self.budget.crashes > 0).then_some(Move::Crash(byte(index))));
                moves.extend((self.budget.restarts > 0).then_some(Move::Restart(byte(index))));
                moves.extend((self.budget.pauses > 0).then_some(Move::Pause(byte(index))));
                moves.extend((self.budget.withdrawals > 0).then_some(Move::Withdraw(byte(index))));
                moves.extend((self.budget.drains > 0).then_some(Move::Drain(byte(index))));
            }
        }
    }

    fn can_arrive(&self, pending: &TimedDelivery<InboxItem>) -> bool {
        let is_paused = |id| self.nodes.iter().any(|node| node.paused && node.id().as_ref() == Some(id));
        pending.from <= self.now && !pending.item.responder().is_some_and(is_paused)
    }

    /// The next deadline in the model.
    fn next_instant(&self) -> Option<Time> {
        let mut instants: Vec<Time> = self.writes.iter().filter(|write| !write.stray).map(|write| write.by).collect();
        for node in self.nodes.iter().filter(|node| node.runs()) {
            instants.extend(node.machine.as_ref().and_then(|machine| machine.next_wake()));
            instants.extend(node.ring.iter().chain(&node.leases).map(|pending| pending.by));
            instants.extend(node.inbox.iter().flat_map(|pending| [pending.from, pending.by]));
        }

        instants.into_iter().filter(|at| *at > self.now).min()
    }

    /// Returns the state after `step`, or the invariant that it violates.
    pub(super) fn after(&self, step: Move, tally: &mut Tally) -> Result<Self, String> {
        let mut next = self.clone();
        next.apply_move(step, tally)?;
        next.check_safety()?;

        Ok(next)
    }

    fn apply_move(&mut self, step: Move, tally: &mut Tally) -> Result<(), String> {
        match step {
            Move::Ring(index) => {
                let node = self.nodes[usize::from(index)].make_mut();
                let Some(watched) = node.ring.pop_front() else { return Ok(()) };

                self.step(usize::from(index), watch_input(watched.item), tally)
            }
            Move::Leases(index) => {
                let node = self.nodes[usize::from(index)].make_mut();
                let Some(watched) = node.leases.pop_front() else { return Ok(()) };

                self.step(usize::from(index), watch_input(watched.item), tally)
            }
            Move::Inbox(index, number) => self.receive(usize::from(index), usize::from(number), false, tally),
            Move::TimeOutResponse(index, number) => self.receive(usize::from(index), usize::from(number), true, tally),
            Move::Wake(index) => self.step(usize::from(index), Input::Wake, tally),
            Move::Arrive(number) => {
                let write = self.writes.remove(usize::from(number));
                self.arrive(&write, tally)
            }
            Move::LoseResponse(number) => {
                let write = self.writes.remove(usize::from(number));
                let write = self.time_out(write, tally);
                self.arrive(&write, tally)
            }
            Move::Defer(number) => {
                let write = self.writes.remove(usize::from(number));
                let write = self.time_out(write, tally);
                self.writes.push(write);

                Ok(())
            }
            Move::Tick => self.tick(None, tally),
            Move::TickDeferring(index) => self.tick(Some((usize::from(index), HeartbeatFate::Deferred)), tally),
            Move::TickPausing(index) => self.tick(Some((usize::from(index), HeartbeatFate::Pausing)), tally),
            Move::Join => {
                self.budget.joins -= 1;
                self.start(self.nodes.len() - 1, tally)
            }
            Move::Crash(index) => {
                self.budget.crashes -= 1;
                tally.count(CoverageEvent::Crashed);
                self.end(usize::from(index));

                Ok(())
            }
            Move::Restart(index) => {
                self.budget.restarts -= 1;
                self.end(usize::from(index));

                self.start(usize::from(index), tally)
            }
            Move::Pause(index) => {
                self.pause(usize::from(index), tally);
                Ok(())
            }
            Move::Drain(index) => {
                self.budget.drains -= 1;
                self.step(usize::from(index), Input::Drain, tally)
            }
            Move::Withdraw(index) => {
                self.budget.withdrawals -= 1;
                self.step(usize::from(index), Input::Withdraw(String::new()), tally)
            }
            Move::Decline(index, number) => {
                let pending = self.nodes[usize::from(index)].make_mut().inbox.remove(usize::from(number));
                let InboxItem::Refilled(request) = pending.item else { unreachable!() };

                self.budget.declines -= 1;
                tally.count(CoverageEvent::Declined);
                self.step(usize::from(index), Input::Refilled(request, RefillOutcome::NoRoom), tally)
            }
            Move::Resume(index) => {
                self.nodes[usize::from(index)].make_mut().paused = false;
                Ok(())
            }
        }
    }

    fn pause(&mut self, index: usize, tally: &mut Tally) {
        self.budget.pauses -= 1;
        tally.count(CoverageEvent::Paused);
        self.nodes[index].make_mut().paused = true;
    }

    /// Times a write out: the machine gets an unknown outcome at the write's deadline.
    fn time_out(&mut self, mut write: InFlightWrite, tally: &mut Tally) -> InFlightWrite {
        self.budget.timeouts -= 1;
        tally.count(CoverageEvent::TimedOut);
        write.stray = true;

        let op = write.op;
        let deadline = write.deadline;

        if self.nodes[write.process].session == write.session {
            let result = Err(CasError::Unknown(String::new()));
            self.post(write.process, deadline, InboxItem::WriteResult { op, result, deadline });
        }

        write
    }

    fn receive(&mut self, index: usize, number: usize, too_late: bool, tally: &mut Tally) -> Result<(), String> {
        let node = self.nodes[index].make_mut();
        let session = node.session;
        let input = match node.inbox.remove(number).item {
            InboxItem::WriteResult { op, .. } if too_late => {
                Input::Cas { op, result: Err(CasError::Unknown(String::new())) }
            }
            InboxItem::WriteResult { op, result, .. } => Input::Cas { op, result },
            InboxItem::HookEnds { op } => {
                self.checker.make_mut().hook_ended(index, session, op, true);
                Input::Hook { op, result: Ok(()) }
            }
            InboxItem::Idle { partition, epoch } => {
                node.partitions[partition.index()].mode = SimSlotMode::Park { running: false };
                Input::Idle { partition, epoch }
            }
            InboxItem::Transferred { to, partition, epoch } => {
                let is_present = self.machine_of(&to).is_some();
                let result = if is_present { Ok(1) } else { Err("no responders".to_owned().into()) };
                Input::Transferred { partition, epoch, result }
            }
            InboxItem::CaughtUp { partition, epoch, node, op } => match self.machine_of(&node) {
                Some(_) => Input::CaughtUp { partition, epoch, node, op },
                // The owner learns of the failure from the plan.
                None => return Ok(()),
            },
            InboxItem::Recovered { partition, epoch, mut survivors, terms } => {
                survivors.retain(|id| self.machine_of(id).is_some());
                self.finish_recovery(partition, epoch, survivors, terms, tally)?
            }
            InboxItem::Refilled(request) if self.machine_of(&request.to).is_some_and(supports_refills) => {
                tally.count(if request.is_forced { CoverageEvent::Forced } else { CoverageEvent::Refilled });
                self.checker.make_mut().refilled(&request);
                Input::Refilled(request, RefillOutcome::Done)
            }
            InboxItem::Refilled(request) => Input::Refilled(request, RefillOutcome::Failed("no response".to_owned())),
            InboxItem::LetGone => Input::LetGone,
            InboxItem::Offered(offer) => {
                let sender = self.nodes.iter().position(|node| node.id().as_ref() == Some(&offer.from));
                let partition = offer.partition;
                let epoch = offer.epoch;
                let rejection = self.step_with_reply(index, Input::Offered { op: OFFERED, offer }, tally)?;

                if let Some((from, reason)) = sender.zip(rejection) {
                    self.post(from, self.now, InboxItem::OfferRejected { partition, epoch, reason });
                }

                return Ok(());
            }
            InboxItem::OfferRejected { partition, epoch, reason } => Input::OfferRefused { partition, epoch, reason },
        };

        self.step(index, input, tally)
    }

    /// Advances time. If a node renewed its lease one heartbeat ago and has nothing else due, its heartbeat is sent,
    /// acknowledged and observed within this move.
    ///
    /// Such a renewal changes no decision. For the whole heartbeat interval, it and the previous one agree on whether
    /// the node may act, claim or evict, and on whether others find it silent. Its order relative to other events at
    /// this instant is therefore irrelevant.
    fn tick(&mut self, heartbeat_fault: Option<(usize, HeartbeatFate)>, tally: &mut Tally) -> Result<(), String> {
        let Some(next) = self.next_instant() else { return Ok(()) };

        self.now = next;
        let mut seen = Vec::new();
        for index in 0..self.nodes.len() {
            let fate =
                heartbeat_fault.filter(|(node, _)| *node == index).map_or(HeartbeatFate::Acked, |(_, fate)| fate);

            if self.nodes[index].runs() && self.nodes[index].is_due(self.now) {
                seen.extend(self.renew_inline(index, fate, tally)?);
            }
        }

        for update in seen {
            self.publish_lease(&update, true, tally)?;
        }

        Ok(())
    }

    /// Performs a node's due action if it is only a plain lease renewal.
    fn renew_inline(&mut self, index: usize, fate: HeartbeatFate, tally: &mut Tally) -> Result<Option<Update>, String> {
        let mut node = Node::clone(&self.nodes[index]);
        let Some(machine) = &mut node.machine else { return Ok(None) };

        let actions = machine.handle(self.now, [Input::Wake]);
        let [Action::Cas { op, key, expected, record, heartbeat: true, timeout, .. }] = &actions[..] else {
            return Ok(None);
        };

        if !self.is_plain_renewal(index, key, *expected, record) {
            return Ok(None);
        }

        self.nodes[index] = SharedPart::new(node);
        let mut write = self.new_write(index, *op, key.clone(), *expected, record.clone(), *timeout);

        match fate {
            HeartbeatFate::Acked => return self.complete_renewal(write, tally).map(Some),
            HeartbeatFate::Pausing => self.pause(index, tally),
            HeartbeatFate::Deferred => write = self.time_out(write, tally),
        }

        self.forget_counts(index);
        self.writes.push(write);
        Ok(None)
    }

    /// Whether this write renews a lease that its holder renewed one heartbeat ago, with no other write to that key in
    /// flight.
    pub(super) fn is_plain_renewal(&self, index: usize, key: &Key, expected: Revision, record: &Record) -> bool {
        let (Key::Lease(name), Record::Lease(lease)) = (key, record) else { return false };

        let fresh = self.kv.leases_written.get(name).is_some_and(|at| self.now.since(*at) <= HEARTBEAT);
        let alone = !self.writes.iter().any(|write| write.key == *key);
        let own = *name == self.nodes[index].name && lease.state == LeaseState::Live;

        own && fresh && alone && self.kv.revision(key) == expected
    }
}
