//! A ring of complete cache nodes in simulated time, which records every request that is sent to it.

use std::cell::{Cell, RefCell, RefMut};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use nats_ring::Ring;
use nats_ring::admin::Admin;
use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Limits};
use nats_ring::http::front::{CacheNodeView, CacheQueries};
use nats_ring::http::{AppState, RequestLimits, app};
use nats_ring::internals::http::WatchHub;
use nats_ring::internals::rpc::mem::BusFaults;
use nats_ring::metrics::Metrics;
use nats_ring::testing::TestRing;
use nats_ring::types::Consistency;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::database::Tables;
use crate::front::Front;
use crate::history::{Action, Crash, History, Moment, Operation};
use crate::request::{Failure, Invalidation, Outcome, Request};
use crate::scenario::{Dice, Feature, SLIDING_TTL_MS, Scenario};

pub(crate) const RING_NAME: &str = "model";
const LIMITS: Limits = Limits { max_value_bytes: 256 << 10 };
const NEAR_CACHE: (u64, Duration) = (1 << 20, Duration::from_millis(500));
/// A changed setting has reached all nodes after one lease.
const SETTING_DELAY: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) struct Node {
    pub(crate) ring: Ring,
    /// A client at quorum.
    pub(crate) cache: CacheClient,
    pub(crate) near_cache: CacheClient,
    pub(crate) app: axum::Router,
    pub(crate) queries: CacheQueries,
    tasks: Vec<AbortOnDropHandle<()>>,
    killed: CancellationToken,
}

pub(crate) struct World {
    pub(crate) scenario: Scenario,
    pub(crate) ring: TestRing,
    pub(crate) tables: Option<Tables>,
    /// The nodes that accept requests. The first one never stops.
    nodes: RefCell<Vec<Rc<Node>>>,
    nodes_started: Cell<u64>,
    history: RefCell<History>,
    ticks: Cell<u64>,
}

impl World {
    pub(crate) async fn start(scenario: Scenario, tables: Option<Tables>) -> Self {
        let ring = TestRing::builder().name(RING_NAME).partitions(6).seed(scenario.seed).build();
        let (nodes, nodes_started, history, ticks) = Default::default();
        let world = Self { scenario, ring, tables, nodes, nodes_started, history, ticks };

        for _ in 0..3 {
            world.join().await;
        }

        if world.scenario.has(Feature::Sliding) {
            let store = Arc::new(world.ring.store().clone());
            let bus = Arc::new(world.ring.bus());
            let admin = Admin::over(RING_NAME.parse().unwrap(), store, bus).await.unwrap();

            admin.set_sliding_ttl(Duration::from_millis(SLIDING_TTL_MS)).await.unwrap();
            world.ring.advance(SETTING_DELAY).await;
        }

        world.ring.settled().await;
        let delay = Duration::from_millis(Dice::new(world.scenario.seed, 2).below(3));

        // A crash loses only the requests that have passed the switch.
        let delay_in = if world.scenario.has(Feature::Crashes) { delay } else { Duration::ZERO };
        world.ring.set_bus_faults(BusFaults { delay, delay_in, ..BusFaults::default() });
        world
    }

    pub(crate) fn history(&self) -> RefMut<'_, History> {
        self.history.borrow_mut()
    }

    pub(crate) fn now(&self) -> Moment {
        Moment { ms: self.ring.elapsed().as_millis() as u64, tick: self.ticks.replace(self.ticks.get() + 1) }
    }

    fn note(&self, what: &str, name: &str) {
        self.history().notes.push((self.now().ms, format!("{name} {what}")));
    }

    pub(crate) fn node_count(&self) -> u64 {
        self.nodes.borrow().len() as u64
    }

    /// Any number selects a node.
    pub(crate) fn node(&self, number: u64) -> Rc<Node> {
        self.nodes.borrow()[(number % self.node_count()) as usize].clone()
    }

    pub(crate) fn has_pending_writes(&self) -> bool {
        self.nodes.borrow().iter().any(|node| node.queries.cache.pending_write_bytes() > 0)
    }

    /// Starts a node with the same parts as `CacheNode`, and an HTTP API.
    pub(crate) async fn join(&self) {
        let name = format!("node-{}", self.nodes_started.replace(self.nodes_started.get() + 1));
        self.note("joins", &name);

        let config = CacheConfig {
            memory_bytes: 16 << 20,
            max_value_bytes: LIMITS.max_value_bytes,
            node: name.parse().unwrap(),
        };

        let service = CacheService::new_in(config, self.ring.clock(), self.ring.process(), self.ring.fork_rng());
        let service = Arc::new(service.backed_by(self.tables.iter().flat_map(Tables::stores).collect()));
        let ring = self.ring.add_node(&*name, service.clone()).await;
        let cache = CacheClient::new(Arc::new(ring.clone()), LIMITS);

        let tasks = [
            tokio::spawn(service.clone().run_sweeper()),
            tokio::spawn(service.clone().run_change_feed(ring.bus(), ring.status().ring)),
            tokio::spawn(service.clone().run_backing_stores(cache.clone())),
        ];

        let tasks = tasks.into_iter().map(AbortOnDropHandle::new).collect();
        ring.ready().await.unwrap();

        let metrics = Arc::new(Metrics::new(&[]));
        let view = CacheNodeView { ring: ring.clone(), cache: service.clone(), metrics: metrics.clone() };
        let state = AppState::new(cache.clone(), Arc::new(view), RequestLimits::default());

        let near_cache = match self.scenario.has(Feature::NearCache) {
            true => cache.clone().with_near_cache_in(NEAR_CACHE, self.ring.clock(), self.ring.process()),
            false => cache.clone(),
        };

        self.nodes.borrow_mut().push(Rc::new(Node {
            app: app(state.with_watch_hub(WatchHub::new(ring.bus(), ring.status().ring))),
            ring,
            cache: cache.with_consistency(Consistency::Quorum),
            near_cache,
            queries: CacheQueries { cache: service, metrics },
            tasks,
            killed: CancellationToken::new(),
        }));
    }

    fn withdraw_node(&self, dice: &Dice) -> Rc<Node> {
        let index = 1 + dice.below(self.node_count() - 1);
        self.nodes.borrow_mut().remove(index as usize)
    }

    /// Stops a node as planned. Like a load balancer, first lets the requests that were sent to it finish.
    pub(crate) async fn drain(&self, dice: &Dice) {
        let node = self.withdraw_node(dice);
        while Rc::strong_count(&node) > 1 {
            self.ring.advance(Duration::from_millis(5)).await;
        }

        self.note("drains", node.ring.name().as_str());
        self.ring.leave(node.ring.name().as_str()).await.unwrap();
    }

    /// Kills a node, and waits until the ring has recovered.
    pub(crate) async fn crash(&self, dice: &Dice) {
        let node = self.withdraw_node(dice);
        let name = node.ring.name();
        let at_ms = self.now().ms;

        self.note("crashes", name.as_str());
        node.killed.cancel();
        node.tasks.iter().for_each(AbortOnDropHandle::abort);

        match dice.chance(50) {
            true => self.ring.crash(name.as_str()).await,
            false => self.ring.crash_supervised(name.as_str()).await,
        }

        let replaced = async {
            let owners = || self.node(0).ring.status().partitions.into_iter().map(|partition| partition.owner);
            while owners().any(|owner| owner.is_none_or(|owner| owner == *name)) {
                self.ring.advance(POLL_INTERVAL).await;
            }

            self.now().ms
        };

        let (replaced_ms, ()) = futures::join!(replaced, self.ring.settled());
        self.note("is replaced", name.as_str());
        self.history().crashes.push(Crash { at_ms, replaced_ms, settled_ms: self.now().ms });
    }

    pub(crate) async fn send(&self, caller: u64, node: u64, front: Front, requests: Vec<Request>) -> Vec<Outcome> {
        let node = self.node(node);
        let start = self.now();
        let outcomes = node.killed.run_until_cancelled(front.send(&self.ring, &node, &requests)).await;
        let outcomes = outcomes.unwrap_or_else(|| vec![connection_lost(); requests.len()]);
        let end = self.now();

        for (request, outcome) in requests.into_iter().zip(outcomes.clone()) {
            let action = Action::Send(request);
            self.history().operations.push(Operation { caller, front, action, start, end, outcome });
        }

        outcomes
    }

    pub(crate) async fn invalidate(&self, caller: u64, node: u64, front: Front, invalidation: Invalidation) {
        let node = self.node(node);
        let start = self.now();
        let outcome = node.killed.run_until_cancelled(front.invalidate(&node, &invalidation)).await;
        let action = Action::Invalidate(invalidation);
        let outcome = outcome.unwrap_or_else(connection_lost);

        self.history().operations.push(Operation { caller, front, action, start, end: self.now(), outcome });
    }
}

fn connection_lost() -> Outcome {
    Err(Failure::new("unknown", "the node that received the request crashed"))
}
