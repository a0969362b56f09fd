//! The service of a simulated node: the real cache, wrapped to record every call and to inject hook faults.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use nats_ring::cache::CacheService;
use nats_ring::health::Vitals;
use nats_ring::internals::service::{ExecutedNow, FastPathHooks, UpcomingKey};
use nats_ring::internals::testing::NodeProcess;
use nats_ring::service::ReplicatedChange;
use nats_ring::service::{
    BoxError, BuiltinHooks, Chunks, CopyChunks, Grant, JournalBuffer, Memory, Preparation, Release, Request, Service,
    ServiceError,
};
use nats_ring::types::{Clock, Consistency, DedupInfo, PartitionId};

use crate::change_log::ObservedLog;
use crate::history::{CopyDone, Hook, ProcessId, Term, What, Witness};
use crate::invariants::Execution;
use crate::schedule::HookTrouble;
use crate::values;
use crate::ways::Way;
use crate::ways::local::{LocalObserver, end_observation};

/// The fault currently injected into a process's hooks, and counts of those fired.
#[derive(Default)]
pub(crate) struct HookFaults {
    how: AtomicU8,
    slow_ms: AtomicU64,
    pub(crate) failed: AtomicU64,
    pub(crate) hung: AtomicU64,
    pub(crate) slowed: AtomicU64,
    pub(crate) slow_discards: AtomicU64,
}

impl HookFaults {
    pub(crate) fn set(&self, how: Option<HookTrouble>, slow: Duration) {
        let code = match how {
            None => 0,
            Some(HookTrouble::Fail) => 1,
            Some(HookTrouble::Hang) => 2,
            Some(HookTrouble::Slow) => 3,
        };

        self.slow_ms.store(u64::try_from(slow.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
        self.how.store(code, Ordering::Relaxed);
    }

    async fn inject(&self) -> Result<(), BoxError> {
        match self.how.load(Ordering::Relaxed) {
            1 => {
                self.failed.fetch_add(1, Ordering::Relaxed);
                Err("fails as told".into())
            }
            2 => {
                self.hung.fetch_add(1, Ordering::Relaxed);
                std::future::pending().await
            }
            3 => {
                self.slowed.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(Duration::from_millis(self.slow_ms.load(Ordering::Relaxed))).await;
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

/// Extracts the tag of an invalidation. In the simulation a tag is the entry's numeric key, and ends the message.
fn tag(payload: &Bytes) -> Bytes {
    let digits = payload.iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
    payload.slice(payload.len() - digits..)
}

/// The cache of one process.
pub(crate) struct Recorded {
    pub(crate) process: ProcessId,
    /// The same process, as the ring identifies it.
    pub(crate) of: NodeProcess,
    /// The node's own clock.
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) cache: Arc<CacheService>,
    pub(crate) witness: Arc<Witness>,
    pub(crate) hook_faults: Arc<HookFaults>,
    /// Maximum execution time of a request.
    pub(crate) execution_ms: u64,
    /// Maximum time to discard a partition.
    pub(crate) discard_ms: u64,
    /// Whether its replicas serve reads.
    pub(crate) copies_answer: bool,
    /// Whether the ring learns the memory limit. That changes the messages of a run, so recorded seeds leave it out.
    pub(crate) reports_memory: bool,
    /// Maximum size of a full sync chunk. `None` without replication.
    pub(crate) chunk_bytes: Option<usize>,
    /// The ways into the engine that the run selects.
    pub(crate) ways: &'static [Way],
    pub(crate) local: LocalObserver,
}

/// A hook call in progress. Dropping it before completion records a cancellation.
struct Running<'a> {
    of: &'a Recorded,
    hook: Hook,
    places: Vec<(PartitionId, Term)>,
    ok: bool,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let process = self.of.process;
        let hook = self.hook;
        let ok = self.ok;

        for (partition, term) in self.places.iter().copied() {
            self.of.witness.note(Some(process), || What::HookEnded { hook, partition, term, ok });
            let at = self.of.witness.now();
            self.of.witness.ask(|judge| judge.hooks.ended(process, partition, (ok, at)));
        }
    }
}

impl Recorded {
    fn began<'a>(&'a self, hook: Hook, grants: &[Grant]) -> Running<'a> {
        let places: Vec<_> = grants.iter().map(|grant| (grant.partition, Term::from(&grant.token))).collect();
        let ring = grants.first().map(|grant| grant.token.ring);
        for (partition, term) in places.iter().copied() {
            self.witness.note(Some(self.process), || What::HookBegan { hook, partition, term });
            self.witness.judge(|judge, _| {
                match hook {
                    Hook::Own => judge.owned((self.process, &self.of), partition, term)?,
                    Hook::Restore => judge.register.restored(self.process, partition, term),
                    Hook::Release(Release::Lost) => judge.register.dropped(self.process, partition),
                    Hook::Release(Release::Handoff) | Hook::Snapshot | Hook::Discard => {}
                }

                judge.hooks.began((self.process, partition), hook, (ring, term))
            });
        }

        self.may_call(hook, &places);
        Running { of: self, hook, places, ok: false }
    }

    /// Checks that owner-only hooks are called only while the node's gate is open.
    fn may_call(&self, hook: Hook, places: &[(PartitionId, Term)]) {
        let of = &self.of;
        let local = self.clock.now();
        let partitions: Vec<PartitionId> = places.iter().map(|(partition, _)| *partition).collect();

        self.witness.judge(|judge, at| {
            let waited = judge.hooks.have_waited(self.process, &partitions, at) || judge.leases.stopped_at(of) == at;
            let owners = !matches!(hook, Hook::Release(Release::Lost) | Hook::Snapshot | Hook::Discard);
            if owners && !waited { judge.gates.calls(of, local, hook) } else { Ok(()) }
        });
    }
}

impl Recorded {
    /// Checks that the node may begin an execution now.
    pub(crate) fn check_execution(&self, way: Way, grant: &Grant, request: Option<DedupInfo>) {
        let process = self.process;
        let partition = grant.partition;
        let token = &grant.token;
        self.witness.note(Some(process), || What::Executed { partition, term: Term::from(token), way });

        let execution = Execution { process, of: &self.of, partition, token, local: self.clock.now(), request, way };
        self.witness.judge(|judge, at| judge.executed(&execution, at));

        if !self.ways.is_empty() {
            self.witness.ask(|judge| judge.reached.add(way, 1));
        }
    }

    /// Records an execution, and returns the grant through which its writes are recorded.
    fn record_execution(&self, way: Way, grant: &Grant, request: &Request) -> Grant {
        end_observation(self);
        self.check_execution(way, grant, request.once);

        let process = self.process;
        let (key, deletes) = match &*request.operation {
            "invalidate" => (tag(&request.payload), true),
            operation => (request.key.clone(), operation == "delete"),
        };

        // With a log, the deadline is checked when the write is appended, after any wait in the cache.
        let value = values::find_in(&request.payload);
        if grant.log().is_none() {
            self.witness.judge(|judge, at| judge.deadlines.write_begins(value, at));
        }

        let payload_bytes = request.payload.len();
        ObservedLog {
            grant: grant.clone(),
            process,
            witness: Arc::clone(&self.witness),
            key,
            deletes,
            value,
            payload_bytes,
        }
        .seen()
    }

    fn execution_ms(&self, request: &Request) -> u64 {
        request.key.first().map_or(0, |byte| u64::from(*byte)) % (self.execution_ms + 1)
    }

    /// Records a replica operation.
    fn copy(&self, partition: PartitionId, done: CopyDone) {
        self.witness.note(Some(self.process), || What::Copy { partition, done });
        self.witness.ask(|judge| judge.copies.iter_mut().for_each(|copies| copies.did(done)));
    }

    /// Records the start of a discard, which has no grant because the partition is no longer owned.
    fn began_discard(&self, partition: PartitionId) -> Running<'_> {
        let hook = Hook::Discard;
        let term = Term::default();
        self.witness.note(Some(self.process), || What::HookBegan { hook, partition, term });
        self.witness.judge(|judge, _| judge.hooks.began((self.process, partition), hook, (None, term)));

        Running { of: self, hook, places: vec![(partition, term)], ok: false }
    }
}

#[async_trait]
impl Service for Recorded {
    async fn on_own(&self, grants: &[Grant]) -> Result<(), BoxError> {
        let mut running = self.began(Hook::Own, grants);

        for grant in grants {
            self.witness.judge(|judge, _| judge.grants.given(self.process, grant));
        }

        self.hook_faults.inject().await?;
        self.cache.on_own(grants).await?;

        if !self.ways.is_empty() {
            self.local.owned(grants);
        }

        for grant in grants {
            self.witness.ask(|judge| judge.claims.started(grant.partition, grant.epoch()));
        }

        running.ok = true;
        Ok(())
    }

    async fn on_release(&self, grants: &[Grant], why: Release) -> Result<(), BoxError> {
        let mut running = self.began(Hook::Release(why), grants);
        self.local.released(grants);

        let injected = self.hook_faults.inject().await;
        self.cache.on_release(grants, why).await?;
        running.ok = true;

        injected
    }

    fn prepare(&self, grant: &Grant, request: &Request) -> Option<Preparation> {
        self.cache.prepare(grant, request)
    }

    async fn handle(&self, grant: &Grant, request: Request) -> Result<Bytes, ServiceError> {
        self.perform(grant, request).await.0
    }

    async fn perform(&self, grant: &Grant, request: Request) -> (Result<Bytes, ServiceError>, Option<Preparation>) {
        let seen = self.record_execution(Way::AsynchronousJob, grant, &request);
        let takes = self.execution_ms(&request);
        let answer = self.cache.perform(&seen, request).await;

        if takes > 0 {
            tokio::time::sleep(Duration::from_millis(takes)).await;
        }

        answer
    }

    fn operations(&self) -> Vec<&'static str> {
        self.cache.operations()
    }

    fn only_reads(&self, operation: &str) -> bool {
        self.copies_answer && self.cache.only_reads(operation)
    }

    fn read_copy(&self, partition: PartitionId, request: &Request, usual: Consistency) -> Result<Bytes, ServiceError> {
        if !self.copies_answer {
            return Err(ServiceError::new("unavailable", "copies do not answer in this run"));
        }

        end_observation(self);
        self.cache.read_copy(partition, request, usual)
    }

    fn plain_key(&self, operation: &str, payload: &[u8]) -> Result<Bytes, ServiceError> {
        self.cache.plain_key(operation, payload)
    }

    fn keyed_payload(
        &self,
        operation: &str,
        key: &str,
        payload: Bytes,
        headers: &[(String, String)],
    ) -> Result<Bytes, ServiceError> {
        self.cache.keyed_payload(operation, key, payload, headers)
    }

    async fn snapshot(&self, grant: &Grant, max_bytes: usize) -> Result<Chunks, BoxError> {
        if let Some(chunk_bytes) = self.chunk_bytes {
            return self.cache.snapshot(grant, max_bytes.min(chunk_bytes)).await;
        }

        let mut running = self.began(Hook::Snapshot, std::slice::from_ref(grant));

        // The other partitions can leave a node whose hooks fail.
        if grant.partition.get().is_multiple_of(2) {
            self.hook_faults.inject().await?;
        }

        let chunks = self.cache.snapshot(grant, max_bytes).await;
        running.ok = chunks.is_ok();
        chunks
    }

    async fn copy_snapshot(&self, grant: &Grant, max_bytes: usize) -> Result<Chunks, BoxError> {
        self.cache.copy_snapshot(grant, max_bytes.min(self.chunk_bytes.unwrap_or(usize::MAX))).await
    }

    async fn restore(&self, grant: &Grant, chunks: Vec<Bytes>, waited: Duration) -> Result<(), BoxError> {
        let mut running = self.began(Hook::Restore, std::slice::from_ref(grant));
        let called_at = self.clock.now();

        // The other partitions reach `on_own`.
        if grant.partition.get().is_multiple_of(2) {
            self.hook_faults.inject().await?;
        }

        let restored = self.cache.restore(grant, chunks, waited + self.clock.now().since(called_at)).await;
        running.ok = restored.is_ok();
        restored
    }

    async fn discard(&self, partition: PartitionId) {
        self.witness.ask(|judge| judge.register.dropped(self.process, partition));
        let mut running = self.began_discard(partition);
        let takes = u64::from(partition.get()) * 7 % (self.discard_ms + 1);

        if takes > 0 {
            self.hook_faults.slow_discards.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(takes)).await;
        }

        self.cache.discard(partition).await;
        running.ok = true;
    }

    fn replicates(&self) -> bool {
        self.chunk_bytes.is_some()
    }

    fn clear(&self, partition: PartitionId) {
        self.copy(partition, CopyDone::Cleared);
        self.cache.clear(partition);
    }

    fn follow(&self, partition: PartitionId) {
        self.copy(partition, CopyDone::Follows);
        self.cache.follow(partition);
    }

    fn copy_changes(&self, partition: PartitionId, changes: &[ReplicatedChange]) -> Result<(), BoxError> {
        if let Some(last) = changes.last() {
            self.copy(partition, CopyDone::Changes(last.version));
        }

        self.cache.copy_changes(partition, changes)
    }

    fn copy_chunk(&self, partition: PartitionId, chunk: Bytes, age: Duration) -> Result<(), BoxError> {
        self.copy(partition, CopyDone::Chunk(chunk.len()));
        self.cache.copy_chunk(partition, chunk, age)
    }

    fn memory(&self) -> Option<Memory> {
        if self.reports_memory { self.cache.memory() } else { None }
    }

    fn check_headers(&self, operation: &str, payload: &[u8], headers: &[(String, String)]) -> Result<(), ServiceError> {
        self.cache.check_headers(operation, payload, headers)
    }

    fn copy_chunks(&self, partition: PartitionId, chunk_bytes: usize) -> Option<CopyChunks> {
        self.cache.copy_chunks(partition, chunk_bytes)
    }

    fn held_bytes(&self, partition: PartitionId) -> Option<u64> {
        self.cache.held_bytes(partition)
    }

    fn share_memory(&self, retained_bytes: u64) -> Option<u64> {
        self.cache.share_memory(retained_bytes)
    }

    fn require_memory(&self, required_bytes: u64) {
        self.cache.require_memory(required_bytes);
    }

    fn vitals(&self) -> Vitals {
        self.cache.vitals()
    }

    fn note_in(&self, journal: Arc<JournalBuffer>) {
        self.cache.note_in(journal);
    }

    fn builtin_hooks(&self) -> BuiltinHooks<'_> {
        self.cache.builtin_hooks().with_fast_path(self)
    }
}

impl FastPathHooks for Recorded {
    fn execute_now(&self, grant: &Grant, request: &Request, response: &mut Vec<u8>) -> Option<ExecutedNow> {
        // The cache declines invalidations, which must not be recorded twice. Only `handle` can be slow.
        if self.execution_ms(request) > 0 || request.operation == "invalidate" || self.ways == [Way::AsynchronousJob] {
            return None;
        }

        // Only a bundled call is encoded in place, after the head of its reply.
        let way = if response.is_empty() { Way::SynchronousJob } else { Way::BundledCall };
        self.cache.execute_now(&self.record_execution(way, grant, request), request, response)
    }

    fn local_api(&self) -> Option<&dyn std::any::Any> {
        if self.local.is_observing() { self.cache.local_api() } else { None }
    }

    fn prefetch_keys(&self, keys: &mut dyn Iterator<Item = UpcomingKey<'_>>) {
        self.cache.prefetch_keys(keys);
    }

    fn prefetch_changes(&self, bodies: &mut dyn Iterator<Item = (PartitionId, &[u8])>) {
        self.cache.prefetch_changes(bodies);
    }
}
