//! A stateful worker may crash, hang, be busy or change its operations, and that costs no state.

use std::time::{SystemTime, UNIX_EPOCH};

use futures::future::join_all;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::examples::require_frameworks;
use super::fixture::{PATIENT, SCRIPTED, StatefulRing, assert_error, freeze_worker, signal_worker};
use crate::common::eventually::eventually;
use crate::workers::fixture::{LIMIT, get, settled, shows};

const NODES: [&str; 3] = ["w1", "w2", "w3"];

pub const FLASK_TIMERS: &str =
    "python3 -m gunicorn --bind 127.0.0.1:$PORT --chdir ../../tests/processes/workers/apps flask_timers:app";

async fn add_to_keys(ring: &StatefulRing, name: &str, expected: i64) {
    for key in 0..24 {
        assert_eq!(ring.add(name, &format!("k{key}"), 1).await, expected, "k{key}");
    }
}

#[tokio::test]
async fn calls_wait_for_workers_that_restart_and_no_partition_moves() {
    let ring = StatefulRing::start(3, &format!("{PATIENT} --call-timeout 30s"), SCRIPTED).await;
    add_to_keys(&ring, "w1", 1).await;
    let partitions = get(ring.node("w1"), "/ring").await.json()["partitions"].clone();

    for name in NODES {
        signal_worker(ring.node(name), Signal::KILL);
        ring.node(name).wait_log("restarting the worker", LIMIT).await;
    }

    add_to_keys(&ring, "w2", 2).await;
    assert_eq!(get(ring.node("w1"), "/ring").await.json()["partitions"], partitions);
}

/// Kills a worker that starts slowly while it adds 1, and then adds 10. Returns both counts. With two nodes, the key
/// moves while the calls wait.
async fn add_through_slow_restart(nodes: usize, add: impl AsyncFn(&StatefulRing, &str, Value) -> Value) -> [Value; 2] {
    let slow_start = format!("sh -c 'sleep 5; exec {SCRIPTED}'");
    let ring = StatefulRing::start(nodes, "--lease 10s --call-timeout 30s", &slow_start).await;
    let owner = ring.owner("w1", "a").await;
    let entrance = if owner == "w1" && nodes == 2 { "w2" } else { "w1" };

    let interrupted = add(&ring, entrance, json!({ "key": "a", "by": 1, "sleep": 3 }));
    let restart_and_add = async {
        ring.billing.wait_for_line("state get a --explain", "running").await;
        signal_worker(ring.node(&owner), Signal::KILL);

        add(&ring, entrance, json!({ "key": "a", "by": 10 })).await
    };

    let (first, second) = tokio::join!(interrupted, restart_and_add);
    assert!(ring.node(&owner).log().contains("the worker is down"));

    [first, second].map(|reply| reply.get("count").unwrap_or(&reply).clone())
}

async fn add_over_http(ring: &StatefulRing, entrance: &str, body: Value) -> Value {
    ring.call(entrance, "add", &body).await.json()
}

async fn add_over_nats(ring: &StatefulRing, _entrance: &str, body: Value) -> Value {
    let mut headers = async_nats::HeaderMap::new();
    headers.insert("Idempotency-Key", format!("add-{}", body["by"]));
    headers.insert("Nats-Ring-Timeout-Ms", "30000");

    let request = async_nats::Request::new().headers(headers).payload(body.to_string().into()).timeout(Some(LIMIT));
    let response = ring.billing.client.send_request("billing.add", request).await.unwrap();

    serde_json::from_slice(&response.payload).unwrap()
}

#[tokio::test]
async fn calls_are_retried_in_order_while_a_worker_takes_long_to_restart() {
    assert_eq!(add_through_slow_restart(1, add_over_http).await, [1, 11]);
    assert_eq!(add_through_slow_restart(2, add_over_nats).await, [1, 11]);
}

/// A sidecar cannot know that the old owner will forward its calls, so it also sends each to the new owner itself.
#[tokio::test]
async fn concurrent_calls_that_a_sidecar_resends_to_a_new_owner_take_effect_once() {
    let counts = add_through_slow_restart(2, add_over_http).await;

    assert!(counts == [1, 11] || counts == [11, 10], "{counts:?}");
}

#[tokio::test]
async fn a_call_to_a_worker_that_stays_down_fails_with_the_cause_and_counts_as_no_attempt() {
    let ring = StatefulRing::start(1, "--lease 10s --call-timeout 30s", SCRIPTED).await;
    let down = ring.folder_of("w1").join("down");
    std::fs::write(&down, "").unwrap();
    ring.node("w1").wait_log("the worker is down", LIMIT).await;

    let body = json!({ "key": "a" });
    let request = async_nats::Request::new().payload(body.to_string().into()).timeout(Some(LIMIT));
    let failure = ring.billing.client.send_request("billing.echo", request).await.unwrap();
    let failure = String::from_utf8_lossy(&failure.payload);
    assert!(failure.contains("the worker is down") && failure.contains(r#"safe to retry""#), "{failure}");

    let repair = async {
        ring.billing.wait_for_line("state get a --explain", "waiting  call echo").await;
        std::fs::remove_file(&down).unwrap();
    };

    let (echoed, ()) = tokio::join!(ring.call("w1", "echo", &body), repair);
    assert_eq!(echoed.json()["turn"]["attempt"], 1, "{}", echoed.text());
}

#[tokio::test]
async fn calls_that_wait_while_all_nodes_restart_get_the_workers_status() {
    let spawn_all = |ring: &mut StatefulRing| {
        for name in ["w1", "w2"] {
            let flags = "--partitions 8 --lease 5s --worker-timeout 20s --call-timeout 50s --pass-status";
            let data_dir = ring.folder_of(name).join("data");

            ring.spawn(name, &format!("{flags} --data-dir {}", data_dir.display()), SCRIPTED);
        }
    };

    let mut ring = StatefulRing::new().await;
    spawn_all(&mut ring);
    ring.settled().await;
    add_to_keys(&ring, "w1", 1).await;

    for name in ["w1", "w2"] {
        ring.cluster.take(name).kill9();
    }

    spawn_all(&mut ring);

    let calls = [("w1", 402), ("w1", 201), ("w2", 402), ("w2", 201)].map(async |(name, status)| {
        ring.node(name).wait_log("http listening", LIMIT).await;

        let answer = ring.call(name, "respond", &json!({ "key": name, "status": status, "text": "{}" })).await;
        assert_eq!(answer.status, status, "{}", answer.text());
    });

    join_all(calls).await;
}

#[tokio::test]
async fn a_call_that_kills_the_worker_is_not_executed_and_costs_no_state() {
    let ring = StatefulRing::start(1, &format!("{PATIENT} --call-timeout 30s"), SCRIPTED).await;
    ring.add("w1", "a", 5).await;

    assert_error(&ring.call("w1", "crash", &json!({ "key": "a" })).await, "unavailable", "not executed");
    ring.node("w1").wait_log("restarting the worker", LIMIT).await;

    assert_eq!(ring.add("w1", "a", 1).await, 6);
}

#[tokio::test]
async fn a_call_that_keeps_killing_the_worker_is_held_while_other_calls_continue() {
    let ring = StatefulRing::start(1, &format!("{PATIENT} --call-timeout 30s"), SCRIPTED).await;
    let crash = async || ring.call("w1", "crash", &json!({ "key": "a" })).await;

    for _ in 0..3 {
        assert_error(&crash().await, "unavailable", "no valid response");
    }

    assert_error(&crash().await, "unavailable", "failed 3 times during this call");
    ring.node("w1").wait_log("restarting the worker", LIMIT).await;

    let id = [("Idempotency-Key", "7")];
    eventually(LIMIT, "another call of the key succeeds", || async {
        let answer = ring.call_with("w1", "add", &id, br#"{"key":"a","by":1}"#).await;
        (answer.status == 200).then_some(()).ok_or_else(|| answer.text())
    })
    .await;
}

#[tokio::test]
async fn a_call_that_kills_a_gunicorn_process_with_no_other_request_is_not_held() {
    require_frameworks();

    // Enough processes that one is always ready for the health check.
    let worker = format!("{FLASK_TIMERS} --preload -w 12");
    let ring = StatefulRing::start(1, &format!("{PATIENT} --call-timeout 30s"), &worker).await;

    for _ in 0..4 {
        assert_error(&ring.call("w1", "exit", &json!({ "key": "a" })).await, "unavailable", "no valid response");
    }
}

#[tokio::test]
async fn a_call_that_kills_a_gunicorn_process_with_other_requests_is_held() {
    require_frameworks();

    let worker = format!("{FLASK_TIMERS} --preload -w 2 --threads 16");
    let ring = StatefulRing::start(1, &format!("{PATIENT} --call-timeout 30s"), &worker).await;
    let exit = json!({ "key": "culprit", "seconds": 0.3 });

    let pause = async |key: usize| {
        eventually(LIMIT, "an innocent call succeeds", || async {
            let answer = ring.call("w1", "pause", &json!({ "key": format!("k{key}") })).await;
            (answer.status == 200).then_some(()).ok_or_else(|| answer.text())
        })
        .await;
    };

    // gunicorn chooses the process, so the call breaks others only in some rounds.
    eventually(LIMIT, "the call is held", || async {
        let (_, answer) = tokio::join!(join_all((0..8).map(&pause)), ring.call("w1", "exit", &exit));
        answer.text().contains("times during this call, so it is held").then_some(()).ok_or_else(|| answer.text())
    })
    .await;
}

#[tokio::test]
async fn a_call_that_a_stopping_worker_rejects_runs_again_only_once_that_is_healthy() {
    let ring = StatefulRing::start(1, &format!("{PATIENT} --call-timeout 3s"), SCRIPTED).await;
    ring.add("w1", "a", 1).await;
    std::fs::write(ring.folder_of("w1").join("down"), "").unwrap();

    let body = json!({ "key": "a", "status": 503, "text": "stopping" });
    assert_error(&ring.call("w1", "respond", &body).await, "unavailable", "its health check fails");
}

#[tokio::test]
async fn a_timer_that_kills_the_worker_is_named_and_leaves_it_up_for_other_keys() {
    let ring = StatefulRing::start(1, &format!("{PATIENT} --call-timeout 30s"), SCRIPTED).await;
    let node = ring.node("w1");
    ring.respond("w1", "culprit", r#"{"state":"poison","timer":0}"#).await;

    eventually(LIMIT, "an alert names the key", || async {
        let alerts = get(node, "/alerts").await.text();
        alerts.contains("the timer of key 'culprit' keeps failing").then_some(()).ok_or(alerts)
    })
    .await;

    // It is tried again after 5 s, and then after 10 s.
    let crashes = node.log().matches(r#"during a turn key="culprit""#).count();
    assert!((3..=4).contains(&crashes), "{}", node.log());

    ring.billing.run("state delete culprit", 0).await;
    add_to_keys(&ring, "w1", 1).await;
}

#[tokio::test]
async fn a_call_that_blocks_gunicorn_does_not_count_as_an_outage() {
    require_frameworks();

    let ring = StatefulRing::start(1, "--lease 10s --worker-timeout 4s --call-timeout 30s", FLASK_TIMERS).await;
    assert_eq!(ring.call("w1", "block", &json!({ "key": "a" })).await.status, 200);

    let log = ring.node("w1").log();
    assert!(!log.contains("the worker is down"), "{log}");
}

#[tokio::test]
async fn the_partitions_of_a_worker_that_stays_down_move_away_and_return() {
    let ring = StatefulRing::start(3, "--lease 10s --call-timeout 60s", SCRIPTED).await;
    add_to_keys(&ring, "w1", 1).await;

    let down = ring.folder_of("w1").join("down");
    std::fs::write(&down, "").unwrap();

    shows(ring.node("w2"), "/alerts", "service-down").await;
    settled(&[ring.node("w2"), ring.node("w3")]).await;
    assert_eq!(get(ring.node("w1"), "/ready").await.status, 503);
    add_to_keys(&ring, "w1", 2).await;

    std::fs::remove_file(down).unwrap();
    ring.settled().await;
    add_to_keys(&ring, "w1", 3).await;
}

#[tokio::test]
async fn a_frozen_worker_is_replaced_and_its_call_changes_nothing() {
    let ring = StatefulRing::start(1, "--lease 10s --call-timeout 2s", SCRIPTED).await;
    let add = json!({ "key": "a", "by": 1 });
    ring.add("w1", "a", 5).await;

    freeze_worker(ring.node("w1")).await;
    assert_error(&ring.call("w1", "add", &add).await, "unavailable", "not executed");
    ring.node("w1").wait_log("the worker is healthy again", LIMIT).await;

    assert_eq!(ring.add("w1", "a", 1).await, 6);
}

#[tokio::test]
async fn a_slow_key_does_not_delay_the_others() {
    let ring = StatefulRing::start(1, &format!("{PATIENT} --max-calls 2 --call-timeout 60s"), SCRIPTED).await;
    let slow = json!({ "key": "slow", "by": 1, "sleep": 50 });

    let add_to_others = async {
        for round in 1..=3 {
            add_to_keys(&ring, "w1", round).await;
        }
    };

    tokio::select! {
        _ = join_all((0..20).map(|_| ring.call("w1", "add", &slow))) => panic!("the slow key finished first"),
        () = add_to_others => {}
    }
}

#[tokio::test]
async fn an_operation_that_a_worker_gains_is_served_without_a_restart_of_its_sidecar() {
    let ring = StatefulRing::start(2, PATIENT, SCRIPTED).await;
    let owner = ring.owner("w1", "a").await;
    let other = if owner == "w1" { "w2" } else { "w1" };
    let body = json!({ "key": "a", "by": 1 });

    assert_error(&ring.call(other, "newer", &body).await, "bad_request", "unknown operation");

    std::fs::write(ring.folder_of(other).join("operations"), "newer").unwrap();
    eventually(LIMIT, "the call is retryable", || async {
        let answer = ring.call(other, "newer", &body).await;
        (answer.json()["error"]["code"] == "unavailable").then_some(()).ok_or_else(|| answer.text())
    })
    .await;

    std::fs::write(ring.folder_of(&owner).join("operations"), "newer").unwrap();
    eventually(LIMIT, "the call works over NATS", || async {
        let response = ring.billing.client.request("billing.newer", body.to_string().into()).await;
        let reply = String::from_utf8(response.map_err(|error| error.to_string())?.payload.to_vec()).unwrap();

        (reply == r#"{"count": 1}"#).then_some(()).ok_or(reply)
    })
    .await;
}

/// gunicorn handles one request at a time, and works through its queue even after the sidecar has given up.
#[tokio::test]
async fn a_burst_of_timers_is_paced_to_what_gunicorn_can_take() {
    require_frameworks();

    let ring = StatefulRing::start(1, &format!("{PATIENT} --call-timeout 4s"), FLASK_TIMERS).await;
    let due_at = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + 5;

    for number in 0..120 {
        let answer = ring.call("w1", "arm", &json!({ "key": format!("k{number}"), "at": due_at })).await;
        assert_eq!(answer.status, 200, "{}", answer.text());
    }

    let metrics = eventually(LIMIT, "all timers have fired", || async {
        let metrics = get(ring.node("w1"), "/metrics").await.text();
        if metrics.contains("nats_ring_state_timers_fired_total 120") { Ok(metrics) } else { Err(metrics) }
    })
    .await;

    assert!(metrics.contains("nats_ring_state_timer_failures_total 0"), "{metrics}");
}

#[tokio::test]
async fn a_missing_route_is_told_from_a_handlers_own_404() {
    require_frameworks();

    let ring = StatefulRing::start(1, PATIENT, FLASK_TIMERS).await;
    assert_error(&ring.call("w1", "missing", &json!({ "key": "a" })).await, "internal", "no POST route");
    assert_error(&ring.call("w1", "find", &json!({ "key": "a" })).await, "not_found", "404");
}

#[tokio::test]
async fn no_health_check_passes_while_a_healthy_worker_fails_every_call() {
    let hanging = json!({ "key": "a", "by": 1, "sleep": 60 });
    let raising = json!({ "key": "a", "text": "{}", "status": 500 });
    let unusable = json!({ "key": "a", "text": r#"{"publish":[{"subject":"undeclared","body":1}]}"# });
    let oversized = json!({ "key": "a", "text": r#"{"state":"FILLER"}"#, "filler": 900_000 });

    for (operation, body) in [("add", hanging), ("respond", raising), ("respond", unusable), ("respond", oversized)] {
        let ring = StatefulRing::start(1, &format!("{PATIENT} --call-timeout 1s"), SCRIPTED).await;

        eventually(LIMIT, "the ring is unavailable", || async {
            assert_ne!(ring.call("w1", operation, &body).await.status, 200);

            let health = get(ring.node("w1"), "/health?scope=ring").await.text();
            health.contains("every call fails on w1").then_some(()).ok_or(health)
        })
        .await;

        ring.billing.run("status --check", 11).await;
        let alerts = ring.billing.run("alerts --check", 11).await;
        assert!(alerts.contains("calls-failing"), "{alerts}");

        // A rejection shows that the handler works.
        let rejected = json!({ "key": "b", "text": "{}", "status": 409 });
        ring.call("w1", "respond", &rejected).await;
        ring.billing.wait_for_line("status", "billing: healthy").await;
    }
}

#[tokio::test]
async fn a_restarted_worker_that_listens_on_all_interfaces_is_stopped() {
    require_frameworks();
    let mut ring = StatefulRing::new().await;
    let host_file = ring.folder_of("w1").join("host");
    std::fs::write(&host_file, "127.0.0.1").unwrap();

    let node = ring.spawn("w1", PATIENT, &FLASK_TIMERS.replace("127.0.0.1", "$(cat $CONTROL/host)"));
    node.wait_ready(LIMIT).await;

    std::fs::write(&host_file, "0.0.0.0").unwrap();
    signal_worker(node, Signal::KILL);
    node.wait_log("where other machines can call it", LIMIT).await;
}
