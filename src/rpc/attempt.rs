//! Sorts what came of one try of a call: done, surely not executed, or perhaps executed.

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

/// A request that was sent, until its answer.
pub(super) type Asking = BoxFuture<'static, Result<Message, RequestError>>;

/// Sendings that may still be answered. Most calls have none, and allocate nothing for them.
#[derive(Default)]
pub(super) struct EarlierSendings(Option<FuturesUnordered<Asking>>);

impl EarlierSendings {
    pub(super) fn push(&mut self, asking: Asking) {
        self.0.get_or_insert_default().push(asking);
    }

    /// `None` at once where there is none.
    pub(super) async fn next(&mut self) -> Option<Result<Message, RequestError>> {
        self.0.as_mut()?.next().await
    }
}

/// What came of one try.
pub(super) enum Try {
    Done(Result<Reply, CallError>),
    /// Surely not executed.
    Again(String),
    /// Surely not executed: for want of copies.
    TooFewCopies(ServiceError),
    /// Refused by the service.
    Refused(ServiceError),
    /// Surely not executed: a bound was reached.
    Overloaded(String),
    /// May have been executed, as who was asked says.
    Unsure(String),
    /// May have been executed: nobody says anything.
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
