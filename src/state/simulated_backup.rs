//! Exports and imports for the crate's simulation, with the requests of the commands but without their files.

use std::sync::Arc;

use bytes::Bytes;

use super::backup::{ExportResponse, PositionImportId};
use super::backup_client::StateBackupClient;
use super::data::frozen::KeyItem;
use super::data::imported::SourcePosition;
use crate::consumer::StreamOrigin;
use crate::node::Ring;
use crate::rpc::{Caller, WRITE_TIMEOUT};
use crate::service::BoxError;
use crate::types::{KeyHash, PartitionCount, PartitionId};

/// Small, so that a partition has several pages.
const PAGE_BYTES: usize = 512;

/// An export of a ring that has the default key hash. Its timers count from the import.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct SimulatedBackup {
    origin: Option<StreamOrigin>,
    positions: Vec<SourcePosition>,
    items: Vec<(Arc<str>, KeyItem)>,
}

fn connect(ring: &Ring) -> Result<(StateBackupClient, PartitionCount), BoxError> {
    let partitions = Caller::partitions(ring).ok_or("the ring has no partitions")?;

    Ok((StateBackupClient::new(Arc::new(ring.clone()), WRITE_TIMEOUT)?, partitions))
}

impl SimulatedBackup {
    /// Fails if a request does, or a partition moves while it is read.
    pub async fn export(ring: &Ring) -> Result<Self, BoxError> {
        let (client, partitions) = connect(ring)?;
        let mut backup = Self::default();

        for partition in partitions.ids() {
            backup.read_partition(ring, &client, partition, partitions).await?;
        }

        Ok(backup)
    }

    async fn read_partition(
        &mut self,
        ring: &Ring,
        client: &StateBackupClient,
        partition: PartitionId,
        partitions: PartitionCount,
    ) -> Result<(), BoxError> {
        let census = client.census(partition, "").await?;
        let mut after = None;

        loop {
            let response = client.export_page(partition, census, "", after, PAGE_BYTES).await?;
            let ExportResponse::Page { progress, items, next } = response else {
                return Err(format!("partition {partition}: {response:?}").into());
            };

            if let Some(progress) = progress {
                self.origin = Some(StreamOrigin::new(progress.origin, ring.status().ring));
                self.positions.push(progress.into_source(partition, partitions, KeyHash::default()));
            }

            self.items.extend(items);
            after = next;

            if after.is_none() {
                return Ok(());
            }
        }
    }

    /// Fails if a request does, and can then be repeated.
    pub async fn import(&self, ring: &Ring) -> Result<(), BoxError> {
        let (client, partitions) = connect(ring)?;
        let id = PositionImportId::new(&self.positions, "")?;

        for partition in partitions.ids() {
            client.import_positions(partition, &id, &self.positions, self.origin.as_ref()).await?;
        }

        for (key, item) in &self.items {
            let record = (Bytes::copy_from_slice(key.as_bytes()), item.clone());
            client.import([record].into_iter(), false).await?.pop().transpose()?;
        }

        for partition in partitions.ids() {
            client.finish_import(partition, &id).await?;
        }

        Ok(())
    }
}
