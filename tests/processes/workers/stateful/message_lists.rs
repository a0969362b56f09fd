//! With `messages_per_turn`, the waiting stream messages of a key share a turn.

use serde::Deserialize;
use serde_json::{Value, json};

use super::fixture::{PATIENT, SCRIPTED, StatefulRing};
use super::streams::{CONSUME, ONE, ring_with_orders};
use crate::workers::fixture::{LIMIT, get, shows, until};

const REQUEST_MAX_BYTES: usize = 96 * 1024;
const LETTERS: &str = "--dead-letter dead.x --max-attempts 1";
/// The environment of a worker without and with batches.
const TRANSPORTS: [&str; 2] = ["", "BATCH=500"];

/// A list as the scripted worker has recorded it.
#[derive(Debug, Deserialize)]
struct ListTurn {
    key: String,
    attempt: u32,
    sequences: Vec<u64>,
    /// Of the whole request.
    bytes: usize,
}

pub fn declare(ring: &StatefulRing, node: &str, messages_per_turn: Value) {
    let folder = ring.folder_of(node);

    std::fs::write(folder.join("new"), messages_per_turn.to_string()).unwrap();
    std::fs::rename(folder.join("new"), folder.join("messages_per_turn")).unwrap();
}

fn lists(ring: &StatefulRing, key: &str) -> Vec<ListTurn> {
    let text = std::fs::read_to_string(ring.folder_of("w1").join("lists")).unwrap_or_default();
    let turns = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));

    turns.map(|line| serde_json::from_str(line).unwrap()).filter(|turn: &ListTurn| turn.key == key).collect()
}

async fn ring_with_letters() -> StatefulRing {
    let ring = ring_with_orders().await;
    ring.billing.add_stream("DEAD", json!({})).await;

    ring
}

async fn start(ring: &mut StatefulRing, messages_per_turn: usize, flags: &str, environment: &str) {
    declare(ring, "w1", messages_per_turn.into());

    let flags = format!("--partitions 1 {PATIENT} {CONSUME} {flags}");
    ring.spawn("w1", &flags, &format!("env {environment} {SCRIPTED}"));
    ring.settled().await;
}

/// The messages share a turn, because they wait behind one that fails until the state is repaired.
async fn release_together(ring: &StatefulRing, key: &str, payloads: &[&str]) {
    ring.respond("w1", key, r#"{"state":"not a number"}"#).await;
    ring.billing.publish(&format!("orders.{key}"), r#"{"by":0}"#).await;
    until("the first message has failed", || !lists(ring, key).is_empty()).await;

    for payload in payloads {
        ring.billing.publish(&format!("orders.{key}"), payload).await;
    }

    ring.billing.publish("orders.barrier", ONE).await;
    ring.wait_for_state("w1", "barrier", json!(1)).await;

    ring.billing.run(&format!("state set {key} 0"), 0).await;
}

#[tokio::test]
async fn a_backlog_takes_few_turns_of_consecutive_messages_up_to_the_declared_number() {
    for environment in TRANSPORTS {
        let mut ring = ring_with_orders().await;
        ring.billing.publish_burst("orders.a", ONE, 1000).await;
        ring.billing.publish_burst("orders.b", ONE, 1000).await;

        start(&mut ring, 50, "", environment).await;
        shows(ring.node("w1"), "/metrics", "consumer_messages_total 2000\n").await;

        for (key, sequences) in [("a", 1..=1000), ("b", 1001..=2000)] {
            let turns = lists(&ring, key);
            let sizes = Vec::from_iter(turns.iter().map(|turn| turn.sequences.len()));

            assert_eq!(ring.state("w1", key).await, 1000);
            assert!(turns.iter().flat_map(|turn| turn.sequences.clone()).eq(sequences));
            assert!(sizes.iter().max() == Some(&50) && sizes.len() < 200, "{sizes:?}");
        }
    }
}

#[tokio::test]
async fn an_item_has_the_fields_of_a_single_message_and_the_turn_has_the_last_id() {
    let mut ring = ring_with_orders().await;
    start(&mut ring, 10, "", "").await;
    release_together(&ring, "a", &["not JSON", "", r#""keep the turn""#]).await;
    shows(ring.node("w1"), "/v1/state/a", "keep the turn").await;

    let turn = ring.state("w1", "a").await;
    let fields = |object: &Value| Vec::from_iter(object.as_object().unwrap().keys().cloned()).join(" ");
    let [binary, empty, last] = &turn["messages"].as_array().unwrap()[..] else { panic!("{turn}") };

    assert_eq!(fields(&turn), "attempt id key messages state timer");
    assert_eq!(fields(binary), "body_base64 headers id sequence subject timestamp");
    assert_eq!(fields(last), "body headers id sequence subject timestamp");
    assert_eq!(json!([binary["body_base64"], empty["body"], last["sequence"]]), json!(["bm90IEpTT04=", null, 4]));
    assert!(turn["id"] == last["id"] && binary["id"] != last["id"], "{turn}");
}

#[tokio::test]
async fn a_request_stays_within_96_kib_unless_it_has_only_one_message() {
    let mut ring = ring_with_orders().await;
    let padded = |bytes| json!({ "by": 1, "padding": "x".repeat(bytes) }).to_string();
    let keep_state = |bytes| json!({ "result": { "state": "x".repeat(bytes) } }).to_string();

    for (key, first) in [("small", padded(200_000)), ("large", keep_state(70_000)), ("huge", keep_state(100_000))] {
        ring.billing.publish(&format!("orders.{key}"), &first).await;
        ring.billing.publish_burst(&format!("orders.{key}"), r#"{"result":{}}"#, 600).await;
    }

    start(&mut ring, 1000, "", "").await;
    shows(ring.node("w1"), "/metrics", "consumer_messages_total 1803\n").await;

    for (key, has_lists) in [("small", true), ("large", true), ("huge", false)] {
        // A turn that sets the large state has not received it.
        let turns = lists(&ring, key);
        let mut shared = turns.iter().skip(1).filter(|turn| turn.sequences.len() > 1).peekable();

        assert_eq!(shared.peek().is_some(), has_lists, "{key}");
        assert!(shared.all(|turn| turn.bytes <= REQUEST_MAX_BYTES), "{turns:?}");
    }
}

#[tokio::test]
async fn one_bad_message_among_20000_is_the_only_dead_letter_and_later_turns_are_large_again() {
    for environment in TRANSPORTS {
        let mut ring = ring_with_letters().await;
        ring.billing.publish_burst("orders.a", ONE, 10_000).await;
        ring.billing.publish("orders.a", r#""fail""#).await;
        ring.billing.publish_burst("orders.a", ONE, 9_999).await;

        start(&mut ring, 200, LETTERS, environment).await;
        shows(ring.node("w1"), "/metrics", "consumer_messages_total 19999\n").await;

        assert_eq!(ring.state("w1", "a").await, 19_999);
        assert_eq!(ring.stored_messages("DEAD", 1).await, [r#""fail""#]);
        shows(ring.node("w1"), "/metrics", "consumer_failures_total 1\n").await;

        let turns = lists(&ring, "a");
        let later = Vec::from_iter(turns.iter().filter(|turn| turn.sequences[0] > 10_200));
        assert!(later.len() < 1000 && later.iter().any(|turn| turn.sequences.len() == 200), "{}", later.len());
        assert!(turns.iter().all(|turn| turn.attempt == 1));
    }
}

#[tokio::test]
async fn lists_that_are_too_long_for_the_worker_become_shorter() {
    let mut ring = ring_with_letters().await;
    ring.billing.publish_burst("orders.a", ONE, 2000).await;

    start(&mut ring, 100, LETTERS, "LIST_LIMIT=10").await;
    ring.wait_for_state("w1", "a", json!(2000)).await;

    let single_turns = lists(&ring, "a").iter().filter(|turn| turn.sequences.len() == 1).count();
    assert!(single_turns < 1000, "{single_turns}");
}

#[tokio::test]
async fn a_backlog_starts_with_a_short_list() {
    let mut ring = ring_with_orders().await;
    ring.billing.publish_burst("orders.a", ONE, 500).await;

    start(&mut ring, 1000, "", "").await;
    ring.wait_for_state("w1", "a", json!(500)).await;

    let turns = lists(&ring, "a");
    let first_list = turns.iter().find(|turn| turn.sequences.len() > 1).unwrap();
    assert!(first_list.sequences.len() <= 32, "{turns:?}");
}

/// An export after the pause must have all effects, or the next ring would repeat them under other IDs.
#[tokio::test]
async fn a_pause_returns_once_the_running_turn_has_ended() {
    let mut ring = ring_with_orders().await;
    start(&mut ring, 10, "", "").await;

    // The nodes' regular reports can still show this earlier pause.
    ring.billing.run("stream pause", 0).await;
    ring.billing.publish_burst("orders.a", r#"{"by":1,"sleep":0.3}"#, 100).await;
    shows(ring.node("w1"), "/alerts", r#""paused":true"#).await;
    ring.billing.run("stream resume", 0).await;

    until("a list is running", || lists(&ring, "a").iter().any(|turn| turn.sequences.len() > 5)).await;
    ring.billing.run("stream pause", 0).await;

    let started: usize = lists(&ring, "a").iter().map(|turn| turn.sequences.len()).sum();
    let metrics = get(ring.node("w1"), "/metrics").await.text();
    assert!(metrics.contains(&format!("consumer_messages_total {started}\n")), "{started}");
}

async fn assert_only_letter(poison: &str, flags: &str, environment: &str) {
    let mut ring = ring_with_letters().await;
    ring.billing.publish_burst("orders.a", ONE, 20).await;
    ring.billing.publish("orders.a", poison).await;
    ring.billing.publish_burst("orders.a", ONE, 20).await;

    start(&mut ring, 100, &format!("{LETTERS} {flags}"), environment).await;
    ring.wait_for_state("w1", "a", json!(40)).await;

    assert_eq!(ring.stored_messages("DEAD", 1).await, [poison]);
}

#[tokio::test]
async fn only_the_message_that_crashes_or_hangs_the_worker_is_dead_lettered() {
    for environment in TRANSPORTS {
        tokio::join!(
            assert_only_letter(r#""crash""#, "", environment),
            assert_only_letter(r#"{"by":1,"sleep":60}"#, "--call-timeout 4s", environment),
        );
    }
}

#[tokio::test]
async fn after_503_a_list_is_retried_whole_and_then_the_blocked_message_can_be_skipped() {
    let mut ring = ring_with_orders().await;
    start(&mut ring, 10, "", "").await;
    release_together(&ring, "a", &[ONE, r#""unavailable""#, r#"{"by":100}"#, ONE]).await;
    ring.billing.wait_for_line("stream status", "message 3 of key 'a'").await;

    let attempts = lists(&ring, "a").into_iter().filter(|turn| turn.sequences[0] == 2);
    let sizes = Vec::from_iter(attempts.map(|turn| (turn.attempt, turn.sequences.len())));
    assert_eq!(sizes, [(1, 4), (2, 4), (3, 4), (4, 1)]);

    ring.billing.run("stream skip 4", 0).await;
    ring.billing.run("stream skip 3", 0).await;

    ring.billing.wait_for_stream_status(json!({ "position": 7, "blocked": [], "missed": [] })).await;
    assert_eq!(ring.state("w1", "a").await, 2);
}

#[tokio::test]
async fn effects_that_exceed_a_limit_only_together_take_effect_one_by_one() {
    let mut ring = ring_with_orders().await;
    start(&mut ring, 10, "", "").await;
    release_together(&ring, "a", &[r#"{"sends":700}"#; 3]).await;

    ring.wait_for_state("w1", "b", json!(2100)).await;

    let sizes = lists(&ring, "a").into_iter().filter(|turn| turn.sequences[0] > 1).map(|turn| turn.sequences.len());
    assert_eq!(Vec::from_iter(sizes), [3, 1, 1, 1]);
}

/// The stream would drop a message that had the ID of another.
#[tokio::test]
async fn a_rebuild_that_groups_the_messages_differently_gives_no_other_message_a_used_id() {
    let mut ring = ring_with_orders().await;
    ring.billing.add_stream("SEEN", json!({})).await;
    start(&mut ring, 10, "--publish seen.x", "").await;
    release_together(&ring, "a", &[r#""announce""#; 3]).await;

    assert_eq!(ring.stored_messages("SEEN", 3).await, ["2", "3", "4"]);
    ring.cluster.take("w1").drain(LIMIT).await;

    start(&mut ring, 1, "--publish seen.x", "").await;
    assert_eq!(ring.stored_messages("SEEN", 6).await[3..], ["2", "3", "4"]);
}

#[tokio::test]
async fn no_message_is_lost_when_a_reloaded_worker_adds_or_removes_the_setting() {
    for environment in TRANSPORTS.into_iter().chain(["HEALTH_DELAY=0.7"]) {
        let mut ring = ring_with_letters().await;
        start(&mut ring, 10, LETTERS, environment).await;

        for round in 1..=6 {
            declare(&ring, "w1", if round % 2 == 0 { json!(10) } else { Value::Null });

            ring.billing.publish_burst("orders.a", ONE, 30).await;
            ring.billing.publish_burst("orders.b", ONE, 30).await;

            ring.wait_for_state("w1", "a", json!(round * 30)).await;
            ring.wait_for_state("w1", "b", json!(round * 30)).await;
        }
    }
}

#[tokio::test]
async fn an_invalid_number_is_reported_at_the_start() {
    let mut ring = ring_with_orders().await;

    for (node, value) in [("w1", json!(0)), ("w2", json!(1001)), ("w3", json!("500"))] {
        declare(&ring, node, value.clone());
        let node = ring.spawn(node, CONSUME, SCRIPTED);

        let error = format!(r#""messages_per_turn" is {value}, but must be a whole number from 1 to 1000"#);
        node.wait_log(&error, LIMIT).await;
        assert_eq!(node.wait_exit(LIMIT).await, Some(2));
    }
}
