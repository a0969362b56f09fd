//! Pulls the messages of one JetStream consumer into the scheduler, and acknowledges the finished ones.
//!
//! Deliveries can be lost, as during a reconnect or a leader election. The reader detects that from the consumer's
//! sequence numbers and ends, and the partition continues with a new consumer.
#![allow(clippy::disallowed_methods)] // Real time is fine here: these timers never decide ownership.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use serde_json::{Value, json};
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, sleep_until};

use super::checkpoint::lane_of;
use super::context::PartitionContext;
use super::durable::{CONSUMER_NOT_FOUND, Durable};
use super::handler::StreamMessage;
use super::names::AckSubject;
use crate::connect::{PullInbox, Pulled, StreamDelivery};

const PULL_MESSAGES: u64 = 256;
/// A larger message is pulled by itself.
const PULL_BYTES: usize = 256 * 1024;
/// Has room for a pull that was presumed lost beside the next one.
pub(super) const INBOX_CAPACITY: usize = 4 * PULL_MESSAGES as usize;
const PULL_EXPIRY: Duration = Duration::from_secs(2);
/// A pull without any response for this long is presumed lost.
const PULL_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay after a pull that the server has rejected.
const PULL_RETRY_DELAY: Duration = Duration::from_millis(250);
/// A crash repeats the messages that finished within this time.
const ACK_INTERVAL: Duration = Duration::from_millis(50);
/// Only a check reveals lost acknowledgements, or that a tool such as `nats consumer next` took the last message.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Number of failed queries in a row after which the consumer is replaced.
const FAILED_CHECKS_MAX: u32 = 3;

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
    _large_permit: Option<SemaphorePermit<'a>>,
}

pub(super) struct ConsumerReader<'a> {
    partition: &'a PartitionContext,
    /// `<stream>.<consumer>`.
    address: String,
    inbox: PullInbox,
    batch: u64,
    acks_cumulatively: bool,
    pull: Option<PendingPull<'a>>,
    pulls: u64,
    is_next_large: bool,
    /// The consumer sequence and stream sequence of the last delivery.
    received: u64,
    last_sequence: u64,
    /// The stream sequences of the latest deliveries.
    unacked: VecDeque<u64>,
    ack_prefix: String,
    /// The last stream sequence that was acknowledged, now and at the previous periodic check.
    acked: u64,
    acked_earlier: u64,
    periodic_check_at: Instant,
    next_ack_at: Instant,
    /// When to compare the consumer's state with ours, unless something arrives first.
    check_at: Instant,
    failed_checks: u32,
}

impl<'a> ConsumerReader<'a> {
    pub(super) fn new(partition: &'a PartitionContext, name: &str, inbox: PullInbox, durable: &Durable<'_>) -> Self {
        Self {
            partition,
            address: format!("{}.{name}", partition.consumer.settings.stream),
            inbox,
            batch: PULL_MESSAGES.min(durable.max_batch().unwrap_or(u64::MAX)),
            acks_cumulatively: durable.acks_cumulatively,
            pull: None,
            pulls: 0,
            is_next_large: false,
            received: 0,
            last_sequence: 0,
            unacked: VecDeque::new(),
            ack_prefix: String::new(),
            acked: 0,
            acked_earlier: 0,
            periodic_check_at: Instant::now() + CHECK_INTERVAL,
            next_ack_at: Instant::now(),
            check_at: Instant::now() + PULL_TIMEOUT,
            failed_checks: 0,
        }
    }

    /// Reads until the scheduler needs a rewind, or fails with the reason that the consumer is unusable.
    pub(super) async fn run(mut self) -> Result<(), String> {
        while !self.partition.progress().scheduler.needs_rewind() {
            if self.acks_cumulatively && !self.partition.consumer.keeps_acked_messages.load(Ordering::Relaxed) {
                return Err("the stream's retention has changed".to_owned());
            }

            let now = Instant::now();
            if now >= self.next_ack_at && self.acknowledge().await {
                self.next_ack_at = now + ACK_INTERVAL;
            }

            if now >= self.check_at || (self.pull.is_none() && now >= self.periodic_check_at) {
                self.check().await?;
            }

            if self.pull.is_none() && self.partition.progress().scheduler.make_room() {
                self.send_pull().await;
            }

            let is_ack_delayed = !self.unacked.is_empty() && now < self.next_ack_at;
            tokio::select! {
                biased;
                response = self.inbox.responses.next() => {
                    self.receive(response.ok_or("the subscription has ended")?)?;
                    self.receive_buffered()?;
                }
                () = self.partition.advanced.notified() => {}
                () = sleep_until(if is_ack_delayed { self.next_ack_at } else { self.check_at }) => {}
            }
        }

        Ok(())
    }

    async fn send_pull(&mut self) {
        let consumer = &self.partition.consumer;
        self.pulls += 1;

        let reply = format!("{}.{}", self.inbox.prefix, self.pulls);
        let mut request = json!({ "expires": PULL_EXPIRY.as_nanos() as u64 });
        let pull = if std::mem::take(&mut self.is_next_large) {
            let _large_permit = consumer.large_pull_permits.acquire().await.ok();
            PendingPull { reply, messages: 1, bytes: usize::MAX, _large_permit }
        } else {
            request["max_bytes"] = PULL_BYTES.into();
            PendingPull { reply, messages: self.batch, bytes: PULL_BYTES, _large_permit: None }
        };

        request["batch"] = pull.messages.into();
        consumer.client.pull(&self.address, pull.reply.clone(), request).await;
        self.pull = Some(pull);
        self.check_at = Instant::now() + PULL_TIMEOUT;
    }

    fn receive_buffered(&mut self) -> Result<(), String> {
        while let Some(Some(response)) = self.inbox.responses.next().now_or_never() {
            self.receive(response)?;
        }

        Ok(())
    }

    fn receive(&mut self, response: Pulled) -> Result<(), String> {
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

        if ack.consumer_sequence != self.received + 1 || ack.deliveries != 1 || sequence <= self.last_sequence {
            return Err(format!("deliveries before message {sequence} were lost or repeated"));
        }

        if self.received == 0 {
            ack.prefix.clone_into(&mut self.ack_prefix);
        }

        self.received = ack.consumer_sequence;
        self.last_sequence = sequence;
        self.unacked.push_back(sequence);
        self.pull.take_if(|pull| {
            pull.messages -= 1;
            pull.bytes = pull.bytes.saturating_sub(bytes);
            pull.messages == 0 || pull.bytes == 0
        });

        let layout = &self.partition.consumer.layout;
        let key = layout.key(&subject).to_owned();
        let subject = layout.without_partition(subject);

        let message = StreamMessage {
            key,
            subject,
            sequence,
            timestamp_nanos: ack.timestamp_nanos,
            attempt: 0,
            headers,
            payload,
        };

        let mut progress = self.partition.progress();
        progress.scheduler.push(lane_of(&message.key), sequence, bytes, message);
        progress.unread = ack.pending;
        progress.read_error = None;
        self.partition.received.notify_one();

        Ok(())
    }

    fn end_pull(&mut self, reply: &str, status: &str, headers: &[(String, String)]) {
        let Some(pull) = self.pull.as_ref().filter(|pull| pull.reply == reply) else { return };

        let unsent = headers.iter().find(|(name, _)| name == "Nats-Pending-Messages");
        let has_all = unsent.is_some_and(|(_, count)| count.parse() == Ok(pull.messages));
        let mut progress = self.partition.progress();

        let end = PullEnd::parse(status);
        if end == PullEnd::ByteLimit {
            self.is_next_large = pull.bytes == PULL_BYTES;
        } else if end == PullEnd::Failed {
            progress.read_error = Some(format!("a pull request to {} ended with {status}", self.address));
            self.check_at = Instant::now() + PULL_RETRY_DELAY;
            return;
        } else if !has_all || progress.unread > 0 || !self.unacked.is_empty() {
            self.check_at = Instant::now();
        }

        self.pull = None;
        progress.read_error = None;
    }

    /// Acknowledges all messages up to the scheduler's floor. Returns false if there are no new ones.
    async fn acknowledge(&mut self) -> bool {
        let floor = self.partition.progress().scheduler.floor();
        let finished = self.unacked.partition_point(|sequence| *sequence <= floor);
        let Some(last) = finished.checked_sub(1) else { return false };

        self.acked = self.unacked[last];
        let consumer_sequences = self.received - self.unacked.len() as u64 + 1..;
        let subject = |(sequence, of_consumer)| format!("{}1.{sequence}.{of_consumer}.0.0", self.ack_prefix);
        let messages = self.unacked.drain(..finished).zip(consumer_sequences);

        self.partition
            .consumer
            .client
            .ack(messages.skip(if self.acks_cumulatively { last } else { 0 }).map(subject))
            .await;

        true
    }

    /// Updates the lag, and fails if the consumer is gone, or deliveries or acknowledgements were lost.
    async fn check(&mut self) -> Result<(), String> {
        let client = &self.partition.consumer.client;

        // Recent acknowledgements may still be on their way.
        let mut expected_floor = 0;

        if Instant::now() >= self.periodic_check_at {
            self.periodic_check_at = Instant::now() + CHECK_INTERVAL;
            expected_floor = std::mem::replace(&mut self.acked_earlier, self.acked);
        }

        if self.pull.is_some() {
            let reason = format!("no response to a pull request to {}; check this user's permissions", self.address);
            self.partition.progress().read_error.get_or_insert(reason);
        }

        match client.call(&format!("CONSUMER.INFO.{}", self.address), Value::Null).await {
            Ok(info) => {
                self.failed_checks = 0;
                let floor = info["ack_floor"]["stream_seq"].as_u64().unwrap_or_default();

                // The next owner would ignore such a floor, and a new consumer stores the progress instead.
                if self.acks_cumulatively && expected_floor > 0 && floor > self.acked {
                    return Err("the server has moved the ack floor, as it does at a purge".to_owned());
                }

                if floor < expected_floor {
                    return Err("acknowledgements were lost".to_owned());
                }

                self.partition.progress().unread = info["num_pending"].as_u64().unwrap_or_default();

                // The deliveries take another connection than this response.
                while self.received < info["delivered"]["consumer_seq"].as_u64().unwrap_or_default() {
                    let response = tokio::time::timeout(PULL_TIMEOUT, self.inbox.responses.next()).await;
                    self.receive(response.ok().flatten().ok_or("the latest deliveries were lost")?)?;
                }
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
        Ok(())
    }
}
