//! The programs with which `state_rates.py` measures stateful rings.
//!
//! - `node NATS RING NODE DATA_DIR` is a node with a Rust counter. Its operation `arm` also sets a timer.
//! - `fill NATS RING KEYS` gives each key a state and a timer.
//! - `add NATS RING KEYS SECONDS` has 64 callers add to those keys, and prints the calls per second.
//! - `pass NATS RING HOPS` starts a chain of sends at each of 1,000 keys, and prints the sends per second.
//! - `work NATS RING HOPS` does the same with chains of jobs.
//! - `recover NATS RING PID` kills a node, and prints the seconds until 1,000 keys have been added to again.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt};
use nats_ring::state::{JobAttempt, JobError, JobResult, NewJob, StateHandler, Stateful, Turn};
use nats_ring::{
    ConnectOptions, NodeBuilder, NodeName, Request, RingClient, RingName, ServiceError, async_trait, json,
};
use rustix::process::{Pid, Signal, kill_process};
use tokio::runtime::{Builder, Runtime};

use crate::Done;

const CALLERS: u64 = 64;
/// A prime, so that consecutive calls are for distant keys and all keys are reached.
const KEY_STRIDE: u64 = 7919;
const PASSING_KEYS: u64 = 1000;
const PASSING_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn run(arguments: &[&str]) -> Done {
    let single_thread = || Builder::new_current_thread().enable_all().build();

    match *arguments {
        ["node", nats, ring, name, data_dir] => Runtime::new()?.block_on(node(nats, ring, name, data_dir)),
        ["fill", nats, ring, keys] => single_thread()?.block_on(fill(nats, ring, keys.parse()?)),
        ["add", nats, ring, keys, seconds] => {
            single_thread()?.block_on(add(nats, ring, keys.parse()?, Duration::from_secs(seconds.parse()?)))
        }
        [operation @ ("pass" | "work"), nats, ring, hops] => {
            single_thread()?.block_on(run_chains(operation, nats, ring, hops.parse()?))
        }
        ["recover", nats, ring, pid] => single_thread()?.block_on(recover(nats, ring, pid.parse()?)),
        _ => Err("run by make bench-state".into()),
    }
}

struct Counter;

#[async_trait]
impl StateHandler for Counter {
    type State = i64;

    async fn call(&self, turn: &mut Turn<i64>, request: Request) -> Result<Bytes, ServiceError> {
        match &*request.operation {
            "pass" => return pass_on(turn, request.json()?),
            "work" => return work_on(turn, request.json()?).map(|()| Bytes::new()),
            _ => {}
        }

        let count = turn.state().unwrap_or(&0) + request.json::<i64>()?;
        turn.set(count);

        if request.operation == "arm" {
            turn.set_timer(Duration::from_secs(3600));
        }

        json(&count)
    }

    async fn run_job(&self, job: JobAttempt) -> Result<Bytes, JobError> {
        job.set_progress(job.name())?;
        Ok(job.body().clone())
    }

    async fn job_result(&self, turn: &mut Turn<i64>, result: JobResult) -> Result<(), ServiceError> {
        work_on(turn, result.json()?.map_err(ServiceError::internal)?)
    }
}

/// Each job has a name of its own, so that anything that is kept by name would show.
fn work_on(turn: &mut Turn<i64>, (number, hops): (u64, u64)) -> Result<(), ServiceError> {
    *turn.state_or_default() += 1;

    if hops > 0 {
        turn.start_job(&turn.id().to_string(), NewJob::new("echo", json(&(number, hops - 1))?));
    }

    Ok(())
}

/// Each hop maps the keys to each other one to one, so all of them get the same number of turns.
fn pass_on(turn: &mut Turn<i64>, (number, hops): (u64, u64)) -> Result<Bytes, ServiceError> {
    *turn.state_or_default() += 1;

    if hops > 0 {
        let next = (number + hops) % PASSING_KEYS;
        turn.send(key(next), "pass", json(&(next, hops - 1))?);
    }

    Ok(Bytes::new())
}

async fn node(nats: &str, ring: &str, name: &str, data_dir: &str) -> Done {
    let node = NodeBuilder::new(ConnectOptions::new([nats]), RingName::new(ring)?, NodeName::new(name)?);
    Ok(Stateful::new(Counter).data_dir(data_dir).sync(false).jobs([("echo", 64)]).start(node).await?.wait().await?)
}

async fn connect(nats: &str, ring: &str) -> Done<RingClient> {
    Ok(RingClient::connect(ConnectOptions::new([nats]), RingName::new(ring)?).await?)
}

fn key(number: u64) -> String {
    format!("key-{number:016}")
}

/// The calls have no request IDs, so that no recorded reply counts as the memory of a key.
async fn fill(nats: &str, ring: &str, keys: u64) -> Done {
    let client = connect(nats, ring).await?;
    let arm = async |number| client.call(key(number), "arm", "1").await.map(drop);

    Ok(futures::stream::iter(0..keys).map(arm).buffer_unordered(512).try_collect().await?)
}

async fn add(nats: &str, ring: &str, keys: u64, during: Duration) -> Done {
    let client = connect(nats, ring).await?;
    let end = Instant::now() + during;

    let one_after_another = async |caller: u64| {
        let mut calls = 0;
        while Instant::now() < end {
            client.call(key((calls * CALLERS + caller) * KEY_STRIDE % keys), "add", "1").once().await?;
            calls += 1;
        }

        Done::Ok(calls)
    };

    let calls: u64 = try_join_all((0..CALLERS).map(one_after_another)).await?.into_iter().sum();
    println!("{}", calls as f64 / during.as_secs_f64());

    Ok(())
}

async fn run_chains(operation: &str, nats: &str, ring: &str, hops: u64) -> Done {
    let client = connect(nats, ring).await?;
    let count_of = async |number| client.call(key(number), "add", "0").await?.json::<u64>();
    let expected = count_of(0).await? + 1 + hops;
    let started_at = Instant::now();

    let start = async |number| client.call(key(number), operation, json(&(number, hops))?).await;
    try_join_all((0..PASSING_KEYS).map(start)).await?;

    for number in 0..PASSING_KEYS {
        while count_of(number).await? != expected {
            if started_at.elapsed() > PASSING_TIMEOUT {
                return Err(format!("key {number} has not had exactly {expected} turns").into());
            }

            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    println!("{}", (PASSING_KEYS * hops) as f64 / started_at.elapsed().as_secs_f64());
    Ok(())
}

async fn recover(nats: &str, ring: &str, pid: i32) -> Done {
    let client = connect(nats, ring).await?;
    let add = async |number| client.call(key(number), "add", "1").once().timeout(Duration::from_secs(30)).await;

    kill_process(Pid::from_raw(pid).ok_or("invalid process ID")?, Signal::KILL)?;
    let killed_at = Instant::now();

    try_join_all((0..1000).map(add)).await?;
    println!("{}", killed_at.elapsed().as_secs_f64());

    Ok(())
}
