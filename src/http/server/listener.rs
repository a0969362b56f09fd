//! The HTTP listener and its connections.
//!
//! The number of connections and the time to read a request head are bounded. Shutdown is graceful: requests in flight
//! still get their responses. Start at `serve_with`.

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use futures::FutureExt;
use hyper::Request;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::error_body_stream::ErrorBodyStream;
use super::head_timer::HeadTimer;
use super::tls::TlsFiles;
use crate::http::router::{App, AppSlot};

/// Delay after a failed accept, such as when file descriptors have run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Timeout for the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long connections stay open after the listener closes, because a request may be in transit on one that looks
/// idle.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(500);
/// How often to check, during `SHUTDOWN_GRACE`, whether all connections have closed.
const GRACE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Why the HTTP listener could not be bound.
///
/// ```no_run
/// use nats_ring::http::{BindError, bind};
///
/// # async fn example() -> Result<(), nats_ring::BoxError> {
/// let listener = match bind("127.0.0.1:8080".parse()?).await {
///     Err(BindError::Taken { .. }) => bind("127.0.0.1:0".parse()?).await?, // any free port
///     result => result?,
/// };
/// # Ok(()) }
/// ```
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// The address is already in use.
    #[error("HTTP address {address} is already in use")]
    Taken {
        /// The requested address.
        address: SocketAddr,
    },
    /// Any other failure, such as a non-local address or a privileged port.
    #[error("cannot listen for HTTP on {address}: {source}")]
    Refused {
        /// The requested address.
        address: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
}

/// Bounds on connections, for [`serve`].
///
/// ```
/// use std::time::Duration;
///
/// use nats_ring::http::ConnectionLimits;
///
/// let limits = ConnectionLimits { drain_timeout: Duration::from_secs(5), ..ConnectionLimits::default() };
/// assert_eq!(limits.connections_max, 4096);
/// ```
#[derive(Debug, Clone, Copy)]
pub struct ConnectionLimits {
    /// Maximum number of open connections. Further ones wait to be accepted.
    pub connections_max: usize,
    /// Timeout for a request head, which is also the idle timeout. It should exceed that of load balancers, typically a
    /// minute, so that they close the connection first.
    pub head_timeout: Duration,
    /// How long requests in flight may take after shutdown begins.
    pub drain_timeout: Duration,
}

impl Default for ConnectionLimits {
    fn default() -> Self {
        Self { connections_max: 4096, head_timeout: Duration::from_secs(75), drain_timeout: Duration::from_secs(25) }
    }
}

/// How [`serve`] ended.
///
/// ```no_run
/// use nats_ring::http::{ConnectionLimits, ServeEnd, serve};
///
/// # async fn example(listener: tokio::net::TcpListener, routes: axum::Router) -> Result<(), nats_ring::BoxError> {
/// # let shutdown = std::future::pending();
/// match serve(listener, routes, ConnectionLimits::default(), shutdown).await {
///     ServeEnd::Drained => println!("all requests completed"),
///     ServeEnd::Cut => println!("some requests were still running"),
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServeEnd {
    /// All requests in flight were completed.
    Drained,
    /// Some connections were still open at the drain timeout.
    Cut,
}

/// Binds the address. Port 0 picks a free port.
///
/// # Errors
/// [`BindError`] if the address is in use or unavailable.
pub async fn bind(address: SocketAddr) -> Result<TcpListener, BindError> {
    TcpListener::bind(address).await.map_err(|source| match source.kind() {
        io::ErrorKind::AddrInUse => BindError::Taken { address },
        _ => BindError::Refused { address, source },
    })
}

/// Serves until `shutdown` resolves, then stops accepting. Half a second later, idle connections are closed, and busy
/// ones close after their response. See [`app`](crate::http::app) for an example.
pub async fn serve(
    listener: TcpListener,
    app: Router,
    limits: ConnectionLimits,
    shutdown: impl Future<Output = ()>,
) -> ServeEnd {
    let closing = CancellationToken::new();
    let app_slot = AppSlot::ready(app);
    serve_with(listener, app_slot, None, limits, closing, shutdown).await
}

/// Like `serve`, with optional TLS. `closing` is cancelled at shutdown, unless the caller has cancelled it earlier.
/// From then on every response carries `Connection: close`, so clients move elsewhere and no request is in transit when
/// the connections close.
pub(crate) async fn serve_with(
    listener: TcpListener,
    app_slot: AppSlot,
    tls: Option<Arc<TlsFiles>>,
    limits: ConnectionLimits,
    closing: CancellationToken,
    shutdown: impl Future<Output = ()>,
) -> ServeEnd {
    let spawn_connection = |stream, permit, watcher| {
        // Checking a token takes its lock, so each connection gets a child token to avoid contention.
        let (app, closing, tls) = (app_slot.current(), closing.child_token(), tls.clone());
        tokio::spawn(async move {
            handle_connection(stream, app, closing, tls, limits, watcher).await;
            drop::<Option<OwnedSemaphorePermit>>(permit);
        });
    };
    let graceful = GracefulShutdown::new();
    let connections_max = limits.connections_max.clamp(1, Semaphore::MAX_PERMITS);
    let permits = Arc::new(Semaphore::new(connections_max));
    let mut shutdown = pin!(shutdown);
    loop {
        let (stream, permit) = tokio::select! {
            () = &mut shutdown => break,
            next = next_connection(&listener, &permits) => next,
        };
        spawn_connection(stream, permit, graceful.watcher());
    }
    closing.cancel();
    // Accept the backlog, which closing the listener would reset.
    while let Some((stream, permit)) = next_connection(&listener, &permits).now_or_never() {
        spawn_connection(stream, permit, graceful.watcher());
    }
    drop(listener);
    let all_closed = async {
        while permits.available_permits() < connections_max {
            sleep(GRACE_POLL_INTERVAL).await;
        }
    };
    let _ = timeout(SHUTDOWN_GRACE.min(limits.drain_timeout), all_closed).await;
    match timeout(limits.drain_timeout, graceful.shutdown()).await {
        Ok(()) => ServeEnd::Drained,
        Err(_) => ServeEnd::Cut,
    }
}

/// Accepts a connection once a permit is available.
async fn next_connection(
    listener: &TcpListener,
    permits: &Arc<Semaphore>,
) -> (TcpStream, Option<OwnedSemaphorePermit>) {
    // The semaphore is never closed.
    let permit = permits.clone().acquire_owned().await.ok();
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return (stream, permit),
            Err(error) => {
                tracing::warn!(%error, "cannot accept an HTTP connection");
                sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Serves one connection, after the TLS handshake if TLS is configured.
async fn handle_connection(
    stream: TcpStream,
    app: App,
    closing: CancellationToken,
    tls: Option<Arc<TlsFiles>>,
    limits: ConnectionLimits,
    watcher: Watcher,
) {
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%error, "cannot set TCP_NODELAY on an HTTP connection");
    }
    let Some(tls) = tls else { return serve_stream(stream, app, closing, limits, watcher).await };
    match timeout(HANDSHAKE_TIMEOUT, tls.acceptor().accept(stream)).await {
        Ok(Ok(stream)) => serve_stream(stream, app, closing, limits, watcher).await,
        Ok(Err(error)) => tracing::debug!(%error, "TLS handshake failed"),
        Err(_) => tracing::debug!("TLS handshake timed out"),
    }
}

async fn serve_stream<S>(stream: S, app: App, closing: CancellationToken, limits: ConnectionLimits, watcher: Watcher)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (app, closing) = (&app, &closing);
    let service = service_fn(move |request: Request<Incoming>| async move {
        let mut response = app.handle(request.map(Body::new)).await;
        if closing.is_cancelled() {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        Ok::<_, Infallible>(response)
    });
    let connection = http1::Builder::new()
        .timer(HeadTimer::new())
        .header_read_timeout(limits.head_timeout)
        .serve_connection(TokioIo::new(ErrorBodyStream::new(stream, app.is_builtin())), service);
    if let Err(error) = watcher.watch(connection).await {
        tracing::debug!(%error, "HTTP connection closed with an error");
    }
}
