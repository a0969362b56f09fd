//! Fetches the messages of all of a node's partitions from the relay, and reports their positions, with one request at
//! a time.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::cursor::FetchCursor;
use super::position::{StreamCut, StreamPosition};
use super::shared::{FetchResult, RELAY_PARTITION, RelayedStream, StartedNode};
use super::wire::{FetchOutcome, FetchRequest, FetchResponse, RelayRequest, fetch_subject};
use crate::consumer::context::PartitionContext;
use crate::rpc::{Message, RequestError};
use crate::service::BoxError;
use crate::types::{Backoff, BinaryError, CollectByInsertion, PartitionId};

/// The timeout doubles after each one, because a late response is usually queued on a slow link.
const TIMEOUT_MIN: Duration = Duration::from_secs(3);
const TIMEOUT_MAX: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Lets the reports of several partitions share a request.
const REPORT_DELAY: Duration = Duration::from_millis(2);
/// How often a waiting fetch looks for room in a partition that had none.
const ROOM_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Further positions wait for the next request.
const REPORTED_LANES_MAX: usize = 2048;

/// A partition that is being fetched for, until it stops or restarts.
pub(super) struct FetchedPartition {
    context: Arc<PartitionContext>,
    cursor: Mutex<FetchCursor>,
    /// Cancelled at a handoff, or when `cuts` is set.
    pub(super) stop: CancellationToken,
    pub(super) cuts: OnceLock<Vec<StreamCut>>,
}

impl FetchedPartition {
    /// Lock it before the partition's progress.
    pub(super) fn cursor(&self) -> MutexGuard<'_, FetchCursor> {
        self.cursor.lock()
    }

    pub(super) fn next_position(&self) -> Option<StreamPosition> {
        self.cursor().next_position(&self.context.progress().scheduler)
    }

    fn has_room(&self) -> bool {
        !self.stop.is_cancelled() && self.context.progress().scheduler.has_room_for_lanes()
    }

    /// Drops the waiting messages. Once the running ones have ended, the partition fetches from its position again.
    fn restart(&self, cuts: Vec<StreamCut>) {
        let _ = self.cuts.set(cuts);
        self.stop.cancel();
    }

    fn accept(&self, outcome: FetchOutcome, response: &FetchResponse) -> Result<(), BinaryError> {
        match outcome {
            FetchOutcome::Messages { .. } if self.stop.is_cancelled() => {}
            FetchOutcome::Messages { pieces, through } => {
                let has_messages = !pieces.is_empty();
                self.cursor().accept(&mut self.context.progress().scheduler, pieces, through, response.newest_nanos)?;

                if has_messages {
                    self.context.received.notify_one();
                }
            }
            FetchOutcome::SendPosition => self.cursor().needs_report = true,
            FetchOutcome::Restart => self.restart(response.cuts.clone()),
        }

        Ok(())
    }
}

type FetchedPartitions = BTreeMap<PartitionId, Arc<FetchedPartition>>;

pub(in crate::consumer) struct Fetcher {
    pub(in crate::consumer) stream: Arc<RelayedStream>,
    partitions: Mutex<BTreeMap<PartitionId, Weak<FetchedPartition>>>,
    /// Of the relay that has responded last.
    relay_epoch: AtomicU64,
    has_news: Notify,
    /// Why the last fetch has failed.
    pub(in crate::consumer) problem: watch::Sender<Option<String>>,
}

impl Fetcher {
    pub(in crate::consumer) fn new(stream: RelayedStream) -> Self {
        let stream = Arc::new(stream);
        Self {
            stream,
            partitions: Mutex::default(),
            relay_epoch: AtomicU64::new(0),
            has_news: Notify::new(),
            problem: watch::Sender::default(),
        }
    }

    /// Fetches the partition's messages after `position`, until the result is dropped.
    pub(super) fn add(&self, context: &Arc<PartitionContext>, position: StreamPosition) -> Arc<FetchedPartition> {
        let grant = &context.grant;
        context.progress().scheduler.restart(&position.checkpoint);

        let partition = Arc::new(FetchedPartition {
            context: Arc::clone(context),
            cursor: Mutex::new(FetchCursor::new(grant.partition, grant.epoch().get(), position)),
            stop: context.stopping.child_token(),
            cuts: OnceLock::new(),
        });

        let mut partitions = self.partitions.lock();
        partitions.insert(grant.partition, Arc::downgrade(&partition));
        self.has_news.notify_one();

        partition
    }

    pub(super) fn publish(&self, partition: &FetchedPartition, position: StreamPosition) {
        partition.cursor().publish(position);
        self.has_news.notify_one();
    }

    fn active_partitions(&self) -> FetchedPartitions {
        let partitions = self.partitions.lock();
        let live = partitions.iter().filter_map(|(id, partition)| Some((*id, partition.upgrade()?)));

        live.filter(|(_, partition)| partition.cuts.get().is_none() && partition.context.grant.is_current())
            .collect_by_insertion()
    }

    /// Never returns.
    pub(in crate::consumer) async fn run(&self) {
        let node = self.stream.node().await;
        let mut limit = TIMEOUT_MIN;

        for round in 0..=usize::MAX {
            let partitions = self.active_partitions();
            if partitions.is_empty() {
                self.problem.send_replace(None);

                // A grant does not notify its holder when it is current again.
                let _ = timeout(RETRY_DELAY, self.has_news.notified()).await;
                continue;
            }

            let Err(error) = self.fetch(&node, &partitions, round, limit).await else {
                self.problem.send_replace(None);
                limit = TIMEOUT_MIN.max(limit - limit / 32);

                // The handlers make room for the next request.
                tokio::task::yield_now().await;
                continue;
            };

            if let Some(RequestError::Timeout(..)) = error.downcast_ref() {
                limit = Backoff::new(TIMEOUT_MIN, TIMEOUT_MAX).delay_following(limit);
            }

            partitions.values().for_each(|partition| partition.cursor().needs_report = true);
            self.problem.send_replace(Some(format!("cannot fetch messages from the owner of partition 0: {error}")));
            sleep(RETRY_DELAY).await;
        }
    }

    async fn fetch(
        &self,
        node: &StartedNode,
        partitions: &FetchedPartitions,
        round: usize,
        limit: Duration,
    ) -> Result<(), BoxError> {
        let request = self.request(node, partitions, round);
        let without_room = request.partitions.iter().filter(|fetch| !fetch.has_room);
        let without_room = Vec::from_iter(without_room.map(|fetch| &*partitions[&fetch.partition]));

        let mut response = tokio::select! {
            biased;
            response = self.send(node, request, limit) => response?,
            () = relay_changed(node) => return Err("the relay or the connection has changed".into()),
            never = self.interrupt_on_news(node, &without_room) => match never {},
        };

        self.relay_epoch.store(response.relay_epoch, Ordering::Relaxed);
        self.stream.consumer.is_paused.store(response.is_paused, Ordering::Relaxed);

        for (id, outcome) in std::mem::take(&mut response.outcomes) {
            partitions.get(&id).ok_or("the response is for another partition")?.accept(outcome, &response)?;
        }

        // A paused relay passes on no messages, so none starts.
        if response.is_paused {
            let busy = partitions.values().filter(|partition| partition.context.progress().scheduler.backlog() > 0);
            busy.for_each(|partition| partition.restart(Vec::new()));
        }

        Ok(())
    }

    /// Each round begins with another partition, because the first ones may use up the request or the response.
    fn request(&self, node: &StartedNode, partitions: &FetchedPartitions, round: usize) -> FetchRequest {
        let mut fetches = Vec::new();
        let mut reported_lanes = 0;

        for partition in partitions.values().cycle().skip(round % partitions.len()).take(partitions.len()) {
            let may_report = reported_lanes < REPORTED_LANES_MAX;
            let mut fetch = partition.cursor().request(&partition.context.progress().scheduler, may_report);
            fetch.has_room &= !partition.stop.is_cancelled();

            reported_lanes += fetch.position.as_ref().map_or(0, |position| 2 + position.checkpoint.behind.len());
            fetches.push(fetch);
        }

        if reported_lanes >= REPORTED_LANES_MAX {
            self.has_news.notify_one();
        }

        FetchRequest {
            node: node.name.clone(),
            selection: self.stream.initial.selection.clone(),
            relay_epoch: self.relay_epoch.load(Ordering::Relaxed),
            is_paused: self.stream.consumer.is_paused.load(Ordering::Relaxed),
            partitions: fetches,
        }
    }

    async fn send(
        &self,
        node: &StartedNode,
        request: FetchRequest,
        limit: Duration,
    ) -> Result<FetchResponse, BoxError> {
        let request = RelayRequest::Fetch(request);

        let result: FetchResult = match self.stream.local_relay() {
            Some(relay) => timeout(limit, relay.submit(request)).await??,
            None => {
                let subject = fetch_subject(&self.stream.consumer.ring);
                let response =
                    node.bus.request(&subject, Vec::new(), postcard::to_vec(&request)?.into(), limit).await?;

                postcard::from_bytes(&response.payload).map_err(BinaryError::from)?
            }
        };

        Ok(result?)
    }

    /// Ends the relay's wait when there is something to report. A second request could get the same messages twice.
    async fn interrupt_on_news(
        &self,
        node: &StartedNode,
        without_room: &[&FetchedPartition],
    ) -> std::convert::Infallible {
        let has_room = async {
            while !without_room.iter().any(|partition| partition.has_room()) {
                sleep(ROOM_POLL_INTERVAL).await;
            }
        };

        tokio::select! {
            biased;
            () = self.has_news.notified() => sleep(REPORT_DELAY).await,
            () = has_room, if !without_room.is_empty() => {}
        }

        let request = RelayRequest::Interrupt { node: node.name.clone() };
        if let Some(relay) = self.stream.local_relay() {
            drop(relay.submit(request));
        } else if let Ok(payload) = postcard::to_vec(&request) {
            let subject = fetch_subject(&self.stream.consumer.ring);
            let _ = node.bus.publish(Message { subject, payload: payload.into(), ..Message::default() }).await;
        }

        std::future::pending().await
    }
}

/// Returns when a request that is sent now can no longer get a response.
async fn relay_changed(node: &StartedNode) {
    let relay_epoch = || Some(node.ring.upgrade()?.route(RELAY_PARTITION)?.epoch);
    let epoch = relay_epoch();
    let connects = node.bus.connects();

    while relay_epoch() == epoch && node.bus.connects() == connects {
        sleep(RETRY_DELAY).await;
    }
}
