//! Prepares the start of a sidecar's worker, and reports its failure.

use std::ffi::OsString;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use tokio::process::Command;

use super::settings::SidecarConfig;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::serve::SUPERVISED_VARIABLE;
use crate::config::Config;
use crate::http::{Access, NamedToken, Rights, TokenRole};
use crate::sidecar::{ProbeError, WorkerProcess};
use crate::types::RandomSource;

/// The secret with which a worker calls its sidecar. It has no `Debug`, so that it cannot be logged.
pub(super) struct WorkerToken(String);

impl WorkerToken {
    pub(super) fn generate() -> Self {
        Self(RandomSource::real().uuid().simple().to_string())
    }

    /// `write` is the least role that may call every operation.
    pub(super) fn add_to(&self, access: Option<Access>) -> Option<Access> {
        let rights = Rights { name: "worker".to_owned(), role: TokenRole::Write, prefixes: None };

        Some(access?.with_own_token(NamedToken { secret: self.0.clone(), rights }))
    }
}

/// The URL at which a worker on this machine reaches the sidecar.
pub(super) fn own_url(mut address: SocketAddr, config: &Config) -> String {
    if address.ip().is_unspecified() {
        address.set_ip(if address.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
    }

    format!("{}://{address}", if config.http_tls.is_some() { "https" } else { "http" })
}

pub(super) fn worker_process(
    config: &Config,
    sidecar: &SidecarConfig,
    words: &[OsString],
    sidecar_url: &str,
    token: &WorkerToken,
) -> Result<Option<WorkerProcess>, CliError> {
    let Some((program, arguments)) = words.split_first() else { return Ok(None) };

    let mut command = Command::new(program);
    command.args(arguments).env_remove(SUPERVISED_VARIABLE);
    command.env("SIDECAR_URL", sidecar_url).env("SIDECAR_TOKEN", &token.0);

    WorkerProcess::new(command, sidecar.worker.clone(), config.is_unprotected)
        .map(Some)
        .map_err(|error| CliError::internal("cannot supervise the worker", error))
}

pub(super) fn start_error(error: ProbeError) -> CliError {
    match error {
        ProbeError::Misconfigured(reason) => CliError::new(Code::Usage, reason),
        ProbeError::Down(reason) => CliError::new(Code::GaveUp, reason),
    }
}
