//! Lifecycle of a node process: startup, serving, draining and exit. Start at `serve`.
//!
//! HTTP starts before the node joins the ring, and stops only after it has left.

use std::future::Future;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::allocator;
use super::args::browser_policy;
use super::memory_limit;
use super::startup::{self, StartedNode};
use super::stores;
use super::supervisor::{IncarnationReporter, Parent};
use crate::cache::CacheClient;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::signals::Signals;
use crate::config::{Config, ExtendedConfig, HttpLogin};
use crate::host::container::is_container;
use crate::http::front::{CacheNodeView, CacheQueries, count_events};
use crate::http::{
    self, Access, App, AppSlot, AppState, BrowserPolicy, ConnectionLimits, RequestLimits, ServeEnd, TlsFiles, WatchHub,
};
use crate::node::Ring;
use crate::ring::Event;

/// Time allowed for in-flight HTTP requests to finish after the node has left.
const HTTP_STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Drain timeout after the parent has exited, because no supervisor is left to kill a stuck node.
const ORPHAN_DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The HTTP server. It listens from startup, and reports the node as unavailable until `app` is set.
struct HttpFrontEnd {
    server_task: JoinHandle<ServeEnd>,
    app: watch::Sender<Option<App>>,
    /// Credentials required from clients.
    login: HttpLogin,
    browser_policy: BrowserPolicy,
    /// Cancelled when shutdown begins, to steer clients to other nodes.
    leaving: CancellationToken,
    /// Cancelled after the node has left, to stop the server.
    stop: CancellationToken,
    /// How long to keep serving after a shutdown signal before draining (`--drain-delay`).
    drain_delay: Duration,
    /// Size in bytes and maximum staleness of the near cache.
    near_cache: Option<(u64, Duration)>,
}

impl HttpFrontEnd {
    fn open(listener: TcpListener, extended: &ExtendedConfig) -> Result<Self, CliError> {
        let (leaving, stop) = (CancellationToken::new(), CancellationToken::new());
        let (app, app_slot) = AppSlot::pending();
        let limits = ConnectionLimits { drain_timeout: HTTP_STOP_TIMEOUT, ..ConnectionLimits::default() };
        let shutdown = stop.clone().cancelled_owned();
        let server_task =
            tokio::spawn(http::serve_with(listener, app_slot, http_tls(extended)?, limits, leaving.clone(), shutdown));
        let (login, drain_delay, near_cache) = (extended.http_login.clone(), extended.drain_delay, extended.near_cache);
        Ok(Self {
            server_task,
            app,
            login,
            browser_policy: browser_policy(extended)?,
            leaving,
            stop,
            drain_delay,
            near_cache,
        })
    }
}

/// Runs a node until it is stopped or leaves the ring by itself.
pub(super) async fn serve(config: Config, extended: ExtendedConfig) -> Result<(), CliError> {
    let mut signals = Signals::listen()?;
    memory_limit::configure_admission(config.memory_bytes);
    memory_limit::log_limit(config.memory_bytes + extended.near_cache.map_or(0, |(max_bytes, _)| max_bytes));
    let (mut reporter, parent_exited) = Parent::split(Parent::find());
    let mut parent_exited = pin!(parent_exited);
    if let Some(file) = &extended.life_file {
        reporter.write_to(file, &config).await?;
    }
    let listener = startup::bind(config.http).await?;
    let address =
        listener.local_addr().map_err(|error| CliError::internal("cannot determine the HTTP address", error))?;
    warn_about_exposure(address, &extended);
    let front_end = HttpFrontEnd::open(listener, &extended)?;
    let started = tokio::select! {
        started = startup::start(&config, extended, address) => started?,
        signal = signals.next() => {
            tracing::info!(signal, "stopped before joining the ring");
            return Ok(());
        }
        () = &mut parent_exited => return Ok(()),
    };
    let (cache, measured_cache) = (Arc::clone(&started.cache), Arc::clone(&started.cache));
    let tuning = allocator::tune_page_retention(config.memory_bytes, move || measured_cache.stats().bytes);
    let _tuner = AbortOnDropHandle::new(tokio::spawn(tuning));
    let result = run_until_left(started, front_end, address, signals, &mut reporter, parent_exited).await;
    let result = result.and_then(|()| match cache.abandoned_writes() {
        0 => Ok(()),
        // With `--data-dir` (`keep`), the pending database writes are saved with the replicas, for the next process.
        _ if config.keep.is_some() => Ok(()),
        writes => Err(CliError::new(Code::DrainIncomplete, lost_writes_message(writes))),
    });
    // Report that the node has left, unless its drain was interrupted: it then still holds its lease, which the
    // supervising parent must end.
    if !result.as_ref().is_err_and(|failure| failure.code == Code::Interrupted) {
        reporter.report(None).await;
    }
    result
}

fn lost_writes_message(writes: u64) -> String {
    format!(
        "{writes} writes are lost: the backing database did not accept them before the last node holding them stopped; \
         see the log for the cause, and use --data-dir to preserve pending writes across restarts"
    )
}

/// Warns if HTTP on this address is unreachable, unauthenticated or unencrypted.
fn warn_about_exposure(address: SocketAddr, extended: &ExtendedConfig) {
    if address.ip().is_loopback() {
        if is_container() {
            // A container's loopback interface is not reachable from outside.
            let port = address.port();
            tracing::warn!(%address, "HTTP is unreachable from outside this container: use --http 0.0.0.0:{port}");
        }
        return;
    }
    match (&extended.http_login, &extended.http_tls) {
        (HttpLogin::None, _) => tracing::warn!(
            %address,
            "HTTP has no authentication, so anyone who can reach it can read, change and delete all entries: set \
             --http-token, or --http-user and --http-password"
        ),
        (_, None) => {
            tracing::warn!(%address, "HTTP credentials and data are unencrypted: set --http-cert and --http-key")
        }
        _ => {}
    }
}

fn http_tls(extended: &ExtendedConfig) -> Result<Option<Arc<TlsFiles>>, CliError> {
    let Some((certificate, key)) = extended.http_tls.clone() else { return Ok(None) };
    let tls_error = |reason| {
        CliError::new(Code::Usage, format!("cannot set up TLS for HTTP: {reason}; check --http-cert and --http-key"))
    };
    TlsFiles::open(certificate, key).map(Arc::new).map(Some).map_err(tls_error)
}

/// Starts the background tasks and serves until the node has left. HTTP keeps forwarding requests during the drain.
async fn run_until_left(
    node: StartedNode,
    mut front_end: HttpFrontEnd,
    address: SocketAddr,
    mut signals: Signals,
    reporter: &mut IncarnationReporter,
    parent_exited: impl Future<Output = ()>,
) -> Result<(), CliError> {
    front_end.app.send_replace(Some(app(&front_end, &node)));
    tracing::info!(%address, node = %node.ring.status().node, "http listening");
    tokio::spawn(count_events(&node.ring, Arc::clone(&node.metrics)));
    let sweeper = tokio::spawn(Arc::clone(&node.cache).run_sweeper());
    let publisher = Arc::clone(&node.cache).run_change_feed(node.ring.bus(), node.ring.status().ring);
    let _publisher = AbortOnDropHandle::new(tokio::spawn(publisher));
    let client = CacheClient::new(Arc::new(node.ring.clone()), node.cache.limits());
    let _backing_stores =
        AbortOnDropHandle::new(tokio::spawn(Arc::clone(&node.cache).run_backing_stores(client.clone())));
    let _notification_listeners = stores::listen(&node.change_channels, &client);
    let ring = node.ring.downgrade();
    // If no other node remains to take over, the cache flushes its pending database writes before releasing a
    // partition.
    node.cache.set_others_remain(move || ring.upgrade().is_none_or(|ring| ring.others_remain()));
    let status = node.ring.status();
    let agreement = stores::check_agreement(node.ring.bus(), status.ring, status.node, node.stores.clone());
    let _agreement = AbortOnDropHandle::new(tokio::spawn(agreement));
    let ring = node.ring.clone();
    // Repair compares this node's in-sync replicas of other nodes' partitions with their owners.
    let repair = Arc::clone(&node.cache).run_repair(client, move || ring.copies_held());
    let _repair = AbortOnDropHandle::new(tokio::spawn(repair));
    let (leaving, drain_delay) = (&front_end.leaving, front_end.drain_delay);
    let result = tokio::select! {
        result = wait_until_left(&node.ring, &mut signals, parent_exited, leaving, drain_delay) => result,
        () = report_incarnations(&node.ring, reporter) => Ok(()),
        server_result = &mut front_end.server_task => {
            sweeper.abort();
            let result = node.ring.shutdown().await;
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
    sweeper.abort();
    node.ring.flush_journal().await;
    result
}

/// Reports each new incarnation to the parent and the `--life-file`. Never returns.
async fn report_incarnations(ring: &Ring, reporter: &mut IncarnationReporter) {
    let (mut events, mut reported) = (ring.events(), None);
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

/// Builds the HTTP application for a started node.
fn app(HttpFrontEnd { login, browser_policy, leaving, near_cache, .. }: &HttpFrontEnd, node: &StartedNode) -> App {
    let client = CacheClient::new(Arc::new(node.ring.clone()), node.cache.limits());
    let client = match *near_cache {
        Some((max_bytes, max_staleness)) => {
            tracing::info!(
                max_bytes,
                ?max_staleness,
                "near cache enabled; reads through this node may be stale by up to max_staleness"
            );
            client.with_near_cache(max_bytes, max_staleness)
        }
        None => client,
    };
    node.cache.register_near_cache(&client);
    let (cache, metrics) = (Arc::clone(&node.cache), Arc::clone(&node.metrics));
    node.ring.answer_queries(Arc::new(CacheQueries { cache: Arc::clone(&cache), metrics: Arc::clone(&metrics) }));
    let node_view = CacheNodeView { ring: node.ring.clone(), cache, metrics };
    let hub = WatchHub::new(node.ring.bus(), node.ring.status().ring);
    let state = AppState::new(client, Arc::new(node_view), RequestLimits::default()).with_watch_hub(hub);
    tokio::spawn(cancel_on_drain(node.ring.events(), leaving.clone()));
    let access = match login.clone() {
        HttpLogin::None => None,
        HttpLogin::Token(token) => Some(Access::Token(token)),
        HttpLogin::UserPassword(name, password) => Some(Access::User { name, password }),
    };
    let (ring, has_databases) = (node.ring.clone(), !node.stores.is_empty());
    let policy = browser_policy.clone().reads_change_state_if(move || has_databases || ring.has_sliding_ttl());
    App::new(state.with_shutdown_token(leaving.clone()), access, policy)
}
