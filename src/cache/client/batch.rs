//! JSON batches: several commands sent with one message per owner.
//!
//! A batch is not atomic. Each command has its own result, and results are returned in request order. Commands on one
//! key take effect in that order too; see `key_order`.
//!
//! The size of the results is unknown in advance, so a batch runs in *rounds*, each of which ends when its results
//! exceed a limit. Most batches need one. Before a second round, a batch waits for the memory of a full response.
//!
//! Start at `run_until`.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join, poll_immediate};
use tokio::time::Instant;

pub(crate) use super::batch_request::{BatchItem, BatchRequest, parse_items};
use super::batch_results::{BatchResults, overflow, render_error};
use super::cache_client::{CacheClient, missing_result};
use super::decode::decode_response;
use super::key_order::{StoppedKeys, WavePlanner, WavePosition};
use super::local::router_and_server;
use super::local_batch::{Corrections, LocalBatch};
use super::local_node::LocalNode;
use crate::cache::model::consistency;
use crate::cache::protocol::command::Command;
use crate::cache::protocol::json::{self, ResponseOrigin};
use crate::cache::protocol::keyed::CONSISTENCY_HEADER;
use crate::cache::protocol::misnamed_fields::reject_options_outside_body;
use crate::cache::protocol::misspellings::Misspelling;
use crate::cache::protocol::table;
use crate::rpc::{CallError, OneCall, REQUEST_ID_HEADER, Reply};
use crate::service::{ReplicationState, ServiceError};
use crate::types::{AdmissionBudget, BudgetPermit, BudgetShare, ErrorCode};

/// The memory of an executing command, about thirty times the size of its JSON.
const COMMAND_BYTES: usize = 1200;
/// Batches up to this size have their own share, and wait behind large ones only if their results need a second round.
const SMALL_BATCH: usize = 100;
/// How long a batch waits at each of its reservations.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);
/// The memory reserved for a first round, per command and at most: it can receive a full message from several owners.
const FIRST_ROUND_BYTES_PER_COMMAND: usize = 12 * 1024;
const FIRST_ROUND_MAX_BYTES: usize = 3 * 1024 * 1024;
/// The results after which a first round ends: this much, and a part of each command's memory.
const ROUND_BYTES: usize = 1024 * 1024;
const ROUND_BYTES_PER_COMMAND: usize = 256;
/// The calls that a round gives to the router at once. The router's state is about half the memory of a command.
const SLICE_CALLS: usize = 2048;
/// Once the results, including those that did not fit in the response, exceed this, no further read is executed.
const RESULTS_MAX_BYTES: usize = 64 * 1024 * 1024;
/// How long a batch starts commands. The last one ends before the front end's own limit, of 20 s over HTTP and 60 s
/// over NATS, would replace all results by one unknown outcome.
const HTTP_TIME_LIMIT: Duration = Duration::from_secs(14);
const NATS_TIME_LIMIT: Duration = Duration::from_secs(54);

/// Applies a batch message's consistency and request ID headers to the client.
pub(crate) fn client_for_headers(
    client: CacheClient,
    headers: &[(String, String)],
) -> Result<CacheClient, ServiceError> {
    let header = |name: &str| {
        headers.iter().find(|(header_name, _)| header_name.eq_ignore_ascii_case(name)).map(|(_, text)| text)
    };
    let consistency_headers = [CONSISTENCY_HEADER, "Consistency"];
    let other_headers =
        headers.iter().filter(|(name, _)| !consistency_headers.iter().any(|known| name.eq_ignore_ascii_case(known)));
    // Reject headers for options, such as a TTL, that belong in a command and would be ignored here. The check needs a
    // command, and `set` stands for any.
    let spec = table::find("set")?;
    reject_options_outside_body(spec, b"", other_headers.map(|(name, _)| ("header", name.as_str())))?;
    if let Some(misspelling) = Misspelling::in_headers(spec, headers, b"") {
        return Err(misspelling.suggest_field());
    }

    let client = match consistency_headers.into_iter().find_map(header) {
        Some(text) => {
            client.with_consistency(consistency::parse(&format!("header \"{CONSISTENCY_HEADER}\""), text.trim())?)
        }
        None => client,
    };
    let http_form = || header("Idempotency-Key").map(|text| text.trim().trim_matches('"').to_owned());
    Ok(match header(REQUEST_ID_HEADER).cloned().or_else(http_form) {
        Some(request_id) => client.with_request_id(request_id),
        None => client,
    })
}

/// Executes `{"commands":[{"command":"get","key":…},…]}`, or the bare array. Commands and results have the same fields
/// as single requests. The response is `{"answers":[…]}`, with `{"error":{…}}` for each failed command.
///
/// # Errors
/// `bad_request` if the body is malformed, `too_large` if it has too many commands, `overloaded` if the node has no
/// memory for the batch. Nothing is changed in these cases.
pub(crate) async fn run(client: &CacheClient, body: &[u8], response_max_bytes: usize) -> Result<Bytes, ServiceError> {
    let (response, _permit) =
        run_until(AdmissionBudget::process(), client, body, response_max_bytes, now() + NATS_TIME_LIMIT).await?;
    Ok(response)
}

/// The deadline of an HTTP batch that begins to arrive now. The front end's own limit includes the upload.
pub(crate) fn http_deadline() -> Instant {
    now() + HTTP_TIME_LIMIT
}

// The front ends measure their limits on this clock.
#[allow(clippy::disallowed_methods)]
fn now() -> Instant {
    Instant::now()
}

/// Runs a batch within `budget`, and also returns the permit for the response's memory. Commands that have not started
/// by `deadline` fail without being executed.
pub(crate) async fn run_until(
    budget: &Arc<AdmissionBudget>,
    client: &CacheClient,
    body: &[u8],
    response_max_bytes: usize,
    deadline: Instant,
) -> Result<(Bytes, BudgetPermit), ServiceError> {
    let mut request = BatchRequest::parse(body)?;
    let count = request.commands.len();
    let share = if count <= SMALL_BATCH { BudgetShare::SmallBatches } else { BudgetShare::Batches };
    let commands_bytes = count * COMMAND_BYTES;
    let first_bytes = commands_bytes + (count * FIRST_ROUND_BYTES_PER_COMMAND).min(FIRST_ROUND_MAX_BYTES);
    let mut reservation = pin!(budget.reserve(share, first_bytes, ADMISSION_TIMEOUT));

    let mut memory = match poll_immediate(reservation.as_mut()).await {
        Some(memory) => memory.ok_or_else(overloaded)?,
        None => {
            // A waiting batch holds only its body.
            drop(request);
            let memory = reservation.await.ok_or_else(overloaded)?;
            request = BatchRequest::parse(body)?;

            memory
        }
    };

    let BatchRequest { commands: fields, request_id } = request;

    // As for a single command, a request ID in a header takes precedence over the one in the body.
    let body_id = if client.request_id().is_none() { request_id } else { None };
    let own_client = body_id.map(|id| client.clone().with_request_id(id));
    let client = own_client.as_ref().unwrap_or(client);
    let items = parse_items(client, &fields);
    let only_reads = items.iter().flatten().all(|item| item.command.is_read_only());
    let round_bytes = round_bytes(items.len());

    // The results of a batch with writes are delivered whatever their size, so it waits for their memory beforehand.
    let has_value = |item: &BatchItem<'_>| item.command == Command::Get || is_write_with_value(&item.command);
    let must_wait =
        !only_reads && !budget.has_room(BudgetShare::Responses, ROUND_BYTES) && items.iter().flatten().any(has_value);
    let first_round_memory = match must_wait {
        true => {
            Some(budget.reserve(BudgetShare::Responses, ROUND_BYTES, ADMISSION_TIMEOUT).await.ok_or_else(overloaded)?)
        }
        false => None,
    };

    let mut batch = BatchExecution::new(client, &items, response_max_bytes, deadline);
    batch.start(round_bytes).await;
    drop(first_round_memory);

    if batch.unsent.is_empty() || response_max_bytes <= round_bytes {
        while !batch.unsent.is_empty() {
            batch.run_round(round_bytes).await;
        }

        // Writes have been executed, so their results must be delivered.
        let held_bytes = batch.results.held_bytes();
        let must_respond = !only_reads || held_bytes <= items.len() * ROUND_BYTES_PER_COMMAND;
        if must_respond || budget.has_room(BudgetShare::Responses, held_bytes) {
            let response = batch.results.into_response();
            let permit = budget.charge(BudgetShare::Responses, response.len());
            return Ok((response, permit));
        }
    }

    let local_bytes = batch.results.local_bytes();

    // Reads are repeated, so that a waiting batch holds no results.
    if only_reads {
        batch = BatchExecution::new(client, &items, response_max_bytes, deadline);
    }

    let mut first_results = budget.charge(BudgetShare::Responses, batch.results.held_bytes());
    memory.resize(commands_bytes);

    // No command starts after the deadline, and a longer wait could lose the results to the front end's own limit.
    let timeout = ADMISSION_TIMEOUT.min(deadline.saturating_duration_since(now()));
    let Some(permit) = budget.reserve(BudgetShare::BatchResponses, response_max_bytes, timeout).await else {
        if only_reads {
            return Err(overloaded());
        }

        batch.fail_unsent(&overloaded());
        let response = batch.results.into_response();
        first_results.resize(response.len());
        return Ok((response, first_results));
    };

    // The other results can fill the permit, and the buffer of local results is held beside them.
    memory.resize(commands_bytes + local_bytes);
    drop(first_results);

    if only_reads {
        batch.start(round_bytes.max(response_max_bytes)).await;
    }

    while !batch.unsent.is_empty() {
        batch.run_round(round_bytes.max(response_max_bytes.saturating_sub(batch.results.held_bytes()))).await;
    }

    Ok((batch.results.into_response(), permit))
}

/// The size of the results after which the first round of a batch ends.
fn round_bytes(command_count: usize) -> usize {
    ROUND_BYTES + command_count * ROUND_BYTES_PER_COMMAND
}

/// Whether the command is a write whose response may contain a stored value.
pub(crate) fn is_write_with_value(command: &Command<'_>) -> bool {
    use Command::{GetAndSet, GetAndTouch, GetOrLoad, GetOrSet, Take};
    matches!(command, GetAndSet { .. } | GetAndTouch { .. } | GetOrLoad { .. } | GetOrSet { .. } | Take { .. })
}

/// A command that has no result yet.
struct UnsentCommand<'a> {
    placement: WavePosition,
    /// The position in the batch.
    index: usize,
    item: &'a BatchItem<'a>,
}

impl UnsentCommand<'_> {
    fn to_call(&self, batch_client: &CacheClient) -> Result<OneCall, CallError> {
        let client = self.item.client(batch_client, self.index);
        client.batch_call(Bytes::copy_from_slice(&self.item.key), &self.item.command)
    }
}

/// The progress of one batch.
struct BatchExecution<'a> {
    client: &'a CacheClient,
    items: &'a [Result<BatchItem<'a>, ServiceError>],
    /// Sorted by placement.
    unsent: VecDeque<UnsentCommand<'a>>,
    stopped_keys: StoppedKeys,
    deadline: Instant,
    results: BatchResults<'a>,
}

impl<'a> BatchExecution<'a> {
    fn new(
        client: &'a CacheClient,
        items: &'a [Result<BatchItem<'a>, ServiceError>],
        response_max_bytes: usize,
        deadline: Instant,
    ) -> Self {
        let results = BatchResults::new(items, response_max_bytes);
        Self { client, items, unsent: VecDeque::new(), stopped_keys: StoppedKeys::default(), deadline, results }
    }

    /// Executes the commands that need no routing, and runs the first round of the others.
    async fn start(&mut self, max_bytes: usize) {
        let items = self.items;
        let mut unplaced = Vec::from_iter(0..items.len());

        // A local batch need not yield, and a caller's loop must not starve the node's other tasks.
        tokio::task::coop::consume_budget().await;

        // The local results share a buffer, which is freed only after the response has been built.
        if now() < self.deadline
            && let Some((router, server)) = router_and_server(self.client)
            && let Some(node) = LocalNode::new(router, &server)
            && let Some(local) =
                LocalBatch::start(node, self.client, items, round_bytes(items.len()), &mut self.results)
        {
            // Other owners' commands do not wait for this node's replicas or disk.
            let mut remote = Vec::new();
            if local.is_waiting() {
                let is_remote = |index: usize| items[index].as_ref().is_ok_and(|item| !local.covers(&item.key));
                remote.extend(unplaced.extract_if(.., |index| self.results.is_missing(*index) && is_remote(*index)));
            }

            let (corrections, ()) = join(local.finish(), self.route(&remote, max_bytes)).await;
            self.correct(corrections);
        }

        self.route(&unplaced, max_bytes).await;
    }

    fn correct(&mut self, corrections: Corrections) {
        for index in corrections.discarded {
            self.results.discard_local(index);
        }

        for (index, outcome) in corrections.outcomes {
            self.complete(index, outcome);
        }
    }

    /// Places those of the commands that lack a result in waves, and makes calls until all results exceed `max_bytes`.
    async fn route(&mut self, indices: &[usize], max_bytes: usize) {
        let items = self.items;
        let fetched_bytes = self.results.fetched_bytes();

        let mut planner = WavePlanner::new();
        for &index in indices {
            match &items[index] {
                Err(error) => self.results.set(index, render_error(&error.code, &error.message)),
                Ok(item) if self.results.is_missing(index) => {
                    let read = item.command.is_read_only().then(|| (&item.command, item.consistency(self.client)));
                    let placement = planner.place(index, &item.key, read);
                    self.unsent.push_back(UnsentCommand { placement, index, item });
                }
                Ok(_) => {}
            }
        }

        drop(planner);
        self.unsent.make_contiguous().sort_by_key(|command| command.placement);

        if let Some(free_bytes) = max_bytes.checked_sub(fetched_bytes) {
            self.run_round(free_bytes).await;
        }
    }

    /// Makes calls until their responses exceed `max_bytes`. The others remain for the next round.
    async fn run_round(&mut self, max_bytes: usize) {
        let client = self.client;
        let mut slice_calls = SLICE_CALLS;
        let mut received_bytes = 0;

        while let Some(free_bytes) = max_bytes.checked_sub(received_bytes)
            && !self.unsent.is_empty()
        {
            if let Some(copied_bytes) = self.copy_next_result() {
                received_bytes += copied_bytes;
                continue;
            }

            if now() >= self.deadline {
                let message = "the batch ran out of time; retry";
                return self.fail_unsent(&ServiceError::not_executed(ErrorCode::Unavailable, message));
            }

            let (commands, calls) = self.take_slice(slice_calls);
            let replies = send_slice(client, &calls, free_bytes).await;
            received_bytes += replies.iter().flatten().flatten().map(|reply| reply.payload.len()).sum::<usize>();

            // An owner may be down. Send the rest together, so that its timeout is not awaited once per slice.
            if replies.iter().flatten().any(|reply| !matches!(reply, Ok(_) | Err(CallError::Service(_)))) {
                slice_calls = usize::MAX;
            }

            let mut deferred = Vec::new();
            for (command, reply) in commands.into_iter().zip(replies) {
                match reply {
                    Some(reply) => self.complete(command.index, reply),
                    None => deferred.push(command),
                }
            }

            deferred.into_iter().rev().for_each(|command| self.unsent.push_front(command));
        }
    }

    /// Completes the next command if it repeats a read, and returns the size of its result.
    fn copy_next_result(&mut self) -> Option<usize> {
        let result = self.results.copy(self.unsent.front()?.placement.copy_of?);
        let index = self.unsent.pop_front()?.index;
        let bytes = result.len();

        self.results.set(index, result);
        Some(bytes)
    }

    /// Takes up to `max_calls` commands of the earliest wave, with their calls. Those that must not be sent get their
    /// error instead.
    fn take_slice(&mut self, max_calls: usize) -> (Vec<UnsentCommand<'a>>, Vec<OneCall>) {
        let mut commands = Vec::new();
        let mut calls = Vec::new();
        let placement = self.unsent.front().map(|command| command.placement);

        while calls.len() < max_calls && self.unsent.front().map(|command| command.placement) == placement {
            let Some(command) = self.unsent.pop_front() else { break };

            let item = command.item;
            let call = match self.stopped_keys.error(&item.key) {
                Some(error) => Err(error),
                None if self.results.fetched_bytes() > RESULTS_MAX_BYTES && item.command.is_read_only() => {
                    Err(overflow().into())
                }
                None => command.to_call(self.client),
            };

            match call {
                Ok(call) => {
                    commands.push(command);
                    calls.push(call);
                }
                Err(error) => self.complete(command.index, Err(error)),
            }
        }

        (commands, calls)
    }

    fn complete(&mut self, index: usize, reply: Result<Reply, CallError>) {
        let Ok(item) = &self.items[index] else { return };

        match reply.and_then(|reply| render_reply(&item.command, &reply)) {
            Ok(result) => self.results.set(index, result),
            Err(error) => self.fail(index, &item.key, &error),
        }
    }

    fn fail(&mut self, index: usize, key: &[u8], error: &CallError) {
        self.stopped_keys.record(key, error);
        self.results.set(index, render_error(error.code(), &error.to_string()));
    }

    fn fail_unsent(&mut self, error: &ServiceError) {
        let result = render_error(&error.code, &error.message);
        for command in std::mem::take(&mut self.unsent) {
            self.results.set(command.index, result.clone());
        }
    }
}

/// Returns one reply per call, which is `None` if the call was not made because the responses exceeded `max_bytes`.
async fn send_slice(
    client: &CacheClient,
    calls: &[OneCall],
    max_bytes: usize,
) -> Vec<Option<Result<Reply, CallError>>> {
    let _near_guards: Vec<_> = calls.iter().filter_map(|call| client.invalidate_near_on_drop(&call.key)).collect();
    let mut replies = client.caller.call_many_within(calls, client.write_timeout, max_bytes).await;
    replies.resize_with(calls.len(), || Some(Err(missing_result())));

    replies
}

fn overloaded() -> ServiceError {
    let message = "this node is busy with other batches; retry, or send smaller batches";
    ServiceError::not_executed(ErrorCode::Overloaded, message)
}

fn render_reply(command: &Command<'_>, reply: &Reply) -> Result<Bytes, CallError> {
    let origin = ResponseOrigin { node: &reply.node, partition: reply.partition, replicas: ReplicationState::ONE };
    Ok(json::render_response(command, &decode_response(reply)?, &origin))
}
