//! `nats-ring serve`, the default command: runs one node. Start at `run`, then `lifecycle`.
//!
//! HTTP listens before the node joins the ring and until after it has left. By default the node is the child of a
//! supervisor, which ends the node's lease if its process dies.
//!
//! - Settings: `args`, and `memory_limit` for the container's limit. `token_file` reloads the HTTP tokens, which
//!   `token_format` parses.
//! - `cache_role` assembles the node, with its backing databases from `stores`. `startup` has the steps that a sidecar
//!   shares, and `lifecycle` serves and drains either.
//! - `supervisor` is the parent process, `allocator` tunes jemalloc, and `otlp` exports spans as
//!   `otel_variables` directs.

mod allocator;
mod args;
mod cache_role;
mod lifecycle;
mod memory_limit;
#[cfg(feature = "otlp-exporter")]
mod otel_variables;
#[cfg(feature = "otlp-exporter")]
pub(super) mod otlp;
pub(super) mod startup;
pub(super) mod stores;
mod supervisor;
mod token_file;
mod token_format;

use std::ffi::OsString;
use std::net::SocketAddr;
use std::process::ExitCode;

pub use allocator::configure_allocator;
pub(super) use allocator::retain_freed_pages;
pub(super) use args::{ServeArgs, container_memory, node_config, reject_sidecar_settings};
pub(super) use lifecycle::{NodeRole, http_tls};
pub(super) use memory_limit::ContainerUse;
pub(super) use supervisor::SUPERVISED_VARIABLE;

use crate::cli::common::exit::CliError;
use crate::cli::common::logging;
use crate::config::{Config, ResolvedSettings};

/// Runs a cache node.
pub(super) fn run(
    arguments: &[OsString],
    args: ServeArgs,
    variable_warnings: impl FnOnce() -> Vec<String>,
) -> Result<ExitCode, CliError> {
    let settings = args.resolve()?;
    reject_sidecar_settings(&settings)?;

    run_node(arguments, &settings, ContainerUse::Node, variable_warnings, cache_role::CacheRole::start)
}

/// Runs the node that `start` creates, or the supervisor that runs it as a child with the same `arguments`. Only the
/// node itself logs the `variable_warnings`.
pub(super) fn run_node<R: NodeRole>(
    arguments: &[OsString],
    settings: &ResolvedSettings,
    container: ContainerUse,
    variable_warnings: impl FnOnce() -> Vec<String>,
    start: impl AsyncFnOnce(&Config, SocketAddr) -> Result<R, CliError>,
) -> Result<ExitCode, CliError> {
    let config = node_config(settings, container)?;
    logging::start(config.log_format)?;

    let runtime_error = |error| CliError::internal("cannot start the async runtime", error);

    // Only the parent can collect a worker's orphans: the node's runtime must be the one to collect its own children.
    let has_orphans = settings.origin("worker").is_some() && supervisor::adopts_orphans();

    if (config.supervise || has_orphans) && !supervisor::is_supervised() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(runtime_error)?;
        return runtime.block_on(supervisor::run(arguments, &config));
    }

    variable_warnings().iter().for_each(|warning| tracing::warn!("{warning}"));

    // Kubernetes leaves the variable empty if the pod lacks the label that it refers to.
    if config.zone.is_none() && std::env::var_os("NATS_RING_ZONE").is_some() {
        tracing::warn!(
            "NATS_RING_ZONE is empty, so nodes on one machine may hold all replicas of a partition: set it to the \
             zone, or else to the machine's name (spec.nodeName on Kubernetes before 1.35)"
        );
    }
    let mut runtime = tokio::runtime::Builder::new_multi_thread();

    if let Some(threads) = R::THREADS
        && std::env::var_os("TOKIO_WORKER_THREADS").is_none()
    {
        runtime.worker_threads(threads);
    }

    let runtime = runtime.enable_all().build().map_err(runtime_error)?;
    let result = {
        #[cfg(feature = "otlp-exporter")]
        let _export =
            config.otlp.as_deref().map(|url| otlp::SpanExport::start(url, &config, runtime.handle())).transpose()?;
        runtime.block_on(lifecycle::serve(config, start))
    };

    // Do not let remaining tasks delay the exit.
    runtime.shutdown_background();
    result.map(|()| ExitCode::SUCCESS)
}
