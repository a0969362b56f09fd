//! Classifies the outcome of one call attempt: done, definitely not executed, or possibly executed.

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;

use super::bus::{Message, RequestError};
use super::call::{CallError, Reply};
use super::envelope::{ReplyHead, open};
use super::server::Refusal;
use crate::service::{NOT_ENOUGH_REPLICAS, ServiceError};
use crate::types::PartitionId;
use crate::types::guard::{self, Guard};

/// A request that is awaiting its response.
pub(super) type Asking = BoxFuture<'static, Result<Message, RequestError>>;

/// Earlier attempts that may still get a response. Allocated lazily, because most calls have none.
#[derive(Default)]
pub(super) struct EarlierSendings(Option<FuturesUnordered<Asking>>);

impl EarlierSendings {
    pub(super) fn push(&mut self, asking: Asking) {
        self.0.get_or_insert_default().push(asking);
    }

    /// The next outcome of an earlier attempt. Returns `None` immediately if there are none.
    pub(super) async fn next(&mut self) -> Option<Result<Message, RequestError>> {
        self.0.as_mut()?.next().await
    }
}

/// The outcome of one attempt.
pub(super) enum Try {
    Done(Result<Reply, CallError>),
    /// Not executed; may be retried.
    Again(String),
    /// Not executed: too few replicas are in sync.
    TooFewCopies(ServiceError),
    /// Rejected by the service.
    Refused(ServiceError),
    /// Not executed: a limit was reached.
    Overloaded(String),
    /// The receiver reported that the request may have been executed.
    Unsure(String),
    /// No response: the request may have been executed.
    Silent(String),
}

pub(super) fn unknown(partition: PartitionId, reason: String) -> CallError {
    CallError::Unknown { partition, reason }
}

pub(super) fn silent(reason: String) -> Try {
    if guard::holds(Guard::RetryOnlyUnexecuted) { Try::Silent(reason) } else { Try::Again(reason) }
}

pub(super) fn refused(refusal: Refusal) -> Try {
    match refusal {
        Refusal::Unknown(reason) if !guard::holds(Guard::RetryOnlyUnexecuted) => Try::Again(reason),
        Refusal::NotExecuted(reason) => Try::Again(reason),
        Refusal::Service(error) if error.code == NOT_ENOUGH_REPLICAS => Try::TooFewCopies(error),
        Refusal::Service(error) => Try::Refused(error),
        Refusal::Overloaded(reason) => Try::Overloaded(reason),
        Refusal::Unknown(reason) => Try::Unsure(reason),
    }
}

pub(super) fn read_reply(partition: PartitionId, message: &Message) -> Try {
    match open::<ReplyHead>(&message.payload) {
        Ok((ReplyHead::Ok { node, epoch }, payload)) => Try::Done(Ok(Reply { partition, node, epoch, payload })),
        Ok((ReplyHead::Service(error), _)) => refused(Refusal::Service(error)),
        Ok((ReplyHead::NotExecuted(reason), _)) => Try::Again(reason),
        Ok((ReplyHead::Overloaded(reason), _)) => refused(Refusal::Overloaded(reason)),
        Ok((ReplyHead::Unknown(reason), _)) => refused(Refusal::Unknown(reason)),
        Err(error) => Try::Done(Err(unknown(partition, error.to_string()))),
    }
}
