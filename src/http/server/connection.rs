//! The life of one connection, which alternates between idle and active. Start at `HttpConnections::serve`.
//!
//! An idle connection is only a socket. When a request begins to arrive, the connection asks the admission budget for
//! hyper's buffers, and it releases them again after a short silence. Probes are served even if the budget has no room.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::HttpBody as _;
use axum::response::Response;
use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, Sleep, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::activity::{Activity, Awaited, HeadSignal, ObservedStream};
use super::arrival::{ArrivalTime, DatedStream, NoReadAhead};
use super::detached::DetachedBody;
use super::error_body_stream::ErrorBodyStream;
use super::slots::{ConnectionSlot, ConnectionSlots};
use super::tls::TlsFiles;
use crate::http::protocol::{ACTIVE_CONNECTION_BYTES, CountedByHandler};
use crate::http::router::{AppSlot, PROBE_PATHS};
use crate::metrics::traffic::{self, CloseReason};
use crate::rpc::server::error_body;
use crate::rpc::{Pauses, WriteLimit};
use crate::types::{AdmissionBudget, BootClock, BudgetPermit, BudgetShare, Clock, ErrorCode, NOT_EXECUTED, Throttle};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for each step of a connection that has only a spare slot, and for sending a rejection.
const SPARE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a request waits for the buffers of its connection.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(10);
/// Silence after which a connection releases its buffers.
const IDLE_AFTER: Duration = Duration::from_millis(250);
/// How long a client may accept nothing of a response, normally and while other work is waiting for memory.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
const CONTENDED_WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Size of the first read of a request, which is enough to recognise a probe.
const FIRST_READ_BYTES: usize = 32;

/// The state that the connections of one listener share.
pub(super) struct HttpConnections {
    pub(super) app_slot: AppSlot,
    pub(super) tls: Option<Arc<TlsFiles>>,
    pub(super) head_timeout: Duration,
    pub(super) slots: ConnectionSlots,
    pub(super) budget: Arc<AdmissionBudget>,
    pub(super) pauses: Arc<Pauses>,
    /// Once cancelled, every response carries `Connection: close`.
    pub(super) closing: CancellationToken,
    /// Once cancelled, idle connections close, and busy ones close after their response.
    pub(super) stopping: CancellationToken,
    pub(super) limit_log: Throttle,
}

/// An idle connection.
struct IdleStream<S> {
    stream: S,
    /// The start of the next request.
    unread: Vec<u8>,
    /// When the head of the next request must be complete.
    deadline: Instant,
}

/// Why a connection stopped being active.
enum ActiveEnd {
    Closed,
    /// No request is in progress. The connection has been waiting for the next one since this time, or since before it
    /// became active if `None`.
    Silent(Option<Instant>),
    Detached(DetachedBody),
}

/// The state of a connection that hyper has returned.
enum InactiveStream<S> {
    Idle(IdleStream<S>),
    /// It has sent the head of a response that is `CountedByHandler`.
    Detached(S, DetachedBody),
}

fn write_timeout(budget: &AdmissionBudget) -> Duration {
    if budget.is_contended() { CONTENDED_WRITE_TIMEOUT } else { WRITE_TIMEOUT }
}

fn set_socket_options(stream: &TcpStream) -> std::io::Result<()> {
    stream.set_nodelay(true)?;

    // Otherwise a write completes only once a third of a send buffer of up to 4 MB is free, so that a slow reader looks
    // like one that has stalled.
    #[cfg(target_os = "linux")]
    socket2::SockRef::from(stream).set_tcp_notsent_lowat(128 << 10)?;
    Ok(())
}

impl HttpConnections {
    /// Serves one connection until it closes, after the TLS handshake if TLS is configured.
    pub(super) async fn serve(self: Arc<Self>, stream: TcpStream, mut slot: ConnectionSlot) {
        let _open = traffic::OPEN_CONNECTIONS.count();
        if let Err(error) = set_socket_options(&stream) {
            tracing::debug!(%error, "cannot set the socket options of an HTTP connection");
        }

        let stream = DatedStream::new(stream, Arc::clone(&self.pauses));
        let arrival = Arc::clone(&stream.arrival);

        self.slots.promote(&mut slot).await;
        match &self.tls {
            None => self.serve_requests(stream, &arrival, &mut slot).await,
            // Large futures are boxed throughout, because this task's size is the cost of an idle connection.
            Some(tls) => Box::pin(self.serve_tls(tls, stream, &arrival, &mut slot)).await,
        }
    }

    async fn serve_tls(
        &self,
        tls: &Arc<TlsFiles>,
        stream: DatedStream,
        arrival: &ArrivalTime,
        slot: &mut ConnectionSlot,
    ) {
        let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
        if self.wait_idle(slot, deadline, pin!(stream.socket.readable())).await.is_none() {
            return;
        }

        let limit = if slot.is_spare { SPARE_TIMEOUT } else { HANDSHAKE_TIMEOUT };
        let handshake = async { tls.acceptor().await.accept(stream).await.map(Box::new) };
        let outcome = Box::pin(timeout(limit, handshake)).await;

        match outcome {
            Ok(Ok(stream)) => self.serve_requests(NoReadAhead(stream), arrival, slot).await,
            Ok(Err(error)) => tracing::debug!(%error, "TLS handshake failed"),
            Err(_) => tracing::debug!("TLS handshake timed out"),
        }
    }

    async fn serve_requests<S>(&self, stream: S, arrival: &ArrivalTime, slot: &mut ConnectionSlot)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let mut idle = IdleStream { stream, unread: Vec::new(), deadline: Instant::now() + self.head_timeout };
        loop {
            let Ok(partial_head) = self.admit_partial_head(idle.unread.len()) else { return };
            idle.unread.reserve_exact(FIRST_READ_BYTES);
            let read = self.wait_idle(slot, idle.deadline, pin!(idle.stream.read_buf(&mut idle.unread))).await;
            if !matches!(read, Some(Ok(1..))) {
                return;
            }

            let Some((buffers, keep_alive)) = Box::pin(self.admit(slot, &idle.unread)).await else {
                // A browser tries again after a closed connection, but gives up after an error status.
                if is_reconnecting_watch(&idle.unread) {
                    return;
                }

                return Box::pin(reject(idle.stream)).await;
            };

            drop(partial_head);
            let Some(next) = Box::pin(self.serve_active(idle, keep_alive, arrival)).await else { return };
            drop(buffers);

            idle = match next {
                // A spare slot must be free again soon.
                InactiveStream::Idle(_) if slot.is_spare => return,
                InactiveStream::Idle(next) => next,
                InactiveStream::Detached(stream, body) => {
                    slot.release();

                    let sent = Box::pin(body.send(stream, || write_timeout(&self.budget))).await;
                    return sent.unwrap_or_else(|error| tracing::debug!(%error, "an event stream ended with an error"));
                }
            };
        }
    }

    /// Counts the incomplete request head that an idle connection holds. Fails if there is no room for it.
    fn admit_partial_head(&self, bytes: usize) -> Result<Option<BudgetPermit>, ()> {
        if bytes <= FIRST_READ_BYTES {
            return Ok(None);
        }

        let permit = self.budget.try_reserve(BudgetShare::Requests, bytes);
        permit.map(Some).ok_or_else(|| self.budget.record_rejection(BudgetShare::Requests))
    }

    /// Waits for `input`. Returns `None` if the connection must close instead.
    async fn wait_idle<F: Future>(
        &self,
        slot: &mut ConnectionSlot,
        deadline: Instant,
        mut input: Pin<&mut F>,
    ) -> Option<F::Output> {
        if slot.is_spare {
            if let Ok(output) = Box::pin(timeout(SPARE_TIMEOUT, &mut input)).await {
                return Some(output);
            }

            self.slots.promote(slot).await;

            if slot.is_spare {
                self.record_limit_reached();
                return None;
            }
        }

        tokio::select! {
            biased;
            output = input => return Some(output),
            () = self.slots.replaced() => self.record_limit_reached(),
            () = sleep_until(deadline) => traffic::record_close(CloseReason::Idle),
            () = self.stopping.cancelled() => {}
        }

        None
    }

    fn record_limit_reached(&self) {
        traffic::record_close(CloseReason::Limit);

        if let Some(suppressed) = self.limit_log.pass(BootClock.now()) {
            tracing::warn!(held_back = suppressed, "too many HTTP connections; closing idle and new ones");
        }
    }

    /// Reserves the buffers for a request that starts with `start`. Also returns whether further requests may use them.
    async fn admit(&self, slot: &mut ConnectionSlot, start: &[u8]) -> Option<(BudgetPermit, bool)> {
        if is_probe(start) {
            let keep_alive = !slot.is_spare && self.budget.has_room(BudgetShare::Connections, ACTIVE_CONNECTION_BYTES);
            return Some((self.budget.charge(BudgetShare::Connections, ACTIVE_CONNECTION_BYTES), keep_alive));
        }

        self.slots.promote(slot).await;

        if slot.is_spare {
            self.record_limit_reached();
            return None;
        }

        let permit = self.budget.reserve(BudgetShare::Connections, ACTIVE_CONNECTION_BYTES, ADMISSION_TIMEOUT).await;
        permit.map(|permit| (permit, true))
    }

    /// Deducts its wait so far, and this process's pauses, from the time of a request that may write.
    fn write_limit(&self, method: &Method, arrival: &ArrivalTime) -> Option<WriteLimit> {
        (method != Method::GET).then(|| WriteLimit::Paused(self.pauses.timer(arrival.get())))
    }

    /// Runs hyper on the connection. Returns `None` if it has closed.
    async fn serve_active<S>(
        &self,
        idle: IdleStream<S>,
        keep_alive: bool,
        arrival: &ArrivalTime,
    ) -> Option<InactiveStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let _active = traffic::ACTIVE_CONNECTIONS.count();

        // Checking a token takes its lock, so each connection gets child tokens to avoid contention.
        let closing = self.closing.child_token();
        let stopping = self.stopping.child_token();
        let app = self.app_slot.current();
        let activity = Arc::new(Activity::default());
        let stream =
            ObservedStream::new(idle.stream, Bytes::from(idle.unread), Arc::clone(&activity), Arc::clone(&self.budget));
        let app = &app;
        let closing = &closing;
        let observed = &*activity;
        let detached = &Mutex::new(None);
        let lock_detached = || detached.lock();

        let service = service_fn(move |request: Request<Incoming>| {
            observed.record_request();
            async move {
                let version = request.version();
                let limit = self.write_limit(request.method(), arrival);
                let handler = pin!(app.handle(request));
                let mut response = match limit {
                    Some(limit) => limit.scope(handler).await,
                    None => handler.await,
                };

                if closing.is_cancelled() {
                    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
                }

                if is_event_stream(&response) {
                    observed.record_event_stream();

                    if response.extensions().get::<CountedByHandler>().is_some() {
                        *lock_detached() = Some(DetachedBody::take_from(&mut response, version));
                    }
                }

                traffic::record_response(response.status().as_u16());
                Ok::<_, Infallible>(response)
            }
        });

        let mut connection = http1::Builder::new()
            .timer(HeadSignal::new(Arc::clone(&activity)))
            .header_read_timeout(self.head_timeout)
            .keep_alive(keep_alive)
            // A client that has finished sending may still be waiting for the response (RFC 9112, 9.6).
            .half_close(true)
            .serve_connection(TokioIo::new(ErrorBodyStream::new(stream, app.is_builtin())), service);

        let mut stopped = pin!(stopping.cancelled());
        let mut is_registered = false;
        let mut is_stopping = false;
        let mut watchdog = ConnectionWatchdog::new(&self.budget);

        let end = poll_fn(|cx| {
            observed.record_wake();

            if let Poll::Ready(result) = Pin::new(&mut connection).poll(cx) {
                _ = result.inspect_err(|error| tracing::debug!(%error, "HTTP connection closed with an error"));
                return Poll::Ready(ActiveEnd::Closed);
            }

            if observed.is_streaming()
                && let Some(body) = lock_detached().take()
            {
                return Poll::Ready(ActiveEnd::Detached(body));
            }

            // A task keeps its waker, so registering it once is enough.
            let is_due = !std::mem::replace(&mut is_registered, true) || stopping.is_cancelled();
            if is_due && !is_stopping && stopped.as_mut().poll(cx).is_ready() {
                is_stopping = true;
                Pin::new(&mut connection).graceful_shutdown();
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }

            watchdog.poll(cx, observed.awaited())
        });

        let end = end.await;
        let parts = connection.into_parts();
        let (stream, not_replayed) = parts.io.into_inner().into_inner().into_parts();

        let deadline = match end {
            ActiveEnd::Closed => return None,
            ActiveEnd::Detached(body) => return Some(InactiveStream::Detached(stream, body)),
            ActiveEnd::Silent(since) => since.map_or(idle.deadline, |since| since + self.head_timeout),
        };

        // A client that trickles a head always has input ready, so the idle wait would never time out.
        if Instant::now() >= deadline {
            return None;
        }

        let unread = [parts.read_buf, not_replayed].concat();
        Some(InactiveStream::Idle(IdleStream { stream, unread, deadline }))
    }
}

/// Times the waits of an active connection. A request only notes when its wait began. The timer, which is never more
/// than `IDLE_AFTER` away, is moved when it fires.
struct ConnectionWatchdog<'a> {
    budget: &'a AdmissionBudget,
    awaited: Awaited,
    since: Instant,
    timer: Pin<Box<Sleep>>,
    /// Whether the timer has the task's waker.
    is_armed: bool,
}

impl<'a> ConnectionWatchdog<'a> {
    fn new(budget: &'a AdmissionBudget) -> Self {
        let timer = Box::pin(sleep(IDLE_AFTER));
        Self { budget, awaited: Awaited::Handler, since: Instant::now(), timer, is_armed: false }
    }

    /// Completes when the connection has waited too long for `awaited`.
    fn poll(&mut self, cx: &mut Context<'_>, awaited: Awaited) -> Poll<ActiveEnd> {
        if std::mem::replace(&mut self.awaited, awaited) != awaited && awaited != Awaited::Handler {
            self.since = Instant::now();
        }

        match awaited {
            Awaited::Handler => Poll::Pending,
            Awaited::Head { requests } => {
                // While other connections wait for buffers, they take turns request by request.
                let must_yield = requests > 0 && self.budget.has_waiters(BudgetShare::Connections);
                match must_yield || self.has_waited(cx, IDLE_AFTER) {
                    true => Poll::Ready(ActiveEnd::Silent((requests > 0).then_some(self.since))),
                    false => Poll::Pending,
                }
            }
            Awaited::Reader { .. } => {
                let limit = write_timeout(self.budget);
                if !self.has_waited(cx, limit) {
                    return Poll::Pending;
                }

                traffic::record_close(CloseReason::Stalled);
                tracing::debug!(?limit, "closing an HTTP connection whose client does not read");
                Poll::Ready(ActiveEnd::Closed)
            }
        }
    }

    /// Whether the current wait has lasted for `limit`. If not, the task is woken in time to ask again.
    fn has_waited(&mut self, cx: &mut Context<'_>, limit: Duration) -> bool {
        while !self.is_armed || self.timer.is_elapsed() {
            // A task that has used up its budget would otherwise get `Pending` without its waker being stored.
            self.is_armed = pin!(unconstrained(self.timer.as_mut())).poll(cx).is_pending();

            if self.is_armed {
                break;
            }

            let now = Instant::now();
            let deadline = self.since + limit;
            if now >= deadline {
                return true;
            }

            self.timer.as_mut().reset(deadline.min(now + IDLE_AFTER));
        }

        false
    }
}

fn is_event_stream(response: &Response) -> bool {
    response.body().size_hint().exact().is_none()
        && response.headers().get(CONTENT_TYPE).is_some_and(|content_type| content_type == "text/event-stream")
}

/// Whether a request that starts with these bytes is a probe or a scrape.
fn is_probe(start: &[u8]) -> bool {
    let target = start.strip_prefix(b"GET ").or_else(|| start.strip_prefix(b"HEAD ")).unwrap_or_default();
    PROBE_PATHS.iter().any(|path| matches!(target.strip_prefix(path.as_bytes()), Some([b' ' | b'?', ..])))
}

fn is_reconnecting_watch(start: &[u8]) -> bool {
    const HEADER: &[u8] = b"\nlast-event-id:";

    start.starts_with(b"GET /v1/watch") && start.windows(HEADER.len()).any(|window| window.eq_ignore_ascii_case(HEADER))
}

/// Responds with `overloaded` and closes the connection, without the buffers that parsing the request would need.
async fn reject(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let message =
        format!("{NOT_EXECUTED}: this node has too many busy HTTP connections; retry later or use another node");
    let body = error_body(ErrorCode::Overloaded.as_str(), &message);
    let head = format!(
        "HTTP/1.1 429 Too Many Requests\r\nretry-after: 1\r\nconnection: close\r\ncontent-type: application/json\r\n\
         content-length: {}\r\n\r\n",
        body.len()
    );

    traffic::record_response(429);
    let exchange = async {
        stream.write_all(&[head.as_bytes(), &body].concat()).await?;
        stream.shutdown().await?;

        // Closing with unread input would reset the connection, and the client might lose the response.
        let mut discarded = [0; 1024];
        while stream.read(&mut discarded).await? > 0 {}
        Ok::<(), io::Error>(())
    };

    let _ = timeout(SPARE_TIMEOUT, exchange).await;
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use axum::extract::Path;
    use axum::response::IntoResponse;
    use axum::response::sse::{Event, Sse};
    use axum::routing::get;
    use axum::{Extension, Router};
    use futures::{FutureExt, StreamExt};
    use tokio::io::{DuplexStream, duplex};
    use tokio::task::JoinHandle;

    use super::*;

    const HEAD_TIMEOUT: Duration = Duration::from_secs(75);

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_write_completes_as_soon_as_a_slow_reader_has_taken_a_little() {
        use tokio::io::AsyncReadExt;

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = tokio::net::TcpSocket::new_v4().unwrap();
        client.set_recv_buffer_size(64 << 10).unwrap();

        let mut client = client.connect(listener.local_addr().unwrap()).await.unwrap();
        let (server, _) = listener.accept().await.unwrap();
        set_socket_options(&server).unwrap();
        server.writable().await.unwrap();

        let mut written = 0;
        while let Ok(bytes) = server.try_write(&[0; 16 << 10]) {
            written += bytes;
        }

        client.read_exact(&mut vec![0; written.min(320 << 10)]).await.unwrap();
        tokio::time::timeout(Duration::from_secs(20), server.writable()).await.unwrap().unwrap();
    }

    #[test]
    fn only_a_watch_with_an_event_id_counts_as_reconnecting() {
        assert!(is_reconnecting_watch(b"GET /v1/watch/view?key=a HTTP/1.1\r\nLast-Event-ID: 1\r\n\r\n"));
        assert!(!is_reconnecting_watch(b"GET /v1/watch/view?key=last-event-id: HTTP/1.1\r\n\r\n"));
        assert!(!is_reconnecting_watch(b"GET /v1/keys/a HTTP/1.1\r\nlast-event-id: 1\r\n\r\n"));
    }

    /// One event per second.
    async fn detached_events(Path(count): Path<usize>) -> impl IntoResponse {
        let event = |_| sleep(Duration::from_secs(1)).map(|()| Ok::<_, Infallible>(Event::default().data("12")));

        (Extension(CountedByHandler), Sse::new(futures::stream::iter(0..count).then(event)))
    }

    #[tokio::test(start_paused = true)]
    async fn a_detached_stream_holds_no_buffers_and_is_framed_for_its_request() {
        for (request, expected) in [
            ("GET /detached/1 HTTP/1.1\r\n\r\n", "A\r\ndata: 12\n\n\r\n0\r\n\r\n"),
            ("GET /detached/1 HTTP/1.0\r\n\r\n", "data: 12\n\n"),
            ("HEAD /detached/1 HTTP/1.1\r\nconnection: close\r\n\r\n", ""),
        ] {
            let connections = connections(1 << 20);
            let (mut client, _serving) = connect(&connections, request).await;
            assert!(response(&mut client).await.ends_with("\r\n\r\n"));
            assert_eq!(connections.budget.used_bytes(BudgetShare::Connections), 0);

            let mut body = String::new();
            client.read_to_string(&mut body).await.unwrap();
            assert_eq!(body, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_detached_stream_ends_when_its_client_stops_reading() {
        let (_client, serving) = connect(&connections(1 << 20), "GET /detached/9999 HTTP/1.1\r\n\r\n").await;

        timeout(Duration::from_secs(400), serving).await.unwrap().unwrap();
    }

    fn connections(budget_bytes: usize) -> Arc<HttpConnections> {
        let events = || Sse::new(futures::stream::pending::<Result<Event, Infallible>>());
        let routes = Router::new()
            .route("/large", get(async || vec![0_u8; 100_000]))
            .route("/slow", get(|| sleep(Duration::from_secs(1))))
            .route("/events", get(move || std::future::ready(events())))
            .route("/detached/{count}", get(detached_events))
            .fallback(async || "done");

        Arc::new(HttpConnections {
            app_slot: AppSlot::ready(routes),
            tls: None,
            head_timeout: HEAD_TIMEOUT,
            slots: ConnectionSlots::new(8),
            budget: AdmissionBudget::new(budget_bytes),
            pauses: Pauses::new(),
            closing: CancellationToken::new(),
            stopping: CancellationToken::new(),
            limit_log: Throttle::new(Duration::ZERO),
        })
    }

    async fn connect(connections: &Arc<HttpConnections>, request: &str) -> (DuplexStream, JoinHandle<()>) {
        let (mut client, server) = duplex(4096);
        let connections = Arc::clone(connections);
        let serving = tokio::spawn(async move {
            let mut slot = connections.slots.spare().await;
            connections.slots.promote(&mut slot).await;
            connections.serve_requests(server, &ArrivalTime::default(), &mut slot).await;
        });

        client.write_all(request.as_bytes()).await.unwrap();
        (client, serving)
    }

    async fn response(client: &mut DuplexStream) -> String {
        let mut text = Vec::with_capacity(4096);
        client.read_buf(&mut text).await.unwrap();
        String::from_utf8(text).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_connection_releases_its_buffers_and_keeps_a_partial_request() {
        let connections = connections(1 << 20);
        let (mut client, serving) = connect(&connections, "GET /a HTTP/1.1\r\n\r\nGET /b HT").await;
        assert!(response(&mut client).await.ends_with("done"));

        for part in ["TP/1.1\r\nhost: a-name-that-is-longer-than-the-first-read\r\n", "\r\n"] {
            sleep(HEAD_TIMEOUT / 3).await;
            assert_eq!(connections.budget.used_bytes(BudgetShare::Connections), 0);
            client.write_all(part.as_bytes()).await.unwrap();
        }

        assert!(response(&mut client).await.ends_with("done"));
        let answered_at = Instant::now();
        serving.await.unwrap();
        assert_eq!(answered_at.elapsed().as_secs(), HEAD_TIMEOUT.as_secs());
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_keeps_its_buffers_until_it_has_been_silent_since_its_last_request() {
        let connections = connections(1 << 20);
        let (mut client, _serving) = connect(&connections, "").await;
        for path in ["/a", "/b", "/slow", "/c"] {
            client.write_all(format!("GET {path} HTTP/1.1\r\n\r\n").as_bytes()).await.unwrap();
            assert!(response(&mut client).await.starts_with("HTTP/1.1 200"));

            sleep(IDLE_AFTER * 9 / 10).await;
            assert_eq!(connections.budget.used_bytes(BudgetShare::Connections), ACTIVE_CONNECTION_BYTES, "{path}");
        }

        sleep(IDLE_AFTER / 5).await;
        assert_eq!(connections.budget.used_bytes(BudgetShare::Connections), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn stopping_closes_an_active_connection_between_requests_at_once() {
        let connections = connections(1 << 20);
        let (mut client, serving) = connect(&connections, "").await;
        for _ in 0..3 {
            client.write_all(b"GET /a HTTP/1.1\r\n\r\n").await.unwrap();
            assert!(response(&mut client).await.ends_with("done"));
        }

        connections.stopping.cancel();
        timeout(IDLE_AFTER / 2, serving).await.unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_has_closed_its_sending_side_gets_the_response() {
        let (mut client, serving) = connect(&connections(1 << 20), "GET /slow HTTP/1.1\r\n\r\n").await;
        client.shutdown().await.unwrap();
        assert!(response(&mut client).await.starts_with("HTTP/1.1 200"));

        timeout(Duration::from_secs(1), serving).await.unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_quiet_event_stream_ends_as_soon_as_its_client_closes() {
        let (mut client, serving) = connect(&connections(1 << 20), "GET /events HTTP/1.1\r\n\r\n").await;
        assert!(response(&mut client).await.starts_with("HTTP/1.1 200"));

        drop(client);
        timeout(Duration::from_secs(1), serving).await.unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_trickled_head_does_not_extend_its_timeout() {
        let (mut client, _serving) = connect(&connections(1 << 20), "GET /").await;
        let started_at = Instant::now();
        while client.write_all(b"a").await.is_ok() {
            assert!(started_at.elapsed() < HEAD_TIMEOUT + Duration::from_secs(1));
            sleep(Duration::from_millis(100)).await;
        }

        assert!(started_at.elapsed() >= HEAD_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_reader_is_served_until_it_stalls() {
        let (mut client, serving) = connect(&connections(1 << 20), "GET /large HTTP/1.1\r\n\r\n").await;
        for _ in 0..5 {
            sleep(WRITE_TIMEOUT / 2).await;
            assert!(!response(&mut client).await.is_empty() && !serving.is_finished());
        }

        let stalled_at = Instant::now();
        serving.await.unwrap();
        assert_eq!(stalled_at.elapsed().as_secs(), WRITE_TIMEOUT.as_secs());
    }

    #[tokio::test(start_paused = true)]
    async fn without_memory_a_probe_is_served_and_another_request_gets_429() {
        let connections = connections(0);
        let _taken = connections.budget.charge(BudgetShare::Connections, 1);
        let (mut other, _serving) = connect(&connections, "GET /readyz HTTP/1.1\r\n\r\n").await;
        let (mut probe, _serving) = connect(&connections, "GET /ready HTTP/1.1\r\n\r\n").await;
        let served = response(&mut probe).await;
        assert!(served.starts_with("HTTP/1.1 200") && served.contains("connection: close"), "{served}");

        let rejected = response(&mut other).await;
        assert!(rejected.starts_with("HTTP/1.1 429") && rejected.contains("retry-after: 1"), "{rejected}");
    }
}
