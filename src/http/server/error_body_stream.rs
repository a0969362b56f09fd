//! A stream wrapper that adds JSON error bodies to hyper's own 414 and 431 responses, for which hyper has no hook.
//!
//! It also caps the size of each read, which keeps hyper's buffer small after a large body.
//!
//! hyper writes those responses with an empty body. `ErrorBodyStream::intercept` recognises one by its status line and
//! buffers a replacement, which the next flush sends.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

use crate::rpc::server::error_body;
use crate::types::ErrorCode;

/// The status lines of hyper's responses, each with the error message to add.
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
/// Just under 16 KiB, so that a read never fills a buffer of that size. hyper doubles its buffer whenever a read fills
/// it, up to 400 KiB, and retains it while the connection is idle. Lowering hyper's own buffer limit is no alternative,
/// because that also limits the size of a request head.
const READ_MAX_BYTES: usize = 16 * 1024 - 1;
/// Where the status code starts in a response.
const STATUS_OFFSET: usize = "HTTP/1.1 ".len();

/// Wraps a connection. Only the first write after a flush is inspected. hyper writes a value together with its head, so
/// a value is never mistaken for a response head.
pub(super) struct ErrorBodyStream<S> {
    stream: S,
    /// Disabled for an application's own routes, which may stream arbitrary bytes.
    enabled: bool,
    /// Whether the next write is inspected as the start of a response.
    expects_head: bool,
    /// The part of a rewritten response that has yet to be sent.
    replacement: Bytes,
}

impl<S> ErrorBodyStream<S> {
    pub(super) fn new(stream: S, enabled: bool) -> Self {
        Self { stream, enabled, expects_head: enabled, replacement: Bytes::new() }
    }

    pub(super) fn into_inner(self) -> S {
        self.stream
    }

    /// Returns `true` if `written` is one of the `REJECTIONS` and has been replaced, so it must not be sent.
    fn intercept(&mut self, written: &[u8]) -> bool {
        if !std::mem::take(&mut self.expects_head) {
            return false;
        }

        let Some(response) = with_error_body(written) else { return false };
        self.replacement = response;
        true
    }
}

fn with_error_body(head: &[u8]) -> Option<Bytes> {
    if !head.starts_with(b"HTTP/1.") {
        return None;
    }

    let status = head.get(STATUS_OFFSET..)?;
    let (_, message) = REJECTIONS.iter().find(|(line, _)| status.starts_with(line.as_bytes()))?;
    let (before, after) = std::str::from_utf8(head).ok()?.split_once("content-length: 0\r\n")?;
    let body = error_body(ErrorCode::TooLarge.as_str(), message);
    let head = format!("{before}content-type: application/json\r\ncontent-length: {}\r\n{after}", body.len());

    Some([head.as_bytes(), &body].concat().into())
}

impl<S: AsyncRead + Unpin> AsyncRead for ErrorBodyStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if buffer.remaining() <= READ_MAX_BYTES {
            return Pin::new(&mut self.stream).poll_read(cx, buffer);
        }

        Pin::new(&mut (&mut self.stream).take(READ_MAX_BYTES as u64)).poll_read(cx, buffer)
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
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let [only] = slices {
            return self.poll_write(cx, only);
        }

        self.expects_head = false;
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while !this.replacement.is_empty() {
            match ready!(Pin::new(&mut this.stream).poll_write(cx, &this.replacement))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => this.replacement.advance(written),
            }
        }

        this.expects_head = this.enabled;
        Pin::new(&mut this.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.as_mut().poll_flush(cx))?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
