//! Reorders the chunks of an incoming full sync within a bounded window.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::CHUNK_WINDOW;
use crate::types::{Time, Version};

/// A chunk to pass to the service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Chunk {
    pub(super) body: Bytes,
    /// Time since the chunk was created.
    pub(super) age: Duration,
}

/// A chunk that arrived before its predecessors.
#[derive(Debug, Clone)]
struct Held {
    chunk: Chunk,
    arrived: Time,
}

/// A full sync in progress.
#[derive(Debug, Clone)]
pub(super) struct Incoming {
    pub(super) stream: u64,
    pub(super) since: Version,
    /// Number of the next chunk to pass to the service.
    next: u32,
    held: BTreeMap<u32, Held>,
    held_bytes: usize,
    held_max_bytes: usize,
}

impl Incoming {
    pub(super) fn new(stream: u64, since: Version, held_max_bytes: usize) -> Self {
        Self { stream, since, next: 0, held: BTreeMap::new(), held_bytes: 0, held_max_bytes }
    }

    /// Accepts a chunk, and returns those now ready to apply, in order. Duplicates are ignored.
    pub(super) fn take(&mut self, now: Time, number: u32, chunk: Chunk) -> Result<Vec<Chunk>, String> {
        if number < self.next || self.held.contains_key(&number) {
            return Ok(Vec::new());
        }
        if number != self.next {
            self.hold(now, number, chunk)?;
            return Ok(Vec::new());
        }
        let mut due = vec![chunk];
        self.next += 1;
        while let Some(held) = self.held.remove(&self.next) {
            self.held_bytes -= held.chunk.body.len();
            due.push(Chunk { age: held.chunk.age + now.since(held.arrived), ..held.chunk });
            self.next += 1;
        }
        Ok(due)
    }

    fn hold(&mut self, now: Time, number: u32, chunk: Chunk) -> Result<(), String> {
        let bytes = self.held_bytes + chunk.body.len();
        if number - self.next >= CHUNK_WINDOW || bytes > self.held_max_bytes {
            return Err(format!("chunk {number} arrived too early: resend it after chunk {} is accepted", self.next));
        }
        self.held_bytes = bytes;
        self.held.insert(number, Held { chunk, arrived: now });
        Ok(())
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Number and total size of the buffered chunks.
    #[cfg(test)]
    pub(super) fn waiting(&self) -> (usize, usize) {
        (self.held.len(), self.held_bytes)
    }

    /// Checks that all `chunks` chunks have been passed to the service.
    pub(super) fn is_whole(&self, chunks: u32) -> Result<(), String> {
        if self.next == chunks {
            return Ok(());
        }
        Err(format!("only {} of {chunks} chunks have arrived: resend chunk {}", self.next, self.next))
    }
}
