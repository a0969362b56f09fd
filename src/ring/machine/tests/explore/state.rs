//! One state of the explored ring: the machines, the store and everything in flight.
//!
//! `State::settled` builds a scenario's initial state, which `transitions` and `executor` then modify. Cloning is
//! cheap, because parts that a move does not change are shared.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use uuid::Uuid;

use super::coverage::Tally;
use super::fingerprint::{self, EPOCHS, LEASES, OPS, REVISIONS, TIMES, VERSIONS};
use super::shared_part::SharedPart;
use crate::coord::{
    CasError, Claim, ClaimState, Key, Lease, MemberFacts, OnLoss, PlanRecord, Record, Revision, RingConfig, Update,
    WatchScope,
};
use crate::ring::io::{Input, Offer, OpId, RecoveryTerms, RefillRequest};
use crate::ring::machine::Machine;
use crate::ring::machine::tests::harness::identity;
use crate::ring::machine::tests::invariants::{Checker, GroundTruth};
use crate::ring::settings::{Identity, Timing};
use crate::types::{Consistency, Epoch, Generation, Incarnation, NodeId, NodeName, PartitionCount, PartitionId, Time};

/// One millisecond in nanoseconds: the resolution of simulated time.
pub(super) const MS: u64 = 1_000_000;
/// Heartbeat interval.
pub(super) const HEARTBEAT: Duration = Duration::from_millis(4);
/// Six heartbeat intervals.
pub(super) const LEASE: Duration = Duration::from_millis(24);
/// Two initial nodes and one that joins.
pub(super) const NODES: usize = 3;
/// The fewest partitions that let every node both lose and gain one.
pub(super) const PARTITIONS: PartitionCount = PartitionCount::new(2).unwrap();

/// How many more times each kind of event may occur.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct Budget {
    pub(super) joins: u8,
    pub(super) crashes: u8,
    pub(super) pauses: u8,
    pub(super) timeouts: u8,
    pub(super) drains: u8,
    pub(super) declines: u8,
    pub(super) withdrawals: u8,
    pub(super) restarts: u8,
}

/// The parameters of an exploration.
#[derive(Debug, Clone, Copy)]
pub(super) struct Scenario {
    pub(super) name: &'static str,
    pub(super) budget: Budget,
    /// Number of nodes that own partitions initially.
    pub(super) owners: usize,
    /// Weight of the joining node; the others have weight 1. With 2 it gets one partition, with 8 both.
    pub(super) weight: u32,
    /// Maximum delivery delay, in milliseconds.
    pub(super) lag_ms: u64,
    /// Whether an evicted node restarts as a new incarnation.
    pub(super) returns: bool,
    /// Whether pending messages are delivered in one fixed order: see `transitions`.
    pub(super) fixed_order: bool,
    /// The version that each node announces, in a ring that replicates.
    pub(super) versions: Option<[&'static str; NODES]>,
    /// Whether the nodes have data directories, in a ring with `quorum` and `on-loss wait`.
    pub(super) has_disks: bool,
}

/// How the RPC server handles requests for a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Hash)]
pub(super) enum SimSlotMode {
    #[default]
    Forward,
    Park {
        running: bool,
    },
    Serve,
}

/// A partition's state on one node.
#[derive(Debug, Clone, Copy, Default, Hash)]
pub(super) struct SimPartition {
    pub(super) mode: SimSlotMode,
    pub(super) grant: Option<Epoch>,
}

/// An item that a watch delivers to a node.
#[derive(Debug, Clone, Hash)]
#[allow(clippy::large_enum_variant, reason = "few of them are alive at a time")]
pub(super) enum SimWatchItem {
    LeaseSnapshot { all: bool, updates: Vec<Update> },
    LeaseChange(Update),
    RingSnapshot(Vec<Update>),
    RingChange(Update),
}

/// An input in flight to a node, other than a watch item.
#[derive(Debug, Clone, Hash)]
pub(super) enum InboxItem {
    /// The result of a write. After the deadline the node may already have timed out.
    WriteResult {
        op: OpId,
        result: Result<Revision, CasError>,
        deadline: Time,
    },
    /// `on_own` or `on_release` returns.
    HookEnds {
        op: OpId,
    },
    /// No request is executing in the partition any more.
    Idle {
        partition: PartitionId,
        epoch: Epoch,
    },
    /// The state has reached the target, unless the target is gone.
    Transferred {
        to: NodeId,
        partition: PartitionId,
        epoch: Epoch,
    },
    /// A follower has caught up, unless it is gone.
    CaughtUp {
        partition: PartitionId,
        epoch: Epoch,
        node: NodeId,
        op: OpId,
    },
    Recovered {
        partition: PartitionId,
        epoch: Epoch,
        survivors: Vec<NodeId>,
        terms: Option<RecoveryTerms>,
    },
    Refilled(RefillRequest),
    LetGone,
    Offered(Offer),
    OfferRejected {
        partition: PartitionId,
        epoch: Epoch,
        reason: String,
    },
}

impl InboxItem {
    /// The node whose response this is.
    pub(super) fn responder(&self) -> Option<&NodeId> {
        match self {
            Self::Transferred { to, .. } | Self::Refilled(RefillRequest { to, .. }) => Some(to),
            Self::CaughtUp { node, .. } => Some(node),
            _ => None,
        }
    }
}

/// An item with the earliest and latest time of its delivery.
#[derive(Debug, Clone, Hash)]
pub(super) struct TimedDelivery<T> {
    /// The earliest delivery time.
    pub(super) from: Time,
    /// The latest delivery time.
    pub(super) by: Time,
    pub(super) item: T,
}

/// A simulated process.
#[derive(Debug, Clone)]
pub(super) struct Node {
    pub(super) name: NodeName,
    /// Counts the incarnations of this node.
    pub(super) session: u32,
    /// `None` before the process starts and after it ends.
    pub(super) machine: Option<Machine>,
    pub(super) paused: bool,
    /// The node may execute requests until this time.
    pub(super) gate: Time,
    pub(super) partitions: [SimPartition; PARTITIONS.get() as usize],
    pub(super) scope: Option<WatchScope>,
    /// Delivered in stream order.
    pub(super) ring: VecDeque<TimedDelivery<SimWatchItem>>,
    pub(super) leases: VecDeque<TimedDelivery<SimWatchItem>>,
    /// Delivered in any order.
    pub(super) inbox: Vec<TimedDelivery<InboxItem>>,
}

impl Node {
    pub(super) fn id(&self) -> Option<NodeId> {
        self.machine.as_ref()?.id()
    }

    pub(super) fn runs(&self) -> bool {
        self.machine.is_some() && !self.paused
    }

    pub(super) fn is_due(&self, now: Time) -> bool {
        self.machine.as_ref().and_then(Machine::next_wake).is_some_and(|at| at <= now)
    }

    /// The node and epoch, if requests for the partition can execute. A paused process counts, because its requests may
    /// be partly executed.
    pub(super) fn executes(&self, partition: PartitionId, now: Time) -> Option<(NodeId, Epoch)> {
        let part = &self.partitions[partition.index()];
        let runs = matches!(part.mode, SimSlotMode::Serve | SimSlotMode::Park { running: true });
        if !runs || now >= self.gate {
            return None;
        }

        let epoch = part.grant?;

        Some((self.id()?, epoch))
    }
}

/// A write in flight to the store.
#[derive(Debug, Clone, Hash)]
pub(super) struct InFlightWrite {
    pub(super) process: usize,
    pub(super) session: u32,
    pub(super) op: OpId,
    pub(super) key: Key,
    pub(super) expected: Revision,
    pub(super) record: Record,
    /// The latest time of arrival at the store.
    pub(super) by: Time,
    /// When the writer times out.
    pub(super) deadline: Time,
    /// The writer has stopped waiting: the write may be applied at any later time, or never.
    pub(super) stray: bool,
}

/// The simulated store. Revisions increase per key. Lease creations are totally ordered, which gives the nodes their
/// seniority.
#[derive(Debug, Clone, Default)]
pub(super) struct Kv {
    pub(super) records: BTreeMap<Key, (Revision, Record)>,
    /// The incarnations that any held claim has named, in a scenario with disks.
    pub(super) former_members: BTreeSet<(PartitionId, NodeId)>,
    pub(super) leases_written: BTreeMap<NodeName, Time>,
    /// Number of writes to each lease since its creation, in order of creation.
    pub(super) lease_write_counts: Vec<u64>,
}

impl GroundTruth for Kv {
    fn claim(&self, partition: PartitionId) -> Option<&Claim> {
        match &self.records.get(&Key::Own(partition))?.1 {
            Record::Own(claim) => Some(claim),
            _ => None,
        }
    }

    fn lease(&self, node: &NodeName) -> Option<&Lease> {
        match &self.records.get(&Key::Lease(node.clone()))?.1 {
            Record::Lease(lease) => Some(lease),
            _ => None,
        }
    }
}

/// Whether a watch of `scope` follows the lease of `node`.
pub(super) fn follows(scope: &WatchScope, node: &NodeName) -> bool {
    match scope {
        WatchScope::AllLeases => true,
        WatchScope::Leases(names) => names.contains(node),
        WatchScope::Ring | WatchScope::Routes | WatchScope::Members => false,
    }
}

impl Kv {
    pub(super) fn revision(&self, key: &Key) -> Revision {
        self.records.get(key).map_or(Revision::NONE, |(revision, _)| *revision)
    }

    /// The revision of the next write of `key`.
    fn next_revision(&mut self, key: &Key, record: &Record) -> Revision {
        let current = self.revision(key).0;
        let Record::Lease(lease) = record else {
            let number = fingerprint::key_number(key);
            return Revision((REVISIONS | number << 32).max(current) + 1);
        };

        let Key::Lease(node) = key else { return Revision(current + 1) };

        if self.lease(node).is_some_and(|before| before.incarnation == lease.incarnation) {
            let creation_index = fingerprint::creation_index(current);
            self.lease_write_counts[creation_index] += 1;
            return Revision(current + 1);
        }

        self.lease_write_counts.push(0);
        Revision(LEASES | (self.lease_write_counts.len() as u64 - 1) << 32)
    }

    pub(super) fn put(&mut self, key: &Key, record: &Record, now: Time) -> Revision {
        let revision = self.next_revision(key, record);
        self.records.insert(key.clone(), (revision, record.clone()));

        if let Key::Lease(node) = key {
            self.leases_written.insert(node.clone(), now);
        }

        revision
    }

    pub(super) fn snapshot(&self, wanted: impl Fn(&Key) -> bool) -> Vec<Update> {
        let wanted = self.records.iter().filter(|(key, _)| wanted(key));
        wanted
            .map(|(key, (revision, record))| Update { key: key.clone(), revision: *revision, record: record.clone() })
            .collect()
    }
}

/// A complete state of the model.
#[derive(Debug, Clone)]
pub(super) struct State {
    pub(super) now: Time,
    pub(super) nodes: [SharedPart<Node>; NODES],
    pub(super) kv: SharedPart<Kv>,
    pub(super) writes: Vec<InFlightWrite>,
    /// The joins and faults that may still occur.
    pub(super) budget: Budget,
    pub(super) checker: SharedPart<Checker>,
    pub(super) scenario: &'static Scenario,
}

pub(super) fn timing() -> Timing {
    // Hooks never run long enough to cost the lease here; the `world` simulation covers that.
    let never = Duration::from_secs(1000);
    Timing {
        join_debounce: HEARTBEAT,
        move_timeout: HEARTBEAT * 3,
        hook_slow: never,
        hook_limit: never,
        // A drain that is stuck must not end.
        drain_timeout: never,
        let_go_limit: never,
        linger: HEARTBEAT,
        backoff: HEARTBEAT,
        backoff_max: HEARTBEAT,
        ..Timing::for_lease(LEASE)
    }
}

fn former_owner() -> NodeId {
    let incarnation = Incarnation { start: 1, id: Uuid::from_u128(u128::MAX) };
    NodeId { node: NodeName::new("n0").expect("a name"), incarnation }
}

/// The store of a ring that ran before and released its partitions, so that epochs and plan versions start at their
/// `fingerprint` base values.
fn initial_store(has_disks: bool) -> Kv {
    let mut kv = Kv::default();
    let generation = Generation::new(1);
    let owner = former_owner();

    for partition in PARTITIONS.ids() {
        let epoch = Epoch::new(EPOCHS | u64::from(partition.get()) << 32);
        let claim = Claim::new(generation, epoch, owner.clone(), Vec::new(), ClaimState::Released);
        kv.put(&Key::Own(partition), &Record::Own(claim), Time::ZERO);
    }

    let members = Vec::new();
    let gone = Vec::new();
    let mut config = RingConfig::default();
    config.consistency = if has_disks { Consistency::Quorum } else { config.consistency };
    let kept = Vec::new();
    let rows = vec![Vec::new(); usize::from(PARTITIONS.get())];
    let plan = PlanRecord {
        version: VERSIONS,
        author: owner,
        generation,
        members,
        gone,
        rows,
        config,
        kept,
        resumed_from: None,
    };

    kv.put(&Key::Plan, &Record::Plan(plan), Time::ZERO);
    kv
}

impl State {
    /// The initial state: the owners have their shares and nothing is in flight.
    pub(super) fn settled(scenario: &'static Scenario) -> Self {
        let node = |number: usize| Node {
            name: NodeName::new(format!("n{number}")).expect("a name"),
            session: 0,
            machine: None,
            paused: false,
            gate: Time::ZERO,
            partitions: Default::default(),
            scope: None,
            ring: VecDeque::new(),
            leases: VecDeque::new(),
            inbox: Vec::new(),
        };

        let mut state = Self {
            now: Time::from_nanos(TIMES + 1000 * MS),
            nodes: std::array::from_fn(|index| SharedPart::new(node(index + 1))),
            kv: SharedPart::new(initial_store(scenario.has_disks)),
            writes: Vec::new(),
            budget: Budget::default(),
            checker: SharedPart::new(Checker::default()),
            scenario,
        };

        let mut tally = Tally::default();
        for index in 0..scenario.owners {
            state.start(index, &mut tally).expect("a start");
            state.run_without_faults(&mut tally);
        }

        // The initial partitions could not have started with this policy.
        if scenario.has_disks {
            state.wait_for_lost_partitions(&mut tally);
        }

        assert_eq!(state.unconverged_reason(), None, "the initial ring has not converged");
        state.budget = scenario.budget;
        state
    }

    fn run_without_faults(&mut self, tally: &mut Tally) {
        for _ in 0..300 {
            let first = self.moves().first().copied().expect("time can always advance");
            *self = self.after(first, tally).expect("no invariant is broken");
        }
    }

    fn wait_for_lost_partitions(&mut self, tally: &mut Tally) {
        let mut config = RingConfig::default();
        config.consistency = Consistency::Quorum;
        config.on_loss = OnLoss::Wait;

        let record = Record::Config(Ok(config));
        let revision = self.kv.make_mut().put(&Key::Config, &record, self.now);

        self.publish(&Update { key: Key::Config, revision, record }, tally).expect("a change of the settings");
        self.run_without_faults(tally);
    }

    /// Starts a new incarnation of a node.
    pub(super) fn start(&mut self, index: usize, tally: &mut Tally) -> Result<(), String> {
        let now = self.now;
        let node = self.nodes[index].make_mut();
        node.session += 1;

        let incarnation = (index as u64) << 8 | u64::from(node.session);
        let storage_id = if self.scenario.has_disks { index as u64 + 1 } else { 0 };
        let identity = Identity {
            weight: if index + 1 == NODES { self.scenario.weight } else { 1 },
            facts: MemberFacts::from_version(self.scenario.versions.map_or("", |versions| versions[index])),
            replicates: self.scenario.versions.is_some(),
            ..identity(node.name.clone(), Uuid::from_u64_pair(storage_id, incarnation), PARTITIONS)
        };

        let mut machine = Machine::new(identity, timing(), now);
        machine.state.last_op = OPS | incarnation << 32;
        machine.state.refills.retry_delay = HEARTBEAT;

        let scope = machine.first_scope();
        node.machine = Some(machine);

        let updates = self.kv.snapshot(|key| !matches!(key, Key::Lease(_)));
        self.watch(index, SimWatchItem::RingSnapshot(updates));
        self.watch_leases(index, scope);

        self.step(index, Input::Connection(true), tally)
    }

    pub(super) fn machine_of(&self, id: &NodeId) -> Option<&Machine> {
        self.nodes.iter().find(|node| node.id().as_ref() == Some(id))?.machine.as_ref()
    }

    /// The latest delivery time of a message sent now.
    pub(super) fn delivery_deadline(&self) -> Time {
        self.now + Duration::from_millis(self.scenario.lag_ms)
    }

    pub(super) fn watch(&mut self, index: usize, item: SimWatchItem) {
        let from = self.now;
        let by = self.delivery_deadline();
        self.nodes[index].make_mut().ring.push_back(TimedDelivery { from, by, item });
    }

    pub(super) fn watch_leases(&mut self, index: usize, scope: WatchScope) {
        let updates = self.kv.snapshot(|key| matches!(key, Key::Lease(node) if follows(&scope, node)));
        let from = self.now;
        let by = self.delivery_deadline();
        let all = scope == WatchScope::AllLeases;
        let node = self.nodes[index].make_mut();

        node.scope = Some(scope);
        node.leases = VecDeque::from([TimedDelivery { from, by, item: SimWatchItem::LeaseSnapshot { all, updates } }]);
    }

    pub(super) fn post(&mut self, index: usize, from: Time, item: InboxItem) {
        let by = from.max(self.now) + Duration::from_millis(self.scenario.lag_ms);
        self.nodes[index].make_mut().inbox.push(TimedDelivery { from, by, item });
    }
}
