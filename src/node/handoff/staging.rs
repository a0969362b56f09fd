//! Receives a state transfer: buffers chunks until the owner's offer of the partition names their stream and count, or
//! until they are replaced or time out.
//!
//! A *stream* is one attempt to transfer one partition, identified by a random number. At most one is buffered per
//! partition. Start at `Staging::insert`.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use super::offers::TransferredState;
use crate::ring::Timing;
use crate::rpc::envelope::{ChunkHead, OfferHead, Verdict};
use crate::types::{Clock, PartitionId, Time};

#[derive(Debug)]
struct StagedStream {
    id: u64,
    chunks: BTreeMap<u32, StagedChunk>,
    bytes: usize,
    last_chunk_at: Time,
}

#[derive(Debug)]
struct StagedChunk {
    payload: Bytes,
    /// When the chunk first arrived.
    arrived_at: Time,
}

/// A bounded buffer for received chunks that are not yet installed.
pub(in crate::node) struct Staging {
    clock: Arc<dyn Clock>,
    max_bytes: usize,
    /// Streams without a new chunk for this long are dropped.
    stale_after: Duration,
    streams: Mutex<HashMap<PartitionId, StagedStream>>,
}

impl Staging {
    pub(in crate::node) fn new(clock: Arc<dyn Clock>, max_bytes: usize, timing: &Timing) -> Self {
        // The sender's `snapshot` may take `hook_limit` to produce each chunk.
        let stale_after = timing.hook_limit.saturating_add(timing.move_timeout);
        Self { clock, max_bytes, stale_after, streams: Mutex::new(HashMap::new()) }
    }

    fn streams(&self) -> parking_lot::MutexGuard<'_, HashMap<PartitionId, StagedStream>> {
        self.streams.lock()
    }

    /// Buffers a chunk. A new stream replaces the partition's previous one.
    pub(in crate::node) fn insert(&self, head: &ChunkHead, payload: Bytes) -> Verdict {
        if xxh3_64(&payload) != head.checksum {
            return Err(format!("chunk {} of partition {} is corrupt", head.sequence, head.partition));
        }

        let now = self.clock.now();
        let mut streams = self.streams();
        streams.retain(|_, stream| now.since(stream.last_chunk_at) < self.stale_after);

        // Remove a replaced stream before checking the limit.
        if streams.get(&head.partition).is_some_and(|stream| stream.id != head.stream) {
            streams.remove(&head.partition);
        }

        // A duplicate needs no more space.
        if let Some(stream) = streams.get_mut(&head.partition)
            && stream.chunks.contains_key(&head.sequence)
        {
            stream.last_chunk_at = now;
            return Ok(());
        }

        let staged_bytes: usize = streams.values().map(|stream| stream.bytes).sum();
        if staged_bytes + payload.len() > self.max_bytes {
            return Err(format!(
                "{staged_bytes} bytes are already being transferred to this node; the limit is {}",
                self.max_bytes
            ));
        }

        let new_stream = || StagedStream { id: head.stream, chunks: BTreeMap::new(), bytes: 0, last_chunk_at: now };
        let stream = streams.entry(head.partition).or_insert_with(new_stream);
        stream.last_chunk_at = now;
        stream.bytes += payload.len();
        stream.chunks.insert(head.sequence, StagedChunk { payload, arrived_at: now });

        Ok(())
    }

    /// Removes and returns the offer's chunks in order. Fails if any are missing.
    ///
    /// The last chunk was created no later than its arrival, and no later than `head.age_ms` ago. Both times are late
    /// by a network delay, so the earlier one is used as `created_at`.
    pub(in crate::node) fn take_complete(&self, head: &OfferHead) -> Result<TransferredState, String> {
        let created_at_per_offer = self.clock.now() - Duration::from_millis(u64::from(head.age_ms));
        let mut streams = self.streams();
        let found = streams.get(&head.partition).filter(|stream| stream.id == head.stream);
        let count = found.map_or(0, |stream| stream.chunks.len());

        if count != head.chunks as usize {
            return Err(format!("only {count} of {} chunks of partition {} have arrived", head.chunks, head.partition));
        }

        // An offer without chunks gets here even if the buffered stream is another, abandoned one.
        let offered = streams.remove(&head.partition).filter(|stream| stream.id == head.stream);
        let chunks = offered.map(|stream| stream.chunks).unwrap_or_default();
        let created_at =
            chunks.values().next_back().map_or(created_at_per_offer, |last| last.arrived_at.min(created_at_per_offer));

        Ok(TransferredState { chunks: chunks.into_values().map(|chunk| chunk.payload).collect(), created_at })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::types::{Epoch, ManualClock};

    fn chunk(stream: u64, sequence: u32, payload: &[u8]) -> ChunkHead {
        let partition = PartitionId::new(1);
        let epoch = Epoch::new(1);
        ChunkHead { partition, epoch, stream, sequence, checksum: xxh3_64(payload) }
    }

    fn offer(stream: u64, chunks: u32) -> OfferHead {
        let incarnation = crate::types::Incarnation { start: 1, id: uuid::Uuid::nil() };
        let from = crate::types::NodeId { node: crate::types::NodeName::new("n").unwrap(), incarnation };
        let revision = crate::coord::Revision(1);

        OfferHead { partition: PartitionId::new(1), epoch: Epoch::new(1), revision, from, stream, chunks, age_ms: 0 }
    }

    fn staging(max_bytes: usize) -> (Staging, Arc<ManualClock>) {
        let clock = Arc::new(ManualClock::default());
        (Staging::new(clock.clone(), max_bytes, &Timing::for_lease(Duration::from_secs(3))), clock)
    }

    #[test]
    fn reordered_and_duplicate_chunks_are_returned_in_order_once() {
        let (staging, _) = staging(100);
        for sequence in [2, 0, 1, 0] {
            let payload = [u8::try_from(sequence).unwrap()];
            staging.insert(&chunk(9, sequence, &payload), Bytes::copy_from_slice(&payload)).unwrap();
        }

        assert!(staging.take_complete(&offer(9, 4)).is_err(), "a chunk is missing");
        assert!(staging.take_complete(&offer(8, 3)).is_err(), "another stream");

        let out: Vec<u8> = staging.take_complete(&offer(9, 3)).unwrap().chunks.iter().map(|chunk| chunk[0]).collect();
        assert_eq!(out, [0, 1, 2]);
        assert!(staging.take_complete(&offer(9, 3)).is_err(), "taken already");
    }

    #[test]
    fn corrupt_and_over_limit_chunks_are_rejected() {
        let (staging, _) = staging(4);
        assert!(staging.insert(&chunk(9, 0, b"abc"), Bytes::from_static(b"abd")).unwrap_err().contains("corrupt"));

        staging.insert(&chunk(9, 0, b"abc"), Bytes::from_static(b"abc")).unwrap();
        assert!(staging.insert(&chunk(9, 1, b"de"), Bytes::from_static(b"de")).unwrap_err().contains("limit"));

        let duplicate = staging.insert(&chunk(9, 0, b"abc"), Bytes::from_static(b"abc"));
        assert_eq!(duplicate, Ok(()), "a duplicate needs no more space");
    }

    #[test]
    fn replaced_or_stale_stream_frees_its_space() {
        let (staging, clock) = staging(4);
        staging.insert(&chunk(1, 0, b"abc"), Bytes::from_static(b"abc")).unwrap();
        clock.advance(staging.stale_after);
        staging.insert(&chunk(2, 0, b"wxyz"), Bytes::from_static(b"wxyz")).unwrap();
        assert_eq!(staging.take_complete(&offer(2, 1)).unwrap().chunks, [Bytes::from_static(b"wxyz")]);
    }

    /// Any age that is not accounted for extends the TTL of cache entries.
    #[test]
    fn last_chunk_age_is_the_greater_of_the_two_estimates() {
        let millis = Duration::from_millis;
        for (offer_took_ms, age_ms, expected_ms) in [(300, 0, 300), (300, 250, 300), (300, 400, 400)] {
            let (staging, clock) = staging(100);
            clock.advance(millis(1000));
            staging.insert(&chunk(9, 0, b"abc"), Bytes::from_static(b"abc")).unwrap();
            clock.advance(millis(offer_took_ms));

            // A retry after a lost acknowledgement.
            staging.insert(&chunk(9, 0, b"abc"), Bytes::from_static(b"abc")).unwrap();
            let transferred = staging.take_complete(&OfferHead { age_ms, ..offer(9, 1) }).unwrap();
            assert_eq!(clock.now().since(transferred.created_at), millis(expected_ms));
        }
    }

    #[test]
    fn offer_without_chunks_takes_none_from_an_abandoned_stream() {
        let (staging, _) = staging(100);
        staging.insert(&chunk(8, 0, b"abc"), Bytes::from_static(b"abc")).unwrap();
        assert_eq!(staging.take_complete(&offer(9, 0)).unwrap().chunks, Vec::<Bytes>::new());
    }
}
