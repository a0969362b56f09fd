//! One attempt of a call, and its outcome: done, definitely not executed, or possibly executed.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;

use super::retry::AttemptPath;
use crate::rpc::routes::{LinkDenial, PreparedRoute};
use crate::rpc::server::{Refusal, Server};
use crate::rpc::wire::envelope::{ReplyHead, open};
use crate::rpc::wire::subject::Intent;
use crate::rpc::wire::{CallError, Message, QueuedRequest, Reply, RequestError};
use crate::service::{NOT_ENOUGH_REPLICAS, ServiceError};
use crate::types::guard::{self, Guard};
use crate::types::{PartitionId, Time};

/// A request that is awaiting its response.
pub(super) type ResponseFuture = BoxFuture<'static, Result<Message, RequestError>>;

/// Earlier attempts that may still get a response. Allocated lazily, because most calls have none.
#[derive(Default)]
pub(super) struct EarlierAttempts(Option<FuturesUnordered<ResponseFuture>>);

impl EarlierAttempts {
    pub(super) fn push(&mut self, response: ResponseFuture) {
        self.0.get_or_insert_default().push(response);
    }

    /// The next outcome of an earlier attempt. Returns `None` immediately if there are none.
    pub(super) async fn next(&mut self) -> Option<Result<Message, RequestError>> {
        self.0.as_mut()?.next().await
    }
}

/// An attempt that has been started.
pub(super) enum StartedAttempt {
    Ended(AttemptOutcome),
    /// To be submitted to this process's server.
    Local(Arc<Server>),
    Remote(RemoteAttempt),
    /// To be sent once the link to the owner admits it.
    Held(Arc<PreparedRoute>),
}

/// An attempt on another node.
pub(super) struct RemoteAttempt {
    pub(super) route: Arc<PreparedRoute>,
    pub(super) path: AttemptPath,
    pub(super) sent_at: Time,
    /// How long to wait before a retry, without jitter. `None` means until the deadline.
    pub(super) response_timeout: Option<Duration>,
    pub(super) request: RemoteRequest,
}

/// The request of a [`RemoteAttempt`].
pub(super) enum RemoteRequest {
    Queued(Box<dyn QueuedRequest>),
    /// To be sent with `Bus::request`.
    Unsent(Intent, Vec<u8>),
    /// Like `Unsent`, and never in a bundle.
    LongPoll(Vec<u8>),
}

/// The outcome of one attempt.
pub(super) enum AttemptOutcome {
    /// The call has its final result.
    Done(Result<Reply, CallError>),
    /// Not executed; may be retried.
    Retry(String),
    /// Not executed: the partition has left this node. Retried at once, which keeps the order of a key's calls.
    Moved(String),
    /// Not executed: too few replicas are in sync.
    TooFewReplicas(ServiceError),
    /// Rejected by the service.
    Rejected(ServiceError),
    /// Not executed: a limit was reached.
    Overloaded(String),
    /// The receiver reported that the request may have been executed.
    Unknown(String),
    /// No response: the request may have been executed.
    NoResponse(String),
}

pub(super) fn unknown_error(partition: PartitionId, reason: String) -> CallError {
    CallError::Unknown { partition, reason }
}

/// The outcome of an attempt that got no response. Only a test that disables the guard treats it as not executed.
pub(super) fn no_response(reason: String) -> AttemptOutcome {
    if guard::holds(Guard::RetryOnlyUnexecuted) {
        AttemptOutcome::NoResponse(reason)
    } else {
        AttemptOutcome::Retry(reason)
    }
}

/// Classifies a node's rejection. Only a test that disables the guard treats an unknown outcome as not executed.
pub(super) fn outcome_of_rejection(rejection: Refusal) -> AttemptOutcome {
    match rejection {
        Refusal::Unknown(reason) if !guard::holds(Guard::RetryOnlyUnexecuted) => AttemptOutcome::Retry(reason),
        Refusal::NotExecuted(reason) => AttemptOutcome::Retry(reason),
        Refusal::Service(error) if error.code == NOT_ENOUGH_REPLICAS => AttemptOutcome::TooFewReplicas(error),
        Refusal::Service(error) => AttemptOutcome::Rejected(error),
        Refusal::Overloaded(reason) => AttemptOutcome::Overloaded(reason),
        Refusal::Unknown(reason) => AttemptOutcome::Unknown(reason),
    }
}

/// The outcome of an attempt that was not sent.
pub(super) fn outcome_of_denial(denial: &LinkDenial) -> AttemptOutcome {
    match denial {
        LinkDenial::Rerouted => AttemptOutcome::Retry("the partition's owner has changed".to_owned()),
        LinkDenial::Unavailable(reason) => AttemptOutcome::Retry(reason.clone()),
        LinkDenial::Overloaded(reason) => AttemptOutcome::Overloaded(reason.clone()),
    }
}

/// Decodes and classifies a node's response. One that cannot be decoded ends the call with an unknown outcome.
pub(super) fn read_reply(partition: PartitionId, response: &Bytes) -> AttemptOutcome {
    match open::<ReplyHead>(response) {
        Ok((ReplyHead::Ok { node, epoch }, payload)) => {
            AttemptOutcome::Done(Ok(Reply { partition, node, epoch, payload }))
        }
        Ok((ReplyHead::Service(error), _)) => outcome_of_rejection(Refusal::Service(error)),
        Ok((ReplyHead::NotExecuted(reason), _)) => AttemptOutcome::Retry(reason),
        Ok((ReplyHead::Overloaded(reason), _)) => outcome_of_rejection(Refusal::Overloaded(reason)),
        Ok((ReplyHead::Unknown(reason), _)) => outcome_of_rejection(Refusal::Unknown(reason)),
        Err(error) => AttemptOutcome::Done(Err(unknown_error(partition, error.to_string()))),
    }
}
