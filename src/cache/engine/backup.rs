//! The owner's side of `nats-ring export` and `import`. No command here counts as a use of an entry, renews a TTL or
//! involves a backing database.

use std::time::Duration;

use bytes::Bytes;

use super::context::{CommandContext, NOT_LOADED};
use super::listing::{for_each_live, resume_listing};
use super::store::CacheStore;
use super::writes::{self, NewValue, Stored};
use crate::cache::model::condition::{Condition, PRECONDITION_FAILED};
use crate::cache::model::rejection::RejectedRequest;
use crate::cache::model::selector::Selector;
use crate::cache::protocol::backup::{Census, ExportedEntry, Tenure};
use crate::cache::protocol::command::{CacheResponse, Encode, ListCursor, entry_metadata};
use crate::cache::storage::partition::ensure_serving;
use crate::service::{Grant, ServiceError};
use crate::types::{Epoch, Version};

/// Bounds the time for which a page holds the partition's lock.
const PAGE_MAX_ENTRIES: usize = 4096;
/// An upper bound on the lengths and the TTL of an encoded entry.
const ENTRY_OVERHEAD_BYTES: usize = 20;

fn tenure_of(grant: &Grant) -> Tenure {
    Tenure { ring: grant.token.ring, epoch: grant.epoch() }
}

/// Summarises the selected entries that were written up to the epoch `through`, by default all of them.
pub(super) fn census(
    store: &CacheStore,
    grant: &Grant,
    selector: Selector<'_>,
    through: Option<Epoch>,
    encode: &Encode<'_>,
) -> Result<(Bytes, Version), ServiceError> {
    let partition = store.owned(grant)?;
    let through = through.unwrap_or(grant.epoch());
    let mut entries = 0;
    let mut newest = Version::default();

    for_each_live(&partition, store.now(), |_, item| {
        if item.version.epoch <= through && selector.matches(item) {
            entries += 1;
            newest = newest.max(item.version);
        }
    });

    let data = partition.read();
    let census = Census {
        tenure: tenure_of(grant),
        entries,
        newest,
        inherited: data.inherited_version(),
        has_evicted: data.may_lack_entries(),
        node_evictions: store.memory().evicted,
    };

    Ok((encode(&CacheResponse::Census(census))?, data.last_version()))
}

/// Returns the entries after the cursor, in the order of a listing: up to `max_bytes` of them, or a single larger one.
pub(super) fn export(
    store: &CacheStore,
    grant: &Grant,
    selector: Selector<'_>,
    after: Option<ListCursor>,
    max_bytes: usize,
    encode: &Encode<'_>,
) -> Result<(Bytes, Version), ServiceError> {
    let now = store.now();
    let partition = store.owned(grant)?;
    let (listing, listed, start) = resume_listing(store, grant, &partition, selector, after, now);

    let data = partition.read();
    ensure_serving(&data, grant)?;

    let mut entries = Vec::new();
    let mut bytes = 0;
    let mut last_hash = None;
    let mut next = None;

    for (examined, &(hash, digest)) in listed[start..].iter().enumerate() {
        // The digest of a removed entry may since have been given to another key.
        let item = data.map.peek(digest, now).filter(|item| selector.matches(item));
        bytes += item.map_or(0, |item| item.content_len() + ENTRY_OVERHEAD_BYTES);

        // Keys with equal hashes must share a page, because the next page starts after that hash.
        let is_full = bytes > max_bytes || examined >= PAGE_MAX_ENTRIES;
        if let Some(last_hash) = last_hash.filter(|last_hash| is_full && hash != *last_hash) {
            next = Some(ListCursor { hash: last_hash, listing });
            break;
        }

        last_hash = Some(hash);
        entries.extend(item.map(|item| ExportedEntry {
            key: item.key,
            value: item.value,
            content_type: item.content_type,
            remaining_ttl_ms: entry_metadata(&item, now).remaining_ttl_ms,
        }));
    }

    let response = CacheResponse::Exported { tenure: tenure_of(grant), entries, next };
    Ok((encode(&response)?, data.last_version()))
}

/// Stores an entry exactly as given. Responds with its version, or with `None` if the key keeps what it has.
pub(super) fn import(
    store: &CacheStore,
    context: &CommandContext<'_>,
    value: &[u8],
    content_type: &[u8],
    ttl: Option<Duration>,
    overwrite: bool,
    encode: &Encode<'_>,
) -> Result<(Bytes, Version), RejectedRequest> {
    // A pending database write is never overwritten, or the cache and the database would disagree.
    let context = CommandContext { needs_confirmed_entry: true, ..*context };
    let condition = if overwrite { Condition::NONE } else { Condition::if_absent() };

    match writes::set(store, &context, NewValue { bytes: value, content_type, ttl }, &condition) {
        Ok(Stored { version, .. }) => Ok((encode(&CacheResponse::Changed(Some(version)))?, version)),
        Err(rejected) if [PRECONDITION_FAILED, NOT_LOADED].contains(&rejected.error.code.as_str()) => {
            Ok((encode(&CacheResponse::Changed(None))?, rejected.based_on.unwrap_or_default()))
        }
        Err(rejected) => Err(rejected),
    }
}
