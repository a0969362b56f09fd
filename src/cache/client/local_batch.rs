//! Executes the commands of a JSON batch whose keys this node owns, in the order given and without routing them.
//!
//! Each partition is entered once for the whole batch. Once a command of a partition has to be routed, so have all the
//! later ones, which keeps the order on each key. Start at `run`.

use std::cell::RefCell;
use std::ops::Range;

use bytes::Bytes;

use super::cache_client::CacheClient;
use super::key_order::stops_key;
use super::local::{LocalNode, needs_dedup};
use crate::cache::protocol::command::{CacheResponse, Command};
use crate::cache::protocol::json::{self, ResponseOrigin};
use crate::rpc::CallError;
use crate::rpc::server::LocalExecution;
use crate::service::{ReplicationState, ServiceError};
use crate::types::PartitionId;

const TYPICAL_RESULT_BYTES: usize = 256;

/// A valid command of a batch.
pub(super) struct BatchCommand<'a> {
    /// The position in the batch.
    pub(super) index: usize,
    pub(super) key: &'a [u8],
    pub(super) command: &'a Command<'a>,
    pub(super) client: &'a CacheClient,
}

/// A partition that the batch has a command for.
struct TouchedPartition<'s> {
    id: PartitionId,
    execution: Option<LocalExecution<'s>>,
    /// Whether its next command may be executed here.
    is_open: bool,
    is_written: bool,
}

struct LocalOutcome<'a> {
    index: usize,
    operation: &'static str,
    key: &'a [u8],
    /// The position of its partition among the touched ones.
    partition: usize,
    /// The place of the JSON result in the buffer of results.
    result: Result<Range<usize>, Box<ServiceError>>,
}

/// Whether the command's cost is bounded by its own size and that of its result. The others replicate the whole entry,
/// so a batch of them needs the backpressure and the deadline of routed requests.
fn has_bounded_cost(command: &Command<'_>) -> bool {
    !matches!(command, Command::Append { .. } | Command::Merge { .. } | Command::Touch { .. } | Command::Persist { .. })
}

/// Executes commands until their results exceed `max_bytes`, and passes each one's index, key and JSON result to
/// `complete`. The other commands have had no effect, and must be routed.
pub(super) async fn run<'a>(
    client: &CacheClient,
    commands: impl ExactSizeIterator<Item = BatchCommand<'a>>,
    max_bytes: usize,
    mut complete: impl FnMut(usize, &[u8], Result<Bytes, CallError>),
) -> Option<()> {
    let node = LocalNode::of(client)?;
    let (engine, node_name, started_at) = (node.engine()?, node.server.node_name(), node.server.now());
    // For each partition, its position in `partitions` plus one.
    let mut positions = vec![0_u32; usize::from(client.partition_count()?.get())];
    let (mut partitions, mut executed) = (Vec::<TouchedPartition<'_>>::new(), Vec::with_capacity(commands.len()));
    let results = RefCell::new(Vec::with_capacity(max_bytes.min(commands.len() * TYPICAL_RESULT_BYTES)));
    let mut near_guards = Vec::new();
    for BatchCommand { index, key, command, client } in commands {
        let start = results.borrow().len();
        if start > max_bytes {
            break;
        }
        let id = node.router.partition(key);
        let Some(position) = positions.get_mut(id.index()) else { break };
        if *position == 0 {
            partitions.push(TouchedPartition {
                id,
                execution: LocalExecution::begin(&node.server, id),
                is_open: true,
                is_written: false,
            });
            *position = partitions.len() as u32;
        }
        let position = *position as usize - 1;
        let partition = &mut partitions[position];
        let Some(grant) = partition.execution.as_ref().map(LocalExecution::grant) else { continue };
        partition.is_open &= has_bounded_cost(command)
            && !needs_dedup(client, command)
            && engine.accepts(grant, key, command, client.consistency);
        if !partition.is_open {
            continue;
        }
        if client.near.is_some() {
            near_guards.extend(client.invalidate_near_on_drop(&Bytes::copy_from_slice(key)));
        }
        let origin = ResponseOrigin { node: node_name, partition: id, replicas: ReplicationState::ONE };
        let respond = |response: &CacheResponse<'_>| {
            let results = &mut *results.borrow_mut();
            results.truncate(start);
            json::write_response(results, command, &response.without_tags(), &origin);
            Ok(())
        };
        partition.is_written |= !command.is_read_only();
        let result = match engine.execute(grant, key, command, &respond) {
            Ok(()) => Ok(start..results.borrow().len()),
            Err(error) => {
                partition.is_open = !stops_key(&error.code);
                Err(Box::new(error))
            }
        };
        executed.push(LocalOutcome { index, operation: command.name(), key, partition: position, result });
    }
    let results = Bytes::from(results.into_inner());
    let mut confirmations = Vec::with_capacity(partitions.len());
    let deadline = started_at + client.write_timeout;
    for TouchedPartition { execution, .. } in &partitions {
        confirmations.push(match execution {
            Some(execution) => execution.confirm(deadline).await,
            None => Ok(()),
        });
    }
    let elapsed = node.server.now().since(started_at) / executed.len().max(1) as u32;
    let mut successes = Vec::<(&str, u64)>::new();
    for LocalOutcome { index, operation, key, partition: position, result } in executed {
        let TouchedPartition { id, execution: Some(execution), is_written, .. } = &partitions[position] else {
            continue;
        };
        let result = match (&confirmations[position], result) {
            (Ok(()), Ok(range)) => Ok(results.slice(range)),
            (Ok(()), Err(error)) => Err(CallError::Service(*error)),
            // Nothing was changed, so the commands can be executed again.
            (Err(_), _) if !is_written => continue,
            (Err(reason), _) => Err(CallError::Unknown { partition: *id, reason: reason.clone() }),
        };
        match (&result, successes.iter_mut().find(|(name, _)| *name == operation)) {
            (Ok(_), Some((_, count))) => *count += 1,
            (Ok(_), None) => successes.push((operation, 1)),
            (Err(error), _) => execution.observe(operation, Some(error), elapsed),
        }
        complete(index, key, result);
    }
    for (operation, count) in successes {
        node.server.observer().answered_many(operation, "ok", elapsed, count);
    }
    drop((partitions, near_guards));
    // Nothing above need yield, and a caller's loop must not starve the node's other tasks.
    tokio::task::coop::consume_budget().await;
    Some(())
}
