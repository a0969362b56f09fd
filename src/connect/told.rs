//! What the client tells of its connection between calls: losses, returns, refusals, messages dropped unread.
//!
//! In: its events. Out: figures, a notice that something changed, the last reason given; and a log line for what the
//! server refuses, such as a subject that this user may not use, which would otherwise show as silence.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_nats::{ConnectOptions, Event};
use tokio::sync::Notify;

use crate::types::{BootClock, Clock, Throttle};

/// The server repeats itself with every message that it refuses.
const REFUSAL_EVERY: Duration = Duration::from_secs(5);
/// How often it is said that a stream answers in place of others.
const STREAM_EVERY: Duration = Duration::from_secs(60);
/// How often it is said that no other server is known where one is needed.
const ALONE_EVERY: Duration = Duration::from_secs(60);

/// What one connection's client has told so far.
pub(super) struct Told {
    connection: String,
    slow: AtomicU64,
    /// Another server is gone to by intention.
    leaving: AtomicBool,
    changed: Notify,
    reason: Mutex<Option<String>>,
    refusals: Throttle,
    alone: Throttle,
    streams: Throttle,
}

impl Told {
    pub(super) fn new(connection: &str) -> Arc<Self> {
        Arc::new(Self {
            connection: connection.to_owned(),
            slow: AtomicU64::new(0),
            leaving: AtomicBool::new(false),
            changed: Notify::new(),
            reason: Mutex::default(),
            refusals: Throttle::new(REFUSAL_EVERY),
            alone: Throttle::new(ALONE_EVERY),
            streams: Throttle::new(STREAM_EVERY),
        })
    }

    /// The options of a client that tells it here.
    pub(super) fn by(self: &Arc<Self>, options: ConnectOptions) -> ConnectOptions {
        let told = Arc::clone(self);
        options.event_callback(move |event| {
            told.take(event);
            std::future::ready(())
        })
    }

    fn take(&self, event: Event) {
        match event {
            Event::SlowConsumer(_) => {
                self.slow.fetch_add(1, Ordering::Relaxed);
                return;
            }
            Event::ServerError(error) => {
                if let Some(held_back) = self.refusals.pass(BootClock.now()) {
                    tracing::warn!(connection = self.connection, %error, held_back, "NATS reported an error");
                }
                self.set_reason(error.to_string());
            }
            Event::ClientError(error) => self.set_reason(error.to_string()),
            Event::LameDuckMode => {
                tracing::info!(connection = self.connection, "the NATS server is about to shut down (lame duck mode)")
            }
            _ => {}
        }
        self.changed.notify_one();
    }

    fn set_reason(&self, reason: String) {
        *self.reason.lock().unwrap_or_else(PoisonError::into_inner) = Some(reason);
    }

    /// Name of the connection, as server monitoring shows it.
    pub(super) fn connection(&self) -> &str {
        &self.connection
    }

    /// How often messages of a subscription were dropped unread.
    pub(super) fn slow(&self) -> u64 {
        self.slow.load(Ordering::Relaxed)
    }

    /// Whether the connection is lost by intention at the moment: nobody needs to hear of that.
    pub(super) fn is_leaving(&self) -> bool {
        self.leaving.load(Ordering::Relaxed)
    }

    pub(super) fn set_leaving(&self, leaving: bool) {
        self.leaving.store(leaving, Ordering::Relaxed);
    }

    /// The server is to be left, and no other of its cluster is known.
    pub(super) fn alone(&self, server: &str, why: &str) {
        if self.alone.pass(BootClock.now()).is_some() {
            tracing::warn!(
                connection = self.connection,
                server,
                "{why}, and no other server is known: list all servers of the cluster in the NATS URL"
            );
        }
    }

    /// A stream has answered what a node was asked.
    pub(super) fn stream_answered(&self, stream: &str) {
        if let Some(held_back) = self.streams.pass(BootClock.now()) {
            tracing::error!(
                connection = self.connection,
                stream,
                held_back,
                "a JetStream stream captures the ring's subjects, so clients receive its acknowledgements instead of \
                 the ring's responses: change the stream's subjects ('nats stream edit') or rename the ring"
            );
        }
    }

    /// Waits until something was told that may be about the link.
    pub(super) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// What the server or the client complained of last, if anything.
    pub(super) fn last_reason(&self) -> Option<String> {
        self.reason.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// What this user may not do, if the server complained of that last: it leaves such a message unanswered.
    pub(super) fn forbidden(&self) -> Option<String> {
        self.last_reason().filter(|said| said.to_lowercase().contains("permissions violation"))
    }

    /// Forgets the reason: it has been dealt with.
    pub(super) fn forget_reason(&self) {
        *self.reason.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }
}
