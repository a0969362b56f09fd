//! Callers that make payments, and accounts that cannot take them for a while.

use std::convert::Infallible;
use std::time::Duration;

use nats_ring::{BoxError, Ring};

use super::BankRing;
use super::bank::{ACCOUNTS, Payment};
use crate::workers::LEASE;
use crate::workers::quota::{fill_partition, free_partitions};

const THINK_TIME_MAX: Duration = Duration::from_millis(500);

fn draw_payment(ring: &BankRing) -> Payment {
    Payment {
        to: ring.choose(&ACCOUNTS).unwrap().to_owned(),
        amount: ring.rng.up_to(100) as i64,
        refunds: ring.choose(&[0, 0, 1, 2]).unwrap(),
        fan_out: if ring.rng.hits(0.03) { 6 } else { 1 },
        work_ms: ring.rng.up_to(20),
        delay_ms: ring.rng.hits(0.2).then(|| ring.rng.up_to(2000)),
    }
}

/// The outcomes do not matter, because the invariants hold for any calls.
pub(super) async fn run_caller(ring: &BankRing) -> Infallible {
    loop {
        let from = ring.choose(&ACCOUNTS).unwrap();
        let payments = Vec::from_iter((0..=ring.rng.up_to(2)).map(|_| draw_payment(ring)));
        let body = serde_json::to_vec(&payments).unwrap();

        ring.through_any_node(async |node| node.call(from, "pay", body).timeout(LEASE / 2).await).await;
        ring.wait_up_to(THINK_TIME_MAX).await;
    }
}

/// Now and then makes an account fail, or fills its partition.
pub(super) async fn make_trouble(ring: &BankRing) -> Infallible {
    loop {
        ring.wait_up_to(LEASE * 5).await;
        let account = ring.choose(&ACCOUNTS).unwrap();

        match ring.rng.hits(0.7) {
            true => *ring.workload.failing.lock().unwrap() = Some(account),
            false => {
                _ = ring
                    .through_any_node(async |node| fill_partition(node, ring.workload.quota_bytes, account).await)
                    .await
            }
        }

        ring.wait_up_to(LEASE * 2).await;
        ring.through_any_node(async |node| end_trouble(ring, node).await).await;
    }
}

pub(super) async fn end_trouble(ring: &BankRing, node: &Ring) -> Result<(), BoxError> {
    *ring.workload.failing.lock().unwrap() = None;

    free_partitions(node).await
}
