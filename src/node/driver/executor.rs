//! Executes the ring state machine's actions.
//!
//! No action blocks. Slow work is spawned as a task, and its outcome returns to the machine as an input. Start at
//! `Executor::execute`.
//!
//! A *grant* permits the service to act as a partition's owner at one epoch. An *offer* ends a handoff: the owner
//! invites the target to claim the partition. `guard::holds` is always true, except in tests that disable a safety rule
//! to prove it necessary.

use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use parking_lot::Mutex;
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use crate::coord::{CasError, Key, Position, Record, Revision};
use crate::node::base::{NodeParts, RingShape, Supervisor, catch_panic};
use crate::node::handoff::{
    Hooks, PendingOffer, TransferActivity, TransferSummary, TransferredState, seal_verdict, transfer,
};
use crate::node::ingress::{Ingress, Subscriptions};
use crate::node::membership::{SharedMachine, own_lease};
use crate::node::replication::{
    DropDecision, HandoffHeader, InitialState, LeaderChangeLog, LeaderHandle, ReplicaManager, TakeoverError, recover,
    run_refill,
};
use crate::ring::io::{Action, Input};
use crate::ring::{Offer, OpId, Origin, RecoveryTerms, RefillOutcome, RefillRequest, StepFailure};
use crate::rpc::envelope::OfferHead;
use crate::rpc::subject::{self, Intent};
use crate::rpc::{Message, RouteTable};
use crate::service::{Gate, Grant, NotCommitted, Release, Validity};
use crate::types::guard::{self, Guard};
use crate::types::{Epoch, FencingToken, NodeId, PartitionId};

/// Timeout for the response to an offer. The target's claim appears in the watch even if the response is lost.
const OFFER_TIMEOUT: Duration = Duration::from_secs(2);
/// Grace period for running requests when the incarnation ends.
const SERVER_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// A state transfer to the target of a move.
pub(super) struct OutgoingTransfer {
    stop: CancellationToken,
    /// Set when the target has acknowledged all chunks. The offer then quotes the transfer's ID (`stream`) and its
    /// number of chunks.
    summary: Arc<Mutex<Option<TransferSummary>>>,
}

/// Executes actions for one incarnation.
pub(super) struct Executor {
    pub(super) parts: Arc<NodeParts>,
    pub(super) shape: RingShape,
    /// The highest store revision that this incarnation has seen.
    pub(super) position: Position,
    pub(super) me: NodeId,
    pub(super) machine: SharedMachine,
    pub(super) hooks: Arc<Hooks>,
    pub(super) subscriptions: Arc<Subscriptions>,
    pub(super) ingress: Arc<Ingress>,
    pub(super) gate: Arc<Gate>,
    pub(super) supervisor: Supervisor,
    pub(super) table: RouteTable,
    /// Route changes that have not been published to `table` yet.
    pub(super) pending_routes: Vec<(PartitionId, Option<(NodeId, Epoch)>)>,
    /// The refills to start at the end of this iteration of the session loop.
    pub(super) pending_refills: Vec<RefillRequest>,
    /// The grant of each partition that this node holds, and the handle that revokes it.
    pub(super) grants: HashMap<PartitionId, (Grant, Arc<Validity>)>,
    /// State received with an accepted offer, and the epoch at which it will be claimed.
    pub(super) received_state: HashMap<PartitionId, (Epoch, TransferredState)>,
    pub(super) transfers: HashMap<PartitionId, OutgoingTransfer>,
    pub(super) transfer_activity: TransferActivity,
    pub(super) replicas: Arc<ReplicaManager>,
    /// Cancels the tasks that are asking an owner for permission to drop a replica.
    pub(super) leave_tasks: HashMap<PartitionId, CancellationToken>,
    /// Whether the partition list in service discovery needs updating.
    pub(super) partitions_changed: bool,
}

impl Executor {
    pub(super) fn execute(&mut self, action: Action) {
        match action {
            Action::Cas { op, key, expected, record, heartbeat, subscribe, timeout } => {
                self.cas(CasWrite { op, key, expected, record, timeout }, heartbeat, subscribe);
            }
            Action::OpenGate(until) => {
                if self.parts.timing.is_margin_low(self.gate.margin()) {
                    self.replicas.slow_down_full_syncs();
                }

                self.gate.open_until(until);
            }
            Action::CloseGate => self.gate.close(),
            Action::Route { partition, owner } => self.pending_routes.push((partition, owner)),
            Action::Park { partition, epoch } => {
                self.publish_routes();
                self.ingress.server.park_partition(partition, epoch);
            }
            Action::Serve { partition, epoch } => self.serve(partition, epoch),
            Action::Forward { partition } => {
                self.publish_routes();
                self.ingress.server.forward_partition(partition);
            }
            Action::Revoke { partition } => {
                if let Some((_, validity)) = self.grants.get(&partition) {
                    validity.revoke();
                }
            }
            Action::Unsubscribe { partition } => self.subscriptions.close_partition(&self.parts.ring, partition),
            Action::OnOwn { op, grants, origin } => self.own(op, &grants, origin),
            Action::OnRelease { op, grants, why: reason } => self.release(op, &grants, reason),
            Action::Transfer { partition, epoch, to, in_sync: false } => self.transfer(partition, epoch, &to),
            Action::Transfer { partition, epoch, in_sync: true, .. } => self.await_replicas(partition, epoch),
            Action::Replicate { op, partition, epoch, copies } => self.replicas.replicate(op, partition, epoch, copies),
            Action::Recover { partition, epoch, survivors, terms } => self.recover(partition, epoch, survivors, terms),
            Action::Copy { partition, epoch, wanted } => self.update_replica(partition, epoch, wanted),
            Action::BeginGrace { op, partition, epoch } => self.begin_grace(op, partition, epoch),
            Action::CancelGrace { partition } => {
                self.parts.service.builtin_hooks().jobs.inspect(|jobs| jobs.cancel_grace(partition));
            }
            Action::Refill(request) => self.pending_refills.push(request),
            Action::SendOffer { to, offer } => self.send_offer(&to, offer),
            Action::AnswerOffer { op, result } => self.respond_to_offer(op, result),
            Action::LetGo { peers } => self.disconnect(peers),
            Action::Discard { partition } => self.discard(partition, Epoch::ZERO),
            // The session loop handles these itself.
            Action::WatchLeases(_) | Action::Vacancy { .. } | Action::Emit(_) | Action::Finish(_) => {}
        }
    }

    /// Publishes the buffered route changes as one batch, and wakes the requests waiting for them.
    pub(super) fn publish_routes(&mut self) {
        if self.pending_routes.is_empty() {
            return;
        }

        let changes = std::mem::take(&mut self.pending_routes);
        let partitions: Vec<PartitionId> = changes.iter().map(|(partition, _)| *partition).collect();
        self.table.update(changes);
        self.ingress.server.routes_changed(&partitions);
    }

    /// Publishes the changes batched during one iteration of the session loop.
    pub(super) fn end_iteration(&mut self, has_queued_inputs: bool) {
        std::mem::take(&mut self.pending_refills).into_iter().for_each(|request| self.refill(request));
        self.publish_routes();

        // Each update lists all partitions, so publish once at the end of a burst.
        if !has_queued_inputs && std::mem::take(&mut self.partitions_changed) {
            self.publish_partitions();
        }
    }

    /// Runs `input` as a task, and sends its result to the state machine.
    fn spawn_input(&self, input: impl Future<Output = Input> + Send + 'static) {
        let inputs = self.ingress.inputs.clone();
        let input = Box::pin(input);
        self.supervisor.spawn(async move {
            let _ = inputs.send(input.await).await;
        });
    }

    fn send_input(&self, input: Input) {
        self.spawn_input(std::future::ready(input));
    }

    /// Writes a record by compare-and-set. A heartbeat uses its own connection. `subscribe_to` is a partition being
    /// claimed: its subject is subscribed to first, so that no request finds the new owner without a subscription.
    fn cas(&self, write: CasWrite, is_heartbeat: bool, subscribe_to: Option<PartitionId>) {
        let parts = Arc::clone(&self.parts);
        let subscriptions = Arc::clone(&self.subscriptions);
        let position = self.position.clone();
        let is_own_lease = matches!(&write.key, Key::Lease(node) if *node == self.me.node);
        let inputs = self.ingress.inputs.clone();

        self.spawn_input(async move {
            let store = if is_heartbeat { &parts.heartbeat_store } else { &parts.store };

            if let Some(partition) = subscribe_to
                && guard::holds(Guard::SubscribeFirst)
                && let Err(error) = subscriptions.open_partition(&parts.ring, partition).await
            {
                // Nothing was written. The machine retries, as for any write with an unknown outcome.
                return Input::Cas { op: write.op, result: Err(CasError::Unknown(error.to_string())) };
            }

            let value = write.record.encode();
            let result = store.cas(&write.key.text(), write.expected, value, write.timeout).await;
            _ = result.as_ref().map(|revision| position.saw(*revision));

            // An earlier renewal may have succeeded unacknowledged. Read the lease's revision now, because the watch
            // can take longer than a lease to deliver it.
            if is_own_lease && result == Err(CasError::Conflict) {
                let CasWrite { key, record, expected, timeout, .. } = &write;
                own_lease::look_up(&**store, key, record, *expected, *timeout, &position, &inputs).await;
            }

            // Only in tests that disable the guard.
            if let Some(partition) = subscribe_to
                && !guard::holds(Guard::SubscribeFirst)
            {
                let _ = subscriptions.open_partition(&parts.ring, partition).await;
            }

            Input::Cas { op: write.op, result }
        });
    }

    fn new_grant(&mut self, partition: PartitionId, epoch: Epoch) -> Grant {
        let token = FencingToken {
            ring: self.shape.nonce,
            generation: self.shape.generation,
            epoch,
            incarnation: self.me.incarnation,
        };

        let validity = Validity::new(Arc::clone(&self.gate));
        let grant = Grant::new(partition, token, Arc::clone(&validity));
        self.grants.insert(partition, (grant.clone(), validity));

        grant
    }

    fn serve(&mut self, partition: PartitionId, epoch: Epoch) {
        self.publish_routes();
        self.received_state.remove(&partition);

        match self.grants.get(&partition) {
            Some((grant, validity)) if grant.epoch() == epoch => {
                validity.mark_started();
                self.ingress.server.serve_partition(grant.clone());
                self.partitions_changed = true;
            }
            _ => tracing::error!(
                %partition, %epoch,
                "cannot serve the partition: this node has no grant for the epoch"
            ),
        }
    }

    /// Publishes the owned partitions, which `nats micro stats` shows with each endpoint's statistics.
    fn publish_partitions(&self) {
        let mut partitions: Vec<PartitionId> = self.grants.keys().copied().collect();
        partitions.sort_unstable();

        for operation in self.hooks.service().operations() {
            self.ingress.micro.set_data(operation, serde_json::json!({ "partitions": partitions }));
        }
    }

    /// Creates the grants, restores any transferred state, and calls the service's `on_own`.
    fn own(&mut self, op: OpId, owned: &[(PartitionId, Epoch)], origin: Origin) {
        for (partition, _) in owned {
            if let Some(outgoing) = self.transfers.remove(partition) {
                outgoing.stop.cancel();
            }
        }

        let grants: Result<Vec<Grant>, String> =
            owned.iter().map(|(partition, epoch)| self.begin_grant(*partition, *epoch, origin)).collect();
        let partitions: Vec<PartitionId> = owned.iter().map(|(partition, _)| *partition).collect();
        let transferred = if origin == Origin::Switch { self.received_state_for(owned) } else { Ok(Vec::new()) };
        let hooks = Arc::clone(&self.hooks);
        let clock = Arc::clone(&self.parts.clock);
        let resumes = origin == Origin::Abandoned && !self.parts.service.replicates();
        let work = async move {
            if resumes { hooks.resume(grants?).await } else { hooks.own(grants?, transferred?, &*clock).await }
        };

        let call = self.hooks.enqueue(&partitions, work);
        self.spawn_input(async move { Input::Hook { op, result: call.await } });
    }

    /// Creates the service's grant, with a change log if the service replicates.
    fn begin_grant(&mut self, partition: PartitionId, epoch: Epoch, origin: Origin) -> Result<Grant, String> {
        if !self.parts.service.replicates() {
            // A retry of `on_own` gets the same grant, so that revoking it also stops work that the first call began.
            let issued = self.grants.get(&partition).map(|(grant, _)| grant).filter(|grant| grant.epoch() == epoch);
            return Ok(issued.cloned().unwrap_or_else(|| self.new_grant(partition, epoch)));
        }

        // After a takeover, recovery has already created the leader for this epoch.
        let leader = match self.replicas.leader(partition, epoch) {
            Some(leader) => leader,
            None => self.lead(partition, epoch, origin)?,
        };

        let Some((grant, validity)) = self.grants.get_mut(&partition) else {
            return Err("this node no longer owns the partition".to_owned());
        };

        // A partition without a claim has had an owner if its data has outlived the ring's metadata.
        let has_data = || self.parts.service.held_bytes(partition).is_some_and(|bytes| bytes > 0);

        if origin == Origin::Takeover || origin == Origin::Initial && has_data() {
            validity.mark_takeover();
        }

        *grant = grant.clone().with_log(Arc::new(LeaderChangeLog(leader)));
        Ok(grant.clone())
    }

    /// Creates the grant, and makes this node the leader of the partition's replication.
    fn lead(&mut self, partition: PartitionId, epoch: Epoch, origin: Origin) -> Result<Arc<LeaderHandle>, String> {
        let transferred = self.received_state.get(&partition).is_some_and(|(state_epoch, _)| *state_epoch == epoch);
        let initial_state = match origin {
            Origin::Switch if transferred => InitialState::Transferred,
            Origin::Switch | Origin::Abandoned => InitialState::Replica,
            Origin::Initial | Origin::Takeover => InitialState::None,
        };

        let grant = self.new_grant(partition, epoch);
        self.replicas.lead(&grant, initial_state)
    }

    /// Recovers a partition from its surviving replicas.
    fn recover(&mut self, partition: PartitionId, epoch: Epoch, survivors: Vec<NodeId>, terms: Option<RecoveryTerms>) {
        let grant = self.new_grant(partition, epoch);
        let replicas = Arc::clone(&self.replicas);
        self.spawn_input(async move {
            let result = match catch_panic(recover(&replicas, &grant, survivors, terms)).await {
                Ok(Ok(in_sync)) => Ok(in_sync),
                Ok(Err(TakeoverError::Yielded(cause))) => return Input::RecoveryYielded { partition, epoch, cause },
                Ok(Err(TakeoverError::Unusable(reason))) | Err(reason) => Err(reason),
            };

            Input::Recovered { partition, epoch, result }
        });
    }

    fn begin_grace(&self, op: OpId, partition: PartitionId, epoch: Epoch) {
        let grant = self.grants.get(&partition).map(|(grant, _)| grant).filter(|grant| grant.epoch() == epoch);
        let jobs_ended =
            self.parts.service.builtin_hooks().jobs.zip(grant).map(|(jobs, grant)| jobs.begin_grace(grant));

        self.spawn_input(async move {
            OptionFuture::from(jobs_ended).await;
            Input::JobsEnded { op, partition }
        });
    }

    fn refill(&self, request: RefillRequest) {
        let replicas = Arc::clone(&self.replicas);
        let clock = Arc::clone(&self.parts.clock);
        let machine = self.machine.clone();

        self.spawn_input(async move {
            let may_continue = || {
                let is_awaited = machine.lock().awaits_refill(&request);
                if is_awaited && request.extends_drain {
                    machine.defer(Input::DrainProgress(clock.now()));
                }

                is_awaited
            };

            let outcome = catch_panic(run_refill(&replicas, &request, may_continue)).await;
            Input::Refilled(request, outcome.unwrap_or_else(RefillOutcome::Failed))
        });
    }

    /// Waits until every in-sync replica, including the handoff target, has all writes.
    fn await_replicas(&mut self, partition: PartitionId, epoch: Epoch) {
        let stop = CancellationToken::new();
        self.transfers.insert(partition, OutgoingTransfer { stop: stop.clone(), summary: Arc::default() });

        let leader = self.replicas.leader(partition, epoch);
        self.spawn_input(async move {
            let result = match leader {
                Some(leader) => stop.run_until_cancelled(leader.prepare_handoff()).await.unwrap_or(Err(NotCommitted)),
                None => Err(NotCommitted),
            };

            let result = result.map_err(|_| "the partition's replicas could not be brought up to date".to_owned());

            // Zero bytes were transferred.
            Input::Transferred { partition, epoch, result: result.map(|_| 0).map_err(StepFailure::from) }
        });
    }

    /// Keeps the local data as a replica, or drops it, now that another node owns the partition.
    fn update_replica(&mut self, partition: PartitionId, epoch: Epoch, is_assigned: bool) {
        // This action supersedes any earlier drop.
        if let Some(task) = self.leave_tasks.remove(&partition) {
            task.cancel();
        }

        if self.grants.get(&partition).is_some_and(|(grant, _)| grant.epoch() < epoch) {
            self.end_grant(partition);
        }

        // A draining node keeps even unassigned replicas if it will save them for its next process.
        if is_assigned || self.replicas.retains_replicas() {
            return self.replicas.follow(partition, epoch);
        }

        match self.replicas.drop_unwanted(partition, epoch) {
            DropDecision::Keep => {}
            DropDecision::Drop => self.end_grant(partition),
            // Nobody has ever owned the partition. A new ring would start a task for each of its partitions.
            DropDecision::AskOwner { .. } if epoch == Epoch::ZERO => {}
            DropDecision::AskOwner { .. } => self.request_leave(partition, epoch),
        }
    }

    /// Starts asking the owner for permission to drop the local replica.
    fn request_leave(&mut self, partition: PartitionId, epoch: Epoch) {
        // The route to the owner may still be buffered from this iteration.
        self.publish_routes();
        let table = self.table.clone();
        let replicas = Arc::clone(&self.replicas);
        let stop = CancellationToken::new();

        self.leave_tasks.insert(partition, stop.clone());
        self.supervisor.spawn(async move {
            let owner = || table.route(partition).filter(|route| route.epoch == epoch).map(|route| route.owner);
            stop.run_until_cancelled(replicas.leave(partition, epoch, owner)).await;
        });
    }

    /// Revokes the partition's grant and cancels its transfers.
    fn end_grant(&mut self, partition: PartitionId) {
        self.received_state.remove(&partition);

        if let Some(outgoing) = self.transfers.remove(&partition) {
            outgoing.stop.cancel();
        }

        if let Some((_, validity)) = self.grants.remove(&partition) {
            validity.revoke();
            self.partitions_changed = true;
        }
    }

    /// The state received with the offers for these partitions. A handoff never starts a partition without its state.
    fn received_state_for(
        &self,
        owned: &[(PartitionId, Epoch)],
    ) -> Result<Vec<(PartitionId, TransferredState)>, String> {
        let find = |(partition, epoch): &(PartitionId, Epoch)| match self.received_state.get(partition) {
            Some((state_epoch, transferred)) if state_epoch == epoch => Ok((*partition, transferred.clone())),
            // No chunks were sent, because the local replica is the state.
            _ if self.parts.service.replicates() => {
                Ok((*partition, TransferredState { chunks: Vec::new(), created_at: self.parts.clock.now() }))
            }
            _ => Err(format!("this node does not have the state of partition {partition} for epoch {epoch}")),
        };

        let transferred: Result<Vec<_>, String> = owned.iter().map(find).collect();

        // With no chunks, there is nothing to restore.
        transferred.map(|states| states.into_iter().filter(|(_, transferred)| !transferred.chunks.is_empty()).collect())
    }

    fn release(&mut self, op: OpId, released: &[(PartitionId, Epoch)], reason: Release) {
        let partitions: Vec<PartitionId> = released.iter().map(|(partition, _)| *partition).collect();
        let grants = partitions
            .iter()
            .filter_map(|partition| self.grants.get(partition))
            .map(|(grant, _)| grant.clone())
            .collect();

        let hooks = Arc::clone(&self.hooks);
        let work = async move { hooks.release(grants, reason).await };
        let call = self.hooks.enqueue(&partitions, work);

        self.spawn_input(async move { Input::Hook { op, result: call.await } });
    }

    /// Streams the partition's state to a handoff target that has no in-sync replica.
    fn transfer(&mut self, partition: PartitionId, epoch: Epoch, to: &NodeId) {
        let Some((grant, _)) = self.grants.get(&partition).cloned() else {
            let result = Err("this node no longer owns the partition".to_owned().into());
            return self.send_input(Input::Transferred { partition, epoch, result });
        };

        let stop = CancellationToken::new();
        let summary = Arc::new(Mutex::new(None));
        self.transfers.insert(partition, OutgoingTransfer { stop: stop.clone(), summary: Arc::clone(&summary) });

        let bus = Arc::clone(&self.parts.bus);
        let service = Arc::clone(self.hooks.service());
        let subject = subject::node(&self.parts.ring, to);
        let stream = self.parts.chance.number();
        let clock = Arc::clone(&self.parts.clock);
        let timing = self.parts.timing.clone();
        let activity = self.transfer_activity.clone();
        let window = self.replicas.chunk_window(to);

        let work = async move {
            let sending =
                transfer::send(&*bus, &*service, &grant, &*clock, &timing, &subject, stream, &activity, &window);
            catch_panic(sending).await.map_err(StepFailure::snapshot).and_then(|result| result)
        };

        let call = self.hooks.enqueue(&[partition], stop.run_until_cancelled_owned(work));
        self.spawn_input(async move {
            let result =
                call.await.unwrap_or_else(|| Err("the transfer was cancelled".to_owned().into())).map(|completed| {
                    *summary.lock() = Some(completed);
                    completed.bytes
                });

            Input::Transferred { partition, epoch, result }
        });
    }

    /// Invites the target to claim the partition, after a state transfer or on the strength of its in-sync replica.
    fn send_offer(&self, to: &NodeId, offer: Offer) {
        if self.parts.service.replicates() && !offer.replicas.is_empty() {
            return self.send_handoff(to, offer);
        }

        let summary = self.transfers.get(&offer.partition).map(|outgoing| Arc::clone(&outgoing.summary));
        let summary = summary.and_then(|summary| *summary.lock());
        let Offer { partition, epoch, revision, from, replicas } = offer;

        let Some(TransferSummary { stream, chunks, created_at, .. }) = summary else {
            let reason = "this node no longer has a record of the transfer".to_owned();
            return self.send_input(Input::OfferRefused { partition, epoch, reason });
        };

        let age = self.parts.clock.now().since(created_at);
        let age_ms = u32::try_from(age.as_millis()).unwrap_or(u32::MAX);
        let head = OfferHead { partition, epoch, revision, from, stream, chunks, age_ms };
        let payload = if replicas.is_empty() { &[] } else { transfer::KEEPS_STATE };

        self.spawn_offer(to, Intent::Offer, partition, epoch, head, payload);
    }

    /// Offers the partition to an in-sync replica, which needs no state transfer.
    fn send_handoff(&self, to: &NodeId, offer: Offer) {
        let Offer { partition, epoch, revision, from, replicas } = offer;
        let Some(tail) = self.replicas.leader(partition, epoch).and_then(|leader| leader.tail()) else {
            let reason = "this node no longer leads the partition's replication".to_owned();
            return self.send_input(Input::OfferRefused { partition, epoch, reason });
        };

        let head = HandoffHeader { partition, epoch, revision, from, tail, replicas };
        self.spawn_offer(to, Intent::Switch, partition, epoch, head, &[]);
    }

    /// Sends an offer from a separate task, and reports a rejection to the state machine.
    fn spawn_offer(
        &self,
        to: &NodeId,
        intent: Intent,
        partition: PartitionId,
        epoch: Epoch,
        head: impl Serialize + Send + Sync + 'static,
        payload: &'static [u8],
    ) {
        let bus = Arc::clone(&self.parts.bus);
        let inputs = self.ingress.inputs.clone();
        let subject = subject::node(&self.parts.ring, to);

        self.supervisor.spawn(async move {
            if let Err(reason) = transfer::offer(&*bus, &subject, intent, &head, payload, OFFER_TIMEOUT).await {
                let _ = inputs.send(Input::OfferRefused { partition, epoch, reason }).await;
            }
        });
    }

    fn respond_to_offer(&mut self, op: OpId, result: Result<(), String>) {
        let Some(PendingOffer { reply: subject, partition, epoch, state: transferred }) = self.ingress.offers.take(op)
        else {
            return;
        };

        if result.is_ok()
            && let Some(transferred) = transferred
        {
            self.received_state.insert(partition, (epoch.next(), transferred));
        }

        let bus = Arc::clone(&self.parts.bus);
        self.supervisor.spawn(async move {
            let message = Message { subject, payload: seal_verdict(&result), ..Message::default() };
            // If the response is lost, the claim or the offer's deadline settles the offer.
            let _ = bus.reply(message).await;
        });
    }

    /// Drops the partition's local data. `known_epoch` is the latest known owner epoch.
    fn discard(&mut self, partition: PartitionId, known_epoch: Epoch) {
        self.end_grant(partition);

        if !guard::holds(Guard::DiscardAfterLoss) {
            return;
        }

        if self.parts.service.replicates() {
            return self.replicas.drop_replica(partition, known_epoch);
        }

        self.hooks.discard(&self.parts.process, partition);
    }

    /// The last step of a drain: ends the subscriptions, and waits until `peers` no longer route to this node and
    /// accepted requests have their responses. The state machine limits the wait.
    fn disconnect(&self, peers: Vec<NodeId>) {
        let subscriptions = Arc::clone(&self.subscriptions);
        let parts = Arc::clone(&self.parts);
        let epochs = self.table.epochs();
        let ingress = Arc::clone(&self.ingress);

        self.spawn_input(async move {
            subscriptions.unsubscribe_all().await;
            let peers = if guard::holds(Guard::Farewell) { peers } else { Vec::new() };
            let notifications =
                peers.iter().map(|peer| transfer::notify_leave(&*parts.bus, subject::node(&parts.ring, peer), &epochs));

            futures::future::join_all(notifications).await;
            futures::future::join(ingress.finish_queries(), ingress.server.finish_relays()).await;
            Input::LetGone
        });
    }

    /// Stops the subscriptions, rejects parked requests, and lets running requests finish.
    pub(super) async fn close(mut self) {
        self.publish_routes();
        self.gate.close();
        self.subscriptions.stop().await;
        self.ingress.server.close(SERVER_CLOSE_TIMEOUT).await;

        // Make sure that the last responses reach the NATS server before the connection closes.
        let _ = self.parts.bus.flush().await;
    }
}

/// A compare-and-set to be sent.
struct CasWrite {
    op: OpId,
    key: Key,
    expected: Revision,
    record: Record,
    timeout: Duration,
}
