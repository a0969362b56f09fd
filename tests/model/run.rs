//! Runs one seed: callers and changes of membership side by side, then a reading of the final contents.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{join_all, select};
use nats_ring::cache::Selection;

use crate::database::{Engine, Tables};
use crate::events::GAP_NOTICE_MS;
use crate::front::Front;
use crate::history::{Action, History, Operation};
use crate::program::Caller;
use crate::request::{Command, Request, Response};
use crate::scenario::{Dice, Feature, Mode, Scenario};
use crate::watcher;
use crate::world::World;

/// In simulated time.
const RUN_LIMIT: Duration = Duration::from_secs(600);
const FLUSH_LIMIT_MS: u64 = 60_000;

pub(crate) fn run(scenario: &Scenario, engine: Engine<'_>) -> History {
    let tables = (scenario.mode() != Mode::None).then(|| Tables::create(engine, scenario));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let whole_run = async {
        let world = World::start(scenario.clone(), tables).await;
        let watches = if scenario.has(Feature::Watchers) { watcher::open(&world).await } else { Vec::new() };
        select(pin!(exercise(&world)), pin!(watcher::record(&world, watches))).await;

        std::mem::take(&mut *world.history())
    };

    runtime.block_on(async { tokio::time::timeout(RUN_LIMIT, whole_run).await.expect("the run does not end") })
}

async fn exercise(world: &World) {
    let scenario = &world.scenario;
    let dice = Dice::new(world.scenario.seed, 3);
    let period_ms = dice.pick(&[30, 150, 600]);
    let mut tasks = vec![change_membership(world, &dice, period_ms).boxed_local()];

    tasks.extend((1..=2 + dice.below(4)).map(|id| Caller::new(world, id).run_commands(period_ms).boxed_local()));

    // A failover takes nearly as long as the sliding TTL.
    if scenario.has(Feature::Sliding) && !scenario.has(Feature::Crashes) {
        tasks.push(Caller::new(world, 8).run_session().boxed_local());
    }

    if scenario.has(Feature::ForeignKey) && scenario.mode().writes() {
        tasks.push(Caller::new(world, 9).run_families().boxed_local());
    }

    join_all(tasks).await;
    read_tables(world).await;
    read_cache(world).await;

    let last_crash_ms = world.history().crashes.last().map(|crash| crash.at_ms);
    let notice_due_ms = match last_crash_ms {
        Some(ms) if scenario.has(Feature::Watchers) => ms + GAP_NOTICE_MS,
        _ => 0,
    };
    world.ring.advance(Duration::from_millis(notice_due_ms.saturating_sub(world.now().ms) + 1000)).await;
}

/// Makes one change at a time, and keeps enough nodes for a quorum.
async fn change_membership(world: &World, dice: &Dice, period_ms: u64) {
    let mut changes = vec![Feature::Joins, Feature::Drains, Feature::Crashes];
    changes.retain(|change| world.scenario.has(*change));

    for _ in 0..if changes.is_empty() { 0 } else { 1 + dice.below(2) } {
        // Most changes begin during a burst of requests.
        let wait_ms = period_ms - world.now().ms % period_ms + dice.below(2) * period_ms + dice.below(20);
        world.ring.advance(Duration::from_millis(wait_ms - 1)).await;

        match dice.pick(&changes) {
            Feature::Drains if world.node_count() > 2 => world.drain(dice).await,
            Feature::Crashes if world.node_count() > 2 => crash_during_lock_contention(world, dice).await,
            _ if world.scenario.has(Feature::Joins) => world.join().await,
            _ => return,
        }

        world.ring.settled().await;
    }
}

async fn crash_during_lock_contention(world: &World, dice: &Dice) {
    let crash = async {
        world.ring.advance(Duration::from_millis(10)).await;
        world.crash(dice).await;
    };

    futures::join!(crash, join_all((10..16).map(|id| Caller::new(world, id).run_lock(20))));
}

fn used_keys(world: &World) -> BTreeSet<String> {
    world.history().operations.iter().filter_map(Operation::key).map(str::to_owned).collect()
}

async fn read_tables(world: &World) {
    let Some(tables) = &world.tables else { return };

    let deadline_ms = world.now().ms + FLUSH_LIMIT_MS;
    while world.has_pending_writes() && world.now().ms < deadline_ms {
        world.ring.advance(Duration::from_millis(100)).await;
    }

    world.history().has_unflushed_writes = world.has_pending_writes();

    if world.scenario.mode().writes() {
        world.history().rejected_keys = tables.rejected_keys();
    }

    for key in used_keys(world).iter().filter(|key| world.scenario.mode_of(key) != Mode::None) {
        world.history().operations.push(Operation::read_row(key, tables.row(key), world.now()));
    }
}

async fn read_cache(world: &World) {
    let start = world.now();
    let mut listed = Vec::new();
    let mut cursor = None;

    loop {
        let page = world.node(0).cache.keys(&Selection::All, cursor.as_deref(), 1000).await.unwrap();
        listed.extend(page.keys.iter().map(|key| String::from_utf8_lossy(key).into_owned()));
        cursor = page.cursor;

        if cursor.is_none() {
            break;
        }
    }

    let end = world.now();
    let mut keys = used_keys(world);
    keys.extend(listed.clone());

    for key in keys {
        // Like `inspect`, a listing shows whether a key is cached.
        let action = Action::Send(Request::new(Command::Inspect, &key));
        let outcome = Ok(Response::existed(listed.contains(&key)));
        world.history().operations.push(Operation { caller: 0, front: Front::Library, action, start, end, outcome });

        for command in [Command::Inspect, Command::Get] {
            world.send(0, 0, Front::NatsJson, vec![Request::new(command, &key)]).await;
        }
    }
}
