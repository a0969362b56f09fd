//! Uses every path, method, field and variant that release 0.7 added and documented. This file compiles only while all
//! of them exist with the same types.

use std::collections::BTreeMap;
use std::time::Duration;

use nats_ring::health::{JobCounts, NodeLoad};
use nats_ring::state::{EventKind, JobAttempt, JobError, JobReport, JobResult, JobStage, KeyReport, NewJob, PendingJob};
use nats_ring::state::{StateHandler, Stateful, Turn, WaitingWork};
use nats_ring::types::RequestId;
use nats_ring::{Bytes, ServiceError};

const SECOND: Duration = Duration::from_secs(1);

fn load(load: NodeLoad, counts: JobCounts) {
    let _: BTreeMap<String, JobCounts> = load.jobs;
    let _: [u64; 4] = [counts.finished, counts.oldest_wait_ms, counts.running, counts.waiting];
}

fn stateful<H: StateHandler>(stateful: Stateful<H>) -> Stateful<H> {
    stateful.background_concurrency(1_usize).jobs([("charge", 1_usize)])
}

async fn handler<H: StateHandler>(handler: H, turn: &mut Turn<H::State>, job: JobAttempt, result: JobResult) {
    let _: Result<Bytes, JobError> = handler.run_job(job).await;
    let _: Result<(), ServiceError> = handler.job_result(turn, result).await;
}

fn turn(turn: &mut Turn<i64>) {
    let _: &BTreeMap<String, PendingJob> = turn.jobs();

    turn.start_job("payment", NewJob::new("charge", "body").attempts(1_u32).timeout(SECOND));
    turn.start_job("payment", NewJob::new("charge", Bytes::new()));
    turn.cancel_job("payment");
    turn.cancel_jobs();
}

fn pending_job(job: PendingJob) {
    let _: &str = job.operation();
    let _: Option<&str> = job.progress();
}

fn job_attempt(job: JobAttempt) {
    let _: u32 = job.attempt();
    let _: &Bytes = job.body();
    let _: RequestId = job.id();
    let _: Result<i64, serde_json::Error> = job.json::<i64>();
    let _: [&str; 3] = [job.key(), job.name(), job.operation()];
    let _: Result<(), serde_json::Error> = job.set_progress("unsized");
    let _: Result<(), serde_json::Error> = job.set_progress(&1);
}

fn job_errors(cause: std::io::Error) {
    let _: JobError = JobError::from(cause);
    let _: String = JobError::new("busy").retry_after(SECOND).to_string();
}

fn job_result(result: JobResult) {
    let _: &Bytes = result.body();
    let _: Result<Result<i64, &str>, ServiceError> = result.json::<i64>();
    let _: [&str; 2] = [result.name(), result.operation()];
    let _: Result<&Bytes, &str> = result.outcome();
}

fn report(report: KeyReport, work: WaitingWork) {
    let _: bool = report.is_held_up();
    let _: Vec<JobReport> = report.jobs;
    let _: Option<String> = work.waits_for;
}

fn job_report(job: JobReport) {
    let _: u32 = job.attempts;
    let _: Option<String> = job.last_error;
    let _: String = job.name;
    let _: Duration = job.next_attempt;
    let _: Option<String> = job.obstacle;
    let _: String = job.operation;
    let _: Option<String> = job.progress;
    let _: JobStage = job.stage;
}

fn variants() {
    let _ = [JobStage::Finished, JobStage::Other, JobStage::Running, JobStage::Waiting];
    let _ = EventKind::Result;
}
