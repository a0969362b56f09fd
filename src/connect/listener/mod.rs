//! The *listener*: a separate, minimal NATS connection that receives requests from plain NATS clients, that is,
//! programs that do not use this library.
//!
//! The NATS client library drops its connection on a message that it cannot parse, such as a subject or header that is
//! not UTF-8, or a header line without a colon. That would lose other clients' requests. The listener instead treats
//! subjects and headers as raw bytes (`protocol`).
//!
//! The listener connects to the same server as the data connection (the one that carries requests between nodes), and
//! only while that connection is up, because another server may not yet know of the requester's inbox subscription. In
//! a cluster, responses are sent on the listener's connection too. Start at `run`.

mod dial;
mod login;
mod protocol;
mod subscriptions;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::AsyncReadExt;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::task::AbortOnDropHandle;

use crate::connect::connection::Connection;
use crate::connect::options::{self, ConnectOptions};
use crate::types::{BootClock, Clock, Throttle};
use dial::{DialSettings, Dialled, send};
use login::Login;
pub(crate) use protocol::RawMessage;
use protocol::ServerOp;
use subscriptions::ListenerSubscriptions;

/// Buffer space reserved before each read.
const READ_BYTES: usize = 64 * 1024;
/// Maximum number of outstanding keepalive PINGs, as in the NATS client library.
const PENDING_PINGS_MAX: usize = 3;
/// Minimum interval between warnings.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Handle to the listener connection. Cheap to clone. Connects on the first subscription, and closes when the last
/// clone and subscription are dropped.
#[derive(Clone)]
pub(crate) struct Listener {
    shared: Arc<ListenerShared>,
    task: Arc<OnceLock<AbortOnDropHandle<()>>>,
}

struct ListenerShared {
    options: ConnectOptions,
    data: Connection,
    subscriptions: Mutex<ListenerSubscriptions>,
    /// Signalled when there are bytes to send.
    wake_writer: Notify,
    /// Number of messages dropped because a subscription's buffer was full.
    dropped: AtomicU64,
    /// Whether the last dial failed while the data connection was up.
    is_rejected: AtomicBool,
    dial_error_log: Throttle,
    server_error_log: Throttle,
}

/// The messages of one subscription. Dropping it unsubscribes.
pub(crate) struct ListenerSubscription {
    listener: Listener,
    /// The subscription's ID in the NATS protocol.
    sid: u64,
    messages: mpsc::Receiver<RawMessage>,
}

impl std::fmt::Debug for Listener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Listener").field("name", &self.shared.options.name).finish_non_exhaustive()
    }
}

impl Listener {
    /// Creates a listener that follows `data`. `options` must be those of `data`.
    pub(super) fn new(data: Connection, options: ConnectOptions) -> Self {
        let (subscriptions, wake_writer, dropped) = (Mutex::default(), Notify::new(), AtomicU64::new(0));
        let [dial_error_log, server_error_log] = [(); 2].map(|()| Throttle::new(REPORT_INTERVAL));
        let is_rejected = AtomicBool::new(false);
        let shared = Arc::new(ListenerShared {
            options,
            data,
            subscriptions,
            wake_writer,
            dropped,
            is_rejected,
            dial_error_log,
            server_error_log,
        });
        Self { shared, task: Arc::default() }
    }

    /// Subscribes, buffering at most `capacity` unread messages. The subscription is active once [`Self::flush`]
    /// returns.
    pub(crate) fn subscribe(&self, subject: &str, queue: Option<&str>, capacity: usize) -> ListenerSubscription {
        self.task.get_or_init(|| AbortOnDropHandle::new(tokio::spawn(run(Arc::clone(&self.shared)))));
        let (sid, messages) = self.shared.update(|subscriptions| subscriptions.add(subject, queue, capacity));
        ListenerSubscription { listener: self.clone(), sid, messages }
    }

    /// Waits until the server has registered all earlier subscriptions.
    pub(crate) async fn flush(&self) {
        let (waiter, flushed) = oneshot::channel();
        self.shared.update(|subscriptions| subscriptions.flush(waiter));
        // Cannot fail: `self` keeps the sender alive.
        let _ = flushed.await;
    }

    /// Queues a message. Returns false if the listener is disconnected, its buffer is full, or the subject or headers
    /// are invalid.
    pub(crate) fn publish(&self, subject: &str, headers: &[(String, String)], payload: &[u8]) -> bool {
        let head = protocol::encode_publish_head(subject, headers, payload.len());
        let is_queued = head.is_some_and(|head| self.shared.subscriptions().publish(&head, payload));
        self.shared.wake_writer.notify_one();
        is_queued
    }

    /// Whether no server accepted the last connection attempt, in which case callers should not wait for the listener.
    pub(crate) fn is_rejected(&self) -> bool {
        self.shared.is_rejected.load(Ordering::Relaxed)
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.shared.subscriptions().is_connected()
    }

    /// Messages dropped so far because their readers were too slow.
    pub(crate) fn dropped(&self) -> u64 {
        self.shared.dropped.load(Ordering::Relaxed)
    }
}

impl ListenerSubscription {
    /// The next message; `None` once the subscription has ended.
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<RawMessage>> {
        self.messages.poll_recv(cx)
    }

    /// Unsubscribes after `extra_messages` more, all of which are still delivered.
    pub(crate) fn end_after(&self, extra_messages: u64) {
        self.listener.shared.update(|subscriptions| subscriptions.end_after(self.sid, extra_messages));
    }
}

impl Drop for ListenerSubscription {
    fn drop(&mut self) {
        self.listener.shared.update(|subscriptions| subscriptions.remove(self.sid));
    }
}

impl ListenerShared {
    fn subscriptions(&self) -> MutexGuard<'_, ListenerSubscriptions> {
        self.subscriptions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn update<T>(&self, update: impl FnOnce(&mut ListenerSubscriptions) -> T) -> T {
        let result = update(&mut self.subscriptions());
        self.wake_writer.notify_one();
        result
    }

    /// Logs a server error, such as a denied subscription. Other subscriptions are unaffected.
    fn log_server_error(&self, error: &str) {
        if let Some(suppressed) = self.server_error_log.pass(BootClock.now()) {
            tracing::warn!(connection = self.options.name, error, held_back = suppressed, "NATS reported an error");
        }
    }

    /// Connects to a server. `login` caches the credentials across attempts.
    async fn dial(&self, login: &mut Option<Login>) -> Result<Dialled, String> {
        let (configured, credentials) = self.options.resolve().map_err(|error| error.to_string())?;
        let login = match login {
            Some(login) => login,
            None => login.insert(Login::read(credentials)?),
        };
        dial::dial(&self.data, &DialSettings { options: &self.options, login, configured: &configured }).await
    }

    fn log_dial_error(&self, reason: &str) {
        if self.dial_error_log.pass(BootClock.now()).is_some() {
            let connection = &self.options.name;
            tracing::warn!(connection, reason, "cannot receive requests from plain NATS clients; retrying");
        }
    }
}

/// Keeps the listener connected for as long as the data connection is up.
async fn run(shared: Arc<ListenerShared>) {
    let mut data_connected = shared.data.connected();
    let (mut attempt, mut login) = (0, None);
    loop {
        if data_connected.wait_for(|connected| *connected).await.is_err() {
            return;
        }
        let dialled = shared.dial(&mut login).await;
        shared.is_rejected.store(dialled.is_err() && shared.data.is_connected(), Ordering::Relaxed);
        match dialled {
            Ok(dialled) => {
                let connected_at = Instant::now();
                shared.subscriptions().connected();
                let reason = listen(&shared, dialled).await;
                shared.subscriptions().disconnected();
                tracing::debug!(connection = shared.options.name, ended = reason, "listener connection closed");
                // Back off if the server closes the connection soon after accepting it.
                attempt = if connected_at.elapsed() > shared.options.reconnect_delay_max { 0 } else { attempt + 1 };
            }
            Err(reason) => {
                attempt += 1;
                if shared.data.is_connected() {
                    shared.log_dial_error(&reason);
                }
            }
        }
        tokio::time::sleep(options::reconnect_delay(attempt, shared.options.reconnect_delay_max)).await;
    }
}

/// Serves one connection until it fails or must be replaced. Returns the reason.
async fn listen(shared: &ListenerShared, Dialled { mut socket, mut buffer, data_server_id }: Dialled) -> String {
    let mut data_connected = shared.data.connected();
    let mut keepalives = tokio::time::interval(shared.options.ping_interval);
    // After this process is paused, a burst of ticks would give the server no time to respond.
    keepalives.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        if let Err(reason) = process_input(shared, &mut buffer) {
            return reason;
        }
        let unsent = shared.subscriptions().take_unsent();
        if !unsent.is_empty()
            && let Err(reason) = send(&mut socket, &unsent).await
        {
            return reason;
        }
        buffer.reserve(READ_BYTES);
        tokio::select! {
            read = socket.read_buf(&mut buffer) => match read {
                Ok(0) => return "the server closed the connection".to_owned(),
                // Any received data shows that the server is alive.
                Ok(_) => keepalives.reset(),
                Err(error) => return error.to_string(),
            },
            () = shared.wake_writer.notified() => {}
            _ = keepalives.tick() => {
                let mut subscriptions = shared.subscriptions();
                if subscriptions.pending_keepalives() >= PENDING_PINGS_MAX {
                    return "the server is not responding".to_owned();
                }
                subscriptions.send_keepalive();
            }
            changed = data_connected.changed() => {
                let is_down = changed.is_err() || !*data_connected.borrow_and_update();
                if is_down || dial::server_of(&shared.data) != data_server_id {
                    return "the data connection is down or has moved to another server".to_owned();
                }
            }
        }
    }
}

/// Handles all complete protocol operations in `buffer`.
fn process_input(shared: &ListenerShared, buffer: &mut BytesMut) -> Result<(), String> {
    while let Some(op) = protocol::next(buffer)? {
        match op {
            ServerOp::Message(sid, message) => {
                if !shared.subscriptions().deliver(sid, message) {
                    shared.dropped.fetch_add(1, Ordering::Relaxed);
                }
            }
            ServerOp::Ping => shared.subscriptions().queue_line("PONG\r\n"),
            ServerOp::Pong => shared.subscriptions().on_pong(),
            ServerOp::Error(error) => shared.log_server_error(&error),
            // Cluster changes are tracked by the data connection.
            ServerOp::Info(_) | ServerOp::Ok => {}
        }
    }
    Ok(())
}
