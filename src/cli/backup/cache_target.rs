//! Imports entries into a cache.
//!
//! Writes do not wait for their replicas, unless the ring's consistency level says so. The last step waits for them,
//! and checks that no partition has lost a write to a crash.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, SystemTime};

use super::connection::RingConnection;
use super::first_owners::lost_data;
use super::format::entry::EntryRecord;
use super::format::fields::wall_time;
use super::format::reader::NumberedRecord;
use super::target::{Outcome, Target};
use crate::cache::{CacheBackupClient, Census, ImportWrite, ImportedEntry, MAX_TTL_SECONDS, Tenure};
use crate::cli::common::exit::CliError;
use crate::rpc::CallError;
use crate::types::{Epoch, NodeName, PartitionId, Version};

pub(super) struct CacheTarget<'a> {
    connection: &'a RingConnection,
    cache: CacheBackupClient,
    overwrite: bool,
    /// Of each partition, from before the first write.
    first_censuses: Vec<(Census, NodeName)>,
    /// The last write that each owner has stored in each partition.
    last_writes: BTreeMap<(PartitionId, Epoch), Version>,
}

impl<'a> CacheTarget<'a> {
    pub(super) async fn open(connection: &'a RingConnection, overwrite: bool) -> Result<Self, CliError> {
        let cache = CacheBackupClient(connection.cache());
        let first_censuses = connection.query_all(|partition| cache.census(partition, b"", None)).await?;

        Ok(Self { connection, cache, overwrite, first_censuses, last_writes: BTreeMap::new() })
    }

    fn record_write(&mut self, write: Option<ImportWrite>) -> Outcome {
        let Some(ImportWrite { partition, version }) = write else { return Outcome::Existing };

        let last = self.last_writes.entry((partition, version.epoch)).or_default();
        *last = version.max(*last);

        Outcome::Stored
    }
}

impl Target for CacheTarget<'_> {
    type Record = EntryRecord;

    async fn store(
        &mut self,
        batch: &[NumberedRecord<EntryRecord>],
    ) -> Result<Vec<Result<Outcome, CallError>>, CliError> {
        let now = wall_time();
        let is_live =
            |numbered: &&NumberedRecord<EntryRecord>| numbered.record.expires_at.is_none_or(|time| time > now);

        let entries = batch.iter().filter(is_live).map(|NumberedRecord { record, .. }| ImportedEntry {
            key: record.key.clone(),
            value: &record.value,
            ttl: record.expires_at.map(|time| ttl_until(time, now)),
        });

        let mut writes = self.cache.import(entries, self.overwrite).await.into_iter();
        let results = batch.iter().map(|numbered| match is_live(&numbered).then(|| writes.next()).flatten() {
            Some(write) => write.map(|write| self.record_write(write)),
            None => Ok(Outcome::Expired),
        });

        Ok(results.collect())
    }

    async fn finish(self) -> Result<u64, CliError> {
        let last_censuses = self.connection.query_all(|partition| self.cache.census(partition, b"", None)).await?;

        for (&(partition, epoch), &write) in &self.last_writes {
            let tenure = Tenure { ring: self.first_censuses[partition.index()].0.tenure.ring, epoch };
            if last_censuses[partition.index()].0.tenure == tenure {
                continue;
            }

            let (evidence, _) = self.connection.pacing.retry(|| self.cache.census(partition, b"", Some(epoch))).await?;
            if !evidence.includes(tenure, write) {
                return Err(lost_data(partition));
            }
        }

        let before = evictions_by_node(&self.first_censuses);
        let after = evictions_by_node(&last_censuses);

        Ok(after.iter().map(|(node, count)| count.saturating_sub(before.get(node).copied().unwrap_or(0))).sum())
    }
}

/// The clocks of two machines may differ, which must not make the longest TTL invalid.
fn ttl_until(time: SystemTime, now: SystemTime) -> Duration {
    time.duration_since(now).unwrap_or_default().min(Duration::from_secs(MAX_TTL_SECONDS))
}

fn evictions_by_node(censuses: &[(Census, NodeName)]) -> HashMap<&NodeName, u64> {
    censuses.iter().map(|(census, node)| (node, census.node_evictions)).collect()
}
