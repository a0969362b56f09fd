//! `nats-ring sidecar`: runs a node on behalf of a worker. `args` has the flags, `settings` validates them, and
//! `role` assembles the node, or with `--state`, `stateful_role`. Both start the worker through `launch`.

mod args;
mod launch;
mod role;
mod settings;
mod stateful_role;

use std::ffi::OsString;
use std::process::ExitCode;

pub(super) use args::{EXAMPLES, SidecarArgs};
pub(super) use settings::SidecarConfig;

use crate::cli::common::exit::CliError;
use crate::cli::serve::{self, ContainerUse};

pub(super) fn run(
    arguments: &[OsString],
    args: SidecarArgs,
    variable_warnings: impl FnOnce() -> Vec<String>,
) -> Result<ExitCode, CliError> {
    let mut settings = args.node.resolve()?;
    SidecarConfig::add_defaults(&mut settings)?;

    let mut sidecar = SidecarConfig::new(&settings)?;

    if let Some(state) = sidecar.state.take() {
        let container = if args.command.is_empty() { ContainerUse::Node } else { ContainerUse::NodeAndWorker };

        let start = async |config: &_, address| {
            stateful_role::StatefulRole::start(sidecar, state, &args.command, config, address).await
        };

        return serve::run_node(arguments, &settings, container, variable_warnings, start);
    }

    serve::run_node(arguments, &settings, ContainerUse::Node, variable_warnings, async |config, address| {
        role::SidecarRole::start(sidecar, &args.command, config, address).await
    })
}
