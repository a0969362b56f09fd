//! The facts with which a restored ring continues the consumption of the exported one.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::record::RelayRecord;
use super::skipped::SkippedRanges;
use crate::types::RingName;

/// Its JSON is part of the stored and the export formats.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StreamOrigin {
    /// The ID of the first ring in a series of restores. The IDs of turns depend on it.
    pub(crate) id: Uuid,
    /// That ring's name. The IDs of dead letters depend on it.
    pub(in crate::consumer) ring: RingName,
    /// That ring began after this sequence, so a rebuild does too.
    start: u64,
    skipped: SkippedRanges,
}

impl StreamOrigin {
    /// The origin of a ring that has consumed its whole stream.
    #[cfg(feature = "cli")]
    pub(crate) fn new(id: Uuid, ring: RingName) -> Self {
        Self { id, ring, start: 0, skipped: SkippedRanges::default() }
    }

    /// The origin for an export of the ring. `id` is the one that its partitions report.
    #[cfg(feature = "cli")]
    pub(crate) async fn read(
        nats: &crate::connect::Connection,
        ring: &RingName,
        id: Uuid,
    ) -> Result<Self, crate::service::BoxError> {
        let record = super::bucket::ProgressBucket::for_operator(nats, ring).read_record().await?;
        let Some(record) = record else { return Ok(Self::new(id, ring.clone())) };

        let ring = record.letter_ring(ring).clone();
        Ok(Self { id, ring, start: record.origin_start.unwrap_or(record.start), skipped: record.skipped })
    }

    /// Only the first call has an effect, because a recreation of the stream voids the sequences.
    pub(super) fn apply_to(self, record: &mut RelayRecord) {
        if record.origin_ring.is_none() {
            record.origin_ring = Some(self.ring);
            record.origin_start = Some(self.start);
            record.skipped.merge(self.skipped);
        }
    }
}
