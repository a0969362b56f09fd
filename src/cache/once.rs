//! Request deduplication: an owner records writes by request ID, and replays the outcome to a retry instead of
//! executing it again.
//!
//! The records travel with the partition, in every replicated change and every snapshot. They are bounded by count and
//! by age, so the outcome of a request first sent before the newest dropped record is unknown. Start at
//! `Memory::recall`.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

use crate::rpc::WRITE_TIMEOUT;
use crate::service::{Form, REQUEST_ID_REUSED, Request, ServiceError, UNKNOWN};
use crate::types::{Once, RequestId, Time, Version};

/// Maximum number of records per partition, memory permitting.
pub(super) const REMEMBERED_MAX: usize = 8192;
/// Record limit under memory pressure. Must exceed the number of requests that can be parked for a partition, or the
/// longest-waiting ones would be rejected as too old.
const REMEMBERED_MIN: usize = 3072;
/// The queue is not shrunk below this capacity.
const PLACES_IGNORED: usize = 64;
/// Estimated size of a record, including its index entry and the index's spare capacity.
const REMEMBERED_BYTES: usize = size_of::<Remembered>() + 64;
/// Maximum time a record is retained.
pub(super) const REMEMBERED_FOR: Duration = Duration::from_secs(60);
/// A request's reported age excludes its time in transit. That time is bounded by the caller's timeout, provided that
/// no caller raises it.
const ON_ITS_WAY: Duration = WRITE_TIMEOUT;

/// Identifies a write that must be executed at most once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Named {
    pub(super) once: Once,
    /// XXH3-64 of the request's content.
    pub(super) asks: u64,
}

impl Named {
    /// `body` is the request's content other than operation and key. It must exclude the consistency level, which may
    /// differ in a retry.
    pub(super) fn of(request: &Request, once: Once, body: &[u8]) -> Self {
        let mut hash = Xxh3::new();
        for part in [request.operation.as_bytes(), &request.key, body] {
            hash.update(&(part.len() as u64).to_le_bytes());
            hash.update(part);
        }
        hash.update(&[u8::from(request.form == Form::Plain)]);
        Self { once, asks: hash.digest() }
    }
}

/// The outcome of a write, without the values in the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Outcome {
    Stored {
        created: bool,
    },
    Deleted {
        existed: bool,
    },
    Lifetime,
    Incremented(i64),
    /// The write changed nothing. `entry` is the version of the existing entry, if any. Earlier releases do not know
    /// this variant, so it is sent in a position that they ignore.
    Nothing {
        entry: Option<Version>,
    },
}

/// An executed write, as replicated with its change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Executed {
    pub(super) id: RequestId,
    /// See [`Named::asks`].
    pub(super) asks: u64,
    pub(super) outcome: Outcome,
}

/// An executed write with its version and time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Remembered {
    pub(super) version: Version,
    /// Time of execution, on the local clock.
    pub(super) at: Time,
    pub(super) executed: Executed,
}

/// The deduplication records of one partition, in version order.
#[derive(Debug)]
pub(super) struct Memory {
    most: usize,
    kept: VecDeque<Remembered>,
    by_id: BTreeMap<RequestId, Version>,
    /// Records of writes executed up to this time may have been dropped. `None` if none were.
    forgotten_until: Option<Time>,
    /// Writes executed up to this time were never recorded here.
    blind_until: Option<Time>,
    /// The partition's owner so far may run a release without request IDs.
    nameless: bool,
}

impl Default for Memory {
    fn default() -> Self {
        let (kept, by_id) = (VecDeque::new(), BTreeMap::new());
        Self { most: REMEMBERED_MAX, kept, by_id, forgotten_until: None, blind_until: None, nameless: false }
    }
}

impl Memory {
    /// Creates a table for a partition whose history before `now` is unknown.
    pub(super) fn beginning(now: Time) -> Self {
        Self { blind_until: Some(now), nameless: true, ..Self::default() }
    }

    /// Returns the recorded outcome of the request, or `None` if it has not been executed.
    ///
    /// # Errors
    /// The request ID was used for a different request, or the request is too old for its outcome to be known.
    pub(super) fn recall(&self, named: &Named) -> Result<Option<(Version, Outcome)>, ServiceError> {
        let Named { once: Once { id, first_sent, again }, asks } = *named;
        if let Some(known) = self.by_id.get(&id).and_then(|version| self.find(*version)) {
            if known.executed.asks == asks {
                return Ok(Some((known.version, known.executed.outcome)));
            }
            let message =
                "not executed: the request ID was already used for a different request; use a unique ID per request";
            return Err(ServiceError::new(REQUEST_ID_REUSED, message));
        }
        let unknown_until = self.forgotten_until.max(self.blind_until);
        let too_old = match again {
            true => unknown_until.is_some_and(|until| first_sent <= until + ON_ITS_WAY),
            // A first attempt can be delayed for so long that a retry has been executed and its record dropped.
            false => self.forgotten_until.is_some_and(|until| first_sent < until),
        };
        if too_old {
            let message = "outcome unknown: the request is too old to check whether an earlier attempt was \
                           executed; read the key before retrying";
            return Err(ServiceError::new(UNKNOWN, message));
        }
        Ok(None)
    }

    /// Records a write that was executed here or replicated from the owner.
    pub(super) fn remember(&mut self, one: Remembered) {
        if let Some(known) = self.by_id.get(&one.executed.id).copied() {
            if known >= one.version {
                return;
            }
            // The owner had dropped its record and executed the request again.
            if let Ok(place) = self.kept.binary_search_by(|kept| kept.version.cmp(&known)) {
                self.kept.remove(place);
            }
        }
        // Evict before inserting, because one extra element would double the queue's capacity.
        while self.kept.len() >= self.most {
            self.forget_oldest();
        }
        match self.kept.back() {
            Some(newest) if newest.version >= one.version => {
                let place = self.kept.partition_point(|kept| kept.version < one.version);
                self.kept.insert(place, one);
            }
            _ => self.kept.push_back(one),
        }
        self.by_id.insert(one.executed.id, one.version);
    }

    /// Sets the record limit from a memory budget.
    pub(super) fn stay_within(&mut self, bytes: u64) {
        let fit = usize::try_from(bytes).unwrap_or(usize::MAX) / REMEMBERED_BYTES;
        self.most = fit.clamp(REMEMBERED_MIN, REMEMBERED_MAX);
    }

    /// Estimated memory use.
    pub(super) fn bytes(&self) -> u64 {
        (self.kept.len() * REMEMBERED_BYTES) as u64
    }

    /// Marks writes executed up to `moment` as unknown.
    pub(super) fn is_blind_until(&mut self, moment: Time) {
        self.blind_until = self.blind_until.max(Some(moment));
    }

    /// Notes that the owner does not support request IDs. Writes that it executed up to `moment`, or has forwarded
    /// since, are unknown.
    pub(super) fn is_nameless_until(&mut self, moment: Time) {
        self.nameless = true;
        self.is_blind_until(moment);
    }

    /// Notes that the owner supports request IDs from `moment` on. If the previous owner did not, the writes that it
    /// executed or forwarded are unknown.
    pub(super) fn is_named_from(&mut self, moment: Time) {
        if std::mem::take(&mut self.nameless) {
            self.is_blind_until(moment);
        }
    }

    /// Merges a batch of the owner's records. After the last batch the table is complete.
    pub(super) fn take_in(&mut self, all: Vec<Remembered>, forgotten_until: Option<Time>) {
        self.forgotten_until = self.forgotten_until.max(forgotten_until);
        (self.blind_until, self.nameless) = (None, false);
        all.into_iter().for_each(|one| self.remember(one));
    }

    /// Drops expired records.
    pub(super) fn expire(&mut self, now: Time) {
        while self.kept.front().is_some_and(|oldest| now.since(oldest.at) > REMEMBERED_FOR) {
            self.forget_oldest();
        }
        if self.kept.capacity() > PLACES_IGNORED.max(4 * self.kept.len()) {
            self.kept.shrink_to(2 * self.kept.len());
        }
    }

    /// Returns up to `most` of the newest records, oldest first, and the time up to which executed writes may be
    /// missing from them.
    pub(super) fn newest(&self, most: usize) -> (impl Iterator<Item = &Remembered>, Option<Time>) {
        let skipped = self.kept.len().saturating_sub(most);
        let last_skipped = skipped.checked_sub(1).and_then(|at| self.kept.get(at)).map(|kept| kept.at);
        (self.kept.range(skipped..), self.forgotten_until.max(self.blind_until).max(last_skipped))
    }

    fn forget_oldest(&mut self) {
        if let Some(oldest) = self.kept.pop_front() {
            self.by_id.remove(&oldest.executed.id);
            self.forgotten_until = self.forgotten_until.max(Some(oldest.at));
        }
    }

    fn find(&self, version: Version) -> Option<&Remembered> {
        let at = self.kept.binary_search_by(|kept| kept.version.cmp(&version)).ok()?;
        self.kept.get(at)
    }
}
