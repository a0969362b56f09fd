//! The `Caller` trait and the results of a routed call: a reply that identifies its sender, or an error that says
//! whether the call was executed.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use serde::de::DeserializeOwned;

use crate::service::ServiceError;
use crate::service::error_facts::Verdict;
use crate::types::{
    Epoch, ErrorCode, Executed, NOT_EXECUTED, NodeName, OUTCOME_UNKNOWN, PartitionCount, PartitionId, ReadFrom,
    RequestId,
};

/// Header with a plain client's request ID. Retries with the same ID are executed only once.
pub(crate) const REQUEST_ID_HEADER: &str = "Nats-Ring-Request-Id";
/// Why a request that has waited too long is not executed.
pub(crate) const DEADLINE_PASSED: &str = "the request deadline had passed";
/// Limit on the total size of the responses to a batch. Once it is exceeded, the remaining reads fail without being
/// sent.
pub(crate) const RESPONSES_MAX_BYTES: usize = 64 * 1024 * 1024;
/// Header that marks a plain client's request as a retry of an unanswered attempt, with the milliseconds since that
/// one.
pub(crate) const RETRY_AGE_HEADER: &str = "Nats-Ring-Retry-Age-Ms";
/// Default timeout for a read.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Default timeout for a write.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// A successful response to a call, normally from the key's owner.
///
/// ```no_run
/// # async fn example(client: nats_ring::RingClient) -> Result<(), nats_ring::BoxError> {
/// let reply = client.call("user:1", "get", "").read().await?;
/// let count: u64 = reply.json()?;
/// println!("{count}, from {} at epoch {}", reply.node, reply.epoch);
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reply {
    /// The key's partition.
    pub partition: PartitionId,
    /// The node that responded.
    pub node: NodeName,
    /// The epoch at which the node owned the partition. Zero if the response was read from a replica instead.
    pub epoch: Epoch,
    /// The service's response.
    pub payload: Bytes,
}

impl Reply {
    /// Decodes the payload as JSON.
    ///
    /// # Errors
    /// [`CallError::Unknown`] if decoding fails. The call was executed nonetheless.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, CallError> {
        serde_json::from_slice(&self.payload).map_err(|error| CallError::Unknown {
            partition: self.partition,
            reason: format!("cannot decode the response from {}: {error}", self.node),
        })
    }
}

/// Why a call failed. Except for [`CallError::Unknown`], the call was either not executed or failed by the service
/// itself.
///
/// ```no_run
/// use nats_ring::CallError;
///
/// # async fn example(client: nats_ring::RingClient) -> Result<(), nats_ring::BoxError> {
/// match client.call("user:1", "add", "1").await {
///     Ok(reply) => println!("added on {}", reply.node),
///     Err(CallError::Unknown { .. }) => println!("may have been added: check before retrying"),
///     Err(error) if error.is_retryable() => println!("not added: retry soon"),
///     Err(error) => println!("failed with {}: {error}", error.code()),
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// Not executed: no owner could be reached within the caller's time.
    #[error("{NOT_EXECUTED}: partition {partition} could not be served {}: {reason}; safe to retry", within(*.waited))]
    Unavailable {
        /// The key's partition.
        partition: PartitionId,
        /// How long the call was retried.
        waited: Duration,
        /// Why the last attempt failed.
        reason: String,
    },
    /// Not executed: a limit was reached.
    #[error("{NOT_EXECUTED}: partition {partition} is overloaded: {reason}; retry later")]
    Overloaded {
        /// The key's partition.
        partition: PartitionId,
        /// The limit that was reached.
        reason: String,
    },
    /// The call was sent, but its outcome is unknown: it may have been executed.
    #[error(
        "{OUTCOME_UNKNOWN}: {reason} (partition {partition}); the request may have been executed, so check its effect \
         before retrying"
    )]
    Unknown {
        /// The key's partition.
        partition: PartitionId,
        /// Why the outcome is unknown.
        reason: String,
    },
    /// Not executed: the request does not fit a message, or is a read in a batch whose responses are over their limit.
    #[error("{NOT_EXECUTED}: {}", describe_too_large(*.size, *.limit))]
    TooLarge {
        /// The request's size, including its envelope, or the size of the batch's responses.
        size: usize,
        /// The limit.
        limit: usize,
    },
    /// The service rejected the request or failed.
    #[error(transparent)]
    Service(#[from] ServiceError),
}

fn describe_too_large(size: usize, limit: usize) -> String {
    // A request's limit is the server's `max_payload`, which is at most this large.
    if limit == RESPONSES_MAX_BYTES {
        return format!(
            "{size} bytes exceed the limit of {limit} bytes for a message or for the responses to a batch; read fewer \
             keys at once, or send less data"
        );
    }

    format!(
        "request of {size} bytes exceeds the limit of {limit} bytes; send less data or raise the NATS server's \
         max_payload"
    )
}

impl CallError {
    /// A short, stable, machine-readable error code.
    pub fn code(&self) -> &str {
        match self {
            Self::Unavailable { .. } => ErrorCode::Unavailable.as_str(),
            Self::Overloaded { .. } => ErrorCode::Overloaded.as_str(),
            Self::Unknown { .. } => ErrorCode::Unknown.as_str(),
            Self::TooLarge { .. } => ErrorCode::TooLarge.as_str(),
            Self::Service(error) => &error.code,
        }
    }

    /// Whether the call was definitely not executed and may succeed if retried soon.
    pub fn is_retryable(&self) -> bool {
        ErrorCode::named(self.code()).is_some_and(|code| code.executed() == Executed::NotNow)
    }
}

/// Lets a service propagate errors from calls that it makes while handling a request.
impl From<CallError> for ServiceError {
    fn from(error: CallError) -> Self {
        let verdict = match error {
            CallError::Service(error) => return error,
            CallError::Unknown { .. } => Verdict::OutcomeUnknown,
            CallError::Unavailable { .. } | CallError::Overloaded { .. } | CallError::TooLarge { .. } => {
                Verdict::NotExecuted
            }
        };

        let mut converted = Self::new(error.code(), error.to_string());
        converted.facts.verdict = Some(verdict);
        converted.facts.is_safe_to_retry = matches!(error, CallError::Unavailable { .. });
        converted
    }
}

/// The retry policy: whether a call with an unknown outcome may be retried. See [`CallOptions`] for an example.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Resend {
    /// Never retry: executing the call twice would be harmful.
    #[default]
    Never,
    /// The call only reads, so retrying is safe.
    Read,
    /// The service deduplicates by [`Request::once`](crate::service::Request::once) and replays its response. With
    /// `None`, a request ID is generated.
    Once(Option<RequestId>),
}

/// Options for a call.
///
/// ```no_run
/// use std::time::Duration;
///
/// use nats_ring::Caller;
/// use nats_ring::rpc::{CallOptions, Resend};
///
/// # async fn example(client: nats_ring::RingClient) -> Result<(), nats_ring::BoxError> {
/// let options = CallOptions { timeout: Duration::from_secs(1), resend: Resend::Read };
/// let reply = client.call_with("user:1".into(), "get", "".into(), options).await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CallOptions {
    /// Time limit for the whole call, including retries.
    pub timeout: Duration,
    /// Whether to retry if no response arrives.
    pub resend: Resend,
}

/// One call in a batch.
///
/// ```no_run
/// use std::time::Duration;
///
/// use nats_ring::rpc::{OneCall, Resend};
/// use nats_ring::{Bytes, Caller};
///
/// # async fn example(client: nats_ring::RingClient) -> Result<(), nats_ring::BoxError> {
/// let get = |key: &'static str| OneCall {
///     key: key.into(),
///     partition: None,
///     operation: "get".to_owned(),
///     payload: Bytes::new(),
///     resend: Resend::Read,
/// };
/// let results = client.call_many(vec![get("user:1"), get("user:2")], Duration::from_secs(5)).await;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OneCall {
    /// The raw key; empty if the call addresses a whole partition.
    pub key: Bytes,
    /// The target partition, or `None` for the key's partition.
    pub partition: Option<PartitionId>,
    /// The operation's name.
    pub operation: String,
    /// The request body, in the service's native form.
    pub payload: Bytes,
    /// Whether to retry if no response arrives.
    pub resend: Resend,
}

/// Concurrency limit for calls that cannot be batched.
const MAX_CONCURRENT_CALLS: usize = 32;

/// Routes calls to the owners of keys.
///
/// Accept a `Caller` in code that should work both on a node and in a [`RingClient`](crate::RingClient):
///
/// ```
/// use std::time::Duration;
///
/// use nats_ring::{Bytes, CallError, Caller};
///
/// async fn increment(caller: &dyn Caller, key: Bytes) -> Result<u64, CallError> {
///     caller.call(key, "add", Bytes::from("1"), Duration::from_secs(5)).await?.json()
/// }
/// ```
#[async_trait]
pub trait Caller: Send + Sync + 'static {
    /// Routes a request in the service's native form to the owner of `key`. Attempts that were definitely not executed
    /// are retried until `timeout`.
    async fn call(&self, key: Bytes, operation: &str, payload: Bytes, timeout: Duration) -> Result<Reply, CallError>;

    /// Like `call`, but also retries after a missing response if `options` allow it. The default implementation
    /// never does.
    async fn call_with(
        &self,
        key: Bytes,
        operation: &str,
        payload: Bytes,
        options: CallOptions,
    ) -> Result<Reply, CallError> {
        self.call(key, operation, payload, options.timeout).await
    }

    /// A read that a replica may serve. If one does, also returns an upper bound on its staleness. The default
    /// implementation reads only from the owner.
    async fn read_from(
        &self,
        key: Bytes,
        operation: &str,
        payload: Bytes,
        (from, timeout): (ReadFrom, Duration),
    ) -> Result<(Reply, Option<Duration>), CallError> {
        let _ = from;
        let reply = self.call_with(key, operation, payload, CallOptions { timeout, resend: Resend::Read }).await?;
        Ok((reply, None))
    }

    /// The number of partitions, if known. An implementation that returns `Some` must honour [`OneCall::partition`].
    fn partitions(&self) -> Option<PartitionCount> {
        None
    }

    /// The partition of a key, if known.
    fn partition_of(&self, key: &[u8]) -> Option<PartitionId> {
        let _ = key;
        None
    }

    /// Whether this process owns the partition, so that calls to it need no message.
    fn owns(&self, partition: PartitionId) -> bool {
        let _ = partition;
        false
    }

    /// The `Router` of the node that makes the calls, through which a typed client reaches its own partitions directly.
    fn local_router(&self) -> Option<&dyn std::any::Any> {
        None
    }

    /// Like `local_router`, for a client that is not a node.
    fn client_router(&self) -> Option<std::sync::Arc<dyn std::any::Any + Send + Sync>> {
        None
    }

    /// Makes several calls and returns their results in the same order. Calls to one owner share a message where
    /// possible. The order of execution is unspecified. The default implementation makes each call separately.
    async fn call_many(&self, calls: Vec<OneCall>, timeout: Duration) -> Vec<Result<Reply, CallError>> {
        let requests = calls.into_iter().map(|OneCall { key, operation, payload, resend, .. }| async move {
            self.call_with(key, &operation, payload, CallOptions { timeout, resend }).await
        });

        futures::stream::iter(requests).buffered(MAX_CONCURRENT_CALLS).collect().await
    }

    /// Like `call_many`, but starts no further call once the responses exceed `max_bytes`. The result of such a call is
    /// `None`, and it had no effect. At least one call gets a result. The default implementation makes all calls.
    async fn call_many_within(
        &self,
        calls: &[OneCall],
        timeout: Duration,
        max_bytes: usize,
    ) -> Vec<Option<Result<Reply, CallError>>> {
        let _ = max_bytes;
        self.call_many(calls.to_vec(), timeout).await.into_iter().map(Some).collect()
    }
}

/// A request can use up all its time before it is routed, such as while its node starts, or be refused at once.
fn within(waited: Duration) -> String {
    if waited < Duration::from_millis(10) { "in time".to_owned() } else { format!("within {waited:?}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_without_time_for_an_attempt_does_not_report_a_wait_of_zero() {
        let partition = PartitionId::new(7);
        let message = |waited| CallError::Unavailable { partition, waited, reason: "no owner".to_owned() }.to_string();

        assert!(message(Duration::from_micros(8)).contains("could not be served in time: no owner"));
        assert!(message(Duration::from_secs(2)).contains("could not be served within 2s: no owner"));
    }

    #[test]
    fn oversized_responses_to_a_batch_are_not_blamed_on_the_request() {
        let message = |limit| CallError::TooLarge { size: limit + 1, limit }.to_string();
        assert!(message(RESPONSES_MAX_BYTES).contains("read fewer keys"));
        assert!(!message(RESPONSES_MAX_BYTES).contains("max_payload") && message(1024).contains("max_payload"));
    }
}
