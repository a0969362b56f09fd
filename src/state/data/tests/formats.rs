//! Golden bytes of the rows, from `tests/vectors/formats/state.txt`, and the decoder's handling of any other input.

use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::service::{Form, Request, ServiceError};
use crate::state::data::ids::TimerIdentity;
use crate::state::data::imported::ImportStatus;
use crate::state::data::job::{CrashNote, JobRow, JobStatus};
use crate::state::data::partition::PartitionState;
use crate::state::data::replies::{CallIdentity, request_id};
use crate::state::data::rows::{self, MarkRow, MessageId, OutgoingMessage, PendingMessage, ReplyRow, Row, TimerRow};
use crate::state::data::sends::SendRow;
use crate::state::data::snapshot::SnapshotCursor;
use crate::state::data::turn_notes::{NotedTurn, TurnNote};
use crate::types::{DedupInfo, Epoch, PartitionId, RequestId, Time, Version};

const GOLDEN: &str = include_str!("../../../../tests/vectors/formats/state.txt");
const GOLDEN_OF_0_4: &str = include_str!("../../../../tests/released/b0e0416/formats/state.txt");
const GOLDEN_OF_0_6: &str = include_str!("../../../../tests/released/ce2247e/formats/state.txt");
const GOLDEN_OF_0_7: &str = include_str!("../../../../tests/released/05c5d68/formats/state.txt");

/// The name and bytes of each line of one kind.
fn golden_lines(file: &'static str, kind: &str) -> Vec<(&'static str, Vec<u8>)> {
    let unhex = |text: &str| {
        (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect::<Vec<_>>()
    };

    let lines = file.lines().filter_map(|line| line.strip_prefix(kind)?.strip_prefix(' ')?.split_once(' '));
    lines.map(|(name, hex)| (name, unhex(hex))).collect()
}

/// The ID and the fingerprint are stored, so their hashes are part of the format.
fn reply_row() -> ReplyRow {
    let id = request_id("order-7", "add", "k").unwrap();
    let request = Request {
        operation: "add".to_owned(),
        key: Bytes::from("k"),
        payload: Bytes::from("1"),
        form: Form::Native,
        remaining: std::time::Duration::ZERO,
        once: Some(DedupInfo { id, first_sent: Time::ZERO, again: false }),
    };

    let fingerprint = CallIdentity::of(&request).unwrap().fingerprint;
    ReplyRow { id, fingerprint, age_ms: 5, remaining_ms: 1500, outcome: Ok(Box::from(*b"42")) }
}

fn examples() -> Vec<(&'static str, Vec<Row>)> {
    let key = || Arc::<str>::from("k");
    let version = Version { epoch: Epoch::new(4), sequence: 17 };
    let id = MessageId { version, index: 1 };
    let partition = PartitionId::new(3);
    let headers = vec![("A".to_owned(), "b".to_owned())];
    let content = OutgoingMessage { subject: "e.x".to_owned(), headers, body: Bytes::from("hi") };
    let position = r#"{"selection":5,"version":[4,17],"generation":1,"newest_nanos":70,
        "checkpoint":{"through":9,"behind":{"7":3}}}"#;
    let imported = r#"{"partition":1,"partitions":2,"key_hash":"xxh3","selection":"5","sequence":9,"time_ns":"70",
        "lanes":[{"lane":"7","sequence":3,"time_ns":"70","dead_letter":true}]}"#;
    let identity = TimerIdentity::with_turn_id(RequestId::from_u128(1 << 127 | 7));
    let rejection = Err(Box::new(ServiceError::new("sold_out", "no")));
    let job_status = |status| vec![Row::Job(JobRow::Status { key: key(), name: "n".into(), status: Box::new(status) })];
    let failed =
        JobStatus { failures: 2, last_error: Some("no".to_owned()), delay_ms: 1500, outcome: None, is_held_back: true };
    let turn = NotedTurn { key: key(), id: RequestId::from_u128(7) };
    let note = TurnNote { crashes: 2, running_in: Some(Epoch::new(4)), held_until: Time::from_nanos(1_500_000_000) };

    vec![
        ("version", vec![Row::Version(version)]),
        ("state", vec![Row::State { key: key(), state: Some("42".into()) }]),
        (
            "timer",
            vec![Row::Timer {
                key: key(),
                timer: Some(TimerRow { remaining_ms: 1500, identity: TimerIdentity::set_by(version) }),
            }],
        ),
        ("deletion", vec![Row::State { key: key(), state: None }, Row::Timer { key: key(), timer: None }]),
        ("reply", vec![Row::Reply(reply_row())]),
        ("rejection", vec![Row::Reply(ReplyRow { outcome: rejection, ..reply_row() })]),
        ("replies-dropped", vec![Row::RepliesDropped { is_generated: true, age_ms: 1500 }]),
        ("message", vec![Row::Message { id, message: Some(PendingMessage { key: key(), content }) }]),
        ("message-stored", vec![Row::Message { id, message: None }]),
        ("messages-discarded", vec![Row::MessagesDiscarded { key: key() }]),
        ("mark", vec![Row::Mark(MarkRow { lane: 7, sequence: 9, newest_nanos: 70, is_dead_letter: true })]),
        ("position", vec![Row::Position(serde_json::from_str(position).unwrap())]),
        ("imported-position", vec![Row::ImportedPosition(serde_json::from_str(imported).unwrap())]),
        (
            "import-status",
            vec![Row::ImportStatus(ImportStatus { fingerprint: 7, unfinished_prefixes: ["k".to_owned()].into() })],
        ),
        ("origin", vec![Row::Origin(super::origin())]),
        ("timer-with-id", vec![Row::Timer { key: key(), timer: Some(TimerRow { remaining_ms: 1, identity }) }]),
        ("named-timer", vec![Row::timer(&key(), Some("n".into()), Some(TimerRow { remaining_ms: 1, identity }))]),
        (
            "send-outgoing",
            vec![Row::Send(SendRow::Outgoing { target: partition, position: id, send: super::send().into() })],
        ),
        ("send-delivered", vec![Row::Send(SendRow::Delivered { target: partition, through: id })]),
        ("send-received", vec![Row::Send(SendRow::Received { position: id, send: super::send().into() })]),
        ("send-mark", vec![Row::Send(SendRow::Mark { source: partition, through: id })]),
        ("send-finished", vec![Row::Send(SendRow::Finished { key: key(), position: id })]),
        ("sends-discarded", vec![Row::Send(SendRow::Discarded { key: key(), targets: vec![partition] })]),
        ("job", vec![Row::Job(JobRow::Stored { job: super::job().into(), status: Box::default() })]),
        ("job-failed", job_status(failed)),
        ("job-result", job_status(JobStatus { outcome: Some(Ok("42".into())), ..JobStatus::default() })),
        ("job-error", job_status(JobStatus { outcome: Some(Err("no".to_owned())), ..JobStatus::default() })),
        ("job-removed", vec![Row::Job(JobRow::Removed { key: key(), name: "n".into() })]),
        (
            "job-crash-note",
            vec![Row::Job(JobRow::crash_note(&super::job(), CrashNote { crashes: 2, is_running: true }))],
        ),
        ("turn-note", vec![Row::turn_note(&turn, Some(note), Time::ZERO)]),
        ("turn-note-deleted", vec![Row::turn_note(&turn, None, Time::ZERO)]),
    ]
}

#[test]
fn rows_are_written_and_read_as_their_golden_bytes() {
    let encoded: Vec<_> = examples().iter().map(|(name, rows)| (*name, rows::encode(rows).unwrap().to_vec())).collect();
    assert!(encoded == golden_lines(GOLDEN, "today"), "{encoded:02x?}");

    for ((name, bytes), (_, expected)) in encoded.iter().zip(examples()) {
        assert_eq!(rows::decode(bytes).unwrap(), expected, "{name}");
    }
}

#[test]
fn the_rows_of_0_4_keep_their_meaning() {
    assert_rows_keep_their_meaning(GOLDEN_OF_0_4);
}

#[test]
fn the_rows_of_0_6_keep_their_meaning() {
    assert_rows_keep_their_meaning(GOLDEN_OF_0_6);
}

#[test]
fn the_rows_of_0_7_keep_their_meaning() {
    assert_rows_keep_their_meaning(GOLDEN_OF_0_7);
}

fn assert_rows_keep_their_meaning(file: &'static str) {
    let released = golden_lines(file, "today");
    assert!(!released.is_empty());

    for (name, bytes) in released {
        let (_, expected) = examples().into_iter().find(|(example, _)| *example == name).unwrap();
        assert_eq!(rows::decode(&bytes).unwrap(), expected, "{name}");
    }
}

#[test]
fn data_that_would_be_misread_is_rejected() {
    let rejected = golden_lines(GOLDEN, "refused");
    assert!(!rejected.is_empty());

    for (name, bytes) in rejected {
        assert!(rows::decode(&bytes).is_err(), "{name}");
    }
}

/// Arbitrary bytes after the format byte, or valid rows with a few bytes replaced.
fn damaged_rows() -> impl Strategy<Value = Vec<u8>> {
    let all_rows: Vec<Row> = examples().into_iter().flat_map(|(_, rows)| rows).collect();
    let valid = rows::encode(&all_rows).unwrap();

    let arbitrary = prop::collection::vec(any::<u8>(), 0..64).prop_map(|rest| [rows::begin(), rest].concat());
    let altered = prop::collection::vec((0..valid.len(), any::<u8>()), 1..4).prop_map(move |replacements| {
        let mut bytes = valid.to_vec();
        replacements.into_iter().for_each(|(index, byte)| bytes[index] = byte);

        bytes
    });

    prop_oneof![arbitrary, altered]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4096, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn no_bytes_panic_the_decoder_or_the_partition(bytes in damaged_rows()) {
        if let Ok(decoded) = rows::decode(&bytes) {
            let mut partition = PartitionState::default();
            partition.apply(decoded, Version::default(), Time::ZERO, 0);

            let mut cursor = SnapshotCursor::START;
            while cursor.next_chunk(&partition, 64, Time::ZERO).unwrap().is_some() {}
        }
    }
}
