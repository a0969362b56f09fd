//! `nats-ring dev` and `nats-ring demo`: a ring on one machine, with a private NATS server and the nodes as child
//! processes. Nothing is left behind on exit.
//!
//! Start at `run`, the main loop of `dev`. The other modules are:
//!
//! - `fleet`, `node`, `process` and `poll`: the set of nodes, and one node's state, process and polled status.
//! - `ring_state`: the merged view of the ring, which `view` and `screen` draw.
//! - `control`, `protocol` and `pending`: commands from a second terminal.
//! - `workspace`, `nats_server` and `logs`: the temporary directory, the private NATS server and the log files.
//! - `cleanup`: a helper process that cleans up if `dev` is killed.
//! - `status` and `hints`: the text of `dev status`, and the commands to try.
//! - `site`: the web server for an application's pages.
//! - `demo`: the scripted demo.

mod args;
mod cleanup;
mod control;
mod demo;
mod fleet;
mod hints;
mod logs;
mod nats_server;
mod node;
mod pending;
mod poll;
mod process;
mod protocol;
mod ring_state;
mod run;
mod screen;
mod site;
mod status;
mod stream;
mod view;
mod workspace;

use args::{ControlArgs, DevCommand, NodeTargetArgs};
pub(super) use args::{DemoArgs, DevArgs};
use protocol::{ControlCommand, NodeOperation};

use crate::cli::common::exit::CliError;
use crate::cli::common::runtime::block_on;

/// Runs `nats-ring dev`, or sends one command to a running instance.
pub(super) fn dev(args: DevArgs) -> Result<(), CliError> {
    let on_node =
        |operation, NodeTargetArgs { node, control }| send_command(&ControlCommand::OnNode(operation, node), &control);

    match args.command {
        None => block_on(run::run(args.run)),
        Some(DevCommand::Keeper) => {
            cleanup::run();
            Ok(())
        }
        Some(DevCommand::Add { name, control }) => send_command(&ControlCommand::Add(name), &control),
        Some(DevCommand::Stop(target)) => on_node(NodeOperation::Stop, target),
        Some(DevCommand::Kill(target)) => on_node(NodeOperation::Kill, target),
        Some(DevCommand::Restart(target)) => on_node(NodeOperation::Restart, target),
        Some(DevCommand::Freeze(target)) => on_node(NodeOperation::Freeze, target),
        Some(DevCommand::Thaw(target)) => on_node(NodeOperation::Thaw, target),
        Some(DevCommand::Status(control)) => send_command(&ControlCommand::Status, &control),
    }
}

fn send_command(command: &ControlCommand, control: &ControlArgs) -> Result<(), CliError> {
    block_on(control::send_command(command, control))
}

/// `nats-ring demo`.
pub(super) fn demo(args: DemoArgs) -> Result<(), CliError> {
    block_on(demo::run(args))
}
