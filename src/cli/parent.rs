//! The small process that runs a node and holds nothing. Once the node has died it says so in the node's lease: the others take over at once,
//! and need not wait for the lease to run out.
//!
//! The node's standard input is a socket to it: by that the node tells which life it is in, and hears when nobody watches it any more.

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream as StdStream;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{ExitCode, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::exit::Failure;
use super::life_file::{LifeFile, WrittenLife};
use super::login;
use super::signals::Signals;
use crate::config::Config;
use crate::connect::{ConnectOptions, Connection};
use crate::coord::end_lease;
use crate::coord::nats::NatsStore;
use crate::types::{NodeId, RingName};

/// Tells a process that it is the node, and has a parent.
const VARIABLE: &str = "NATS_RING_HAS_PARENT";
/// How long the others may be told: after that the lease has run out by itself.
const TELL_LIMIT: Duration = Duration::from_secs(3);
/// How long a node that has ended may take to be read to its last word.
const READ_LIMIT: Duration = Duration::from_millis(200);
/// What shells and supervisors add to the number of a signal.
const BY_SIGNAL: i32 = 128;

/// Whether this process is the node that a parent runs.
pub(super) fn is_there() -> bool {
    std::env::var_os(VARIABLE).is_some()
}

/// Runs the node by these arguments, in a process of its own, to its end; ends as it does.
///
/// # Errors
/// Where it cannot be started.
pub(super) async fn run(arguments: &[OsString], config: &Config) -> Result<ExitCode, Failure> {
    let fail = |error: io::Error| Failure::internal("cannot run the node as a child process", error);
    let mut signals = Signals::listen()?;
    let (here, there) = StdStream::pair().map_err(fail)?;
    here.set_nonblocking(true).map_err(fail)?;
    let mut command = Command::new(std::env::current_exe().map_err(fail)?);
    command.args(arguments.iter().skip(1)).env(VARIABLE, "1").stdin(Stdio::from(OwnedFd::from(there)));
    let child = command.spawn().map_err(fail)?;
    // It has the other end of the socket, which is to close with the node.
    drop(command);
    let (status, life) = watch(child, UnixStream::from_std(here).map_err(fail)?, &mut signals).await.map_err(fail)?;
    if let Some(life) = life {
        match timeout(TELL_LIMIT, tell_the_others(config, &life)).await {
            Ok(Ok(true)) => tracing::warn!(node = %life.node, %status, "node process died; other nodes were notified"),
            Ok(Ok(false)) => {}
            Ok(Err(failure)) => tracing::warn!(node = %life.node, %status, reason = failure.message, "{UNTOLD}"),
            Err(_) => tracing::warn!(node = %life.node, %status, reason = "NATS did not respond", "{UNTOLD}"),
        }
    }
    let code = status.code().or_else(|| status.signal().map(|signal| BY_SIGNAL + signal)).unwrap_or(1);
    Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)))
}

const UNTOLD: &str = "node process died; cannot notify other nodes, which will take over when its lease expires";

/// Until the node has ended: how, and which life it was in, unless it had left.
async fn watch(
    mut child: Child,
    from_node: UnixStream,
    signals: &mut Signals,
) -> io::Result<(ExitStatus, Option<NodeId>)> {
    let mut lines = BufReader::new(from_node).lines();
    let (mut life, mut open) = (None, true);
    let status = loop {
        tokio::select! {
            status = child.wait() => break status?,
            signal = signals.next() => {
                let signal = if signal == "INT" { Signal::INT } else { Signal::TERM };
                if let Some(pid) = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed())) {
                    // It may have ended in this moment.
                    let _ = kill_process(pid, signal);
                }
            }
            line = lines.next_line(), if open => match line {
                Ok(Some(line)) => life = serde_json::from_str(&line).unwrap_or_default(),
                _ => open = false,
            },
        }
    };
    while let Ok(Ok(Some(line))) = timeout(READ_LIMIT, lines.next_line()).await {
        life = serde_json::from_str(&line).unwrap_or_default();
    }
    Ok((status, life))
}

async fn tell_the_others(config: &Config, life: &NodeId) -> Result<bool, Failure> {
    let name = format!("{} {} parent", config.platform, config.node);
    let options = ConnectOptions { name, ..login::connect_options(&config.nats, TELL_LIMIT)? };
    let connection = Connection::open_core(&options).await?;
    match NatsStore::find(&connection, &config.platform).await? {
        Some(store) => Ok(end_lease(&store, life, TELL_LIMIT).await?),
        None => Ok(false),
    }
}

/// The node's end of the socket.
pub(super) struct Parent {
    hears: OwnedWriteHalf,
    lives: OwnedReadHalf,
}

impl Parent {
    /// `None` for a node that nobody watches.
    pub(super) fn find() -> Option<Self> {
        let stream = StdStream::from(io::stdin().as_fd().try_clone_to_owned().ok().filter(|_| is_there())?);
        // Whoever has the variable without the socket has no parent.
        stream.peer_addr().and_then(|_| stream.set_nonblocking(true)).ok()?;
        let (lives, hears) = UnixStream::from_std(stream).ok()?.into_split();
        Some(Self { hears, lives })
    }

    /// What to tell it by, and what ends once it is gone.
    pub(super) fn split(parent: Option<Self>) -> (Voice, impl Future<Output = ()>) {
        let (hears, lives) = parent.map(|parent| (parent.hears, parent.lives)).unzip();
        let gone = async move {
            match lives {
                // It never says anything.
                Some(mut lives) => _ = lives.read(&mut [0]).await,
                None => std::future::pending().await,
            }
        };
        (Voice { parent: hears, file: None }, gone)
    }
}

/// Tells the parent, if there is one, and supervisors by a file, if one is named.
pub(super) struct Voice {
    parent: Option<OwnedWriteHalf>,
    /// Never closed before the process ends: that its lock is free proves that nothing of the node runs.
    file: Option<(&'static mut LifeFile, RingName)>,
}

impl Voice {
    /// A file is written as well.
    ///
    /// # Errors
    /// Where it cannot be.
    pub(super) async fn write_to(&mut self, file: &Path, ring: &RingName) -> Result<(), Failure> {
        self.file = Some((Box::leak(Box::new(LifeFile::own(file).await?)), ring.clone()));
        Ok(())
    }

    /// The node is in this life now; in none once it has left.
    pub(super) async fn tell(&mut self, life: Option<&NodeId>) {
        if let Some((file, ring)) = &mut self.file {
            let life = life.map(|node| WrittenLife { ring: ring.clone(), node: node.clone() });
            if let Err(error) = file.write(life.as_ref()) {
                tracing::warn!(%error, "cannot write the --life-file");
            }
        }
        if let Some(parent) = &mut self.parent {
            let line = serde_json::to_string(&life).unwrap_or_default() + "\n";
            // Who is gone needs to know nothing.
            let _ = parent.write_all(line.as_bytes()).await;
        }
    }
}
