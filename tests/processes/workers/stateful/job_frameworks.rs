//! Long, streaming, failing and cancelled jobs on real frameworks. The workers are in `../apps`.

use serde_json::{Value, json};

use super::examples::{build_go, require_frameworks};
use super::fixture::{PATIENT, StatefulRing};
use crate::common::cli::root;
use crate::common::event_stream::EventStream;
use crate::workers::fixture::{LIMIT, get, shows, until};

const APPS: &str = "../../tests/processes/workers/apps";
/// Longer than a call may take, and than gunicorn lets a request run by default.
const LONG_SECONDS: u64 = 32;

fn uvicorn() -> String {
    format!("python3 -m uvicorn --no-access-log --port $PORT --app-dir {APPS} jobs_fastapi:app")
}

fn gunicorn(flags: &str) -> String {
    format!("python3 -m gunicorn --bind 127.0.0.1:$PORT --chdir {APPS} {flags} jobs_flask:app")
}

async fn run(ring: &StatefulRing, key: &str, effects: Value) {
    let answer = ring.call("w1", &format!("run?key={key}"), &effects).await;
    assert_eq!(answer.status, 200, "{}", answer.text());
}

async fn start_stream(ring: &StatefulRing, key: &str, steps: u32, failures: u32) {
    let job = json!({ "operation": "stream", "body": { "steps": steps, "failures": failures }, "attempts": 2 });

    run(ring, key, json!({ "jobs": { "job": job } })).await;
}

async fn check_jobs(mut ring: StatefulRing, worker: &str) {
    ring.spawn("w1", &format!("--partitions 1 {PATIENT} --call-timeout 20s"), worker);
    ring.settled().await;

    run(&ring, "long", json!({ "jobs": { "job": { "operation": "sleep", "body": { "seconds": LONG_SECONDS } } } }))
        .await;
    start_stream(&ring, "recovers", 2, 1).await;
    start_stream(&ring, "fails", 2, 2).await;

    let mut watch = EventStream::open(&ring.node("w1").url("/v1/watch/view?key=cancelled").await, &[]).await;
    watch.assert_receives("data: null").await;
    start_stream(&ring, "cancelled", 100_000, 0).await;

    // A watch may skip any one progress, but not all that end in this digit.
    watch.assert_receives("3\n\n").await;
    run(&ring, "cancelled", json!({ "clear": ["job:job"] })).await;
    until("the worker has noticed the cancellation", || ring.folder_of("w1").join("cancelled").exists()).await;

    assert_eq!(ring.result_turn("w1", "recovers").await["result"], 2);
    assert!(ring.result_turn("w1", "fails").await["error"].as_str().unwrap().starts_with("attempt 2 of 2 failed"));
    assert_eq!(ring.result_turn("w1", "long").await["result"], 1);
    assert_eq!(get(ring.node("w1"), "/v1/state/cancelled").await.status, 404);
}

#[tokio::test]
async fn fastapi_runs_long_streaming_failing_and_cancelled_jobs() {
    require_frameworks();
    check_jobs(StatefulRing::new().await, &uvicorn()).await;
}

#[tokio::test]
async fn gunicorn_with_threads_runs_long_streaming_failing_and_cancelled_jobs() {
    require_frameworks();
    check_jobs(StatefulRing::new().await, &gunicorn("--threads 12")).await;
}

#[tokio::test]
async fn express_runs_long_streaming_failing_and_cancelled_jobs() {
    require_frameworks();
    check_jobs(StatefulRing::new().await, &format!("node {APPS}/jobs_express.cjs")).await;
}

#[tokio::test]
async fn go_runs_long_streaming_failing_and_cancelled_jobs() {
    let ring = StatefulRing::new().await;
    let worker = build_go(&ring, "tests/processes/workers/apps/jobs_app.go");

    check_jobs(ring, &worker).await;
}

#[tokio::test]
async fn the_log_and_the_alert_name_the_jobs_that_have_taken_all_threads() {
    require_frameworks();

    for (worker, count, cause) in [(gunicorn(""), 1, "1 running job may"), (uvicorn(), 50, "50 running jobs may")] {
        let ring = StatefulRing::start(1, "--lease 10s --worker-timeout 6s --call-timeout 60s", &worker).await;
        let job = json!({ "operation": "sleep", "body": { "seconds": 3600 } });
        let jobs = Value::from_iter((0..count).map(|number| (number.to_string(), job.clone())));

        run(&ring, "a", json!({ "jobs": jobs })).await;

        let cause = format!("{cause} have taken all its threads");
        ring.node("w1").wait_log(&cause, LIMIT).await;
        shows(ring.node("w1"), "/alerts", &cause).await;
    }
}

#[tokio::test]
async fn the_log_names_cancelled_jobs_that_have_kept_their_threads() {
    require_frameworks();

    let ring = StatefulRing::start(1, "--lease 10s --worker-timeout 6s", &gunicorn("--threads 3")).await;
    let job = json!({ "operation": "sleep", "body": { "seconds": 3600 }, "timeout": 0.5 });
    run(&ring, "a", json!({ "jobs": { "job": job } })).await;

    ring.node("w1").wait_log("cancelled or timed-out jobs may have taken all its threads", LIMIT).await;
}

#[tokio::test]
async fn a_failing_background_task_in_fastapi_does_not_end_the_next_job() {
    require_frameworks();

    let ring = StatefulRing::start(1, PATIENT, &uvicorn()).await;
    let job = json!({ "operation": "background" });
    run(&ring, "a", json!({ "jobs": { "first": job, "job": job } })).await;

    assert_eq!(ring.result_turn("w1", "a").await["result"], 1);
}

#[tokio::test]
async fn the_guides_worker_pays_for_an_order() {
    const PAYMENTS: &str = r#"
class payments:
    def charge(body, idempotency_key):
        return {"status": f"paid {body['cents']} for {idempotency_key}"}
"#;

    require_frameworks();

    let guide = std::fs::read_to_string(root().join("docs/guides/jobs.md")).unwrap();
    let blocks = guide.split("```").filter_map(|block| block.strip_prefix("python"));

    let mut ring = StatefulRing::new().await;
    std::fs::write(ring.folder_of("w1").join("app.py"), String::from_iter(blocks.chain([PAYMENTS]))).unwrap();
    ring.spawn(
        "w1",
        &format!("--partitions 1 {PATIENT}"),
        "python3 -m uvicorn --port $PORT --app-dir $CONTROL app:app",
    );
    ring.settled().await;

    ring.call("w1", "checkout", &json!({ "key": "order-7", "cents": 250 })).await;
    ring.wait_for_state("w1", "order-7", json!("paid 250 for order-7")).await;
}

#[tokio::test]
async fn a_streamed_job_that_raises_before_its_first_progress_fails_behind_fastapis_middleware() {
    require_frameworks();

    let ring = StatefulRing::start(1, PATIENT, &format!("env MIDDLEWARE=1 {}", uvicorn())).await;
    start_stream(&ring, "recovers", 0, 1).await;
    start_stream(&ring, "fails", 0, 2).await;

    assert_eq!(ring.result_turn("w1", "recovers").await["result"], 2);
    assert!(ring.result_turn("w1", "fails").await["error"].as_str().unwrap().starts_with("attempt 2 of 2 failed"));
}
