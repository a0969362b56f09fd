//! What a routed call answers: a reply with who gave it, or an error that says whether it was executed.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use serde::de::DeserializeOwned;

use crate::service::ServiceError;
use crate::types::{Epoch, ErrorCode, Executed, NodeName, PartitionCount, PartitionId, ReadFrom, RequestId};

/// What a plain client calls its request: sent again under the same name, it is executed once.
pub(crate) const REQUEST_ID_HEADER: &str = "Nats-Ring-Request-Id";
/// How long a read waits for an answer where nothing else is said.
pub const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a write waits for an answer where nothing else is said.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// An answer from the owner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reply {
    /// The key's partition.
    pub partition: PartitionId,
    /// Who answered.
    pub node: NodeName,
    /// At which epoch.
    pub epoch: Epoch,
    /// The service's answer.
    pub payload: Bytes,
}

impl Reply {
    /// The answer, where it is JSON.
    ///
    /// # Errors
    /// [`CallError::Unknown`] where it is not what is expected: the call was executed.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, CallError> {
        serde_json::from_slice(&self.payload).map_err(|error| CallError::Unknown {
            partition: self.partition,
            reason: format!("cannot decode the response from {}: {error}", self.node),
        })
    }
}

/// Why a call has no answer. Everything but [`CallError::Unknown`] was surely not executed or was answered by the service.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// Not executed: no owner could be reached within the caller's time.
    #[error("not executed: partition {partition} could not be served within {waited:?}: {reason}; safe to retry")]
    Unavailable {
        /// Of the key.
        partition: PartitionId,
        /// How long it was tried.
        waited: Duration,
        /// What stood in the way last.
        reason: String,
    },
    /// Not executed: a bound was reached.
    #[error("not executed: partition {partition} is overloaded: {reason}; retry later")]
    Overloaded {
        /// Of the key.
        partition: PartitionId,
        /// Which bound.
        reason: String,
    },
    /// Sent to the owner and not answered: it may have been executed.
    #[error(
        "outcome unknown: {reason} (partition {partition}); the request may have been executed, so check its effect \
         before retrying"
    )]
    Unknown {
        /// Of the key.
        partition: PartitionId,
        /// What happened.
        reason: String,
    },
    /// Not executed: the request does not fit a message.
    #[error(
        "not executed: request of {size} bytes exceeds the limit of {limit} bytes; send less data or raise the NATS \
         server's max_payload"
    )]
    TooLarge {
        /// Its size with all that goes around it.
        size: usize,
        /// The limit.
        limit: usize,
    },
    /// The service's own refusal or failure.
    #[error(transparent)]
    Service(#[from] ServiceError),
}

impl CallError {
    /// Short and stable, for programs.
    pub fn code(&self) -> &str {
        match self {
            Self::Unavailable { .. } => ErrorCode::Unavailable.as_str(),
            Self::Overloaded { .. } => ErrorCode::Overloaded.as_str(),
            Self::Unknown { .. } => ErrorCode::Unknown.as_str(),
            Self::TooLarge { .. } => ErrorCode::TooLarge.as_str(),
            Self::Service(error) => &error.code,
        }
    }

    /// Whether it was surely not executed, and may be if it is asked for again soon.
    pub fn is_retryable(&self) -> bool {
        ErrorCode::named(self.code()).is_some_and(|code| code.executed() == Executed::NotNow)
    }
}

/// For a service that calls others while it answers.
impl From<CallError> for ServiceError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Service(error) => error,
            other => Self::new(other.code(), other.to_string()),
        }
    }
}

/// Whether a call that was sent and not answered may be sent again, with its outcome unknown until then.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Resend {
    /// It may not: executed twice, it would do harm.
    #[default]
    Never,
    /// It only reads.
    Read,
    /// The service knows what it has executed by [`Request::once`](crate::service::Request::once) and answers that again.
    /// `None` has a name drawn.
    Once(Option<RequestId>),
}

/// How a call is made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct How {
    /// How long it may take altogether.
    pub timeout: Duration,
    /// What is done where no answer comes.
    pub resend: Resend,
}

/// One of several calls that are made together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OneCall {
    /// The key, raw; empty where a whole partition is asked.
    pub key: Bytes,
    /// Which one is asked; `None`: that of the key.
    pub partition: Option<PartitionId>,
    /// What to do.
    pub operation: String,
    /// The rest, in the service's native form.
    pub payload: Bytes,
    /// What is done where no answer comes.
    pub resend: Resend,
}

/// Calls that are made at a time where they cannot be made together.
const AT_ONCE: usize = 32;

/// Whoever can route a call to a key's owner.
#[async_trait]
pub trait Caller: Send + Sync + 'static {
    /// Routes a request in the service's native form to the owner of `key`; retries what surely was not executed
    /// until `timeout` is over.
    async fn call(&self, key: Bytes, operation: &str, payload: Bytes, timeout: Duration) -> Result<Reply, CallError>;

    /// The same; what is not answered is sent again where `how` allows it. By default it is not.
    async fn call_with(&self, key: Bytes, operation: &str, payload: Bytes, how: How) -> Result<Reply, CallError> {
        self.call(key, operation, payload, how.timeout).await
    }

    /// A read that others than the owner may answer; then with how much older than the owner's answer theirs may be. By default the owner
    /// alone is asked.
    async fn read_from(
        &self,
        key: Bytes,
        operation: &str,
        payload: Bytes,
        (from, timeout): (ReadFrom, Duration),
    ) -> Result<(Reply, Option<Duration>), CallError> {
        let _ = from;
        let reply = self.call_with(key, operation, payload, How { timeout, resend: Resend::Read }).await?;
        Ok((reply, None))
    }

    /// How many partitions there are to be asked, where it is known. Who says so takes [`OneCall::partition`] into account.
    fn partitions(&self) -> Option<PartitionCount> {
        None
    }

    /// The partition of a key, where it is known.
    fn partition_of(&self, key: &[u8]) -> Option<PartitionId> {
        let _ = key;
        None
    }

    /// Whether this process owns the partition: what it asks of it costs no message.
    fn owns(&self, partition: PartitionId) -> bool {
        let _ = partition;
        false
    }

    /// Several calls, with their outcomes in the same order. Those of one owner go to it in one message, where that can be; in which order
    /// they are executed is not said. By default each is made by itself.
    async fn call_many(&self, calls: Vec<OneCall>, timeout: Duration) -> Vec<Result<Reply, CallError>> {
        let each = calls.into_iter().map(|OneCall { key, operation, payload, resend, .. }| async move {
            self.call_with(key, &operation, payload, How { timeout, resend }).await
        });
        futures::stream::iter(each).buffered(AT_ONCE).collect().await
    }
}
