//! Checks the events that one watcher received against the writes that callers made.

use std::collections::BTreeMap;

use nats_ring::cache::Version;

use crate::checks::Violation;
use crate::history::{Action, Event, History, Operation};
use crate::request::Command;
use crate::scenario::{Feature, Mode, Scenario};

/// The longest time from a crash until a watcher is told of a possible gap.
pub(crate) const GAP_NOTICE_MS: u64 = 5000;
/// A node that crashes may not have published the writes of its last moments.
const UNPUBLISHED_MS: u64 = 50;

struct Change<'a> {
    kind: &'a str,
    version: Version,
    tags: &'a [String],
}

pub(crate) fn check(scenario: &Scenario, history: &History, events: &[(u64, Event)]) -> Vec<Violation> {
    let mut violations = Vec::new();
    for crash in &history.crashes {
        let in_time = crash.at_ms..=crash.at_ms + GAP_NOTICE_MS;
        if !events.iter().any(|(ms, event)| *event == Event::Missed && in_time.contains(ms)) {
            violations.push(Violation::new("gap-not-reported", format!("after the crash at {}", crash.at_ms)));
        }
    }

    let mut changes: BTreeMap<&str, Vec<Change<'_>>> =
        history.operations.iter().filter_map(Operation::key).map(|key| (key, Vec::new())).collect();
    for (_, event) in events {
        let Event::Changed { kind, key, version, tags } = event else { continue };

        // A renewal need not have a version of its own.
        if kind == "touch" && tags.iter().any(|tag| tag == "ring:sliding") {
            continue;
        }

        let earlier = changes.entry(key).or_default();
        if earlier.last().is_some_and(|last| last.version >= *version) {
            violations.push(Violation::new("event-out-of-order", format!("{kind} {key} {version}")));
        }

        earlier.push(Change { kind, version: *version, tags });
    }

    let is_certain = |done: &&Operation| {
        done.outcome.is_ok() && history.crash_during(done.start.ms, done.end.ms + UNPUBLISHED_MS).is_none()
    };

    let certain: Vec<_> = history.operations.iter().filter(is_certain).collect();
    for operation in certain.iter().filter(|done| matches!(done.action, Action::Invalidate(_))) {
        if !events.iter().any(|(ms, event)| *event == Event::Invalidated && *ms >= operation.start.ms) {
            violations.push(Violation::new("event-lost", operation));
        }
    }

    for (key, changes) in changes {
        let operations: Vec<_> = certain.iter().copied().filter(|done| done.key() == Some(key)).collect();

        // Loads, rejections and writes with an unknown outcome cause events that no response accounts for.
        let is_complete = scenario.mode_of(key) == Mode::None && !scenario.has(Feature::Crashes);
        violations.extend(check_key(key, &operations, &changes, is_complete));
    }

    violations
}

fn check_key(key: &str, operations: &[&Operation], changes: &[Change<'_>], is_complete: bool) -> Option<Violation> {
    let mut versions = Vec::new();
    let mut unversioned_writes = 0;
    let mut min_deletes = 0;
    let mut max_deletes = 0;

    for operation in operations {
        let Some(request) = operation.request() else { continue };
        let Ok(response) = &operation.outcome else { continue };

        let kind = match request.command {
            command if command.removes() => {
                min_deletes += usize::from(response.existed == Some(true));
                max_deletes += usize::from(response.existed != Some(false));
                continue;
            }
            Command::GetOrSet if response.existed == Some(true) => continue,
            Command::Touch | Command::GetAndTouch => "touch",
            // It reports the entry's version even if there was no TTL to remove.
            Command::Persist => {
                versions.extend(response.version);
                continue;
            }
            command if command.takes_value() || command == Command::Incr => "set",
            _ => continue,
        };

        let Some(version) = response.version else {
            unversioned_writes += usize::from(kind == "set");
            continue;
        };

        versions.push(version);
        let Some(change) = changes.iter().find(|change| change.version == version) else {
            return Some(Violation::new("event-lost", operation));
        };

        let own_tags = change.tags.iter().filter(|tag| *tag != "ring:sliding");
        if change.kind != kind || (request.command == Command::Set && !own_tags.eq(&request.tags)) {
            return Some(Violation::new("wrong-event", format!("{} {:?} for {operation}", change.kind, change.tags)));
        }
    }

    let deletes = changes.iter().filter(|change| change.kind == "delete").count();
    if deletes < min_deletes {
        return Some(Violation::new("event-lost", format!("{deletes} events for {min_deletes} deletes of {key}")));
    }

    let unexplained = changes.iter().filter(|change| change.kind != "delete" && !versions.contains(&change.version));
    (is_complete && (deletes > max_deletes || unexplained.count() > unversioned_writes))
        .then(|| Violation::new("event-without-write", key))
}
