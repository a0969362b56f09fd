//! The task of one watched key. It runs one read at a time, so watchers take at most one place in the key's queue, and
//! no reply is older than the one before it. Start at `KeyReader::run`.

use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{sleep, timeout};

use super::event::{ReplyEvent, SharedEvent};
use super::routes::RouteMonitor;
use super::watchers::KeyWatchers;
use super::wire::{KeyDigest, READ_OPERATION, WAIT_OPERATION, WAIT_TIME, WatchedOutcome};
use crate::rpc::{CallError, CallOptions, Caller, Resend, RouterRef};
use crate::service::ServiceError;
use crate::state::inspection;
use crate::types::{BootClock, Clock, ErrorCode, Time};

/// After a move, thousands of keys need a read at once. Calls must not have to queue behind all of those.
const CONCURRENT_READS_MAX: usize = 16;
/// A read stops counting against that limit after this time, so that stuck keys do not stop the others.
const SLOW_READ_TIME: Duration = Duration::from_millis(500);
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
    read_permits: Semaphore,
    pub(super) routes: RouteMonitor,
}

impl ReaderContext {
    pub(super) fn new(caller: Arc<dyn Caller>, read_timeout: Duration) -> Self {
        let routes = RouteMonitor::new(Arc::clone(&caller));

        Self { caller, read_timeout, read_permits: Semaphore::new(CONCURRENT_READS_MAX), routes }
    }

    fn now(&self) -> Time {
        RouterRef::of(&*self.caller).map_or_else(|| BootClock.now(), |router| router.now())
    }
}

/// The wait for the end of a round. It is sent once no read is due, and outlasts the reads for new watchers.
struct RoundWait<'a> {
    digest: KeyDigest,
    ended: BoxFuture<'a, ()>,
}

pub(super) struct KeyReader {
    pub(super) key: Bytes,
    context: Arc<ReaderContext>,
    watchers: Mutex<KeyWatchers>,
    pub(super) has_new_watcher: Notify,
}

impl KeyReader {
    pub(super) fn new(key: Bytes, context: Arc<ReaderContext>) -> Self {
        Self { key, context, watchers: Mutex::default(), has_new_watcher: Notify::new() }
    }

    pub(super) fn watchers(&self) -> MutexGuard<'_, KeyWatchers> {
        self.watchers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Never returns.
    pub(super) async fn run(&self) {
        loop {
            self.watchers().start_round();
            self.read_until_wait_ends().await;
        }
    }

    async fn read_until_wait_ends(&self) {
        let mut wait = None;

        loop {
            let delay = self.watchers().time_to_next_read(self.context.now());
            if delay == Some(Duration::ZERO) {
                Box::pin(self.read_next(&mut wait)).await;
                continue;
            }

            let ended = OptionFuture::from(wait.as_mut().map(|wait| &mut wait.ended));
            let retry_is_due = OptionFuture::from(delay.map(sleep));

            tokio::select! {
                biased;
                Some(()) = ended => return,
                Some(()) = retry_is_due => {}
                () = self.has_new_watcher.notified() => {}
            }
        }
    }

    async fn read_next<'a>(&'a self, wait: &mut Option<RoundWait<'a>>) {
        let permit = self.context.read_permits.acquire().await;
        let Some(read) = self.watchers().start_read(self.context.now()) else { return };

        let mut response = pin!(self.request_read(read.request.clone()));
        let prompt_response = timeout(SLOW_READ_TIME, &mut response).await;
        drop(permit);

        let response = match prompt_response {
            Ok(response) => response,
            Err(_) => response.await,
        };

        let event = match response {
            Ok(WatchedOutcome { digest, outcome }) => {
                self.observe_digest(digest, wait);
                SharedEvent::of_outcome(outcome)
            }
            Err(error) => ReplyEvent::Failed(read_failure(error)).into(),
        };

        let wakers = self.watchers().finish_read(&read, event, self.context.now());
        let pause = PAUSE_PER_WATCHER * wakers.len() as u32;
        wakers.into_iter().for_each(Waker::wake);

        if pause >= PAUSE_MIN {
            sleep(pause).await;
        }
    }

    fn observe_digest<'a>(&'a self, digest: KeyDigest, wait: &mut Option<RoundWait<'a>>) {
        if wait.as_ref().is_some_and(|wait| wait.digest == digest) {
            return;
        }

        self.watchers().start_round();
        *wait = Some(RoundWait { digest, ended: self.wait_for_change(digest).boxed() });
    }

    async fn request_read(&self, request: Bytes) -> Result<WatchedOutcome, CallError> {
        // With a request ID, the owner merges the attempts of a slow read instead of running each of them.
        let options = CallOptions { timeout: self.context.read_timeout, resend: Resend::Once(None) };
        let reply = self.context.caller.call_with(self.key.clone(), READ_OPERATION, request, options).await?;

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
        self.context.caller.call(self.key.clone(), WAIT_OPERATION, request, WAIT_TIMEOUT).await?;

        Ok(())
    }
}

/// A read has no effect, so its outcome is never unknown.
fn read_failure(error: CallError) -> ServiceError {
    match inspection::explain_unknown_command(error) {
        CallError::Unknown { reason, .. } => ServiceError::new(ErrorCode::Unavailable, reason),
        error => error.into(),
    }
}
