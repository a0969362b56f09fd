//! Jobs: their attempts, limits and progress, and what an operator sees. The simulation covers faults.

use std::time::Duration;

use futures::StreamExt;
use nats_ring::internals::rpc::traced;
use nats_ring::state::{EventKind, JobReport, JobStage, ReplyEvent};
use serde_json::{Value, json};

use super::fixture::{Fixture, MILLISECOND, RESULT, SECOND, THREE, WORK_LIMIT, assert_fails};
use super::sends::failing_keys;

const KEY: &str = "key";
const HOUR_MS: u64 = 3_600_000;

pub(super) async fn start_job(fixture: &Fixture, key: &str, name: &str, script: Value) {
    fixture.run(key, json!({"jobs": [[name, script]]})).await.unwrap();
}

pub(super) async fn jobs_of(fixture: &Fixture, key: &str) -> Vec<JobReport> {
    fixture.client().inspect(key).await.unwrap().jobs
}

/// The result or error of each job of the key, as `name=text`.
pub(super) async fn results_of(fixture: &Fixture, key: &str) -> Vec<String> {
    let results = fixture.account(key).await.results.into_iter();

    results.map(|(name, Ok(text) | Err(text))| format!("{name}={text}")).collect()
}

pub(super) fn gaps_between_runs(fixture: &Fixture, label: &str) -> Vec<Duration> {
    fixture.handler.runs(label).windows(2).map(|pair| pair[1].at.since(pair[0].at)).collect()
}

#[tokio::test(start_paused = true)]
async fn a_long_job_holds_no_key_and_its_result_arrives_once_in_its_trace() {
    const TRACE: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    let fixture = Fixture::three_nodes().await;
    traced(Some(TRACE.to_owned()), start_job(&fixture, KEY, "pay", json!({"label": "job", "sleep_ms": 120_000}))).await;

    assert_eq!(fixture.add(KEY).await, 1);
    fixture.ring.advance(SECOND * 119).await;
    assert_eq!(jobs_of(&fixture, KEY).await[0].stage, JobStage::Running);

    fixture.ring.advance(SECOND * 60).await;
    assert_eq!(results_of(&fixture, KEY).await, ["pay=1"]);
    assert_eq!(jobs_of(&fixture, KEY).await, []);

    let runs = [fixture.handler.runs("job"), fixture.handler.runs(RESULT)].concat();
    assert_eq!(Vec::from_iter(runs.iter().map(|run| run.trace.as_deref())), [Some(TRACE); 2]);
    assert_ne!(runs[0].id, runs[1].id);
}

#[tokio::test(start_paused = true)]
async fn a_failing_job_is_retried_with_backoff_and_one_id_and_ends_with_its_last_error() {
    let fixture = Fixture::three_nodes().await;
    start_job(&fixture, KEY, "pay", json!({"label": "job", "failures": 99})).await;
    fixture.ring.advance(SECOND * 5).await;

    let [job] = &jobs_of(&fixture, KEY).await[..] else { panic!() };
    assert_eq!((job.stage, job.attempts), (JobStage::Waiting, 3));
    assert_eq!(job.last_error.as_deref(), Some("the bank is closed"));
    assert_eq!(failing_keys(&fixture).await, [KEY]);

    fixture.ring.advance(SECOND * 400).await;
    assert_eq!(results_of(&fixture, KEY).await, ["pay=attempt 10 of 10 failed: the bank is closed"]);
    assert!(fixture.handler.runs("job").windows(2).all(|pair| pair[0].id == pair[1].id));

    let gaps = gaps_between_runs(&fixture, "job");
    assert_eq!(gaps.len(), 9);

    for (gap, seconds) in gaps.into_iter().zip([1, 2, 4, 8, 16, 32, 60, 60, 60]) {
        assert!((SECOND * seconds..SECOND * seconds * 5 / 4 + MILLISECOND * 50).contains(&gap), "{gap:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_delay_that_a_job_asks_for_and_its_failures_outlast_a_crash() {
    let fixture = Fixture::three_nodes().await;
    start_job(&fixture, KEY, "pay", json!({"label": "job", "failures": 1, "retry_after_ms": 600_000})).await;
    fixture.ring.advance(SECOND).await;

    fixture.crash_owner(KEY).await;
    fixture.ring.advance(SECOND * 700).await;

    assert_eq!(results_of(&fixture, KEY).await, ["pay=2"]);
    assert!(gaps_between_runs(&fixture, "job")[0] >= SECOND * 600);
}

#[tokio::test(start_paused = true)]
async fn a_timeout_a_panic_and_a_result_that_is_too_large_each_give_their_cause() {
    let fixture = Fixture::three_nodes().await;

    for (key, script, cause) in [
        ("slow", json!({"attempts": 2, "timeout_ms": 500, "sleep_ms": 501}), "2 of 2 failed: the job did not finish"),
        ("buggy", json!({"attempts": 1, "panics": true}), "the handler panicked"),
        ("large", json!({"label": "large", "result_padding_bytes": 768 * 1024}), "the result is too large"),
    ] {
        start_job(&fixture, key, "job", script).await;
        fixture.ring.advance(SECOND * 5).await;

        let results = results_of(&fixture, key).await;
        assert!(results.len() == 1 && results[0].contains(cause), "{results:?}");
    }

    assert_eq!(fixture.handler.runs("large").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn without_a_grace_a_drain_does_not_wait_for_a_job_and_no_interruption_counts_as_an_attempt() {
    let fixture = Fixture::new(1);
    fixture.start_with(&THREE, |service| service.job_grace(Duration::ZERO)).await;

    start_job(&fixture, KEY, "pay", json!({"label": "job", "attempts": 1, "sleep_ms": 200_000})).await;
    fixture.ring.advance(SECOND).await;

    let started_at = fixture.ring.elapsed();
    fixture.ring.leave(&fixture.owner(KEY)).await.unwrap();
    assert!(fixture.ring.elapsed() - started_at < SECOND * 5);

    fixture.ring.settled().await;
    fixture.ring.advance(SECOND).await;
    assert_eq!(fixture.handler.running_jobs(), 1);

    fixture.crash_owner(KEY).await;
    fixture.ring.advance(SECOND * 210).await;

    assert_eq!(results_of(&fixture, KEY).await, ["pay=1"]);
    assert_eq!(fixture.handler.runs("job").len(), 3);
}

#[tokio::test(start_paused = true)]
async fn each_way_to_cancel_ends_a_running_attempt_and_drops_a_finished_result() {
    let fixture = Fixture::three_nodes().await;
    let replacement = json!({"jobs": [["pay", {"operation": "other", "failures": 99, "retry_after_ms": HOUR_MS}]]});
    let scripts = [json!({"jobs": [["pay", null]]}), json!({"cancels_jobs": true}), replacement, Value::Null];

    for (number, script) in scripts.into_iter().enumerate() {
        for (sleep_ms, stage) in [(60_000, JobStage::Running), (0, JobStage::Finished)] {
            let key = &format!("{number}-{sleep_ms}");
            fixture.handler.set_fails_results(true);
            start_job(&fixture, key, "pay", json!({"sleep_ms": sleep_ms})).await;

            fixture.ring.advance(SECOND).await;
            assert_eq!(jobs_of(&fixture, key).await[0].stage, stage);

            match &script {
                Value::Null => assert!(fixture.client().delete(key).await.unwrap()),
                script => _ = fixture.run(key, script.clone()).await.unwrap(),
            }

            fixture.ring.advance(MILLISECOND * 50).await;
            assert_eq!(fixture.handler.running_jobs(), 0, "{key}");

            fixture.handler.set_fails_results(false);
            fixture.ring.advance(SECOND * 70).await;
            assert_eq!(results_of(&fixture, key).await, [""; 0], "{key}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_operation_runs_its_oldest_jobs_up_to_its_limit_and_delays_no_other() {
    let fixture = Fixture::new(8);
    fixture.start(&["a"]).await;

    let keys = Vec::from_iter((0..WORK_LIMIT * 3).map(|number| format!("k{number}")));
    for key in &keys {
        start_job(&fixture, key, "job", json!({"label": "work", "sleep_ms": 20_000})).await;
        fixture.ring.advance(MILLISECOND * 10).await;
    }

    start_job(&fixture, KEY, "job", json!({"operation": "other"})).await;
    fixture.ring.advance(SECOND * 15).await;
    assert_eq!(results_of(&fixture, KEY).await, ["job=1"]);
    assert_eq!(fixture.handler.running_jobs(), WORK_LIMIT);

    let counts = fixture.any_node().health().load[0].jobs["work"];
    assert_eq!((counts.running, counts.waiting), (4, 8));
    assert!((13_000..16_000).contains(&counts.oldest_wait_ms), "{counts:?}");

    fixture.ring.advance(SECOND * 30).await;
    assert_eq!(Vec::from_iter(fixture.handler.runs("work").into_iter().map(|run| run.key)), keys);
    assert!(!fixture.has_alert("cannot start"));
}

#[tokio::test(start_paused = true)]
async fn an_invalid_job_fails_its_turn_with_the_cause_and_changes_nothing() {
    let fixture = Fixture::three_nodes().await;
    let many = Value::from_iter((0..64).map(|number| json!([number.to_string(), {"sleep_ms": 200_000}])));

    for (job, code, cause) in [
        (json!(["", {}]), "internal", "expected 1 to 128 bytes"),
        (json!(["n".repeat(129), {}]), "internal", "expected 1 to 128 bytes"),
        (json!(["a", {"operation": "run"}]), "internal", r#"does not list 'run' under "jobs""#),
        (json!(["a", {"operation": "../health"}]), "internal", "letters, digits"),
        (json!(["a", {"timeout_ms": 0}]), "internal", "its timeout must be"),
        (json!(["a", {"timeout_ms": 24 * HOUR_MS + 1}]), "internal", "at most 86400 seconds"),
        (json!(["a", {"attempts": 0}]), "internal", "its attempts must be"),
        (json!(["a", {"padding": "x".repeat(768 * 1024)}]), "too_large", "over the limit"),
    ] {
        assert_fails(fixture.run(KEY, json!({"add": 1, "jobs": [["valid", {}], job]})).await, code, cause);
    }

    let read = fixture.any_node().call(KEY, "read", json!({"jobs": [["a", {}]]}).to_string()).await;
    assert_fails(read, "internal", "start or cancel a job");
    assert_eq!(fixture.client().get(KEY).await.unwrap(), None);

    fixture.run(KEY, json!({"jobs": many})).await.unwrap();
    assert_fails(fixture.run(KEY, json!({"jobs": [["a", {}]]})).await, "too_large", "65 jobs, over the limit of 64");
    fixture.run(KEY, json!({"jobs": [["0", null], ["1", {}], ["a", {}]]})).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn keys_that_have_only_jobs_are_listed_once_among_the_others() {
    let fixture = Fixture::three_nodes().await;
    let job = json!({"sleep_ms": 200_000});

    for (key, add) in [("a", None), ("aa", Some(1)), ("b", None), ("d", None)] {
        fixture.run(key, json!({"add": add, "jobs": [["x", job], ["y", job]]})).await.unwrap();
    }
    fixture.add("c").await;

    let mut keys = Vec::<String>::new();
    for expects_more in [true, true, true, true, false] {
        let page = fixture.client().list("", keys.last().map(String::as_str), 1).await.unwrap();

        assert_eq!(page.has_more, expects_more);
        keys.extend(page.keys.into_iter().map(|summary| summary.key));
    }

    assert_eq!(keys, ["a", "aa", "b", "c", "d"]);
}

#[tokio::test(start_paused = true)]
async fn a_job_waits_with_an_alert_for_an_owner_that_lacks_its_operation() {
    let fixture = Fixture::new(1);
    fixture.start_with(&["new"], |service| service.jobs([("fresh", 1)])).await;
    start_job(&fixture, KEY, "pay", json!({"operation": "fresh", "attempts": 1, "sleep_ms": 100_000})).await;

    fixture.start(&["old"]).await;
    fixture.ring.leave("new").await.unwrap();

    let cause = "the job 'pay' of key 'key' cannot start: the worker does not list 'fresh'";
    fixture.until("the alert", || fixture.has_alert(cause)).await;
    assert!(jobs_of(&fixture, KEY).await[0].obstacle.as_ref().unwrap().contains("'fresh'"));
    assert_eq!(failing_keys(&fixture).await, [KEY]);

    fixture.start_with(&["newer"], |service| service.jobs([("fresh", 1)])).await;
    fixture.ring.leave("old").await.unwrap();
    fixture.ring.advance(SECOND * 110).await;
    assert_eq!(results_of(&fixture, KEY).await, ["pay=1"]);
}

#[tokio::test(start_paused = true)]
async fn a_failing_result_is_retried_without_its_job_and_raises_an_alert_until_it_is_skipped() {
    let fixture = Fixture::three_nodes().await;
    fixture.handler.set_fails_results(true);
    start_job(&fixture, KEY, "z", json!({"label": "job"})).await;
    start_job(&fixture, KEY, "a", json!({"label": "job", "sleep_ms": 100})).await;

    fixture.until("the alert", || fixture.has_alert("the result of the job 'z' of key 'key' keeps failing")).await;
    assert_eq!(failing_keys(&fixture).await, [KEY]);

    let waiting = fixture.client().inspect(KEY).await.unwrap().waiting.remove(0);
    assert_eq!((waiting.kind, waiting.name.as_deref(), waiting.count), (EventKind::Result, Some("z"), 2));

    assert!(fixture.client().skip_message(KEY).await.unwrap());
    fixture.crash_owner(KEY).await;
    fixture.handler.set_fails_results(false);
    fixture.ring.advance(SECOND * 31).await;

    assert_eq!(results_of(&fixture, KEY).await, ["a=1"]);
    assert_eq!(fixture.handler.runs("job").len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_full_partition_stores_outcomes_and_starts_no_attempt_until_their_results_have_made_room() {
    let fixture = Fixture::new(1);
    fixture.start_with(&THREE, |service| service.quota(64 * 1024)).await;
    fixture.handler.set_fails_results(true);

    let script = json!({"label": "job", "sleep_ms": 1000, "result_padding_bytes": 100_000});
    let keys = Vec::from_iter((0..WORK_LIMIT * 3).map(|number| format!("k{number}")));
    for key in &keys {
        start_job(&fixture, key, "job", script.clone()).await;
    }

    fixture.until("the alert", || fixture.has_alert("for jobs); let the jobs and their results finish")).await;
    assert_eq!(fixture.handler.runs("job").len(), WORK_LIMIT);
    assert!(jobs_of(&fixture, &keys[WORK_LIMIT]).await[0].obstacle.as_ref().unwrap().contains("is full"));

    fixture.handler.set_fails_results(false);
    fixture.ring.advance(SECOND * 60).await;

    assert_eq!(fixture.handler.runs("job").len(), keys.len());
    for key in &keys {
        assert_eq!(results_of(&fixture, key).await, ["job=1"], "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_result_can_grow_its_key_while_the_keys_later_results_fill_the_partition() {
    let fixture = Fixture::new(1);
    fixture.start_with(&THREE, |service| service.quota(64 * 1024)).await;
    fixture.handler.set_fails_results(true);

    start_job(&fixture, KEY, "first", json!({"state_padding_bytes": 10_000})).await;
    start_job(&fixture, KEY, "second", json!({"sleep_ms": 100, "result_padding_bytes": 100_000})).await;
    fixture.ring.advance(SECOND).await;

    fixture.handler.set_fails_results(false);
    fixture.ring.advance(SECOND * 60).await;
    assert_eq!(results_of(&fixture, KEY).await, ["first=1", "second=1"]);
}

#[tokio::test(start_paused = true)]
async fn old_replies_make_room_for_an_attempt_when_progress_has_filled_the_partition() {
    let fixture = Fixture::new(1);
    fixture.start_with(&THREE, |service| service.quota(64 * 1024)).await;
    fixture.run_as("large", "caller", json!({"add": 1, "reply_padding_bytes": 40_000})).await.unwrap();

    start_job(&fixture, "streams", "job", json!({"progress_bytes": 40_000, "sleep_ms": 250_000})).await;
    start_job(&fixture, KEY, "job", json!({"failures": 1, "retry_after_ms": 90_000})).await;

    fixture.ring.advance(SECOND * 110).await;
    assert_eq!(results_of(&fixture, KEY).await, ["job=2"]);
}

#[tokio::test(start_paused = true)]
async fn the_jobs_of_one_key_leave_room_for_other_keys_and_a_partition_full_of_failing_jobs_drains() {
    let fixture = Fixture::new(1);
    fixture.start_with(&THREE, |service| service.quota(32 * 1024)).await;
    let start =
        async |key: &str, name: usize| fixture.run(key, json!({"jobs": [[name.to_string(), {"failures": 3}]]})).await;

    let mut started = 0;
    while start("greedy", started).await.is_ok() {
        started += 1;
    }
    assert_fails(
        start("greedy", started).await,
        "overloaded",
        "bytes of jobs, which is more than partition 0 has free",
    );

    let mut others = 0;
    while start(&format!("k{others}"), 0).await.is_ok() {
        others += 1;
    }
    assert!(started > 10 && others + 2 >= started, "{started} and {others}");

    fixture.ring.advance(SECOND * 20).await;
    assert_eq!(results_of(&fixture, "greedy").await.len(), started);
}

#[tokio::test(start_paused = true)]
async fn a_job_that_a_send_has_started_beyond_the_reserve_runs_even_at_the_next_owner() {
    let large_job = json!({"jobs": [["job", {"sleep_ms": 5000, "padding": "x".repeat(30_000)}]]});
    let large_state = json!({"padding_bytes": 30_000, "jobs": [["job", {"sleep_ms": 5000}]]});

    for script in [large_job, large_state] {
        let fixture = Fixture::new(1);
        fixture.start_with(&THREE, |service| service.quota(64_000)).await;
        fixture.run("ballast", json!({"padding_bytes": 63_000})).await.unwrap();
        assert_fails(fixture.run(KEY, script.clone()).await, "overloaded", "has no room");

        fixture.run("sender", json!({"send": [[KEY, "run", script]]})).await.unwrap();
        fixture.ring.advance(SECOND).await;
        assert_eq!(fixture.handler.running_jobs(), 1);

        fixture.crash_owner(KEY).await;
        fixture.ring.advance(SECOND * 10).await;
        assert_eq!(results_of(&fixture, KEY).await, ["job=1"]);
    }
}

#[tokio::test(start_paused = true)]
async fn results_that_are_passed_on_to_failing_jobs_stay_near_the_quota_and_drain_afterwards() {
    pass_results_on_to("other").await;
}

#[tokio::test(start_paused = true)]
async fn small_jobs_without_room_do_not_block_the_large_jobs_of_their_operation() {
    pass_results_on_to("work").await;
}

/// Small jobs of the operation `work` pass large results on to jobs that fail at first.
async fn pass_results_on_to(operation: &str) {
    const KEYS: usize = 100;
    const QUOTA_BYTES: usize = 200_000;
    const RESULT_BYTES: usize = 20_000;

    let fixture = Fixture::new(1);
    fixture.start_with(&["a"], |service| service.quota(QUOTA_BYTES as u64)).await;

    let upload = json!({"operation": operation, "failures": 1, "retry_after_ms": 100_000});
    let render = json!({"label": "render", "sleep_ms": 1000, "result_padding_bytes": RESULT_BYTES, "next": upload});
    for key in 0..KEYS {
        start_job(&fixture, &format!("key-{key}"), "job", render.clone()).await;
    }

    fixture.ring.advance(SECOND * 90).await;
    let rendered = fixture.handler.runs("render").len();
    assert!(rendered <= 2 * QUOTA_BYTES / RESULT_BYTES + WORK_LIMIT, "{rendered} results are stored");

    fixture.ring.advance(SECOND * 1500).await;
    assert_eq!(results_of(&fixture, &format!("key-{}", KEYS - 1)).await, ["job=1", "next=2"]);
}

#[tokio::test(start_paused = true)]
async fn results_that_each_start_two_jobs_of_their_size_drain() {
    const KEYS: usize = 60;

    let fixture = Fixture::new(1);
    fixture.start_with(&["a"], |service| service.quota(200_000)).await;

    let store = json!({"operation": "other", "sleep_ms": 200});
    let fetch = json!({
        "operation": "other", "sleep_ms": 1000, "result_padding_bytes": 10_000, "next": store, "has_second_next": true,
    });
    for key in 0..KEYS {
        start_job(&fixture, &format!("key-{key}"), "job", fetch.clone()).await;
    }

    fixture.ring.advance(SECOND * 600).await;
    for key in 0..KEYS {
        assert_eq!(results_of(&fixture, &format!("key-{key}")).await.len(), 3, "key-{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn results_that_wait_in_the_state_for_a_small_job_drain_and_the_alert_names_the_keys_that_go_first() {
    const KEYS: usize = 40;
    const RESULT_BYTES: usize = 20_000;

    let fixture = Fixture::new(1);
    fixture.start_with(&["a"], |service| service.quota(200_000)).await;

    let store = json!({"operation": "other", "failures": 1, "retry_after_ms": 60_000, "state_padding_bytes": 0});
    let fetch = json!({
        "sleep_ms": 1000, "result_padding_bytes": RESULT_BYTES, "state_padding_bytes": RESULT_BYTES,
        "next": store, "has_small_next": true,
    });
    for key in 0..KEYS {
        start_job(&fixture, &format!("key-{key}"), "job", fetch.clone()).await;
    }

    fixture.until("the alert", || fixture.has_alert("cannot start: the keys 'key-")).await;

    fixture.ring.advance(SECOND * 600).await;
    for key in 0..KEYS {
        assert_eq!(results_of(&fixture, &format!("key-{key}")).await, ["job=1", "next=2"], "key-{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn chains_whose_results_grow_stay_near_the_quota_and_drain() {
    const KEYS: usize = 40;
    const STEPS: usize = 15;
    const QUOTA_BYTES: usize = 200_000;

    let fixture = Fixture::new(1);
    fixture.start_with(&["a"], |service| service.quota(QUOTA_BYTES as u64)).await;

    // Each result is a tenth larger than the one before, so that all keys together would need 3.6 times the quota.
    let result_bytes = |step: usize| (4000.0 * 1.1_f64.powi(step as i32)) as usize;
    let chain = (0..=STEPS).rev().fold(Value::Null, |next, step| {
        json!({"label": step.to_string(), "sleep_ms": 1000, "result_padding_bytes": result_bytes(step), "next": next})
    });
    for key in 0..KEYS {
        start_job(&fixture, &format!("key-{key}"), "job", chain.clone()).await;
    }

    // A key whose step has started holds at least the result of the step before.
    let started = |step: usize| fixture.handler.runs(&step.to_string()).len();
    let held_bytes = || (1..STEPS).map(|step| (started(step) - started(step + 1)) * result_bytes(step - 1)).sum();

    for _ in 0..600 {
        fixture.ring.advance(SECOND).await;

        let held_bytes: usize = held_bytes();
        assert!(held_bytes <= 2 * QUOTA_BYTES, "{held_bytes} bytes");
    }

    assert_eq!(started(STEPS), KEYS);
}

#[tokio::test(start_paused = true)]
async fn a_partition_whose_sends_have_used_up_the_reserve_still_takes_one_job_at_a_time() {
    let fixture = Fixture::new(1);
    fixture.start_with(&["a"], |service| service.quota(64_000)).await;

    let job = json!({"jobs": [["job", {"label": "job", "sleep_ms": 10_000}]]});
    fixture.run("sender", json!({"send": [["ballast", "run", {"padding_bytes": 71_000}]]})).await.unwrap();
    fixture.ring.advance(SECOND).await;

    fixture.run("sender", json!({"send": [["x", "run", job], ["y", "run", job]]})).await.unwrap();
    fixture.ring.advance(SECOND * 5).await;
    assert_eq!(fixture.handler.runs("job").len(), 1);

    fixture.ring.advance(SECOND * 60).await;
    assert_eq!([results_of(&fixture, "x").await, results_of(&fixture, "y").await], [["job=1"]; 2]);
}

#[tokio::test(start_paused = true)]
async fn only_reads_see_progress_and_a_watch_gets_the_latest_at_most_twenty_times_a_second() {
    let fixture = Fixture::three_nodes().await;
    let shows = json!({"shows_progress_of": "answer"});
    let mut replies = fixture.client().watch(KEY, "read", shows.to_string()).await.unwrap();

    let script = json!({"steps": 1000, "progress_bytes": 64 * 1024, "sleep_ms": 5000});
    start_job(&fixture, KEY, "answer", script).await;
    let started_at = fixture.ring.elapsed();

    let mut seen = Vec::new();
    while seen.last() != Some(&1000) {
        let event = tokio::time::timeout(SECOND, replies.next()).await.unwrap();
        let Some(ReplyEvent::Reply(reply)) = event else { panic!("{event:?}") };

        seen.push(serde_json::from_slice::<i64>(&reply).unwrap());
    }

    let intervals = ((fixture.ring.elapsed() - started_at).as_millis() / 50) as usize;
    seen.retain(|step| *step > 0);
    assert!(seen.is_sorted() && (intervals - 2..=intervals + 1).contains(&seen.len()), "{intervals}: {seen:?}");

    // By now the job has reported a progress that is too large.
    fixture.ring.advance(SECOND * 2).await;
    assert_eq!(jobs_of(&fixture, KEY).await[0].progress.as_deref(), Some("1000"));
    assert_eq!(fixture.run(KEY, shows).await.unwrap(), 0);

    let last = tokio::time::timeout(SECOND * 5, replies.next()).await.unwrap();
    assert_eq!(last, Some(ReplyEvent::Reply("-1".into())));
}

#[tokio::test(start_paused = true)]
async fn an_operator_ends_a_running_or_waiting_job_with_an_error_and_only_that_one() {
    let fixture = Fixture::three_nodes().await;
    let client = fixture.client();

    start_job(&fixture, KEY, "running", json!({"sleep_ms": HOUR_MS, "timeout_ms": HOUR_MS})).await;
    start_job(&fixture, KEY, "waiting", json!({"failures": 1, "retry_after_ms": HOUR_MS})).await;
    start_job(&fixture, KEY, "other", json!({"sleep_ms": 10_000})).await;
    fixture.ring.advance(SECOND).await;

    for name in ["running", "waiting"] {
        assert!(client.cancel_job(KEY, name).await.unwrap());
    }

    assert!(!client.cancel_job(KEY, "unknown").await.unwrap());
    fixture.ring.advance(SECOND).await;
    assert_eq!(fixture.handler.running_jobs(), 1);

    fixture.handler.set_fails_results(true);
    fixture.ring.advance(SECOND * 10).await;
    assert!(!client.cancel_job(KEY, "other").await.unwrap(), "it has finished");

    fixture.handler.set_fails_results(false);
    fixture.ring.advance(SECOND * 40).await;

    let cancelled = ["running", "waiting"].map(|name| format!("{name}=an operator has cancelled the job"));
    assert_eq!(results_of(&fixture, KEY).await, [&cancelled[0], &cancelled[1], "other=1"]);
}

#[tokio::test(start_paused = true)]
async fn an_operator_runs_a_waiting_job_now_and_it_keeps_its_failures() {
    let fixture = Fixture::three_nodes().await;
    let script = json!({"label": "job", "failures": 1, "retry_after_ms": HOUR_MS, "sleep_ms": 2000});

    start_job(&fixture, KEY, "pay", script).await;
    fixture.ring.advance(SECOND).await;
    assert!(!fixture.client().retry_job(KEY, "pay").await.unwrap(), "it is running");

    fixture.ring.advance(SECOND * 5).await;
    assert!(fixture.client().retry_job(KEY, "pay").await.unwrap());

    fixture.ring.advance(SECOND * 3).await;
    assert_eq!(results_of(&fixture, KEY).await, ["pay=2"]);
}
