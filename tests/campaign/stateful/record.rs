//! Everything that a stateful round records: the checker's input.
//!
//! Keys appear as indexes into [`super::KEYS`].

use serde::{Deserialize, Serialize};

use crate::history::{Moment, Operation, Value};

/// Identifies one run of the handler. A turn that runs again gets a new tag.
pub type Tag = u64;

/// One of the sends or published messages of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Item {
    pub origin: Tag,
    pub index: usize,
}

/// The reason for a turn. `origin` is the run that set the timer or started the job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The call with this request ID.
    Call(Value),
    Send(Item),
    Timer {
        origin: Tag,
    },
    /// `job_run` is the index of the [`JobRun`] whose result this is, or `None` if the turn got an error.
    Result {
        origin: Tag,
        job_run: Option<usize>,
    },
    /// `place` is the message's index in its turn.
    Message {
        sequence: u64,
        place: usize,
    },
}

/// What a run asks the ring to do, besides storing the state.
#[derive(Debug, Clone, Default)]
pub struct Effects {
    /// The target of each send.
    pub sends: Vec<usize>,
    pub timer_ms: Option<u64>,
    /// How long the job takes.
    pub job_ms: Option<u64>,
    pub publishes: usize,
}

/// One run of the handler.
#[derive(Debug, Clone)]
pub struct Run {
    pub tag: Tag,
    pub key: usize,
    pub node: String,
    pub began: Moment,
    /// The last tag of the state that the run was given.
    pub follows: Option<Tag>,
    pub cause: Cause,
    pub effects: Effects,
}

impl Run {
    pub fn is_send(&self) -> bool {
        matches!(self.cause, Cause::Send(_))
    }

    pub fn is_timer(&self) -> bool {
        matches!(self.cause, Cause::Timer { .. })
    }

    pub fn is_result(&self) -> bool {
        matches!(self.cause, Cause::Result { .. })
    }

    pub fn is_message(&self) -> bool {
        matches!(self.cause, Cause::Message { .. })
    }

    /// True for one run of each turn that has several messages.
    pub fn is_second_message(&self) -> bool {
        matches!(self.cause, Cause::Message { place: 1, .. })
    }
}

/// One attempt at a job.
#[derive(Debug, Clone)]
pub struct JobRun {
    pub origin: Tag,
    pub node: String,
}

/// A reply that a key's watcher received.
#[derive(Debug, Clone)]
pub struct Watched {
    pub key: usize,
    pub through: String,
    pub at: Moment,
    /// The last tag of the state.
    pub last: Option<Tag>,
}

/// A message in the stream that the ring consumes.
#[derive(Debug, Clone)]
pub struct Input {
    pub key: usize,
    pub sequence: u64,
}

/// A message in the stream that the ring publishes to.
#[derive(Debug, Clone)]
pub struct Output {
    pub key: usize,
    pub item: Item,
    /// The header `Nats-Msg-Id`.
    pub id: String,
}

/// The recording of a round.
#[derive(Debug, Clone, Default)]
pub struct Recorded {
    /// The final state of each key: the tags of its committed runs, in order.
    pub states: Vec<Vec<Tag>>,
    /// All runs, each at the index of its tag.
    pub runs: Vec<Run>,
    pub job_runs: Vec<JobRun>,
    /// Calls and reads, sorted by request time.
    pub operations: Vec<Operation>,
    pub watched: Vec<Watched>,
    pub inputs: Vec<Input>,
    pub outputs: Vec<Output>,
}

impl Recorded {
    pub fn run(&self, tag: Tag) -> Option<&Run> {
        self.runs.get(usize::try_from(tag).ok()?)
    }

    /// The runs in a key's final state, in order.
    pub fn committed(&self, key: usize) -> impl Iterator<Item = &Run> {
        self.states[key].iter().filter_map(|tag| self.run(*tag))
    }

    /// The runs in all final states.
    pub fn all_committed(&self) -> impl Iterator<Item = &Run> {
        (0..self.states.len()).flat_map(|key| self.committed(key))
    }

    /// The length of the prefix of a key's final state that ends with `last`, or `None` if no prefix does.
    pub fn prefix(&self, key: usize, last: Option<Tag>) -> Option<usize> {
        let Some(last) = last else { return Some(0) };
        self.states[key].iter().position(|tag| *tag == last).map(|index| index + 1)
    }

    pub fn is_committed(&self, tag: Tag) -> bool {
        self.run(tag).is_some_and(|run| self.states[run.key].contains(&tag))
    }
}
