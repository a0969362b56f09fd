//! A write on its way into a partition: whose it is, whether it was executed before, and what becomes of it once it is.

use std::time::Duration;

use bytes::Bytes;

use super::change::Effect;
use super::condition::Condition;
use super::once::{Executed, Named, Outcome, Remembered};
use super::outbox::Rejection;
use super::partition::Held;
use super::store::ensure_serving;
use crate::replica::Change;
use crate::service::{Grant, ServiceError};
use crate::types::{Time, Version};

/// Code of a request whose entry has to be loaded again. Nobody outside sees it.
pub(super) const NOT_LOADED: &str = "not_loaded";

/// Who writes, and where.
#[derive(Debug, Clone, Copy)]
pub(super) struct Write<'a> {
    pub(super) grant: &'a Grant,
    pub(super) key: &'a [u8],
    /// Where it may come more than once.
    pub(super) named: Option<&'a Named>,
    /// How long the prefix of the key is whose database is to have what is written; `None`: none is.
    pub(super) behind: Option<u16>,
    /// What it does depends on the entry, and one may be in the database behind the cache: where there is none here, that has to be known.
    pub(super) is_backed: bool,
}

/// See [`Write::change`].
pub(super) struct Changed {
    executed: Option<Executed>,
    body: Option<Bytes>,
    /// What the database is to have.
    due: Option<Option<(Bytes, Bytes)>>,
}

impl Write<'_> {
    /// Whether this is the owner, and has the entry where there is one. It was looked for before; since then it may have been evicted.
    ///
    /// # Errors
    /// `unavailable`, or [`NOT_LOADED`].
    pub(super) fn ensure_serving(&self, held: &Held, now: Time) -> Result<(), ServiceError> {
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

    /// How long what is stored anew lives: as it was asked, else as the ring has it.
    pub(super) fn ttl_or_default(&self, asked: Option<Duration>) -> Option<Duration> {
        asked.or_else(|| self.grant.log()?.default_ttl())
    }

    /// What it came to, where it was executed before.
    pub(super) fn executed_before(&self, held: &Held) -> Result<Option<(Version, Outcome)>, ServiceError> {
        self.named.map_or(Ok(None), |named| held.memory.recall(named))
    }

    /// Whether it is remembered though it changes nothing: an earlier sending may be on its way still. Of a user's name nobody says whether
    /// there is one.
    pub(super) fn is_remembered_anyway(&self) -> bool {
        self.named.is_some_and(|named| named.once.again || !named.once.id.is_drawn())
    }

    /// It was executed and changed nothing of the entry, of this version if there is one. Where that is remembered, it has a number,
    /// which its answer goes back to.
    pub(super) fn changed_nothing(&self, held: &mut Held, at: Time, entry: Option<Version>) -> Option<Version> {
        if !self.is_remembered_anyway() {
            return None;
        }
        let version = held.next_version(self.grant.epoch());
        self.done(held, version, at, Outcome::Nothing { entry }, &Effect::NOTHING);
        Some(version)
    }

    /// The rejection that this delete completes, if it is the eviction of a write that the database has rejected. The
    /// entry is then removed whatever its version: it may have been touched, or reloaded from the pending write.
    pub(super) fn rejection(&self, held: &Held, condition: &Condition) -> Option<Rejection> {
        let is_meant = |one: &Rejection| *one.key == *self.key && *condition == Condition::if_version(one.version);
        held.outbox.rejections().find(is_meant).filter(|_| self.behind.is_none())
    }

    /// Drops a rejected write from the outbox, here and, through the log, on the replicas and on disk.
    pub(super) fn log_rejection(&self, held: &mut Held, at: Time, rejection: &Rejection) {
        let (prefix, upto) = (&*rejection.prefix, rejection.version);
        held.outbox.refused(prefix, upto, &rejection.reason);
        held.outbox.arrived(prefix, upto);
        if let Some(log) = self.grant.log() {
            let version = held.next_version(self.grant.epoch());
            held.wrote(version);
            let body = Effect::Arrived { prefix, upto }.encode(None, u16::try_from(prefix.len()).ok());
            log.append(Change { version, made: at, body });
        }
    }

    /// A write that was done: see [`Write::changed`].
    pub(super) fn done(&self, held: &mut Held, version: Version, at: Time, outcome: Outcome, effect: &Effect<'_>) {
        self.changed(held, version, at, self.change(outcome, effect));
    }

    /// What is remembered of a write, and sent to the copies, where there are any.
    pub(super) fn change(&self, outcome: Outcome, effect: &Effect<'_>) -> Changed {
        let executed = self.named.map(|named| Executed { id: named.once.id, asks: named.asks, outcome });
        let due = self.behind.and_then(|_| match (outcome, effect) {
            // Of those that change nothing the database has no trace.
            (Outcome::Lifetime | Outcome::Nothing { .. }, _) => None,
            (_, Effect::Set { value, content_type, .. }) => {
                Some(Some((Bytes::copy_from_slice(value), Bytes::copy_from_slice(content_type))))
            }
            (_, Effect::Delete { .. }) => Some(None),
            _ => None,
        });
        let behind = self.behind.filter(|_| due.is_some());
        Changed { executed, body: self.grant.log().map(|_| effect.encode(executed, behind)), due }
    }

    /// Numbers a write that was done, remembers it by its name, and sends it on its way to the copies, in the order of the
    /// writes: under their lock.
    pub(super) fn changed(
        &self,
        held: &mut Held,
        version: Version,
        at: Time,
        Changed { executed, body, due }: Changed,
    ) {
        held.wrote(version);
        held.recent.wrote(version, self.key);
        if let (Some(prefix_len), Some(due)) = (self.behind, due) {
            let entry = due.as_ref().map(|(value, content_type)| (&value[..], &content_type[..]));
            held.outbox.add(&self.key[..usize::from(prefix_len)], (version, self.key), entry);
        }
        if let Some(executed) = executed {
            held.memory.expire(at);
            held.memory.remember(Remembered { version, at, executed });
        }
        if let (Some(log), Some(body)) = (self.grant.log(), body) {
            log.append(Change { version, made: at, body });
        }
    }
}
