//! Handles the messages that other nodes and native clients (those that use this library) send to this node's own
//! subject.
//!
//! One task reads them in arrival order. It executes routed calls itself or passes them to `lanes`, where other
//! messages can overtake them. Start at `Ingress::read_own` and `Ingress::handle_node_message`.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;

use super::calls::ReceivedCall;
use super::lanes::{CallDispatcher, CallHandler, Lanes};
use super::probes::{handle_link_probe, handle_peer_probe, is_peer_probe};
use super::read_failover::LIVENESS_PROBE;
use super::state::{Ingress, is_marked_overloaded};
use crate::node::handoff::{PendingOffer, seal_verdict, transfer};
use crate::node::replication::{
    DISK_SYNC_TIMEOUT, HandoffHeader, RecoveryRequest, ReplicationMessage, decode_message, encode_group_response,
    encode_refill, encode_response, handle_recovery_request, handle_refill, is_disk_sync_request, replica_spans,
};
use crate::replica::{ReplicationRequest, ReplicationResponse};
use crate::ring::io::Input;
use crate::ring::{Offer, OpId};
use crate::rpc::envelope::{
    BorrowedCallHead, CallHead, CallTiming, ChunkHead, EnvelopeError, FarewellHead, OfferHead, ReplyHead,
    TimedCallHead, open, seal, upcoming_key,
};
use crate::rpc::server::{CallScratch, Job, Refusal, ResponseTarget, plain_message};
use crate::rpc::status::PAUSE_QUERY;
use crate::rpc::subject::{self, Intent};
use crate::rpc::{
    BATCH_OPERATION, DEADLINE_PASSED, LINK_PROBE, LocalReplicaReader, MEMORY_QUERY, Message, REPLICA_READ_PREFIX,
    ReplicaReadReason, Subscription, WithLogProblem, is_allowed_for_relay, parse_relay_token, relayed_response,
};
use crate::service::{Form, Request, json};
use crate::types::{AdmissionBudget, BudgetShare, Epoch, NodeId, PartitionId, Time, Version};

/// How long to wait for the routing table to reach the epochs in a leave notification. The leaving node stops waiting
/// after the same time.
const LEAVE_NOTIFICATION_TIMEOUT: Duration = Duration::from_secs(3);

// Reading and dispatch.
impl Ingress {
    /// Reads this node's own subject, and handles its messages until the subscription ends.
    #[inline(never)] // With the box, this preserves the symbol that benches/table/cores.py looks for in profiles.
    pub(in crate::node) fn read_own(self: Arc<Self>, mut messages: Subscription) -> BoxFuture<'static, ()> {
        messages.keep_bundles();
        let budget = Arc::clone(AdmissionBudget::process());
        let mut calls = CallDispatcher::new(Arc::clone(&self), budget, self.server.lane_count());

        Box::pin(async move {
            loop {
                let next = poll_fn(|context| {
                    let polled = messages.poll_next_unpin(context);
                    if polled.is_pending() {
                        calls.end_backlog();
                    }

                    polled
                });

                let Some(message) = next.await else { return };
                self.handle_node_message(message, &mut calls).await;
            }
        })
    }

    /// Handles a message on this node's own subject.
    async fn handle_node_message(&self, message: Message, calls: &mut CallDispatcher<Self>) {
        match Intent::parse(subject::last_token(&message.subject)) {
            Some(_) if message.payload == LIVENESS_PROBE => self.handle_liveness_probe(message.reply).await,
            Some(Intent::Call) if is_peer_probe(&message) => Box::pin(handle_peer_probe(self, message)).await,
            Some(Intent::Call | Intent::Again) => calls.dispatch(message).await,
            Some(Intent::Chunk) => self.handle_chunk(message).await,
            Some(Intent::Offer) => self.handle_offer(message).await,
            Some(Intent::Copy) => self.handle_replication(message).await,
            Some(Intent::Switch) => self.handle_handoff(message).await,
            Some(Intent::Farewell) => self.handle_leave_notification(message, Arc::clone(&calls.shared)),
            Some(Intent::Drain) => self.drain_handler.spawn(&self.tasks, message),
            Some(Intent::Status) => self.handle_status(message).await,
            None => self.relay_reply(message).await,
        }
    }
}

impl CallHandler for Ingress {
    fn now(&self) -> Time {
        self.clock.now()
    }

    fn prefetch<'m>(&self, calls: impl Iterator<Item = ReceivedCall<'m>>) {
        let mut keys =
            calls.filter(|call| call.bundled.is_some()).filter_map(|call| upcoming_key(call.envelope)).peekable();
        if keys.peek().is_some()
            && let Some(hooks) = self.service.builtin_hooks().fast_path
        {
            hooks.prefetch_keys(&mut keys);
        }
    }

    #[inline]
    fn try_call(&self, call: &ReceivedCall<'_>, scratch: &mut CallScratch) -> bool {
        let Some(reply) = call.bundled else { return false };
        let Some((head, payload)) = BorrowedCallHead::open(call.envelope) else { return false };

        let is_for_service = head.operation != BATCH_OPERATION && !head.operation.starts_with(REPLICA_READ_PREFIX);
        is_for_service && self.server.try_call(&call.message.payload, &head, payload, reply, call.queued_at, scratch)
    }

    async fn handle_call(&self, call: ReceivedCall<'_>) {
        let reply = call.reply_subject();
        let is_retry = call.is_retry();
        if call.envelope == LIVENESS_PROBE {
            return self.handle_liveness_probe(reply).await;
        }

        if call.envelope == LINK_PROBE {
            return Box::pin(handle_link_probe(self, reply)).await;
        }

        let (TimedCallHead { head, sent_at }, payload) = match open(&call.shared_envelope()) {
            Ok(opened) => opened,
            Err(error) => return self.reject_undecodable(reply, &error).await,
        };
        let sent_at = sent_at.or(call.queued_at);

        if is_marked_overloaded(call.message) {
            return Box::pin(self.reject_call(reply, head, Refusal::no_memory())).await;
        }

        if head.operation == BATCH_OPERATION {
            return Box::pin(self.handle_batch(reply, head, payload, sent_at)).await;
        }

        if let Some(operation) = head.operation.strip_prefix(REPLICA_READ_PREFIX).map(str::to_owned) {
            if call.queued_at.is_some() && call.has_expired(self.clock.now()) {
                let rejection = Refusal::NotExecuted(DEADLINE_PASSED.to_owned());
                return Box::pin(self.reject_call(reply, head, rejection)).await;
            }

            return self.read_replica(reply, operation, head, payload).await;
        }

        let form = head.form();
        if is_retry && head.once.is_none() {
            return self.reject_retry_without_id(reply, form).await;
        }

        let mut job = Job::from_head(head, payload, self.clock.now(), is_retry, response_target(reply, form));
        let is_batched = false;
        self.server.count_delay(&mut job, sent_at, is_batched);
        self.server.dispatch(job).await;
    }

    async fn reject_for_memory(&self, call: ReceivedCall<'_>) {
        match open::<CallHead>(&call.shared_envelope()) {
            Ok((head, _)) => Box::pin(self.reject_call(call.reply_subject(), head, Refusal::no_memory())).await,
            Err(error) => self.reject_undecodable(call.reply_subject(), &error).await,
        }
    }

    fn spawn_lane(&self, task: BoxFuture<'static, ()>) {
        self.server.spawn(task);
    }
}

// Routed requests.
impl Ingress {
    async fn reject_call(&self, reply: Option<String>, head: CallHead, rejection: Refusal) {
        let target = response_target(reply, head.form());
        let is_retry = false;
        self.server.reject(Job::from_head(head, Bytes::new(), self.clock.now(), is_retry, target), rejection).await;
    }

    /// Handles a batch of requests in a separate task, so that those waiting for replication do not block the
    /// subscription.
    async fn handle_batch(&self, reply: Option<String>, head: CallHead, payload: Bytes, sent_at: Option<Time>) {
        let timing = CallTiming { sent_at, remaining_ms: head.remaining_ms };
        let budget = AdmissionBudget::process();

        // The calls are held as received, and decoded.
        let Some(memory) = budget.try_reserve(BudgetShare::Calls, 2 * payload.len()) else {
            budget.record_rejection(BudgetShare::Calls);
            return self.reject_call(reply, head, Refusal::no_memory()).await;
        };

        let Some(subject) = reply else { return };

        let trace = head.trace;
        let server = Arc::clone(&self.server);
        let bus = Arc::clone(&self.bus);
        let node = self.me.node.clone();

        self.tasks.spawn(async move {
            let head = ReplyHead::Ok { node, epoch: Epoch::ZERO };
            let sealed = match server.execute_batch(&payload, trace, timing).await {
                Ok(responses) => seal(&head, &responses),
                Err(error) => seal(&ReplyHead::NotExecuted(error.to_string()), &[]),
            };

            let message = Message { subject, payload: sealed.unwrap_or_default(), ..Message::default() };
            if let Err(error) = bus.reply(message).await {
                tracing::debug!(%error, "failed to send responses");
            }

            drop(memory);
        });
    }

    /// Responds to a retry whose request ID cannot be decoded. Its outcome is unknown, since it cannot be deduplicated.
    async fn reject_retry_without_id(&self, reply: Option<String>, form: Form) {
        let Some(subject) = reply else { return };

        let reason = format!("node {} could not decode the request ID of this retry", self.me.node);
        self.send(match form {
            Form::Plain => plain_message(subject, Err(Refusal::Unknown(reason))),
            Form::Native => {
                let payload = seal(&ReplyHead::Unknown(reason), &[]).unwrap_or_default();
                Message { subject, payload, ..Message::default() }
            }
        })
        .await;
    }

    /// Reports an undecodable request, perhaps from another version, as not executed. The reason is also put in the
    /// headers, for a plain client whose request was forwarded.
    async fn reject_undecodable(&self, reply: Option<String>, error: &EnvelopeError) {
        self.log_undecodable(error);
        let Some(subject) = reply else { return };

        let reason = format!("node {}: {error}", self.me.node);
        let Message { headers, .. } = plain_message(String::new(), Err(Refusal::NotExecuted(reason.clone())));
        let payload = seal(&ReplyHead::NotExecuted(reason), &[]).unwrap_or_default();

        self.send(Message { subject, payload, headers, ..Message::default() }).await;
    }

    /// Serves a read from the local replica, either because the owner does not respond or to spread load.
    async fn read_replica(&self, reply: Option<String>, operation: String, head: CallHead, payload: Bytes) {
        let Some(subject) = reply else { return };

        let remaining = Duration::from_millis(u64::from(head.remaining_ms));
        let form = head.form();
        let request = Request { operation, key: head.key.into(), payload, form, remaining, once: None };

        let reason = ReplicaReadReason::from_hops(head.hops);
        let sealed = match self.reads.read(head.partition, &request, reason) {
            Ok(response) => {
                let head = ReplyHead::Ok { node: self.me.node.clone(), epoch: Epoch::ZERO };
                seal(&head, &response.encode())
            }
            Err(error) => seal(&ReplyHead::Service(error), &[]),
        };

        self.send(Message { subject, payload: sealed.unwrap_or_default(), ..Message::default() }).await;
    }

    /// Relays an owner's response to the plain client whose request this node forwarded. The subject's last token
    /// encodes the client's reply subject.
    async fn relay_reply(&self, message: Message) {
        match parse_relay_token(subject::last_token(&message.subject)) {
            Some((partition, client)) if is_allowed_for_relay(&client) => {
                let loss = || self.table.loss_reason(partition, self.clock.now(), Time::ZERO);
                self.respond(relayed_response(client, message, loss)).await;
            }
            _ => tracing::debug!(subject = message.subject, "ignoring a message on an unknown subject"),
        }
    }
}

// Replication, handoff and administration.
impl Ingress {
    /// Handles a replication request, usually from the owner. The request is applied before the response is sent.
    async fn handle_replication(&self, message: Message) {
        let _spans = replica_spans(&message);
        let Some(subject) = message.reply else { return };
        let now = self.clock.now();
        self.replica_manager.record_received(now, message.payload.len());

        let mut wants_disk_sync = false;
        let response = match decode_message(&message.payload, now) {
            Ok(ReplicationMessage::Group(appends)) => {
                encode_group_response(&self.replica_manager.handle_group(appends))
            }
            Ok(ReplicationMessage::Durability(versions)) => return self.confirm_durability(subject, versions),
            Ok(ReplicationMessage::Recovery(request)) => return self.support_recovery(subject, request),
            Ok(ReplicationMessage::Refill(refill)) => encode_refill(&handle_refill(&self.replica_manager, &refill)),
            Ok(ReplicationMessage::Single(partition, request)) => {
                let is_sync_start = matches!(request, ReplicationRequest::CopyBegin { .. });
                wants_disk_sync = is_disk_sync_request(&request);

                let response = self.replica_manager.handle_request(partition, request);
                if is_sync_start && response.response == ReplicationResponse::Accepted {
                    let _ = self.inputs.send(Input::CopyBegun { partition }).await;
                }

                encode_response(partition, &response, now)
            }
            // Send no response. The owner treats this replica as silent, and keeps it out of the in-sync set.
            Err(error) => Err(error),
        };
        let response = match response {
            Ok(payload) => Message { subject, payload, ..Message::default() },
            Err(error) => return self.log_undecodable(&error),
        };
        let logged = if wants_disk_sync { self.replica_manager.synced() } else { self.replica_manager.logged() };
        let Some(logged) = logged else { return self.send(response).await };
        // Wait in a separate task, so that later messages are handled meanwhile and share the write to the log.
        let bus = Arc::clone(&self.bus);
        self.tasks.spawn(async move {
            if !wants_disk_sync {
                logged.await;
            } else if tokio::time::timeout(DISK_SYNC_TIMEOUT, logged).await.is_err() {
                return;
            }

            // If the response is lost, the owner sends the request again.
            let _ = bus.reply(response).await;
        });
    }

    /// Responds in a separate task, because the response waits for the disk.
    fn confirm_durability(&self, subject: String, versions: Vec<(PartitionId, Version)>) {
        let replicas = Arc::clone(&self.replica_manager);
        let bus = Arc::clone(&self.bus);

        self.tasks.spawn(async move {
            if let Some(payload) = replicas.handle_durability_request(&versions).await {
                // If the response is lost, the owner sends the request again.
                let _ = bus.reply(Message { subject, payload, ..Message::default() }).await;
            }
        });
    }

    /// Responds in a separate task, because the response may wait for the disk.
    fn support_recovery(&self, subject: String, request: RecoveryRequest) {
        let replicas = Arc::clone(&self.replica_manager);
        let bus = Arc::clone(&self.bus);

        self.tasks.spawn(async move {
            if let Some(payload) = handle_recovery_request(&replicas, request).await {
                // If the response is lost, the owner sends the request again.
                let _ = bus.reply(Message { subject, payload, ..Message::default() }).await;
            }
        });
    }

    /// Buffers one chunk of a state transfer, and acknowledges it.
    async fn handle_chunk(&self, message: Message) {
        let Some(reply) = message.reply else { return };

        let verdict = match open::<ChunkHead>(&message.payload) {
            Ok((head, payload)) => self.staging.insert(&head, payload),
            Err(error) => Err(error.to_string()),
        };

        self.send(Message { subject: reply, payload: seal_verdict(&verdict), ..Message::default() }).await;
    }

    /// Handles a handoff offer that follows a state transfer, and checks that every chunk has arrived. The state
    /// machine decides whether to accept the partition.
    async fn handle_offer(&self, message: Message) {
        let Some(reply) = message.reply else { return };

        let checked = open::<OfferHead>(&message.payload).map_err(|error| error.to_string());
        let checked = checked.and_then(|(head, payload)| Ok((self.staging.take_complete(&head)?, head, payload)));
        match checked {
            Ok((transferred, head, payload)) => {
                let OfferHead { partition, epoch, revision, from, .. } = head;
                let op: OpId = self.offers.add(PendingOffer { reply, partition, epoch, state: Some(transferred) });

                // A service that replicates would mistake the listed owner for an in-sync replica.
                let has_keeper = payload == transfer::KEEPS_STATE && !self.service.replicates();
                let replicas = if has_keeper { vec![self.me.clone(), from.clone()] } else { Vec::new() };
                let offer = Offer { partition, epoch, revision, from, replicas };
                let _ = self.inputs.send(Input::Offered { op, offer }).await;
            }
            Err(reason) => {
                let payload = seal_verdict(&Err(reason));
                self.send(Message { subject: reply, payload, ..Message::default() }).await;
            }
        }
    }

    /// Handles a handoff offer to an in-sync replica. Rejects it unless the replica is at the owner's last write.
    async fn handle_handoff(&self, message: Message) {
        let Some(reply) = message.reply else { return };

        let checked = open::<HandoffHeader>(&message.payload).map_err(|error| error.to_string());
        let checked = checked.and_then(|(head, _)| match self.replica_manager.is_at(head.partition, head.tail) {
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
    fn handle_leave_notification(&self, message: Message, lanes: Arc<Lanes<Self>>) {
        let Some(reply) = message.reply else { return };

        let head = match open::<FarewellHead>(&message.payload) {
            Ok((head, _)) => head,
            // Send no response. The leaving node then waits for its full timeout, which lets in-flight messages arrive.
            Err(error) => return self.log_undecodable(&error),
        };

        let table = self.table.clone();
        let bus = Arc::clone(&self.bus);
        self.tasks.spawn(async move {
            let routes_are_current = async {
                table.reached(&head.epochs).await;
                lanes.finish_current_calls().await;
            };

            if tokio::time::timeout(LEAVE_NOTIFICATION_TIMEOUT, routes_are_current).await.is_ok() {
                let message = Message { subject: reply, payload: seal_verdict(&Ok(())), ..Message::default() };
                let _ = bus.reply(message).await;
            }
        });
    }

    async fn handle_liveness_probe(&self, reply: Option<String>) {
        if let Some(subject) = reply {
            self.send(Message { subject, ..Message::default() }).await;
        }
    }

    /// Responds with this node's own status, or with the detail that the request asks for.
    async fn handle_status(&self, message: Message) {
        let Some(subject) = message.reply else { return };

        let payload = match &*message.payload {
            MEMORY_QUERY => self.encode_memory_response(),
            PAUSE_QUERY => json(&!self.queries.may_handle_messages()).ok(),
            _ => self.queries.status().map(|status| status.answer().encode()),
        };

        let Some(payload) = payload else { return };
        self.send(Message { subject, payload, ..Message::default() }).await;
    }

    /// A service without a memory limit responds with its status.
    fn encode_memory_response(&self) -> Option<Bytes> {
        let log_problem = self.replica_manager.log_problem().or_else(|| self.queries.save_problem());

        match self.queries.memory_report() {
            Some(response) => json(&WithLogProblem { response, log_problem }).ok(),
            None => json(&WithLogProblem { response: self.queries.status()?.answer(), log_problem }).ok(),
        }
    }
}

fn response_target(reply: Option<String>, form: Form) -> ResponseTarget {
    match (reply, form) {
        (Some(reply), Form::Plain) => ResponseTarget::Plain(reply),
        (Some(reply), Form::Native) => ResponseTarget::Native(reply),
        (None, _) => ResponseTarget::Nobody,
    }
}

/// The wildcard subject for all node-to-node messages addressed to this node.
pub(in crate::node) fn own_subject(ring: &crate::types::RingName, me: &NodeId) -> String {
    format!("{}.*", subject::node(ring, me))
}
