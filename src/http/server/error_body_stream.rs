//! A stream wrapper that adds JSON error bodies to hyper's own 414 and 431 responses, for which hyper has no hook.
//!
//! It also caps the size of each read, which keeps hyper's buffer small after a large body.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::rpc::server::error_body;
use crate::types::ErrorCode;

const REJECTIONS: [(&str, &str); 2] = [
    (
        "414 URI Too Long\r\n",
        "path and query are over the limit of 64 KiB; a key can have at most 1024 bytes, and the value belongs in the \
         body",
    ),
    (
        "431 Request Header Fields Too Large\r\n",
        "the request headers are too large; send at most 100 headers, with names under 64 KiB, 400 KiB in total, and \
         a valid content-length",
    ),
];
/// hyper doubles its buffer whenever a read fills it, up to 400 KiB, and retains it while the connection is idle.
/// hyper's own buffer limit would also limit the request head.
const READ_MAX_BYTES: usize = 16 * 1024 - 1;
const VERSION_BYTES: usize = "HTTP/1.1 ".len();

/// Wraps a connection. Only the first write after a flush is inspected. hyper writes a value together with its head, so
/// a value is never mistaken for a response head.
pub(super) struct ErrorBodyStream<S> {
    stream: S,
    /// Disabled for an application's own routes, which may stream arbitrary bytes.
    enabled: bool,
    is_at_head: bool,
    unwritten: Bytes,
}

impl<S> ErrorBodyStream<S> {
    pub(super) fn new(stream: S, enabled: bool) -> Self {
        Self { stream, enabled, is_at_head: enabled, unwritten: Bytes::new() }
    }

    fn intercept(&mut self, written: &[u8]) -> bool {
        let explained = std::mem::take(&mut self.is_at_head).then(|| with_error_body(written)).flatten();
        explained.map(|response| self.unwritten = response).is_some()
    }
}

fn with_error_body(head: &[u8]) -> Option<Bytes> {
    let status = head.get(VERSION_BYTES..).filter(|_| head.starts_with(b"HTTP/1."))?;
    let (_, message) = REJECTIONS.iter().find(|(line, _)| status.starts_with(line.as_bytes()))?;
    let (before, after) = std::str::from_utf8(head).ok()?.split_once("content-length: 0\r\n")?;
    let body = error_body(ErrorCode::TooLarge.as_str(), message);
    let head = format!("{before}content-type: application/json\r\ncontent-length: {}\r\n{after}", body.len());
    Some([head.as_bytes(), &body].concat().into())
}

impl<S: AsyncRead + Unpin> AsyncRead for ErrorBodyStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if into.remaining() <= READ_MAX_BYTES {
            return Pin::new(&mut self.stream).poll_read(cx, into);
        }
        let mut part = ReadBuf::new(into.initialize_unfilled_to(READ_MAX_BYTES));
        ready!(Pin::new(&mut self.stream).poll_read(cx, &mut part))?;
        let read = part.filled().len();
        into.advance(read);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ErrorBodyStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.intercept(bytes) {
            return Poll::Ready(Ok(bytes.len()));
        }
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let [only] = parts {
            return self.poll_write(cx, only);
        }
        self.is_at_head = false;
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while !this.unwritten.is_empty() {
            match ready!(Pin::new(&mut this.stream).poll_write(cx, &this.unwritten))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => this.unwritten.advance(written),
            }
        }
        this.is_at_head = this.enabled;
        Pin::new(&mut this.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.as_mut().poll_flush(cx))?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
