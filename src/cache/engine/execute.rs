//! Dispatches commands from every front end to the local partitions.
//!
//! The response is encoded before the data that it describes can change. It is returned with the version of the write
//! that it depends on.

use std::time::Duration;

use bytes::Bytes;

use super::context::Write;
use super::listing;
use super::load;
use super::modify::{self, Modification};
use super::reads;
use super::store::CacheStore;
use super::ttl;
use super::writes::{self, NewValue, Stored};
use crate::cache::model::consistency;
use crate::cache::model::item::Item;
use crate::cache::model::limits::{Limits, bad_request};
use crate::cache::model::rejection::RejectedRequest;
use crate::cache::protocol::command::{CacheResponse, Command, Encode, entry_metadata, found_entry};
use crate::types::Version;

fn ttl_duration(ttl_ms: Option<u64>) -> Option<Duration> {
    ttl_ms.map(Duration::from_millis)
}

/// Executes a command that has passed validation.
pub(in crate::cache) fn execute(
    store: &CacheStore,
    write: &Write<'_>,
    command: &Command<'_>,
    limits: &Limits,
    encode: &Encode<'_>,
) -> Result<(Bytes, Version), RejectedRequest> {
    let Write { grant, .. } = *write;
    let stored = |Stored { version, created }| Ok((encode(&CacheResponse::Stored { version, created })?, version));
    let modify = |what: Modification<'_>| modify::modify(store, write, &what, command.condition(), limits, encode);
    match *command {
        Command::Get => {
            ttl::slide(store, write);
            let answer =
                |item: Option<Item<'_>>, now| encode(&CacheResponse::Got(item.map(|item| found_entry(&item, now))));
            let (answer, version) = reads::get(store, write, answer)?;
            Ok((answer.map_err(RejectedRequest::by(version))?, version))
        }
        Command::Inspect => {
            let answer = |item: Option<Item<'_>>, now| {
                encode(&CacheResponse::Inspected(item.map(|item| entry_metadata(&item, now))))
            };
            let (answer, version) = reads::inspect(store, write, answer)?;
            Ok((answer?, version))
        }
        Command::Exists => {
            let (exists, version) = reads::inspect(store, write, |item, _| item.is_some())?;
            Ok((encode(&CacheResponse::Exists(exists))?, version))
        }
        Command::Set { value, content_type, ttl_ms, ref condition } => {
            let content_type = &*write.stored_type(content_type, ttl_ms)?;
            let value = NewValue { bytes: value, content_type, ttl: write.ttl_or_default(ttl_duration(ttl_ms)) };
            stored(writes::set(store, write, value, condition)?)
        }
        Command::GetOrSet { value, content_type, ttl_ms } => {
            let content_type = &*write.stored_type(content_type, ttl_ms)?;
            let value = NewValue { bytes: value, content_type, ttl: write.ttl_or_default(ttl_duration(ttl_ms)) };
            let answer = |item: &Item<'_>, now| encode(&CacheResponse::Got(Some(found_entry(item, now))));
            match writes::get_or_set(store, write, value, answer)? {
                (Some(got), version) => Ok((got, version)),
                (None, version) => stored(Stored { version, created: true }),
            }
        }
        Command::Delete { ref condition } | Command::Evict { ref condition } => {
            let (existed, version) = writes::delete(store, write, condition)?;
            Ok((encode(&CacheResponse::Deleted { existed, version })?, version))
        }
        Command::Touch { ttl_ms, ref condition } => {
            let (version, upto) = ttl::set_ttl(store, write, ttl_duration(Some(ttl_ms)), condition)?;
            Ok((encode(&CacheResponse::Changed(version))?, upto))
        }
        Command::Persist { ref condition } => {
            let (version, upto) = ttl::set_ttl(store, write, None, condition)?;
            Ok((encode(&CacheResponse::Changed(version))?, upto))
        }
        Command::GetAndTouch { ttl_ms } => ttl::get_and_touch(store, write, Duration::from_millis(ttl_ms), encode),
        Command::List { selector, after, limit } => {
            Ok(listing::list(store, grant, selector, after, limit as usize, limits.max_value_bytes / 2, encode)?)
        }
        Command::Count(selector) => Ok(listing::count(store, grant, selector, encode)?),
        Command::Hot => Ok(reads::hot_keys(store, grant, encode)?),
        Command::Digests { .. } | Command::Summaries(_) | Command::Entries { .. } => {
            Err(bad_request("this operation is internal to replica repair").into())
        }
        Command::Changes { since } => {
            let (keys, upto) = reads::changes_since(store, grant, since)?;
            let usual = consistency::replica_status(grant).consistency;
            Ok((encode(&CacheResponse::Changes { upto, keys, usual })?, upto))
        }
        Command::Arrived { prefix, upto } => writes::record_flushed(store, write, prefix, upto, encode),
        Command::Invalidate(selector) => {
            listing::invalidate(store, write, selector, encode).inspect(|_| store.notes.invalidated(selector))
        }
        Command::GetOrLoad { lasts_ms, refresh_ms } => {
            // With refresh-ahead, sliding the TTL would keep the entry from ever becoming due for a reload.
            if refresh_ms.is_none() {
                ttl::slide(store, write);
            }
            load::get_or_permit(store, write, Duration::from_millis(lasts_ms), ttl_duration(refresh_ms), encode)
        }
        Command::GiveUp { ref condition } => load::release_permit(store, write, condition, None, encode),
        Command::Missing { ref condition, ttl_ms } => {
            load::release_permit(store, write, condition, ttl_duration(Some(ttl_ms)), encode)
        }
        Command::Take { ref condition } => modify::take_entry(store, write, condition, encode),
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
