//! The supervising parent process (`--supervise`). It runs the node as a child and holds no data. If the node dies, the
//! parent ends its lease, so that other nodes take over without waiting for expiry.
//!
//! The node's stdin is a socket to the parent. The node reports its current incarnation on the socket, one line of JSON
//! per change, and learns of the parent's exit when the socket closes. `run` is the parent's side; `connect_to_parent`
//! is the node's.

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream as StdStream;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, ExitCode, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, wait};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedWriteHalf;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::cli::common::exit::CliError;
use crate::cli::common::incarnation_file::{IncarnationFile, IncarnationRecord};
use crate::cli::common::login;
use crate::cli::common::signals::Signals;
use crate::config::Config;
use crate::connect::{ConnectOptions, Connection};
use crate::coord::end_lease;
use crate::coord::nats::NatsStore;
use crate::host::container::InheritedSettings;
use crate::types::{NodeId, RingName};

/// Set in the child's environment to mark it as the supervised node.
pub(in crate::cli) const SUPERVISED_VARIABLE: &str = "NATS_RING_HAS_PARENT";
/// Time allowed for ending the lease. After that, the default lease has expired anyway.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for reading the remaining lines after the node has exited.
const READ_TIMEOUT: Duration = Duration::from_millis(200);
/// How long the node waits for a write to the `--life-file`, which may be on a slow disk.
const FILE_WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// By shell convention, a process killed by a signal exits with this plus the signal number.
const SIGNAL_EXIT_BASE: i32 = 128;

/// Whether this process is a supervised child.
pub(super) fn is_supervised() -> bool {
    std::env::var_os(SUPERVISED_VARIABLE).is_some()
}

/// Whether orphaned descendants become children of this process, as they do of a container's first process.
pub(super) fn adopts_orphans() -> bool {
    #[cfg(target_os = "linux")]
    if matches!(rustix::process::child_subreaper(), Ok(Some(_))) {
        return true;
    }

    getpid().is_init()
}

/// Runs the node as a child process with the same arguments, forwards signals to it, and returns its exit code.
///
/// # Errors
/// Fails if the child cannot be started.
pub(super) async fn run(arguments: &[OsString], config: &Config) -> Result<ExitCode, CliError> {
    let spawn_error = |error: io::Error| CliError::internal("cannot run the node as a child process", error);
    let mut signals = Signals::listen()?;
    let (parent_end, child_end) = StdStream::pair().map_err(spawn_error)?;

    parent_end.set_nonblocking(true).map_err(spawn_error)?;
    let mut command = Command::new(std::env::current_exe().map_err(spawn_error)?);
    command.args(arguments.iter().skip(1)).env(SUPERVISED_VARIABLE, "1").stdin(Stdio::from(OwnedFd::from(child_end)));

    // The node tunes itself, and passes the original settings on to a worker.
    InheritedSettings::at_startup().restore();
    let child = Pid::from_child(&command.spawn().map_err(spawn_error)?);

    // `command` holds the child's end of the socket, which must close when the child exits.
    drop(command);
    let (status, incarnation) =
        wait_for_child(child, UnixStream::from_std(parent_end).map_err(spawn_error)?, &mut signals)
            .await
            .map_err(spawn_error)?;

    if let Some(incarnation) = incarnation {
        match timeout(NOTIFY_TIMEOUT, end_node_lease(config, &incarnation)).await {
            Ok(Ok(true)) => {
                tracing::warn!(node = %incarnation.node, %status, "node process died; other nodes were notified")
            }
            Ok(Ok(false)) => {}
            Ok(Err(failure)) => {
                tracing::warn!(node = %incarnation.node, %status, reason = failure.message, "{NOTIFY_FAILED}")
            }
            Err(_) => {
                tracing::warn!(node = %incarnation.node, %status, reason = "NATS did not respond", "{NOTIFY_FAILED}")
            }
        }
    }

    let code = status.code().or_else(|| status.signal().map(|signal| SIGNAL_EXIT_BASE + signal)).unwrap_or(1);
    Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)))
}

const NOTIFY_FAILED: &str = "node process died; cannot notify other nodes, which will take over when its lease expires";

/// Waits for the node to exit. Returns its exit status and last incarnation, or no incarnation if it had left the ring.
async fn wait_for_child(
    child: Pid,
    from_node: UnixStream,
    signals: &mut Signals,
) -> io::Result<(ExitStatus, Option<NodeId>)> {
    let mut lines = BufReader::new(from_node).lines();
    let mut incarnation = None;
    let mut socket_open = true;

    let mut child_exits = signal(SignalKind::child())?;

    let status = loop {
        if let Some(status) = collect_exited(child)? {
            break status;
        }

        tokio::select! {
            _ = child_exits.recv() => {}
            signal = signals.next() => {
                // The child may have just exited.
                let _ = kill_process(child, if signal == "INT" { Signal::INT } else { Signal::TERM });
            }
            line = lines.next_line(), if socket_open => match line {
                Ok(Some(line)) => incarnation = serde_json::from_str(&line).unwrap_or_default(),
                _ => socket_open = false,
            },
        }
    };

    while let Ok(Ok(Some(line))) = timeout(READ_TIMEOUT, lines.next_line()).await {
        incarnation = serde_json::from_str(&line).unwrap_or_default();
    }

    Ok((status, incarnation))
}

/// Collects the children that have exited, adopted orphans included. Returns the status of `node` if it is one of them.
fn collect_exited(node: Pid) -> io::Result<Option<ExitStatus>> {
    while let Some((pid, status)) = wait(WaitOptions::NOHANG)? {
        if pid == node {
            return Ok(Some(ExitStatus::from_raw(status.as_raw())));
        }
    }

    Ok(None)
}

/// Returns whether this call ended the lease; `false` if it had already ended or the ring does not exist.
async fn end_node_lease(config: &Config, incarnation: &NodeId) -> Result<bool, CliError> {
    let name = format!("{} {} parent", config.platform, config.node);
    let options = ConnectOptions { name, ..login::connect_options(&config.nats, NOTIFY_TIMEOUT)? };
    let connection = Connection::open_core(&options).await?;

    match NatsStore::find(&connection, &config.platform).await? {
        Some(store) => Ok(end_lease(&store, incarnation, NOTIFY_TIMEOUT).await?),
        None => Ok(false),
    }
}

/// The node's end of the socket, or `None` if the node is not supervised.
fn parent_socket() -> Option<UnixStream> {
    if !is_supervised() {
        return None;
    }

    let stdin = io::stdin().as_fd().try_clone_to_owned().ok()?;
    let stream = StdStream::from(stdin);

    // If the variable is set but stdin is not a socket, there is no parent.
    stream.peer_addr().and_then(|_| stream.set_nonblocking(true)).ok()?;
    UnixStream::from_std(stream).ok()
}

/// Returns a reporter and a future that completes when the parent exits. Without a parent, the future never completes.
pub(super) fn connect_to_parent() -> (IncarnationReporter, impl Future<Output = ()>) {
    let (reader, writer) = parent_socket().map(UnixStream::into_split).unzip();
    let exited = async move {
        match reader {
            // The parent never writes, so the read returns only when the socket closes.
            Some(mut reader) => _ = reader.read(&mut [0]).await,
            None => std::future::pending().await,
        }
    };

    (IncarnationReporter { parent: writer, file: None }, exited)
}

/// Reports the node's incarnation to the parent and to the `--life-file`, where these exist.
pub(super) struct IncarnationReporter {
    parent: Option<OwnedWriteHalf>,
    /// The `--life-file`. Leaked, so that it stays locked until the process exits: other processes take a free lock as
    /// proof that no part of the node is running.
    file: Option<(&'static Mutex<IncarnationFile>, RingName)>,
}

impl IncarnationReporter {
    /// Also reports to `file` from now on. If the file names a node that was killed together with its supervisor, ends
    /// that node's lease.
    ///
    /// # Errors
    /// Fails if the file cannot be opened or locked.
    pub(super) async fn write_to(&mut self, file: &Path, config: &Config) -> Result<(), CliError> {
        let mut file = IncarnationFile::acquire(file).await?;
        if let Some(dead) = file.dead_predecessor().filter(|dead| dead.ring == config.platform)
            // On failure, the lease expires by itself.
            && let Ok(Ok(true)) = timeout(NOTIFY_TIMEOUT, end_node_lease(config, &dead.node)).await
        {
            tracing::warn!(node = %dead.node.node, "the previous process was killed; other nodes were notified");
        }

        self.file = Some((Box::leak(Box::new(Mutex::new(file))), config.platform.clone()));
        Ok(())
    }

    /// Reports the current incarnation, or `None` once the node has left the ring.
    pub(super) async fn report(&mut self, incarnation: Option<&NodeId>) {
        if let Some((file, ring)) = &self.file {
            let incarnation = incarnation.map(|node| IncarnationRecord { ring: ring.clone(), node: node.clone() });
            let file: &'static Mutex<IncarnationFile> = file;
            let write = async move {
                let mut file = file.lock().await;
                tokio::task::spawn_blocking(move || file.write(incarnation.as_ref())).await?
            };

            if let Err(error) = timeout(FILE_WRITE_TIMEOUT, write).await.unwrap_or_else(|late| Err(late.into())) {
                tracing::warn!(%error, "cannot write the --life-file");
            }
        }

        if let Some(parent) = &mut self.parent {
            let line = serde_json::to_string(&incarnation).unwrap_or_default() + "\n";
            // The parent may have exited.
            let _ = parent.write_all(line.as_bytes()).await;
        }
    }
}
