//! A node under test: its in-memory fakes, and the handles through which the test ring controls them.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::sync::watch;

use super::builder::{TestNode, TestRingBuilder};
use super::clock::SimulatedClock;
use super::environment::World;
use super::faults::FaultKind;
use super::link::Link;
use super::observer::{NodeProcess, Observed, ProcessChange};
use super::store_connection::{DelayRange, SimulatedStore, StoreConnection};
use crate::coord::mem::MemStore;
use crate::node::{CreatedWith, NodeParts, Ring};
use crate::rpc::Message;
use crate::rpc::mem::{MemBus, MemSwitch, Tap};
use crate::rpc::server::RequestObserver;
use crate::service::Service;
use crate::types::{Chance, PartitionId, Process};

/// Limit on incoming handoff state per node, the same as in production.
const STAGING_BYTES: usize = 256 * 1024 * 1024;

/// A running node and its controls.
pub(super) struct TestMember {
    pub(super) ring: Ring,
    controls: NodeControls,
    pub(super) frozen: bool,
    wedged: bool,
}

/// Handles to a node's fakes. Each pair is ordered data connection, heartbeat connection.
pub(super) struct NodeControls {
    world: Arc<World>,
    pub(super) of: NodeProcess,
    pub(super) process: Process,
    stores: [MemStore; 2],
    pub(super) lines: [Arc<StoreConnection>; 2],
    pub(super) bus: MemBus,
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
    pub(super) world: Arc<World>,
    pub(super) by: Option<NodeProcess>,
    pub(super) clock: SimulatedClock,
}

impl Tap for PublishTap {
    fn published(&self, message: &Message) {
        let at = self.world.clock.elapsed();
        let local = self.clock.at(at);
        self.world.saw_at(at, &Observed::Published { by: self.by.as_ref(), local, message });
    }

    fn unheard(&self, message: &Message) {
        self.world.saw(&Observed::Unheard { by: self.by.as_ref(), message });
    }
}

/// Reports a node's number of parked requests to the observer.
struct ParkedReporter {
    world: Arc<World>,
    by: NodeProcess,
}

impl RequestObserver for ParkedReporter {
    fn answered(&self, _: &str, _: &str, _: Duration) {}

    fn held_back(&self, partition: PartitionId, held: usize) {
        self.world.saw(&Observed::HeldBack { by: &self.by, partition, held });
    }
}

/// Builds a node's parts from fakes, and returns them with their controls.
pub(super) fn build_fakes(
    settings: &TestRingBuilder,
    world: &Arc<World>,
    switch: &MemSwitch,
    node: TestNode,
    number: u32,
    service: Arc<dyn Service>,
    rng: Chance,
) -> (NodeParts, NodeControls) {
    let of = NodeProcess { node: node.name.clone(), number };
    let clock = world.clock.at_rate(node.clock_rate);
    let (sender, connected) = watch::channel(true);
    let stores = [world.store.connect(), world.store.connect()];
    let line = |heartbeat| {
        let delay = DelayRange { min: Duration::ZERO, max: settings.store_delay };
        let line = Arc::new(StoreConnection::new(of.clone(), heartbeat, clock.clone(), delay));
        world.add_line(&line);
        line
    };
    let lines = [line(false), line(true)];
    let bus = tapped(world, switch, Some(of.clone()), clock.clone());
    let wired = |n: usize, bus: Option<MemBus>| SimulatedStore {
        world: Arc::clone(world),
        line: Arc::clone(&lines[n]),
        store: stores[n].clone(),
        bus,
    };
    let process = Process::simulated();
    let parts = NodeParts {
        ring: settings.name.clone(),
        node: node.name,
        zone: node.zone,
        weight: node.weight,
        http: None,
        partitions: settings.partitions,
        key_hash: settings.key_hash,
        created_with: CreatedWith::default(),
        timing: settings.timing.clone(),
        service,
        store: Arc::new(wired(0, Some(bus.clone()))),
        heartbeat_store: Arc::new(wired(1, None)),
        bus: Arc::new(bus.clone()),
        connected,
        clock: Arc::new(clock),
        process: process.clone(),
        chance: rng,
        limits: node.limits,
        observer: Arc::new(ParkedReporter { world: Arc::clone(world), by: of.clone() }),
        staging_bytes: STAGING_BYTES,
        copying: settings.copying,
        returning: settings.returning.clone(),
        queries: Vec::new(),
    };
    let world = Arc::clone(world);
    let (own, alone, links) = (Link::Up, [Link::Up; 2], [Link::Up; 2]);
    (
        parts,
        NodeControls {
            world,
            of,
            process,
            stores,
            lines,
            bus,
            connected: sender,
            shared_link: own,
            individual_links: alone,
            links,
        },
    )
}

/// Creates a bus that reports its messages to the observer, if there is one.
pub(super) fn tapped(world: &Arc<World>, switch: &MemSwitch, by: Option<NodeProcess>, clock: SimulatedClock) -> MemBus {
    match world.observer().0 {
        Some(_) => switch.tapped_bus(Arc::new(PublishTap { world: Arc::clone(world), by, clock })),
        None => switch.bus(),
    }
}

impl NodeControls {
    /// Reports a change of this process to the observer.
    pub(super) fn report(&self, change: ProcessChange) {
        self.world.saw(&Observed::Process { of: &self.of, change });
    }

    fn apply(&mut self, links: [Link; 2]) {
        if links == self.links {
            return;
        }
        self.links = links;
        for (n, link) in links.into_iter().enumerate() {
            self.lines[n].set_link(link);
            self.stores[n].set_connected(link != Link::Down);
        }
        let [link, heartbeat] = links;
        let connected = link != Link::Down;
        self.bus.set_connected(connected);
        self.bus.set_carries(link.carries_out(), link.carries_in());
        self.connected.send_if_modified(|known| std::mem::replace(known, connected) != connected);
        self.world.saw(&Observed::Connection { of: &self.of, link, heartbeat });
    }

    /// A store connection for the supervisor, which sees this process exit and writes on its behalf.
    pub(super) fn supervisor_store(&self) -> SimulatedStore {
        let line =
            Arc::new(StoreConnection::new(self.of.clone(), true, self.lines[1].clock.clone(), self.lines[1].delay()));
        SimulatedStore { world: Arc::clone(&self.world), line, store: self.world.store.connect(), bus: None }
    }

    /// Simulates SIGKILL, which also closes the connections.
    pub(super) fn kill(&mut self) {
        self.process.kill();
        self.apply([Link::Down; 2]);
    }

    pub(super) fn set_outage(&mut self, outage: Link) {
        self.apply(self.individual_links.map(|alone| alone.and(self.shared_link).and(outage)));
    }
}

impl TestMember {
    pub(super) fn new(ring: Ring, ends: NodeControls) -> Self {
        Self { ring, controls: ends, frozen: false, wedged: false }
    }

    pub(super) fn set_link(&mut self, link: Link, outage: Link) {
        let kind = match link {
            Link::Up => None,
            Link::Mute => Some(FaultKind::LinkMute),
            Link::Deaf => Some(FaultKind::LinkDeaf),
            Link::Silent => Some(FaultKind::LinkSilent),
            Link::Down => Some(FaultKind::LinkDown),
        };
        if let Some(kind) = kind.filter(|_| link != self.shared_link) {
            self.world.fire(kind);
        }
        self.controls.shared_link = link;
        self.controls.set_outage(outage);
    }

    /// Sets the fault of either the heartbeat or the data connection, independently of the fault set for both.
    pub(super) fn set_individual_link(&mut self, heartbeat: bool, link: Link, outage: Link) {
        let known = &mut self.controls.individual_links[usize::from(heartbeat)];
        if std::mem::replace(known, link) != link && link != Link::Up {
            self.world.fire(if heartbeat { FaultKind::HeartbeatLinkAlone } else { FaultKind::DataLinkAlone });
        }
        self.controls.set_outage(outage);
    }

    pub(super) fn set_outage(&mut self, outage: Link) {
        self.controls.set_outage(outage);
    }

    pub(super) fn set_frozen(&mut self, frozen: bool) {
        if std::mem::replace(&mut self.frozen, frozen) == frozen {
            return;
        }
        if frozen {
            self.world.fire(FaultKind::Pause);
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
            self.world.fire(FaultKind::Wedge);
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

    pub(super) fn kill(&mut self) {
        self.controls.kill();
    }
}
