//! The commands that ask or change a ring that runs, over NATS alone: they need no node's address and start none.
//!
//! In: arguments. Out: text or JSON on stdout, and where it fails one line on stderr with an exit code of `exit`. One
//! file per noun; `client` is what all share, `output` how they write.

mod alerts;
mod balance;
mod bench;
mod change;
mod client;
mod completion;
mod copies;
mod ended;
mod entry;
mod fields;
mod journal;
mod many;
mod members;
mod output;
mod overview;
mod owner;
mod picture;
mod plan;
mod selection;
mod store;
mod watch;

use clap::Subcommand;

use super::exit::Failure;
use super::logging;
use output::{Done, Stop};

#[derive(Subcommand)]
pub(super) enum ClientCommand {
    /// How the ring is
    #[command(after_help = overview::STATUS_EXAMPLES)]
    Status(overview::StatusArgs),
    /// Its nodes
    #[command(after_help = overview::NODES_EXAMPLES)]
    Nodes(overview::NodesArgs),
    /// A picture of the partitions by owner
    #[command(after_help = overview::RING_EXAMPLES)]
    Ring(overview::RingArgs),
    #[command(flatten)]
    Entry(entry::EntryCommand),
    /// The values of several keys
    #[command(after_help = many::GET_EXAMPLES)]
    Mget(many::KeysArgs),
    /// Store several values
    #[command(after_help = many::SET_EXAMPLES)]
    Mset(many::PairsArgs),
    /// Forget several keys
    #[command(after_help = many::DELETE_EXAMPLES)]
    Mdelete(many::KeysArgs),
    /// The keys there are
    #[command(after_help = selection::KEYS_EXAMPLES)]
    Keys(selection::KeysArgs),
    /// How many keys there are
    #[command(after_help = selection::COUNT_EXAMPLES)]
    Count(selection::CountArgs),
    /// Forget all keys with a tag or a prefix at once
    #[command(after_help = selection::INVALIDATE_EXAMPLES)]
    Invalidate(selection::InvalidateArgs),
    /// The keys that are asked for most
    #[command(after_help = selection::TOP_EXAMPLES)]
    Top(selection::TopArgs),
    /// How fast the ring answers
    #[command(after_help = bench::EXAMPLES)]
    Bench(bench::BenchArgs),
    /// The databases behind the cache
    #[command(after_help = store::EXAMPLES)]
    Store(store::StoreArgs),
    /// Who owns a key
    #[command(after_help = owner::EXAMPLES)]
    Owner(owner::OwnerArgs),
    /// Move everything off a node and end it
    #[command(after_help = members::DRAIN_EXAMPLES)]
    Drain(members::DrainArgs),
    /// Give a node nothing new
    #[command(after_help = members::CORDON_EXAMPLES)]
    Cordon(members::CordonArgs),
    /// Give a node its share again
    #[command(after_help = members::UNCORDON_EXAMPLES)]
    Uncordon(members::CordonArgs),
    /// Rebalance nothing for now
    #[command(after_help = balance::PAUSE_EXAMPLES)]
    Pause(change::ChangeArgs),
    /// Rebalance again
    #[command(after_help = balance::RESUME_EXAMPLES)]
    Resume(change::ChangeArgs),
    /// Move a partition to a node and pin it there
    #[command(after_help = balance::MOVE_EXAMPLES)]
    Move(balance::MoveArgs),
    /// Leave a partition to the planner again
    #[command(after_help = balance::UNPIN_EXAMPLES)]
    Unpin(balance::UnpinArgs),
    /// How many copies of each partition are kept
    #[command(after_help = copies::REPLICAS_EXAMPLES)]
    Replicas(copies::ReplicasArgs),
    /// What has to have a write before it is answered
    #[command(after_help = copies::CONSISTENCY_EXAMPLES)]
    Consistency(copies::ConsistencyArgs),
    /// What becomes of a partition whose copies are all gone
    #[command(after_help = copies::ON_LOSS_EXAMPLES)]
    OnLoss(copies::OnLossArgs),
    /// How long entries live that are stored without a time to live
    #[command(after_help = copies::DEFAULT_TTL_EXAMPLES)]
    DefaultTtl(copies::DefaultTtlArgs),
    /// Who answers reads that may be old
    #[command(after_help = copies::READ_FROM_EXAMPLES)]
    ReadFrom(copies::ReadFromArgs),
    /// What would move if a node went or came
    #[command(after_help = plan::EXAMPLES)]
    Plan(plan::PlanArgs),
    /// Whether a node can be stopped now
    #[command(after_help = members::SAFE_EXAMPLES)]
    SafeToStop(members::NodeArgs),
    /// Tell the others that a node's process has died
    #[command(after_help = ended::EXAMPLES)]
    Ended(ended::EndedArgs),
    /// What happens, live
    #[command(after_help = watch::EXAMPLES)]
    Watch(watch::WatchArgs),
    /// What needs an operator
    #[command(after_help = alerts::EXAMPLES)]
    Alerts(alerts::AlertsArgs),
    /// What happened, and why
    #[command(after_help = journal::EXAMPLES)]
    Journal(journal::JournalArgs),
    /// A script for a shell to complete commands and flags
    #[command(after_help = completion::EXAMPLES)]
    Completion(completion::CompletionArgs),
}

/// Runs one command to its end.
///
/// # Errors
/// [`Failure`]: what did not work, with the exit code that tells.
pub(super) fn run(command: ClientCommand) -> Result<(), Failure> {
    logging::start_if_asked()?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::internal("the runtime did not start", error))?;
    let ended = runtime.block_on(dispatch(command));
    runtime.shutdown_background();
    match ended {
        Ok(()) | Err(Stop::PipeClosed) => Ok(()),
        Err(Stop::Failed(failure)) => Err(failure),
    }
}

async fn dispatch(command: ClientCommand) -> Done {
    match command {
        ClientCommand::Status(args) => overview::status(args).await,
        ClientCommand::Nodes(args) => overview::nodes(args).await,
        ClientCommand::Ring(args) => overview::ring(args).await,
        ClientCommand::Entry(args) => entry::run(args).await,
        ClientCommand::Mget(args) => many::get(args).await,
        ClientCommand::Mset(args) => many::set(args).await,
        ClientCommand::Mdelete(args) => many::delete(args).await,
        ClientCommand::Keys(args) => selection::keys(args).await,
        ClientCommand::Count(args) => selection::count(args).await,
        ClientCommand::Invalidate(args) => selection::invalidate(args).await,
        ClientCommand::Top(args) => selection::top(args).await,
        ClientCommand::Bench(args) => bench::bench(args).await,
        ClientCommand::Store(args) => store::store(args).await,
        ClientCommand::Owner(args) => owner::owner(args).await,
        ClientCommand::Drain(args) => members::drain(args).await,
        ClientCommand::Cordon(args) => members::cordon(args).await,
        ClientCommand::Uncordon(args) => members::uncordon(args).await,
        ClientCommand::Pause(args) => balance::pause(args).await,
        ClientCommand::Resume(args) => balance::resume(args).await,
        ClientCommand::Move(args) => balance::pin(args).await,
        ClientCommand::Unpin(args) => balance::unpin(args).await,
        ClientCommand::Replicas(args) => copies::replicas(args).await,
        ClientCommand::Consistency(args) => copies::consistency(args).await,
        ClientCommand::OnLoss(args) => copies::on_loss(args).await,
        ClientCommand::DefaultTtl(args) => copies::default_ttl(args).await,
        ClientCommand::ReadFrom(args) => copies::read_from(args).await,
        ClientCommand::Plan(args) => plan::plan(args).await,
        ClientCommand::SafeToStop(args) => members::safe_to_stop(args).await,
        ClientCommand::Ended(args) => ended::ended(args).await,
        ClientCommand::Watch(args) => watch::watch(args).await,
        ClientCommand::Alerts(args) => alerts::alerts(args).await,
        ClientCommand::Journal(args) => journal::journal(args).await,
        ClientCommand::Completion(args) => completion::completion(&args),
    }
}
