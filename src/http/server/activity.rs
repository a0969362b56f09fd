//! Observes what hyper is waiting for on a connection, which hyper itself does not report.
//!
//! hyper starts its header timer exactly when it begins to wait for a request, so `HeadSignal` poses as that timer.
//! `ObservedStream` sees the writes that cannot complete.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use hyper::rt::{Sleep, Timer};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::types::{AdmissionBudget, BudgetPermit, BudgetShare};

/// The largest request head that the cost of an active connection covers.
const COVERED_HEAD_BYTES: usize = 16 * 1024;
/// The size to which hyper's buffer can grow for a larger head.
const LARGE_HEAD_BYTES: usize = 512 * 1024;

/// The event that a connection is waiting for. The counts change whenever it makes progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Awaited {
    /// A request head, after this many requests. Everything before it has been sent.
    Head { requests: usize },
    /// A handler or a request body. Both have their own timeouts.
    Handler,
    /// Space in the socket, after this many writes.
    Reader { writes: usize },
}

/// The state of one connection. Only the connection's task uses it; the fields are atomic because that task may move
/// between threads.
#[derive(Default)]
pub(super) struct Activity {
    awaits_head: AtomicBool,
    /// Whether a read has returned `Pending` since the task was last woken.
    is_read_blocked: AtomicBool,
    is_write_blocked: AtomicBool,
    /// Whether the current response is a stream of server-sent events.
    is_event_stream: AtomicBool,
    requests: AtomicUsize,
    writes: AtomicUsize,
    /// Bytes read since hyper began to wait for the current head.
    head_bytes: AtomicUsize,
}

/// Adds to a counter that has one writer, without a locked instruction. Returns the sum.
fn add(counter: &AtomicUsize, amount: usize) -> usize {
    let sum = counter.load(Ordering::Relaxed).wrapping_add(amount);
    counter.store(sum, Ordering::Relaxed);
    sum
}

impl Activity {
    /// Must be called each time before hyper is polled.
    pub(super) fn record_wake(&self) {
        self.is_read_blocked.store(false, Ordering::Relaxed);
    }

    pub(super) fn record_request(&self) {
        self.awaits_head.store(false, Ordering::Relaxed);
        self.head_bytes.store(0, Ordering::Relaxed);
        add(&self.requests, 1);
    }

    pub(super) fn record_event_stream(&self) {
        self.is_event_stream.store(true, Ordering::Relaxed);
    }

    /// Whether the head of an event stream has been sent. Meaningful after hyper has returned `Pending`.
    pub(super) fn is_streaming(&self) -> bool {
        self.is_event_stream.load(Ordering::Relaxed) && !self.is_write_blocked.load(Ordering::Relaxed)
    }

    /// Meaningful after hyper has returned `Pending`.
    pub(super) fn awaited(&self) -> Awaited {
        if self.is_write_blocked.load(Ordering::Relaxed) {
            Awaited::Reader { writes: self.writes.load(Ordering::Relaxed) }
        } else if self.awaits_head.load(Ordering::Relaxed) {
            Awaited::Head { requests: self.requests.load(Ordering::Relaxed) }
        } else {
            Awaited::Handler
        }
    }

    fn observe_output<T>(&self, poll: Poll<T>) -> Poll<T> {
        self.is_write_blocked.store(poll.is_pending(), Ordering::Relaxed);
        poll
    }

    fn observe_write(&self, poll: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        add(&self.writes, usize::from(poll.is_ready()));
        self.observe_output(poll)
    }
}

/// A timer for hyper that never fires, and records that hyper is waiting for a request head.
pub(super) struct HeadSignal {
    activity: Arc<Activity>,
    created_at: Instant,
}

impl HeadSignal {
    pub(super) fn new(activity: Arc<Activity>) -> Self {
        Self { activity, created_at: Instant::now() }
    }
}

impl Timer for HeadSignal {
    /// The deadline that hyper computes from this is ignored, so the clock need not be read for every request.
    fn now(&self) -> Instant {
        self.created_at
    }

    fn sleep(&self, _: Duration) -> Pin<Box<dyn Sleep>> {
        self.activity.awaits_head.store(true, Ordering::Relaxed);
        self.activity.is_event_stream.store(false, Ordering::Relaxed);
        Box::pin(NeverWakes)
    }

    fn sleep_until(&self, _: Instant) -> Pin<Box<dyn Sleep>> {
        self.sleep(Duration::MAX)
    }
}

/// Has no size, so boxing it allocates nothing.
struct NeverWakes;

impl Future for NeverWakes {
    type Output = ();

    fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }
}

impl Sleep for NeverWakes {}

/// Wraps a connection, and first replays the input that was read while the connection was idle.
pub(super) struct ObservedStream<S> {
    stream: S,
    unread: Bytes,
    activity: Arc<Activity>,
    budget: Arc<AdmissionBudget>,
    /// Set after a large head, because hyper keeps its enlarged buffer.
    large_head: Option<BudgetPermit>,
}

impl<S> ObservedStream<S> {
    pub(super) fn new(stream: S, unread: Bytes, activity: Arc<Activity>, budget: Arc<AdmissionBudget>) -> Self {
        Self { stream, unread, activity, budget, large_head: None }
    }

    /// Returns the stream and the input that has not been replayed.
    pub(super) fn into_parts(self) -> (S, Bytes) {
        (self.stream, self.unread)
    }

    fn admit_head_bytes(&mut self, bytes: usize) -> io::Result<()> {
        if add(&self.activity.head_bytes, bytes) <= COVERED_HEAD_BYTES || self.large_head.is_some() {
            return Ok(());
        }

        self.large_head = self.budget.try_reserve(BudgetShare::Requests, LARGE_HEAD_BYTES);

        if self.large_head.is_none() {
            self.budget.record_rejection(BudgetShare::Requests);
            return Err(io::Error::new(io::ErrorKind::OutOfMemory, "no free memory for a large request head"));
        }

        Ok(())
    }
}

impl<S: AsyncRead + Unpin> ObservedStream<S> {
    /// Fails at the end of input. hyper allows a half-close, so it would notice that the client of a quiet event stream
    /// has gone only when a keep-alive fails, and the client would count against the limits until then.
    fn check_client_is_present(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let mut byte = [0];
        let mut input = ReadBuf::new(&mut byte);
        if self.unread.is_empty() && Pin::new(&mut self.stream).poll_read(cx, &mut input)?.is_ready() {
            if input.filled().is_empty() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }

            self.unread = Bytes::copy_from_slice(input.filled());
            cx.waker().wake_by_ref();
        }

        Ok(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ObservedStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let filled_before = buffer.filled().len();

        if self.unread.is_empty() {
            // hyper tries twice after each response. The first attempt has already arranged for the task to be woken.
            if self.activity.is_read_blocked.load(Ordering::Relaxed)
                || Pin::new(&mut self.stream).poll_read(cx, buffer)?.is_pending()
            {
                self.activity.is_read_blocked.store(true, Ordering::Relaxed);
                return Poll::Pending;
            }
        } else {
            let count = self.unread.len().min(buffer.remaining());
            buffer.put_slice(&self.unread[..count]);
            self.unread.advance(count);
        }

        if self.activity.awaits_head.load(Ordering::Relaxed) {
            self.admit_head_bytes(buffer.filled().len() - filled_before)?;
        }

        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for ObservedStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.activity.observe_write(poll)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.activity.observe_write(poll)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // hyper flushes whenever it is polled.
        if self.activity.is_event_stream.load(Ordering::Relaxed) {
            self.check_client_is_present(cx)?;
        }

        let poll = Pin::new(&mut self.stream).poll_flush(cx);
        self.activity.observe_output(poll)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.activity.observe_output(poll)
    }
}
