//! Reorders the chunks of an incoming full sync within a bounded window.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::message::CHUNK_WINDOW;
use crate::types::{Time, Version};

/// A chunk to pass to the service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SyncChunk {
    pub(super) body: Bytes,
    /// Time since the chunk was created.
    pub(super) age: Duration,
}

/// A chunk that arrived before its predecessors.
#[derive(Debug, Clone)]
pub(super) struct BufferedChunk {
    chunk: SyncChunk,
    arrived: Time,
}

/// A full sync in progress.
#[derive(Debug, Clone)]
pub(super) struct IncomingSync {
    /// The ID of the full sync.
    pub(super) stream: u64,
    /// The owner's tail when its snapshot began. The replica's log starts here.
    pub(super) since: Version,
    /// Number of the next chunk to pass to the service.
    pub(super) next: u32,
    pub(super) buffered: BTreeMap<u32, BufferedChunk>,
    buffered_bytes: usize,
    pub(super) max_buffered_bytes: usize,
}

impl IncomingSync {
    pub(super) fn new(stream: u64, since: Version, max_buffered_bytes: usize) -> Self {
        Self { stream, since, next: 0, buffered: BTreeMap::new(), buffered_bytes: 0, max_buffered_bytes }
    }

    /// Accepts a chunk, and returns those now ready to apply, in order. Duplicates are ignored.
    pub(super) fn receive(&mut self, now: Time, number: u32, chunk: SyncChunk) -> Result<Vec<SyncChunk>, String> {
        if number < self.next || self.buffered.contains_key(&number) {
            return Ok(Vec::new());
        }

        if number != self.next {
            self.buffer(now, number, chunk)?;
            return Ok(Vec::new());
        }

        let mut ready = vec![chunk];
        self.next += 1;

        while let Some(buffered) = self.buffered.remove(&self.next) {
            self.buffered_bytes -= buffered.chunk.body.len();
            ready.push(SyncChunk { age: buffered.chunk.age + now.since(buffered.arrived), ..buffered.chunk });
            self.next += 1;
        }

        Ok(ready)
    }

    fn buffer(&mut self, now: Time, number: u32, chunk: SyncChunk) -> Result<(), String> {
        let bytes = self.buffered_bytes + chunk.body.len();
        if number - self.next >= CHUNK_WINDOW || bytes > self.max_buffered_bytes {
            return Err(format!("chunk {number} arrived too early: resend it after chunk {} is accepted", self.next));
        }

        self.buffered_bytes = bytes;
        self.buffered.insert(number, BufferedChunk { chunk, arrived: now });
        Ok(())
    }

    pub(super) fn buffered_bytes(&self) -> usize {
        self.buffered_bytes
    }

    /// Number and total size of the buffered chunks.
    #[cfg(test)]
    pub(super) fn waiting(&self) -> (usize, usize) {
        (self.buffered.len(), self.buffered_bytes)
    }

    /// Checks that all `chunks` chunks have been passed to the service.
    pub(super) fn check_complete(&self, chunks: u32) -> Result<(), String> {
        if self.next == chunks {
            return Ok(());
        }

        Err(format!("only {} of {chunks} chunks have arrived: resend chunk {}", self.next, self.next))
    }
}
