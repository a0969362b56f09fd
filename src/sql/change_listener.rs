//! Evicts entries whose rows were changed outside the cache, as reported by PostgreSQL's `NOTIFY`.
//!
//! Every node listens, and evicts the keys that it owns. Notifications sent while a node is disconnected are lost, so
//! after reconnecting the node invalidates every key that it owns and that has the backing store's prefix.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;

use super::driver::Engine;
use crate::cache::{CacheClient, Selection};
use crate::types::{Backoff, run_catching_panic};

const BACKOFF_MIN: Duration = Duration::from_millis(200);
const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// Listens on `channel` and evicts keys, restarting after a panic. `database` is the name for the log.
pub(super) async fn run(engine: &Engine, database: &str, channel: &str, prefix: &str, cache: &CacheClient) {
    let mut is_first_attempt = true;
    while run_catching_panic(
        "database change listener",
        eviction_loop(engine, database, channel, prefix, cache, is_first_attempt),
    )
    .await
    {
        is_first_attempt = false;
    }
}

async fn eviction_loop(
    engine: &Engine,
    database: &str,
    channel: &str,
    prefix: &str,
    cache: &CacheClient,
    mut is_first_attempt: bool,
) {
    let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
    loop {
        let subscription = engine.listen(channel).await;

        // Notifications may have been missed before any attempt but the first. That holds even if no attempt has
        // succeeded yet, because rows may have been loaded and changed in the meantime.
        let may_have_missed = !std::mem::take(&mut is_first_attempt);
        match subscription {
            Ok(mut subscription) => {
                backoff.reset();

                if may_have_missed {
                    invalidate_prefix(cache, prefix).await;
                }

                while let Some(key) = subscription.next().await {
                    if key.starts_with(prefix) && cache.owns(key.as_bytes()) {
                        evict(cache, key).await;
                    }
                }

                tracing::warn!(%database, channel, "database change listener disconnected; reconnecting");
            }
            Err(error) => {
                tracing::warn!(%database, channel, %error, "cannot listen for database changes; retrying")
            }
        }

        tokio::time::sleep(backoff.next_delay()).await;
    }
}

async fn evict(cache: &CacheClient, key: String) {
    if let Err(error) = cache.evict(Bytes::from(key)).await {
        tracing::warn!(%error, "cannot evict an entry whose row changed; the cached value may be stale");
    }
}

async fn invalidate_prefix(cache: &CacheClient, prefix: &str) {
    let selection =
        if prefix.is_empty() { Selection::All } else { Selection::Prefix(Bytes::copy_from_slice(prefix.as_bytes())) };
    for partition in cache.owned_partitions() {
        if let Err(error) = cache.invalidate_in(partition, &selection).await {
            tracing::warn!(%error, "cannot invalidate entries whose rows may have changed; cached values may be stale");
        }
    }
}
