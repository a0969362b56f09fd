//! Handles the asynchronous events of a NATS client: disconnects, reconnects, server errors and dropped messages.
//!
//! Counts slow-consumer events, signals state changes and retains the last error. Server errors are logged, because a
//! permissions violation would otherwise appear only as a timeout.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_nats::{ConnectOptions, Event};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, SetOnce, watch};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::lost_subscriptions::{LostSubscriptions, Resubscribe};
use super::server_choice::ServerChoice;
use crate::connect::options::ResolvedOptions;
use crate::connect::raw::protocol::{SubscriptionError, denied_publish};
use crate::types::{BootClock, Clock, Throttle, spawn_boxed};

/// Log throttle for server errors, which the server repeats for every rejected message.
const SERVER_ERROR_LOG_INTERVAL: Duration = Duration::from_secs(5);
/// Log throttle for a stream that captures the ring's subjects.
const STREAM_CAPTURE_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Log throttle for having no other server to change to.
const NO_OTHER_SERVER_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// How long a rejected publish is reported. The server does not announce that a permission has returned.
const DENIED_PUBLISH_RETENTION: Duration = Duration::from_secs(3);

/// Event state of one connection.
pub(in crate::connect) struct ConnectionEvents {
    /// Name of the connection, for logs.
    connection: String,
    /// Prefix of all reply subjects, with its trailing dot.
    inbox_prefix: String,
    slow_consumers: AtomicU64,
    /// Set during a deliberate server change.
    failing_over: AtomicBool,
    changed: Notify,
    /// Set once the client's task has ended.
    closed: SetOnce<()>,
    /// Signalled when a subscription is lost, or the server enters lame duck mode.
    notice: Notify,
    is_lame_duck: AtomicBool,
    lost_subscriptions: Mutex<LostSubscriptions>,
    /// The node subject to which a publish was last rejected, and when.
    denied_publish: Mutex<Option<(String, Instant)>>,
    retry_counts: watch::Sender<RetryCounts>,
    last_error: Mutex<Option<String>>,
    server_error_log: Throttle,
    no_other_server_log: Throttle,
    stream_capture_log: Throttle,
}

/// Marks a deliberate server change until it is dropped.
pub(in crate::connect) struct Failover<'a>(&'a ConnectionEvents);

impl Drop for Failover<'_> {
    fn drop(&mut self) {
        self.0.failing_over.store(false, Ordering::Relaxed);
    }
}

impl ConnectionEvents {
    pub(in crate::connect) fn new(connection: &str, inbox_prefix: Option<&str>) -> Arc<Self> {
        Arc::new(Self {
            connection: connection.to_owned(),
            inbox_prefix: format!("{}.", inbox_prefix.unwrap_or("_INBOX")),
            slow_consumers: AtomicU64::new(0),
            failing_over: AtomicBool::new(false),
            changed: Notify::new(),
            closed: SetOnce::new(),
            notice: Notify::new(),
            is_lame_duck: AtomicBool::new(false),
            lost_subscriptions: Mutex::default(),
            denied_publish: Mutex::default(),
            retry_counts: watch::Sender::default(),
            last_error: Mutex::default(),
            server_error_log: Throttle::new(SERVER_ERROR_LOG_INTERVAL),
            no_other_server_log: Throttle::new(NO_OTHER_SERVER_LOG_INTERVAL),
            stream_capture_log: Throttle::new(STREAM_CAPTURE_LOG_INTERVAL),
        })
    }

    /// Installs the event callback that updates this state. The callback owns `guard`, which is therefore dropped once
    /// the client has closed and its last event has been handled.
    pub(in crate::connect) fn install(
        self: &Arc<Self>,
        options: ConnectOptions,
        resolved: Arc<ResolvedOptions>,
        choice: Arc<ServerChoice>,
        guard: impl Send + Sync + 'static,
    ) -> ConnectOptions {
        // The client's only hook before a connection attempt. A second call would replace this callback.
        let options = options.reconnect_to_server_callback(move |pool, _| {
            let choice = Arc::clone(&choice);
            let resolved = Arc::clone(&resolved);

            async move {
                resolved.reload_client_tls().await;

                // In a task, because the client needs a future that is `Sync`.
                AbortOnDropHandle::new(spawn_boxed(async move { choice.pick(pool).await })).await.ok()?
            }
        });

        let events = Arc::clone(self);
        options.event_callback(move |event| {
            let _guard = &guard;
            events.handle(event);
            std::future::ready(())
        })
    }

    fn handle(&self, event: Event) {
        match event {
            Event::SlowConsumer(_) => {
                self.slow_consumers.fetch_add(1, Ordering::Relaxed);
                return;
            }
            Event::ServerError(error) => {
                if let Some(suppressed) = self.server_error_log.pass(BootClock.now()) {
                    tracing::warn!(
                        connection = self.connection, %error, held_back = suppressed,
                        "NATS reported an error"
                    );
                }

                let error = error.to_string();

                #[cfg(feature = "cli")]
                super::denials::record(&error, &self.inbox_prefix);

                match SubscriptionError::parse(&error) {
                    Some(SubscriptionError::Denied(subject)) if !subject.starts_with(&self.inbox_prefix) => {
                        self.on_lost(Resubscribe::Subject(subject.to_owned()), error.clone());
                    }
                    Some(_) => self.on_lost(Resubscribe::All, error.clone()),
                    None => {}
                }

                // Other subjects may be reply subjects, which clients choose.
                if let Some(subject) = denied_publish(&error).filter(|name| name.split('.').nth(1) == Some("node")) {
                    *self.denied_publish.lock() = Some((subject.to_owned(), Instant::now()));
                }

                self.set_last_error(error);
            }
            Event::ClientError(error) => self.set_last_error(error.to_string()),
            Event::LameDuckMode => {
                tracing::info!(connection = self.connection, "the NATS server is about to shut down (lame duck mode)");
                self.is_lame_duck.store(true, Ordering::Relaxed);
                self.notice.notify_one();
            }
            Event::Disconnected => self.is_lame_duck.store(false, Ordering::Relaxed),
            _ => {}
        }

        self.changed.notify_one();
    }

    /// Records that the client's task has ended. The client itself still reports its last state, and after a panic it
    /// sends no event.
    pub(in crate::connect) fn on_closed(&self) {
        let _ = self.closed.set(());
        self.changed.notify_one();
    }

    pub(in crate::connect) fn is_closed(&self) -> bool {
        self.closed.initialized()
    }

    /// Waits until the client's task has ended.
    pub(in crate::connect) async fn closed(&self) {
        self.closed.wait().await;
    }

    /// Records that subscriptions must be made again.
    pub(in crate::connect) fn on_lost(&self, lost: Resubscribe, reason: String) {
        self.lost_subscriptions().add(Instant::now(), lost, reason);
        self.notice.notify_one();
    }

    pub(in crate::connect) fn lost_subscriptions(&self) -> MutexGuard<'_, LostSubscriptions> {
        self.lost_subscriptions.lock()
    }

    /// The node subject to which the server has just rejected a publish, if any.
    pub(in crate::connect) fn denied_publish(&self) -> Option<String> {
        let denied = self.denied_publish.lock();
        denied.as_ref().filter(|(_, at)| at.elapsed() < DENIED_PUBLISH_RETENTION).map(|(subject, _)| subject.clone())
    }

    /// Asks the readers of the named subjects to subscribe again.
    pub(in crate::connect) fn request_resubscribe(&self, due: Vec<Resubscribe>) {
        self.retry_counts.send_if_modified(|counts| {
            for lost in &due {
                if let Resubscribe::Subject(subject) = lost {
                    *counts.entry(subject.clone()).or_default() += 1;
                }
            }

            !due.is_empty()
        });
    }

    pub(in crate::connect) fn resubscribe_requests(&self, subject: &str) -> ResubscribeRequests {
        ResubscribeRequests::new(self.retry_counts.subscribe(), subject)
    }

    /// Waits until a subscription is lost, or the server enters lame duck mode.
    pub(in crate::connect) async fn next_notice(&self) {
        self.notice.notified().await;
    }

    /// Whether the current server has entered lame duck mode since the last call.
    pub(in crate::connect) fn take_lame_duck_notice(&self) -> bool {
        self.is_lame_duck.swap(false, Ordering::Relaxed)
    }

    fn set_last_error(&self, reason: String) {
        *self.last_error.lock() = Some(reason);
    }

    /// Name of the connection, as server monitoring shows it.
    pub(in crate::connect) fn connection(&self) -> &str {
        &self.connection
    }

    /// Number of times that a subscription dropped unread messages.
    pub(in crate::connect) fn slow_consumers(&self) -> u64 {
        self.slow_consumers.load(Ordering::Relaxed)
    }

    /// Whether a deliberate server change is in progress, in which case a disconnect need not be reported.
    pub(super) fn is_failing_over(&self) -> bool {
        self.failing_over.load(Ordering::Relaxed)
    }

    pub(in crate::connect) fn begin_failover(&self) -> Failover<'_> {
        self.failing_over.store(true, Ordering::Relaxed);
        Failover(self)
    }

    /// Warns that the connection should move off `server`, but knows of no other server.
    pub(in crate::connect) fn warn_no_other_server(&self, server: &str, reason: &str) {
        if self.no_other_server_log.pass(BootClock.now()).is_some() {
            tracing::warn!(
                connection = self.connection,
                server,
                "{reason}, and no other server is known: list all servers of the cluster in the NATS URL"
            );
        }
    }

    /// Logs that a stream replied to a request meant for a node.
    pub(in crate::connect) fn log_stream_capture(&self, stream: &str) {
        if let Some(suppressed) = self.stream_capture_log.pass(BootClock.now()) {
            tracing::error!(
                connection = self.connection,
                stream,
                held_back = suppressed,
                "a JetStream stream captures the ring's subjects, so clients receive its acknowledgements instead of \
                 the ring's responses: change the stream's subjects ('nats stream edit') or rename the ring"
            );
        }
    }

    /// Waits for an event that may have changed the connection state.
    pub(super) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// The last error reported by the server or the client.
    pub(super) fn last_error(&self) -> Option<String> {
        self.last_error.lock().clone()
    }

    /// The last error if it is a permissions violation, or else the denial of an inbox. Either leaves requests without
    /// a response.
    pub(in crate::connect) fn permissions_violation(&self) -> Option<String> {
        let is_violation = |error: &String| error.to_lowercase().contains("permissions violation");
        let of_inbox = || self.lost_subscriptions().reason(&Resubscribe::All).filter(is_violation);
        self.last_error().filter(is_violation).or_else(of_inbox)
    }

    /// Clears the last error. Called when the connection works again.
    pub(in crate::connect) fn clear_last_error(&self) {
        *self.last_error.lock() = None;
    }
}

/// The number of retries so far, by subject. Counts let a reader that was busy notice a retry later.
type RetryCounts = BTreeMap<String, u64>;

/// The requests to subscribe to one subject again.
pub(crate) struct ResubscribeRequests {
    counts: watch::Receiver<RetryCounts>,
    subject: String,
    seen: Option<u64>,
}

impl ResubscribeRequests {
    fn new(counts: watch::Receiver<RetryCounts>, subject: &str) -> Self {
        let seen = counts.borrow().get(subject).copied();
        Self { counts, subject: subject.to_owned(), seen }
    }

    /// Waits for the next request. Returns `None` once the connection is dropped.
    pub(crate) async fn next(&mut self) -> Option<()> {
        let Self { counts, subject, seen } = self;
        let counts = counts.wait_for(|counts| counts.get(subject.as_str()) != seen.as_ref()).await.ok()?;
        *seen = counts.get(subject.as_str()).copied();

        Some(())
    }
}
