//! Callers that start, replace and cancel jobs, and keys that cannot take results for a while.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use nats_ring::state::StateClient;
use nats_ring::{BoxError, Ring};

use super::WorkshopRing;
use super::workshop::{Command, OPERATIONS, Order};
use crate::workers::quota::{fill_partition, free_partitions};
use crate::workers::{KEYS, LEASE};

const THINK_TIME_MAX: Duration = Duration::from_millis(600);
/// Few, so that jobs often replace each other.
const NAMES: [&str; 4] = ["a", "b", "c", "d"];

fn draw_order(ring: &WorkshopRing) -> Order {
    let rng = &ring.rng;

    Order {
        number: 0,
        operation: ring.choose(&OPERATIONS).unwrap().0.to_owned(),
        work_ms: rng.up_to(ring.choose(&[0, 50, 4000]).unwrap()),
        failures: ring.choose(&[0, 0, 0, 1, 3]).unwrap(),
        attempts: 1 + rng.up_to(3) as u32,
        fails_by_timeout: rng.hits(0.2),
        result_bytes: if rng.hits(0.1) { 6000 } else { 0 },
        follow_ups: ring.choose(&[0, 0, 2]).unwrap(),
        kills: 0,
    }
}

fn draw_command(ring: &WorkshopRing) -> Command {
    let name = ring.choose(&NAMES).unwrap().to_owned();

    match ring.rng.up_to(19) {
        0 => Command::CancelAll,
        1..=4 => Command::Cancel(name),
        _ => Command::Start(name, draw_order(ring)),
    }
}

/// The outcomes do not matter, because the invariants hold for any calls.
pub(super) async fn run_caller(ring: &WorkshopRing) -> Infallible {
    loop {
        let key = ring.choose(&KEYS).unwrap();
        let commands = Vec::from_iter((0..=ring.rng.up_to(1)).map(|_| draw_command(ring)));
        let body = serde_json::to_vec(&commands).unwrap();

        ring.through_any_node(async |node| node.call(key, "order", body).timeout(LEASE / 2).await).await;
        ring.wait_up_to(THINK_TIME_MAX).await;
    }
}

/// Cancels and retries jobs, whatever their stage.
pub(super) async fn run_operator(ring: &WorkshopRing) -> Infallible {
    loop {
        ring.wait_up_to(LEASE).await;
        let key = ring.choose(&KEYS).unwrap();
        let name = ring.choose(&NAMES).unwrap();

        let command = async |node: &Ring| {
            let client = StateClient::new(Arc::new(node.clone()));
            if ring.rng.hits(0.5) { client.cancel_job(key, name).await } else { client.retry_job(key, name).await }
        };

        ring.through_any_node(command).await;
    }
}

/// Now and then makes the results of a key fail, or fills its partition.
pub(super) async fn make_trouble(ring: &WorkshopRing) -> Infallible {
    loop {
        ring.wait_up_to(LEASE * 3).await;
        let key = ring.choose(&KEYS).unwrap();

        if ring.rng.hits(0.5) {
            ring.workload.set_failing_key(Some(key));
        } else {
            ring.through_any_node(async |node| fill_partition(node, ring.workload.quota_bytes, key).await).await;
        }

        ring.wait_up_to(LEASE * 2).await;
        ring.through_any_node(async |node| end_trouble(ring, node).await).await;
    }
}

pub(super) async fn fill_partitions(ring: &WorkshopRing) {
    for key in KEYS {
        ring.through_any_node(async |node| fill_partition(node, ring.workload.quota_bytes, key).await).await;
    }
}

pub(super) async fn end_trouble(ring: &WorkshopRing, node: &Ring) -> Result<(), BoxError> {
    ring.workload.set_failing_key(None);

    free_partitions(node).await
}
