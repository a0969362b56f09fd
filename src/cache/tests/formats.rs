//! Golden tests of the cache's formats: current encodings stay stable and readable, and input that would be misread is
//! rejected. The vectors are in `tests/vectors/formats/cache.txt`, and the rules in docs/internals/formats.md, "Formats
//! and versions".

use futures::TryStreamExt;

use super::*;
use crate::cache::model::condition::Matching;
use crate::cache::protocol::backup::{Census, ExportedEntry, Tenure};
use crate::cache::protocol::command::{EntryMetadata, FoundEntry, HotKeyRate, WireKey, WriteBacklog};
use crate::cache::protocol::summary::ReadCursor;
use crate::cache::storage::change::Effect;
use crate::cache::storage::outbox::{DueWrite, PendingWrite};
use crate::types::Consistency;

const GOLDEN: &str = include_str!("../../../tests/vectors/formats/cache.txt");

/// Returns the name and bytes of each golden line of one kind: `today` (what this release writes), `before` (what an
/// earlier one wrote) or `refused` (input that must be rejected).
fn golden_lines(kind: &str) -> Vec<(&'static str, Vec<u8>)> {
    let words = GOLDEN.lines().filter_map(|line| line.strip_prefix(kind)?.strip_prefix(' ')?.split_once(' '));
    let found: Vec<_> = words.map(|(name, hex)| (name, unhex(hex))).collect();
    assert!(!found.is_empty(), "no line of kind {kind}");

    found
}

fn unhex(text: &str) -> Vec<u8> {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn condition() -> Condition {
    Condition { if_match: Some(Matching::OneOf(vec![version(4, 17)])), if_none_match: Some(Matching::Any) }
}

fn read_cursor() -> ReadCursor {
    ReadCursor { epoch: crate::types::Epoch::new(4), period: 7 }
}

fn commands() -> Vec<Command<'static>> {
    let condition = condition();
    vec![
        Command::Get,
        Command::Set { value: b"x", content_type: b"text/plain", ttl_ms: Some(1500), condition: condition.clone() },
        Command::Delete { condition: condition.clone() },
        Command::Touch { ttl_ms: 1500, condition },
        Command::Persist { condition: Condition::NONE },
        Command::Inspect,
        Command::Increment { by: -3, ttl_ms: Some(1500) },
        Command::GetOrSet { value: b"x", content_type: b"text/plain", ttl_ms: Some(1500) },
        Command::Exists,
        Command::GetAndTouch { ttl_ms: 1500 },
        Command::GetAndSet { value: b"x", content_type: b"text/plain", ttl_ms: Some(1500), condition: Condition::NONE },
        Command::Take { condition: Condition::if_absent() },
        Command::Append { value: b"x", content_type: b"text/plain", ttl_ms: None, condition: Condition::NONE },
        Command::Merge { value: b"{}", content_type: b"", ttl_ms: None, condition: Condition::NONE },
    ]
}

fn responses() -> Vec<(&'static str, CacheResponse<'static>)> {
    let version = version(4, 17);
    let content_type: &[u8] = b"text/plain";
    let age_ms = 300;
    let remaining_ttl_ms = Some(1200);
    let found = FoundEntry { value: b"x", content_type, version, age_ms, remaining_ttl_ms };
    let metadata = EntryMetadata { bytes: 1, content_type, version, age_ms, remaining_ttl_ms };
    let backlog = WriteBacklog { upto: version, uncommitted: 300, tried_within_ms: Some(1200), has_superseded: true };
    let tenure = Tenure { ring: uuid::Uuid::from_u128(1), epoch: version.epoch };
    let census =
        Census { tenure, entries: 3, newest: version, inherited: version, has_evicted: true, node_evictions: 5 };
    let exported = ExportedEntry { key: b"k", value: b"x", content_type: b"", remaining_ttl_ms };

    vec![
        ("answer.got", CacheResponse::Got(Some(found))),
        ("answer.none", CacheResponse::Got(None)),
        ("answer.stored", CacheResponse::Stored { version, created: true }),
        ("answer.deleted", CacheResponse::Deleted { existed: true, version }),
        ("answer.changed", CacheResponse::Changed(Some(version))),
        ("answer.inspected", CacheResponse::Inspected(Some(metadata))),
        ("answer.incremented", CacheResponse::Incremented { value: -3, version }),
        ("answer.exists", CacheResponse::Exists(true)),
        ("answer.replaced", CacheResponse::Replaced { old: None, version }),
        ("answer.backlog", CacheResponse::Backlog(backlog)),
        ("answer.counted", CacheResponse::Counted(300)),
        ("answer.listed", CacheResponse::Listed { keys: vec![WireKey(b"k")], next: None }),
        ("answer.sum", CacheResponse::Sum { value: "-2.5".parse().unwrap(), version }),
        ("answer.permitted", CacheResponse::Permitted { permit: version, lasts_ms: 1500, old: None }),
        ("answer.hot", CacheResponse::Hot(vec![HotKeyRate { key: WireKey(b"k"), per_second: 300 }])),
        ("answer.changes", CacheResponse::Changes { upto: version, keys: Some(vec![7]), usual: Consistency::Quorum }),
        ("answer.reads", CacheResponse::Reads { keys: vec![WireKey(b"k")], next: read_cursor() }),
        (
            "answer.expiring-sum",
            CacheResponse::ExpiringSum { value: "-2.5".parse().unwrap(), version, remaining_ttl_ms: 1200 },
        ),
        ("answer.census", CacheResponse::Census(census)),
        ("answer.exported", CacheResponse::Exported { tenure, entries: vec![exported], next: None }),
    ]
}

/// A snapshot of one entry with a content type and a TTL, taken 300 ms after it was written.
async fn snapshot() -> Vec<Bytes> {
    let (node, epoch_1) = node().owning(grant(0, 1)).await;

    let set = Command::Set { value: b"x", content_type: b"text/plain", ttl_ms: Some(1500), condition: Condition::NONE };
    node.native(&epoch_1, b"user:1", &set).await.unwrap();
    node.clock.advance(Duration::from_millis(300));

    node.cache.snapshot(&epoch_1, 4096).await.unwrap().try_collect().await.unwrap()
}

#[tokio::test]
async fn messages_and_snapshots_encode_to_the_golden_lines() {
    let mut written = Vec::new();
    for command in commands() {
        written.push(format!("{} {}", command.name(), hex(&encode(&command, 0).unwrap())));
    }

    let selector = crate::cache::model::selector::Selector::Tag(b"t");
    for command in [
        Command::List { selector, after: None, limit: 9 },
        Command::Count(crate::cache::model::selector::Selector::All),
        Command::Invalidate(crate::cache::model::selector::Selector::Prefix(b"p")),
        Command::GetOrLoad { lasts_ms: 1500, refresh_ms: None },
        Command::GiveUp { condition: Condition::if_version(version(4, 17)) },
        Command::Changes { since: Some(version(4, 17)) },
        Command::Hot,
        Command::Backlog { upto: Some(version(4, 17)) },
        Command::Reads { since: Some(read_cursor()) },
        Command::Fetch { keys: vec![WireKey(b"k")] },
        Command::Census { selector, through: Some(version(4, 17).epoch) },
        Command::Export { selector, after: None, max_bytes: 9 },
        Command::Import { value: b"x", content_type: b"", ttl_ms: Some(1500), overwrite: true },
    ] {
        let bytes = encode(&command, 0).unwrap();
        assert_eq!(decode::<Command<'_>>(&bytes).unwrap(), command);
        written.push(format!("{} {}", command.name(), hex(&bytes)));
    }

    let add = Command::Add { by: "-2.5".parse().unwrap(), ttl_ms: None, new_ttl_ms: Some(1500) };
    written.push(format!("add {}", hex(&encode(&add, 0).unwrap())));
    assert_eq!(decode::<Command<'_>>(&encode(&add, 0).unwrap()).unwrap(), add);

    written.push(format!("inspect-with-tags {}", hex(&encode(&Command::InspectWithTags, 0).unwrap())));

    for (name, response) in responses() {
        written.push(format!("{name} {}", hex(&encode(&response, 0).unwrap())));
    }

    for chunk in snapshot().await {
        written.push(format!("snapshot {}", hex(&chunk)));
    }

    for (name, entry, is_latest) in
        [("requeue", Some((b"1"[..].into(), b""[..].into())), true), ("requeue-superseded", None, false)]
    {
        let write = DueWrite { position: version(2, 3), version: version(2, 3), key: b"pk"[..].into(), entry };
        let requeue = Effect::Requeued { write: PendingWrite::moved(b"p", &write, version(2, 9)), is_latest };
        written.push(format!("change.{name} {}", hex(&requeue.encode(None, None))));
    }

    let renewed = Effect::Set { key: b"pk", value: b"1", content_type: b"", ttl_ns: Some(7), age_ns: 0 };
    written.push(format!("change.renewal {}", hex(&renewed.encode_renewal(version(2, 3)))));

    let golden: Vec<_> = golden_lines("today").iter().map(|(name, bytes)| format!("{name} {}", hex(bytes))).collect();
    assert_eq!(
        written,
        golden,
        "an encoding changed: see the rules in docs/internals/formats.md\n{}",
        written.join("\n")
    );
}

#[tokio::test]
async fn messages_and_snapshots_decode_from_the_golden_lines() {
    let current = golden_lines("today");
    let golden_bytes = |wanted: &str| &current.iter().find(|(name, _)| *name == wanted).unwrap().1;
    for command in commands() {
        assert_eq!(decode::<Command<'_>>(golden_bytes(command.name())).unwrap(), command);
    }

    for (name, response) in responses() {
        assert_eq!(decode::<CacheResponse<'_>>(golden_bytes(name)).unwrap(), response);
    }

    for release in ["today", "before"] {
        let lines = golden_lines(release);
        let chunks = lines.iter().filter(|(name, _)| *name == "snapshot");
        let chunks: Vec<Bytes> = chunks.map(|(_, bytes)| Bytes::copy_from_slice(bytes)).collect();
        let (node, epoch_2) = successor_from(chunks).await;

        let expected =
            ReadEntry { value: b"x".to_vec(), version: version(1, 1), age_ms: 300, remaining_ttl_ms: Some(1200) };
        assert_eq!(node.get(&epoch_2, b"user:1").await, Some(expected), "{release}");
    }
}

#[tokio::test]
async fn newer_formats_and_trailing_bytes_are_rejected_with_the_reason() {
    for (name, bytes) in golden_lines("refused") {
        let message = match name {
            "snapshot" => {
                let error = node().cache.restore(&grant(0, 2), vec![bytes.clone().into()], Duration::ZERO).await;
                error.unwrap_err().to_string()
            }
            response if response.starts_with("answer.") => decode::<CacheResponse<'_>>(&bytes).unwrap_err().message,
            _ => decode::<Command<'_>>(&bytes).unwrap_err().message,
        };

        let expected_reason = match bytes[0] {
            1 if name == "later" => "unknown operation",
            1 => "trailing bytes",
            _ => "unsupported format 2; supported: 1",
        };

        assert!(message.contains(expected_reason), "{name}: {message}");
    }
}
