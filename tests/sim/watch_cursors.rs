//! Simulates watches with a cursor through faults. Every run of a write appends a new number to one list, so each
//! watcher must end with exactly the key's list.
//!
//! `SIM_WATCH_SEEDS=a..b` selects the seeds.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::future::try_join_all;
use nats_ring::internals::types::guard::Guard;
use nats_ring::state::{ReplyEvent, StateClient, StateHandler, Stateful, Turn};
use nats_ring::testing::TestRing;
use nats_ring::{Bytes, Request, Ring, ServiceError, async_trait};
use serde::{Deserialize, Serialize};

use crate::seeds;
use crate::workers::faults::{self, Fault, LOSSLESS, RESTARTS};
use crate::workers::{KEYS, LEASE, Storage, Verdict, WorkerRing, Workload, ensure, log, retry, simulate};

const FEW: Range<u64> = 0..6;
const KEY: &str = KEYS[0];
const PAGE_ENTRIES: usize = 8;
/// For each watcher, its longest pause before it takes an event, and the chance that it then reconnects.
const WATCHERS: [(Duration, f64); 6] = [
    (Duration::ZERO, 0.0),
    (Duration::ZERO, 0.0),
    (Duration::ZERO, 0.2),
    (Duration::from_millis(300), 0.0),
    (Duration::from_millis(1000), 0.0),
    (Duration::from_millis(1000), 0.2),
];
/// A wait whose response was lost ends within this time.
const RECOVERY_TIME: Duration = Duration::from_secs(40);

const EVERY_ENTRY: &str = "each watcher gets every entry once and in order";

/// For each guard, a seed that fails without it, and the invariant that it then breaks.
const CAUGHT: [(Guard, u64, &str); 1] = [(Guard::CursorAfterTake, 0, EVERY_ENTRY)];

#[derive(Deserialize)]
struct PageRequest {
    /// The last entry that the watcher has.
    cursor: Option<u32>,
}

#[derive(Serialize, Deserialize)]
struct Page {
    entries: Vec<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cursor: Option<u32>,
    more: bool,
}

#[derive(Clone, Default)]
struct Chat {
    runs: Arc<AtomicU32>,
}

#[async_trait]
impl StateHandler for Chat {
    type State = Vec<u32>;

    async fn call(&self, turn: &mut Turn<Vec<u32>>, request: Request) -> Result<Bytes, ServiceError> {
        if request.operation == "append" {
            turn.state_or_default().push(self.runs.fetch_add(1, Ordering::Relaxed));
            return Ok(Bytes::new());
        }

        let PageRequest { cursor } = request.json()?;
        let all = turn.state().map_or(&[][..], Vec::as_slice);
        let later = &all[all.iter().position(|entry| Some(*entry) == cursor).map_or(0, |index| index + 1)..];

        let entries = Vec::from_iter(later.iter().copied().take(PAGE_ENTRIES));
        nats_ring::json(&Page { cursor: entries.last().copied(), more: later.len() > entries.len(), entries })
    }
}

#[derive(Default)]
struct Audience {
    chat: Chat,
    /// By node, so that its watchers share their reads.
    clients: RefCell<BTreeMap<String, StateClient>>,
    received: RefCell<[Vec<u32>; WATCHERS.len()]>,
}

impl Workload for Audience {
    async fn start_node(&self, ring: &TestRing, name: &str, storage: Storage) -> Ring {
        let service = Stateful::new(self.chat.clone()).operations(["append"]).reads(["page"]);
        let node = service.sync(storage == Storage::SyncedLog).start_in(ring, name).await.unwrap();

        self.clients.borrow_mut().insert(name.to_owned(), StateClient::new(Arc::new(node.clone())));
        node
    }

    fn record_fault(&self, _: Fault, description: String) {
        tracing::info!("{description}");
    }
}

type ChatRing = WorkerRing<Audience>;

/// Returns when the watcher reconnects.
async fn watch_once(ring: &ChatRing, node: &Ring, watcher: usize, cursor: &RefCell<String>) {
    let (pause_max, reconnect_chance) = WATCHERS[watcher];
    let client = ring.workload.clients.borrow()[node.name().as_str()].clone();

    let start = cursor.borrow().clone();
    let mut replies = client.watch_from(KEY, "page", "", &start).await.unwrap();

    loop {
        ring.wait_up_to(pause_max).await;

        if let Some(ReplyEvent::Reply(reply)) = replies.next().await {
            let page: Page = serde_json::from_slice(&reply).unwrap();
            ring.workload.received.borrow_mut()[watcher].extend(page.entries);
            cursor.replace(replies.cursor().unwrap().to_owned());
        }

        if ring.rng.hits(reconnect_chance) {
            return;
        }
    }
}

async fn keep_watching(ring: &ChatRing, watcher: usize) -> Verdict {
    let cursor = RefCell::new("null".to_owned());

    loop {
        ring.through_any_node(async |node| watch_once(ring, node, watcher, &cursor).await).await;
        ring.wait_up_to(LEASE / 10).await;
    }
}

async fn write_through_faults(ring: &ChatRing) -> Verdict {
    let choices = match ring.storage {
        Storage::Memory => [&LOSSLESS[..], &[Fault::CrashOnBadNetwork]].concat(),
        Storage::Log => [&LOSSLESS[..], &RESTARTS].concat(),
        Storage::SyncedLog => [&LOSSLESS[..], &RESTARTS, &[Fault::PowerFailure; 3]].concat(),
    };

    let inject_faults = async {
        ring.ring.advance(LEASE * 2).await;

        for _ in 0..3 {
            faults::inject_one(ring, &choices).await?;
        }

        Ok(())
    };

    let keep_writing = async {
        loop {
            ring.through_any_node(async |node| node.call(KEY, "append", "").once().await).await;
            ring.wait_up_to(LEASE / 5).await;
        }
    };

    tokio::select! {
        biased;
        verdict = inject_faults => verdict,
        verdict = keep_writing => verdict,
    }
}

async fn check_received(ring: &ChatRing) -> Verdict {
    let read = async |node: &Ring| Ok(StateClient::new(Arc::new(node.clone())).get(KEY).await?);
    let state = retry(ring, "the key can be read", read).await?.and_then(|held| held.state);
    let all: Vec<u32> = serde_json::from_str(&state.unwrap()).unwrap();

    for (watcher, received) in ring.workload.received.borrow().iter().enumerate() {
        ensure(*received == all, EVERY_ENTRY, || format!("watcher {watcher} has {received:?} of {all:?}"))?;
    }

    Ok(())
}

async fn run(seed: u64) -> Verdict {
    let ring = ChatRing::new(seed, Storage::of_seed(seed), |_| Audience::default()).await;
    let _log = std::env::var_os("SIM_LOG").map(|_| log::print_with(ring.ring.clock()));

    for _ in 0..3 {
        ring.join().await;
    }

    ring.settle().await?;

    let steps = async {
        write_through_faults(&ring).await?;
        ring.ring.advance(RECOVERY_TIME).await;

        check_received(&ring).await
    };

    tokio::select! {
        biased;
        verdict = steps => verdict,
        ended = try_join_all((0..WATCHERS.len()).map(|watcher| keep_watching(&ring, watcher))) => ended.map(drop),
    }
}

fn run_seed(seed: u64) -> Verdict {
    simulate(run(seed))
}

#[test]
fn watchers_see_every_entry_once_and_in_order_with_a_cursor() {
    seeds::assert_all_pass(seeds::selected("SIM_WATCH_SEEDS", FEW), "sim-watches", run_seed);
}

#[test]
fn each_guard_of_cursors_has_a_seed_that_fails_without_it() {
    seeds::assert_guards_are_needed(&CAUGHT, run_seed);
}
