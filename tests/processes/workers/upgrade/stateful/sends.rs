//! Waiting sends and named timers pass between versions, and each then takes effect exactly once.
//!
//! The worker counts sends and timers in the state of their keys, so a count includes only committed turns.

use std::cell::Cell;
use std::path::Path;

use futures::future::join_all;
use serde_json::{Value, json};

use super::{StatefulFixture, count_snapshots};
use crate::common::cli::PROGRAM;
use crate::common::eventually::eventually;
use crate::common::node::NodeProcess;
use crate::common::release::previous_program;
use crate::workers::fixture::{LIMIT, drain, get, settled, until};
use crate::workers::upgrade::{NODES, replace, wait_for_more};

/// A backlog takes more than half of this quota.
const QUOTA: &str = "--state-quota 1MiB";
const BACKLOG_SENDS: u64 = 20;
const BACKLOG_SEND_BYTES: usize = 28 * 1024;
/// Long enough that each move meets timers of the load that are not due yet.
const LOAD_TIMER_SECONDS: f64 = 0.25;
/// The load waits for older timers, because a key can have only 64.
const LOAD_TIMERS_MAX: u64 = 5;

/// `fill` creates a backlog, whose sends and timers fail until `accepts_pending`. Those of `pay` succeed at once.
fn respond(path: &str, turn: &Value, accepts_pending: bool) -> Option<Value> {
    let body = &turn["body"];
    let mut state = if turn["state"].is_null() { json!({}) } else { turn["state"].clone() };

    match path {
        "/health" => Some(json!({ "operations": ["fill", "pay"], "reads": ["fired"], "internal": ["credit"] })),
        "/call/fill" => {
            let padding = "x".repeat(BACKLOG_SEND_BYTES);
            let sends = (0..BACKLOG_SENDS).map(|number| credit(body, json!({ "number": number, "padding": padding })));
            let timers = json!({ "backlog-first": 0, "backlog-second": 0.1, "distant": 3600 });

            Some(json!({ "send": Vec::from_iter(sends), "timers": timers, "reply": { "count": BACKLOG_SENDS } }))
        }
        "/call/pay" => {
            let number = increment(&mut state["paid"]);
            let send = credit(body, json!({ "number": number }));
            let timers = json!({ format!("load-{number}"): LOAD_TIMER_SECONDS });

            Some(json!({ "state": state, "send": [send], "timers": timers, "reply": { "count": number + 1 } }))
        }
        "/call/fired" => Some(json!({ "reply": { "count": state["fired"].as_object().map_or(0, |all| all.len()) } })),
        "/call/credit" if accepts_pending || body["padding"].is_null() => {
            if body["number"] != increment(&mut state["credited"]) {
                increment(&mut state["misplaced"]);
            }

            Some(json!({ "state": state }))
        }
        "/timer" if accepts_pending || turn["name"].as_str()?.starts_with("load-") => {
            increment(&mut state["fired"][turn["name"].as_str()?]);
            Some(json!({ "state": state }))
        }
        _ => None,
    }
}

/// A send to the key that the body of a call names.
fn credit(call: &Value, body: Value) -> Value {
    json!({ "key": call["to"], "operation": "credit", "body": body })
}

/// Returns the previous count, which starts at 0.
fn increment(count: &mut Value) -> u64 {
    let previous = count.as_u64().unwrap_or(0);
    *count = json!(previous + 1);

    previous
}

async fn key_in(node: &NodeProcess, partition: u16) -> String {
    for key in (0..1000).map(|number| format!("k{number}")) {
        if get(node, &format!("/owner?key={key}")).await.json()["partition"] == partition {
            return key;
        }
    }

    panic!("no key maps to partition {partition}");
}

async fn report(node: &NodeProcess, key: &str) -> Value {
    get(node, &format!("/v1/state/{key}")).await.json()
}

/// The length of the key's queue of one kind.
fn waiting_count(report: &Value, kind: &str) -> u64 {
    let queue = report["waiting"].as_array().into_iter().flatten().find(|queue| queue["kind"] == kind);
    queue.map_or(0, |queue| queue["count"].as_u64().unwrap())
}

fn timer_names(report: &Value) -> Vec<&str> {
    let mut names = Vec::from_iter(report["timers"].as_object().into_iter().flatten().map(|(name, _)| name.as_str()));
    names.sort_unstable();

    names
}

/// Waits until the key has delivered its sends, and has only these timers.
async fn wait_until_sent(node: &NodeProcess, key: &str, timers: &[&str]) {
    eventually(LIMIT, &format!("{key} has no outgoing sends, and the timers {timers:?}"), || async {
        let report = report(node, key).await;
        let is_sent = report["key"] == key && waiting_count(&report, "outgoing") == 0;

        (is_sent && timer_names(&report) == timers).then_some(()).ok_or(report)
    })
    .await;
}

async fn wait_until_handled(node: &NodeProcess, key: &str) {
    eventually(LIMIT, &format!("{key} has no received sends"), || async {
        let report = report(node, key).await;
        (report["key"] == key && waiting_count(&report, "send") == 0).then_some(()).ok_or(report)
    })
    .await;
}

/// Sends that wait at either of their ends, and the sender's named timers: two overdue ones and a distant one.
struct Backlog {
    sender: String,
    target: String,
}

impl Backlog {
    /// The sender is in the partition, and the target in the next one.
    async fn create(fixture: &StatefulFixture, node: &NodeProcess, partition: u16) -> Self {
        let backlog = Self { sender: key_in(node, partition).await, target: key_in(node, partition + 1).await };

        fixture.call("fill", json!({ "key": backlog.sender, "to": backlog.target }), "fill").await;
        backlog.assert_waiting(node).await;

        backlog
    }

    async fn assert_waiting(&self, node: &NodeProcess) {
        // A send is at both ends until its sender has deleted it.
        eventually(LIMIT, "each send waits at one end", || async {
            let outgoing = waiting_count(&report(node, &self.sender).await, "outgoing");
            let received = waiting_count(&report(node, &self.target).await, "send");

            let is_complete = received > 0 && outgoing + received == BACKLOG_SENDS;
            is_complete.then_some(()).ok_or(format!("{outgoing} outgoing, {received} received"))
        })
        .await;

        let sender = report(node, &self.sender).await;
        assert_eq!(timer_names(&sender), ["backlog-first", "backlog-second", "distant"], "{sender}");
        assert!((3000.0..3660.0).contains(&sender["timers"]["distant"].as_f64().unwrap()), "{sender}");
    }

    /// The counts are final, because they are read when no send or overdue timer is left.
    async fn assert_takes_effect_once(&self, node: &NodeProcess) {
        wait_until_sent(node, &self.sender, &["distant"]).await;
        wait_until_handled(node, &self.target).await;

        let fired = json!({ "backlog-first": 1, "backlog-second": 1 });
        assert_eq!(report(node, &self.sender).await["state"], json!({ "fired": fired }));
        assert_eq!(report(node, &self.target).await["state"], json!({ "credited": BACKLOG_SENDS }));
    }
}

/// One backlog is in the snapshots, and the other only in the write-ahead log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_send_and_timer_in_the_releases_data_directory_takes_effect_once() {
    let old = previous_program();
    let fixture = StatefulFixture::with_handler(respond).await;
    let data_dir = fixture.path("w1");
    let in_memory = format!("{QUOTA} --partitions 4 --lease 6s");
    let on_disk = format!("{in_memory} --snapshot-interval 1h --data-dir {data_dir}");

    // A node takes a snapshot at once only after a full sync, so the first backlog comes from another node.
    let first = NodeProcess::spawn_command("w0", fixture.command(&old, "w0", &in_memory));
    settled(&[&first]).await;
    let in_snapshot = Backlog::create(&fixture, &first, 0).await;

    let node = NodeProcess::spawn_command("w1", fixture.command(&old, "w1", &on_disk));
    settled(&[&first, &node]).await;
    until("all partitions have a snapshot", || count_snapshots(&data_dir) == 4).await;
    drain(&first).await;

    let in_log = Backlog::create(&fixture, &node, 2).await;
    node.kill9();

    let node = fixture.start(Path::new(PROGRAM), &on_disk).await;
    in_snapshot.assert_waiting(&node).await;
    in_log.assert_waiting(&node).await;

    // The target's inbox takes all sends, although their turns fail.
    wait_until_sent(&node, &in_log.sender, &["backlog-first", "backlog-second", "distant"]).await;

    fixture.accept_pending().await;
    in_snapshot.assert_takes_effect_once(&node).await;
    in_log.assert_takes_effect_once(&node).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_send_and_timer_in_the_releases_export_takes_effect_once() {
    let old = previous_program();
    let new = Path::new(PROGRAM);
    let fixture = StatefulFixture::with_handler(respond).await;
    let file = fixture.path("state.jsonl");

    let node = fixture.start(&old, &format!("{QUOTA} --partitions 2 --lease 30s")).await;
    let backlog = Backlog::create(&fixture, &node, 0).await;
    fixture.run(&old, &format!("export {file}")).await;
    node.kill9();

    let exported = std::fs::read_to_string(&file).unwrap();
    for field in [r#""send":{"from":"#, r#""timers":"#] {
        assert!(exported.contains(field), "the export lacks {field}");
    }

    let node = fixture.start(new, &format!("{QUOTA} --platform target --partitions 3 --lease 30s")).await;
    fixture.run(new, &format!("import {file} --platform target")).await;
    backlog.assert_waiting(&node).await;

    fixture.accept_pending().await;
    backlog.assert_takes_effect_once(&node).await;
}

/// Each payer sends to the next one, and sets a timer.
async fn pay_round(fixture: &StatefulFixture, payers: &[String], round: u64) {
    let id = format!("round-{round}");

    let pay = async |(payer, next): (&String, &String)| {
        eventually(LIMIT, "the timers of earlier rounds have fired", || async {
            let fired = fixture.call("fired", json!({ "key": payer }), "fired").await;
            (fired + LOAD_TIMERS_MAX > round).then_some(()).ok_or(fired)
        })
        .await;

        assert_eq!(fixture.call("pay", json!({ "key": payer, "to": next }), &id).await, round + 1, "{payer}");
    };

    join_all(payers.iter().zip(payers.iter().cycle().skip(1)).map(pay)).await;
}

async fn assert_each_round_takes_effect_once(node: &NodeProcess, payers: &[String], rounds: u64) {
    for payer in payers {
        wait_until_sent(node, payer, &[]).await;
    }

    let fired = Value::from_iter((0..rounds).map(|round| (format!("load-{round}"), 1)));
    let expected = json!({ "paid": rounds, "credited": rounds, "fired": fired });

    for payer in payers {
        wait_until_handled(node, payer).await;
        assert_eq!(report(node, payer).await["state"], expected, "{payer}");
    }
}

/// The nodes have no data directories, so all data passes between the versions by replication.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_upgrade_and_rollback_loses_and_repeats_no_send_or_timer() {
    let old = previous_program();
    let fixture = StatefulFixture::with_handler(respond).await;
    let flags = format!("{QUOTA} --partitions 6 --lease 30s");

    let mut nodes = NODES.map(|name| NodeProcess::spawn_command(name, fixture.command(&old, name, &flags)));
    settled(&[&nodes[0], &nodes[1]]).await;
    let backlog = Backlog::create(&fixture, &nodes[0], 0).await;

    // A node owns only three partitions, so these keys send in both directions between the nodes.
    let payers = join_all((2..6).map(|partition| key_in(&nodes[0], partition))).await;
    let rounds = Cell::new(0_u64);
    let is_done = Cell::new(false);

    let load = async {
        while !is_done.get() {
            pay_round(&fixture, &payers, rounds.get()).await;
            rounds.set(rounds.get() + 1);
        }
    };

    let steps = async {
        wait_for_more(&rounds).await;

        for program in [Path::new(PROGRAM), old.as_path()] {
            for (index, name) in NODES.into_iter().enumerate() {
                replace(&mut nodes, index, fixture.command(program, name, &flags)).await;
                wait_for_more(&rounds).await;
                backlog.assert_waiting(&nodes[index]).await;
            }
        }

        is_done.set(true);
    };

    tokio::join!(load, steps);
    fixture.accept_pending().await;

    backlog.assert_takes_effect_once(&nodes[0]).await;
    assert_each_round_takes_effect_once(&nodes[0], &payers, rounds.get()).await;
}
