//! `replicas`, `consistency`, `on-loss`, `default-ttl` and `read-from`: ring-wide settings.

use std::time::Duration;

use clap::Args;

use super::change::ChangeArgs;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::CommandResult;
use crate::cli::data::input::parse_ttl;
use crate::types::{Consistency, Factor, OnLoss, ReadFrom};

pub(in crate::cli) const REPLICAS_EXAMPLES: &str = "\
The count includes the owner. A partition never has more replicas than the ring has nodes. New
replicas are synced while the ring serves requests; surplus replicas are dropped.

Examples:
  nats-ring replicas                              # show the current setting
  nats-ring replicas 3
  nats-ring replicas 2 --wait 5m                  # wait until every partition has 2 replicas
  nats-ring replicas 3 --json | jq -r '.notes[]'  # warns if there are too few nodes";
pub(in crate::cli) const CONSISTENCY_EXAMPLES: &str = "\
Applies to requests that do not set their own level. A write is acknowledged when:
  eventual  the owner has applied it
  quorum    every in-sync replica has it; a majority of the configured replicas must be in sync
  strong    every in-sync replica has it; all configured replicas must be in sync
If too few replicas are in sync, the request is rejected and not executed.

Examples:
  nats-ring consistency                           # show the current setting
  nats-ring consistency quorum
  nats-ring consistency eventual --json | jq .changed";
pub(in crate::cli) const ON_LOSS_EXAMPLES: &str = "\
Applies to a partition that has lost all its replicas:
  accept    the partition restarts empty
  wait      the partition is unavailable until you run `on-loss accept`, then restarts empty
Waiting does not recover lost data; it makes sure that you notice the loss.

Examples:
  nats-ring on-loss                               # show the current setting
  nats-ring on-loss wait
  nats-ring on-loss accept                        # also restarts partitions that are waiting now";

pub(in crate::cli) const DEFAULT_TTL_EXAMPLES: &str = "\
Applies to entries that are written without a TTL from now on. Existing entries do not change. To
keep one entry from expiring, write it and then run `nats-ring persist KEY`.

Examples:
  nats-ring default-ttl                           # show the current setting
  nats-ring default-ttl 24h
  nats-ring default-ttl 30m --sliding             # expire 30 minutes after the last read
  nats-ring default-ttl none";

pub(in crate::cli) const READ_FROM_EXAMPLES: &str = "\
Applies to HTTP and NATS reads at eventual consistency that do not set their own read preference. A
replica may lack the owner's latest writes; its response is marked as a replica read.

Examples:
  nats-ring read-from                             # show the current setting
  nats-ring read-from nearest                     # use the receiving node's replica, if it has one
  nats-ring read-from available                   # use a replica if the owner does not respond";

#[derive(Args)]
pub(in crate::cli) struct ReadFromArgs {
    /// Read preference: owner, available, nearest or any; omit to show the current setting
    #[arg(value_name = "PREFERENCE")]
    from: Option<ReadFrom>,
    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Args)]
pub(in crate::cli) struct DefaultTtlArgs {
    /// Default TTL, such as 24h, or none; omit to show the current setting
    #[arg(value_name = "DURATION")]
    ttl: Option<String>,
    /// Restart the TTL each time the value is read
    #[arg(long, requires = "ttl")]
    sliding: bool,
    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Args)]
pub(in crate::cli) struct ReplicasArgs {
    /// Replicas per partition, including the owner: 1 to 7; omit to show the current setting
    #[arg(value_name = "COUNT", allow_negative_numbers = true)]
    replicas: Option<Factor>,
    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Args)]
pub(in crate::cli) struct ConsistencyArgs {
    /// Consistency level: eventual, quorum or strong; omit to show the current setting
    #[arg(value_name = "LEVEL")]
    consistency: Option<Consistency>,
    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Args)]
pub(in crate::cli) struct OnLossArgs {
    /// Policy: accept or wait; omit to show the current setting
    #[arg(value_name = "POLICY")]
    on_loss: Option<OnLoss>,
    #[command(flatten)]
    change: ChangeArgs,
}

pub(in crate::cli) async fn default_ttl(args: DefaultTtlArgs) -> CommandResult {
    let describe = |ttl: Option<Duration>, sliding| match ttl {
        Some(ttl) if sliding => {
            format!("entries written without a TTL expire {} after the last read", humantime::format_duration(ttl))
        }
        Some(ttl) => format!("entries written without a TTL expire after {}", humantime::format_duration(ttl)),
        None => "entries written without a TTL never expire".to_owned(),
    };

    let new_ttl = match args.ttl.as_deref() {
        None => {
            let admin = args.change.admin().await?;
            let ttl = admin.default_ttl().await?;
            let sliding = admin.is_ttl_sliding().await?;
            let seconds = ttl.map(|ttl| ttl.as_secs_f64());
            let document = serde_json::json!({ "default_ttl": seconds, "sliding": sliding });

            return args.change.show(&admin, &document, &describe(ttl, sliding)).await;
        }
        Some("none") => None,
        Some(text) => Some(
            parse_ttl(text).map_err(|reason| CliError::new(Code::Usage, format!("invalid TTL '{text}': {reason}")))?,
        ),
    };

    let admin = args.change.admin().await?;
    let change = match new_ttl {
        Some(ttl) if args.sliding => admin.set_sliding_ttl(ttl).await?,
        _ => admin.set_default_ttl(new_ttl).await?,
    };

    args.change.report(&admin, &change, &describe(new_ttl, args.sliding)).await
}

pub(in crate::cli) async fn read_from(args: ReadFromArgs) -> CommandResult {
    let describe = |from: ReadFrom| format!("default read preference: {from}");
    let admin = args.change.admin().await?;
    let Some(from) = args.from else {
        let from = admin.reads_from().await?;
        return args.change.show(&admin, &serde_json::json!({ "read_from": from }), &describe(from)).await;
    };

    let change = admin.set_reads_from(from).await?;
    args.change.report(&admin, &change, &describe(from)).await
}

pub(in crate::cli) async fn replicas(args: ReplicasArgs) -> CommandResult {
    let describe = |replicas: Factor| match replicas.get() {
        1 => "1 replica per partition: the owner only".to_owned(),
        count => format!("{count} replicas per partition, including the owner"),
    };
    let admin = args.change.admin().await?;

    let Some(replicas) = args.replicas else {
        let current = admin.overview(Duration::ZERO).await?.config.replicas;
        return args.change.show(&admin, &serde_json::json!({ "replicas": current }), &describe(current)).await;
    };

    let change = admin.set_replicas(replicas).await?;
    args.change.report(&admin, &change, &describe(replicas)).await
}

pub(in crate::cli) async fn consistency(args: ConsistencyArgs) -> CommandResult {
    let describe = |level: Consistency| format!("default consistency level: {level}");
    let admin = args.change.admin().await?;

    let Some(consistency) = args.consistency else {
        let current = admin.overview(Duration::ZERO).await?.config.consistency;
        return args.change.show(&admin, &serde_json::json!({ "consistency": current }), &describe(current)).await;
    };

    let change = admin.set_consistency(consistency).await?;
    args.change.report(&admin, &change, &describe(consistency)).await
}

pub(in crate::cli) async fn on_loss(args: OnLossArgs) -> CommandResult {
    let describe = |policy: OnLoss| {
        let effect = match policy {
            OnLoss::Accept => "restarts empty",
            OnLoss::Wait => "is unavailable until you accept the loss",
        };

        format!("on-loss {policy}: a partition that loses all its replicas {effect}")
    };
    let admin = args.change.admin().await?;

    let Some(on_loss) = args.on_loss else {
        let current = admin.overview(Duration::ZERO).await?.config.on_loss;
        return args.change.show(&admin, &serde_json::json!({ "on_loss": current }), &describe(current)).await;
    };

    let change = admin.set_on_loss(on_loss).await?;
    args.change.report(&admin, &change, &describe(on_loss)).await
}
