//! Simulates a stream, the relay and the owners under random faults, and pins the stored formats.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::cursor::FetchCursor;
use super::position::{StreamCut, StreamPosition};
use super::queue::ReadMessage;
use super::record::{ExpectedGaps, RelayRecord, SequenceRuns, StreamSelection};
use super::window::{MissedRange, RelayWindow};
use super::wire::{FetchOutcome, FetchRequest, encode_message};
use crate::consumer::checkpoint::{Checkpoint, LaneId, lane_of};
use crate::consumer::handler::StreamMessage;
use crate::consumer::scheduler::Scheduler;
use crate::types::{PartitionCount, PartitionId, RandomSource};

const PARTITIONS: u16 = 3;
const FAULTY_STEPS: usize = 2500;

fn window_of(record: RelayRecord, epoch: u64, is_stateful: bool) -> RelayWindow {
    RelayWindow::new(record, PartitionCount::new(PARTITIONS).unwrap(), epoch, is_stateful)
}

/// The timestamp identifies a message, and determines its contents.
fn message(sequence: u64, timestamp_nanos: u64) -> StreamMessage {
    let key = (lane_of(&timestamp_nanos.to_string()) % 7).to_string();
    let payload = format!("{timestamp_nanos},").repeat(timestamp_nanos as usize % 20).into();

    StreamMessage { key, sequence, timestamp_nanos, payload, ..StreamMessage::default() }
}

fn read_message(sequence: u64, timestamp_nanos: u64) -> ReadMessage {
    let message = message(sequence, timestamp_nanos);

    ReadMessage {
        sequence,
        timestamp_nanos,
        partition: Some(PartitionId::new(message.key.parse::<u16>().unwrap() % PARTITIONS)),
        lane: lane_of(&message.key),
        encoded: encode_message(&message).unwrap(),
        ack_subject: Some(timestamp_nanos.to_string()),
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ExtraFault {
    /// The stream removes acknowledged messages, as a work queue does, and others at random.
    Removals,
    OwnerCrashes,
    StateRollbacks,
    StreamRollbacks,
}

struct SimulatedOwner {
    partition: PartitionId,
    epoch: u64,
    scheduler: Scheduler<StreamMessage>,
    cursor: FetchCursor,
    running: Vec<(LaneId, StreamMessage)>,
    /// The timestamps of the handled messages.
    effects: Vec<u64>,
    /// Each published position, with the number of effects until then.
    history: Vec<(StreamPosition, usize)>,
}

impl SimulatedOwner {
    fn new(partition: PartitionId) -> Self {
        Self {
            partition,
            epoch: 1,
            scheduler: Scheduler::new(&Checkpoint::default()),
            cursor: FetchCursor::new(partition, 1, StreamPosition::default()),
            running: Vec::new(),
            effects: Vec::new(),
            history: vec![Default::default()],
        }
    }

    fn restart(&mut self, position: StreamPosition) {
        self.scheduler = Scheduler::new(&position.checkpoint);
        self.cursor = FetchCursor::new(self.partition, self.epoch, position);
        self.running.clear();
    }

    fn publish(&mut self) -> StreamPosition {
        if let Some(position) = self.cursor.next_position(&self.scheduler) {
            self.history.push((position.clone(), self.effects.len()));
            self.cursor.publish(position);
        }

        self.cursor.published.clone()
    }

    fn handle_one(&mut self, random: &RandomSource) {
        self.running.extend(std::iter::from_fn(|| self.scheduler.next_ready()));

        if !self.running.is_empty() {
            let (lane, handled) = self.running.swap_remove(random.number() as usize % self.running.len());
            assert_eq!(handled.payload, message(0, handled.timestamp_nanos).payload);

            self.effects.push(handled.timestamp_nanos);
            self.scheduler.finish(lane);
        }
    }
}

/// Always has handoffs, crashes of the relay, reconnects, and lost and late messages.
struct RelaySimulation {
    random: RandomSource,
    fault: ExtraFault,
    /// Timestamps by sequence.
    stream: BTreeMap<u64, u64>,
    last_sequence: u64,
    published: u64,
    /// The timestamps of the messages that a fault has removed.
    removed: BTreeSet<u64>,
    reported: BTreeSet<u64>,
    window: RelayWindow,
    stored: String,
    stored_rewinds: u64,
    /// The consumer's next sequence, and the rewinds at its creation.
    consumer: Option<(u64, u64)>,
    owners: Vec<SimulatedOwner>,
    late_fetch: Option<FetchRequest>,
    relay_epoch: u64,
}

impl RelaySimulation {
    fn run(seed: u64, fault: ExtraFault) -> Self {
        let mut simulation = Self {
            random: RandomSource::seeded(seed),
            fault,
            stream: BTreeMap::new(),
            last_sequence: 0,
            published: 0,
            removed: BTreeSet::new(),
            reported: BTreeSet::new(),
            window: window_of(RelayRecord::default(), 1, fault == ExtraFault::StateRollbacks),
            stored: serde_json::to_string(&RelayRecord::default()).unwrap(),
            stored_rewinds: 0,
            consumer: None,
            owners: (0..PARTITIONS).map(PartitionId::new).map(SimulatedOwner::new).collect(),
            late_fetch: None,
            relay_epoch: 1,
        };

        for step in 0..3 * FAULTY_STEPS {
            simulation.step(step < FAULTY_STEPS);
        }

        simulation.store();
        assert_eq!(simulation.window.held_count(), 0, "seed {seed}");
        simulation
    }

    fn step(&mut self, has_faults: bool) {
        let index = self.random.number() as usize % self.owners.len();

        match self.random.number() % if has_faults { 200 } else { 180 } {
            0..60 => self.read(),
            60..110 => self.fetch(index, has_faults),
            110..150 => self.owners[index].handle_one(&self.random),
            150..172 => drop(self.owners[index].publish()),
            172..180 => self.store(),
            180..194 => {
                self.last_sequence += 1;
                self.published += 1;
                self.stream.insert(self.last_sequence, self.published);
            }
            194 => self.consumer = None,
            195 => self.crash_relay(),
            196 => self.late_fetch.take().into_iter().for_each(|mut fetch| self.window.report(&mut fetch)),
            197 => {
                let owner = &mut self.owners[index];
                let position = owner.publish();
                owner.epoch += 1;
                owner.restart(position);
            }
            _ => self.inject_extra_fault(index),
        }
    }

    fn crash_relay(&mut self) {
        let record = serde_json::from_str(&self.stored).unwrap();

        self.relay_epoch += 1;
        self.window = window_of(record, self.relay_epoch, self.fault == ExtraFault::StateRollbacks);
        self.stored_rewinds = 0;
        self.consumer = None;
    }

    fn inject_extra_fault(&mut self, index: usize) {
        let recent = self.last_sequence.saturating_sub(self.random.up_to(6));
        let owner = &mut self.owners[index];

        match self.fault {
            ExtraFault::Removals => self.removed.extend(self.stream.remove(&recent)),
            ExtraFault::StreamRollbacks => {
                self.removed.extend(self.stream.split_off(&(recent + 1)).into_values());
                self.last_sequence = recent;
                self.consumer = None;
            }
            ExtraFault::OwnerCrashes | ExtraFault::StateRollbacks => {
                owner.history.truncate(owner.history.len().saturating_sub(self.random.up_to(6) as usize).max(1));
                let (position, effects) = owner.history.last().unwrap().clone();

                if self.fault == ExtraFault::StateRollbacks {
                    owner.effects.truncate(effects);
                }

                owner.epoch += 1;
                owner.restart(position);
            }
        }
    }

    fn read(&mut self) {
        let Some((next, rewinds)) = self.consumer.filter(|(_, rewinds)| *rewinds == self.window.rewinds) else {
            let first_new = self.stream.iter().find(|(_, time)| **time > self.window.head().newest_nanos);
            let first_new = first_new.map_or(self.last_sequence + 1, |(sequence, _)| *sequence);
            let wanted = if self.fault == ExtraFault::Removals { 1 } else { self.window.next_wanted() };

            self.consumer = Some((wanted.min(first_new), self.window.rewinds));
            return;
        };

        match self.stream.range(next..).next() {
            Some((sequence, time)) => {
                self.window.receive(read_message(*sequence, *time));
                self.consumer = Some((sequence + 1, rewinds));
            }
            None => self.window.skip_to(self.last_sequence),
        }
    }

    fn store(&mut self) {
        let output = std::mem::take(&mut self.window.output);
        self.reported.extend(output.missed.iter().flat_map(|range| range.first..=range.last));
        self.stored = serde_json::to_string(&self.window.to_record()).unwrap();
        self.stored_rewinds = self.window.rewinds;

        if self.fault == ExtraFault::Removals {
            self.stream.retain(|_, time| !output.ack_subjects.contains(&time.to_string()));
        }
    }

    fn fetch(&mut self, index: usize, has_faults: bool) {
        let owner = &mut self.owners[index];
        let partitions = vec![owner.cursor.request(&owner.scheduler, true)];
        let mut fetch = FetchRequest { relay_epoch: self.relay_epoch, partitions, ..FetchRequest::default() };

        if has_faults && self.random.hits(0.1) {
            self.late_fetch = Some(fetch);
            owner.cursor.needs_report = true;
            return;
        }

        self.window.report(&mut fetch);
        if self.window.rewinds != self.stored_rewinds || (has_faults && self.random.hits(0.1)) {
            owner.cursor.needs_report = true;
            return;
        }

        let response = self.window.respond(&fetch, self.random.up_to(200) as usize);

        for (_, outcome) in response.outcomes {
            match outcome {
                FetchOutcome::Messages { pieces, through } => {
                    owner.cursor.accept(&mut owner.scheduler, pieces, through, response.newest_nanos).unwrap();
                }
                FetchOutcome::SendPosition => owner.cursor.needs_report = true,
                FetchOutcome::Restart => {
                    let mut position = owner.publish();
                    position.apply(&response.cuts);
                    owner.restart(position);
                }
            }
        }
    }

    /// Checks that each key's messages were handled in order, apart from the removed ones.
    fn assert_complete(&self, may_repeat: bool, seed: u64) {
        let mut seen = BTreeSet::new();
        let mut handled = Vec::from_iter(self.owners.iter().flat_map(|owner| owner.effects.clone()));
        handled.retain(|time| !self.removed.contains(time) && (seen.insert(*time) || !may_repeat));

        let mut expected = Vec::from_iter((1..=self.published).filter(|time| !self.removed.contains(time)));
        handled.sort_by_cached_key(|time| message(0, *time).key);
        expected.sort_by_cached_key(|time| message(0, *time).key);

        assert_eq!(handled, expected, "seed {seed}");
    }
}

#[test]
fn every_message_is_handled_once_and_acknowledged_or_is_reported_as_missed() {
    let mut reports = 0;

    for seed in 0..150 {
        let simulation = RelaySimulation::run(seed, ExtraFault::Removals);
        simulation.assert_complete(false, seed);

        let is_handled = |time| simulation.owners.iter().any(|owner| owner.effects.contains(time));
        assert!(simulation.removed.difference(&simulation.reported).all(is_handled), "seed {seed}");
        assert!(simulation.reported.is_subset(&simulation.removed) && simulation.stream.is_empty(), "seed {seed}");
        reports += simulation.reported.len();
    }

    assert!(reports > 100, "{reports}");
}

#[test]
fn crashes_of_owners_skip_no_message() {
    (0..150).for_each(|seed| RelaySimulation::run(seed, ExtraFault::OwnerCrashes).assert_complete(true, seed));
}

#[test]
fn state_that_rolls_back_with_its_position_gets_each_message_exactly_once() {
    (0..300).for_each(|seed| RelaySimulation::run(seed, ExtraFault::StateRollbacks).assert_complete(false, seed));
}

#[test]
fn messages_that_reuse_the_sequences_of_a_rolled_back_stream_are_handled() {
    (0..300).for_each(|seed| RelaySimulation::run(seed, ExtraFault::StreamRollbacks).assert_complete(true, seed));
}

#[test]
fn only_the_gaps_beyond_those_that_the_ring_began_with_are_missed() {
    let record =
        RelayRecord { expected_gaps: ExpectedGaps { through: 10, count: 3, passed: 0 }, ..RelayRecord::default() };
    let mut window = window_of(record, 1, false);

    for sequence in [1, 4, 8, 9, 10, 12] {
        window.receive(read_message(sequence, sequence));
    }

    let missed = [MissedRange { first: 5, last: 7, count: 2 }, MissedRange { first: 11, last: 11, count: 1 }];
    assert_eq!(window.output.missed, missed);
}

#[test]
fn a_replay_reports_a_removed_message_only_if_it_was_never_handled() {
    for is_filtered in [false, true] {
        let mut window = window_of(RelayRecord { through: 2, ..RelayRecord::default() }, 1, false);
        window.is_filtered = is_filtered;
        window.receive(read_message(3, 3));
        window.replay(0, 2);

        window.receive(read_message(2, 2));
        window.receive(read_message(4, 4));
        assert_eq!(window.output.missed, [MissedRange { first: 3, last: 3, count: 1 }]);
    }
}

fn report_position(window: &mut RelayWindow, epoch: u64, through: u64) {
    let checkpoint = Checkpoint::at(through);
    let scheduler = Scheduler::new(&checkpoint);
    let position = StreamPosition { version: (1, through), newest_nanos: through, checkpoint, ..Default::default() };

    let partitions = vec![FetchCursor::new(PartitionId::new(0), epoch, position).request(&scheduler, true)];
    window.report(&mut FetchRequest { relay_epoch: 1, partitions, ..FetchRequest::default() });
}

#[test]
fn state_that_is_behind_a_new_record_pauses_the_ring_at_the_gap() {
    let mut window = window_of(RelayRecord { start: 12, through: 12, ..RelayRecord::default() }, 1, true);
    report_position(&mut window, 1, 5);
    window.receive(read_message(13, 13));

    assert_eq!(window.output.missed, [MissedRange { first: 6, last: 12, count: 7 }]);
    assert!(window.head().is_paused);
}

#[test]
fn a_rebuild_passes_the_gaps_that_the_ring_began_with() {
    let expected_gaps = ExpectedGaps { through: 2, count: 1, passed: 0 };
    let mut window = window_of(RelayRecord { expected_gaps, ..RelayRecord::default() }, 1, true);
    window.receive(read_message(2, 2));
    report_position(&mut window, 1, 2);

    report_position(&mut window, 2, 0);
    assert_eq!(window.next_wanted(), 1);

    window.receive(read_message(2, 2));
    assert!(window.output.missed.is_empty() && !window.head().is_paused);
}

#[test]
fn the_window_is_full_at_65536_small_messages() {
    let mut window = window_of(RelayRecord::default(), 1, false);

    while window.has_room() {
        window.receive(read_message(window.next_wanted(), 1));
    }

    assert_eq!(window.held_count(), 65_536);
}

#[test]
fn the_stored_formats_are_stable() {
    let record = RelayRecord {
        selection: StreamSelection { stream: "S".into(), key: "token:2".into(), filters: vec!["a.>".into()] },
        start: 1,
        through: 9,
        unfinished: SequenceRuns(vec![3, 4, 8]),
        newest_nanos: 70,
        caught_up_nanos: 80,
        expected_gaps: ExpectedGaps { through: 5, count: 1, passed: 0 },
        never_handled: SequenceRuns::default(),
        created: "t".into(),
        cuts: vec![StreamCut { generation: 1, after: 2, before_nanos: 60 }],
        versions: vec![(4, 17)],
        rebuild_through: 6,
        is_paused: true,
        ..RelayRecord::default()
    };
    let stored = concat!(
        r#"{"selection":{"stream":"S","key":"token:2","filters":["a.>"]},"created":"t","start":1,"through":9,"#,
        r#""unfinished":"AgICAwE=","newest_nanos":70,"caught_up_nanos":80,"#,
        r#""expected_gaps":{"through":5,"count":1,"passed":0},"#,
        r#""never_handled":"AA==","#,
        r#""cuts":[{"generation":1,"after":2,"before_nanos":60}],"versions":[[4,17]],"rebuild_through":6,"#,
        r#""is_paused":true,"pause_reason":null}"#
    );

    assert_eq!(record.selection.fingerprint(), lane_of("S\ntoken:2\na.>"));
    assert_eq!(serde_json::to_string(&record).unwrap(), stored);
    assert_eq!(serde_json::from_str::<RelayRecord>(stored).unwrap(), record);

    let stored = concat!(
        r#"{"selection":5,"version":[4,17],"generation":1,"newest_nanos":70,"#,
        r#""checkpoint":{"through":9,"behind":{"7":3}}}"#
    );
    assert_eq!(serde_json::to_string(&serde_json::from_str::<StreamPosition>(stored).unwrap()).unwrap(), stored);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2048, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn any_accepted_list_of_sequences_is_ascending(text in "A[Qgw][A-Za-z0-9/]{14}") {
        if let Ok(SequenceRuns(sequences)) = serde_json::from_value(text.into()) {
            prop_assert!(sequences.is_sorted_by(|earlier, later| earlier < later) && !sequences.contains(&0));
        }
    }
}
