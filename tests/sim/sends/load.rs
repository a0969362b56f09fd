//! Callers that make payments, and accounts that cannot take them for a while.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use nats_ring::state::StateClient;
use nats_ring::{BoxError, Ring};

use super::BankRing;
use super::bank::{ACCOUNTS, Payment};
use crate::workers::LEASE;

const THINK_TIME_MAX: Duration = Duration::from_millis(500);

/// A key in the account's partition.
fn ballast_of(account: &str) -> String {
    format!("{{{account}}}ballast")
}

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
            false => _ = ring.through_any_node(async |node| fill_partition(ring, node, account).await).await,
        }

        ring.wait_up_to(LEASE * 2).await;
        ring.through_any_node(async |node| end_trouble(ring, node).await).await;
    }
}

async fn fill_partition(ring: &BankRing, node: &Ring, account: &str) {
    let client = StateClient::new(Arc::new(node.clone()));
    let mut bytes = 0;

    for step in (1..=ring.workload.quota_bytes.ilog2()).map(|shift| ring.workload.quota_bytes as usize >> shift) {
        let ballast = format!("\"{}\"", "x".repeat(bytes + step));

        if client.set(&ballast_of(account), &ballast).await.is_ok() {
            bytes += step;
        }
    }
}

pub(super) async fn end_trouble(ring: &BankRing, node: &Ring) -> Result<(), BoxError> {
    let client = StateClient::new(Arc::new(node.clone()));
    *ring.workload.failing.lock().unwrap() = None;

    for ballast in client.list("{", None, ACCOUNTS.len()).await?.keys {
        client.delete(&ballast.key).await?;
    }

    Ok(())
}
