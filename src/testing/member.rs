//! A node under test: its in-memory fakes, and the handles through which the test ring controls them.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::sync::watch;

use super::builder::{TestNode, TestRingBuilder};
use super::clock::{SimulatedClock, SimulatedMachine};
use super::environment::SimEnvironment;
use super::faults::FaultKind;
use super::link::Link;
use super::observer::{NodeProcess, Observed, ProcessChange};
use super::store_connection::{DelayRange, SimulatedStore, StoreConnection};
use crate::coord::mem::MemStore;
use crate::node::{NodeParts, Ring};
use crate::rpc::Message;
use crate::rpc::mem::{MemBus, MemSwitch, Tap};
use crate::rpc::server::RequestObserver;
use crate::service::Service;
use crate::types::{PartitionId, Process, RandomSource};

/// Index of the data connection in the per-connection arrays of [`NodeControls`].
pub(super) const DATA: usize = 0;
/// Index of the heartbeat connection.
pub(super) const HEARTBEAT: usize = 1;

/// A running node and its controls.
pub(super) struct TestMember {
    pub(super) ring: Ring,
    pub(super) controls: NodeControls,
    /// Whether all of the node's tasks are stopped, as by SIGSTOP.
    pub(super) frozen: bool,
    /// Whether the node's main loop is stopped while its other tasks continue.
    wedged: bool,
}

/// Handles to a node's fakes. The arrays are indexed by [`DATA`] and [`HEARTBEAT`].
pub(super) struct NodeControls {
    env: Arc<SimEnvironment>,
    pub(super) node_process: NodeProcess,
    pub(super) process: Process,
    stores: [MemStore; 2],
    pub(super) connections: [Arc<StoreConnection>; 2],
    pub(super) bus: MemBus,
    /// Tells the node whether its data connection is open.
    connected: watch::Sender<bool>,
    /// The fault set for both connections. `individual_links` holds the faults set for each one individually.
    shared_link: Link,
    individual_links: [Link; 2],
    /// The effective state of each connection, including any NATS outage.
    links: [Link; 2],
}

impl std::ops::Deref for TestMember {
    type Target = NodeControls;
    fn deref(&self) -> &NodeControls {
        &self.controls
    }
}

/// Reports the messages that a node or client publishes to the observer.
pub(super) struct PublishTap {
    pub(super) env: Arc<SimEnvironment>,
    /// The publisher; `None` for a client.
    pub(super) by: Option<NodeProcess>,
    pub(super) clock: SimulatedClock,
}

impl Tap for PublishTap {
    fn published(&self, message: &Message) {
        let Some(observer) = &self.env.observer else { return };
        let at = self.env.clock.elapsed();
        let local = self.clock.at(at);
        observer.saw(at, &Observed::Published { by: self.by.as_ref(), local, message });
    }

    fn unheard(&self, message: &Message) {
        self.env.observe(&Observed::Unheard { by: self.by.as_ref(), message });
    }
}

/// Reports a node's number of parked requests to the observer.
struct ParkedReporter {
    env: Arc<SimEnvironment>,
    by: NodeProcess,
}

impl RequestObserver for ParkedReporter {
    fn answered(&self, _: &str, _: &str, _: Duration) {}

    fn held_back(&self, partition: PartitionId, held: usize) {
        self.env.observe(&Observed::HeldBack { by: &self.by, partition, held });
    }
}

/// Builds a node's parts from fakes, and returns them with their controls.
pub(super) fn build_fakes(
    settings: &TestRingBuilder,
    env: &Arc<SimEnvironment>,
    switch: &MemSwitch,
    node: TestNode,
    process_number: u32,
    service: Arc<dyn Service>,
    rng: RandomSource,
) -> (NodeParts, NodeControls) {
    let node_process = NodeProcess { node: node.name.clone(), number: process_number };
    let clock = env.clock.of_node(node.clock_rate, node.boot);
    let (sender, connected) = watch::channel(true);
    let stores = [env.store.connect(), env.store.connect()];
    let bus = observed_bus(env, switch, Some(node_process.clone()), clock.clone());
    let connection = |index| {
        let delay = DelayRange { min: Duration::ZERO, max: settings.store_delay };
        let link = Arc::clone(bus.link());
        let connection =
            Arc::new(StoreConnection::new(node_process.clone(), index == HEARTBEAT, clock.clone(), delay, link));

        env.add_connection(&connection);
        connection
    };
    let connections = [connection(DATA), connection(HEARTBEAT)];
    let simulated_store = |index: usize, bus: Option<MemBus>| SimulatedStore {
        env: Arc::clone(env),
        connection: Arc::clone(&connections[index]),
        store: stores[index].clone(),
        bus,
    };
    let process = match node.boot {
        Some(boot) => Process::simulated_on(Arc::new(SimulatedMachine { clock: clock.clone(), boot })),
        None => Process::simulated(),
    };
    let parts = NodeParts {
        ring: settings.name.clone(),
        node: node.name,
        zone: node.zone,
        weight: node.weight,
        http: settings.node.http.clone(),
        partitions: settings.node.partitions,
        key_hash: settings.node.key_hash,
        created_with: settings.node.initial_settings,
        timing: settings.node.timing.clone(),
        service,
        store: Arc::new(simulated_store(DATA, Some(bus.clone()))),
        heartbeat_store: Arc::new(simulated_store(HEARTBEAT, None)),
        bus: Arc::new(bus.clone()),
        connected,
        clock: Arc::new(clock),
        process: process.clone(),
        chance: rng,
        limits: node.limits,
        observer: Arc::new(ParkedReporter { env: Arc::clone(env), by: node_process.clone() }),
        staging_bytes: settings.node.staging_bytes,
        copying: settings.node.full_sync_limits,
        returning: settings.node.rejoin_settings.clone(),
        queries: settings.node.queries.clone(),
        learns_boot_clocks: node.learns_boot_clocks,
    };
    let env = Arc::clone(env);

    (
        parts,
        NodeControls {
            env,
            node_process,
            process,
            stores,
            connections,
            bus,
            connected: sender,
            shared_link: Link::Up,
            individual_links: [Link::Up; 2],
            links: [Link::Up; 2],
        },
    )
}

/// Creates a bus that reports its messages to the observer, if there is one.
pub(super) fn observed_bus(
    env: &Arc<SimEnvironment>,
    switch: &MemSwitch,
    by: Option<NodeProcess>,
    clock: SimulatedClock,
) -> MemBus {
    match env.observer {
        Some(_) => switch.tapped_bus(Arc::new(PublishTap { env: Arc::clone(env), by, clock })),
        None => switch.bus(),
    }
}

impl NodeControls {
    /// Reports a change of this process to the observer.
    pub(super) fn report(&self, change: ProcessChange) {
        self.env.observe(&Observed::Process { of: &self.node_process, change });
    }

    fn apply_links(&mut self, links: [Link; 2]) {
        if links == self.links {
            return;
        }

        self.links = links;

        for (index, link) in links.into_iter().enumerate() {
            self.connections[index].set_link(link);
            self.stores[index].set_connected(link != Link::Down);
        }

        let [link, heartbeat] = links;
        let connected = link != Link::Down;
        self.bus.set_connected(connected);
        self.bus.set_link_open(link.carries_out(), link.carries_in());
        self.connected.send_if_modified(|current| std::mem::replace(current, connected) != connected);
        self.env.observe(&Observed::Connection { of: &self.node_process, link, heartbeat });
    }

    /// A store connection for a simulated supervisor, which sees this process exit and then ends its lease.
    pub(super) fn supervisor_store(&self) -> SimulatedStore {
        let is_heartbeat = true;
        let connection = Arc::new(StoreConnection::new(
            self.node_process.clone(),
            is_heartbeat,
            self.connections[HEARTBEAT].clock.clone(),
            self.connections[HEARTBEAT].delay(),
            Arc::clone(self.bus.link()),
        ));

        SimulatedStore { env: Arc::clone(&self.env), connection, store: self.env.store.connect(), bus: None }
    }

    /// Simulates SIGKILL, which also closes the connections.
    pub(super) fn kill(&mut self) {
        self.process.kill();
        self.apply_links([Link::Down; 2]);
    }

    /// Recomputes the effective state of each connection from its own fault, the fault set for both, and `outage`, the
    /// NATS outage that affects all nodes (`Link::Up` if there is none).
    pub(super) fn set_outage(&mut self, outage: Link) {
        self.apply_links(self.individual_links.map(|individual| individual.and(self.shared_link).and(outage)));
    }
}

impl TestMember {
    pub(super) fn new(ring: Ring, controls: NodeControls) -> Self {
        Self { ring, controls, frozen: false, wedged: false }
    }

    pub(super) fn set_link(&mut self, link: Link, outage: Link) {
        let kind = match link {
            Link::Up => None,
            Link::Mute => Some(FaultKind::LinkMute),
            Link::Deaf => Some(FaultKind::LinkDeaf),
            Link::Silent => Some(FaultKind::LinkSilent),
            Link::Down => Some(FaultKind::LinkDown),
        };

        if link != self.shared_link
            && let Some(kind) = kind
        {
            self.env.count_fault(kind);
        }

        self.controls.shared_link = link;
        self.controls.set_outage(outage);
    }

    /// Sets the fault of one connection, [`DATA`] or [`HEARTBEAT`], independently of the fault set for both.
    pub(super) fn set_individual_link(&mut self, index: usize, link: Link, outage: Link) {
        let current = &mut self.controls.individual_links[index];
        if std::mem::replace(current, link) != link && link != Link::Up {
            self.env.count_fault(if index == DATA { FaultKind::DataLinkAlone } else { FaultKind::HeartbeatLinkAlone });
        }

        self.controls.set_outage(outage);
    }

    pub(super) fn set_frozen(&mut self, frozen: bool) {
        if std::mem::replace(&mut self.frozen, frozen) == frozen {
            return;
        }

        if frozen {
            self.env.count_fault(FaultKind::Pause);
            self.process.freeze();
            self.report(ProcessChange::Paused);
        } else {
            self.report(ProcessChange::Resumed);
            self.process.thaw();
        }
    }

    pub(super) fn set_wedged(&mut self, wedged: bool) {
        if std::mem::replace(&mut self.wedged, wedged) == wedged {
            return;
        }

        self.process.set_wedged(wedged);

        if wedged {
            self.env.count_fault(FaultKind::Wedge);
        }

        self.report(if wedged { ProcessChange::Wedged } else { ProcessChange::Unwedged });
    }

    /// Whether the node is running and fully connected: not frozen, wedged, isolated or stopped.
    pub(super) fn is_participating(&self) -> bool {
        !self.frozen && !self.wedged && self.links == [Link::Up; 2] && !self.has_ended()
    }

    pub(super) fn has_ended(&self) -> bool {
        self.ring.wait().now_or_never().is_some()
    }
}
