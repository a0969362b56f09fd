//! The last few turns of the keys that were recently active on this node. They are in memory, and have no bodies.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use crate::state::api::handler::{TurnEvent, TurnInput};
use crate::state::protocol::report::{EventKind, TurnSummary, shortened};
use crate::types::{Clock, Time};

const TURNS_PER_KEY: usize = 8;
/// A node has the turns of up to twice as many keys.
const KEYS_PER_GENERATION: usize = 2048;
const OPERATION_MAX_BYTES: usize = 64;

fn start_of(operation: &str) -> Arc<str> {
    match operation.len() {
        ..=OPERATION_MAX_BYTES => operation.into(),
        _ => operation.chars().take(OPERATION_MAX_BYTES).collect::<String>().into(),
    }
}

struct LoggedTurn {
    kind: EventKind,
    name: Option<Arc<str>>,
    peer: Option<Arc<str>>,
    sequence: Option<u64>,
    attempt: u32,
    started_at: Time,
    /// `None` while it runs.
    duration: Option<Duration>,
    error_code: Option<String>,
}

impl LoggedTurn {
    fn summary(&self, now: Time) -> TurnSummary {
        let age = now.since(self.started_at);
        let without_error = if self.duration.is_some() { "ok" } else { "running" };
        let outcome = self.error_code.as_deref().unwrap_or(without_error).to_owned();

        TurnSummary {
            kind: self.kind,
            name: self.name.as_deref().map(shortened),
            peer: self.peer.as_deref().map(shortened),
            sequence: self.sequence,
            attempt: self.attempt,
            outcome,
            age,
            duration: self.duration.unwrap_or(age),
        }
    }
}

type TurnsByKey = HashMap<Arc<str>, VecDeque<LoggedTurn>, foldhash::fast::RandomState>;

/// When the current generation is full, the keys that have had no turn during it are dropped.
#[derive(Default)]
struct KeyGenerations {
    current: TurnsByKey,
    previous: TurnsByKey,
}

impl KeyGenerations {
    fn get_mut(&mut self, key: &str) -> Option<&mut VecDeque<LoggedTurn>> {
        self.current.get_mut(key).or_else(|| self.previous.get_mut(key))
    }

    fn push(&mut self, key: &Arc<str>, turn: LoggedTurn) {
        if let Some(turns) = self.current.get_mut(key) {
            return turns.push_back(turn);
        }

        let mut turns = self.previous.remove(key).unwrap_or_default();
        turns.push_back(turn);

        if self.current.len() == KEYS_PER_GENERATION {
            std::mem::swap(&mut self.current, &mut self.previous);
            self.current.clear();
        }

        self.current.insert(Arc::clone(key), turns);
    }
}

pub(in crate::state) struct RecentTurns {
    clock: Arc<dyn Clock>,
    keys: Mutex<KeyGenerations>,
}

impl RecentTurns {
    pub(in crate::state) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, keys: Mutex::default() }
    }

    fn keys(&self) -> MutexGuard<'_, KeyGenerations> {
        self.keys.lock()
    }

    /// The key must have no other running turn.
    pub(in crate::state) fn begin(&self, input: &TurnInput) -> RunningTurn<'_> {
        let (kind, name, peer, sequence) = match &input.event {
            TurnEvent::Call(request, _) => (EventKind::Call, Some(start_of(&request.operation)), None, None),
            TurnEvent::Timer(name) => (EventKind::Timer, name.clone(), None, None),
            TurnEvent::Send(send, _) => {
                (EventKind::Send, Some(start_of(&send.operation)), Some(send.from.clone()), None)
            }
            TurnEvent::JobResult(result) => (EventKind::Result, Some(result.job.name.clone()), None, None),
            TurnEvent::Message(messages) => (EventKind::Message, None, None, Some(messages.first().sequence)),
        };

        let attempt = input.attempt;
        let started_at = self.clock.now();
        let turn = LoggedTurn { kind, name, peer, sequence, attempt, started_at, duration: None, error_code: None };
        self.keys().push(&input.key, turn);

        RunningTurn { turns: self, key: Arc::clone(&input.key), has_ended: false }
    }

    fn end(&self, key: &str, error_code: Option<String>) {
        let now = self.clock.now();
        let mut keys = self.keys();
        let Some(turns) = keys.get_mut(key) else { return };

        if let Some(turn) = turns.back_mut() {
            turn.duration = Some(now.since(turn.started_at));
            turn.error_code = error_code;
        }

        if turns.len() > TURNS_PER_KEY {
            turns.pop_front();
        }
    }

    pub(in crate::state) fn discard_last(&self, key: &str) {
        self.keys().get_mut(key).and_then(VecDeque::pop_back);
    }

    /// Newest first.
    pub(in crate::state) fn of_key(&self, key: &str) -> Vec<TurnSummary> {
        let now = self.clock.now();
        let mut keys = self.keys();
        let Some(turns) = keys.get_mut(key) else { return Vec::new() };

        turns.iter().rev().take(TURNS_PER_KEY).map(|turn| turn.summary(now)).collect()
    }
}

/// A turn that is recorded as cancelled unless it ends otherwise.
pub(in crate::state) struct RunningTurn<'a> {
    turns: &'a RecentTurns,
    key: Arc<str>,
    has_ended: bool,
}

impl RunningTurn<'_> {
    pub(in crate::state) fn end(mut self, error_code: Option<String>) {
        self.has_ended = true;
        self.turns.end(&self.key, error_code);
    }

    /// Removes a turn that did not start after all.
    pub(in crate::state) fn discard(mut self) {
        self.has_ended = true;
        self.turns.discard_last(&self.key);
    }
}

impl Drop for RunningTurn<'_> {
    fn drop(&mut self) {
        if !self.has_ended {
            self.turns.end(&self.key, Some("cancelled".to_owned()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{ManualClock, RequestId};

    #[test]
    fn the_record_is_bounded_and_a_busy_key_displaces_no_other() {
        let turns = RecentTurns::new(Arc::new(ManualClock::default()));
        let run = |key: &str| {
            let id = RequestId::from_u128(0);
            let input = TurnInput {
                key: key.into(),
                id,
                attempt: 1,
                state: None,
                timer: None,
                named_timers: [].into(),
                jobs: [].into(),
                event: TurnEvent::Timer(None),
            };

            turns.begin(&input).end(None);
        };

        run("quiet");
        (0..10_000).for_each(|_| run("busy"));
        assert_eq!(["quiet", "busy"].map(|key| turns.keys().get_mut(key).unwrap().len()), [1, TURNS_PER_KEY]);

        (0..10_000).for_each(|number| run(&number.to_string()));
        let keys = turns.keys();
        assert!(keys.current.len() + keys.previous.len() <= 2 * KEYS_PER_GENERATION);
    }
}
