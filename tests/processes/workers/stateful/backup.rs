//! `export` and `import` of a stateful ring.

use std::io::{Read, Write};
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use futures::future::join_all;
use serde_json::{Value, json};

use super::examples::require_frameworks;
use super::fixture::{PATIENT, SCRIPTED, StatefulRing};
use super::message_lists::declare;
use crate::common::eventually::eventually;
use crate::workers::fixture::{LIMIT, get, settled, shows};

const CONSUME: &str = "--consume ORDERS --message-key token:2";
const ORDERS: &str = "python3 -m gunicorn --bind 127.0.0.1:$PORT --chdir ../../tests/processes/workers/apps orders:app";
const ONE: &str = r#"{"by":1}"#;

fn file_in(ring: &StatefulRing, name: &str) -> String {
    ring.folder_of("files").join(name).display().to_string()
}

/// Starts a node of the ring `target`, which has three partitions.
async fn spawn_target(ring: &mut StatefulRing, name: &str, flags: &str) {
    ring.spawn(name, &format!("--platform target --partitions 3 {PATIENT} {flags}"), SCRIPTED).wait_ready(LIMIT).await;
}

/// Replaces the node `t1` with `t2`, which consumes the stream.
async fn start_consuming(ring: &mut StatefulRing) {
    spawn_target(ring, "t2", CONSUME).await;
    ring.cluster.take("t1").drain(LIMIT).await;
    settled(&[ring.node("t2")]).await;
}

#[tokio::test]
async fn state_timers_and_unpublished_messages_move_to_a_ring_with_other_partitions() {
    let mut ring = StatefulRing::start(1, &format!("{PATIENT} --publish seen.x"), SCRIPTED).await;
    let file = file_in(&ring, "state.jsonl");

    let publish = json!([{ "subject": "seen.x", "body": "first" }, { "subject": "seen.x", "body": "second" }]);
    ring.respond("w1", "cart", r#"{"state":{"total":1.10},"timer":3600}"#).await;
    ring.respond("w1", "sender", &json!({ "publish": publish }).to_string()).await;

    assert!(ring.billing.run(&format!("export {file}"), 0).await.contains("exported 3 records"));

    ring.billing.run(&format!("import {file}"), 0).await;
    assert_eq!(get(ring.node("w1"), "/v1/state/sender").await.json()["pending_messages"], 2);
    ring.cluster.take("w1").kill9();

    spawn_target(&mut ring, "t1", "--publish seen.x").await;
    ring.billing.run(&format!("import {file} --platform target"), 0).await;

    let cart = get(ring.node("t1"), "/v1/state/cart").await;
    assert!(cart.text().contains(r#"{"total":1.10}"#), "{}", cart.text());
    assert!((3000.0..3660.0).contains(&cart.json()["timer"].as_f64().unwrap()), "{}", cart.text());

    ring.respond("t1", "cart", r#"{"state":7}"#).await;
    let repeated = ring.billing.run(&format!("import {file} --platform target --skip-existing"), 0).await;
    assert!(repeated.contains("skipped 3 whose keys exist"), "{repeated}");
    assert_eq!(ring.state("t1", "cart").await, 7);
    assert_eq!(get(ring.node("t1"), "/v1/state/sender").await.json()["pending_messages"], 2);

    ring.billing.add_stream("SEEN", json!({})).await;
    assert_eq!(ring.stored_messages("SEEN", 2).await, ["first", "second"]);
    ring.billing.run(&format!("import {file} --platform target --skip-existing"), 0).await;

    eventually(LIMIT, "the repeated messages are published", || async {
        let sender = get(ring.node("t1"), "/v1/state/sender").await;
        (sender.status == 404).then_some(()).ok_or_else(|| sender.text())
    })
    .await;
    assert_eq!(ring.stored_messages("SEEN", 2).await, ["first", "second"]);

    let overdue = file_in(&ring, "overdue.jsonl");
    std::fs::write(&overdue, r#"{"key":"cart","state":1,"timer_at":"2001-01-01T00:00:00Z"}"#).unwrap();
    ring.billing.run(&format!("import {overdue} --platform target --overwrite"), 0).await;
    ring.wait_for_state("t1", "cart", json!(1001)).await;
}

#[tokio::test]
async fn an_import_fails_and_names_the_keys_that_differ_unless_it_may_skip_or_overwrite_them() {
    let ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;
    let file = file_in(&ring, "state.jsonl");
    let import = async |flag: &str, code| ring.billing.run(&format!("import {file} {flag}"), code).await;

    let lines = [
        r#"{"key":"early","state":10}"#,
        r#"{"key":"equal","state":1}"#,
        r#"{"key":"timed","state":1,"timer_at":"LATER"}"#,
        r#"{"key":"fresh","state":{"total":1.10},"timer_at":"LATER"}"#,
    ];
    let later = humantime::format_rfc3339(SystemTime::now() + Duration::from_secs(3600));
    std::fs::write(&file, lines.join("\n").replace("LATER", &later.to_string())).unwrap();

    for key in ["early", "equal", "timed"] {
        ring.add("w1", key, 1).await;
    }

    // The second run finds the key that the first has imported, as it would after an interruption.
    for _ in 0..2 {
        let error = import("", 11).await;
        let named = ["'early'", "'timed'", "'equal'", "'fresh'"].map(|key| error.contains(key));
        assert_eq!(named, [true, true, false, false], "{error}");
    }

    assert!(import("--skip-existing", 0).await.contains("skipped 4"));
    assert_eq!(ring.state("w1", "early").await, 1);

    import("--overwrite", 0).await;
    assert_eq!(ring.state("w1", "early").await, 10);
    assert!(import("", 0).await.contains("skipped 4"));
}

#[tokio::test]
async fn each_message_takes_effect_once_across_an_export_of_a_ring_that_is_consuming() {
    assert_export_is_exact(Value::Null, 1).await;
}

#[tokio::test]
async fn each_message_takes_effect_once_across_an_export_between_turns_of_several_messages() {
    assert_export_is_exact(json!(4), 10).await;
}

async fn assert_export_is_exact(messages_per_turn: Value, burst: usize) {
    const KEYS: usize = 20;

    let mut ring = StatefulRing::new().await;
    declare(&ring, "w1", messages_per_turn.clone());
    declare(&ring, "t2", messages_per_turn);

    let file = file_in(&ring, "state.jsonl");
    ring.billing.add_stream("ORDERS", json!({})).await;
    ring.spawn("w1", &format!("--partitions 8 {PATIENT} {CONSUME}"), SCRIPTED);
    ring.settled().await;

    // This key stays at the first sequence, because its message fails until its state is a number. A replay from there
    // would repeat the messages of all other keys.
    ring.respond("w1", "blocked", r#"{"state":"not a number"}"#).await;
    ring.billing.publish("orders.blocked", ONE).await;

    ring.billing.publish("orders.deleted", ONE).await;
    ring.wait_for_state("w1", "deleted", json!(1)).await;
    ring.billing.run("state delete deleted", 0).await;

    let publish_round = async || {
        let publish = async |key| ring.billing.publish_burst(&format!("orders.k{key}"), ONE, burst).await;
        join_all((0..KEYS).map(publish)).await;
    };

    publish_round().await;
    ring.wait_for_state("w1", "k0", json!(burst)).await;

    let arguments = format!("export {file}");
    let has_exported = std::cell::Cell::new(false);
    let mut rounds = 1;
    tokio::join!(
        async {
            ring.billing.run(&arguments, 0).await;
            has_exported.set(true);
        },
        async {
            while !has_exported.get() {
                publish_round().await;
                rounds += 1;
                ring.wait_for_state("w1", "k0", json!(rounds * burst)).await;
            }
        }
    );

    let rejection = ring.billing.run(&format!("import {file}"), 11).await;
    assert!(rejection.contains("after 0 records") && rejection.contains("without --consume"), "{rejection}");

    ring.cluster.take("w1").kill9();
    spawn_target(&mut ring, "t1", "").await;

    for _ in 0..2 {
        ring.billing.run(&format!("import {file} --platform target"), 0).await;
    }

    let exported = std::fs::read(&file).unwrap();
    assert!(ring.billing.run(&format!("export {file} --platform target"), 2).await.contains("caught up"));
    assert_eq!(std::fs::read(&file).unwrap(), exported, "a failed export replaces no file");
    assert_eq!(ring.folder_of("files").read_dir().unwrap().count(), 1);

    ring.respond("t1", "blocked", r#"{"state":100}"#).await;
    start_consuming(&mut ring).await;

    // These follow each key's earlier messages, so that a total cannot be right by passing through it.
    let keys = Vec::from_iter((0..KEYS).map(|key| (format!("k{key}"), rounds * burst)));
    for (key, count) in [("blocked".to_owned(), 101), ("deleted".to_owned(), 0)].into_iter().chain(keys) {
        ring.billing.publish(&format!("orders.{key}"), r#"{"by":1000000}"#).await;
        ring.wait_for_state("t2", &key, json!(count + 1_000_000)).await;
    }

    shows(ring.node("t2"), "/metrics", "consumer_failures_total 0").await;
    eventually(LIMIT, "the ring can be exported again", || async {
        let output = ring.billing.command("export - --platform target").output().unwrap();
        output.status.success().then_some(()).ok_or(output)
    })
    .await;
}

#[tokio::test]
async fn a_restored_ring_that_consumes_its_own_messages_charges_each_order_once() {
    require_frameworks();

    let mut ring = StatefulRing::new().await;
    let file = file_in(&ring, "state.jsonl");
    let flags = format!("{PATIENT} --publish orders.account");
    let allow_timers = |ring: &StatefulRing, name| std::fs::write(ring.folder_of(name).join("open"), "").unwrap();

    ring.billing.add_stream("ORDERS", json!({ "duplicate_window": 3_600_000_000_000_u64 })).await;
    ring.spawn("w1", &format!("--partitions 8 {flags} {CONSUME}"), ORDERS);
    ring.settled().await;

    // The export has the timers of the first ten orders.
    join_all((0..10).map(async |order| ring.billing.publish(&format!("orders.{order}"), "{}").await)).await;
    ring.wait_for_state("w1", "account", json!(10)).await;
    ring.billing.run(&format!("export {file}"), 0).await;

    allow_timers(&ring, "w1");
    join_all((10..20).map(async |order| ring.billing.publish(&format!("orders.{order}"), "{}").await)).await;
    ring.wait_for_state("w1", "account", json!(40)).await;
    ring.cluster.take("w1").kill9();

    let flags = format!("--platform target --partitions 3 {flags}");
    ring.spawn("t1", &flags, ORDERS).wait_ready(LIMIT).await;
    let imported = ring.billing.run(&format!("import {file} --platform target"), 0).await;
    assert!(!imported.contains("new IDs"), "{imported}");

    allow_timers(&ring, "t2");
    ring.spawn("t2", &format!("{flags} {CONSUME}"), ORDERS).wait_ready(LIMIT).await;
    ring.cluster.take("t1").drain(LIMIT).await;

    shows(ring.node("t2"), "/metrics", "state_timers_fired_total 20").await;
    shows(ring.node("t2"), "/metrics", "state_pending_messages 0").await;
    assert_eq!(ring.billing.stored_count("ORDERS").await, 60);

    ring.billing.publish("orders.account", r#"{"by":1000}"#).await;
    ring.wait_for_state("t2", "account", json!(1040)).await;
}

#[tokio::test]
async fn a_restore_of_an_export_from_before_the_first_message_ignores_start_at() {
    let mut ring = StatefulRing::new().await;
    let file = file_in(&ring, "state.jsonl");
    ring.billing.add_stream("ORDERS", json!({})).await;
    ring.spawn("w1", &format!("--partitions 2 {PATIENT} {CONSUME}"), SCRIPTED);
    ring.settled().await;

    ring.billing.run(&format!("export {file}"), 0).await;
    ring.billing.publish("orders.a", ONE).await;

    spawn_target(&mut ring, "t1", "").await;
    ring.billing.run(&format!("import {file} --platform target"), 0).await;
    spawn_target(&mut ring, "t2", &format!("{CONSUME} --start-at new")).await;
    ring.cluster.take("t1").drain(LIMIT).await;

    ring.wait_for_state("t2", "a", json!(1)).await;
}

#[tokio::test]
async fn a_restored_ring_rebuilds_lost_state_and_redrives_dead_letters_as_the_old_ring_would() {
    let mut ring = StatefulRing::new().await;
    let file = file_in(&ring, "state.jsonl");
    let consume = format!("{CONSUME} --dead-letter dead.x --max-attempts 1");

    ring.billing.add_stream("ORDERS", json!({})).await;
    ring.billing.add_stream("DEAD", json!({})).await;
    ring.billing.publish("orders.a", r#"{"by":100}"#).await;
    ring.spawn("w1", &format!("--partitions 1 {PATIENT} {consume} --start-at new"), SCRIPTED);
    ring.settled().await;

    // The second message takes effect through its redriven copy, and the last one stays a dead letter.
    ring.respond("w1", "a", r#"{"state":"not a number"}"#).await;
    ring.billing.publish("orders.a", r#"{"by":10}"#).await;
    ring.stored_messages("DEAD", 1).await;

    shows(ring.node("w1"), "/alerts", "dead.x").await;
    ring.billing.run("state delete a", 0).await;
    ring.billing.run("stream redrive", 0).await;
    ring.billing.publish("orders.b", r#""fail""#).await;
    ring.billing.wait_for_stream_status(json!({ "position": 5 })).await;

    ring.billing.run(&format!("export {file}"), 0).await;
    ring.cluster.take("w1").kill9();

    spawn_target(&mut ring, "t1", "").await;
    ring.billing.run(&format!("import {file} --platform target"), 0).await;
    spawn_target(&mut ring, "t2", &consume).await;
    ring.cluster.take("t1").drain(LIMIT).await;
    ring.billing.wait_for_line("stream status --platform target", "5, read through 4").await;

    // The only node takes the state with it.
    ring.cluster.take("t2").drain(LIMIT).await;
    spawn_target(&mut ring, "t3", &consume).await;
    ring.billing.publish("orders.a", ONE).await;
    ring.wait_for_state("t3", "a", json!(11)).await;

    shows(ring.node("t3"), "/metrics", "consumer_dead_letters_total 1").await;
    shows(ring.node("t3"), "/alerts", "dead.x").await;
    ring.billing.run("stream pause --platform target", 0).await;
    ring.billing.run("stream redrive --force --platform target", 0).await;
    assert_eq!([ring.billing.stored_count("DEAD").await, ring.billing.stored_count("ORDERS").await], [0, 6]);
}

#[tokio::test]
async fn a_keys_messages_are_exported_before_its_timer_which_keeps_its_id() {
    let mut ring = StatefulRing::start(1, &format!("{PATIENT} --publish seen.x"), SCRIPTED).await;
    let [first, second] = ["first", "second"].map(|name| file_in(&ring, name));

    ring.respond("w1", "a", r#"{"timer":3600,"publish":[{"subject":"seen.x"}]}"#).await;
    ring.billing.run(&format!("export {first}"), 0).await;

    spawn_target(&mut ring, "t1", "--publish seen.x").await;
    ring.billing.run(&format!("import {first} --platform target"), 0).await;
    ring.billing.run(&format!("export {second} --platform target"), 0).await;

    let [first, second] = [first, second].map(|file| {
        let text = std::fs::read_to_string(file).unwrap();
        let lines = Vec::from_iter(text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()));

        [&lines[1]["message"]["id"], &lines[2]["timer_id"]].map(|id| id.as_str().unwrap().to_owned())
    });

    assert_eq!(first, second);
}

#[tokio::test]
async fn an_export_survives_a_failover_and_fails_if_state_is_lost() {
    let mut ring = StatefulRing::start(2, "--lease 4s --worker-timeout 20s", SCRIPTED).await;
    let file = file_in(&ring, "state.jsonl");

    let filler = "x".repeat(2000);
    let lines = String::from_iter((0..800).map(|number| format!("{{\"key\":\"k{number}\",\"state\":\"{filler}\"}}\n")));
    std::fs::write(&file, lines).unwrap();
    ring.billing.run(&format!("import {file}"), 0).await;

    // The pipe holds less than one partition, so the export waits with half of them unread.
    let start_export = |ring: &StatefulRing| {
        let mut command = ring.billing.command("export - --timeout 10s");
        let mut process = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        process.stdout.as_mut().unwrap().read_exact(&mut [0; 1000]).unwrap();

        process
    };

    let export = start_export(&ring);
    ring.cluster.take("w1").kill9();

    let output = export.wait_with_output().unwrap();
    let last_line = output.stdout.trim_ascii_end().rsplit(|byte| *byte == b'\n').next().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(serde_json::from_slice::<Value>(last_line).unwrap(), json!({ "exported_records": 800 }));

    ring.billing.run("replicas 1", 0).await;
    let export = start_export(&ring);
    ring.cluster.take("w2").kill9();
    ring.spawn("w3", "--partitions 8 --lease 4s --worker-timeout 20s", SCRIPTED);

    let output = export.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(11), "{}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test]
async fn an_export_that_begins_after_a_crash_fails_unless_replicas_take_over() {
    for (replicas, code) in [(1, 11), (2, 0)] {
        let flags = format!("--partitions 8 --lease 4s --worker-timeout 20s --replicas {replicas}");
        let mut ring = StatefulRing::new().await;
        ring.spawn("w1", &flags, SCRIPTED);
        ring.spawn("w2", &flags, SCRIPTED);

        match replicas {
            1 => settled(&ring.cluster.all_nodes()).await,
            _ => ring.settled().await,
        }

        ring.respond("w1", "cart", r#"{"state":1}"#).await;

        ring.cluster.take("w2").kill9();
        ring.billing.run("export - --timeout 10s", code).await;
    }
}

#[tokio::test]
async fn states_are_stored_only_with_their_positions_and_an_unfinished_import_stops_consumption() {
    let mut ring = StatefulRing::new().await;
    let [monday, tuesday, broken] = ["monday", "tuesday", "broken"].map(|name| file_in(&ring, name));
    ring.billing.add_stream("ORDERS", json!({})).await;
    ring.spawn("w1", &format!("--partitions 8 {PATIENT} {CONSUME}"), SCRIPTED);
    ring.settled().await;

    for (key, file) in [("a", &monday), ("b", &tuesday)] {
        ring.billing.publish(&format!("orders.{key}"), ONE).await;
        ring.wait_for_state("w1", key, json!(1)).await;
        ring.billing.run(&format!("export {file}"), 0).await;
    }

    // A node rejects this message, which interrupts the import after its positions.
    let exported = std::fs::read_to_string(&monday).unwrap();
    let positions = Vec::from_iter(exported.lines().filter(|line| line.contains("stream_position"))).join("\n");
    let message = r#"{"key":"a","message":{"subject":"forbidden","body":""}}"#;
    std::fs::write(&broken, format!("{positions}\n{message}")).unwrap();

    ring.cluster.take("w1").kill9();
    spawn_target(&mut ring, "t1", "").await;
    ring.billing.run(&format!("import {broken} --platform target"), 2).await;
    ring.billing.run(&format!("import {monday} --platform target --prefix other"), 0).await;

    for flags in ["", "--overwrite", "--prefix b"] {
        let rejection = ring.billing.run(&format!("import {tuesday} --platform target {flags}"), 11).await;
        assert!(rejection.contains("another export"), "{rejection}");
    }

    let mut piped = ring.billing.command("import - --platform target").stdin(Stdio::piped()).spawn().unwrap();
    piped.stdin.take().unwrap().write_all(&std::fs::read(&tuesday).unwrap()).unwrap();
    assert_eq!(piped.wait().unwrap().code(), Some(11));
    assert_eq!(get(ring.node("t1"), "/v1/state/b").await.status, 404);

    spawn_target(&mut ring, "early", CONSUME).await;
    eventually(LIMIT, "the node refuses to consume", || async {
        let log = ring.node("early").log();
        log.contains("an import has not finished").then_some(()).ok_or(log)
    })
    .await;

    ring.cluster.take("early").drain(LIMIT).await;
    ring.billing.run(&format!("import {monday} --platform target"), 0).await;
    start_consuming(&mut ring).await;

    for key in ["a", "b"] {
        ring.billing.publish(&format!("orders.{key}"), r#"{"by":100}"#).await;
        ring.wait_for_state("t2", key, json!(101)).await;
    }
}

#[tokio::test]
async fn a_state_over_the_quota_and_a_cache_command_fail_at_once_with_their_cause() {
    let ring = StatefulRing::start(1, &format!("{PATIENT} --state-quota 64KiB"), SCRIPTED).await;
    let file = file_in(&ring, "large.jsonl");
    std::fs::write(&file, json!({ "key": "large", "state": "x".repeat(100_000) }).to_string()).unwrap();

    let imported = ring.billing.run(&format!("import {file}"), 2).await;
    assert!(imported.contains("line 1") && imported.contains("raise --state-quota"), "{imported}");

    for command in ["get large", "keys"] {
        let output = ring.billing.run(command, 12).await;
        assert!(output.contains("is running") && output.contains("nats-ring state"), "{output}");
    }

    let locked = ring.billing.run("lock job -- true", 2).await;
    assert!(locked.contains("use a ring without workers"), "{locked}");
}

#[tokio::test]
async fn an_export_with_only_stream_positions_keeps_a_backup() {
    let mut ring = StatefulRing::new().await;
    let file = file_in(&ring, "state.jsonl");
    ring.billing.add_stream("ORDERS", json!({})).await;
    ring.spawn("w1", &format!("--partitions 2 {PATIENT} {CONSUME}"), SCRIPTED);
    ring.settled().await;

    ring.billing.publish("orders.a", ONE).await;
    ring.wait_for_state("w1", "a", json!(1)).await;

    for (flags, code) in [(" --prefix typo", 0), (" --prefix typo", 0), ("", 0), (" --prefix typo", 11)] {
        ring.billing.run(&format!("export {file}{flags}"), code).await;
    }

    assert!(std::fs::read_to_string(&file).unwrap().contains(r#"{"key":"a""#));
}
