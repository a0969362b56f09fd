//! Writes what was stored and deleted to the databases behind the cache, partition after partition, in the order of the writes.
//!
//! The owner's node writes. What it writes its copies have already, so that the next owner goes on with it; and each database keeps for each
//! partition whose turn it is and how far it came, in the same transaction: who was the owner before is refused there, and nothing is
//! written twice.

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

/// Writes in one transaction, at most, and about how many bytes.
const BATCH: (usize, u64) = (500, 4 << 20);
/// A batch may take so many times as long as a read.
const WRITES_TAKE_LONGER: u32 = 10;
/// How long it may take to tell the copies what the database has.
const TELL_COPIES: Duration = Duration::from_millis(500);
/// Unless another one succeeds: misses may be rare.
const FAILED_LOAD_COUNTS_FOR: Duration = Duration::from_secs(300);
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LAST_PAUSE: Duration = Duration::from_secs(5);

/// The part of a node's memory that writes on their way to databases may take; beyond it, further ones wait.
const ON_ITS_WAY_PART: u64 = 8;
/// How long a partition that nobody else has waits for the database before it goes.
const RELEASED_WITHIN: Duration = Duration::from_secs(5);
const LOOK_AGAIN: Duration = Duration::from_millis(500);

/// When a write is answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteMode {
    /// Once the database has it.
    Through,
    /// As the ring's consistency says; the database has it so much later, or more.
    Behind(Duration),
}

type Preparation = BoxFuture<'static, Result<(), ServiceError>>;
type Destination = (PartitionId, Box<[u8]>);

/// What came of a try to write.
enum Tried {
    /// All that there was.
    Done,
    /// There may be more.
    More,
    /// Later: something else is to be there first.
    Waits(String),
    /// Later: the database is in trouble.
    Failed(String),
}

impl CacheService {
    /// Bytes of writes that the databases behind the cache do not have yet, in what is owned here and what is copied.
    pub fn on_its_way(&self) -> u64 {
        self.store().on_its_way.bytes()
    }

    /// Writes that a database refused, since the process started.
    pub(crate) fn refused_writes(&self) -> u64 {
        read(&self.loads.refused)
    }

    /// Attempts to write that failed, and requests that went on with an old value, since the process started.
    pub(crate) fn database_failures(&self) -> (u64, u64) {
        (read(&self.loads.write_failures), read(&self.loads.stale_answers))
    }

    /// For each database.
    fn unwritten_max_bytes(&self) -> u64 {
        self.store().bound_bytes / ON_ITS_WAY_PART / self.loads.written() as u64
    }

    /// What is wrong with the first database that fails, or does not keep up.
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

    /// Never ends.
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
                    // What came meanwhile.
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

    /// The prefixes that this node is to write for.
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
            // Only until this node is started with the settings of the others.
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
        // Long enough for a whole batch; and a row that waits for another one has waited long enough by now.
        let (limit, is_last_try) = (source.store.timeout * WRITES_TAKE_LONGER, pause == Some(LAST_PAUSE));
        let writing = self.write_batch(client, &place, (&*writer, begun, is_last_try));
        // A writer is somebody's program: it may hang or panic. Either way the next try asks the database how far it came.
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
            // Until it is tried again.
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
        // A database that has more than the next owner's copy would be newer than its entries.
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
        // Without that, the next owner asks the database.
        let client = client.clone().with_timeouts(TELL_COPIES, TELL_COPIES);
        let _ = ask(&client, *id, &Command::Arrived { prefix, upto }).await;
        (Tried::More, Some(turn.epoch))
    }

    /// What the database will not have is in the cache no longer than it takes to find that out.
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

    /// What a write to these keys has to wait for: room among those that are on their way, or a database that is there.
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
        // One that comes again is answered as it was.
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

    /// Tells how it is known whether any other node stays as this one goes.
    pub(crate) fn knows_who_stays(&self, others_stay: impl Fn() -> bool + Send + Sync + 'static) {
        // The first one holds: a service has one node.
        let _ = self.loads.others_stay.set(Box::new(others_stay));
    }

    /// How many writes were given up with partitions that nobody else has a copy of, since the database did not take them.
    pub(crate) fn writes_left_behind(&self) -> u64 {
        read(&self.loads.left_behind)
    }

    /// Before a partition goes that nobody else has a copy of, the database gets what it does not have, as far as that can be done in time.
    pub(in crate::cache) async fn write_before_release(&self, grant: &Grant) {
        // Where all nodes end at the same time, the copies end as well.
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
        // One after the other they go, and all together have no more time.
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

    /// Waits until the database has a write of this key, or until it is known that it will not.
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
                // From here on nothing is missed.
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

/// A transaction is for many requests, which may have been answered long ago: it is a trace of its own.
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
