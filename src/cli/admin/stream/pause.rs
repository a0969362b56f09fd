//! Waits until the messages that were running at a pause have ended, so that an export then has their effects.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::cli::admin::alerts;
use crate::cli::common::client::ClientArgs;
use crate::cli::common::exit::CliError;
use crate::cli::common::output::print_warning;
use crate::health::NodeLoad;

/// Three times the default of `--call-timeout`.
const WAIT_MIN: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Only warns if it cannot confirm the end, because the pause is already stored.
pub(super) async fn wait_for_running_messages(client: &ClientArgs) {
    let limit = client.timeout().max(WAIT_MIN);

    match timeout(limit, poll_until_idle(client)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => print_warning(&format!("cannot check whether messages are still running: {error}")),
        Err(_) => print_warning(&format!("messages are still running after {limit:?}, and may yet take effect")),
    }
}

async fn poll_until_idle(client: &ClientArgs) -> Result<(), CliError> {
    let admin = client.admin().await?;

    loop {
        let overview = admin.overview(Duration::ZERO).await?;
        let health = alerts::health(client).await?;

        let mut owners = overview.nodes.iter().filter(|node| node.owned > 0);
        if owners.all(|owner| health.load.iter().any(|load| load.node == owner.node && is_idle(load))) {
            return Ok(());
        }

        sleep(POLL_INTERVAL).await;
    }
}

/// A paused owner drops its waiting messages once the running ones have ended.
fn is_idle(load: &NodeLoad) -> bool {
    load.consumer.as_ref().is_some_and(|report| report.paused && report.lag == report.relay_lag)
}
