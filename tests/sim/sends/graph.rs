//! Keys that pass work along routes. Some of them are slow or fail, and the others have nothing to do with those.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use nats_ring::internals::health::Usage;
use nats_ring::state::{StateHandler, Stateful, Turn};
use nats_ring::testing::TestRing;
use nats_ring::types::Factor;
use nats_ring::{Bytes, Request, Ring, ServiceError, async_trait, json};
use serde::{Deserialize, Serialize};

use super::bank::Account;
use crate::workers::faults::Fault;
use crate::workers::{Storage, Workload};

pub(super) const TROUBLED: [&str; 6] = ["t0", "t1", "t2", "t3", "t4", "t5"];
/// These only start routes, and are fast.
pub(super) const SOURCES: [&str; 2] = ["s0", "s1"];
pub(super) const UNRELATED: [&str; 3] = ["u0", "u1", "u2"];
pub(super) const MEMORY_BYTES: u64 = 4 << 20;
const QUOTA_BYTES: u64 = 64 * 1024;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Route {
    /// A turn sends the rest of the route to each key of the first level.
    pub(super) levels: Vec<Vec<String>>,
    /// Whether the levels repeat, until the trouble ends.
    pub(super) is_endless: bool,
    /// Lets a timer make the first sends. The route then has no padding, to fit in the timer's name.
    pub(super) starts_by_timer: bool,
    pub(super) padding: String,
    /// Identifies a route whose arrival is checked.
    pub(super) probe: Option<u64>,
}

/// What all nodes share.
#[derive(Default)]
pub(super) struct Conditions {
    pub(super) failing: Option<&'static str>,
    pub(super) work_times: BTreeMap<&'static str, Duration>,
    pub(super) has_trouble_ended: bool,
    /// The probes that have reached their targets.
    pub(super) arrivals: BTreeSet<u64>,
}

#[derive(Clone)]
pub(super) struct Graph {
    /// Otherwise a node sees all waiting sends in its own replicas.
    pub(super) has_one_replica: bool,
    pub(super) conditions: Arc<Mutex<Conditions>>,
}

impl Graph {
    pub(super) fn conditions(&self) -> MutexGuard<'_, Conditions> {
        self.conditions.lock().unwrap()
    }

    fn pass_on(&self, turn: &mut Turn<Account>, mut route: Route) {
        if route.levels.is_empty() || route.is_endless && self.conditions().has_trouble_ended {
            return;
        }

        let targets = route.levels.remove(0);
        route.levels.extend(route.is_endless.then(|| targets.clone()));

        for target in targets {
            // A fixed width, so that a send that is passed on does not grow.
            let number = format!("{:6}", turn.state_or_default().count_send(&target));
            turn.send(target, "visit", json(&(number, &route)).unwrap());
        }
    }

    async fn visit(&self, turn: &mut Turn<Account>, number: usize, route: Route) -> Result<(), ServiceError> {
        let sender = turn.sender().unwrap().to_owned();
        turn.state_or_default().count_receipt(&sender, number);

        self.conditions().arrivals.extend(route.probe);

        let work_time = self.conditions().work_times.get(turn.key()).copied();
        tokio::time::sleep(work_time.unwrap_or(Duration::from_millis(20))).await;

        if self.conditions().failing == Some(turn.key()) {
            return Err(ServiceError::internal("on purpose"));
        }

        self.pass_on(turn, route);
        Ok(())
    }
}

#[async_trait]
impl StateHandler for Graph {
    type State = Account;

    async fn call(&self, turn: &mut Turn<Account>, request: Request) -> Result<Bytes, ServiceError> {
        if request.operation == "visit" {
            let (number, route): (String, Route) = request.json()?;
            return self.visit(turn, number.trim().parse().unwrap(), route).await.map(|()| Bytes::new());
        }

        let route: Route = request.json()?;
        match route.starts_by_timer {
            true => turn.set_named_timer(&route.levels[0].join(" "), Duration::from_millis(10)),
            false => self.pass_on(turn, route),
        }

        Ok(Bytes::new())
    }

    async fn timer(&self, turn: &mut Turn<Account>) -> Result<(), ServiceError> {
        let targets = turn.timer_name().unwrap().split(' ').map(str::to_owned).collect();

        self.pass_on(turn, Route { levels: vec![targets], ..Route::default() });
        Ok(())
    }
}

impl Workload for Graph {
    async fn start_node(&self, ring: &TestRing, name: &str, storage: Storage) -> Ring {
        let service = Stateful::new(self.clone()).operations(["start"]).internal(["visit"]);
        let service = service.memory(MEMORY_BYTES).quota(QUOTA_BYTES).sync(storage == Storage::SyncedLog);

        let node = service.start_in(ring, name).await.unwrap();
        node.monitor_by(|_| Usage { cpu: 0.0, memory: 0.0 });

        node
    }

    fn replicas(&self) -> Option<Factor> {
        self.has_one_replica.then(|| Factor::new(1).unwrap())
    }

    fn record_fault(&self, _: Fault, description: String) {
        tracing::info!("{description}");
    }
}
