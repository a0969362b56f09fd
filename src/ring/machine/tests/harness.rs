//! Test harness that drives one machine step by step, with a millisecond clock and a store that only counts revisions.
//!
//! Each action is rendered as short text so that tests can compare whole action lists. Routes are dropped and events
//! are collected separately ([`Harness::events`]).

use std::time::Duration;

use uuid::Uuid;

use super::world::brief;
use crate::coord::Update;
use crate::coord::{
    CasError, Claim, ClaimState, Key, Lease, LeaseState, Member, MemberFacts, MemberState, PlanMember, PlanRecord,
    Record, Revision, RingConfig, WatchScope,
};
use crate::ring::event::Event;
use crate::ring::io::{Action, CopySet, IncarnationOutcome, Input, Offer, OpId, RefillRequest};
use crate::ring::machine::Machine;
use crate::ring::machine::generation::restore::{self, Inheritance};
use crate::ring::machine::lifecycle::shutdown;
use crate::ring::machine::state::PartitionPhase;
use crate::ring::metadata_backup::MetadataBackup;
use crate::ring::settings::{Identity, PreviousMembership, Timing};
use crate::types::{Epoch, Generation, Incarnation, NodeId, NodeName, PartitionCount, PartitionId, Time};

/// The lease used here, in milliseconds.
pub(super) const LEASE_MS: u64 = 1200;
/// Time between heartbeats.
pub(super) const HEARTBEAT_MS: u64 = LEASE_MS / 6;

/// Why a node has not come to rest, as the rest of a sentence about it.
pub(super) fn unsettled_reason(machine: &Machine) -> Option<String> {
    let state = &machine.state;
    if state.is_draining() {
        return Some("still drains".to_owned());
    }

    if !state.has_joined() || !state.may_act() {
        return Some("has not joined, or is suspended".to_owned());
    }

    state.identity.partitions.ids().find_map(|partition| match &state.slot(partition).phase {
        PartitionPhase::Moving(handoff) => Some(format!("moves partition {partition}: {handoff:?}")),
        _ => None,
    })
}

/// A write whose result has not been delivered yet.
#[derive(Debug, Clone)]
pub(super) struct PendingWrite {
    pub(super) op: OpId,
    pub(super) key: Key,
    pub(super) record: Record,
}

/// The machine of node `n1` and its outstanding operations.
pub(super) struct Harness {
    pub(super) machine: Machine,
    pub(super) now_ms: u64,
    pub(super) last_revision: u64,
    pub(super) pending: Vec<PendingWrite>,
    pub(super) hooks: Vec<OpId>,
    pub(super) events: Vec<Event>,
    pub(super) refills: Vec<RefillRequest>,
    pub(super) unsubscribe_requested: bool,
    /// The operation ID of the last `Replicate` action.
    pub(super) replicated: OpId,
}

/// A node of the first generation that does not replicate.
pub(super) fn identity(node: NodeName, incarnation_id: Uuid, partitions: PartitionCount) -> Identity {
    Identity {
        node,
        incarnation_id,
        generation: Generation::new(1),
        partitions,
        zone: None,
        weight: 1,
        http: None,
        facts: MemberFacts::default(),
        replicates: false,
        former: None,
    }
}

pub(super) fn name(text: &str) -> NodeName {
    NodeName::new(text).unwrap()
}

pub(super) fn own_uuid() -> Uuid {
    Uuid::from_u128(1)
}

/// All IDs share the harness's UUID, so `id("n1", 1)` is the machine's own first incarnation.
pub(super) fn id(node: &str, start: u64) -> NodeId {
    NodeId { node: name(node), incarnation: Incarnation { start, id: own_uuid() } }
}

pub(super) fn timing() -> Timing {
    Timing {
        hook_limit: Duration::from_secs(5),
        backoff: Duration::from_millis(100),
        linger: Duration::from_secs(1),
        ..Timing::for_lease(Duration::from_millis(LEASE_MS))
    }
}

pub(super) fn lease(node: &str, start: u64, beat: u64, state: LeaseState) -> (Key, Record) {
    let lease = Lease { incarnation: id(node, start).incarnation, state, beat, lease_ms: LEASE_MS, resumed: None };
    (Key::Lease(name(node)), Record::Lease(lease))
}

pub(super) fn member(node: &str, start: u64, since: u64) -> (Key, Record) {
    let member = Member {
        incarnation: id(node, start).incarnation,
        since: Revision(since),
        state: MemberState::Active,
        zone: None,
        weight: 1,
        http: None,
        facts: MemberFacts::default(),
        excluded: Vec::new(),
        replicates: false,
        return_ms: 0,
    };

    (Key::Member(name(node)), Record::Member(member))
}

pub(super) fn claim(partition: u16, owner: NodeId, epoch: u64, state: ClaimState) -> (Key, Record) {
    let replicas = if state == ClaimState::Released { Vec::new() } else { vec![owner.clone()] };
    let claim = Claim::new(Generation::new(1), Epoch::new(epoch), owner, replicas, state);
    (Key::Own(PartitionId::new(partition)), Record::Own(claim))
}

/// A plan with these members (and their `since` revisions). `rows` lists each partition's owner, or `-` for none.
pub(super) fn plan(version: u64, members: &[(NodeId, u64)], gone: &[NodeId], rows: &str) -> (Key, Record) {
    let member = |(id, since): &(NodeId, u64)| PlanMember {
        id: id.clone(),
        since: Revision(*since),
        draining: false,
        zone: None,
        weight: 1,
        excluded: Vec::new(),
        replicates: false,
        return_ms: 0,
    };

    let row = |text: &str| if text == "-" { Vec::new() } else { vec![name(text)] };
    let plan = PlanRecord {
        version,
        author: members.first().map_or(id("n1", 1), |(id, _)| id.clone()),
        generation: Generation::new(1),
        members: members.iter().map(member).collect(),
        gone: gone.to_vec(),
        rows: rows.split(' ').map(row).collect(),
        config: RingConfig::default(),
        kept: Vec::new(),
        resumed_from: None,
    };

    (Key::Plan, Record::Plan(plan))
}

impl Harness {
    pub(super) fn new(partitions: u16) -> Self {
        Self::with(partitions, timing())
    }

    pub(super) fn with(partitions: u16, timing: Timing) -> Self {
        Self::build(partitions, timing, false, Generation::new(1))
    }

    /// Like `joined`, with replication.
    pub(super) fn with_replicas(partitions: u16, records: Vec<(Key, Record)>) -> Self {
        let mut harness = Self::build(partitions, timing(), true, Generation::new(1));
        harness.join(records);
        harness
    }

    /// Like `with_replicas`, for a node that announces `version` and has this incarnation ID.
    pub(super) fn announcing(version: &str, incarnation_id: Uuid, records: Vec<(Key, Record)>) -> Self {
        let mut harness = Self::build(1, timing(), true, Generation::new(1));
        harness.machine.state.identity.facts = MemberFacts::from_version(version);
        harness.machine.state.identity.incarnation_id = incarnation_id;
        harness.join(records);

        harness
    }

    /// A node in generation 2, after metadata loss.
    pub(super) fn after_reset(partitions: u16) -> Self {
        Self::build(partitions, timing(), false, Generation::new(2))
    }

    /// Like `after_reset`, with replication. `former` is what the node knew of generation 1.
    pub(super) fn after_reset_with_replicas(former: Option<PreviousMembership>) -> Self {
        let mut harness = Self::build(1, timing(), true, Generation::new(2));
        harness.machine.state.identity.former = former;
        harness
    }

    /// Gives the machine the records remembered by its previous incarnation.
    pub(super) fn remember(&mut self, remembered: MetadataBackup) {
        restore::seed(&mut self.machine.state, Inheritance { backup: remembered, ..Inheritance::default() });
    }

    /// The node's own lease, as last acknowledged.
    pub(super) fn own_lease(&self) -> Update {
        let seen = &self.machine.state.view.leases[&name("n1")];
        Update { key: Key::Lease(name("n1")), revision: seen.revision, record: Record::Lease(seen.record.clone()) }
    }

    fn build(partitions: u16, timing: Timing, replicates: bool, generation: Generation) -> Self {
        let partitions = PartitionCount::new(partitions).unwrap();
        let identity = Identity { generation, replicates, ..identity(name("n1"), own_uuid(), partitions) };
        let machine = Machine::new(identity, timing, Time::ZERO);
        Self {
            machine,
            now_ms: 0,
            last_revision: 0,
            pending: Vec::new(),
            hooks: Vec::new(),
            events: Vec::new(),
            refills: Vec::new(),
            unsubscribe_requested: false,
            replicated: OpId(0),
        }
    }

    /// A node `n1` that holds its lease  in a ring with these records.
    pub(super) fn joined(partitions: u16, records: Vec<(Key, Record)>) -> Self {
        let mut harness = Self::new(partitions);
        harness.join(records);
        harness
    }

    pub(super) fn join(&mut self, records: Vec<(Key, Record)>) {
        let (leases, ring): (Vec<_>, Vec<_>) = records.into_iter().partition(|(key, _)| matches!(key, Key::Lease(_)));
        let leases: Vec<Update> = leases.into_iter().map(|record| self.put(record)).collect();
        let ring: Vec<Update> = ring.into_iter().map(|record| self.put(record)).collect();
        let own = leases.iter().filter(|update| update.key == Key::Lease(name("n1"))).cloned().collect();

        self.feed(Input::LeaseSnapshot { all: false, leases: own });
        self.feed(Input::RingSnapshot(ring));
        self.ack_after_watch("lease.n1");
        self.feed(Input::LeaseSnapshot { all: true, leases });
        self.ack_after_watch("member.n1");
    }

    /// Gives a record the next revision.
    pub(super) fn put(&mut self, (key, record): (Key, Record)) -> Update {
        self.last_revision += 1;
        Update { key, revision: Revision(self.last_revision), record }
    }

    pub(super) fn feed(&mut self, input: Input) -> Vec<String> {
        let actions = self.machine.handle(Time::from_nanos(self.now_ms * 1_000_000), [input]);
        actions.into_iter().filter_map(|action| self.record_action(action)).collect()
    }

    pub(super) fn wake_at(&mut self, ms: u64) -> Vec<String> {
        self.now_ms = ms;
        self.feed(Input::Wake)
    }

    /// Writes a record and delivers it through the watch.
    pub(super) fn see(&mut self, record: (Key, Record)) -> Vec<String> {
        let update = self.put(record);
        self.see_at(update)
    }

    pub(super) fn see_at(&mut self, update: Update) -> Vec<String> {
        let lease = matches!(update.key, Key::Lease(_));
        self.feed(if lease { Input::LeaseChange(update) } else { Input::RingChange(update) })
    }

    fn take_pending(&mut self, key: &str) -> PendingWrite {
        let at = self.pending.iter().position(|pending| pending.key.text() == key);
        self.pending.remove(at.unwrap_or_else(|| panic!("no write of {key} is in flight: {:?}", self.pending)))
    }

    /// Acknowledges the oldest pending write of `key`.
    pub(super) fn ack(&mut self, key: &str) -> Vec<String> {
        let PendingWrite { op, key, record, .. } = self.take_pending(key);
        let revision = self.put((key, record)).revision;
        self.feed(Input::Cas { op, result: Ok(revision) })
    }

    /// Like `ack`, but the watch delivers the record before the acknowledgement.
    pub(super) fn ack_after_watch(&mut self, key: &str) -> Vec<String> {
        let PendingWrite { op, key, record, .. } = self.take_pending(key);
        let update = self.put((key, record));
        let revision = update.revision;
        let mut actions = self.see_at(update);

        actions.extend(self.feed(Input::Cas { op, result: Ok(revision) }));
        actions
    }

    /// Like `ack`, but the watch delivers a `later` record before the acknowledgement.
    pub(super) fn ack_after(&mut self, key: &str, later: (Key, Record)) -> Vec<String> {
        let PendingWrite { op, key, record, .. } = self.take_pending(key);
        let revision = self.put((key, record)).revision;
        self.see(later);

        self.feed(Input::Cas { op, result: Ok(revision) })
    }

    pub(super) fn fail(&mut self, key: &str, error: CasError) -> Vec<String> {
        let op = self.take_pending(key).op;
        self.feed(Input::Cas { op, result: Err(error) })
    }

    /// Completes the oldest running hook.
    pub(super) fn hook(&mut self, result: Result<(), &str>) -> Vec<String> {
        self.end_hook(result.map_err(|reason| reason.to_owned().into()))
    }

    /// Like `hook`, for a failure of any kind.
    pub(super) fn end_hook(&mut self, result: Result<(), crate::ring::StepFailure>) -> Vec<String> {
        let op = self.hooks.remove(0);
        self.feed(Input::Hook { op, result })
    }

    pub(super) fn offer(&mut self, partition: u16, epoch: u64, revision: u64, from: NodeId) -> Vec<String> {
        let partition = PartitionId::new(partition);
        let epoch = Epoch::new(epoch);
        let revision = Revision(revision);

        self.feed(Input::Offered {
            op: OpId(1 << 62),
            offer: Offer { partition, epoch, revision, from, replicas: Vec::new() },
        })
    }

    /// Makes the node release its lease immediately.
    pub(super) fn give_up(&mut self, reason: &str) -> Vec<String> {
        shutdown::give_up(&mut self.machine.state, IncarnationOutcome::GaveUp(reason.to_owned()));
        self.feed(Input::Wake)
    }

    /// Advances to `ms`, acknowledging each heartbeat. Returns the actions unrelated to heartbeats.
    pub(super) fn heartbeat_until(&mut self, ms: u64) -> Vec<String> {
        let mut others = Vec::new();
        while let Some(at) = self.machine.next_wake() {
            let at = at.as_nanos().div_ceil(1_000_000);
            if at > ms {
                break;
            }

            others.extend(self.wake_at(at));

            if self.pending.iter().any(|pending| pending.key.text() == "lease.n1") {
                others.extend(self.ack("lease.n1"));
            }
        }

        self.now_ms = ms;
        others.extend(self.feed(Input::Wake));
        others.retain(|action| !action.starts_with("gate until") && !action.starts_with("cas lease.n1"));

        others
    }

    fn record_action(&mut self, action: Action) -> Option<String> {
        Some(match action {
            Action::Cas { op, key, expected, record, subscribe, .. } => {
                let subscribe = if subscribe.is_some() { " +subscribe" } else { "" };
                let text = format!("cas {}@{} {}{subscribe}", key.text(), expected.0, brief(&record));
                self.pending.push(PendingWrite { op, key, record });

                text
            }
            Action::Emit(event) => {
                self.events.push(event);
                return None;
            }
            Action::Refill(request) => {
                self.refills.push(request);
                return None;
            }
            Action::Route { .. } | Action::Vacancy { .. } => return None,
            Action::BeginGrace { partition, epoch, .. } => format!("grace {partition} e{epoch}"),
            Action::CancelGrace { partition } => format!("cancel grace {partition}"),
            Action::WatchLeases(WatchScope::AllLeases) => "watch all leases".to_owned(),
            Action::WatchLeases(WatchScope::Leases(names)) => format!("watch leases {names:?}"),
            Action::WatchLeases(WatchScope::Ring | WatchScope::Routes | WatchScope::Members) => "watch ring".to_owned(),
            Action::OpenGate(until) => format!("gate until {}", until.as_nanos() / 1_000_000),
            Action::CloseGate => "gate closed".to_owned(),
            Action::Park { partition, epoch } => format!("park {partition} e{epoch}"),
            Action::Serve { partition, epoch } => format!("serve {partition} e{epoch}"),
            Action::Forward { partition } => format!("forward {partition}"),
            Action::Revoke { partition } => format!("revoke {partition}"),
            Action::Unsubscribe { partition } => format!("unsubscribe {partition}"),
            Action::Discard { partition } => format!("discard {partition}"),
            Action::Transfer { partition, epoch, to, .. } => format!("transfer {partition} e{epoch} to {to}"),
            Action::SendOffer { to, offer } => {
                let set = if offer.replicas.is_empty() {
                    String::new()
                } else {
                    format!(" of {}", ids_text(&offer.replicas))
                };

                format!("offer {} e{} @{} to {to}{set}", offer.partition, offer.epoch, offer.revision.0)
            }
            Action::AnswerOffer { result, .. } => format!("answer {result:?}"),
            Action::OnOwn { op, grants, origin } => {
                self.hooks.push(op);
                format!("on_own {} {origin:?}", grants_text(&grants))
            }
            Action::OnRelease { op, grants, why } => {
                self.hooks.push(op);
                format!("on_release {} {why:?}", grants_text(&grants))
            }
            Action::LetGo { .. } => {
                self.unsubscribe_requested = true;
                return None;
            }
            Action::Replicate { op, partition, epoch, copies } => {
                self.replicated = op;
                format!("replicate {partition} e{epoch} {}", replica_set_text(&copies))
            }
            Action::Recover { partition, epoch, survivors, .. } => {
                format!("recover {partition} e{epoch} from {}", ids_text(&survivors))
            }
            Action::Copy { partition, epoch, wanted } => {
                format!("{} copy {partition} e{epoch}", if wanted { "keep" } else { "drop" })
            }
            Action::Finish(outcome) => format!("finish {outcome:?}"),
        })
    }
}

fn ids_text(ids: &[NodeId]) -> String {
    let text: Vec<String> = ids.iter().map(ToString::to_string).collect();
    text.join(" ")
}

fn replica_set_text(set: &CopySet) -> String {
    let CopySet { in_sync, pending, learners, factor, .. } = set;
    let pending = pending.as_ref().map(|pending| format!(" -> {}", ids_text(pending))).unwrap_or_default();
    let learners = if learners.is_empty() { String::new() } else { format!(" + {}", ids_text(learners)) };

    format!("{}{pending}{learners} of {factor}", ids_text(in_sync))
}

fn grants_text(grants: &[(PartitionId, Epoch)]) -> String {
    let text: Vec<String> = grants.iter().map(|(partition, epoch)| format!("{partition}:e{epoch}")).collect();
    text.join(" ")
}

/// The error of a write that timed out.
pub(super) fn no_response() -> CasError {
    CasError::Unknown("no answer in time".to_owned())
}
