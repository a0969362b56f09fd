//! The `prepare-stream` command: partitions a JetStream stream, or prints how it would.

use clap::Args;
use serde_json::json;

use crate::cli::common::client::ClientArgs;
use crate::cli::common::output::CommandResult;
use crate::cli::common::setting_flags::described_flags;
use crate::config::parse;
use crate::connect::despite_elections;
use crate::consumer::{ConsumerError, StreamSetup};

pub(in crate::cli) const EXAMPLES: &str = "\
--consume reads any stream as it is. Use this command only if one node cannot read all messages.
It adds a subject transform to an empty stream. A stream that is in use needs --into.

Examples:
  nats-ring prepare-stream ORDERS --dry-run
  nats-ring prepare-stream ORDERS --subject 'orders.*.{key}'
  nats-ring prepare-stream ORDERS --into ORDERS_BY_KEY";

const PARTITIONS_HELP: &str = "Number of partitions; the ring must have the same [default: 64, or as already prepared]";

#[derive(Args)]
#[command(args(described_flags("partitions", PARTITIONS_HELP)), mut_arg("setting:platform", |flag| flag.hide(true)))]
pub(in crate::cli) struct PrepareStreamArgs {
    /// An existing stream
    stream: String,
    /// The subjects to consume, with {key} for the key's token [default: the stream's subject, if it has one *]
    #[arg(long, value_name = "PATTERN")]
    subject: Option<String>,
    /// Leave the stream's settings unchanged, and create a partitioned mirror with this name
    #[arg(long, value_name = "STREAM")]
    into: Option<String>,
    /// Print the changes without making them
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    client: ClientArgs,
}

pub(in crate::cli) async fn run(args: PrepareStreamArgs) -> CommandResult {
    let partitions = args.client.settings.optional("partitions", parse::partitions)?;

    let setup = args.subject.into_iter().fold(StreamSetup::new(args.stream), StreamSetup::subject);
    let setup = partitions.into_iter().fold(setup, StreamSetup::partitions);
    let setup = args.into.into_iter().fold(setup, StreamSetup::into_mirror);

    let nats = args.client.connect().await?;
    let plan = despite_elections(&nats, || setup.plan(&nats), ConsumerError::is_transient).await?;
    if !args.dry_run {
        plan.apply().await?;
    }
    let mut output = args.client.output();
    let stream = plan.stream();
    let partitions = plan.partitions().get();
    let is_ready = !args.dry_run || plan.changes().is_empty();
    if output.json {
        return output.document(&json!({
            "stream": stream, "partitions": partitions, "ready": is_ready,
            "changes": plan.changes(), "warnings": plan.warnings(),
        }));
    }
    for change in plan.changes() {
        output.line(&format!("{} {change}", if args.dry_run { "would" } else { "done:" }))?;
    }
    for warning in plan.warnings() {
        output.line(&format!("warning: {warning}"))?;
    }
    if is_ready {
        output.line(&format!("{stream} is ready: start sidecars with --consume {stream} --partitions {partitions}"))?;
    }
    Ok(())
}
