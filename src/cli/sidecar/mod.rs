//! `nats-ring sidecar`: runs a node on behalf of a worker. `args` has the flags, `settings` validates them, and
//! `role` assembles the node.

mod args;
mod role;
mod settings;

use std::ffi::OsString;
use std::process::ExitCode;

pub(super) use args::{EXAMPLES, SidecarArgs};
pub(super) use settings::SidecarConfig;

use crate::cli::common::exit::CliError;
use crate::cli::serve;

pub(super) fn run(
    arguments: &[OsString],
    args: SidecarArgs,
    variable_warnings: impl FnOnce() -> Vec<String>,
) -> Result<ExitCode, CliError> {
    let settings = args.node.resolve()?;
    let sidecar = SidecarConfig::new(&settings)?;

    serve::run_node(arguments, &settings, variable_warnings, async |config, extended, address| {
        role::SidecarRole::start(sidecar, &args.command, config, &extended, address).await
    })
}
