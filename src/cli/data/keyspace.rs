//! The `keys`, `count`, `invalidate` and `top` commands, which operate on the whole cache.

use std::io::{self, IsTerminal, Write};

use clap::Args;
use serde::Deserialize;
use serde_json::json;

use super::input::warn_if_pattern;
use crate::cli::common::client::ClientArgs;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::{CommandResult, Table, TableCell, truncated_line};
use crate::cli::common::response::{display_text, field, field_is, optional_field};

pub(in crate::cli) const KEYS_EXAMPLES: &str = "\
Prints one key per line, in no particular order. A key that exists throughout the listing appears
at least once, even if partitions move.

Examples:
  nats-ring keys
  nats-ring keys --prefix user: | wc -l
  nats-ring keys --tag catalogue --limit 20";
pub(in crate::cli) const COUNT_EXAMPLES: &str = "\
Examples:
  nats-ring count
  nats-ring count --prefix session:";
pub(in crate::cli) const INVALIDATE_EXAMPLES: &str = "\
Invalidates all matching entries written before the command, on owners and replicas. It takes
effect immediately, regardless of how many entries match.

Examples:
  nats-ring invalidate --tag product:42
  nats-ring invalidate --prefix page: --dry-run   # only count the matching keys
  nats-ring invalidate --all";

pub(in crate::cli) const TOP_EXAMPLES: &str = "\
Shows requests per second over the last few seconds, measured at each key's owner. Reads served by
near caches are not counted.

Examples:
  nats-ring top
  watch nats-ring top --limit 40
  nats-ring top --json | jq '.keys[0]'";

/// Maximum number of keys that `keys` fetches with one request.
const KEYS_PAGE_SIZE: usize = 10_000;

/// Which entries.
#[derive(Args)]
struct SelectionArgs {
    /// Select keys with this prefix
    #[arg(long, value_name = "TEXT", conflicts_with = "tag")]
    prefix: Option<String>,
    /// Select keys with this tag
    #[arg(long, value_name = "TAG")]
    tag: Option<String>,
    // Always rejected: it exists to tell users of Redis's `KEYS user:*` the right form.
    #[arg(id = "pattern", value_name = "PATTERN", hide = true, value_parser = reject_pattern)]
    _pattern: Option<String>,
}

impl SelectionArgs {
    fn warn_if_pattern(&self) {
        warn_if_pattern(self.prefix.as_deref(), self.tag.as_deref());
    }

    /// Sends `count` and returns its response. Warns if a pattern may be the reason that nothing matches.
    async fn request_count(&self, client: &ClientArgs) -> Result<String, CliError> {
        let body = json!({ "prefix": self.prefix, "tag": self.tag });
        let response = client.request("count", body.to_string()).await?;

        if field_is(&response, "count", "0")? {
            self.warn_if_pattern();
        }
        Ok(response)
    }
}

fn reject_pattern(pattern: &str) -> Result<String, String> {
    match pattern.split(['*', '?', '[']).next().unwrap_or_default() {
        "" => Err("patterns are not supported; select keys with --prefix or --tag".to_owned()),
        prefix => Err(format!("patterns are not supported; use --prefix '{}'", prefix.escape_debug())),
    }
}

#[derive(Args)]
pub(in crate::cli) struct ListKeysArgs {
    #[command(flatten)]
    selection: SelectionArgs,
    /// Maximum number of keys [default: all]
    #[arg(long, value_name = "N")]
    limit: Option<usize>,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Args)]
pub(in crate::cli) struct CountArgs {
    #[command(flatten)]
    selection: SelectionArgs,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Args)]
pub(in crate::cli) struct InvalidateArgs {
    #[command(flatten)]
    selection: SelectionArgs,
    /// Select all keys
    #[arg(long, conflicts_with_all = ["prefix", "tag"])]
    all: bool,
    /// Count the matching keys without invalidating them
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Args)]
pub(in crate::cli) struct TopArgs {
    /// Maximum number of keys [default: 20]
    #[arg(long, value_name = "N")]
    limit: Option<usize>,
    #[command(flatten)]
    client: ClientArgs,
}

/// One key in the response to `hot`, the request that `top` sends.
#[derive(Deserialize)]
struct HotRow {
    key: String,
    per_second: u64,
    node: String,
}

pub(in crate::cli) async fn top(TopArgs { limit, client }: TopArgs) -> CommandResult {
    let mut output = client.output();
    let response = client.request("hot", json!({ "limit": limit }).to_string()).await?;

    if output.json {
        return output.line(&response);
    }

    let keys = optional_field::<Vec<HotRow>>(&response, "keys")?.unwrap_or_default();
    if keys.is_empty() {
        return output.line("no hot keys");
    }

    let mut table = Table::titled(&["requests/s", "key", "owner"]);
    for HotRow { key, per_second, node } in keys {
        table.row(vec![TableCell::number(per_second), truncated_line(&key).into(), node.into()]);
    }

    output.table(&table)
}

pub(in crate::cli) async fn keys(ListKeysArgs { selection, limit, client }: ListKeysArgs) -> CommandResult {
    let mut output = client.output();
    let limit = limit.unwrap_or(usize::MAX);
    let mut remaining = limit;
    let mut cursor = None;

    while remaining > 0 {
        let page_size = remaining.min(KEYS_PAGE_SIZE);
        let body = json!({ "prefix": selection.prefix, "tag": selection.tag, "limit": page_size, "cursor": cursor });
        let page = client.request("keys", body.to_string()).await?;
        let keys = optional_field::<Vec<String>>(&page, "keys")?.unwrap_or_default();

        remaining = remaining.saturating_sub(keys.len());

        for key in keys {
            if output.json { output.document(&key)? } else { output.value(&key)? }
        }

        cursor = optional_field::<String>(&page, "cursor")?;

        // Show progress only if stdout is redirected; on a terminal the keys themselves show progress.
        if io::stderr().is_terminal() && !io::stdout().is_terminal() {
            let end = if cursor.is_none() || remaining == 0 { "\n" } else { "" };
            let _ = write!(io::stderr(), "\r{} keys{end}", limit - remaining);
        }

        if cursor.is_none() {
            if remaining == limit {
                selection.warn_if_pattern();
            }

            break;
        }
    }
    Ok(())
}

pub(in crate::cli) async fn count(CountArgs { selection, client }: CountArgs) -> CommandResult {
    let mut output = client.output();
    let response = selection.request_count(&client).await?;
    match field(&response, "count")? {
        Some(count) if !output.json => output.line(count),
        _ => output.line(&response),
    }
}

pub(in crate::cli) async fn invalidate(
    InvalidateArgs { selection, all, dry_run, client }: InvalidateArgs,
) -> CommandResult {
    if !all && selection.prefix.is_none() && selection.tag.is_none() {
        return Err(CliError::new(Code::Usage, "no keys selected: use --prefix, --tag or --all".to_owned()).into());
    }
    let mut output = client.output();
    let ring = &client.platform;

    if dry_run {
        let response = selection.request_count(&client).await?;
        let count = field(&response, "count")?.map_or_else(|| "?".to_owned(), display_text);
        let text = format!("would invalidate {count} {} in ring '{ring}'", if count == "1" { "key" } else { "keys" });

        return output.line(if output.json { &response } else { &text });
    }

    let body = json!({ "prefix": selection.prefix, "tag": selection.tag, "all": all });
    let response = client.request("invalidate", body.to_string()).await?;
    // The response does not say whether any key matched.
    selection.warn_if_pattern();

    if output.json { output.line(&response) } else { output.line(&format!("invalidated in ring '{ring}'")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_is_rejected_with_the_equivalent_prefix() {
        let command = ListKeysArgs::augment_args(clap::Command::new("keys"));
        let error = command.try_get_matches_from(["keys", "user:*"]).unwrap_err();
        assert!(error.to_string().contains("--prefix 'user:'"), "{error}");
    }
}
