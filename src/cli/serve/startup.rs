//! The startup steps that all nodes share: the HTTP port, the NATS connections and the settings of the ring.
#![allow(clippy::disallowed_methods)] // Real time is fine here: it affects no ring decision.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};

use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::login;
use crate::config::Config;
use crate::connect::{ConnectOptions, Connections};
use crate::http::front::RequestCounter;
use crate::http::{self, BindError};
use crate::metrics::Metrics;
use crate::node::{FullSyncLimits, InitialRingSettings, NodeBuilder, RejoinSettings};
use crate::ring::Timing;

/// Minimum size of the buffer for partitions that this node is receiving in handoffs.
const STAGING_BYTES_MIN: u64 = 32 * 1024 * 1024;
/// How long to wait for a port that is in use.
const PORT_WAIT: Duration = Duration::from_secs(3);
const PORT_RETRY_INTERVAL: Duration = Duration::from_millis(50);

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

pub(in crate::cli) async fn connect(config: &Config) -> Result<Connections, CliError> {
    let options = ConnectOptions {
        name: format!("{} {}", config.platform, config.node),
        // Retry a lost connection at least once per heartbeat interval.
        reconnect_delay_max: Timing::for_lease(config.lease).beat(),
        ..login::connect_options(&config.nats, config.wait)?
    };

    Ok(Connections::open(&options).await?)
}

/// A builder with the settings that apply to any service. `address` is the bound HTTP address.
pub(in crate::cli) fn node_builder(
    nats: Connections,
    config: &Config,
    address: SocketAddr,
    metrics: &Arc<Metrics>,
) -> NodeBuilder {
    NodeBuilder::new(nats, config.platform.clone(), config.node.clone())
        .zone(config.zone.clone())
        .weight(config.weight)
        .http(Some(address.to_string()))
        .partitions(config.partitions)
        .key_hash(config.key_hash)
        .kv_replicas(config.kv_replicas)
        .timing(Timing::for_lease(config.lease))
        .journal(config.journal)
        .degraded_above(config.degraded_above_percent.map(|percent| f64::from(percent) / 100.0))
        .observer(Arc::new(RequestCounter(Arc::clone(metrics))))
}

/// Adds the settings of a service that replicates.
pub(in crate::cli) fn with_replication(node: NodeBuilder, config: &Config) -> NodeBuilder {
    node.initial_settings(InitialRingSettings {
        replicas: config.replicas,
        consistency: config.consistency,
        on_loss: config.on_loss,
    })
    .full_sync_limits(FullSyncLimits { parallel: config.copy_parallel, bytes_per_second: config.copy_bytes_per_second })
    .rejoin_settings(RejoinSettings {
        delay: config.return_delay,
        keep: config.data_dir.clone(),
        evicted_delay: config.evicted_delay,
        ..RejoinSettings::default()
    })
    .keep_every(config.snapshot_interval)
    .staging_bytes(staging_bytes(config.memory_bytes))
}

/// Size of the buffer for partitions that this node is receiving in handoffs.
///
/// It matches the eighth of `--memory` that replication logs may take. A handoff uses the buffer only when the
/// partition has no other replicas, and such a partition needs no log. It is not subtracted from the cache's limit.
pub(in crate::cli) fn staging_bytes(memory_bytes: u64) -> usize {
    usize::try_from((memory_bytes / 8).max(STAGING_BYTES_MIN)).unwrap_or(usize::MAX)
}
