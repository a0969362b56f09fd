//! The task of one watched key. It runs one read at a time, so watchers take at most one place in the key's queue, and
//! no reply is older than the one before it. Start at `KeyReader::run`.

use std::future::{pending, poll_fn, ready};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, MaybeDone, OptionFuture, maybe_done};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{sleep, timeout};

use super::event::{ReplyEvent, SharedEvent};
use super::routes::RouteMonitor;
use super::watchers::{KeyWatchers, StartedRead};
use super::wire::{KeyDigest, WAIT_TIME, WatchedOutcome, WatchedRead};
use crate::rpc::{CallError, CallOptions, Caller, Resend, RouterRef};
use crate::service::ServiceError;
use crate::state::protocol::inspection;
use crate::state::protocol::operation::InternalOperation;
use crate::types::{BootClock, Clock, ErrorCode, Time};

/// After a move, thousands of keys need a read at once. Calls must not have to queue behind all of those.
const CONCURRENT_READS_MAX: usize = 16;
/// A read stops counting against that limit after this time, and its key's next read queues only behind other slow
/// ones.
const SLOW_READ_TIME: Duration = Duration::from_millis(100);
/// Several times the cost of sending an event. A popular key skips replies instead of using up its node.
const PAUSE_PER_WATCHER: Duration = Duration::from_micros(200);
/// The resolution of timers.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// A key is polled while its owner does not accept the wait.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const WAIT_TIMEOUT: Duration = WAIT_TIME.saturating_add(Duration::from_secs(5));

/// The access to the ring that all keys of one client share.
pub(super) struct ReaderContext {
    caller: Arc<dyn Caller>,
    pub(super) read_timeout: Duration,
    prompt_reads: Semaphore,
    slow_reads: Semaphore,
    pub(super) routes: RouteMonitor,
}

impl ReaderContext {
    pub(super) fn new(caller: Arc<dyn Caller>, read_timeout: Duration) -> Self {
        let routes = RouteMonitor::new(Arc::clone(&caller));
        let prompt_reads = Semaphore::new(CONCURRENT_READS_MAX);
        let slow_reads = Semaphore::new(CONCURRENT_READS_MAX);

        Self { caller, read_timeout, prompt_reads, slow_reads, routes }
    }

    fn now(&self) -> Time {
        RouterRef::of(&*self.caller).map_or_else(|| BootClock.now(), |router| router.now())
    }
}

/// The wait for the end of a round. It outlasts the reads that see the same digest.
struct RoundWait<'a> {
    digest: Option<KeyDigest>,
    ended: MaybeDone<BoxFuture<'a, ()>>,
}

impl RoundWait<'_> {
    /// For a round in which no read has succeeded yet.
    fn none() -> Self {
        Self { digest: None, ended: maybe_done(pending().boxed()) }
    }

    /// A request that is not polled would keep its place in the link's queue, and stall the calls behind it.
    async fn continue_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);

        poll_fn(|context| {
            let _ = self.ended.poll_unpin(context);
            work.poll_unpin(context)
        })
        .await
    }
}

pub(super) struct KeyReader {
    pub(super) key: Bytes,
    context: Arc<ReaderContext>,
    watchers: Mutex<KeyWatchers>,
    /// Notified when a watcher has joined a group.
    pub(super) needs_read: Notify,
    /// Whether the last read took `SLOW_READ_TIME`.
    is_slow: AtomicBool,
}

impl KeyReader {
    pub(super) fn new(key: Bytes, context: Arc<ReaderContext>) -> Self {
        Self { key, context, watchers: Mutex::default(), needs_read: Notify::new(), is_slow: AtomicBool::new(false) }
    }

    pub(super) fn watchers(&self) -> MutexGuard<'_, KeyWatchers> {
        self.watchers.lock()
    }

    /// Never returns.
    pub(super) async fn run(&self) {
        loop {
            self.watchers().start_round();
            self.read_until_wait_ends().await;
        }
    }

    async fn read_until_wait_ends(&self) {
        let mut wait = RoundWait::none();

        loop {
            let delay = self.watchers().time_to_next_read(self.context.now());

            tokio::select! {
                biased;
                () = &mut wait.ended => return,
                () = ready(()), if delay == Some(Duration::ZERO) => Box::pin(self.read_next(&mut wait)).await,
                Some(()) = OptionFuture::from(delay.map(sleep)) => {}
                () = self.needs_read.notified() => {}
            }
        }
    }

    async fn read_next<'a>(&'a self, wait: &mut RoundWait<'a>) {
        let Some((read, response)) = wait.continue_during(self.run_due_read()).await else { return };

        if let Ok(WatchedOutcome { digest, .. }) = response
            && wait.digest != Some(digest)
        {
            self.watchers().start_round();
            *wait = RoundWait { digest: Some(digest), ended: maybe_done(self.wait_for_change(digest).boxed()) };
        }

        let event = match response {
            Ok(response) => SharedEvent::of_outcome(response.outcome),
            Err(error) => ReplyEvent::Failed(read_failure(error)).into(),
        };

        let wakers = self.watchers().finish_read(&read, event, self.context.now());
        let pause = PAUSE_PER_WATCHER * wakers.len() as u32;
        wakers.into_iter().for_each(Waker::wake);

        if pause >= PAUSE_MIN {
            wait.continue_during(sleep(pause)).await;
        }
    }

    /// `None` if its watchers have left meanwhile.
    async fn run_due_read(&self) -> Option<(StartedRead, Result<WatchedOutcome, CallError>)> {
        let ReaderContext { prompt_reads, slow_reads, .. } = &*self.context;
        let permits = if self.is_slow.load(Ordering::Relaxed) { slow_reads } else { prompt_reads };
        let permit = permits.acquire().await;

        let read = self.watchers().start_read(self.context.now())?;
        let mut response = pin!(self.request_read(read.request.to_wire()));

        let prompt_response = timeout(SLOW_READ_TIME, &mut response).await;
        self.is_slow.store(prompt_response.is_err(), Ordering::Relaxed);
        drop(permit);

        match prompt_response {
            Ok(response) => Some((read, response)),
            Err(_) => Some((read, response.await)),
        }
    }

    async fn request_read(&self, read: WatchedRead) -> Result<WatchedOutcome, CallError> {
        let request = inspection::encode(&read)?;

        // With a request ID, the owner merges the attempts of a slow read instead of running each of them.
        let options = CallOptions { timeout: self.context.read_timeout, resend: Resend::Once(None) };
        let reply =
            self.context.caller.call_with(self.key.clone(), InternalOperation::Read.name(), request, options).await?;

        Ok(inspection::decode(&reply.payload)?)
    }

    async fn wait_for_change(&self, digest: KeyDigest) {
        let rerouted = self.context.routes.next_change(&self.key);

        let wait_or_poll = async {
            if self.request_wait(digest).await.is_err() {
                sleep(POLL_INTERVAL).await;
            }
        };

        rerouted.run_until_cancelled(wait_or_poll).await;
    }

    async fn request_wait(&self, digest: KeyDigest) -> Result<(), CallError> {
        let request = inspection::encode(&digest)?;
        let caller = &*self.context.caller;

        match RouterRef::of(caller) {
            Some(router) => {
                router.long_poll(self.key.clone(), InternalOperation::Wait.name(), request, WAIT_TIMEOUT).await?
            }
            None => caller.call(self.key.clone(), InternalOperation::Wait.name(), request, WAIT_TIMEOUT).await?,
        };

        Ok(())
    }
}

/// A read has no effect, so its outcome is never unknown.
fn read_failure(error: CallError) -> ServiceError {
    match error {
        CallError::Unknown { reason, .. } => ServiceError::new(ErrorCode::Unavailable, reason),
        error => error.into(),
    }
}
