//! Jobs through a deploy, and jobs that kill their node.

use rustix::process::Signal;
use serde_json::{Value, json};

use super::fixture::{PATIENT, SCRIPTED, StatefulRing, signal_worker};
use crate::common::eventually::eventually;
use crate::common::node::NodeProcess;
use crate::workers::fixture::{LIMIT, get, shows, until};

const NODES: [&str; 3] = ["w1", "w2", "w3"];

fn runs_of(ring: &StatefulRing, key: &str) -> usize {
    NODES.iter().map(|name| ring.recorded_ids(name, key).len()).sum()
}

fn let_jobs_end(ring: &StatefulRing, signal: &str) {
    NODES.iter().for_each(|name| std::fs::write(ring.folder_of(name).join(signal), "").unwrap());
}

/// Starts jobs that run until `let_jobs_end`, with keys in all partitions.
async fn start_jobs(ring: &StatefulRing, through: &str, signal: &str) -> Vec<String> {
    let keys = Vec::from_iter((0..12).map(|number| format!("{signal}-{number}")));

    for key in &keys {
        ring.start_job(through, key, json!({ "body": { "wait for": signal } })).await;
    }

    until("all jobs run", || keys.iter().all(|key| runs_of(ring, key) > 0)).await;
    keys
}

async fn assert_each_runs_once(ring: &StatefulRing, through: &str, keys: &[String]) {
    for key in keys {
        ring.result_turn(through, key).await;
        assert_eq!(runs_of(ring, key), 1, "{key}");
    }
}

#[tokio::test]
async fn a_rolling_restart_repeats_no_job_and_drain_says_that_it_waits() {
    let flags = format!("--partitions 3 {PATIENT} --job-grace 5m");
    let mut ring = StatefulRing::new().await;

    for name in NODES {
        std::fs::write(ring.folder_of(name).join("jobs"), r#"{"work":50}"#).unwrap();
        ring.spawn(name, &flags, SCRIPTED);
    }

    ring.settled().await;

    for (name, other, format) in [("w1", "w2", ""), ("w2", "w3", "--json"), ("w3", "w1", "")] {
        let signal = format!("drain-{name}");
        let keys = start_jobs(&ring, other, &signal).await;

        let drain = NodeProcess::spawn_command("drain", ring.billing.command(&format!("drain {name} {format}")));
        let waiting = if format.is_empty() { "waiting for running jobs: " } else { r#""awaited_jobs":{"work":"# };
        drain.wait_log(waiting, LIMIT).await;

        for key in &keys {
            assert_eq!(ring.call(other, "echo", &json!({ "key": key })).await.status, 200);
        }

        let_jobs_end(&ring, &signal);
        assert_eq!(drain.wait_exit(LIMIT).await, Some(0));
        assert_eq!(ring.node(name).wait_exit(LIMIT).await, Some(0));
        assert_each_runs_once(&ring, other, &keys).await;

        let signal = format!("join-{name}");
        let keys = start_jobs(&ring, other, &signal).await;

        ring.spawn(name, &flags, SCRIPTED);
        ring.billing.wait_for_line("status", "moves wait for").await;

        let_jobs_end(&ring, &signal);
        ring.settled().await;
        assert_each_runs_once(&ring, other, &keys).await;
    }
}

#[tokio::test]
async fn a_drain_interrupts_a_job_after_the_grace_and_logs_that() {
    let (ring, nodes) = StatefulRing::start_pair(&format!("{PATIENT} --job-grace 1s"), SCRIPTED).await;
    ring.start_job(nodes.other, "a", json!({ "body": { "wait for": "go" }, "attempts": 1 })).await;
    until("the job runs", || runs_of(&ring, "a") == 1).await;

    ring.node(nodes.owner).drain(LIMIT).await;
    assert!(ring.node(nodes.owner).log().contains("interrupting running jobs"));

    let_jobs_end(&ring, "go");
    assert_eq!(ring.result_turn(nodes.other, "a").await["result"]["attempt"], 1);
}

#[tokio::test]
async fn a_signal_that_stops_the_worker_with_its_sidecar_costs_no_attempt() {
    let (ring, nodes) = StatefulRing::start_pair(&format!("{PATIENT} --supervise false"), SCRIPTED).await;
    ring.start_job(nodes.other, "a", json!({ "body": { "wait for": "go" }, "attempts": 1 })).await;
    until("the job runs", || runs_of(&ring, "a") == 1).await;

    let owner = ring.node(nodes.owner);
    owner.sigterm();
    owner.wait_log("waiting for running jobs", LIMIT).await;
    signal_worker(owner, Signal::TERM);

    until("the job runs again", || runs_of(&ring, "a") == 2).await;
    let_jobs_end(&ring, "go");
    assert_eq!(ring.result_turn(nodes.other, "a").await["result"]["attempt"], 1);
}

#[tokio::test]
async fn a_job_that_has_killed_two_nodes_is_held_back_with_an_alert_until_it_is_cancelled() {
    let ring = StatefulRing::start(3, "--supervise false --lease 5s --worker-timeout 20s", SCRIPTED).await;
    let job = json!({ "operation": "work", "body": { "crash": "node" }, "attempts": 2 });
    let call = json!({ "key": "poison", "text": json!({ "jobs": { "job": job } }).to_string() });

    // The response can be lost with the node.
    ring.billing.client.publish("billing.respond", call.to_string().into()).await.unwrap();

    let survivors = || Vec::from_iter(NODES.into_iter().filter(|name| ring.node(name).is_running()));
    until("two nodes have died", || survivors().len() == 1).await;
    let survivor = survivors()[0];

    let report = eventually(LIMIT, "the job waits", || async {
        let job: Value = get(ring.node(survivor), "/v1/state/poison").await.json()["jobs"][0].clone();
        if job["last_error"].is_string() { Ok(job) } else { Err(job) }
    })
    .await;

    assert!(report["attempts"] == 0 && report["next_attempt"].as_f64() > Some(15.0), "{report}");
    shows(ring.node(survivor), "/alerts", "the job 'job' of key 'poison' is held back, because its node failed").await;

    ring.billing.run("state cancel poison job", 0).await;
    assert!(ring.result_turn(survivor, "poison").await["error"].is_string());
    assert_eq!(runs_of(&ring, "poison"), 2);
}
