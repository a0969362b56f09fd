//! The reference model: one key of the cache and its row in the table, without nodes, replicas or queues.
//!
//! Expiry, loads and the database's verdict on a write-behind happen at times that callers cannot see. A step therefore
//! leads to a set of states: all those that agree with the observed outcome. An empty set is a contradiction.

use nats_ring::cache::Version;
use serde_json::Value as Json;

use crate::history::{Action, Operation};
use crate::request::{Command, Invalidation, Precondition, Request, Response, Value};
use crate::scenario::{Mode, SLIDING_TTL_MS};

/// How much longer an entry may live because replication and handoffs take time.
const EXPIRY_SLACK_MS: u64 = 100;
const DEFAULT_PERMIT_MS: u64 = 10_000;

/// The interval in which something ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Deadline {
    earliest_ms: u64,
    latest_ms: u64,
}

impl Deadline {
    fn after(operation: &Operation, ttl_ms: u64) -> Self {
        let latest_ms = operation.end.ms.saturating_add(ttl_ms + EXPIRY_SLACK_MS);
        Self { earliest_ms: operation.start.ms + ttl_ms - 1, latest_ms }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Entry {
    value: Value,
    /// `None` until a response reveals it.
    version: Option<Version>,
    tags: Vec<String>,
    deadline: Option<Deadline>,
    slides: bool,
    /// An unchanged copy of the row, which the cache may drop at any time.
    is_loaded: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct State {
    entry: Option<Entry>,
    /// The newest value that the database accepts, whether or not it has arrived there.
    row: Option<Value>,
    /// An acknowledged write-behind that the database has yet to reject.
    doomed: Option<Value>,
    /// The load permit, and the earliest time at which it ends.
    permit: Option<(Version, u64)>,
    pub(crate) newest_version: Version,
}

impl State {
    pub(crate) fn with_row(row: Option<Value>) -> Self {
        Self { row, ..Self::default() }
    }
}

/// The facts about a key that hold for a whole run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Model {
    pub(crate) mode: Mode,
    pub(crate) has_sliding_ttl: bool,
    /// A crash can undo a renewal, since the read that caused it is not a write at quorum.
    pub(crate) may_lose_renewals: bool,
    /// Replicas and near caches renew at times that the history does not show.
    pub(crate) has_hidden_renewals: bool,
    /// Moves of the partition and invalidations of tags can end a permit early.
    pub(crate) may_lose_permits: bool,
    /// The database may reject writes, which evicts the entry at an unknown time.
    pub(crate) has_rejections: bool,
}

/// The model's response to a command.
#[derive(Default)]
struct Expected {
    existed: bool,
    value: Option<Value>,
    grants_permit: bool,
}

type Verdict = Result<Expected, &'static str>;

impl Model {
    /// The states that can follow `state`, given the operation's outcome. If that is unknown, assumes that the
    /// operation was executed.
    pub(crate) fn step(&self, state: &State, operation: &Operation) -> Vec<State> {
        let mut next = Vec::new();
        for mut state in self.unobserved_changes(state, operation) {
            match &operation.action {
                Action::Send(request) => next.extend(self.send(state, request, operation)),
                Action::Invalidate(Invalidation::Tag(tag)) => {
                    state.entry.take_if(|entry| entry.tags.iter().any(|own| own == tag));
                    next.push(state);
                }
                Action::Invalidate(_) => next.push(State { entry: None, permit: None, ..state }),
                Action::ReadRow(_) => {
                    let agrees = operation.outcome.as_ref().is_ok_and(|response| response.value == state.row);
                    next.extend((agrees && state.doomed.is_none()).then_some(state));
                }
            }
        }

        next
    }

    /// The states that expiry, rejection and loading can produce before the operation takes effect.
    fn unobserved_changes(&self, state: &State, operation: &Operation) -> Vec<State> {
        let from_ms = operation.start.ms;
        let to_ms = operation.end.ms;
        let mut states = Vec::new();
        let deadline = state.entry.as_ref().and_then(|entry| entry.deadline);

        if deadline.is_none_or(|deadline| from_ms <= deadline.latest_ms) {
            states.push(state.clone());
        }

        let may_be_dropped = state.entry.as_ref().is_some_and(|entry| entry.is_loaded || self.has_rejections);
        if may_be_dropped || deadline.is_some_and(|deadline| deadline.earliest_ms <= to_ms) {
            states.push(State { entry: None, ..state.clone() });
        }

        if state.doomed.is_some() {
            states.push(State { entry: None, doomed: None, ..state.clone() });
        }

        for mut state in states.clone() {
            if state.entry.is_none()
                && let Some(value) = state.doomed.clone().or(state.row.clone())
            {
                let tags = Vec::new();
                state.entry =
                    Some(Entry { value, version: None, tags, deadline: None, slides: false, is_loaded: true });
                states.push(state);
            }
        }

        if state.permit.is_some_and(|(_, until_ms)| self.may_lose_permits || until_ms <= to_ms) {
            states.extend(states.clone().into_iter().map(|state| State { permit: None, ..state }));
        }

        states
    }

    fn send(&self, mut state: State, request: &Request, operation: &Operation) -> Vec<State> {
        let failure = operation.outcome.as_ref().err();
        if request.may_be_rejected && failure.is_some_and(|failure| failure.code == "bad_request") {
            return vec![state];
        }

        let sees_only_cache = request.condition.is_none()
            && matches!(request.command, Command::Set | Command::Delete | Command::Evict | Command::Inspect);
        if !sees_only_cache && state.entry.is_none() && (state.row.is_some() || state.doomed.is_some()) {
            // The command loads the row first, which is another of the unobserved changes.
            return Vec::new();
        }

        let old_tags = state.entry.as_ref().map(|entry| entry.tags.clone());
        let verdict = self.execute(&mut state, request, operation);
        let succeeded = verdict.is_ok();

        self.renew(&mut state, request.command, operation, succeeded);
        let agrees = match (&operation.outcome, verdict) {
            (Err(failure), _) if !failure.is_verdict() => true,
            (Err(failure), verdict) => verdict.is_err_and(|code| code == failure.code),
            (Ok(_), Err(_)) => false,
            (Ok(response), Ok(expected)) => {
                // A write that is about to be rejected is in the cache for a moment. `inspect` waits for the verdict.
                let checks_presence = !(self.has_rejections && sees_only_cache) || request.command == Command::Inspect;
                (!checks_presence || response.existed.is_none_or(|existed| existed == expected.existed))
                    && response.value.as_ref().is_none_or(|value| Some(value) == expected.value.as_ref())
                    && observe_permit(&mut state, request, response, operation, expected.grants_permit)
                    && observe_entry(&mut state, response)
            }
        };

        if !agrees {
            return Vec::new();
        }

        let mut states = vec![state.clone()];

        // Tags on a modification are honoured whether they replace the entry's tags or are added to them.
        if matches!(request.command, Command::Append | Command::Merge)
            && succeeded
            && !request.tags.is_empty()
            && let Some(old_tags) = old_tags
            && let Some(entry) = &mut state.entry
        {
            entry.tags.extend(old_tags);
            entry.tags.sort();
            entry.tags.dedup();
            states.push(state);
        }

        states
    }

    fn execute(&self, state: &mut State, request: &Request, operation: &Operation) -> Verdict {
        let old = state.entry.as_ref().map(|entry| entry.value.clone());
        let found = Expected { existed: old.is_some(), value: old.clone(), grants_permit: false };
        let holds = condition_holds(state, request.condition);
        let operand = || request.value.clone().unwrap();

        match request.command {
            Command::Get | Command::Exists | Command::Inspect => Ok(found),
            Command::GetOrSet | Command::GetOrLoad if old.is_some() => Ok(found),
            Command::GetOrLoad if state.permit.is_some() => Err("loading"),
            Command::GetOrLoad => Ok(Expected { grants_permit: true, ..found }),
            Command::GiveUp => Ok(Expected { existed: state.permit.take_if(|_| holds).is_some(), ..found }),
            Command::Touch | Command::Persist | Command::GetAndTouch if old.is_none() => Ok(found),
            _ if !holds && (old.is_some() || !request.command.removes()) => Err("precondition_failed"),
            Command::Delete | Command::Evict | Command::Take => {
                state.entry = None;
                state.permit = None;

                if self.mode.writes() && request.command != Command::Evict {
                    state.row = None;
                    state.doomed = None;
                }

                Ok(found)
            }
            Command::Touch | Command::Persist | Command::GetAndTouch => {
                let entry = state.entry.as_mut().unwrap();
                let deadline = request.ttl_ms.map(|ttl_ms| Deadline::after(operation, ttl_ms));

                // An entry that came from the table has a TTL that the model does not track, and may get a new version.
                let keeps_version = operation.outcome.as_ref().is_ok_and(|response| response.version == entry.version);
                let is_no_op =
                    deadline.is_none() && entry.deadline.is_none() && (self.mode == Mode::None || keeps_version);
                if !is_no_op {
                    *entry = Entry { version: None, deadline, slides: false, is_loaded: false, ..entry.clone() };
                }

                Ok(found)
            }
            Command::Set | Command::GetAndSet => self.store(state, None, operand(), request, operation).map(|()| found),
            Command::GetOrSet => {
                self.store(state, None, operand(), request, operation)?;
                Ok(Expected { value: Some(operand()), ..found })
            }
            Command::Append | Command::Merge | Command::Incr => {
                let value = modified(old, request).ok_or("bad_request")?;
                self.store(state, state.entry.clone(), value.clone(), request, operation)?;
                Ok(Expected { value: Some(value), ..found })
            }
        }
    }

    /// Stores a value. The entry inherits the TTL and tags of `kept`, unless the request has its own.
    fn store(
        &self,
        state: &mut State,
        kept: Option<Entry>,
        value: Value,
        request: &Request,
        operation: &Operation,
    ) -> Result<(), &'static str> {
        match self.mode {
            Mode::WriteThrough if value.is_forbidden() => return Err("write_refused"),
            Mode::WriteBehind if value.is_forbidden() => state.doomed = Some(value.clone()),
            Mode::WriteThrough | Mode::WriteBehind => {
                state.row = Some(value.clone());
                state.doomed = None;
            }
            Mode::None | Mode::Read => {}
        }

        let new_ttl_ms = if kept.is_none() { request.new_ttl_ms } else { None };
        let (deadline, slides) = match (request.ttl_ms.or(new_ttl_ms), &kept) {
            (Some(ttl_ms), _) => (Some(Deadline::after(operation, ttl_ms)), false),
            (None, Some(kept)) => (kept.deadline, kept.slides),
            (None, None) => {
                (self.has_sliding_ttl.then(|| Deadline::after(operation, SLIDING_TTL_MS)), self.has_sliding_ttl)
            }
        };

        let tags = match kept {
            Some(kept) if request.tags.is_empty() => kept.tags,
            _ => request.tags.clone(),
        };
        state.entry = Some(Entry { value, version: None, tags, deadline, slides, is_loaded: false });
        state.permit = None;

        Ok(())
    }

    /// Any request may renew a sliding entry. One that reads or modifies the value must do so.
    fn renew(&self, state: &mut State, command: Command, operation: &Operation, succeeded: bool) {
        let Some(Entry { slides: true, deadline: Some(deadline), .. }) = &mut state.entry else { return };

        let renewed = Deadline::after(operation, SLIDING_TTL_MS);
        deadline.latest_ms =
            if self.has_hidden_renewals { u64::MAX } else { deadline.latest_ms.max(renewed.latest_ms) };

        let is_use = succeeded && !matches!(command, Command::Exists | Command::Inspect | Command::GiveUp);
        if is_use && !self.may_lose_renewals {
            // Renewals are rationed, and those of replicas and near caches reach the owner later. A stale read
            // therefore renews only an entry that still has some time left.
            let is_stale = operation.outcome.as_ref().is_ok_and(|response| response.stale_ms.is_some());
            if !is_stale || operation.end.ms + SLIDING_TTL_MS / 4 < deadline.earliest_ms {
                let unrenewed_ms = if is_stale { SLIDING_TTL_MS / 2 } else { SLIDING_TTL_MS / 10 + 1 };
                deadline.earliest_ms = deadline.earliest_ms.max(renewed.earliest_ms - unrenewed_ms);
            }
        }
    }
}

fn condition_holds(state: &State, condition: Option<Precondition>) -> bool {
    match condition {
        None => true,
        Some(Precondition::Absent) => state.entry.is_none(),
        Some(Precondition::Permit(permit)) => state.permit.is_some_and(|(held, _)| held == permit),
        Some(Precondition::Version(version)) => state.entry.as_ref().is_some_and(|entry| entry.has_version(version)),
    }
}

impl Entry {
    /// The versions that renewals produce, if any, all stand for the write before them.
    fn has_version(&self, version: Version) -> bool {
        self.version.is_some_and(|own| own == version || (self.slides && own < version))
    }
}

/// Checks the version and tags in a response, and learns the version of a new entry.
fn observe_entry(state: &mut State, response: &Response) -> bool {
    let Some(version) = response.version else { return true };
    let Some(entry) = &mut state.entry else { return false };

    if entry.version.is_none() && version > state.newest_version {
        entry.version = Some(version);
        state.newest_version = version;
    }

    // Tags have no order.
    let sorted = |mut tags: Vec<String>| {
        tags.sort();
        tags
    };

    entry.has_version(version) && response.tags.clone().is_none_or(|tags| sorted(tags) == sorted(entry.tags.clone()))
}

fn observe_permit(state: &mut State, request: &Request, response: &Response, operation: &Operation, due: bool) -> bool {
    let Some(permit) = response.permit else { return !due };

    let lasts_ms = request.ttl_ms.unwrap_or(DEFAULT_PERMIT_MS);
    state.permit = Some((permit, operation.start.ms + lasts_ms));
    due && response.permit_ms == Some(lasts_ms)
}

/// The result of `incr`, `append` or `merge`, or `None` if the types do not fit.
fn modified(old: Option<Value>, request: &Request) -> Option<Value> {
    let old = match old {
        Some(Value::Binary(_)) => return None,
        Some(Value::Json(json)) => Some(json),
        None => None,
    };

    let operand = match (&request.value, request.by) {
        (Some(Value::Json(json)), _) => json.clone(),
        (_, by) => by.unwrap_or(1).into(),
    };

    Some(Value::Json(match (request.command, old, operand) {
        (Command::Incr, old, by) => (old.map_or(Some(0), |old| old.as_i64())? + by.as_i64()?).into(),
        (Command::Merge, old, Json::Object(patch)) => {
            let mut fields = old.and_then(|old| old.as_object().cloned()).unwrap_or_default();
            fields.extend(patch);
            fields.retain(|_, field| !field.is_null());

            fields.into()
        }
        (Command::Append, None, operand) => operand,
        (Command::Append, Some(Json::String(old)), Json::String(more)) => (old + &more).into(),
        (Command::Append, Some(Json::Array(old)), Json::Array(more)) => [old, more].concat().into(),
        _ => return None,
    }))
}
