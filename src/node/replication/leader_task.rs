//! The replication task of one owned partition: sends the messages that are due and feeds the results back to the
//! leader.
//!
//! Start at `drive`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::{Semaphore, mpsc};

use super::absent::LogBudget;
use super::gather::WriteRate;
use super::led::{DriveStep, LeaderHandle, SendOutcome, SendResult};
use super::making::full_sync;
use super::pace::SyncRateLimiter;
use super::traces::HEADERS_MAX_BYTES;
use super::wire::{WireResponse, decode_response, encode_request};
use crate::node::events::EventSender;
use crate::replica::{Ask, Due, Failure, Report, Send, Told};
use crate::ring::Input;
use crate::rpc::subject::{self, Intent};
use crate::rpc::{Bus, Headers, RequestError};
use crate::service::Service;
use crate::types::{Clock, NodeId, PartitionId, RingName};

/// State shared by all replication tasks of a node.
pub(super) struct ReplicationContext {
    pub(super) ring: RingName,
    pub(super) bus: Arc<dyn Bus>,
    pub(super) service: Arc<dyn Service>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) inputs: mpsc::Sender<Input>,
    pub(super) events: EventSender,
    pub(super) response_timeout: Duration,
    /// Timeout for a full-sync chunk, which queues behind earlier chunks. Retrying too early makes a slow node slower.
    pub(super) chunk_timeout: Duration,
    /// Limits the number of concurrent full syncs.
    pub(super) full_sync_permits: Semaphore,
    pub(super) rate_limiter: SyncRateLimiter,
    /// Full-sync bytes that other nodes have acknowledged.
    pub(super) copied_bytes: AtomicU64,
    /// Bytes of writes sent to nodes that missed them.
    pub(super) difference_bytes: AtomicU64,
    /// Writes retained for offline nodes.
    pub(super) absent: LogBudget,
    pub(super) write_rate: WriteRate,
}

impl ReplicationContext {
    /// Sends a request to the partition's replica on another node.
    pub(super) async fn request(&self, partition: PartitionId, to: &NodeId, ask: &Ask) -> Result<Told, Failure> {
        self.request_with_timeout(partition, to, (ask, Headers::new()), self.response_timeout)
            .await
            .map(|heard| heard.response)
    }

    pub(super) async fn request_with_timeout(
        &self,
        partition: PartitionId,
        to: &NodeId,
        (ask, mut headers): (&Ask, Headers),
        timeout: Duration,
    ) -> Result<WireResponse, Failure> {
        let Ok(message) = encode_request(partition, ask, self.clock.now()) else { return Err(Failure::Timeout) };
        let subject = Intent::Copy.at(&subject::node(&self.ring, to));
        // Drop the trace headers if they could make the message too large to send.
        if !headers.is_empty() && message.len() + HEADERS_MAX_BYTES > self.bus.max_payload() {
            headers.clear();
        }
        match self.bus.request(&subject, headers, message, timeout).await {
            Ok(answer) => decode_response(&answer.payload, self.clock.now()).map_err(|error| {
                Failure::Told(Told::Refused(format!("cannot decode the response from {}: {error}", to.node)))
            }),
            Err(RequestError::NoResponders(_)) => Err(Failure::NoResponders),
            Err(RequestError::Timeout(..) | RequestError::NotSent(_)) => Err(Failure::Timeout),
        }
    }
}

/// Replicates the partition until this node's ownership ends.
pub(super) async fn drive(leader: Arc<LeaderHandle>, context: Arc<ReplicationContext>) {
    let (partition, epoch) = (leader.partition(), leader.epoch());
    let mut in_flight = FuturesUnordered::new();
    let mut ended = std::pin::pin!(leader.ended.cancelled());
    let should_linger = |writes| context.write_rate.is_busy_with(writes, context.clock.now()) && leader.may_linger();
    while let Some(DriveStep { due, reports, wake, difference_bytes, writes }) = leader.step(context.clock.now()) {
        context.difference_bytes.fetch_add(difference_bytes, Ordering::Relaxed);
        context.absent.update(&leader, context.service.as_ref());
        for (report, set) in reports {
            let input = match (report, set) {
                (Report::CaughtUp(node), Some(op)) => Input::CaughtUp { partition, epoch, node, op },
                (Report::Silent(node), Some(_)) => Input::Silent { partition, epoch, node },
                (Report::Heard(node), Some(_)) => Input::Heard { partition, epoch, node },
                // A takeover handles its own reports. After `Stale`, the newer claim will arrive without any action
                // here.
                (_, None) | (Report::Stale(_), _) => continue,
            };
            if context.inputs.send(input).await.is_err() {
                return;
            }
        }
        in_flight.extend(due.into_iter().map(|due| send_due(Arc::clone(&leader), Arc::clone(&context), due)));
        if writes > 0 && should_linger(writes) {
            linger(&leader, &context, &mut in_flight).await;
            continue;
        }
        let longest = context.clock.longest_sleep();
        let sleep = wake.map_or(longest, |at| at.since(context.clock.now())).min(longest);
        tokio::select! {
            biased;
            () = &mut ended => break,
            Some(outcome) = in_flight.next() => {
                leader.on_outcome(context.clock.now(), outcome);
                // Replicas tend to respond at the same time, so handle all ready responses in one step.
                while let Some(Some(outcome)) = in_flight.next().now_or_never() {
                    leader.on_outcome(context.clock.now(), outcome);
                }
            }
            () = leader.woken.notified() => {
                if should_linger(0) {
                    linger(&leader, &context, &mut in_flight).await;
                }
            }
            // Without a deadline, no timer is needed.
            () = tokio::time::sleep(sleep), if wake.is_some() => {}
        }
    }
    context.absent.remove(partition);
    if let Some(why) = leader.broken() {
        let _ = context.inputs.send(Input::GiveUp(why.to_owned())).await;
    }
}

/// Drives the in-flight requests while new writes accumulate for the next step.
async fn linger(
    leader: &LeaderHandle,
    context: &ReplicationContext,
    in_flight: &mut FuturesUnordered<impl Future<Output = SendOutcome>>,
) {
    let mut gathering = std::pin::pin!(leader.waiters.linger(context.clock.now()));
    loop {
        tokio::select! {
            biased;
            Some(outcome) = in_flight.next() => leader.on_outcome(context.clock.now(), outcome),
            () = &mut gathering => return,
        }
    }
}

async fn send_due(
    leader: Arc<LeaderHandle>,
    context: Arc<ReplicationContext>,
    Due { to, number, send }: Due,
) -> SendOutcome {
    let result = match send {
        Send::Append(ask) => {
            let response = context
                .request_with_timeout(
                    leader.partition(),
                    &to,
                    (&ask, leader.traces.headers(&ask)),
                    context.response_timeout,
                )
                .await;
            SendResult::Response(response.map(|response| response.response))
        }
        Send::Copy => SendResult::FullSync(full_sync(&leader, &context, &to, number).await),
    };
    SendOutcome { to, number, result }
}
