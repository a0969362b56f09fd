//! Anti-entropy: periodically compares each local replica with its owner, and fetches the entries that differ.
//!
//! Writes continue during a comparison and a replica may lag, so a difference counts only if it is seen twice,
//! unchanged, some seconds apart. An entry that either side evicted is not a difference. Start at `repair_replica`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use serde::Serialize;

use crate::cache::client::cache_client::CacheClient;
use crate::cache::client::decode::{decode_response, unexpected};
use crate::cache::engine::store::CacheStore;
use crate::cache::model::hashing::key_hash;
use crate::cache::protocol::command::{CacheResponse, Command};
use crate::cache::protocol::summary::{EntrySummary, KeyGroup, bits_for};
use crate::cache::storage::partition::{Partition, live_version};
use crate::cache::storage::snapshot;
use crate::cache::storage::stats::add;
use crate::rpc::CallError;
use crate::service::ServiceError;
use crate::types::{Consistency, ErrorCode, PartitionId, Process, Time, Version, run_catching_panic};

/// Period in which all replicas are compared, one after another.
const ROUND: Duration = Duration::from_secs(40);
/// Pause while the node has no replicas.
const IDLE: Duration = Duration::from_secs(5);
/// A difference that lasts this long is real. A replica that lags so much is usually out of sync, and repairing an
/// entry that it is about to receive is harmless.
const SETTLED_AFTER: Duration = Duration::from_secs(5);
/// Extra fetches allowed when concurrent writes make a fetch unusable.
const FETCH_RETRIES: usize = 10;
/// Maximum entries per fetch.
const ENTRIES_MAX: usize = 256;

/// Replica repair statistics since the process started.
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

/// The local and the owner's summary of each differing entry, by key hash.
type Differences = BTreeMap<u64, (Option<EntrySummary>, Option<EntrySummary>)>;

/// Compares this node's replicas with their owners, and repairs them.
pub(super) struct RepairHandler<'a> {
    pub(super) store: &'a CacheStore,
    pub(super) process: &'a Process,
}

impl RepairHandler<'_> {
    /// Compares the in-sync replicas with their owners, round after round. Never returns.
    pub(super) async fn run(&self, client: CacheClient, replicas: impl Fn() -> Vec<PartitionId>) {
        let client = client.with_consistency(Consistency::Eventual);
        loop {
            let partitions = replicas();
            if partitions.is_empty() {
                tokio::time::sleep(IDLE).await;
                continue;
            }
            let between = ROUND / u32::try_from(partitions.len()).unwrap_or(u32::MAX);
            // Run concurrently, so that waiting to recheck a difference does not delay other partitions.
            let each = partitions.into_iter().zip(1_u32..).map(|(partition, number)| {
                let client = &client;
                async move {
                    tokio::time::sleep(between * number).await;
                    run_catching_panic("replica repair", self.compare_replica(client, partition)).await;
                }
            });
            join_all(each).await;
        }
    }

    async fn compare_replica(&self, client: &CacheClient, id: PartitionId) {
        match self.repair_replica(client, id).await {
            Ok(0) => {}
            Ok(repaired) => {
                tracing::warn!(partition = %id, repaired, "repaired replica entries that differed from the owner's");
            }
            // The owner is offline or its release does not support comparison. The next round retries.
            Err(error) => tracing::debug!(partition = %id, %error, "cannot compare a replica with its owner"),
        }
    }

    /// Returns the number of entries repaired.
    async fn repair_replica(&self, client: &CacheClient, id: PartitionId) -> Result<usize, CallError> {
        let Some(partition) = self.store.partition(id).filter(|partition| partition.read().is_replica()) else {
            return Ok(0);
        };
        let entries = partition.read().map.len();
        let bits = bits_for(entries);
        let reply = client.call_partition(id, &Command::Digests { bits }).await?;
        let CacheResponse::Digests(theirs) = decode_response(&reply)? else { return Err(unexpected(&reply)) };
        let mine = self.scan(&partition, move |partition, now| partition.digests(bits, now)).await?;
        add(&self.store.repairs.compared, entries as u64);
        let groups = (0..).zip(mine.iter().zip(&theirs)).filter(|(_, (mine, theirs))| mine != theirs);
        let groups: Vec<KeyGroup> = groups.map(|(number, _)| KeyGroup { bits, number }).collect();
        let before = self.differences(client, &partition, &groups).await?;
        if before.is_empty() {
            return Ok(0);
        }
        tokio::time::sleep(SETTLED_AFTER).await;
        let mut lasting = self.differences(client, &partition, &groups).await?;
        lasting.retain(|key, seen| before.get(key) == Some(seen));
        self.repair_entries(client, &partition, lasting).await
    }

    /// Scans a partition on a blocking thread, because the time grows with its size.
    async fn scan<T: Send + 'static>(
        &self,
        partition: &Arc<Partition>,
        look: impl FnOnce(&Partition, Time) -> T + Send + 'static,
    ) -> Result<T, CallError> {
        let (partition, now) = (Arc::clone(partition), self.store.now());
        let looked = self.process.run_blocking(move || look(&partition, now)).await;
        looked.map_err(|error| CallError::Service(ServiceError::internal(error)))
    }

    async fn differences(
        &self,
        client: &CacheClient,
        partition: &Arc<Partition>,
        groups: &[KeyGroup],
    ) -> Result<Differences, CallError> {
        let mut all = Differences::new();
        for group in groups.iter().copied() {
            let reply = client.call_partition(partition.id, &Command::Summaries(group)).await?;
            let CacheResponse::Summaries { entries, is_complete } = decode_response(&reply)? else {
                return Err(unexpected(&reply));
            };
            let (mine, am_complete) =
                self.scan(partition, move |partition, now| partition.summaries(group, now)).await?;
            all.extend(unexplained_differences(mine, am_complete, entries, is_complete));
        }
        Ok(all)
    }

    async fn repair_entries(
        &self,
        client: &CacheClient,
        partition: &Arc<Partition>,
        differences: Differences,
    ) -> Result<usize, CallError> {
        let (missing, extra): (Vec<_>, Vec<_>) = differences.iter().partition(|(_, (_, theirs))| theirs.is_some());
        let mut repaired = 0;
        let mut wanted: Vec<u64> = missing.into_iter().map(|(key, _)| *key).collect();
        for _ in 0..wanted.len().div_ceil(ENTRIES_MAX) + FETCH_RETRIES {
            if wanted.is_empty() {
                break;
            }
            let position = partition.read().last_version();
            let keys = wanted[..wanted.len().min(ENTRIES_MAX)].to_vec();
            let reply = client.call_partition(partition.id, &Command::Entries { keys }).await?;
            let CacheResponse::Entries { chunk } = decode_response(&reply)? else { return Err(unexpected(&reply)) };
            let chunk = reply.payload.slice_ref(chunk);
            add(&self.store.repairs.fetched_bytes, chunk.len() as u64);
            repaired += self.install_entries(partition, position, &chunk, &differences, &mut wanted)?;
        }
        for (_, (mine, _)) in extra {
            repaired += usize::from(mine.is_some_and(|mine| self.remove_extra(partition, mine)));
        }
        add(&self.store.repairs.repaired, repaired as u64);
        Ok(repaired)
    }

    /// Installs the owner's entries, unless the replica has applied a write since `position`: that write may have
    /// replaced or deleted one of them.
    fn install_entries(
        &self,
        partition: &Arc<Partition>,
        position: Version,
        chunk: &Bytes,
        differences: &Differences,
        wanted: &mut Vec<u64>,
    ) -> Result<usize, CallError> {
        let (now, mut taken) = (self.store.now(), 0);
        let read = snapshot::each_entry(chunk, now, Duration::ZERO, |item| {
            let key = key_hash(item.key);
            let seen = differences.get(&key).and_then(|(mine, _)| *mine).map(|mine| mine.version);
            self.store.prepare_room(partition, item.weight(), now);
            let mut data = partition.write();
            if data.is_replica() && data.last_version() == position {
                wanted.retain(|wanted| *wanted != key);
                let is_same = live_version(&data, item.key, now) == seen;
                taken += usize::from(is_same && self.store.insert(&mut data, &item, now).is_ok());
            }
            Ok(())
        });
        read.map(|()| taken)
            .map_err(|error| CallError::Service(ServiceError::new(ErrorCode::Internal, error.to_string())))
    }

    /// Removes an entry that the owner lacks although it has evicted nothing.
    fn remove_extra(&self, partition: &Arc<Partition>, mine: EntrySummary) -> bool {
        let now = self.store.now();
        let mut data = partition.write();
        data.is_replica() && data.map.remove_hashed(mine.key, mine.version, now)
    }
}

/// Returns the differences that lag or eviction cannot explain.
fn unexplained_differences(
    mine: Vec<EntrySummary>,
    am_complete: bool,
    theirs: Vec<EntrySummary>,
    are_complete: bool,
) -> Differences {
    let mut all: Differences = mine.into_iter().map(|mine| (mine.key, (Some(mine), None))).collect();
    for their in theirs {
        all.entry(their.key).or_default().1 = Some(their);
    }
    let newer = |mine: Version, theirs: Version| mine > theirs;
    all.retain(|_, seen| match seen {
        (Some(mine), Some(theirs)) => mine != theirs && !newer(mine.version, theirs.version),
        (None, _) => am_complete,
        (Some(_), None) => are_complete,
    });
    all
}
