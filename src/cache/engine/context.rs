//! The context of one command: its grant and key, its deduplication check, and the bookkeeping after a write.
//!
//! Writes are committed under the partition's lock, so the replication log receives them in version order. Start at
//! `CommandContext::commit`.

use std::time::Duration;

use bytes::Bytes;

use crate::cache::model::condition::Condition;
use crate::cache::model::item::Item;
use crate::cache::model::tags::{CACHE_ONLY, tags_of};
use crate::cache::storage::change::Effect;
use crate::cache::storage::dedup::{DedupKey, DedupOutcome, DedupRecord, ExecutedWrite};
use crate::cache::storage::outbox::DatabaseRejection;
use crate::cache::storage::partition::{PartitionData, ensure_serving};
use crate::replica::ReplicatedChange;
use crate::service::{Grant, ServiceError};
use crate::types::{Time, Version};

/// Internal error code for a request whose entry is missing, stale or not yet confirmed by its backing store. The
/// service loads or awaits the entry, and retries.
pub(in crate::cache) const NOT_LOADED: &str = "not_loaded";

/// The grant, key and options of a request being executed.
#[derive(Debug, Clone, Copy)]
pub(in crate::cache) struct CommandContext<'a> {
    pub(in crate::cache) grant: &'a Grant,
    pub(in crate::cache) key: &'a [u8],
    /// Set if the request has an ID and may be retried.
    pub(in crate::cache) dedup_key: Option<&'a DedupKey>,
    /// Length of the key prefix whose backing database must receive the write; `None` if there is none.
    pub(in crate::cache) backing_prefix_len: Option<u16>,
    /// Whether the command depends on the key's current entry, and the key has a backing store. If so, a key that is
    /// not cached cannot be treated as absent unless it is known to be.
    pub(in crate::cache) is_backed: bool,
    /// Whether the command looks at the entry of a write-through key. If so, it must not see a pending value.
    pub(in crate::cache) needs_confirmed_entry: bool,
    /// The last part of the entry's TTL, in which the command must leave it to the service, which reloads it.
    pub(in crate::cache) refresh_grace: Duration,
    /// The TTL of a value that is written to the database, if neither the request nor the ring sets one.
    pub(in crate::cache) backing_ttl: Option<Duration>,
    /// Whether a written value gets the `CACHE_ONLY` tag.
    pub(in crate::cache) is_cache_only: bool,
}

/// A write's prepared bookkeeping. See [`CommandContext::prepare`].
pub(super) struct PreparedChange {
    /// The deduplication record, if the request has an ID.
    executed: Option<ExecutedWrite>,
    /// The encoded change, if the partition is replicated.
    body: Option<Bytes>,
    /// The value and content type to write to the database, or `Some(None)` for a deletion.
    backing_write: Option<Option<(Bytes, Bytes)>>,
}

impl PreparedChange {
    /// A change that is only replicated: it has no request ID and does not reach a database.
    pub(super) fn replicating(body: Bytes) -> Self {
        Self { executed: None, body: Some(body), backing_write: None }
    }
}

impl<'a> CommandContext<'a> {
    /// The context of a command that has no request ID and does not involve a backing database.
    pub(in crate::cache) fn new(grant: &'a Grant, key: &'a [u8]) -> Self {
        Self {
            grant,
            key,
            dedup_key: None,
            backing_prefix_len: None,
            is_backed: false,
            needs_confirmed_entry: false,
            refresh_grace: Duration::ZERO,
            backing_ttl: None,
            is_cache_only: false,
        }
    }

    /// Checks that this node is the owner and, for a backed key, has the entry or knows that it is absent. The entry
    /// was loaded earlier, but may have been evicted since.
    ///
    /// # Errors
    /// `unavailable`, or [`NOT_LOADED`].
    pub(super) fn ensure_serving(&self, data: &PartitionData, now: Time) -> Result<(), ServiceError> {
        ensure_serving(data, self.grant)?;

        let entry = if self.is_backed { data.map.peek_key(self.key, now) } else { None };
        self.ensure_loaded(data, entry.as_ref(), now)
    }

    /// The second half of `ensure_serving`, for a caller that has looked the entry up.
    #[inline(always)]
    pub(super) fn ensure_loaded(
        &self,
        data: &PartitionData,
        entry: Option<&Item<'_>>,
        now: Time,
    ) -> Result<(), ServiceError> {
        if self.needs_confirmed_entry && data.outbox.pending(self.key).is_some() {
            return Err(ServiceError::not_executed(NOT_LOADED, "the database has not confirmed the entry; retry"));
        }

        let is_known = || match entry {
            Some(item) => stale_for(item, self.refresh_grace, now).is_none(),
            None => data.permits.is_missing(self.key, now) || data.outbox.pending(self.key) == Some(None),
        };
        if !self.is_backed || is_known() {
            return Ok(());
        }

        Err(ServiceError::not_executed(NOT_LOADED, "the entry was evicted before it could be read; retry"))
    }

    /// The TTL of a new value: the requested one, or else the ring's default, or else the backing store's.
    pub(super) fn ttl_or_default(&self, requested: Option<Duration>) -> Option<Duration> {
        requested.or_else(|| self.grant.log()?.default_ttl()).or(self.backing_ttl)
    }

    /// The recorded outcome, if this request was already executed.
    pub(super) fn recorded_outcome(
        &self,
        data: &PartitionData,
    ) -> Result<Option<(Version, DedupOutcome)>, ServiceError> {
        self.dedup_key.map_or(Ok(None), |dedup_key| data.dedup.look_up(dedup_key))
    }

    /// Whether this request is likely to have a deduplication record: it is a retry, or has a user-supplied ID.
    pub(super) fn may_be_repeat(&self) -> bool {
        self.dedup_key.is_some_and(|dedup_key| dedup_key.dedup.again || !dedup_key.dedup.id.is_generated())
    }

    /// Completes a write that changed nothing. `entry` is the existing entry's version, if any.
    ///
    /// A request with an ID is recorded even so: another attempt may be in flight, and must not take effect after the
    /// caller has this response. Returns the record's version, which the response depends on.
    pub(super) fn finish_no_op(&self, data: &mut PartitionData, now: Time, entry: Option<Version>) -> Option<Version> {
        // A replica may still hold an entry that the owner has evicted, and must not bring it back after this response.
        let may_be_evicted = entry.is_none() && data.may_lack_entries();
        if self.dedup_key.is_none() && !may_be_evicted {
            return None;
        }

        let effect = if may_be_evicted { Effect::Delete { key: self.key } } else { Effect::NOTHING };
        let version = data.next_version(self.grant.epoch());
        self.finish(data, version, now, DedupOutcome::Nothing { entry }, &effect);

        Some(version)
    }

    /// If this delete evicts a write that the database has rejected, returns that rejection. The caller then removes
    /// the entry whatever its version, which may have changed if the entry was touched, or reloaded from the pending
    /// write.
    pub(super) fn rejection(&self, data: &PartitionData, condition: &Condition) -> Option<DatabaseRejection> {
        let matches = |rejection: &DatabaseRejection| {
            *rejection.key == *self.key && *condition == Condition::if_version(rejection.version)
        };

        // An eviction has no `backing_prefix_len`, unlike a delete that must reach the database.
        if self.backing_prefix_len.is_some() {
            return None;
        }

        data.outbox.rejections().find(matches)
    }

    /// Drops a rejected write from the outbox, the queue of writes that the database does not have yet. The replication
    /// log carries the same change to the replicas and to disk.
    pub(super) fn log_rejection(&self, data: &mut PartitionData, now: Time, rejection: &DatabaseRejection) {
        let prefix = &*rejection.prefix;
        let upto = rejection.version;
        data.outbox.mark_rejected(prefix, upto, &rejection.reason);
        data.outbox.mark_flushed(prefix, upto);

        if let Some(log) = self.grant.log() {
            let version = data.next_version(self.grant.epoch());
            data.record_write(version);

            let body = Effect::Flushed { prefix, upto }.encode(None, u16::try_from(prefix.len()).ok());
            log.append(ReplicatedChange { version, made: now, body });
        }
    }

    /// Prepares and commits an executed write. See [`CommandContext::commit`].
    pub(super) fn finish(
        &self,
        data: &mut PartitionData,
        version: Version,
        now: Time,
        outcome: DedupOutcome,
        effect: &Effect<'_>,
    ) {
        self.commit(data, version, now, self.prepare(outcome, effect));
    }

    /// Prepares a write's deduplication record, its database write and, if the partition is replicated, its encoded
    /// change.
    pub(super) fn prepare(&self, outcome: DedupOutcome, effect: &Effect<'_>) -> PreparedChange {
        let executed = self.dedup_key.map(|dedup_key| ExecutedWrite {
            id: dedup_key.dedup.id,
            fingerprint: dedup_key.fingerprint,
            outcome,
        });

        let backing_write = self.backing_prefix_len.and_then(|_| match (outcome, effect) {
            // Writes that leave the value unchanged do not reach the database.
            (DedupOutcome::Lifetime | DedupOutcome::Nothing { .. }, _) => None,
            (_, Effect::Set { value, content_type, .. }) => {
                Some(Some((Bytes::copy_from_slice(value), Bytes::copy_from_slice(content_type))))
            }
            (_, Effect::Delete { .. }) => Some(None),
            _ => None,
        });

        let backing_prefix_len = if backing_write.is_some() { self.backing_prefix_len } else { None };
        PreparedChange {
            executed,
            body: self.grant.log().map(|_| effect.encode(executed, backing_prefix_len)),
            backing_write,
        }
    }

    /// Commits an executed write: advances the partition's version, queues the database write, records the request ID
    /// and appends the change to the replication log. The caller holds the partition's lock, which keeps the log in
    /// order.
    pub(super) fn commit(
        &self,
        data: &mut PartitionData,
        version: Version,
        now: Time,
        PreparedChange { executed, body, backing_write }: PreparedChange,
    ) {
        data.record_write(version);

        if !matches!(executed, Some(ExecutedWrite { outcome: DedupOutcome::Nothing { .. }, .. })) {
            data.recent_writes.record_write(version, self.key);
        }

        if let (Some(prefix_len), Some(backing_write)) = (self.backing_prefix_len, backing_write) {
            let entry = backing_write.as_ref().map(|(value, content_type)| (&value[..], &content_type[..]));
            data.outbox.add(&self.key[..usize::from(prefix_len)], version, self.key, entry);
        }

        if let Some(executed) = executed {
            data.dedup.expire(now);
            data.dedup.record(DedupRecord { version, at: now, executed });
        }

        if let (Some(log), Some(body)) = (self.grant.log(), body) {
            log.append(ReplicatedChange { version, made: now, body });
        }
    }
}

/// How long a database's entry has been stale. Its TTL includes the `grace` period, in which it may be served stale, so
/// it is stale once less than that period remains.
pub(in crate::cache) fn stale_for(item: &Item<'_>, grace: Duration, now: Time) -> Option<Duration> {
    let remaining = item.remaining(now)?;
    if remaining >= grace {
        return None;
    }

    // A TTL within the grace period was set by a caller, and includes none.
    let includes_grace = item.written.age(now) + remaining > grace;
    let is_cache_only = tags_of(item.content_type).any(|tag| tag == CACHE_ONLY);

    (includes_grace && !is_cache_only).then(|| grace - remaining)
}
