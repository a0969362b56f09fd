//! Makes full replicas keep the entries that are read at their owners.
//!
//! Reads are not replicated, so a replica would take a constantly read entry for an unused one and evict it. A replica
//! whose node is filling up therefore polls its owner for the keys that were read. It counts each as a local read, and
//! fetches those that it lacks. Start at `poll`. A handoff cannot wait for the next poll: see `resend_newly_read`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;

use crate::cache::client::cache_client::CacheClient;
use crate::cache::client::decode::{decode_response, unexpected};
use crate::cache::engine::replica::restore_evicted;
use crate::cache::engine::store::CacheStore;
use crate::cache::model::encoding::nanos;
use crate::cache::model::item::Item;
use crate::cache::protocol::command::{CacheResponse, Command};
use crate::cache::protocol::summary::ReadCursor;
use crate::cache::storage::change::Effect;
use crate::cache::storage::partition::{Partition, PartitionData};
use crate::cache::storage::snapshot;
use crate::replica::ReplicatedChange;
use crate::rpc::CallError;
use crate::service::{Grant, ServiceError};
use crate::types::{PartitionId, Time, run_catching_panic};

/// Period in which all replicas poll, one after another.
const ROUND_DURATION: Duration = Duration::from_secs(1);
/// A poll makes the owner scan its table, so a round takes one more `ROUND_DURATION` for this many local entries.
const ENTRIES_PER_ROUND_DURATION: u64 = 1_000_000;
/// On a node that has not evicted yet, a replica whose owner has reported no reads pauses its polls for this long.
const IDLE_DELAY: Duration = Duration::from_secs(5);
/// Bounds the traffic of a replica that is too small for everything that is read.
const MAX_FETCHES_PER_POLL: usize = 8;
const MAX_KEYS_PER_FETCH: usize = 256;
/// Limits the entries that are resent in a partition's handoff, during which its requests wait.
const RESEND_MAX_BYTES: usize = 1 << 20;

/// The state of a replica between polls.
#[derive(Clone, Copy, Default)]
struct PollState {
    cursor: Option<ReadCursor>,
    idle_until: Time,
}

/// Polls for the in-sync replicas while the node is filling up, round after round. Never returns.
pub(super) async fn run(store: &CacheStore, client: &CacheClient, replicas: impl Fn() -> Vec<PartitionId>) {
    let mut states = BTreeMap::<PartitionId, PollState>::new();
    loop {
        let ids = if store.is_filling_up() { replicas() } else { Vec::new() };
        if ids.is_empty() {
            states.clear();
            tokio::time::sleep(ROUND_DURATION).await;
            continue;
        }

        let periods = 1 + store.stats().entries / ENTRIES_PER_ROUND_DURATION;
        let spacing = ROUND_DURATION.mul_f64(periods as f64 / ids.len() as f64);
        let polls = ids.into_iter().zip(1_u32..).map(|(id, number)| {
            let mut state = states.get(&id).copied().unwrap_or_default();
            async move {
                tokio::time::sleep(spacing * number).await;
                run_catching_panic("replica retention", poll_if_due(store, client, id, &mut state)).await;
                (id, state)
            }
        });

        states = join_all(polls).await.into_iter().collect();
    }
}

async fn poll_if_due(store: &CacheStore, client: &CacheClient, id: PartitionId, state: &mut PollState) {
    let Some(partition) = store.partition(id) else { return };

    if store.now() < state.idle_until && store.memory().evicted == 0 {
        return;
    }

    match poll(store, client, &partition, state.cursor).await {
        Ok((next, reads)) => {
            state.cursor = Some(next);
            state.idle_until = if reads == 0 { store.now() + IDLE_DELAY } else { Time::ZERO };
        }
        Err(error) => tracing::debug!(partition = %id, %error, "cannot ask a partition's owner for its reads"),
    }
}

/// Repeats the owner's reads since the cursor on the replica, and returns the next cursor and the number of reads.
async fn poll(
    store: &CacheStore,
    client: &CacheClient,
    partition: &Arc<Partition>,
    since: Option<ReadCursor>,
) -> Result<(ReadCursor, usize), CallError> {
    let reply = client.call_partition(partition.id, &Command::Reads { since }).await?;
    let CacheResponse::Reads { mut keys, next } = decode_response(&reply)? else { return Err(unexpected(&reply)) };

    let reads = keys.len();
    let count_read = |key: &[u8]| partition.read().map.get(key, store.now()).is_some();
    keys.retain(|key| !count_read(key.0));

    for _ in 0..MAX_FETCHES_PER_POLL {
        let requested = keys.len().min(MAX_KEYS_PER_FETCH);
        if requested == 0 {
            break;
        }

        let command = Command::Fetch { keys: keys[..requested].to_vec() };
        let on_done = |done: &[u8]| {
            count_read(done);
            keys.retain(|key| key.0 != done);
        };

        if fetch_evicted(store, client, partition, &command, on_done).await? == 0 {
            keys.drain(..requested);
        }
    }

    Ok((next, reads))
}

/// Sends a command that returns entries, and puts back those that the replica has evicted. Calls `on_done` with the key
/// of each entry that need not be fetched again. Returns the number of entries received, which is zero only if the
/// owner has none of those requested.
pub(super) async fn fetch_evicted(
    store: &CacheStore,
    client: &CacheClient,
    partition: &Arc<Partition>,
    command: &Command<'_>,
    mut on_done: impl FnMut(&[u8]),
) -> Result<usize, CallError> {
    let version_before_fetch = partition.write().begin_fetch(store.now());
    let reply = client.call_partition(partition.id, command).await?;
    let CacheResponse::Entries { chunk } = decode_response(&reply)? else { return Err(unexpected(&reply)) };

    let mut received = 0;
    let result = snapshot::each_entry(&reply.payload.slice_ref(chunk), store.now(), Duration::ZERO, |item| {
        received += 1;

        let is_current = |data: &PartitionData| data.is_unchanged_since(item.key, version_before_fetch);
        let uses = 0;

        if restore_evicted(store, partition, &item, uses, is_current) {
            on_done(item.key);
        }

        Ok(())
    });

    result.map(|()| received).map_err(|error| CallError::Service(ServiceError::internal(error)))
}

/// Before a handoff, replicates the entries whose first reads the replicas may not have polled and fetched yet. Each is
/// sent as a renewal that keeps its TTL: a replica counts it as a use, or stores the entry if it has evicted it.
///
/// Does nothing if no replica has ever polled, because then none is short of memory.
pub(super) fn resend_newly_read(store: &CacheStore, grant: &Grant) {
    let (Some(log), Ok(partition)) = (grant.log(), store.owned(grant)) else { return };

    let followers = log.copies().in_sync.saturating_sub(1);
    if followers == 0 {
        return;
    }

    // Each poll starts a read period, and a replica may still be fetching the keys of its previous poll.
    let periods = u8::try_from(2 * followers + 1).unwrap_or(u8::MAX);
    let mut data = partition.write();
    let now = store.now();
    let mut bytes = 0;

    if !data.serves(grant.epoch()) {
        return;
    }

    let renewal = |item: Item<'_>| {
        let Item { key, value, content_type, version, written, .. } = item;
        let ttl_ns = item.remaining(now).map(nanos);
        let age_ns = nanos(written.age(now));
        let body = Effect::Set { key, value, content_type, ttl_ns, age_ns }.encode_renewal(version);

        bytes += body.len();
        (bytes <= RESEND_MAX_BYTES).then_some(body)
    };

    let bodies: Vec<_> = data.map.newly_read(periods, now).map_while(renewal).collect();
    for body in bodies {
        let version = data.next_version(grant.epoch());
        data.record_write(version);
        log.append(ReplicatedChange { version, made: now, body });
    }
}
