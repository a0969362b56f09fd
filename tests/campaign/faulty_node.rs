//! A cache node whose hooks fail or are slow for a while. It runs as a process of its own, and joins the cache ring.

use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nats_ring::cache::{CacheConfig, CacheService, Limits};
use nats_ring::health::Vitals;
use nats_ring::service::{BuiltinHooks, CopyChunks, JournalBuffer, Memory, Preparation, ReplicatedChange};
use nats_ring::types::{BootClock, Consistency};
use nats_ring::{
    BoxError, Bytes, Chunks, ConnectOptions, Connections, Grant, NodeBuilder, NodeName, PartitionId, Release, Request,
    RingName, Service, ServiceError, Timing, async_trait,
};
use tokio::signal::unix::{SignalKind, signal};

use crate::clients::CACHE_RING;
use crate::schedule::LEASE;

/// The argument that runs this program as such a node.
pub const FAULTY_NODE: &str = "faulty-node";
/// Longer than a lease and than a transfer may go without progress, and far below the limit for a hook.
const SLOW_HOOK: Duration = Duration::from_secs(4);
/// The program's exit code for a drain that did not complete.
const DRAIN_INCOMPLETE: i32 = 8;

/// How the hooks misbehave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hooks {
    /// `restore` and `on_own` return an error.
    Fail,
    /// `restore`, `on_own` and `on_release` take [`SLOW_HOOK`].
    Slow,
}

/// The command that starts a node whose hooks misbehave for the time `lasts`. SIGTERM drains it.
pub fn command(name: &str, nats: &str, hooks: Hooks, lasts: Duration) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args([FAULTY_NODE, name, nats, &format!("{hooks:?}"), &lasts.as_millis().to_string()]);
    command
}

/// Entry point of the process.
pub fn run() -> Vec<String> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(serve()).err().map(|error| error.to_string()).into_iter().collect()
}

async fn serve() -> Result<(), BoxError> {
    let mut terminated = signal(SignalKind::terminate())?;
    let [name, nats, hooks, lasts_ms] = std::env::args().skip(2).collect::<Vec<_>>().try_into().unwrap();
    let hooks = if hooks == format!("{:?}", Hooks::Fail) { Hooks::Fail } else { Hooks::Slow };
    let until = Instant::now() + Duration::from_millis(lasts_ms.parse()?);

    let node = NodeName::new(name)?;
    let nats = Connections::open(&ConnectOptions::new(nats.split(','))).await?;
    let max_value_bytes = Limits::within_payload(nats.max_payload()).max_value_bytes;
    let config = CacheConfig { memory_bytes: 64 << 20, max_value_bytes, node: node.clone() };
    let cache = CacheService::new(config, Arc::new(BootClock));
    let builder = NodeBuilder::new(nats, RingName::new(CACHE_RING)?, node).timing(Timing::for_lease(LEASE));
    let ring = builder.start(Arc::new(FaultyCache { cache, hooks, until })).await?;
    tokio::select! {
        ended = ring.wait() => ended?,
        _ = terminated.recv() => if let Err(error) = ring.shutdown().await {
            eprintln!("{error}");
            std::process::exit(DRAIN_INCOMPLETE);
        },
    }
    Ok(())
}

struct FaultyCache {
    cache: CacheService,
    hooks: Hooks,
    until: Instant,
}

impl FaultyCache {
    async fn delay(&self) {
        if self.hooks == Hooks::Slow && Instant::now() < self.until {
            tokio::time::sleep(SLOW_HOOK).await;
        }
    }

    async fn delay_or_fail(&self) -> Result<(), BoxError> {
        if self.hooks == Hooks::Fail && Instant::now() < self.until {
            return Err("injected failure".into());
        }

        self.delay().await;
        Ok(())
    }
}

#[async_trait]
impl Service for FaultyCache {
    async fn on_own(&self, grants: &[Grant]) -> Result<(), BoxError> {
        self.delay_or_fail().await?;
        self.cache.on_own(grants).await
    }

    async fn on_release(&self, grants: &[Grant], reason: Release) -> Result<(), BoxError> {
        self.delay().await;
        self.cache.on_release(grants, reason).await
    }

    async fn restore(&self, grant: &Grant, chunks: Vec<Bytes>, waited: Duration) -> Result<(), BoxError> {
        self.delay_or_fail().await?;
        self.cache.restore(grant, chunks, waited).await
    }

    fn prepare(&self, grant: &Grant, request: &Request) -> Option<Preparation> {
        self.cache.prepare(grant, request)
    }

    async fn handle(&self, grant: &Grant, request: Request) -> Result<Bytes, ServiceError> {
        self.cache.handle(grant, request).await
    }

    async fn perform(&self, grant: &Grant, request: Request) -> (Result<Bytes, ServiceError>, Option<Preparation>) {
        self.cache.perform(grant, request).await
    }

    fn operations(&self) -> Vec<&'static str> {
        self.cache.operations()
    }

    fn only_reads(&self, operation: &str) -> bool {
        self.cache.only_reads(operation)
    }

    fn plain_key(&self, operation: &str, payload: &[u8]) -> Result<Bytes, ServiceError> {
        self.cache.plain_key(operation, payload)
    }

    async fn snapshot(&self, grant: &Grant, max_bytes: usize) -> Result<Chunks, BoxError> {
        self.cache.snapshot(grant, max_bytes).await
    }

    async fn copy_snapshot(&self, grant: &Grant, max_bytes: usize) -> Result<Chunks, BoxError> {
        self.cache.copy_snapshot(grant, max_bytes).await
    }

    async fn discard(&self, partition: PartitionId) {
        self.cache.discard(partition).await;
    }

    fn replicates(&self) -> bool {
        self.cache.replicates()
    }

    fn clear(&self, partition: PartitionId) {
        self.cache.clear(partition);
    }

    fn follow(&self, partition: PartitionId) {
        self.cache.follow(partition);
    }

    fn copy_changes(&self, partition: PartitionId, changes: &[ReplicatedChange]) -> Result<(), BoxError> {
        self.cache.copy_changes(partition, changes)
    }

    fn copy_chunk(&self, partition: PartitionId, chunk: Bytes, age: Duration) -> Result<(), BoxError> {
        self.cache.copy_chunk(partition, chunk, age)
    }

    fn copy_chunks(&self, partition: PartitionId, chunk_bytes: usize) -> Option<CopyChunks> {
        self.cache.copy_chunks(partition, chunk_bytes)
    }

    fn read_copy(&self, partition: PartitionId, request: &Request, level: Consistency) -> Result<Bytes, ServiceError> {
        self.cache.read_copy(partition, request, level)
    }

    fn held_bytes(&self, partition: PartitionId) -> Option<u64> {
        self.cache.held_bytes(partition)
    }

    fn memory(&self) -> Option<Memory> {
        self.cache.memory()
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

    fn check_headers(&self, operation: &str, payload: &[u8], headers: &[(String, String)]) -> Result<(), ServiceError> {
        self.cache.check_headers(operation, payload, headers)
    }

    fn note_in(&self, journal: Arc<JournalBuffer>) {
        self.cache.note_in(journal);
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

    fn builtin_hooks(&self) -> BuiltinHooks<'_> {
        self.cache.builtin_hooks()
    }
}
