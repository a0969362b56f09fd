//! The guarantees of a stream consumer, checked on the history of a run.

use std::collections::{BTreeMap, BTreeSet};

use nats_ring::types::Time;

use super::history::{Fate, MessageId, PublishedMessage, StreamHistory};
use super::scenario::StreamScenario;
use crate::workers::{Verdict, ensure};

pub(super) const NONE_IS_LOST: &str = "every message is handled, held as a letter, skipped or reported";
pub(super) const ONLY_POISON_IS_A_LETTER: &str = "only a failing message becomes a letter";

/// The results of a ring that has no more work.
pub(super) struct Ledger<'a> {
    pub(super) scenario: StreamScenario,
    pub(super) history: &'a StreamHistory,
    pub(super) letters: BTreeMap<MessageId, Time>,
    /// With state: the messages that each key's state includes.
    pub(super) states: Vec<Vec<MessageId>>,
}

impl Ledger<'_> {
    pub(super) fn check(&self) -> Verdict {
        let applied = BTreeSet::from_iter(self.states.concat());

        for (id, message) in self.history.messages.iter().enumerate() {
            self.check_message(id, message, applied.contains(&id))?;
        }

        for state in &self.states {
            let disorder = state.windows(2).find(|pair| pair[0] >= pair[1]);
            ensure(disorder.is_none(), "messages take effect once and in order", || format!("{disorder:?}"))?;
        }

        let largest = self.history.turn_sizes.iter().max();
        ensure(largest <= Some(&self.scenario.messages_per_turn), "a turn keeps its limit", || format!("{largest:?}"))?;

        self.check_order()?;
        self.check_reports()
    }

    fn check_message(&self, id: MessageId, message: &PublishedMessage, is_applied: bool) -> Verdict {
        let details = || format!("{id}: {message:?}");

        if message.fate == Fate::Unselected {
            return ensure(message.started_at.is_empty(), "only selected messages run", details);
        }

        ensure(!is_applied || !message.succeeded_at.is_empty(), "only a successful turn takes effect", details)?;

        let is_handled = if self.scenario.is_stateful { is_applied } else { !message.succeeded_at.is_empty() };
        let has_letter = self.letters.contains_key(&id);
        let is_skipped = self.history.skipped_at(message).is_some();
        ensure(is_handled || has_letter || is_skipped || self.is_excused(message), NONE_IS_LOST, details)?;

        ensure(!has_letter || message.fate == Fate::Poison, ONLY_POISON_IS_A_LETTER, details)?;

        let may_repeat = !self.scenario.is_planned || self.scenario.is_stateful;
        ensure(may_repeat || message.succeeded_at.len() <= 1, "planned changes repeat nothing", details)
    }

    /// Whether the stream has lost the message, and the ring has said so if it could.
    fn is_excused(&self, message: &PublishedMessage) -> bool {
        let Some(removal) = message.removal else { return false };
        let has_lost_effect = self.history.has_lost_state && !message.succeeded_at.is_empty();
        let has_lost_trace = self.history.has_lost_bucket && removal.needs_record;

        !removal.is_detectable || has_lost_effect || has_lost_trace || self.history.is_reported(message)
    }

    fn check_order(&self) -> Verdict {
        let mut free_at = BTreeMap::<&str, Time>::new();
        // For each message, when the earlier ones of its key had finished.
        let mut due_at = Vec::new();

        for (id, message) in self.history.messages.iter().enumerate() {
            let free_at = free_at.entry(&message.key).or_insert(Time::ZERO);
            due_at.push(*free_at);

            let turn_due_at = due_at[message.first_shared_with.unwrap_or(id)];
            let has_waited = message.started_at.first().is_none_or(|started_at| *started_at >= turn_due_at);
            ensure(has_waited, "a message waits for the earlier ones of its key", || format!("{id}: {message:?}"))?;

            if message.fate != Fate::Unselected {
                *free_at = self.finished_at(id, message).max(*free_at);
            }
        }

        Ok(())
    }

    fn finished_at(&self, id: MessageId, message: &PublishedMessage) -> Time {
        let times = [
            message.succeeded_at.first().copied(),
            self.letters.get(&id).copied(),
            self.history.skipped_at(message),
            message.removal.map(|removal| removal.at),
        ];

        times.into_iter().flatten().min().unwrap()
    }

    fn check_reports(&self) -> Verdict {
        let StreamHistory { reports, has_damaged_stream, has_lost_bucket, .. } = self.history;

        // Only the bucket tells an acknowledged message from a removed one.
        let may_report = *has_damaged_stream || (*has_lost_bucket && self.scenario.retention != "limits");
        ensure(may_report || reports.is_empty(), "an intact stream causes no report", || format!("{reports:?}"))
    }
}
