//! The settings for consuming a stream, with or without state.

use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::batch::size::SharedBatchSize;
use super::error::ConsumerError;
use super::key::MessageKey;
use super::layout::{is_subject_pattern, is_token};

const CONCURRENCY_MAX: usize = 65_536;
const FILTERS_MAX: usize = 64;
const SUBJECT_MAX_BYTES: usize = 1024;
pub(crate) const MESSAGE_TIMEOUT_MAX: Duration = Duration::from_secs(3600);
const DURATIONS: std::ops::RangeInclusive<Duration> = Duration::from_millis(1)..=MESSAGE_TIMEOUT_MAX;

/// The first message that a ring consumes.
///
/// ```
/// use nats_ring::consumer::StartPosition;
///
/// assert_eq!("new".parse::<StartPosition>()?, StartPosition::New);
/// assert_eq!("42".parse::<StartPosition>()?, StartPosition::Sequence(42));
/// assert!(matches!("2026-01-31T08:00:00+01:00".parse()?, StartPosition::Time(_)));
/// # Ok::<(), nats_ring::BoxError>(())
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum StartPosition {
    /// The oldest message that the stream has.
    Oldest,
    /// The next message that the stream stores.
    New,
    /// The message with this sequence.
    Sequence(u64),
    /// The first message that was stored at or after this time, which must not be in the future.
    Time(SystemTime),
}

impl FromStr for StartPosition {
    type Err = ConsumerError;

    fn from_str(text: &str) -> Result<Self, ConsumerError> {
        let text = text.trim();

        if text.eq_ignore_ascii_case("oldest") {
            Ok(Self::Oldest)
        } else if text.eq_ignore_ascii_case("new") {
            Ok(Self::New)
        } else if let Ok(sequence @ 1..) = text.parse() {
            Ok(Self::Sequence(sequence))
        } else if let Ok(time) = OffsetDateTime::parse(text, &Rfc3339) {
            Ok(Self::Time(time.into()))
        } else {
            let remedy =
                "expected oldest, new, a sequence from 1, or a time with its zone, such as 2026-01-31T08:00:00Z";
            Err(ConsumerError::unsuitable("invalid position", remedy))
        }
    }
}

/// Selects the messages of a stream, and says how failures are treated. Each method works like the one of the same name
/// of [`Consumer`](super::Consumer). Pass it to [`Stateful::consume`](crate::state::Stateful::consume).
///
/// ```
/// use nats_ring::consumer::{MessageKey, StreamOptions};
///
/// let orders = StreamOptions::new("ORDERS").message_key(MessageKey::Tokens(vec![2])).dead_letter("dead.orders");
/// ```
#[derive(Debug, Clone)]
#[must_use]
pub struct StreamOptions {
    pub(crate) stream: String,
    pub(crate) key: Option<MessageKey>,
    pub(crate) filters: Vec<String>,
    pub(crate) start: Option<StartPosition>,
    pub(crate) concurrency: usize,
    pub(crate) max_attempts: u32,
    pub(crate) retry_delay: Duration,
    pub(crate) message_timeout: Duration,
    /// Extra time for a handler that enforces the message timeout itself.
    pub(crate) timeout_margin: Duration,
    pub(crate) dead_letter: Option<String>,
    pub(crate) lag_alert: u64,
    /// Whether the user chose another key hash than the server's, which must then not be replaced.
    pub(crate) keeps_key_hash: bool,
    /// Set if the handler can batch messages.
    pub(crate) batch_size: Option<Arc<SharedBatchSize>>,
}

impl StreamOptions {
    /// All messages of `stream`, from the oldest.
    pub fn new(stream: impl Into<String>) -> Self {
        Self {
            stream: stream.into(),
            key: None,
            filters: Vec::new(),
            start: None,
            concurrency: 64,
            max_attempts: 5,
            retry_delay: Duration::from_millis(100),
            message_timeout: Duration::from_secs(30),
            timeout_margin: Duration::ZERO,
            dead_letter: None,
            lag_alert: 10_000,
            keeps_key_hash: false,
            batch_size: None,
        }
    }

    /// The part of each message that is its key; the whole subject by default.
    pub fn message_key(self, key: MessageKey) -> Self {
        Self { key: Some(key), ..self }
    }

    /// Adds a subject to consume, with or without wildcards; all subjects by default.
    pub fn filter(mut self, subject: impl Into<String>) -> Self {
        self.filters.push(subject.into());
        self
    }

    /// Where a ring starts that has not consumed the stream yet; at the oldest message by default.
    pub fn start_at(self, position: StartPosition) -> Self {
        Self { start: Some(position), ..self }
    }

    /// Maximum number of messages that this node handles at once; 64 by default.
    pub fn concurrency(self, messages: usize) -> Self {
        Self { concurrency: messages, ..self }
    }

    /// Number of failed attempts after which a message is dead-lettered or blocks its key; 5 by default.
    pub fn max_attempts(self, attempts: u32) -> Self {
        Self { max_attempts: attempts, ..self }
    }

    /// Delay before the first retry; 100 ms by default.
    pub fn retry_delay(self, delay: Duration) -> Self {
        Self { retry_delay: delay, ..self }
    }

    /// The destination of messages that keep failing. By default, they block their keys.
    pub fn dead_letter(self, subject: impl Into<String>) -> Self {
        Self { dead_letter: Some(subject.into()), ..self }
    }

    /// The lag above which the node raises the `consumer-lag` alert; 10,000 messages by default.
    pub fn lag_alert(self, messages: u64) -> Self {
        Self { lag_alert: messages, ..self }
    }

    pub(super) fn attempt_timeout(&self) -> Duration {
        self.message_timeout.saturating_add(self.timeout_margin)
    }

    /// Whether a setting is used that the readers of a prepared stream's partitions lack.
    pub(super) fn needs_relay(&self) -> bool {
        self.key.is_some() || !self.filters.is_empty() || self.start.is_some()
    }

    pub(super) fn check(&self) -> Result<(), ConsumerError> {
        let is_subject = |subject: &String| subject.len() <= SUBJECT_MAX_BYTES && subject.split('.').all(is_token);
        let is_valid_filter = |filter: &String| filter.len() <= SUBJECT_MAX_BYTES && is_subject_pattern(filter);
        let are_filters_valid = self.filters.len() <= FILTERS_MAX && self.filters.iter().all(is_valid_filter);

        let checks = [
            ("concurrency", (1..=CONCURRENCY_MAX).contains(&self.concurrency), "1 to 65536"),
            ("max-attempts", self.max_attempts > 0, "1 or more"),
            ("retry-delay", DURATIONS.contains(&self.retry_delay), "1ms to 1h"),
            ("message-timeout", DURATIONS.contains(&self.message_timeout), "1ms to 1h"),
            ("dead-letter", self.dead_letter.as_ref().is_none_or(is_subject), "a subject without wildcards or spaces"),
            ("filter", are_filters_valid, "up to 64 subjects, such as orders.*.paid"),
            ("message-key", self.key.as_ref().is_none_or(MessageKey::is_valid), "a name, or positions counted from 1"),
        ];

        match checks.into_iter().find(|(_, is_valid, _)| !is_valid) {
            Some((setting, _, limit)) => {
                Err(ConsumerError::unsuitable(format!("invalid {setting}"), format!("expected {limit}")))
            }
            None => Ok(()),
        }
    }
}
