//! Keeps this node's copies the same as what their owners hold: in the background each is compared once in a while, and what differs is taken
//! anew from the owner.
//!
//! Writes go on meanwhile, and a copy may be a little behind. So only what differs twice in the same way, some seconds apart, counts. What a
//! holder let go for want of memory is no difference.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use serde::Serialize;

use super::client::{CacheClient, answer_of, unexpected};
use super::command::{Answer, Command};
use super::compare::{EntrySummary, Group, bits_for};
use super::partition::Partition;
use super::recent::key_hash;
use super::service::CacheService;
use super::snapshot;
use super::stats::{add, read};
use super::store::live_version;
use crate::rpc::{CallError, OneCall, Reply};
use crate::service::ServiceError;
use crate::types::{Consistency, ErrorCode, PartitionId, Version, panics};

/// All copies are compared in this time, one after the other.
const ROUND: Duration = Duration::from_secs(40);
/// Pause where there are no copies.
const IDLE: Duration = Duration::from_secs(5);
/// What differs for so long differs: whoever is that far behind is no copy in sync any more, mostly, and to give it what it is about to get
/// does no harm.
const SETTLED_AFTER: Duration = Duration::from_secs(5);
/// How often entries are asked for again, where something was written meanwhile.
const TRIES: usize = 10;
/// Entries asked for at a time.
const ENTRIES_MAX: usize = 256;

/// What comparing came to, since the process started.
#[derive(Debug, Default)]
pub(super) struct RepairCounters {
    compared: AtomicU64,
    repaired: AtomicU64,
    fetched_bytes: AtomicU64,
}

/// The same in figures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct RepairStats {
    /// Entries of copies that were compared with their owners'.
    pub compared: u64,
    /// Those that differed, and were taken from the owner or let go as there.
    pub repaired: u64,
    /// What was taken from owners for that.
    pub fetched_bytes: u64,
}

/// What is held of a key here and at the owner, where that is not the same.
type Differences = BTreeMap<u64, (Option<EntrySummary>, Option<EntrySummary>)>;

impl CacheService {
    /// Compares the copies held here with their owners' entries, again and again, until it is dropped. `copies` says which are in sync. To be
    /// run beside the node.
    pub async fn keep_comparing(
        self: Arc<Self>,
        cache: CacheClient,
        copies: impl Fn() -> Vec<PartitionId> + Send + 'static,
    ) {
        let cache = cache.with_consistency(Consistency::Eventual);
        loop {
            let held = copies();
            if held.is_empty() {
                tokio::time::sleep(IDLE).await;
                continue;
            }
            let between = ROUND / u32::try_from(held.len()).unwrap_or(u32::MAX);
            // What differs is looked at again later, while others have their turn.
            let each = held.into_iter().zip(1_u32..).map(|(partition, number)| {
                let (service, cache) = (&self, &cache);
                async move {
                    tokio::time::sleep(between * number).await;
                    panics("replica repair", service.compare_copy(cache, partition)).await;
                }
            });
            join_all(each).await;
        }
    }

    /// What comparing copies came to.
    pub fn repairs(&self) -> RepairStats {
        let RepairCounters { compared, repaired, fetched_bytes } = &self.store().repairs;
        RepairStats { compared: read(compared), repaired: read(repaired), fetched_bytes: read(fetched_bytes) }
    }

    async fn compare_copy(&self, cache: &CacheClient, id: PartitionId) {
        match self.repair_copy(cache, id).await {
            Ok(0) => {}
            Ok(repaired) => {
                tracing::warn!(partition = %id, repaired, "repaired replica entries that differed from the owner's");
            }
            // Its owner is away, or of a release that does not compare. Later again.
            Err(error) => tracing::debug!(partition = %id, %error, "cannot compare a replica with its owner"),
        }
    }

    /// How many entries were repaired.
    async fn repair_copy(&self, cache: &CacheClient, id: PartitionId) -> Result<usize, CallError> {
        let Some(partition) = self.store().partition(id).filter(|partition| partition.read().is_copy()) else {
            return Ok(0);
        };
        let entries = partition.read().map.len();
        let bits = bits_for(entries);
        let reply = ask(cache, id, &Command::Digests { bits }).await?;
        let Answer::Digests(theirs) = answer_of(&reply)? else { return Err(unexpected(&reply)) };
        let mine = self.look(&partition, move |partition, now| partition.digests(bits, now)).await?;
        add(&self.store().repairs.compared, entries as u64);
        let groups = (0..).zip(mine.iter().zip(&theirs)).filter(|(_, (mine, theirs))| mine != theirs);
        let groups: Vec<Group> = groups.map(|(number, _)| Group { bits, number }).collect();
        let before = self.differences(cache, &partition, &groups).await?;
        if before.is_empty() {
            return Ok(0);
        }
        tokio::time::sleep(SETTLED_AFTER).await;
        let mut lasting = self.differences(cache, &partition, &groups).await?;
        lasting.retain(|key, seen| before.get(key) == Some(seen));
        self.mend(cache, &partition, lasting).await
    }

    /// Looks at all entries of a partition, which takes as long as there are.
    async fn look<T: Send + 'static>(
        &self,
        partition: &Arc<Partition>,
        look: impl FnOnce(&Partition, crate::types::Time) -> T + Send + 'static,
    ) -> Result<T, CallError> {
        let (partition, now) = (Arc::clone(partition), self.now());
        let looked = self.process().run_blocking(move || look(&partition, now)).await;
        looked.map_err(|error| CallError::Service(ServiceError::internal(error)))
    }

    async fn differences(
        &self,
        cache: &CacheClient,
        partition: &Arc<Partition>,
        groups: &[Group],
    ) -> Result<Differences, CallError> {
        let mut all = Differences::new();
        for group in groups.iter().copied() {
            let reply = ask(cache, partition.id, &Command::Summaries(group)).await?;
            let Answer::Summaries { entries, is_complete } = answer_of(&reply)? else {
                return Err(unexpected(&reply));
            };
            let (mine, am_complete) = self.look(partition, move |held, now| held.summaries(group, now)).await?;
            all.extend(different(mine, am_complete, entries, is_complete));
        }
        Ok(all)
    }

    async fn mend(
        &self,
        cache: &CacheClient,
        partition: &Arc<Partition>,
        differences: Differences,
    ) -> Result<usize, CallError> {
        let (missing, extra): (Vec<_>, Vec<_>) = differences.iter().partition(|(_, (_, theirs))| theirs.is_some());
        let mut repaired = 0;
        let mut wanted: Vec<u64> = missing.into_iter().map(|(key, _)| *key).collect();
        for _ in 0..wanted.len().div_ceil(ENTRIES_MAX) + TRIES {
            if wanted.is_empty() {
                break;
            }
            let place = partition.read().last_version();
            let keys = wanted[..wanted.len().min(ENTRIES_MAX)].to_vec();
            let reply = ask(cache, partition.id, &Command::Entries { keys }).await?;
            let Answer::Entries { chunk } = answer_of(&reply)? else { return Err(unexpected(&reply)) };
            let chunk = reply.payload.slice_ref(chunk);
            add(&self.store().repairs.fetched_bytes, chunk.len() as u64);
            repaired += self.take((partition, place), &chunk, &differences, &mut wanted)?;
        }
        for (_, (mine, _)) in extra {
            repaired += usize::from(mine.is_some_and(|mine| self.let_go(partition, mine)));
        }
        add(&self.store().repairs.repaired, repaired as u64);
        Ok(repaired)
    }

    /// Takes in entries as the owner has them, unless something was written here since that place: it may have been one of them, or its deletion.
    fn take(
        &self,
        (partition, place): (&Arc<Partition>, Version),
        chunk: &Bytes,
        differences: &Differences,
        wanted: &mut Vec<u64>,
    ) -> Result<usize, CallError> {
        let (now, mut taken) = (self.now(), 0);
        let read = snapshot::each_entry(chunk, now, Duration::ZERO, |item| {
            let key = key_hash(item.key);
            let seen = differences.get(&key).and_then(|(mine, _)| *mine).map(|mine| mine.version);
            self.store().prepare_room(partition, item.weight(), now);
            let mut held = partition.write();
            if held.is_copy() && held.last_version() == place {
                wanted.retain(|wanted| *wanted != key);
                let is_same = live_version(&held, item.key, now) == seen;
                taken += usize::from(is_same && self.store().insert(&mut held, &item, now).is_ok());
            }
            Ok(())
        });
        read.map(|()| taken)
            .map_err(|error| CallError::Service(ServiceError::new(ErrorCode::Internal, error.to_string())))
    }

    /// The owner has no such entry, though it let none go for want of memory.
    fn let_go(&self, partition: &Arc<Partition>, mine: EntrySummary) -> bool {
        let now = self.now();
        let mut held = partition.write();
        held.is_copy() && held.map.remove_hashed(mine.key, mine.version, now)
    }
}

/// What differs in a way that a copy in sync cannot explain.
fn different(mine: Vec<EntrySummary>, am_complete: bool, theirs: Vec<EntrySummary>, are_complete: bool) -> Differences {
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

/// Asks the owner of a partition.
pub(super) async fn ask(
    cache: &CacheClient,
    partition: PartitionId,
    command: &Command<'_>,
) -> Result<Reply, CallError> {
    let (payload, resend) = cache.prepared(&[], command)?;
    let (key, operation) = (Bytes::new(), command.name().to_owned());
    let call = OneCall { key, partition: Some(partition), operation, payload, resend };
    let missing =
        || CallError::Service(ServiceError::new(ErrorCode::Internal, "internal error: a call returned no result"));
    cache.call_many(vec![call]).await.pop().unwrap_or_else(|| Err(missing()))
}
