//! The context of one write: its grant, its deduplication check, and the bookkeeping after it is executed.
//!
//! Writes are committed under the partition's lock, so the replication log receives them in version order. Start at
//! `Write::commit`.

use std::time::Duration;

use bytes::Bytes;

use crate::cache::model::condition::Condition;
use crate::cache::storage::change::Effect;
use crate::cache::storage::dedup::{DedupKey, DedupOutcome, DedupRecord, ExecutedWrite};
use crate::cache::storage::outbox::Rejection;
use crate::cache::storage::partition::{PartitionData, ensure_serving};
use crate::replica::Change;
use crate::service::{Grant, ServiceError};
use crate::types::{Time, Version};

/// Internal error code for a request whose entry must be loaded again.
pub(in crate::cache) const NOT_LOADED: &str = "not_loaded";

/// The grant, key and options of a request being executed.
#[derive(Debug, Clone, Copy)]
pub(in crate::cache) struct Write<'a> {
    pub(in crate::cache) grant: &'a Grant,
    pub(super) key: &'a [u8],
    /// Set if the request has an ID and may be retried.
    pub(super) dedup_key: Option<&'a DedupKey>,
    /// Length of the key prefix whose backing database must receive the write; `None` if there is none.
    pub(super) behind: Option<u16>,
    /// The operation depends on an entry that may be in a backing database, so a key that is not cached must be known
    /// to be absent.
    pub(super) is_backed: bool,
}

/// A write's prepared bookkeeping. See [`Write::change`].
pub(super) struct PreparedChange {
    executed: Option<ExecutedWrite>,
    body: Option<Bytes>,
    /// The value and content type to write to the database, or `Some(None)` for a deletion.
    due: Option<Option<(Bytes, Bytes)>>,
}

impl Write<'_> {
    /// Checks that this node is the owner and, for a backed key, has the entry or knows that it is absent. The entry
    /// was loaded earlier, but may have been evicted since.
    ///
    /// # Errors
    /// `unavailable`, or [`NOT_LOADED`].
    pub(super) fn ensure_serving(&self, held: &PartitionData, now: Time) -> Result<(), ServiceError> {
        ensure_serving(held, self.grant)?;
        let is_known = |key| {
            held.map.look(key, now).is_some()
                || held.permits.is_missing(key, now)
                || held.outbox.pending(key) == Some(None)
        };
        if !self.is_backed || is_known(self.key) {
            return Ok(());
        }
        Err(ServiceError::new(NOT_LOADED, "not executed: the entry was evicted before it could be read; retry"))
    }

    /// The TTL of a new value: the requested one, or else the ring's default.
    pub(super) fn ttl_or_default(&self, requested: Option<Duration>) -> Option<Duration> {
        requested.or_else(|| self.grant.log()?.default_ttl())
    }

    /// The recorded outcome, if this request was already executed.
    pub(super) fn executed_before(
        &self,
        held: &PartitionData,
    ) -> Result<Option<(Version, DedupOutcome)>, ServiceError> {
        self.dedup_key.map_or(Ok(None), |named| held.dedup.look_up(named))
    }

    /// Whether the request must be recorded even if it changes nothing, because an earlier attempt may still be in
    /// flight. With a user-supplied ID, that can never be ruled out.
    pub(super) fn records_no_op(&self) -> bool {
        self.dedup_key.is_some_and(|named| named.once.again || !named.once.id.is_drawn())
    }

    /// Completes a write that changed nothing. `entry` is the existing entry's version, if any. If the write must be
    /// recorded, returns the version assigned to it, which its response depends on.
    pub(super) fn changed_nothing(
        &self,
        held: &mut PartitionData,
        at: Time,
        entry: Option<Version>,
    ) -> Option<Version> {
        if !self.records_no_op() {
            return None;
        }
        let version = held.next_version(self.grant.epoch());
        self.done(held, version, at, DedupOutcome::Nothing { entry }, &Effect::NOTHING);
        Some(version)
    }

    /// The rejection that this delete completes, if it is the eviction of a write that the database has rejected. The
    /// entry is then removed whatever its version: it may have been touched, or reloaded from the pending write.
    pub(super) fn rejection(&self, held: &PartitionData, condition: &Condition) -> Option<Rejection> {
        let is_meant = |one: &Rejection| *one.key == *self.key && *condition == Condition::if_version(one.version);
        held.outbox.rejections().find(is_meant).filter(|_| self.behind.is_none())
    }

    /// Drops a rejected write from the outbox, here and, through the log, on the replicas and on disk.
    pub(super) fn log_rejection(&self, held: &mut PartitionData, at: Time, rejection: &Rejection) {
        let (prefix, upto) = (&*rejection.prefix, rejection.version);
        held.outbox.mark_rejected(prefix, upto, &rejection.reason);
        held.outbox.mark_flushed(prefix, upto);
        if let Some(log) = self.grant.log() {
            let version = held.next_version(self.grant.epoch());
            held.wrote(version);
            let body = Effect::Flushed { prefix, upto }.encode(None, u16::try_from(prefix.len()).ok());
            log.append(Change { version, made: at, body });
        }
    }

    /// Prepares and commits an executed write. See [`Write::commit`].
    pub(super) fn done(
        &self,
        held: &mut PartitionData,
        version: Version,
        at: Time,
        outcome: DedupOutcome,
        effect: &Effect<'_>,
    ) {
        self.commit(held, version, at, self.prepare(outcome, effect));
    }

    /// Prepares a write's deduplication record, its database write and, if the partition is replicated, its encoded
    /// change.
    pub(super) fn prepare(&self, outcome: DedupOutcome, effect: &Effect<'_>) -> PreparedChange {
        let executed =
            self.dedup_key.map(|named| ExecutedWrite { id: named.once.id, fingerprint: named.fingerprint, outcome });
        let due = self.behind.and_then(|_| match (outcome, effect) {
            // Writes that leave the value unchanged do not reach the database.
            (DedupOutcome::Lifetime | DedupOutcome::Nothing { .. }, _) => None,
            (_, Effect::Set { value, content_type, .. }) => {
                Some(Some((Bytes::copy_from_slice(value), Bytes::copy_from_slice(content_type))))
            }
            (_, Effect::Delete { .. }) => Some(None),
            _ => None,
        });
        let behind = self.behind.filter(|_| due.is_some());
        PreparedChange { executed, body: self.grant.log().map(|_| effect.encode(executed, behind)), due }
    }

    /// Commits an executed write: advances the partition's version, queues the database write, records the request ID
    /// and appends the change to the replication log. The caller holds the partition's lock, which keeps the log in
    /// order.
    pub(super) fn commit(
        &self,
        held: &mut PartitionData,
        version: Version,
        at: Time,
        PreparedChange { executed, body, due }: PreparedChange,
    ) {
        held.wrote(version);
        held.recent.wrote(version, self.key);
        if let (Some(prefix_len), Some(due)) = (self.behind, due) {
            let entry = due.as_ref().map(|(value, content_type)| (&value[..], &content_type[..]));
            held.outbox.add(&self.key[..usize::from(prefix_len)], version, self.key, entry);
        }
        if let Some(executed) = executed {
            held.dedup.expire(at);
            held.dedup.record(DedupRecord { version, at, executed });
        }
        if let (Some(log), Some(body)) = (self.grant.log(), body) {
            log.append(Change { version, made: at, body });
        }
    }
}
