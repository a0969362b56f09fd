//! Exports and imports for the crate's simulation, with the requests of the commands but without their files.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;

use super::client::StateBackupClient;
use super::cut::RingCut;
use super::export::{ExportResponse, StateCensus};
use super::plan::{FileSummary, ImportPlan};
use crate::consumer::StreamOrigin;
use crate::node::Ring;
use crate::rpc::{Caller, WRITE_TIMEOUT};
use crate::service::BoxError;
use crate::state::data::frozen::KeyItem;
use crate::state::data::rows::MessageId;
use crate::types::{KeyHash, PartitionCount};

/// Small, so that a partition has several pages.
const PAGE_BYTES: usize = 1024;

/// An export of a ring that has the default key hash. Its timers count from the import.
#[derive(Debug, Default)]
pub struct SimulatedBackup {
    summary: FileSummary,
    items: Vec<(Arc<str>, KeyItem)>,
}

/// Also returns the census of each partition.
async fn connect(ring: &Ring) -> Result<(StateBackupClient, PartitionCount, Vec<StateCensus>), BoxError> {
    let partitions = Caller::partitions(ring).ok_or("the ring has no partitions")?;
    let client = StateBackupClient::new(Arc::new(ring.clone()), WRITE_TIMEOUT)?;
    let censuses = try_join_all(partitions.ids().map(|partition| client.census(partition, ""))).await?;

    Ok((client, partitions, censuses))
}

impl SimulatedBackup {
    /// Fails if a request does, or a partition moves. `export_id` must be new.
    pub async fn export(ring: &Ring, export_id: u64, hold: Duration) -> Result<Self, BoxError> {
        let (client, partitions, censuses) = connect(ring).await?;
        let cut = RingCut::take(&client, &censuses, export_id, hold).await?.ok_or("a hold was lost")?;
        let mut backup = Self::default();

        for (partition, census) in partitions.ids().zip(censuses) {
            let mut response = cut.take_first_page(partition);

            loop {
                let ExportResponse::Page { progress, mut items, next } = response else {
                    return Err(format!("partition {partition}: {response:?}").into());
                };

                if let Some(progress) = progress {
                    backup.summary.origin = Some(StreamOrigin::new(progress.origin, ring.status().ring));
                    backup.summary.positions.push(progress.into_source(partition, partitions, KeyHash::default()));
                }

                cut.remove_delivered(partition, &mut items);
                items.into_iter().for_each(|(key, item)| backup.add(key, item));

                if next.is_none() {
                    break;
                }

                (response, _) = client.export_page(partition, census, "", next, PAGE_BYTES).await?;
            }
        }

        Ok(backup)
    }

    fn add(&mut self, key: Arc<str>, mut item: KeyItem) {
        if let KeyItem::Send(send) = &mut item {
            send.position = MessageId::of_line(self.items.len() as u64 + 1);
        }

        self.summary.add(key.as_bytes(), &item);
        self.items.push((key, item));
    }

    /// Each key that has a state, with its JSON.
    pub fn states(&self) -> impl Iterator<Item = (&str, &str)> {
        self.items.iter().filter_map(|(key, item)| match item {
            KeyItem::Entry { state, .. } | KeyItem::TimedEntry { state, .. } => Some((&**key, state.as_deref()?)),
            KeyItem::Message { .. } | KeyItem::Send(_) | KeyItem::Job(_) => None,
        })
    }

    /// The sender and the target of each send.
    pub fn sends(&self) -> impl Iterator<Item = (&str, &str)> {
        self.items.iter().filter_map(|(key, item)| match item {
            KeyItem::Send(send) if send.is_outgoing => Some((&**key, &*send.peer)),
            KeyItem::Send(send) => Some((&*send.peer, &**key)),
            _ => None,
        })
    }

    /// The key and the name of each job.
    pub fn jobs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.items.iter().filter_map(|(key, item)| match item {
            KeyItem::Job(job) => Some((&**key, &*job.name)),
            _ => None,
        })
    }

    /// Fails if a request does, and can then be repeated.
    pub async fn import(&self, ring: &Ring) -> Result<(), BoxError> {
        let (client, partitions, censuses) = connect(ring).await?;
        let plan = ImportPlan::new(self.summary.clone(), "", &censuses)?;

        for partition in partitions.ids() {
            client.begin_import(partition, &plan).await?;
        }

        for (key, item) in &self.items {
            let record = (Bytes::copy_from_slice(key.as_bytes()), item.clone());
            client.import(&plan, [record].into_iter(), false).await?.pop().transpose()?;
        }

        for partition in partitions.ids() {
            client.finish_import(partition, &plan).await?;
        }

        Ok(())
    }
}
