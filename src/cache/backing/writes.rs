//! Write-through and write-behind: flushes each partition's pending writes to the backing databases in version order.
//!
//! Only the owner writes, and only writes that its replicas already have, so the next owner can continue. The database
//! stores each partition's epoch and progress in the same transaction as the data. This fences former owners and
//! prevents duplicate writes. Start at `write_for_ever`.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};

use super::source::Source;
use super::writer::{Turn, WriteError, Writer, Written};
use crate::cache::client::CacheClient;
use crate::cache::command::Command;
use crate::cache::condition::Condition;
use crate::cache::content_type::ContentType;
use crate::cache::levels;
use crate::cache::outbox::{DueWrite, Rejection, WriteFate};
use crate::cache::partition::Partition;
use crate::cache::repair::ask;
use crate::cache::service::CacheService;
use crate::cache::stats::{add, read};
use crate::cache::tags::type_of;
use crate::cache::write::Write;
use crate::rpc::trace::{Span, SpanRole};
use crate::service::{Grant, ServiceError, UNKNOWN};
use crate::types::{Consistency, Epoch, ErrorCode, PartitionId, Version};

/// Maximum writes, and approximate maximum bytes, per transaction.
const BATCH: (usize, u64) = (500, 4 << 20);
/// The timeout of a batch, as a multiple of the load timeout.
const WRITES_TAKE_LONGER: u32 = 10;
/// Timeout for reporting the database's progress to the replicas.
const TELL_COPIES: Duration = Duration::from_millis(500);
/// How long a failed load is reported as a problem, unless a later load succeeds. Long, because misses may be rare.
const FAILED_LOAD_COUNTS_FOR: Duration = Duration::from_secs(300);
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LAST_PAUSE: Duration = Duration::from_secs(5);

/// Pending writes may use this fraction (1/n) of a node's memory. Beyond that, new writes wait.
const ON_ITS_WAY_PART: u64 = 8;
/// How long a partition without another replica waits for the database before it is released.
const RELEASED_WITHIN: Duration = Duration::from_secs(5);
const LOOK_AGAIN: Duration = Duration::from_millis(500);

/// When a write is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteMode {
    /// After the database has committed it.
    Through,
    /// According to the consistency level. The database receives it after at least this delay.
    Behind(Duration),
}

type Preparation = BoxFuture<'static, Result<(), ServiceError>>;
type Destination = (PartitionId, Box<[u8]>);

/// The outcome of an attempt to flush a batch.
enum Tried {
    /// Nothing is left to write.
    Done,
    /// More writes may be pending.
    More,
    /// Retry later: a prerequisite is not met yet.
    Waits(String),
    /// Retry later: the database is failing.
    Failed(String),
}

impl CacheService {
    /// Bytes of writes that have not reached the backing databases, in both owned and replicated partitions.
    pub fn on_its_way(&self) -> u64 {
        self.store().on_its_way.bytes()
    }

    /// Writes rejected by a database since the process started.
    pub(crate) fn refused_writes(&self) -> u64 {
        read(&self.loads.refused)
    }

    /// Failed write attempts and stale responses since the process started.
    pub(crate) fn database_failures(&self) -> (u64, u64) {
        (read(&self.loads.write_failures), read(&self.loads.stale_answers))
    }

    /// The limit on pending bytes for each database.
    fn unwritten_max_bytes(&self) -> u64 {
        self.store().bound_bytes / ON_ITS_WAY_PART / self.loads.written() as u64
    }

    /// Describes the first database that is failing or falling behind.
    pub(in crate::cache) fn database_trouble(&self) -> Option<String> {
        self.loads.sources.iter().find_map(|source| {
            let unwritten = self.store().on_its_way.bytes_of(&source.store.prefix);
            let waits = || {
                format!(
                    "{unwritten} bytes of writes to '{}…' are pending",
                    String::from_utf8_lossy(&source.store.prefix)
                )
            };
            if unwritten > 0 && source.fails_writes.load(Ordering::Relaxed) {
                Some(format!("{}: {}", waits(), source.trouble()))
            } else if unwritten > self.unwritten_max_bytes() / 2 {
                Some(format!("{}, more than half of the limit", waits()))
            } else {
                (source.fails_loads.load(Ordering::Relaxed) && source.is_failing(self.now() - FAILED_LOAD_COUNTS_FOR))
                    .then(|| source.trouble())
            }
        })
    }

    /// Runs at most one flush at a time per partition and prefix, with exponential back-off after failures. Never
    /// returns.
    pub(super) async fn write_for_ever(&self, client: &CacheClient) {
        let (mut under_way, mut writing) = (BTreeSet::<Destination>::new(), FuturesUnordered::new());
        let (mut pauses, mut begun) = (BTreeMap::<Destination, Duration>::new(), BTreeMap::<Destination, Epoch>::new());
        loop {
            tokio::select! {
                busy = self.store().on_its_way.busy() => {
                    for partition in busy {
                        for prefix in self.to_write(partition) {
                            let place = (partition, prefix);
                            if under_way.insert(place.clone()) {
                                let (pause, epoch) = (pauses.get(&place).copied(), begun.get(&place).copied());
                                writing.push(self.write_out(client, place, (pause, epoch)));
                            }
                        }
                    }
                }
                Some((place, tried, epoch)) = writing.next() => {
                    under_way.remove(&place);
                    match tried {
                        Tried::Done | Tried::More => drop(pauses.remove(&place)),
                        Tried::Waits(reason) | Tried::Failed(reason) => {
                            let pause = next_pause(pauses.get(&place).copied());
                            self.tell_waiting(&place, &reason);
                            pauses.insert(place.clone(), pause);
                        }
                    }
                    match epoch {
                        Some(epoch) => drop(begun.insert(place.clone(), epoch)),
                        None => drop(begun.remove(&place)),
                    }
                    // Pick up writes that arrived during the flush.
                    if !self.to_write(place.0).is_empty() {
                        self.store().on_its_way.look_at(place.0);
                    }
                }
            }
        }
    }

    fn tell_waiting(&self, (partition, prefix): &Destination, reason: &str) {
        let Some((source, ..)) = self.loads.writer_of(prefix) else { return };
        if let Some(held_back) = source.told[0].pass(self.now()) {
            let prefix = String::from_utf8_lossy(prefix);
            tracing::warn!(%partition, %prefix, reason, held_back, "writes to the backing database are delayed");
        }
    }

    /// The prefixes with pending writes, if this node owns the partition.
    fn to_write(&self, partition: PartitionId) -> Vec<Box<[u8]>> {
        let Some(partition) = self.store().partition(partition) else { return Vec::new() };
        let held = partition.read();
        if held.owner().is_some() { held.outbox.prefixes() } else { Vec::new() }
    }

    async fn write_out(
        &self,
        client: &CacheClient,
        place: Destination,
        (pause, begun): (Option<Duration>, Option<Epoch>),
    ) -> (Destination, Tried, Option<Epoch>) {
        let Some((source, writer, mode)) = self.loads.writer_of(&place.1) else {
            // This lasts until the node is restarted with the same stores as the others.
            tokio::time::sleep(LAST_PAUSE).await;
            return (place, Tried::Failed("this node has no database configured for these keys".to_owned()), None);
        };
        let wait = match mode {
            WriteMode::Through => Duration::ZERO,
            WriteMode::Behind(delay) => delay,
        };
        let in_no_hurry = tokio::time::sleep(pause.unwrap_or(wait));
        tokio::select! {
            () = in_no_hurry => {}
            () = self.loads.hurry.cancelled(), if pause.is_none() => {}
        }
        let slot = source.writing.acquire().await;
        // The timeout covers a whole batch. At the maximum back-off, a write that awaits a dependency counts as
        // rejected.
        let (limit, is_last_try) = (source.store.timeout * WRITES_TAKE_LONGER, pause == Some(LAST_PAUSE));
        let writing = self.write_batch(client, &place, (&*writer, begun, is_last_try));
        // The writer is user code and may hang or panic. In both cases the next attempt reads the progress from the
        // database.
        let (tried, epoch) = match tokio::time::timeout(limit, AssertUnwindSafe(writing).catch_unwind()).await {
            Ok(Ok(written)) => written,
            Ok(Err(_)) => (Tried::Failed("the writer panicked".to_owned()), None),
            Err(_) => (Tried::Failed(format!("the database did not respond within {limit:?}")), None),
        };
        drop(slot);
        let has_failed = matches!(tried, Tried::Failed(_));
        source.fails_writes.store(has_failed, Ordering::Relaxed);
        add(&self.loads.write_failures, has_failed.into());
        match &tried {
            // The store counts as failing until the next attempt.
            Tried::Failed(reason) => source.failed(self.now() + next_pause(pause), reason),
            Tried::Done | Tried::More | Tried::Waits(_) => source.works(),
        }
        (place, tried, epoch)
    }

    async fn write_batch(
        &self,
        client: &CacheClient,
        (id, prefix): &Destination,
        (writer, begun, is_last_try): (&dyn Writer, Option<Epoch>, bool),
    ) -> (Tried, Option<Epoch>) {
        let Some(partition) = self.store().partition(*id) else { return (Tried::Done, None) };
        let turn = partition.read().owner().map(|token| Turn { ring: token.ring, partition: *id, epoch: token.epoch });
        let Some(turn) = turn else { return (Tried::Done, None) };
        if begun != Some(turn.epoch) {
            match writer.begin(turn).await {
                Ok(upto) => partition.write().outbox.arrived(prefix, upto),
                Err(error) => return (Tried::Failed(error.to_string()), None),
            }
        }
        // A rejected write is never sent again: its eviction may be executed at any moment.
        if let Some(tried) = evict_rejected(client, &partition, prefix).await {
            return (tried, Some(turn.epoch));
        }
        let due: Vec<Written> = partition.read().outbox.due(prefix, BATCH).into_iter().map(Written::from).collect();
        let Some(upto) = due.last().map(|last| last.version) else { return (Tried::Done, Some(turn.epoch)) };
        // Wait for the replicas, so that the database is never ahead of the next owner's entries.
        let copied = partition.read().copied(upto);
        if let Some(copied) = copied
            && copied.await.is_err()
        {
            return (Tried::Done, None);
        }
        let (mut batch, mut rejected) = (&due[..], None);
        while let Some(upto) = batch.last().map(|last| last.version) {
            match write_traced(writer, turn, batch).await {
                Ok(()) => {
                    partition.write().outbox.arrived(prefix, upto);
                    break;
                }
                Err(WriteError::NotYet { reason, .. }) if !is_last_try => {
                    return (Tried::Waits(reason), Some(turn.epoch));
                }
                Err(WriteError::Refused { number, reason } | WriteError::NotYet { number, reason }) => {
                    let Some(refused) = batch.get(number) else { return (Tried::Failed(reason), Some(turn.epoch)) };
                    // The writes before it go first: the replicas drop everything up to the rejected version.
                    (batch, rejected) = (&batch[..number], Some((refused, reason)));
                }
                Err(error) => return (Tried::Failed(error.to_string()), None),
            }
        }
        if let Some((refused, reason)) = rejected {
            return (self.refuse(client, (&partition, turn, prefix), writer, refused, &reason).await, Some(turn.epoch));
        }
        // Best effort: if this is lost, the next owner reads the progress from the database.
        let client = client.clone().with_timeouts(TELL_COPIES, TELL_COPIES);
        let _ = ask(&client, *id, &Command::Arrived { prefix, upto }).await;
        (Tried::More, Some(turn.epoch))
    }

    /// Records a write that the database rejected, and evicts it from the cache.
    async fn refuse(
        &self,
        client: &CacheClient,
        (partition, turn, prefix): (&Partition, Turn, &[u8]),
        writer: &dyn Writer,
        refused: &Written,
        reason: &str,
    ) -> Tried {
        add(&self.loads.refused, 1);
        if let Some(held_back) = self.loads.writer_of(prefix).and_then(|(source, ..)| source.told[1].pass(self.now())) {
            let (key, version) = (String::from_utf8_lossy(&refused.key), refused.version);
            tracing::warn!(%key, %version, reason, held_back, "the backing database rejected a write");
        }
        if let Err(error) = writer.keep_refused(turn, refused, reason).await {
            return Tried::Failed(error.to_string());
        }
        {
            let mut held = partition.write();
            if held.serves(turn.epoch) {
                held.outbox.note_rejection(prefix, refused.version, reason);
            }
        }
        evict_rejected(client, partition, prefix).await.unwrap_or(Tried::More)
    }

    /// Applies backpressure: rejects a write-through while the database is failing, and delays a write while too many
    /// bytes are pending.
    pub(super) fn push_back(
        &self,
        source: &Source,
        command: &Command<'_>,
        was_executed: impl Fn() -> bool,
    ) -> Option<Preparation> {
        let (_, mode) = source.store.writer.as_ref()?;
        let changes = !command.reads() && !command.is_about_partition() && !command.condition().names_a_permit();
        if !changes || matches!(command, Command::Evict { .. } | Command::GetOrLoad { .. }) {
            return None;
        }
        // A retry of an executed write still gets its original response.
        if *mode == WriteMode::Through && source.is_failing(self.now()) && !was_executed() {
            let trouble = source.trouble();
            let message = format!("not executed: the backing database is not accepting writes: {trouble}");
            return Some(Box::pin(std::future::ready(Err(ServiceError::new(ErrorCode::Unavailable, message)))));
        }
        let store = Arc::clone(self.shared_store());
        if store.on_its_way.bytes_of(&source.store.prefix) <= self.unwritten_max_bytes() {
            return None;
        }
        Some(Box::pin(async move {
            let _ = tokio::time::timeout(LOOK_AGAIN, store.on_its_way.less.notified()).await;
            Ok(())
        }))
    }

    /// Registers a callback that reports whether any other node remains when this one stops.
    pub(crate) fn knows_who_stays(&self, others_stay: impl Fn() -> bool + Send + Sync + 'static) {
        // A service belongs to one node, so the first callback wins.
        let _ = self.loads.others_stay.set(Box::new(others_stay));
    }

    /// Number of pending writes abandoned when partitions without another replica were released.
    pub(crate) fn writes_left_behind(&self) -> u64 {
        read(&self.loads.left_behind)
    }

    /// Flushes a partition's pending writes, within a deadline, if no other replica will survive its release.
    pub(in crate::cache) async fn write_before_release(&self, grant: &Grant) {
        // If all nodes stop together, the replicas are lost too.
        let alone = levels::copies(grant).in_sync <= 1 || self.loads.others_stay.get().is_some_and(|stay| !stay());
        let Some(partition) = self.store().partition(grant.partition).filter(|_| alone) else { return };
        if partition.read().outbox.is_empty() {
            return;
        }
        let written = async {
            loop {
                let settled = Arc::clone(&partition.read().outbox.settled);
                let mut settled = std::pin::pin!(settled.notified());
                settled.as_mut().enable();
                // Requests are no longer executed, so the writer cannot evict a rejected write itself.
                let rejections: Vec<_> = partition.read().outbox.rejections().collect();
                for Rejection { key, version, .. } in rejections {
                    let write = Write { grant, key: &key, named: None, behind: None, is_backed: false };
                    let _ = self.store().delete(&write, &Condition::if_version(version));
                }
                if partition.read().outbox.is_empty() {
                    return;
                }
                self.loads.hurry.cancel();
                settled.await;
            }
        };
        // Partitions are released one after another, so they share one deadline.
        let left = self.loads.until(self.now() + RELEASED_WITHIN).since(self.now());
        if tokio::time::timeout(left, written).await.is_err() {
            let writes = partition.read().outbox.len();
            add(&self.loads.left_behind, writes as u64);
            tracing::error!(
                partition = %grant.partition,
                writes,
                "pending writes did not reach the backing database in time; they are lost with this node unless it \
                 runs with --data-dir"
            );
        }
    }

    /// For a write-through key, returns a future that resolves once the database commits or rejects the write.
    pub(in crate::cache) fn written_through(
        &self,
        id: PartitionId,
        key: &Bytes,
        version: Version,
    ) -> Option<Preparation> {
        let prefix_len = self.loads.writes_through(key)?;
        let (store, key) = (Arc::clone(self.shared_store()), key.clone());
        Some(Span::here(SpanRole::Asks, "database write").around(async move {
            loop {
                let lost = || {
                    ServiceError::new(
                        UNKNOWN,
                        "outcome unknown: the partition moved before the backing database confirmed the write; read \
                         the key before retrying",
                    )
                };
                let partition = store.partition(id).ok_or_else(lost)?;
                let settled = Arc::clone(&partition.read().outbox.settled);
                let mut settled = std::pin::pin!(settled.notified());
                // Register before checking, so that no notification is missed.
                settled.as_mut().enable();
                let fate = partition.read().outbox.fate(&key[..prefix_len], &key, version);
                match fate {
                    WriteFate::Arrived => return Ok(()),
                    WriteFate::Refused(reason) => {
                        // A replica that lacks the rejection would send the write again as the next owner.
                        let last = partition.read().last_version();
                        let copied = partition.read().copied(last);
                        if let Some(copied) = copied {
                            copied.await.map_err(|_| lost())?;
                        }
                        let message = format!("not executed: the backing database rejected the write: {reason}");
                        return Err(ServiceError::new(ErrorCode::WriteRefused, message));
                    }
                    WriteFate::OnItsWay => {}
                }
                drop(partition);
                settled.await;
            }
        }))
    }
}

/// Evicts the write that the database has rejected, if there is one, which also logs the rejection. That takes a
/// request, so that it cannot overlap a handoff.
async fn evict_rejected(client: &CacheClient, partition: &Partition, prefix: &[u8]) -> Option<Tried> {
    let rejection = || partition.read().outbox.rejections().find(|one| *one.prefix == *prefix);
    let Rejection { key, version, .. } = rejection()?;
    let client = client.clone().with_consistency(Consistency::Eventual);
    let evict = Command::Evict { condition: Condition::if_version(version) };
    // A partition that is being released does it without the request.
    let is_done = async {
        loop {
            let settled = Arc::clone(&partition.read().outbox.settled);
            let mut settled = std::pin::pin!(settled.notified());
            settled.as_mut().enable();
            if rejection().is_none() {
                return;
            }
            settled.await;
        }
    };
    tokio::select! {
        biased;
        _ = client.run(key.into(), &evict) => {}
        () = is_done => {}
    }
    Some(rejection().map_or(Tried::More, |_| Tried::Waits("a rejected write could not be evicted yet".to_owned())))
}

/// Writes a batch in its own trace, because a transaction serves many requests that may have completed long ago.
async fn write_traced(writer: &dyn Writer, turn: Turn, writes: &[Written]) -> Result<(), WriteError> {
    let span = Span::below(Some(""), SpanRole::Asks, || "database transaction".to_owned());
    span.set_number("nats_ring.partition", turn.partition.get().into());
    span.set_number("nats_ring.writes", writes.len() as i64);
    writer.write(turn, writes).await.inspect_err(|_| span.fail("not_written"))
}

fn next_pause(last: Option<Duration>) -> Duration {
    last.map_or(FIRST_PAUSE, |pause| (pause * 2).min(LAST_PAUSE))
}

impl From<DueWrite> for Written {
    fn from(DueWrite { version, key, entry }: DueWrite) -> Self {
        let entry = entry.map(|(value, content_type)| {
            let content_type = ContentType::from_stored(Bytes::copy_from_slice(type_of(&content_type)));
            (Bytes::from(value), content_type.unwrap_or(ContentType::BINARY))
        });
        Self { key: key.into(), entry, version }
    }
}
