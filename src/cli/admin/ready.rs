//! `ready`: requests one node's `/ready`, for health checks in images that have no HTTP client.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use clap::{Args, ColorChoice};
use serde_json::Value;

use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::http_client::NodeHttpClient;
use crate::cli::common::output::{CommandResult, Output, one_line};
use crate::cli::common::setting_flags::{SettingArgs, described_flags};
use crate::config::parse;

pub(in crate::cli) const EXAMPLES: &str = "\
Requests /ready over plain HTTP, and needs neither NATS nor a token. Exits with code 0 if the node
is ready, 11 if it is not, and 12 if it does not respond within 3 s.

Examples:
  nats-ring ready                                        # in the node's container
  nats-ring ready --http :8081";

const TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Args)]
#[command(args(described_flags("http", "The node's listen address; 0.0.0.0 means this machine [default: :8080]")))]
pub(in crate::cli) struct ReadyArgs {
    #[command(flatten)]
    settings: SettingArgs,
}

pub(in crate::cli) async fn ready(args: ReadyArgs) -> CommandResult {
    let SettingArgs(mut sources) = args.settings;
    // A mistake in the file must not fail the probe of a running node.
    if sources.gives("http") {
        sources.file = None;
    }

    let settings = sources.resolve()?;

    let mut address = settings.value("http", parse::http_address)?;
    match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(ip) if ip.is_unspecified() => address.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    let response = NodeHttpClient::new(TIMEOUT).get(address, "/ready").await.map_err(|reason| {
        let message = format!("no node responds over plain HTTP at {address}: {reason}; start it, or correct --http");
        CliError::new(Code::NoRing, message)
    })?;
    if response.status == 200 {
        return Output::stdout(false, ColorChoice::Never).line("ready");
    }
    let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
    let reason = body["error"]["message"].as_str().map_or_else(|| format!("HTTP status {}", response.status), one_line);
    Err(CliError::new(Code::NotSafe, format!("the node at {address} is not ready: {reason}")).into())
}
