//! Write-through and write-behind: flushes each partition's pending writes to the backing databases in queue order.
//!
//! Only the owner flushes, and only writes that its replicas already have, so the next owner can continue where it
//! stopped. The database stores each partition's epoch and *progress* (the version of the last write applied) in the
//! same transaction as the data. This fences former owners and prevents duplicate writes. Start at `write_loop`.
//!
//! Pending writes wait in the partition's *outbox*. This file schedules the flushes, `attempt` performs one, and
//! `waits` makes requests and handoffs wait for them.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};

use super::attempt::{FlushAttempt, FlushOutcome, FlushState};
use super::batching::{Batching, MAX_BACKOFF, MIN_BACKOFF};
use super::state::BackingState;
use super::writer::WriteFence;
use crate::cache::client::cache_client::CacheClient;
use crate::cache::engine::store::CacheStore;
use crate::cache::protocol::command::CacheResponse;
use crate::cache::protocol::native;
use crate::service::{Grant, ServiceError};
use crate::types::{PartitionId, Version};

/// The timeout of a batch, as a multiple of the load timeout.
const WRITE_TIMEOUT_FACTOR: u32 = 10;

/// The unit of flushing: one partition's writes to the database for one key prefix.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Destination {
    partition: PartitionId,
    prefix: Box<[u8]>,
}

/// Flushes pending writes to the backing databases, and makes requests wait for them.
pub(in crate::cache) struct FlushHandler<'a> {
    /// The cache's own partitions and entries.
    pub(in crate::cache) store: &'a Arc<CacheStore>,
    pub(in crate::cache) backing: &'a BackingState,
}

impl FlushHandler<'_> {
    /// Flushes the pending writes of the partitions that this node owns. Never returns.
    pub(in crate::cache) async fn write_loop(&self, client: &CacheClient) {
        futures::future::join(self.run_flushes(client), self.backing.orphans.search_loop(self.store, client)).await;
    }

    /// Responds to `Command::Backlog`.
    pub(in crate::cache) fn encode_backlog(&self, grant: &Grant, upto: Option<Version>) -> Result<Bytes, ServiceError> {
        native::encode(&CacheResponse::Backlog(self.backing.orphans.backlog(self.store, grant, upto)?), 0)
    }

    /// Runs at most one flush at a time per partition and prefix, with exponential back-off after failures.
    async fn run_flushes(&self, client: &CacheClient) {
        let mut in_flight = BTreeSet::<Destination>::new();
        let mut flushes = FuturesUnordered::new();
        let mut states = BTreeMap::<Destination, FlushState>::new();

        // After a restart of this loop, resume the flushes that were in flight.
        for partition in self.store.partitions().iter() {
            self.store.pending_writes.schedule_flush(partition.id);
        }

        loop {
            tokio::select! {
                biased;
                Some((destination, state)) = flushes.next() => {
                    in_flight.remove(&destination);
                    states.insert(destination.clone(), state);
                    // Pick up writes that arrived during the flush.
                    if !self.pending_prefixes(destination.partition).is_empty() {
                        self.store.pending_writes.schedule_flush(destination.partition);
                    }
                }
                scheduled = self.store.pending_writes.take_scheduled() => {
                    for partition in scheduled {
                        for prefix in self.pending_prefixes(partition) {
                            let destination = Destination { partition, prefix };
                            if in_flight.insert(destination.clone()) {
                                let state = states.remove(&destination).unwrap_or_default();
                                flushes.push(self.flush_prefix(client, destination, state));
                            }
                        }
                    }
                }
            }
        }
    }

    /// The prefixes with pending writes. Empty unless this node owns the partition.
    fn pending_prefixes(&self, partition: PartitionId) -> Vec<Box<[u8]>> {
        let Some(partition) = self.store.partition(partition) else { return Vec::new() };
        let data = partition.read();
        if data.owner().is_some() { data.outbox.prefixes() } else { Vec::new() }
    }

    /// Waits until the next flush of a destination is due.
    async fn wait_until_due(&self, destination: &Destination, state: &FlushState, write_delay: Duration) {
        // A release cuts every wait short, but a failing database is still not retried without a pause.
        let (delay, urgent_delay) = match (&state.outcome, state.backoff) {
            (_, Some(backoff)) => (backoff, MIN_BACKOFF),
            (FlushOutcome::Backlog, _) => return,
            (FlushOutcome::Held, _) => (MAX_BACKOFF, MIN_BACKOFF),
            _ => (write_delay, Duration::ZERO),
        };

        let is_held = matches!(state.outcome, FlushOutcome::Held);
        let urgent = async {
            self.backing.releases.urgent(&**self.store.clock()).await;
            tokio::time::sleep(urgent_delay).await;
        };

        let another_write = async {
            let partition = self.store.partition(destination.partition);
            if let Some(added) = partition.map(|partition| partition.read().outbox.added(&destination.prefix)) {
                added.notified().await;
                tokio::time::sleep(write_delay).await;
            }
        };

        tokio::select! {
            biased;
            () = tokio::time::sleep(delay) => {}
            () = urgent => {}
            () = another_write, if is_held => {}
            () = self.wait_for_held_key(&state.batching), if is_held => {}
        }
    }

    /// Waits until a held key is due.
    async fn wait_for_held_key(&self, batching: &Batching) {
        loop {
            let hurried = self.backing.orphans.hurried.notified();
            let now = self.store.now();
            let Some(due_at) = batching.next_due_at(self.backing.retry_pace(now)) else { return };

            if tokio::time::timeout(due_at.since(now), hurried).await.is_err() {
                return;
            }
        }
    }

    /// Waits for the back-off or the write-behind delay, writes one batch, and updates the health of the store.
    async fn flush_prefix(
        &self,
        client: &CacheClient,
        destination: Destination,
        mut state: FlushState,
    ) -> (Destination, FlushState) {
        let Some((source, writer, mode)) = self.backing.writer_of(&destination.prefix) else {
            // Another node queued these writes for a store that this node lacks. They stay pending until this node is
            // restarted with the same stores as the others.
            tokio::time::sleep(MAX_BACKOFF).await;
            return (destination, state);
        };

        self.wait_until_due(&destination, &state, mode.delay()).await;
        let _slot = source.write_slots.acquire().await;
        let Some(partition) = self.store.partition(destination.partition) else {
            return (destination, FlushState::default());
        };

        let fence = partition.read().owner().map(|token| WriteFence {
            ring: token.ring,
            partition: partition.id,
            epoch: token.epoch,
        });

        let Some(fence) = fence else { return (destination, FlushState::default()) };

        let store = &**self.store;
        let backing = self.backing;
        let prefix = &*destination.prefix;

        let attempt = FlushAttempt {
            store,
            backing,
            client,
            source,
            writer: &*writer,
            mode,
            partition: &partition,
            prefix,
            fence,
        };

        // The writer is user code and may hang or panic. The timeout covers a whole batch.
        let timeout = source.settings.timeout * WRITE_TIMEOUT_FACTOR;
        let run = attempt.run(&mut state);
        state.outcome = match tokio::time::timeout(timeout, AssertUnwindSafe(run).catch_unwind()).await {
            Ok(Ok(Ok(outcome) | Err(outcome))) => outcome,
            Ok(Err(_)) => FlushOutcome::Failed("the writer panicked".to_owned()),
            Err(_) => FlushOutcome::Failed(format!("the database did not respond within {timeout:?}")),
        };

        attempt.record_outcome(&mut state);
        (destination, state)
    }
}
