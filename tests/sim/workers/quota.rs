//! Fills partitions of a stateful ring to their quota, and frees them again.

use std::sync::Arc;

use nats_ring::state::StateClient;
use nats_ring::{BoxError, Ring};

/// More than any simulation has keys.
const BALLAST_KEYS_MAX: usize = 16;

/// Gives a further key in the partition of `key` as large a state as fits.
pub(crate) async fn fill_partition(node: &Ring, quota_bytes: u64, key: &str) {
    let client = StateClient::new(Arc::new(node.clone()));
    let mut bytes = 0;

    for step in (1..=quota_bytes.ilog2()).map(|shift| quota_bytes as usize >> shift) {
        let ballast = format!("\"{}\"", "x".repeat(bytes + step));

        if client.set(&format!("{{{key}}}ballast"), &ballast).await.is_ok() {
            bytes += step;
        }
    }
}

pub(crate) async fn free_partitions(node: &Ring) -> Result<(), BoxError> {
    let client = StateClient::new(Arc::new(node.clone()));

    for ballast in client.list("{", None, BALLAST_KEYS_MAX).await?.keys {
        client.delete(&ballast.key).await?;
    }

    Ok(())
}
