//! The replication task of one owned partition: sends the messages that are due and feeds the results back to the
//! leader.
//!
//! Start at `drive`.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};

use super::context::ReplicationContext;
use super::full_sync::full_sync;
use super::leader::{LeaderHandle, LeaderStep, SendOutcome, SendResult};
use crate::replica::{LeaderReport, ScheduledSend, SendKind};
use crate::ring::Input;

/// Replicates the partition until this node's ownership ends.
pub(super) async fn drive(leader: Arc<LeaderHandle>, context: Arc<ReplicationContext>) {
    let (partition, epoch) = (leader.partition(), leader.epoch());
    let mut in_flight = FuturesUnordered::new();
    let mut ended = std::pin::pin!(leader.ended.cancelled());
    let should_linger =
        |writes| context.write_rate.record_and_check_busy(writes, context.clock.now()) && leader.may_linger();
    while let Some(LeaderStep { due, reports, wake_at, catch_up_bytes, writes }) = leader.step(context.clock.now()) {
        context.catch_up_bytes.fetch_add(catch_up_bytes, Ordering::Relaxed);
        context.log_budget.update(&leader, context.service.as_ref());
        for (report, set_op) in reports {
            let input = match (report, set_op) {
                (LeaderReport::CaughtUp(node), Some(op)) => Input::CaughtUp { partition, epoch, node, op },
                (LeaderReport::Silent(node), Some(_)) => Input::Silent { partition, epoch, node },
                (LeaderReport::Heard(node), Some(_)) => Input::Heard { partition, epoch, node },
                // Without a set ID, a takeover is in progress and handles its own reports. `Stale` means that a newer
                // owner exists, and its claim will reach the state machine without any action here.
                (_, None) | (LeaderReport::Stale(_), _) => continue,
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
        let max_sleep = context.clock.longest_sleep();
        let sleep = wake_at.map_or(max_sleep, |deadline| deadline.since(context.clock.now())).min(max_sleep);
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
            () = leader.wakeup.notified() => {
                if should_linger(0) {
                    linger(&leader, &context, &mut in_flight).await;
                }
            }
            // Without a deadline, no timer is needed.
            () = tokio::time::sleep(sleep), if wake_at.is_some() => {}
        }
    }
    context.log_budget.remove(partition, context.service.as_ref());
    if let Some(reason) = leader.fatal_error() {
        let _ = context.inputs.send(Input::GiveUp(reason.to_owned())).await;
    }
}

/// Drives the in-flight requests while new writes accumulate for the next step.
async fn linger(
    leader: &LeaderHandle,
    context: &ReplicationContext,
    in_flight: &mut FuturesUnordered<impl Future<Output = SendOutcome>>,
) {
    let mut lingering = std::pin::pin!(leader.waiters.linger(context.clock.now()));
    loop {
        tokio::select! {
            biased;
            Some(outcome) = in_flight.next() => leader.on_outcome(context.clock.now(), outcome),
            () = &mut lingering => return,
        }
    }
}

async fn send_due(
    leader: Arc<LeaderHandle>,
    context: Arc<ReplicationContext>,
    ScheduledSend { to, number, send }: ScheduledSend,
) -> SendOutcome {
    let result = match send {
        SendKind::Append(request) => {
            let response = context
                .request_with_timeout(
                    leader.partition(),
                    &to,
                    &request,
                    leader.traces.headers(&request),
                    context.response_timeout,
                )
                .await;
            SendResult::Response(response.map(|response| response.response))
        }
        SendKind::Copy => SendResult::FullSync(full_sync(&leader, &context, &to, number).await),
    };
    SendOutcome { to, number, result }
}
