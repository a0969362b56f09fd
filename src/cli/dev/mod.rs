//! `nats-ring dev` and `nats-ring demo`: a ring on one machine, with a private NATS server and the nodes as child
//! processes. Nothing is left behind on exit.
//!
//! Start at `run`, the main loop of `dev`. The other modules are:
//!
//! - `fleet`, `member`, `node` and `reading`: the set of nodes, and one node's state, process and polled status.
//! - `board`: the merged view of the ring, which `view` and `screen` draw.
//! - `control`, `command` and `pending`: commands from a second terminal.
//! - `server`: the private NATS server.
//! - `keeper`: cleanup if `dev` is killed.
//! - `demo`: the scripted demo.

mod args;
mod workspace;
mod ring_state;
mod protocol;
mod control;
mod demo;
mod fleet;
mod hints;
mod cleanup;
mod logs;
mod node;
mod process;
mod pending;
mod poll;
mod run;
mod screen;
mod nats_server;
mod status;
mod view;

use std::future::Future;

use clap::Parser;

use args::{ControlArgs, DevCommand};
pub(super) use args::{DemoArgs, DevArgs};
use protocol::{ControlCommand, NodeOperation};
pub(super) use hints::BUILD_NOTICE;

use crate::cli::common::exit::Failure;
use crate::cli::common::nats_args::NatsArgs;
use crate::config::Settings;

/// Runs `nats-ring dev`, or sends one command to a running instance.
pub(super) fn dev(args: DevArgs) -> Result<(), Failure> {
    match args.command {
        None => block_on(run::run(args.run)),
        Some(DevCommand::Keeper) => {
            cleanup::run();
            Ok(())
        }
        Some(DevCommand::Add { name, how }) => send_command(&ControlCommand::Add(name), &how),
        Some(DevCommand::Stop(one)) => send_command(&ControlCommand::Do(NodeOperation::Stop, one.node), &one.how),
        Some(DevCommand::Kill(one)) => send_command(&ControlCommand::Do(NodeOperation::Kill, one.node), &one.how),
        Some(DevCommand::Restart(one)) => send_command(&ControlCommand::Do(NodeOperation::Restart, one.node), &one.how),
        Some(DevCommand::Freeze(one)) => send_command(&ControlCommand::Do(NodeOperation::Freeze, one.node), &one.how),
        Some(DevCommand::Thaw(one)) => send_command(&ControlCommand::Do(NodeOperation::Thaw, one.node), &one.how),
        Some(DevCommand::Status(how)) => send_command(&ControlCommand::Status, &how),
    }
}

fn send_command(command: &ControlCommand, how: &ControlArgs) -> Result<(), Failure> {
    block_on(control::send_command(command, how, &mut std::io::stdout()))
}

/// One thread is enough, because the nodes are separate processes.
fn block_on(work: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Failure::internal("cannot start the async runtime", error))?;
    let ended = runtime.block_on(work);
    runtime.shutdown_background();
    ended
}

/// Reads credentials for an existing NATS deployment from the same environment variables as the nodes.
#[derive(Parser)]
struct FromEnvironment {
    #[command(flatten)]
    nats: NatsArgs,
}

fn credentials() -> Result<Settings, Failure> {
    let read = FromEnvironment::try_parse_from(["nats-ring"]);
    let nats = read.map_err(|error| Failure::internal("invalid NATS settings in the environment", error))?.nats;
    // Ignore the servers and context, so that a development ring cannot end up on a deployment configured for something
    // else.
    Ok(NatsArgs { nats: None, context: None, ..nats }.settings())
}

/// `nats-ring demo`.
pub(super) fn demo(args: DemoArgs) -> Result<(), Failure> {
    block_on(demo::run(args))
}
