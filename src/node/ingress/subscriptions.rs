//! Manages the subscriptions for plain clients, and ends them without losing messages.
//!
//! A subscription ends after a set number of further messages. On a quiet subject, no-op messages make up that number.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::entrance::{Ingress, send_nops};
use super::reader::ReaderHandle;
use crate::connect::SUBSCRIPTION_CAPACITY;
use crate::rpc::{BusError, subject};
use crate::types::{PartitionId, Process, RingName};

/// Time limit for ending all subscriptions.
const UNSUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(5);
/// No-op messages per subject and round. The pause between rounds grows, so that a slow link is not flooded.
const NOPS_PER_ROUND: u64 = 128;
const NOP_PAUSE: Duration = Duration::from_millis(1);
const NOP_PAUSE_MAX: Duration = Duration::from_millis(32);
/// Maximum rounds for a partition's subject, whose queue group may have many members.
const NOP_ROUNDS_MAX: usize = 64;
/// How long a former owner keeps reading a partition's subject before it sends no-ops.
const PARTITION_GRACE: Duration = Duration::from_secs(2);
/// Delay before retrying a failed subscription.
const SUBSCRIBE_RETRY: Duration = Duration::from_millis(200);

/// The node's queue group subscriptions.
pub(super) struct Readers {
    ingress: Arc<Ingress>,
    plain: Mutex<Vec<ReaderHandle>>,
    partitions: Mutex<BTreeMap<PartitionId, ReaderHandle>>,
    /// Number of active subscriptions per subject, including those that are ending.
    open: Mutex<BTreeMap<String, usize>>,
    tracker: TaskTracker,
    process: Process,
    stop: CancellationToken,
}

/// Counts a subscription until its reader ends.
struct SubscriptionGuard {
    readers: Arc<Readers>,
    subject: String,
}

impl SubscriptionGuard {
    fn new(readers: &Arc<Readers>, subject: &str) -> Self {
        *locked(&readers.open).entry(subject.to_owned()).or_default() += 1;
        Self { readers: Arc::clone(readers), subject: subject.to_owned() }
    }
}

impl Drop for SubscriptionGuard {
    fn drop(&mut self) {
        let mut open = locked(&self.readers.open);
        if let Some(count) = open.get_mut(&self.subject) {
            *count -= 1;
            if *count == 0 {
                open.remove(&self.subject);
            }
        }
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Readers {
    pub(super) fn new(entrance: Arc<Ingress>, process: Process) -> Arc<Self> {
        Arc::new(Self {
            ingress: entrance,
            plain: Mutex::default(),
            partitions: Mutex::default(),
            open: Mutex::default(),
            tracker: TaskTracker::new(),
            process,
            stop: CancellationToken::new(),
        })
    }

    /// Subscribes to the ring's plain subjects: one per service operation, one per query, and one for all requests with
    /// the key in the subject.
    pub(super) fn open_plain(self: &Arc<Self>, ring: &RingName) {
        let entrance = &self.ingress;
        let operations = entrance.operations.iter().chain(&entrance.query_names);
        let entries = operations.map(|operation| subject::entry(ring, operation));
        for subject in entries.chain([subject::keyed(ring)]) {
            let reader = ReaderHandle::default();
            locked(&self.plain).push(reader.clone());
            let (readers, counted) = (Arc::clone(self), SubscriptionGuard::new(self, &subject));
            self.spawn(async move {
                while let Err(error) = readers.read(&subject, reader.clone()).await {
                    tracing::warn!(subject, %error, "cannot subscribe for plain NATS clients; retrying");
                    tokio::time::sleep(SUBSCRIBE_RETRY).await;
                }
                drop(counted);
            });
        }
    }

    fn spawn(self: &Arc<Self>, reader: impl Future<Output = ()> + Send + 'static) {
        // Boxed for the same reason as in the supervisor.
        let (stop, reader) = (self.stop.clone(), Box::pin(reader));
        self.process.spawn_on(&self.tracker, async move {
            stop.run_until_cancelled(reader).await;
        });
    }

    async fn read(&self, subject: &str, reader: ReaderHandle) -> Result<(), BusError> {
        let messages = self.ingress.bus.listen(subject, Some(subject::QUEUE), SUBSCRIPTION_CAPACITY).await?;
        Arc::clone(&self.ingress).read_plain(messages, reader).await;
        Ok(())
    }

    /// Subscribes to a partition's subject, if not yet subscribed. The server registers the subscription before it
    /// acknowledges any later request.
    pub(super) async fn open_partition(
        self: &Arc<Self>,
        ring: &RingName,
        partition: PartitionId,
    ) -> Result<(), BusError> {
        let reader = ReaderHandle::default();
        {
            let mut partitions = locked(&self.partitions);
            if partitions.contains_key(&partition) {
                return Ok(());
            }
            partitions.insert(partition, reader.clone());
        }
        let subject = subject::partition(ring, partition);
        match self.ingress.bus.listen(&subject, Some(subject::QUEUE), SUBSCRIPTION_CAPACITY).await {
            Ok(messages) => {
                let entrance = Arc::clone(&self.ingress);
                let counted = SubscriptionGuard::new(self, &subject);
                self.spawn(async move {
                    entrance.read_plain(messages, reader).await;
                    drop(counted);
                });
                Ok(())
            }
            Err(error) => {
                locked(&self.partitions).remove(&partition);
                Err(error)
            }
        }
    }

    /// Unsubscribes from a partition's subject. Messages are still read and forwarded until the subscription ends.
    /// After a grace period for the new owner's subscription to propagate, no-ops ensure that it does end.
    pub(super) fn close_partition(self: &Arc<Self>, ring: &RingName, partition: PartitionId) {
        let Some(reader) = locked(&self.partitions).remove(&partition) else { return };
        reader.unsubscribe();
        let (readers, subject) = (Arc::clone(self), subject::partition(ring, partition));
        self.spawn(async move {
            tokio::time::sleep(PARTITION_GRACE).await;
            let mut pause = NOP_PAUSE;
            // If this node has resubscribed, the newer subscription takes a share of the no-ops.
            for _ in 0..NOP_ROUNDS_MAX {
                let mine = usize::from(locked(&readers.partitions).contains_key(&partition));
                if locked(&readers.open).get(&subject).is_none_or(|count| *count <= mine) {
                    return;
                }
                readers.send_nop_round(std::slice::from_ref(&subject), &mut pause).await;
            }
        });
    }

    async fn send_nop_round(&self, subjects: &[String], pause: &mut Duration) {
        for subject in subjects {
            // The exact subject does not matter, because no-ops are recognised by their header.
            send_nops(&*self.ingress.bus, &subject::any_of(subject), NOPS_PER_ROUND).await;
        }
        // Sleep even if nothing could be sent, so that other tasks can run.
        tokio::time::sleep(*pause).await;
        *pause = (*pause * 2).min(NOP_PAUSE_MAX);
    }

    /// Ends all subscriptions, sending no-ops to speed that up.
    pub(super) async fn unsubscribe_all(&self) {
        locked(&self.plain).drain(..).for_each(|reader| reader.unsubscribe());
        std::mem::take(&mut *locked(&self.partitions)).into_values().for_each(|reader| reader.unsubscribe());
        let counting = async {
            let mut pause = NOP_PAUSE;
            // Busy subscriptions may end without no-ops.
            tokio::time::sleep(pause).await;
            loop {
                let subjects: Vec<String> = locked(&self.open).keys().cloned().collect();
                if subjects.is_empty() || !self.ingress.bus.is_connected() {
                    return;
                }
                self.send_nop_round(&subjects, &mut pause).await;
            }
        };
        if tokio::time::timeout(UNSUBSCRIBE_TIMEOUT, counting).await.is_err() {
            tracing::warn!("timed out while unsubscribing; requests in flight may be lost");
        }
    }

    /// Cancels all remaining readers.
    pub(super) async fn stop(&self) {
        self.stop.cancel();
        self.tracker.close();
        let _ = tokio::time::timeout(UNSUBSCRIBE_TIMEOUT, self.tracker.wait()).await;
    }
}
