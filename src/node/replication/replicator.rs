//! The task that replicates all partitions that this node owns, over one link per peer.
//!
//! It steps the leaders that have work, sends each peer's appends together, and feeds the replies back. Full syncs run
//! in tasks of their own. Start at `Replicator::run`.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};

use super::context::ReplicationContext;
use super::disk_sync::FailingLog;
use super::flow::link::{Link, split_into_messages};
use super::flow::peers::{ReplicationLink, SLOW_ROUND_TRIP};
use super::full_sync::full_sync;
use super::leader::{LeaderHandle, LeaderStep};
use super::wire::append_bytes;
use crate::node::base::{Supervisor, catch_panic};
use crate::replica::{LeaderReport, ReplicationFailure, ReplicationRequest, ReplicationResponse, SendKind};
use crate::ring::io::{Input, OpId};
use crate::rpc::Headers;
use crate::types::{DeliveryRate, NodeId, PartitionId, Time};

/// A timer that is this late shows that the node was frozen or starved.
const STALL_MIN: Duration = Duration::from_millis(50);

/// One partition's part of a message.
struct Append {
    leader: Arc<LeaderHandle>,
    number: u64,
    request: ReplicationRequest,
    bytes: usize,
}

/// A message that has its reply, or has failed.
struct Exchange {
    peer: NodeId,
    sent_at: Time,
    /// The leader and message number of each append.
    senders: Vec<(Arc<LeaderHandle>, u64)>,
    /// One response for each sender.
    responses: Result<Vec<ReplicationResponse>, ReplicationFailure>,
}

pub(super) struct Replicator {
    context: Arc<ReplicationContext>,
    supervisor: Supervisor,
    max_message_bytes: usize,
    /// Each leader, with the time of its next step if nothing happens earlier.
    leaders: BTreeMap<PartitionId, (Arc<LeaderHandle>, Option<Time>)>,
    /// No leader's time is earlier than this.
    earliest_step: Option<Time>,
    /// The links that are not idle.
    links: BTreeMap<NodeId, Link<Arc<LeaderHandle>>>,
    in_flight: FuturesUnordered<BoxFuture<'static, Exchange>>,
    /// How fast the backlog is being replicated.
    replication_rate: DeliveryRate,
    /// Reports that the ring state machine has not received yet.
    inputs: Vec<Input>,
}

impl Replicator {
    /// Starts the task, which ends with the supervisor.
    pub(super) fn spawn(context: Arc<ReplicationContext>, supervisor: &Supervisor, max_message_bytes: usize) {
        let replicator = Self {
            context: Arc::clone(&context),
            supervisor: supervisor.clone(),
            max_message_bytes,
            leaders: BTreeMap::new(),
            earliest_step: None,
            links: BTreeMap::new(),
            in_flight: FuturesUnordered::new(),
            replication_rate: DeliveryRate::default(),
            inputs: Vec::new(),
        };

        supervisor.spawn(give_up_on_panic(context, replicator.run()));
    }

    async fn run(mut self) {
        let context = Arc::clone(&self.context);
        let mut timer = pin!(tokio::time::sleep(Duration::ZERO));
        let mut timer_at = None::<Time>;

        loop {
            let now = context.clock.now();
            if let Some(stall) = timer_at.take_if(|at| *at <= now).map(|at| now.since(at))
                && stall >= STALL_MIN
            {
                self.leaders.values().for_each(|(leader, _)| leader.discount_stall(now, stall));
            }

            self.schedule_overdue(now);
            self.end_intervals(now);

            for leader in context.steps.take() {
                self.step(leader, now);
            }

            self.send_due(now);
            context.backlog.update_limits(&mut self.replication_rate, now);

            for input in std::mem::take(&mut self.inputs) {
                let _ = context.inputs.send(input).await;
            }

            let wake_at = self.links.values().filter_map(Link::wake_at).chain(self.earliest_step).min();

            // Setting a timer may wake another thread, so one that is too early is left to fire.
            if let Some(at) = wake_at.filter(|at| timer_at.is_none_or(|timer_at| *at < timer_at)) {
                let at = at.clamp(now, now + context.clock.longest_sleep());
                timer.set(tokio::time::sleep(at.since(context.clock.now())));
                timer_at = Some(at);
            }

            tokio::select! {
                biased;
                Some(exchange) = self.in_flight.next() => {
                    self.on_reply(exchange);
                    // Peers tend to reply at the same time, and a partition then needs only one step.
                    while let Some(Some(exchange)) = self.in_flight.next().now_or_never() {
                        self.on_reply(exchange);
                    }
                }
                // Tokio runs a newly woken task next. Yield, so that the requests that are ready write first.
                () = context.steps.woken() => tokio::task::yield_now().await,
                // The timer may run ahead of the node's clock.
                () = &mut timer, if timer_at.is_some() => timer_at = timer_at.filter(|at| *at <= context.clock.now()),
            }
        }
    }

    fn schedule_overdue(&mut self, now: Time) {
        if self.earliest_step.is_some_and(|at| at <= now) {
            for (leader, step_at) in self.leaders.values_mut() {
                if step_at.take_if(|at| *at <= now).is_some() {
                    leader.schedule_step();
                }
            }

            self.earliest_step = self.leaders.values().filter_map(|(_, step_at)| *step_at).min();
        }
    }

    fn end_intervals(&mut self, now: Time) {
        for (peer, link) in &mut self.links {
            if link.end_interval(now) {
                self.context.steps.set_idle(peer);
            }
        }
    }

    /// Queues the leader on the links that it has something for, and collects its reports.
    fn step(&mut self, leader: Arc<LeaderHandle>, now: Time) {
        let partition = leader.partition();
        let epoch = leader.epoch();

        let step = leader.step(now, &self.context.peers, &mut self.links);
        let Some(LeaderStep { reports, wake_at, has_log_changed }) = step else { return self.forget(&leader) };

        if has_log_changed {
            self.context.log_budget.update(&leader, self.context.service.as_ref());
        }

        let awaits_disks = || self.context.has_state && leader.has_log();

        self.inputs.extend(reports.into_iter().filter_map(|report| match report {
            (LeaderReport::CaughtUp(node), Some(op)) if awaits_disks() => {
                self.supervisor.spawn(report_once_saved(Arc::clone(&self.context), Arc::clone(&leader), node, op));
                None
            }
            (LeaderReport::CaughtUp(node), Some(op)) => Some(Input::CaughtUp { partition, epoch, node, op }),
            (LeaderReport::Silent(node), Some(_)) => {
                let needs_full_sync = leader.member_needs_full_sync(&node);
                Some(Input::Silent { partition, epoch, node, needs_full_sync })
            }
            (LeaderReport::Heard(node), Some(_)) => Some(Input::Heard { partition, epoch, node }),
            // Without a set ID, a takeover is in progress and handles its own reports. `Stale` means that a newer
            // owner exists, and its claim will reach the state machine without any action here.
            (_, None) | (LeaderReport::Stale(_), _) => None,
        }));

        self.earliest_step = self.earliest_step.into_iter().chain(wake_at).min();
        self.leaders.insert(partition, (leader, wake_at));
    }

    /// Removes a leader whose ownership has ended, unless its successor has already taken its place.
    fn forget(&mut self, leader: &Arc<LeaderHandle>) {
        let partition = leader.partition();
        if self.leaders.get(&partition).is_some_and(|(known, _)| Arc::ptr_eq(known, leader)) {
            self.leaders.remove(&partition);
            self.context.log_budget.remove(partition, self.context.service.as_ref());
        }

        self.inputs.extend(leader.take_fatal_error().map(Input::GiveUp));
    }

    /// Starts a round on each link that may send.
    fn send_due(&mut self, now: Time) {
        let Self { context, supervisor, links, .. } = self;

        if context.backlog.is_urgent() {
            links.values_mut().for_each(Link::mark_urgent);
        }

        for (peer, link) in &mut *links {
            let mut due = link.take_due(now).into_iter();
            if due.as_slice().is_empty() {
                continue;
            }

            let peer_link = context.peers.to(peer, now);
            let mut room_bytes = peer_link.room_bytes(now);
            let mut round = Vec::new();
            while room_bytes > 0
                && let Some(leader) = due.next()
            {
                match leader.take_queued(now, peer, &context.catch_up_bytes) {
                    Some((number, SendKind::Append(request))) => {
                        let bytes = append_bytes(&request);
                        room_bytes = room_bytes.saturating_sub(bytes);
                        round.push(Append { leader, number, request, bytes });
                    }
                    Some((stream, SendKind::Copy)) => {
                        let sync = run_full_sync(Arc::clone(context), leader, peer.clone(), stream);
                        supervisor.spawn(give_up_on_panic(Arc::clone(context), sync));
                    }
                    None => {}
                }
            }

            link.defer(due);

            if round.is_empty() {
                continue;
            }

            if !link.is_busy() {
                context.steps.set_busy(peer);
            }

            link.on_sent(now);

            for appends in split_into_messages(round, self.max_message_bytes, |append| append.bytes) {
                peer_link.begin_appends(total_bytes(&appends));
                let exchange = exchange(Arc::clone(context), peer.clone(), Arc::clone(&peer_link), appends, now);
                self.in_flight.push(exchange.boxed());
            }
        }

        links.retain(|_, link| !link.is_idle());
    }

    fn on_reply(&mut self, Exchange { peer, sent_at, senders, responses }: Exchange) {
        if let Some(link) = self.links.get_mut(&peer) {
            link.on_reply(sent_at);
        }

        let now = self.context.clock.now();
        let backlog = &self.context.backlog;
        if responses.is_ok() && (now.since(sent_at) >= SLOW_ROUND_TRIP || backlog.are_links_slow()) {
            backlog.set_links_slow(self.context.peers.are_all_slow(now));
        }

        let mut responses = responses.map(Vec::into_iter);
        for (leader, number) in senders {
            let response = match &mut responses {
                Ok(responses) => responses.next().ok_or(ReplicationFailure::Timeout),
                Err(failure) => Err(failure.clone()),
            };

            leader.on_response(now, &peer, number, response);
        }
    }
}

impl Drop for Replicator {
    fn drop(&mut self) {
        self.context.steps.close();
    }
}

/// A member without a snapshot would return from a crash without data, and so count as the one bad disk.
async fn report_once_saved(context: Arc<ReplicationContext>, leader: Arc<LeaderHandle>, node: NodeId, op: OpId) {
    // The files of a service that syncs stay valid when its log fails, so a member's must lack no acknowledged write.
    let failing_log = if context.service_syncs { FailingLog::Awaited } else { FailingLog::Excused };

    // The state machine removes a learner that has died.
    if leader.wait_until_saved(&node, failing_log, || true).await {
        let input = Input::CaughtUp { partition: leader.partition(), epoch: leader.epoch(), node, op };
        let _ = context.inputs.send(input).await;
    }
}

fn total_bytes(appends: &[Append]) -> usize {
    appends.iter().map(|append| append.bytes).sum()
}

async fn exchange(
    context: Arc<ReplicationContext>,
    peer: NodeId,
    link: Arc<ReplicationLink>,
    appends: Vec<Append>,
    sent_at: Time,
) -> Exchange {
    let bytes = total_bytes(&appends);
    let mut headers = Headers::new();
    let (senders, requests): (Vec<_>, Vec<_>) = appends
        .into_iter()
        .map(|Append { leader, number, request, .. }| {
            leader.traces.add_headers(&request, &mut headers);
            let partition = leader.partition();
            ((leader, number), (partition, request))
        })
        .unzip();

    let responses = context.append(&peer, &link, requests, headers).await;
    link.end_appends(context.clock.now(), sent_at, bytes, responses.is_ok());

    Exchange { peer, sent_at, senders, responses }
}

async fn run_full_sync(context: Arc<ReplicationContext>, leader: Arc<LeaderHandle>, peer: NodeId, stream: u64) {
    if let Some(result) = leader.ended.run_until_cancelled(full_sync(&leader, &context, &peer, stream)).await {
        leader.on_full_sync_result(context.clock.now(), &peer, stream, result);
    }
}

/// Replicas would silently fall behind after a panic, so the node leaves the ring instead.
async fn give_up_on_panic(context: Arc<ReplicationContext>, task: impl Future<Output = ()> + Send) {
    if let Err(panic) = catch_panic(task).await {
        let _ = context.inputs.send(Input::GiveUp(format!("replication stopped: {panic}"))).await;
    }
}
