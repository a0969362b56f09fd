//! `journal`: what happened to the ring, and why.

use std::time::Duration;

use clap::Args;
use serde_json::{Map, Value, json};
use time::OffsetDateTime;

use super::super::exit::{Code, Failure};
use super::super::signals::Signals;
use super::client::ClientArgs;
use super::fields::known;
use super::output::{Done, Output, printable};
use super::watch::timestamp;
use crate::coord::StoreError;
use crate::coord::nats::journal::{JournalStream, Recorded};

pub(super) const EXAMPLES: &str = "\
Nodes write it that are started with --journal 7d, say: then it goes back so far.

Examples:
  nats-ring journal                                   # the last hour
  nats-ring journal --since 1d --type node            # nodes that started, joined, failed, left
  nats-ring journal --type node.failed --json | jq -r .detected_by
  nats-ring journal --key user:1 --since 2h           # what became of the partition of a key
  nats-ring journal --follow";

/// How long one question to the stream is open while nothing happens.
const FOLLOW_WAIT: Duration = Duration::from_secs(5);
/// No journal goes back further.
const SINCE_MAX: Duration = Duration::from_secs(3650 * 24 * 3600);
/// Between two attempts to go on reading.
const AGAIN_AFTER: Duration = Duration::from_secs(1);

#[derive(Args)]
pub(in crate::cli) struct JournalArgs {
    /// How far back, such as 30m or 2d
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = humantime::parse_duration)]
    since: Duration,
    /// Only this type, such as node.failed, or those that begin so, such as partition
    #[arg(long = "type", value_name = "TYPE", value_parser = kind)]
    kind: Option<String>,
    /// Only what is about this node
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Only what is about this partition
    #[arg(long, value_name = "NUMBER")]
    partition: Option<u64>,
    /// Or about the partition of this key
    #[arg(long, value_name = "KEY", conflicts_with = "partition")]
    key: Option<String>,
    /// Go on with what happens from now on, until Ctrl-C
    #[arg(long)]
    follow: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// Words of small letters with dots between them: the end of a subject.
fn kind(text: &str) -> Result<String, String> {
    let is_word = |word: &str| !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-');
    if text.split('.').all(is_word) {
        return Ok(text.to_owned());
    }
    Err("give a type as the journal has them, such as node.failed or node".to_owned())
}

/// What is left out that the server does not leave out.
struct Wanted {
    node: Option<String>,
    partition: Option<u64>,
}

impl Wanted {
    fn has(&self, entry: &Value) -> bool {
        let is_named = |node: &String| {
            ["node", "to", "from", "detected_by"].iter().any(|field| entry[*field].as_str() == Some(node.as_str()))
        };
        self.node.as_ref().is_none_or(is_named)
            && self.partition.is_none_or(|partition| entry["partition"].as_u64() == Some(partition))
    }
}

pub(super) async fn journal(args: JournalArgs) -> Done {
    let mut signals = Signals::listen()?;
    let mut output = args.client.output();
    let partition = match &args.key {
        Some(key) => {
            let owner = args.client.ask("owner", json!({ "key": key }).to_string()).await?;
            known::<u64>(&owner, "partition")?
        }
        None => args.partition,
    };
    let wanted = Wanted { node: args.node, partition };
    let stream = JournalStream::of(&args.client.connect().await?, &args.client.platform);
    let since = OffsetDateTime::now_utc() - args.since.min(SINCE_MAX);
    let Some(mut reading) = stream.read(since, args.kind.as_deref()).await.map_err(unreadable)? else {
        let message = format!(
            "the ring '{}' keeps no journal: start its nodes with --journal 7d, or check --platform and --nats",
            args.client.platform
        );
        return Err(Failure::new(Code::NotFound, message).into());
    };
    let reads = async {
        let (mut wait, mut after, mut attempts) = (None, since, 0);
        loop {
            let entries = match reading.next(wait).await {
                Ok(entries) => entries,
                // The server forgets who has not read on for a while, or was started anew: it goes on behind what was told last.
                Err(error) => {
                    attempts += 1;
                    if attempts > 1 && !args.follow {
                        return Err(unreadable(error).into());
                    }
                    tokio::time::sleep(AGAIN_AFTER).await;
                    if let Ok(Some(again)) = stream.read(after, args.kind.as_deref()).await {
                        reading = again;
                    }
                    continue;
                }
            };
            let is_end = entries.is_empty();
            for entry in entries {
                (after, attempts) = (entry.at + Duration::from_nanos(1), 0);
                tell(&mut output, entry, &wanted)?;
            }
            match (is_end, args.follow) {
                (true, false) => return Ok(()),
                (true, true) => wait = Some(FOLLOW_WAIT),
                _ => {}
            }
        }
    };
    tokio::select! {
        done = reads => done,
        _ = signals.next() => Ok(()),
    }
}

fn unreadable(error: StoreError) -> Failure {
    Failure::new(Code::Nats, format!("{error}; see whether JetStream answers, 'nats stream ls'"))
}

fn tell(output: &mut Output, Recorded { at, entry }: Recorded, wanted: &Wanted) -> Done {
    // Whoever may write to the ring's subjects may write anything.
    let Ok(mut entry) = serde_json::from_slice::<Value>(&entry) else { return Ok(()) };
    if !entry.is_object() || !wanted.has(&entry) {
        return Ok(());
    }
    let at = timestamp(at);
    if output.json {
        entry["at"] = json!(at);
        return output.document(&entry);
    }
    output.line(&printable(&format!("{at}  {}", line(&entry))))
}

/// `node.failed  node-2  detected_by node-1, silent_seconds 3.1`.
fn line(entry: &Value) -> String {
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let empty = Map::new();
    let fields = entry.as_object().unwrap_or(&empty).iter();
    let more = fields.filter(|(name, _)| !["type", "node"].contains(&name.as_str()));
    let more: Vec<String> = more.map(|(name, value)| format!("{} {}", name.replace('_', " "), text(value))).collect();
    format!("{:<20}  {}  {}", text(&entry["type"]), text(&entry["node"]), more.join(", ")).trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_a_line_that_says_what_whom_and_why() {
        let entry = json!({ "type": "node.failed", "node": "b", "detected_by": "a", "silent_seconds": 3.1 });
        assert_eq!(line(&entry), "node.failed           b  detected by a, silent seconds 3.1");
        assert_eq!(line(&json!({ "type": "node.left", "node": "b" })), "node.left             b");
    }

    #[test]
    fn a_node_is_asked_for_whatever_its_part_was() {
        let wanted = |node: &str| Wanted { node: Some(node.to_owned()), partition: None };
        let entry = json!({ "type": "copy.added", "node": "a", "to": "b", "partition": 3 });
        assert!(wanted("a").has(&entry) && wanted("b").has(&entry) && !wanted("c").has(&entry));
        assert!(Wanted { node: None, partition: Some(3) }.has(&entry));
        assert!(!Wanted { node: None, partition: Some(4) }.has(&entry));
    }

    #[test]
    fn a_type_is_words_with_dots_between_them() {
        assert!(kind("node.failed").is_ok() && kind("partition.move-failed").is_ok());
        assert!(["", "node.", "node.*", "Node", ">"].iter().all(|text| kind(text).is_err()));
    }
}
