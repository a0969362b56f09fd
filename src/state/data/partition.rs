//! The data of one partition. Owners and replicas change it in the same way, with `PartitionState::apply`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64;

use super::due::{DueIndex, DueKind};
use super::job_table::JobTable;
use super::quota::Quota;
use super::replies::Replies;
use super::rows::{MessageId, PendingMessage, Row, TimerRow};
use super::sends::SendQueues;
use super::stream::AppliedMessages;
use super::timers::{KeyTimers, Timer};
use super::turn_notes::{TurnNote, TurnNotes};
use crate::types::guard::{self, Guard};
use crate::types::{Time, Version};

/// The memory of a key apart from its name and state: its slot in the map, and two allocations.
const KEY_OVERHEAD_BYTES: u64 = 160;
const MESSAGE_OVERHEAD_BYTES: u64 = 256;
const HEADER_OVERHEAD_BYTES: u64 = 64;
/// An export fails if a partition has this many further owners before its turn.
const HISTORY_MAX_EPOCHS: usize = 16;

/// The data of a key. A key without a state and a timer is not stored.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::state) struct KeyEntry {
    /// As JSON.
    pub(in crate::state) state: Option<Arc<str>>,
    pub(in crate::state) timers: KeyTimers,
}

impl KeyEntry {
    pub(in crate::state) fn is_empty(&self) -> bool {
        self.state.is_none() && self.timers.all().is_empty()
    }

    /// The memory that the entry counts against the quota.
    pub(in crate::state) fn bytes(&self, key: &str) -> u64 {
        if self.is_empty() {
            return 0;
        }

        let state_bytes = self.state.as_deref().map_or(0, str::len);

        KEY_OVERHEAD_BYTES + (key.len() + state_bytes) as u64 + self.timers.bytes()
    }
}

/// The memory that a message counts against the quota.
pub(in crate::state) fn message_bytes(message: &PendingMessage) -> u64 {
    let content = &message.content;
    let header_bytes = |(name, value): &(String, String)| HEADER_OVERHEAD_BYTES + (name.len() + value.len()) as u64;
    let text_bytes = message.key.len() + content.subject.len() + content.body.len();

    MESSAGE_OVERHEAD_BYTES + text_bytes as u64 + content.headers.iter().map(header_bytes).sum::<u64>()
}

/// The memory that counts against a partition's quota.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::state) struct QuotaUsage {
    /// Keys with their states and timers.
    pub(in crate::state) key_bytes: u64,
    /// The replies to callers' request IDs.
    pub(in crate::state) reply_bytes: u64,
    pub(in crate::state) message_bytes: u64,
    pub(in crate::state) job_bytes: u64,
}

impl QuotaUsage {
    pub(in crate::state) fn total_bytes(&self) -> u64 {
        self.key_bytes + self.reply_bytes + self.message_bytes + self.job_bytes
    }

    /// How to make room, given the largest part.
    pub(in crate::state) fn remedy(&self, quota: &Quota) -> String {
        let alternative = if self.job_bytes > self.key_bytes.max(self.reply_bytes).max(self.message_bytes) {
            "let the jobs and their results finish"
        } else if self.key_bytes >= self.reply_bytes.max(self.message_bytes) {
            "delete state"
        } else if self.reply_bytes >= self.message_bytes {
            "wait until the recorded replies expire"
        } else {
            "let a stream store the unpublished messages"
        };

        quota.advise(alternative)
    }

    pub(in crate::state) fn describe(&self, quota_bytes: u64) -> String {
        let Self { key_bytes, reply_bytes, message_bytes, job_bytes } = self;
        let jobs = if *job_bytes > 0 { format!(", {job_bytes} for jobs") } else { String::new() };

        format!(
            "{} of its {quota_bytes} bytes ({key_bytes} for state, {reply_bytes} for replies to request IDs, \
             {message_bytes} for unpublished messages{jobs})",
            self.total_bytes()
        )
    }
}

#[derive(Debug, Default)]
pub(in crate::state) struct PartitionState {
    /// The last change that was applied of each recent epoch, oldest first.
    history: Vec<Version>,
    keys: BTreeMap<Arc<str>, KeyEntry>,
    key_bytes: u64,
    outbox: BTreeMap<MessageId, PendingMessage>,
    /// The messages that have a `Nats-Msg-Id` of their own, by its hash. An import looks up each of its messages.
    own_ids: BTreeSet<(u64, MessageId)>,
    message_bytes: u64,
    message_bytes_by_key: BTreeMap<Arc<str>, u64>,
    timer_count: usize,
    named_timer_count: usize,
    /// The keys that have a timer.
    pub(in crate::state) timers: DueIndex,
    pub(in crate::state) sends: SendQueues,
    pub(in crate::state) jobs: JobTable,
    pub(in crate::state) replies: Replies,
    pub(in crate::state) applied: AppliedMessages,
    pub(in crate::state) turn_notes: TurnNotes,
}

impl PartitionState {
    pub(in crate::state) fn version(&self) -> Version {
        self.history.last().copied().unwrap_or_default()
    }

    pub(in crate::state) fn history(&self) -> &[Version] {
        &self.history
    }

    /// Whether the data is known to have this change. It does not after an empty start, or a restart from older files.
    pub(in crate::state) fn includes(&self, change: Version) -> bool {
        change == Version::default() || self.history.iter().any(|last| last.epoch == change.epoch && *last >= change)
    }

    fn record_version(&mut self, version: Version) {
        match self.history.binary_search_by_key(&version.epoch, |last| last.epoch) {
            Ok(index) => self.history[index] = self.history[index].max(version),
            Err(_) if version == Version::default() => {}
            Err(index) => self.history.insert(index, version),
        }

        if self.history.len() > HISTORY_MAX_EPOCHS {
            self.history.remove(0);
        }
    }

    pub(in crate::state) fn keys(&self) -> &BTreeMap<Arc<str>, KeyEntry> {
        &self.keys
    }

    pub(in crate::state) fn outbox(&self) -> &BTreeMap<MessageId, PendingMessage> {
        &self.outbox
    }

    /// The IDs of a key's unpublished messages.
    pub(in crate::state) fn messages_of(&self, key: &str) -> impl Iterator<Item = MessageId> {
        self.outbox.iter().filter(move |(_, message)| &*message.key == key).map(|(id, _)| *id)
    }

    pub(in crate::state) fn message_bytes_of(&self, key: &str) -> u64 {
        self.message_bytes_by_key.get(key).copied().unwrap_or(0)
    }

    /// Whether the key has an unpublished message that was committed with this `Nats-Msg-Id`.
    pub(in crate::state) fn has_message(&self, key: &str, own_id: &str) -> bool {
        let wanted_hash = xxh3_64(own_id.as_bytes());
        let from_hash = self.own_ids.range((wanted_hash, MessageId::default())..);
        let with_hash = from_hash.take_while(|(hash, _)| *hash == wanted_hash);

        let mut candidates = with_hash.filter_map(|(_, id)| self.outbox.get(id));
        candidates.any(|message| *message.key == *key && message.content.own_id() == Some(own_id))
    }

    pub(in crate::state) fn entry(&self, key: &str) -> KeyEntry {
        self.keys.get(key).cloned().unwrap_or_default()
    }

    /// Whether the key has a state, a timer or a job.
    pub(in crate::state) fn has_key(&self, key: &Arc<str>) -> bool {
        self.keys.contains_key(key) || self.jobs.has_key(key)
    }

    pub(in crate::state) fn timer_count(&self) -> usize {
        self.timer_count
    }

    pub(in crate::state) fn due_index(&self, kind: DueKind) -> &DueIndex {
        match kind {
            DueKind::Timer => &self.timers,
            DueKind::Send => &self.sends.due,
            DueKind::JobResult => &self.jobs.results,
        }
    }

    pub(in crate::state) fn due(&mut self, kind: DueKind) -> &mut DueIndex {
        match kind {
            DueKind::Timer => &mut self.timers,
            DueKind::Send => &mut self.sends.due,
            DueKind::JobResult => &mut self.jobs.results,
        }
    }

    /// Whether timers, sends and jobs must wait, because they could reach a key whose state has not been imported yet.
    pub(in crate::state) fn is_importing(&self) -> bool {
        self.applied.check_import_finished().is_err() && guard::holds(Guard::ImportPauses)
    }

    pub(in crate::state) fn usage(&self) -> QuotaUsage {
        let reply_bytes = self.replies.window(false).bytes();
        let job_bytes = self.jobs.bytes();

        QuotaUsage { key_bytes: self.key_bytes, reply_bytes, message_bytes: self.message_bytes, job_bytes }
    }

    /// The memory that counts against the quota, and the sends.
    pub(in crate::state) fn lasting_bytes(&self) -> u64 {
        self.usage().total_bytes() + self.sends.bytes()
    }

    /// All memory, including the replies to generated IDs.
    pub(in crate::state) fn bytes(&self) -> u64 {
        self.lasting_bytes() + self.replies.window(true).bytes()
    }

    pub(in crate::state) fn free_replies(&mut self, excess_bytes: u64, now: Time) {
        if excess_bytes > 0 {
            self.replies.free(excess_bytes, now);
        }
    }

    /// Applies rows that were encoded at `encoded_at`, whatever the quota. `version` is that of their change, or the
    /// default for a snapshot.
    pub(in crate::state) fn apply(
        &mut self,
        rows: Vec<Row>,
        version: Version,
        encoded_at: Time,
        generated_max_bytes: u64,
    ) {
        self.record_version(version);

        for row in rows {
            match row {
                Row::Version(version) => self.record_version(version),
                Row::State { key, state } => self.update_entry(key, |entry| entry.state = state),
                Row::Timer { key, timer } => self.replace_timer(key, None, timer, encoded_at),
                Row::NamedTimer { key, name, timer } => self.replace_timer(key, Some(name), timer, encoded_at),
                Row::Send(row) => self.sends.apply(row, encoded_at),
                Row::Job(row) => self.jobs.apply(row, encoded_at),
                Row::TurnNote { turn, note: None } => _ = self.turn_notes.remove(&turn),
                Row::TurnNote { turn, note: Some(row) } => {
                    self.turn_notes.insert(turn, TurnNote::from_row(row, encoded_at));
                }
                Row::Reply(reply) => self.replies.insert(reply, encoded_at, generated_max_bytes),
                Row::RepliesDropped { is_generated, age_ms } => {
                    self.replies.mark_dropped_until(is_generated, encoded_at - Duration::from_millis(age_ms));
                }
                Row::Message { id, message } => self.replace_message(id, message),
                Row::Mark(mark) => _ = self.applied.marks.insert(mark.lane, mark),
                Row::Position(position) => self.applied.set_position(position),
                Row::ImportedPosition(source) => self.applied.imported.insert(source, &self.applied.position),
                Row::ImportStatus(status) => self.applied.import_status = Some(status),
                Row::Origin(origin) => self.applied.origin = Some(origin),
                Row::MessagesDiscarded { key } => {
                    let ids: Vec<MessageId> = self.messages_of(&key).collect();
                    ids.into_iter().for_each(|id| self.replace_message(id, None));
                }
            }
        }
    }

    fn update_entry(&mut self, key: Arc<str>, update: impl FnOnce(&mut KeyEntry)) {
        let entry = self.keys.entry(Arc::clone(&key)).or_default();

        self.key_bytes -= entry.bytes(&key);
        update(entry);
        self.key_bytes += entry.bytes(&key);

        if entry.is_empty() {
            self.keys.remove(&key);
        }
    }

    fn replace_timer(&mut self, key: Arc<str>, name: Option<Arc<str>>, row: Option<TimerRow>, encoded_at: Time) {
        // The index shares the map's copy of the key.
        let stored = self.keys.get_key_value(&key);
        let old_timers = stored.map(|(_, entry)| entry.timers.clone()).unwrap_or_default();
        let key = stored.map_or(key, |(stored_key, _)| Arc::clone(stored_key));

        let mut timers = old_timers.clone();
        match row {
            Some(TimerRow { remaining_ms, identity }) => {
                timers.set(Timer { name, due_at: encoded_at + Duration::from_millis(remaining_ms), identity });
            }
            None => timers.cancel(name.as_deref()),
        }

        if timers.earliest() != old_timers.earliest() {
            let due_at = |timers: &KeyTimers| timers.earliest().map(|timer| timer.due_at);
            self.timers.replace(&key, due_at(&old_timers), due_at(&timers));
        }

        self.timer_count = self.timer_count + timers.all().len() - old_timers.all().len();
        self.named_timer_count = self.named_timer_count + timers.names().count() - old_timers.names().count();
        self.update_entry(key, |entry| entry.timers = timers);
    }

    fn count_message(&mut self, key: &Arc<str>, added_bytes: i64) {
        self.message_bytes = self.message_bytes.saturating_add_signed(added_bytes);

        match self.message_bytes_of(key).saturating_add_signed(added_bytes) {
            0 => self.message_bytes_by_key.remove(key),
            bytes => self.message_bytes_by_key.insert(Arc::clone(key), bytes),
        };
    }

    fn replace_message(&mut self, id: MessageId, message: Option<PendingMessage>) {
        let index_entry = |message: &PendingMessage| Some((xxh3_64(message.content.own_id()?.as_bytes()), id));

        if let Some(replaced) = self.outbox.remove(&id) {
            self.count_message(&replaced.key, -(message_bytes(&replaced) as i64));

            if let Some(entry) = index_entry(&replaced) {
                self.own_ids.remove(&entry);
            }
        }

        if let Some(message) = message {
            self.count_message(&message.key, message_bytes(&message) as i64);
            self.own_ids.extend(index_entry(&message));
            self.outbox.insert(id, message);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::rows::{MESSAGE_ID_HEADER, OutgoingMessage};
    use super::*;

    #[test]
    fn a_message_is_found_by_its_key_and_own_id_until_it_is_published() {
        let id = MessageId::parse("4.17.2").unwrap();
        let headers = vec![(MESSAGE_ID_HEADER.to_owned(), "first".to_owned())];
        let content = OutgoingMessage { subject: "seen".to_owned(), headers, body: "x".into() };

        let mut state = PartitionState::default();
        state.replace_message(id, Some(PendingMessage { key: "a".into(), content }));

        assert!(state.has_message("a", "first"));
        assert!(!state.has_message("a", "second"));
        assert!(!state.has_message("b", "first"));

        state.replace_message(id, None);
        assert!(!state.has_message("a", "first"));
        assert!(state.own_ids.is_empty());
    }
}
