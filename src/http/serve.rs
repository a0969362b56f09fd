//! The listener and its connections: bounded in number and in the time a request's head may take; when it ends, every
//! answer under way is still given.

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

use super::apps::{App, Apps};
use super::oversized::Explaining;
use super::timer::HeadTimer;
use super::tls::TlsFiles;

/// Pause after a connection could not be accepted, as when file descriptors have run out.
const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// How long a client may take to agree on encryption.
const HANDSHAKE_LIMIT: Duration = Duration::from_secs(10);
/// How long connections stay open once nobody new is accepted: a request may be on its way on any that seems idle.
const LAST_REQUESTS: Duration = Duration::from_millis(500);
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// Why HTTP does not listen.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// Somebody else listens there.
    #[error("HTTP address {address} is already in use")]
    Taken {
        /// Which address.
        address: SocketAddr,
    },
    /// The system refused it: not an address of this machine, a port that needs privileges.
    #[error("cannot listen for HTTP on {address}: {source}")]
    Refused {
        /// Which address.
        address: SocketAddr,
        /// What the system said.
        source: io::Error,
    },
}

/// Bounds on connections.
#[derive(Debug, Clone, Copy)]
pub struct ConnectionLimits {
    /// How many may be open at once; further ones wait to be accepted.
    pub connections_max: usize,
    /// How long a request's head may take to arrive, and how long a connection may be idle: longer than load balancers keep one, which is
    /// mostly a minute, so that they are the first to close it.
    pub head_timeout: Duration,
    /// How long answers under way may take once the end was asked for.
    pub drain_timeout: Duration,
}

impl Default for ConnectionLimits {
    fn default() -> Self {
        Self { connections_max: 4096, head_timeout: Duration::from_secs(75), drain_timeout: Duration::from_secs(25) }
    }
}

/// How serving ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServeEnd {
    /// All answers under way were given.
    Drained,
    /// Some connections did not end in time and were cut.
    Cut,
}

/// Listens on the address; port 0 picks a free one.
///
/// # Errors
/// [`BindError`]: the address is taken, or not to be had.
pub async fn bind(address: SocketAddr) -> Result<TcpListener, BindError> {
    TcpListener::bind(address).await.map_err(|source| match source.kind() {
        io::ErrorKind::AddrInUse => BindError::Taken { address },
        _ => BindError::Refused { address, source },
    })
}

/// Serves until `shutdown` is ready. Then nothing new is accepted; half a second later idle connections are closed, and those with a
/// request under way after its answer.
pub async fn serve(
    listener: TcpListener,
    app: Router,
    limits: ConnectionLimits,
    shutdown: impl Future<Output = ()>,
) -> ServeEnd {
    let closing = CancellationToken::new();
    let apps = Apps::there(app);
    serve_over(listener, (apps, None), limits, (closing, shutdown)).await
}

/// The same, encrypted where there is a certificate. `closing` is cancelled at the end, if it was not before. From then on each answer ends
/// its connection, so that its client sends the next request elsewhere, and none is on its way when the connections are closed.
pub(crate) async fn serve_over(
    listener: TcpListener,
    (apps, tls): (Apps, Option<Arc<TlsFiles>>),
    limits: ConnectionLimits,
    (closing, shutdown): (CancellationToken, impl Future<Output = ()>),
) -> ServeEnd {
    let begin = |(stream, place), watcher| {
        // A token of its own: each look at one takes its lock.
        let (app, tls) = ((apps.now(), closing.child_token()), tls.clone());
        tokio::spawn(async move {
            answer(stream, (app, tls), limits, watcher).await;
            drop::<Option<OwnedSemaphorePermit>>(place);
        });
    };
    let graceful = GracefulShutdown::new();
    let places = limits.connections_max.clamp(1, Semaphore::MAX_PERMITS);
    let free = Arc::new(Semaphore::new(places));
    let mut shutdown = pin!(shutdown);
    loop {
        let next = tokio::select! {
            () = &mut shutdown => break,
            next = next_connection(&listener, &free) => next,
        };
        begin(next, graceful.watcher());
    }
    closing.cancel();
    // Whoever is connecting in this moment would be cut.
    while let Some(next) = next_connection(&listener, &free).now_or_never() {
        begin(next, graceful.watcher());
    }
    drop(listener);
    let last_requests = async {
        while free.available_permits() < places {
            sleep(LOOK_EVERY).await;
        }
    };
    let _ = timeout(LAST_REQUESTS.min(limits.drain_timeout), last_requests).await;
    match timeout(limits.drain_timeout, graceful.shutdown()).await {
        Ok(()) => ServeEnd::Drained,
        Err(_) => ServeEnd::Cut,
    }
}

/// A connection, once there is a place for it.
async fn next_connection(listener: &TcpListener, free: &Arc<Semaphore>) -> (TcpStream, Option<OwnedSemaphorePermit>) {
    // The semaphore is never closed.
    let place = free.clone().acquire_owned().await.ok();
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return (stream, place),
            Err(error) => {
                tracing::warn!(%error, "cannot accept an HTTP connection");
                sleep(ACCEPT_RETRY).await;
            }
        }
    }
}

/// Answers all that comes over a connection.
async fn answer(
    stream: TcpStream,
    (app, tls): ((App, CancellationToken), Option<Arc<TlsFiles>>),
    limits: ConnectionLimits,
    watcher: Watcher,
) {
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%error, "cannot set TCP_NODELAY on an HTTP connection");
    }
    let Some(tls) = tls else { return answer_on(stream, app, limits, watcher).await };
    match timeout(HANDSHAKE_LIMIT, tls.acceptor().accept(stream)).await {
        Ok(Ok(stream)) => answer_on(stream, app, limits, watcher).await,
        Ok(Err(error)) => tracing::debug!(%error, "TLS handshake failed"),
        Err(_) => tracing::debug!("TLS handshake timed out"),
    }
}

async fn answer_on<S>(stream: S, (app, closing): (App, CancellationToken), limits: ConnectionLimits, watcher: Watcher)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (app, closing) = (&app, &closing);
    let service = service_fn(move |request: Request<Incoming>| async move {
        let mut response = app.answer(request.map(Body::new)).await;
        if closing.is_cancelled() {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        Ok::<_, Infallible>(response)
    });
    let connection = http1::Builder::new()
        .timer(HeadTimer::new())
        .header_read_timeout(limits.head_timeout)
        .serve_connection(TokioIo::new(Explaining::new(stream, app.is_of_node())), service);
    if let Err(error) = watcher.watch(connection).await {
        tracing::debug!(%error, "HTTP connection closed with an error");
    }
}
