//! Dispatches commands from every front end to the local partitions.
//!
//! The response is encoded before the data that it describes can change. It is returned with the version of the write
//! that it depends on.

use std::time::Duration;

use bytes::Bytes;

use super::command::{CacheResponse, Command, EntryMetadata, FoundEntry};
use super::item::Item;
use super::levels;
use super::limits::{Limits, bad_request};
use super::modify::Modification;
use super::refused::RejectedRequest;
use super::store::{CacheStore, NewValue, Stored};
use super::tags::type_of;
use super::write::Write;
use crate::service::ServiceError;
use crate::types::{Time, Version};

/// Encodes a response.
pub(super) type Encode<'e> = dyn Fn(&CacheResponse<'_>) -> Result<Bytes, ServiceError> + 'e;

pub(super) fn ttl_duration(ttl_ms: Option<u64>) -> Option<Duration> {
    ttl_ms.map(Duration::from_millis)
}

impl CacheStore {
    /// Executes a command that has passed validation.
    pub(super) fn execute(
        &self,
        write: &Write<'_>,
        command: &Command<'_>,
        (limits, encode): (&Limits, &Encode<'_>),
    ) -> Result<(Bytes, Version), RejectedRequest> {
        let Write { grant, .. } = *write;
        let stored = |Stored { version, created }| Ok((encode(&CacheResponse::Stored { version, created })?, version));
        let modify = |what: Modification<'_>| self.modify(write, (&what, command.condition()), (limits, encode));
        match *command {
            Command::Get => {
                self.slide(write);
                let answer =
                    |item: Option<Item<'_>>, now| encode(&CacheResponse::Got(item.map(|item| found_entry(&item, now))));
                let (answer, version) = self.get(write, answer)?;
                Ok((answer.map_err(RejectedRequest::by(version))?, version))
            }
            Command::Inspect => {
                let answer = |item: Option<Item<'_>>, now| {
                    encode(&CacheResponse::Inspected(item.map(|item| entry_metadata(&item, now))))
                };
                let (answer, version) = self.inspect(write, answer)?;
                Ok((answer?, version))
            }
            Command::Exists => {
                let (exists, version) = self.inspect(write, |item, _| item.is_some())?;
                Ok((encode(&CacheResponse::Exists(exists))?, version))
            }
            Command::Set { value, content_type, ttl_ms, ref condition } => {
                let content_type = &*write.stored_type(content_type, ttl_ms)?;
                let value = NewValue { bytes: value, content_type, ttl: write.ttl_or_default(ttl_duration(ttl_ms)) };
                stored(self.set(write, value, condition)?)
            }
            Command::GetOrSet { value, content_type, ttl_ms } => {
                let content_type = &*write.stored_type(content_type, ttl_ms)?;
                let value = NewValue { bytes: value, content_type, ttl: write.ttl_or_default(ttl_duration(ttl_ms)) };
                let answer = |item: &Item<'_>, now| encode(&CacheResponse::Got(Some(found_entry(item, now))));
                match self.get_or_set(write, value, answer)? {
                    (Some(got), version) => Ok((got, version)),
                    (None, version) => stored(Stored { version, created: true }),
                }
            }
            Command::Delete { ref condition } | Command::Evict { ref condition } => {
                let (existed, version) = self.delete(write, condition)?;
                Ok((encode(&CacheResponse::Deleted { existed, version })?, version))
            }
            Command::Touch { ttl_ms, ref condition } => {
                let (version, upto) = self.set_ttl(write, ttl_duration(Some(ttl_ms)), condition)?;
                Ok((encode(&CacheResponse::Changed(version))?, upto))
            }
            Command::Persist { ref condition } => {
                let (version, upto) = self.set_ttl(write, None, condition)?;
                Ok((encode(&CacheResponse::Changed(version))?, upto))
            }
            Command::GetAndTouch { ttl_ms } => self.get_and_touch(write, Duration::from_millis(ttl_ms), encode),
            Command::List { selector, after, limit } => {
                Ok(self.list(grant, selector, after, limit as usize, limits.max_value_bytes / 2, encode)?)
            }
            Command::Count(selector) => Ok(self.count(grant, selector, encode)?),
            Command::Hot => Ok(self.hot_keys(grant, encode)?),
            Command::Digests { .. } | Command::Summaries(_) | Command::Entries { .. } => {
                Err(bad_request("this operation is internal to replica repair").into())
            }
            Command::Changes { since } => {
                let (keys, upto) = self.changes_since(grant, since)?;
                let usual = levels::replica_status(grant).consistency;
                Ok((encode(&CacheResponse::Changes { upto, keys, usual })?, upto))
            }
            Command::Arrived { prefix, upto } => self.record_flushed(write, (prefix, upto), encode),
            Command::Invalidate(selector) => {
                self.invalidate(write, selector, encode).inspect(|_| self.notes.invalidated(selector))
            }
            Command::GetOrLoad { lasts_ms, refresh_ms } => {
                // With refresh-ahead, sliding the TTL would keep the entry from ever becoming due for a reload.
                if refresh_ms.is_none() {
                    self.slide(write);
                }
                self.get_or_permit(write, (Duration::from_millis(lasts_ms), ttl_duration(refresh_ms)), encode)
            }
            Command::GiveUp { ref condition } => self.release_permit(write, (condition, None), encode),
            Command::Missing { ref condition, ttl_ms } => {
                self.release_permit(write, (condition, ttl_duration(Some(ttl_ms))), encode)
            }
            Command::Take { ref condition } => self.take_entry(write, condition, encode),
            Command::Increment { by, ttl_ms } => modify(Modification::Increment { by, ttl: ttl_duration(ttl_ms) }),
            Command::Add { by, ttl_ms, new_ttl_ms } => {
                modify(Modification::Add { by, ttl: ttl_duration(ttl_ms), new_ttl: ttl_duration(new_ttl_ms) })
            }
            Command::Append { value, content_type, ttl_ms, .. } => {
                modify(Modification::Append(NewValue { bytes: value, content_type, ttl: ttl_duration(ttl_ms) }))
            }
            Command::Merge { value, content_type, ttl_ms, .. } => {
                modify(Modification::Merge(NewValue { bytes: value, content_type, ttl: ttl_duration(ttl_ms) }))
            }
            Command::GetAndSet { value, content_type, ttl_ms, .. } => {
                let content_type = &*write.stored_type(content_type, ttl_ms)?;
                modify(Modification::Replace(NewValue { bytes: value, content_type, ttl: ttl_duration(ttl_ms) }))
            }
        }
    }
}

/// Converts an entry for a response.
pub(super) fn found_entry<'a>(item: &Item<'a>, now: Time) -> FoundEntry<'a> {
    let EntryMetadata { content_type, version, age_ms, remaining_ttl_ms, .. } = entry_metadata(item, now);
    FoundEntry { value: item.value, content_type: type_of(content_type), version, age_ms, remaining_ttl_ms }
}

pub(super) fn entry_metadata<'a>(item: &Item<'a>, now: Time) -> EntryMetadata<'a> {
    // Round up, so that a live entry never reports a TTL of zero.
    let remaining_ttl_ms = item.remaining(now).map(|left| left.as_nanos().div_ceil(1_000_000) as u64);
    let Item { value, content_type, version, written, .. } = *item;
    let age_ms = written.age(now).as_millis() as u64;
    EntryMetadata { bytes: value.len() as u64, content_type, version, age_ms, remaining_ttl_ms }
}
