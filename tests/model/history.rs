//! The record of a run: every operation with its outcome, the crashes, and the events that watchers received.

use std::fmt;

use nats_ring::cache::Version;

use crate::front::Front;
use crate::request::{Invalidation, Outcome, Request, Response, Value};

/// A point in simulated time. `tick` orders the points within one millisecond.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment {
    pub(crate) ms: u64,
    pub(crate) tick: u64,
}

impl Moment {
    pub(crate) const NEVER: Self = Self { ms: u64::MAX, tick: 0 };
}

#[derive(Debug, Clone)]
pub(crate) enum Action {
    Send(Request),
    Invalidate(Invalidation),
    /// Reads a key's row directly, after all writes have reached the database.
    ReadRow(String),
}

#[derive(Debug, Clone)]
pub(crate) struct Operation {
    /// The operations of one caller take effect in the order of the history, also within a batch.
    pub(crate) caller: u64,
    pub(crate) front: Front,
    pub(crate) action: Action,
    pub(crate) start: Moment,
    pub(crate) end: Moment,
    pub(crate) outcome: Outcome,
}

impl Operation {
    pub(crate) fn request(&self) -> Option<&Request> {
        match &self.action {
            Action::Send(request) => Some(request),
            Action::Invalidate(_) | Action::ReadRow(_) => None,
        }
    }

    pub(crate) fn key(&self) -> Option<&str> {
        match &self.action {
            Action::Send(Request { key, .. }) | Action::ReadRow(key) => Some(key),
            Action::Invalidate(_) => None,
        }
    }

    pub(crate) fn affects(&self, key: &str) -> bool {
        match &self.action {
            Action::Invalidate(Invalidation::Prefix(prefix)) => key.starts_with(prefix),
            _ => self.key().is_none_or(|own| own == key),
        }
    }

    pub(crate) fn read_row(key: &str, row: Option<Value>, at: Moment) -> Self {
        let outcome = Ok(Response { existed: Some(row.is_some()), value: row, ..Response::default() });
        Self { caller: 0, front: Front::Library, action: Action::ReadRow(key.to_owned()), start: at, end: at, outcome }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>6}..{:<6} caller {} ", self.start.ms, self.end.ms, self.caller)?;

        match &self.action {
            Action::Send(request) => write!(f, "{:?} {request}", self.front)?,
            Action::Invalidate(invalidation) => write!(f, "{:?} invalidate {invalidation:?}", self.front)?,
            Action::ReadRow(key) => write!(f, "row of {key}")?,
        }

        match &self.outcome {
            Ok(response) => write!(f, " -> {response}"),
            Err(failure) => write!(f, " -> {}: {}", failure.code, failure.message),
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Crash {
    pub(crate) at_ms: u64,
    /// When every partition had a running owner again.
    pub(crate) replaced_ms: u64,
    pub(crate) settled_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Event {
    Changed { kind: String, key: String, version: Version, tags: Vec<String> },
    Invalidated,
    Missed,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct History {
    pub(crate) operations: Vec<Operation>,
    pub(crate) crashes: Vec<Crash>,
    /// Joins, drains and crashes with their times, for the reader of a history.
    pub(crate) notes: Vec<(u64, String)>,
    /// For each watcher, the events with their times of arrival.
    pub(crate) watchers: Vec<Vec<(u64, Event)>>,
    /// The keys in the database's table of rejected writes.
    pub(crate) rejected_keys: Vec<String>,
    /// Writes were still pending long after the last request.
    pub(crate) has_unflushed_writes: bool,
}

impl History {
    /// The first crash from which the ring had not yet recovered at some time in this interval.
    pub(crate) fn crash_during(&self, from_ms: u64, to_ms: u64) -> Option<&Crash> {
        self.crashes.iter().find(|crash| crash.at_ms <= to_ms && from_ms <= crash.settled_ms)
    }
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut lines: Vec<_> = self.operations.iter().map(|done| (done.start.ms, done.to_string())).collect();
        lines.extend(self.notes.iter().map(|(ms, note)| (*ms, format!("{ms:>6} {note}"))));

        for (watcher, events) in self.watchers.iter().enumerate() {
            lines.extend(events.iter().map(|(ms, event)| {
                let text = match event {
                    Event::Changed { kind, key, version, tags } => format!("{kind} {key} {version} {tags:?}"),
                    other => format!("{other:?}"),
                };

                (*ms, format!("{ms:>6} watcher {watcher}: {text}"))
            }));
        }

        lines.sort_by_key(|(ms, _)| *ms);
        lines.iter().try_for_each(|(_, line)| writeln!(f, "{line}"))
    }
}
