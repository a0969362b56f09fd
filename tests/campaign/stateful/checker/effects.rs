//! Checks that the effects of a key's committed runs, and the stream's messages for it, each happened exactly once.

use std::collections::{BTreeSet, HashSet};
use std::fmt::Debug;
use std::time::Duration;

use crate::history::nanos;
use crate::stateful::record::{Cause, Item, Recorded, Run, Tag};

/// A deadline is rounded, and converted between clocks when it moves to another node or through a file.
const TIMER_SLACK: Duration = Duration::from_millis(20);

/// The sends of a key's committed runs arrive once and in order. No other send even reaches a handler.
pub fn sends(recorded: &Recorded, key: usize) -> Vec<String> {
    let sent_by_key = |run: &Run| match run.cause {
        Cause::Send(item) if recorded.run(item.origin).is_none_or(|origin| origin.key == key) => Some(item),
        _ => None,
    };

    let mut wrong = Vec::new();
    for target in 0..recorded.states.len() {
        let mut expected = Vec::new();
        for run in recorded.committed(key) {
            let indexes = (0..run.effects.sends.len()).filter(|index| run.effects.sends[*index] == target);
            expected.extend(indexes.map(|index| Item { origin: run.tag, index }));
        }

        let found: Vec<_> = recorded.committed(target).filter_map(sent_by_key).collect();
        wrong.extend(once_in_order(&expected, &found));
    }

    let escaped = recorded.runs.iter().filter_map(sent_by_key).filter(|item| !recorded.is_committed(item.origin));
    wrong.extend(escaped.map(|item| format!("{item:?} was delivered for an uncommitted run")));
    wrong
}

/// Each timer of a committed run fires once, and not before its time.
pub fn timers(recorded: &Recorded, key: usize) -> Vec<String> {
    let mut wrong = Vec::new();
    let mut found = Vec::new();

    for run in recorded.committed(key) {
        let Cause::Timer { origin } = run.cause else { continue };
        found.push(origin);

        let due = recorded.run(origin).and_then(|set| Some(set.began + set.effects.timer_ms? * 1_000_000));
        if let Some(due) = due.filter(|due| run.began + nanos(TIMER_SLACK) < *due) {
            wrong.push(format!(
                "{origin} fired early, by {:?}, on {}",
                Duration::from_nanos(due - run.began),
                run.node
            ));
        }
    }

    let expected = tags(recorded, key, |run| run.effects.timer_ms.is_some());
    wrong.extend(once(&expected, &found));
    wrong
}

/// Only the jobs of committed runs start. Each has one result, which one of its own attempts has returned.
pub fn jobs(recorded: &Recorded, key: usize) -> Vec<String> {
    let expected = tags(recorded, key, |run| run.effects.job_ms.is_some());
    let mut wrong = Vec::new();
    let mut found = Vec::new();

    for job in recorded.job_runs.iter().filter(|job| recorded.run(job.origin).is_none_or(|origin| origin.key == key)) {
        if !expected.contains(&job.origin) {
            wrong.push(format!("{} ran on {} for an uncommitted run", job.origin, job.node));
        }
    }

    for run in recorded.committed(key) {
        let Cause::Result { origin, job_run } = run.cause else { continue };
        found.push(origin);

        if job_run.and_then(|index| recorded.job_runs.get(index)).is_none_or(|job| job.origin != origin) {
            wrong.push(format!("{origin} has a result that none of its attempts returned: {job_run:?}"));
        }
    }

    wrong.extend(once(&expected, &found));
    wrong
}

/// The key's messages take effect once, in stream order.
pub fn consumed(recorded: &Recorded, key: usize) -> Vec<String> {
    let sequence = |run: &Run| if let Cause::Message { sequence, .. } = run.cause { Some(sequence) } else { None };
    let expected: Vec<_> =
        recorded.inputs.iter().filter(|input| input.key == key).map(|input| input.sequence).collect();
    let found: Vec<_> = recorded.committed(key).filter_map(sequence).collect();

    once_in_order(&expected, &found)
}

/// The stream has the messages of the committed runs, in order, and no others. A repeat must have the same ID.
pub fn published(recorded: &Recorded, key: usize) -> Vec<String> {
    let items = |run: &Run| {
        let origin = run.tag;
        (0..run.effects.publishes).map(move |index| Item { origin, index })
    };
    let expected: Vec<_> = recorded.committed(key).flat_map(items).collect();

    let mut ids = HashSet::new();
    let firsts = recorded.outputs.iter().filter(|output| output.key == key && ids.insert(&output.id));
    let found: Vec<_> = firsts.map(|output| output.item).collect();

    once_in_order(&expected, &found)
}

fn tags(recorded: &Recorded, key: usize, has_effect: fn(&Run) -> bool) -> Vec<Tag> {
    recorded.committed(key).filter(|run| has_effect(run)).map(|run| run.tag).collect()
}

fn once<T: Ord + Debug>(expected: &[T], found: &[T]) -> Vec<String> {
    let expected: BTreeSet<_> = expected.iter().collect();
    let mut seen = BTreeSet::new();
    let mut wrong = Vec::new();

    for item in found {
        if !seen.insert(item) {
            wrong.push(format!("{item:?} took effect twice"));
        } else if !expected.contains(item) {
            wrong.push(format!("{item:?} has no committed cause"));
        }
    }

    wrong.extend(expected.difference(&seen).map(|item| format!("{item:?} is missing")));
    wrong
}

fn once_in_order<T: Ord + Debug>(expected: &[T], found: &[T]) -> Vec<String> {
    let wrong = once(expected, found);
    if !wrong.is_empty() {
        return wrong;
    }

    let swapped = expected.iter().zip(found).find(|(expected, found)| expected != found);
    swapped.map(|(expected, found)| format!("{found:?} overtook {expected:?}")).into_iter().collect()
}
