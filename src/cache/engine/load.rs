//! The owner's side of single-flight loading: of the callers that miss a key, one loads it and the others wait.
//!
//! That caller receives a *permit*, the exclusive right to load the key for a limited time (see `storage::permits`).
//! With *refresh-ahead*, a permit is also issued for an entry that is about to expire, while the other callers still
//! read the entry.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::context::CommandContext;
use super::store::CacheStore;
use crate::cache::model::condition::Condition;
use crate::cache::model::item::Item;
use crate::cache::model::limits::LOADING;
use crate::cache::model::rejection::RejectedRequest;
use crate::cache::protocol::command::{CacheResponse, Encode, found_entry};
use crate::cache::storage::partition::ensure_serving;
use crate::cache::storage::permits::PermitRequest;
use crate::cache::storage::stats::add;
use crate::service::ServiceError;
use crate::types::{ErrorCode, Time, Version};

/// Maximum wait at the owner. Kept short, because a handoff waits for requests in flight.
const MAX_WAIT_AT_OWNER: Duration = Duration::from_millis(200);

/// Maximum number of waiting requests per node. Further requests return at once and must retry.
const MAX_WAITERS: usize = 4096;

/// Returns the entry or a permit to load it. Fails with [`LOADING`] if another caller holds the permit.
pub(super) fn get_or_permit(
    store: &CacheStore,
    context: &CommandContext<'_>,
    permit_duration: Duration,
    refresh_ahead: Option<Duration>,
    encode: &Encode<'_>,
) -> Result<(Bytes, Version), RejectedRequest> {
    let CommandContext { grant, key, dedup_key, .. } = *context;
    let now = store.now();
    let partition = store.partition_for(grant)?;
    let is_due = |item: &Item<'_>| refresh_ahead.is_some_and(|refresh_ahead| needs_refresh(item, refresh_ahead, now));
    let data = partition.read();

    ensure_serving(&data, grant)?;

    if let Some(item) = data.map.get(key, now).filter(|item| !is_due(item)) {
        add(store.counters.hits.local(), 1);
        let response = encode(&CacheResponse::Got(Some(found_entry(&item, now))))
            .map_err(RejectedRequest::based_on(item.version))?;
        return Ok((response, item.version));
    }

    drop(data);
    let mut guard = partition.write();
    ensure_serving(&guard, grant)?;

    let data = &mut *guard;
    let last_version = data.last_version();
    let item = data.map.get(key, now);
    let version = item.map_or(last_version, |item| item.version);

    // An earlier load found no value, and that result is still cached.
    if item.is_none() && data.permits.is_missing(key, now) {
        add(store.counters.misses.local(), 1);
        return Ok((encode(&CacheResponse::Got(None))?, version));
    }

    let is_due = item.as_ref().is_none_or(is_due);
    let permit_request = PermitRequest {
        key,
        request_id: dedup_key.map(|dedup_key| dedup_key.dedup.id),
        now,
        duration: permit_duration,
        epoch: grant.epoch(),
        nonce: store.random_u64(),
    };

    let permit = match is_due.then(|| data.permits.acquire(&permit_request)).transpose() {
        // No permit is available for a refresh, but the current entry can still be served.
        Err(_) if item.is_some() => None,
        result => result?.flatten(),
    };

    add(if item.is_some() { store.counters.hits.local() } else { store.counters.misses.local() }, 1);
    let old = item.map(|item| found_entry(&item, now));
    let response = match (permit, old) {
        (Some(permit), old) => CacheResponse::Permitted { permit, lasts_ms: permit_duration.as_millis() as u64, old },
        (None, Some(found)) => CacheResponse::Got(Some(found)),
        (None, None) => return Err(loading().into()),
    };

    Ok((encode(&response).map_err(RejectedRequest::based_on(version))?, version))
}

/// Releases an unused permit and reports whether it was still valid. With `negative_ttl`, caches the key as absent for
/// that long.
pub(super) fn release_permit(
    store: &CacheStore,
    context: &CommandContext<'_>,
    condition: &Condition,
    negative_ttl: Option<Duration>,
    encode: &Encode<'_>,
) -> Result<(Bytes, Version), RejectedRequest> {
    let CommandContext { grant, key, .. } = *context;
    let now = store.now();
    let partition = store.partition_for(grant)?;
    let mut data = partition.write();

    ensure_serving(&data, grant)?;
    let existed = data.permits.is_held(condition, key, now);
    if existed {
        data.permits.revoke(key);

        if let Some(negative_ttl) = negative_ttl {
            data.permits.mark_missing(key, now, now + negative_ttl);
        }
    }

    let version = data.last_version();
    Ok((encode(&CacheResponse::Deleted { existed, version })?, version))
}

/// Releases a permit whose value was rejected because one of its tags was invalidated, so that the next caller
/// reloads.
pub(in crate::cache) fn release_rejected_permit(
    store: &CacheStore,
    context: &CommandContext<'_>,
    condition: &Condition,
) {
    let (Some(partition), now) = (store.partition(context.grant.partition), store.now()) else { return };

    let mut data = partition.write();
    if data.permits.is_held(condition, context.key, now) {
        data.permits.revoke(context.key);
    }
}

/// Waits briefly for the key's load in flight, if there is one.
pub(in crate::cache) async fn wait_for_load(store: &CacheStore, context: &CommandContext<'_>) {
    let CommandContext { grant, key, .. } = *context;
    let now = store.now();
    let Some(partition) = store.partition(grant.partition) else { return };

    let in_flight = || partition.read().permits.in_flight(key, now);
    let Some((ended, expires_at)) = in_flight() else { return };

    // Waiters are limited, because each counts against the node's limit on concurrent requests.
    let waiter = LoadWaiterGuard::new(&store.load_waiters);
    if waiter.position > MAX_WAITERS {
        return;
    }

    let ended = ended.notified();

    // Check again, because the load may have finished before the waiter was registered.
    if in_flight().is_some() {
        let _ = tokio::time::timeout(expires_at.since(now).min(MAX_WAIT_AT_OWNER), ended).await;
    }
}

/// Whether the entry expires within `refresh_ahead`, plus jitter. The jitter, derived from key and version, keeps
/// entries that were loaded together from being refreshed together. It is up to 10% of the *fresh time*, which runs
/// from the write until the refresh is due.
fn needs_refresh(item: &Item<'_>, refresh_ahead: Duration, now: Time) -> bool {
    let Some(remaining) = item.remaining(now) else { return false };

    let fresh_time = (item.written.age(now) + remaining).saturating_sub(refresh_ahead);

    // 0 to 999 ten-thousandths of the fresh time.
    let jitter = fresh_time / 10_000 * (xxh3_64_with_seed(item.key, item.version.sequence) % 1000) as u32;
    remaining < refresh_ahead.saturating_add(jitter)
}

/// Counts a waiting request until it is dropped.
struct LoadWaiterGuard<'a> {
    waiter_count: &'a AtomicUsize,
    /// The number of waiters when this one was added, including itself.
    position: usize,
}

impl<'a> LoadWaiterGuard<'a> {
    fn new(waiter_count: &'a AtomicUsize) -> Self {
        Self { waiter_count, position: waiter_count.fetch_add(1, Ordering::Relaxed) + 1 }
    }
}

impl Drop for LoadWaiterGuard<'_> {
    fn drop(&mut self) {
        self.waiter_count.fetch_sub(1, Ordering::Relaxed);
    }
}

fn loading() -> ServiceError {
    ServiceError::new(ErrorCode::Loading, "another caller is loading this key; retry")
}

/// Whether the request must wait for another caller's load.
pub(in crate::cache) fn is_loading<T>(result: &Result<T, RejectedRequest>) -> bool {
    matches!(result, Err(rejected) if rejected.error.code == LOADING)
}
