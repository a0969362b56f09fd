//! Running, failing and finished jobs pass between versions, and the result of each then arrives exactly once.
//!
//! The worker appends each result to the state of its key, so the state includes only committed turns.

use std::path::Path;
use std::time::SystemTime;

use serde_json::{Value, json};

use super::{StatefulFixture, count_snapshots};
use crate::common::cli::PROGRAM;
use crate::common::eventually::eventually;
use crate::common::node::NodeProcess;
use crate::common::release::previous_program;
use crate::workers::fixture::{LIMIT, drain, get, settled, until};
use crate::workers::upgrade::{NODES, replace};

/// `start` starts a job for each stage. The operation `flaky` and the turns of results fail until `accepts_pending`.
fn respond(path: &str, turn: &Value, accepts_pending: bool) -> Option<Value> {
    let result = json!({ "result": { "attempt": turn["attempt"], "body": turn["body"], "ended_ms": now_ms() } });

    match path {
        "/health" => {
            Some(json!({ "operations": ["start"], "jobs": { "slow": 8, "flaky": 8, "quick": 8, "postponed": 8 } }))
        }
        "/call/start" => {
            let jobs = json!({
                "running": { "operation": "slow", "body": "running" },
                "failing": { "operation": "flaky", "body": "failing", "attempts": 1000 },
                "postponed": { "operation": "postponed" },
                "finished": { "operation": "quick", "body": "finished" },
                "exhausted": { "operation": "flaky", "attempts": 1 },
            });

            Some(json!({ "jobs": jobs, "reply": { "count": 5 } }))
        }
        "/job/slow" | "/job/quick" => Some(result),
        "/job/flaky" if accepts_pending => Some(result),
        "/result" if accepts_pending => {
            let mut results = turn["state"].as_array().cloned().unwrap_or_default();
            results.push(json!({ "name": turn["name"], "result": turn["result"], "error": turn["error"] }));

            Some(json!({ "state": results }))
        }
        _ => None,
    }
}

fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
}

/// The item of this name in a list of jobs or results, or null.
fn named<'a>(list: &'a Value, name: &str) -> &'a Value {
    list.as_array().into_iter().flatten().find(|item| item["name"] == name).unwrap_or(&Value::Null)
}

/// The jobs that `start` has given one key.
struct PendingJobs {
    key: &'static str,
    /// By this time, the job `finished` had ended.
    created_ms: u64,
    /// The failed attempts of the job `postponed`.
    postponements: u64,
}

impl PendingJobs {
    async fn create(fixture: &StatefulFixture, node: &NodeProcess, key: &'static str) -> Self {
        let jobs = Self { key, created_ms: 0, postponements: 1 };

        fixture.call("start", json!({ "key": key }), "start").await;
        jobs.assert_pending(node).await;

        Self { created_ms: now_ms(), ..jobs }
    }

    async fn report(&self, node: &NodeProcess) -> Value {
        get(node, &format!("/v1/state/{}", self.key)).await.json()
    }

    async fn assert_pending(&self, node: &NodeProcess) {
        let report = eventually(LIMIT, "each job is at its stage", || async {
            let report = self.report(node).await;
            let job = |name| named(&report["jobs"], name);

            let is_at_stage = job("running")["stage"] == "running"
                && job("failing")["attempts"].as_u64() >= Some(1)
                && job("postponed")["attempts"] == self.postponements
                && job("finished")["stage"] == "finished"
                && job("exhausted")["stage"] == "finished";

            if is_at_stage { Ok(report) } else { Err(report) }
        })
        .await;

        assert_eq!(named(&report["jobs"], "running")["attempts"], 0, "{report}");
        assert!(named(&report["jobs"], "postponed")["next_attempt"].as_f64() > Some(3000.0), "{report}");
        assert!(report["state"].is_null(), "{report}");
    }

    /// The results are final, because they are read when only the postponed job is left.
    async fn assert_each_result_arrives_once(&self, node: &NodeProcess) {
        let report = eventually(LIMIT, "only the postponed job is left", || async {
            let report = self.report(node).await;
            if report["jobs"].as_array().is_some_and(|jobs| jobs.len() == 1) { Ok(report) } else { Err(report) }
        })
        .await;

        let results = &report["state"];
        let result = |name| &named(results, name)["result"];
        assert_eq!(results.as_array().unwrap().len(), 4, "{report}");
        assert_eq!(named(&report["jobs"], "postponed")["attempts"], self.postponements, "{report}");

        for name in ["running", "failing", "finished"] {
            assert_eq!(result(name)["body"], name, "{report}");
        }

        assert_eq!(result("running")["attempt"], 1, "{report}");
        assert!(result("failing")["attempt"].as_u64() > Some(1), "{report}");
        assert!(result("finished")["ended_ms"].as_u64().unwrap() <= self.created_ms, "it ran again: {report}");
        assert!(named(results, "exhausted")["error"].as_str().unwrap().contains("500"), "{report}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn this_version_continues_the_jobs_in_the_releases_data_directory() {
    recover(&previous_program(), Path::new(PROGRAM)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_release_continues_the_jobs_in_this_versions_data_directory() {
    recover(Path::new(PROGRAM), &previous_program()).await;
}

/// Kills a node of the program `writer`, and starts the program `reader` on its data directory. The jobs of one key are
/// in the snapshots, and those of the other only in the write-ahead log.
async fn recover(writer: &Path, reader: &Path) {
    let fixture = StatefulFixture::with_handler(respond).await;
    let data_dir = fixture.path("w1");
    let in_memory = "--partitions 2 --lease 6s";
    let on_disk = format!("{in_memory} --snapshot-interval 1h --data-dir {data_dir}");

    // A node takes a snapshot at once only after a full sync, so the first jobs come from another node.
    let first = NodeProcess::spawn_command("w0", fixture.command(writer, "w0", in_memory));
    settled(&[&first]).await;
    let in_snapshot = PendingJobs::create(&fixture, &first, "in-snapshot").await;

    let node = NodeProcess::spawn_command("w1", fixture.command(writer, "w1", &on_disk));
    settled(&[&first, &node]).await;
    until("both partitions have a snapshot", || count_snapshots(&data_dir) == 2).await;
    drain(&first).await;

    let in_log = PendingJobs::create(&fixture, &node, "in-log").await;
    node.kill9();

    let node = fixture.start(reader, &on_disk).await;
    in_snapshot.assert_pending(&node).await;
    in_log.assert_pending(&node).await;

    fixture.accept_pending().await;
    in_snapshot.assert_each_result_arrives_once(&node).await;
    in_log.assert_each_result_arrives_once(&node).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_release_reads_a_log_with_the_crash_notes_of_this_version() {
    let fixture = StatefulFixture::with_handler(respond).await;
    let flags = format!("--partitions 2 --lease 6s --data-dir {}", fixture.path("w1"));

    let node = fixture.start(Path::new(PROGRAM), &flags).await;
    let jobs = PendingJobs::create(&fixture, &node, "noted").await;
    node.kill9();

    let node = fixture.start(Path::new(PROGRAM), &flags).await;
    jobs.assert_pending(&node).await;
    node.kill9();

    let node = fixture.start(&previous_program(), &flags).await;
    jobs.assert_pending(&node).await;

    fixture.accept_pending().await;
    jobs.assert_each_result_arrives_once(&node).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn this_version_continues_the_jobs_in_the_releases_export() {
    migrate(&previous_program(), Path::new(PROGRAM)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_release_continues_the_jobs_in_this_versions_export() {
    migrate(Path::new(PROGRAM), &previous_program()).await;
}

/// Moves the jobs from a ring of the program `source` to a ring of the program `target` with other partitions.
async fn migrate(source: &Path, target: &Path) {
    let fixture = StatefulFixture::with_handler(respond).await;
    let file = fixture.path("state.jsonl");

    let node = fixture.start(source, "--partitions 2 --lease 30s").await;
    let mut jobs = PendingJobs::create(&fixture, &node, "exported").await;
    fixture.run(source, &format!("export {file}")).await;
    node.kill9();

    let node = fixture.start(target, "--platform target --partitions 3 --lease 30s").await;
    fixture.run(target, &format!("import {file} --platform target")).await;

    // An export has a job's failures but not its delay, so the job is tried again at once.
    jobs.postponements += 1;
    jobs.assert_pending(&node).await;

    fixture.accept_pending().await;
    jobs.assert_each_result_arrives_once(&node).await;
}

/// The nodes have no data directories, so all jobs pass between the versions by replication.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_upgrade_and_rollback_loses_no_job_and_repeats_no_result() {
    const FLAGS: &str = "--partitions 4 --lease 30s";

    let old = previous_program();
    let fixture = StatefulFixture::with_handler(respond).await;

    let mut nodes = NODES.map(|name| NodeProcess::spawn_command(name, fixture.command(&old, name, FLAGS)));
    settled(&[&nodes[0], &nodes[1]]).await;
    let mut started = Vec::new();

    for (key, program) in [("before-upgrade", Path::new(PROGRAM)), ("before-rollback", old.as_path())] {
        started.push(PendingJobs::create(&fixture, &nodes[0], key).await);

        for (index, name) in NODES.into_iter().enumerate() {
            replace(&mut nodes, index, fixture.command(program, name, FLAGS)).await;

            for jobs in &started {
                jobs.assert_pending(&nodes[index]).await;
            }
        }
    }

    fixture.accept_pending().await;

    for jobs in &started {
        jobs.assert_each_result_arrives_once(&nodes[0]).await;
    }
}
