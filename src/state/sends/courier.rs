//! Delivers the committed sends of the partitions that this node owns, and deletes them once their targets have them.
//!
//! Each pair of partitions has at most one `delivery` in flight. The next owner repeats whatever was not deleted.
//! A target that has refused a delivery is *probed* with empty ones until it accepts. Start at `Courier::run_grant`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::budget::InFlightBudget;
use super::delivery::{DeliveryOutcome, SendBatch};
use crate::service::{Grant, ServiceError};
use crate::state::data::due::AttemptQueue;
use crate::state::data::rows::{MessageId, Row};
use crate::state::data::send_limits::short_backlog_bytes;
use crate::state::data::sends::SendRow;
use crate::state::partition::durability::wait_until_durable;
use crate::state::partition::held::HeldPartition;
use crate::state::protocol::inspection::{decode, encode};
use crate::state::protocol::operation::InternalOperation;
use crate::state::turns::executor::TurnExecutor;
use crate::state::turns::store::StateSlot;
use crate::types::guard::{self, Guard};
use crate::types::{AttemptRecord, Backoff, PartitionId, Time, Version};

/// The size of a delivery, unless one send is larger.
const DELIVERY_MAX_BYTES: usize = 256 * 1024;
const IN_FLIGHT_MIN_BYTES: usize = 1024;
const IN_FLIGHT_MAX_BYTES: usize = 2 * 1024 * 1024;
/// The sends that are acknowledged within this time are deleted by one change. Under load, a shorter time would add a
/// replicated change for every few sends.
const DELETION_DELAY: Duration = Duration::from_millis(250);
const DELETIONS_PER_CHANGE_MAX: usize = 256;
/// How soon sends are looked at again while their partition cannot serve.
const RECHECK_DELAY: Duration = Duration::from_millis(50);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(10);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// The progress of one partition's deliveries, during one grant.
#[derive(Default)]
struct DeliveryProgress {
    in_flight: BTreeSet<PartitionId>,
    /// For each target, the last of its acknowledged sends that are not deleted yet.
    acknowledged: BTreeMap<PartitionId, MessageId>,
}

impl DeliveryProgress {
    /// The targets for which a delivery starts now, each with the position after which it begins.
    fn start(&mut self, held: &mut HeldPartition) -> Vec<(PartitionId, Option<MessageId>)> {
        let mut started = Vec::new();

        while let Some(target) = held.new_targets.pop_first() {
            let after = self.acknowledged.get(&target).copied();

            if held.data.sends.outgoing_to(target, after).next().is_some() && self.in_flight.insert(target) {
                started.push((target, after));
            }
        }

        started
    }
}

/// Why an attempt has not delivered its sends.
#[derive(Clone)]
enum DeliveryError {
    /// The target has responded with this reason.
    Refused(String),
    Failed(String),
}

struct DeliveryProbe {
    outcome: Result<(), DeliveryError>,
    ended_at: Time,
}

pub(in crate::state) struct Courier<'a> {
    executor: &'a TurnExecutor,
    budget: InFlightBudget,
    /// By their targets. All partitions of this node share them.
    last_probes: Vec<Mutex<Option<DeliveryProbe>>>,
}

impl<'a> Courier<'a> {
    pub(in crate::state) fn new(executor: &'a TurnExecutor) -> Self {
        let budget = InFlightBudget::new(IN_FLIGHT_MIN_BYTES, IN_FLIGHT_MAX_BYTES);
        let last_probes = executor.store.slots().map(|_| Mutex::default()).collect();

        Self { executor, budget, last_probes }
    }

    /// Never returns.
    pub(in crate::state) async fn run(&self) {
        join_all(self.executor.store.slots().map(|(_, slot)| self.run_partition(slot))).await;
    }

    async fn run_partition(&self, slot: &StateSlot) {
        loop {
            let grant = slot.next_grant(&slot.has_sends).await;
            let _ = self.run_grant(slot, &grant).await;
        }
    }

    /// Fails when the grant has ended.
    async fn run_grant(&self, slot: &StateSlot, grant: &Grant) -> Result<(), ServiceError> {
        let store = &self.executor.store;
        let mut progress = DeliveryProgress::default();
        let mut deliveries = FuturesUnordered::new();
        let mut deletion = Box::pin(sleep(DELETION_DELAY));

        {
            let held = &mut *store.owned(grant)?;
            held.new_targets.extend(held.data.sends.outgoing().keys().map(|(target, _)| target));
        }

        loop {
            let started = progress.start(&mut *store.owned(grant)?);
            deliveries.extend(started.into_iter().map(|(target, after)| self.deliver(grant, target, after)));

            tokio::select! {
                biased;
                () = &mut deletion, if !progress.acknowledged.is_empty() => self.delete(grant, &mut progress)?,
                Some(delivered) = deliveries.next() => {
                    let (target, through) = delivered?;
                    if progress.acknowledged.is_empty() {
                        deletion.set(sleep(DELETION_DELAY));
                    }

                    progress.in_flight.remove(&target);
                    progress.acknowledged.extend(through.map(|position| (target, position)));

                    if self.record_success(grant, target)? {
                        self.delete(grant, &mut progress)?;
                    }
                }
                () = slot.has_sends.notified() => {}
            }

            tokio::task::coop::consume_budget().await;
        }
    }

    /// Returns whether to delete the acknowledged sends at once. They count twice until then, which must not be the
    /// reason that a turn finds no room.
    fn record_success(&self, grant: &Grant, target: PartitionId) -> Result<bool, ServiceError> {
        let store = &self.executor.store;
        let mut held = store.owned(grant)?;

        held.failed_deliveries.remove(&target);
        held.new_targets.insert(target);

        let max_bytes = short_backlog_bytes(store.account.send_account_bytes()) / 2;
        if held.data.sends.usage().outgoing_bytes > max_bytes {
            return Ok(true);
        }

        let backlogs = store.account.backlogs();
        Ok(held.data.sends.outgoing_to(target, None).any(|(_, send)| backlogs.of(&send.to) > max_bytes))
    }

    fn delete(&self, grant: &Grant, progress: &mut DeliveryProgress) -> Result<(), ServiceError> {
        let acknowledged = std::mem::take(&mut progress.acknowledged).into_iter();
        let rows =
            Vec::from_iter(acknowledged.map(|(target, through)| Row::Send(SendRow::Delivered { target, through })));

        for part in rows.chunks(DELETIONS_PER_CHANGE_MAX) {
            self.executor.store.commit_rows(grant, part.to_vec())?;
        }

        Ok(())
    }

    /// Retries until the target has acknowledged some sends, and returns the position of the last. Returns no position
    /// if an operator has discarded them. Fails when the grant has ended.
    async fn deliver(
        &self,
        grant: &Grant,
        target: PartitionId,
        mut after: Option<MessageId>,
    ) -> Result<(PartitionId, Option<MessageId>), ServiceError> {
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        let mut queue = AttemptQueue::FirstAttempts;
        let store = &self.executor.store;
        let mut attempts = AttemptRecord::new(store.clock.now());
        let mut refused_at = None;

        loop {
            let Some((batch, version)) = self.read_batch(grant, target, after)? else {
                sleep(RECHECK_DELAY).await;
                continue;
            };

            let Some((last, send)) = batch.sends.last() else { return Ok((target, None)) };
            let attempt = async {
                if let Some(refused_at) = refused_at {
                    self.probe(grant, target, &send.to, refused_at).await?;
                }

                self.attempt(grant, &batch, version, &send.to, queue).await
            };

            let Err(error) = attempt.await else { return Ok((target, Some(*last))) };
            refused_at = matches!(error, DeliveryError::Refused(_)).then(|| store.clock.now());
            let (DeliveryError::Refused(reason) | DeliveryError::Failed(reason)) = error;

            if !guard::holds(Guard::SendsInOrder) {
                after = Some(*last);
            }

            let delay = backoff.next_delay();
            attempts.record_failure(Some(&reason), store.clock.now() + delay);
            store.owned(grant)?.failed_deliveries.insert(target, attempts.clone());

            queue = AttemptQueue::Retries;
            sleep(delay).await;
        }
    }

    /// The next sends, and the version of the partition that has them. `None` while the partition may not deliver.
    fn read_batch(
        &self,
        grant: &Grant,
        target: PartitionId,
        after: Option<MessageId>,
    ) -> Result<Option<(SendBatch, Version)>, ServiceError> {
        let store = &self.executor.store;
        let held = store.owned(grant)?;
        if held.active_grant().is_none() || held.data.is_importing() {
            return Ok(None);
        }

        let max_bytes = DELIVERY_MAX_BYTES.min(store.change_max_bytes) as u64;
        let mut sends = Vec::new();
        let mut bytes = 0;

        for (position, send) in held.data.sends.outgoing_to(target, after) {
            bytes += send.bytes();
            if bytes > max_bytes && !sends.is_empty() {
                break;
            }

            sends.push((position, Arc::clone(send)));
        }

        Ok(Some((SendBatch { source: grant.partition, unused: 0, sends }, held.data.version())))
    }

    /// Asks whether the target accepts sends again, unless another partition has asked since `refused_at`.
    async fn probe(
        &self,
        grant: &Grant,
        target: PartitionId,
        key: &str,
        refused_at: Time,
    ) -> Result<(), DeliveryError> {
        let mut last_probe = self.last_probes[target.index()].lock().await;
        if let Some(probe) = last_probe.as_ref().filter(|probe| probe.ended_at > refused_at) {
            return probe.outcome.clone();
        }

        let outcome = self.call(&SendBatch { source: grant.partition, unused: 0, sends: Vec::new() }, key).await;
        *last_probe = Some(DeliveryProbe { outcome: outcome.clone(), ended_at: self.executor.store.clock.now() });

        outcome
    }

    /// `key` is any key of the target.
    async fn attempt(
        &self,
        grant: &Grant,
        batch: &SendBatch,
        version: Version,
        key: &str,
        queue: AttemptQueue,
    ) -> Result<(), DeliveryError> {
        // A delivered send cannot be taken back, so its turn must survive even a power failure.
        if guard::holds(Guard::SendAfterSync) {
            wait_until_durable(grant, version).await.map_err(DeliveryError::Failed)?;
        }

        let bytes: u64 = batch.sends.iter().map(|(_, send)| send.bytes()).sum();
        let _permit = self.budget.acquire(queue, bytes as usize).await;

        self.call(batch, key).await
    }

    async fn call(&self, batch: &SendBatch, key: &str) -> Result<(), DeliveryError> {
        let failed = |reason: &str| DeliveryError::Failed(reason.to_owned());

        // Without this, an owner of release 0.8 refuses all sends while one of its keys is full.
        let holds_up_turns = Some(true);

        let ring = self.executor.ring().ok_or_else(|| failed("the node is starting or leaving"))?;
        let payload = encode(&(batch, holds_up_turns)).map_err(|error| failed(&error.message))?;

        let outcome: DeliveryOutcome = match ring.call(key, InternalOperation::Deliver.name(), payload).once().await {
            Ok(reply) => decode(&reply.payload).map_err(|error| failed(&error.message))?,
            Err(error) => return Err(failed(&error.to_string())),
        };

        outcome.map_err(DeliveryError::Refused)
    }
}
