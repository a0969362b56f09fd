//! Manages the subscriptions for plain clients, and ends them without losing messages.
//!
//! Unsubscribing at once would lose the requests that the server has already sent to this node. Instead, a subscription
//! ends after a set number of further messages, more than can be in flight. On a quiet subject, the node publishes
//! no-op messages (marked with `NOP_HEADER`) to make up that number. Start at `read_plain`.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::arrival::Arrival;
use super::state::Ingress;
use crate::connect::{NOP_HEADER, SUBSCRIPTION_CAPACITY};

use crate::rpc::{Bus, BusError, Message, Subscription, subject};
use crate::types::guard::{self, Guard};
use crate::types::{Backoff, PartitionId, Process, RingName, Time};

/// Time limit for ending all subscriptions.
const UNSUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(5);
/// No-op messages per subject and round. A round lasts for a growing pause, and until it has reached the server.
const NOPS_PER_ROUND: u64 = 128;
const NOP_PAUSE: Duration = Duration::from_millis(1);
const NOP_PAUSE_MAX: Duration = Duration::from_millis(32);
/// Maximum rounds of no-ops for a partition's subject. Its queue group may have many members, each of which receives a
/// share of them.
const NOP_ROUNDS_MAX: usize = 64;
/// Partitions for which no-ops are sent at once, so that they make only a short queue on a slow link.
const NOP_PARTITIONS_MAX: usize = 4;
/// How long a former owner keeps reading a partition's subject before it sends no-ops.
const PARTITION_GRACE: Duration = Duration::from_secs(2);
/// Delay before retrying a failed subscription.
const SUBSCRIBE_RETRY: Duration = Duration::from_millis(200);

/// The node's queue group subscriptions.
pub(in crate::node) struct Subscriptions {
    ingress: Arc<Ingress>,
    /// The subscriptions to the ring's plain subjects, with those subjects. `None` once they have been told to end.
    plain: Mutex<Option<Vec<(String, UnsubscribeSignal)>>>,
    /// The subscriptions to partition subjects, except those that are ending.
    partitions: Mutex<BTreeMap<PartitionId, UnsubscribeSignal>>,
    /// Number of active subscriptions per subject, including those that are ending.
    open: Mutex<BTreeMap<String, usize>>,
    /// Whether the node stays out of all queue groups. `None` for an in-memory node, which never does.
    held_back: Option<watch::Sender<bool>>,
    nop_permits: Semaphore,
    tracker: TaskTracker,
    process: Process,
    stop: CancellationToken,
}

/// Counts a subscription until its reader ends.
struct SubscriptionGuard {
    subscriptions: Arc<Subscriptions>,
    subject: String,
}

impl SubscriptionGuard {
    fn new(subscriptions: &Arc<Subscriptions>, subject: &str) -> Self {
        *subscriptions.open.lock().entry(subject.to_owned()).or_default() += 1;
        Self { subscriptions: Arc::clone(subscriptions), subject: subject.to_owned() }
    }
}

impl Drop for SubscriptionGuard {
    fn drop(&mut self) {
        let mut open = self.subscriptions.open.lock();
        if let Some(count) = open.get_mut(&self.subject) {
            *count -= 1;

            if *count == 0 {
                open.remove(&self.subject);
            }
        }
    }
}

impl Subscriptions {
    pub(in crate::node) fn new(ingress: Arc<Ingress>, process: Process) -> Arc<Self> {
        Arc::new(Self {
            held_back: ingress.network.as_ref().map(|_| watch::Sender::new(true)),
            ingress,
            plain: Mutex::new(Some(Vec::new())),
            partitions: Mutex::default(),
            open: Mutex::default(),
            nop_permits: Semaphore::new(NOP_PARTITIONS_MAX),
            tracker: TaskTracker::new(),
            process,
            stop: CancellationToken::new(),
        })
    }

    /// Leaves all queue groups at once, which loses the requests in flight, or joins them again.
    pub(in crate::node) fn set_held_back(&self, is_held_back: bool) {
        if let Some(held_back) = &self.held_back {
            held_back.send_if_modified(|held_back| std::mem::replace(held_back, is_held_back) != is_held_back);
        }
    }

    /// Subscribes to the ring's plain subjects: one per service operation, one per query, and one for all requests with
    /// the key in the subject.
    pub(in crate::node) fn open_plain(self: &Arc<Self>, ring: &RingName) {
        let ingress = &self.ingress;
        let operations = ingress.operations.iter().chain(&ingress.query_names);
        let subjects = operations.map(|operation| subject::entry(ring, operation));

        for subject in subjects.chain([subject::keyed(ring)]) {
            self.open_subject(subject);
        }
    }

    /// Subscribes to the subjects of those operations that are new. The subject of an operation that the service has
    /// dropped stays open, because the key's owner may still have the operation.
    pub(in crate::node) fn open_operations(self: &Arc<Self>, ring: &RingName, operations: &[&str]) {
        for operation in operations {
            self.open_subject(subject::entry(ring, operation));
        }
    }

    /// Subscribes to a plain subject, unless that has been done or the node is leaving.
    fn open_subject(self: &Arc<Self>, subject: String) {
        let signal = UnsubscribeSignal::default();
        match &mut *self.plain.lock() {
            Some(plain) if plain.iter().all(|(open, _)| *open != subject) => {
                plain.push((subject.clone(), signal.clone()));
            }
            _ => return,
        }

        let subscriptions = Arc::clone(self);
        let count_guard = SubscriptionGuard::new(self, &subject);
        self.spawn(async move {
            subscriptions.read(&subject, None, signal).await;
            drop(count_guard);
        });
    }

    fn spawn(self: &Arc<Self>, reader: impl Future<Output = ()> + Send + 'static) {
        // Boxed, or each enclosing future would reserve space for the reader, and all of it would be moved on spawn.
        self.spawn_boxed(Box::pin(reader));
    }

    /// Not generic, so that all readers share one task type.
    fn spawn_boxed(&self, reader: BoxFuture<'static, ()>) {
        let stop = self.stop.clone();
        self.process.spawn_on(&self.tracker, async move {
            stop.run_until_cancelled(reader).await;
        });
    }

    /// Reads the subject, except while the node is held back, until `signal` ends it. Starts with `subscribed`, if given.
    async fn read(&self, subject: &str, mut subscribed: Option<Subscription>, signal: UnsubscribeSignal) {
        let Some(held_back) = &self.held_back else { return self.read_once(subject, subscribed, &signal).await };
        let mut held_back = held_back.subscribe();

        loop {
            tokio::select! {
                biased;
                _ = held_back.wait_for(|is_held_back| *is_held_back) => {}
                () = self.read_once(subject, subscribed.take(), &signal) => return,
            }

            tokio::select! {
                biased;
                () = signal.unsubscribe_requested() => return,
                _ = held_back.wait_for(|is_held_back| !*is_held_back) => {}
            }
        }
    }

    async fn read_once(&self, subject: &str, subscribed: Option<Subscription>, signal: &UnsubscribeSignal) {
        let messages = match subscribed {
            Some(messages) => messages,
            None => self.subscribe(subject).await,
        };

        read_plain(&self.ingress, messages, signal).await;
    }

    async fn subscribe(&self, subject: &str) -> Subscription {
        loop {
            match self.ingress.bus.listen(subject, Some(subject::QUEUE), SUBSCRIPTION_CAPACITY).await {
                Ok(messages) => return messages,
                Err(error) => tracing::warn!(subject, %error, "cannot subscribe for plain NATS clients; retrying"),
            }

            tokio::time::sleep(SUBSCRIBE_RETRY).await;
        }
    }

    /// Subscribes to a partition's subject, if not yet subscribed. The server registers the subscription before it
    /// acknowledges any later request, such as the write that claims the partition.
    pub(in crate::node) async fn open_partition(
        self: &Arc<Self>,
        ring: &RingName,
        partition: PartitionId,
    ) -> Result<(), BusError> {
        let signal = UnsubscribeSignal::default();
        {
            let mut partitions = self.partitions.lock();
            if partitions.contains_key(&partition) {
                return Ok(());
            }

            partitions.insert(partition, signal.clone());
        }

        let subject = subject::partition(ring, partition);
        match self.ingress.bus.listen(&subject, Some(subject::QUEUE), SUBSCRIPTION_CAPACITY).await {
            Ok(messages) => {
                let subscriptions = Arc::clone(self);
                let count_guard = SubscriptionGuard::new(self, &subject);
                self.spawn(async move {
                    subscriptions.read(&subject, Some(messages), signal).await;
                    drop(count_guard);
                });

                Ok(())
            }
            Err(error) => {
                self.partitions.lock().remove(&partition);
                Err(error)
            }
        }
    }

    /// Unsubscribes from a partition's subject. Messages are still read and forwarded until the subscription ends.
    /// After a grace period for the new owner's subscription to propagate, no-ops ensure that it does end.
    pub(in crate::node) fn close_partition(self: &Arc<Self>, ring: &RingName, partition: PartitionId) {
        let Some(signal) = self.partitions.lock().remove(&partition) else { return };

        signal.unsubscribe();
        let subscriptions = Arc::clone(self);
        let subject = subject::partition(ring, partition);

        self.spawn(async move {
            tokio::time::sleep(PARTITION_GRACE).await;
            let _permit = subscriptions.nop_permits.acquire().await;

            let mut pause = Backoff::new(NOP_PAUSE, NOP_PAUSE_MAX);
            // If this node has resubscribed meanwhile, the new subscription stays open and takes a share of the no-ops.
            // Stop once no other subscription remains.
            for _ in 0..NOP_ROUNDS_MAX {
                let resubscribed = usize::from(subscriptions.partitions.lock().contains_key(&partition));
                if subscriptions.open.lock().get(&subject).is_none_or(|count| *count <= resubscribed) {
                    return;
                }

                subscriptions.send_nop_round(std::slice::from_ref(&subject), &mut pause).await;
            }
        });
    }

    async fn send_nop_round(&self, subjects: &[String], pause: &mut Backoff) {
        for subject in subjects {
            // Any subject that matches the subscription's wildcards will do, because no-ops are recognised by their
            // header.
            send_nops(&*self.ingress.bus, &subject::matching_subject(subject), NOPS_PER_ROUND).await;
        }

        // Sleep even if nothing could be sent, so that other tasks can run.
        let _ = futures::future::join(tokio::time::sleep(pause.next_delay()), self.ingress.bus.flush()).await;
    }

    /// Ends all subscriptions, sending no-ops to speed that up.
    pub(in crate::node) async fn unsubscribe_all(&self) {
        self.plain.lock().take().into_iter().flatten().for_each(|(_, signal)| signal.unsubscribe());
        std::mem::take(&mut *self.partitions.lock()).into_values().for_each(|signal| signal.unsubscribe());

        let wait_for_end = async {
            let mut pause = Backoff::new(NOP_PAUSE, NOP_PAUSE_MAX);

            // Busy subscriptions may end without no-ops.
            tokio::time::sleep(pause.delay()).await;

            loop {
                let subjects: Vec<String> = self.open.lock().keys().cloned().collect();
                if subjects.is_empty() || !self.ingress.bus.is_connected() {
                    return;
                }

                self.send_nop_round(&subjects, &mut pause).await;
            }
        };

        if tokio::time::timeout(UNSUBSCRIBE_TIMEOUT, wait_for_end).await.is_err() {
            tracing::warn!("timed out while unsubscribing; requests in flight may be lost");
        }
    }

    /// Cancels all remaining readers.
    pub(in crate::node) async fn stop(&self) {
        self.stop.cancel();
        self.tracker.close();
        let _ = tokio::time::timeout(UNSUBSCRIBE_TIMEOUT, self.tracker.wait()).await;
    }
}

/// Reads a plain subject until it ends.
async fn read_plain(ingress: &Ingress, mut messages: Subscription, signal: &UnsubscribeSignal) {
    let mut arrival_rate = ArrivalRate::new(ingress.clock.now());
    let mut unsubscribe = pin!(signal.unsubscribe_requested().fuse());
    loop {
        tokio::select! {
            biased;
            () = &mut unsubscribe => {
                if !guard::holds(Guard::LetGoWithoutLoss) {
                    return;
                }
                messages.let_go(arrival_rate.max_in_flight());
            }
            message = messages.next() => match message {
                Some(message) => {
                    let arrival = Arrival::new(ingress.clock.now(), messages.max_age());
                    arrival_rate.count(arrival.read_at);
                    ingress.handle_plain(message, arrival).await;
                }
                None => return,
            },
        }
    }
}

/// Publishes `count` no-op messages, which count towards the end of a subscription.
async fn send_nops(bus: &dyn Bus, subject: &str, count: u64) {
    for _ in 0..count {
        let headers = vec![(NOP_HEADER.to_owned(), "1".to_owned())];
        let message = Message { subject: subject.to_owned(), headers, ..Message::default() };
        if bus.publish(message).await.is_err() {
            return;
        }
    }
}

/// Handle that tells a subscription's reader to unsubscribe.
#[derive(Clone, Debug, Default)]
struct UnsubscribeSignal {
    unsubscribe: CancellationToken,
}

impl UnsubscribeSignal {
    /// Ends the subscription once more messages have arrived than could be in flight, so that none is lost.
    fn unsubscribe(&self) {
        self.unsubscribe.cancel();
    }

    /// Waits for an unsubscribe request.
    async fn unsubscribe_requested(&self) {
        self.unsubscribe.cancelled().await;
    }
}

/// Measures the message rate, to estimate how many messages can be in flight.
struct ArrivalRate {
    window_start: Time,
    current_count: u64,
    previous_count: u64,
}

impl ArrivalRate {
    /// Length of the counting window.
    const WINDOW: Duration = Duration::from_millis(500);
    /// Minimum result of `max_in_flight`, which adds half a window's messages to it. A message is assumed to be in
    /// flight for less than half a window.
    const MIN_IN_FLIGHT: u64 = 128;

    fn new(now: Time) -> Self {
        Self { window_start: now, current_count: 0, previous_count: 0 }
    }

    fn count(&mut self, now: Time) {
        if now.since(self.window_start) >= Self::WINDOW {
            self.window_start = now;
            self.previous_count = self.current_count;
            self.current_count = 0;
        }

        self.current_count += 1;
    }

    fn max_in_flight(&self) -> u64 {
        Self::MIN_IN_FLIGHT + self.previous_count.max(self.current_count) / 2
    }
}
