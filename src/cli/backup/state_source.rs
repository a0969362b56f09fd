//! Exports the state of a stateful ring, each partition as it was at one moment.
//!
//! A partition's lines are held back until its last page, because a new owner must begin that partition again. In a
//! ring that has had a send, the partitions depend on each other. They are read from a `RingCut`, and all begin again.

use std::io::{Seek, Write};
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use tempfile::SpooledTempFile;

use super::connection::RingConnection;
use super::destination::{ExportFile, RecordCounts, TEMPORARY_FILE, write_failure};
use super::first_owners::{FirstOwners, lost_data};
use super::format::fields::wall_time;
use super::format::state::{write_item, write_position};
use super::pacing::is_transient;
use crate::cli::common::client::call_failure;
use crate::cli::common::exit::{CliError, Code};
use crate::state::{ExportResponse, KeyItem, RingCut, StateBackupClient, StateCensus};
use crate::types::{KeyHash, PartitionId, RandomSource};

const CONCURRENT_PARTITIONS: usize = 4;
/// The lines of a larger partition wait in a temporary file.
const SPOOL_MEMORY_BYTES: usize = 1024 * 1024;
const PARTITION_MAX_ATTEMPTS: usize = 5;
const RING_MAX_ATTEMPTS: u32 = 10;
/// Multiplied by the number of failed attempts. It lets sends flow, and a series of moves end.
const RING_RETRY_DELAY: Duration = Duration::from_millis(500);

struct SpooledPartition {
    /// The position, messages, sends and jobs. They come first, so that no imported timer publishes ahead of a message.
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
        let censuses = self.take_censuses().await?;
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

        self.export_ring(&censuses).await?;

        if ![0, censuses.len() as u64].contains(&self.counts.positions.get()) {
            let message = "only some partitions consume a stream; export again when all nodes run with --consume";
            return Err(CliError::new(Code::TryAgain, message));
        }

        Ok(())
    }

    async fn take_censuses(&self) -> Result<Vec<StateCensus>, CliError> {
        self.connection.query_all(|partition| self.state.census(partition, self.prefix)).await
    }

    async fn export_ring(&self, censuses: &[StateCensus]) -> Result<(), CliError> {
        let mut has_sends = censuses.iter().any(StateCensus::has_received_sends);

        // This needs no room for a copy of the whole export.
        if !has_sends && !self.destination.is_regular_file() {
            let first_send = || CliError::new(Code::TryAgain, "the ring has just had its first send; export it again");
            return self.export_separately(censuses, self.destination).await?.then_some(()).ok_or_else(first_send);
        }

        for failures in 0..RING_MAX_ATTEMPTS {
            tokio::time::sleep(RING_RETRY_DELAY * failures).await;

            let draft = self.destination.draft()?;
            let is_consistent = match has_sends {
                true => self.export_cut(censuses, &draft.lines).await?,
                false => self.export_separately(censuses, &draft.lines).await?,
            };

            if is_consistent {
                return draft.keep().await;
            }

            draft.discard()?;
            self.counts.written.set(0);
            self.counts.positions.set(0);
            has_sends = true;
        }

        let message = "partitions keep moving, other exports are reading them, or freezing them takes longer than \
                       --timeout; try again later";
        Err(CliError::new(Code::TryAgain, message))
    }

    /// Freezes each partition only when it is read. Returns false if the ring has had a send meanwhile.
    async fn export_separately(&self, censuses: &[StateCensus], lines: &ExportFile) -> Result<bool, CliError> {
        if let Some(partition) = self.export_partitions(censuses, None, lines).await? {
            let message =
                format!("partition {partition} keeps moving, or other exports are reading it; try again later");
            return Err(CliError::new(Code::TryAgain, message));
        }

        Ok(!self.take_censuses().await?.iter().any(StateCensus::has_received_sends))
    }

    /// Returns false if a hold or a frozen copy was lost.
    async fn export_cut(&self, censuses: &[StateCensus], lines: &ExportFile) -> Result<bool, CliError> {
        // The census waits for a failover, during which the other partitions must not be held.
        self.take_censuses().await?;

        let export_id = RandomSource::real().number();
        let cut = match RingCut::take(&self.state, censuses, export_id, self.connection.pacing.timeout()).await {
            Ok(Some(cut)) => cut,
            Err(error) if !is_transient(&error) => return Err(call_failure(error)),
            Ok(None) | Err(_) => return Ok(false),
        };

        tokio::select! {
            unread = self.export_partitions(censuses, Some(&cut), lines) => Ok(unread?.is_none()),
            never = cut.retain_unread() => match never {},
        }
    }

    /// Returns a partition that could not be read to its end. The others are read all the same, which frees their
    /// copies.
    async fn export_partitions(
        &self,
        censuses: &[StateCensus],
        cut: Option<&RingCut<'_>>,
        lines: &ExportFile,
    ) -> Result<Option<PartitionId>, CliError> {
        let export = async |(partition, census): (PartitionId, &StateCensus)| {
            for _ in 0..PARTITION_MAX_ATTEMPTS {
                if let Some(spooled) = self.read_partition(partition, *census, cut).await? {
                    return self.write_partition(spooled, lines).await.map(|()| None);
                }
            }

            Ok(Some(partition))
        };

        let exports = stream::iter(self.connection.ring.partitions().ids().zip(censuses)).map(export);
        let unread: Vec<_> = exports.buffer_unordered(CONCURRENT_PARTITIONS).try_collect().await?;

        Ok(unread.into_iter().flatten().next())
    }

    async fn write_partition(&self, spooled: SpooledPartition, lines: &ExportFile) -> Result<(), CliError> {
        lines.append(spooled.first_lines).await?;
        lines.append(spooled.entry_lines).await?;

        self.counts.add(spooled.records);
        self.counts.positions.set(self.counts.positions.get() + u64::from(spooled.has_position));

        Ok(())
    }

    /// `None` if the partition must be read again.
    async fn read_partition(
        &self,
        partition: PartitionId,
        census: StateCensus,
        cut: Option<&RingCut<'_>>,
    ) -> Result<Option<SpooledPartition>, CliError> {
        let pacing = &self.connection.pacing;
        let spool_failure = |error| write_failure(TEMPORARY_FILE, &error);

        let spool = || SpooledTempFile::new(SPOOL_MEMORY_BYTES);
        let mut spooled =
            SpooledPartition { first_lines: spool(), entry_lines: spool(), records: 0, has_position: false };
        let mut after = None;

        loop {
            let request =
                move || pacing.measure(self.state.export_page(partition, census, self.prefix, after, pacing.bytes()));
            let response = match cut {
                Some(cut) if after.is_none() => cut.take_first_page(partition),
                _ => pacing.retry(request).await?.0,
            };

            let (progress, mut items, next) = match response {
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

            if let Some(cut) = cut {
                cut.remove_delivered(partition, &mut items);
            }

            if !self.writes_ids {
                items.iter_mut().for_each(|(_, item)| item.remove_turn_ids());
            }

            // Timers count from the response, so that none fires early.
            let received_at = wall_time();
            for (key, item) in &items {
                let is_entry = matches!(item, KeyItem::Entry { .. } | KeyItem::TimedEntry { .. });
                let lines = if is_entry { &mut entry_lines } else { &mut first_lines };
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
