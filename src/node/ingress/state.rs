//! `Ingress`, the state that the readers of all subjects share, and its methods for sending responses.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::{Semaphore, mpsc, watch};

use super::drain::DrainHandler;
use super::read_failover::ReadFailover;
use crate::node::base::{LaterAnswer, Status, Supervisor};
use crate::node::handoff::{Offers, Staging};
use crate::node::replication::{ReplicaManager, ReplicaReads};
use crate::ring::io::Input;
use crate::rpc::envelope::EnvelopeError;
use crate::rpc::micro::MicroService;
use crate::rpc::server::{LARGE_RESPONSE_BYTES, Refusal, Server, respond_plain};
use crate::rpc::{Bus, MemoryReport, Message, NetworkStatus, RouteTable};
use crate::service::{ReadThrough, Request, Service, ServiceError};
use crate::types::{AdmissionBudget, BudgetShare, Clock, KeyHash, NodeId, OVERLOADED_HEADER, PartitionCount, Throttle};

/// Maximum number of concurrent asynchronous queries.
pub(in crate::node) const MAX_ASYNC_QUERIES: usize = 64;
/// Minimum interval between log lines about malformed messages.
pub(in crate::node) const MALFORMED_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// The room that unsent messages must leave before a further request is read, and how long to wait for it.
const RESPONSE_ROOM_BYTES: usize = 64 * 1024;
const RESPONSE_ROOM_TIMEOUT: Duration = Duration::from_secs(1);

/// Admits a plain client's request that has been taken from a subscription.
///
/// The size of a response is unknown until it exists, so the reader pauses while earlier responses fill the budget.
/// Requests wait in the subscription meanwhile, where they take far less memory.
pub(super) async fn admit(bus: &dyn Bus, message: &Message) -> Result<(), Refusal> {
    if bus.has_overdue_responses() {
        return Err(Refusal::link_saturated());
    }

    let budget = AdmissionBudget::process();
    if !is_marked_overloaded(message) && (has_response_room(budget) || wait_for_response_room(budget).await) {
        return Ok(());
    }
    Err(Refusal::no_memory())
}

/// Whether the request's content was dropped on arrival, for lack of memory.
pub(super) fn is_marked_overloaded(message: &Message) -> bool {
    message.headers.first().is_some_and(|(name, _)| name == OVERLOADED_HEADER)
}

/// Whether the unsent messages leave room for the response to a further request.
pub(super) fn has_response_room(budget: &AdmissionBudget) -> bool {
    budget.has_room(BudgetShare::Outgoing, RESPONSE_ROOM_BYTES)
}

/// Waits until [`has_response_room`] holds. Returns false on timeout.
pub(super) fn wait_for_response_room(budget: &Arc<AdmissionBudget>) -> BoxFuture<'static, bool> {
    let budget = Arc::clone(budget);
    Box::pin(async move {
        budget.reserve(BudgetShare::Outgoing, RESPONSE_ROOM_BYTES, RESPONSE_ROOM_TIMEOUT).await.is_some()
    })
}

/// Produces the responses that need the node's handle. This is a trait because `Ring` is defined in a higher sub-layer,
/// `handle`.
///
/// Apart from the first four, each method calls the method of the same name in [`crate::node::Queries`].
pub(in crate::node) trait LocalQueries: Send + Sync {
    /// The node's status, or `None` while the node is starting or leaving.
    fn status(&self) -> Option<Status>;

    /// `None` if the service has no memory limit.
    fn memory_report(&self) -> Option<MemoryReport>;

    /// Whether a stream message is running on this node, or can still start.
    fn may_handle_messages(&self) -> bool;

    /// Why a node without a write-ahead log could not save its replicas in a drain.
    fn save_problem(&self) -> Option<String>;

    /// Returns `None` while the node is starting or leaving, or has no query handler.
    fn answer(&self, query: &str, payload: &[u8]) -> Option<Result<Bytes, ServiceError>>;

    fn answer_later(&self, query: &str, message: &Message) -> Option<LaterAnswer>;

    fn accepts_key(&self, query: &str) -> bool;

    fn is_for_nearest(&self, request: &Request) -> bool;

    fn read_through(&self, request: &Request) -> Option<ReadThrough>;
}

/// State shared by the subject readers.
pub(in crate::node) struct Ingress {
    /// Executes or forwards requests.
    pub(in crate::node) server: Arc<Server>,
    /// Extracts the key from a plain request.
    pub(in crate::node) service: Arc<dyn Service>,
    pub(in crate::node) bus: Arc<dyn Bus>,
    pub(in crate::node) clock: Arc<dyn Clock>,
    pub(in crate::node) key_hash: KeyHash,
    pub(in crate::node) partitions: PartitionCount,
    /// Incoming state transfers.
    pub(in crate::node) staging: Arc<Staging>,
    pub(in crate::node) replica_manager: Arc<ReplicaManager>,
    /// Serves reads from local replicas.
    pub(in crate::node) reads: Arc<ReplicaReads>,
    pub(in crate::node) read_failover: Arc<ReadFailover>,
    /// Inputs to the ring state machine.
    pub(in crate::node) inputs: mpsc::Sender<Input>,
    /// Handoff offers awaiting a response.
    pub(in crate::node) offers: Offers,
    /// Handles the queries that any node can answer locally.
    pub(in crate::node) queries: Arc<dyn LocalQueries>,
    /// Limits concurrent asynchronous queries.
    pub(in crate::node) query_permits: Arc<Semaphore>,
    /// The operations handled by `queries`.
    pub(in crate::node) query_names: Vec<&'static str>,
    /// The service operations that were available to plain clients when the incarnation began.
    pub(in crate::node) operations: Vec<&'static str>,
    pub(in crate::node) table: RouteTable,
    pub(in crate::node) me: NodeId,
    /// `None` for an in-memory node.
    pub(in crate::node) network: Option<watch::Receiver<NetworkStatus>>,
    pub(in crate::node) drain_handler: Arc<DrainHandler>,
    /// Runs work that must not block a reader.
    pub(in crate::node) tasks: Supervisor,
    /// Advertises the plain subjects and their request statistics as a NATS micro service.
    pub(in crate::node) micro: Arc<MicroService>,
    /// Throttles log lines about malformed messages.
    pub(in crate::node) malformed_throttle: Throttle,
}

impl Ingress {
    /// Waits until the asynchronous queries accepted so far, such as batches, have their responses.
    pub(in crate::node) async fn finish_queries(&self) {
        let _ = self.query_permits.acquire_many(MAX_ASYNC_QUERIES as u32).await;
    }

    /// Sends a response to a plain client.
    pub(super) async fn respond(&self, message: Message) {
        if message.payload.len() < LARGE_RESPONSE_BYTES {
            return respond_plain(&*self.bus, message, || false).await;
        }

        let bus = Arc::clone(&self.bus);
        self.poll_or_spawn(async move { respond_plain(&*bus, message, || false).await }.boxed());
    }

    /// Sends a response that may have to wait for the link, without delaying other messages.
    pub(super) fn poll_or_spawn(&self, mut send: BoxFuture<'static, ()>) {
        if (&mut send).now_or_never().is_none() {
            self.tasks.spawn(send);
        }
    }

    /// Sends a response to another node or a native client.
    pub(super) async fn send(&self, message: Message) {
        if let Err(error) = self.bus.reply(message).await {
            tracing::debug!(%error, "failed to send a response");
        }
    }

    pub(super) fn log_undecodable(&self, error: &EnvelopeError) {
        // Throttled, because any publisher can trigger this.
        if let Some(suppressed) = self.malformed_throttle.pass(self.clock.now()) {
            tracing::warn!(%error, held_back = suppressed, "cannot decode a message from another node");
        }
    }
}
