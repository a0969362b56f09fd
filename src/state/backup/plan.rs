//! Decides which partitions must know of an import, and whether the ring accepts it. Does no I/O.

use xxhash_rust::xxh3::xxh3_64;

use super::export::StateCensus;
use super::import::{ImportId, PLAIN_FILE};
use crate::consumer::StreamOrigin;
use crate::state::data::frozen::KeyItem;
use crate::state::data::imported::SourcePosition;
use crate::state::protocol::inspection::encode;
use crate::types::PartitionId;

/// Describes the selected records of a file.
#[derive(Debug, Clone, Default)]
pub(crate) struct FileSummary {
    /// In the order of their partitions.
    pub(crate) positions: Vec<SourcePosition>,
    pub(crate) origin: Option<StreamOrigin>,
    /// Of the records with a key, including the positions of sends.
    hash: u64,
    has_sends: bool,
    has_jobs: bool,
    has_timers: bool,
}

impl FileSummary {
    pub(crate) fn add(&mut self, key: &[u8], item: &KeyItem) {
        self.hash = xxh3_64(&encode(&(self.hash, key, item)).unwrap_or_default());

        self.has_sends |= matches!(item, KeyItem::Send(_));
        self.has_jobs |= matches!(item, KeyItem::Job(_));
        self.has_timers |= matches!(item, KeyItem::TimedEntry { .. } | KeyItem::Entry { timer: Some(_), .. });
    }

    /// Whether the file has sends or jobs. Those must take effect once, so only an unused ring imports such a file.
    pub(super) fn has_pending_work(&self) -> bool {
        self.has_sends || self.has_jobs
    }
}

pub(crate) struct ImportPlan {
    pub(crate) file: FileSummary,
    pub(super) id: ImportId,
    /// Whether all partitions are notified when the import begins.
    pub(super) begins: bool,
    censuses: Vec<StateCensus>,
}

impl ImportPlan {
    /// Takes a census of every partition, without a prefix, so that none begins an import that another one rejects.
    pub(crate) fn new(file: FileSummary, prefix: &str, censuses: &[StateCensus]) -> Result<Self, String> {
        let id = identify(&file, prefix)?;
        let accepted = censuses.iter().try_for_each(|census| id.check_accepted(file.has_pending_work(), census));

        // A timer can send. In a ring that is in use, an interrupted import must not stop the other keys' timers.
        let begins = match id.fingerprint {
            PLAIN_FILE => file.has_timers && accepted.is_ok() && censuses.iter().all(StateCensus::is_unused),
            _ => accepted.map(|()| true)?,
        };

        Ok(Self { file, id, begins, censuses: censuses.to_vec() })
    }

    /// Whether the partition is notified when the import is complete. An earlier run may have begun it.
    pub(super) fn finishes(&self, partition: PartitionId) -> bool {
        self.begins || self.has_begun(&self.censuses[partition.index()])
    }

    /// Whether all partitions ignore the file, because they have imported it.
    pub(crate) fn is_ignored(&self) -> bool {
        self.file.has_pending_work()
            && self.censuses.iter().all(|census| self.has_begun(census) && !is_importing(census))
    }

    /// Whether the import of another file is unfinished, and stays so.
    pub(crate) fn leaves_ring_paused(&self) -> bool {
        !self.begins && self.censuses.iter().any(|census| !self.has_begun(census) && is_importing(census))
    }

    fn has_begun(&self, census: &StateCensus) -> bool {
        census.import_fingerprint == Some(self.id.fingerprint)
    }
}

fn is_importing(census: &StateCensus) -> bool {
    census.details.is_importing
}

fn identify(file: &FileSummary, prefix: &str) -> Result<ImportId, String> {
    if file.has_pending_work() {
        return Ok(ImportId { fingerprint: file.hash | 1, prefix: String::new() });
    }

    if file.positions.is_empty() {
        return Ok(ImportId { fingerprint: PLAIN_FILE, prefix: String::new() });
    }

    let positions = encode(&file.positions).map_err(|error| error.message)?;
    Ok(ImportId { fingerprint: xxh3_64(&positions), prefix: prefix.to_owned() })
}
