//! Executes the commands of a JSON batch whose keys this node owns, in the order given and without routing them.
//!
//! Each partition is entered once for the whole batch. Once a command of a partition has to be routed, so have all the
//! later ones, which keeps the order on each key. Start at `run`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::mem::{Discriminant, discriminant};

use bytes::Bytes;
use futures::future::join_all;

use super::batch_request::BatchItem;
use super::batch_results::BatchResults;
use super::cache_client::CacheClient;
use super::key_order::stops_key;
use super::local::{LocalNode, needs_dedup};
use crate::cache::model::consistency::replica_status;
use crate::cache::protocol::command::{CacheResponse, Command};
use crate::cache::protocol::json::{self, ResponseOrigin};
use crate::rpc::server::{LocalExecution, Server};
use crate::rpc::{CallError, WriteLimit};
use crate::service::{ReplicationState, ServiceError};
use crate::types::{Consistency, PartitionId, Time};

/// The key and the error of each command that failed, by its position in the batch.
type Failures<'a> = BTreeMap<usize, (&'a [u8], CallError)>;

/// A partition that the batch has a command for, and that this node serves.
struct EnteredPartition<'s> {
    execution: LocalExecution<'s>,
    default_level: Consistency,
    /// Whether its next command may be executed here.
    is_open: bool,
    is_written: bool,
}

impl<'s> EnteredPartition<'s> {
    fn enter(server: &'s Server, id: PartitionId) -> Option<Self> {
        let execution = LocalExecution::begin(server, id)?;
        let default_level = replica_status(execution.grant()).consistency;
        Some(Self { execution, default_level, is_open: true, is_written: false })
    }

    /// Returns `None` if the results stand. Otherwise returns the partition, and the error of its commands if they
    /// cannot be executed again because one of them may have changed it.
    async fn confirm(&self, deadline: Time) -> Option<(PartitionId, Option<CallError>)> {
        let partition = self.execution.grant().partition;
        let reason = self.execution.confirm(deadline).await.err()?;
        Some((partition, self.is_written.then_some(CallError::Unknown { partition, reason })))
    }
}

/// Whether the command's cost is bounded by its own size and that of its result. The others replicate the whole entry,
/// so a batch of them needs the backpressure and the deadline of routed requests.
fn has_bounded_cost(command: &Command<'_>) -> bool {
    !matches!(command, Command::Append { .. } | Command::Merge { .. } | Command::Touch { .. } | Command::Persist { .. })
}

/// Executes commands until their results exceed `max_bytes`. The commands that neither get a result nor fail have had
/// no effect, and must be routed. Returns `None` if the client has no node.
pub(super) async fn run<'a>(
    client: &CacheClient,
    items: &'a [Result<BatchItem<'a>, ServiceError>],
    max_bytes: usize,
    results: &mut BatchResults<'_>,
) -> Option<Failures<'a>> {
    let node = LocalNode::of(client)?;
    let engine = node.engine()?;
    let node_name = node.server.node_name();
    let started_at = node.server.now();
    // The routed path rejects the writes, and serves the reads.
    if WriteLimit::remaining(started_at, client.write_timeout).is_zero() {
        return None;
    }

    // For each partition, its position in `partitions` plus one.
    let mut positions = vec![0_u32; usize::from(client.partition_count()?.get())];
    let mut partitions = Vec::new();
    let mut failures = Failures::new();
    let mut near_guards = Vec::new();
    let mut executed_count = 0;
    for (index, item) in items.iter().enumerate() {
        let Ok(item) = item else { continue };

        if results.local_bytes() > max_bytes {
            break;
        }

        let key = &*item.key;
        let command = &item.command;
        let client = item.client(client);
        let id = node.router.partition(key);
        let Some(position) = positions.get_mut(id.index()) else { break };

        if *position == 0 {
            partitions.push(EnteredPartition::enter(&node.server, id));
            *position = partitions.len() as u32;
        }

        let Some(partition) = &mut partitions[*position as usize - 1] else { continue };

        let grant = partition.execution.grant();
        let level = client.consistency.unwrap_or(partition.default_level);
        partition.is_open &= has_bounded_cost(command)
            && (command.is_read_only() || !grant.log().is_some_and(|log| log.is_far_ahead()))
            && !needs_dedup(client, command)
            && engine.accepts(grant, key, command, Some(level));

        if !partition.is_open {
            continue;
        }

        if client.near.is_some() {
            near_guards.extend(client.invalidate_near_on_drop(&Bytes::copy_from_slice(key)));
        }

        partition.is_written |= !command.is_read_only();
        executed_count += 1;

        let origin = ResponseOrigin { node: node_name, partition: id, replicas: ReplicationState::ONE };
        let executed = results.write_local(index, |buffer| {
            let start = buffer.len();
            let buffer = RefCell::new(buffer);
            engine.execute(grant, key, command, &|response: &CacheResponse<'_>| {
                let buffer = &mut **buffer.borrow_mut();
                buffer.truncate(start);
                json::write_response(buffer, command, &response.without_tags(), &origin);

                Ok(())
            })
        });

        if let Err(error) = executed {
            partition.is_open = !stops_key(&error.code);
            failures.insert(index, (key, CallError::Service(error)));
        }
    }
    results.end_local();

    let deadline = started_at + client.write_timeout;
    let suspended = partitions.iter().flatten().filter(|partition| !partition.execution.grant().is_current());
    let confirmations = join_all(suspended.map(|partition| partition.confirm(deadline)).collect::<Vec<_>>());
    let unconfirmed: BTreeMap<_, _> = confirmations.await.into_iter().flatten().collect();

    // Names are slow to compare.
    let mut successes = Vec::<(Discriminant<Command<'_>>, &str, u64)>::new();
    for (index, item) in items.iter().enumerate() {
        let Ok(BatchItem { key, command, .. }) = item else { continue };

        if !unconfirmed.is_empty()
            && let Some(error) = unconfirmed.get(&node.router.partition(key))
        {
            let was_executed = results.discard_local(index) || failures.remove(&index).is_some();
            failures.extend(error.clone().filter(|_| was_executed).map(|error| (index, (&**key, error))));
        } else if !results.is_missing(index) {
            match successes.iter_mut().find(|(kind, ..)| *kind == discriminant(command)) {
                Some((.., count)) => *count += 1,
                None => successes.push((discriminant(command), command.name(), 1)),
            }
        }
    }
    let elapsed = node.server.now().since(started_at) / executed_count.max(1);
    for (_, operation, count) in successes {
        node.server.observer().answered_many(operation, "ok", elapsed, count);
    }
    for (index, (key, error)) in &failures {
        let position = positions[node.router.partition(key).index()] as usize - 1;
        if let (Some(partition), Ok(item)) = (&partitions[position], &items[*index]) {
            partition.execution.observe(item.command.name(), Some(error), elapsed);
        }
    }
    drop((partitions, near_guards));
    // Nothing above need yield, and a caller's loop must not starve the node's other tasks.
    tokio::task::coop::consume_budget().await;
    Some(failures)
}
