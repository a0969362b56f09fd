//! The cache as a ring service: decodes native and plain requests, executes them on the store and encodes the
//! responses.
//!
//! Start at `CacheService::execute`. The `Service` implementation connects the store to handoff and replication.

use std::fmt;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;

use super::backing::Loads;
use super::command::{CacheResponse, Command};
use super::condition::PRECONDITION_FAILED;
use super::json::{self, RequestFields, ResponseOrigin};
use super::keyed;
use super::levels;
use super::limits::{Limits, UNAVAILABLE, bad_request, check_key};
use super::load;
use super::meant::reject_options_outside_body;
use super::native;
use super::near::NearCache;
use super::once::DedupKey;
use super::refused::RejectedRequest;
use super::snapshot::{self, SnapshotError};
use super::stats::{CacheStats, add};
use super::store::CacheStore;
use super::table;
use super::write::Write;
use crate::health::Vitals;
use crate::replica::Change;
use crate::service::{
    BoxError, Chunks, Copies, CopyChunks, Form, Grant, Memory, Notes, Preparation, Release, Request, Service,
    ServiceError,
};
use crate::types::{Chance, Clock, Consistency, NodeName, Once, PartitionId, Process, RequestId, Time, Version};

/// The key operations of the first release. [`CacheService::commands`] has the full list.
pub const OPERATIONS: [&str; 8] = ["get", "set", "delete", "touch", "persist", "inspect", "incr", "get-or-set"];

/// Configuration of a cache.
#[derive(Debug, Clone)]
pub struct CacheConfig {
    /// Limit on the total size of the entries that this node holds.
    pub memory_bytes: u64,
    /// Longest accepted value: see [`Limits::within_payload`].
    pub max_value_bytes: usize,
    /// This node's name, as reported in responses.
    pub node: NodeName,
}

/// A decoded request. `body` is the input to its deduplication fingerprint.
pub(super) struct DecodedRequest<'r> {
    pub(super) command: Command<'r>,
    consistency: Option<Consistency>,
    pub(super) once: Option<Once>,
    pub(super) body: &'r [u8],
}

/// The distributed cache: one bounded map per partition owned.
pub struct CacheService {
    store: Arc<CacheStore>,
    process: Process,
    limits: Limits,
    node: NodeName,
    /// The near cache that the node's front ends read through.
    pub(super) near: OnceLock<Weak<NearCache>>,
    pub(super) loads: Loads,
}

impl fmt::Debug for CacheService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CacheService").field("node", &self.node).field("stats", &self.stats()).finish()
    }
}

impl CacheService {
    /// An empty cache that owns nothing.
    pub fn new(config: CacheConfig, clock: Arc<dyn Clock>) -> Self {
        Self::within(config, clock, Process::real(), Chance::real())
    }

    /// Like `new`, with an explicit process for blocking work and an explicit RNG. For simulation: see
    /// `nats_ring::testing`.
    pub fn within(config: CacheConfig, clock: Arc<dyn Clock>, process: Process, chance: Chance) -> Self {
        let limits = Limits { max_value_bytes: config.max_value_bytes };
        let store = Arc::new(CacheStore::new(config.memory_bytes, clock, chance));
        Self { store, process, limits, node: config.node, near: OnceLock::new(), loads: Loads::new(Vec::new()) }
    }

    pub(super) fn now(&self) -> Time {
        self.store.clock().now()
    }

    pub(super) fn process(&self) -> &Process {
        &self.process
    }

    pub(super) fn node(&self) -> &NodeName {
        &self.node
    }

    pub(super) fn shared_store(&self) -> &Arc<CacheStore> {
        &self.store
    }

    pub(super) fn store(&self) -> &CacheStore {
        &self.store
    }

    /// Removes up to `max_entries` expired entries and returns their number. A result of `max_entries` means that more
    /// may remain. Also releases memory that partitions no longer need. Call it periodically.
    pub fn sweep(&self, now: Time, max_entries: usize) -> usize {
        self.store.sweep(now, max_entries)
    }

    /// The key operations, which plain clients send to `<ring>.<command>`.
    pub fn commands() -> Vec<&'static str> {
        table::names()
    }

    /// Statistics of this node's cache.
    pub fn stats(&self) -> CacheStats {
        self.store.stats()
    }

    /// Returns the version and value of a local entry, owned or replicated, without counting as a read. For tests that
    /// compare replicas.
    #[cfg(feature = "testing")]
    pub fn held(&self, partition: PartitionId, key: &[u8]) -> Option<(Version, Bytes)> {
        self.store.held(partition, key)
    }

    /// Approximate requests per second for the hottest key that this node owns.
    pub fn hottest(&self) -> u64 {
        self.store.hot.hottest(self.now())
    }

    /// Corrupts a local entry by replacing its value, or drops it if `value` is `None`. For tests of replica repair.
    #[cfg(feature = "testing")]
    pub fn damage(&self, partition: PartitionId, key: &[u8], value: Option<&[u8]>) -> bool {
        self.store.damage(partition, key, value)
    }

    /// The limits that requests are checked against.
    pub fn limits(&self) -> Limits {
        self.limits
    }

    /// Executes a request if enough replicas are in sync, and responds once they have the write that the response
    /// depends on. Also returns the write's version if the write is queued for a backing database.
    pub(super) async fn execute(
        &self,
        grant: &Grant,
        request: &Request,
    ) -> Result<(Bytes, Option<Version>), ServiceError> {
        let fields = self.fields(request)?;
        let DecodedRequest { command, consistency, once, body } = self.decode(request, &fields)?;
        // Rare paths are boxed, because this future is created and moved for every request.
        if command.is_anti_entropy()
            && let Some(compared) = Box::pin(self.serve_comparison(grant, &command)).await
        {
            return compared.map(|answer| (answer, None));
        }
        if !command.targets_partition() {
            check_key(&request.key)?;
            self.store.hot.record_request(grant.partition, &request.key, || self.now());
        }
        let behind = self.loads.writer_prefix_len(&request.key).filter(|_| command.needs_backing_write());
        if (command.needs_all_members() || behind.is_some())
            && let Some(node) = grant.log().and_then(|log| log.outdated())
        {
            let message = format!(
                "not executed: tags, invalidation and database writes need every node on this release; upgrade \
                 '{node}'"
            );
            return Err(ServiceError::new(UNAVAILABLE, message));
        }
        let named = once.map(|once| DedupKey::of(request, once, body));
        let is_backed = command.needs_entry() && self.loads.backs(&request.key);
        let write = Write { grant, key: &request.key, dedup_key: named.as_ref(), behind, is_backed };
        let level = self.level(&write, consistency)?;
        let encode = |answer: &CacheResponse<'_>| match request.form {
            Form::Native => native::encode(&answer.without_tags(), answer.value_len()),
            Form::Plain => {
                let place = ResponseOrigin {
                    node: &self.node,
                    partition: grant.partition,
                    copies: levels::replica_status(grant),
                };
                let text = json::render_response(&command, answer, &place);
                self.limits.check_response(&text).map(|()| text)
            }
        };
        let mut executed = self.store.execute(&write, &command, (&self.limits, &encode));
        if let Err(RejectedRequest { error, .. }) = &executed
            && error.code == PRECONDITION_FAILED
            && command.value().is_some()
            && command.condition().names_a_permit()
        {
            self.store.release_rejected_permit(&write, command.condition());
        }
        if load::is_loading(&executed) {
            Box::pin(self.store.wait_for_load(&write)).await;
            executed = self.store.execute(&write, &command, (&self.limits, &encode));
        }
        if let Ok((_, version)) = &executed
            && !command.is_read_only()
        {
            levels::throttle_for_replicas(grant, *version).await;
        }
        match executed {
            Ok((answer, version)) => {
                levels::await_replication(grant, level, version).await.map(|()| (answer, behind.map(|_| version)))
            }
            Err(RejectedRequest { error, by: Some(version) }) => {
                Err(Box::pin(levels::confirm_rejection(grant, level, version, error)).await)
            }
            Err(RejectedRequest { error, by: None }) => Err(error),
        }
    }

    /// Parses the JSON fields of a plain request. A native request has none.
    pub(super) fn fields<'r>(&self, request: &'r Request) -> Result<RequestFields<'r>, ServiceError> {
        match request.form {
            Form::Native => Ok(RequestFields::default()),
            Form::Plain => RequestFields::read_without_key(&request.operation, &request.payload),
        }
    }

    /// Decodes a native or plain request.
    pub(super) fn decode<'r>(
        &self,
        request: &'r Request,
        fields: &'r RequestFields<'r>,
    ) -> Result<DecodedRequest<'r>, ServiceError> {
        let Request { operation, key, payload, once, .. } = request;
        match request.form {
            Form::Native => {
                let (consistency, command) = native::decode_command(payload)?;
                if command.name() != operation {
                    let holds = command.name();
                    return Err(bad_request(format!(
                        "operation '{operation}' does not match its message, which is for '{holds}'"
                    )));
                }
                command.check(&self.limits, false)?;
                Ok(DecodedRequest { command, consistency, once: *once, body: native::body(payload) })
            }
            Form::Plain => {
                let asked = fields.parse_command(table::find(operation)?, &self.limits)?;
                let named = |name: Bytes| {
                    let id = RequestId::named(&name, operation, key);
                    let id = id.map_err(|error| bad_request(format!("field \"request_id\": {error}")))?;
                    Ok::<_, ServiceError>(Once { id, first_sent: self.now(), again: false })
                };
                let once = once.map_or_else(|| asked.request_id.map(named).transpose(), |once| Ok(Some(once)))?;
                Ok(DecodedRequest { command: asked.command, consistency: asked.consistency, once, body: payload })
            }
        }
    }

    /// Returns the effective consistency level. A retry of an executed write is accepted even if too few replicas are
    /// now in sync.
    fn level(&self, write: &Write<'_>, requested: Option<Consistency>) -> Result<Consistency, ServiceError> {
        match levels::check(write.grant, requested) {
            Err(_) if self.store.was_executed(write) => {
                Ok(requested.unwrap_or(levels::replica_status(write.grant).consistency))
            }
            checked => checked,
        }
    }

    /// Freeing millions of entries is slow, so it runs on a blocking thread.
    async fn drop_partitions(&self, partitions: Vec<PartitionId>) {
        let store = self.store.clone();
        let discard = move || partitions.into_iter().for_each(|id| store.discard(id));
        let done = self.process.run_blocking(discard).await;
        if let Err(error) = done {
            tracing::error!(%error, "the task that discards cache partitions failed");
        }
    }

    /// Starts a snapshot of a partition that this node owns.
    fn writer(&self, grant: &Grant, max_bytes: usize) -> Result<snapshot::SnapshotWriter, ServiceError> {
        Ok(snapshot::SnapshotWriter::new(self.store.owned(grant)?, max_bytes, self.store.clock().clone()))
    }
}

fn chunks(writer: snapshot::SnapshotWriter) -> Chunks {
    futures::stream::iter(writer).map(|chunk| chunk.map_err(BoxError::from)).boxed()
}

/// `waited` is the age of the chunks at the time `received_at`.
fn restore(
    store: &CacheStore,
    grant: &Grant,
    chunks: &[Bytes],
    (received_at, waited): (Time, Duration),
) -> Result<(), SnapshotError> {
    let mut checked = snapshot::check(chunks)?;
    let partition = store.begin_restore(grant);
    if let Some(recalled) = checked.dedup_records(received_at, waited) {
        recalled.merge_into(&mut partition.write().dedup);
    }
    checked.for_each(received_at, waited, |item| {
        // An entry that does not fit in memory counts as evicted.
        if !item.is_expired(received_at) && store.put(&partition, &item).is_err() {
            add(&store.counters.evicted, 1);
        }
        Ok(())
    })
}

#[async_trait]
impl Service for CacheService {
    async fn on_own(&self, grants: &[Grant]) -> Result<(), BoxError> {
        for grant in grants {
            self.store.own(grant);
        }
        Ok(())
    }

    /// After a handoff the entries stay until they are discarded, because the handoff may be cancelled. A lost
    /// partition is dropped at once, unless it is replicated: then its data remains as a replica until it is cleared or
    /// discarded.
    async fn on_release(&self, grants: &[Grant], why: Release) -> Result<(), BoxError> {
        if why == Release::Handoff {
            join_all(grants.iter().map(|grant| self.write_before_release(grant))).await;
        }
        if why == Release::Lost {
            let alone = grants.iter().filter(|grant| grant.log().is_none());
            self.drop_partitions(alone.map(|grant| grant.partition).collect()).await;
        }
        Ok(())
    }

    fn prepare(&self, grant: &Grant, request: &Request) -> Option<Preparation> {
        self.prepare_backing(grant, request)
    }

    async fn handle(&self, grant: &Grant, request: Request) -> Result<Bytes, ServiceError> {
        self.perform(grant, request).await.0
    }

    async fn perform(&self, grant: &Grant, request: Request) -> (Result<Bytes, ServiceError>, Option<Preparation>) {
        let executed = self.execute_loaded(grant, &request).await;
        add(&self.store.counters.failures, u64::from(executed.is_err()));
        match executed {
            Ok((answer, version)) => {
                let written =
                    version.and_then(|version| self.await_write_through(grant.partition, &request.key, version));
                (Ok(answer), written)
            }
            Err(error) => (Err(error), None),
        }
    }

    fn operations(&self) -> Vec<&'static str> {
        Self::commands()
    }

    fn only_reads(&self, operation: &str) -> bool {
        table::only_reads(operation)
    }

    fn plain_key(&self, operation: &str, payload: &[u8]) -> Result<Bytes, ServiceError> {
        RequestFields::read(operation, payload)?.key(operation)
    }

    fn check_headers(&self, operation: &str, payload: &[u8], headers: &[(String, String)]) -> Result<(), ServiceError> {
        reject_options_outside_body(
            table::find(operation)?,
            payload,
            headers.iter().map(|(name, _)| ("header", name.as_str())),
        )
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
        Ok(chunks(self.writer(grant, max_bytes)?))
    }

    async fn copy_snapshot(&self, grant: &Grant, max_bytes: usize) -> Result<Chunks, BoxError> {
        Ok(chunks(self.writer(grant, max_bytes)?.for_replica()))
    }

    async fn restore(&self, grant: &Grant, chunks: Vec<Bytes>, waited: Duration) -> Result<(), BoxError> {
        let (store, grant) = (self.store.clone(), grant.clone());
        // Read the clock here: on a busy machine the blocking thread starts late, and that must not extend any TTL.
        let received_at = store.clock().now();
        Ok(self.process.run_blocking(move || restore(&store, &grant, &chunks, (received_at, waited))).await??)
    }

    async fn discard(&self, partition: PartitionId) {
        self.drop_partitions(vec![partition]).await;
    }

    fn replicates(&self) -> bool {
        true
    }

    fn clear(&self, partition: PartitionId) {
        if let Some(former) = self.store.take(partition) {
            let (process, store) = (self.process.clone(), Arc::clone(&self.store));
            // Freeing millions of entries is slow.
            self.process.spawn(async move { process.run_blocking(move || store.free(partition, Some(former))).await });
        }
    }

    fn follow(&self, partition: PartitionId) {
        self.store.follow(partition);
    }

    fn copy_changes(&self, partition: PartitionId, changes: &[Change]) -> Result<(), BoxError> {
        Ok(self.store.apply_changes(partition, changes)?)
    }

    fn copy_chunk(&self, partition: PartitionId, chunk: Bytes, age: Duration) -> Result<(), BoxError> {
        Ok(self.store.apply_chunk(partition, &chunk, age)?)
    }

    fn read_copy(&self, partition: PartitionId, request: &Request, usual: Consistency) -> Result<Bytes, ServiceError> {
        check_key(&request.key)?;
        let fields = self.fields(request)?;
        let DecodedRequest { command, consistency, .. } = self.decode(request, &fields)?;
        if consistency.unwrap_or(usual) > Consistency::Eventual {
            return Err(ServiceError::new(UNAVAILABLE, "only the owner can serve reads at this consistency level"));
        }
        let place = ResponseOrigin { node: &self.node, partition, copies: Copies::ONE };
        if self.loads.backs(&request.key) && self.store.held_version(partition, &request.key).is_none() {
            return Err(ServiceError::new(
                UNAVAILABLE,
                "the key is not in this replica, and only the owner can load it",
            ));
        }
        self.store.read_replica((partition, &request.key), &command, &|answer| match request.form {
            Form::Native => native::encode(&answer.without_tags(), answer.value_len()),
            // Only the owner knows the number of replicas.
            Form::Plain if matches!(command, Command::Inspect) => {
                Err(ServiceError::new(UNAVAILABLE, "only the owner can serve this request"))
            }
            Form::Plain => Ok(json::render_response(&command, answer, &place)),
        })
    }

    fn copy_chunks(&self, partition: PartitionId, chunk_bytes: usize) -> Option<CopyChunks> {
        let partition = self.store.partition(partition)?;
        // The largest entry fits, because it arrived in one message.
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
        super::vitals::of(self)
    }

    fn note_in(&self, notes: Arc<Notes>) {
        // The first call wins, because a service belongs to one node.
        let _ = self.store.notes.notes.set(notes);
    }

    fn share_memory(&self, kept_bytes: u64) -> Option<u64> {
        Some(self.store.share(kept_bytes))
    }
}
