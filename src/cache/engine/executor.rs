//! The one way into the engine, for decoded requests and for the commands of a client in this process.
//!
//! A command is executed under its partition's lock and never waits there. It returns its result together with the
//! replication that the result must wait for. The caller holds an `Execution`, which checks ownership before and after.
//! Start at `Executor::try_execute`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::context::{CommandContext, NOT_LOADED};
use super::execute::execute;
use super::load;
use super::store::CacheStore;
use crate::cache::model::condition::PRECONDITION_FAILED;
use crate::cache::model::consistency::{self, ReplicaWait};
use crate::cache::model::limits::Limits;
use crate::cache::model::rejection::RejectedRequest;
use crate::cache::protocol::command::{Command, Encode};
use crate::cache::protocol::native;
use crate::cache::storage::dedup::DedupKey;
use crate::cache::storage::stats::add;
use crate::service::{ExecutedNow, Form, Grant, ReplicationState, ServiceError};
use crate::types::{Consistency, DedupInfo, ErrorCode, Version};

/// A valid command with its options.
pub(in crate::cache) struct CommandCall<'a> {
    pub(in crate::cache) grant: &'a Grant,
    pub(in crate::cache) replicas: &'a ReplicationState,
    pub(in crate::cache) key: &'a [u8],
    pub(in crate::cache) command: &'a Command<'a>,
    pub(in crate::cache) level: Consistency,
    /// Set if the command has a request ID.
    pub(in crate::cache) dedup_key: Option<&'a DedupKey>,
    /// The time until the caller's deadline.
    pub(in crate::cache) remaining: Duration,
}

/// The settings of a backing store that affect the execution of a command.
pub(in crate::cache) struct BackedPrefix {
    pub(in crate::cache) prefix: Box<[u8]>,
    pub(in crate::cache) has_writer: bool,
    pub(in crate::cache) rejects_writes: bool,
    pub(in crate::cache) is_written_through: bool,
    /// The last part of an entry's TTL, in which it is stale.
    pub(in crate::cache) grace: Duration,
}

/// The outcome of a command, before the replicas have confirmed it.
pub(in crate::cache) struct AppliedCommand {
    /// The response, and the write that it depends on.
    pub(in crate::cache) result: Result<(Bytes, Version), RejectedRequest>,
    level: Consistency,
    is_throttled: bool,
}

/// Executes commands on this node's partitions.
pub(in crate::cache) struct Executor {
    pub(in crate::cache) store: Arc<CacheStore>,
    pub(in crate::cache) limits: Limits,
    /// Sorted by descending length.
    pub(in crate::cache) backed_prefixes: Vec<BackedPrefix>,
}

impl Executor {
    /// Executes a command on a key. Returns `None`, having changed nothing, if the command must first wait for lagging
    /// replicas, a database or another caller's load, or if it is not allowed to execute. The service then prepares it
    /// and calls `execute_prepared`.
    ///
    /// `encode` gets the response under the partition's lock. If it is called twice, the second response counts.
    #[inline(always)]
    pub(in crate::cache) fn try_execute(&self, call: &CommandCall<'_>, encode: &Encode<'_>) -> Option<AppliedCommand> {
        let CommandCall { grant, key, command, .. } = *call;
        if command.targets_partition() || is_throttled(command) && consistency::delays_writes(grant, call.remaining) {
            return None;
        }

        let mut context = CommandContext { dedup_key: call.dedup_key, ..CommandContext::new(grant, key) };
        if let Some(backed) = self.backing_of(key) {
            if backed.must_prepare(command) || !self.store.missing_stores.is_empty() {
                return None;
            }

            backed.describe(command, &mut context);
            context.refresh_grace = backed.grace;
        }

        self.check(call, &context).ok()?;

        let applied = self.apply(call, &context, encode);
        if applied.lacks_entry() {
            return None;
        }

        self.store.hot_keys.record_request(grant.partition, key, || self.store.now());
        Some(applied)
    }

    /// Executes any command, once the service has awaited its preparation. `backing_ttl` is the default TTL of a value
    /// that is written to a database.
    pub(in crate::cache) fn execute_prepared(
        &self,
        call: &CommandCall<'_>,
        backing_ttl: Option<Duration>,
        encode: &Encode<'_>,
    ) -> Result<AppliedCommand, ServiceError> {
        let mut context =
            CommandContext { dedup_key: call.dedup_key, backing_ttl, ..CommandContext::new(call.grant, call.key) };
        if let Some(backed) = self.backing_of(call.key) {
            if backed.rejects(call.command) {
                return Err(write_without_mode(call.command));
            }

            backed.describe(call.command, &mut context);
        }

        self.check(call, &context)?;
        Ok(self.apply(call, &context, encode))
    }

    /// Returns the command's result, or the wait for it if the replicas have yet to confirm it.
    #[inline(always)]
    pub(in crate::cache) fn result_or_wait(&self, grant: &Grant, applied: AppliedCommand) -> ExecutedNow {
        if applied.replica_wait().is_none_or(|wait| wait.is_over(grant)) {
            return ExecutedNow::Finished(self.unconfirmed_result(applied));
        }

        let grant = grant.clone();
        let store = Arc::clone(&self.store);

        ExecutedNow::Waiting(Box::pin(async move {
            applied.replicated(&grant).await.map(drop).inspect_err(|_| add(&store.counters.failures, 1))
        }))
    }

    /// The command's result, for a caller that awaits its `replica_wait` itself.
    #[inline]
    pub(in crate::cache) fn unconfirmed_result(&self, applied: AppliedCommand) -> Result<(), ServiceError> {
        let Err(rejected) = applied.result else { return Ok(()) };

        add(&self.store.counters.failures, 1);
        Err(rejected.error)
    }

    #[inline]
    pub(in crate::cache) fn backing_of(&self, key: &[u8]) -> Option<&BackedPrefix> {
        self.backed_prefixes.iter().find(|backed| key.starts_with(&backed.prefix))
    }

    /// Requires that enough replicas are in sync.
    #[inline(always)]
    fn check(&self, call: &CommandCall<'_>, context: &CommandContext<'_>) -> Result<(), ServiceError> {
        // A retry of an executed write must not be reported as not executed.
        if call.replicas.suffice_for(call.level) || self.store.was_executed(context) {
            return Ok(());
        }

        Err(consistency::too_few_replicas(call.grant.partition, call.replicas, call.level))
    }

    #[inline(always)]
    fn apply(&self, call: &CommandCall<'_>, context: &CommandContext<'_>, encode: &Encode<'_>) -> AppliedCommand {
        let result = execute(&self.store, context, call.command, &self.limits, encode);
        if let Err(rejected) = &result {
            self.after_rejection(call.command, context, rejected);
        }

        AppliedCommand { result, level: call.level, is_throttled: is_throttled(call.command) }
    }

    #[cold]
    fn after_rejection(&self, command: &Command<'_>, context: &CommandContext<'_>, rejected: &RejectedRequest) {
        // A loaded value was rejected. If its load permit is still held, release it so that the next caller can reload.
        if rejected.error.code == PRECONDITION_FAILED && command.value().is_some() && command.condition().has_permit() {
            load::release_rejected_permit(&self.store, context, command.condition());
        }
    }
}

impl BackedPrefix {
    /// Whether the command is a write that depends on the database. A read finds out under the partition's lock.
    fn must_prepare(&self, command: &Command<'_>) -> bool {
        !command.is_read_only() && (self.has_writer || command.needs_entry() || self.rejects(command))
    }

    fn rejects(&self, command: &Command<'_>) -> bool {
        let changes_only_ttl =
            matches!(command, Command::Touch { .. } | Command::Persist { .. } | Command::GetAndTouch { .. });

        self.rejects_writes && command.needs_backing_write() && !changes_only_ttl
    }

    fn describe(&self, command: &Command<'_>, context: &mut CommandContext<'_>) {
        context.is_backed = command.needs_entry();
        context.needs_confirmed_entry = self.is_written_through && command.observes_entry();

        if !command.needs_backing_write() {
            return;
        }

        if self.has_writer {
            context.backing_prefix_len = u16::try_from(self.prefix.len()).ok();
        } else if !self.grace.is_zero() {
            context.is_cache_only = true;
        }
    }
}

#[cold]
fn write_without_mode(command: &Command<'_>) -> ServiceError {
    ServiceError::bad_request(format!(
        "{} would not change the database, because the key's store has no mode; change the row and use evict, or set \
         the store's mode to write-through, write-behind, or read to change only the cache",
        command.name()
    ))
}

impl AppliedCommand {
    #[cold]
    pub(in crate::cache) fn panicked() -> Self {
        let error = ServiceError::outcome_unknown("the cache panicked while executing the request");

        Self { result: Err(error.into()), level: Consistency::Eventual, is_throttled: false }
    }

    /// The replication that the result may have to wait for.
    #[inline]
    pub(in crate::cache) fn replica_wait(&self) -> Option<ReplicaWait> {
        match &self.result {
            Ok((_, version)) => ReplicaWait::new(self.level, *version, self.is_throttled),
            Err(rejected) => ReplicaWait::new(self.level, rejected.based_on?, false),
        }
    }

    /// Returns the result once the replicas have the write that it depends on, if the level requires that.
    pub(in crate::cache) async fn replicated(self, grant: &Grant) -> Result<(Bytes, Version), ServiceError> {
        let replicated = match self.replica_wait() {
            Some(wait) => wait.complete(grant).await,
            None => Ok(()),
        };

        match self.result {
            Ok(response) => replicated.map(|()| response),
            Err(rejected) if replicated.is_ok() => Err(rejected.error),
            // This reports an earlier attempt's success, so it fails like one.
            Err(rejected) if rejected.error.code == ErrorCode::AnswerGone.as_str() => {
                replicated.and(Err(rejected.error))
            }
            Err(rejected) => Err(consistency::unconfirmed_rejection(grant.partition, self.level, &rejected.error)),
        }
    }

    /// Whether the command did nothing because its entry has yet to be loaded.
    #[inline]
    fn lacks_entry(&self) -> bool {
        let Err(rejected) = &self.result else { return false };

        rejected.error.code == NOT_LOADED || load::is_loading(&self.result)
    }
}

/// Whether the command waits while replicas lag. `get-or-load` is a read that at most issues a load permit.
#[inline]
pub(in crate::cache) fn is_throttled(command: &Command<'_>) -> bool {
    !command.is_read_only() && !matches!(command, Command::GetOrLoad { .. })
}

/// The key under which an owner records the command if it arrives in the native encoding.
pub(in crate::cache) fn native_dedup_key(
    dedup: DedupInfo,
    operation: &str,
    key: &[u8],
    command: &Command<'_>,
    scratch: &mut Vec<u8>,
) -> Result<DedupKey, ServiceError> {
    let value_bytes = command.value().map_or(0, |(value, _)| value.len());

    scratch.clear();
    native::append_command(scratch, command, None, value_bytes)?;

    Ok(DedupKey::new(dedup, Form::Native, operation, key, native::body(scratch)))
}
