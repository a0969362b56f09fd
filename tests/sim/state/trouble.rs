//! Keys whose handlers are slow, fail, panic or hang, in a healthy ring. They must not affect the other keys.

use std::cell::Cell;
use std::time::Duration;

use futures::future::join_all;
use nats_ring::state::Turn;
use nats_ring::{Bytes, ServiceError};
use serde::{Deserialize, Serialize};

use super::history::{CallOutcome, Counter};
use super::load;
use super::world::World;
use crate::workers::{Verdict, ensure};

/// Starts the names of the keys with trouble. Their timers always fail, some of them slowly.
pub(super) const TROUBLED: &str = "troubled";
const TROUBLED_KEYS: u64 = 3;
const CALLERS: usize = 4;
const CALLS_PER_CALLER: usize = 4;
/// Longer than a healthy call can wait behind those of the other callers.
const HEALTHY_CALL_MAX: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
enum Ending {
    Reply,
    Timer,
    Rejection,
    Failure,
    Panic,
    Hang,
}

/// The payload of `trouble`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Trouble {
    pub(super) request: u64,
    work_ms: u64,
    ending: Ending,
}

impl Trouble {
    fn draw(world: &World) -> Self {
        use Ending::{Failure, Hang, Panic, Rejection, Reply, Timer};
        let ending = world.choose(&[Reply, Timer, Rejection, Failure, Panic, Hang]).unwrap();

        Self { request: world.rng.number(), work_ms: world.rng.up_to(2500), ending }
    }

    pub(super) async fn run(self, turn: &mut Turn<Counter>) -> Result<Bytes, ServiceError> {
        tokio::time::sleep(Duration::from_millis(self.work_ms)).await;

        match self.ending {
            Ending::Reply => {}
            Ending::Timer => turn.set_timer(Duration::ZERO),
            Ending::Rejection => return Err(ServiceError::bad_request("on purpose")),
            Ending::Failure => return Err(ServiceError::internal("on purpose")),
            // Unlike `panic!`, this prints nothing.
            Ending::Panic => std::panic::resume_unwind(Box::new("on purpose")),
            Ending::Hang => std::future::pending().await,
        }

        Ok(Bytes::new())
    }

    /// `unavailable` means that the caller's time ran out during or after its wait for the key.
    fn allows(self, code: &str) -> bool {
        let own_code = match self.ending {
            Ending::Reply | Ending::Timer => "ok",
            Ending::Rejection => "bad_request",
            Ending::Failure | Ending::Panic => "internal",
            Ending::Hang => "unknown",
        };

        code == own_code || code == "unavailable"
    }
}

pub(super) async fn fail_timer(attempt: u32) -> Result<(), ServiceError> {
    if attempt.is_multiple_of(3) {
        tokio::time::sleep(Duration::from_secs(2)).await;
    }

    Err(ServiceError::internal("on purpose"))
}

/// Calls troubled and healthy keys side by side.
pub(super) async fn run(world: &World) -> Verdict {
    let first_call = world.workload.history().calls.len();
    let is_over = Cell::new(false);
    let healthy = join_all((0..CALLERS).map(|_| load::run_caller(world, &is_over)));

    let troubled = async {
        let verdicts = join_all((0..CALLERS).map(|_| call_troubled_keys(world))).await;
        is_over.set(true);

        verdicts.into_iter().collect::<Verdict>()
    };

    futures::join!(healthy, troubled).1?;

    world.workload.history().calls[first_call..].iter().try_for_each(|call| {
        let is_prompt = call.ended_at.since(call.sent_at) <= HEALTHY_CALL_MAX;
        let has_reply = matches!(call.outcome, CallOutcome::Replied(_));

        ensure(has_reply && is_prompt, "a failing handler affects only its key", || format!("{call:?}"))
    })
}

async fn call_troubled_keys(world: &World) -> Verdict {
    for _ in 0..CALLS_PER_CALLER {
        let key = format!("{TROUBLED}-{}", world.rng.up_to(TROUBLED_KEYS - 1));
        let trouble = Trouble::draw(world);
        let node = world.any_entrance().unwrap().node;

        let result = node.call(&key, "trouble", serde_json::to_vec(&trouble).unwrap()).once().await;
        let code = result.as_ref().map_or_else(|error| error.code(), |_| "ok");
        ensure(trouble.allows(code), "a call in a healthy ring has its outcome", || {
            format!("{trouble:?}: {result:?}")
        })?;

        let runs = world.workload.history().troubled_runs.iter().filter(|run| **run == trouble.request).count();
        ensure(runs <= 1, "a call in a healthy ring runs once", || format!("{trouble:?} ran {runs} times"))?;
    }

    Ok(())
}
