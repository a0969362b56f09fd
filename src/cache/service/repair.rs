//! Anti-entropy: periodically compares each local replica with its owner, and fetches the entries that differ.
//!
//! Writes continue during a comparison and a replica may lag, so a difference counts only if it is seen twice,
//! unchanged, some seconds apart. An entry that either side evicted is not a difference, but a replica with memory to
//! spare fetches what it evicted. Start at `repair_replica`.
//!
//! A comparison narrows down in three steps:
//! - *digests*: one hash for each group of keys;
//! - *summaries*: a short description of each entry, for the groups whose digests differ;
//! - the entries themselves, for the summaries that differ.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, join3};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::Semaphore;

use super::retention;
use crate::cache::client::cache_client::CacheClient;
use crate::cache::client::decode::{decode_response, unexpected};
use crate::cache::engine::store::CacheStore;
use crate::cache::model::hashing::key_hash;
use crate::cache::protocol::command::{CacheResponse, Command};
use crate::cache::protocol::summary::{EntrySummary, KeyGroup, group_bits_for};
use crate::cache::storage::partition::{Partition, live_version};
use crate::cache::storage::snapshot;
use crate::cache::storage::stats::add;
use crate::rpc::CallError;
use crate::service::ServiceError;
use crate::types::{
    CollectByInsertion, Consistency, ErrorCode, PartitionId, Process, Time, Version, run_catching_panic,
};

/// Period in which all replicas are compared, one after another. Slow owners lengthen it.
const ROUND_DURATION: Duration = Duration::from_secs(40);
/// A round takes that period for each this many partitions of the ring, which bounds the load on its NATS servers.
const PARTITIONS_PER_ROUND_DURATION: u16 = 1024;
/// Pause while the node has no replicas.
const IDLE_DELAY: Duration = Duration::from_secs(5);
/// Time between the two sightings of a difference. One that lasts this long is assumed not to be replication lag,
/// unless the versions show it. Repairing an entry that the replica is about to receive is harmless.
const RECHECK_DELAY: Duration = Duration::from_secs(5);
/// Extra fetches allowed when concurrent writes make a fetch unusable.
const FETCH_RETRIES: usize = 10;
/// Maximum entries per fetch.
const MAX_ENTRIES_PER_FETCH: usize = 256;
/// Maximum fetches of evicted entries per replica and round. Each makes the owner scan the partition.
const MAX_REFILL_FETCHES: usize = 64;
/// Interval between checks for memory that has become free.
const SPARE_MEMORY_INTERVAL: Duration = Duration::from_secs(1);

/// Replica repair statistics since the process started, from
/// [`CacheService::repair_stats`](crate::cache::CacheService::repair_stats).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct RepairStats {
    /// Replica entries compared with their owners'.
    pub compared: u64,
    /// Entries that differed and were fetched from the owner or removed.
    pub repaired: u64,
    /// Bytes fetched from owners for repairs.
    pub fetched_bytes: u64,
}

/// An entry that differs between the local replica and the owner. A side that lacks the entry has `None`.
#[derive(Default, PartialEq)]
struct Difference {
    local: Option<EntrySummary>,
    remote: Option<EntrySummary>,
}

/// Differences by key hash.
type Differences = BTreeMap<u64, Difference>;

/// Compares this node's replicas with their owners, and repairs them.
pub(super) struct RepairHandler<'a> {
    pub(super) store: &'a CacheStore,
    pub(super) process: &'a Process,
}

impl RepairHandler<'_> {
    /// Keeps the in-sync replicas' entries in line with their owners'. Never returns.
    pub(super) async fn run(&self, client: CacheClient, replicas: impl Fn() -> Vec<PartitionId>) {
        let client = client.with_consistency(Consistency::Eventual);

        // The mutex lets the loops share a callback that is not `Sync`.
        let replicas = Mutex::new(replicas);
        let replicas = || replicas.lock()();
        let retaining = retention::run(self.store, &client, replicas);

        join3(self.compare_replicas(&client, replicas), self.refill_promptly(&client, replicas), retaining).await;
    }

    /// Compares the replicas with their owners, round after round.
    async fn compare_replicas(&self, client: &CacheClient, replicas: impl Fn() -> Vec<PartitionId>) {
        // Requests that were sent on schedule would pile up, with their retries, and keep an overloaded ring overloaded.
        let digest_slot = &Semaphore::new(1);

        loop {
            let partitions = replicas();
            if partitions.is_empty() {
                tokio::time::sleep(IDLE_DELAY).await;
                continue;
            }

            let periods =
                client.partition_count().map_or(1, |count| count.get().div_ceil(PARTITIONS_PER_ROUND_DURATION));
            let spacing = ROUND_DURATION * u32::from(periods) / u32::try_from(partitions.len()).unwrap_or(u32::MAX);

            // Run concurrently, so that waiting to recheck a difference does not delay other partitions.
            let comparisons = partitions.into_iter().zip(1_u32..).map(|(partition, number)| async move {
                tokio::time::sleep(spacing * number).await;
                run_catching_panic("replica repair", self.compare_replica(client, partition, digest_slot)).await;
            });

            join_all(comparisons).await;
        }
    }

    /// Refills the replicas as soon as a node that had to evict has memory to spare, because it may have to take one
    /// over before its next comparison. That comparison fetches whatever this pass misses.
    async fn refill_promptly(&self, client: &CacheClient, replicas: impl Fn() -> Vec<PartitionId>) {
        let mut refilled_evictions = 0;
        loop {
            tokio::time::sleep(SPARE_MEMORY_INTERVAL).await;
            let evictions = self.store.memory().evicted;
            if evictions == refilled_evictions || !self.store.has_spare_memory() {
                continue;
            }

            for id in replicas() {
                run_catching_panic("replica refill", self.refill_replica(client, id)).await;
            }

            if self.store.has_spare_memory() {
                refilled_evictions = evictions;
            }
        }
    }

    async fn refill_replica(&self, client: &CacheClient, id: PartitionId) {
        let is_due = |partition: &Arc<Partition>| self.store.has_spare_memory() && !partition.read().is_complete();
        let Some(partition) = self.store.partition(id).filter(is_due) else { return };

        let evictions = partition.read().map.evictions();
        let refill = async {
            let groups = self.differing_groups(client, &partition).await?;
            self.refill(client, &partition, &groups, evictions).await
        };

        if let Err(error) = refill.await {
            tracing::debug!(partition = %id, %error, "cannot fetch a replica's evicted entries");
        }
    }

    async fn compare_replica(&self, client: &CacheClient, id: PartitionId, digest_slot: &Semaphore) {
        match self.repair_replica(client, id, digest_slot).await {
            Ok(0) => {}
            Ok(repaired) => {
                tracing::warn!(partition = %id, repaired, "repaired replica entries that differed from the owner's");
            }
            // The owner is offline or its release does not support comparison. The next round retries.
            Err(error) => tracing::debug!(partition = %id, %error, "cannot compare a replica with its owner"),
        }
    }

    /// Returns the number of entries repaired.
    async fn repair_replica(
        &self,
        client: &CacheClient,
        id: PartitionId,
        digest_slot: &Semaphore,
    ) -> Result<usize, CallError> {
        let permit = digest_slot.acquire().await;
        let Some(partition) = self.store.partition(id).filter(|partition| partition.read().is_replica()) else {
            return Ok(0);
        };

        let evictions = partition.read().map.evictions();
        let groups = self.differing_groups(client, &partition).await?;
        drop(permit);

        add(&self.store.repairs.compared, partition.read().map.len() as u64);

        if partition.read().may_lack_entries() {
            self.refill(client, &partition, &groups, evictions).await?;
        }

        let first_seen = self.differences(client, &partition, &groups).await?;
        if first_seen.is_empty() {
            return Ok(0);
        }

        tokio::time::sleep(RECHECK_DELAY).await;
        let mut confirmed = self.differences(client, &partition, &groups).await?;
        let is_replaced = self.store.partition(id).is_none_or(|current| !Arc::ptr_eq(&current, &partition));
        let owner_version = first_seen.values().filter_map(|difference| Some(difference.remote?.version)).max();

        if is_replaced || owner_version.is_some_and(|version| !partition.read().has_received(version)) {
            // A full sync or replication itself will bring the replica up to date.
            return Ok(0);
        }

        confirmed.retain(|key, difference| first_seen.get(key) == Some(difference));
        self.repair_entries(client, &partition, confirmed).await
    }

    /// The groups of keys whose digests differ from the owner's.
    async fn differing_groups(
        &self,
        client: &CacheClient,
        partition: &Arc<Partition>,
    ) -> Result<Vec<KeyGroup>, CallError> {
        let bits = group_bits_for(partition.read().map.len());
        let reply = client.call_partition(partition.id, &Command::Digests { bits }).await?;
        let CacheResponse::Digests(remote) = decode_response(&reply)? else { return Err(unexpected(&reply)) };

        let local = self.scan(partition, move |partition, now| partition.digests(bits, now)).await?;
        let groups = (0..).zip(local.iter().zip(&remote)).filter(|(_, (local, remote))| local != remote);
        Ok(groups.map(|(number, _)| KeyGroup { bits, number }).collect())
    }

    /// While the node has memory to spare, fetches entries that the replica has evicted and the owner still has. If
    /// none remains, the replica was complete when it had evicted `evictions` entries, before `groups` was computed.
    async fn refill(
        &self,
        client: &CacheClient,
        partition: &Arc<Partition>,
        groups: &[KeyGroup],
        evictions: u64,
    ) -> Result<(), CallError> {
        let mut groups = groups.iter().copied();
        let mut missing = Vec::new();
        for _ in 0..MAX_REFILL_FETCHES {
            while missing.is_empty() {
                let Some(group) = groups.next() else {
                    partition.write().mark_complete(evictions);
                    return Ok(());
                };

                let differences = self.compare_group(client, partition, group, true).await?;
                missing.extend(differences.iter().filter(|(_, sides)| sides.local.is_none()).map(|(hash, _)| *hash));
            }

            if !self.store.has_spare_memory() {
                break;
            }

            let keys = missing[..missing.len().min(MAX_ENTRIES_PER_FETCH)].to_vec();
            let requested = keys.len();
            let command = Command::Entries { keys };

            let on_done = |key: &[u8]| {
                let done = key_hash(key);
                missing.retain(|hash| *hash != done);
            };

            if retention::fetch_evicted(self.store, client, partition, &command, on_done).await? == 0 {
                missing.drain(..requested);
            }
        }

        Ok(())
    }

    /// Scans a partition on a blocking thread, because the time grows with its size.
    async fn scan<T: Send + 'static>(
        &self,
        partition: &Arc<Partition>,
        scan_fn: impl FnOnce(&Partition, Time) -> T + Send + 'static,
    ) -> Result<T, CallError> {
        let partition = Arc::clone(partition);
        let clock = self.store.clock().clone();
        let result = self.store.scan_threads.run(self.process, move || scan_fn(&partition, clock.now())).await;

        result.map_err(|error| CallError::Service(ServiceError::internal(error)))
    }

    /// Compares the summaries of the entries in these groups.
    async fn differences(
        &self,
        client: &CacheClient,
        partition: &Arc<Partition>,
        groups: &[KeyGroup],
    ) -> Result<Differences, CallError> {
        let mut differences = Differences::new();
        for group in groups.iter().copied() {
            differences.extend(self.compare_group(client, partition, group, false).await?);
        }

        Ok(differences)
    }

    /// Compares the summaries of one group. `with_evicted` includes the entries that the replica may have evicted.
    async fn compare_group(
        &self,
        client: &CacheClient,
        partition: &Arc<Partition>,
        group: KeyGroup,
        with_evicted: bool,
    ) -> Result<Differences, CallError> {
        let reply = client.call_partition(partition.id, &Command::Summaries(group)).await?;
        let CacheResponse::Summaries { entries, is_complete } = decode_response(&reply)? else {
            return Err(unexpected(&reply));
        };

        let (local, is_local_complete) =
            self.scan(partition, move |partition, now| partition.summaries(group, now)).await?;
        Ok(unexplained_differences(local, is_local_complete || with_evicted, entries, is_complete))
    }

    /// Fetches the entries that the owner has, removes those that it lacks, and returns how many were repaired.
    async fn repair_entries(
        &self,
        client: &CacheClient,
        partition: &Arc<Partition>,
        differences: Differences,
    ) -> Result<usize, CallError> {
        let (on_owner, extra): (Vec<_>, Vec<_>) =
            differences.iter().partition(|(_, difference)| difference.remote.is_some());
        let mut repaired = 0;
        let mut to_fetch: Vec<u64> = on_owner.into_iter().map(|(key, _)| *key).collect();

        for _ in 0..to_fetch.len().div_ceil(MAX_ENTRIES_PER_FETCH) + FETCH_RETRIES {
            if to_fetch.is_empty() {
                break;
            }

            let version_before_fetch = partition.write().begin_fetch(self.store.now());
            let keys = to_fetch[..to_fetch.len().min(MAX_ENTRIES_PER_FETCH)].to_vec();
            let reply = client.call_partition(partition.id, &Command::Entries { keys }).await?;
            let CacheResponse::Entries { chunk } = decode_response(&reply)? else { return Err(unexpected(&reply)) };

            let chunk = reply.payload.slice_ref(chunk);
            add(&self.store.repairs.fetched_bytes, chunk.len() as u64);
            repaired += self.install_entries(partition, version_before_fetch, &chunk, &differences, &mut to_fetch)?;
        }

        for (_, Difference { local, .. }) in extra {
            repaired += usize::from(local.is_some_and(|local| self.remove_extra(partition, local)));
        }

        add(&self.store.repairs.repaired, repaired as u64);
        Ok(repaired)
    }

    /// Installs the owner's entries, except those that the replica may have replaced or deleted since
    /// `version_before_fetch`. Removes the keys that it has dealt with from `to_fetch`, and returns the number
    /// installed.
    fn install_entries(
        &self,
        partition: &Arc<Partition>,
        version_before_fetch: Version,
        chunk: &Bytes,
        differences: &Differences,
        to_fetch: &mut Vec<u64>,
    ) -> Result<usize, CallError> {
        let now = self.store.now();
        let mut installed = 0;

        let result = snapshot::each_entry(chunk, now, Duration::ZERO, |item| {
            let key = key_hash(item.key);
            let compared_version =
                differences.get(&key).and_then(|difference| difference.local).map(|local| local.version);

            let mut data = self.store.make_room_for_copy(partition, partition.write(), &item, now);
            if !data.is_replica() || !data.is_unchanged_since(item.key, version_before_fetch) {
                return Ok(());
            }

            to_fetch.retain(|hash| *hash != key);
            if live_version(&data, item.key, now) != compared_version {
                return Ok(());
            }

            if self.store.insert(&mut data, &item, now).is_ok() {
                installed += 1;
            } else {
                data.map.evict_key(item.key, now);
                add(&self.store.counters.evicted, 1);
            }

            Ok(())
        });

        result
            .map(|()| installed)
            .map_err(|error| CallError::Service(ServiceError::new(ErrorCode::Internal, error.to_string())))
    }

    /// Removes a local entry that the owner lacks, although the owner has evicted nothing.
    fn remove_extra(&self, partition: &Arc<Partition>, local: EntrySummary) -> bool {
        let now = self.store.now();
        let mut data = partition.write();
        data.is_replica() && data.map.remove_by_hash(local.key, local.version, now)
    }
}

/// Returns the differences that lag or eviction cannot explain. A side counts as complete if none of its data was ever
/// evicted, so only then is an entry that it lacks a difference.
fn unexplained_differences(
    local: Vec<EntrySummary>,
    is_local_complete: bool,
    remote: Vec<EntrySummary>,
    is_remote_complete: bool,
) -> Differences {
    let mut differences: Differences = local
        .into_iter()
        .map(|local| (local.key, Difference { local: Some(local), remote: None }))
        .collect_by_insertion();
    for summary in remote {
        differences.entry(summary.key).or_default().remote = Some(summary);
    }

    differences.retain(|_, difference| match (&difference.local, &difference.remote) {
        // The owner's summaries were read first, so a newer local version is only a later write.
        (Some(local), Some(remote)) => local != remote && local.version <= remote.version,
        (None, _) => is_local_complete,
        (Some(_), None) => is_remote_complete,
    });

    differences
}
