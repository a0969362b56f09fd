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

use super::absent::Absent;
use super::gather::WriteRate;
use super::led::{Came, DriveStep, Led, Outcome};
use super::making::copy;
use super::pace::Pace;
use super::traces::HEADERS_MAX_BYTES;
use super::wire::{Heard, open_told, seal_ask};
use crate::node::events::EventSender;
use crate::replica::{Ask, Due, Failure, Report, Send, Told};
use crate::ring::Input;
use crate::rpc::subject::{self, Intent};
use crate::rpc::{Bus, Headers, RequestError};
use crate::service::Service;
use crate::types::{Clock, NodeId, PartitionId, RingName};

/// State shared by all replication tasks of a node.
pub(super) struct Tools {
    pub(super) ring: RingName,
    pub(super) bus: Arc<dyn Bus>,
    pub(super) service: Arc<dyn Service>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) inputs: mpsc::Sender<Input>,
    pub(super) events: EventSender,
    pub(super) answer_timeout: Duration,
    /// Timeout for a full-sync chunk, which queues behind earlier chunks. Retrying too early makes a slow node slower.
    pub(super) part_timeout: Duration,
    /// Limits the number of concurrent full syncs.
    pub(super) copying: Semaphore,
    pub(super) pace: Pace,
    /// Full-sync bytes that other nodes have acknowledged.
    pub(super) copied_bytes: AtomicU64,
    /// Bytes of writes sent to nodes that missed them.
    pub(super) difference_bytes: AtomicU64,
    /// Writes retained for offline nodes.
    pub(super) absent: Absent,
    pub(super) write_rate: WriteRate,
}

impl Tools {
    /// Sends a request to the partition's replica on another node.
    pub(super) async fn ask(&self, partition: PartitionId, to: &NodeId, ask: &Ask) -> Result<Told, Failure> {
        self.ask_within(partition, to, (ask, Headers::new()), self.answer_timeout).await.map(|heard| heard.told)
    }

    pub(super) async fn ask_within(
        &self,
        partition: PartitionId,
        to: &NodeId,
        (ask, mut headers): (&Ask, Headers),
        timeout: Duration,
    ) -> Result<Heard, Failure> {
        let Ok(message) = seal_ask(partition, ask, self.clock.now()) else { return Err(Failure::Timeout) };
        let subject = Intent::Copy.at(&subject::node(&self.ring, to));
        // Drop the trace headers if they could make the message too large to send.
        if !headers.is_empty() && message.len() + HEADERS_MAX_BYTES > self.bus.max_payload() {
            headers.clear();
        }
        match self.bus.request(&subject, headers, message, timeout).await {
            Ok(answer) => open_told(&answer.payload, self.clock.now()).map_err(|error| {
                Failure::Told(Told::Refused(format!("cannot decode the response from {}: {error}", to.node)))
            }),
            Err(RequestError::NoResponders(_)) => Err(Failure::NoResponders),
            Err(RequestError::Timeout(..) | RequestError::NotSent(_)) => Err(Failure::Timeout),
        }
    }
}

/// Replicates the partition until this node's ownership ends.
pub(super) async fn drive(led: Arc<Led>, tools: Arc<Tools>) {
    let (partition, epoch) = (led.partition(), led.epoch());
    let mut under_way = FuturesUnordered::new();
    let mut ended = std::pin::pin!(led.ended.cancelled());
    let gathers = |writes| tools.write_rate.is_busy_with(writes, tools.clock.now()) && led.may_gather();
    while let Some(DriveStep { due, reports, wake, difference_bytes, writes }) = led.turn(tools.clock.now()) {
        tools.difference_bytes.fetch_add(difference_bytes, Ordering::Relaxed);
        tools.absent.weigh(&led, tools.service.as_ref());
        for (report, set) in reports {
            let input = match (report, set) {
                (Report::CaughtUp(node), Some(op)) => Input::CaughtUp { partition, epoch, node, op },
                (Report::Silent(node), Some(_)) => Input::Silent { partition, epoch, node },
                (Report::Heard(node), Some(_)) => Input::Heard { partition, epoch, node },
                // A takeover handles its own reports. After `Stale`, the newer claim will arrive without any action
                // here.
                (_, None) | (Report::Stale(_), _) => continue,
            };
            if tools.inputs.send(input).await.is_err() {
                return;
            }
        }
        under_way.extend(due.into_iter().map(|due| carry_out(Arc::clone(&led), Arc::clone(&tools), due)));
        if writes > 0 && gathers(writes) {
            gather(&led, &tools, &mut under_way).await;
            continue;
        }
        let longest = tools.clock.longest_sleep();
        let sleep = wake.map_or(longest, |at| at.since(tools.clock.now())).min(longest);
        tokio::select! {
            biased;
            () = &mut ended => break,
            Some(outcome) = under_way.next() => {
                led.came(tools.clock.now(), outcome);
                // Replicas tend to respond at the same time, so handle all ready responses in one step.
                while let Some(Some(outcome)) = under_way.next().now_or_never() {
                    led.came(tools.clock.now(), outcome);
                }
            }
            () = led.woken.notified() => {
                if gathers(0) {
                    gather(&led, &tools, &mut under_way).await;
                }
            }
            // Without a deadline, no timer is needed.
            () = tokio::time::sleep(sleep), if wake.is_some() => {}
        }
    }
    tools.absent.end(partition);
    if let Some(why) = led.broken() {
        let _ = tools.inputs.send(Input::GiveUp(why.to_owned())).await;
    }
}

/// Drives the in-flight requests while new writes accumulate for the next step.
async fn gather(led: &Led, tools: &Tools, under_way: &mut FuturesUnordered<impl Future<Output = Outcome>>) {
    let mut gathering = std::pin::pin!(led.urgency.gather(tools.clock.now()));
    loop {
        tokio::select! {
            biased;
            Some(outcome) = under_way.next() => led.came(tools.clock.now(), outcome),
            () = &mut gathering => return,
        }
    }
}

async fn carry_out(led: Arc<Led>, tools: Arc<Tools>, Due { to, number, send }: Due) -> Outcome {
    let came = match send {
        Send::Append(ask) => {
            let heard =
                tools.ask_within(led.partition(), &to, (&ask, led.traces.headers(&ask)), tools.answer_timeout).await;
            Came::Answer(heard.map(|heard| heard.told))
        }
        Send::Copy => Came::Copied(copy(&led, &tools, &to, number).await),
    };
    Outcome { to, number, came }
}
