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

    /// Does nothing if the record has an origin already.
    pub(super) fn apply_to(mut self, record: &mut RelayRecord) {
        if record.origin_ring.is_some() {
            return;
        }

        // An older release drops the origin from the record, and the stream may have reused sequences since the import.
        for cut in record.cuts.iter().filter(|cut| cut.generation > 0) {
            self.start = self.start.min(cut.after);
            self.skipped.forget_after(cut.after);
        }

        record.origin_ring = Some(self.ring);
        record.origin_start = Some(self.start);
        record.skipped.merge(self.skipped);
    }
}

#[cfg(test)]
mod tests {
    use super::super::position::StreamCut;
    use super::*;

    #[test]
    fn an_origin_skips_no_sequence_that_the_stream_has_reused() {
        let json = serde_json::json!({ "id": Uuid::nil(), "ring": "old", "start": 2, "skipped": [[4, 5]] });
        let cuts = [(0, 0), (1, 4)].map(|(generation, after)| StreamCut { generation, after, before_nanos: 7 });
        let mut record = RelayRecord { cuts: cuts.into(), ..RelayRecord::default() };

        serde_json::from_value::<StreamOrigin>(json).unwrap().apply_to(&mut record);
        assert_eq!([4, 5].map(|sequence| record.skipped.contains(sequence)), [true, false]);
        assert_eq!(record.origin_start, Some(2));
    }
}
