//! Reads request bodies within limits on size, time and the total memory of all bodies.
//!
//! A request reserves memory from the admission budget before it reads: for its `Content-Length`, or for the maximum
//! body size if that is absent. Start at `BodyReader::read`.

use std::error::Error;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::HttpBody;
use axum::http::HeaderMap;
use axum::http::header::{CONTENT_LENGTH, EXPECT};
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use tokio::time::timeout;

use super::error::ApiError;
use super::limits::{RequestLimits, UNCOUNTED_BYTES};
use crate::rpc::WriteLimit;
use crate::types::{AdmissionBudget, BootClock, BudgetPermit, BudgetShare, Clock, ErrorCode, lazy_timeout};

/// A body is held as received, as an encoded command, and as a message to its owner.
const BODY_COPIES: usize = 3;
/// The longest wait for memory. Under lasting overload every write waits this long, and it needs the rest of its time to
/// reach its owner and replicas.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(1);
/// Limits on draining an oversized body. Closing the connection while the client is still sending would lose the
/// response.
const DISCARDED_BYTES_MAX: usize = 16 << 20;
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);

/// The body of a request, either as hyper provides it or boxed by axum.
pub(crate) trait RequestBody:
    HttpBody<Data = Bytes, Error: Error + Send + Sync> + Send + Unpin + 'static
{
}

impl<B: HttpBody<Data = Bytes, Error: Error + Send + Sync> + Send + Unpin + 'static> RequestBody for B {}

/// Reads bodies within an admission budget.
#[derive(Debug, Clone)]
pub(crate) struct BodyReader {
    pub(crate) budget: Arc<AdmissionBudget>,
    body_timeout: Duration,
    body_max_bytes: usize,
}

/// A body that holds its part of the budget until dropped.
#[derive(Debug)]
pub(crate) struct BudgetedBody {
    pub(crate) bytes: Bytes,
    _reservation: Option<BudgetPermit>,
}

impl BodyReader {
    /// Creates a reader with a budget of its own, in which `limits.all_bodies_bytes` of bodies fit.
    pub(crate) fn new(limits: RequestLimits, body_max_bytes: usize) -> Self {
        let budget =
            AdmissionBudget::with_room_for(BudgetShare::Requests, limits.all_bodies_bytes.saturating_mul(BODY_COPIES));
        Self { budget, body_timeout: limits.body_timeout, body_max_bytes }
    }

    /// Reads the body. An oversized body is rejected, and holds no memory once detected.
    pub(crate) async fn read(&self, headers: &HeaderMap, mut body: impl RequestBody) -> Result<BudgetedBody, ApiError> {
        let content_length =
            headers.get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()).and_then(|value| value.parse().ok());
        if let Some(size) = content_length.filter(|size| *size > self.body_max_bytes) {
            discard_unread(headers, &mut body).await;
            return Err(self.too_large(&format!("of {size} bytes")));
        }

        let size = content_length.or_else(|| body.is_end_stream().then_some(0)).unwrap_or(self.body_max_bytes);
        let body_timeout = self.body_timeout;
        let mut reservation = None;

        if size > UNCOUNTED_BYTES {
            let memory_timeout = MEMORY_TIMEOUT.min(body_timeout);
            let queued_at = BootClock.now();
            reservation = self.budget.reserve(BudgetShare::Requests, size * BODY_COPIES, memory_timeout).await;
            WriteLimit::deduct(BootClock.now().since(queued_at));

            if reservation.is_none() {
                discard_unread(headers, &mut body).await;
                let message =
                    format!("this node had no free memory for request bodies for {memory_timeout:?}; retry later");
                return Err(ApiError::not_executed(ErrorCode::Overloaded, &message));
            }
        }

        lazy_timeout(body_timeout, pin!(self.read_frames(reservation, body))).await.unwrap_or_else(|| {
            let message = format!("the request body did not arrive within {body_timeout:?}");
            Err(ApiError::not_executed(ErrorCode::Timeout, &message))
        })
    }

    async fn read_frames(
        &self,
        mut reservation: Option<BudgetPermit>,
        mut body: impl RequestBody,
    ) -> Result<BudgetedBody, ApiError> {
        let expected_bytes = self.body_max_bytes.min(body.size_hint().lower() as usize);
        let mut buffer = BytesMut::new();
        while let Some(frame) = body.frame().await {
            let frame =
                frame.map_err(|error| ApiError::bad_request(format!("cannot read the request body: {error}")))?;

            // Ignore trailers.
            let Ok(data) = frame.into_data() else { continue };

            if buffer.len() + data.len() > self.body_max_bytes {
                drop((buffer, reservation));
                discard(&mut body).await;
                return Err(self.too_large("sent in chunks"));
            }

            if buffer.is_empty() {
                // Most bodies arrive in one piece, and need no copy.
                if reservation.is_none() && body.is_end_stream() {
                    return Ok(BudgetedBody { bytes: data, _reservation: None });
                }

                buffer.reserve(expected_bytes);
            }

            buffer.extend_from_slice(&data);
        }

        if let Some(reservation) = &mut reservation {
            reservation.resize(buffer.len() * BODY_COPIES);
        }

        Ok(BudgetedBody { bytes: buffer.freeze(), _reservation: reservation })
    }

    fn too_large(&self, description: &str) -> ApiError {
        let message = format!("a body {description} is over the limit of {} bytes", self.body_max_bytes);
        ApiError::new(ErrorCode::TooLarge, message)
    }
}

/// Drains a body of which nothing has been read.
async fn discard_unread(headers: &HeaderMap, body: &mut impl RequestBody) {
    // A client waiting for `100 Continue` has sent nothing, and reading would prompt it to.
    if !headers.contains_key(EXPECT) {
        discard(body).await;
    }
}

/// Drains the body, up to the discard limits.
async fn discard(body: &mut impl RequestBody) {
    let drain = async {
        let mut remaining_bytes = DISCARDED_BYTES_MAX;
        while let Some(Ok(frame)) = body.frame().await {
            remaining_bytes = remaining_bytes.saturating_sub(frame.data_ref().map_or(0, Bytes::len));

            if remaining_bytes == 0 {
                return;
            }
        }
    };

    // A client that exceeds the limits sees the connection close.
    let _ = Box::pin(timeout(DISCARD_TIMEOUT, drain)).await;
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use axum::body::Body;
    use axum::http::StatusCode;
    use axum::response::IntoResponse;

    use super::*;

    #[tokio::test]
    async fn a_small_body_is_copied_only_if_it_arrives_in_pieces() {
        let reader = BodyReader::new(RequestLimits::default(), 100);
        let sent = Bytes::from_static(b"abcd");
        let headers = HeaderMap::from_iter([(CONTENT_LENGTH, sent.len().into())]);
        let whole = reader.read(&headers, Body::from(sent.clone())).await.unwrap().bytes;
        assert_eq!(whole.as_ptr_range(), sent.as_ptr_range());

        let pieces = futures::stream::iter(["ab", "", "cd"].map(Ok::<_, std::io::Error>));
        assert_eq!(reader.read(&headers, Body::from_stream(pieces)).await.unwrap().bytes, sent);
    }

    #[tokio::test(start_paused = true)]
    async fn an_exhausted_budget_returns_429_and_a_stalled_body_408() {
        let limits = RequestLimits { all_bodies_bytes: 0, ..RequestLimits::default() };
        let budget = BodyReader::new(limits, 100_000);
        let first_body = budget.read(&HeaderMap::new(), Body::from("x")).await.unwrap();
        let error = budget.read(&HeaderMap::new(), Body::from("y")).await.unwrap_err();
        assert_eq!(error.into_response().status(), StatusCode::TOO_MANY_REQUESTS);

        drop(first_body);
        let stalled = Body::from_stream(futures::stream::pending::<Result<Bytes, std::io::Error>>());
        let timed_out = budget.read(&HeaderMap::new(), stalled).await.unwrap_err();
        assert_eq!(timed_out.into_response().status(), StatusCode::REQUEST_TIMEOUT);
        assert!(budget.read(&HeaderMap::new(), Body::from("z")).await.is_ok());
    }
}
