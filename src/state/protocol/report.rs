//! An owner's account of one key. It travels as JSON, so that later releases can add fields and kinds.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize};

use super::inspection::KeyState;

/// A key's data, the work that waits for it, and its last turns.
///
/// See [`StateClient::inspect`](crate::state::StateClient::inspect) for an example.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KeyReport {
    /// `None` if the ring holds nothing for the key.
    pub held: Option<KeyState>,
    /// The time until each named timer fires.
    #[serde(default)]
    pub timers: BTreeMap<String, Duration>,
    /// In the order of their names.
    #[serde(default)]
    pub jobs: Vec<JobReport>,
    /// At most one item of each kind.
    pub waiting: Vec<WaitingWork>,
    /// Up to eight turns on the current owner, newest first. A node has those of its 2,048 to 4,096 latest keys.
    pub turns: Vec<TurnSummary>,
}

impl KeyReport {
    /// Whether a timer, send, job or message of the key has failed and is being retried, or a job cannot start.
    pub fn is_failing(&self) -> bool {
        let has_problem = |job: &JobReport| job.last_error.is_some() || job.obstacle.is_some();

        self.waiting.iter().any(|work| work.last_error.is_some()) || self.jobs.iter().any(has_problem)
    }

    /// Whether a timer, send or message of the key waits until there is room for its sends.
    pub fn is_held_up(&self) -> bool {
        self.waiting.iter().any(|work| work.waits_for.is_some())
    }
}

/// A kind of work for a key.
///
/// See [`StateClient::inspect`](crate::state::StateClient::inspect) for an example.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum EventKind {
    /// A call to the key.
    Call,
    /// One of the key's timers.
    Timer,
    /// A message of the consumed stream.
    Message,
    /// A message that the key has committed, and no stream has stored yet.
    Publish,
    /// A send to the key.
    Send,
    /// A send from the key that has not reached its target's partition yet.
    Outgoing,
    /// A kind that a later release has added.
    Other,
    /// The result of one of the key's jobs.
    Result,
}

/// `#[serde(other)]` needs the last variant, but moving `Other` would change its released discriminant.
impl<'de> Deserialize<'de> for EventKind {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(rename = "EventKind", rename_all = "lowercase")]
        enum Name {
            Call,
            Timer,
            Message,
            Publish,
            Send,
            Outgoing,
            Other,
            Result,
            #[serde(other)]
            Unknown,
        }

        Ok(match Name::deserialize(deserializer)? {
            Name::Call => Self::Call,
            Name::Timer => Self::Timer,
            Name::Message => Self::Message,
            Name::Publish => Self::Publish,
            Name::Send => Self::Send,
            Name::Outgoing => Self::Outgoing,
            Name::Result => Self::Result,
            Name::Other | Name::Unknown => Self::Other,
        })
    }
}

/// How far a job has got.
///
/// See [`StateClient::inspect`](crate::state::StateClient::inspect) for an example.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum JobStage {
    /// It waits for a free slot, or for its next attempt.
    Waiting,
    /// An attempt has started.
    Running,
    /// It waits for the turn of its result.
    Finished,
    /// A stage that a later release has added.
    #[serde(other)]
    Other,
}

/// One of a key's jobs.
///
/// See [`StateClient::inspect`](crate::state::StateClient::inspect) for an example.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobReport {
    /// The name under which the key has the job.
    pub name: String,
    /// The operation with which it was started.
    pub operation: String,
    /// How far it has got.
    pub stage: JobStage,
    /// Its failed attempts, on any owner.
    pub attempts: u32,
    /// The start of the last attempt's error. `None` once an attempt has succeeded.
    pub last_error: Option<String>,
    /// The time until the next attempt may start.
    pub next_attempt: Duration,
    /// Why it cannot start, even once a slot is free.
    pub obstacle: Option<String>,
    /// The first 300 characters of its latest progress, as JSON text.
    pub progress: Option<String>,
}

/// The first item in one of a key's queues.
///
/// See [`StateClient::inspect`](crate::state::StateClient::inspect) for an example.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct WaitingWork {
    /// The queue.
    pub kind: EventKind,
    /// An operation, the name of a timer or job, or the start of a message's subject. A consumed message has one once
    /// it has failed.
    pub name: Option<String>,
    /// The start of the key at the other end of a send.
    pub peer: Option<String>,
    /// A consumed message's position in its stream.
    pub sequence: Option<u64>,
    /// The length of the queue on the owner, including this item.
    pub count: u64,
    /// The failed attempts of a timer, send or message on the current owner.
    pub attempts: u32,
    /// The start of the last attempt's error.
    pub last_error: Option<String>,
    /// The time until the next attempt. Zero if that is due or running.
    pub next_attempt: Duration,
    /// The start of the key to which the item's turn sends, while it is held up for lack of room. That is no failure.
    #[serde(default)]
    pub waits_for: Option<String>,
}

impl WaitingWork {
    /// Work that is due, and has not failed.
    pub(in crate::state) fn new(kind: EventKind, count: u64) -> Self {
        Self {
            kind,
            name: None,
            peer: None,
            sequence: None,
            count,
            attempts: 0,
            last_error: None,
            next_attempt: Duration::ZERO,
            waits_for: None,
        }
    }
}

/// One run of the handler.
///
/// See [`StateClient::inspect`](crate::state::StateClient::inspect) for an example.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TurnSummary {
    /// The turn's cause.
    pub kind: EventKind,
    /// The operation of a call or send, or the name of a timer or job.
    pub name: Option<String>,
    /// The start of a send's sender.
    pub peer: Option<String>,
    /// A consumed message's position in its stream.
    pub sequence: Option<u64>,
    /// As [`Turn::attempt`](crate::state::Turn::attempt).
    pub attempt: u32,
    /// `ok`, `running`, `cancelled`, or the code of an error.
    pub outcome: String,
    /// The time since the turn began.
    pub age: Duration,
    /// How long it has run, without the wait for its replicas.
    pub duration: Duration,
}

/// The report must fit in one message with the largest state.
pub(in crate::state) fn shortened(name: &str) -> String {
    format!("{name:.128}")
}
