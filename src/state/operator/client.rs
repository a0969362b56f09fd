//! Reads, lists, repairs and deletes the state of a stateful ring without calling its handler, and watches reads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use serde::de::DeserializeOwned;

use crate::rpc::{CallError, CallOptions, Caller, Resend, WRITE_TIMEOUT};
use crate::service::ServiceError;
use crate::state::protocol::inspection::{self, KeyPage, KeyState, ListRequest};
use crate::state::protocol::operation::InternalOperation;
use crate::state::protocol::report::KeyReport;
use crate::state::watch::cursor::Cursor;
use crate::state::watch::hub::{ReplyHub, ReplyStream};
use crate::types::RequestId;

const LIST_LIMIT_MAX: usize = 1000;
pub(in crate::state) const CONCURRENT_PARTITIONS: usize = 16;

/// Inspects, repairs and watches the state of a [stateful](crate::state) ring. It shows only committed state.
///
/// ```no_run
/// use std::sync::Arc;
///
/// use nats_ring::state::StateClient;
///
/// # async fn example(ring: nats_ring::RingClient) -> Result<(), nats_ring::BoxError> {
/// let client = StateClient::new(Arc::new(ring));
///
/// for summary in client.list("cart:", None, 100).await?.keys {
///     println!("{}: {:?}", summary.key, client.get(&summary.key).await?);
/// }
///
/// client.delete("cart:7").await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct StateClient {
    pub(in crate::state) caller: Arc<dyn Caller>,
    pub(in crate::state) timeout: Duration,
    /// `None` generates one for each change.
    request_id: Option<RequestId>,
    watches: Arc<ReplyHub>,
}

impl StateClient {
    /// Creates a client that calls through a [`Ring`](crate::Ring) or a [`RingClient`](crate::RingClient).
    pub fn new(caller: Arc<dyn Caller>) -> Self {
        let watches = ReplyHub::new(Arc::clone(&caller), WRITE_TIMEOUT);

        Self { caller, timeout: WRITE_TIMEOUT, request_id: None, watches }
    }

    /// How long each request may take, including retries; 5 s by default.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        let watches = ReplyHub::new(Arc::clone(&self.caller), timeout);

        Self { timeout, watches, ..self }
    }

    /// A client for one change, which has the caller's request ID.
    #[cfg(feature = "cli")]
    pub(crate) fn with_request_id(&self, request_id: Option<RequestId>) -> Self {
        Self { request_id, ..self.clone() }
    }

    /// Returns what the ring holds for the key, or `None` if it holds nothing. Does not wait for a running turn.
    ///
    /// # Errors
    /// [`CallError`] if the key's owner cannot be reached.
    pub async fn get(&self, key: &str) -> Result<Option<KeyState>, CallError> {
        self.call(key, InternalOperation::Get, Bytes::new(), Resend::Read).await
    }

    /// Like [`StateClient::get`], with the key's jobs, the work that waits for it, and its last turns.
    ///
    /// # Errors
    /// [`CallError`] if the key's owner cannot be reached.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: nats_ring::state::StateClient) -> Result<(), nats_ring::BoxError> {
    /// for summary in client.list_failing("", None, 100).await?.keys {
    ///     let report = client.inspect(&summary.key).await?;
    ///     println!("{}: {:?} after {:?}", summary.key, report.waiting, report.turns);
    /// }
    ///
    /// client.set("cart:7", r#"{"items":[]}"#).await?;
    /// # Ok(()) }
    /// ```
    pub async fn inspect(&self, key: &str) -> Result<KeyReport, CallError> {
        let response = self.request(key, InternalOperation::Get, Bytes::new(), Resend::Read).await?;
        let (held, report) = inspection::decode_extended::<_, String>(&response)?;
        let report = report.as_deref().map(serde_json::from_str).transpose().map_err(ServiceError::internal)?;

        Ok(KeyReport { held, ..report.unwrap_or_default() })
    }

    /// Follows the reply of one of the handler's [reads](crate::state::Stateful::reads), through moves, crashes and the
    /// key's deletion. The first reply reflects every call that returned before this one began. Later ones are in
    /// order, and skip the replies that were replaced before they were taken. Equal watches of a client and its clones
    /// share their reads.
    ///
    /// # Errors
    /// [`CallError`] if the key is invalid, `body` exceeds 4 KiB, or the owner responds that the operation is not a
    /// read. Other failures are [events](crate::state::ReplyEvent::Failed).
    ///
    /// # Examples
    /// ```no_run
    /// use futures::StreamExt;
    /// use nats_ring::state::ReplyEvent;
    ///
    /// # async fn example(client: nats_ring::state::StateClient) -> Result<(), nats_ring::BoxError> {
    /// let mut replies = client.watch("lobby", "messages", r#"{"last":20}"#).await?;
    ///
    /// while let Some(event) = replies.next().await {
    ///     match event {
    ///         ReplyEvent::Reply(json) => println!("{}", String::from_utf8_lossy(&json)),
    ///         problem => eprintln!("{problem:?}"),
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn watch(&self, key: &str, operation: &str, body: impl Into<Bytes>) -> Result<ReplyStream, CallError> {
        let mut replies = self.subscribe(key, operation, body.into(), None)?;
        replies.confirm().await?;

        Ok(replies)
    }

    /// Like [`StateClient::watch`], for a read that replies with only what follows a cursor. `cursor` is JSON, and
    /// `null` to begin with. The read gets it as the field `cursor` of its body, which must be empty or a JSON object.
    ///
    /// Once a reply is taken from the stream, its field `cursor` replaces the watch's, so no such reply is skipped. The
    /// next read runs when the key changes, or within 50 ms if the reply has `"more": true`.
    ///
    /// # Errors
    /// As [`StateClient::watch`], or if `cursor` is not JSON of up to 256 bytes, or `body` cannot take that field.
    ///
    /// # Examples
    /// ```no_run
    /// use futures::StreamExt;
    ///
    /// # async fn example(client: nats_ring::state::StateClient) -> Result<(), nats_ring::BoxError> {
    /// let mut replies = client.watch_from("lobby", "messages", "", "null").await?;
    ///
    /// while let Some(event) = replies.next().await {
    ///     println!("{event:?}; resume from {:?}", replies.cursor());
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn watch_from(
        &self,
        key: &str,
        operation: &str,
        body: impl Into<Bytes>,
        cursor: &str,
    ) -> Result<ReplyStream, CallError> {
        let mut replies = self.subscribe(key, operation, body.into(), Some(Cursor::parse(cursor.as_bytes())?))?;
        replies.confirm().await?;

        Ok(replies)
    }

    /// Like `watch`, without waiting for the owner.
    pub(crate) fn subscribe(
        &self,
        key: &str,
        operation: &str,
        body: Bytes,
        cursor: Option<Cursor>,
    ) -> Result<ReplyStream, ServiceError> {
        self.watches.subscribe(key, operation, body, cursor)
    }

    /// Replaces or creates the key's state, and keeps its timers, jobs and messages. Runs in order with the key's turns.
    ///
    /// # Errors
    /// [`CallError`] as for any call, or if `json` is invalid, null or too large.
    pub async fn set(&self, key: &str, json: &str) -> Result<(), CallError> {
        self.call(key, InternalOperation::Set, Bytes::copy_from_slice(json.as_bytes()), Resend::Once(self.request_id))
            .await
    }

    /// Deletes the key's state, cancels its timers and jobs, and returns whether it had any. Its committed messages are
    /// still published, and its waiting sends stay. Runs in order with the key's turns.
    ///
    /// # Errors
    /// [`CallError`] as for any call.
    pub async fn delete(&self, key: &str) -> Result<bool, CallError> {
        self.call(key, InternalOperation::Delete, inspection::encode(&false)?, Resend::Once(self.request_id)).await
    }

    /// Like [`StateClient::delete`], and also discards the key's unpublished messages.
    ///
    /// # Errors
    /// [`CallError`] as for any call.
    pub async fn purge(&self, key: &str) -> Result<bool, CallError> {
        self.call(key, InternalOperation::Delete, inspection::encode(&true)?, Resend::Once(self.request_id)).await
    }

    /// Discards the key's oldest unpublished message if the owner has failed to publish it, and returns whether it did.
    /// The key's state stays. Use it if no stream will ever accept that message, which holds back the later ones. If an
    /// attempt has timed out, or is in flight, a stream may have the message all the same.
    ///
    /// Without such a message, this discards the next send to the key, or else its next job result, provided that the
    /// turn has failed.
    ///
    /// # Errors
    /// [`CallError`] as for any call.
    pub async fn skip_message(&self, key: &str) -> Result<bool, CallError> {
        Ok(self.skip(key).await?.0)
    }

    /// Like `skip_message`, with the description of a skipped send or result.
    pub(crate) async fn skip(&self, key: &str) -> Result<(bool, Option<String>), CallError> {
        let response = self.request(key, InternalOperation::Skip, Bytes::new(), Resend::Once(self.request_id)).await?;

        Ok(inspection::decode_extended(&response)?)
    }

    /// Ends a waiting or running job, and returns whether there was one of this name. Unlike after
    /// [`Turn::cancel_job`](crate::state::Turn::cancel_job), the key gets the job's [result](crate::state::JobResult),
    /// which is an error. The work may still have had an effect.
    ///
    /// # Errors
    /// [`CallError`] as for any call.
    pub async fn cancel_job(&self, key: &str, name: &str) -> Result<bool, CallError> {
        self.call(key, InternalOperation::CancelJob, inspection::encode(&name)?, Resend::Once(self.request_id)).await
    }

    /// Ends the delay of a waiting job, and returns whether there was one of this name. The job then starts as soon as
    /// its operation has a free slot, and keeps its count of failed attempts.
    ///
    /// # Errors
    /// [`CallError`] as for any call.
    pub async fn retry_job(&self, key: &str, name: &str) -> Result<bool, CallError> {
        self.call(key, InternalOperation::RetryJob, inspection::encode(&name)?, Resend::Once(self.request_id)).await
    }

    /// Lists up to `limit` keys that start with `prefix` and have a state, a timer or a job, in ascending order. To
    /// continue, pass the last key as `after`. A key that exists throughout a listing appears exactly once.
    ///
    /// # Errors
    /// [`CallError`] if `limit` is not 1 to 1,000, or the owner of any partition cannot be reached.
    pub async fn list(&self, prefix: &str, after: Option<&str>, limit: usize) -> Result<KeyPage, CallError> {
        self.list_by(InternalOperation::List, prefix, after, limit).await
    }

    /// Like [`StateClient::list`], for the keys with a failing job, or whose next timer, send, job result, consumed or
    /// published message has failed on their current owner. A key that only
    /// [waits](crate::state::WaitingWork::waits_for) for another is not listed.
    ///
    /// # Errors
    /// As [`StateClient::list`].
    pub async fn list_failing(&self, prefix: &str, after: Option<&str>, limit: usize) -> Result<KeyPage, CallError> {
        self.list_by(InternalOperation::Failing, prefix, after, limit).await
    }

    async fn list_by(
        &self,
        operation: InternalOperation,
        prefix: &str,
        after: Option<&str>,
        limit: usize,
    ) -> Result<KeyPage, CallError> {
        if !(1..=LIST_LIMIT_MAX).contains(&limit) {
            return Err(
                ServiceError::bad_request(format!("invalid limit {limit}: expected 1 to {LIST_LIMIT_MAX}")).into()
            );
        }

        let request = ListRequest { prefix: prefix.to_owned(), after: after.map(str::to_owned), limit };
        let payload = &inspection::encode(&request)?;

        let list_partition =
            |key: String| async move { self.call(&key, operation, payload.clone(), Resend::Read).await };
        let mut pages = stream::iter(self.key_per_partition()?).map(list_partition).buffered(CONCURRENT_PARTITIONS);

        let mut merged = KeyPage::default();
        while let Some(page) = pages.try_next().await? {
            merged.merge(page, limit);
        }

        Ok(merged)
    }

    /// Calls are routed by key, so addressing a partition takes a key that hashes to it.
    pub(in crate::state) fn key_per_partition(&self) -> Result<Vec<String>, ServiceError> {
        let unsupported = || ServiceError::bad_request("listing needs a Ring or a RingClient");
        let partitions = self.caller.partitions().ok_or_else(unsupported)?;
        let mut keys = BTreeMap::new();

        for number in 0_u64.. {
            let key = format!("$partition-{number}");
            keys.entry(self.caller.partition_of(key.as_bytes()).ok_or_else(unsupported)?).or_insert(key);

            if keys.len() == usize::from(partitions.get()) {
                break;
            }
        }

        Ok(keys.into_values().collect())
    }

    pub(in crate::state) async fn call<T: DeserializeOwned>(
        &self,
        key: &str,
        operation: InternalOperation,
        payload: Bytes,
        resend: Resend,
    ) -> Result<T, CallError> {
        Ok(inspection::decode(&self.request(key, operation, payload, resend).await?)?)
    }

    pub(in crate::state) async fn request(
        &self,
        key: &str,
        operation: InternalOperation,
        payload: Bytes,
        resend: Resend,
    ) -> Result<Bytes, CallError> {
        let options = CallOptions { timeout: self.timeout, resend };

        let key = Bytes::copy_from_slice(key.as_bytes());
        let reply = self.caller.call_with(key, operation.name(), payload, options).await;

        Ok(reply?.payload)
    }
}
