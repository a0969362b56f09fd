//! Exports the state of a stateful ring, each partition as it was at one moment.
//!
//! A partition's lines are held back until its last page, because a new owner must begin that partition again.

use std::io::{Seek, Write};

use futures::{StreamExt, TryStreamExt, stream};
use tempfile::SpooledTempFile;

use super::connection::RingConnection;
use super::destination::{ExportFile, RecordCounts, write_failure};
use super::first_owners::{FirstOwners, lost_data};
use super::format::fields::wall_time;
use super::format::state::{write_item, write_position};
use crate::cli::common::exit::{CliError, Code};
use crate::state::{ExportResponse, KeyItem, StateBackupClient, StateCensus};
use crate::types::{KeyHash, PartitionId};

const CONCURRENT_PARTITIONS: usize = 4;
/// The lines of a larger partition wait in a temporary file.
const SPOOL_MEMORY_BYTES: usize = 1024 * 1024;
const PARTITION_MAX_ATTEMPTS: usize = 5;

struct SpooledPartition {
    /// The position and the messages. They come first, so that no imported timer publishes ahead of a message.
    first_lines: SpooledTempFile,
    entry_lines: SpooledTempFile,
    records: u64,
    has_position: bool,
}

pub(super) struct StateSource<'a> {
    connection: &'a RingConnection,
    state: StateBackupClient,
    key_hash: KeyHash,
    prefix: &'a str,
    writes_ids: bool,
    destination: &'a ExportFile,
    counts: &'a RecordCounts,
}

impl<'a> StateSource<'a> {
    pub(super) fn new(
        first_owners: &FirstOwners,
        connection: &'a RingConnection,
        prefix: &'a str,
        writes_ids: bool,
        destination: &'a ExportFile,
        counts: &'a RecordCounts,
    ) -> Result<Self, CliError> {
        let overview = &first_owners.overview;
        let key_hash =
            overview.key_hash.parse().map_err(|error| CliError::internal("cannot read the key hash", error))?;

        Ok(Self { connection, state: connection.state()?, key_hash, prefix, writes_ids, destination, counts })
    }

    pub(super) async fn export(&self, first_owners: &FirstOwners) -> Result<(), CliError> {
        let censuses = self.connection.query_all(|partition| self.state.census(partition, self.prefix)).await?;
        self.counts.expected.set(censuses.iter().map(|census| census.items).sum());

        let mut without_earlier_data = Vec::new();
        for (partition, census) in self.connection.ring.partitions().ids().zip(&censuses) {
            if let Some(epoch) = first_owners.replaced_epoch(partition, census.ring, census.epoch)?
                && census.oldest_epoch.is_none_or(|oldest| oldest > epoch)
            {
                without_earlier_data.push(partition);
            }
        }

        first_owners.check_handed_over(&without_earlier_data).await?;

        let partitions = self.connection.ring.partitions().ids().zip(censuses);
        let exports = stream::iter(partitions).map(|(partition, census)| self.export_partition(partition, census));
        let has_position: Vec<bool> = exports.buffer_unordered(CONCURRENT_PARTITIONS).try_collect().await?;

        if has_position.contains(&true) && has_position.contains(&false) {
            let message = "only some partitions consume a stream; export again when all nodes run with --consume";
            return Err(CliError::new(Code::TryAgain, message));
        }

        Ok(())
    }

    /// Returns whether the partition has a stream position.
    async fn export_partition(&self, partition: PartitionId, census: StateCensus) -> Result<bool, CliError> {
        for _ in 0..PARTITION_MAX_ATTEMPTS {
            if let Some(spooled) = self.read_partition(partition, census).await? {
                self.destination.append(spooled.first_lines).await?;
                self.destination.append(spooled.entry_lines).await?;
                self.counts.add(spooled.records);
                self.counts.positions.set(self.counts.positions.get() + u64::from(spooled.has_position));

                return Ok(spooled.has_position);
            }
        }

        let message = format!("partition {partition} keeps moving, or other exports are reading it; try again later");
        Err(CliError::new(Code::TryAgain, message))
    }

    /// `None` if the partition must be read again.
    async fn read_partition(
        &self,
        partition: PartitionId,
        census: StateCensus,
    ) -> Result<Option<SpooledPartition>, CliError> {
        let pacing = &self.connection.pacing;
        let spool_failure = |error| write_failure("a temporary file in TMPDIR", &error);

        let spool = || SpooledTempFile::new(SPOOL_MEMORY_BYTES);
        let mut spooled =
            SpooledPartition { first_lines: spool(), entry_lines: spool(), records: 0, has_position: false };
        let mut after = None;

        loop {
            let request =
                move || pacing.measure(self.state.export_page(partition, census, self.prefix, after, pacing.bytes()));
            let (progress, mut items, next) = match pacing.retry(request).await? {
                ExportResponse::Page { progress, items, next } => (progress, items, next),
                ExportResponse::Restart => return Ok(None),
                ExportResponse::Lost => return Err(lost_data(partition)),
            };

            let mut first_lines = Vec::new();
            let mut entry_lines = Vec::new();

            if let Some(progress) = progress {
                let origin = match self.writes_ids && partition.get() == 0 {
                    true => Some(self.connection.read_origin(progress.origin).await?),
                    false => None,
                };

                let position = progress.into_source(partition, self.connection.ring.partitions(), self.key_hash);
                write_position(&mut first_lines, &position, origin.as_ref());

                spooled.records += 1;
                spooled.has_position = true;
            }

            if !self.writes_ids {
                items.iter_mut().for_each(|(_, item)| item.set_timer_id(None));
            }

            // Timers count from the response, so that none fires early.
            let received_at = wall_time();
            for (key, item) in &items {
                let lines = if matches!(item, KeyItem::Entry { .. }) { &mut entry_lines } else { &mut first_lines };
                write_item(lines, key, item, received_at);
            }

            spooled.first_lines.write_all(&first_lines).map_err(spool_failure)?;
            spooled.entry_lines.write_all(&entry_lines).map_err(spool_failure)?;
            spooled.records += items.len() as u64;

            after = next;
            if after.is_none() {
                spooled.first_lines.rewind().map_err(spool_failure)?;
                spooled.entry_lines.rewind().map_err(spool_failure)?;
                return Ok(Some(spooled));
            }
        }
    }
}
