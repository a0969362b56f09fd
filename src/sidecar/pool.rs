//! Keeps HTTP/1.1 connections to the worker open, and exchanges one request at a time on each.
//!
//! The caller's task drives the connection. hyper-util's client would pass each request to another task and parse a URL
//! for it, which is a large part of the time that a sidecar adds to a call.

use std::collections::VecDeque;
use std::error::Error;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::{Request, Response, StatusCode, Uri};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tower::ServiceExt;

use crate::service::{BoxError, ServiceError};
use crate::types::{BootClock, Clock, ErrorCode, Time};

/// Shorter than the keep-alive timeout of common servers, so that no request meets a connection that is being closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Beyond this, the connection of an abandoned request is closed at once.
const ABANDONED_MAX: usize = 1024;

/// A request that got no complete response.
#[derive(Debug)]
pub(super) struct ExchangeError {
    pub(super) reason: String,
    pub(super) kind: ExchangeErrorKind,
}

impl ExchangeError {
    pub(super) fn is_disconnect(&self) -> bool {
        matches!(self.kind, ExchangeErrorKind::BadResponse | ExchangeErrorKind::BrokenAfterReuse)
    }
}

/// How far a failed request got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExchangeErrorKind {
    /// The request did not reach the worker.
    NotSent,
    /// The request may have arrived, but the connection broke or the response was unusable.
    BadResponse,
    /// A connection that had carried an earlier request broke before the response began. That request may be the cause:
    /// uvicorn closes the connection if a background task fails after its response.
    BrokenAfterReuse,
    /// The worker responded, with a body over the limit.
    TooLarge,
    /// The connection broke, and the worker did not pass a health check afterwards.
    WorkerFailed,
    /// The instance has failed, but may still be working on the request.
    Abandoned,
}

/// Whether a request may use an idle connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reuse {
    Allowed,
    Never,
}

/// The innermost cause, because hyper's own messages name only the phase.
fn root_cause(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

pub(super) fn incomplete_response(error: &dyn Error) -> ExchangeError {
    let reason = format!("the worker's response is incomplete: {}", root_cause(error));

    ExchangeError { reason, kind: ExchangeErrorKind::BadResponse }
}

async fn read_whole(response: Response<Incoming>, max_bytes: usize) -> Result<Response<Bytes>, ExchangeError> {
    let (head, body) = response.into_parts();

    match Limited::new(body, max_bytes).collect().await {
        Ok(body) => Ok(Response::from_parts(head, body.to_bytes())),
        Err(error) if error.is::<LengthLimitError>() => Err(ExchangeError {
            reason: format!("the worker's response is over the limit of {max_bytes} bytes"),
            kind: ExchangeErrorKind::TooLarge,
        }),
        Err(error) => Err(incomplete_response(&*error)),
    }
}

/// Reads and writes a connection. Empty once that has ended.
struct ConnectionDriver(Option<Box<http1::Connection<TokioIo<TcpStream>, Full<Bytes>>>>);

impl ConnectionDriver {
    /// An error reaches the response or its body.
    fn poll(&mut self, context: &mut Context<'_>) {
        self.0.take_if(|connection| connection.poll_unpin(context).is_ready());
    }

    fn has_ended(&self) -> bool {
        self.0.is_none()
    }
}

pub(super) struct WorkerConnection {
    sender: http1::SendRequest<Full<Bytes>>,
    driver: ConnectionDriver,
    /// `None` until its first response.
    idle_since: Option<Time>,
}

impl WorkerConnection {
    async fn open(url: Uri, buffer_max_bytes: Option<usize>) -> Result<Self, BoxError> {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);

        let mut builder = http1::Builder::new();
        builder.title_case_headers(true);

        if let Some(bytes) = buffer_max_bytes {
            builder.max_buf_size(bytes);
        }

        let (sender, driver) = builder.handshake(connector.oneshot(url).await?).await?;
        Ok(Self { sender, driver: ConnectionDriver(Some(Box::new(driver))), idle_since: None })
    }

    /// Nothing reads an idle connection, so this is where one that the worker has closed is noticed.
    fn is_reusable(&mut self) -> bool {
        let poll_once = poll_fn(|context| {
            self.driver.poll(context);
            Poll::Ready(())
        });

        tokio::task::unconstrained(poll_once).now_or_never();
        !self.driver.has_ended() && self.sender.is_ready()
    }

    async fn exchange(
        &mut self,
        request: Request<Full<Bytes>>,
        max_bytes: usize,
    ) -> Result<Response<Bytes>, ExchangeError> {
        self.exchange_with(request, |response| read_whole(response, max_bytes)).await
    }

    /// `read_body` gets the response as soon as its head has arrived. Dropping the future leaves the connection unusable.
    pub(super) async fn exchange_with<T, F: Future<Output = Result<Response<T>, ExchangeError>>>(
        &mut self,
        request: Request<Full<Bytes>>,
        read_body: impl FnOnce(Response<Incoming>) -> F,
    ) -> Result<Response<T>, ExchangeError> {
        let if_broken = match self.idle_since {
            Some(_) => ExchangeErrorKind::BrokenAfterReuse,
            None => ExchangeErrorKind::BadResponse,
        };

        let response = self.sender.try_send_request(request);
        let mut read = pin!(async {
            let response = response.await.map_err(|error| ExchangeError {
                reason: format!("no valid response from the worker: {}", root_cause(error.error())),
                kind: if error.message().is_some() { ExchangeErrorKind::NotSent } else { if_broken },
            })?;

            read_body(response).await
        });

        let response = poll_fn(|context| {
            self.driver.poll(context);
            read.poll_unpin(context)
        })
        .await?;

        // A worker may send its response before it has read the whole request.
        if response.status().is_success() && !self.sender.is_ready() {
            self.finish_request().await;
        }

        Ok(response)
    }

    /// Waits until the request has been written, or the connection has ended.
    async fn finish_request(&mut self) {
        poll_fn(|context| {
            // If a poll of the driver flushes the last bytes, only the next makes the sender ready, and nothing
            // causes that poll.
            self.driver.poll(context);
            self.driver.poll(context);

            if self.driver.has_ended() { Poll::Ready(()) } else { self.sender.poll_ready(context).map(drop) }
        })
        .await;
    }
}

/// Has as many connections as there were concurrent requests in the last second. The callers limit those.
pub(super) struct ConnectionPool {
    url: Uri,
    /// For each connection. `None` allows about 400 KiB.
    buffer_max_bytes: Option<usize>,
    /// The most recently used is last.
    idle: Mutex<VecDeque<WorkerConnection>>,
    /// The requests that `exchange_work` has given up, and that the worker may still be working on. Each task returns
    /// whether its request got a response.
    abandoned: Mutex<JoinSet<bool>>,
    connections_opened: AtomicU64,
}

type Exchange = BoxFuture<'static, (WorkerConnection, Result<Response<Bytes>, ExchangeError>)>;

/// Continues its exchange in the background if it is dropped while it has one.
struct AbandonOnDrop<'a> {
    pool: &'a ConnectionPool,
    exchange: Option<Exchange>,
}

impl Drop for AbandonOnDrop<'_> {
    fn drop(&mut self) {
        let Some(exchange) = self.exchange.take() else { return };
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let mut abandoned = self.pool.abandoned();

        if abandoned.len() < ABANDONED_MAX {
            abandoned.spawn_on(exchange.map(|(_, response)| response.is_ok()), &runtime);
        }
    }
}

impl ConnectionPool {
    pub(super) fn new(url: Uri) -> Self {
        Self {
            url,
            buffer_max_bytes: None,
            idle: Mutex::default(),
            abandoned: Mutex::default(),
            connections_opened: AtomicU64::new(0),
        }
    }

    /// This also limits the head of a response.
    pub(super) fn with_buffer_limit(self, bytes: usize) -> Self {
        Self { buffer_max_bytes: Some(bytes), ..self }
    }

    /// While this count stays the same, no new process of the worker has been reached.
    pub(super) fn connections_opened(&self) -> u64 {
        self.connections_opened.load(Ordering::Relaxed)
    }

    fn idle(&self) -> MutexGuard<'_, VecDeque<WorkerConnection>> {
        self.idle.lock()
    }

    /// This needs no timer, because health checks come here several times a second.
    pub(super) fn close_expired(&self) {
        let mut idle = self.idle();
        let now = BootClock.now();
        while idle.front().and_then(|oldest| oldest.idle_since).is_some_and(|since| now.since(since) >= IDLE_TIMEOUT) {
            idle.pop_front();
        }
    }

    fn take_idle(&self) -> Option<WorkerConnection> {
        self.close_expired();

        let mut idle = self.idle();
        std::iter::from_fn(|| idle.pop_back()).find_map(|mut connection| connection.is_reusable().then_some(connection))
    }

    /// Sends a request that is harmless to repeat, as it is if a reused connection breaks. The caller limits the wait;
    /// dropping the future closes the connection.
    pub(super) async fn exchange(
        &self,
        request: Request<Full<Bytes>>,
        max_bytes: usize,
    ) -> Result<Response<Bytes>, ExchangeError> {
        let mut connection = self.connection(Reuse::Allowed).await?;
        let mut result = connection.exchange(request.clone(), max_bytes).await;

        if result.as_ref().is_err_and(|error| error.kind == ExchangeErrorKind::BrokenAfterReuse) {
            connection = self.connection(Reuse::Never).await?;
            result = connection.exchange(request, max_bytes).await;
        }

        let response = result?;
        self.release(connection, response.status());

        Ok(response)
    }

    /// Sends a request once. If the future is dropped, the connection stays open until `close_abandoned`. A server with
    /// a queue works through it even after its clients have left, and its responses are then its only sign of life.
    pub(super) async fn exchange_work(
        &self,
        request: Request<Full<Bytes>>,
        max_bytes: usize,
        reuse: Reuse,
    ) -> Result<Response<Bytes>, ExchangeError> {
        let mut connection = self.connection(reuse).await?;
        let exchange = async move {
            let response = connection.exchange(request, max_bytes).await;
            (connection, response)
        };

        let mut guard = AbandonOnDrop { pool: self, exchange: None };
        let (connection, response) = guard.exchange.insert(exchange.boxed()).await;
        guard.exchange = None;

        if let Ok(response) = &response {
            self.release(connection, response.status());
        }

        response
    }

    pub(super) async fn connection(&self, reuse: Reuse) -> Result<WorkerConnection, ExchangeError> {
        if reuse == Reuse::Allowed
            && let Some(connection) = self.take_idle()
        {
            return Ok(connection);
        }

        let opening = Box::pin(WorkerConnection::open(self.url.clone(), self.buffer_max_bytes));
        let connection = opening.await.map_err(|error| ExchangeError {
            reason: format!("cannot connect to the worker: {}", root_cause(&*error)),
            kind: ExchangeErrorKind::NotSent,
        })?;

        self.connections_opened.fetch_add(1, Ordering::Relaxed);
        Ok(connection)
    }

    /// After an exception, uvicorn closes the connection just after its 500, without saying so.
    pub(super) fn release(&self, mut connection: WorkerConnection, status: StatusCode) {
        if !connection.driver.has_ended() && !status.is_server_error() {
            connection.idle_since = Some(BootClock.now());
            self.idle().push_back(connection);
        }
    }

    fn abandoned(&self) -> MutexGuard<'_, JoinSet<bool>> {
        self.abandoned.lock()
    }

    /// Fails with `overloaded` while the worker has abandoned requests. Call it if the worker is also too busy for its
    /// health checks: more requests would only lengthen its queue, until all of them time out.
    pub(super) fn check_backlog(&self) -> Result<(), ServiceError> {
        if self.abandoned().is_empty() {
            return Ok(());
        }

        let message = "the worker is still busy with requests that have timed out; retry later";
        Err(ServiceError::not_executed(ErrorCode::Overloaded, message))
    }

    pub(super) fn close_abandoned(&self) {
        *self.abandoned() = JoinSet::new();
    }

    /// Forgets the abandoned requests that have ended. Returns whether the worker responded to any.
    pub(super) fn take_late_responses(&self) -> bool {
        let mut abandoned = self.abandoned();
        let mut has_responded = false;

        while let Some(ended) = abandoned.try_join_next() {
            has_responded |= matches!(ended, Ok(true));
        }

        has_responded
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";
    const LIMIT: Duration = Duration::from_secs(30);

    async fn listen() -> (ConnectionPool, TcpListener) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        (ConnectionPool::new(format!("http://{}", listener.local_addr().unwrap()).parse().unwrap()), listener)
    }

    /// Accepts one connection, and sends these responses to its requests.
    async fn respond(listener: &TcpListener, responses: &[&str]) -> TcpStream {
        let mut stream = tokio::time::timeout(LIMIT, listener.accept()).await.unwrap().unwrap().0;
        for response in responses {
            let mut lines = BufReader::new(&mut stream).lines();
            while !lines.next_line().await.unwrap().unwrap().is_empty() {}
            stream.write_all(response.as_bytes()).await.unwrap();
        }

        stream
    }

    async fn get(pool: &ConnectionPool) -> Result<Bytes, ExchangeError> {
        tokio::time::timeout(LIMIT, pool.exchange(Request::default(), 100)).await.unwrap().map(Response::into_body)
    }

    #[tokio::test]
    async fn a_connection_is_reused_until_the_worker_closes_it() {
        let (pool, listener) = listen().await;
        let chunked = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\no\r\n1\r\nk\r\n0\r\n\r\n";
        for responses in [&[OK, chunked, OK][..], &["HTTP/1.0 200 OK\r\n\r\nok"], &[OK]] {
            let calls = async {
                for _ in responses {
                    assert_eq!(get(&pool).await.unwrap(), "ok");
                }
            };

            tokio::join!(calls, respond(&listener, responses).map(drop));
        }
    }

    #[tokio::test]
    async fn a_connection_is_not_reused_after_a_server_error() {
        let (pool, listener) = listen().await;
        let failure = OK.replace("200 OK", "500 Internal Server Error");
        let (_, _still_open) = tokio::join!(get(&pool), async { respond(&listener, &[&failure]).await });

        assert_eq!(tokio::join!(get(&pool), respond(&listener, &[OK])).0.unwrap(), "ok");
    }

    #[tokio::test]
    async fn a_truncated_response_is_an_error_and_its_request_is_not_repeated() {
        let (pool, listener) = listen().await;
        for response in ["", &OK[..OK.len() - 1], "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\no\r\n"] {
            let responses = [response];
            let (result, ()) = tokio::join!(get(&pool), respond(&listener, &responses).map(drop));
            assert_eq!(result.unwrap_err().kind, ExchangeErrorKind::BadResponse);
        }
    }

    #[tokio::test]
    async fn a_harmless_request_is_repeated_if_its_reused_connection_breaks() {
        let (pool, listener) = listen().await;
        let calls = async { [get(&pool).await.unwrap(), get(&pool).await.unwrap()] };
        let responses = async {
            drop(respond(&listener, &[OK, ""]).await);
            respond(&listener, &[OK]).await
        };

        assert_eq!(tokio::join!(calls, responses).0, ["ok", "ok"]);
    }

    #[tokio::test]
    async fn a_late_response_does_not_reach_the_next_request() {
        let (pool, listener) = listen().await;
        let mut abandoned = tokio::select! {
            stream = respond(&listener, &[""]) => stream,
            result = get(&pool) => panic!("{result:?}"),
        };

        let _ = abandoned.write_all(OK.replace("ok", "no").as_bytes()).await;
        assert_eq!(tokio::join!(get(&pool), respond(&listener, &[OK])).0.unwrap(), "ok");
    }

    #[tokio::test]
    async fn a_request_is_sent_whole_even_if_its_response_comes_first() {
        let (pool, listener) = listen().await;
        let body = [vec![b'a'; 32 << 20], b"z".to_vec()].concat();
        let call = async move { pool.exchange(Request::post("/").body(Full::from(body)).unwrap(), 100).await.unwrap() };
        let mut received = Vec::new();
        let read = async { respond(&listener, &[OK]).await.read_to_end(&mut received).await.unwrap() };

        tokio::time::timeout(LIMIT, futures::future::join(call, read)).await.unwrap();
        assert_eq!(received.last(), Some(&b'z'));
    }
}
