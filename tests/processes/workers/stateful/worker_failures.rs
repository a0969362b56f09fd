//! Workers that die, stop or panic during a call.

use futures::future::join_all;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::examples::require_frameworks;
use super::failing_handlers::{FASTAPI, build_go_worker};
use super::fixture::{NodePair, PATIENT, SCRIPTED, StatefulRing, assert_handler_may_have_run, signal_worker};
use super::streams::{ring_with_orders, start_one};
use super::supervision::FLASK_TIMERS;
use crate::common::eventually::eventually;
use crate::workers::fixture::{LIMIT, get, until};

const UVICORN_HAS_EXITED: &str = "Finished server process";

#[tokio::test]
async fn the_deadlines_error_says_that_a_call_may_have_run_before_its_worker_went_down() {
    let worker = format!(r#"sh -c 'test ! -e "$CONTROL/down" && exec {SCRIPTED}'"#);
    let (ring, nodes) = StatefulRing::start_pair("--lease 10s --worker-timeout 60s --call-timeout 15s", &worker).await;
    let entrances = [nodes.owner, nodes.other];

    let interrupted = entrances.map(async |entrance| {
        ring.call(entrance, "add", &json!({ "key": entrance, "record": true, "by": 1, "sleep": 600 })).await
    });

    let kill = async {
        until("both turns are running", || entrances.iter().all(|key| !ring.recorded_ids(nodes.owner, key).is_empty()))
            .await;

        std::fs::write(ring.folder_of(nodes.owner).join("down"), "").unwrap();
        signal_worker(ring.node(nodes.owner), Signal::KILL);
    };

    let (interrupted, ()) = tokio::join!(join_all(interrupted), kill);

    for answer in &interrupted {
        assert_handler_may_have_run(answer);
    }
}

async fn start_uvicorn() -> (StatefulRing, NodePair) {
    require_frameworks();

    StatefulRing::start_pair("--lease 10s --worker-timeout 4s --call-timeout 80s", FASTAPI).await
}

fn has_run_a_slow_turn(ring: &StatefulRing, name: &str) -> bool {
    ring.folder_of(name).join("turns").exists()
}

#[tokio::test]
async fn a_turn_that_a_stopping_uvicorn_still_runs_fails_and_lets_its_partition_move() {
    let (ring, nodes) = start_uvicorn().await;
    let owner = ring.node(nodes.owner);
    let slow_call = json!({ "key": "slow", "by": 1, "seconds": 25 });

    let stop_and_call = async {
        until("the turn is running", || has_run_a_slow_turn(&ring, nodes.owner)).await;

        signal_worker(owner, Signal::TERM);
        owner.wait_log("the worker is down", LIMIT).await;

        let answer = ring.call(nodes.other, "add", &json!({ "key": "neighbour", "by": 1 })).await;
        assert_eq!(answer.status, 200, "{}", answer.text());
        assert!(!owner.log().contains(UVICORN_HAS_EXITED), "another key has waited for the slow turn");
    };

    let (slow_answer, ()) = tokio::join!(ring.call(nodes.other, "add_slowly", &slow_call), stop_and_call);
    assert_ne!(slow_answer.status, 200, "the slow turn has committed");
    assert_handler_may_have_run(&slow_answer);

    owner.wait_log(UVICORN_HAS_EXITED, LIMIT).await;
    assert_eq!(ring.state(nodes.other, "slow").await, Value::Null);
}

#[tokio::test]
async fn a_drain_with_a_healthy_worker_waits_for_a_running_turn() {
    let (ring, nodes) = start_uvicorn().await;
    let slow_call = json!({ "key": "slow", "by": 1, "seconds": 10 });

    let drain = async {
        until("the turn is running", || has_run_a_slow_turn(&ring, nodes.owner)).await;
        ring.node(nodes.owner).drain(LIMIT).await;
    };

    let (answer, ()) = tokio::join!(ring.call(nodes.other, "add_slowly", &slow_call), drain);

    assert_eq!(answer.status, 200, "{}", answer.text());
    assert_eq!(ring.state(nodes.other, "slow").await["balance"], 1);
    assert!(!has_run_a_slow_turn(&ring, nodes.other));
}

#[tokio::test]
async fn a_turn_commits_although_the_worker_sheds_its_health_checks_meanwhile() {
    let ring = StatefulRing::start(1, "--lease 10s --worker-timeout 3s --call-timeout 60s", SCRIPTED).await;
    let slow_call = json!({ "key": "slow", "record": true, "by": 1, "sleep": 8 });

    let shed = async {
        until("the turn is running", || !ring.recorded_ids("w1", "slow").is_empty()).await;
        std::fs::write(ring.folder_of("w1").join("down"), "").unwrap();
    };

    let (answer, ()) = tokio::join!(ring.call("w1", "add", &slow_call), shed);
    assert_eq!(answer.status, 200, "{}", answer.text());
}

/// The first attempts of each message get one of these responses, while the scripted worker has these files.
async fn assert_no_dead_letter(files: &[&str], faults: &[Value]) {
    let mut ring = ring_with_orders().await;
    ring.billing.add_stream("DEAD", json!({})).await;
    start_one(&mut ring, "--dead-letter dead.x --max-attempts 1").await;

    for file in files {
        std::fs::write(ring.folder_of("w1").join(file), "").unwrap();
        until("the sidecar knows", || ring.node("w1").log().matches("failing a health check").count() >= 2).await;
    }

    for (key, fault) in faults.iter().enumerate() {
        ring.billing.publish(&format!("orders.k{key}"), &json!({ "at first": fault, "by": 1 }).to_string()).await;
    }

    for key in 0..faults.len() {
        ring.wait_for_state("w1", &format!("k{key}"), json!(1)).await;
    }

    assert_eq!(ring.billing.stored_count("DEAD").await, 0);
}

#[tokio::test]
async fn a_missing_route_compression_or_a_redirect_makes_no_dead_letter() {
    let faults = [
        json!({ "status": 405 }),
        json!({ "status": 404, "text": "<pre>Cannot POST /prefix/message</pre>" }),
        json!({ "status": 200, "headers": { "Content-Encoding": "gzip" } }),
        json!({ "status": 404, "text": r#"{"message":"Route POST:/message not found"}"# }),
        json!({ "status": 307 }),
    ];

    assert_no_dead_letter(&[], &faults).await;
}

#[tokio::test]
async fn no_error_of_a_worker_that_fails_its_health_checks_makes_a_dead_letter() {
    let faults = [404, 500, 502].map(|status| json!({ "status": status }));

    tokio::join!(assert_no_dead_letter(&["down"], &faults), assert_no_dead_letter(&["no backend"], &faults));
}

#[tokio::test]
async fn a_message_that_keeps_making_the_worker_unhealthy_becomes_a_dead_letter() {
    let mut ring = ring_with_orders().await;
    ring.billing.add_stream("DEAD", json!({})).await;
    start_one(&mut ring, "--dead-letter dead.x --max-attempts 2").await;

    ring.billing.publish("orders.a", r#""fall ill""#).await;

    assert_eq!(ring.stored_messages("DEAD", 1).await, [r#""fall ill""#]);
}

/// The worker has no route for messages until its file `unrouted` is removed. Its handler then responds with 404.
async fn assert_only_a_handlers_404_makes_a_dead_letter(worker: &str) {
    require_frameworks();

    let mut ring = ring_with_orders().await;
    let unrouted = ring.folder_of("w1").join("unrouted");
    let flags = "--consume ORDERS --message-key token:2 --dead-letter dead.x --max-attempts 1";

    std::fs::write(&unrouted, "").unwrap();
    ring.billing.add_stream("DEAD", json!({})).await;
    ring.spawn("w1", &format!("--partitions 1 {PATIENT} {flags}"), worker);
    ring.settled().await;

    ring.billing.publish("orders.a", r#"{"status":404}"#).await;
    ring.node("w1").wait_log("the worker has no route POST /message", LIMIT).await;
    assert_eq!(ring.billing.stored_count("DEAD").await, 0);

    std::fs::remove_file(&unrouted).unwrap();
    signal_worker(ring.node("w1"), Signal::KILL);

    assert_eq!(ring.stored_messages("DEAD", 1).await, [r#"{"status":404}"#]);
}

#[tokio::test]
async fn fastapis_404_makes_a_dead_letter_only_if_it_comes_from_a_handler() {
    assert_only_a_handlers_404_makes_a_dead_letter(FASTAPI).await;
}

#[tokio::test]
async fn flasks_404_makes_a_dead_letter_only_if_it_comes_from_a_handler() {
    assert_only_a_handlers_404_makes_a_dead_letter(FLASK_TIMERS).await;
}

#[tokio::test]
async fn the_error_of_a_timer_that_has_timed_out_does_not_deny_that_it_ran() {
    let ring = StatefulRing::start(1, &format!("{PATIENT} --call-timeout 1s"), SCRIPTED).await;
    ring.respond("w1", "a", r#"{"state":"hanging timer","timer":0}"#).await;

    let error = eventually(LIMIT, "the timer has failed", || async {
        let report = get(ring.node("w1"), "/v1/state/a").await.json();
        report["waiting"][0]["last_error"].as_str().map(str::to_owned).ok_or(report)
    })
    .await;

    assert_eq!(error, "the worker did not respond within 1s");
}

#[tokio::test]
async fn the_log_names_the_key_and_operation_of_a_call_that_hangs() {
    let ring = StatefulRing::start(1, &format!("{PATIENT} --call-timeout 1s"), SCRIPTED).await;
    ring.call("w1", "add", &json!({ "key": "stuck", "by": 1, "sleep": 600 })).await;

    ring.node("w1").wait_log(r#"a call timed out key="stuck" operation="add""#, LIMIT).await;
}

#[tokio::test]
async fn a_message_whose_turn_ends_because_the_worker_is_down_is_no_suspect() {
    let mut ring = ring_with_orders().await;
    let flags = "--consume ORDERS --message-key token:2 --dead-letter dead.x --max-attempts 1";
    ring.billing.add_stream("DEAD", json!({})).await;
    ring.spawn("w1", &format!("--partitions 1 --lease 10s --worker-timeout 1s --call-timeout 80s {flags}"), SCRIPTED);
    ring.settled().await;

    let node = ring.node("w1");
    let broken = ring.folder_of("w1").join("health fails");
    ring.billing.publish("orders.slow", r#"{"record":true,"by":1,"sleep":600}"#).await;

    for outages in 1..=3 {
        until("the turn is running", || ring.recorded_ids("w1", "slow").len() >= outages).await;

        std::fs::write(&broken, "").unwrap();
        until("the worker is down", || node.log().matches("the worker is down; this node").count() >= outages).await;
        std::fs::remove_file(&broken).unwrap();
    }

    until("the message runs a fourth time", || ring.recorded_ids("w1", "slow").len() >= 4).await;
    assert_eq!(ring.billing.stored_count("DEAD").await, 0);
}

/// Lets a call of each key panic ten times, all keys at once. Then deploys a fix, and retries each call once.
async fn assert_panics_hold_no_call(keys: usize) {
    let mut ring = StatefulRing::new().await;
    let worker = build_go_worker(&ring.folder_of("files"));
    ring.spawn("w1", &format!("--partitions 2 {PATIENT} --call-timeout 30s"), &worker);
    ring.settled().await;

    let add = async |key: usize| {
        let call = json!({ "key": format!("k{key}"), "item": "panic" }).to_string();
        ring.call_with("w1", "add", &[("Idempotency-Key", "7")], call.as_bytes()).await
    };

    for _ in 0..10 {
        for answer in join_all((0..keys).map(&add)).await {
            assert!(answer.status == 503 && !answer.text().contains("is held"), "{}", answer.text());
        }
    }

    deploy_fix(&ring).await;

    for key in 0..keys {
        let answer = add(key).await;
        assert_eq!(answer.status, 200, "{}", answer.text());
    }
}

async fn deploy_fix(ring: &StatefulRing) {
    std::fs::write(ring.folder_of("w1").join("fixed"), "").unwrap();
    signal_worker(ring.node("w1"), Signal::TERM);
    ring.node("w1").wait_log("restarting the worker", LIMIT).await;

    eventually(LIMIT, "the fixed worker responds", || async {
        let answer = ring.call("w1", "look", &json!({ "key": "healthy" })).await;
        (answer.status == 200).then_some(()).ok_or_else(|| answer.text())
    })
    .await;
}

#[tokio::test]
async fn a_call_that_keeps_panicking_in_go_is_not_held_and_succeeds_at_once_after_a_fix() {
    assert_panics_hold_no_call(1).await;
}

#[tokio::test]
async fn calls_that_keep_panicking_together_in_go_are_not_held_and_succeed_at_once_after_a_fix() {
    assert_panics_hold_no_call(20).await;
}
