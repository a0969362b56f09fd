//! Runs one node as a child process: spawns, polls and signals it, and reports [`NodeEvent`]s. The exit is reported
//! once.
//!
//! One task both sends signals and reaps the child, so a signal cannot reach another process that reused the PID.

use std::ffi::OsString;
use std::fs::OpenOptions;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::logs;
use super::poll::{self, PolledStatus};
use crate::cli::common::http_client::NodeHttpClient;
use crate::types::spawn_boxed;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// How often the log is read until it contains the listening address.
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_millis(30);
/// Maximum number of queued signals.
const SIGNALS_MAX: usize = 16;

/// An event from one process of a node.
#[derive(Debug)]
pub(super) struct NodeEvent {
    pub(super) node: String,
    /// Which of the node's processes this is, counting from 1. Local to `dev`: not the ring's incarnation.
    pub(super) incarnation: u64,
    pub(super) kind: NodeEventKind,
}

#[derive(Debug)]
pub(super) enum NodeEventKind {
    Listening(SocketAddr),
    Polled(Box<Result<PolledStatus, String>>),
    Exited(Option<ExitStatus>),
}

/// How to start a node.
#[derive(Debug, Clone)]
pub(super) struct LaunchConfig {
    pub(super) program: PathBuf,
    pub(super) nats: String,
    pub(super) ring: String,
    /// Environment variables that the node must not inherit.
    pub(super) env_to_remove: Vec<OsString>,
    pub(super) flags: Vec<String>,
    /// If set, the node is a stateful sidecar that starts its worker with this command.
    pub(super) worker_command: Option<Vec<String>>,
}

/// A running node process. Dropping it kills the process.
pub(super) struct DevNodeProcess {
    pub(super) pid: u32,
    signals: mpsc::Sender<Signal>,
    _reaper: AbortOnDropHandle<()>,
    _poller: AbortOnDropHandle<()>,
}

/// Sends events, tagged with the node's name and incarnation.
#[derive(Clone)]
pub(super) struct NodeEventSender {
    pub(super) node: String,
    pub(super) incarnation: u64,
    pub(super) events: mpsc::Sender<NodeEvent>,
}

impl NodeEventSender {
    async fn send(&self, kind: NodeEventKind) {
        // The receiver is dropped at shutdown.
        let _ = self.events.send(NodeEvent { node: self.node.clone(), incarnation: self.incarnation, kind }).await;
    }
}

impl DevNodeProcess {
    /// Starts a node. If `port` is 0, the node picks a free port, which is then read from its log.
    pub(super) fn spawn(
        launch: &LaunchConfig,
        zone: &str,
        port: u16,
        log: &Path,
        http: NodeHttpClient,
        sender: NodeEventSender,
    ) -> std::io::Result<Self> {
        let log_offset = logs::size_bytes(log);
        let mut child = command(launch, &sender.node, zone, port, log)?.spawn()?;
        let pid = child.id().unwrap_or_default();
        let (signals, mut signal_receiver) = mpsc::channel(SIGNALS_MAX);
        let exit_sender = sender.clone();

        let reaper = spawn_boxed(async move {
            let status = wait_for_exit(&mut child, pid, &mut signal_receiver).await;
            exit_sender.send(NodeEventKind::Exited(status)).await;
        });

        let known_address = (port != 0).then(|| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
        let poller = spawn_boxed(poll_node(http, known_address, log.to_owned(), log_offset, sender));
        Ok(Self { pid, signals, _reaper: AbortOnDropHandle::new(reaper), _poller: AbortOnDropHandle::new(poller) })
    }

    /// Sends a signal, unless the process has exited.
    pub(super) fn signal(&self, signal: Signal) {
        // Best effort: the signal is dropped if the process has exited or the queue is full.
        let _ = self.signals.try_send(signal);
    }
}

fn command(launch: &LaunchConfig, node: &str, zone: &str, port: u16, log: &Path) -> std::io::Result<Command> {
    let output = OpenOptions::new().create(true).append(true).open(log)?;
    let mut command = Command::new(&launch.program);
    command.arg(if launch.worker_command.is_some() { "sidecar" } else { "serve" });
    command.args(["--node", node, "--zone", zone, "--http", &format!(":{port}")]);
    command.args(["--nats", &launch.nats, "--platform", &launch.ring]).args(&launch.flags);

    if let Some(worker_command) = &launch.worker_command {
        let worker_address = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
        command
            .args(["--state", "--temporary", "--worker", &format!("http://{worker_address}"), "--"])
            .args(worker_command);
    }

    for variable in &launch.env_to_remove {
        command.env_remove(variable);
    }

    // Disable the supervising parent process, so that signals reach the node process itself.
    command.env("NATS_RING_SUPERVISE", "false");

    if port == 0 {
        // A log filter could hide the line with the address.
        command.env_remove("RUST_LOG");
    }

    command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);

    // In its own process group, the node does not receive Ctrl-C, so `dev` can shut down in order.
    command.process_group(0).kill_on_drop(true);
    Ok(command)
}

async fn wait_for_exit(
    child: &mut Child,
    pid: u32,
    signal_receiver: &mut mpsc::Receiver<Signal>,
) -> Option<ExitStatus> {
    let process = Pid::from_raw(pid.cast_signed());
    loop {
        tokio::select! {
            status = child.wait() => return status.ok(),
            Some(signal) = signal_receiver.recv() => {
                if let Some(process) = process {
                    let _ = kill_process(process, signal);
                }
            }
        }
    }
}

/// Determines the node's HTTP address, then polls it until aborted.
async fn poll_node(
    http: NodeHttpClient,
    known_address: Option<SocketAddr>,
    log: PathBuf,
    log_offset: u64,
    sender: NodeEventSender,
) {
    let address = loop {
        if let Some(address) = known_address.or_else(|| logs::listening_address(&logs::read_from(&log, log_offset))) {
            break address;
        }

        sleep(ADDRESS_POLL_INTERVAL).await;
    };

    sender.send(NodeEventKind::Listening(address)).await;
    let mut ticks = interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        ticks.tick().await;
        sender.send(NodeEventKind::Polled(Box::new(poll::poll(&http, address).await))).await;
    }
}
