//! `nats-ring serve`, the default command: runs one node. Start at `run`, then `lifecycle`.
//!
//! HTTP listens before the node joins the ring and until after it has left. By default the node is the child of a
//! supervisor, which ends the node's lease if its process dies.
//!
//! - Settings: `args`, `renamed_args` for old flag names, and `memory_limit` for the container's limit.
//!   `show_config` is `nats-ring config`, which checks and prints them.
//! - `startup` assembles the node, with its backing databases from `stores`. `lifecycle` serves and drains.
//! - `supervisor` is the parent process, `allocator` tunes jemalloc, and `otlp` exports spans as
//!   `otel_variables` directs.

mod allocator;
mod args;
mod lifecycle;
mod memory_limit;
#[cfg(feature = "otlp")]
mod otel_variables;
#[cfg(feature = "otlp")]
mod otlp;
mod renamed_args;
pub(super) mod show_config;
mod startup;
pub(super) mod stores;
mod supervisor;

use std::ffi::OsString;
use std::process::ExitCode;

pub use allocator::configure_allocator;
pub(super) use allocator::retain_freed_pages;
pub(super) use args::ServeArgs;

use crate::cli::common::exit::CliError;
use crate::cli::common::logging;

/// Runs a node, or the supervisor that runs it as a child with the same `arguments`. Only the node itself logs the
/// `variable_warnings`.
pub(super) fn run(
    arguments: &[OsString],
    args: ServeArgs,
    variable_warnings: impl FnOnce() -> Vec<String>,
) -> Result<ExitCode, CliError> {
    let (config, extended) = args.merge()?.merged.into_config()?;
    logging::start(config.log_format)?;
    let runtime_error = |error| CliError::internal("cannot start the async runtime", error);
    if extended.supervise && !supervisor::is_supervised() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(runtime_error)?;
        return runtime.block_on(supervisor::run(arguments, &config));
    }
    variable_warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
    let runtime = tokio::runtime::Runtime::new().map_err(runtime_error)?;
    let result = {
        #[cfg(feature = "otlp")]
        let _export =
            extended.otlp.as_deref().map(|url| otlp::SpanExport::start(url, &config, runtime.handle())).transpose()?;
        runtime.block_on(lifecycle::serve(config, extended))
    };
    // Do not let remaining tasks delay the exit.
    runtime.shutdown_background();
    result.map(|()| ExitCode::SUCCESS)
}
