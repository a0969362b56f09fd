//! Setup shared by `dev` and `demo`: a temporary directory, logs, the cleanup process and a private NATS server.

use std::ffi::OsString;
use std::io::Write;
use std::path::PathBuf;

use tempfile::TempDir;

use super::cleanup::CleanupProcess;
use super::nats_server::{PrivateServer, ServerBinary};
use crate::cli::common::exit::CliError;

/// Prefix of the environment variables that configure a node's HTTP server, including authentication and TLS.
const HTTP_ENV_PREFIX: &str = "NATS_RING_HTTP";
/// Prefixes of the variables that select a NATS deployment and its credentials. Nodes on a private server must not
/// inherit them.
const NATS_ENV_PREFIXES: [&str; 3] = ["NATS_RING_NATS", "NATS_RING_CONTEXT", "NATS_RING_CONFIG"];
/// Prefixes of the variables that `dev` ignores. Nodes that inherited them could log in as a different user from `dev`.
const IGNORED_ENV_PREFIXES: [&str; 2] = ["NATS_RING_CONTEXT", "NATS_RING_CONFIG"];

/// Working directory of a run. Dropping it removes the directory and its contents.
pub(super) struct DevWorkspace {
    folder: TempDir,
    pub(super) logs: PathBuf,
    /// Whether the logs are outside the temporary directory, and so outlive the run.
    pub(super) keeps_logs: bool,
    /// Path of this executable, which is also run for each node.
    pub(super) program: PathBuf,
}

impl DevWorkspace {
    /// Creates the directory and starts a `CleanupProcess`, which removes it if this process cannot.
    pub(super) fn open(logs: Option<PathBuf>) -> Result<(Self, CleanupProcess), CliError> {
        let directory_error =
            |error: std::io::Error| CliError::internal("cannot create the directory for logs and data", error);
        let program = std::env::current_exe()
            .map_err(|error| CliError::internal("cannot find the path of this executable", error))?;
        let folder = tempfile::Builder::new().prefix("nats-ring-dev-").tempdir().map_err(directory_error)?;
        let keeps_logs = logs.is_some();
        let logs = logs.unwrap_or_else(|| folder.path().join("logs"));

        std::fs::create_dir_all(&logs).map_err(directory_error)?;
        let mut cleanup = CleanupProcess::start(&program)?;
        cleanup.register_folder(folder.path());

        Ok((Self { folder, logs, keeps_logs, program }, cleanup))
    }

    /// Starts a server and waits until it is ready.
    pub(super) async fn start_server(
        &self,
        binary: &ServerBinary,
        port: u16,
        cleanup: &mut CleanupProcess,
    ) -> Result<PrivateServer, CliError> {
        let mut server = PrivateServer::spawn(binary, port, self.folder.path(), self.logs.join("nats-server.log"))?;
        cleanup.register_server(server.pid);

        match server.wait_ready().await {
            Ok(()) => Ok(server),
            Err(failure) => {
                server.stop().await;
                Err(failure)
            }
        }
    }

    /// Returns the environment variables that nodes must not inherit. These always include the HTTP settings and the
    /// variables that `dev` ignores. On a private server they include all NATS settings too.
    pub(super) fn env_to_remove(on_private_server: bool) -> Vec<OsString> {
        let names = std::env::vars_os().map(|(name, _)| name);
        let prefixes: &[&str] = if on_private_server { &NATS_ENV_PREFIXES } else { &IGNORED_ENV_PREFIXES };

        // `dev` polls the nodes over plain HTTP, without credentials or certificates.
        let is_removed = |name: &OsString| {
            let name = name.to_string_lossy();
            name.starts_with(HTTP_ENV_PREFIX) || prefixes.iter().any(|prefix| name.starts_with(prefix))
        };

        names.filter(is_removed).collect()
    }
}

/// Prints a line to stdout. Errors are ignored, because a closed pipe must not prevent shutdown.
pub(super) fn print(line: &str) {
    let mut out = std::io::stdout().lock();
    let _ = writeln!(out, "{line}").and_then(|()| out.flush());
}
