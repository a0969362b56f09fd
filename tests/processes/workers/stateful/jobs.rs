//! The contract of jobs, what an operator sees of them, and their export.

use rustix::process::Signal;
use serde_json::{Value, json};

use super::fixture::{PATIENT, SCRIPTED, StatefulRing, assert_error, freeze_worker, signal_worker};
use crate::common::cli::root;
use crate::workers::fixture::{LIMIT, get, shows, until};

const TRACE_ID: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

fn endless(chunks: Value) -> Value {
    json!({ "body": { "chunks": chunks, "sleep": 3600 } })
}

#[tokio::test]
async fn a_job_and_its_result_get_their_fields_and_the_trace_of_their_turn() {
    let ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;
    let effects = r#"{"state":1,"jobs":{"job":{"operation":"work","body":{"n":"é"}},"none":null}}"#;
    let call = json!({ "key": "a", "text": effects }).to_string();

    let trace = format!("00-{TRACE_ID}-00f067aa0ba902b7-01");
    ring.call_with("w1", "respond", &[("traceparent", &trace)], call.as_bytes()).await;

    let turn = ring.result_turn("w1", "a").await;
    let job = &turn["result"];
    assert_eq!((&turn["operation"], &turn["body"], &turn["state"]), (&json!("work"), &json!({ "n": "é" }), &json!(1)));
    assert_eq!((turn.get("error"), turn.get("jobs")), (None, None));
    assert_eq!((&job["key"], &job["name"], &job["attempt"]), (&json!("a"), &json!("job"), &json!(1)));
    assert_eq!((&job["body"], job.get("state")), (&turn["body"], None));
    assert!([&turn, job].iter().all(|request| request["trace"].as_str().unwrap().contains(TRACE_ID)), "{turn}");

    let echo = async |key| ring.call("w1", "echo", &json!({ "key": key })).await.json()["turn"].get("jobs").cloned();
    ring.start_job("w1", "b", endless(json!([r#"{"progress":1}"#]))).await;
    shows(ring.node("w1"), "/v1/state/b", r#""progress":"1""#).await;

    assert_eq!(echo("b").await, Some(json!({ "job": { "operation": "work" } })));
    assert_eq!(echo("a").await, None);
}

#[tokio::test]
async fn only_a_complete_successful_response_is_a_result_and_any_other_end_gives_its_cause() {
    let ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;
    let progress = r#"{"progress":1}"#;
    let result = r#"{"result":[2]}"#;

    let successes = [
        (json!({ "chunks": [progress, "\n", r#"{"res"#, r#"ult":[2]}"#] }), json!([2])),
        (json!({ "chunks": [result], "chunked": false }), json!([2])),
        (json!({ "chunks": [r#"{"progress":"FILLER"}"#, result], "filler": 70_000 }), json!([2])),
        (json!({ "chunks": [r#"{"result":null}"#] }), Value::Null),
    ];

    for (number, (script, expected)) in successes.into_iter().enumerate() {
        let key = format!("success-{number}");
        ring.start_job("w1", &key, json!({ "body": script, "attempts": 1 })).await;

        let turn = ring.result_turn("w1", &key).await;
        assert_eq!(turn.get("result"), Some(&expected), "{turn}");
    }

    ring.node("w1").wait_log("skipping a progress that is too large", LIMIT).await;

    let failures = [
        (json!({ "chunks": ["card declined"], "status": 402 }), "attempt 1 of 1 failed: the worker responded with 402"),
        (json!({ "chunks": [], "status": 404 }), "has the route POST /job/work"),
        (json!({ "chunks": [progress] }), "ends after a progress"),
        (json!({ "chunks": [progress, "no such card\n"] }), "'no such card' is not a JSON object"),
        (json!({ "chunks": [result], "cut": true }), "response is incomplete"),
        (json!({ "chunks": [], "chunked": false }), "ends without a result"),
        (json!({ "chunks": [progress, r#"{"progress":null}"#], "chunked": false }), "ends without a result"),
        (json!({ "chunks": [r#"{"state":1}"#] }), "unknown field `state`"),
        (json!({ "chunks": [result], "headers": { "Content-Encoding": "gzip" } }), "turn off the compression"),
        (json!({ "chunks": [r#"{"result":"FILLER"}"#], "filler": 800_000 }), "the result is too large"),
        (json!({ "chunks": [r#"{"result":"FILLER"}"#], "filler": 2_000_000 }), "the result is too large"),
    ];

    for (number, (script, cause)) in failures.into_iter().enumerate() {
        let key = format!("failure-{number}");
        ring.start_job("w1", &key, json!({ "body": script, "attempts": 1 })).await;

        let turn = ring.result_turn("w1", &key).await;
        assert!(turn.get("result").is_none() && turn["error"].as_str().unwrap().contains(cause), "{turn}");
    }

    ring.start_job("w1", "slow", json!({ "body": { "chunks": [], "sleep": 3600 }, "attempts": 1, "timeout": 0.2 }))
        .await;
    assert!(ring.result_turn("w1", "slow").await["error"].as_str().unwrap().contains("timeout of 200ms"));
}

#[tokio::test]
async fn an_invalid_job_fails_its_turn_and_limits_of_another_shape_are_ignored_with_a_warning() {
    let ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;

    for (job, cause) in [
        (json!({ "operation": "add" }), r#"does not list 'add' under "jobs""#),
        (json!({ "timeout": -1 }), "its timeout must be more than 0"),
        (json!({ "timeout": "5m" }), "in the job 'job': invalid type"),
        (json!({ "attempts": 0 }), "its attempts must be 1 to"),
    ] {
        assert_error(&ring.start_job("w1", "a", job).await, "internal", cause);
    }

    assert_eq!(get(ring.node("w1"), "/v1/state/a").await.status, 404);

    let folder = ring.folder_of("w1");
    std::fs::write(folder.join("new"), r#"["work"]"#).unwrap();
    std::fs::rename(folder.join("new"), folder.join("jobs")).unwrap();
    ring.node("w1").wait_log("in the worker's /health: expected each operation with the number", LIMIT).await;

    assert_eq!(ring.add("w1", "a", 1).await, 1);
    assert_error(&ring.start_job("w1", "a", json!({})).await, "internal", r#"but found ["work"]"#);

    std::fs::write(folder.join("new"), r#"{"work": 20, "mail": "5"}"#).unwrap();
    std::fs::rename(folder.join("new"), folder.join("jobs")).unwrap();
    ring.node("w1").wait_log(r#"the limit of 'mail' is "5""#, LIMIT).await;

    let mail = ring.start_job("w1", "a", json!({ "operation": "mail" })).await;
    assert_error(&mail, "internal", r#"the limit of 'mail' is "5""#);

    ring.start_job("w1", "a", json!({})).await;
    assert_eq!(ring.result_turn("w1", "a").await["result"]["attempt"], 1);
}

#[tokio::test]
async fn the_commands_and_metrics_show_jobs_and_a_deletion_frees_their_slots() {
    let ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;
    let node = ring.node("w1");

    let declined = json!({ "chunks": ["busy"], "status": 429, "headers": { "Retry-After": 3600 } });
    ring.start_job("w1", "failing", json!({ "body": declined })).await;
    shows(node, "/v1/state/failing", r#""attempts":1"#).await;

    for key in ["first", "second"] {
        ring.start_job("w1", key, endless(json!([r#"{"progress":{"done":3}}"#]))).await;
        shows(node, &format!("/v1/state/{key}"), "done").await;
    }
    ring.start_job("w1", "queued", json!({})).await;

    for (key, line) in [
        ("first", r#"job      job (work): running; progress {"done":3}"#),
        ("queued", "job      job (work): waiting for a free slot"),
        ("failing", "attempt 1 failed: the worker responded with 429"),
    ] {
        let output = ring.billing.run(&format!("state get {key} --explain"), 0).await;
        assert!(output.contains(line), "{output}");
    }

    assert!(get(node, "/v1/state/failing").await.json()["jobs"][0]["next_attempt"].as_f64() > Some(3000.0));
    assert_eq!(ring.billing.run("state list --failing", 0).await.trim(), "failing");
    ring.billing.wait_for_line("status", "work: 2 running, 2 waiting, the oldest for ").await;

    for line in [r#"jobs_running{operation="work"} 2"#, r#"jobs_waiting{operation="work"} 2"#, "job_failures_total 1"] {
        shows(node, "/metrics", line).await;
    }

    ring.billing.run("state delete first", 0).await;
    ring.result_turn("w1", "queued").await;
    shows(node, "/metrics", "job_results_total 1").await;
}

#[tokio::test]
async fn a_crash_of_the_worker_is_a_failed_attempt_only_for_a_job_that_ran_alone() {
    let ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;
    ring.start_job("w1", "poison", json!({ "body": { "crash": true } })).await;
    assert_eq!(ring.result_turn("w1", "poison").await["result"]["attempt"], 2);

    let ids = ring.recorded_ids("w1", "poison");
    assert!(ids.len() == 2 && ids[0] == ids[1], "{ids:?}");

    // The last job gets its slot at the moment when the worker dies.
    for key in ["first", "second"] {
        ring.start_job("w1", key, json!({ "body": { "wait for": "go" }, "attempts": 1 })).await;
        until("the job runs", || !ring.recorded_ids("w1", key).is_empty()).await;
    }
    ring.start_job("w1", "queued", json!({ "attempts": 1 })).await;
    signal_worker(ring.node("w1"), Signal::KILL);

    until("the job runs again", || ring.recorded_ids("w1", "first").len() == 2).await;
    std::fs::write(ring.folder_of("w1").join("go"), "").unwrap();

    for key in ["first", "second", "queued"] {
        assert_eq!(ring.result_turn("w1", key).await["result"]["attempt"], 1, "{key}");
    }
}

/// Starts three jobs that have one attempt each, and checks that they finish after two crashes of the worker.
async fn assert_jobs_outlast_crashes(start_poison: impl AsyncFnOnce(&StatefulRing)) {
    const KEYS: [&str; 3] = ["a", "b", "c"];

    let mut ring = StatefulRing::new().await;
    std::fs::write(ring.folder_of("w1").join("jobs"), r#"{"work":10}"#).unwrap();
    ring.spawn("w1", &format!("--partitions 2 {PATIENT}"), SCRIPTED);
    ring.settled().await;

    for key in KEYS {
        ring.start_job("w1", key, json!({ "body": { "wait for": "go" }, "attempts": 1 })).await;
        until("the job runs", || !ring.recorded_ids("w1", key).is_empty()).await;
    }

    start_poison(&ring).await;
    until("a job has been interrupted twice", || ring.recorded_ids("w1", "a").len() >= 3).await;

    std::fs::write(ring.folder_of("w1").join("go"), "").unwrap();
    for key in KEYS {
        let turn = ring.result_turn("w1", key).await;
        assert_eq!(turn["result"]["attempt"], 1, "{turn}");
    }
}

#[tokio::test]
async fn a_job_that_keeps_crashing_the_worker_at_different_times_costs_the_others_no_attempt() {
    assert_jobs_outlast_crashes(async |ring| {
        ring.start_job("w1", "poison", json!({ "body": { "crash": "always", "sleeps": [0, 3, 0] } })).await;
    })
    .await;
}

#[tokio::test]
async fn a_timer_that_keeps_crashing_the_worker_costs_the_jobs_no_attempt() {
    assert_jobs_outlast_crashes(async |ring| {
        let call = json!({ "key": "poison", "text": r#"{"state":"poison","timer":0}"# });
        ring.call("w1", "respond", &call).await;
    })
    .await;
}

#[tokio::test]
async fn a_job_that_keeps_crashing_the_worker_is_held_back_with_an_alert_until_its_key_is_repaired() {
    let ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;
    let node = ring.node("w1");

    ring.start_job("w1", "poison", json!({ "body": { "crash": "always" } })).await;
    shows(node, "/alerts", "the job 'job' of key 'poison' is held back, because the worker failed").await;
    shows(node, "/v1/state/poison", "failed 4 times while this job was running").await;

    // The job would wait for at least 27 s. If it has already crashed again, that counts as its third crash.
    ring.billing.run("state set poison 1", 0).await;
    let report = get(node, "/v1/state/poison").await.json();
    assert!(report["jobs"][0]["next_attempt"].as_f64() <= Some(18.0), "{report}");

    shows(node, "/v1/state/poison", "failed 3 times while this job was running").await;
}

#[tokio::test]
async fn a_running_job_does_not_delay_the_notice_of_a_frozen_worker() {
    let ring = StatefulRing::start(1, "--lease 10s --worker-timeout 6s --call-timeout 300s", SCRIPTED).await;
    ring.start_job("w1", "a", endless(json!([r#"{"progress":1}"#]))).await;
    shows(ring.node("w1"), "/v1/state/a", r#""progress":"1""#).await;

    freeze_worker(ring.node("w1")).await;
    shows(ring.node("w1"), "/alerts", "the worker is down").await;
    signal_worker(ring.node("w1"), Signal::KILL);
}

#[tokio::test]
async fn an_export_has_waiting_and_finished_jobs_and_only_a_new_ring_imports_them_once() {
    const HANDWRITTEN: [&str; 3] = [
        r#"{"key":"done","job":{"name":"job","operation":"work","body":"{}","result":{"body":"/w==","encoding":"base64"}}}"#,
        r#"{"key":"failed","job":{"name":"job","operation":"work","body":"{}","failures":10,"error":"no"}}"#,
        r#"{"key":"retried","job":{"name":"job","id":"7","operation":"work","body":{},"failures":2}}"#,
    ];

    let mut ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;
    let path = ring.folder_of("files").join("jobs.jsonl").display().to_string();
    let import = format!("import {path}");

    ring.start_job("w1", "running", json!({ "body": { "chunks": [], "sleep": 3600 }, "timeout": 900.5 })).await;
    until("the job runs", || !ring.recorded_ids("w1", "running").is_empty()).await;
    ring.billing.run(&format!("export {path}"), 0).await;
    assert!(ring.billing.run(&import, 11).await.contains("has sends or jobs"));

    let exported = std::fs::read_to_string(&path).unwrap();
    let record = exported.lines().find(|line| line.contains(r#""timeout":900.5,"attempts":10,"failures":0"#)).unwrap();
    std::fs::write(&path, [&[record][..], &HANDWRITTEN].concat().join("\n")).unwrap();

    ring.spawn("t1", &format!("--platform target --partitions 3 {PATIENT}"), SCRIPTED).wait_ready(LIMIT).await;
    assert!(ring.billing.run(&format!("{import} --platform target"), 0).await.contains("imported 4"));

    assert_eq!(ring.result_turn("t1", "done").await["result_base64"], "/w==");
    assert_eq!(ring.result_turn("t1", "failed").await["error"], "no");
    assert_eq!(ring.result_turn("t1", "retried").await["result"]["attempt"], 3);
    until("the job keeps its ID", || ring.recorded_ids("t1", "running") == ring.recorded_ids("w1", "running")).await;

    assert!(ring.billing.run(&format!("{import} --platform target"), 0).await.contains("imported 0"));
    assert_eq!(["done", "failed", "retried"].map(|key| ring.recorded_ids("t1", key).len()), [0, 0, 1]);
}

#[tokio::test]
async fn a_job_with_the_longest_names_and_the_largest_result_is_imported_and_exported() {
    let ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;
    let path = ring.folder_of("files").join("jobs.jsonl").display().to_string();

    let key = "k".repeat(1024);
    let name = "n".repeat(128);
    let result = json!({ "body": "1".repeat(768 * 1024 - 2) });
    let record = json!({ "key": key, "job": { "name": name, "operation": "work", "body": "{}", "result": result } });
    std::fs::write(&path, record.to_string()).unwrap();

    assert!(ring.billing.run(&format!("import {path}"), 0).await.contains("imported 1"));

    // The worker cannot store so large a turn as its state, so the result stays.
    assert!(ring.billing.run(&format!("export {path}"), 0).await.contains("exported 1"));
    assert!(std::fs::metadata(&path).unwrap().len() > 768 * 1024);
}

#[tokio::test]
async fn one_command_cancels_a_job_and_another_runs_a_waiting_one_now() {
    let ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;
    let node = ring.node("w1");

    let busy = json!({ "chunks": ["busy"], "status": 429, "headers": { "Retry-After": 3600 } });
    ring.start_job("w1", "waiting", json!({ "body": busy })).await;
    shows(node, "/v1/state/waiting", r#""attempts":1"#).await;

    assert!(ring.billing.run("state retry waiting job", 0).await.contains("is due now"));
    shows(node, "/v1/state/waiting", r#""attempts":2"#).await;

    ring.start_job("w1", "running", endless(json!([r#"{"progress":1}"#]))).await;
    shows(node, "/v1/state/running", r#""progress":"1""#).await;
    assert!(ring.billing.run("state retry running job", 10).await.contains("is running"));
    assert!(ring.billing.run("state cancel running work", 10).await.contains("does not exist; the key has 'job'"));

    for key in ["waiting", "running"] {
        assert!(ring.billing.run(&format!("state cancel {key} job"), 0).await.contains("cancelled the job 'job'"));
        assert_eq!(ring.result_turn("w1", key).await["error"], "an operator has cancelled the job");
    }
}

#[tokio::test]
async fn a_key_that_expires_as_the_guide_advises_is_not_revived_by_its_job() {
    let guide = std::fs::read_to_string(root().join("docs/guides/stateful-workers.md")).unwrap();
    let (_, advice) = guide.split_once("To make a key expire").unwrap();

    let ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;
    std::fs::write(ring.folder_of("w1").join("expiry"), advice.split('`').nth(1).unwrap()).unwrap();

    ring.start_job("w1", "a", json!({ "body": { "wait for": "go" } })).await;
    ring.respond("w1", "a", r#"{"state":"expires","timer":0}"#).await;

    shows(ring.node("w1"), "/v1/state/a", "not_found").await;
}
