//! The ring of a run, its processes and its active faults.
//!
//! Starts processes and provides nodes to send requests through. `acts` applies the scheduled actions.

mod actions;
mod degraded;
mod links;
mod withdrawal;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use nats_ring::cache::{CacheClient, CacheConfig, CacheService, CacheStats};
use nats_ring::internals::rpc::server::ServerLimits;
use nats_ring::internals::testing::NodeProcess;
use nats_ring::node::{NodeError, Ring};
use nats_ring::service::Service;
use nats_ring::testing::{BusFaults, StoreFaults, TestNode, TestRing};
use nats_ring::types::{Clock, Consistency, KeyHash, NodeName, PartitionCount, PartitionId, Process, Time};
use tokio_util::sync::CancellationToken;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::bursts::Reached;
use crate::fault_counts::{Fired, Kind};
use crate::generator::{NodeSpec, Scenario};
use crate::history::{ProcessId, What, Witness};
use crate::load::{Figures, LIMITS};
use crate::schedule::{Action, Wires};
use crate::service::{HookFaults, Recorded};
use crate::ways::local::LocalObserver;

/// Delay before restarting a process that exited by itself.
const RESTART_AFTER: Duration = Duration::from_secs(1);
/// Capacity in bytes and maximum entry age of a near cache.
const NEAR_CACHE: (u64, Duration) = (1 << 20, Duration::from_secs(2));
/// Maximum number of concurrent nodes.
const NODES_MAX: usize = 9;

/// A running process.
pub(crate) struct Member {
    pub(crate) name: String,
    pub(crate) process: ProcessId,
    pub(crate) spec: NodeSpec,
    pub(crate) ring: Ring,
    pub(crate) hook_faults: Arc<HookFaults>,
    /// Cancelled when the process ends, to stop its callers.
    gone: CancellationToken,
    pub(crate) draining: bool,
    pub(crate) paused: bool,
    pub(crate) cut: bool,
    /// The service, for inspecting its contents.
    service: Arc<Recorded>,
    pub(crate) wedged: bool,
    /// Whether its link is slowed down.
    is_shaped: bool,
    /// In-flight calls through this node.
    calls: TaskTracker,
    /// A client with a near cache that reads through this node.
    near: Option<CacheClient>,
    /// Anti-entropy task that compares the node's replicas with their owners.
    _comparer: Option<AbortOnDropHandle<()>>,
    _sweeper: Option<AbortOnDropHandle<()>>,
}

/// A deferred step: the end of a fault, a restart or a scheduled action.
#[derive(Debug, Clone)]
pub(crate) enum End {
    Resume(ProcessId),
    Heal(ProcessId, Wires),
    Hooks(ProcessId),
    Unwedge(ProcessId),
    Fast(ProcessId),
    Unshape(ProcessId),
    Back,
    Bus,
    Leader,
    Cas,
    Watch,
    Start { name: String, spec: NodeSpec },
    Do(Action),
}

/// A node to call through, held for the duration of the call.
pub(crate) struct Through {
    pub(crate) ring: Ring,
    pub(crate) near: Option<CacheClient>,
    pub(crate) gone: CancellationToken,
    pub(crate) service: Arc<Recorded>,
    _call: TaskTrackerToken,
}

/// The state of one run.
pub(crate) struct World {
    pub(crate) ring: TestRing,
    pub(crate) scenario: Scenario,
    pub(crate) witness: Arc<Witness>,
    pub(crate) figures: Figures,
    pub(crate) keys: Vec<Bytes>,
    pub(crate) fired: Mutex<Fired>,
    began: Time,
    state: Mutex<State>,
}

struct State {
    members: Vec<Member>,
    store_faults: StoreFaults,
    bus_faults: BusFaults,
    /// Time until which a lagging watch or a slow link may still deliver updates.
    told_by: Duration,
    /// Store reads fail, so no node can start.
    unreadable: bool,
    /// The only node that actions may pick, until the faults heal.
    only_target: Option<String>,
    /// The time during which one node is slow, and the others must have recovered from that.
    recovered: Range<Duration>,
    processes: u16,
    /// Number of processes started under each name.
    of_name: BTreeMap<String, u32>,
    names: usize,
    starting: usize,
    ends: Vec<(Duration, End)>,
}

/// A node's drifting clock, matching the one that the ring creates.
struct Rated {
    inner: Arc<dyn Clock>,
    began: Time,
    rate: f64,
}

impl Clock for Rated {
    fn now(&self) -> Time {
        let now = self.inner.now();
        if self.rate == 1.0 { now } else { self.began + now.since(self.began).mul_f64(self.rate) }
    }
}

/// The bus settings without injected faults.
fn usual_bus(scenario: &Scenario) -> BusFaults {
    let delay = scenario.bus_delay;
    let subscribe = scenario.subscribe_delay;
    BusFaults { delay, delay_in: delay, subscribe, ..BusFaults::default() }
}

/// The store settings without injected faults.
fn usual_store(scenario: &Scenario) -> StoreFaults {
    StoreFaults { watch_lag: scenario.watch_lag, ..StoreFaults::default() }
}

impl World {
    pub(crate) fn new(ring: TestRing, scenario: Scenario, witness: Arc<Witness>, keys: Vec<Bytes>) -> Arc<Self> {
        let usual = usual_bus(&scenario);
        ring.set_bus_faults(usual);
        ring.set_store_faults(usual_store(&scenario));

        let state = State {
            members: Vec::new(),
            store_faults: usual_store(&scenario),
            bus_faults: usual,
            told_by: Duration::ZERO,
            unreadable: false,
            only_target: scenario.faulty_node.clone(),
            recovered: Range::default(),
            processes: 0,
            of_name: BTreeMap::new(),
            names: 0,
            starting: 0,
            ends: Vec::new(),
        };

        let figures = Figures::new(&scenario);
        let fired = Mutex::default();
        let began = ring.clock().now();

        Arc::new(Self { began, ring, scenario, witness, figures, keys, fired, state: Mutex::new(state) })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn fire(&self, kind: Kind) {
        self.fired.lock().unwrap_or_else(PoisonError::into_inner).add(kind, 1);
    }

    pub(crate) fn partition_of(&self, key: &str) -> PartitionId {
        let count = PartitionCount::new(self.scenario.partitions).expect("drawn in its range");
        KeyHash::default().partition(key.as_bytes(), count)
    }

    /// The partition of the key at this index.
    pub(crate) fn partition_of_key(&self, key: usize) -> PartitionId {
        self.ring.partition_for(&self.keys[key])
    }

    /// The configured default consistency level.
    pub(crate) fn asked_level(&self) -> Consistency {
        self.scenario.copying.map_or(Consistency::Eventual, |copying| copying.rules.consistency)
    }

    /// The default level that is certainly in force. Metadata loss may have erased the configured one.
    pub(crate) fn usual_level(&self) -> Consistency {
        let forgotten = self.witness.ask(|judge| judge.sizes.is_forgotten());
        if forgotten { Consistency::Eventual } else { self.asked_level() }
    }

    /// Takes the steps deferred since the last call.
    pub(crate) fn take_ends(&self) -> Vec<(Duration, End)> {
        std::mem::take(&mut self.state().ends)
    }

    fn later(&self, after: Duration, end: End) {
        let at = self.witness.now() + after;
        self.state().ends.push((at, end));
    }

    /// Number of running or starting nodes.
    pub(crate) fn nodes(&self) -> usize {
        let state = self.state();
        state.members.len() + state.starting
    }

    pub(crate) fn starting(&self) -> usize {
        self.state().starting
    }

    /// Whether any node is still draining.
    pub(crate) fn is_anybody_leaving(&self) -> bool {
        self.state().members.iter().any(|member| member.draining)
    }

    /// Picks a node that is neither paused nor draining.
    pub(crate) fn some_node(&self, who: usize) -> Option<Through> {
        let state = self.state();
        let up: Vec<&Member> = state.members.iter().filter(|member| !member.paused && !member.draining).collect();
        let member = up.get(who % up.len().max(1))?;
        let ring = member.ring.clone();
        let near = member.near.clone();
        let gone = member.gone.clone();

        Some(Through { ring, near, gone, service: Arc::clone(&member.service), _call: member.calls.token() })
    }

    /// Whether a request through `node` that begins now must succeed although another node is slow.
    pub(crate) fn must_have_recovered(&self, node: &NodeName) -> bool {
        let now = self.witness.now();
        self.state().recovered.contains(&now) && self.scenario.faulty_node.as_deref() != Some(node.as_str())
    }

    /// Names of the running nodes that are not draining.
    pub(crate) fn staying(&self) -> Vec<String> {
        self.state().members.iter().filter(|m| !m.draining).map(|member| member.name.clone()).collect()
    }

    /// The version of the plan that each node knows.
    pub(crate) fn plans_known(&self) -> Vec<u64> {
        self.state().members.iter().map(|member| member.ring.status().plan_version).collect()
    }

    /// Whether another node is ready and not draining.
    fn is_another_ready(&self, than: ProcessId) -> bool {
        let state = self.state();
        let others = state.members.iter().filter(|member| member.process != than && !member.draining);
        others.into_iter().any(|member| member.ring.status().not_ready.is_none())
    }

    fn note(&self, process: Option<ProcessId>, what: impl FnOnce() -> String) {
        self.witness.note(process, || What::Fault(what()));
    }

    /// Starts a node under a new name.
    pub(crate) fn join(self: &Arc<Self>) {
        let mut state = self.state();
        state.names += 1;

        let number = state.names;
        drop(state);

        let spec = self.scenario.nodes[number % self.scenario.nodes.len()].clone();
        self.start(format!("n{number}"), spec);
    }

    /// Starts a process. It counts as starting until it has agreed on the ring's settings.
    fn start(self: &Arc<Self>, name: String, spec: NodeSpec) {
        self.state().starting += 1;
        let world = Arc::clone(self);
        tokio::spawn(async move { world.started(name, spec).await });
    }

    async fn started(self: Arc<Self>, name: String, spec: NodeSpec) {
        if self.state().unreadable {
            self.state().starting -= 1;
            return self.later(RESTART_AFTER, End::Start { name, spec });
        }

        let (process, of) = self.next_process(&name);
        let told_of = of.clone();
        self.witness.note(Some(process), || What::Started { node: of.to_string() });

        let hook_faults = Arc::new(HookFaults::default());
        let service = Arc::new(self.service(process, &of, &spec, &hook_faults));
        self.witness.ask(|judge| {
            judge.copies.iter_mut().for_each(|copies| copies.started(told_of.clone(), Arc::clone(&service.cache)));
        });

        let limits = ServerLimits { parked: self.scenario.parked, ..ServerLimits::default() };
        let mut node = TestNode::new(&name).weight(spec.weight).clock_rate(spec.clock_rate).limits(limits);

        if let Some(zone) = spec.zone {
            node = node.zone(&format!("z{zone}"));
        }

        if spec.clock_rate != 1.0 {
            self.fire(Kind::ClockDrift);
        }

        // Fails if the ring's settings cannot be read, like a process that exits immediately.
        let ring = self.ring.try_add_node(node, Arc::clone(&service) as Arc<dyn Service>).await;
        self.state().starting -= 1;

        let Ok(ring) = ring else {
            self.witness.note(Some(process), || What::Ended { how: "did not start".to_owned() });
            return self.later(RESTART_AFTER, End::Start { name, spec });
        };

        let gone = CancellationToken::new();
        let calls = TaskTracker::new();
        let draining = false;
        let paused = false;
        let cut = false;
        let wedged = false;

        let near = self.has_near_caches().then(|| {
            let cache = CacheClient::new(Arc::new(ring.clone()), LIMITS);
            cache.with_near_cache_in(NEAR_CACHE, self.ring.clock(), Process::real())
        });

        let _comparer = self.compares_copies().then(|| {
            let cache = CacheClient::new(Arc::new(ring.clone()), LIMITS);
            let of = ring.clone();
            let comparing = Arc::clone(&service.cache).run_repair(cache, move || of.copies_held());

            AbortOnDropHandle::new(tokio::spawn(comparing))
        });

        let sweep = || AbortOnDropHandle::new(tokio::spawn(Arc::clone(&service.cache).run_sweeper()));
        let _sweeper = self.scenario.may_evict().then(sweep);

        degraded::now_and_then(&self.scenario, &ring, self.ring.elapsed());
        let member = Member {
            name,
            process,
            spec,
            ring: ring.clone(),
            hook_faults,
            service,
            gone,
            draining,
            paused,
            cut,
            wedged,
            is_shaped: false,
            calls,
            near,
            _comparer,
            _sweeper,
        };

        self.state().members.push(member);

        // A handle keeps its node alive, so drop this one and leave only the world's.
        tokio::spawn(async move {
            let ended = ring.wait().await;
            drop(ring);
            self.ended(process, ended).await;
        });
    }

    fn next_process(&self, name: &str) -> (ProcessId, NodeProcess) {
        let mut state = self.state();
        state.processes += 1;

        let process = ProcessId(state.processes);
        let number = state.of_name.entry(name.to_owned()).or_default();
        *number += 1;

        (process, NodeProcess { node: NodeName::new(name).expect("a name"), number: *number })
    }

    /// Whether replicas serve reads at `eventual`. Excludes seeds recorded as evidence elsewhere, whose runs would
    /// change.
    pub(crate) fn copies_answer(&self) -> bool {
        let seed = self.scenario.seed;
        seed >= 500 && seed % 15 == 14 && self.scenario.copying.is_some()
    }

    /// Whether each node has a near cache. Also excludes the recorded seeds.
    pub(crate) fn has_near_caches(&self) -> bool {
        let seed = self.scenario.seed;
        seed >= 500 && seed % 15 == 7
    }

    /// Whether anti-entropy runs continuously. Also excludes the recorded seeds.
    fn compares_copies(&self) -> bool {
        let seed = self.scenario.seed;
        seed >= 500 && seed % 15 == 2 || self.scenario.may_evict()
    }

    /// Numbers of replica entries compared and repaired.
    pub(crate) fn compared(&self) -> (u64, u64) {
        let state = self.state();
        let of = state.members.iter().map(|member| member.service.cache.repair_stats());
        of.fold((0, 0), |(compared, repaired), of| (compared + of.compared, repaired + of.repaired))
    }

    fn service(
        &self,
        process: ProcessId,
        of: &NodeProcess,
        spec: &NodeSpec,
        hook_faults: &Arc<HookFaults>,
    ) -> Recorded {
        let clock: Arc<dyn Clock> =
            Arc::new(Rated { inner: self.ring.clock(), began: self.began, rate: spec.clock_rate });
        let node = of.node.clone();
        let config = CacheConfig { memory_bytes: spec.memory_bytes, max_value_bytes: LIMITS.max_value_bytes, node };

        Recorded {
            process,
            of: of.clone(),
            clock: Arc::clone(&clock),
            cache: Arc::new(CacheService::new_in(config, clock, self.ring.process(), self.ring.fork_rng())),
            witness: Arc::clone(&self.witness),
            hook_faults: Arc::clone(hook_faults),
            execution_ms: self.scenario.load.execution_ms,
            ways: self.scenario.ways,
            local: LocalObserver::default(),
            copies_answer: self.copies_answer(),
            reports_memory: self.scenario.may_evict(),
            discard_ms: self.scenario.load.discard_ms,
            chunk_bytes: self.scenario.copying.map(|copying| copying.chunk_bytes),
        }
    }

    /// Handles a process that exited by itself, whether or not it was draining.
    async fn ended(self: Arc<Self>, process: ProcessId, result: Result<(), NodeError>) {
        let Some(member) = self.take(process) else { return };

        self.witness.note(Some(process), || What::Ended { how: format!("{result:?}") });

        if matches!(result, Err(NodeError::DrainIncomplete)) {
            self.fire(Kind::DrainCutShort);
        }

        if !member.draining
            && let Err(NodeError::GaveUp(reason)) = &result
        {
            self.note(Some(process), || format!("gave up: {reason}"));
        }

        self.collect_hook_faults(&member);
        self.told_ended(&member.name);
        self.ring.crash(&member.name).await;

        if !member.draining && !matches!(result, Err(NodeError::NameLive { .. })) || self.nodes() == 0 {
            self.later(RESTART_AFTER, End::Start { name: member.name, spec: member.spec });
        }
    }

    fn told_ended(&self, name: &str) {
        let node = NodeName::new(name).expect("a name");
        self.witness.judge(|judge, at| {
            judge.leases.ended(&node, at);
            Ok(())
        });
    }

    fn collect_hook_faults(&self, member: &Member) {
        let mut fired = self.fired.lock().unwrap_or_else(PoisonError::into_inner);
        fired.add(Kind::HookFails, member.hook_faults.failed.swap(0, Ordering::Relaxed));
        fired.add(Kind::HookHangs, member.hook_faults.hung.swap(0, Ordering::Relaxed));
        fired.add(Kind::HookSlow, member.hook_faults.slowed.swap(0, Ordering::Relaxed));
        fired.add(Kind::DiscardSlow, member.hook_faults.slow_discards.swap(0, Ordering::Relaxed));
    }

    fn take(&self, process: ProcessId) -> Option<Member> {
        let mut state = self.state();
        let at = state.members.iter().position(|member| member.process == process)?;
        let member = state.members.remove(at);

        member.gone.cancel();
        let now = self.witness.now();
        self.witness.ask(|judge| {
            if member.is_shaped {
                judge.set_slow_until(&member.service.of.node, now);
            }

            judge.grants.ended(process);
            judge.copies.iter_mut().for_each(|copies| copies.ended(&member.service.of));
        });

        Some(member)
    }

    fn with<T>(&self, process: ProcessId, act: impl FnOnce(&mut Member) -> T) -> Option<T> {
        self.state().members.iter_mut().find(|member| member.process == process).map(act)
    }

    /// Picks the member at index `who`, modulo the number that satisfy `fits`.
    fn pick(&self, who: usize, fits: impl Fn(&Member) -> bool) -> Option<ProcessId> {
        let state = self.state();
        let targets = state.members.iter().filter(|m| state.only_target.as_ref().is_none_or(|name| *name == m.name));
        let fitting: Vec<ProcessId> = targets.filter(|m| fits(m)).map(|m| m.process).collect();

        (!fitting.is_empty()).then(|| fitting[who % fitting.len()])
    }

    /// For each node: its name, cache statistics, and the number of keys in the partitions that it owns or replicates.
    pub(crate) async fn holdings(&self) -> Vec<(String, CacheStats, usize)> {
        let owners = self.ring.owners().await;
        let listed = self.witness.ask(|judge| judge.listed());
        let partitions: Vec<PartitionId> = self.keys.iter().map(|key| self.ring.partition_for(key)).collect();
        let state = self.state();

        let of = |member: &Member| {
            let owns = |p: &&PartitionId| {
                owners.get(*p).is_some_and(|(node, _)| node.as_str() == member.name)
                    || listed.get(*p).is_some_and(|set| set.iter().any(|id| id.node.as_str() == member.name))
            };

            let keys = partitions.iter().filter(owns).count();
            (member.name.clone(), member.service.cache.stats(), keys)
        };

        state.members.iter().map(of).collect()
    }

    pub(crate) fn collect(&self) {
        let mut reached = self.witness.ask(|judge| std::mem::take(&mut judge.reached));
        reached.add(Reached::RelayedResponse, self.witness.ask(|judge| judge.gates.relayed));
        reached.add(Reached::BundledPlainRequest, self.ring.switch().bundled_plain_requests());
        self.fired.lock().unwrap_or_else(PoisonError::into_inner).merge(&reached);

        self.witness.ask(|judge| {
            let Some(copies) = &judge.copies else { return };

            let mut fired = self.fired.lock().unwrap_or_else(PoisonError::into_inner);
            fired.add(Kind::ExecutedSuspended, judge.gates.executed_suspended);
            fired.add(Kind::CopyMade, copies.chunks);
            fired.add(Kind::CopyFollowed, copies.changes);
            fired.add(Kind::TakeoverByMember, copies.takeovers.into());
            fired.add(Kind::TakeoverOfNothing, copies.lost.into());
        });

        let state = self.state();
        state.members.iter().for_each(|member| self.collect_hook_faults(member));
        self.fired.lock().unwrap_or_else(PoisonError::into_inner).add_ring(&self.ring.fault_counts());
    }
}
