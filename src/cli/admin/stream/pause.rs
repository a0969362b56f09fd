//! Waits until the messages that were running at a pause have ended, so that an export then has their effects.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::cli::common::client::ClientArgs;
use crate::cli::common::exit::CliError;
use crate::cli::common::output::print_warning;

/// Three times the default of `--call-timeout`.
const WAIT_MIN: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Only warns if it cannot confirm the end, because the pause is already stored.
pub(super) async fn wait_for_running_messages(client: &ClientArgs) {
    let limit = client.timeout().max(WAIT_MIN);

    match timeout(limit, poll_until_idle(client)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => print_warning(&format!("cannot check whether messages are still running: {}", error.message)),
        Err(_) => print_warning(&format!("messages may still be running after {limit:?}")),
    }
}

async fn poll_until_idle(client: &ClientArgs) -> Result<(), CliError> {
    let admin = client.admin().await?;

    while !admin.confirm_stream_pause().await? {
        sleep(POLL_INTERVAL).await;
    }

    Ok(())
}
