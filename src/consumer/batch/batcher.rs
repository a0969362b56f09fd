//! Collects the messages that wait for a request. The first one *leads* its batch: its attempt sends the request, and
//! passes the outcome to the others. No timer is involved. Start at `Batcher::submit`.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};

use super::BATCH_FAILED;
use super::size::{BATCH_MAX_BYTES, SharedBatchSize};
use crate::consumer::options::StreamOptions;
use crate::service::{Grant, ServiceError};
use crate::types::guard::{self, Guard};
use crate::types::{ErrorCode, lazy_timeout, spawn_boxed};

const FAILED_SEQUENCES_MAX: usize = 16 * 1024;

#[derive(Clone)]
pub(crate) struct BatchItem {
    pub(crate) sequence: u64,
    /// If set, the worker may name the item's result by it.
    pub(crate) key: Option<Arc<str>>,
    pub(crate) json: Bytes,
    /// If set, the item is sent only while this is current.
    pub(crate) grant: Option<Grant>,
    /// Whether it may be the cause of an earlier failure.
    pub(crate) needs_own_request: bool,
}

pub(crate) enum BatchOutcome<'a> {
    /// The item's result, from a batch that has succeeded.
    Finished(Bytes),
    /// The item has a request to itself, which the caller sends while it holds this permit. A failure is then the
    /// message's own.
    Alone(SemaphorePermit<'a>),
}

struct BatchMember {
    item: BatchItem,
    outcome: oneshot::Sender<Result<Bytes, ServiceError>>,
}

/// Belongs to its leader. If that is cancelled, the others notice because their senders are dropped.
struct OpenBatch {
    /// Empty once it is closed.
    members: Vec<BatchMember>,
    bytes: usize,
}

/// Records a failure, unless the request ends otherwise. A timeout can cancel its leader.
struct SentBatch<'a> {
    batcher: &'a Batcher,
    members: &'a [BatchMember],
    has_failed: bool,
}

impl Drop for SentBatch<'_> {
    fn drop(&mut self) {
        if self.has_failed {
            self.batcher.record_failure(self.members);
        }
    }
}

/// Makes the consumer repeat the message alone, without counting the attempt.
pub(crate) fn batch_failure(reason: &str) -> ServiceError {
    ServiceError::new(BATCH_FAILED, reason)
}

pub(crate) struct Batcher {
    size: Arc<SharedBatchSize>,
    requests: Semaphore,
    newest: Mutex<Weak<Mutex<OpenBatch>>>,
    /// The messages of the latest failed batches. A crash of the worker can take the node's partitions away, and with
    /// them what their attempts know.
    failed_sequences: Mutex<BTreeSet<u64>>,
}

impl Batcher {
    /// The consumer that gets these options starts enough attempts to fill the batches.
    pub(crate) fn attach_to(options: &mut StreamOptions) -> Self {
        let size = Arc::clone(options.batch_size.insert(Arc::default()));
        let requests = Semaphore::new(options.concurrency.min(Semaphore::MAX_PERMITS));

        Self { size, requests, newest: Mutex::default(), failed_sequences: Mutex::default() }
    }

    /// Sets the largest batch that the worker takes, or 0.
    pub(crate) fn declare(&self, messages: usize) {
        self.size.lock().declare(messages);
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.size.lock().declared > 0
    }

    /// Waits for a request for up to `patience`. If the item leads a batch, `send` must return one result per item.
    ///
    /// # Errors
    /// A retryable error, or a `batch_failure`.
    pub(crate) async fn submit<F>(
        &self,
        item: BatchItem,
        patience: Duration,
        send: impl FnOnce(Vec<BatchItem>) -> F,
    ) -> Result<BatchOutcome<'_>, ServiceError>
    where
        F: Future<Output = Result<Vec<Bytes>, ServiceError>>,
    {
        self.size.lock().record_item(item.json.len());

        let has_failed =
            self.failed_sequences.lock().contains(&item.sequence) && guard::holds(Guard::FailedBatchSplits);
        if has_failed || item.needs_own_request || item.json.len() >= BATCH_MAX_BYTES {
            return Box::pin(self.acquire_request(patience)).await.map(BatchOutcome::Alone);
        }

        let (outcome, received) = oneshot::channel();

        // Boxed, because most items do not lead.
        if let Some(batch) = self.join(BatchMember { item, outcome })
            && let Some(request) = Box::pin(self.lead(&batch, patience, send)).await
        {
            return Ok(BatchOutcome::Alone(request));
        }

        let result = received.await.map_err(|_| batch_failure("the request timed out or was cancelled"))?;
        result.map(BatchOutcome::Finished)
    }

    /// Returns the batch if the member leads it.
    fn join(&self, member: BatchMember) -> Option<Arc<Mutex<OpenBatch>>> {
        let bytes = member.item.json.len() + ",".len();
        let limit = self.size.lock().limit;
        let mut newest = self.newest.lock();

        if let Some(batch) = newest.upgrade() {
            let mut batch = batch.lock();

            if (1..limit).contains(&batch.members.len()) && batch.bytes + bytes < BATCH_MAX_BYTES {
                batch.bytes += bytes;
                batch.members.push(member);
                return None;
            }
        }

        let batch = Arc::new(Mutex::new(OpenBatch { members: vec![member], bytes }));
        *newest = Arc::downgrade(&batch);

        Some(batch)
    }

    /// Gives every member its outcome, or returns the request if no other has joined.
    async fn lead<F>(
        &self,
        batch: &Mutex<OpenBatch>,
        patience: Duration,
        send: impl FnOnce(Vec<BatchItem>) -> F,
    ) -> Option<SemaphorePermit<'_>>
    where
        F: Future<Output = Result<Vec<Bytes>, ServiceError>>,
    {
        let request = self.acquire_request(patience).await;
        let members = close(batch).await;

        match request {
            Ok(request) if members.len() == 1 => return Some(request),
            Ok(_request) => self.exchange(members, send).await,
            Err(error) => fail_all(members, &error),
        }

        None
    }

    async fn exchange<F>(&self, mut members: Vec<BatchMember>, send: impl FnOnce(Vec<BatchItem>) -> F)
    where
        F: Future<Output = Result<Vec<Bytes>, ServiceError>>,
    {
        let is_stale = |member: &mut BatchMember| {
            member.outcome.is_closed() || member.item.grant.as_ref().is_some_and(|grant| !grant.is_current())
        };

        let message = "this node no longer owns the partition";
        fail_all(members.extract_if(.., is_stale).collect(), &ServiceError::safe_to_retry(message));

        if members.is_empty() {
            return;
        }

        let mut sent = SentBatch { batcher: self, members: &members, has_failed: true };
        let response = send(members.iter().map(|member| member.item.clone()).collect()).await;
        sent.has_failed = response.as_ref().is_err_and(|error| !error.is_retryable());
        drop(sent);

        let results = match response {
            Ok(results) => results,
            Err(error) if error.is_retryable() => return fail_all(members, &error),
            Err(_) if !guard::holds(Guard::FailedBatchRepeats) => vec![Bytes::new(); members.len()],
            Err(error) => return fail_all(members, &batch_failure(&error.message)),
        };

        for (member, result) in members.into_iter().zip(results) {
            let _ = member.outcome.send(Ok(result));
        }
    }

    fn record_failure(&self, members: &[BatchMember]) {
        self.size.lock().on_congestion(members.len());

        let mut sequences = self.failed_sequences.lock();
        while sequences.len() + members.len() > FAILED_SEQUENCES_MAX {
            sequences.pop_first();
        }

        sequences.extend(members.iter().map(|member| member.item.sequence));
    }

    async fn acquire_request(&self, patience: Duration) -> Result<SemaphorePermit<'_>, ServiceError> {
        let permit = lazy_timeout(patience, pin!(self.requests.acquire())).await;
        let message = "the worker is busy with --concurrency requests; retry later";

        permit.and_then(Result::ok).ok_or_else(|| ServiceError::not_executed(ErrorCode::Overloaded, message))
    }
}

/// Takes the members, once the attempts that are ready to run have joined.
async fn close(batch: &Mutex<OpenBatch>) -> Vec<BatchMember> {
    loop {
        let count = batch.lock().members.len();

        // In a task of its own, because any second poll of this future would end the yield.
        let _ = spawn_boxed(tokio::task::yield_now()).await;

        let members = &mut batch.lock().members;
        if members.len() == count {
            return std::mem::take(members);
        }
    }
}

fn fail_all(members: Vec<BatchMember>, error: &ServiceError) {
    for member in members {
        let _ = member.outcome.send(Err(error.clone()));
    }
}
