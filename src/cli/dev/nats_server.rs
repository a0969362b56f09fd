//! The private NATS server: finds a binary, checks its version, starts it on a free port and stops it.
//!
//! Start at `find`, then `PrivateServer`. The server listens only on loopback, and stores its data in the run's
//! temporary directory.

use std::env;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use super::logs;
use crate::cli::common::exit::{CliError, Code};
use crate::connect::check_version;

/// Environment variable with the path of the server binary.
const PATH_VARIABLE: &str = "NATS_SERVER";
const PROGRAM: &str = "nats-server";
/// Where `nats/install.sh` installs the server, relative to a checkout.
const INSTALL_FOLDER: &str = "nats/.bin";
const INSTALLER: &str = "nats/install.sh";
/// Target of `go install`, relative to the home directory. It is often not in PATH.
const GO_FOLDER: &str = "go/bin";
/// Distance between candidate ports.
const PORT_STEP: u16 = 100;
const VERSION_TIMEOUT: Duration = Duration::from_secs(10);
const READY_TIMEOUT: Duration = Duration::from_secs(20);
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A `nats-server` binary of a supported version.
#[derive(Debug)]
pub(super) struct ServerBinary {
    pub(super) program: PathBuf,
    pub(super) version: String,
}

/// A running server.
pub(super) struct PrivateServer {
    child: Child,
    pub(super) pid: u32,
    pub(super) url: String,
    pub(super) log: PathBuf,
}

/// Returns the binary named by `NATS_SERVER`, or else the first supported one in PATH, `nats/.bin` or `~/go/bin`.
pub(super) async fn find() -> Result<ServerBinary, CliError> {
    let mut rejected = String::new();
    for program in candidates() {
        match version(&program).await {
            Ok(version) => return Ok(ServerBinary { program, version }),
            Err(reason) => drop(write!(rejected, " ({}: {reason})", program.display())),
        }
    }

    // In a checkout, the install script is the simplest option.
    let advice = if Path::new(INSTALLER).is_file() {
        format!("run {INSTALLER}")
    } else {
        "get it from https://nats.io/download, with 'brew install nats-server', or with 'go install \
         github.com/nats-io/nats-server/v2@latest'"
            .to_owned()
    };

    let message = format!(
        "no usable {PROGRAM} on PATH, in ~/{GO_FOLDER} or in {INSTALL_FOLDER}{rejected}: {advice}; or set \
         {PATH_VARIABLE} to its path, or use an existing server with --nats"
    );

    Err(CliError::new(Code::Nats, message))
}

fn candidates() -> Vec<PathBuf> {
    if let Some(configured) = env::var_os(PATH_VARIABLE).filter(|configured| !configured.is_empty()) {
        return vec![configured.into()];
    }

    let path = env::var_os("PATH").unwrap_or_default();
    let go_folder = env::home_dir().map(|home| home.join(GO_FOLDER));
    let folders = env::split_paths(&path).chain([PathBuf::from(INSTALL_FOLDER)]).chain(go_folder);

    folders.map(|folder| folder.join(PROGRAM)).filter(|program| program.is_file()).collect()
}

/// Returns the binary's version, or the reason why it is unusable.
async fn version(program: &Path) -> Result<String, String> {
    let run = Command::new(program).arg("--version").stdin(Stdio::null()).kill_on_drop(true).output();
    let output = timeout(VERSION_TIMEOUT, run).await.map_err(|_| "--version timed out".to_owned())?;
    let output = output.map_err(|error| error.to_string())?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let version = parse_version(&text).ok_or_else(|| format!("unexpected --version output '{}'", text.trim()))?;

    check_version(version).map_err(|error| error.to_string())?;
    Ok(version.to_owned())
}

/// `nats-server: v2.15.1` → `2.15.1`.
fn parse_version(output: &str) -> Option<&str> {
    let version = output.trim().rsplit(' ').next()?.trim_start_matches('v');
    version.starts_with(|c: char| c.is_ascii_digit()).then_some(version)
}

/// Returns the first free port among `requested`, `requested + 100`, `requested + 200` and so on. Port 0 is returned
/// unchanged, for the server to pick one.
pub(super) fn choose_port(requested: u16) -> Result<u16, CliError> {
    let mut candidates = (0..).map_while(|step: u16| requested.checked_add(step.checked_mul(PORT_STEP)?));
    candidates.find(|port| *port == 0 || is_free(*port)).ok_or_else(|| {
        let message = format!(
            "no free port for NATS: tried {requested} and higher ports in steps of {PORT_STEP}; choose one with \
             --nats-port"
        );

        CliError::new(Code::Nats, message)
    })
}

/// Whether nothing listens on the port and this process can bind it.
pub(super) fn is_free(port: u16) -> bool {
    TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err() && TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
}

/// Returns the text of the server's configuration file.
///
/// A frozen node keeps its subscriptions until the server disconnects it. The ping settings make the server do so after
/// 6 s, as in the configuration files in the repository's `nats/` folder. The store is temporary, so it needs no disk
/// sync.
fn configuration(port: u16, store: &Path) -> String {
    // nats-server picks a free port for -1; 0 would mean its default.
    let port = if port == 0 { "-1".to_owned() } else { port.to_string() };
    format!(
        "server_name: \"nats-ring-dev\"\nlisten: \"127.0.0.1:{port}\"\nping_interval: \"2s\"\nping_max: 2\n\
         jetstream {{ store_dir: {store:?} }}\n"
    )
}

impl PrivateServer {
    /// Spawns the server without waiting for it, so that its PID can be registered with the `CleanupProcess` first.
    pub(super) fn spawn(binary: &ServerBinary, port: u16, folder: &Path, log: PathBuf) -> Result<Self, CliError> {
        let start_error = |error: std::io::Error| CliError::internal("cannot start nats-server", error);
        let file = folder.join("nats.conf");
        fs::write(&file, configuration(port, &folder.join("jetstream"))).map_err(start_error)?;

        let output = File::create(&log).map_err(start_error)?;
        let mut command = Command::new(&binary.program);
        command
            .arg("-c")
            .arg(&file)
            .stdin(Stdio::null())
            .stdout(output.try_clone().map_err(start_error)?)
            .stderr(output);

        // In its own process group, the server does not receive Ctrl-C, and keeps running while the nodes drain.
        let child = command.process_group(0).kill_on_drop(true).spawn().map_err(start_error)?;
        let pid = child.id().unwrap_or_default();
        Ok(Self { child, pid, url: String::new(), log })
    }

    /// Waits until clients can connect.
    pub(super) async fn wait_ready(&mut self) -> Result<(), CliError> {
        let log = self.log.clone();
        let ready = async {
            loop {
                let text = logs::read_from(&log, 0);
                if let (Some(port), true) = (listening_port(&text), text.contains("Server is ready")) {
                    return port;
                }

                sleep(POLL_INTERVAL).await;
            }
        };

        tokio::select! {
            exit = self.child.wait() => Err(CliError::new(Code::Nats, self.describe_exit(&exit))),
            port = timeout(READY_TIMEOUT, ready) => match port {
                Ok(port) => {
                    self.url = format!("nats://127.0.0.1:{port}");
                    Ok(())
                }
                Err(_) => {
                    let last = logs::last_line(&log);
                    let message = format!("nats-server was not ready within {READY_TIMEOUT:?}: {last}");
                    Err(CliError::new(Code::Nats, message))
                }
            },
        }
    }

    /// Waits for the server to exit unexpectedly, and describes the exit.
    pub(super) async fn wait_for_exit(&mut self) -> String {
        let exit = self.child.wait().await;
        self.describe_exit(&exit)
    }

    fn describe_exit(&self, exit: &std::io::Result<ExitStatus>) -> String {
        let status = exit.as_ref().map_or_else(ToString::to_string, ToString::to_string);
        format!("nats-server exited ({status}): {}", logs::last_line(&self.log))
    }

    /// Sends SIGTERM, then SIGKILL after a timeout.
    pub(super) async fn stop(mut self) {
        if let Some(pid) = self.child.id().and_then(|pid| Pid::from_raw(pid.cast_signed())) {
            let _ = kill_process(pid, Signal::TERM);
        }

        if timeout(STOP_TIMEOUT, self.child.wait()).await.is_err() {
            let _ = self.child.kill().await;
        }
    }
}

/// The port in `Listening for client connections on 127.0.0.1:4222`.
fn listening_port(log: &str) -> Option<u16> {
    let (_, after) = log.split_once("Listening for client connections on ")?;
    after.lines().next()?.trim().rsplit(':').next()?.parse().ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_version_is_what_follows_the_name() {
        assert_eq!(parse_version("nats-server: v2.15.1\n"), Some("2.15.1"));
        assert_eq!(parse_version("nats-server: v2.12.0-RC.3"), Some("2.12.0-RC.3"));
        assert_eq!(parse_version("command not found"), None);
    }

    #[test]
    fn the_port_is_the_one_in_the_log() {
        let log = "[1] [INF] Starting\n[1] [INF] Listening for client connections on 127.0.0.1:41234\n[1] x\n";
        assert_eq!(listening_port(log), Some(41234));
        assert_eq!(listening_port("[1] [INF] Starting"), None);
    }

    #[test]
    fn used_port_is_skipped_and_port_zero_is_kept() {
        let taken = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = taken.local_addr().unwrap().port();
        if let Ok(chosen) = choose_port(port) {
            assert!(chosen > port && (chosen - port).is_multiple_of(PORT_STEP), "{chosen} for {port}");
        }

        assert_eq!(choose_port(0).unwrap(), 0);
    }

    #[test]
    fn the_configuration_gives_up_on_a_frozen_client_after_six_seconds() {
        let text = configuration(0, Path::new("/tmp/x y"));
        for line in ["listen: \"127.0.0.1:-1\"", "ping_interval: \"2s\"", "ping_max: 2", "store_dir: \"/tmp/x y\""] {
            assert!(text.contains(line), "{line}: {text}");
        }
    }
}
