//! Injects known violations into the recording of a real stateful round, to prove that the checker detects them.
//!
//! A recording without a place for one of them fails the round too: its load has not exercised that check.

use super::checker::judge;
use super::record::{Cause, JobRun, Output, Recorded, Run, Tag};
use crate::history::{Action, Operation, Outcome};

/// A violation to inject.
struct Plant {
    /// The check that must report it.
    check: &'static str,
    /// Text that the report contains.
    found_as: &'static str,
    /// Returns `None` if the recording has no suitable place.
    put_into: fn(&mut Recorded) -> Option<()>,
}

const fn plant(check: &'static str, found_as: &'static str, put_into: fn(&mut Recorded) -> Option<()>) -> Plant {
    Plant { check, found_as, put_into }
}

const PLANTS: &[Plant] = &[
    plant("states", "does not follow", |recorded| swap(recorded, |_, _| true)),
    plant("calls", "is lost", |recorded| lose(recorded, acknowledged(recorded)?)),
    plant("calls", "twice", |recorded| repeat(recorded, acknowledged(recorded)?)),
    plant("calls", "was rejected", |recorded| respond(recorded, &Outcome::Ok { found: None })),
    plant("calls", "not executed", |recorded| respond(recorded, &Outcome::Fail("unavailable".to_owned()))),
    plant("replies", "uncommitted state", |recorded| lose(recorded, acknowledged(recorded)?)),
    plant("replies", "real-time order", stale_read),
    plant("replies", "real-time order", reorder_calls),
    plant("sends", "is missing", |recorded| lose(recorded, first(recorded, Run::is_send)?)),
    plant("sends", "twice", |recorded| repeat(recorded, first(recorded, Run::is_send)?)),
    plant("sends", "overtook", |recorded| swap(recorded, have_one_sender)),
    plant("sends", "uncommitted run", |recorded| lose(recorded, first(recorded, |run| !run.effects.sends.is_empty())?)),
    plant("timers", "is missing", |recorded| lose(recorded, first(recorded, Run::is_timer)?)),
    plant("timers", "twice", |recorded| repeat(recorded, first(recorded, Run::is_timer)?)),
    plant("timers", "no committed cause", |recorded| lose(recorded, first(recorded, sets_timer)?)),
    plant("timers", "fired early", early_timer),
    plant("jobs", "is missing", |recorded| lose(recorded, first(recorded, Run::is_result)?)),
    plant("jobs", "twice", |recorded| repeat(recorded, first(recorded, Run::is_result)?)),
    plant("jobs", "uncommitted run", uncommitted_job),
    plant("jobs", "none of its attempts", foreign_result),
    plant("watches", "uncommitted state", |recorded| lose(recorded, recorded.watched.last()?.last?)),
    plant("watches", "went back", watch_goes_back),
    plant("watches", "ended at", |recorded| repeat(recorded, recorded.watched.last()?.last?)),
    plant("consumed", "is missing", |recorded| lose(recorded, first(recorded, Run::is_message)?)),
    plant("consumed", "twice", |recorded| repeat(recorded, first(recorded, Run::is_message)?)),
    plant("consumed", "overtook", |recorded| swap(recorded, |one, other| one.is_message() && other.is_message())),
    plant("published", "is missing", lost_output),
    plant("published", "twice", output_with_new_id),
    plant("published", "no committed cause", |recorded| lose(recorded, recorded.outputs.first()?.item.origin)),
    plant("published", "overtook", reorder_outputs),
];

/// The number of violations that each round plants.
pub const PLANTED: usize = PLANTS.len();

/// Injects each violation separately into a recording that passes the checker. Returns an error for each one missed.
pub fn missed(recorded: &Recorded) -> Vec<String> {
    let miss = |Plant { check, found_as, put_into }: &Plant| {
        let mut planted = recorded.clone();
        if put_into(&mut planted).is_none() {
            return Some(format!("the history has no place to plant '{check}: {found_as}'"));
        }

        let said = judge(&planted);
        let is_found = said.iter().any(|why| why.starts_with(check) && why.contains(found_as));
        (!is_found).then(|| format!("the checker missed the planted '{check}: {found_as}', and said {said:?}"))
    };

    PLANTS.iter().filter_map(miss).collect()
}

fn sets_timer(run: &Run) -> bool {
    run.effects.timer_ms.is_some()
}

fn have_one_sender(one: &Run, other: &Run) -> bool {
    matches!((one.cause, other.cause), (Cause::Send(one), Cause::Send(other)) if one.origin == other.origin)
}

/// The first committed run that matches.
fn first(recorded: &Recorded, matches: fn(&Run) -> bool) -> Option<Tag> {
    recorded.all_committed().find(|run| matches(run)).map(|run| run.tag)
}

fn acknowledged_as(operation: &Operation) -> Option<Tag> {
    match (operation.action, &operation.outcome) {
        (Action::Call(_), Outcome::Ok { found }) => *found,
        _ => None,
    }
}

/// The run of the first acknowledged call.
fn acknowledged(recorded: &Recorded) -> Option<Tag> {
    recorded.operations.iter().find_map(acknowledged_as)
}

/// Removes a run from its key's final state.
fn lose(recorded: &mut Recorded, tag: Tag) -> Option<()> {
    let key = recorded.run(tag)?.key;
    recorded.states[key].retain(|other| *other != tag);
    Some(())
}

/// Commits a second run of the same turn.
fn repeat(recorded: &mut Recorded, tag: Tag) -> Option<()> {
    let mut run = recorded.run(tag)?.clone();
    run.tag = recorded.runs.len() as Tag;
    run.follows = recorded.states[run.key].last().copied();

    recorded.states[run.key].push(run.tag);
    recorded.runs.push(run);
    Some(())
}

/// Exchanges the first two matching runs of one key in its final state.
fn swap(recorded: &mut Recorded, are_pair: impl Fn(&Run, &Run) -> bool) -> Option<()> {
    let (one, other) = recorded.all_committed().find_map(|one| {
        let other = recorded.committed(one.key).find(|other| other.tag != one.tag && are_pair(one, other))?;
        Some((one, other))
    })?;

    let key = one.key;
    let one = recorded.prefix(key, Some(one.tag))? - 1;
    let other = recorded.prefix(key, Some(other.tag))? - 1;

    recorded.states[key].swap(one, other);
    Some(())
}

/// Gives every attempt at an acknowledged call this outcome instead.
fn respond(recorded: &mut Recorded, outcome: &Outcome) -> Option<()> {
    let call = recorded.operations.iter().find(|operation| acknowledged_as(operation).is_some())?.action;

    for attempt in recorded.operations.iter_mut().filter(|attempt| attempt.action == call) {
        attempt.outcome = outcome.clone();
    }

    Some(())
}

fn stale_read(recorded: &mut Recorded) -> Option<()> {
    let operations = &recorded.operations;
    let precedes = |call: &Operation, read: &Operation| {
        call.key == read.key && call.answered < read.asked && acknowledged_as(call).is_some()
    };

    let is_late_read =
        |read: &Operation| read.action == Action::Get && operations.iter().any(|call| precedes(call, read));
    let read = operations.iter().position(is_late_read)?;

    recorded.operations[read].outcome = Outcome::Ok { found: None };
    Some(())
}

/// Commits a call before another that had been acknowledged when it began.
fn reorder_calls(recorded: &mut Recorded) -> Option<()> {
    let operations = recorded.operations.clone();
    let acknowledged_first_attempt = |run: &Run| {
        let Cause::Call(call) = run.cause else { return None };
        let attempt = operations.iter().find(|attempt| attempt.action == Action::Call(call))?;

        acknowledged_as(attempt).map(|_| attempt)
    };

    swap(recorded, |one, other| {
        let attempts = acknowledged_first_attempt(one).zip(acknowledged_first_attempt(other));
        attempts.is_some_and(|(one, other)| one.answered < other.asked)
    })
}

fn early_timer(recorded: &mut Recorded) -> Option<()> {
    let fired = first(recorded, Run::is_timer)?;
    let Cause::Timer { origin } = recorded.run(fired)?.cause else { return None };

    recorded.runs[fired as usize].began = recorded.run(origin)?.began;
    Some(())
}

fn uncommitted_job(recorded: &mut Recorded) -> Option<()> {
    let run = recorded.runs.iter().find(|run| !recorded.is_committed(run.tag))?;

    recorded.job_runs.push(JobRun { origin: run.tag, node: run.node.clone() });
    Some(())
}

fn foreign_result(recorded: &mut Recorded) -> Option<()> {
    let tag = first(recorded, Run::is_result)?;
    let Cause::Result { origin, job_run } = &mut recorded.runs[tag as usize].cause else { return None };

    *job_run = Some(recorded.job_runs.iter().position(|job| job.origin != *origin)?);
    Some(())
}

/// Lets a watcher see the empty state just before its last reply, which it has also seen before.
fn watch_goes_back(recorded: &mut Recorded) -> Option<()> {
    let latest = recorded.watched.last()?.clone();
    let mut empty = latest.clone();
    empty.last.take()?;

    recorded.watched.extend([empty, latest]);
    Some(())
}

fn lost_output(recorded: &mut Recorded) -> Option<()> {
    let lost = recorded.outputs.first()?.item;
    recorded.outputs.retain(|output| output.item != lost);
    Some(())
}

fn output_with_new_id(recorded: &mut Recorded) -> Option<()> {
    let repeated = Output { id: "another".to_owned(), ..recorded.outputs.first()?.clone() };
    recorded.outputs.push(repeated);
    Some(())
}

fn reorder_outputs(recorded: &mut Recorded) -> Option<()> {
    let first = recorded.outputs.first()?;
    let second = recorded.outputs.iter().position(|output| output.key == first.key && output.item != first.item)?;

    recorded.outputs.swap(0, second);
    Some(())
}
