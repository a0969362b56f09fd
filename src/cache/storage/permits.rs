//! Load permits: of the callers that miss a key, one loads it and the others wait for the result.
//!
//! The owner holds at most one permit per key. A write, deletion or invalidation of the key revokes the permit, as does
//! a change of owner, so a value loaded before such an event is never stored after it. An entry's tags are known only
//! when it is stored, so tags invalidated during a load are retained until then.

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
/// Maximum negatively cached keys per partition. Beyond this, other keys are dropped.
const MISSING_MAX: usize = 1024;
/// Maximum invalidated tags retained. Beyond this, all permits are revoked.
const TAGS_MAX: usize = 4096;
/// An expired permit can still store its value for this long, unless another permit was issued: until then nothing
/// newer has been loaded.
const GRACE_PERIOD: Duration = Duration::from_secs(60);

#[derive(Debug)]
struct Permit {
    number: Version,
    /// The holder's request ID, so that a retry gets the same permit.
    holder: Option<RequestId>,
    until: Time,
    /// Number of tags invalidated before the permit was issued.
    since: u64,
    ended: Arc<Notify>,
}

impl Permit {
    fn is_valid(&self, now: Time) -> bool {
        now < self.until + GRACE_PERIOD
    }
}

/// The load permits of one partition, by key.
#[derive(Debug, Default)]
pub(in crate::cache) struct Permits {
    outstanding: BTreeMap<Box<[u8]>, Permit>,
    /// Tags invalidated while permits were outstanding, with sequence numbers.
    tags: VecDeque<(u64, Box<[u8]>)>,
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
    pub(in crate::cache) lasts: Duration,
    pub(in crate::cache) epoch: Epoch,
    /// A random number.
    pub(in crate::cache) number: u64,
}

impl Permits {
    /// Issues a permit, or returns `None` if another caller holds it.
    pub(in crate::cache) fn acquire(&mut self, request: &PermitRequest<'_>) -> Result<Option<Version>, ServiceError> {
        let PermitRequest { now, lasts, .. } = *request;
        if let Some(permit) = self.outstanding.get(request.key).filter(|permit| permit.until > now) {
            let again = permit.holder.is_some() && permit.holder == request.request_id;
            return Ok(again.then_some(permit.number));
        }
        self.revoke(request.key);
        if self.outstanding.len() >= PERMITS_MAX {
            self.outstanding.retain(|_, permit| permit.until > now);
        }
        if self.outstanding.len() >= PERMITS_MAX {
            let message =
                format!("not executed: {PERMITS_MAX} keys of this partition are already being loaded; retry later");
            return Err(ServiceError::new(ErrorCode::Overloaded, message));
        }
        let number = Version { epoch: request.epoch, sequence: request.number | PERMIT_BIT };
        let permit = Permit {
            number,
            holder: request.request_id,
            until: now + lasts,
            since: self.tag_sequence,
            ended: Arc::default(),
        };
        self.outstanding.insert(request.key.into(), permit);
        Ok(Some(number))
    }

    /// Whether the key is negatively cached, and so need not be loaded.
    pub(in crate::cache) fn is_missing(&self, key: &[u8], now: Time) -> bool {
        !self.missing.is_empty() && self.missing.get(key).is_some_and(|until| *until > now)
    }

    /// Negatively caches the key. A write or invalidation clears this, just as it revokes a permit.
    pub(in crate::cache) fn mark_missing(&mut self, key: &[u8], now: Time, until: Time) {
        if self.missing.len() >= MISSING_MAX {
            self.missing.retain(|_, until| *until > now);
        }
        while self.missing.len() >= MISSING_MAX {
            self.missing.pop_first();
        }
        self.missing.insert(key.into(), until);
    }

    /// Whether the condition names the key's valid permit.
    pub(in crate::cache) fn is_held(&self, condition: &Condition, key: &[u8], now: Time) -> bool {
        let Some(Matching::OneOf(versions)) = &condition.if_match else { return false };
        let permit = if self.outstanding.is_empty() { None } else { self.outstanding.get(key) };
        permit.is_some_and(|permit| permit.is_valid(now) && versions.contains(&permit.number))
    }

    /// Whether the value may be stored under the permit that the condition names.
    pub(in crate::cache) fn allows(
        &self,
        condition: &Condition,
        LoadedValue { key, content_type, now }: LoadedValue<'_>,
    ) -> bool {
        self.is_held(condition, key, now) && {
            let since = self.outstanding.get(key).map_or(0, |permit| permit.since);
            let mut invalidated = self.tags.iter().filter(|(number, _)| *number >= since);
            !invalidated.any(|(_, tag)| tags_of(content_type).any(|known| known == &**tag))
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
            Selector::Tag(tag) if self.tags.len() < TAGS_MAX => {
                self.tags.push_back((self.tag_sequence, tag.into()));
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
        let permit = self.outstanding.get(key).filter(|permit| permit.until > now)?;
        Some((Arc::clone(&permit.ended), permit.until))
    }

    /// Drops expired state. Call periodically.
    pub(in crate::cache) fn expire(&mut self, now: Time) {
        self.outstanding.retain(|_, permit| permit.is_valid(now));
        self.missing.retain(|_, until| *until > now);
        let oldest = self.outstanding.values().map(|permit| permit.since).min().unwrap_or(u64::MAX);
        while self.tags.front().is_some_and(|(number, _)| *number < oldest) {
            self.tags.pop_front();
        }
    }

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
        self.tags.clear();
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

    const LASTS: Duration = Duration::from_secs(10);

    fn at(seconds: u64) -> Time {
        Time::ZERO + Duration::from_secs(seconds)
    }

    fn acquire(permits: &mut Permits, key: &str, now: u64, request_id: Option<RequestId>) -> Option<Version> {
        let (key, epoch) = (key.as_bytes(), Epoch::new(3));
        permits.acquire(&PermitRequest { key, request_id, now: at(now), lasts: LASTS, epoch, number: now }).unwrap()
    }

    #[test]
    fn a_key_has_one_permit_at_a_time_and_a_retry_gets_the_same_one() {
        let (mut permits, request_id) = (Permits::default(), Some(RequestId::generate(&RandomSource::seeded(1))));
        let first = acquire(&mut permits, "a", 1, request_id).unwrap();
        assert!(is_permit(&first));
        assert_eq!(
            (acquire(&mut permits, "a", 2, None), acquire(&mut permits, "a", 2, request_id)),
            (None, Some(first))
        );
        assert!(acquire(&mut permits, "b", 2, None).is_some());
        let with = |permit| Condition::if_version(permit);
        assert!(permits.is_held(&with(first), b"a", at(5)) && !permits.is_held(&with(first), b"b", at(5)));
        assert!(permits.is_held(&with(first), b"a", at(11)), "it has run out, but nobody else has one");
        assert!(!permits.is_held(&with(first), b"a", at(71)));
        let second = acquire(&mut permits, "a", 11, None).unwrap();
        assert!(!permits.is_held(&with(first), b"a", at(12)) && permits.is_held(&with(second), b"a", at(12)));
        permits.expire(at(80));
        assert!(permits.is_held(&with(second), b"a", at(80)) && permits.outstanding.len() == 1);
        permits.revoke(b"a");
        assert!(!permits.is_held(&with(second), b"a", at(80)));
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
        let may = |permits: &Permits, number: usize, key: &str, content_type: &[u8]| {
            let loaded = LoadedValue { key: key.as_bytes(), content_type, now: at(2) };
            permits.allows(&Condition::if_version(issued[number]), loaded)
        };
        assert_eq!(
            [may(&permits, 0, "shop:1", &tagged), may(&permits, 0, "shop:1", &other), may(&permits, 0, "shop:1", b"")],
            [false, true, true]
        );
        assert!(!may(&permits, 1, "shop:2", b"") && may(&permits, 2, "page:1", b""));
        let later = acquire(&mut permits, "shop:3", 1, None).unwrap();
        let loaded = LoadedValue { key: b"shop:3", content_type: &tagged, now: at(2) };
        assert!(permits.allows(&Condition::if_version(later), loaded), "invalidated before it began to load");
        permits.invalidate(Selector::All);
        assert!(!may(&permits, 2, "page:1", b"") && permits.tags.is_empty());
    }
}
