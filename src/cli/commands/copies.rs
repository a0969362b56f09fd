//! `replicas`, `consistency`, `on-loss`: what the ring keeps to with its copies.

use std::time::Duration;

use clap::Args;

use super::super::exit::{Code, Failure};
use super::change::ChangeArgs;
use super::entry;
use super::output::Done;
use crate::types::{Consistency, Factor, OnLoss, ReadFrom};

pub(super) const REPLICAS_EXAMPLES: &str = "\
Copies of each partition, the owner's included: 1 to 7, and never more than there are nodes. More are made while requests go on;
those that are not asked for any more are dropped.

Examples:
  nats-ring replicas 3
  nats-ring replicas 2 --wait 5m                  # until every partition has them
  nats-ring replicas 3 --json | jq -r '.notes[]'  # whether there are nodes enough";
pub(super) const CONSISTENCY_EXAMPLES: &str = "\
For requests that name none. eventual: the owner has it. quorum: every copy in sync has it, and they are a majority of the
copies asked for. strong: the same, and they are all of them. What cannot be reached is refused, not executed.

Examples:
  nats-ring consistency quorum
  nats-ring consistency eventual --json | jq .changed";
pub(super) const ON_LOSS_EXAMPLES: &str = "\
Of a partition whose copies are all gone. accept: it starts empty. wait: it is not served until the loss is accepted, and
starts empty then: nothing that is gone comes back by waiting, but you know of it.

Examples:
  nats-ring on-loss wait
  nats-ring on-loss accept                        # also what waits now starts empty";

pub(super) const DEFAULT_TTL_EXAMPLES: &str = "\
Of entries that are stored without a time to live from then on; those that are there stay as they are. An entry that is to stay for ever
is stored, and then told to: nats-ring persist KEY.

Examples:
  nats-ring default-ttl                           # what it is
  nats-ring default-ttl 24h
  nats-ring default-ttl 30m --sliding             # as sessions end
  nats-ring default-ttl none";

pub(super) const READ_FROM_EXAMPLES: &str = "\
Of reads at *eventual* that do not say it themselves, over HTTP and NATS. What a copy answers may lack the owner's last writes, and says so.

Examples:
  nats-ring read-from                             # who it is
  nats-ring read-from nearest                     # the copy of the node that is asked, where it has one
  nats-ring read-from available                   # the owner, and copies where it does not answer";

#[derive(Args)]
pub(in crate::cli) struct ReadFromArgs {
    /// owner, available, nearest or any
    #[arg(value_name = "WHO")]
    from: Option<ReadFrom>,
    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Args)]
pub(in crate::cli) struct DefaultTtlArgs {
    /// Such as 24h, or none
    #[arg(value_name = "DURATION")]
    ttl: Option<String>,
    /// Counted from when a value was read last
    #[arg(long, requires = "ttl")]
    sliding: bool,
    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Args)]
pub(in crate::cli) struct ReplicasArgs {
    /// How many: 1 to 7
    #[arg(value_name = "COUNT", allow_negative_numbers = true)]
    replicas: Factor,
    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Args)]
pub(in crate::cli) struct ConsistencyArgs {
    /// eventual, quorum or strong
    #[arg(value_name = "LEVEL")]
    consistency: Consistency,
    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Args)]
pub(in crate::cli) struct OnLossArgs {
    /// accept or wait
    #[arg(value_name = "CHOICE")]
    on_loss: OnLoss,
    #[command(flatten)]
    change: ChangeArgs,
}

pub(super) async fn default_ttl(args: DefaultTtlArgs) -> Done {
    let told = |ttl: Option<Duration>, sliding| match ttl {
        Some(ttl) if sliding => format!(
            "values stored without a time to live end {} after they were read last",
            humantime::format_duration(ttl)
        ),
        Some(ttl) => format!("entries stored without a time to live end after {}", humantime::format_duration(ttl)),
        None => "entries stored without a time to live stay for ever".to_owned(),
    };
    let wanted = match args.ttl.as_deref() {
        None => {
            let admin = args.change.admin().await?;
            let (ttl, sliding) = (admin.default_ttl().await?, admin.is_ttl_sliding().await?);
            let seconds = ttl.map(|ttl| ttl.as_secs_f64());
            return args
                .change
                .show(&serde_json::json!({ "default_ttl": seconds, "sliding": sliding }), &told(ttl, sliding));
        }
        Some("none") => None,
        Some(text) => Some(entry::ttl(text).map_err(|why| Failure::new(Code::Usage, format!("'{text}': {why}")))?),
    };
    let admin = args.change.admin().await?;
    let change = match wanted {
        Some(ttl) if args.sliding => admin.set_sliding_ttl(ttl).await?,
        _ => admin.set_default_ttl(wanted).await?,
    };
    args.change.report(&admin, &change, &told(wanted, args.sliding)).await
}

pub(super) async fn read_from(args: ReadFromArgs) -> Done {
    let told = |from: ReadFrom| format!("reads at eventual are answered by: {from}");
    let admin = args.change.admin().await?;
    let Some(from) = args.from else {
        let from = admin.reads_from().await?;
        return args.change.show(&serde_json::json!({ "read_from": from }), &told(from));
    };
    let change = admin.set_reads_from(from).await?;
    args.change.report(&admin, &change, &told(from)).await
}

pub(super) async fn replicas(args: ReplicasArgs) -> Done {
    let admin = args.change.admin().await?;
    let change = admin.set_replicas(args.replicas).await?;
    let what = match args.replicas.get() {
        1 => "1 copy of each partition is kept: its owner's".to_owned(),
        copies => format!("{copies} copies of each partition are kept, the owner's included"),
    };
    args.change.report(&admin, &change, &what).await
}

pub(super) async fn consistency(args: ConsistencyArgs) -> Done {
    let admin = args.change.admin().await?;
    let change = admin.set_consistency(args.consistency).await?;
    let what = format!("requests that name no consistency are answered at {}", args.consistency);
    args.change.report(&admin, &change, &what).await
}

pub(super) async fn on_loss(args: OnLossArgs) -> Done {
    let admin = args.change.admin().await?;
    let change = admin.set_on_loss(args.on_loss).await?;
    let what = match args.on_loss {
        OnLoss::Accept => "a partition whose copies are all gone starts empty",
        OnLoss::Wait => "a partition whose copies are all gone waits until the loss is accepted",
    };
    args.change.report(&admin, &change, what).await
}
