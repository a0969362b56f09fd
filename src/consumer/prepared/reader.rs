//! Feeds the scheduler from a partition's JetStream consumer, and acknowledges the finished messages.
#![allow(clippy::disallowed_methods)] // Real time is fine here: these timers never decide ownership.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::durable::Durable;
use super::shared::PreparedStream;
use crate::connect::PullInbox;
use crate::consumer::checkpoint::{LaneId, lane_of};
use crate::consumer::context::PartitionContext;
use crate::consumer::jetstream::consumers::describe_pause;
use crate::consumer::jetstream::responses::ConsumerInfo;
use crate::consumer::pull::{PulledMessage, Puller};
use crate::consumer::scheduler::BUFFERED_WEIGHT_MAX;
use crate::types::unescape_bytes;

pub(super) const PULL_MESSAGES: u64 = 256;
/// A crash repeats the messages that finished within this time.
const ACK_INTERVAL: Duration = Duration::from_millis(50);
/// Only a check reveals lost acknowledgements, or that a tool such as `nats consumer next` took the last message.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

struct UnackedMessage {
    lane: LaneId,
    sequence: u64,
    consumer_sequence: u64,
}

pub(super) struct ConsumerReader<'a> {
    partition: &'a PartitionContext,
    prepared: &'a PreparedStream,
    puller: Puller<'a>,
    acks_cumulatively: bool,
    /// In stream order.
    unacked: Vec<UnackedMessage>,
    /// A sequence that was acknowledged with all earlier ones, now and at the previous periodic check.
    acked: u64,
    acked_earlier: u64,
    /// An interest stream would delete an acknowledged schedule, so the ack floor stays below the first one.
    holds_schedule: bool,
    /// This partition's part of `PreparedStream::buffered_weight`.
    counted_weight: usize,
    consumer_problem: Option<String>,
    periodic_check_at: Instant,
    next_ack_at: Instant,
}

impl Drop for ConsumerReader<'_> {
    fn drop(&mut self) {
        self.prepared.buffered_weight.fetch_sub(self.counted_weight, Ordering::Relaxed);
    }
}

impl<'a> ConsumerReader<'a> {
    pub(super) fn new(durable: &Durable<'a>, created: &ConsumerInfo, inbox: PullInbox) -> Self {
        let partition = durable.partition;
        let known_through = partition.progress().scheduler.through();

        Self {
            partition,
            prepared: durable.prepared,
            puller: Puller::new(&partition.consumer, created, inbox, PULL_MESSAGES, known_through),
            acks_cumulatively: durable.acks_cumulatively,
            unacked: Vec::new(),
            acked: 0,
            acked_earlier: 0,
            holds_schedule: false,
            counted_weight: 0,
            consumer_problem: None,
            periodic_check_at: Instant::now() + CHECK_INTERVAL,
            next_ack_at: Instant::now(),
        }
    }

    /// Reads until the scheduler needs a rewind, or fails with the reason that the consumer is unusable.
    pub(super) async fn run(mut self, durable: &mut Durable<'_>) -> Result<(), String> {
        self.partition.progress().unread = self.puller.unread;

        while !self.partition.progress().scheduler.needs_rewind() {
            if self.acks_cumulatively && !self.prepared.keeps_acked_messages.load(Ordering::Relaxed) {
                return Err("the stream's retention has changed".to_owned());
            }

            let now = Instant::now();
            if now >= self.next_ack_at && self.acknowledge().await {
                self.next_ack_at = now + ACK_INTERVAL;
            }

            if now >= self.puller.check_at || (self.puller.is_idle() && now >= self.periodic_check_at) {
                self.check(durable).await?;
            }

            if self.puller.is_idle() && self.make_room() {
                self.puller.send_pull().await;
            }

            let is_ack_delayed = !self.unacked.is_empty() && now < self.next_ack_at;
            let wake_at = if is_ack_delayed { self.next_ack_at } else { self.puller.check_at };

            tokio::select! {
                biased;
                received = self.puller.receive() => {
                    received?;
                    self.schedule_pulled();
                }
                () = self.partition.advanced.notified() => {}
                () = sleep_until(wake_at) => {}
            }
        }

        Ok(())
    }

    /// While the node has memory to spare, the partition reads past the backlog of a slow key.
    fn make_room(&mut self) -> bool {
        let scheduler = &mut self.partition.progress().scheduler;
        let total = &self.prepared.buffered_weight;

        total.fetch_add(scheduler.weight(), Ordering::Relaxed);
        total.fetch_sub(self.counted_weight, Ordering::Relaxed);
        self.counted_weight = scheduler.weight();

        let may_read_ahead = total.load(Ordering::Relaxed) < BUFFERED_WEIGHT_MAX && scheduler.has_room_for_lanes();
        may_read_ahead || scheduler.make_room()
    }

    fn schedule_pulled(&mut self) {
        let layout = &self.prepared.layout;
        let mut progress = self.partition.progress();

        for PulledMessage { mut message, consumer_sequence, bytes } in self.puller.pulled.drain(..) {
            // As with the relay, a key that is not UTF-8 becomes the empty one, which reaches no handler.
            let key = unescape_bytes(layout.key(&message.subject)).into_owned();
            message.key = String::from_utf8(key).unwrap_or_default();
            message.subject = layout.without_partition(message.subject);

            let lane = lane_of(&message.key);
            let sequence = message.sequence;

            if message.is_schedule() && !self.acks_cumulatively {
                self.holds_schedule = true;
            } else {
                self.unacked.push(UnackedMessage { lane, sequence, consumer_sequence });
            }

            if message.is_schedule() || message.is_delete_marker() {
                progress.scheduler.skip_to(sequence);
            } else {
                progress.scheduler.push(lane, sequence, bytes, message);
            }
        }

        progress.unread = self.puller.unread;
        progress.read_error = self.puller.problem.as_ref().or(self.consumer_problem.as_ref()).cloned();
        self.partition.received.notify_one();
    }

    /// Returns false if there is nothing to acknowledge.
    async fn acknowledge(&mut self) -> bool {
        let finished = self.take_finished();
        let subject = |message: &UnackedMessage| self.puller.ack_subject(message.sequence, message.consumer_sequence);
        let subjects = Vec::from_iter(finished.iter().map(subject));

        if subjects.is_empty() {
            return false;
        }

        self.partition.consumer.client.ack(subjects).await;
        true
    }

    /// Takes the messages that need an acknowledgement now.
    fn take_finished(&mut self) -> Vec<UnackedMessage> {
        let scheduler = &self.partition.progress().scheduler;
        let floor = scheduler.floor();
        let up_to_floor = self.unacked.partition_point(|message| message.sequence <= floor);

        if let Some(last) = self.unacked[..up_to_floor].last() {
            self.acked = last.sequence;
        }

        if self.acks_cumulatively {
            return Vec::from_iter(self.unacked.drain(..up_to_floor).next_back());
        }

        // The stream keeps a message until it is acknowledged, so none waits for another key.
        self.unacked.extract_if(.., |message| scheduler.is_finished(message.lane, message.sequence)).collect()
    }

    /// Updates the lag, reports missed messages, and fails if deliveries or acknowledgements were lost.
    async fn check(&mut self, durable: &mut Durable<'_>) -> Result<(), String> {
        // Recent acknowledgements may still be in flight.
        let mut expected_floor = 0;

        if Instant::now() >= self.periodic_check_at {
            self.periodic_check_at = Instant::now() + CHECK_INTERVAL;
            expected_floor = std::mem::replace(&mut self.acked_earlier, self.acked);
        }

        let stream_end = self.prepared.last_sequence.load(Ordering::Relaxed);
        let was_interrupted = !self.puller.is_idle() || self.puller.problem.is_some();

        let info = self.puller.check().await?;
        self.schedule_pulled();
        let Some(info) = info else { return Ok(()) };

        self.consumer_problem = durable.release_predecessor(&info).await.or_else(|| describe_pause(&info));
        self.puller.report_shortfall().await;

        if was_interrupted || self.puller.unread > 0 {
            durable.report_if_overtaken().await;
        } else {
            durable.active_at = info.ts.time();
            durable.record_caught_up(stream_end).await;
        }

        let floor = info.ack_floor.stream_seq;

        // The next owner would ignore such a floor, and a new consumer stores the progress instead.
        if self.acks_cumulatively && expected_floor > 0 && floor > self.acked {
            return Err("the server has moved the ack floor, as it does at a purge".to_owned());
        }

        if floor < expected_floor && !self.holds_schedule {
            return Err("acknowledgements were lost".to_owned());
        }

        // The floor cannot record this progress. The next check retries a failure.
        if floor < expected_floor {
            let _ = durable.store_progress().await;
        }

        Ok(())
    }
}
