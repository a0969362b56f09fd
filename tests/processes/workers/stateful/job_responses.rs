//! Responses to jobs that are empty, too large, stalled or never begun.

use serde_json::json;

use super::fixture::{PATIENT, SCRIPTED, StatefulRing};
use crate::workers::fixture::LIMIT;

async fn start_ring(files: &[(&str, &str)], flags: &str) -> StatefulRing {
    let mut ring = StatefulRing::new().await;

    for (name, text) in files {
        std::fs::write(ring.folder_of("w1").join(name), text).unwrap();
    }

    ring.spawn("w1", &format!("--partitions 2 {PATIENT} {flags}"), SCRIPTED);
    ring.settled().await;
    ring
}

#[tokio::test]
async fn an_empty_stream_is_retried_and_an_empty_unstreamed_response_ends_the_job_with_an_error() {
    let ring = start_ring(&[("jobs", r#"{"work":10}"#)], "").await;
    let mut cases = vec![(json!({ "chunks": [], "chunked": false, "status": 204 }), 1)];

    for body in ["", "null", "{}", r#"{"progress":null,"result":null}"#] {
        let chunks = Vec::from_iter([body].into_iter().filter(|body| !body.is_empty()));

        cases.push((json!({ "chunks": chunks }), 2));
        cases.push((json!({ "chunks": chunks, "chunked": false, "headers": { "Content-Length": body.len() } }), 1));
    }

    for (number, (script, _)) in cases.iter().enumerate() {
        ring.start_job("w1", &number.to_string(), json!({ "body": script, "attempts": 2 })).await;
    }

    for (number, (script, runs)) in cases.iter().enumerate() {
        let key = number.to_string();
        let turn = ring.result_turn("w1", &key).await;

        assert!(turn["error"].as_str().is_some_and(|error| error.contains(r#"with {"result": null}"#)), "{turn}");
        assert_eq!(ring.recorded_ids("w1", &key).len(), *runs, "{script}");
    }
}

#[tokio::test]
async fn a_connection_that_the_worker_closes_when_it_is_reused_costs_no_attempt() {
    let ring = start_ring(&[("jobs", r#"{"work":1}"#)], "").await;
    let job = json!({ "operation": "work", "body": { "closes reused connection": true }, "attempts": 1 });

    // They start in the order of their names.
    ring.respond("w1", "a", &json!({ "jobs": { "a": job, "b": job, "c": job, "job": job } }).to_string()).await;
    ring.node("w1").wait_log("closing a reused connection", LIMIT).await;

    assert_eq!(ring.result_turn("w1", "a").await["result"]["attempt"], 1);
    assert_eq!(ring.recorded_ids("w1", "a").len(), 4);
}

#[cfg(target_os = "linux")]
mod memory {
    use super::*;

    const JOBS: usize = 200;
    /// `--memory`, and the documented margin.
    const PEAK_MAX_MIB: u64 = 64 + 64;

    /// Returns the errors of jobs that send the start of a field, and then stall.
    async fn stall_jobs(field: &str, bytes: usize, timeout_seconds: u64) -> Vec<String> {
        let ring = start_ring(&[("jobs", &format!(r#"{{"work":{JOBS}}}"#))], "--supervise false --memory 64MiB").await;
        let script = json!({ "chunks": [format!(r#"{{"{field}":"FILLER"#)], "filler": bytes, "sleep": 3600 });
        let job = json!({ "body": script, "attempts": 1, "timeout": timeout_seconds });

        for number in 0..JOBS {
            assert_eq!(ring.start_job("w1", &number.to_string(), job.clone()).await.status, 200);
        }

        let mut errors = Vec::new();
        for number in 0..JOBS {
            errors.push(ring.result_turn("w1", &number.to_string()).await["error"].as_str().unwrap().to_owned());
        }

        let status = std::fs::read_to_string(format!("/proc/{}/status", ring.node("w1").pid())).unwrap();
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        let peak_mib = peak.split_whitespace().next().unwrap().parse::<u64>().unwrap() / 1024;
        assert!(peak_mib <= PEAK_MAX_MIB, "{peak_mib} MiB");

        errors
    }

    #[tokio::test]
    async fn results_over_the_limit_are_rejected_before_their_end() {
        for error in stall_jobs("result", 2_000_000, 3600).await {
            assert!(error.starts_with("the result is too large: it has at least "), "{error}");
        }
    }

    #[tokio::test]
    async fn progress_over_the_limit_is_not_kept() {
        for error in stall_jobs("progress", 2_000_000, 20).await {
            assert!(error.contains("bytes, over the limit of 65536 bytes"), "{error}");
        }
    }

    #[tokio::test]
    async fn stalled_results_within_the_limit_give_way_to_others() {
        let errors = stall_jobs("result", 700_000, 20).await;

        assert!(errors.iter().any(|error| error.contains("while other jobs needed that memory")), "{errors:?}");
    }
}
