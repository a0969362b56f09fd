//! Episodes in an otherwise idle ring, in which every repeated run has a known cause: a deploy, and a job that kills
//! its node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use nats_ring::state::{JobReport, StateClient};
use nats_ring::testing::BusFaults;
use nats_ring::{BoxError, Ring};
use tokio::time::timeout;

use super::WorkshopRing;
use super::workshop::{Command, Order};
use crate::workers::faults::unreliable_network;
use crate::workers::{KEYS, LEASE, Verdict, ensure, retry};

pub(super) const RUNS_ONCE: &str = "a planned move repeats no job that ends within the grace";
pub(super) const BACKS_OFF: &str = "a job that kills its node backs off";

const WORK_MS_MAX: u64 = 8000;
const FIRST_DELAY: Duration = Duration::from_secs(30);
/// The first crash gets the job noted, the next nine only delay it, and each further one is a failed attempt.
const CRASHES_PER_FIRST_ATTEMPT: usize = 11;

async fn start_job(ring: &WorkshopRing, key: &'static str, order: Order) -> Verdict {
    let order = Order { operation: "wide".to_owned(), attempts: 1, ..order };
    let body = serde_json::to_vec(&[Command::Start("episode".to_owned(), order)]).unwrap();

    let node = ring.any_entrance().unwrap().node;
    node.call(key, "order", body).once().await.map(drop).map_err(|error| format!("an idle ring takes calls: {error}"))
}

/// Drains a node and starts it again, each time while jobs are running.
pub(super) async fn deploy(ring: &WorkshopRing) -> Verdict {
    let name = ring.choose(&ring.names()).unwrap();
    ring.workload.take_starts();

    for key in &KEYS[..2] {
        start_job(ring, key, Order { work_ms: ring.rng.up_to(WORK_MS_MAX), ..Order::default() }).await?;
    }

    ring.drain(&name).await?;

    for key in &KEYS[2..] {
        start_job(ring, key, Order { work_ms: ring.rng.up_to(WORK_MS_MAX), ..Order::default() }).await?;
    }

    ring.start(&name).await;
    ring.settle().await?;
    super::check_at_rest(ring).await?;

    let starts = ring.workload.take_starts();
    ensure(starts.len() == BTreeSet::from_iter(&starts).len(), RUNS_ONCE, || format!("{starts:?}"))
}

/// Lets a job kill its node twice or, if it `never_recovers`, until it has failed.
pub(super) async fn kill_nodes(ring: &WorkshopRing, never_recovers: bool) -> Verdict {
    let key = ring.choose(&KEYS).unwrap();
    let (kills, crashes) = if never_recovers { (usize::MAX, CRASHES_PER_FIRST_ATTEMPT) } else { (2, 2) };

    ring.workload.take_starts();
    start_job(ring, key, Order { kills, ..Order::default() }).await?;

    for crash in 1..=crashes {
        let victim = timeout(FIRST_DELAY * 4, ring.workload.next_victim()).await;
        let victim = victim.map_err(|_| format!("a job that has killed its node runs again: crash {crash}"))?;

        ring.crash(&victim).await;
        let crashed_at = ring.ring.elapsed();

        ring.ring.set_bus_faults(if crash == 1 { unreliable_network(ring) } else { BusFaults::default() });
        ring.wait_up_to(LEASE / 2).await;
        ring.start(&victim).await;

        if crash > 1 {
            check_delay(ring, key, crash == CRASHES_PER_FIRST_ATTEMPT, crashed_at).await?;
        }
    }

    super::check_at_rest(ring).await.map(drop)
}

/// Checks that the job waits, or has ended after its last crash, and then ends its delay.
async fn check_delay(ring: &WorkshopRing, key: &str, is_last: bool, crashed_at: Duration) -> Verdict {
    ring.settle().await?;
    ring.ring.advance(LEASE).await;

    let inspect = async |node: &Ring| Ok::<_, BoxError>(client_of(node).inspect(key).await?.jobs);
    let jobs = retry(ring, "the key can be read", inspect).await?;

    let waited = ring.ring.elapsed() - crashed_at;
    let is_delayed = |job: &JobReport| job.attempts == 0 && waited + job.next_attempt >= FIRST_DELAY;
    let holds = if is_last { jobs.is_empty() } else { jobs.first().is_some_and(is_delayed) };
    ensure(holds, BACKS_OFF, || format!("{jobs:?} after {waited:?}"))?;

    let end_delay = async |node: &Ring| Ok::<_, BoxError>(client_of(node).retry_job(key, "episode").await?);
    retry(ring, "the job can be retried", end_delay).await.map(drop)
}

fn client_of(node: &Ring) -> StateClient {
    StateClient::new(Arc::new(node.clone()))
}
