//! `nats-ring sidecar`: runs a node on behalf of a worker. `args` has the flags, and `role` assembles the node.

mod args;
mod role;

use std::ffi::OsString;
use std::process::ExitCode;

pub(super) use args::{EXAMPLES, SidecarArgs};

use crate::cli::common::exit::CliError;
use crate::cli::serve;

pub(super) fn run(
    arguments: &[OsString],
    args: SidecarArgs,
    variable_warnings: impl FnOnce() -> Vec<String>,
) -> Result<ExitCode, CliError> {
    let settings = args.node.merge()?.merged;
    args.worker.check(&settings)?;
    serve::run_node(arguments, settings, variable_warnings, async |config, extended, address| {
        role::SidecarRole::start(args.worker, config, &extended, address).await
    })
}
