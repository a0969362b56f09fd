//! The recipes of the manual, which are in `examples/workers/recipes.py`.

use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use futures::future::join_all;
use serde_json::{Value, json};
use tokio_util::task::AbortOnDropHandle;

use super::examples::require_frameworks;
use super::fixture::{PATIENT, StatefulRing};
use crate::common::cli::root;
use crate::common::event_stream::EventStream;
use crate::common::eventually::eventually;
use crate::common::http::query;
use crate::common::node::NodeProcess;
use crate::workers::fixture::{LIMIT, drain, get, shows, until};

const WORKER: &str =
    "env PRESENCE_SECONDS=4 SILENCE_SECONDS=3 python3 -m gunicorn --bind 127.0.0.1:$PORT --threads 64 recipes:app";
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);
/// Longer than both periods of silence.
const OUTAGE: Duration = Duration::from_secs(7);

#[tokio::test]
async fn an_absent_user_leaves_and_a_dashboard_gets_every_sale() {
    require_frameworks();
    let ring = StatefulRing::start(1, &format!("{PATIENT} --call-timeout 30s"), WORKER).await;

    let sell = async |number: u64| {
        ring.call("w1", "sell", &json!({ "key": (number % 3).to_string(), "amount": number })).await
    };
    join_all((1..=30).map(sell)).await;
    ring.wait_for_state("w1", "dashboard", json!(465)).await;

    let mut watch = EventStream::open(&ring.node("w1").url("/v1/watch/who?key=room").await, &[]).await;
    let here = async |user| ring.call("w1", "here", &json!({ "key": "room", "user": user })).await;
    here("ann").await;

    let stay = async {
        loop {
            here("bob").await;
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
    };

    tokio::select! {
        () = watch.assert_receives(r#"data: ["bob"]"#) => {}
        () = stay => {}
    }

    assert!(watch.text.contains("ann"), "{}", watch.text);
    shows(ring.node("w1"), "/v1/state/room", "not_found").await;
    assert_eq!(get(ring.node("w1"), "/v1/state/room").await.status, 404);
}

#[tokio::test]
async fn only_the_silent_device_raises_an_alarm_after_an_outage() {
    require_frameworks();

    let mut ring = StatefulRing::new().await;
    for stream in ["DEVICES", "ALARMS"] {
        ring.billing.add_stream(stream, json!({})).await;
    }

    let data_dir = ring.folder_of("w1");
    let streams = "--consume DEVICES --message-key token:2 --publish devices.*,alarms.*";
    let flags = format!("--partitions 1 {PATIENT} {streams} --data-dir {}", data_dir.display());
    let client = ring.billing.client.clone();

    let beat = async {
        loop {
            client.publish("devices.alive", "".into()).await.unwrap();
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
    };

    let outage = async {
        ring.spawn("w1", &flags, WORKER);
        ring.settled().await;
        ring.billing.publish("devices.silent", "{}").await;
        shows(ring.node("w1"), "/v1/state/silent", "heartbeats").await;

        drain(ring.node("w1")).await;
        let stopped_at = Instant::now();
        until("the outage is over", || stopped_at.elapsed() > OUTAGE).await;

        ring.spawn("w1", &flags, WORKER);
        ring.settled().await;
        assert_eq!(ring.stored_messages("ALARMS", 1).await, ["silent"]);
        assert_eq!(ring.state("w1", "alive").await["checks"], 0);
    };

    tokio::select! {
        () = outage => {}
        () = beat => {}
    }
}

async fn start_ring(flags: &str, worker: &str) -> StatefulRing {
    require_frameworks();
    StatefulRing::start(1, &format!("{PATIENT} --call-timeout 30s {flags}"), worker).await
}

async fn append(ring: &StatefulRing, text: &str) {
    assert_eq!(ring.call("w1", "append", &json!({ "key": "log", "text": text })).await.status, 200);
}

fn texts_of(entries: &Value) -> Vec<&str> {
    entries.as_array().unwrap().iter().map(|entry| entry["text"].as_str().unwrap()).collect()
}

#[tokio::test]
async fn a_history_of_large_and_small_entries_is_paged_whole_and_in_order() {
    let ring = start_ring("", WORKER).await;
    let texts = Vec::from_iter((0..120).map(|number| format!("{number}{}", "я".repeat([1, 2500, 2500][number % 3]))));

    for text in &texts {
        append(&ring, text).await;
    }

    let history = ring.state("w1", "log").await;
    let mut entries = Vec::new();

    for page in 1..=history["pages"].as_u64().unwrap() {
        shows(ring.node("w1"), &format!("/v1/state/log/{page}"), "text").await;
        entries.extend(ring.state("w1", &format!("log/{page}")).await.as_array().unwrap().clone());
    }

    entries.extend(history["entries"].as_array().unwrap().clone());
    assert_eq!(texts_of(&entries.into()), texts);

    let too_long = ring.call("w1", "append", &json!({ "key": "log", "text": "x".repeat(20_000) })).await;
    assert_eq!(too_long.status, 400);
}

async fn next_reply(events: &mut EventStream) -> Value {
    let event = events.take_event().await.unwrap();

    serde_json::from_str(event.lines().find_map(|line| line.strip_prefix("data: ")).unwrap()).unwrap()
}

#[tokio::test]
async fn a_chat_sends_new_entries_and_after_a_restore_a_snapshot() {
    let mut ring = start_ring("", WORKER).await;
    let file = ring.folder_of("files").join("chat.jsonl").display().to_string();

    append(&ring, "kept").await;
    ring.billing.run(&format!("export {file}"), 0).await;

    let path = |cursor: &Value| format!("/v1/watch/messages?key=log&cursor={}", query(&cursor.to_string()));
    let mut events = EventStream::open(&ring.node("w1").url(&path(&Value::Null)).await, &[]).await;
    assert_eq!(next_reply(&mut events).await["snapshot"], true);

    append(&ring, "lost").await;
    let reply = next_reply(&mut events).await;
    assert_eq!((texts_of(&reply["entries"]), reply.get("snapshot")), (vec!["lost"], None));

    ring.spawn("t1", &format!("--platform target --partitions 2 {PATIENT}"), WORKER).wait_ready(LIMIT).await;
    ring.billing.run(&format!("import {file} --platform target"), 0).await;
    ring.call("t1", "append", &json!({ "key": "log", "text": "new" })).await;

    let mut events = EventStream::open(&ring.node("t1").url(&path(&reply["cursor"])).await, &[]).await;
    let reply = next_reply(&mut events).await;
    assert_eq!((texts_of(&reply["entries"]), &reply["snapshot"]), (vec!["kept", "new"], &json!(true)));
}

#[tokio::test]
async fn a_queue_is_delivered_in_order_after_an_outage_and_an_operator_can_drop_its_head() {
    let received = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&received);

    // It never accepts the event 0.
    let endpoint = axum::routing::post(async move |event: String| {
        log.lock().unwrap().push(event.clone());
        if event == "0" { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK }
    });

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let worker = format!("env WEBHOOK_URL=http://{}/ {WORKER}", listener.local_addr().unwrap());
    let serve = axum::serve(listener, axum::Router::new().route("/", endpoint));
    let _server = AbortOnDropHandle::new(tokio::spawn(serve.into_future()));

    let ring = start_ring("", &worker).await;
    for event in 0..10 {
        ring.call("w1", "enqueue", &json!({ "key": "customer", "event": event })).await;
    }

    until("the head is retried", || received.lock().unwrap().len() >= 2).await;
    ring.billing.run("state cancel customer head", 0).await;
    shows(ring.node("w1"), "/v1/state/customer", "not_found").await;

    let mut received = received.lock().unwrap().clone();
    received.dedup();
    assert_eq!(received, Vec::from_iter((0..10).map(|event| event.to_string())));
}

#[tokio::test]
async fn a_small_batch_does_not_wait_behind_a_large_one() {
    let ring = start_ring("", WORKER).await;

    ring.call("w1", "start_batch", &json!({ "key": "large", "items": vec![600_000; 1000] })).await;
    ring.call("w1", "start_batch", &json!({ "key": "small", "items": [1, 2, 3, 4, 5, 6, 7, 8, 9, 10] })).await;

    ring.wait_for_state("w1", "small", json!({ "waiting": [], "started": 10, "total": 55, "failed": 0 })).await;
    assert_eq!(ring.state("w1", "large").await["started"], 4);
}

#[tokio::test]
async fn the_table_of_orders_follows_their_keys_and_ignores_an_old_summary() {
    const QUERY: &str =
        "import sqlite3, sys; print(*sqlite3.connect(sys.argv[1]).execute('SELECT key, status FROM orders'))";

    let ring = start_ring("--publish summaries.*", WORKER).await;
    ring.billing.add_stream("SUMMARIES", json!({})).await;
    let set_status = async |key, status| ring.call("w1", "set_status", &json!({ "key": key, "status": status })).await;

    set_status("a", "open").await;
    ring.billing.run("state delete a", 0).await;
    set_status("a", "paid").await;

    let summaries = ring.stored_messages("SUMMARIES", 2).await;
    ring.billing.publish("summaries.orders", &summaries[0]).await;
    set_status("b", "open").await;

    let database = ring.folder_of("index").join("orders.db");
    let mut consumer = Command::new("python3");
    consumer.arg(root().join("examples/workers/order_index.py")).arg(&ring.billing.url).arg(&database);
    consumer.env("PYTHONPATH", root().join("target/clients/python"));
    let _consumer = NodeProcess::spawn_command("index", consumer);

    let rows = eventually(LIMIT, "the last summary is in the table", || async {
        let output = Command::new("python3").args(["-c", QUERY]).arg(&database).output().unwrap();
        let rows = String::from_utf8(output.stdout).unwrap();

        if rows.contains("'b'") { Ok(rows) } else { Err(rows) }
    })
    .await;

    assert_eq!(rows.trim(), "('a', 'paid') ('b', 'open')");
}
