//! `journal`: shows the ring's past events and their causes.

use std::time::Duration;

use clap::Args;
use serde_json::Value;

use crate::cli::common::client::ClientArgs;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::{CommandResult, Output, Stop, one_line};
use crate::cli::common::signals::Signals;
use crate::connect::{Connection, despite_elections};
use crate::journal::{Journal, JournalEntry, JournalQuery};
use crate::service::ServiceError;
use crate::types::{ErrorCode, KeyHash, PartitionCount};

pub(in crate::cli) const EXAMPLES: &str = "\
The journal is written only by nodes started with --journal, which sets the retention (such as 7d).

Examples:
  nats-ring journal                                   # the last hour
  nats-ring journal --since 1d --type node            # nodes that started, joined, failed or left
  nats-ring journal --type node.failed --json | jq -r .detected_by
  nats-ring journal --key user:1 --since 2h           # events for a key and its partition
  nats-ring journal --follow";

const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Args)]
pub(in crate::cli) struct JournalArgs {
    /// Start of the time range, such as 30m, 2d or 2026-12-24T18:00:00Z [default: 1h]
    #[arg(long, value_name = "WHEN")]
    since: Option<String>,
    /// End of the time range, in the same formats as --since [default: now]
    #[arg(long, value_name = "WHEN", conflicts_with = "follow")]
    until: Option<String>,
    /// Show only this event type, such as node.failed, or group of types, such as partition
    #[arg(long = "type", value_name = "TYPE")]
    kind: Option<String>,
    /// Show only events for this node
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Show only events for this partition
    #[arg(long, value_name = "NUMBER")]
    partition: Option<String>,
    /// Show only events for this key and its partition
    #[arg(long, value_name = "KEY", conflicts_with = "partition")]
    key: Option<String>,
    /// Keep printing new events until Ctrl-C
    #[arg(long)]
    follow: bool,
    #[command(flatten)]
    client: ClientArgs,
}

impl JournalArgs {
    async fn query(&self) -> Result<JournalQuery, CliError> {
        let mut key_hash = KeyHash::default();
        let mut partitions = PartitionCount::DEFAULT;

        if self.key.is_some() {
            // Read the settings from the bucket, which works even if no node is running.
            let overview = self.client.admin().await?.overview(Duration::ZERO).await?;
            key_hash = overview.key_hash.parse().unwrap_or_default();
            partitions = overview.partition_count;
        }

        let Self { since, until, kind, node, partition, key, .. } = self;
        let flags = [
            ("since", since),
            ("until", until),
            ("type", kind),
            ("node", node),
            ("partition", partition),
            ("key", key),
        ];

        let filters = flags.into_iter().filter_map(|(name, text)| Some((name.to_owned(), text.clone()?)));
        JournalQuery::parse(filters, |key| key_hash.partition(key.as_bytes(), partitions))
            .map_err(|error| CliError::new(Code::Usage, error.describe("--")))
    }
}

pub(in crate::cli) async fn journal(args: JournalArgs) -> CommandResult {
    let mut signals = Signals::listen()?;
    let mut query = args.query().await?;
    let mut output = args.client.output();
    let nats = args.client.connect().await?;
    let journal = Journal::of(&nats, &args.client.platform);

    let print_entries = async {
        if write_all(&nats, &journal, &mut query, &mut output).await? == 0 && !output.json {
            eprintln!(
                "nats-ring: no journal entry matches: use an earlier --since, or remove filters (--type, --node, \
                 --partition, --key)"
            );
        }

        if !args.follow {
            return Ok(());
        }

        loop {
            tokio::time::sleep(FOLLOW_INTERVAL).await;

            match write_all(&nats, &journal, &mut query, &mut output).await {
                // NATS may restart, or the stream may be recreated, while following.
                Err(Stop::Failed(CliError { code: Code::Nats | Code::NotFound, .. })) => {}
                result => _ = result?,
            }
        }
    };

    tokio::select! {
        result = print_entries => result,
        _ = signals.next() => Ok(()),
    }
}

/// Prints all matching entries and returns their number. Advances the query past them by time, which stays valid if the
/// stream is recreated.
async fn write_all(
    nats: &Connection,
    journal: &Journal,
    query: &mut JournalQuery,
    output: &mut Output,
) -> CommandResult<usize> {
    let mut next = query.clone();
    let mut written = 0;
    loop {
        let read = || journal.read(&next);
        let page = despite_elections(nats, read, |error| error.code == ErrorCode::Unavailable.as_str()).await;
        let page = page.map_err(to_cli_error)?;

        for entry in &page.entries {
            if output.json { output.document(entry) } else { output.line(&one_line(&line(entry))) }?;
        }

        if let Some(scanned_until) = page.scanned_until {
            *query = query.clone().since(scanned_until + Duration::from_nanos(1));
        }

        written += page.entries.len();
        let Some(cursor) = page.cursor else { return Ok(written) };
        next = next.after(cursor);
    }
}

fn to_cli_error(ServiceError { code, message, .. }: ServiceError) -> CliError {
    match ErrorCode::named(&code) {
        Some(ErrorCode::BadRequest) => CliError::new(Code::Usage, message),
        Some(ErrorCode::NotFound) => {
            CliError::new(Code::NotFound, format!("{message}, or check --platform and --nats"))
        }
        _ => CliError::new(Code::Nats, message),
    }
}

fn line(JournalEntry { at, kind, node, fields }: &JournalEntry) -> String {
    let details: Vec<String> = fields.iter().map(|(name, value)| field(kind, name, value)).collect();
    format!("{at}  {kind:<20}  {node}  {}", details.join(", ")).trim_end().to_owned()
}

/// One field as text. The stored values are a stable format, so they are reworded only here.
fn field(kind: &str, name: &str, value: &Value) -> String {
    let stored = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let text = match (name, stored.as_str()) {
        ("why", "nobody had it") => "the partition had no owner",
        ("why", "its owner is gone") => "the previous owner left or failed",
        ("why", "handed over") => "handoff",
        ("why", "a move was given up") => "a handoff was aborted",
        ("why", "lost") if kind == "partition.released" => "ownership was lost",
        ("why", "it is gone") => "the replica's node left or failed",
        ("why", "it does not answer") => "the replica did not respond",
        ("why", "it is planned elsewhere") => "the replica was reassigned",
        ("why", "its process died") => "the node's process died",
        ("why", "no heartbeat got through") => "the node could not renew its lease",
        ("detected_by", "its supervisor") => "the node's supervisor",
        (_, other) => other,
    };

    if name == "why" { format!("reason: {text}") } else { format!("{} {text}", name.replace('_', " ")) }
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;
    use serde_json::json;

    use super::*;

    #[test]
    fn an_entry_is_one_line_with_time_type_node_and_fields() {
        let entry =
            json!({ "at": "then", "type": "node.failed", "node": "b", "detected_by": "a", "silent_seconds": 3.1 });
        let line = line(&serde_json::from_value(entry).unwrap());
        assert_eq!(line, "then  node.failed           b  detected by a, silent seconds 3.1");
    }

    #[test]
    fn stored_reasons_are_reworded_and_other_values_are_not() {
        assert_eq!(
            field("copy.removed", "why", &json!("it is planned elsewhere")),
            "reason: the replica was reassigned"
        );
        assert_eq!(field("alert.raised", "why", &json!("CPU at 95%")), "reason: CPU at 95%");
        assert_eq!(field("key.deleted", "key", &json!("handed over")), "key handed over");
    }

    #[tokio::test]
    async fn a_usage_error_names_the_flag() {
        for (flag, text, expected) in [
            ("--since", "soon", "invalid --since 'soon': "),
            ("--type", "a b", "invalid --type 'a b': "),
            ("--until", "2h", "--until is earlier than --since "),
        ] {
            let command = JournalArgs::augment_args(clap::Command::new("journal"));
            let matches = command.try_get_matches_from(["journal", flag, text]).unwrap();
            let message = JournalArgs::from_arg_matches(&matches).unwrap().query().await.unwrap_err().message;
            assert!(message.starts_with(expected), "{message}");
        }
    }
}
