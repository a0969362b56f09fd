//! The JSON form of a stateful ring's keys, which HTTP and the command line share.

use std::time::Duration;

use serde_json::{Value, json};

use crate::state::{JobReport, KeyReport, KeySummary, TurnSummary, WaitingWork};

fn seconds(timer: Option<Duration>) -> Value {
    json!(timer.map(|remaining| remaining.as_millis() as f64 / 1000.0))
}

pub(crate) fn summary(summary: &KeySummary) -> Value {
    json!({ "key": summary.key, "state_bytes": summary.state_bytes, "timer": seconds(summary.timer) })
}

fn waiting_work(work: &WaitingWork) -> Value {
    json!({
        "kind": work.kind,
        "name": work.name,
        "peer": work.peer,
        "sequence": work.sequence,
        "count": work.count,
        "attempts": work.attempts,
        "last_error": work.last_error,
        "next_attempt": seconds(Some(work.next_attempt)),
        "waits_for": work.waits_for,
    })
}

fn job(job: &JobReport) -> Value {
    json!({
        "name": job.name,
        "operation": job.operation,
        "stage": job.stage,
        "attempts": job.attempts,
        "last_error": job.last_error,
        "next_attempt": seconds(Some(job.next_attempt)),
        "obstacle": job.obstacle,
        "progress": job.progress,
    })
}

fn turn(turn: &TurnSummary) -> Value {
    json!({
        "kind": turn.kind,
        "name": turn.name,
        "peer": turn.peer,
        "sequence": turn.sequence,
        "attempt": turn.attempt,
        "outcome": turn.outcome,
        "age": seconds(Some(turn.age)),
        "duration": turn.duration.as_micros() as f64 / 1e6,
    })
}

/// `None` if the key has no data, and no work that fails or is held up.
///
/// The state is inserted as text, so that its numbers are not rounded. The web UI relies on it being the last field.
pub(crate) fn key_report(key: &str, report: &KeyReport) -> Option<String> {
    let held = report.held.as_ref();
    if held.is_none() && !report.is_failing() && !report.is_held_up() {
        return None;
    }

    let key = Value::from(key);
    let waiting = Value::from_iter(report.waiting.iter().map(waiting_work));
    let jobs = Value::from_iter(report.jobs.iter().map(job));
    let turns = Value::from_iter(report.turns.iter().map(turn));
    let timers = Value::from_iter(report.timers.iter().map(|(name, delay)| (name.clone(), seconds(Some(*delay)))));

    let timer = seconds(held.and_then(|held| held.timer));
    let pending_messages = held.map_or(0, |held| held.pending_messages);
    let state = held.and_then(|held| held.state.as_deref()).unwrap_or("null");
    let data = format!(r#""timer":{timer},"pending_messages":{pending_messages},"state":{state}"#);

    Some(format!(r#"{{"key":{key},"jobs":{jobs},"waiting":{waiting},"turns":{turns},"timers":{timers},{data}}}"#))
}
