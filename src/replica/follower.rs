//! The follower's side of replication, as a pure state machine. Start at `Follower::handle`.
//!
//! A follower's *promise* is the highest epoch that it has seen. It rejects epochs below that, and superseded messages
//! from its owner.
//!
//! A replica is *complete* once a full sync has delivered all its chunks, and *consistent* once it also has the writes
//! made during that sync. A replica that is not yet consistent is discarded when the owner changes.

use std::time::Duration;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

#[cfg(feature = "guard-switches")]
use super::Validate;
use super::bounds::Bounds;
use super::incoming_sync::{IncomingSync, SyncChunk};
use super::leader::Leader;
use super::log::{Log, ReplicatedChange, follows};
use super::message::{ReplicationRequest, ReplicationResponse};
use crate::types::guard::{Guard, holds};
use crate::types::{Epoch, Time, Version};

/// An operation that the service must apply before the response is sent. If it fails, call [`Follower::failed`] and
/// send that response instead.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Apply {
    /// Drop the partition's data.
    Clear,
    /// Apply writes in order, skipping any that is older than its entry.
    Changes(Vec<ReplicatedChange>),
    /// Apply a full-sync chunk, keeping any newer existing entries.
    Chunk {
        /// In the service's own encoding.
        body: Bytes,
        /// Time since the chunk was created.
        age: Duration,
    },
}

/// The state of the local replica.
#[derive(Debug, Clone)]
pub(super) enum ReplicaState {
    /// No usable data.
    Empty,
    /// A full sync is in progress.
    Syncing(IncomingSync),
    /// All writes up to the log's tail.
    Complete(CompleteReplica),
}

#[derive(Debug, Clone)]
pub(super) struct CompleteReplica {
    log: Log,
    /// The full sync overlapped with writes. Until the replica reaches this version, it may contain parts of later
    /// writes.
    pub(super) consistent_from: Option<Version>,
    /// ID of the current owner's full sync that produced this replica.
    pub(super) stream: Option<u64>,
}

impl CompleteReplica {
    /// Whether the replica holds exactly the writes up to its position.
    fn is_consistent(&self) -> bool {
        self.consistent_from.is_none_or(|version| self.log.tail() >= version)
    }
}

/// One partition's replica on a node that does not own it.
///
/// Requests must be handled one at a time, and each response sent only after the service has applied the accompanying
/// operations.
#[derive(Debug, Clone)]
pub(crate) struct Follower {
    bounds: Bounds,
    /// Lower epochs are rejected.
    promised: Epoch,
    /// Highest message number received from the current owner. Lower numbers are late.
    last_message_number: u64,
    pub(super) state: ReplicaState,
    /// When writes were last received, and the age of the newest at that time.
    last_received: Option<(Time, Duration)>,
}

impl Follower {
    /// Creates an empty follower that rejects epochs below `promised`.
    pub(crate) fn new(promised: Epoch, bounds: Bounds) -> Self {
        Self { bounds, promised, last_message_number: 0, state: ReplicaState::Empty, last_received: None }
    }

    /// Returns the empty follower that remains when the replica is dropped.
    ///
    /// It rejects epochs below `known_epoch`. An earlier owner may not know that it was replaced, and any data it sent
    /// would never be dropped.
    #[must_use]
    pub(crate) fn without_replica(&self, known_epoch: Epoch) -> Self {
        Self::new(self.promised.max(known_epoch), self.bounds)
    }

    /// Converts a former owner into a follower of the owner at `promised`.
    pub(crate) fn from_leader(promised: Epoch, leader: Leader) -> Self {
        let committed = leader.committed();
        let (mut log, bounds) = leader.into_log();
        pin_uncommitted(&mut log, committed, &bounds);

        let replica = CompleteReplica { log, consistent_from: None, stream: None };
        Self { bounds, promised, last_message_number: 0, state: ReplicaState::Complete(replica), last_received: None }
    }

    /// Creates a follower for retained data that contains all writes up to `at`.
    pub(crate) fn restored(promised: Epoch, at: Version, bounds: Bounds) -> Self {
        let replica =
            CompleteReplica { log: Log::starting_at(at, bounds.log_bytes), consistent_from: None, stream: None };
        Self { bounds, promised, last_message_number: 0, state: ReplicaState::Complete(replica), last_received: None }
    }

    /// Carries the replica into the node's next incarnation, which cannot receive messages sent to this one. Returns
    /// `None` if the replica is not consistent, because an owner could not resume from it.
    pub(crate) fn into_next(self) -> Option<Self> {
        match self.state {
            ReplicaState::Complete(replica) if replica.is_consistent() => {
                let replica = CompleteReplica { consistent_from: None, stream: None, ..replica };
                Some(Self { last_message_number: 0, state: ReplicaState::Complete(replica), ..self })
            }
            _ => None,
        }
    }

    /// Becomes the owner at `epoch`, starting from this replica. Returns `None` if the replica is incomplete or has
    /// promised a later epoch.
    pub(crate) fn into_leader(mut self, epoch: Epoch) -> Option<Leader> {
        self.follow(epoch);

        match self.state {
            ReplicaState::Complete(replica) if self.promised <= epoch => {
                Some(Leader::new(epoch, replica.log, self.bounds))
            }
            _ => None,
        }
    }

    /// The replica's position, or `None` if it is incomplete.
    pub(crate) fn at(&self) -> Option<Version> {
        match &self.state {
            ReplicaState::Complete(replica) => Some(replica.log.tail()),
            _ => None,
        }
    }

    /// Memory used in addition to the service's: the log, or buffered out-of-order chunks.
    pub(crate) fn memory_bytes(&self) -> usize {
        match &self.state {
            ReplicaState::Empty => 0,
            ReplicaState::Syncing(incoming) => incoming.buffered_bytes(),
            ReplicaState::Complete(replica) => replica.log.memory_bytes(),
        }
    }

    /// Whether the replica holds exactly the writes up to [`Follower::at`]. After a full sync, this requires all writes
    /// made during the sync.
    pub(crate) fn is_consistent(&self) -> bool {
        matches!(&self.state, ReplicaState::Complete(replica) if replica.is_consistent())
    }

    /// The highest message number received from the current owner.
    pub(crate) fn last_message_number(&self) -> u64 {
        self.last_message_number
    }

    /// How far a responsive but slow replica may lag: the age of the newest write that it received. Zero if no write
    /// has arrived for `silent_after`: the owner then either had none to send, or removes the replica from the in-sync
    /// set.
    pub(crate) fn max_lag(&self, now: Time, silent_after: Duration) -> Duration {
        match self.last_received {
            Some((at, age)) if now.since(at) < silent_after => age + now.since(at),
            _ => Duration::ZERO,
        }
    }

    /// The lowest epoch that is accepted.
    pub(crate) fn promised(&self) -> Epoch {
        self.promised
    }

    /// Rejects all lower epochs from now on. Returns the replica's position, or `None` if it is incomplete.
    pub(crate) fn promise(&mut self, epoch: Epoch) -> Option<Version> {
        if holds(Guard::ReplicaPromise) {
            self.follow(epoch);
        }

        #[cfg(feature = "guard-switches")]
        self.validate();

        self.at()
    }

    /// Marks the replica as empty after the service failed to apply an operation, and returns the response to send.
    pub(crate) fn failed(&mut self) -> ReplicationResponse {
        self.state = ReplicaState::Empty;
        ReplicationResponse::Elsewhere { at: None }
    }

    /// During a takeover, appends the writes following `after` that were fetched from a survivor. Returns the
    /// operations to apply.
    pub(crate) fn fetched(&mut self, after: Version, changes: Vec<ReplicatedChange>) -> Vec<Apply> {
        self.append(self.promised, after, changes).0
    }

    /// Handles a request. Returns the operations to apply, and the response to send afterwards.
    pub(crate) fn handle(&mut self, now: Time, request: ReplicationRequest) -> (Vec<Apply>, ReplicationResponse) {
        let outcome = self.handle_request(now, request);

        #[cfg(feature = "guard-switches")]
        self.validate();

        outcome
    }

    fn handle_request(&mut self, now: Time, request: ReplicationRequest) -> (Vec<Apply>, ReplicationResponse) {
        let epoch = request.epoch();
        if epoch < self.promised && holds(Guard::ReplicaEpoch) {
            return respond_only(ReplicationResponse::Stale { promised: self.promised });
        }

        if let ReplicationRequest::Leave { .. } = request {
            return respond_only(rejected("this node does not own the partition"));
        }

        if let ReplicationRequest::Promise { epoch } = request {
            return respond_only(ReplicationResponse::Promised { at: self.promise(epoch) });
        }

        self.follow(epoch);

        match request {
            ReplicationRequest::Append { number, prev, changes, committed, .. } => match self.check_order(number) {
                Ok(()) => {
                    if let Some(newest) = changes.last() {
                        self.last_received = Some((now, now.since(newest.made)));
                    }

                    if let ReplicaState::Complete(replica) = &mut self.state {
                        pin_uncommitted(&mut replica.log, committed, &self.bounds);
                    }

                    self.append(epoch, prev, changes)
                }
                Err(rejection) => respond_only(rejection),
            },
            ReplicationRequest::CopyBegin { stream, since, .. } => match self.check_order(stream) {
                Ok(()) => self.begin(stream, since),
                Err(rejection) => respond_only(rejection),
            },
            ReplicationRequest::CopyChunk { stream, number, checksum, age_ms, body, .. } => {
                if xxh3_64(&body) != checksum {
                    return respond_only(rejected(&format!("chunk {number} is corrupt: restart the full sync")));
                }

                let chunk = SyncChunk { body, age: Duration::from_millis(age_ms.into()) };
                self.chunk(now, stream, number, chunk)
            }
            ReplicationRequest::CopyEnd { stream, chunks, until, .. } => respond_only(self.end(stream, chunks, until)),
            ReplicationRequest::Fetch { after, .. } => respond_only(ReplicationResponse::Fetched(self.fetch(after))),
            ReplicationRequest::Promise { .. } | ReplicationRequest::Leave { .. } => {
                respond_only(ReplicationResponse::Promised { at: self.at() })
            }
        }
    }

    /// Advances to a later epoch. Discards an inconsistent replica, because it may contain writes from the previous
    /// owner that the new one lacks.
    fn follow(&mut self, epoch: Epoch) {
        if epoch <= self.promised {
            return;
        }

        self.promised = epoch;
        self.last_message_number = 0;

        match &mut self.state {
            ReplicaState::Complete(replica) if replica.is_consistent() || !holds(Guard::ReplicaWhole) => {
                replica.consistent_from = None;
                replica.stream = None;
            }
            _ => self.state = ReplicaState::Empty,
        }
    }

    /// Rejects a message older than the newest one received. Its sender no longer awaits the response and its content
    /// may be outdated. Above all, it must not clear a replica that has since been completed.
    fn check_order(&mut self, number: u64) -> Result<(), ReplicationResponse> {
        if number < self.last_message_number && holds(Guard::ReplicaLate) {
            return Err(rejected("superseded by a later message from the same owner; no action needed"));
        }

        self.last_message_number = number;
        Ok(())
    }

    fn append(
        &mut self,
        epoch: Epoch,
        prev: Version,
        mut changes: Vec<ReplicatedChange>,
    ) -> (Vec<Apply>, ReplicationResponse) {
        let versions = || std::iter::once(prev).chain(changes.iter().map(|change| change.version));

        if let Some((previous, next)) =
            versions().zip(versions().skip(1)).find(|(previous, next)| !follows(*previous, *next))
        {
            return respond_only(rejected(&format!(
                "write {next} cannot directly follow {previous}: this is a bug in the sender"
            )));
        }

        let ReplicaState::Complete(replica) = &mut self.state else {
            return respond_only(ReplicationResponse::Elsewhere { at: None });
        };

        let tail = replica.log.tail();
        let last = changes.last().map_or(prev, |change| change.version);
        let already_applied = match versions().position(|version| version == tail) {
            Some(already_applied) => already_applied,
            None if !holds(Guard::ReplicaPrev) => changes.iter().filter(|change| change.version <= tail).count(),
            // The replica's tail is not among the request's versions. If the tail is a later write by this same owner,
            // the replica already has all these writes, because one owner's writes form a single sequence. Otherwise it
            // is behind or has diverged.
            None if tail.epoch == epoch && prev < tail => return respond_only(ReplicationResponse::At(tail)),
            None => return respond_only(ReplicationResponse::Elsewhere { at: Some(tail) }),
        };

        changes.drain(..already_applied);

        for change in &changes {
            replica.log.push_copy(change);
        }

        let apply = if changes.is_empty() { Vec::new() } else { vec![Apply::Changes(changes)] };
        (apply, ReplicationResponse::At(last))
    }

    fn begin(&mut self, stream: u64, since: Version) -> (Vec<Apply>, ReplicationResponse) {
        let is_duplicate = match &self.state {
            ReplicaState::Syncing(incoming) => incoming.stream == stream,
            ReplicaState::Complete(replica) => replica.stream == Some(stream),
            ReplicaState::Empty => false,
        };

        if is_duplicate {
            return respond_only(ReplicationResponse::Accepted);
        }

        self.state = ReplicaState::Syncing(IncomingSync::new(stream, since, self.bounds.held_max_bytes));
        let apply = if holds(Guard::ClearBeforeCopy) { vec![Apply::Clear] } else { Vec::new() };
        (apply, ReplicationResponse::Accepted)
    }

    fn chunk(&mut self, now: Time, stream: u64, number: u32, chunk: SyncChunk) -> (Vec<Apply>, ReplicationResponse) {
        match &mut self.state {
            ReplicaState::Syncing(incoming) if incoming.stream == stream => {
                match incoming.receive(now, number, chunk) {
                    Ok(ready) => {
                        let apply = ready.into_iter().map(|SyncChunk { body, age }| Apply::Chunk { body, age });
                        (apply.collect(), ReplicationResponse::Accepted)
                    }
                    Err(reason) => respond_only(rejected(&reason)),
                }
            }
            ReplicaState::Complete(replica) if replica.stream == Some(stream) => {
                respond_only(ReplicationResponse::Accepted)
            }
            _ => respond_only(unknown_full_sync()),
        }
    }

    fn end(&mut self, stream: u64, chunks: u32, until: Version) -> ReplicationResponse {
        match &self.state {
            ReplicaState::Syncing(incoming) if incoming.stream == stream => {
                if let Err(reason) = incoming.check_complete(chunks) {
                    return rejected(&reason);
                }

                let log = Log::starting_at(incoming.since, self.bounds.log_bytes);
                let at = log.tail();
                self.state =
                    ReplicaState::Complete(CompleteReplica { log, consistent_from: Some(until), stream: Some(stream) });

                ReplicationResponse::At(at)
            }
            ReplicaState::Complete(replica) if replica.stream == Some(stream) => {
                ReplicationResponse::At(replica.log.tail())
            }
            _ => unknown_full_sync(),
        }
    }

    fn fetch(&self, after: Version) -> Vec<ReplicatedChange> {
        let ReplicaState::Complete(replica) = &self.state else { return Vec::new() };
        replica.log.after(after, self.bounds.batch_max_bytes).unwrap_or_default()
    }

    /// Number and total size of the buffered out-of-order chunks.
    #[cfg(test)]
    pub(super) fn waiting(&self) -> (usize, usize) {
        match &self.state {
            ReplicaState::Syncing(incoming) => incoming.waiting(),
            _ => (0, 0),
        }
    }
}

/// Retains uncommitted writes beyond the log's normal limit, because after a takeover the other survivors may lack
/// them. The default version means that the owner reported none, so nothing is pinned.
fn pin_uncommitted(log: &mut Log, committed: Version, bounds: &Bounds) {
    log.pin((committed > Version::default()).then_some(committed), bounds.pinned_max_bytes);
}

fn respond_only(response: ReplicationResponse) -> (Vec<Apply>, ReplicationResponse) {
    (Vec::new(), response)
}

fn rejected(reason: &str) -> ReplicationResponse {
    ReplicationResponse::Refused(reason.to_owned())
}

fn unknown_full_sync() -> ReplicationResponse {
    rejected("no such full sync is in progress on this node: restart it")
}
