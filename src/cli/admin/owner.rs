//! The `owner` command: shows a key's owner and in-sync replicas.

use anstyle::Style;
use clap::Args;
use serde_json::json;

use crate::cli::common::client::ClientArgs;
use crate::cli::common::exit::CliError;
use crate::cli::common::output::CommandResult;
use crate::cli::common::response::{display_text, field, optional_field};
use crate::cli::common::status_text;
use crate::rpc::status::{LossWait, Suspended};

pub(in crate::cli) const EXAMPLES: &str = "\
Examples:
  nats-ring owner user:1
  nats-ring owner user:1 --json | jq -r .owner";

#[derive(Args)]
pub(in crate::cli) struct OwnerArgs {
    /// Key to look up (1 to 1024 bytes)
    key: String,
    #[command(flatten)]
    client: ClientArgs,
}

pub(in crate::cli) async fn owner(OwnerArgs { key, client }: OwnerArgs) -> CommandResult {
    let mut output = client.output();
    let response = client.request("owner", json!({ "key": key }).to_string()).await?;

    if output.json {
        return output.line(&response);
    }

    let field_text =
        |name: &str| Ok::<_, CliError>(field(&response, name)?.map_or_else(|| "?".to_owned(), display_text));
    let partition = field_text("partition")?;
    let epoch = field_text("epoch")?;
    let loss_wait = optional_field::<LossWait>(&response, "waits")?;

    match field_text("owner")?.as_str() {
        owner if loss_wait.is_some() && owner != "null" => {
            output.line(&format!("{owner} owned partition {partition} at epoch {epoch}, but is down"))?;
        }
        "null" => output.line(&format!("partition {partition} currently has no owner"))?,
        owner => {
            let owner = output.paint(Style::new().bold(), owner);
            output.line(&format!("{owner} owns partition {partition} at epoch {epoch}{}", followers(&response)?))?;
        }
    }

    if let Some(loss_wait) = loss_wait {
        output.line(&status_text::loss_wait(&loss_wait))?;
    }

    match optional_field::<Suspended>(&response, "suspended")? {
        Some(suspended) => {
            let node = field_text("node")?;
            output.line(&format!(
                "the responding node {node} is suspended: it {}",
                status_text::while_suspended(suspended)
            ))
        }
        None => Ok(()),
    }
}

/// Formats the owner's followers.
fn followers(response: &str) -> Result<String, CliError> {
    let replicas = optional_field::<Vec<String>>(response, "in_sync")?.unwrap_or_default();
    let owner = field(response, "owner")?.map(display_text);
    let others: Vec<&str> =
        replicas.iter().map(String::as_str).filter(|name| owner.as_deref() != Some(*name)).collect();

    Ok(if others.is_empty() { String::new() } else { format!(", in sync with {}", others.join(", ")) })
}
