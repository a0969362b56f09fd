//! The state that the relay's tasks share, and that of any node in a ring with a relay.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, mpsc, oneshot, watch};

use super::durable::RelayConsumers;
use super::record::RelayRecord;
use super::window::RelayWindow;
use super::wire::{FetchResponse, RelayRequest};
use crate::consumer::context::ConsumerContext;
use crate::consumer::jetstream::lookup::MessageLookup;
use crate::health::ConsumerReport;
use crate::node::{Ring, WeakRing};
use crate::rpc::Bus;
use crate::service::Grant;
use crate::types::{KeyHash, PartitionCount, PartitionId};

/// The owner of this partition is the relay.
pub(in crate::consumer) const RELAY_PARTITION: PartitionId = PartitionId::new(0);

/// The parts of a node that exist once it has started.
#[derive(Clone)]
pub(super) struct StartedNode {
    pub(super) ring: WeakRing,
    pub(super) bus: Arc<dyn Bus>,
    pub(super) name: String,
    pub(super) partitions: PartitionCount,
    pub(super) key_hash: KeyHash,
}

pub(in crate::consumer) struct RelayedStream {
    pub(super) consumer: Arc<ConsumerContext>,
    /// The record when this node started, in case every later one is lost.
    pub(super) initial: RelayRecord,
    node: watch::Sender<Option<StartedNode>>,
    pub(super) local_relay: watch::Sender<Weak<RelayContext>>,
}

impl RelayedStream {
    pub(in crate::consumer) fn new(consumer: Arc<ConsumerContext>, record: RelayRecord) -> Self {
        let initial = record.summary();
        Self { consumer, initial, node: Default::default(), local_relay: Default::default() }
    }

    pub(in crate::consumer) fn set_started(&self, ring: &Ring) {
        self.node.send_replace(Some(StartedNode {
            ring: ring.downgrade(),
            bus: ring.bus(),
            name: ring.name().to_string(),
            partitions: ring.shape().partitions,
            key_hash: ring.shape().key_hash,
        }));
    }

    /// Partitions can be owned just before the node's start returns. If that fails, their tasks are aborted.
    pub(super) async fn node(&self) -> StartedNode {
        let mut node = self.node.subscribe();

        loop {
            if let Some(node) = node.borrow_and_update().clone() {
                return node;
            }

            let _ = node.changed().await;
        }
    }

    pub(super) fn consumers(&self) -> RelayConsumers<'_> {
        RelayConsumers { api: self.consumer.consumers(), ring: &self.consumer.ring }
    }

    pub(super) fn local_relay(&self) -> Option<Arc<RelayContext>> {
        self.local_relay.borrow().upgrade()
    }

    /// Adds the relay's part, if it runs on this node.
    pub(in crate::consumer) fn add_to_report(&self, report: &mut ConsumerReport) {
        let relay = self.local_relay();
        let unread = relay.as_ref().and_then(|relay| relay.unread());

        // The lag is unknown until the relay has reached the stream, and must not look like zero.
        if unread.is_none() {
            report.partitions.remove(&RELAY_PARTITION);
        }

        report.relay_lag = unread.unwrap_or_default();
        report.lag += report.relay_lag;
        report.stalled = relay.and_then(|relay| relay.problem()).or(report.stalled.take());
    }
}

/// The error is the reason that the relay rejects the node.
pub(super) type FetchResult = Result<FetchResponse, String>;

/// A request of the relay's own node, which need not cross the network.
pub(super) struct LocalRequest {
    pub(super) request: RelayRequest,
    pub(super) response: oneshot::Sender<FetchResult>,
}

/// The state of the window that the last stored record included.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct StoredState {
    pub(super) rewinds: u64,
    pub(super) position: u64,
    pub(super) is_paused: bool,
}

/// The relay at one epoch.
pub(super) struct RelayContext {
    pub(super) stream: Arc<RelayedStream>,
    pub(super) node: StartedNode,
    pub(super) grant: Grant,
    window: Mutex<RelayWindow>,
    local_requests: mpsc::Sender<LocalRequest>,
    /// `None` until this relay has stored a record.
    pub(super) stored: watch::Sender<Option<StoredState>>,
    /// Each is signalled when the window has changed for that task.
    pub(super) wake_source: Notify,
    pub(super) wake_server: Notify,
    pub(super) wake_recorder: Notify,
    /// Number of messages that JetStream has yet to deliver, or `u64::MAX` while the relay has no consumer.
    pub(super) undelivered: AtomicU64,
    /// The possible causes of a gap, as of the last look at the stream.
    pub(super) removal_causes: watch::Sender<String>,
    pub(super) read_problem: watch::Sender<Option<String>>,
    pub(super) store_problem: watch::Sender<Option<String>>,
}

impl RelayContext {
    pub(super) fn new(
        stream: Arc<RelayedStream>,
        node: StartedNode,
        grant: Grant,
        record: RelayRecord,
        local_requests: mpsc::Sender<LocalRequest>,
    ) -> Self {
        let consumer = &stream.consumer;
        let mut window = RelayWindow::new(record, node.partitions, grant.epoch().get(), consumer.positions.is_some());
        window.fetch_max_bytes = MessageLookup::get_max_bytes(&consumer.client);

        Self {
            window: Mutex::new(window),
            stream,
            node,
            grant,
            local_requests,
            stored: watch::Sender::default(),
            wake_source: Notify::new(),
            wake_server: Notify::new(),
            wake_recorder: Notify::new(),
            undelivered: AtomicU64::new(u64::MAX),
            removal_causes: watch::Sender::default(),
            read_problem: watch::Sender::default(),
            store_problem: watch::Sender::default(),
        }
    }

    pub(super) fn window(&self) -> MutexGuard<'_, RelayWindow> {
        self.window.lock()
    }

    /// Queues a request of this node. The receiver fails if the relay ends, or its queue is full.
    pub(super) fn submit(self: Arc<Self>, request: RelayRequest) -> oneshot::Receiver<FetchResult> {
        let (response, receiver) = oneshot::channel();
        let _ = self.local_requests.try_send(LocalRequest { request, response });

        receiver
    }

    /// Number of messages that no owner has yet.
    fn unread(&self) -> Option<u64> {
        let undelivered = self.undelivered.load(Ordering::Relaxed);
        (undelivered != u64::MAX).then(|| undelivered + self.window().unfetched_count() as u64)
    }

    fn problem(&self) -> Option<String> {
        let window = self.window();
        let halted = window.head().pause_reason.as_ref();
        let resume = || self.stream.consumer.command("resume");
        let halted = halted.map(|reason| format!("{reason}; to continue all the same, run: {}", resume()));

        halted.or_else(|| self.read_problem.borrow().clone()).or_else(|| self.store_problem.borrow().clone())
    }
}
