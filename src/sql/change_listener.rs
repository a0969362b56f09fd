//! Evicts entries whose rows were changed outside the cache, as reported by PostgreSQL's `NOTIFY`.
//!
//! Every node listens, and evicts the keys that it owns. Notifications sent while it was disconnected are lost, so
//! after reconnecting it invalidates all of the store's keys that it owns.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;

use super::Database;
use crate::cache::{CacheClient, Selection};
use crate::service::BoxError;
use crate::types::panics;

const BACKOFF_MIN: Duration = Duration::from_millis(200);
const BACKOFF_MAX: Duration = Duration::from_secs(10);

impl Database {
    /// Evicts each key announced on `channel`. Keys must include `prefix`. Never returns. Only PostgreSQL supports
    /// this.
    pub async fn keep_evicting(self, channel: String, prefix: String, cache: CacheClient) {
        let mut is_first = true;
        while panics("database change listener", self.eviction_loop((&channel, &prefix), &cache, is_first)).await {
            is_first = false;
        }
    }

    async fn eviction_loop(&self, (channel, prefix): (&str, &str), cache: &CacheClient, mut is_first: bool) {
        let mut pause = BACKOFF_MIN;
        loop {
            let subscription = self.listen(channel).await;
            // Also true after a failed first attempt: rows may have been loaded and changed since then.
            let may_have_missed = !std::mem::take(&mut is_first);
            match subscription {
                Ok(mut subscription) => {
                    pause = BACKOFF_MIN;
                    if may_have_missed {
                        invalidate_prefix(cache, prefix).await;
                    }
                    while let Some(key) = subscription.next().await {
                        if key.starts_with(prefix) && cache.owns(key.as_bytes()) {
                            evict(cache, key).await;
                        }
                    }
                    tracing::warn!(database = %self, channel, "database change listener disconnected; reconnecting");
                }
                Err(error) => {
                    tracing::warn!(database = %self, channel, %error, "cannot listen for database changes; retrying")
                }
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(BACKOFF_MAX);
        }
    }

    async fn listen(&self, channel: &str) -> Result<futures::stream::BoxStream<'static, String>, BoxError> {
        match &self.engine {
            #[cfg(feature = "sqlite")]
            super::Engine::Sqlite(_) => Err("SQLite does not support change notifications".into()),
            #[cfg(feature = "postgres")]
            super::Engine::Postgres(postgres) => postgres.listen(channel).await,
        }
    }
}

async fn evict(cache: &CacheClient, key: String) {
    if let Err(error) = cache.evict(Bytes::from(key)).await {
        tracing::warn!(%error, "cannot evict an entry whose row changed; the cached value may be stale");
    }
}

async fn invalidate_prefix(cache: &CacheClient, prefix: &str) {
    let all =
        if prefix.is_empty() { Selection::All } else { Selection::Prefix(Bytes::copy_from_slice(prefix.as_bytes())) };
    for partition in cache.owned() {
        if let Err(error) = cache.invalidate_in(partition, &all).await {
            tracing::warn!(%error, "cannot invalidate entries whose rows may have changed; cached values may be stale");
        }
    }
}
