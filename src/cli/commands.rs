//! The list of client commands, and their dispatch to `data`, `backup`, `bench` and `admin`.
//!
//! Client commands start no node. All but `ready` work over NATS, so they need no node's address. Results go to stdout
//! as text or JSON.

use clap::Subcommand;

use super::admin::{
    alerts, change, ended, journal, maintenance, overview, owner, placement, plan, prepare_stream, ready, restore,
    ring_settings, store, stream, watch,
};
use super::backup::{export, import};
use super::common::client::with_ring_in_advice;
use super::common::denial::reporting_denials;
use super::common::exit::CliError;
use super::common::output::{CommandResult, Stop};
use super::common::{logging, runtime};
use super::data::{batch, entry, keyspace, state};
use super::{bench, completion};

#[derive(Subcommand)]
pub(super) enum ClientCommand {
    /// Show the ring's health, nodes and partitions
    #[command(after_help = overview::STATUS_EXAMPLES)]
    Status(overview::StatusArgs),
    /// List the nodes
    #[command(after_help = overview::NODES_EXAMPLES)]
    Nodes(overview::NodesArgs),
    /// Show the partitions by owner
    #[command(after_help = overview::RING_EXAMPLES)]
    Ring(overview::RingArgs),
    #[command(flatten)]
    Entry(entry::EntryCommand),
    /// Get the values of several keys
    #[command(after_help = batch::GET_EXAMPLES)]
    Mget(batch::MultiKeyArgs),
    /// Set several keys
    #[command(after_help = batch::SET_EXAMPLES)]
    Mset(batch::PairsArgs),
    /// Delete several keys
    #[command(after_help = batch::DELETE_EXAMPLES)]
    Mdelete(batch::MultiKeyArgs),
    /// List keys, optionally by prefix or tag
    #[command(after_help = keyspace::KEYS_EXAMPLES)]
    Keys(keyspace::ListKeysArgs),
    /// Count keys, optionally by prefix or tag
    #[command(after_help = keyspace::COUNT_EXAMPLES)]
    Count(keyspace::CountArgs),
    /// Invalidate keys by prefix or tag, or all keys
    #[command(after_help = keyspace::INVALIDATE_EXAMPLES)]
    Invalidate(keyspace::InvalidateArgs),
    /// List the most requested keys
    #[command(after_help = keyspace::TOP_EXAMPLES)]
    Top(keyspace::TopArgs),
    /// List, read and delete the state of stateful workers
    #[command(after_help = state::EXAMPLES)]
    State(state::StateArgs),
    /// Write the entries, or the state of stateful workers, to a file
    #[command(after_help = export::EXAMPLES)]
    Export(export::ExportArgs),
    /// Load the entries or the state in an exported file
    #[command(after_help = import::EXAMPLES)]
    Import(import::ImportArgs),
    /// Measure throughput and latency
    #[command(after_help = bench::EXAMPLES)]
    Bench(bench::BenchArgs),
    /// Manage backing databases: rejected writes, cache warming, takeover
    #[command(after_help = store::EXAMPLES)]
    Store(store::StoreArgs),
    /// Show or control the progress in the stream that a ring consumes, or redrive its dead letters
    #[command(after_help = stream::EXAMPLES)]
    Stream(stream::StreamArgs),
    /// Partition a JetStream stream that is too busy for one node to read
    #[command(after_help = prepare_stream::EXAMPLES)]
    PrepareStream(prepare_stream::PrepareStreamArgs),
    /// Show the partition, owner and replicas of a key
    #[command(after_help = owner::EXAMPLES)]
    Owner(owner::OwnerArgs),
    /// Hand off a node's partitions and stop the node
    #[command(after_help = maintenance::DRAIN_EXAMPLES)]
    Drain(maintenance::DrainArgs),
    /// Stop assigning new partitions to a node
    #[command(after_help = maintenance::CORDON_EXAMPLES)]
    Cordon(maintenance::CordonArgs),
    /// Resume assigning partitions to a node
    #[command(after_help = maintenance::UNCORDON_EXAMPLES)]
    Uncordon(maintenance::CordonArgs),
    /// Pause rebalancing
    #[command(after_help = placement::PAUSE_EXAMPLES)]
    Pause(change::ChangeArgs),
    /// Resume rebalancing
    #[command(after_help = placement::RESUME_EXAMPLES)]
    Resume(change::ChangeArgs),
    /// Move a partition to a node and pin it there
    #[command(after_help = placement::MOVE_EXAMPLES)]
    Move(placement::MoveArgs),
    /// Let the planner place a pinned partition again
    #[command(after_help = placement::UNPIN_EXAMPLES)]
    Unpin(placement::UnpinArgs),
    /// Show or set the number of replicas per partition
    #[command(after_help = ring_settings::REPLICAS_EXAMPLES)]
    Replicas(ring_settings::ReplicasArgs),
    /// Show or set the default consistency level
    #[command(after_help = ring_settings::CONSISTENCY_EXAMPLES)]
    Consistency(ring_settings::ConsistencyArgs),
    /// Show or set the policy for partitions that lose all replicas
    #[command(after_help = ring_settings::ON_LOSS_EXAMPLES)]
    OnLoss(ring_settings::OnLossArgs),
    /// Show or set the TTL for entries stored without one
    #[command(after_help = ring_settings::DEFAULT_TTL_EXAMPLES)]
    DefaultTtl(ring_settings::DefaultTtlArgs),
    /// Show or set the default read preference
    #[command(after_help = ring_settings::READ_FROM_EXAMPLES)]
    ReadFrom(ring_settings::ReadFromArgs),
    /// Preview which partitions would move if a node joined or left
    #[command(after_help = plan::EXAMPLES)]
    Plan(plan::PlanArgs),
    /// Check whether a node can be stopped safely
    #[command(after_help = maintenance::SAFE_EXAMPLES)]
    SafeToStop(maintenance::NodeArgs),
    /// Check whether the local node is ready, for container health checks
    #[command(after_help = ready::EXAMPLES)]
    Ready(ready::ReadyArgs),
    /// Report that a node's process has died, for immediate failover
    #[command(after_help = ended::EXAMPLES)]
    Ended(ended::EndedArgs),
    /// Declare that a dead node will not return
    #[command(after_help = placement::FORGET_EXAMPLES)]
    Forget(placement::ForgetArgs),
    /// Load the entries from files that a node moved aside
    #[command(after_help = restore::EXAMPLES)]
    Restore(restore::RestoreArgs),
    /// Stream ring events
    #[command(after_help = watch::EXAMPLES)]
    Watch(watch::WatchArgs),
    /// List current and recent alerts
    #[command(after_help = alerts::EXAMPLES)]
    Alerts(alerts::AlertsArgs),
    /// Show past events and their causes
    #[command(after_help = journal::EXAMPLES)]
    Journal(journal::JournalArgs),
    /// Print a shell completion script
    #[command(after_help = completion::EXAMPLES)]
    Completion(completion::CompletionArgs),
}

/// Runs one command to completion.
///
/// # Errors
/// [`CliError`], with a message and an exit code.
pub(super) fn run(command: ClientCommand) -> Result<(), CliError> {
    logging::start_if_enabled()?;

    match runtime::block_on(reporting_denials(Box::pin(dispatch(command)))) {
        Ok(()) | Err(Stop::PipeClosed) => Ok(()),
        Err(Stop::Failed(failure)) => Err(with_ring_in_advice(failure)),
    }
}

async fn dispatch(command: ClientCommand) -> CommandResult {
    match command {
        ClientCommand::Status(args) => overview::status(args).await,
        ClientCommand::Nodes(args) => overview::nodes(args).await,
        ClientCommand::Ring(args) => overview::ring(args).await,
        ClientCommand::Entry(args) => entry::run(args).await,
        ClientCommand::Mget(args) => batch::get(args).await,
        ClientCommand::Mset(args) => batch::set(args).await,
        ClientCommand::Mdelete(args) => batch::delete(args).await,
        ClientCommand::Keys(args) => keyspace::keys(args).await,
        ClientCommand::Count(args) => keyspace::count(args).await,
        ClientCommand::Invalidate(args) => keyspace::invalidate(args).await,
        ClientCommand::Top(args) => keyspace::top(args).await,
        ClientCommand::State(args) => state::run(args).await,
        ClientCommand::Export(args) => export::run(args).await,
        ClientCommand::Import(args) => import::run(args).await,
        ClientCommand::Bench(args) => bench::bench(args).await,
        ClientCommand::Store(args) => store::store(args).await,
        ClientCommand::Stream(args) => stream::run(args).await,
        ClientCommand::PrepareStream(args) => prepare_stream::run(args).await,
        ClientCommand::Owner(args) => owner::owner(args).await,
        ClientCommand::Drain(args) => maintenance::drain(args).await,
        ClientCommand::Cordon(args) => maintenance::cordon(args).await,
        ClientCommand::Uncordon(args) => maintenance::uncordon(args).await,
        ClientCommand::Pause(args) => placement::pause(args).await,
        ClientCommand::Resume(args) => placement::resume(args).await,
        ClientCommand::Move(args) => placement::pin(args).await,
        ClientCommand::Unpin(args) => placement::unpin(args).await,
        ClientCommand::Replicas(args) => ring_settings::replicas(args).await,
        ClientCommand::Consistency(args) => ring_settings::consistency(args).await,
        ClientCommand::OnLoss(args) => ring_settings::on_loss(args).await,
        ClientCommand::DefaultTtl(args) => ring_settings::default_ttl(args).await,
        ClientCommand::ReadFrom(args) => ring_settings::read_from(args).await,
        ClientCommand::Plan(args) => plan::plan(args).await,
        ClientCommand::SafeToStop(args) => maintenance::safe_to_stop(args).await,
        ClientCommand::Ready(args) => ready::ready(args).await,
        ClientCommand::Ended(args) => ended::ended(args).await,
        ClientCommand::Forget(args) => placement::forget(args).await,
        ClientCommand::Restore(args) => restore::restore(args).await,
        ClientCommand::Watch(args) => watch::watch(args).await,
        ClientCommand::Alerts(args) => alerts::alerts(args).await,
        ClientCommand::Journal(args) => journal::journal(args).await,
        ClientCommand::Completion(args) => completion::completion(&args),
    }
}
