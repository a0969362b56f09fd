//! The HTTP listener.
//!
//! The number of connections is bounded. Shutdown is graceful: requests in flight still get their responses. Start at
//! `serve_with`.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use futures::FutureExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use super::connection::HttpConnections;
use super::slots::{ConnectionSlot, ConnectionSlots, slot_count};
use super::tls::TlsFiles;
use crate::host::container::descriptor_limit;
use crate::http::router::AppSlot;
use crate::rpc::Pauses;
use crate::types::{AdmissionBudget, BootClock, Clock, Throttle, spawn_boxed};

/// Delay after a failed accept, such as when file descriptors have run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Minimum interval between warnings about connections that cannot be accepted or kept.
const LIMIT_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// How long connections stay open after the listener closes, because a request may be in transit on one that looks
/// idle.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(500);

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
    /// Maximum number of open connections, lowered to fit half of the process's file descriptors. A further connection
    /// replaces the one that has been idle longest. If none is idle, its request gets `overloaded`, unless it is for
    /// `/health`, `/ready` or `/metrics`.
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
    let budget = Arc::clone(AdmissionBudget::process());
    let count = slot_count(limits.connections_max, descriptor_limit(), budget.limit_bytes(), tls.is_some());
    if count < limits.connections_max {
        tracing::info!(limit = count, "HTTP connections are limited by the available file descriptors or memory");
    }

    let pauses = Pauses::new();
    let _pause_watch = AbortOnDropHandle::new(spawn_boxed(Arc::clone(&pauses).watch()));

    let connections = Arc::new(HttpConnections {
        app_slot,
        tls,
        head_timeout: limits.head_timeout,
        slots: ConnectionSlots::new(count),
        budget,
        pauses,
        closing,
        stopping: CancellationToken::new(),
        limit_log: Throttle::new(LIMIT_LOG_INTERVAL),
    });
    let tasks = TaskTracker::new();
    let mut shutdown = pin!(shutdown);
    loop {
        let (stream, slot) = tokio::select! {
            () = &mut shutdown => break,
            next = next_connection(&listener, &connections) => next,
        };

        tasks.spawn(Arc::clone(&connections).serve(stream, slot));
    }
    connections.closing.cancel();
    // Accept the backlog, which closing the listener would reset. Each connection frees its spare slot here, because
    // its task may not run before the next one is needed.
    while let Some((stream, mut slot)) = next_connection(&listener, &connections).now_or_never() {
        connections.slots.promote(&mut slot).now_or_never();
        tasks.spawn(Arc::clone(&connections).serve(stream, slot));
    }
    drop(listener);
    tasks.close();
    let _ = timeout(SHUTDOWN_GRACE.min(limits.drain_timeout), tasks.wait()).await;
    connections.stopping.cancel();
    match timeout(limits.drain_timeout, tasks.wait()).await {
        Ok(()) => ServeEnd::Drained,
        Err(_) => ServeEnd::Cut,
    }
}

/// Accepts a connection once a spare slot is available.
async fn next_connection(listener: &TcpListener, connections: &HttpConnections) -> (TcpStream, ConnectionSlot) {
    let slot = connections.slots.spare().await;
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return (stream, slot),
            Err(error) => {
                if let Some(suppressed) = connections.limit_log.pass(BootClock.now()) {
                    tracing::warn!(%error, held_back = suppressed, "cannot accept an HTTP connection");
                }

                sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}
