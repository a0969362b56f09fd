//! `pause`, `resume`, `move`, `unpin` and `forget`: control of partition placement.

use std::time::Duration;

use clap::Args;

use super::change::ChangeArgs;
use crate::admin::AdminError;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::CommandResult;
use crate::types::{NodeName, PartitionId};

pub(in crate::cli) const PAUSE_EXAMPLES: &str = "\
No partitions move between healthy nodes until you run `resume`. Partitions of a node that fails or
drains are still reassigned.

Examples:
  nats-ring pause";
pub(in crate::cli) const RESUME_EXAMPLES: &str = "\
Examples:
  nats-ring resume
  nats-ring resume --wait 1m                      # wait until the ring is balanced";
pub(in crate::cli) const MOVE_EXAMPLES: &str = "\
The partition stays pinned to the node until you run `unpin`. While the node is unavailable,
another node owns the partition.

Examples:
  nats-ring move 17 node-2
  nats-ring move 17 node-2 --wait 30s             # wait until the partition has moved";
pub(in crate::cli) const UNPIN_EXAMPLES: &str = "\
Examples:
  nats-ring unpin 17";
pub(in crate::cli) const FORGET_EXAMPLES: &str = "\
The ring stops counting the node as failed, reassigns the replicas reserved for it, and removes its
cordon and pins. Partitions stop waiting for the files that the node saved when it drained. Exits
with code 11 while the node holds its lease.

Examples:
  nats-ring forget node-4";

#[derive(Args)]
pub(in crate::cli) struct MoveArgs {
    /// Partition number
    partition: u16,
    /// Node to move the partition to
    node: NodeName,
    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Args)]
pub(in crate::cli) struct UnpinArgs {
    /// Partition number
    partition: u16,
    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Args)]
pub(in crate::cli) struct ForgetArgs {
    /// Name of the dead node; partitions stop waiting for it, and give up any writes that only it has
    node: NodeName,
    #[command(flatten)]
    change: ChangeArgs,
}

pub(in crate::cli) async fn pause(args: ChangeArgs) -> CommandResult {
    let admin = args.admin().await?;
    let change = admin.pause().await?;
    let resume = admin.ring().command("resume");

    args.report(&admin, &change, &format!("rebalancing is paused until '{resume}'")).await
}

pub(in crate::cli) async fn resume(args: ChangeArgs) -> CommandResult {
    let admin = args.admin().await?;
    let change = admin.resume().await?;
    args.report(&admin, &change, "rebalancing is enabled").await
}

pub(in crate::cli) async fn pin(args: MoveArgs) -> CommandResult {
    let admin = args.change.admin().await?;
    let change = admin.pin(PartitionId::new(args.partition), &args.node).await?;
    args.change.report(&admin, &change, &format!("partition {} is pinned to {}", args.partition, args.node)).await?;

    // A ring also settles while the target is excluded for failing to start the partition. Notes explain other delays.
    if args.change.wait.is_some() && change.notes.is_empty() {
        let overview = admin.overview(Duration::ZERO).await?;
        let owner = overview.partitions.get(usize::from(args.partition)).and_then(|entry| entry.owner.as_ref());
        if owner != Some(&args.node) || overview.moves.iter().any(|pending| pending.partition.get() == args.partition) {
            let message =
                format!("partition {} has not moved to {}: see 'nats-ring alerts'", args.partition, args.node);
            return Err(CliError::new(Code::Unknown, message).into());
        }
    }

    Ok(())
}

pub(in crate::cli) async fn unpin(args: UnpinArgs) -> CommandResult {
    let admin = args.change.admin().await?;
    let change = admin.unpin(PartitionId::new(args.partition)).await?;
    args.change.report(&admin, &change, &format!("partition {} is not pinned", args.partition)).await
}

pub(in crate::cli) async fn forget(args: ForgetArgs) -> CommandResult {
    let admin = args.change.admin().await?;
    let change = admin.forget(&args.node).await.map_err(|error| match error {
        AdminError::AlreadyMember { node } => CliError::new(
            Code::NotSafe,
            format!(
                "node '{node}' still holds its lease: drain it if it is running, or wait until another node evicts it"
            ),
        ),
        error => error.into(),
    })?;

    args.change.report(&admin, &change, &format!("{} is forgotten", args.node)).await
}
