//! Pulls the messages of one JetStream consumer, in order and without gaps.
//!
//! Deliveries can be lost, as during a reconnect or a leader election. The puller detects that from the consumer's
//! sequence numbers and fails, and its caller continues with a new consumer.
#![allow(clippy::disallowed_methods)] // Real time is fine here: these timers never decide ownership.

use std::time::Duration;

use futures::{FutureExt, StreamExt};
use serde_json::{Value, json};
use tokio::sync::SemaphorePermit;
use tokio::task::unconstrained;
use tokio::time::Instant;

use super::context::ConsumerContext;
use super::handler::StreamMessage;
use super::jetstream::consumers::CONSUMER_NOT_FOUND;
use super::jetstream::names::AckSubject;
use super::jetstream::responses::ConsumerInfo;
use super::jetstream::stream::StreamInfo;
use super::pull_size::{PULL_BYTES, SCALE_MAX, next_scale};
use crate::connect::{PullInbox, Pulled, StreamDelivery};

const PULL_EXPIRY: Duration = Duration::from_secs(2);
/// A pull without any response for this long is presumed lost.
const PULL_TIMEOUT: Duration = Duration::from_secs(3);
/// The same for one large message, which can take long on a slow link.
const LARGE_PULL_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay after a pull that the server has rejected.
const PULL_RETRY_DELAY: Duration = Duration::from_millis(250);
/// Number of failed queries in a row after which the consumer is replaced.
const FAILED_CHECKS_MAX: u32 = 3;

/// Has room for a pull that was presumed lost beside the next one.
pub(super) const fn inbox_capacity(batch: u64) -> usize {
    4 * batch as usize
}

/// Why the server ended a pull request.
#[derive(PartialEq, Eq)]
enum PullEnd {
    /// The next message does not fit in the request's remaining bytes.
    ByteLimit,
    Expired,
    Failed,
}

impl PullEnd {
    /// Parses the server's status line. Code 409 has several causes, which only its description tells apart.
    fn parse(status: &str) -> Self {
        if status.contains("Exceeds MaxBytes") {
            Self::ByteLimit
        } else if status.starts_with("408") {
            Self::Expired
        } else {
            Self::Failed
        }
    }
}

/// The remaining message and byte limits of the current pull request.
struct PendingPull<'a> {
    reply: String,
    messages: u64,
    bytes: usize,
    large_permit: Option<SemaphorePermit<'a>>,
    sent_at: Instant,
}

pub(super) struct PulledMessage {
    /// Has the stored subject, and no key yet.
    pub(super) message: StreamMessage,
    pub(super) consumer_sequence: u64,
    pub(super) bytes: usize,
}

/// Messages that the consumer had counted, and will not deliver.
#[derive(Clone, Copy)]
struct Shortfall {
    count: u64,
    /// All of them had later sequences than this.
    after: u64,
}

pub(super) struct Puller<'a> {
    consumer: &'a ConsumerContext,
    /// `<stream>.<consumer>`.
    address: String,
    inbox: PullInbox,
    batch: u64,
    /// The server's limit for the messages of a pull.
    max_batch: u64,
    /// The size of the current or next pull, as a multiple of `batch` and `PULL_BYTES`.
    scale: usize,
    pull: Option<PendingPull<'a>>,
    pulls: u64,
    is_next_large: bool,
    /// The consumer sequence of the last delivery.
    received: u64,
    ack_prefix: String,
    failed_checks: u32,
    /// The messages up to this sequence were read before, so their removal is no shortfall.
    known_through: u64,
    shortfall: Option<Shortfall>,
    /// The stream sequence of the last delivery, or the one before the consumer's start.
    pub(super) last_sequence: u64,
    /// Number of messages that the server has yet to deliver.
    pub(super) unread: u64,
    /// Why the last pull has failed.
    pub(super) problem: Option<String>,
    /// When to call `check`, unless something arrives first.
    pub(super) check_at: Instant,
    /// For the caller to take.
    pub(super) pulled: Vec<PulledMessage>,
}

impl<'a> Puller<'a> {
    /// `created` is the server's description of the new consumer.
    pub(super) fn new(
        consumer: &'a ConsumerContext,
        created: &ConsumerInfo,
        inbox: PullInbox,
        batch: u64,
        known_through: u64,
    ) -> Self {
        Self {
            consumer,
            address: format!("{}.{}", consumer.settings.stream, created.name),
            inbox,
            batch,
            max_batch: created.config.max_batch.get().unwrap_or(u64::MAX),
            scale: 1,
            pull: None,
            pulls: 0,
            is_next_large: false,
            received: 0,
            ack_prefix: String::new(),
            failed_checks: 0,
            known_through,
            shortfall: None,
            last_sequence: created.delivered.stream_seq,
            unread: created.num_pending,
            problem: None,
            check_at: Instant::now() + PULL_TIMEOUT,
            pulled: Vec::new(),
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.pull.is_none()
    }

    pub(super) fn ack_subject(&self, sequence: u64, consumer_sequence: u64) -> String {
        format!("{}1.{sequence}.{consumer_sequence}.0.0", self.ack_prefix)
    }

    fn timeout(&self) -> Duration {
        let is_large = self.pull.as_ref().is_some_and(|pull| pull.large_permit.is_some());
        if is_large { LARGE_PULL_TIMEOUT } else { PULL_TIMEOUT }
    }

    pub(super) async fn send_pull(&mut self) {
        self.pulls += 1;

        let reply = format!("{}.{}", self.inbox.prefix, self.pulls);
        let mut request = json!({ "expires": PULL_EXPIRY.as_nanos() as u64 });
        let sent_at = Instant::now();
        let pull = if std::mem::take(&mut self.is_next_large) {
            let large_permit = self.consumer.large_pull_permits.acquire().await.ok();
            PendingPull { reply, messages: 1, bytes: usize::MAX, large_permit, sent_at }
        } else {
            let messages = self.max_batch.min(self.batch * self.scale as u64);
            let bytes = PULL_BYTES * self.scale;

            request["max_bytes"] = bytes.into();
            PendingPull { reply, messages, bytes, large_permit: None, sent_at }
        };

        request["batch"] = pull.messages.into();
        self.consumer.client.pull(&self.address, pull.reply.clone(), request).await;
        self.pull = Some(pull);
        self.check_at = Instant::now() + self.timeout();
    }

    /// Waits for a response, and also takes those that are buffered. Cancelling it loses nothing.
    pub(super) async fn receive(&mut self) -> Result<(), String> {
        let response = self.inbox.responses.next().await.ok_or("the subscription has ended")?;
        self.check_at = Instant::now() + self.timeout();
        self.on_response(response)?;

        // Tokio's budget would end this after 128 messages, and the handlers would then finish those before the next.
        while let Some(Some(response)) = unconstrained(self.inbox.responses.next()).now_or_never() {
            self.on_response(response)?;
        }

        Ok(())
    }

    fn on_response(&mut self, response: Pulled) -> Result<(), String> {
        match response {
            Pulled::Delivery(delivery) => return self.accept(delivery),
            Pulled::Status { subject, status, headers } => self.end_pull(&subject, &status, &headers),
        }

        Ok(())
    }

    fn accept(&mut self, delivery: StreamDelivery) -> Result<(), String> {
        let StreamDelivery { subject, ack_subject, headers, payload, bytes } = delivery;
        let ack = AckSubject::parse(&ack_subject).ok_or_else(|| format!("unexpected reply subject {ack_subject}"))?;
        let sequence = ack.stream_sequence;

        let is_repeated = ack.deliveries != 1 || (self.received > 0 && sequence <= self.last_sequence);
        if ack.consumer_sequence != self.received + 1 || is_repeated {
            return Err(format!("deliveries before message {sequence} were lost or repeated"));
        }

        if self.received == 0 {
            ack.prefix.clone_into(&mut self.ack_prefix);
        }

        self.unread = self.unread.saturating_sub(1);
        self.set_unread(ack.pending);
        self.received = ack.consumer_sequence;
        self.last_sequence = sequence;
        self.problem = None;

        let full_pull = self.pull.take_if(|pull| {
            pull.messages -= 1;
            pull.bytes = pull.bytes.saturating_sub(bytes);
            pull.messages == 0 || pull.bytes == 0
        });

        if let Some(pull) = full_pull {
            self.adapt_scale(pull.sent_at);
        }

        let timestamp_nanos = ack.timestamp_nanos;
        let message =
            StreamMessage { subject, sequence, timestamp_nanos, headers, payload, ..StreamMessage::default() };
        self.pulled.push(PulledMessage { message, consumer_sequence: ack.consumer_sequence, bytes });

        Ok(())
    }

    /// Call this when a pull has reached one of its limits.
    fn adapt_scale(&mut self, sent_at: Instant) {
        self.scale = if self.consumer.messages_per_turn() > 1 { next_scale(self.scale, sent_at.elapsed()) } else { 1 };
    }

    fn set_unread(&mut self, unread: u64) {
        if unread < self.unread && self.last_sequence >= self.known_through {
            let shortfall = self.shortfall.get_or_insert(Shortfall { count: 0, after: self.last_sequence });
            shortfall.count += self.unread - unread;
        }

        self.unread = unread;
    }

    fn end_pull(&mut self, reply: &str, status: &str, headers: &[(String, String)]) {
        let Some(pull) = self.pull.as_ref().filter(|pull| pull.reply == reply) else { return };

        let unsent = headers.iter().find(|(name, _)| name == "Nats-Pending-Messages");
        let has_all = unsent.is_some_and(|(_, count)| count.parse() == Ok(pull.messages));

        let end = PullEnd::parse(status);
        if end == PullEnd::ByteLimit {
            self.is_next_large = pull.bytes == PULL_BYTES * self.scale;

            // A pull that a large message has ended early does not show that the link could carry more.
            let scale_max = if pull.bytes < PULL_BYTES / 2 { SCALE_MAX } else { self.scale };

            self.adapt_scale(pull.sent_at);
            self.scale = self.scale.min(scale_max);
        } else if end == PullEnd::Failed {
            self.problem = Some(format!("a pull request to {} ended with {status}", self.address));
            self.check_at = Instant::now() + PULL_RETRY_DELAY;
            return;
        } else if !has_all || self.unread > 0 {
            self.check_at = Instant::now();
        }

        self.pull = None;
        self.problem = None;
    }

    /// Gives up the current pull, and returns the consumer's state once all of its deliveries have arrived. `None` if
    /// the server did not respond. Fails if the consumer is gone, or deliveries were lost.
    pub(super) async fn check(&mut self) -> Result<Option<ConsumerInfo>, String> {
        if self.pull.is_some() {
            let reason = format!("no response to a pull request to {}; check this user's permissions", self.address);
            self.problem.get_or_insert(reason);
        }

        let endpoint = format!("CONSUMER.INFO.{}", self.address);
        let response = self.consumer.client.query::<ConsumerInfo>(&endpoint, Value::Null).await;
        match &response {
            Ok(info) => {
                self.failed_checks = 0;
                self.catch_up_with(info).await?;
            }
            Err(error) => {
                self.failed_checks += 1;

                if error.code == Some(CONSUMER_NOT_FOUND) || self.failed_checks == FAILED_CHECKS_MAX {
                    return Err(error.to_string());
                }
            }
        }

        self.pull = None;
        self.check_at = Instant::now() + PULL_TIMEOUT;
        Ok(response.ok())
    }

    /// The deliveries take another connection than `info`.
    async fn catch_up_with(&mut self, info: &ConsumerInfo) -> Result<(), String> {
        let delivered = info.delivered.consumer_seq;

        while self.received < delivered {
            let response = tokio::time::timeout(self.timeout(), self.inbox.responses.next()).await;
            self.on_response(response.ok().flatten().ok_or("the latest deliveries were lost")?)?;
        }

        if self.received == delivered {
            self.set_unread(info.num_pending);
        }

        Ok(())
    }

    /// Reports the messages that have left the server's count without a delivery. With a filter, nothing else tells
    /// them from the messages that it skips.
    pub(super) async fn report_shortfall(&mut self) {
        let Some(Shortfall { count, after }) = self.shortfall else { return };
        let Ok(stream) = StreamInfo::fetch(&self.consumer.client, &self.consumer.settings.stream).await else { return };
        self.shortfall = None;

        // The count can also drop because the server corrects it.
        let last_removed = if stream.state.num_deleted > 0 { stream.state.last_seq } else { stream.removed_through() };
        if last_removed > after {
            let missed = format!("about {count} of the sequences {} to {last_removed}", after + 1);
            self.consumer.report_missed(count, format!("{missed} were removed unread, {}", stream.removal_causes()));
        }
    }
}
