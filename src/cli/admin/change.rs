//! Shared by the commands that change the ring's configuration: reports the result, and optionally waits for the change
//! to take effect.

use std::time::Duration;

use clap::Args;

use crate::admin::{Admin, ConfigChange};
use crate::cli::common::client::ClientArgs;
use crate::cli::common::exit::CliError;
use crate::cli::common::output::CommandResult;

#[derive(Args)]
pub(in crate::cli) struct ChangeArgs {
    /// Wait up to this long, such as 1m, for partitions and replicas to finish moving
    #[arg(long, value_name = "DURATION", value_parser = crate::types::parse_duration)]
    pub(super) wait: Option<Duration>,
    #[command(flatten)]
    client: ClientArgs,
}

impl ChangeArgs {
    pub(super) async fn admin(&self) -> Result<Admin, CliError> {
        self.client.admin().await
    }

    /// Prints a current setting. With `--wait`, first waits until the ring has settled.
    pub(super) async fn show(&self, admin: &Admin, document: &serde_json::Value, text: &str) -> CommandResult {
        self.wait_if_asked(admin).await?;

        self.client.output().document_or_line(document, text)
    }

    /// Prints the result of a change, naming the ring. With `--wait`, first waits until the ring has settled.
    pub(super) async fn report(&self, admin: &Admin, change: &ConfigChange, description: &str) -> CommandResult {
        self.wait_if_asked(admin).await?;

        let mut output = self.client.output();
        if output.json {
            return output.document(change);
        }

        let prefix = if change.changed { "" } else { "nothing to change: " };
        output.line(&format!("{prefix}{description} (ring '{}')", self.client.platform))?;

        for note in &change.notes {
            output.line(&format!("note: {note}"))?;
        }
        Ok(())
    }

    async fn wait_if_asked(&self, admin: &Admin) -> CommandResult {
        if let Some(timeout) = self.wait {
            admin.wait_for_convergence(timeout).await?;
        }

        Ok(())
    }
}
