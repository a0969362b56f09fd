//! Tests of the export format: the golden files, round trips, and damaged or hand-written input.

use std::time::{Duration, SystemTime};

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::entry::{EntryRecord, write_entry};
use super::framing::{RingKind, header_line, trailer_line};
use super::reader::{Record, RecordReader};
use super::state::{StateRecord, write_item, write_position};
use crate::cache::ExportedEntry;
use crate::types::RingName;

const CACHE_GOLDEN: &str = include_str!("../../../../tests/vectors/export-1-cache.jsonl");
const STATE_GOLDEN: &str = include_str!("../../../../tests/vectors/export-1-state.jsonl");
const CACHE_OF_0_4: &str = include_str!("../../../../tests/released/b0e0416/formats/export-1-cache.jsonl");
const STATE_OF_0_4: &str = include_str!("../../../../tests/released/b0e0416/formats/export-1-state.jsonl");
const JOBS_OF_0_7: &str = include_str!("../../../../tests/released/05c5d68/formats/export-1-jobs.jsonl");

fn now() -> SystemTime {
    humantime::parse_rfc3339("2030-01-31T12:00:00Z").unwrap()
}

fn read<R: Record>(file: &[u8]) -> Result<Vec<R>, String> {
    let mut reader = RecordReader::new(file, now());
    std::iter::from_fn(|| reader.next_record().transpose()).map(|numbered| Ok(numbered?.record)).collect()
}

fn framed(kind: RingKind, lines: &[u8], records: usize) -> Vec<u8> {
    [&header_line(kind, &RingName::new("shop").unwrap(), now()), lines, &trailer_line(records as u64)].concat()
}

fn cache_file(entries: &[ExportedEntry<'_>]) -> Vec<u8> {
    let mut lines = Vec::new();
    entries.iter().for_each(|entry| write_entry(&mut lines, entry, now()));

    framed(RingKind::Cache, &lines, entries.len())
}

fn as_exported(record: &EntryRecord) -> ExportedEntry<'_> {
    let remaining_ttl_ms = record.expires_at.map(|time| time.duration_since(now()).unwrap().as_millis() as u64);
    let EntryRecord { key, value, .. } = record;

    ExportedEntry { key, value: &value.value, content_type: &value.content_type, remaining_ttl_ms }
}

#[test]
fn entries_are_written_and_read_as_the_golden_file() {
    let entry = |key, value, content_type| ExportedEntry { key, value, content_type, remaining_ttl_ms: None };
    let entries = [
        entry(b"json", br#"{"b": 1.10, "a":12345678901234567890}"#, b""),
        entry(b"null", b"null", b""),
        entry(b"padded", b" 1\n", b""),
        entry(b"problem", b"{}", b"application/problem+json"),
        entry("gr\u{fc}\u{df}\n".as_bytes(), b"a\r\nb", b"text/plain"),
        entry(b"\xff", b"\x89PNG", b"image/png"),
        ExportedEntry { remaining_ttl_ms: Some(1500), ..entry(b"tagged", b"\"x\"", b"\x1fa\x1fring:sliding") },
    ];

    assert_eq!(String::from_utf8(cache_file(&entries)).unwrap(), CACHE_GOLDEN);

    let records = read::<EntryRecord>(CACHE_GOLDEN.as_bytes()).unwrap();
    assert_eq!(Vec::from_iter(records.iter().map(as_exported)), entries);
}

/// Reads an export of state, and writes its records again.
fn rewritten_state(file: &str) -> String {
    let records = read::<StateRecord>(file.as_bytes()).unwrap();
    let mut lines = Vec::new();

    for record in &records {
        match (record, record.to_item(1, now())) {
            (StateRecord::Position { position, origin }, _) => write_position(&mut lines, position, origin.as_ref()),
            (_, item) => {
                let (key, item) = item.unwrap();
                write_item(&mut lines, str::from_utf8(&key).unwrap(), &item, now());
            }
        }
    }

    String::from_utf8(framed(RingKind::State, &lines, records.len())).unwrap()
}

#[test]
fn the_golden_file_of_state_is_written_as_it_is_read() {
    assert_eq!(rewritten_state(STATE_GOLDEN), STATE_GOLDEN);
}

#[test]
fn the_body_of_a_send_or_message_may_be_json() {
    let send = |body: &str| format!(r#"{{"key":"a","send":{{"to":"b","operation":"add","body":{body}}}}}"#);
    let message = |body: &str| format!(r#"{{"key":"a","message":{{"subject":"b","body":{body}}}}}"#);
    let parse = |line: String| StateRecord::parse(&line, now());

    for (json, text) in [(r#"{"by": 1.10}"#, r#""{\"by\": 1.10}""#), ("7", r#""7""#), ("null", r#""""#)] {
        assert_eq!(parse(send(json)).unwrap(), parse(send(text)).unwrap());
        assert_eq!(parse(message(json)).unwrap(), parse(message(text)).unwrap());
    }

    assert!(parse(send(r#"7,"encoding":"base64""#)).unwrap_err().contains("must be a string"));
}

#[test]
fn the_exports_of_0_4_are_read_without_loss() {
    let records = read::<EntryRecord>(CACHE_OF_0_4.as_bytes()).unwrap();
    let entries = Vec::from_iter(records.iter().map(as_exported));

    assert_eq!(String::from_utf8(cache_file(&entries)).unwrap(), CACHE_OF_0_4);
    assert_eq!(rewritten_state(STATE_OF_0_4), STATE_OF_0_4);
}

/// The release's program wrote the file, so its header has another time than a rewritten one.
#[test]
fn the_jobs_in_an_export_of_0_7_are_read_without_loss() {
    let rewritten = rewritten_state(JOBS_OF_0_7);

    assert_eq!(Vec::from_iter(rewritten.lines().skip(1)), Vec::from_iter(JOBS_OF_0_7.lines().skip(1)));
}

#[test]
fn an_export_that_is_cut_anywhere_is_rejected() {
    for length in 0..CACHE_GOLDEN.trim_end().len() {
        let error = read::<EntryRecord>(&CACHE_GOLDEN.as_bytes()[..length]).unwrap_err();
        assert!(error.contains("truncated") || length == 0, "{length}: {error}");
    }
}

#[test]
fn editors_and_filters_do_not_change_the_records() {
    let expected = read::<EntryRecord>(CACHE_GOLDEN.as_bytes()).unwrap();
    let only_records = Vec::from_iter(CACHE_GOLDEN.lines().filter(|line| line.starts_with("{\"key")));

    for variant in [
        format!("\u{feff}{CACHE_GOLDEN}"),
        CACHE_GOLDEN.replace('\n', "\r\n"),
        CACHE_GOLDEN.replace('\n', " \n\n\t"),
        CACHE_GOLDEN.trim_end().to_owned(),
        only_records.join("\n"),
    ] {
        assert_eq!(read::<EntryRecord>(variant.as_bytes()).as_ref(), Ok(&expected), "{variant}");
    }

    assert_eq!(read::<EntryRecord>(CACHE_GOLDEN.repeat(2).as_bytes()).unwrap().len(), 2 * expected.len());
}

#[test]
fn an_expiry_can_be_a_duration_or_a_time_in_any_zone() {
    let expiry =
        |field: &str| EntryRecord::parse(&format!(r#"{{"key":"k","value":1,{field}}}"#), now()).unwrap().expires_at;

    for field in [r#""ttl":90"#, r#""ttl":"1m30s""#, r#""expires_at":"2030-01-31T13:01:30+01:00""#] {
        assert_eq!(expiry(field), Some(now() + Duration::from_secs(90)), "{field}");
    }

    for field in [r#""ttl":0"#, r#""ttl":null"#, r#""expires_at":null"#] {
        assert_eq!(expiry(field), None, "{field}");
    }
}

#[test]
fn a_bad_record_is_rejected_with_its_line_and_cause() {
    let too_long = " ".repeat(9 << 20);

    for (line, cause) in [
        (r#"{"key":"k","value":1,"tll":5}"#.as_bytes(), "unknown field `tll`"),
        (br#"{"key":"k","key":"l","value":1}"#, "duplicate field `key`"),
        (br#"{"key":"k"}"#, "\"value\" is missing"),
        (br#"{"key":"","value":1}"#, "\"key\" is empty"),
        (br#"{"key":"k","value":1,"content_type":"text/plain"}"#, "must be a string"),
        (br#"{"key":"k","value":"ew==","encoding":"base64","content_type":"application/json"}"#, "is not JSON"),
        (br#"{"key":"k","value":1,"ttl":-1}"#, "field \"ttl\""),
        (br#"{"key":"k","value":1,"expires_at":"2030-02-01 10:00"}"#, "not a time with a zone"),
        (br#"{"key":"k","value":1,"expires_at":"2050-02-01T10:00:00Z"}"#, "more than ten years"),
        (br#"[{"key":"k","value":1}]"#, "jq -c '.[]'"),
        (b"{", "jq -c ."),
        (b"\xff\xfe{\0", "not UTF-8"),
        (b"{\"key\":\"\xfc\",\"value\":1}", "not UTF-8"),
        (too_long.as_bytes(), "longer than 8 MiB"),
        (br#"{"exported_records":2}"#, "had 2 records, but the file has 1"),
        (br#"{"nats_ring_export":2}"#, "upgrade"),
        (br#"{"nats_ring_export":1,"kind":"state"}"#, "check --platform"),
    ] {
        let error = read::<EntryRecord>(&[b"{\"key\":\"k\",\"value\":1}\n\n", line].concat()).unwrap_err();
        assert!(error.starts_with("line 3: ") && error.contains(cause), "{cause}: {error}");
    }
}

/// A value with a content type that allows it.
fn typed_value() -> impl Strategy<Value = (Vec<u8>, &'static str)> {
    let json = "[ \t\r\n]?(1\\.50|\\[ ?\n?\\]|\"[a-z\u{e9}]{0,4}\"|\"\\\\ud800\"|null)[ \n]?";

    prop_oneof![
        json.prop_map(|text| (text.into_bytes(), "")),
        any::<String>().prop_map(|text| (text.into_bytes(), "text/plain\x1f\"tag\"")),
        any::<Vec<u8>>().prop_map(|bytes| (bytes, "application/octet-stream")),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn any_entry_is_read_back_exactly(
        key in prop_oneof![prop::collection::vec(any::<u8>(), 1..20), ".{1,20}".prop_map(String::into_bytes)],
        (value, content_type) in typed_value(),
        remaining_ttl_ms in prop::option::of(1..1_u64 << 36),
    ) {
        let entry = ExportedEntry { key: &key, value: &value, content_type: content_type.as_bytes(), remaining_ttl_ms };
        let records = read::<EntryRecord>(&cache_file(&[entry])).unwrap();

        prop_assert_eq!(Vec::from_iter(records.iter().map(as_exported)), [entry]);
    }

    #[test]
    fn a_damaged_export_has_all_its_records_or_is_rejected_with_a_line(index: prop::sample::Index, byte: u8) {
        fn check<R: Record>(golden: &str, index: prop::sample::Index, byte: u8) -> bool {
            let mut damaged = golden.as_bytes().to_vec();
            *index.get_mut(&mut damaged) = byte;

            match read::<R>(&damaged) {
                Ok(records) => records.len() == golden.lines().count() - 2,
                Err(error) => error.starts_with("line "),
            }
        }

        prop_assert!(check::<EntryRecord>(CACHE_GOLDEN, index, byte));
        prop_assert!(check::<StateRecord>(STATE_GOLDEN, index, byte));
    }
}
