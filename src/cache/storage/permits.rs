//! Load permits: of the callers that miss a key, one loads it and the others wait for the result.
//!
//! The owner holds at most one permit per key. A write, deletion or invalidation of the key revokes the permit, as does
//! a change of owner, so a value loaded before such an event is never stored after it. An entry's tags are known only
//! when it is stored, so tags invalidated during a load are retained until then.
//!
//! This module also holds the negative cache: keys for which a load found no value. Start at `Permits::acquire`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use crate::cache::model::condition::{Condition, Matching, PERMIT_BIT};
use crate::cache::model::selector::Selector;
use crate::cache::model::tags::tags_of;
use crate::service::ServiceError;
use crate::types::{Epoch, ErrorCode, RequestId, Time, Version};

/// Maximum outstanding permits per partition.
const PERMITS_MAX: usize = 4096;
/// Maximum negatively cached keys per partition. Beyond this, the first keys in sort order are dropped.
const MISSING_MAX: usize = 1024;
/// Maximum invalidated tags retained. Beyond this, all permits are revoked.
const TAGS_MAX: usize = 4096;
/// An expired permit can still store its value for this long, unless another permit has been issued for the key.
/// Without another permit, no newer value can have been loaded.
const GRACE_PERIOD: Duration = Duration::from_secs(60);

#[derive(Debug)]
struct Permit {
    /// Identifies the permit. The holder stores its value with a write that is conditional on this version.
    /// [`PERMIT_BIT`] is set, so no entry can have the same version.
    version: Version,
    /// The holder's request ID, so that a retry gets the same permit.
    holder: Option<RequestId>,
    expires_at: Time,
    /// `Permits::tag_sequence` when the permit was issued. Only tags invalidated from this number on affect the load.
    first_tag_sequence: u64,
    /// Notified when the permit is revoked, which storing the value also does.
    ended: Arc<Notify>,
}

impl Permit {
    fn is_valid(&self, now: Time) -> bool {
        now < self.expires_at + GRACE_PERIOD
    }
}

/// The load permits of one partition, by key.
#[derive(Debug, Default)]
pub(in crate::cache) struct Permits {
    outstanding: BTreeMap<Box<[u8]>, Permit>,
    /// Tags invalidated while permits were outstanding, with sequence numbers.
    invalidated_tags: VecDeque<(u64, Box<[u8]>)>,
    /// The sequence number of the next invalidated tag.
    tag_sequence: u64,
    /// Negative cache: keys known not to exist, with their expiry.
    missing: BTreeMap<Box<[u8]>, Time>,
}

/// A value about to be stored.
#[derive(Debug, Clone, Copy)]
pub(in crate::cache) struct LoadedValue<'a> {
    pub(in crate::cache) key: &'a [u8],
    /// Includes the entry's tags.
    pub(in crate::cache) content_type: &'a [u8],
    pub(in crate::cache) now: Time,
}

/// A request for a permit.
pub(in crate::cache) struct PermitRequest<'a> {
    pub(in crate::cache) key: &'a [u8],
    pub(in crate::cache) request_id: Option<RequestId>,
    pub(in crate::cache) now: Time,
    /// How long the permit lasts.
    pub(in crate::cache) duration: Duration,
    pub(in crate::cache) epoch: Epoch,
    /// A random number, from which the permit's version is derived.
    pub(in crate::cache) nonce: u64,
}

impl Permits {
    /// Issues a permit, or returns `None` if another caller holds it.
    pub(in crate::cache) fn acquire(&mut self, request: &PermitRequest<'_>) -> Result<Option<Version>, ServiceError> {
        let PermitRequest { now, duration, .. } = *request;
        if let Some(permit) = self.outstanding.get(request.key).filter(|permit| permit.expires_at > now) {
            let is_retry = permit.holder.is_some() && permit.holder == request.request_id;
            return Ok(is_retry.then_some(permit.version));
        }

        self.revoke(request.key);

        if self.outstanding.len() >= PERMITS_MAX {
            self.outstanding.retain(|_, permit| permit.expires_at > now);
        }

        if self.outstanding.len() >= PERMITS_MAX {
            let message = format!("{PERMITS_MAX} keys of this partition are already being loaded; retry later");
            return Err(ServiceError::not_executed(ErrorCode::Overloaded, message));
        }

        let version = Version { epoch: request.epoch, sequence: request.nonce | PERMIT_BIT };
        let permit = Permit {
            version,
            holder: request.request_id,
            expires_at: now + duration,
            first_tag_sequence: self.tag_sequence,
            ended: Arc::default(),
        };

        self.outstanding.insert(request.key.into(), permit);
        Ok(Some(version))
    }

    /// Whether the key is negatively cached, and so need not be loaded.
    pub(in crate::cache) fn is_missing(&self, key: &[u8], now: Time) -> bool {
        !self.missing.is_empty() && self.missing.get(key).is_some_and(|expires_at| *expires_at > now)
    }

    /// Negatively caches the key. A write or invalidation clears this, just as it revokes a permit.
    pub(in crate::cache) fn mark_missing(&mut self, key: &[u8], now: Time, expires_at: Time) {
        if self.missing.len() >= MISSING_MAX {
            self.missing.retain(|_, expires_at| *expires_at > now);
        }

        while self.missing.len() >= MISSING_MAX {
            self.missing.pop_first();
        }

        self.missing.insert(key.into(), expires_at);
    }

    /// Whether the condition names the key's valid permit.
    pub(in crate::cache) fn is_held(&self, condition: &Condition, key: &[u8], now: Time) -> bool {
        let Some(Matching::OneOf(versions)) = &condition.if_match else { return false };
        let permit = if self.outstanding.is_empty() { None } else { self.outstanding.get(key) };
        permit.is_some_and(|permit| permit.is_valid(now) && versions.contains(&permit.version))
    }

    /// Whether the value may be stored under the permit that the condition names.
    pub(in crate::cache) fn allows(
        &self,
        condition: &Condition,
        LoadedValue { key, content_type, now }: LoadedValue<'_>,
    ) -> bool {
        self.is_held(condition, key, now) && {
            let first_tag_sequence = self.outstanding.get(key).map_or(0, |permit| permit.first_tag_sequence);
            let mut invalidated = self.invalidated_tags.iter().filter(|(sequence, _)| *sequence >= first_tag_sequence);
            !invalidated.any(|(_, tag)| tags_of(content_type).any(|entry_tag| entry_tag == &**tag))
        }
    }

    /// Revokes the permits and negative entries that an invalidation affects.
    pub(in crate::cache) fn invalidate(&mut self, selector: Selector<'_>) {
        match selector {
            Selector::Prefix(prefix) => self.missing.retain(|key, _| !key.starts_with(prefix)),
            Selector::All | Selector::Tag(_) => self.missing.clear(),
        }

        if self.outstanding.is_empty() {
            return;
        }

        match selector {
            Selector::Tag(tag) if self.invalidated_tags.len() < TAGS_MAX => {
                self.invalidated_tags.push_back((self.tag_sequence, tag.into()));
                self.tag_sequence += 1;
            }
            Selector::All | Selector::Tag(_) => self.revoke_all(),
            Selector::Prefix(prefix) => {
                let keys: Vec<_> = self.outstanding.keys().filter(|key| key.starts_with(prefix)).cloned().collect();
                keys.iter().for_each(|key| self.revoke(key));
            }
        }
    }

    /// If the key is being loaded, returns a notifier for the end of the load and the permit's expiry.
    pub(in crate::cache) fn in_flight(&self, key: &[u8], now: Time) -> Option<(Arc<Notify>, Time)> {
        let permit = self.outstanding.get(key).filter(|permit| permit.expires_at > now)?;
        Some((Arc::clone(&permit.ended), permit.expires_at))
    }

    /// Drops expired state. Call periodically.
    pub(in crate::cache) fn expire(&mut self, now: Time) {
        self.outstanding.retain(|_, permit| permit.is_valid(now));
        self.missing.retain(|_, expires_at| *expires_at > now);

        let oldest = self.outstanding.values().map(|permit| permit.first_tag_sequence).min().unwrap_or(u64::MAX);
        while self.invalidated_tags.front().is_some_and(|(sequence, _)| *sequence < oldest) {
            self.invalidated_tags.pop_front();
        }
    }

    /// Revokes the key's permit, wakes its waiters, and clears its negative entry.
    pub(in crate::cache) fn revoke(&mut self, key: &[u8]) {
        if !self.missing.is_empty() {
            self.missing.remove(key);
        }

        if !self.outstanding.is_empty()
            && let Some(permit) = self.outstanding.remove(key)
        {
            permit.ended.notify_waiters();
        }
    }

    pub(super) fn revoke_all(&mut self) {
        self.invalidated_tags.clear();
        self.missing.clear();
        std::mem::take(&mut self.outstanding).into_values().for_each(|permit| permit.ended.notify_waiters());
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::cache::model::condition::is_permit;
    use crate::types::RandomSource;

    const DURATION: Duration = Duration::from_secs(10);

    fn at(seconds: u64) -> Time {
        Time::ZERO + Duration::from_secs(seconds)
    }

    fn acquire(permits: &mut Permits, key: &str, now: u64, request_id: Option<RequestId>) -> Option<Version> {
        let key = key.as_bytes();
        let epoch = Epoch::new(3);
        permits
            .acquire(&PermitRequest { key, request_id, now: at(now), duration: DURATION, epoch, nonce: now })
            .unwrap()
    }

    #[test]
    fn a_key_has_one_permit_at_a_time_and_a_retry_gets_the_same_one() {
        let mut permits = Permits::default();
        let request_id = Some(RequestId::generate(&RandomSource::seeded(1)));
        let first = acquire(&mut permits, "a", 1, request_id).unwrap();
        assert!(is_permit(&first));
        assert_eq!(
            (acquire(&mut permits, "a", 2, None), acquire(&mut permits, "a", 2, request_id)),
            (None, Some(first))
        );
        assert!(acquire(&mut permits, "b", 2, None).is_some());

        let condition = |permit| Condition::if_version(permit);
        assert!(permits.is_held(&condition(first), b"a", at(5)) && !permits.is_held(&condition(first), b"b", at(5)));
        assert!(permits.is_held(&condition(first), b"a", at(11)), "expired, but no other permit was issued");
        assert!(!permits.is_held(&condition(first), b"a", at(71)));

        let second = acquire(&mut permits, "a", 11, None).unwrap();
        assert!(!permits.is_held(&condition(first), b"a", at(12)) && permits.is_held(&condition(second), b"a", at(12)));

        permits.expire(at(80));
        assert!(permits.is_held(&condition(second), b"a", at(80)) && permits.outstanding.len() == 1);

        permits.revoke(b"a");
        assert!(!permits.is_held(&condition(second), b"a", at(80)));
    }

    #[test]
    fn a_negative_entry_lasts_until_it_expires_or_the_key_is_written() {
        let mut permits = Permits::default();
        permits.mark_missing(b"a", at(1), at(5));
        permits.mark_missing(b"b", at(1), at(5));
        assert!(
            permits.is_missing(b"a", at(4)) && !permits.is_missing(b"a", at(5)) && !permits.is_missing(b"c", at(1))
        );

        permits.revoke(b"a");
        assert!(!permits.is_missing(b"a", at(2)) && permits.is_missing(b"b", at(2)));

        permits.invalidate(Selector::Prefix(b"b"));
        assert!(!permits.is_missing(b"b", at(2)));

        for number in 0..MISSING_MAX as u64 + 5 {
            permits.mark_missing(&number.to_be_bytes(), at(1), at(5));
        }

        assert_eq!(permits.missing.len(), MISSING_MAX);
    }

    #[test]
    fn only_values_invalidated_during_their_load_are_rejected() {
        let mut permits = Permits::default();
        let issued: Vec<_> =
            ["shop:1", "shop:2", "page:1"].map(|key| acquire(&mut permits, key, 1, None).unwrap()).into();
        permits.invalidate(Selector::Prefix(b"shop:2"));
        permits.invalidate(Selector::Tag(b"red"));

        let tagged = crate::cache::model::tags::suffix(["red"]).unwrap();
        let other = crate::cache::model::tags::suffix(["blue"]).unwrap();
        let allows_store = |permits: &Permits, number: usize, key: &str, content_type: &[u8]| {
            let loaded = LoadedValue { key: key.as_bytes(), content_type, now: at(2) };
            permits.allows(&Condition::if_version(issued[number]), loaded)
        };

        assert_eq!(
            [
                allows_store(&permits, 0, "shop:1", &tagged),
                allows_store(&permits, 0, "shop:1", &other),
                allows_store(&permits, 0, "shop:1", b"")
            ],
            [false, true, true]
        );
        assert!(!allows_store(&permits, 1, "shop:2", b"") && allows_store(&permits, 2, "page:1", b""));

        let later = acquire(&mut permits, "shop:3", 1, None).unwrap();
        let loaded = LoadedValue { key: b"shop:3", content_type: &tagged, now: at(2) };
        assert!(permits.allows(&Condition::if_version(later), loaded), "invalidated before it began to load");

        permits.invalidate(Selector::All);
        assert!(!allows_store(&permits, 2, "page:1", b"") && permits.invalidated_tags.is_empty());
    }
}
