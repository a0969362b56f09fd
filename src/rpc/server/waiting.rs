//! Drives the responses that wait for replicas, the write-ahead log or the bus, with one task and one timer for many.

use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::task::unconstrained;

use super::work_queue::QueueConsumer;
use crate::types::{BudgetPermit, Clock, Time};

/// How often all responses are polled, and so how late [`until_swept`] may notice its deadline.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
/// The task yields after this many responses.
const RESPONSES_PER_POLL: usize = 128;

/// The rest of a request that counts as running, with its part of the admission budget.
pub(super) type WaitingResponse = (BoxFuture<'static, ()>, Option<BudgetPermit>);

/// Runs until no response is left.
pub(super) async fn drive_responses(mut queue: QueueConsumer<WaitingResponse>) {
    let mut responses = FuturesUnordered::new();
    let mut sweep = pin!(tokio::time::sleep(SWEEP_INTERVAL));
    poll_fn(|context| {
        queue.wake_on_push(context.waker());

        while sweep.as_mut().poll(context).is_ready() {
            sweep.set(tokio::time::sleep(SWEEP_INTERVAL));
            // A set polls each future that is added to it.
            responses = std::mem::take(&mut responses).into_iter().collect();
        }

        let Some(added) = queue.take(responses.is_empty()) else { return Poll::Ready(()) };

        for (response, memory) in added {
            // Once the task's cooperative budget ran out, each further response would be polled in vain.
            responses.push(AssertUnwindSafe(unconstrained(response)).catch_unwind().map(move |_| drop(memory)));
        }

        for _ in 0..RESPONSES_PER_POLL {
            match responses.poll_next_unpin(context) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Some(())) => {}
                Poll::Ready(None) => break,
            }
        }

        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Awaits `work`, or returns `None` after `deadline`. It sets no timer, and relies on [`drive_responses`] to poll it.
pub(super) async fn until_swept<F: Future + Unpin>(
    clock: &dyn Clock,
    deadline: Time,
    mut work: F,
) -> Option<F::Output> {
    poll_fn(|context| match work.poll_unpin(context) {
        Poll::Pending if clock.now() >= deadline => Poll::Ready(None),
        polled => polled.map(Some),
    })
    .await
}
