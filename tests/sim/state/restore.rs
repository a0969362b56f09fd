//! Exports a ring that consumes its own messages, loses it, and restores it with other partitions, twice in a row.
//!
//! Each order publishes three charges: from its own turn, from the timer that it sets, and from that timer's successor.
//! The restored ring repeats all turns since the export, and each charge must still count once.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nats_ring::consumer::{MessageKey, StreamMessage, StreamOptions};
use nats_ring::internals::state::SimulatedBackup;
use nats_ring::internals::types::guard::Guard;
use nats_ring::state::{StateHandler, Stateful, Turn};
use nats_ring::testing::TestRing;
use nats_ring::types::RequestId;
use nats_ring::{BoxError, Bytes, Request, Ring, ServiceError, async_trait, json};
use serde_json::json;

use super::FEW;
use crate::seeds;
use crate::workers::faults::{self, Fault, LOSSLESS, RESTARTS};
use crate::workers::server::StreamServer;
use crate::workers::{KEYS, Storage, Verdict, WorkerRing, Workload, ensure, retry};

const STREAM: &str = "SHOP";
const SUBJECTS: &str = "shop.>";
const RINGS: u64 = 3;
const CHARGES_PER_ORDER: usize = 3;
const TIMER_DELAY: Duration = Duration::from_secs(2);
const ORDER_DELAY_MAX: Duration = Duration::from_millis(800);
const DUPLICATE_WINDOW: Duration = Duration::from_secs(86_400);
const SAME_IDS: &str = "a repeated turn has the same ID";

/// An order's number, and which of its charges this is.
type Charge = (usize, usize);

#[derive(Clone, Default)]
struct Shop {
    /// The IDs of all turns that have published each charge.
    turn_ids: Arc<Mutex<BTreeMap<Charge, BTreeSet<RequestId>>>>,
}

impl Shop {
    fn charge(&self, turn: &mut Turn<Vec<Charge>>) {
        let order: usize = turn.key().parse().unwrap();
        let step = turn.state_or_default().len();
        self.turn_ids.lock().unwrap().entry((order, step)).or_default().insert(turn.id());

        turn.state_or_default().push((order, step));
        turn.publish(format!("shop.{}.charge", KEYS[order % KEYS.len()]), json!([order, step]).to_string());

        if step + 1 < CHARGES_PER_ORDER {
            turn.set_timer(TIMER_DELAY);
        }
    }
}

#[async_trait]
impl StateHandler for Shop {
    /// The charges that an order has sent, or an account has received.
    type State = Vec<Charge>;

    async fn call(&self, turn: &mut Turn<Self::State>, _: Request) -> Result<Bytes, ServiceError> {
        json(&turn.state().cloned().unwrap_or_default())
    }

    async fn timer(&self, turn: &mut Turn<Self::State>) -> Result<(), ServiceError> {
        self.charge(turn);
        Ok(())
    }

    async fn message(&self, turn: &mut Turn<Self::State>, message: &StreamMessage) -> Result<(), ServiceError> {
        match serde_json::from_slice(&message.payload).unwrap() {
            Some(charge) => turn.state_or_default().push(charge),
            None => self.charge(turn),
        }

        Ok(())
    }
}

struct ShopNodes {
    shop: Shop,
    consumes: Cell<bool>,
}

impl Workload for ShopNodes {
    async fn start_node(&self, ring: &TestRing, name: &str, storage: Storage) -> Ring {
        let service = Stateful::new(self.shop.clone()).reads(["read"]).publish([SUBJECTS]);
        let service = service.sync(storage == Storage::SyncedLog);
        let stream = StreamOptions::new(STREAM).message_key(MessageKey::Tokens(vec![2]));

        match self.consumes.get() {
            true => service.consume(stream).start_in(ring, name).await.unwrap(),
            false => service.start_in(ring, name).await.unwrap(),
        }
    }

    fn record_fault(&self, _: Fault, description: String) {
        tracing::info!("{description}");
    }
}

type ShopRing = WorkerRing<ShopNodes>;

/// Everything that outlasts a ring.
struct Site {
    server: StreamServer,
    shop: Shop,
    orders: Cell<usize>,
    backup: RefCell<Option<SimulatedBackup>>,
}

impl Site {
    fn new() -> Self {
        let server = StreamServer::new(TestRing::builder().build().clock());
        let window = DUPLICATE_WINDOW.as_nanos() as u64;

        let config =
            json!({ "name": STREAM, "subjects": [SUBJECTS], "retention": "limits", "duplicate_window": window });
        server.request(format!("$JS.API.STREAM.CREATE.{STREAM}"), config);

        Self { server, shop: Shop::default(), orders: Cell::new(0), backup: RefCell::default() }
    }

    /// The life of one ring, which leaves a backup.
    async fn run_ring(&self, ring: &ShopRing) -> Verdict {
        self.start(ring).await?;

        tokio::select! {
            biased;
            verdict = self.export_through_faults(ring) => verdict?,
            () = self.place_orders(ring) => unreachable!(),
        }

        retry(ring, "each charge counts once", async |node| self.check_accounts(node).await).await.map_err(
            |error| {
                // A changed ID is the usual cause, and the more useful report.
                self.check_ids().err().unwrap_or(error)
            },
        )?;

        for name in ring.names() {
            ring.crash(&name).await;
        }

        self.check_ids()
    }

    /// Follows the guide's steps, if there is a backup.
    async fn start(&self, ring: &ShopRing) -> Verdict {
        let backup = self.backup.take();
        ring.workload.consumes.set(backup.is_none());

        for _ in 0..3 {
            ring.join().await;
        }

        ring.settle().await?;
        let Some(backup) = backup else { return Ok(()) };

        during_fault(ring, retry(ring, "an import finishes", async |node| backup.import(node).await)).await?;
        ring.workload.consumes.set(true);

        for name in ring.names() {
            ring.drain(&name).await?;
            ring.start(&name).await;
            ring.settle().await?;
        }

        Ok(())
    }

    /// In memory, a restart of all nodes makes the ring rebuild its state from the stream.
    async fn export_through_faults(&self, ring: &ShopRing) -> Verdict {
        let export = async |node: &Ring| SimulatedBackup::export(node, ring.rng.number(), TIMER_DELAY).await;
        let backup = during_fault(ring, retry(ring, "an export finishes", export)).await?;
        self.backup.replace(Some(backup));

        faults::inject_one(ring, if ring.rng.hits(0.5) { &LOSSLESS } else { &RESTARTS }).await
    }

    /// Never returns.
    async fn place_orders(&self, ring: &ShopRing) {
        loop {
            self.server.request(format!("shop.{}.order", self.orders.get()), json!(null));
            self.orders.update(|orders| orders + 1);

            ring.wait_up_to(ORDER_DELAY_MAX).await;
        }
    }

    async fn check_accounts(&self, node: &Ring) -> Result<(), BoxError> {
        let mut received = Vec::<Charge>::new();
        for key in KEYS {
            received.extend(node.call(key, "read", "").read().await?.json::<Vec<Charge>>()?);
        }

        received.sort_unstable();
        let orders = self.orders.get();
        let expected =
            Vec::from_iter((0..orders).flat_map(|order| (0..CHARGES_PER_ORDER).map(move |step| (order, step))));
        let stored = self.server.model.borrow().streams[STREAM].log.messages.len() - orders;

        match received == expected && stored == expected.len() {
            true => Ok(()),
            false => Err(format!("{stored} stored and {} received for {orders} orders", received.len()).into()),
        }
    }

    fn check_ids(&self) -> Verdict {
        let turn_ids = self.shop.turn_ids.lock().unwrap();
        let changed = turn_ids.iter().find(|(_, ids)| ids.len() > 1);

        ensure(changed.is_none(), SAME_IDS, || format!("{changed:?}"))
    }
}

/// Begins the work at a random time around a fault.
async fn during_fault<T>(ring: &ShopRing, work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let delayed = async {
        ring.wait_up_to(TIMER_DELAY * 3).await;
        work.await
    };

    let (recovered, result) = futures::join!(faults::inject_one(ring, &LOSSLESS), delayed);
    recovered.and(result)
}

async fn run(seed: u64) -> Verdict {
    let site = Site::new();

    for number in 0..RINGS {
        let builder = TestRing::builder().name(&format!("ring-{number}")).partitions(2 + ((seed + number) % 4) as u16);
        let nodes = |_: &TestRing| ShopNodes { shop: site.shop.clone(), consumes: Cell::new(false) };
        let ring = ShopRing::with(builder, seed * RINGS + number, Storage::of_seed(seed), nodes).await;
        let _log = std::env::var_os("SIM_LOG").map(|_| crate::workers::log::print_with(ring.ring.clock()));

        tokio::select! {
            biased;
            () = site.server.run(&ring, SUBJECTS) => unreachable!(),
            verdict = site.run_ring(&ring) => verdict?,
        }
    }

    Ok(())
}

fn run_seed(seed: u64) -> Verdict {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let (verdict, broken) = crate::panics::watch(|| runtime.block_on(run(seed)));

    broken.map_or(verdict, Err)
}

#[test]
fn stateful_rings_restore_exactly() {
    let failure_of = |seed| Some(format!("seed {seed}: {}", run_seed(seed).err()?));
    let failed = Vec::from_iter(seeds::selected("SIM_STATE_SEEDS", FEW).filter_map(failure_of));

    assert!(failed.is_empty(), "{failed:#?}; replay one with: SIM_LOG=1 make sim-state SEEDS=a..b");
}

#[test]
fn a_late_duplicate_does_not_begin_a_finished_import_again() {
    assert_eq!(run_seed(870_016), Ok(()));
}

#[test]
fn a_restore_fails_without_its_guard() {
    seeds::assert_guards_are_needed(&[(Guard::PortableIds, 1, SAME_IDS)], run_seed);
}
