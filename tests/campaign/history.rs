//! The client history: one record per operation, with its request and response times.
//!
//! Timestamps are wall-clock nanoseconds, read once at the start and then advanced by the monotonic clock. The
//! timestamps that NATS, on the same machine, puts on the ring's records are converted to this clock.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use serde::Serialize;

/// A written value. Values are unique, so a read identifies the write that it observed.
pub type Value = u64;

/// Nanoseconds since 1970.
pub type Moment = u64;

/// An entry version: epoch and sequence number.
pub type Version = (u64, u64);

/// The campaign's clock.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    at_start: Moment,
    start: Instant,
}

impl Clock {
    pub fn start() -> Self {
        Self { at_start: unix_nanos(SystemTime::now()), start: Instant::now() }
    }

    pub fn now(&self) -> Moment {
        self.at_start + nanos(self.start.elapsed())
    }

    /// Converts a recent wall-clock time. The wall clock may have jumped since the start, as it does when a virtual
    /// machine resumes.
    pub fn moment_of(&self, time: SystemTime) -> Moment {
        // A pause between the two readings makes the result too early, so take the best of a few.
        let convert = |_| self.now() + unix_nanos(time) - unix_nanos(SystemTime::now());
        (0..3).map(convert).max().unwrap()
    }
}

fn unix_nanos(time: SystemTime) -> u64 {
    nanos(time.duration_since(UNIX_EPOCH).unwrap())
}

#[test]
fn a_jump_of_the_wall_clock_does_not_shift_later_records() {
    let mut clock = Clock::start();
    clock.at_start -= nanos(Duration::from_secs(60));

    let recorded = clock.moment_of(SystemTime::now());
    assert!(clock.now().abs_diff(recorded) < nanos(Duration::from_secs(10)));
}

pub fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap()
}

/// The operation requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum Action {
    Set(Value),
    Get,
    /// A write to the external sink.
    Append(Value),
    /// An attempt at the stateful call with this request ID.
    Call(Value),
}

/// The result of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub enum Outcome {
    /// Succeeded. For a read, `found` is the value, if any. For a call, it is the tag of the turn, or `None` if the
    /// worker rejected the call.
    Ok { found: Option<Value> },
    /// Definitely not executed.
    Fail(String),
    /// Indeterminate: may have been executed, may be executed later, or never.
    Unknown(String),
    /// A response that a client should never receive.
    Absurd(String),
}

/// One operation.
#[derive(Debug, Clone, Serialize)]
pub struct Operation {
    /// Index of the key. Its partition is this index modulo the partition count.
    pub key: usize,
    pub action: Action,
    pub asked: Moment,
    pub answered: Moment,
    pub outcome: Outcome,
    /// The node that the client contacted, or "nats" for a plain NATS request.
    pub through: String,
    /// The responding node, as named in the response.
    pub by: Option<String>,
    /// Version of the write, or of the entry that was read.
    pub version: Option<Version>,
}

/// Operation counts by outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    pub ok: usize,
    pub fail: usize,
    pub unknown: usize,
}

impl Counts {
    pub fn all(&self) -> usize {
        self.ok + self.fail + self.unknown
    }

    pub fn share_ok(&self) -> f64 {
        if self.all() == 0 { 0.0 } else { self.ok as f64 / self.all() as f64 }
    }

    pub fn plus(self, other: Self) -> Self {
        Self { ok: self.ok + other.ok, fail: self.fail + other.fail, unknown: self.unknown + other.unknown }
    }
}

/// All operations of a round. Bounded by the round's length and the clients' pace.
#[derive(Debug, Clone, Default)]
pub struct History(Arc<Mutex<(Vec<Operation>, Counts)>>);

impl History {
    pub fn add(&self, operation: Operation) {
        let (operations, counts) = &mut *self.0.lock().unwrap();
        match operation.outcome {
            Outcome::Ok { .. } => counts.ok += 1,
            Outcome::Fail(_) => counts.fail += 1,
            Outcome::Unknown(_) | Outcome::Absurd(_) => counts.unknown += 1,
        }

        operations.push(operation);
    }

    pub fn counts(&self) -> Counts {
        self.0.lock().unwrap().1
    }

    /// All operations so far, sorted by request time.
    pub fn operations(&self) -> Vec<Operation> {
        let mut operations = self.0.lock().unwrap().0.clone();
        operations.sort_by_key(|operation| operation.asked);
        operations
    }
}
