//! The simulated handler, and the record of everything that it, the callers and the stream have seen.
//!
//! Every run of the handler gets a number, which it puts in the state, the reply and the messages. A key's final state
//! therefore names its last committed turn, and each turn names the one before.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use nats_ring::state::{StateHandler, Turn};
use nats_ring::types::{Clock, Time};
use nats_ring::{Bytes, Request, ServiceError, async_trait, json};
use serde::{Deserialize, Serialize};

use super::trouble::{self, TROUBLED, Trouble};

/// An index into `History::turns`.
pub(crate) type TurnNumber = usize;

/// A key's state, and the reply to each call.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Counter {
    pub(crate) count: usize,
    pub(crate) last_turn: Option<TurnNumber>,
}

/// The payload of `add`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Increment {
    /// Unique to the request, and the same for its retries.
    pub(crate) request: u64,
    pub(crate) work_ms: u64,
    pub(crate) timer_ms: Option<u64>,
    pub(crate) messages: usize,
}

/// One run of the handler, whether or not it has committed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TurnRecord {
    pub(crate) previous: Option<TurnNumber>,
    /// `None` for a timer.
    pub(crate) increment: Option<Increment>,
    pub(crate) ended_at: Time,
}

impl TurnRecord {
    /// The bodies of the messages that this turn publishes.
    pub(crate) fn messages(&self, number: TurnNumber) -> impl Iterator<Item = String> + use<> {
        let count = self.increment.map_or(1, |increment| increment.messages);
        (0..count).map(move |index| format!("{number}.{index}"))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallOutcome {
    Replied(Counter),
    NotExecuted,
    Unknown,
}

/// One call. A caller's retry is a further call with the same increment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CallRecord {
    pub(crate) key: String,
    /// `None` for a read.
    pub(crate) increment: Option<Increment>,
    pub(crate) sent_at: Time,
    pub(crate) ended_at: Time,
    pub(crate) outcome: CallOutcome,
}

/// A message that has reached the stream, possibly as a duplicate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MessageRecord {
    pub(crate) key: String,
    pub(crate) id: String,
    pub(crate) body: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct History {
    pub(crate) turns: Vec<TurnRecord>,
    pub(crate) calls: Vec<CallRecord>,
    pub(crate) messages: Vec<MessageRecord>,
    pub(crate) faults: Vec<String>,
    /// The request of each run of `trouble`.
    pub(crate) troubled_runs: Vec<u64>,
}

/// The handler of every node, with the history that they share.
#[derive(Clone)]
pub(crate) struct Recorder {
    clock: Arc<dyn Clock>,
    history: Arc<Mutex<History>>,
}

impl Recorder {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, history: Arc::default() }
    }

    pub(crate) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap()
    }

    fn finish_turn(&self, turn: &mut Turn<Counter>, increment: Option<Increment>) -> Counter {
        let old = turn.state().copied().unwrap_or_default();
        let record = TurnRecord { previous: old.last_turn, increment, ended_at: self.clock.now() };

        let mut history = self.history();
        let number = history.turns.len();

        for body in record.messages(number) {
            turn.publish(format!("events.{}", turn.key()), body);
        }

        history.turns.push(record);

        let new = Counter { count: old.count + usize::from(increment.is_some()), last_turn: Some(number) };
        turn.set(new);

        new
    }
}

impl AsRef<Self> for Recorder {
    fn as_ref(&self) -> &Self {
        self
    }
}

#[async_trait]
impl StateHandler for Recorder {
    type State = Counter;

    async fn call(&self, turn: &mut Turn<Counter>, request: Request) -> Result<Bytes, ServiceError> {
        if request.operation == "read" {
            return json(&turn.state().copied().unwrap_or_default());
        }

        if request.operation == "trouble" {
            let trouble: Trouble = request.json()?;
            self.history().troubled_runs.push(trouble.request);

            return trouble.run(turn).await;
        }

        let increment: Increment = request.json()?;
        tokio::time::sleep(Duration::from_millis(increment.work_ms)).await;

        if let Some(delay_ms) = increment.timer_ms {
            turn.set_timer(Duration::from_millis(delay_ms));
        }

        json(&self.finish_turn(turn, Some(increment)))
    }

    async fn timer(&self, turn: &mut Turn<Counter>) -> Result<(), ServiceError> {
        if turn.key().starts_with(TROUBLED) {
            return trouble::fail_timer(turn.attempt()).await;
        }

        self.finish_turn(turn, None);
        Ok(())
    }
}
