//! A builder for a call routed by key.

use std::future::IntoFuture;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;

use crate::rpc::wire::{CallError, CallOptions, Caller, READ_TIMEOUT, Reply, Resend, WRITE_TIMEOUT};
use crate::types::RequestId;

/// A call routed by key. Await it to send it.
///
/// By default it times out after 5 s, and is not retried if its outcome is unknown.
///
/// ```no_run
/// use std::time::Duration;
///
/// # async fn example(client: nats_ring::RingClient) -> Result<(), nats_ring::BoxError> {
/// // A write that the service deduplicates, so that it is safe to retry.
/// client.call("user:1", "add", "1").once().await?;
///
/// // A read with its own time limit.
/// let reply = client.call("user:1", "get", "").read().timeout(Duration::from_secs(1)).await?;
/// # Ok(()) }
/// ```
#[must_use = "a call does nothing unless it is awaited"]
pub struct RoutedCall<'a> {
    caller: &'a dyn Caller,
    key: Bytes,
    operation: &'a str,
    payload: Bytes,
    resend: Resend,
    /// `None` for the default of the kind of call.
    timeout: Option<Duration>,
}

impl<'a> RoutedCall<'a> {
    pub(crate) fn new(caller: &'a dyn Caller, key: &[u8], operation: &'a str, payload: Bytes) -> Self {
        Self { caller, key: Bytes::copy_from_slice(key), operation, payload, resend: Resend::Never, timeout: None }
    }

    /// Marks the call as read-only: its default timeout is 5 s, and it is retried if no response arrives.
    /// A slow read can therefore run up to four times. On a stateful ring, use [`once`](Self::once) to run it once.
    pub fn read(self) -> Self {
        Self { resend: Resend::Read, ..self }
    }

    /// Makes the call idempotent: gives it a generated request ID and retries it if no response arrives. The service
    /// must deduplicate by [`Request::once`](crate::service::Request::once).
    pub fn once(self) -> Self {
        Self { resend: Resend::Once(None), ..self }
    }

    /// Like `once`, with the caller's own request ID, which it can reuse to retry the call.
    pub fn once_as(self, id: RequestId) -> Self {
        Self { resend: Resend::Once(Some(id)), ..self }
    }

    /// Sets the time limit for the whole call.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self }
    }
}

impl<'a> IntoFuture for RoutedCall<'a> {
    type Output = Result<Reply, CallError>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let default_timeout = if self.resend == Resend::Read { READ_TIMEOUT } else { WRITE_TIMEOUT };
        let options = CallOptions { timeout: self.timeout.unwrap_or(default_timeout), resend: self.resend };
        self.caller.call_with(self.key, self.operation, self.payload, options)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use async_trait::async_trait;

    use super::*;
    use crate::types::{Epoch, NodeName, PartitionId};

    /// Responds with the request's arguments.
    struct Echo;

    #[async_trait]
    impl Caller for Echo {
        async fn call(
            &self,
            key: Bytes,
            operation: &str,
            payload: Bytes,
            timeout: Duration,
        ) -> Result<Reply, CallError> {
            let payload = Bytes::from(format!("{key:?} {operation} {payload:?} {timeout:?}"));
            let partition = PartitionId::new(0);
            let node = NodeName::new("n").unwrap();

            Ok(Reply { partition, node, epoch: Epoch::ZERO, payload })
        }
    }

    #[tokio::test]
    async fn the_timeout_defaults_to_five_seconds_and_can_be_overridden() {
        let call = || RoutedCall::new(&Echo, b"k", "op", Bytes::from_static(b"p"));
        assert_eq!(call().await.unwrap().payload, "b\"k\" op b\"p\" 5s");
        assert_eq!(call().read().await.unwrap().payload, "b\"k\" op b\"p\" 5s");
        assert_eq!(call().timeout(Duration::from_millis(7)).await.unwrap().payload, "b\"k\" op b\"p\" 7ms");
        assert_eq!(call().timeout(Duration::from_millis(7)).read().await.unwrap().payload, "b\"k\" op b\"p\" 7ms");
    }
}
