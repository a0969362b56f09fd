//! The cache's implementation of [`Service`], which connects the `CacheStore` to the ring's requests, handoff and
//! replication.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;

use super::cache_service::CacheService;
use super::preparation::{prepare_backing, prepare_replication};
use super::request::DecodedRequest;
use super::retention;
use crate::cache::engine::replica;
use crate::cache::engine::store::CacheStore;
use crate::cache::model::limits::{UNAVAILABLE, check_key};
use crate::cache::protocol::command::{CacheResponse, Command};
use crate::cache::protocol::json::{self, RequestFields, ResponseOrigin};
use crate::cache::protocol::keyed;
use crate::cache::protocol::misnamed_fields::reject_options_outside_body;
use crate::cache::protocol::misspellings::Misspelling;
use crate::cache::protocol::native;
use crate::cache::protocol::table;
use crate::cache::storage::snapshot::{self, SnapshotError};
use crate::cache::storage::stats::{CacheStats, add};
use crate::health::Vitals;
use crate::replica::ReplicatedChange;
use crate::service::{
    BoxError, BuiltinHooks, Chunks, CopyChunks, Form, Grant, JournalBuffer, Memory, Preparation, Release,
    ReplicationState, Request, Service, ServiceError,
};
use crate::types::{Consistency, PartitionId, Time};

#[async_trait]
impl Service for CacheService {
    async fn on_own(&self, grants: &[Grant]) -> Result<(), BoxError> {
        for grant in grants {
            self.store.own(grant);
        }

        self.store.feed.own(grants).await;
        Ok(())
    }

    /// After a handoff the entries stay until they are discarded, because the handoff may be cancelled. A lost
    /// partition is dropped at once, unless it is replicated: then its data remains as a replica until it is cleared or
    /// discarded.
    async fn on_release(&self, grants: &[Grant], reason: Release) -> Result<(), BoxError> {
        if reason == Release::Handoff {
            let flusher = self.flusher();
            join_all(grants.iter().map(|grant| flusher.write_before_release(grant))).await;
            grants.iter().for_each(|grant| retention::resend_newly_read(&self.store, grant));
        }

        self.store.feed.release(grants, reason).await;

        if reason == Release::Lost {
            let unreplicated = grants.iter().filter(|grant| grant.log().is_none());
            self.drop_partitions(unreplicated.map(|grant| grant.partition).collect()).await;
        }

        Ok(())
    }

    fn prepare(&self, grant: &Grant, request: &Request) -> Option<Preparation> {
        prepare_replication(self, grant, request).or_else(|| prepare_backing(self, grant, request))
    }

    async fn handle(&self, grant: &Grant, request: Request) -> Result<Bytes, ServiceError> {
        self.perform(grant, request).await.0
    }

    async fn perform(&self, grant: &Grant, request: Request) -> (Result<Bytes, ServiceError>, Option<Preparation>) {
        let executed = self.execute_loaded(grant, &request).await;
        add(&self.store.counters.failures, u64::from(executed.is_err()));

        match executed {
            Ok((response, version)) => {
                let write_through = version
                    .and_then(|version| self.flusher().await_write_through(grant.partition, &request.key, version));
                (Ok(response), write_through)
            }
            Err(error) => (Err(error), None),
        }
    }

    fn operations(&self) -> Vec<&'static str> {
        Self::commands()
    }

    fn only_reads(&self, operation: &str) -> bool {
        table::is_read_only(operation)
    }

    fn plain_key(&self, operation: &str, payload: &[u8]) -> Result<Bytes, ServiceError> {
        RequestFields::read(operation, payload)?.key(operation)
    }

    fn check_headers(&self, operation: &str, payload: &[u8], headers: &[(String, String)]) -> Result<(), ServiceError> {
        let spec = table::find(operation)?;
        reject_options_outside_body(spec, payload, headers.iter().map(|(name, _)| ("header", name.as_str())))?;

        Misspelling::in_headers(spec, headers, payload).map_or(Ok(()), |misspelling| Err(misspelling.suggest_field()))
    }

    fn keyed_payload(
        &self,
        operation: &str,
        key: &str,
        payload: Bytes,
        headers: &[(String, String)],
    ) -> Result<Bytes, ServiceError> {
        check_key(key.as_bytes())?;
        keyed::body(operation, key, payload, headers, &self.limits)
    }

    async fn snapshot(&self, grant: &Grant, max_bytes: usize) -> Result<Chunks, BoxError> {
        let writes = self.store.owned(grant)?.read().outbox.len();
        if writes > 0 {
            tracing::warn!(partition = %grant.partition, writes, "the handoff omits writes that the database lacks");
        }

        Ok(chunk_stream(self.snapshot_writer(grant, max_bytes)?.for_handoff()))
    }

    async fn copy_snapshot(&self, grant: &Grant, max_bytes: usize) -> Result<Chunks, BoxError> {
        Ok(chunk_stream(self.snapshot_writer(grant, max_bytes)?.for_replica()))
    }

    async fn restore(&self, grant: &Grant, chunks: Vec<Bytes>, chunk_age: Duration) -> Result<(), BoxError> {
        let store = self.store.clone();
        let grant = grant.clone();

        // Read the clock here: on a busy machine the blocking thread starts late, and that must not extend any TTL.
        let received_at = store.now();
        Ok(self.process.run_blocking(move || restore(&store, &grant, &chunks, received_at, chunk_age)).await??)
    }

    async fn discard(&self, partition: PartitionId) {
        self.drop_partitions(vec![partition]).await;
    }

    fn replicates(&self) -> bool {
        true
    }

    fn clear(&self, partition: PartitionId) {
        if let Some(data) = self.store.take(partition) {
            let process = self.process.clone();
            let store = Arc::clone(&self.store);

            // Freeing millions of entries is slow.
            self.process.spawn(async move { process.run_blocking(move || store.free(partition, Some(data))).await });
        }
    }

    fn follow(&self, partition: PartitionId) {
        self.store.follow(partition);
    }

    fn copy_changes(&self, partition: PartitionId, changes: &[ReplicatedChange]) -> Result<(), BoxError> {
        Ok(replica::apply_changes(&self.store, partition, changes)?)
    }

    fn copy_chunk(&self, partition: PartitionId, chunk: Bytes, age: Duration) -> Result<(), BoxError> {
        Ok(replica::apply_chunk(&self.store, partition, &chunk, age)?)
    }

    fn read_copy(
        &self,
        partition: PartitionId,
        request: &Request,
        default_level: Consistency,
    ) -> Result<Bytes, ServiceError> {
        check_key(&request.key)?;
        let fields = self.parse_fields(request)?;
        let DecodedRequest { command, consistency, .. } = self.decode(request, &fields)?;

        if consistency.unwrap_or(default_level) > Consistency::Eventual {
            return Err(ServiceError::new(UNAVAILABLE, "only the owner can serve reads at this consistency level"));
        }

        let origin = ResponseOrigin { node: &self.node, partition, replicas: ReplicationState::ONE };

        if self.backing.backs(&request.key) && self.store.local_version(partition, &request.key).is_none() {
            return Err(ServiceError::new(
                UNAVAILABLE,
                "the key is not in this replica, and only the owner can load it",
            ));
        }

        let is_written_through = self.backing.source_of(&request.key).is_some_and(|source| source.is_written_through());
        let encode = |response: &CacheResponse<'_>| match request.form {
            Form::Native => native::encode(&response.without_tags(), response.value_len()),
            // Only the owner knows the number of replicas.
            Form::Plain if matches!(command, Command::Inspect) => {
                Err(ServiceError::new(UNAVAILABLE, "only the owner can serve this request"))
            }
            Form::Plain => Ok(json::render_response(&command, response, &origin)),
        };

        replica::read_replica(&self.store, partition, &request.key, is_written_through, &command, &encode)
    }

    fn copy_chunks(&self, partition: PartitionId, chunk_bytes: usize) -> Option<CopyChunks> {
        let partition = self.store.partition(partition)?;

        // Twice the value limit leaves room for the largest entry with its key and metadata.
        let max_bytes = chunk_bytes.max(2 * self.limits.max_value_bytes);
        let writer = snapshot::SnapshotWriter::new(partition, max_bytes, self.store.clock().clone());
        Some(Box::new(writer.map(|chunk| chunk.map_err(BoxError::from))))
    }

    fn held_bytes(&self, partition: PartitionId) -> Option<u64> {
        self.store.held_bytes(partition)
    }

    fn memory(&self) -> Option<Memory> {
        Some(self.store.memory())
    }

    fn vitals(&self) -> Vitals {
        let CacheStats { entries, bytes, hits, misses, evicted, owned, capacity_bytes, .. } = self.stats();
        let hot_keys = self.store.hot_keys.hottest_keys(self.now());
        let database_trouble = self.flusher().database_problem();

        Vitals {
            entries,
            bytes,
            owned_entries: owned.entries,
            capacity_bytes: Some(capacity_bytes),
            hits,
            misses,
            evicted,
            hottest: hot_keys.first().cloned(),
            hot_keys,
            database_trouble,
            request_id_shortage: self.store.caller_ids().describe_shortage(self.now()),
            ..Vitals::default()
        }
    }

    fn note_in(&self, buffer: Arc<JournalBuffer>) {
        // The first call wins, because a service belongs to one node.
        let _ = self.store.journal.buffer.set(buffer);
    }

    fn share_memory(&self, retained_bytes: u64) -> Option<u64> {
        Some(self.store.share_with_ring(retained_bytes))
    }

    fn require_memory(&self, required_bytes: u64) {
        self.store.require_for_ring(required_bytes);
    }

    #[inline]
    fn builtin_hooks(&self) -> BuiltinHooks<'_> {
        BuiltinHooks {
            fast_path: Some(self),
            membership: Some(self),
            replica_reads: Some(self),
            persistence: Some(self),
            memory: Some(self),
            ..BuiltinHooks::default()
        }
    }
}

impl CacheService {
    /// Freeing millions of entries is slow, so it runs on a blocking thread.
    async fn drop_partitions(&self, partitions: Vec<PartitionId>) {
        let store = self.store.clone();
        let discard = move || partitions.into_iter().for_each(|id| store.discard(id));
        let result = self.process.run_blocking(discard).await;

        if let Err(error) = result {
            tracing::error!(%error, "the task that discards cache partitions failed");
        }
    }

    /// Starts a snapshot of a partition that this node owns.
    fn snapshot_writer(&self, grant: &Grant, max_bytes: usize) -> Result<snapshot::SnapshotWriter, ServiceError> {
        Ok(snapshot::SnapshotWriter::new(self.store.owned(grant)?, max_bytes, self.store.clock().clone()))
    }
}

fn chunk_stream(writer: snapshot::SnapshotWriter) -> Chunks {
    futures::stream::iter(writer).map(|chunk| chunk.map_err(BoxError::from)).boxed()
}

/// Verifies a snapshot and replaces the partition's data with it. `chunk_age` is its age at the time `received_at`.
fn restore(
    store: &CacheStore,
    grant: &Grant,
    chunks: &[Bytes],
    received_at: Time,
    chunk_age: Duration,
) -> Result<(), SnapshotError> {
    let mut verified = snapshot::verify(chunks)?;
    let partition = store.begin_restore(grant);

    if let Some(records) = verified.dedup_records(received_at, chunk_age) {
        records.merge_into(&mut partition.write());
    }

    verified.for_each(received_at, chunk_age, |item, uses| {
        // An entry that does not fit in memory counts as evicted.
        if !item.is_expired(received_at) && store.insert_versioned(&partition, &item, uses).is_err() {
            add(&store.counters.evicted, 1);
        }

        Ok(())
    })?;

    Ok(())
}
