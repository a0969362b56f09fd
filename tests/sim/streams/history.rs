//! Everything that happens to the messages of a run.

use std::ops::RangeInclusive;

use nats_ring::types::Time;

/// Counts the published messages, across recreations of the stream. It is also the message's body.
pub(super) type MessageId = usize;

pub(super) fn id_in(payload: &[u8]) -> MessageId {
    serde_json::from_slice(payload).unwrap()
}

/// How the handler treats a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    Succeeds,
    Slow,
    FailsOnce,
    PanicsOnce,
    HangsOnce,
    /// Fails until the handler is fixed, and so becomes a dead letter if the ring has those.
    Poison,
    /// Blocks its key with a retryable error until the handler is fixed.
    Unavailable,
    Hangs,
    /// The ring's filters exclude it.
    Unselected,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PublishedMessage {
    pub(super) key: String,
    pub(super) sequence: u64,
    pub(super) fate: Fate,
    pub(super) published_at: Time,
    pub(super) started_at: Vec<Time>,
    pub(super) succeeded_at: Vec<Time>,
    /// The first message of the first turn that has passed this one to the handler.
    pub(super) first_shared_with: Option<MessageId>,
    pub(super) removal: Option<Removal>,
    /// Whether a rollback has taken an earlier message with this sequence.
    pub(super) reuses_sequence: bool,
}

impl PublishedMessage {
    pub(super) fn set_removed(&mut self, at: Time, leaves_gap: bool) {
        let was_read = !self.started_at.is_empty();
        let is_detectable = leaves_gap && (was_read || !self.reuses_sequence);

        self.removal = Some(Removal { at, is_detectable, needs_record: false });
    }
}

/// The loss of a message through a fault of the stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Removal {
    pub(super) at: Time,
    /// Whether the manual promises that the ring notices it.
    pub(super) is_detectable: bool,
    /// Whether its only trace is in the ring's bucket, because its sequence is used again.
    pub(super) needs_record: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SkipRecord {
    pub(super) sequences: RangeInclusive<u64>,
    pub(super) sent_at: Time,
    /// Without a response, the command can take effect at any later time.
    pub(super) answered_at: Option<Time>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct StreamHistory {
    pub(super) messages: Vec<PublishedMessage>,
    pub(super) skips: Vec<SkipRecord>,
    /// Each report of missed messages, as it appeared in the ring's bucket.
    pub(super) reports: Vec<(Time, String)>,
    pub(super) faults: Vec<String>,
    /// The number of messages in each turn.
    pub(super) turn_sizes: Vec<usize>,
    /// The highest sequence that a rollback has taken.
    pub(super) rolled_back_through: u64,
    pub(super) has_damaged_stream: bool,
    pub(super) has_lost_bucket: bool,
    pub(super) has_lost_state: bool,
}

impl StreamHistory {
    pub(super) fn record_turn(&mut self, ids: &[MessageId]) {
        self.turn_sizes.push(ids.len());

        for id in ids {
            let message = &mut self.messages[*id];

            if message.started_at.is_empty() {
                message.first_shared_with = Some(ids[0]);
            }
        }
    }

    /// The earliest time at which an operator may have skipped the message.
    pub(super) fn skipped_at(&self, message: &PublishedMessage) -> Option<Time> {
        let applies = |skip: &&SkipRecord| {
            skip.sequences.contains(&message.sequence) && skip.answered_at.is_none_or(|at| at >= message.published_at)
        };

        self.skips.iter().find(applies).map(|skip| skip.sent_at)
    }

    pub(super) fn is_reported(&self, message: &PublishedMessage) -> bool {
        let later = self.reports.iter().filter(|(at, _)| *at >= message.published_at);
        later.flat_map(|(_, text)| ranges_in(text)).any(|range| range.contains(&message.sequence))
    }
}

/// Finds "3", "3 to 5" and "3 on" after each mention of sequences that were lost.
fn ranges_in(report: &str) -> Vec<RangeInclusive<u64>> {
    let losses = report.split(';').filter(|clause| !clause.contains("has new messages"));
    let lists = losses.flat_map(|clause| clause.split("sequence").skip(1));

    let range_in = |item: &str| {
        let words = Vec::from_iter(item.split_whitespace());
        let first = words.first()?.parse().ok()?;

        match words[1..] {
            ["to", last, ..] => Some(first..=last.parse().unwrap()),
            ["on", ..] => Some(first..=u64::MAX),
            _ => Some(first..=first),
        }
    };

    lists.flat_map(|list| list.trim_start_matches('s').split(',')).filter_map(range_in).collect()
}
