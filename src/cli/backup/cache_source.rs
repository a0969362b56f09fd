//! Exports a cache, page by page from the owner of each partition.
//!
//! A census of all partitions marks the start. If a page then comes from another owner, that owner must show that it
//! has what the census saw. It may have evicted entries only as a full cache ordinarily does.

use futures::{StreamExt, TryStreamExt, stream};

use super::connection::RingConnection;
use super::destination::{ExportFile, RecordCounts};
use super::first_owners::{FirstOwners, lost_data};
use super::format::entry::write_entry;
use super::format::fields::wall_time;
use super::pacing::RequestPacing;
use crate::cache::{CacheBackupClient, Census, ExportPage};
use crate::cli::common::client::call_failure;
use crate::cli::common::exit::{CliError, Code};
use crate::types::{Consistency, Epoch, NodeName, PartitionId};

/// A node keeps the sorted keys of only a few listings, so more would make it sort them again.
const CONCURRENT_PARTITIONS: usize = 4;
/// A partition that has evicted before may lose this fraction (1/n) of its entries in a move.
const EVICTION_TOLERANCE_DIVISOR: u64 = 10;

pub(super) struct CacheSource<'a> {
    connection: &'a RingConnection,
    pacing: &'a RequestPacing,
    cache: CacheBackupClient,
    prefix: &'a [u8],
    destination: &'a ExportFile,
    counts: &'a RecordCounts,
}

impl<'a> CacheSource<'a> {
    pub(super) fn new(
        connection: &'a RingConnection,
        prefix: &'a str,
        destination: &'a ExportFile,
        counts: &'a RecordCounts,
    ) -> Self {
        // A backup is most wanted when too few replicas are left for the ring's own level.
        let cache = CacheBackupClient(connection.cache().with_consistency(Consistency::Eventual));
        Self { connection, pacing: &connection.pacing, cache, prefix: prefix.as_bytes(), destination, counts }
    }

    pub(super) async fn export(&self, first_owners: &FirstOwners) -> Result<(), CliError> {
        let censuses = self.connection.query_all(|partition| self.cache.census(partition, self.prefix, None)).await?;
        self.counts.expected.set(censuses.iter().map(|(census, _)| census.entries).sum());

        let mut without_earlier_data = Vec::new();

        for (partition, (Census { tenure, .. }, _)) in self.connection.ring.partitions().ids().zip(&censuses) {
            let Some(epoch) = first_owners.replaced_epoch(partition, tenure.ring, tenure.epoch)? else { continue };
            let (evidence, owner) = self.census_through(partition, epoch).await?;

            if evidence.has_evicted && first_owners.may_have_crashed(partition).await? {
                return Err(evicted_data(partition, &owner));
            }

            if !evidence.has_data_from(epoch) {
                without_earlier_data.push(partition);
            }
        }

        first_owners.check_handed_over(&without_earlier_data).await?;

        let partitions = self.connection.ring.partitions().ids().zip(censuses);
        let occupied = partitions.filter(|(_, (census, _))| census.entries > 0);
        let exports = stream::iter(occupied).map(|(partition, (census, _))| self.export_partition(partition, census));

        exports.buffer_unordered(CONCURRENT_PARTITIONS).try_collect().await
    }

    async fn export_partition(&self, partition: PartitionId, mut census: Census) -> Result<(), CliError> {
        let mut after = None;

        loop {
            // TTLs count from the request, so that a slow response does not extend them.
            let request = move || async move {
                let requested_at = wall_time();
                let page = self.cache.export_page(partition, self.prefix, after, self.pacing.bytes());

                Ok((self.pacing.measure(page).await?, requested_at))
            };

            let (reply, requested_at) = self.pacing.retry(request).await?;
            let page = ExportPage::decode(&reply).map_err(call_failure)?;

            if page.tenure != census.tenure {
                census = self.check_new_owner(partition, &census).await?;
            }

            let mut lines = Vec::with_capacity(2 * reply.payload.len());
            page.entries.iter().for_each(|entry| write_entry(&mut lines, entry, requested_at));

            self.destination.append_bytes(lines).await?;
            self.counts.add(page.entries.len() as u64);

            after = page.next;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    /// Fails if entries that `earlier` counted may have been lost. Returns the census for the next change of owner.
    async fn check_new_owner(&self, partition: PartitionId, earlier: &Census) -> Result<Census, CliError> {
        // Taken first, so that the evidence also covers its owner.
        let (next, _) = self.pacing.retry(|| self.cache.census(partition, self.prefix, None)).await?;

        let (evidence, owner) = self.census_through(partition, earlier.tenure.epoch).await?;

        let lost_entries = earlier.entries.saturating_sub(next.entries);
        let is_ordinary = earlier.has_evicted && lost_entries <= earlier.entries.div_ceil(EVICTION_TOLERANCE_DIVISOR);

        if evidence.has_evicted && !is_ordinary {
            return Err(evicted_data(partition, &owner));
        }

        if !evidence.includes(earlier.tenure, earlier.newest) {
            return Err(lost_data(partition));
        }

        Ok(next)
    }

    /// The census of all entries up to an earlier owner's epoch, and the present owner.
    async fn census_through(&self, partition: PartitionId, through: Epoch) -> Result<(Census, NodeName), CliError> {
        self.pacing.retry(|| self.cache.census(partition, b"", Some(through))).await
    }
}

fn evicted_data(partition: PartitionId, owner: &NodeName) -> CliError {
    let message = format!(
        "partition {partition} has moved to '{owner}', which has evicted or never got some of its entries; a new \
         export may lack them too, so write it to another file and keep the previous backup"
    );

    CliError::new(Code::NotSafe, message)
}
