//! Writes the body of a response without hyper, which would keep about 30 KiB for as long as the stream lasts, and
//! would queue many events for a slow client.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use bytes::{Buf, Bytes};
use http_body_util::BodyExt;
use hyper::Version;
use hyper::header::{CONNECTION, HeaderValue};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use crate::metrics::traffic::{self, CloseReason};

pub(super) struct DetachedBody {
    body: Body,
    /// In HTTP/1.0, which nginx speaks by default, the body ends with the connection instead.
    is_chunked: bool,
}

impl DetachedBody {
    /// Leaves hyper only the head to send. `version` is that of the request.
    pub(super) fn take_from(response: &mut Response, version: Version) -> Self {
        let endless = Body::from_stream(futures::stream::pending::<Result<Bytes, Infallible>>());
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));

        Self { body: std::mem::replace(response.body_mut(), endless), is_chunked: version != Version::HTTP_10 }
    }

    /// Returns when the body ends, the client leaves, or it accepts nothing for `patience`.
    pub(super) async fn send<S>(mut self, mut stream: S, patience: impl Fn() -> Duration) -> io::Result<()>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let mut ignored_input = [0; 32];

        loop {
            let frame = tokio::select! {
                biased;
                frame = self.body.frame() => frame,
                read = stream.read(&mut ignored_input) => match read? {
                    0 => return Ok(()),
                    _ => continue,
                },
            };

            let Some(frame) = frame else { break };
            let data = frame.map_err(io::Error::other)?.into_data().unwrap_or_default();

            // An empty chunk marks the end.
            if !data.is_empty() {
                Box::pin(write(&mut stream, self.framed(data), patience())).await?;
            }
        }

        Box::pin(write(&mut stream, self.framed(Bytes::new()), patience())).await?;
        timeout(patience(), stream.shutdown()).await?
    }

    fn framed(&self, data: Bytes) -> impl Buf + use<> {
        let size_line = if self.is_chunked { format!("{:X}\r\n", data.len()) } else { String::new() };
        let line_end: &[u8] = if self.is_chunked { b"\r\n" } else { b"" };

        Bytes::from(size_line).chain(data).chain(line_end)
    }
}

async fn write(stream: &mut (impl AsyncWrite + Unpin), mut output: impl Buf, patience: Duration) -> io::Result<()> {
    while output.has_remaining() {
        let written = timeout(patience, stream.write_buf(&mut output)).await;
        let bytes = written.inspect_err(|_| traffic::record_close(CloseReason::Stalled))??;

        if bytes == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
    }

    timeout(patience, stream.flush()).await?
}
