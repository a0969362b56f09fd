//! The callers: they read, increment with either kind of request ID, retry, and repeat requests that have succeeded.

use std::cell::Cell;
use std::time::Duration;

use nats_ring::ErrorCode;
use nats_ring::state::request_id;
use nats_ring::types::Executed;

use super::history::{CallOutcome, CallRecord, Increment, Recorder};
use crate::workers::{Entrance, KEYS, WorkerRing, Workload};

pub(crate) const TIMER_MAX: Duration = Duration::from_secs(4);
const THINK_TIME_MAX: Duration = Duration::from_millis(250);
const WORK_MAX_MS: u64 = 40;

#[derive(Clone, Copy)]
pub(super) enum Call {
    Read,
    WithGeneratedId(Increment),
    WithOwnId(Increment),
}

pub(crate) async fn run_caller(world: &WorkerRing<impl Workload + AsRef<Recorder>>, is_over: &Cell<bool>) {
    let mut acknowledged = Vec::new();

    while !is_over.get() {
        let key = world.choose(&KEYS).unwrap();

        match world.rng.up_to(7) {
            0 => _ = send(world, key, Call::Read).await,
            1 | 2 => _ = send(world, key, Call::WithGeneratedId(draw_increment(world))).await,
            3 if !acknowledged.is_empty() => {
                let (key, call) = world.choose(&acknowledged).unwrap();
                send(world, key, call).await;
            }
            _ => {
                let call = Call::WithOwnId(draw_increment(world));
                while !matches!(send(world, key, call).await, CallOutcome::Replied(_)) && !is_over.get() {}

                acknowledged.push((key, call));
            }
        }
    }
}

fn draw_increment(world: &WorkerRing<impl Workload>) -> Increment {
    let timer_max_ms = if world.rng.hits(0.2) { TIMER_MAX.as_millis() as u64 } else { 300 };

    Increment {
        request: world.rng.number(),
        work_ms: world.rng.up_to(WORK_MAX_MS),
        timer_ms: world.rng.hits(0.4).then(|| world.rng.up_to(timer_max_ms)),
        messages: world.rng.up_to(2) as usize,
    }
}

/// Makes a call through any node, after a pause, and records it.
pub(super) async fn send(world: &WorkerRing<impl Workload + AsRef<Recorder>>, key: &str, call: Call) -> CallOutcome {
    world.wait_up_to(THINK_TIME_MAX).await;
    let Some(entrance) = world.any_entrance() else { return CallOutcome::NotExecuted };

    let increment = match call {
        Call::Read => None,
        Call::WithGeneratedId(increment) | Call::WithOwnId(increment) => Some(increment),
    };

    let sent_at = world.ring.clock().now();
    let outcome = entrance.exited.run_until_cancelled(call_through(&entrance, key, call)).await;
    let outcome = outcome.unwrap_or(CallOutcome::Unknown);

    let ended_at = world.ring.clock().now();
    let record = CallRecord { key: key.to_owned(), increment, sent_at, ended_at, outcome };
    world.workload.as_ref().history().calls.push(record);

    outcome
}

async fn call_through(entrance: &Entrance, key: &str, call: Call) -> CallOutcome {
    let add = |increment: &Increment| entrance.node.call(key, "add", serde_json::to_vec(increment).unwrap());
    let routed = match &call {
        Call::Read => entrance.node.call(key, "read", "").read(),
        Call::WithGeneratedId(increment) => add(increment).once(),
        Call::WithOwnId(increment) => {
            add(increment).once_as(request_id(&increment.request.to_string(), "add", key).unwrap())
        }
    };

    match routed.await {
        Ok(reply) => CallOutcome::Replied(reply.json().unwrap()),
        Err(error) => match ErrorCode::named(error.code()).unwrap().executed() {
            Executed::NotNow => CallOutcome::NotExecuted,
            Executed::Perhaps => CallOutcome::Unknown,
            Executed::No | Executed::Before => panic!("a valid call was rejected: {error}"),
        },
    }
}
