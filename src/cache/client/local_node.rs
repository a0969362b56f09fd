//! Makes the first attempt of a command as a function call, if the client's own node owns the key.
//!
//! The command meets the same `Execution` and `Executor` as a routed one, but is not encoded. The router takes over if
//! the command cannot start at once, or if its attempt is not confirmed. Start at `LocalNode::attempt`.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use crate::cache::engine::executor::{AppliedCommand, CommandCall, Executor, native_dedup_key};
use crate::cache::model::consistency::replica_status;
use crate::cache::protocol::command::{Command, Encode};
use crate::rpc::server::{BorrowedExecution, OwnerSpan, Server};
use crate::rpc::trace::sampled_context;
use crate::rpc::{Resend, Router};
use crate::service::ReplicationState;
use crate::types::{Consistency, DedupInfo, PartitionId, RequestId, Time};

/// The node in this process, for the duration of one command or batch.
pub(super) struct LocalNode<'a> {
    pub(super) router: &'a Router,
    pub(super) server: &'a Arc<Server>,
    pub(super) executor: &'a Executor,
    /// Set if the owner's spans are recorded.
    trace: Option<String>,
    /// The encoded command, from which a request's fingerprint is computed.
    scratch: Vec<u8>,
}

/// A partition on which the caller may execute.
pub(super) struct LocalPartition<'a> {
    pub(super) execution: BorrowedExecution<'a>,
    pub(super) replicas: ReplicationState,
}

/// A valid command with its caller's options.
pub(super) struct LocalCall<'a> {
    pub(super) key: &'a [u8],
    pub(super) command: &'a Command<'a>,
    pub(super) level: Consistency,
    /// See `LocalNode::resend`.
    pub(super) resend: Resend,
    pub(super) timeout: Duration,
}

impl<'a> LocalNode<'a> {
    /// `None` if the node's service is not the cache itself, but wraps it.
    #[inline]
    pub(super) fn new(router: &'a Router, server: &'a Arc<Server>) -> Option<Self> {
        let hooks = server.service().builtin_hooks().fast_path?;
        let executor = hooks.local_api()?.downcast_ref()?;

        Some(Self { router, server, executor, trace: sampled_context(), scratch: Vec::new() })
    }

    #[inline(always)]
    pub(super) fn admit(&self, partition: PartitionId) -> Option<LocalPartition<'a>> {
        let execution = BorrowedExecution::admit_local(self.server, partition)?;
        let replicas = replica_status(execution.grant());

        Some(LocalPartition { execution, replicas })
    }

    /// How the command is retried. A write that does not wait for replicas needs no retry, and so no request ID, unless
    /// its caller has given one.
    #[inline]
    pub(super) fn resend(
        &self,
        command: &Command<'_>,
        level: Consistency,
        given: Option<RequestId>,
        now: Time,
    ) -> Resend {
        if command.is_idempotent() {
            return Resend::Read;
        }
        if given.is_none() && level == Consistency::Eventual {
            return Resend::Never;
        }

        Resend::Once(Some(given.unwrap_or_else(|| self.router.generate_id(now))))
    }

    #[inline]
    pub(super) fn span(&self, partition: &LocalPartition<'_>, command: &Command<'_>) -> OwnerSpan {
        OwnerSpan::begin(self.trace.as_deref(), command.name(), partition.execution.grant())
    }

    /// Executes a command. Returns `None` if it has had no effect and must be routed.
    #[inline(always)]
    pub(super) fn attempt(
        &mut self,
        partition: &LocalPartition<'_>,
        call: &LocalCall<'_>,
        span: &OwnerSpan,
        encode: &Encode<'_>,
    ) -> Option<AppliedCommand> {
        let LocalCall { key, command, level, timeout, .. } = *call;
        let grant = partition.execution.grant();

        if !command.is_read_only() {
            // Load permits and throttled writes rely on the request ID that the router gives to every write.
            let uses_permit = matches!(command, Command::GetOrLoad { .. }) || command.condition().has_permit();
            if uses_permit || grant.log().is_some_and(|log| log.is_far_ahead()) {
                return None;
            }
        }

        let mut dedup_key = None;
        if let Resend::Once(Some(id)) = call.resend {
            let dedup = DedupInfo { id, first_sent: self.server.now(), again: false };
            dedup_key = Some(native_dedup_key(dedup, command.name(), key, command, &mut self.scratch).ok()?);
        }

        let replicas = &partition.replicas;
        let call =
            CommandCall { grant, replicas, key, command, level, dedup_key: dedup_key.as_ref(), remaining: timeout };
        let execute = || {
            span.enter(
                #[inline(always)]
                || self.executor.try_execute(&call, encode),
            )
        };

        catch_unwind(AssertUnwindSafe(execute)).unwrap_or_else(|_| Some(AppliedCommand::panicked()))
    }
}
