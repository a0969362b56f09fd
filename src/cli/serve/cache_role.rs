//! Assembles a cache node: its backing stores, the cache, the ring and their background tasks.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::lifecycle::NodeRole;
use super::{allocator, memory_limit, startup, stores};
use crate::cache::{CacheClient, CacheConfig, CacheService, Limits};
use crate::cli::common::exit::{CliError, Code};
use crate::config::{Config, StoreConfig};
use crate::http::front::{CacheNodeView, CacheQueries, count_events, queries};
use crate::http::{Access, App, AppState, BrowserPolicy, RequestLimits, WatchHub};
use crate::metrics::Metrics;
use crate::node::Ring;
use crate::types::BootClock;

/// Divisor for the share of `--memory` (1/16) that is reserved for requests and heap fragmentation.
const OVERHEAD_DIVISOR: u64 = 16;

pub(super) struct CacheRole {
    ring: Ring,
    cache: Arc<CacheService>,
    metrics: Arc<Metrics>,
    /// The databases behind the cache.
    stores: Vec<StoreConfig>,
    /// Size in bytes and maximum staleness of the near cache.
    near_cache: Option<(u64, Duration)>,
    has_data_dir: bool,
    tasks: JoinSet<()>,
}

impl CacheRole {
    /// Connects to NATS, opens the ring's bucket and starts the node.
    pub(super) async fn start(config: &Config, address: SocketAddr) -> Result<Self, CliError> {
        memory_limit::log_limit(config.memory_bytes + config.near_cache.map_or(0, |(max_bytes, _)| max_bytes));
        let metrics = Arc::new(Metrics::new(&CacheService::commands()));
        let nats = startup::connect(config).await?;

        let cache_config = CacheConfig {
            memory_bytes: config.memory_bytes - config.memory_bytes / OVERHEAD_DIVISOR,
            max_value_bytes: Limits::within_payload(nats.max_payload()).max_value_bytes,
            node: config.node.clone(),
        };

        let (backing, change_channels) = stores::open(&config.stores).await?;
        let cache = Arc::new(CacheService::new(cache_config, Arc::new(BootClock)).backed_by(backing));
        let node = startup::node_builder(nats, config, address, &metrics);
        let ring = startup::with_replication(node, config).queries(queries()).start(cache.clone()).await?;

        let stores = config.stores.clone();
        let near_cache = config.near_cache;
        let has_data_dir = config.data_dir.is_some();
        let mut node = Self { ring, cache, metrics, stores, near_cache, has_data_dir, tasks: JoinSet::new() };

        node.spawn_tasks(config, &change_channels);
        Ok(node)
    }

    fn client(&self) -> CacheClient {
        CacheClient::new(Arc::new(self.ring.clone()), self.cache.limits())
    }

    fn spawn_tasks(&mut self, config: &Config, change_channels: &[stores::ChangeChannel]) {
        let client = self.client();
        let Self { ring, cache, metrics, tasks, .. } = self;
        let measured = Arc::clone(cache);

        tasks.spawn(allocator::tune_page_retention(config.memory_bytes, move || measured.stats().bytes).boxed());
        tasks.spawn(count_events(ring, Arc::clone(metrics)).boxed());
        tasks.spawn(Arc::clone(cache).run_sweeper().boxed());
        tasks.spawn(Arc::clone(cache).run_change_feed(ring.bus(), config.platform.clone()).boxed());
        tasks.spawn(Arc::clone(cache).run_backing_stores(client.clone()).boxed());

        let listeners = stores::listen(change_channels, &client);
        tasks.spawn(async { drop(futures::future::join_all(listeners).await) }.boxed());

        // If no other node remains to take over, the cache flushes its pending database writes before releasing a
        // partition.
        let weak = ring.downgrade();
        cache.set_stop_conditions(config.data_dir.is_some(), move || {
            weak.upgrade().is_none_or(|ring| ring.others_remain())
        });
        tasks.spawn(
            stores::check_agreement(ring.bus(), config.platform.clone(), config.node.clone(), self.stores.clone())
                .boxed(),
        );

        // Repair compares this node's in-sync replicas of other nodes' partitions with their owners.
        let ring = ring.clone();
        tasks.spawn(Arc::clone(cache).run_repair(client, move || ring.copies_held()).boxed());
    }
}

impl NodeRole for CacheRole {
    fn ring(&self) -> &Ring {
        &self.ring
    }

    fn app(&self, access: Option<Access>, browser_policy: BrowserPolicy, leaving: CancellationToken) -> App {
        let mut client = self.client();

        if let Some((max_bytes, max_staleness)) = self.near_cache {
            tracing::info!(
                max_bytes,
                ?max_staleness,
                "near cache enabled; reads through this node may be stale by up to max_staleness"
            );

            client = client.with_near_cache(max_bytes, max_staleness);
        }

        self.cache.register_near_cache(&client);
        let ring = self.ring.clone();
        let cache = Arc::clone(&self.cache);
        let metrics = Arc::clone(&self.metrics);

        ring.answer_queries(Arc::new(CacheQueries { cache: Arc::clone(&cache), metrics: Arc::clone(&metrics) }));
        let view = CacheNodeView { ring: ring.clone(), cache, metrics };
        let hub = WatchHub::new(ring.bus(), ring.status().ring);
        let state = AppState::new(client, Arc::new(view), RequestLimits::default()).with_watch_hub(hub);
        let has_databases = !self.stores.is_empty();
        let policy = browser_policy.reads_change_state_if(move || has_databases || ring.has_sliding_ttl());

        App::new(state.with_shutdown_token(leaving), access, policy)
    }

    async fn finish(self) -> Result<(), CliError> {
        match self.cache.abandoned_writes() {
            0 => Ok(()),
            // The pending database writes are saved with the replicas, for the next process.
            _ if self.has_data_dir => Ok(()),
            writes => Err(CliError::new(Code::DrainIncomplete, lost_writes_message(writes))),
        }
    }
}

fn lost_writes_message(writes: u64) -> String {
    format!(
        "{writes} writes are lost: the backing database did not accept them before the last node holding them stopped; \
         see the log for the cause, and use --data-dir to preserve pending writes across restarts"
    )
}
