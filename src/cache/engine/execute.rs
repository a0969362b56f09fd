//! Dispatches commands from every front end to the local partitions.
//!
//! The response is encoded before the data that it describes can change. It is returned with the version of the write
//! that it depends on: the write that the command made or read. The caller waits for that write to be replicated, if
//! the consistency level requires it.

use std::time::Duration;

use bytes::Bytes;

use super::backup;
use super::context::CommandContext;
use super::final_rejection;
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
    context: &CommandContext<'_>,
    command: &Command<'_>,
    limits: &Limits,
    encode: &Encode<'_>,
) -> Result<(Bytes, Version), RejectedRequest> {
    if !store.missing_stores.is_empty() && !store.was_executed(context) {
        let is_cached = store.local_version(context.grant.partition, context.key).is_some();
        store.missing_stores.check(context.key, command, is_cached)?;
    }

    // The other writes that use an entry renew it as they store it. With refresh-ahead (a reload shortly before
    // expiry), a renewal would keep the entry from ever becoming due for a reload.
    let renews = matches!(
        command,
        Command::Get | Command::Exists | Command::GetOrSet { .. } | Command::GetOrLoad { refresh_ms: None, .. }
    );
    let renewal = if renews { ttl::slide(store, context) } else { None };
    match dispatch(store, context, command, limits, encode) {
        Ok((response, version)) => Ok((response, version.max(renewal.unwrap_or(version)))),
        // These commands do not look up deduplication records, so a record would not stop another attempt.
        Err(rejected)
            if matches!(command, Command::GetOrLoad { .. } | Command::GiveUp { .. } | Command::Missing { .. }) =>
        {
            Err(rejected)
        }
        Err(rejected) => Err(final_rejection::finalize(store, context, &rejected.error).unwrap_or(rejected)),
    }
}

#[inline(always)]
fn dispatch(
    store: &CacheStore,
    context: &CommandContext<'_>,
    command: &Command<'_>,
    limits: &Limits,
    encode: &Encode<'_>,
) -> Result<(Bytes, Version), RejectedRequest> {
    let CommandContext { grant, .. } = *context;
    let stored = |Stored { version, created }| Ok((encode(&CacheResponse::Stored { version, created })?, version));
    let modify = |modification: Modification<'_>| {
        modify::modify(store, context, &modification, command.condition(), limits, encode)
    };

    match *command {
        Command::Get => {
            let respond =
                |item: Option<Item<'_>>, now| encode(&CacheResponse::Got(item.map(|item| found_entry(&item, now))));
            let (response, version) = reads::get(store, context, respond)?;
            Ok((response.map_err(RejectedRequest::based_on(version))?, version))
        }
        Command::Inspect | Command::InspectWithTags => {
            let respond = |item: Option<Item<'_>>, now| {
                encode(&CacheResponse::Inspected(item.map(|item| entry_metadata(&item, now))))
            };

            let (response, version) = reads::inspect(store, context, respond)?;
            Ok((response?, version))
        }
        Command::Exists => {
            let (exists, version) = reads::inspect(store, context, |item, _| item.is_some())?;
            Ok((encode(&CacheResponse::Exists(exists))?, version))
        }
        Command::MarkUsed => {
            let (exists, version) = reads::mark_used(store, context)?;
            Ok((encode(&CacheResponse::Exists(exists))?, version))
        }
        Command::Set { value, content_type, ttl_ms, ref condition } => {
            let content_type = &*context.stored_type(content_type, ttl_ms)?;
            let value = NewValue { bytes: value, content_type, ttl: context.ttl_or_default(ttl_duration(ttl_ms)) };
            stored(writes::set(store, context, value, condition)?)
        }
        Command::GetOrSet { value, content_type, ttl_ms } => {
            let content_type = &*context.stored_type(content_type, ttl_ms)?;
            let value = NewValue { bytes: value, content_type, ttl: context.ttl_or_default(ttl_duration(ttl_ms)) };
            let respond = |item: &Item<'_>, now| encode(&CacheResponse::Got(Some(found_entry(item, now))));

            match writes::get_or_set(store, context, value, respond)? {
                (Some(response), version) => Ok((response, version)),
                (None, version) => stored(Stored { version, created: true }),
            }
        }
        Command::Delete { ref condition } | Command::Evict { ref condition } => {
            let (existed, version) = writes::delete(store, context, condition)?;
            Ok((encode(&CacheResponse::Deleted { existed, version })?, version))
        }
        Command::Touch { ttl_ms, ref condition } => {
            let (version, depends_on) = ttl::set_ttl(store, context, ttl_duration(Some(ttl_ms)), condition)?;
            Ok((encode(&CacheResponse::Changed(version))?, depends_on))
        }
        Command::Persist { ref condition } => {
            let (version, depends_on) = ttl::set_ttl(store, context, None, condition)?;
            Ok((encode(&CacheResponse::Changed(version))?, depends_on))
        }
        Command::GetAndTouch { ttl_ms } => ttl::get_and_touch(store, context, Duration::from_millis(ttl_ms), encode),
        Command::List { selector, after, limit } => {
            Ok(listing::list(store, grant, selector, after, limit as usize, limits.max_value_bytes / 2, encode)?)
        }
        Command::Count(selector) => Ok(listing::count(store, grant, selector, encode)?),
        Command::Census { selector, through } => Ok(backup::census(store, grant, selector, through, encode)?),
        Command::Export { selector, after, max_bytes } => {
            let max_bytes = limits.max_value_bytes.min(max_bytes as usize);
            Ok(backup::export(store, grant, selector, after, max_bytes, encode)?)
        }
        Command::Import { value, content_type, ttl_ms, overwrite } => {
            backup::import(store, context, value, content_type, ttl_duration(ttl_ms), overwrite, encode)
        }
        Command::Hot => Ok(reads::hot_keys(store, grant, encode)?),
        Command::Digests { .. }
        | Command::Summaries(_)
        | Command::Entries { .. }
        | Command::Reads { .. }
        | Command::Fetch { .. } => Err(bad_request("this operation is internal to replica repair").into()),
        Command::Backlog { .. } => Err(bad_request("this operation is internal to database writes").into()),
        Command::Changes { since } => {
            let (keys, upto) = reads::changes_since(store, grant, since)?;
            let default_level = consistency::replica_status(grant).consistency;
            Ok((encode(&CacheResponse::Changes { upto, keys, usual: default_level })?, upto))
        }
        Command::Arrived { prefix, upto } => writes::record_flushed(store, context, prefix, upto, encode),
        Command::Invalidate(selector) => {
            listing::invalidate(store, context, selector, encode).inspect(|_| store.journal.invalidated(selector))
        }
        Command::GetOrLoad { lasts_ms, refresh_ms } => {
            load::get_or_permit(store, context, Duration::from_millis(lasts_ms), ttl_duration(refresh_ms), encode)
        }
        Command::GiveUp { ref condition } => load::release_permit(store, context, condition, None, encode),
        Command::Missing { ref condition, ttl_ms } => {
            load::release_permit(store, context, condition, ttl_duration(Some(ttl_ms)), encode)
        }
        Command::Take { ref condition } => modify::take_entry(store, context, condition, encode),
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
            let content_type = &*context.stored_type(content_type, ttl_ms)?;
            modify(Modification::Replace(NewValue { bytes: value, content_type, ttl: ttl_duration(ttl_ms) }))
        }
    }
}
