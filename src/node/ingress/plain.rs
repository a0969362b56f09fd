//! Ingress for NATS messages on the ring's plain subjects, the partition subjects and this node's own subject.
//!
//! Each subject has one reader, which dispatches each message immediately. Start at `Ingress::read_plain` and
//! `Ingress::handle_node_message`.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use tokio::sync::{Semaphore, mpsc};

use super::copies::traces::replica_spans;
use super::copies::{HandoffHeader, ReplicaManager, ReplicaReads, decode_request, encode_response};
use super::leave::LeaveSignal;
use super::offers::{Offers, PendingOffer};
use super::parts::{LaterAnswer, Queries};
use super::plain_reads::{LIVENESS_PROBE, PlainReads};
use super::reader::{ArrivalRate, ReaderHandle};
use super::ring::{Ring, WeakRing};
use super::supervise::Supervisor;
use super::transfer::{Staging, seal_verdict};
use crate::replica::{Ask, Told};
use crate::ring::{Input, Offer, OpId};
use crate::rpc::drain::{DrainAnswer, DrainRequest};
use crate::rpc::envelope::{ChunkHead, FarewellHead, OfferHead, open};
use crate::rpc::micro::MicroService;
use crate::rpc::server::{Answer, Job, Refusal, Server, plain_message};
use crate::rpc::subject::{self, Intent};
use crate::rpc::trace::{Span, with_trace_context};
use crate::rpc::{
    Bus, Message, REQUEST_ID_HEADER, RouteTable, Subscription, TRACE_HEADER, UNREADABLE_HEADER, sound_trace, way_back,
};
use crate::service::{Form, Request, Service, ServiceError};
use crate::types::guard::{self, Guard};
use crate::types::{Clock, Epoch, ErrorCode, KeyHash, NodeId, Once, PartitionCount, RequestId, Throttle, Time};

/// Marks no-op messages, which a leaving member sends to reach the message count at which its subscription ends.
pub(super) const NOP_HEADER: &str = "Nats-Ring-Nop";
/// Header in which a plain client gives its timeout, in milliseconds.
pub(super) const TIMEOUT_HEADER: &str = "Nats-Ring-Timeout-Ms";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a leaving node waits for its leave notification to be acknowledged.
const LEAVE_NOTIFICATION_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of concurrent asynchronous queries.
pub(super) const MAX_ASYNC_QUERIES: usize = 64;
/// Minimum interval between log lines about malformed messages.
pub(super) const MALFORMED_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// State shared by the subject readers.
pub(super) struct Ingress {
    /// Executes or forwards requests.
    pub(super) server: Arc<Server>,
    /// Extracts the key from a plain request.
    pub(super) service: Arc<dyn Service>,
    pub(super) bus: Arc<dyn Bus>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) key_hash: KeyHash,
    pub(super) partitions: PartitionCount,
    /// Incoming state transfers.
    pub(super) staging: Arc<Staging>,
    pub(super) copies: Arc<ReplicaManager>,
    /// Serves reads from local replicas.
    pub(super) reads: Arc<ReplicaReads>,
    pub(super) plain_reads: Arc<PlainReads>,
    /// Inputs to the ring state machine.
    pub(super) inputs: mpsc::Sender<Input>,
    /// Handoff offers awaiting a response.
    pub(super) offers: Offers,
    /// Handles the queries that any node can answer locally.
    pub(super) queries: SharedQueryContext,
    /// Limits concurrent asynchronous queries.
    pub(super) query_permits: Arc<Semaphore>,
    /// The operations handled by `queries`.
    pub(super) query_names: Vec<&'static str>,
    /// The service operations available to plain clients.
    pub(super) operations: Vec<&'static str>,
    pub(super) table: RouteTable,
    pub(super) me: NodeId,
    /// Triggered by an operator's drain request.
    pub(super) leave: LeaveSignal,
    /// Runs work that must not block a reader.
    pub(super) tasks: Supervisor,
    /// Advertises the plain subjects and their request statistics.
    pub(super) micro: Arc<MicroService>,
    /// Throttles log lines about malformed messages.
    pub(super) malformed_throttle: Throttle,
}

/// The node handle and its query handler, each set once.
pub(super) type SharedQueryContext = Arc<QueryContext>;

#[derive(Default)]
pub(super) struct QueryContext {
    pub(super) ring: OnceLock<WeakRing>,
    pub(super) handler: OnceLock<Arc<dyn Queries>>,
}

impl Ingress {
    /// Reads a plain subject until it ends.
    pub(super) async fn read_plain(self: Arc<Self>, mut messages: Subscription, reader: ReaderHandle) {
        let mut arrival_rate = ArrivalRate::new(self.clock.now());
        let mut unsubscribe = pin!(reader.unsubscribe_requested());
        loop {
            tokio::select! {
                biased;
                () = &mut unsubscribe => {
                    if !guard::holds(Guard::LetGoWithoutLoss) {
                        return;
                    }
                    messages.let_go(arrival_rate.in_flight_at_most());
                    unsubscribe.set(reader.unsubscribe_requested());
                }
                message = messages.next() => match message {
                    Some(message) => {
                        arrival_rate.count(self.clock.now());
                        self.handle_plain(message).await;
                    }
                    None => return,
                },
            }
        }
    }

    /// Handles a message on this node's own subject.
    pub(super) async fn handle_node_message(&self, message: Message) {
        match Intent::parse(subject::last_token(&message.subject)) {
            Some(Intent::Call) => self.call(message, false).await,
            Some(Intent::Again) => self.call(message, true).await,
            Some(Intent::Chunk) => self.chunk(message).await,
            Some(Intent::Offer) => self.offer(message).await,
            Some(Intent::Copy) => self.replication(message).await,
            Some(Intent::Switch) => self.handoff(message).await,
            Some(Intent::Farewell) => self.leave_notification(message),
            Some(Intent::Drain) => self.drain(message).await,
            Some(Intent::Status) => self.status(message).await,
            None => self.relay_reply(message).await,
        }
    }

    /// Relays an owner's response to a client whose request arrived at this node.
    async fn relay_reply(&self, message: Message) {
        match way_back::parse_relay_token(subject::last_token(&message.subject)) {
            Some((partition, client)) => {
                let lost = || self.table.lost(partition, self.clock.now(), Time::ZERO);
                self.respond(way_back::to_client(client, message, lost)).await;
            }
            None => tracing::debug!(subject = message.subject, "ignoring a message on an unknown subject"),
        }
    }

    async fn handle_plain(&self, message: Message) {
        if header(&message, NOP_HEADER).is_some() {
            return;
        }
        if let Some(what) = header(&message, UNREADABLE_HEADER) {
            let error = ServiceError::bad_request(what);
            return self.reject(message.reply, error).await;
        }
        let began = self.clock.now();
        let parsed = subject::asked(&message.subject);
        let (operation, key) = (parsed.operation.to_owned(), parsed.key.map(str::to_owned));
        let rejection = self.plain_request(&operation, key.as_deref(), message).await;
        // For forwarded or still running requests, only the time spent here is recorded.
        let elapsed = self.clock.now().since(began);
        self.micro.record(&operation, elapsed, rejection.as_ref().map(|error| error.message.as_str()));
    }

    /// Dispatches a plain request, and returns the error if it was rejected here. `key` is the key in the subject, if
    /// any.
    async fn plain_request(&self, operation: &str, key: Option<&str>, message: Message) -> Option<ServiceError> {
        if self.query_names.contains(&operation) {
            self.answer_query(operation, key, message).await;
            return None;
        }
        let parts = guarded(|| {
            let (key, payload) = self.plain_parts(operation, key, &message)?;
            let id = request_id(operation, &key, &message)?;
            Ok((key, payload, id, client_timeout(&message)?))
        });
        match parts {
            Ok(parts) => {
                let span = ingress_span(operation, &message);
                let mut job = self.plain_job(operation.to_owned(), parts, message);
                job.trace = span.carried().or(job.trace);
                if self.service.only_reads(operation) {
                    self.dispatch_read(job).await;
                } else {
                    self.server.dispatch(job).await;
                }
                None
            }
            Err(error) => {
                self.reject(message.reply, error.clone()).await;
                Some(error)
            }
        }
    }

    /// Returns the key and payload in the form that the service expects. The partition in the subject is ignored,
    /// because a subject mapping or client may have derived it from another key or an old partition count.
    fn plain_parts(
        &self,
        operation: &str,
        key: Option<&str>,
        message: &Message,
    ) -> Result<(Bytes, Bytes), ServiceError> {
        if !self.operations.contains(&operation) {
            let known: Vec<_> = self.operations.iter().chain(&self.query_names).copied().collect();
            let message = format!("unknown operation '{operation}'; expected one of: {}", known.join(", "));
            return Err(ServiceError::new(ErrorCode::BadRequest, message));
        }
        let payload = message.payload.clone();
        match key {
            Some(key) => {
                let payload = self.service.keyed_payload(operation, key, payload, &message.headers)?;
                Ok((Bytes::copy_from_slice(key.as_bytes()), payload))
            }
            None if subject::wants_key(&message.subject) => {
                let message = format!("{operation}: missing key at the end of subject '{}'", message.subject);
                Err(ServiceError::new(ErrorCode::BadRequest, message))
            }
            None => {
                self.service.check_headers(operation, &payload, &message.headers)?;
                Ok((self.service.plain_key(operation, &payload)?, payload))
            }
        }
    }

    /// Handles a query. A key in the subject is passed to the handler as a key in the payload.
    async fn answer_query(&self, query: &str, key: Option<&str>, message: Message) {
        let Some(reply) = message.reply.clone() else { return };
        let handler = self.ring().and_then(|ring| Some((ring, self.queries.handler.get()?)));
        if subject::is_plain(&message.subject)
            && let Some(later) =
                handler.as_ref().and_then(|(ring, queries)| queries.answer_later(ring, query, &message))
        {
            let span = ingress_span(query, &message);
            let later = with_trace_context(span.carried(), later)
                .map(move |result| result.inspect_err(|error| span.fail(&error.code)));
            return self.respond_async(reply, later.boxed()).await;
        }
        let payload = match key {
            Some(key) => serde_json::json!({ "key": key }).to_string().into(),
            None => message.payload,
        };
        let result = match handler {
            Some((ring, queries)) => guarded(|| queries.answer(&ring, query, &payload)).map_err(Refusal::Service),
            None => Err(Refusal::NotExecuted("the node is starting or leaving the ring".to_owned())),
        };
        self.respond(plain_message(reply, result)).await;
    }

    /// Responds from a separate task when the query completes. Concurrency is limited because responses may be large.
    async fn respond_async(&self, reply: String, later: LaterAnswer) {
        let Ok(permit) = Arc::clone(&self.query_permits).try_acquire_owned() else {
            let reason = format!("the node is already handling its limit of {MAX_ASYNC_QUERIES} requests of this kind");
            return self.respond(plain_message(reply, Err(Refusal::Overloaded(reason)))).await;
        };
        let bus = Arc::clone(&self.bus);
        self.tasks.spawn(async move {
            let message = "outcome unknown: the request timed out and may have been partly executed; check its effect \
                           before retrying";
            let late = || Err(ServiceError::new(ErrorCode::Unknown, message));
            let result = tokio::time::timeout(MAX_TIMEOUT, later).await.unwrap_or_else(|_| late());
            let _ = bus.answer(plain_message(reply, result.map_err(Refusal::Service))).await;
            drop(permit);
        });
    }

    /// The node handle, or `None` while the node is starting or leaving.
    fn ring(&self) -> Option<Ring> {
        self.queries.ring.get()?.upgrade()
    }

    /// Responds with this node's own status, or to a liveness probe.
    async fn status(&self, message: Message) {
        if message.payload == LIVENESS_PROBE {
            if let Some(subject) = message.reply {
                self.send(Message { subject, ..Message::default() }).await;
            }
            return;
        }
        let (Some(subject), Some(status)) = (message.reply, self.ring().map(|ring| ring.status())) else { return };
        let payload = status.answer().encode();
        self.send(Message { subject, payload, ..Message::default() }).await;
    }

    fn plain_job(
        &self,
        operation: String,
        (key, payload, id, remaining): (Bytes, Bytes, Option<RequestId>, Duration),
        message: Message,
    ) -> Job {
        let now = self.clock.now();
        let once = id.map(|id| Once { id, first_sent: now, again: false });
        Job {
            partition: self.key_hash.partition(&key, self.partitions),
            epoch: Epoch::ZERO,
            hops: 0,
            trace: header(&message, TRACE_HEADER).and_then(sound_trace),
            request: Request { operation, key, payload, form: Form::Plain, remaining, once },
            deadline: now + remaining,
            answer: message.reply.map_or(Answer::Nobody, Answer::Plain),
        }
    }

    async fn reject(&self, reply: Option<String>, error: ServiceError) {
        if let Some(reply) = reply {
            self.respond(plain_message(reply, Err(Refusal::Service(error)))).await;
        }
    }

    /// Sends a response to a plain client.
    async fn respond(&self, message: Message) {
        if let Err(error) = self.bus.answer(message).await {
            tracing::debug!(%error, "failed to send a response");
        }
    }

    pub(super) async fn send(&self, message: Message) {
        if let Err(error) = self.bus.publish(message).await {
            tracing::debug!(%error, "failed to send a response");
        }
    }

    async fn chunk(&self, message: Message) {
        let Some(reply) = message.reply else { return };
        let verdict = match open::<ChunkHead>(&message.payload) {
            Ok((head, payload)) => self.staging.insert(&head, payload),
            Err(error) => Err(error.to_string()),
        };
        self.send(Message { subject: reply, payload: seal_verdict(&verdict), ..Message::default() }).await;
    }

    /// Handles a replication request, usually from the owner. The request is applied before the response is sent.
    async fn replication(&self, message: Message) {
        let _spans = replica_spans(&message);
        let Some(subject) = message.reply else { return };
        let now = self.clock.now();
        let (partition, request) = match decode_request(&message.payload, now) {
            Ok(opened) => opened,
            // Send no response. The owner treats this replica as silent, and keeps it out of the in-sync set.
            Err(error) => return self.log_undecodable(&error),
        };
        let begins = matches!(request, Ask::CopyBegin { .. });
        let response = self.copies.handle_request(partition, request);
        if begins && response.response == Told::Accepted {
            let _ = self.inputs.send(Input::CopyBegun { partition }).await;
        }
        match encode_response(partition, &response, now) {
            Ok(payload) => self.send(Message { subject, payload, ..Message::default() }).await,
            Err(error) => self.log_undecodable(&error),
        }
    }

    /// Handles a handoff offer to an in-sync replica. Rejects it unless the replica is at the owner's last write.
    async fn handoff(&self, message: Message) {
        let Some(reply) = message.reply else { return };
        let checked = open::<HandoffHeader>(&message.payload).map_err(|error| error.to_string());
        let checked = checked.and_then(|(head, _)| match self.copies.is_at(head.partition, head.tail) {
            true => Ok(head),
            false => Err(format!("the target's replica is not at version {}", head.tail)),
        });
        match checked {
            Ok(HandoffHeader { partition, epoch, revision, from, replicas, .. }) => {
                let op = self.offers.add(PendingOffer { reply, partition, epoch, state: None });
                let offer = Offer { partition, epoch, revision, from, replicas };
                let _ = self.inputs.send(Input::Offered { op, offer }).await;
            }
            Err(reason) => {
                let payload = seal_verdict(&Err(reason));
                self.send(Message { subject: reply, payload, ..Message::default() }).await;
            }
        }
    }

    /// Acknowledges a leave notification once the routing table has the listed epochs or later ones. From then on, this
    /// node sends nothing to the leaving node.
    fn leave_notification(&self, message: Message) {
        let Some(reply) = message.reply else { return };
        let head = match open::<FarewellHead>(&message.payload) {
            Ok((head, _)) => head,
            // Send no response. The leaving node then waits for its full timeout, which lets in-flight messages arrive.
            Err(error) => return self.log_undecodable(&error),
        };
        let (table, bus) = (self.table.clone(), Arc::clone(&self.bus));
        self.tasks.spawn(async move {
            if tokio::time::timeout(LEAVE_NOTIFICATION_TIMEOUT, table.reached(&head.epochs)).await.is_ok() {
                let message = Message { subject: reply, payload: seal_verdict(&Ok(())), ..Message::default() };
                let _ = bus.publish(message).await;
            }
        });
    }

    /// Handles a drain request and responds immediately, even to a duplicate. The drain's progress is visible in the
    /// store.
    async fn drain(&self, message: Message) {
        let for_good = DrainRequest::decode(&message.payload).for_good;
        tracing::info!(node = %self.me.node, for_good, "drain requested over NATS");
        self.leave.request(for_good);
        let Some(reply) = message.reply else { return };
        let payload = DrainAnswer { node: self.me.node.clone(), start: self.me.incarnation.start }.encode();
        self.send(Message { subject: reply, payload, ..Message::default() }).await;
    }

    /// Checks that the offered state is complete. The state machine decides whether to accept the partition.
    async fn offer(&self, message: Message) {
        let Some(reply) = message.reply else { return };
        let checked = open::<OfferHead>(&message.payload).map_err(|error| error.to_string());
        let checked = checked.and_then(|(head, _)| self.staging.take_complete(&head).map(|handed| (head, handed)));
        match checked {
            Ok((head, handed)) => {
                let OfferHead { partition, epoch, revision, from, .. } = head;
                let op: OpId = self.offers.add(PendingOffer { reply, partition, epoch, state: Some(handed) });
                let offer = Offer { partition, epoch, revision, from, replicas: Vec::new() };
                let _ = self.inputs.send(Input::Offered { op, offer }).await;
            }
            Err(reason) => {
                let payload = seal_verdict(&Err(reason));
                self.send(Message { subject: reply, payload, ..Message::default() }).await;
            }
        }
    }
}

fn ingress_span(operation: &str, message: &Message) -> Span {
    Span::at_door(
        || format!("NATS {operation}"),
        |name| {
            let lines = message.headers.iter().filter(|(known, _)| known.eq_ignore_ascii_case(name));
            lines.map(|(_, line)| line.as_str()).collect()
        },
    )
}

/// Catches panics, so that a message that panics the service does not kill its subject's reader.
fn guarded<T>(work: impl FnOnce() -> Result<T, ServiceError>) -> Result<T, ServiceError> {
    let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
    outcome.unwrap_or_else(|_| {
        Err(ServiceError::new(
            ErrorCode::Internal,
            "outcome unknown: the service panicked while handling the request; see the node's log",
        ))
    })
}

/// The plain client's timeout, capped at `MAX_TIMEOUT`.
fn client_timeout(message: &Message) -> Result<Duration, ServiceError> {
    let Some(text) = header(message, TIMEOUT_HEADER) else { return Ok(DEFAULT_TIMEOUT) };
    let invalid = |_| {
        let given = text.escape_debug();
        ServiceError::bad_request(format!(
            "header \"{TIMEOUT_HEADER}\": expected a number of milliseconds, got '{given}'"
        ))
    };
    text.trim().parse().map(Duration::from_millis).map(|asked| asked.min(MAX_TIMEOUT)).map_err(invalid)
}

/// The request ID, if the client supplied one.
fn request_id(operation: &str, key: &[u8], message: &Message) -> Result<Option<RequestId>, ServiceError> {
    let Some(name) = header(message, REQUEST_ID_HEADER) else { return Ok(None) };
    RequestId::named(name.trim().as_bytes(), operation, key)
        .map(Some)
        .map_err(|error| ServiceError::new(ErrorCode::BadRequest, format!("header \"{REQUEST_ID_HEADER}\": {error}")))
}

fn header<'a>(message: &'a Message, name: &str) -> Option<&'a str> {
    message.headers.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
}

/// Publishes no-op messages, which a leaving member sends until its subscription ends.
pub(super) async fn send_nops(bus: &dyn Bus, subject: &str, count: u64) {
    for _ in 0..count {
        let headers = vec![(NOP_HEADER.to_owned(), "1".to_owned())];
        let message = Message { subject: subject.to_owned(), headers, ..Message::default() };
        if bus.publish(message).await.is_err() {
            return;
        }
    }
}

/// The wildcard subject for all node-to-node messages addressed to this node.
pub(super) fn own_subject(ring: &crate::types::RingName, me: &NodeId) -> String {
    format!("{}.*", subject::node(ring, me))
}
