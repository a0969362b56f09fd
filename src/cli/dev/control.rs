//! Controls a running `dev` from a second terminal, through NATS requests to `<ring>.dev.<command>`.
//!
//! `ControlServer` is the server side; it responds once a command has taken effect. `send_command` is the client side.

use std::io::ErrorKind::BrokenPipe;
use std::io::Write;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use serde_json::Value;

use super::args::{ControlArgs, DevRingArgs};
use super::protocol::{self, ControlCommand};
use super::status;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::login;
use crate::config::{Config, DEFAULT_NATS, SETTINGS};
use crate::connect::{ConnectOptions, Connection};
use crate::rpc::nats::NatsBus;
use crate::rpc::{Bus, Message, RequestError, Subscription};

/// Maximum number of requests queued for the main loop.
const REQUESTS_MAX: usize = 64;
/// Maximum time for a command to take effect.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// Client timeout. Longer than `COMMAND_TIMEOUT`, so that `dev` can report its own, more specific timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(65);
/// How long to wait for NATS, and for another `dev` to answer at startup. Short, because neither is expected to start
/// in the meantime.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A received command and its reply subject.
pub(super) struct ControlRequest {
    pub(super) command: Result<ControlCommand, String>,
    pub(super) reply: Option<String>,
}

/// Server side, owned by `dev`.
pub(super) struct ControlServer {
    bus: NatsBus,
    requests: Subscription,
}

impl ControlServer {
    /// Subscribes to this ring's commands. Fails if another `dev` already serves them.
    pub(super) async fn open(connection: Connection, ring: &str) -> Result<Self, CliError> {
        let bus = NatsBus::new(connection);
        let subscribe_error = |error: &dyn std::fmt::Display| {
            CliError::new(Code::Nats, format!("cannot subscribe to dev commands: {error}"))
        };

        let probe = bus.request(&command_subject(ring, "status"), Vec::new(), Bytes::new(), CONNECT_TIMEOUT).await;
        if probe.is_ok() {
            let message = format!(
                "'nats-ring dev' is already running for ring '{ring}' on this NATS: use that one, or choose another \
                 ring name with --platform"
            );

            return Err(CliError::new(Code::NameLive, message));
        }

        let requests = bus
            .subscribe(&command_subject(ring, "*"), None, REQUESTS_MAX)
            .await
            .map_err(|error| subscribe_error(&error))?;

        bus.flush().await.map_err(|error| subscribe_error(&error))?;
        Ok(Self { bus, requests })
    }

    /// Returns the next request. Cancel-safe. Never completes once the connection is permanently closed.
    pub(super) async fn next(&mut self) -> ControlRequest {
        let Some(message) = self.requests.next().await else { return std::future::pending().await };
        let command_name = message.subject.rsplit('.').next().unwrap_or_default();
        ControlRequest { command: ControlCommand::parse(command_name, &message.payload), reply: message.reply }
    }

    pub(super) async fn respond(&self, reply: Option<String>, response: &Value) {
        let Some(subject) = reply else { return };

        let payload = Bytes::from(response.to_string());

        // If publishing fails, the client times out and can retry.
        let _ = self.bus.reply(Message { subject, payload, ..Message::default() }).await;
    }
}

fn command_subject(ring: &str, command_name: &str) -> String {
    format!("{}.{command_name}", protocol::subject_prefix(ring))
}

/// Validates and returns the ring name and the options for connecting to an existing NATS deployment.
pub(super) fn target(args: &DevRingArgs) -> Result<(String, ConnectOptions), CliError> {
    // The file's servers are those of real nodes.
    let mut sources = args.settings.0.clone();
    sources.flags.insert("nats".to_owned(), args.nats.as_deref().unwrap_or(DEFAULT_NATS).to_owned());
    let settings = sources.resolve()?;

    // `dev` polls its nodes over plain HTTP, a context could make them log in as another user, and the files may be
    // those of real nodes.
    let mut unsupported = SETTINGS.iter().filter(|setting| {
        setting.name.starts_with("http-") || matches!(setting.name, "context" | "data-dir" | "life-file")
    });
    if let Some(setting) = unsupported.find(|setting| settings.origin(setting.name).is_some()) {
        let message = format!("dev does not support {}: remove it from the settings file", setting.name);
        return Err(CliError::new(Code::Usage, message));
    }

    let config = Config::new(&settings)?;
    Ok((config.platform.as_str().to_owned(), login::connect_options(&config.nats, config.wait)?))
}

/// Client side: sends one command and prints the response.
pub(super) async fn send_command(command: &ControlCommand, args: &ControlArgs) -> Result<(), CliError> {
    let (ring, options) = target(&args.target)?;
    let servers = options.servers_without_users();
    let unreachable_error = |reason: &str| {
        let message = format!(
            "cannot reach 'nats-ring dev' for ring '{ring}' at {servers} ({reason}): start it, or pass the --nats and \
             --platform values that it printed"
        );

        CliError::new(Code::Nats, message)
    };

    let connection = Connection::open(&ConnectOptions { wait: CONNECT_TIMEOUT, ..options }).await;
    let connection = connection.map_err(|error| match error {
        crate::connect::ConnectError::Unreachable { reason, .. } => unreachable_error(&reason),
        other => other.into(),
    })?;

    let bus = NatsBus::new(connection);
    let response =
        bus.request(&command_subject(&ring, command.name()), Vec::new(), command.body().into(), RESPONSE_TIMEOUT).await;
    let response = response.map_err(|error| match error {
        RequestError::NoResponders(_) => unreachable_error("no responders"),
        RequestError::Timeout(..) => CliError::new(
            Code::Unknown,
            format!(
                "'dev' did not respond within {RESPONSE_TIMEOUT:?}; the command may have run: check with 'dev status'"
            ),
        ),
        RequestError::NotSent(error) => unreachable_error(&error.to_string()),
    })?;

    let response: Value = serde_json::from_slice(&response.payload)
        .map_err(|error| CliError::internal("cannot parse the response from 'dev'", error))?;
    print(&response, args.json, &mut std::io::stdout())
}

/// Prints a response. An error response is printed only with `--json`, and always determines the exit code.
fn print(response: &Value, json: bool, out: &mut impl Write) -> Result<(), CliError> {
    let error = protocol::error_of(response);
    let text = if json {
        format!("{response}\n")
    } else if error.is_some() {
        String::new()
    } else {
        status::text(response)
    };

    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        // A closed pipe (`| head`) is not an error.
        Err(error) if error.kind() != BrokenPipe => {
            return Err(CliError::internal("cannot print the response", error));
        }
        _ => {}
    }

    let Some((code, message)) = error else { return Ok(()) };

    let code = match code {
        "bad_request" => Code::Usage,
        "not_found" => Code::NotFound,
        "overloaded" => Code::TryAgain,
        "timeout" => Code::Unknown,
        _ => Code::Internal,
    };

    Err(CliError::new(code, message))
}
