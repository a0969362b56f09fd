//! Checks a history against the model, and names each violation.

use std::collections::BTreeSet;

use crate::database::initial_row;
use crate::events;
use crate::front::Front;
use crate::history::{Action, History, Operation};
use crate::linearize::{Refutation, linearize};
use crate::reference::{Model, State};
use crate::request::{Command, Precondition, Request};
use crate::scenario::{Feature, Mode, Scenario};

/// How long after a failover a waiting request may still fail.
const FAILOVER_GRACE_MS: u64 = 500;

#[derive(Debug, Clone)]
pub(crate) struct Violation {
    pub(crate) kind: &'static str,
    pub(crate) detail: String,
}

impl Violation {
    pub(crate) fn new(kind: &'static str, detail: impl ToString) -> Self {
        Self { kind, detail: detail.to_string() }
    }
}

pub(crate) fn check(scenario: &Scenario, history: &History) -> Vec<Violation> {
    let mut violations: Vec<_> = history.operations.iter().filter_map(|done| check_failure(history, done)).collect();
    let keys: BTreeSet<_> = history.operations.iter().filter_map(Operation::key).collect();
    violations.extend(keys.into_iter().filter_map(|key| check_key(scenario, history, key)));

    for key in history.rejected_keys.iter().filter(|key| !requests(history, key).any(Request::may_be_forbidden)) {
        violations.push(Violation::new("valid-write-rejected", format!("{key} is listed as rejected")));
    }

    if history.has_unflushed_writes {
        violations.push(Violation::new("writes-never-flushed", "writes are still pending"));
    }

    for events in &history.watchers {
        violations.extend(events::check(scenario, history, events));
    }

    violations
}

fn requests<'a>(history: &'a History, key: &'a str) -> impl Iterator<Item = &'a Request> {
    history.operations.iter().filter_map(Operation::request).filter(move |request| request.key == key)
}

/// Only a crash excuses a failure, and only until the next owner serves.
fn check_failure(history: &History, operation: &Operation) -> Option<Violation> {
    let failure = operation.outcome.as_ref().err().filter(|failure| !failure.is_verdict())?;
    let Some(crash) = history.crash_during(operation.start.ms, operation.end.ms) else {
        let kind = if operation.front.is_batch() { "batch-failed-without-fault" } else { "failed-without-fault" };

        // The holder of a permit may have lost its response in an earlier crash.
        let awaits_lost_permit = failure.code == "loading" && !history.crashes.is_empty();
        return (!awaits_lost_permit).then(|| Violation::new(kind, operation));
    };

    // Nothing retries for a plain NATS client whose request went to the dead node.
    let is_retried = !matches!(operation.front, Front::NatsJson | Front::NatsKey);
    let is_late = operation.end.ms > operation.start.ms.max(crash.replaced_ms) + FAILOVER_GRACE_MS;
    (is_retried && is_late && failure.code != "loading").then(|| Violation::new("failover-stalled", operation))
}

fn check_key(scenario: &Scenario, history: &History, key: &str) -> Option<Violation> {
    let mode = scenario.mode_of(key);
    let operations = || history.operations.iter().filter(|operation| operation.affects(key));
    let model = Model {
        mode,
        has_sliding_ttl: scenario.has(Feature::Sliding),
        may_lose_renewals: !history.crashes.is_empty(),
        has_hidden_renewals: !history.crashes.is_empty() || operations().any(|done| done.front.is_eventual()),
        may_lose_permits: scenario.moves_partitions() || scenario.has(Feature::Tags),
        has_rejections: mode.writes() && requests(history, key).any(Request::may_be_forbidden),
    };

    let row = if mode == Mode::None { None } else { initial_row(key) };
    let initial = State::with_row(row);
    match linearize(history, key, &model, initial).err()? {
        Refutation::Undecided => Some(Violation::new("undecided", format!("{key} has too many possible orders"))),
        Refutation::Stuck { operation, state } => {
            let earlier: Vec<_> = operations().filter(|other| other.start <= operation.end).collect();
            let lines: Vec<_> = earlier.iter().rev().take(12).rev().map(ToString::to_string).collect();
            let detail = format!("{key} ({mode:?}): no order explains\n{operation}\nin {state:?}, after\n");

            Some(Violation::new(name(key, &model, &operation, &earlier), detail + &lines.join("\n")))
        }
    }
}

/// Names a contradiction after its most likely cause. The name only groups the failures of a campaign.
fn name(key: &str, model: &Model, stuck: &Operation, earlier: &[&Operation]) -> &'static str {
    let code = stuck.outcome.as_ref().err().map(|failure| &*failure.code);
    let request = stuck.request();
    let condition = request.and_then(|request| request.condition);
    let mut recent = std::iter::once(&stuck).chain(earlier.iter().rev().take(8)).filter(|other| other.outcome.is_ok());
    let shares_batch = earlier.windows(2).any(|pair| pair[0].start == pair[1].start && pair[0].end >= stuck.start);

    if key.starts_with("session:") {
        "session-expired"
    } else if matches!(stuck.action, Action::ReadRow(_)) {
        if key.starts_with("child:") { "child-row-lost" } else { "table-differs" }
    } else if request.is_some_and(|request| request.max_age_seconds.is_some()) {
        "max-age-changed-permit"
    } else if model.mode == Mode::WriteThrough
        && (code == Some("write_refused") || (code.is_none() && request.is_some_and(Request::may_be_forbidden)))
    {
        "wrong-verdict"
    } else if model.has_sliding_ttl
        && code == Some("precondition_failed")
        && matches!(condition, Some(Precondition::Version(_)))
    {
        "renewal-broke-compare-and-set"
    } else if model.mode != Mode::None
        && stuck.front == Front::Rest
        && request.is_some_and(|request| request.command == Command::Exists)
    {
        "head-ignores-row"
    } else if let Some(request) = recent.find_map(|other| other.request().filter(|request| request.may_be_rejected)) {
        match request.command {
            Command::Incr => "value-on-incr-dropped",
            Command::Append | Command::Merge => "tags-on-modification-dropped",
            _ => "encoding-dropped",
        }
    } else if shares_batch {
        "batch-order"
    } else if stuck.front.is_eventual() {
        "wrong-stale-read"
    } else if model.has_rejections {
        "wrong-value-after-rejection"
    } else if model.has_sliding_ttl {
        "wrong-sliding-expiry"
    } else {
        "not-linearizable"
    }
}
