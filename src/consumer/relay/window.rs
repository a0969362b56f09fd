//! The relay's unfinished messages, by partition. Does no I/O.
//!
//! The reader passes in every message from `next_wanted` on, in order. A message leaves when its partition's position
//! covers it. A wanted sequence that never arrives is reported as missed. Start at `RelayWindow::receive`.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::time::{Duration, UNIX_EPOCH};

use super::position::{PositionVersion, StreamCut, StreamPosition};
use super::queue::{PartitionQueue, ReadMessage};
use super::record::{ExpectedGaps, RelayRecord, SequenceRuns};
use super::wire::{FetchOutcome, FetchRequest, FetchResponse, PartitionFetch};
use crate::consumer::checkpoint::Checkpoint;
use crate::consumer::scheduler::{BUFFERED_WEIGHT_MAX, weight_of};
use crate::types::PartitionCount;
use crate::types::guard::{self, Guard};

const CUTS_MAX: usize = 64;
/// Further ranges are merged into the last one.
const MISSED_RANGES_MAX: usize = 64;
/// Fetching one message by its sequence takes about as long as reading this many in a row.
const FETCH_COST: u64 = 32;
/// Every reported position is older, and therefore counts as a rollback.
const UNKNOWN_VERSION: PositionVersion = (u64::MAX, 0);
/// Above that of an empty partition, so that the loss of imported state is noticed, and below any owner's.
const IMPORTED_VERSION: PositionVersion = (0, 1);

/// Of the sequences `first` to `last`, `count` will never be handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MissedRange {
    pub(super) first: u64,
    pub(super) last: u64,
    pub(super) count: u64,
}

/// The effects that wait for the relay's next record.
#[derive(Debug, Default)]
pub(super) struct WindowOutput {
    pub(super) ack_subjects: Vec<String>,
    pub(super) missed: Vec<MissedRange>,
    /// Describes a stream that has been replaced.
    pub(super) replacement: Option<String>,
}

pub(super) struct RelayWindow {
    /// Its list of unfinished messages is empty: they are in `queues` and `unread`.
    record: RelayRecord,
    queues: Vec<PartitionQueue>,
    /// The previous relay's unfinished messages that this one has yet to read.
    unread: VecDeque<u64>,
    weight: usize,
    epoch: u64,
    is_stateful: bool,
    /// Whether the server skips messages for a filter, so that a gap shows nothing.
    pub(super) is_filtered: bool,
    /// A larger message cannot be fetched by its sequence.
    pub(super) fetch_max_bytes: usize,
    /// Counts the messages that have finished.
    pub(super) finished: u64,
    /// Counts the times that `next_wanted` has gone back or jumped. The reader must start again after each, and no
    /// owner may be served until a record that includes it is stored.
    pub(super) rewinds: u64,
    pub(super) output: WindowOutput,
}

impl RelayWindow {
    pub(super) fn new(mut record: RelayRecord, partitions: PartitionCount, epoch: u64, is_stateful: bool) -> Self {
        let unread = std::mem::take(&mut record.unfinished.0).into();

        if is_stateful {
            let missing = if record.through > record.start { UNKNOWN_VERSION } else { PositionVersion::default() };
            record.versions.resize(partitions.get().into(), missing);
        }

        let generation_min = record.cuts.last().map_or(0, |cut| cut.generation);

        Self {
            record,
            queues: partitions.ids().map(|_| PartitionQueue { generation_min, ..PartitionQueue::default() }).collect(),
            unread,
            weight: 0,
            epoch,
            is_stateful,
            is_filtered: false,
            fetch_max_bytes: usize::MAX,
            finished: 0,
            rewinds: 0,
            output: WindowOutput::default(),
        }
    }

    /// The record without its unfinished messages.
    pub(super) fn head(&self) -> &RelayRecord {
        &self.record
    }

    pub(super) fn to_record(&self) -> RelayRecord {
        let held = self.queues.iter().flat_map(|queue| &queue.messages).map(|message| message.sequence);
        let mut unfinished = Vec::from_iter(held.chain(self.unread.iter().copied()));
        unfinished.sort();

        let oversized = self.oversized();
        let mut record = RelayRecord { unfinished: SequenceRuns(unfinished), oversized, ..self.record.clone() };
        record.never_handled.0.retain(|sequence| *sequence > record.through);

        record
    }

    /// `None` while the sizes of some unfinished messages are unknown.
    fn oversized(&self) -> Option<SequenceRuns> {
        let mut oversized = Vec::new();

        if !self.unread.is_empty() {
            let listed = self.record.oversized.as_ref()?.0.iter();
            oversized.extend(listed.filter(|sequence| self.unread.binary_search(sequence).is_ok()));
        }

        let held = self.queues.iter().flat_map(|queue| &queue.messages);
        oversized.extend(held.filter(|held| held.encoded.len() > self.fetch_max_bytes).map(|held| held.sequence));
        oversized.sort();

        Some(SequenceRuns(oversized))
    }

    /// Where a consumer should start so that, with the earlier messages fetched by sequence, the window is complete
    /// soonest. That takes at most `FETCH_COST` reads for each unfinished message, however far apart they are.
    pub(super) fn reading_start(&self) -> u64 {
        if self.record.oversized.is_none() || !guard::holds(Guard::FetchExceptions) {
            return self.next_wanted();
        }

        let end = self.record.through + 1;
        let starts = self.unread.iter().copied().chain([end]).zip(0..);

        starts.min_by_key(|(start, fetches)| fetches * FETCH_COST + (end - start)).map_or(end, |(start, _)| start)
    }

    /// The wanted sequences before `start`, each with whether its message may be too large to fetch by sequence.
    pub(super) fn exceptions_before(&self, start: u64) -> Vec<(u64, bool)> {
        let is_oversized = |sequence| self.record.oversized.as_ref().is_none_or(|listed| listed.contains(sequence));
        let exceptions = self.unread.iter().take_while(|sequence| **sequence < start);

        exceptions.map(|sequence| (*sequence, is_oversized(*sequence))).collect()
    }

    pub(super) fn next_wanted(&self) -> u64 {
        self.unread.front().copied().unwrap_or(self.record.through + 1)
    }

    pub(super) fn oldest_unfinished(&self) -> u64 {
        let held = self.queues.iter().filter_map(|queue| queue.messages.front());
        held.map(|message| message.sequence).fold(self.next_wanted(), u64::min)
    }

    pub(super) fn has_room(&self) -> bool {
        self.weight < BUFFERED_WEIGHT_MAX
    }

    pub(super) fn held_count(&self) -> usize {
        self.queues.iter().map(|queue| queue.messages.len()).sum()
    }

    /// Number of held messages that no owner has yet.
    pub(super) fn unfetched_count(&self) -> usize {
        self.queues.iter().map(|queue| queue.messages.len() - queue.count_through(queue.fetched_through)).sum()
    }

    pub(super) fn pause(&mut self) {
        self.record.is_paused = true;
    }

    /// Reads the unfinished messages again, because an operator may have removed some from the stream meanwhile.
    pub(super) fn resume(&mut self) {
        if !std::mem::take(&mut self.record.is_paused) {
            return;
        }

        let RelayRecord { unfinished, oversized, .. } = self.to_record();
        self.queues.iter_mut().for_each(|queue| queue.messages.clear());
        self.weight = 0;
        self.unread = unfinished.0.into();

        self.record.oversized = oversized;
        self.record.pause_reason = None;
        self.restart_owners(None);
    }

    /// Gives up one message. Returns false if it is finished, or has not been read.
    pub(super) fn give_up(&mut self, sequence: u64) -> bool {
        let holder = self.queues.iter().position(|queue| queue.messages.iter().any(|held| held.sequence == sequence));
        if holder.is_none() && !self.unread.contains(&sequence) {
            return false;
        }

        self.drop_skipped(sequence..=sequence);
        self.restart_owners(holder);

        true
    }

    /// Gives up all messages up to `last`. The stream has none that is newer than `newest_nanos`.
    pub(super) fn give_up_through(&mut self, last: u64, newest_nanos: u64) {
        self.drop_skipped(0..=last);
        self.restart_owners(None);

        if last > self.record.through {
            self.record.through = last;
            self.record.newest_nanos = self.record.newest_nanos.max(newest_nanos);
        }
    }

    /// Keeps a rebuild from applying a message beside its redriven copy.
    pub(super) fn supersede(&mut self, sequence: u64, timestamp_nanos: u64) {
        if self.is_stateful && !self.record.is_replaced(sequence, timestamp_nanos) {
            self.record.skipped.add([(sequence, sequence)]);
            self.give_up(sequence);
        }
    }

    fn drop_skipped(&mut self, range: RangeInclusive<u64>) {
        if self.is_stateful {
            let RelayRecord { unfinished, through, .. } = self.to_record();
            let read = unfinished.0.into_iter().filter(|sequence| range.contains(sequence));
            let ahead = (*range.end() > through).then_some((through + 1, *range.end()));

            self.record.skipped.add(read.map(|sequence| (sequence, sequence)).chain(ahead));
        }

        self.unread.retain(|sequence| !range.contains(sequence));
        (0..self.queues.len()).for_each(|index| self.drop_where(index, |_, message| range.contains(&message.sequence)));
    }

    /// Makes the owner of one partition, or of each, drop its messages and fetch them again.
    fn restart_owners(&mut self, only_index: Option<usize>) {
        let generation = self.generation() + 1;
        self.add_cut(StreamCut::empty(generation));
        self.rewinds += 1;

        let indexes = only_index.map_or(0..self.queues.len(), |index| index..index + 1);
        self.queues[indexes].iter_mut().for_each(|queue| queue.generation_min = generation);
    }

    pub(super) fn set_caught_up(&mut self, server_time_nanos: u64) {
        self.record.caught_up_nanos = server_time_nanos;
    }

    /// A rebuild or a replay takes `through` back, but the ring still relies on the later messages that it has read.
    fn highest_read(&self) -> u64 {
        self.record.through.max(self.record.rewound_from.unwrap_or_default())
    }

    /// Adds the stream's next message.
    pub(super) fn receive(&mut self, message: ReadMessage) {
        let ReadMessage { sequence, timestamp_nanos, .. } = message;
        let seen = message.partition.map(|partition| &self.queues[partition.index()].seen);

        let is_reused = sequence <= self.highest_read() && timestamp_nanos > self.record.newest_nanos;
        if is_reused || seen.is_some_and(|seen| seen.contradicts(sequence, timestamp_nanos)) {
            return self.on_replaced(sequence, timestamp_nanos);
        }

        self.skip_to(sequence - 1);
        if sequence < self.next_wanted() {
            return self.receive_again(message);
        }

        self.unread.pop_front();
        self.record.through = self.record.through.max(sequence);
        self.record.newest_nanos = self.record.newest_nanos.max(timestamp_nanos);

        let is_skipped = self.record.skipped.contains(sequence);
        match message.partition.map(|partition| &mut self.queues[partition.index()]) {
            Some(queue) if !is_skipped && !queue.position.is_finished(message.lane, sequence, timestamp_nanos) => {
                self.weight += weight_of(message.encoded.len());
                queue.messages.push_back(message);
            }
            _ => self.output.ack_subjects.extend(message.ack_subject),
        }
    }

    /// A new consumer delivers held and finished messages again, and needs its own acknowledgements for them.
    fn receive_again(&mut self, message: ReadMessage) {
        if let Some(partition) = message.partition
            && let held = &mut self.queues[partition.index()].messages
            && let Ok(index) = held.binary_search_by_key(&message.sequence, |held| held.sequence)
        {
            held[index].ack_subject = message.ack_subject;
        } else {
            self.output.ack_subjects.extend(message.ack_subject);
        }
    }

    /// Records that the stream has no further message up to `sequence`.
    pub(super) fn skip_to(&mut self, sequence: u64) {
        while let Some(gone) = self.unread.front().copied().filter(|wanted| *wanted <= sequence) {
            self.unread.pop_front();
            self.add_missed(MissedRange { first: gone, last: gone, count: 1 });
        }

        let through = self.record.through;
        if sequence <= through {
            return;
        }

        let gaps = &mut self.record.expected_gaps;
        let never_handled = &self.record.never_handled;
        let unexpected = never_handled.count_through(sequence) - never_handled.count_through(through);
        let may_be_expected = sequence.min(gaps.through).saturating_sub(through + unexpected);

        let expected = may_be_expected.min(gaps.count - gaps.passed);
        gaps.passed += expected;
        self.record.through = sequence;

        let count = if self.is_filtered { unexpected } else { sequence - through - expected };
        let count = count.saturating_sub(self.record.skipped.count_within(through + 1, sequence));
        if count > 0 {
            self.add_missed(MissedRange { first: through + 1, last: sequence, count });
        }
    }

    fn add_missed(&mut self, range: MissedRange) {
        if range.first <= self.record.rebuild_through {
            self.record.rebuild_through = 0;
            self.halt(format!(
                "a partition has lost state, and the stream lacks sequence {} to rebuild it",
                range.first
            ));
        }

        let is_full = self.output.missed.len() == MISSED_RANGES_MAX;
        match self.output.missed.last_mut() {
            Some(previous) if is_full || previous.last + 1 == range.first => {
                previous.first = previous.first.min(range.first);
                previous.last = previous.last.max(range.last);
                previous.count += range.count;
            }
            _ => self.output.missed.push(range),
        }
    }

    /// Pauses a stateful ring whose state no longer matches the stream, so that an operator decides.
    fn halt(&mut self, reason: String) {
        if self.is_stateful {
            self.record.is_paused = true;
            self.record.pause_reason = Some(reason);
        }
    }

    pub(super) fn set_created(&mut self, created: &str) {
        created.clone_into(&mut self.record.created);
    }

    /// Reports an event after which the stream may have other messages at the sequences that were read.
    pub(super) fn suspect_replacement(&mut self, event: String) {
        self.output.replacement = Some(event.clone());
        self.halt(event);
    }

    /// The messages from `sequence` on are new, and none is older than `timestamp_nanos`.
    pub(super) fn on_replaced(&mut self, sequence: u64, timestamp_nanos: u64) {
        let event = format!("the stream was recreated or rolled back, and has new messages from sequence {sequence}");
        self.output.replacement = Some(format!("{event}; {}", self.describe_replaced(sequence)));
        self.halt(event);

        self.record.expected_gaps = ExpectedGaps::default();
        self.record.rebuild_through = 0;
        self.record.never_handled.0.retain(|old| *old < sequence);
        self.cut(sequence - 1, timestamp_nanos);
        self.record.rewound_from = self.record.rewound_from.min(Some(sequence - 1));
    }

    fn describe_replaced(&self, first_new: u64) -> String {
        let old = format!("any old messages from sequence {} on are gone unhandled", self.oldest_unfinished());
        let new = format!(", as are any new ones that it has removed among the sequences 1 to {}", first_new - 1);
        let read_until = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_nanos(self.record.newest_nanos));

        format!("{old}{}; the ring had read up to {read_until}", if first_new > 1 { &new } else { "" })
    }

    /// Makes the messages after `after` unfinished. The stream lacks up to `deleted` of them.
    pub(super) fn replay(&mut self, after: u64, deleted: u64) {
        let through = self.record.through.max(self.record.expected_gaps.through);
        self.record.expected_gaps = ExpectedGaps { through, count: deleted, passed: 0 };

        let RelayRecord { mut unfinished, never_handled, .. } = self.to_record();
        unfinished.0.extend(never_handled.0);
        self.record.never_handled = unfinished;

        self.cut(after, u64::MAX);
    }

    fn generation(&self) -> u64 {
        self.record.cuts.last().map_or(0, |cut| cut.generation)
    }

    fn cut(&mut self, after: u64, before_nanos: u64) {
        let generation = self.generation() + 1;
        self.add_cut(StreamCut { generation, after, before_nanos });
        self.queues.iter_mut().for_each(|queue| queue.generation_min = generation);

        self.record.skipped.forget_after(after);
        self.record.start = self.record.start.min(after);
        self.record.origin_start = self.record.origin_start.map(|start| start.min(after));
        self.rewind(after);
    }

    fn add_cut(&mut self, cut: StreamCut) {
        let cuts = &mut self.record.cuts;
        cuts.pop_if(|last| *last == StreamCut::empty(last.generation));
        cuts.push(cut);

        // A position that is this old is cut too far, which only repeats messages.
        if cuts.len() > CUTS_MAX {
            let oldest = cuts.remove(0);
            cuts[0].after = cuts[0].after.min(oldest.after);
            cuts[0].before_nanos = cuts[0].before_nanos.max(oldest.before_nanos);
        }

        for queue in &mut self.queues {
            queue.position.apply(&[cut]);
            queue.seen.apply(&[cut]);
        }
    }

    /// Reads the messages after `after` again. The partitions' positions decide which of them are finished.
    fn rewind(&mut self, after: u64) {
        for queue in &mut self.queues {
            let dropped = queue.messages.drain(queue.count_through(after)..);
            self.weight -= dropped.map(|message| weight_of(message.encoded.len())).sum::<usize>();
        }

        self.unread.retain(|sequence| *sequence <= after);
        self.record.rewound_from = Some(self.highest_read());
        self.record.through = self.record.through.min(after);
        self.rewinds += 1;
    }

    /// Takes in the progress of an owner. Requests may be repeated or late.
    pub(super) fn report(&mut self, request: &mut FetchRequest) {
        // A request from before this relay's time may describe state that has since been lost.
        if request.relay_epoch != self.epoch {
            return;
        }

        for fetch in &mut request.partitions {
            let index = fetch.partition.index();
            if self.queues.get(index).is_none_or(|queue| queue.epoch > Some(fetch.epoch)) {
                continue;
            }

            if let Some(position) = fetch.position.take() {
                self.set_position(index, fetch.epoch, position);
            }

            self.set_seen(index, fetch);
        }
    }

    /// An owner can have seen messages that are newer than the stored record, and that the stream has since replaced.
    fn set_seen(&mut self, index: usize, fetch: &PartitionFetch) {
        let PartitionFetch { generation, newest_nanos, through, .. } = *fetch;
        let queue = &mut self.queues[index];

        queue.fetched_through = fetch.after;
        queue.seen =
            StreamPosition { generation, newest_nanos, checkpoint: Checkpoint::at(through), ..Default::default() };
        queue.seen.apply(&self.record.cuts);

        let seen = queue.messages.range(..queue.count_through(queue.seen.checkpoint.through));
        let first_reused = seen.rev().take_while(|message| message.timestamp_nanos > newest_nanos).last();

        if let Some(&ReadMessage { sequence, timestamp_nanos, .. }) = first_reused {
            self.on_replaced(sequence, timestamp_nanos);
        }
    }

    fn set_position(&mut self, index: usize, epoch: u64, mut position: StreamPosition) {
        let queue = &self.queues[index];
        if queue.epoch == Some(epoch) && position.version < queue.position.version {
            return;
        }

        // The record has lost a cut. This one cuts nothing, and lets later ones have a higher number.
        if position.generation > self.generation() {
            self.add_cut(StreamCut::empty(position.generation));
        }

        position.apply(&self.record.cuts);
        if self.is_stateful {
            self.rewind_if_rolled_back(index, &position);
        }

        self.queues[index].epoch = Some(epoch);
        self.queues[index].position = position;
        self.drop_where(index, |position, held| position.is_finished(held.lane, held.sequence, held.timestamp_nanos));
    }

    /// State that has gone back needs messages that the relay has dropped.
    fn rewind_if_rolled_back(&mut self, index: usize, position: &StreamPosition) {
        let is_imported = position.checkpoint.through > 0 && !position.has_advanced();
        let version = if is_imported { IMPORTED_VERSION } else { position.version };
        let relied_on = std::mem::replace(&mut self.record.versions[index], version);

        let floor = match position.checkpoint.through {
            0 => self.record.origin_start.unwrap_or(self.record.start),
            _ => position.checkpoint.floor(),
        };

        // State can outlive the record, and a new record begins at the start position.
        let predates_record = floor < self.record.start;
        if predates_record {
            self.record.start = floor;
            self.record.expected_gaps.count = 0;
        }

        if version < relied_on || predates_record {
            self.record.expected_gaps.passed = 0;
            self.record.rebuild_through = self.record.rebuild_through.max(self.record.through);
            self.rewind(floor.max(self.record.start));
        }
    }

    fn drop_where(&mut self, index: usize, is_finished: impl Fn(&StreamPosition, &ReadMessage) -> bool) {
        let PartitionQueue { messages, position, .. } = &mut self.queues[index];

        messages.retain_mut(|message| {
            let is_finished = is_finished(position, message);
            if is_finished {
                self.finished += 1;
                self.weight -= weight_of(message.encoded.len());
                self.output.ack_subjects.extend(message.ack_subject.take());
            }

            !is_finished
        });
    }

    /// The response to a request whose progress has been reported, with about `room_bytes` of messages.
    pub(super) fn respond(&self, request: &FetchRequest, mut room_bytes: usize) -> FetchResponse {
        let is_paused = self.record.is_paused;
        let mut response = FetchResponse {
            relay_epoch: self.epoch,
            is_paused,
            newest_nanos: self.record.newest_nanos,
            ..Default::default()
        };

        for fetch in &request.partitions {
            let Some(queue) = self.queues.get(fetch.partition.index()) else { continue };

            let outcome = if queue.epoch > Some(fetch.epoch) {
                None
            } else if queue.epoch < Some(fetch.epoch) || request.relay_epoch != self.epoch {
                Some(FetchOutcome::SendPosition)
            } else if !(queue.generation_min..=self.generation()).contains(&fetch.generation) {
                response.cuts.clone_from(&self.record.cuts);
                Some(FetchOutcome::Restart)
            } else if is_paused {
                None
            } else {
                queue.next_pieces(fetch, self.next_wanted() - 1, &mut room_bytes)
            };

            response.outcomes.extend(outcome.map(|outcome| (fetch.partition, outcome)));
        }

        response
    }
}
