//! The *listener*: a separate, minimal NATS connection that receives requests from plain NATS clients, that is,
//! programs that do not use this library.
//!
//! The NATS client library drops its connection on a message that it cannot parse, such as a subject or header that is
//! not UTF-8, or a header line without a colon. That would lose other clients' requests. The listener instead treats
//! subjects and headers as raw bytes (`raw::protocol`).
//!
//! The listener connects to the same server as the data connection (the one that carries requests between nodes), and
//! only while that connection is up, because another server may not yet know of the requester's inbox subscription. In
//! a cluster, responses are sent on the listener's connection too. Start at `run`.

mod age_bound;
mod subscriptions;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::AsyncReadExt;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::task::AbortOnDropHandle;

use crate::connect::connection::Connection;
use crate::connect::link::resubscribe_delay;
use crate::connect::options::{self, ResolvedOptions};
use crate::connect::raw::protocol::{self, RawMessage, ServerOp, SubscriptionError};
use crate::connect::raw::{Dialled, dial_beside, send};
use crate::types::{BootClock, Clock, Throttle, Time, spawn_boxed};
use age_bound::AgeBound;
pub(crate) use age_bound::{AGE_PROBE_INTERVAL, backlog_time_after};
use subscriptions::{BufferedMessage, ListenerSubscriptions};

/// Buffer space to reserve when less than `READ_BYTES_MIN` is left. Reserving allocates a new buffer while a message
/// still refers to the old one.
const READ_BYTES: usize = 64 * 1024;
const READ_BYTES_MIN: usize = 16 * 1024;
/// Maximum number of outstanding keepalive PINGs, as in the NATS client library.
const PENDING_PINGS_MAX: usize = 3;
/// Timeout for the round trips that only check the server.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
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
    /// Name of the connection, as server monitoring shows it.
    name: String,
    resolved: Arc<ResolvedOptions>,
    data: Connection,
    subscriptions: Mutex<ListenerSubscriptions>,
    /// Signalled when there are bytes to send.
    wake_writer: Notify,
    /// Signalled when the connection must be replaced.
    reconnect: Notify,
    /// Number of messages dropped because a subscription's buffer was full.
    dropped: AtomicU64,
    /// Whether the last dial failed while the data connection was up.
    is_rejected: watch::Sender<bool>,
    dial_error_log: Throttle,
    server_error_log: Throttle,
}

/// The messages of one subscription. Dropping it unsubscribes.
pub(crate) struct ListenerSubscription {
    listener: Listener,
    /// The subscription's ID in the NATS protocol.
    sid: u64,
    messages: mpsc::Receiver<BufferedMessage>,
    /// The server received the last message that was read after this time.
    sent_after: Time,
}

impl std::fmt::Debug for Listener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Listener").field("name", &self.shared.name).finish_non_exhaustive()
    }
}

impl Listener {
    /// Creates a listener that follows `data`. Returns `None` for a supplied client, whose options are not known.
    pub(super) fn beside(data: &Connection, name: String) -> Option<Self> {
        let subscriptions = Mutex::default();
        let wake_writer = Notify::new();
        let dropped = AtomicU64::new(0);
        let dial_error_log = Throttle::new(REPORT_INTERVAL);
        let server_error_log = Throttle::new(REPORT_INTERVAL);
        let is_rejected = watch::Sender::new(false);

        let shared = Arc::new(ListenerShared {
            name,
            resolved: Arc::clone(data.resolved_options()?),
            data: data.clone(),
            subscriptions,
            wake_writer,
            reconnect: Notify::new(),
            dropped,
            is_rejected,
            dial_error_log,
            server_error_log,
        });

        Some(Self { shared, task: Arc::default() })
    }

    /// Creates a listener for the messages of pull consumers.
    pub(super) fn for_pulls(data: &Connection) -> Option<Self> {
        let name = format!("{} stream", data.resolved_options()?.options.name.trim_end_matches(" data"));
        Self::beside(data, name).inspect(|listener| listener.shared.subscriptions().is_pulled = true)
    }

    /// Subscribes, buffering at most `capacity` unread messages. The subscription is active once [`Self::flush`]
    /// returns.
    pub(crate) fn subscribe(&self, subject: &str, queue: Option<&str>, capacity: usize) -> ListenerSubscription {
        self.task.get_or_init(|| AbortOnDropHandle::new(spawn_boxed(run(Arc::clone(&self.shared)))));
        let (sid, messages) = self.shared.update(|subscriptions| subscriptions.add(subject, queue, capacity));
        ListenerSubscription { listener: self.clone(), sid, messages, sent_after: Time::ZERO }
    }

    /// Waits until the server has processed all earlier subscriptions. Returns false if that takes longer than
    /// `timeout`, or no server accepts the listener.
    pub(crate) async fn flush(&self, timeout: Duration) -> bool {
        let (waiter, flushed) = oneshot::channel();
        self.shared.update(|subscriptions| subscriptions.flush(waiter));

        let mut rejected = self.rejected();
        tokio::select! {
            biased;
            _ = flushed => true,
            _ = rejected.wait_for(|rejected| *rejected) => false,
            () = tokio::time::sleep(timeout) => false,
        }
    }

    /// Makes `count` temporary subscriptions, and returns how many the server accepted. `None` if it did not respond.
    pub(super) async fn try_subscriptions(&self, count: usize) -> Option<usize> {
        // One subject for all of them, so that a cluster has only one to propagate.
        let subject = self.shared.data.client().new_inbox();
        let _subscriptions: Vec<_> = (0..count).map(|_| self.subscribe(&subject, None, 1)).collect();
        let is_flushed = self.flush(CHECK_TIMEOUT).await;
        let lost = self.shared.subscriptions().lost().filter(|(lost, _)| *lost == subject).count();

        is_flushed.then_some(count - lost)
    }

    /// The server's error for a lost subscription to a subject that starts with `prefix`. Ignores a subject for
    /// which `is_optional` holds, if it is only over `max_subscriptions`.
    pub(super) fn lost_subscription(&self, prefix: &str, is_optional: impl Fn(&str) -> bool) -> Option<String> {
        let subscriptions = self.shared.subscriptions();
        if !subscriptions.is_connected() {
            return None;
        }

        let lost = subscriptions.lost().find(|(subject, error)| {
            let is_over_limit = SubscriptionError::parse(error) == Some(SubscriptionError::TooMany);
            subject.starts_with(prefix) && !(is_over_limit && is_optional(subject))
        });

        lost.map(|(_, error)| error.to_owned())
    }

    /// Queues a message. Returns false if the listener is disconnected, its buffer is full, or the subject or headers
    /// are invalid.
    pub(crate) fn publish(&self, subject: &str, headers: &[(String, String)], payload: &[u8]) -> bool {
        let head = protocol::encode_publish_head(subject, headers, payload.len());

        head.is_some_and(|head| self.publish_encoded(head.as_bytes(), payload))
    }

    /// Like `publish`, with everything before the payload encoded already.
    pub(super) fn publish_encoded(&self, head: &[u8], payload: &[u8]) -> bool {
        self.shared.update(|subscriptions| subscriptions.publish(head, payload))
    }

    /// Watches whether no server accepts the listener although the data connection works, as at `max_connections`.
    pub(crate) fn rejected(&self) -> watch::Receiver<bool> {
        self.shared.is_rejected.subscribe()
    }

    /// Replaces the connection. Messages in flight are lost.
    pub(crate) fn reconnect(&self) {
        self.shared.reconnect.notify_one();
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
        let Some(queued) = ready!(self.messages.poll_recv(cx)) else { return Poll::Ready(None) };
        self.sent_after = queued.sent_after;

        Poll::Ready(Some(queued.message))
    }

    /// An upper bound on the time since the server received the last message that was read.
    pub(crate) fn max_age(&self) -> Duration {
        BootClock.now().since(self.sent_after)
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
        self.subscriptions.lock()
    }

    fn update<T>(&self, update: impl FnOnce(&mut ListenerSubscriptions) -> T) -> T {
        let result = update(&mut self.subscriptions());
        self.wake_writer.notify_one();
        result
    }

    /// Logs a server error, such as a denied subscription. Other subscriptions are unaffected.
    fn log_server_error(&self, error: &str) {
        if let Some(suppressed) = self.server_error_log.pass(BootClock.now()) {
            tracing::warn!(connection = self.name, error, held_back = suppressed, "NATS reported an error");
        }
    }

    fn log_dial_error(&self, reason: &str) {
        if self.dial_error_log.pass(BootClock.now()).is_some() {
            let connection = &self.name;
            tracing::warn!(
                connection,
                reason,
                "cannot open the connection for plain NATS clients; using the data connection and retrying"
            );
        }
    }
}

/// Keeps the listener connected for as long as the data connection is up.
async fn run(shared: Arc<ListenerShared>) {
    let mut data_connected = shared.data.connected();
    let mut attempt = 0;
    let reconnect_delay_max = shared.resolved.options.reconnect_delay_max;

    loop {
        if data_connected.wait_for(|connected| *connected).await.is_err() {
            return;
        }

        let data_server_id = server_of(&shared.data);
        let dialled = dial_beside(shared.data.client(), &shared.resolved, &shared.name).await;
        match dialled {
            Ok(dialled) => {
                let connected_at = Instant::now();
                shared.data.on_announced_max_payload(dialled.max_payload);
                shared.subscriptions().age_bound = AgeBound::new(BootClock.now());
                shared.subscriptions().connected();
                shared.is_rejected.send_if_modified(std::mem::take);

                let reason = tokio::select! {
                    reason = listen(&shared, dialled, &data_server_id) => reason,
                    () = shared.reconnect.notified() => "the connection may have stalled".to_owned(),
                };
                shared.subscriptions().disconnected();
                tracing::debug!(connection = shared.name, ended = reason, "listener connection closed");

                // Back off if the server closes the connection soon after accepting it.
                attempt = if connected_at.elapsed() > reconnect_delay_max { 0 } else { attempt + 1 };
            }
            Err(reason) => {
                attempt += 1;

                // The data connection may not have noticed yet that its server is down.
                if shared.data.inbox().round_trip(CHECK_TIMEOUT).await.is_ok() {
                    shared.is_rejected.send_if_modified(|rejected| !std::mem::replace(rejected, true));
                    shared.log_dial_error(&reason);
                }
            }
        }

        tokio::time::sleep(options::reconnect_delay(attempt, reconnect_delay_max)).await;
    }
}

/// ID of the server that the data connection is connected to.
fn server_of(data: &Connection) -> String {
    data.client().server_info().server_id
}

/// Serves one connection until it fails, or the data connection leaves the server `data_server_id`. Returns the reason.
async fn listen(
    shared: &ListenerShared,
    Dialled { mut socket, mut buffer, .. }: Dialled,
    data_server_id: &str,
) -> String {
    let mut data_connected = shared.data.connected();
    // The data connection may have moved during the dial.
    data_connected.mark_changed();
    let mut keepalives = tokio::time::interval(shared.resolved.options.ping_interval);
    // After this process is paused, a burst of ticks would give the server no time to respond.
    keepalives.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let takes_requests = !shared.subscriptions().is_pulled;
    let mut age_probes = tokio::time::interval(AGE_PROBE_INTERVAL);
    age_probes.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut retry: Option<SubscriptionRetry> = None;
    loop {
        if let Err(reason) = process_input(shared, &mut buffer) {
            return reason;
        }

        let (unsent, has_lost) = {
            let mut subscriptions = shared.subscriptions();
            (subscriptions.take_unsent(), subscriptions.lost().next().is_some())
        };

        retry = has_lost.then(|| retry.unwrap_or_else(|| SubscriptionRetry::after(Instant::now())));

        if !unsent.is_empty()
            && let Err(reason) = send(&mut socket, &unsent).await
        {
            return reason;
        }

        // The parser has reserved room for the rest of an incomplete message. Reserving more would copy it again.
        let has_large_part = buffer.len() >= READ_BYTES_MIN;
        if !has_large_part && buffer.capacity() - buffer.len() < READ_BYTES_MIN {
            buffer.reserve(READ_BYTES);
        }

        tokio::select! {
            read = socket.read_buf(&mut buffer) => match read {
                Ok(0) => return "the server closed the connection".to_owned(),
                // Any received data shows that the server is alive.
                Ok(_) => keepalives.reset(),
                Err(error) => return error.to_string(),
            },
            () = shared.wake_writer.notified() => {}
            Some(lost_since) = SubscriptionRetry::wait(retry) => {
                shared.subscriptions().retry_lost();
                retry = Some(SubscriptionRetry::after(lost_since));
            }
            _ = age_probes.tick(), if takes_requests => shared.subscriptions().send_age_probe(BootClock.now()),
            _ = keepalives.tick() => {
                let mut subscriptions = shared.subscriptions();
                if subscriptions.pending_keepalives() >= PENDING_PINGS_MAX {
                    return "the server is not responding".to_owned();
                }
                subscriptions.send_keepalive();
            }
            changed = data_connected.changed() => {
                let is_down = changed.is_err() || !*data_connected.borrow_and_update();
                if is_down || server_of(&shared.data) != data_server_id {
                    return "the data connection is down or has moved to another server".to_owned();
                }
            }
        }
    }
}

/// When to make the lost subscriptions again.
#[derive(Clone, Copy)]
struct SubscriptionRetry {
    lost_since: Instant,
    due_at: Instant,
}

impl SubscriptionRetry {
    fn after(lost_since: Instant) -> Self {
        Self { lost_since, due_at: Instant::now() + resubscribe_delay(lost_since.elapsed()) }
    }

    /// Waits until the retry is due, if there is one, and returns `lost_since`.
    async fn wait(retry: Option<Self>) -> Option<Instant> {
        let Self { lost_since, due_at } = retry?;
        tokio::time::sleep_until(due_at).await;
        Some(lost_since)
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
            ServerOp::Pong => shared.subscriptions().on_pong(BootClock.now()),
            ServerOp::Error(error) => {
                shared.subscriptions().on_error(&error);
                shared.log_server_error(&error);
            }
            // Cluster changes are tracked by the data connection.
            ServerOp::Info(_) | ServerOp::Ok => {}
        }
    }

    Ok(())
}
