//! Situations with an exact outcome, on a ring that has recovered from its faults.

use std::time::Duration;

use nats_ring::types::PartitionId;
use serde_json::{Value, json};

use super::history::{Fate, MessageId};
use super::operator;
use super::scenario::MESSAGE_TIMEOUT;
use super::world::StreamWorld;
use crate::workers::{KEYS, Verdict, ensure};

pub(super) const NO_REREADING: &str = "a new relay does not read finished messages again";

const LIMIT: Duration = Duration::from_secs(30);
/// Covers the owners' reports and the relay's next record.
const STORE_TIME: Duration = Duration::from_secs(3);
/// A stall must last for 10 s, and its report must then reach the other nodes.
const ALERT_DELAY: Duration = Duration::from_secs(15);
const BACKLOG: usize = 200;

pub(super) async fn run_one(world: &StreamWorld) -> Verdict {
    match world.nodes.rng.up_to(2) {
        0 => purge_during_pause(world).await,
        1 if !world.scenario.is_stateful => hang_all_keys(world).await,
        _ => move_relay_and_skip(world).await,
    }
}

async fn move_relay_and_skip(world: &StreamWorld) -> Verdict {
    let blocked = world.publish(KEYS[0], Fate::Unavailable);
    let waiting = world.publish(KEYS[0], Fate::Succeeds);
    let sequence = world.history().messages[blocked].sequence;

    handle_on_other_keys(world, BACKLOG).await?;
    expect_stall(world, LIMIT, &format!("message {sequence} of key '{}'", KEYS[0])).await?;
    world.nodes.ring.advance(STORE_TIME).await;

    world.server.reads.set(0);
    crash_relay(world).await?;
    handle_on_other_keys(world, 1).await?;
    ensure(world.server.reads.get() < BACKLOG / 4, NO_REREADING, || format!("{} reads", world.server.reads.get()))?;

    expect_done(operator::skip(world, json!({ "skip": sequence }), sequence..=sequence).await)?;
    expect_handled(world, &[waiting], "a skip frees its key").await?;

    world.fix_handler(Fate::Unavailable);
    crash_relay(world).await?;
    handle_on_other_keys(world, 1).await?;

    expect_unhandled(world, &[blocked], "a skipped message does not return")
}

async fn purge_during_pause(world: &StreamWorld) -> Verdict {
    let mut purged = Vec::from(KEYS.map(|key| world.publish(key, Fate::Unavailable)));
    purged.extend(KEYS.map(|key| world.publish(key, Fate::Succeeds)));
    world.nodes.wait_up_to(STORE_TIME).await;

    expect_done(world.command(json!("pause")).await)?;
    purged.extend(KEYS.map(|key| world.publish(key, Fate::Succeeds)));
    world.nodes.wait_up_to(STORE_TIME).await;

    operator::remove(world, "STREAM.PURGE", Value::Null);
    world.fix_handler(Fate::Unavailable);
    expect_done(world.command(json!("resume")).await)?;

    expect_handled(world, &KEYS.map(|key| world.publish(key, Fate::Succeeds)), "a resumed ring continues").await?;
    expect_unhandled(world, &purged, "a message that was purged during a pause does not run")
}

/// There are so many keys that no message uses up its attempts.
async fn hang_all_keys(world: &StreamWorld) -> Verdict {
    let hanging = Vec::from_iter((0..BACKLOG * 4).map(|key| world.publish(&key.to_string(), Fate::Hangs)));
    expect_stall(world, MESSAGE_TIMEOUT * 3 + ALERT_DELAY, "none has finished").await?;

    world.fix_handler(Fate::Hangs);
    expect_handled(world, &hanging, "a worker that recovers catches up").await
}

async fn crash_relay(world: &StreamWorld) -> Verdict {
    let (relay, _) = &world.nodes.ring.owners().await[&PartitionId::new(0)];

    world.nodes.crash(relay.as_str()).await;
    world.nodes.join().await;
    world.nodes.settle().await
}

async fn handle_on_other_keys(world: &StreamWorld, count: usize) -> Verdict {
    let ids = Vec::from_iter(KEYS[1..].iter().cycle().take(count).map(|key| world.publish(key, Fate::Succeeds)));
    expect_handled(world, &ids, "a blocked key delays no other").await
}

fn is_handled(world: &StreamWorld, id: MessageId) -> bool {
    !world.history().messages[id].succeeded_at.is_empty()
}

async fn expect_handled(world: &StreamWorld, ids: &[MessageId], invariant: &str) -> Verdict {
    let check = async || {
        let unhandled = ids.iter().find(|id| !is_handled(world, **id));
        ensure(unhandled.is_none(), invariant, || format!("{unhandled:?}"))
    };

    world.within(LIMIT, check).await
}

fn expect_unhandled(world: &StreamWorld, ids: &[MessageId], invariant: &str) -> Verdict {
    let handled = ids.iter().find(|id| is_handled(world, **id));
    ensure(handled.is_none(), invariant, || format!("{handled:?}"))
}

fn expect_done(response: Value) -> Verdict {
    ensure(response["done"].is_object(), "a healthy ring executes commands", || response.to_string())
}

async fn expect_stall(world: &StreamWorld, limit: Duration, cause: &str) -> Verdict {
    let check = async || {
        let alerts = world.nodes.any_entrance().unwrap().node.health().alerts;
        let mut stalls = alerts.iter().filter(|alert| alert.name == "consumer-stalled" && alert.is_active());

        ensure(stalls.any(|alert| alert.detail.contains(cause)), "a stall raises an alert", || format!("{alerts:?}"))
    };

    world.within(limit, check).await
}
