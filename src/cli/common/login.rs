//! Converts NATS settings into connection options, reading the NKey seed file if there is one.

use std::path::Path;
use std::time::Duration;

use nkeys::KeyPair;

use super::exit::{CliError, Code};
use crate::config::{NatsConfig, NatsLogin};
use crate::connect::{ConnectOptions, Credentials, Tls};
use crate::host::text_file;

/// Minimum length of an NKey seed.
const SEED_CHARS_MIN: usize = 50;

/// `wait` is how long to wait for an unreachable server.
pub(in crate::cli) fn connect_options(nats: &NatsConfig, wait: Duration) -> Result<ConnectOptions, CliError> {
    let tls = Tls {
        required: false,
        first: nats.tls.first,
        ca_file: nats.tls.ca_file.clone(),
        client_certificate: nats.tls.client_certificate.clone(),
    };

    Ok(ConnectOptions {
        credentials: credentials(&nats.login)?,
        tls,
        inbox_prefix: nats.inbox_prefix.clone(),
        wait,
        ..ConnectOptions::new(nats.servers.clone())
    })
}

fn credentials(login: &NatsLogin) -> Result<Credentials, CliError> {
    Ok(match login {
        NatsLogin::None => Credentials::None,
        NatsLogin::UserPassword { user, password } => {
            Credentials::UserPassword { user: user.clone(), password: password.clone() }
        }
        NatsLogin::Token(token) => Credentials::Token(token.clone()),
        NatsLogin::CredsFile(file) => Credentials::CredsFile(file.clone()),
        NatsLogin::NkeySeedFile(file) => Credentials::NkeySeed(read_seed(file)?),
    })
}

fn read_seed(file: &Path) -> Result<String, CliError> {
    let text = text_file::read(file).map_err(|error| {
        let message = format!("cannot read NKey seed file '{}' ({error}): check --nats-nkey", text_file::name(file));
        CliError::new(Code::Usage, message)
    })?;

    // The file may also contain comments and BEGIN/END marker lines.
    let line = text.lines().map(str::trim).find(|line| line.starts_with('S') && line.len() >= SEED_CHARS_MIN);

    // Validate here, because the NATS client reports a malformed seed as a rejection by the server.
    line.filter(|seed| KeyPair::from_seed(seed).is_ok()).map(str::to_owned).ok_or_else(|| {
        let file = text_file::name(file);
        CliError::new(Code::Usage, format!("file '{file}' contains no valid NKey seed: check --nats-nkey"))
    })
}
