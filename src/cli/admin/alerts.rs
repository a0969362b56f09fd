//! `alerts`: conditions that need an operator now, or did within the last hour.

use std::time::Duration;

use anstyle::{AnsiColor, Style};
use clap::Args;

use crate::cli::common::client::ClientArgs;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::{CommandResult, Output, one_line};
use crate::health::{Alert, Health};
use crate::types::NodeName;

pub(in crate::cli) const EXAMPLES: &str = "\
Examples:
  nats-ring alerts
  nats-ring alerts --check || page                # exit code 11 if an alert is active
  nats-ring alerts --json | jq '.alerts[].name'";

#[derive(Args)]
pub(in crate::cli) struct AlertsArgs {
    /// Exit with code 11 if an alert is active
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) async fn health(client: &ClientArgs) -> Result<Health, CliError> {
    let response = client.request("alerts", String::new()).await?;
    serde_json::from_str(&response).map_err(|error| CliError::internal("cannot parse the response", error))
}

/// Returns no alerts unless a node responds. The nodes may be down, or run another service.
pub(super) async fn health_or_default(client: &ClientArgs) -> Health {
    tokio::time::timeout(client.timeout(), health(client)).await.ok().and_then(Result::ok).unwrap_or_default()
}

pub(in crate::cli) async fn alerts(args: AlertsArgs) -> CommandResult {
    let health = health(&args.client).await?;
    let mut output = args.client.output();
    match &health.alerts[..] {
        _ if output.json => output.document(&health),
        [] => output.line("no alerts in the last hour"),
        alerts => alerts.iter().try_for_each(|alert| write_alert(alert, &mut output)),
    }?;

    match health.alerts.iter().find(|alert| args.check && alert.is_active()) {
        Some(alert) => Err(CliError::new(Code::NotSafe, format!("{} is active: {}", alert.name, alert.hint)).into()),
        None => Ok(()),
    }
}

fn write_alert(alert: &Alert, output: &mut Output) -> CommandResult {
    if !alert.is_active() {
        return output.line(&output.paint(Style::new().dimmed(), &line(alert)));
    }

    output.line(&output.paint(AnsiColor::Yellow.on_default(), &line(alert)))?;
    output.line(&one_line(&format!("  {}", alert.hint)))
}

/// `hot-key, node-2, active for 1m 5s: 4100 requests a second for 'user:1'`.
pub(super) fn line(alert: &Alert) -> String {
    let format_seconds = |seconds| humantime::format_duration(Duration::from_secs(seconds));
    let when = match alert.resolved_seconds_ago {
        None => format!("active for {}", format_seconds(alert.raised_seconds_ago)),
        Some(seconds) => format!("resolved {} ago", format_seconds(seconds)),
    };

    let subject = alert.node.as_ref().map_or("the ring", NodeName::as_str);
    one_line(&format!("{}, {subject}, {when}: {}", alert.name, alert.detail))
}
