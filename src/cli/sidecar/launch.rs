//! Prepares the start of a sidecar's worker, and reports its failure.

use std::ffi::OsString;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use tokio::process::Command;

use super::settings::SidecarConfig;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::serve::SUPERVISED_VARIABLE;
use crate::config::Config;
use crate::sidecar::{ProbeError, WorkerProcess};

/// The URL at which a worker on this machine reaches the sidecar.
pub(super) fn own_url(mut address: SocketAddr, config: &Config) -> String {
    if address.ip().is_unspecified() {
        address.set_ip(if address.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
    }

    format!("{}://{address}", if config.http_tls.is_some() { "https" } else { "http" })
}

pub(super) fn worker_process(
    sidecar: &SidecarConfig,
    words: &[OsString],
    sidecar_url: &str,
) -> Result<Option<WorkerProcess>, CliError> {
    let Some((program, arguments)) = words.split_first() else { return Ok(None) };

    let mut command = Command::new(program);
    command.args(arguments).env("SIDECAR_URL", sidecar_url).env_remove(SUPERVISED_VARIABLE);
    WorkerProcess::new(command, sidecar.worker.clone())
        .map(Some)
        .map_err(|error| CliError::internal("cannot supervise the worker", error))
}

pub(super) fn start_error(error: ProbeError) -> CliError {
    match error {
        ProbeError::Misconfigured(reason) => CliError::new(Code::Usage, reason),
        ProbeError::Down(reason) => CliError::new(Code::GaveUp, reason),
    }
}
