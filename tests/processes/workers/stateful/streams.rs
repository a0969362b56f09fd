//! Stream messages take effect on the state exactly once.

use std::process::Command;
use std::time::Duration;

use futures::future::join_all;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::fixture::{PATIENT, SCRIPTED, StatefulRing, signal_worker};
use crate::common::eventually::eventually;
use crate::common::node::NodeProcess;
use crate::common::proxy::{Link, MBIT, Proxy};
use crate::workers::fixture::{LIMIT, settled, shows, until};

pub const CONSUME: &str = "--consume ORDERS --message-key token:2";
pub const ONE: &str = r#"{"by":1}"#;

pub async fn start_one(ring: &mut StatefulRing, flags: &str) {
    ring.spawn("w1", &format!("--partitions 2 {PATIENT} {CONSUME} {flags}"), SCRIPTED);
    ring.settled().await;
}

pub async fn ring_with_orders() -> StatefulRing {
    let ring = StatefulRing::new().await;
    ring.billing.add_stream("ORDERS", json!({})).await;

    ring
}

#[tokio::test]
async fn calls_and_messages_of_a_key_share_its_state() {
    let mut ring = ring_with_orders().await;
    start_one(&mut ring, "").await;

    let messages = join_all((0..50).map(|_| ring.billing.publish("orders.a", r#"{"by":1,"sleep":0.005}"#)));
    tokio::join!(messages, join_all((0..20).map(|_| ring.add("w1", "a", 100))));
    ring.wait_for_state("w1", "a", json!(2050)).await;

    ring.billing.publish("orders.b", r#""keep the turn""#).await;
    shows(ring.node("w1"), "/v1/state/b", "keep the turn").await;

    let turn = ring.state("w1", "b").await;
    let stream = ring.billing.api("STREAM.INFO.ORDERS", Value::Null).await;
    let time = |text: &Value| humantime::parse_rfc3339(text.as_str().unwrap()).unwrap();

    assert_eq!(json!([turn["subject"], turn["sequence"], turn["attempt"]]), json!(["orders.b", 51, 1]));
    assert_eq!(time(&turn["timestamp"]), time(&stream["state"]["last_ts"]));
    assert!(turn["headers"]["Nats-Msg-Id"].is_string());
    assert!(ring.billing.run("stream replay --from oldest", 2).await.contains("a second time"));
}

#[tokio::test]
async fn json_with_the_key_that_serde_json_uses_internally_gives_a_message_key_and_becomes_the_state() {
    const STATE: &str = r#"{"$serde_json::private::RawValue": "1"}"#;

    let mut ring = ring_with_orders().await;
    ring.spawn("w1", &format!("--partitions 2 {PATIENT} --consume ORDERS --message-key json:user.id"), SCRIPTED);
    ring.settled().await;

    // The worker responds with the field `result` of the message.
    let user = r#"{"$serde_json::private::RawValue":"2","id":"a"}"#;
    let message = format!(r#"{{"$serde_json::private::RawValue":"3","user":{user},"result":{{"state":{STATE}}}}}"#);
    ring.billing.publish("orders.x", &message).await;
    shows(ring.node("w1"), "/v1/state/a", STATE).await;

    let peeked = ring.call_with("w1", "peek?key=a", &[], b"").await;
    assert_eq!(peeked.text(), format!("[{STATE}]"));

    let file = ring.folder_of("files").join("state.jsonl").display().to_string();
    ring.billing.run(&format!("export {file}"), 0).await;

    ring.spawn("t1", &format!("--platform target --partitions 2 {PATIENT}"), SCRIPTED).wait_ready(LIMIT).await;
    ring.billing.run(&format!("import {file} --platform target"), 0).await;
    shows(ring.node("t1"), "/v1/state/a", STATE).await;
}

#[tokio::test]
async fn a_stream_that_could_not_rebuild_the_state_is_rejected() {
    let ring = StatefulRing::new().await;

    for (name, config) in [
        ("A", json!({ "retention": "interest" })),
        ("B", json!({ "retention": "workqueue" })),
        ("C", json!({ "storage": "memory" })),
        ("D", json!({ "subjects": [], "mirror": { "name": "C", "filter_subject": "c.x" } })),
    ] {
        ring.billing.add_stream(name, config).await;
        let node = NodeProcess::spawn_command("w1", ring.command("w1", &format!("--consume {name}"), SCRIPTED));

        assert_eq!(node.wait_exit(LIMIT).await, Some(2));
        assert!(node.log().contains("could not take effect exactly once"), "{}", node.log());
    }
}

#[tokio::test]
async fn only_the_message_that_crashes_the_worker_is_dead_lettered() {
    let mut ring = ring_with_orders().await;
    ring.billing.add_stream("DEAD", json!({})).await;
    ring.billing.publish("orders.innocent", r#"{"by":1,"sleep":0.5}"#).await;
    ring.billing.publish("orders.poison", r#""crash""#).await;
    start_one(&mut ring, "--dead-letter dead.x --max-attempts 1").await;

    ring.wait_for_state("w1", "innocent", json!(1)).await;
    assert_eq!(ring.stored_messages("DEAD", 1).await, [r#""crash""#]);
}

/// Storing the letter fails, which leaves the owner as a crash at that moment would.
#[tokio::test]
async fn a_message_has_no_effect_once_its_dead_letter_may_be_stored() {
    let mut ring = ring_with_orders().await;
    ring.billing.add_stream("DEAD", json!({ "no_ack": true })).await;
    ring.billing.publish("orders.a", r#""fail once""#).await;
    ring.billing.publish("orders.a", ONE).await;

    start_one(&mut ring, "--dead-letter dead.x --max-attempts 1").await;
    shows(ring.node("w1"), "/metrics", "consumer_failures_total 2").await;

    ring.billing.api("STREAM.UPDATE.DEAD", json!({ "name": "DEAD", "subjects": ["dead.*"] })).await;
    ring.wait_for_state("w1", "a", json!(1)).await;
    assert_eq!(ring.stored_messages("DEAD", 1).await, [r#""fail once""#]);
    assert!(!ring.node("w1").log().contains("an earlier owner"), "the worker's own error stays the reason");
}

#[tokio::test]
async fn messages_that_time_out_in_the_workers_queue_are_not_dead_lettered() {
    let mut ring = ring_with_orders().await;
    ring.billing.add_stream("DEAD", json!({})).await;

    for key in 0..40 {
        ring.billing.publish(&format!("orders.k{key}"), r#"{"by":1,"work":0.2}"#).await;
    }

    start_one(&mut ring, "--dead-letter dead.x --max-attempts 1 --call-timeout 5s").await;
    shows(ring.node("w1"), "/metrics", "consumer_messages_total 40").await;
    assert!(ring.node("w1").log().contains("timed out behind other messages"));
}

#[tokio::test]
async fn a_rebuild_publishes_with_the_same_message_ids() {
    let mut ring = ring_with_orders().await;
    ring.billing.add_stream("SEEN", json!({})).await;

    for expected in [&["1"][..], &["1", "2"]] {
        start_one(&mut ring, "--publish seen.x").await;
        ring.billing.publish("orders.a", r#""announce""#).await;

        assert_eq!(ring.stored_messages("SEEN", expected.len() as u64).await, expected);
        ring.cluster.take("w1").drain(LIMIT).await;
    }
}

/// Waits until the relay has stored that the messages up to `sequence` are finished.
async fn wait_until_recorded(ring: &StatefulRing, sequence: u64) {
    let bucket = ring.billing.jetstream.get_key_value("ring-billing").await.unwrap();

    eventually(LIMIT, "the progress is stored", || async {
        let record: Value = serde_json::from_slice(&bucket.get("stream.relay").await.unwrap().unwrap()).unwrap();
        (record["through"] == sequence && record["unfinished"] == "AA==").then_some(()).ok_or(record)
    })
    .await;
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn turns_continue_while_the_log_hangs_until_its_queue_is_long_but_their_position_waits() {
    const LARGE_STATES: usize = 40;

    let mut ring = ring_with_orders().await;
    let data_dir = ring.folder_of("disk");
    let flags = format!("--partitions 1 {PATIENT} {CONSUME} --call-timeout 30s --data-dir {}", data_dir.display());

    let mut command = ring.command("w1", &flags, SCRIPTED);
    command.env("LD_PRELOAD", crate::common::preload::build("tests/processes/data_dir/disk_faults.c"));
    command.env("DISK_FAULTS", ring.folder_of("w1")).env("DISK_FAULTS_DATA", &data_dir);
    ring.cluster.spawn_command("w1", command);
    ring.settled().await;

    ring.billing.publish("orders.a", ONE).await;
    wait_until_recorded(&ring, 1).await;

    let fault = ring.folder_of("w1").join("stalled-write");
    std::fs::write(&fault, "").unwrap();

    ring.billing.publish_burst("orders.a", r#"{"by":1,"record":true}"#, 20).await;
    until("the turns have run", || ring.recorded_ids("w1", "a").len() == 20).await;

    for index in 0..LARGE_STATES {
        let body = json!({ "result": { "state": [index, "FILLER"] }, "filler": 300_000, "record": true });
        ring.billing.publish("orders.large", &body.to_string()).await;
    }

    // Long enough for many positions and records, and well below the time after which the node gives up its log.
    until("the queue is long", || ring.recorded_ids("w1", "large").len() >= 4).await;
    tokio::time::sleep(Duration::from_secs(1)).await;

    let position = ring.billing.stream_status().await["position"].clone();
    let large_turns = ring.recorded_ids("w1", "large").len();
    std::fs::remove_file(fault).unwrap();

    assert_eq!(position, 2);
    assert!(large_turns <= 8, "{large_turns} turns have run");
    wait_until_recorded(&ring, 21 + LARGE_STATES as u64).await;
}

#[tokio::test]
async fn lost_state_is_rebuilt_and_the_ring_pauses_if_the_stream_no_longer_matches() {
    let mut ring = ring_with_orders().await;

    // Without a data directory, each start is empty.
    for count in 1..=2 {
        start_one(&mut ring, "").await;
        ring.billing.publish("orders.a", ONE).await;
        ring.wait_for_state("w1", "a", json!(count)).await;
        wait_until_recorded(&ring, count).await;
        ring.cluster.take("w1").drain(LIMIT).await;
    }

    ring.billing.api("STREAM.PURGE.ORDERS", json!({ "seq": 2 })).await;
    start_one(&mut ring, "").await;
    shows(ring.node("w1"), "/alerts", "the stream lacks sequence 1").await;
    assert_eq!(ring.state("w1", "a").await, Value::Null);

    ring.billing.run("stream resume", 0).await;
    ring.wait_for_state("w1", "a", json!(1)).await;

    ring.billing.api("STREAM.DELETE.ORDERS", Value::Null).await;
    ring.billing.add_stream("ORDERS", json!({})).await;
    ring.billing.publish("orders.a", r#"{"by":10}"#).await;
    shows(ring.node("w1"), "/alerts", "new messages from sequence 1; to continue").await;
    assert_eq!(ring.state("w1", "a").await, 1);

    ring.billing.run("stream resume", 0).await;
    ring.wait_for_state("w1", "a", json!(11)).await;
}

#[tokio::test]
async fn state_does_not_take_its_position_to_another_stream() {
    let mut ring = ring_with_orders().await;
    let data_dir = format!("--data-dir {}", ring.folder_of("w1").display());
    start_one(&mut ring, &data_dir).await;
    ring.billing.publish("orders.a", ONE).await;
    ring.wait_for_state("w1", "a", json!(1)).await;
    wait_until_recorded(&ring, 1).await;
    ring.cluster.take("w1").drain(LIMIT).await;

    ring.billing.api("STREAM.PURGE.KV_ring-billing", json!({ "filter": "$KV.ring-billing.stream.relay" })).await;
    ring.billing.add_stream("OTHER", json!({})).await;

    ring.spawn("w1", &format!("--partitions 2 {PATIENT} {data_dir} --consume OTHER"), SCRIPTED);
    ring.settled().await;
    shows(ring.node("w1"), "/alerts", "built with another --consume").await;
}

const KEYS: u64 = 1000;
/// A node syncs its log once a second.
const UNSYNCED_TIME: Duration = Duration::from_millis(900);
const ROUNDS_PER_FAULT: u64 = 10;

/// Sidecars with data directories, behind one proxy. Some of their workers take batches.
struct StreamFaults {
    ring: StatefulRing,
    proxy: Proxy,
    rounds: u64,
}

impl StreamFaults {
    async fn start(&mut self, names: &[&str]) {
        for name in names {
            let data_dir = self.ring.folder_of(name).display().to_string();
            let flags = format!("{CONSUME} --nats {} --consistency quorum --data-dir {data_dir}", self.proxy.url());
            let batches = if ["w1", "w3"].contains(name) { "BATCH=500" } else { "" };
            let worker = format!("env {batches} node ../../tests/processes/workers/apps/ordered_totals.cjs");

            self.ring.spawn(name, &flags, &worker);
        }

        self.ring.settled().await;
    }

    /// Publishes the next tenth of the messages, and returns once the workers have begun with it.
    async fn next_part(&mut self, node: &str) {
        let first = self.publish_part().await;
        self.wait_until_begun(node, first).await;
    }

    /// Returns the part's first number.
    async fn publish_part(&mut self) -> u64 {
        let first = self.rounds;
        self.rounds += ROUNDS_PER_FAULT;
        self.ring.billing.publish_numbers(KEYS as usize, first..self.rounds).await;

        first
    }

    async fn wait_until_begun(&self, node: &str, first: u64) {
        eventually(LIMIT, "the part has begun", || async {
            let state = self.ring.state(node, "k0").await;
            (state["count"].as_u64() > Some(first)).then_some(()).ok_or(state)
        })
        .await;
    }

    fn signal_all(&self, signal: Signal) {
        self.ring.cluster.nodes.iter().for_each(|node| node.signal(signal));
    }

    /// Kills all nodes, and takes their disks back to their last sync, under full load.
    async fn cut_power(&mut self, names: &[&str]) {
        let copies = tempfile::tempdir().unwrap();
        let folders = Vec::from_iter(names.iter().map(|name| self.ring.folder_of(name)));

        self.ring.billing.run("stream pause", 0).await;
        let first = self.publish_part().await;
        self.ring.billing.run("stream resume", 0).await;
        self.wait_until_begun(names[0], first).await;

        self.signal_all(Signal::STOP);
        assert!(Command::new("cp").arg("-a").args(&folders).arg(copies.path()).status().unwrap().success());
        self.signal_all(Signal::CONT);

        tokio::time::sleep(UNSYNCED_TIME).await;
        self.signal_all(Signal::KILL);

        for (name, folder) in names.iter().zip(&folders) {
            self.ring.node(name).wait_exit(LIMIT).await;
            std::fs::remove_dir_all(folder).unwrap();
            std::fs::rename(copies.path().join(name), folder).unwrap();
        }

        self.start(names).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn totals_are_exact_through_every_fault_and_a_power_failure_of_all_nodes() {
    let ring = ring_with_orders().await;
    let proxy = Proxy::to(ring.cluster.server.port()).await;
    let mut faults = StreamFaults { ring, proxy, rounds: 0 };
    faults.start(&["w1", "w2", "w3"]).await;

    faults.next_part("w1").await;
    faults.start(&["w4"]).await;

    faults.next_part("w1").await;
    faults.ring.cluster.take("w1").drain(LIMIT).await;
    faults.ring.settled().await;

    for name in ["w2", "w3"] {
        faults.next_part(name).await;
        faults.ring.node(name).kill9();
        faults.start(&[name]).await;
    }

    faults.next_part("w4").await;
    faults.ring.node("w4").sigstop();
    settled(&[faults.ring.node("w2"), faults.ring.node("w3")]).await;
    faults.ring.node("w4").sigcont();
    faults.ring.settled().await;

    faults.proxy.set(Link::Slow(Duration::from_millis(20)));
    faults.proxy.set_bandwidth(Some(20 * MBIT));
    faults.next_part("w2").await;
    faults.proxy.set(Link::Open);
    faults.proxy.set_bandwidth(None);

    faults.next_part("w2").await;
    faults.ring.cluster.nodes.iter().for_each(|node| signal_worker(node, Signal::KILL));

    faults.next_part("w2").await;
    faults.ring.settled().await;
    faults.cut_power(&["w2", "w3", "w4"]).await;

    faults.next_part("w2").await;
    faults.ring.cluster.server.restart();

    assert_eq!(faults.rounds * KEYS, 100_000);
    for key in 0..KEYS {
        faults.ring.wait_for_state("w2", &format!("k{key}"), json!({ "count": faults.rounds, "misplaced": 0 })).await;
    }
}
