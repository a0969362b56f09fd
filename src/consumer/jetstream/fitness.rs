//! The one table that says which settings of a stream are harmful or impossible for each use of it. Does no I/O.
//!
//! Any other setting is supported, but see `weakness`. The table is applied at startup, and again while a node runs.

use super::stream::{StreamInfo, shell_word};
use crate::consumer::error::ConsumerError;
use crate::types::PartitionCount;

use Severity::{Harmful, Impossible};
use StreamRole::{DeadLetters, Partitioned, Published, Relayed};

/// A ring's use of a stream.
pub(crate) enum StreamRole {
    /// The relay reads it.
    Relayed {
        filters: usize,
        is_stateful: bool,
    },
    /// Each owner reads its own partitions.
    Partitioned(PartitionCount),
    DeadLetters,
    /// It stores the messages of stateful workers.
    Published,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Severity {
    /// The ring works, but some event would lose or repeat messages.
    Harmful,
    /// The ring cannot keep its guarantees.
    Impossible,
}

#[derive(Debug, thiserror::Error)]
#[error("{problem}: {remedy}")]
pub(crate) struct StreamFlaw {
    pub(crate) severity: Severity,
    problem: String,
    remedy: String,
}

struct FitnessRule {
    severity: Severity,
    applies: fn(&StreamInfo, &StreamRole) -> bool,
    /// Completes the sentence "stream NAME …".
    problem: &'static str,
    /// `{stream}` and `{partitions}` are replaced.
    remedy: &'static str,
}

const UNSAFE_FILTERS: &str =
    "is on a server before 2.15, where purging the subjects of one --filter can delete the messages of the others";
const STATEFUL_REMEDY: &str = "with --state, use limits retention, file storage and the default persist mode";

/// The impossible settings come first.
const RULES: &[FitnessRule] = &[
    FitnessRule {
        severity: Impossible,
        applies: |stream, role| rebuilds_state(role) && stream.is_partial_mirror(),
        problem: "is a filtered mirror, whose gaps hide lost messages, so they could not take effect exactly once",
        remedy: "with --state, consume its origin with --filter",
    },
    FitnessRule {
        severity: Impossible,
        applies: |stream, role| rebuilds_state(role) && !stream.keeps_acked_messages(),
        problem: "deletes the messages that were handled, so they could not take effect exactly once",
        remedy: STATEFUL_REMEDY,
    },
    FitnessRule {
        severity: Impossible,
        applies: |stream, role| rebuilds_state(role) && stream.is_volatile(),
        problem: "can lose messages when its server stops, so they could not take effect exactly once",
        remedy: STATEFUL_REMEDY,
    },
    FitnessRule {
        severity: Impossible,
        applies: |stream, role| matches!(role, Partitioned(_)) && stream.expires_consumers(),
        problem: "deletes inactive consumers, which hold the ring's progress",
        remedy: "to keep them, run: nats-ring prepare-stream {stream} --partitions {partitions}",
    },
    FitnessRule {
        severity: Impossible,
        applies: |stream, role| matches!(role, DeadLetters | Published) && stream.config.no_ack,
        problem: "does not acknowledge messages, so they are held back",
        remedy: "run 'nats stream edit {stream} --ack'",
    },
    FitnessRule {
        severity: Impossible,
        applies: |stream, role| matches!(role, DeadLetters) && discards_everything(stream),
        problem: "has interest retention and no consumer, so it would discard dead letters",
        remedy: "run 'nats stream edit {stream} --retention limits'",
    },
    FitnessRule {
        severity: Harmful,
        applies: |stream, role| matches!(role, Published) && !stream.config.duplicate_window.is_set(),
        problem: "has no duplicate window, so it can store a message twice after a crash",
        remedy: "run 'nats stream edit {stream} --dupe-window 2m', or give its max_age if that is shorter",
    },
    FitnessRule {
        severity: Harmful,
        applies: |stream, role| {
            matches!(role, Relayed { .. }) && stream.has_interest_retention() && expires_consumers_soon(stream)
        },
        problem: "deletes an inactive consumer, and with it the messages that wait for that consumer",
        remedy: "set consumer_limits.inactive_threshold to 0s with 'nats stream edit {stream} --interactive'; if \
                 an old server rejects that, set it to 87600h, and an unset max_ack_pending to 65536",
    },
    FitnessRule {
        severity: Harmful,
        applies: |stream, role| has_unsafe_filters(stream, role) && stream.is_work_queue(),
        problem: UNSAFE_FILTERS,
        remedy: "stop the ring and delete its consumer before such a purge, or upgrade nats-server",
    },
    FitnessRule {
        severity: Harmful,
        applies: |stream, role| has_unsafe_filters(stream, role) && stream.has_interest_retention(),
        problem: UNSAFE_FILTERS,
        remedy: "do not purge by subject, or upgrade nats-server",
    },
    FitnessRule {
        severity: Harmful,
        applies: |stream, role| matches!(role, DeadLetters) && stream.config.max_age.is_set(),
        problem: "deletes dead letters at its max_age",
        remedy: "redrive them before that, or run 'nats stream edit {stream} --max-age 0'",
    },
];

/// State that has rolled back is rebuilt from the stream, which must therefore outlast it.
fn rebuilds_state(role: &StreamRole) -> bool {
    matches!(role, Relayed { is_stateful: true, .. })
}

/// On 2.11, a stream with consumers cannot have its threshold removed, but only raised.
fn expires_consumers_soon(stream: &StreamInfo) -> bool {
    const YEAR_NANOS: u64 = 365 * 24 * 3600 * 1_000_000_000;

    stream.config.consumer_limits.inactive_threshold.get().is_some_and(|nanos| nanos < YEAR_NANOS)
}

fn has_unsafe_filters(stream: &StreamInfo, role: &StreamRole) -> bool {
    matches!(role, Relayed { filters: 2.., .. }) && !stream.supports_several_filters() && !stream.allows_wider_filter()
}

fn discards_everything(stream: &StreamInfo) -> bool {
    stream.has_interest_retention() && stream.state.consumer_count == 0
}

/// The worst first.
pub(crate) fn flaws_of(stream: &StreamInfo, role: &StreamRole) -> Vec<StreamFlaw> {
    let partitions = if let Partitioned(count) = role { count.get() } else { 0 };
    let describe = |rule: &FitnessRule| StreamFlaw {
        severity: rule.severity,
        problem: format!("stream {} {}", stream.name, rule.problem),
        remedy: rule
            .remedy
            .replace("{partitions}", &partitions.to_string())
            .replace("{stream}", &shell_word(&stream.name)),
    };

    RULES.iter().filter(|rule| (rule.applies)(stream, role)).map(describe).collect()
}

/// Fails if a setting is impossible.
pub(in crate::consumer) fn check_possible(stream: &StreamInfo, role: &StreamRole) -> Result<(), ConsumerError> {
    match flaws_of(stream, role).into_iter().find(|flaw| flaw.severity == Impossible) {
        Some(StreamFlaw { problem, remedy, .. }) => Err(ConsumerError::Unsuitable { problem, remedy }),
        None => Ok(()),
    }
}
