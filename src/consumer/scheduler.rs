//! Decides which messages of a partition may run: one per lane, in stream order, and none that is already finished.
//!
//! The caller passes in every message after the checkpoint's floor, in order and without gaps. It may *rewind* and
//! start from the floor again at any time. When the buffer is full, the messages that wait behind a blocked one are
//! *shed*, so that other lanes can continue. A rewind reads them again.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::checkpoint::{Checkpoint, LaneId};
use super::group_limit::GroupLimit;
use crate::types::{AttemptRecord, Time};

/// The buffer that a partition has whatever the others use.
const BUFFER_MESSAGES: usize = 256;
const BUFFER_BYTES: usize = 1024 * 1024;
/// No more messages are requested while this many lanes have one. It limits the size of a checkpoint.
const BUSY_LANES_MAX: usize = 256;
/// The limit for the unfinished messages of a relay, or of a node's partitions of a prepared stream.
pub(super) const BUFFERED_WEIGHT_MAX: usize = 64 * 1024 * 1024;

/// The size that a message counts against a buffer. The minimum also limits their number.
pub(super) fn weight_of(bytes: usize) -> usize {
    bytes.max(1024)
}

/// The position and size of an unfinished message.
#[derive(Clone, Copy)]
struct Unfinished {
    sequence: u64,
    bytes: usize,
}

/// A message that keeps failing. Its JSON is part of the stored format.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("message {sequence} of key '{key}': {error}")]
pub(super) struct BlockedMessage {
    pub(super) lane: LaneId,
    pub(super) sequence: u64,
    pub(super) timestamp_nanos: u64,
    /// The start of the key.
    pub(super) key: String,
    pub(super) error: String,
}

/// A message that has failed on this owner.
#[derive(Clone)]
pub(crate) struct FailingMessage {
    pub(crate) key: String,
    pub(crate) sequence: u64,
    pub(crate) subject: String,
    pub(crate) attempts: AttemptRecord,
}

/// The unfinished messages of one key that its owner has read.
pub(crate) struct LaneBacklog {
    pub(crate) count: u64,
    pub(crate) first_sequence: u64,
    pub(crate) failure: Option<FailingMessage>,
}

struct KeyLane<T> {
    /// The message that is ready or running.
    head: Option<Unfinished>,
    waiting: VecDeque<(Unfinished, T)>,
    /// Messages up to this sequence are finished or buffered.
    accepted: u64,
    /// Number of messages after `accepted` that were shed.
    shed: u64,
    /// Set if the head keeps failing. Boxed, because a lane is created for most messages.
    blocked_by: Option<Box<BlockedMessage>>,
    /// Set from the first failure of the head.
    failure: Option<Box<FailingMessage>>,
    group_limit: GroupLimit,
}

impl<T> KeyLane<T> {
    fn new(accepted: u64) -> Self {
        let group_limit = GroupLimit::default();

        Self { head: None, waiting: VecDeque::new(), accepted, shed: 0, blocked_by: None, failure: None, group_limit }
    }

    fn is_idle(&self) -> bool {
        self.head.is_none() && self.shed == 0
    }

    fn finished_through(&self, cursor: u64) -> u64 {
        match self.head {
            Some(head) => head.sequence - 1,
            None if self.shed > 0 => self.accepted,
            None => self.accepted.max(cursor),
        }
    }
}

/// The unfinished messages of one partition.
pub(super) struct Scheduler<T> {
    /// The lanes that may have an unfinished message at or before `through`.
    lanes: std::collections::HashMap<LaneId, KeyLane<T>, foldhash::fast::RandomState>,
    ready: VecDeque<(LaneId, T)>,
    /// The highest sequence that this or an earlier owner has read.
    through: u64,
    /// The last sequence read since the last rewind.
    cursor: u64,
    messages: usize,
    bytes: usize,
    /// Number of lanes that have a head.
    busy_lanes: usize,
    needs_rewind: bool,
}

impl<T> Scheduler<T> {
    pub(super) fn new(start: &Checkpoint) -> Self {
        Self {
            lanes: start.behind.iter().map(|(lane, finished)| (*lane, KeyLane::new(*finished))).collect(),
            ready: VecDeque::new(),
            through: start.through,
            cursor: start.floor(),
            messages: 0,
            bytes: 0,
            busy_lanes: 0,
            needs_rewind: false,
        }
    }

    /// Drops all messages. Keeps the failures of unfinished ones, so that an operator can see them during a pause.
    pub(super) fn restart(&mut self, start: &Checkpoint) {
        let mut earlier = std::mem::replace(self, Self::new(start));

        for (id, lane) in &mut self.lanes {
            let failure = earlier.lanes.remove(id).and_then(|lane| lane.failure);
            lane.failure = failure.filter(|failure| failure.sequence > lane.accepted);
        }
    }

    /// Adds the partition's next message.
    pub(super) fn push(&mut self, id: LaneId, sequence: u64, bytes: usize, message: T) {
        let bytes = weight_of(bytes);
        let lane = match sequence > self.through {
            true => Some(self.lanes.entry(id).or_insert_with(|| KeyLane::new(0))),
            false => self.lanes.get_mut(&id),
        };

        match lane.filter(|lane| sequence > lane.accepted) {
            Some(lane) if lane.shed > 0 => lane.shed += 1,
            Some(lane) => {
                lane.accepted = sequence;
                self.messages += 1;
                self.bytes += bytes;

                let unfinished = Unfinished { sequence, bytes };

                if lane.head.is_some() {
                    lane.waiting.push_back((unfinished, message));
                } else {
                    lane.head = Some(unfinished);
                    lane.failure.take_if(|failure| failure.sequence != sequence);
                    self.busy_lanes += 1;
                    self.ready.push_back((id, message));
                }
            }
            None => {}
        }

        self.skip_to(sequence);
    }

    /// Records that the partition has no further message up to `sequence`.
    pub(super) fn skip_to(&mut self, sequence: u64) {
        if self.cursor < self.through && sequence >= self.through {
            self.lanes.retain(|_, lane| !lane.is_idle());
        }

        self.cursor = sequence;
        self.through = self.through.max(sequence);
    }

    /// Takes a message that may run now. Its lane waits until `finish`.
    pub(super) fn next_ready(&mut self) -> Option<(LaneId, T)> {
        self.ready.pop_front()
    }

    /// The messages behind the lane's running one, in order.
    pub(super) fn waiting(&self, id: LaneId) -> impl Iterator<Item = &T> + Clone {
        self.lanes.get(&id).into_iter().flat_map(|lane| &lane.waiting).map(|(_, message)| message)
    }

    pub(super) fn waiting_mut(&mut self, id: LaneId) -> impl Iterator<Item = &mut T> {
        self.lanes.get_mut(&id).into_iter().flat_map(|lane| &mut lane.waiting).map(|(_, message)| message)
    }

    /// A lane forgets its limit once it has no message left.
    pub(super) fn group_limit(&mut self, id: LaneId) -> Option<&mut GroupLimit> {
        self.lanes.get_mut(&id).map(|lane| &mut lane.group_limit)
    }

    /// Like `finish`, if the lane's waiting messages up to `sequence` have finished together with the running one.
    pub(super) fn finish_through(&mut self, id: LaneId, sequence: u64) {
        if let Some(lane) = self.lanes.get_mut(&id) {
            let count = lane.waiting.partition_point(|(unfinished, _)| unfinished.sequence <= sequence);

            self.messages -= count;
            self.bytes -= lane.waiting.drain(..count).map(|(unfinished, _)| unfinished.bytes).sum::<usize>();
        }

        self.finish(id);
    }

    /// Records that the lane's running message is finished.
    pub(super) fn finish(&mut self, id: LaneId) {
        let Some(lane) = self.lanes.get_mut(&id) else { return };
        let Some(head) = lane.head.take() else { return };

        lane.blocked_by = None;
        lane.failure = None;
        self.messages -= 1;
        self.bytes -= head.bytes;
        self.busy_lanes -= usize::from(lane.waiting.is_empty());

        if let Some((next, message)) = lane.waiting.pop_front() {
            lane.head = Some(next);
            self.ready.push_back((id, message));
        } else if lane.shed > 0 {
            self.needs_rewind = true;
        } else if self.cursor >= self.through {
            self.lanes.remove(&id);
        }
    }

    /// Records that the lane's running message is unlikely to finish soon.
    pub(super) fn block(&mut self, message: BlockedMessage) {
        if let Some(lane) = self.lanes.get_mut(&message.lane) {
            lane.blocked_by = Some(Box::new(message));
        }
    }

    /// Like `block`, for a message that is not failing.
    pub(super) fn hold_up(&mut self, message: BlockedMessage) {
        if let Some(lane) = self.lanes.get_mut(&message.lane) {
            lane.failure = None;
        }

        self.block(message);
    }

    pub(super) fn record_failure(&mut self, id: LaneId, failure: FailingMessage) {
        if let Some(lane) = self.lanes.get_mut(&id) {
            lane.failure = Some(Box::new(failure));
        }
    }

    /// In no particular order.
    pub(super) fn failures(&self) -> impl Iterator<Item = &FailingMessage> {
        self.lanes.values().filter_map(|lane| lane.failure.as_deref())
    }

    pub(super) fn backlog_of(&self, id: LaneId) -> Option<LaneBacklog> {
        let lane = self.lanes.get(&id)?;
        let count = 1 + lane.waiting.len() as u64 + lane.shed;
        let failure = lane.failure.as_deref().cloned();
        let first_sequence = lane.head.map(|head| head.sequence).or_else(|| Some(failure.as_ref()?.sequence))?;

        Some(LaneBacklog { count, first_sequence, failure })
    }

    /// Whether more messages may be requested, after shedding those of blocked lanes if necessary.
    pub(super) fn make_room(&mut self) -> bool {
        if self.is_full() {
            self.shed();
        }

        !self.is_full()
    }

    pub(super) fn has_room_for_lanes(&self) -> bool {
        self.busy_lanes < BUSY_LANES_MAX
    }

    /// The weight of the buffered and running messages.
    pub(super) fn weight(&self) -> usize {
        self.bytes
    }

    pub(super) fn cursor(&self) -> u64 {
        self.cursor
    }

    pub(super) fn through(&self) -> u64 {
        self.through
    }

    pub(super) fn is_finished(&self, id: LaneId, sequence: u64) -> bool {
        sequence <= self.lanes.get(&id).map_or(self.through, |lane| lane.finished_through(self.cursor))
    }

    fn is_full(&self) -> bool {
        self.messages >= BUFFER_MESSAGES || self.bytes >= BUFFER_BYTES
    }

    fn shed(&mut self) {
        for lane in self.lanes.values_mut().filter(|lane| lane.blocked_by.is_some()) {
            for (unfinished, _) in std::mem::take(&mut lane.waiting) {
                lane.accepted = lane.accepted.min(unfinished.sequence - 1);
                lane.shed += 1;
                self.messages -= 1;
                self.bytes -= unfinished.bytes;
            }
        }
    }

    /// Whether a lane is waiting for messages that were shed.
    pub(super) fn needs_rewind(&self) -> bool {
        self.needs_rewind
    }

    /// Expects the messages after the floor of the returned checkpoint next.
    pub(super) fn rewind(&mut self) -> Checkpoint {
        let checkpoint = self.checkpoint();
        self.lanes.values_mut().for_each(|lane| lane.shed = 0);
        self.cursor = checkpoint.floor();
        self.needs_rewind = false;

        checkpoint
    }

    pub(super) fn checkpoint(&self) -> Checkpoint {
        Checkpoint::new(self.through, self.lanes.iter().map(|(id, lane)| (*id, lane.finished_through(self.cursor))))
    }

    /// The floor of `checkpoint`.
    pub(super) fn floor(&self) -> u64 {
        self.lanes.values().map(|lane| lane.finished_through(self.cursor)).fold(self.through, u64::min)
    }

    /// Number of messages that were read and are not finished.
    pub(super) fn backlog(&self) -> u64 {
        self.messages as u64 + self.lanes.values().map(|lane| lane.shed).sum::<u64>()
    }

    /// Number of lanes that have a message and are not blocked.
    pub(super) fn unblocked_lanes(&self) -> usize {
        self.busy_lanes.saturating_sub(self.blocked().count())
    }

    /// Describes the oldest message that is blocked or stalled. One that hangs would take long to use up its attempts.
    pub(super) fn describe_blockage(&self, now: Time) -> Option<String> {
        let Some(oldest) = self.blocked().min_by_key(|message| message.sequence) else {
            return self.describe_stall(now);
        };
        let blocked = self.blocked().count();

        Some(match blocked < BUSY_LANES_MAX {
            true => oldest.to_string(),
            false => format!("its intake has stopped at {blocked} blocked keys; the oldest is {oldest}"),
        })
    }

    fn describe_stall(&self, now: Time) -> Option<String> {
        // A paused lane keeps its failure, but has no head.
        let failing = self.lanes.values().filter(|lane| lane.head.is_some()).filter_map(|lane| lane.failure.as_deref());
        let stalled =
            failing.filter_map(|message| Some((message.sequence, &message.key, message.attempts.stall_cause(now)?)));

        stalled.min().map(|(sequence, key, cause)| format!("message {sequence} of key '{key:.128}': {cause}"))
    }

    /// In no particular order.
    pub(super) fn blocked(&self) -> impl Iterator<Item = &BlockedMessage> {
        self.lanes.values().filter_map(|lane| lane.blocked_by.as_deref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::RandomSource;

    fn blocked(lane: LaneId) -> BlockedMessage {
        BlockedMessage { lane, ..BlockedMessage::default() }
    }

    /// Reads a stream with random rewinds, handoffs and blocked lanes. Returns the sequences as they finished.
    fn simulate(stream: &[(u64, LaneId)], random: &RandomSource) -> Vec<(u64, LaneId)> {
        let below = |limit: usize| random.number() as usize % limit;
        let mut scheduler = Scheduler::new(&Checkpoint::default());
        let mut read = 0;
        let mut running = Vec::<(LaneId, u64)>::new();
        let mut finished = Vec::new();

        for _ in 0..50_000 {
            match below(100) {
                0 => {
                    let checkpoint = scheduler.checkpoint().union(&Checkpoint::at(scheduler.floor()));
                    scheduler = Scheduler::new(&checkpoint);
                    read = checkpoint.floor();
                    running = Vec::new();
                }
                step if step == 1 || (step < 20 && scheduler.needs_rewind()) => read = scheduler.rewind().floor(),
                2..10 if !running.is_empty() => scheduler.block(blocked(running[below(running.len())].0)),
                10..30 if !running.is_empty() => {
                    let (lane, sequence) = running.swap_remove(below(running.len()));
                    scheduler.finish(lane);
                    finished.push((sequence, lane));
                }
                30..60 => running.extend(scheduler.next_ready()),
                _ if !scheduler.make_room() => {}
                _ => {
                    if let Some((sequence, lane)) = stream.iter().find(|(sequence, _)| *sequence > read) {
                        scheduler.push(*lane, *sequence, BUFFER_BYTES / 8, *sequence);
                        read = *sequence;
                    }
                }
            }

            if scheduler.floor() == stream[stream.len() - 1].0 {
                break;
            }
        }

        finished
    }

    #[test]
    fn every_message_finishes_once_and_in_lane_order_through_rewinds_handoffs_and_shedding() {
        for seed in 0..500 {
            let random = RandomSource::seeded(seed);
            let mut stream: Vec<_> =
                (1..=80).map(|index| (index * (1 + seed % 3), random.number() % (1 + seed % 7))).collect();
            let mut finished = simulate(&stream, &random);

            finished.sort_by_key(|(_, lane)| *lane);
            stream.sort_by_key(|(_, lane)| *lane);
            assert_eq!(finished, stream, "seed {seed}");
        }
    }

    #[test]
    fn messages_that_finish_together_leave_the_buffer_and_advance_their_lane() {
        let mut scheduler = Scheduler::new(&Checkpoint::default());
        (1..=6).for_each(|sequence| scheduler.push(sequence % 2, sequence, 1, sequence));
        assert_eq!([scheduler.next_ready(), scheduler.next_ready()], [Some((1, 1)), Some((0, 2))]);
        assert_eq!(Vec::from_iter(scheduler.waiting(1)), [&3, &5]);

        scheduler.finish_through(1, 3);
        scheduler.finish_through(0, 6);

        assert_eq!([scheduler.next_ready(), scheduler.next_ready()], [Some((1, 5)), None]);
        assert_eq!((scheduler.backlog(), scheduler.weight(), scheduler.busy_lanes), (1, weight_of(1), 1));
        assert_eq!(scheduler.checkpoint(), Checkpoint::new(6, [(1, 4)].into_iter()));
    }

    #[test]
    fn a_blocked_lane_neither_fills_the_buffer_nor_stops_other_lanes() {
        let mut scheduler = Scheduler::new(&Checkpoint::default());
        (1..=256).for_each(|sequence| scheduler.push(0, sequence, 1, sequence));
        assert_eq!((scheduler.next_ready(), scheduler.make_room()), (Some((0, 1)), false));

        scheduler.block(blocked(0));

        for sequence in (257..10_257).step_by(2) {
            assert!(scheduler.make_room());
            scheduler.push(0, sequence, 1, sequence);
            scheduler.push(sequence, sequence + 1, 1, sequence + 1);
            assert_eq!(scheduler.next_ready(), Some((sequence, sequence + 1)));

            scheduler.finish(sequence);
        }

        assert_eq!((scheduler.messages, scheduler.lanes.len(), scheduler.backlog()), (1, 1, 5256));
        assert_eq!(scheduler.checkpoint(), Checkpoint::new(10_256, [(0, 0)].into_iter()));
    }
}
