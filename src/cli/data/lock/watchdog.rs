//! The *watchdog*: the process between `lock` and its command, which ends the command even if `lock` cannot.
//!
//! `lock` sends it a later deadline after each renewal, through a pipe. The watchdog stops the command and all its
//! descendants when that pipe closes or the deadline passes, so also if `lock` is killed or frozen. It exits with the
//! command's exit code, once no descendant is left.
//!
//! The command stays in the process group of `lock`, so that it can use the terminal. The watchdog has a session of its
//! own, and so is neither suspended nor killed with them.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::AsRawFd;
use std::pin::pin;
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Pid, Signal, WaitStatus, getpid, kill_process, setsid};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};

use super::descendants::{adopt_orphans, kill_all, reap, resume_all, terminate_all};
use super::process_table::group_of;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::one_line;
use crate::cli::common::runtime;
use crate::cli::common::signals::Signals;
use crate::host::container::InheritedSettings;
use crate::sidecar::own_program;
use crate::types::{BootClock, Clock, Time};

/// With this as its first argument, the program calls [`run`] with the others.
pub(in crate::cli) const ARGUMENT: &str = "--lock-watchdog";
/// The longest time until SIGKILL, once the command must stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// A shell reports a command that a signal has ended as this plus the signal's number.
const SIGNAL_CODE_BASE: i32 = 128;
const OWN_DESCRIPTORS: &str = if cfg!(target_os = "linux") { "/proc/self/fd" } else { "/dev/fd" };

/// One line in the pipe.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) enum WatchdogOrder {
    /// Kill the command at this time of [`BootClock`], unless a later one is sent.
    Deadline { nanos: u64 },
    /// `lock` has received this signal. Once the command has ended, send SIGTERM to its descendants. A further
    /// signal after that has them killed.
    Signal { number: i32, is_from_terminal: bool },
}

/// A running watchdog, as `lock` sees it.
pub(super) struct Watchdog {
    process: Child,
    orders: Option<pipe::Sender>,
}

impl Watchdog {
    /// The command starts after the first deadline is sent, with `variable` in its environment.
    pub(super) fn start(command: &[OsString], variable: [&str; 2]) -> io::Result<Self> {
        InheritedSettings::at_startup().restore();

        // If the watchdog is killed, this process must find the command.
        adopt_orphans();

        // The standard streams belong to the command, so the watchdog inherits a further descriptor.
        let (orders, receiver) = pipe::pipe()?;
        let receiver = receiver.into_nonblocking_fd()?;
        fcntl_setfd(&receiver, FdFlags::empty())?;

        let [name, value] = variable;
        let mut watchdog = Command::new(own_program()?);
        watchdog.arg(ARGUMENT).arg(format!("{OWN_DESCRIPTORS}/{}", receiver.as_raw_fd())).args(command);
        watchdog.env(name, value);

        Ok(Self { process: watchdog.spawn()?, orders: Some(orders) })
    }

    pub(super) async fn send(&mut self, order: WatchdogOrder) {
        let line = format!("{}\n", serde_json::json!(order));

        // A failure means that the watchdog has exited, which `wait` reports.
        if let Some(orders) = &mut self.orders {
            let _ = orders.write_all(line.as_bytes()).await;
        }
    }

    /// Has the command stopped.
    pub(super) fn stop(&mut self) {
        self.orders = None;
    }

    /// Waits until the command has ended, or the watchdog was killed. Cancel safe.
    pub(super) async fn wait(&mut self) -> io::Result<ExitStatus> {
        self.process.wait().await
    }
}

/// Runs the watchdog. `arguments` are the path of the pipe, and the command.
pub(in crate::cli) fn run(arguments: &[OsString]) -> Result<ExitCode, CliError> {
    let [pipe, program, arguments @ ..] = arguments else { return Err(CliError::new(Code::Usage, "no command")) };

    // `lock` would take the exit code of a panic for the command's, and release the lock while the command runs.
    let report_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report_panic(panic);
        std::process::abort();
    }));

    // The command would otherwise inherit the settings that suit a node.
    InheritedSettings::at_startup().restore();

    let mut command = std::process::Command::new(program);
    command.args(arguments);

    runtime::block_on(Box::pin(watch(pipe, command)))
}

async fn watch(pipe: &OsStr, mut command: std::process::Command) -> Result<ExitCode, CliError> {
    let cannot_watch = |error| CliError::internal("cannot watch the command", error);

    // A service manager signals all processes. This one must outlive the command.
    let _ignored = Signals::listen_for_command()?;
    let mut child_exits = signal(SignalKind::child()).map_err(cannot_watch)?;
    let mut orders = BufReader::new(pipe::OpenOptions::new().open_receiver(pipe).map_err(cannot_watch)?).lines();

    let mut deadline = match next_order(&mut orders).await {
        Some(WatchdogOrder::Deadline { nanos }) if BootClock.now().as_nanos() < nanos => Time::from_nanos(nanos),
        _ => return Err(CliError::new(Code::NoRing, "the command was not run, because the lock was lost")),
    };

    adopt_orphans();
    let mut tree = CommandTree::start(&mut command)?;

    // Only now, so that the command has the caller's session. A new group would not do: the command's exit could then
    // orphan the caller's group, which the kernel answers with SIGHUP if one of its processes is suspended.
    let _ = setsid();

    let mut is_open = true;
    let mut was_signalled = false;
    let mut has_sent_term = false;
    let mut pause = pin!(next_pause(BootClock.now(), deadline));

    while reap(|process, status| tree.on_exit(process, status)) {
        if !has_sent_term && (!is_open || (was_signalled && tree.code.is_some())) {
            has_sent_term = true;
            terminate_all(tree.running_root(), deadline).await;
        }

        // The deadline is judged last, because a later one may be waiting in the pipe.
        tokio::select! {
            biased;
            order = next_order(&mut orders), if is_open => match order {
                Some(WatchdogOrder::Deadline { nanos }) => deadline = Time::from_nanos(nanos),
                Some(WatchdogOrder::Signal { number, is_from_terminal }) if !has_sent_term => {
                    was_signalled = true;
                    tree.on_signal(number, is_from_terminal);
                }
                // A cleanup may take its time, until the lock is lost or the user insists.
                Some(WatchdogOrder::Signal { .. }) | None => {
                    is_open = false;
                    deadline = deadline.min(BootClock.now() + STOP_TIMEOUT);
                }
            },
            () = pause.as_mut() => {
                let now = BootClock.now();
                if now >= deadline {
                    kill_all(tree.running_root(), |process, status| tree.on_exit(process, status)).await?;
                }

                pause.set(next_pause(now, deadline));
            }
            _ = child_exits.recv() => {}
        }
    }

    Ok(tree.code.map_or(ExitCode::FAILURE, ExitCode::from))
}

/// The time until the next look at the clock, which also counts the time for which the machine is suspended.
fn next_pause(now: Time, deadline: Time) -> tokio::time::Sleep {
    let longest = BootClock.longest_sleep();
    tokio::time::sleep(longest.min(deadline.since(now)))
}

/// `None` once the pipe has closed. Cancel safe.
async fn next_order(orders: &mut Lines<BufReader<pipe::Receiver>>) -> Option<WatchdogOrder> {
    let line = orders.next_line().await.ok()??;
    serde_json::from_str(&line).ok()
}

/// The command and its descendants.
struct CommandTree {
    root: Pid,
    /// The process group of `lock`, in which the command starts.
    group: Option<i32>,
    /// The command's exit code, once it has ended.
    code: Option<u8>,
}

impl CommandTree {
    fn start(command: &mut std::process::Command) -> Result<Self, CliError> {
        let child = command.spawn().map_err(|error| {
            let program = one_line(&command.get_program().to_string_lossy());
            CliError::new(Code::Usage, format!("cannot start '{program}': {error}; check the command after --"))
        })?;

        Ok(Self { root: Pid::from_child(&child), group: group_of(getpid()), code: None })
    }

    fn on_exit(&mut self, process: Pid, status: WaitStatus) {
        if Some(process) == self.running_root() {
            let signal_code = status.terminating_signal().map(|signal| SIGNAL_CODE_BASE + signal);
            self.code = signal_code.or(status.exit_status()).and_then(|code| u8::try_from(code).ok());
        }
    }

    fn running_root(&self) -> Option<Pid> {
        self.code.is_none().then_some(self.root)
    }

    /// The command decides what a signal means for its children. If it has ended, the signal cuts their work short.
    fn on_signal(&mut self, number: i32, is_from_terminal: bool) {
        match self.running_root() {
            // A terminal signals the whole group, and many programs abort at a second Ctrl-C. `timeout` leaves the group.
            Some(root) if is_from_terminal && group_of(root) == self.group => {}
            Some(root) => {
                let _ = kill_process(root, Signal::from_named_raw(number).unwrap_or(Signal::TERM));

                // The command cannot end while it is suspended, or waits for a process that is.
                resume_all(Some(root));
            }
            None if self.code == Some(0) => self.code = u8::try_from(SIGNAL_CODE_BASE + number).ok(),
            None => {}
        }
    }
}
