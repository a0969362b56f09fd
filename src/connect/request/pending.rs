//! The pending requests of one connection, indexed by reply token.
//!
//! A *reply token* is the number in the last token of a reply subject. It is unique within the connection.
//!
//! Most responses arrive within milliseconds, so a request need not start a timer when it is sent. One task *sweeps*
//! the table while it has such requests, and tells each one that is still there after several sweeps that it is *late*.
//! Only then does the request need a timer for its deadline.

use std::collections::{HashMap, HashSet};
use std::future::poll_fn;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use async_nats::{Message, PublishError, Subject};
use bytes::Bytes;
use foldhash::fast::RandomState;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;

/// Tokens are reserved in blocks of this size, one for each message.
pub(super) const BLOCK_TOKENS: u64 = 64;
const SWEEP_INTERVAL: Duration = Duration::from_millis(10);
/// A request is late after this many sweeps, which take 30 to 40 ms.
const SWEEPS_UNTIL_LATE: u8 = 4;

/// The expected sender of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExpectedResponder {
    /// A node or other subscriber. Acknowledgements from a stream that also captures the subject are ignored.
    Subscriber,
    /// A node that responds in a service's own format, which may look like a stream's acknowledgement.
    Service,
    /// JetStream, or this connection itself.
    Server,
}

/// Why a request received no response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum InboxError {
    /// Not connected: nothing was sent.
    Disconnected,
    /// The client rejected the message, or its queue stayed full: nothing was sent.
    NotSent(String),
    /// Nobody subscribes to the subject.
    NoResponders,
    /// Sent, but no response arrived in time.
    Timeout,
}

impl InboxError {
    /// Converts the result of a publish. `None` means that the publish timed out.
    pub(super) fn from_publish(sent: Option<Result<(), PublishError>>) -> Result<(), Self> {
        let sent = sent.ok_or_else(|| Self::NotSent("the send queue stayed full".to_owned()))?;
        sent.map_err(|error| Self::NotSent(error.to_string()))
    }
}

/// The response to a request.
pub(super) enum InboxResponse {
    /// From a bundle or from parts, which carry nothing but the payload.
    Payload(Bytes),
    /// Boxed, because a message would make every entry of the table several times larger.
    Message(Box<Message>),
}

impl InboxResponse {
    fn into_payload(self) -> Bytes {
        match self {
            Self::Payload(payload) => payload,
            Self::Message(message) => message.payload,
        }
    }

    fn into_message(self) -> Message {
        match self {
            Self::Payload(payload) => {
                let subject = Subject::from_static("");
                let length = payload.len();
                Message { subject, reply: None, payload, headers: None, status: None, description: None, length }
            }
            Self::Message(message) => *message,
        }
    }
}

type InboxResult = Result<InboxResponse, InboxError>;

struct RequestEntry {
    responder: ExpectedResponder,
    /// Zero if the request is late, or has a timer from the start.
    sweeps_left: u8,
    result: Option<InboxResult>,
    waker: Option<Waker>,
}

/// The entries by token. Those of one block are adjacent in memory, because they are added and completed together.
#[derive(Default)]
struct RequestEntries {
    blocks: HashMap<u64, TokenBlock, RandomState>,
    /// The blocks in which a request may still become late. Thousands of others can wait for watched keys.
    swept_blocks: HashSet<u64, RandomState>,
    len: usize,
}

#[derive(Default)]
struct TokenBlock {
    entries: Vec<Option<RequestEntry>>,
    is_swept: bool,
    len: usize,
}

impl RequestEntries {
    /// The token must be unused.
    fn insert(&mut self, token: u64, entry: RequestEntry) {
        let block = self.blocks.entry(token / BLOCK_TOKENS).or_default();
        let index = (token % BLOCK_TOKENS) as usize;
        if index > 0 {
            block.entries.reserve_exact(BLOCK_TOKENS as usize - block.entries.len());
        }

        if entry.sweeps_left > 0 && !block.is_swept {
            block.is_swept = true;
            self.swept_blocks.insert(token / BLOCK_TOKENS);
        }

        block.entries.resize_with(block.entries.len().max(index + 1), || None);
        block.entries[index] = Some(entry);
        block.len += 1;
        self.len += 1;
    }

    fn get_mut(&mut self, token: u64) -> Option<&mut RequestEntry> {
        self.blocks.get_mut(&(token / BLOCK_TOKENS))?.entries.get_mut((token % BLOCK_TOKENS) as usize)?.as_mut()
    }

    fn remove(&mut self, token: u64) -> Option<RequestEntry> {
        let block = self.blocks.get_mut(&(token / BLOCK_TOKENS))?;
        let entry = block.entries.get_mut((token % BLOCK_TOKENS) as usize)?.take()?;
        block.len -= 1;
        self.len -= 1;

        if block.len == 0 {
            self.blocks.remove(&(token / BLOCK_TOKENS));
        }

        Some(entry)
    }

    /// Returns the wakers of the requests that become late.
    fn sweep(&mut self, sweeps: u8) -> Vec<Waker> {
        let mut wakers = Vec::new();

        self.swept_blocks.retain(|number| {
            let Some(block) = self.blocks.get_mut(number) else { return false };
            block.is_swept = false;

            for entry in block.entries.iter_mut().flatten().filter(|entry| entry.sweeps_left > 0) {
                entry.sweeps_left = entry.sweeps_left.saturating_sub(sweeps);

                match entry.sweeps_left {
                    0 => wakers.extend(entry.waker.take()),
                    _ => block.is_swept = true,
                }
            }

            block.is_swept
        });

        wakers
    }
}

#[derive(Default, Clone, Copy, PartialEq, Eq)]
enum SweepState {
    #[default]
    Idle,
    Running,
    /// The task has ended, for example with its runtime, so every request is late from the start.
    Stopped,
}

/// Wakers are called and dropped only after the table is unlocked, because either may drop a request.
#[derive(Default)]
struct PendingTable {
    entries: RequestEntries,
    sweep: SweepState,
}

#[derive(Default)]
pub(super) struct PendingRequests {
    next_token: AtomicU64,
    table: Mutex<PendingTable>,
    sweep_needed: Notify,
}

impl PendingRequests {
    fn table(&self) -> MutexGuard<'_, PendingTable> {
        self.table.lock()
    }

    /// Reserves a block of tokens and returns the first.
    pub(super) fn reserve(&self) -> u64 {
        self.next_token.fetch_add(BLOCK_TOKENS, Ordering::Relaxed)
    }

    /// Adds a request that is late from the start, and so does not start the sweeps.
    pub(super) fn add(self: &Arc<Self>, token: u64, responder: ExpectedResponder) -> PendingRequest {
        self.table().entries.insert(token, RequestEntry { responder, sweeps_left: 0, result: None, waker: None });
        PendingRequest { requests: Arc::clone(self), token, has_entry: true }
    }

    /// Adds a request that can wait with [`PendingRequest::poll_until_late`].
    pub(super) fn add_swept(self: &Arc<Self>, token: u64, responder: ExpectedResponder) -> PendingRequest {
        let mut table = self.table();
        let sweeps_left = if table.sweep == SweepState::Stopped { 0 } else { SWEEPS_UNTIL_LATE };
        let entry = RequestEntry { responder, sweeps_left, result: None, waker: None };

        table.entries.insert(token, entry);

        if table.sweep == SweepState::Idle {
            table.sweep = SweepState::Running;
            drop(table);
            self.sweep_needed.notify_one();
        }

        PendingRequest { requests: Arc::clone(self), token, has_entry: true }
    }

    pub(super) fn responder(&self, token: u64) -> Option<ExpectedResponder> {
        self.table().entries.get_mut(token).map(|entry| entry.responder)
    }

    /// Gives requests their results. A request keeps its first result, and one that has given up gets none.
    pub(super) fn complete(&self, results: impl IntoIterator<Item = (u64, InboxResult)>) {
        let results = results.into_iter();
        let mut wakers = Vec::with_capacity(results.size_hint().0);
        let mut table = self.table();

        for (token, result) in results {
            if let Some(entry) = table.entries.get_mut(token).filter(|entry| entry.result.is_none()) {
                entry.result = Some(result);
                wakers.extend(entry.waker.take());
            }
        }

        drop(table);
        wakers.into_iter().for_each(Waker::wake);
    }

    pub(super) fn fail(&self, tokens: Range<u64>, error: &InboxError) {
        self.complete(tokens.map(|token| (token, Err(error.clone()))));
    }

    pub(super) fn len(&self) -> usize {
        self.table().entries.len
    }

    /// Counts `sweeps` against every request and wakes those that become late. Returns whether any can still do so.
    fn sweep(&self, sweeps: u8) -> bool {
        let mut table = self.table();
        let wakers = table.entries.sweep(sweeps);
        let any_left = !table.entries.swept_blocks.is_empty();

        if !any_left && table.sweep == SweepState::Running {
            table.sweep = SweepState::Idle;
        }

        drop(table);
        wakers.into_iter().for_each(Waker::wake);
        any_left
    }
}

/// Sweeps a table. Dropping it, also after a panic, makes all present and future requests late, so that no request
/// waits without a deadline.
pub(super) struct LateRequestSweeper(pub(super) Arc<PendingRequests>);

impl LateRequestSweeper {
    pub(super) async fn run(self) {
        loop {
            self.0.sweep_needed.notified().await;
            tokio::time::sleep(SWEEP_INTERVAL).await;

            while self.0.sweep(1) {
                tokio::time::sleep(SWEEP_INTERVAL).await;
            }
        }
    }
}

impl Drop for LateRequestSweeper {
    fn drop(&mut self) {
        self.0.table().sweep = SweepState::Stopped;
        self.0.sweep(SWEEPS_UNTIL_LATE);
    }
}

/// A pending request. Dropping it removes its table entry.
pub(super) struct PendingRequest {
    requests: Arc<PendingRequests>,
    token: u64,
    has_entry: bool,
}

impl PendingRequest {
    /// Waits for the response's payload without a timer. Returns `None` if the request is late or has failed, in which
    /// case [`Self::response`] gives its result.
    pub(super) fn poll_until_late(&mut self, context: &Context<'_>) -> Poll<Option<Bytes>> {
        let gives_up = |entry: &RequestEntry| entry.result.as_ref().map_or(entry.sweeps_left == 0, Result::is_err);
        self.poll_result(context, gives_up).map(|result| Some(result?.ok()?.into_payload()))
    }

    /// Waits without a timer until the request has its result or is late.
    pub(super) async fn wait_until_late(&mut self) {
        let is_over = |entry: &RequestEntry| entry.result.is_some() || entry.sweeps_left == 0;
        poll_fn(|context| self.poll_result(context, is_over)).await;
    }

    pub(super) async fn response(&mut self, deadline: Instant) -> Result<Message, InboxError> {
        let result = tokio::time::timeout_at(deadline, poll_fn(|context| self.poll_result(context, |_| false))).await;
        result.ok().flatten().unwrap_or(Err(InboxError::Timeout)).map(InboxResponse::into_message)
    }

    fn poll_result(
        &mut self,
        context: &Context<'_>,
        gives_up: impl FnOnce(&RequestEntry) -> bool,
    ) -> Poll<Option<InboxResult>> {
        let mut table = self.requests.table();
        let Some(entry) = table.entries.get_mut(self.token) else { return Poll::Ready(None) };

        if gives_up(entry) {
            return Poll::Ready(None);
        }

        if entry.result.is_some() {
            self.has_entry = false;
            return Poll::Ready(table.entries.remove(self.token).and_then(|entry| entry.result));
        }

        let _previous_waker = entry.waker.replace(context.waker().clone());
        drop(table);
        Poll::Pending
    }
}

impl Drop for PendingRequest {
    fn drop(&mut self) {
        if self.has_entry {
            let _entry = self.requests.table().entries.remove(self.token);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(1);

    fn swept_table() -> (Arc<PendingRequests>, tokio::task::JoinHandle<()>) {
        let requests = Arc::new(PendingRequests::default());
        (Arc::clone(&requests), tokio::spawn(LateRequestSweeper(requests).run()))
    }

    fn respond(requests: &PendingRequests, token: u64, payload: &'static str) {
        requests.complete([(token, Ok(InboxResponse::Payload(payload.into())))]);
    }

    /// Also returns the milliseconds waited.
    async fn until_late(request: &mut PendingRequest) -> (Option<Bytes>, u128) {
        let started = Instant::now();
        let payload = tokio::time::timeout(LIMIT, poll_fn(|context| request.poll_until_late(context))).await;
        (payload.unwrap(), started.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn an_unanswered_request_becomes_late_and_still_gets_its_response() {
        let (requests, _sweeper) = swept_table();
        for token in 0..2 {
            let mut request = requests.add_swept(token, ExpectedResponder::Subscriber);
            assert_eq!(until_late(&mut request).await, (None, 40));
            assert!(requests.table().sweep == SweepState::Idle);

            respond(&requests, token, "late");
            assert_eq!(request.response(Instant::now() + LIMIT).await.unwrap().payload, "late");
        }

        assert_eq!(requests.len(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_keeps_its_first_result() {
        let (requests, _sweeper) = swept_table();
        let mut answered = requests.add_swept(0, ExpectedResponder::Subscriber);
        let mut failed = requests.add_swept(1, ExpectedResponder::Subscriber);

        respond(&requests, 0, "first");
        requests.fail(0..2, &InboxError::NoResponders);
        respond(&requests, 1, "second");
        assert_eq!(until_late(&mut answered).await, (Some("first".into()), 0));
        assert_eq!(until_late(&mut failed).await, (None, 0));
        assert_eq!(failed.response(Instant::now() + LIMIT).await.unwrap_err(), InboxError::NoResponders);
    }

    #[tokio::test(start_paused = true)]
    async fn every_request_is_late_once_the_sweeper_has_stopped() {
        let (requests, sweeper) = swept_table();
        let mut earlier = requests.add_swept(0, ExpectedResponder::Subscriber);
        sweeper.abort();
        assert_eq!(until_late(&mut earlier).await, (None, 0));
        assert_eq!(until_late(&mut requests.add_swept(1, ExpectedResponder::Subscriber)).await, (None, 0));
        assert_eq!(requests.len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_block_whose_requests_have_all_given_up_is_freed_and_can_take_later_ones() {
        let (requests, _sweeper) = swept_table();
        let first = requests.reserve();
        let other_block = requests.reserve();

        drop(requests.add_swept(first, ExpectedResponder::Subscriber));
        assert!(requests.table().entries.blocks.is_empty());

        let mut second = requests.add_swept(first + 1, ExpectedResponder::Subscriber);
        let mut other = requests.add_swept(other_block, ExpectedResponder::Subscriber);
        for (token, payload) in
            [(first, "abandoned"), (first + 2, "unused"), (first + 1, "second"), (other_block, "other")]
        {
            respond(&requests, token, payload);
        }

        assert_eq!(until_late(&mut second).await.0.unwrap(), "second");
        assert_eq!(until_late(&mut other).await.0.unwrap(), "other");
        assert!(requests.len() == 0 && requests.table().entries.blocks.is_empty());
    }
}
