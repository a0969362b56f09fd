//! Dates a connection's input, because a pipelined request can wait for long behind the ones before it.
//!
//! The socket is read only when hyper needs more input. Meanwhile, the length of the kernel's queue is noted whenever
//! the connection is used, at most once per tick of the clock: everything beyond that *mark* arrives later.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncBufRead, AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::task::coop::has_budget_remaining;

use crate::rpc::Pauses;
use crate::types::Time;

/// Enough ticks to cover the timeout of a write.
const MARKS_MAX: usize = 64;

/// The input that was read last arrived after this time.
#[derive(Default)]
pub(super) struct ArrivalTime(AtomicU64);

impl ArrivalTime {
    pub(super) fn get(&self) -> Time {
        Time::from_nanos(self.0.load(Ordering::Relaxed))
    }
}

/// The bytes from `offset` on arrived after `time`.
struct InputMark {
    offset: u64,
    time: Time,
}

/// A socket, below any TLS, that keeps its [`ArrivalTime`] current.
pub(super) struct DatedStream {
    pub(super) socket: TcpStream,
    pub(super) arrival: Arc<ArrivalTime>,
    pauses: Arc<Pauses>,
    read_bytes: u64,
    /// The next unread byte arrived after this time. `None` while a reader waits, and so gets new input at once.
    next_arrived_after: Option<Time>,
    /// The marks beyond that byte.
    marks: VecDeque<InputMark>,
    marked_at: Time,
}

impl DatedStream {
    pub(super) fn new(socket: TcpStream, pauses: Arc<Pauses>) -> Self {
        let now = pauses.input_time();

        Self {
            socket,
            arrival: Arc::default(),
            pauses,
            read_bytes: 0,
            next_arrived_after: Some(now),
            marks: VecDeque::new(),
            marked_at: now,
        }
    }

    /// Must also precede each write, so that a client that waits for the response sends its next request after a mark.
    fn mark_if_due(&mut self) {
        let now = self.pauses.input_time();
        self.next_arrived_after.get_or_insert(self.marked_at);

        if std::mem::replace(&mut self.marked_at, now) != now {
            self.mark(now);
        }
    }

    #[cold]
    fn mark(&mut self, now: Time) {
        // A socket that fails here fails the next read too.
        let Ok(queued_bytes) = rustix::io::ioctl_fionread(&self.socket) else { return };
        if queued_bytes == 0 {
            self.next_arrived_after = Some(now);
            return;
        }

        if self.marks.len() == MARKS_MAX {
            self.marks.pop_front();
        }
        self.marks.push_back(InputMark { offset: self.read_bytes + queued_bytes, time: now });
    }

    fn record_read(&mut self, bytes: usize) {
        if self.next_arrived_after.is_none() {
            self.marked_at = self.pauses.input_time();
        }

        let arrived_after = self.next_arrived_after.unwrap_or(self.marked_at);
        self.arrival.0.store(arrived_after.as_nanos(), Ordering::Relaxed);

        self.read_bytes += bytes as u64;
        while let Some(mark) = self.marks.front()
            && mark.offset <= self.read_bytes
        {
            self.next_arrived_after = Some(mark.time);
            self.marks.pop_front();
        }

        self.mark_if_due();
    }
}

impl AsyncRead for DatedStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let filled_before = buffer.filled().len();
        let poll = Pin::new(&mut self.socket).poll_read(cx, buffer);

        if poll.is_ready() {
            self.record_read(buffer.filled().len() - filled_before);
        } else if self.marks.is_empty() && has_budget_remaining() {
            self.next_arrived_after = None;
        }

        poll
    }
}

impl AsyncWrite for DatedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.mark_if_due();
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.mark_if_due();
        Pin::new(&mut self.socket).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

/// A TLS stream that reads its socket only when it has no decrypted input left. Otherwise one read could return both
/// old and new requests, with the arrival time of the new ones.
pub(super) struct NoReadAhead<S>(pub(super) S);

impl<S: AsyncBufRead + Unpin> AsyncRead for NoReadAhead<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let input = ready!(Pin::new(&mut self.0).poll_fill_buf(cx))?;
        let count = input.len().min(buffer.remaining());
        buffer.put_slice(&input[..count]);

        Pin::new(&mut self.0).consume(count);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for NoReadAhead<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
