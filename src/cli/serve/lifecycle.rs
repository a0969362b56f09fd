//! Lifecycle of a node process: startup, serving, draining and exit. Start at `serve`.
//!
//! HTTP starts before the node joins the ring, and stops only after it has left.

use std::future::Future;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use tokio::net::TcpListener;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle};
use tokio_util::sync::CancellationToken;

use super::args::browser_policy;
use super::supervisor::{IncarnationReporter, connect_to_parent};
use super::token_file::TokenFile;
use super::{memory_limit, startup};
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::signals::Signals;
use crate::config::{Config, HttpLogin};
use crate::host::container::is_container;
use crate::http::{self, Access, App, AppSlot, BrowserPolicy, ConnectionLimits, Login, ServeEnd, TlsFiles};
use crate::node::Ring;
use crate::ring::Event;
use crate::types::spawn_boxed;

/// Time allowed for in-flight HTTP requests to finish after the node has left.
const HTTP_STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Drain timeout after the parent has exited, because no supervisor is left to kill a stuck node.
const ORPHAN_DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// A started node with its service: the cache, or a sidecar's worker.
pub(in crate::cli) trait NodeRole {
    /// The runtime's threads, unless `TOKIO_WORKER_THREADS` is set. `None` means one per core.
    const THREADS: Option<usize> = None;

    fn ring(&self) -> &Ring;

    /// Builds the HTTP application. `leaving` is cancelled when shutdown begins.
    fn app(&self, access: Option<Access>, browser_policy: BrowserPolicy, leaving: CancellationToken) -> App;

    /// Runs beside the node until that has left. Must not return.
    async fn supervise(&mut self) {
        std::future::pending().await
    }

    /// Cleans up after the node has left. An error fails an otherwise clean exit.
    async fn finish(self) -> Result<(), CliError>;
}

/// The HTTP server. It listens from startup, and reports the node as unavailable until `app` is set.
struct HttpFrontEnd {
    server_task: JoinHandle<ServeEnd>,
    app: watch::Sender<Option<App>>,
    /// Credentials required from clients.
    access: Option<Access>,
    token_file: Option<TokenFile>,
    browser_policy: BrowserPolicy,
    serves_ui: bool,
    /// Cancelled when shutdown begins, to steer clients to other nodes.
    leaving: CancellationToken,
    /// Cancelled after the node has left, to stop the server.
    stop: CancellationToken,
    /// How long to keep serving after a shutdown signal before draining (`--drain-delay`).
    drain_delay: Duration,
}

impl HttpFrontEnd {
    fn open(listener: TcpListener, config: &Config) -> Result<Self, CliError> {
        let leaving = CancellationToken::new();
        let stop = CancellationToken::new();
        let (app, app_slot) = AppSlot::pending();
        let limits = ConnectionLimits { drain_timeout: HTTP_STOP_TIMEOUT, ..ConnectionLimits::default() };
        let shutdown = stop.clone().cancelled_owned();
        let server_task =
            spawn_boxed(http::serve_with(listener, app_slot, http_tls(config)?, limits, leaving.clone(), shutdown));

        let login = match config.http_login.clone() {
            HttpLogin::None => None,
            HttpLogin::Token(token) => Some(Login::Token(token)),
            HttpLogin::UserPassword(name, password) => Some(Login::User { name, password }),
        };

        let token_file = TokenFile::open(config)?;
        let access = Access::new(login, token_file.as_ref().map(|file| Arc::clone(&file.tokens)));

        let browser_policy = browser_policy(config)?;
        let drain_delay = config.drain_delay;
        let serves_ui = config.ui;
        Ok(Self { server_task, app, access, token_file, browser_policy, serves_ui, leaving, stop, drain_delay })
    }
}

/// Runs a node until it is stopped or leaves the ring by itself. `start` receives the bound HTTP address.
pub(super) async fn serve<R: NodeRole>(
    config: Config,
    start: impl AsyncFnOnce(&Config, SocketAddr) -> Result<R, CliError>,
) -> Result<(), CliError> {
    let mut signals = Signals::listen()?;
    memory_limit::configure_admission(config.memory_bytes);

    let (mut reporter, parent_exited) = connect_to_parent();
    let mut parent_exited = pin!(parent_exited);

    if let Some(file) = &config.life_file {
        reporter.write_to(file, &config).await?;
    }

    let listener = startup::bind(config.http).await?;
    let address =
        listener.local_addr().map_err(|error| CliError::internal("cannot determine the HTTP address", error))?;
    warn_about_exposure(address, &config);

    let front_end = HttpFrontEnd::open(listener, &config)?;
    let mut node = tokio::select! {
        started = start(&config, address) => started?,
        signal = signals.next() => {
            tracing::info!(signal, "stopped before joining the ring");
            return Ok(());
        }
        () = &mut parent_exited => return Ok(()),
    };

    let result = run_until_left(&mut node, front_end, address, signals, &mut reporter, parent_exited).await;

    // After an interrupted drain, the node still holds its lease, which the supervising parent must end.
    if result.as_ref().is_err_and(|failure| failure.code == Code::Interrupted) {
        return result;
    }

    reporter.report(None).await;
    result.and(node.finish().await)
}

/// Warns if HTTP on this address is unreachable or unencrypted.
fn warn_about_exposure(address: SocketAddr, config: &Config) {
    if address.ip().is_loopback() {
        if is_container() {
            // A container's loopback interface is not reachable from outside.
            let port = address.port();
            tracing::warn!(%address, "HTTP is unreachable from outside this container: use --http 0.0.0.0:{port} and a login");
        }

        return;
    }

    if config.has_login() && config.http_tls.is_none() {
        tracing::warn!(%address, "HTTP credentials and data are unencrypted: set --http-cert and --http-key");
    }
}

pub(in crate::cli) fn http_tls(config: &Config) -> Result<Option<Arc<TlsFiles>>, CliError> {
    let Some((certificate, key)) = config.http_tls.clone() else { return Ok(None) };

    let tls_error = |reason| {
        CliError::new(Code::Usage, format!("cannot set up TLS for HTTP: {reason}; check --http-cert and --http-key"))
    };

    TlsFiles::open(certificate, key).map(Arc::new).map(Some).map_err(tls_error)
}

/// Serves until the node has left. HTTP keeps forwarding requests during the drain.
async fn run_until_left(
    node: &mut impl NodeRole,
    mut front_end: HttpFrontEnd,
    address: SocketAddr,
    mut signals: Signals,
    reporter: &mut IncarnationReporter,
    parent_exited: impl Future<Output = ()>,
) -> Result<(), CliError> {
    let ring = node.ring().clone();
    let leaving = &front_end.leaving;
    let drain_delay = front_end.drain_delay;

    spawn_boxed(cancel_on_drain(ring.events(), leaving.clone()));
    let app = node.app(front_end.access.clone(), front_end.browser_policy.clone(), leaving.clone());
    front_end.app.send_replace(Some(app.with_ui(front_end.serves_ui)));
    tracing::info!(%address, node = %ring.name(), "http listening");

    let result = tokio::select! {
        result = wait_until_left(&ring, &mut signals, parent_exited, leaving, drain_delay) => result,
        () = report_incarnations(&ring, reporter) => Ok(()),
        () = node.supervise() => Ok(()),
        Some(()) = OptionFuture::from(front_end.token_file.as_ref().map(|file| file.keep_reloading(&ring))) => Ok(()),
        server_result = &mut front_end.server_task => {
            let result = ring.shutdown().await;
            return Err(http_stopped_error(server_result, result.is_ok()));
        }
    };

    front_end.stop.cancel();
    tokio::select! {
        finished = tokio::time::timeout(HTTP_STOP_TIMEOUT, &mut front_end.server_task) => {
            if finished.is_err() {
                tracing::warn!(limit = ?HTTP_STOP_TIMEOUT, "stopping with HTTP requests still in flight");
            }
        }
        _ = signals.next() => {}
    }

    ring.flush_journal().await;
    result
}

/// Reports each new incarnation to the parent and the `--life-file`. Never returns.
async fn report_incarnations(ring: &Ring, reporter: &mut IncarnationReporter) {
    let mut events = ring.events();
    let mut reported = None;
    loop {
        let incarnation = ring.node_id();
        if incarnation != reported {
            reporter.report(incarnation.as_ref()).await;
            reported = incarnation;
        }

        if matches!(events.recv().await, Err(RecvError::Closed)) {
            std::future::pending::<()>().await;
        }
    }
}

/// Waits until the node has left the ring. Starts a drain on a signal or when the parent exits.
async fn wait_until_left(
    ring: &Ring,
    signals: &mut Signals,
    parent_exited: impl Future<Output = ()>,
    leaving: &CancellationToken,
    drain_delay: Duration,
) -> Result<(), CliError> {
    let drain_timeout = tokio::select! {
        result = ring.wait() => return Ok(result?),
        signal = signals.next() => {
            tracing::info!(signal, "draining; to stop immediately, send another signal after one second");
            Duration::MAX
        }
        () = parent_exited => {
            tracing::warn!("the supervising parent process exited; draining");
            ORPHAN_DRAIN_TIMEOUT
        }
    };

    ring.announce_drain();
    leaving.cancel();

    // `drain_delay` applies only after a signal, which is the case with no drain timeout, and not after the parent's
    // exit.
    if drain_timeout == Duration::MAX {
        tokio::select! {
            () = tokio::time::sleep(drain_delay) => {}
            result = ring.wait() => return Ok(result?),
            _ = signals.next() => {}
        }
    }

    ring.drain();
    tokio::select! {
        result = ring.wait() => {
            result?;
            tracing::info!("drained and left");
            Ok(())
        }
        signal = signals.next() => {
            let message = format!("drain interrupted by a second {signal}; other nodes will take over");
            Err(CliError::new(Code::Interrupted, message))
        }
        () = tokio::time::sleep(drain_timeout) => {
            let message =
                format!("drain timed out {drain_timeout:?} after the parent exited; other nodes will take over");
            Err(CliError::new(Code::Interrupted, message))
        }
    }
}

/// Cancels `leaving` when the node starts to drain, whatever triggered the drain.
async fn cancel_on_drain(mut events: Receiver<Arc<Event>>, leaving: CancellationToken) {
    loop {
        match events.recv().await {
            Ok(event) if *event == Event::Draining => return leaving.cancel(),
            Err(RecvError::Closed) => return leaving.cancel(),
            _ => {}
        }
    }
}

fn http_stopped_error(server_result: Result<ServeEnd, JoinError>, left_cleanly: bool) -> CliError {
    let reason = server_result.map_or_else(|error| error.to_string(), |_| "the server task exited".to_owned());
    let node = if left_cleanly { "the node left the ring" } else { "the node did not leave cleanly" };
    CliError::internal("the HTTP server stopped unexpectedly", format!("{reason}; {node}"))
}
