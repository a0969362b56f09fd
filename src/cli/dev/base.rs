//! Setup shared by `dev` and `demo`: a temporary directory, logs, the cleanup process and a private NATS server.

use std::ffi::OsString;
use std::io::Write;
use std::path::PathBuf;

use tempfile::TempDir;

use super::keeper::Keeper;
use super::server::{self, Found, Server};
use crate::cli::exit::Failure;

/// Prefix of the environment variables that configure a node's HTTP server, including authentication and TLS.
const ABOUT_HTTP: &str = "NATS_RING_HTTP";
/// Prefixes of the variables that select a NATS deployment and its credentials. Nodes on a private server must not
/// inherit them.
const ABOUT_NATS: [&str; 3] = ["NATS_RING_NATS", "NATS_RING_CONTEXT", "NATS_RING_CONFIG"];
/// Variables that `dev` ignores. Nodes that inherited them could log in as a different user from `dev`.
const LEFT_ASIDE: [&str; 2] = ["NATS_RING_CONTEXT", "NATS_RING_CONFIG"];

/// Working directory of a run. Dropping it removes the directory and its contents.
pub(super) struct Base {
    folder: TempDir,
    pub(super) logs: PathBuf,
    /// Whether the logs are outside the temporary directory, and so outlive the run.
    pub(super) keeps_logs: bool,
    /// Path of this executable, which is also run for each node.
    pub(super) program: PathBuf,
}

impl Base {
    /// Creates the directory and starts a `Keeper`, which removes it if this process cannot.
    pub(super) fn open(logs: Option<PathBuf>) -> Result<(Self, Keeper), Failure> {
        let fail = |error: std::io::Error| Failure::internal("cannot create the directory for logs and data", error);
        let program = std::env::current_exe()
            .map_err(|error| Failure::internal("cannot find the path of this executable", error))?;
        let folder = tempfile::Builder::new().prefix("nats-ring-dev-").tempdir().map_err(fail)?;
        let keeps_logs = logs.is_some();
        let logs = logs.unwrap_or_else(|| folder.path().join("logs"));
        std::fs::create_dir_all(&logs).map_err(fail)?;
        let mut keeper = Keeper::start(&program)?;
        keeper.folder(folder.path());
        Ok((Self { folder, logs, keeps_logs, program }, keeper))
    }

    /// Starts a server and waits until it is ready.
    pub(super) async fn start_server(&self, found: &Found, port: u16, keeper: &mut Keeper) -> Result<Server, Failure> {
        let mut server = Server::spawn(found, port, self.folder.path(), self.logs.join("nats-server.log"))?;
        keeper.server(server.pid);
        match server.wait_ready().await {
            Ok(()) => Ok(server),
            Err(failure) => {
                server.end().await;
                Err(failure)
            }
        }
    }

    /// Returns the environment variables that nodes must not inherit: the HTTP settings, plus all NATS settings on a
    /// private server, or otherwise only those that `dev` ignores.
    pub(super) fn forget(on_private_server: bool) -> Vec<OsString> {
        let names = std::env::vars_os().map(|(name, _)| name);
        let begins: &[&str] = if on_private_server { &ABOUT_NATS } else { &LEFT_ASIDE };
        // `dev` polls the nodes over plain HTTP, without credentials or certificates.
        let about = |name: &OsString| {
            let name = name.to_string_lossy();
            name.starts_with(ABOUT_HTTP) || begins.iter().any(|begin| name.starts_with(begin))
        };
        names.filter(about).collect()
    }
}

/// Finds a suitable `nats-server` binary and chooses its port.
pub(super) async fn find_server(asked: u16) -> Result<(Found, u16), Failure> {
    Ok((server::find().await?, server::choose_port(asked)?))
}

/// Prints a line to stdout. Errors are ignored, because a closed pipe must not prevent shutdown.
pub(super) fn print(line: &str) {
    let mut out = std::io::stdout().lock();
    let _ = writeln!(out, "{line}").and_then(|()| out.flush());
}
