//! Assembles a running node from its configuration: NATS connections, backing stores, cache and ring.
#![allow(clippy::disallowed_methods)] // Real time is fine here: it affects no ring decision.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};

use super::stores;
use crate::cache::{CacheConfig, CacheService, Limits};
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::login;
use crate::config::{Config, ExtendedConfig, StoreConfig};
use crate::connect::{ConnectOptions, Connections};
use crate::http::front::{RequestCounter, queries};
use crate::http::{self, BindError};
use crate::metrics::Metrics;
use crate::node::{FullSyncLimits, InitialRingSettings, NodeBuilder, RejoinSettings, Ring};
use crate::ring::Timing;
use crate::types::BootClock;

/// How long to wait for a port that is in use.
const PORT_WAIT: Duration = Duration::from_secs(3);
const PORT_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Minimum size of the buffer for partitions that this node is receiving in handoffs.
const STAGING_BYTES_MIN: u64 = 32 * 1024 * 1024;
/// Divisor for the share of `--memory` (1/16) that is reserved for requests and heap fragmentation.
const OVERHEAD_DIVISOR: u64 = 16;

/// Components of a started node.
pub(super) struct StartedNode {
    pub(super) ring: Ring,
    pub(super) cache: Arc<CacheService>,
    pub(super) metrics: Arc<Metrics>,
    /// The databases behind the cache.
    pub(super) stores: Vec<StoreConfig>,
    pub(super) change_channels: Vec<stores::ChangeChannel>,
}

/// Binds the HTTP address. Call this first, so that an unreachable node never joins the ring.
pub(super) async fn bind(address: SocketAddr) -> Result<TcpListener, CliError> {
    let deadline = Instant::now() + PORT_WAIT;
    let result = loop {
        match http::bind(address).await {
            // A process that was just killed may still hold the port.
            Err(BindError::Taken { .. }) if Instant::now() < deadline => sleep(PORT_RETRY_INTERVAL).await,
            result => break result,
        }
    };
    result.map_err(|error| {
        let message = format!("{error}: choose another address with --http, or stop the process that uses this one");
        CliError::new(Code::Http, message)
    })
}

/// Connects to NATS, opens the ring's bucket and starts the node. `address` is the bound HTTP address.
pub(super) async fn start(
    config: &Config,
    extended: ExtendedConfig,
    address: SocketAddr,
) -> Result<StartedNode, CliError> {
    let metrics = Arc::new(Metrics::new(&CacheService::commands()));
    let timing = Timing::for_lease(config.lease);
    let options = ConnectOptions {
        name: format!("{} {}", config.platform, config.node),
        // Retry a lost connection at least once per heartbeat interval.
        reconnect_delay_max: timing.beat(),
        ..login::connect_options(&config.nats, config.wait)?
    };
    let nats = Connections::open(&options).await?;
    let cache_config = CacheConfig {
        memory_bytes: config.memory_bytes - config.memory_bytes / OVERHEAD_DIVISOR,
        max_value_bytes: Limits::within_payload(nats.max_payload()).max_value_bytes,
        node: config.node.clone(),
    };
    let (backing, change_channels) = stores::open(&extended.stores).await?;
    let cache = Arc::new(CacheService::new(cache_config, Arc::new(BootClock)).backed_by(backing));
    let ring = NodeBuilder::new(nats, config.platform.clone(), config.node.clone())
        .zone(config.zone.clone())
        .weight(config.weight)
        .http(Some(address.to_string()))
        .partitions(config.partitions)
        .key_hash(config.key_hash)
        .initial_settings(InitialRingSettings {
            replicas: config.replicas,
            consistency: config.consistency,
            on_loss: config.on_loss,
        })
        .kv_replicas(config.kv_replicas)
        .timing(timing)
        .full_sync_limits(FullSyncLimits {
            parallel: config.copy_parallel,
            bytes_per_second: config.copy_bytes_per_second,
        })
        .rejoin_settings(RejoinSettings {
            delay: config.return_delay,
            keep: config.keep.clone(),
            evicted_delay: config.evicted_delay,
            ..RejoinSettings::default()
        })
        .keep_every(extended.snapshot_interval)
        .journal(extended.journal)
        .degraded_above(extended.degraded_above_percent.map(|percent| f64::from(percent) / 100.0))
        .staging_bytes(staging_bytes(config.memory_bytes))
        .queries(queries())
        .observer(Arc::new(RequestCounter(Arc::clone(&metrics))))
        .start(cache.clone())
        .await?;
    Ok(StartedNode { ring, cache, metrics, stores: extended.stores, change_channels })
}

/// Size of the buffer for partitions that this node is receiving in handoffs.
///
/// It matches the eighth of `--memory` that replication logs may take. A handoff uses the buffer only when the
/// partition has no other replicas, and such a partition needs no log. It is not subtracted from the cache's limit.
fn staging_bytes(memory_bytes: u64) -> usize {
    usize::try_from((memory_bytes / 8).max(STAGING_BYTES_MIN)).unwrap_or(usize::MAX)
}
