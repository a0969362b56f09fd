//! Simulates watched reads through faults. Every run of a write gives its key a new number, so a reply names the one
//! turn that it stems from, and the key's final number determines which turns were committed.
//!
//! `SIM_WATCH_SEEDS=a..b` selects the seeds.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use futures::future::try_join_all;
use nats_ring::internals::types::guard::Guard;
use nats_ring::state::{ReplyEvent, StateClient, StateHandler, Stateful, Turn};
use nats_ring::testing::{LinkShape, TestRing};
use nats_ring::{BoxError, Bytes, Request, Ring, ServiceError, async_trait};

use crate::seeds;
use crate::workers::faults::{self, Fault, LOSSLESS, RESTARTS};
use crate::workers::{KEYS, LEASE, Storage, Verdict, WorkerRing, Workload, ensure, log, retry};

const FEW: Range<u64> = 0..6;
/// On average. Runs with fewer replies have shown too little.
const REPLIES_PER_SEED_MIN: usize = 10;
const WATCHED_KEYS: [&str; 2] = [KEYS[0], KEYS[1]];
/// Watchers with lower numbers stay until their node ends. The others keep reconnecting.
const LASTING_WATCHERS: usize = 8;
const WATCHERS: usize = 12;
/// A wait whose response was lost ends within this time.
const RECOVERY_TIME: Duration = Duration::from_secs(40);

const COMMITTED: &str = "watchers see only committed state";
const IN_ORDER: &str = "no reply is older than an earlier reply or call";
const OWN_REPLY: &str = "a watcher gets the reply to its own request";
const CURRENT: &str = "every watcher ends with the current reply";
const PROMPT: &str = "watchers follow a new owner at once";

/// For each guard, a seed that fails without it, and the invariant that it then breaks.
const CAUGHT: [(Guard, u64, &str); 3] = [
    (Guard::WatchAfterCommit, 6, COMMITTED),
    (Guard::WatchStartsFresh, 6, IN_ORDER),
    (Guard::WatchFollowsOwner, 0, PROMPT),
];

/// Maps each number to the one that it replaced. A key without state has 0.
#[derive(Clone, Default)]
struct Lineage(Arc<Mutex<BTreeMap<usize, usize>>>);

#[async_trait]
impl StateHandler for Lineage {
    type State = usize;

    async fn call(&self, turn: &mut Turn<usize>, request: Request) -> Result<Bytes, ServiceError> {
        let current = turn.state().copied().unwrap_or(0);
        if request.operation == "read" {
            return nats_ring::json(&[current, request.json()?]);
        }

        let mut parents = self.0.lock().unwrap();
        let number = parents.len() + 1;
        parents.insert(number, current);
        turn.set(number);

        nats_ring::json(&number)
    }
}

#[derive(Default)]
struct Audience {
    lineage: Lineage,
    /// By node, so that its watchers share their reads.
    clients: RefCell<BTreeMap<String, StateClient>>,
    acknowledged: RefCell<BTreeMap<&'static str, usize>>,
    seen: RefCell<BTreeSet<usize>>,
    /// The number in each watcher's last event, if that was a reply.
    shown: RefCell<[Option<usize>; WATCHERS]>,
}

impl Workload for Audience {
    async fn start_node(&self, ring: &TestRing, name: &str, storage: Storage) -> Ring {
        let service = Stateful::new(self.lineage.clone()).operations(["write"]).reads(["read"]);
        let node = service.sync(storage == Storage::SyncedLog).start_in(ring, name).await.unwrap();

        self.clients.borrow_mut().insert(name.to_owned(), StateClient::new(Arc::new(node.clone())));
        node
    }

    fn record_fault(&self, _: Fault, description: String) {
        tracing::info!("{description}");
    }
}

type WatchedRing = WorkerRing<Audience>;

fn key_of(watcher: usize) -> &'static str {
    WATCHED_KEYS[watcher % WATCHED_KEYS.len()]
}

async fn write(ring: &WatchedRing, node: &Ring, key: &'static str) -> Result<(), BoxError> {
    let number: usize = node.call(key, "write", "").once().await?.json()?;

    let mut acknowledged = ring.workload.acknowledged.borrow_mut();
    let newest = acknowledged.entry(key).or_default();
    *newest = number.max(*newest);

    Ok(())
}

async fn keep_writing(ring: &WatchedRing, key: &'static str) -> Verdict {
    loop {
        ring.through_any_node(async |node| write(ring, node, key).await).await;
        ring.wait_up_to(LEASE / 10).await;
    }
}

async fn watch_once(ring: &WatchedRing, node: &Ring, watcher: usize) -> Verdict {
    let audience = &ring.workload;
    let body = watcher % 3;
    let mut oldest_allowed = audience.acknowledged.borrow().get(key_of(watcher)).copied().unwrap_or(0);

    let client = audience.clients.borrow()[node.name().as_str()].clone();
    let mut replies = client.watch(key_of(watcher), "read", body.to_string()).await.unwrap();

    loop {
        let ReplyEvent::Reply(reply) = replies.next().await.unwrap() else {
            audience.shown.borrow_mut()[watcher] = None;
            continue;
        };

        let [number, echoed]: [usize; 2] = serde_json::from_slice(&reply).unwrap();
        ensure(echoed == body, OWN_REPLY, || format!("{echoed} instead of {body}"))?;
        ensure(number >= oldest_allowed, IN_ORDER, || format!("{number} after {oldest_allowed}"))?;

        oldest_allowed = number;
        audience.seen.borrow_mut().insert(number);
        audience.shown.borrow_mut()[watcher] = Some(number);

        if watcher >= LASTING_WATCHERS {
            return Ok(());
        }
    }
}

async fn keep_watching(ring: &WatchedRing, watcher: usize) -> Verdict {
    loop {
        ring.through_any_node(async |node| watch_once(ring, node, watcher).await).await.transpose()?;
        ring.wait_up_to(LEASE / 10).await;
    }
}

/// Runs `work` while these watchers are active.
async fn with_watchers(ring: &WatchedRing, watchers: Range<usize>, work: impl Future<Output = Verdict>) -> Verdict {
    tokio::select! {
        biased;
        verdict = work => verdict,
        violation = try_join_all(watchers.map(|watcher| keep_watching(ring, watcher))) => violation.map(drop),
    }
}

async fn write_through_faults(ring: &WatchedRing) -> Verdict {
    let choices = match ring.storage {
        Storage::Memory => [&LOSSLESS[..], &[Fault::CrashOnBadNetwork]].concat(),
        Storage::Log => [&LOSSLESS[..], &RESTARTS].concat(),
        Storage::SyncedLog => [&LOSSLESS[..], &RESTARTS, &[Fault::PowerFailure; 3]].concat(),
    };

    let inject_faults = async {
        watch_through_a_slow_node(ring).await?;

        for _ in 0..3 {
            faults::inject_one(ring, &choices).await?;
        }

        Ok(())
    };

    tokio::select! {
        biased;
        verdict = inject_faults => verdict,
        ended = try_join_all(WATCHED_KEYS.map(|key| keep_writing(ring, key))) => ended.map(drop),
    }
}

/// If that node has no replica of the key, its replies arrive after later changes are committed.
async fn watch_through_a_slow_node(ring: &WatchedRing) -> Verdict {
    let node = ring.any_entrance().unwrap().node;
    let set_shape = |shape| ring.ring.set_link_shape(node.name().as_str(), shape, shape);

    let watch_later = async |_| {
        ring.wait_up_to(LEASE * 2).await;
        watch_once(ring, &node, LASTING_WATCHERS).await
    };

    set_shape(LinkShape::default().latency(LEASE / 10));
    try_join_all((0..30).map(watch_later)).await?;
    set_shape(LinkShape::default());

    Ok(())
}

async fn current_number(ring: &WatchedRing, key: &str) -> Result<usize, String> {
    let read = async |node: &Ring| Ok(node.call(key, "read", "0").await?.json::<[usize; 2]>()?[0]);

    retry(ring, "the key can be read", read).await
}

async fn check_current(ring: &WatchedRing, invariant: &str) -> Verdict {
    for watcher in 0..LASTING_WATCHERS {
        let current = current_number(ring, key_of(watcher)).await?;
        let shown = ring.workload.shown.borrow()[watcher];

        ensure(shown == Some(current), invariant, || {
            format!("watcher {watcher} has {shown:?}, and the key {current}")
        })?;
    }

    Ok(())
}

async fn check_committed(ring: &WatchedRing) -> Verdict {
    let mut lost = ring.workload.seen.take();
    seeds::record_work(lost.len());

    for key in WATCHED_KEYS {
        let current = current_number(ring, key).await?;
        let parents = ring.workload.lineage.0.lock().unwrap();

        for number in std::iter::successors(Some(current), |number| parents.get(number).copied()) {
            lost.remove(&number);
        }
    }

    ensure(lost.is_empty(), COMMITTED, || format!("{lost:?} were lost"))
}

async fn check_failover_of_idle_key(ring: &WatchedRing) -> Verdict {
    let key = WATCHED_KEYS[0];
    let owner = ring.any_entrance().unwrap().node.node_for(key).unwrap();

    ring.crash(owner.node.as_str()).await;
    ring.join().await;
    ring.settle().await?;

    retry(ring, "the key can be written", async |node| write(ring, node, key).await).await?;
    ring.ring.advance(LEASE).await;

    check_current(ring, PROMPT).await
}

async fn run(seed: u64) -> Verdict {
    let ring = WatchedRing::new(seed, Storage::of_seed(seed), |_| Audience::default()).await;
    let _log = std::env::var_os("SIM_LOG").map(|_| log::print_with(ring.ring.clock()));

    for _ in 0..4 {
        ring.join().await;
    }

    ring.settle().await?;

    let steps = async {
        with_watchers(&ring, LASTING_WATCHERS..WATCHERS, write_through_faults(&ring)).await?;
        ring.ring.advance(RECOVERY_TIME).await;

        check_committed(&ring).await?;
        check_current(&ring, CURRENT).await?;
        check_failover_of_idle_key(&ring).await
    };

    with_watchers(&ring, 0..LASTING_WATCHERS, Box::pin(steps)).await
}

fn run_seed(seed: u64) -> Verdict {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let (verdict, broken) = crate::panics::watch(|| runtime.block_on(run(seed)));

    broken.map_or(verdict, Err)
}

#[test]
fn watchers_see_committed_replies_in_order_and_end_with_the_current_one() {
    let seeds = seeds::selected("SIM_WATCH_SEEDS", FEW);

    seeds::assert_all_pass(seeds.clone(), "sim-watches", run_seed);
    seeds::assert_enough_work(seeds, REPLIES_PER_SEED_MIN, "watched replies");
}

#[test]
fn each_guard_of_watches_has_a_seed_that_fails_without_it() {
    seeds::assert_guards_are_needed(&CAUGHT, run_seed);
}
