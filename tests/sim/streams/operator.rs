//! An operator who damages the stream and commands the relay at random times, whatever the state of the ring.

use std::ops::RangeInclusive;
use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Value, json};

use super::history::{Fate, SkipRecord};
use super::scenario::STREAM;
use super::world::StreamWorld;
use crate::workers::KEYS;
use crate::workers::server::simulated_time;

const DELAY_MAX: Duration = Duration::from_secs(4);
/// How far from the end of the stream an action reaches.
const RECENT_SEQUENCES: u64 = 30;

#[derive(Debug, Clone, Copy)]
pub(super) enum OperatorAction {
    Pause,
    Skip,
    SkipBacklog,
    FixHandler,
    Replay,
    Purge,
    PurgeOldest,
    PurgeKey,
    DeleteMessage,
    RollBack,
    Recreate,
}

use OperatorAction::*;

const PLANNED: [OperatorAction; 4] = [Pause, Skip, SkipBacklog, FixHandler];
const DISRUPTIVE: [OperatorAction; 7] = [Replay, Purge, PurgeOldest, PurgeKey, DeleteMessage, RollBack, Recreate];

/// A run has only some kinds of action, because one can hide the effects of another.
pub(super) fn choose_actions(world: &StreamWorld) -> Vec<OperatorAction> {
    let disruptive = if world.scenario.is_planned { &[][..] } else { &DISRUPTIVE };
    let mut actions = [&PLANNED, disruptive].concat();

    actions.retain(|_| world.nodes.rng.hits(0.3));
    actions
}

pub(super) async fn act(world: &StreamWorld, actions: &[OperatorAction]) {
    world.nodes.wait_up_to(DELAY_MAX * 3).await;

    // A stateful ring pauses itself when its stream is replaced.
    world.command(json!("resume")).await;
    world.nodes.wait_up_to(DELAY_MAX).await;

    let Some(action) = world.nodes.choose(actions) else { return };
    let last = world.last_sequence();
    let recent = last.saturating_sub(world.nodes.rng.up_to(RECENT_SEQUENCES)).max(1);
    let key = world.nodes.choose(&KEYS).unwrap();

    world.history().faults.push(format!("{:?}: {action:?} at {recent} of {last}, key {key}", world.now()));

    match action {
        Pause => drop(world.command(json!("pause")).await),
        Skip => {
            let blocked = world.stored("stream.notes").await["blocked"][0]["message"]["sequence"].as_u64();
            let sequence = blocked.unwrap_or(recent);

            skip(world, json!({ "skip": sequence }), sequence..=sequence).await;
        }
        SkipBacklog => drop(skip(world, json!({ "skip_to": { "sequence": recent } }), 1..=recent - 1).await),
        FixHandler => world.fix_handler(Fate::Unavailable),
        Replay => drop(world.command(json!({ "replay_from": recent })).await),
        Purge => remove(world, "STREAM.PURGE", Value::Null),
        PurgeOldest => remove(world, "STREAM.PURGE", json!({ "seq": recent })),
        PurgeKey => remove(world, "STREAM.PURGE", json!({ "filter": format!("jobs.{key}.*") })),
        DeleteMessage => remove(world, "STREAM.MSG.DELETE", json!({ "seq": recent })),
        RollBack => roll_back(world).await,
        Recreate => recreate(world).await,
    }
}

/// Returns the relay's response.
pub(super) async fn skip(world: &StreamWorld, command: Value, sequences: RangeInclusive<u64>) -> Value {
    let sent_at = world.now();
    let response = world.command(command).await;

    // Even a rejection can be the response to a duplicate of the command.
    let answered_at = (!response.is_null()).then(|| world.now());
    world.history().skips.push(SkipRecord { sequences, sent_at, answered_at });

    response
}

pub(super) fn remove(world: &StreamWorld, endpoint: &str, request: Value) {
    damage(world, || drop(world.call(endpoint, STREAM, request)));
}

async fn roll_back(world: &StreamWorld) {
    let copy = world.server.model.borrow().streams[STREAM].clone();
    world.nodes.wait_up_to(DELAY_MAX).await;

    // As in a cluster, the nodes stay connected while the stream's server restarts.
    world.nodes.is_stream_silent.set(true);
    world.nodes.wait_up_to(DELAY_MAX / 4).await;

    let through = world.history().rolled_back_through.max(world.last_sequence());
    world.history().rolled_back_through = through;

    damage(world, || world.server.model.borrow_mut().roll_back(copy));
    excuse_unread(world).await;
    world.nodes.is_stream_silent.set(false);
}

async fn recreate(world: &StreamWorld) {
    damage(world, || {
        world.call("STREAM.DELETE", STREAM, Value::Null);
        world.call("STREAM.CREATE", STREAM, world.scenario.stream_config());
    });

    excuse_unread(world).await;
}

/// A message that the relay has not recorded leaves no trace once its sequence is used again.
async fn excuse_unread(world: &StreamWorld) {
    let newest_nanos = world.stored("stream.relay").await["newest_nanos"].as_u64().unwrap_or_default();
    let read_until = simulated_time(UNIX_EPOCH + Duration::from_nanos(newest_nanos));

    for message in &mut world.history().messages {
        if let Some(removal) = &mut message.removal
            && message.sequence > world.last_sequence()
        {
            removal.is_detectable &= message.published_at < read_until;
            removal.needs_record = true;
        }
    }
}

/// Records the messages that `change` takes from the stream.
fn damage(world: &StreamWorld, change: impl FnOnce()) {
    let before = world.held_by(STREAM);
    change();
    let after = world.held_by(STREAM);

    let mut history = world.history();
    history.has_damaged_stream = true;

    for id in before.keys().filter(|id| !after.contains_key(id)) {
        history.messages[*id].set_removed(world.now(), !world.scenario.is_filtered_by_server());
    }
}
