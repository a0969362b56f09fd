//! Executes the commands of a JSON batch whose keys this node owns, in the order given and without routing them.
//!
//! Each partition is admitted once, and waits for its replicas and is confirmed once, after all its commands. Once a
//! command of a partition has to be routed, so have all the later ones, which keeps the order on each key. Start at
//! `LocalBatch::start`.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashSet};
use std::mem::{Discriminant, discriminant};
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};

use super::batch_request::BatchItem;
use super::batch_results::BatchResults;
use super::cache_client::CacheClient;
use super::key_order::stops_key;
use super::local_node::{LocalCall, LocalNode, LocalPartition};
use super::near::NearRequestGuard;
use crate::cache::model::consistency::ReplicaWait;
use crate::cache::protocol::command::{CacheResponse, Command};
use crate::cache::protocol::json::{self, ResponseOrigin};
use crate::cache::protocol::native::encode_command;
use crate::rpc::server::{Conclusion, Refusal};
use crate::rpc::trace::{sampled_context, with_trace_context};
use crate::rpc::{CallError, CallOptions, Reply, Resend, WriteLimit};
use crate::service::{ReplicationState, ServiceError};
use crate::types::{Consistency, PartitionId, RequestId, Time};

/// A retry takes several times the memory that a batch reserves for a command.
const CONCURRENT_RETRIES_MAX: usize = 64;

/// The outcome of each command that failed or was retried, by its position in the batch.
type Outcomes = BTreeMap<usize, Result<Reply, CallError>>;

/// A partition that the batch has a command for, and that this node serves.
struct AdmittedPartition<'a> {
    local: LocalPartition<'a>,
    /// Whether its next command may be executed here.
    is_open: bool,
    /// Whether a command so far may wait or be retried. See `waiting_keys`.
    claims_keys: bool,
    /// The level of its commands so far, which share their wait.
    level: Option<Consistency>,
    wait: Option<ReplicaWait>,
}

/// A command that has been executed here.
struct ExecutedCommand<'a> {
    /// Its position in the batch.
    index: usize,
    item: &'a BatchItem<'a>,
}

/// The executed commands of one key, in order.
type KeyCommands<'a> = Vec<ExecutedCommand<'a>>;

/// The command has had no effect here, and is left to the router.
struct MustRoute;

/// Why a command has no result in the buffer.
enum NoResult {
    Declined,
    Rejected(ServiceError),
}

/// The commands of a batch that have been executed here.
pub(super) struct LocalBatch<'a> {
    node: LocalNode<'a>,
    client: &'a CacheClient,
    items: &'a [Result<BatchItem<'a>, ServiceError>],
    started_at: Time,
    timeout: Duration,
    /// The keys with a command that may wait or be retried. A later one on such a key is routed, because it must not
    /// execute if the first fails. `None` if the batch only reads.
    waiting_keys: Option<HashSet<&'a [u8], foldhash::fast::RandomState>>,
    executed: Vec<ExecutedCommand<'a>>,
    /// Sorted by `ExecutedCommand::index`. Kept apart, as are the rejections, so that commands without one stay small.
    request_ids: Vec<(usize, RequestId)>,
    rejections: BTreeMap<usize, ServiceError>,
    near_guards: Vec<NearRequestGuard<'a>>,
    /// By partition.
    admitted: Vec<bool>,
    conclusions: Vec<(PartitionId, Conclusion)>,
}

/// The commands whose results in the buffer do not stand.
pub(super) struct Corrections {
    /// The positions of the unconfirmed commands. Those without an outcome only read, and must be routed.
    pub(super) discarded: Vec<usize>,
    pub(super) outcomes: Outcomes,
}

impl<'a> LocalBatch<'a> {
    /// Executes commands until their results exceed `max_bytes`. The results must not be shown before `finish` has
    /// returned. Returns `None` if all commands must be routed.
    pub(super) fn start(
        node: LocalNode<'a>,
        client: &'a CacheClient,
        items: &'a [Result<BatchItem<'a>, ServiceError>],
        max_bytes: usize,
        results: &mut BatchResults<'_>,
    ) -> Option<Self> {
        let started_at = node.server.now();
        let timeout = WriteLimit::remaining(started_at, client.write_timeout);

        // The routed path rejects the writes, and serves the reads.
        if timeout.is_zero() {
            return None;
        }

        let has_writes = items.iter().flatten().any(|item| !item.command.is_read_only());
        let mut batch = Self {
            node,
            client,
            items,
            started_at,
            timeout,
            waiting_keys: has_writes.then(HashSet::default),
            executed: Vec::with_capacity(items.len()),
            request_ids: Vec::new(),
            rejections: BTreeMap::new(),
            near_guards: Vec::new(),
            admitted: vec![false; usize::from(client.partition_count()?.get())],
            conclusions: Vec::new(),
        };
        let partitions = batch.execute_all(max_bytes, results);

        let now = batch.node.server.now();
        for partition in partitions.into_iter().flatten() {
            let id = partition.local.execution.grant().partition;
            batch.admitted[id.index()] = true;

            if let Some(conclusion) = partition.conclude(now, started_at + timeout) {
                batch.conclusions.push((id, conclusion));
            }
        }

        Some(batch)
    }

    /// Whether `finish` has anything to wait for.
    pub(super) fn is_waiting(&self) -> bool {
        !self.conclusions.is_empty()
    }

    /// Whether commands on the key may have been executed here, so that no other may be routed before `finish`.
    pub(super) fn covers(&self, key: &[u8]) -> bool {
        self.admitted.get(self.node.router.partition(key).index()) == Some(&true)
    }

    /// Waits until the partitions are confirmed, and retries the writes of those that are not.
    pub(super) async fn finish(mut self) -> Corrections {
        // The server drives the waits, so awaiting them in turn takes as long as the slowest.
        let mut failures = BTreeMap::new();
        for (id, conclusion) in std::mem::take(&mut self.conclusions) {
            if let Err(failure) = conclusion.await {
                failures.insert(id, failure.cause().to_owned());
            }
        }

        let mut unconfirmed = self.take_unconfirmed(&failures);
        let discarded = unconfirmed.values().flatten().map(|executed| executed.index).collect();
        self.observe();

        unconfirmed.retain(|_, commands| commands.iter().any(|executed| !executed.item.command.is_read_only()));
        let mut retries = Vec::new();
        for (key, commands) in &unconfirmed {
            retries.push(self.retry_key(commands, &failures[&self.node.router.partition(key)]));
        }
        let retried: Vec<_> = stream::iter(retries).buffer_unordered(CONCURRENT_RETRIES_MAX).collect().await;

        let rejected = self.rejections.into_iter().map(|(index, error)| (index, Err(CallError::Service(error))));
        Corrections { discarded, outcomes: rejected.chain(retried.into_iter().flatten()).collect() }
    }

    /// Returns an entry for each partition that has a command, which is `None` if it was not admitted.
    fn execute_all(&mut self, max_bytes: usize, results: &mut BatchResults<'_>) -> Vec<Option<AdmittedPartition<'a>>> {
        // For each partition, its position in `partitions` plus one.
        let mut positions = vec![0_u32; self.admitted.len()];
        let mut partitions = Vec::with_capacity(positions.len().min(self.items.len()));

        for (index, item) in self.items.iter().enumerate() {
            let Ok(item) = item else { continue };
            if results.local_bytes() > max_bytes {
                break;
            }

            let id = self.node.router.partition(&item.key);
            let Some(position) = positions.get_mut(id.index()) else { break };
            if *position == 0 {
                partitions.push(self.node.admit(id).map(AdmittedPartition::new));
                *position = partitions.len() as u32;
            }

            if let Some(partition) = &mut partitions[*position as usize - 1]
                && partition.is_open
                && let Err(MustRoute) = self.execute(partition, index, item, results)
            {
                partition.is_open = false;
            }
        }

        results.end_local();
        partitions
    }

    /// Executes one command, and records its result or its rejection.
    #[inline]
    fn execute(
        &mut self,
        partition: &mut AdmittedPartition<'a>,
        index: usize,
        item: &'a BatchItem<'a>,
        results: &mut BatchResults<'_>,
    ) -> Result<(), MustRoute> {
        let command = &item.command;
        if !has_bounded_cost(command) {
            return Err(MustRoute);
        }

        let level = item.consistency(self.client).unwrap_or(partition.local.replicas.consistency);
        if *partition.level.get_or_insert(level) != level {
            return Err(MustRoute);
        }

        let given_id = item.request_id(self.client, index).map_err(|_| MustRoute)?;
        partition.claims_keys |= level != Consistency::Eventual || given_id.is_some();
        if partition.claims_keys && !self.claim_key(&item.key) {
            return Err(MustRoute);
        }

        let resend = self.node.resend(command, level, given_id, self.started_at);
        let call = LocalCall { key: &item.key, command, level, resend, timeout: self.timeout };

        if self.client.near.is_some() {
            self.near_guards.extend(self.client.invalidate_near_on_drop(&Bytes::copy_from_slice(&item.key)));
        }

        let span = self.node.span(&partition.local, command);
        let origin = ResponseOrigin {
            node: self.node.server.node_name(),
            partition: partition.local.execution.grant().partition,
            replicas: ReplicationState::ONE,
        };

        let result = results.write_local(index, |buffer| {
            let start = buffer.len();
            let buffer = RefCell::new(buffer);
            let encode = |response: &CacheResponse<'_>| {
                let buffer = &mut **buffer.borrow_mut();
                buffer.truncate(start);
                json::write_response(buffer, command, &response.without_tags(), &origin);
                Ok(Bytes::new())
            };

            let Some(applied) = self.node.attempt(&partition.local, &call, &span, &encode) else {
                return Err(NoResult::Declined);
            };
            partition.wait = partition.wait.max(applied.replica_wait());

            self.node.executor.unconfirmed_result(applied).map_err(NoResult::Rejected)
        });

        match result {
            Ok(()) => {}
            Err(NoResult::Declined) => return Err(MustRoute),
            Err(NoResult::Rejected(error)) => {
                span.record_error(&error.code);
                partition.is_open = !stops_key(&error.code);
                self.rejections.insert(index, error);
            }
        }

        if let Resend::Once(Some(id)) = resend {
            self.request_ids.push((index, id));
        }

        self.executed.push(ExecutedCommand { index, item });
        Ok(())
    }

    /// Returns false if an earlier command has claimed the key.
    fn claim_key(&mut self, key: &'a [u8]) -> bool {
        let Some(keys) = &mut self.waiting_keys else { return true };
        if keys.is_empty() {
            keys.reserve(self.items.len());
        }

        keys.insert(key)
    }

    /// Takes the executed commands of the failed partitions, by key.
    fn take_unconfirmed(&mut self, failures: &BTreeMap<PartitionId, String>) -> BTreeMap<&'a [u8], KeyCommands<'a>> {
        let mut by_key = BTreeMap::<_, KeyCommands<'a>>::new();
        if failures.is_empty() {
            return by_key;
        }

        let router = self.node.router;
        let has_failed = |key: &[u8]| failures.contains_key(&router.partition(key));
        for executed in self.executed.extract_if(.., |executed| has_failed(&executed.item.key)) {
            self.rejections.remove(&executed.index);
            by_key.entry(&*executed.item.key).or_default().push(executed);
        }

        by_key
    }

    /// Retries a key's unconfirmed command. If it has several, their outcomes are unknown, because the retry of one
    /// could see the effect of a later one.
    async fn retry_key(&self, commands: &KeyCommands<'a>, reason: &str) -> Outcomes {
        let mut outcomes = Outcomes::new();

        for &ExecutedCommand { index, item } in commands {
            let resend = if commands.len() == 1 { self.resend_of(index, item) } else { Resend::Never };
            outcomes.insert(index, self.resume(item, resend, reason).await);
        }

        outcomes
    }

    fn resend_of(&self, index: usize, item: &BatchItem<'_>) -> Resend {
        match self.request_ids.binary_search_by_key(&index, |(index, _)| *index) {
            Ok(position) => Resend::Once(Some(self.request_ids[position].1)),
            Err(_) if item.command.is_idempotent() => Resend::Read,
            Err(_) => Resend::Never,
        }
    }

    async fn resume(&self, item: &BatchItem<'_>, resend: Resend, reason: &str) -> Result<Reply, CallError> {
        let LocalNode { router, server, .. } = self.node;
        let operation = item.command.name();
        let failure = Refusal::Unknown(reason.to_owned());
        server.observe_rejection(operation, router.partition(&item.key), &failure, server.now().since(self.started_at));

        let payload = encode_command(&item.command, item.consistency(self.client), 0)?;
        let options = CallOptions { timeout: self.timeout, resend };

        Box::pin(router.resume_local(self.started_at, &item.key, operation, payload, options, failure)).await
    }

    /// Reports the confirmed commands to the node's observer.
    fn observe(&self) {
        let LocalNode { router, server, .. } = self.node;
        let elapsed = server.now().since(self.started_at) / self.executed.len().max(1) as u32;

        // Names are slow to compare.
        let mut successes = Vec::<(Discriminant<Command<'_>>, &str, u64)>::new();

        for ExecutedCommand { index, item: BatchItem { key, command, .. } } in &self.executed {
            if let Some(error) = self.rejections.get(index) {
                let rejection = Refusal::Service(error.clone());
                server.observe_rejection(command.name(), router.partition(key), &rejection, elapsed);
                continue;
            }

            match successes.iter_mut().find(|(kind, ..)| *kind == discriminant(command)) {
                Some((.., count)) => *count += 1,
                None => successes.push((discriminant(command), command.name(), 1)),
            }
        }

        for (_, operation, count) in successes {
            server.observer().answered_many(operation, "ok", elapsed, count);
        }
    }
}

impl<'a> AdmittedPartition<'a> {
    fn new(local: LocalPartition<'a>) -> Self {
        let claims_keys = local.execution.grant().log().is_some_and(|log| log.has_write_ahead_log());

        Self { local, is_open: true, claims_keys, level: None, wait: None }
    }

    #[inline]
    fn conclude(self, now: Time, deadline: Time) -> Option<Conclusion> {
        let grant = self.local.execution.grant();

        let wait = self.wait.filter(|wait| !wait.is_over(grant)).map(|wait| {
            let grant = grant.clone();
            with_trace_context(sampled_context(), async move { wait.complete(&grant).await }).boxed()
        });

        self.local.execution.conclude_local(wait, now, deadline)
    }
}

/// Whether the command's cost is bounded by its own size and that of its result. The others replicate the whole entry,
/// so a batch of them needs the backpressure and the deadline of routed requests.
fn has_bounded_cost(command: &Command<'_>) -> bool {
    !matches!(command, Command::Append { .. } | Command::Merge { .. } | Command::Touch { .. } | Command::Persist { .. })
}
