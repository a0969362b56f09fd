//! Fills the relay's window from one JetStream consumer after another.
//!
//! `identity` notices a recreated stream, `routing` finds each message's partition, and `intake` says why reading has
//! stopped.
#![allow(clippy::disallowed_methods)] // Real time is fine here: these timers never decide ownership.

mod identity;
mod intake;
mod routing;

use std::sync::atomic::Ordering;
use std::time::{Duration, UNIX_EPOCH};

use futures::{StreamExt, stream};
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until};

use super::durable::is_filtered_by_server;
use super::shared::RelayContext;
use crate::consumer::jetstream::consumers::{TOO_MANY_CONSUMERS, reason_to_keep_predecessor};
use crate::consumer::jetstream::lookup::MessageLookup;
use crate::consumer::jetstream::names::DurableId;
use crate::consumer::jetstream::responses::{
    ConsumerConfig, ConsumerInfo, ConsumerLimits, Retention, SequenceInfo, WithJson,
};
use crate::consumer::jetstream::stream::StreamInfo;
use crate::consumer::letters::format::original_of;
use crate::consumer::pull::{PulledMessage, Puller, inbox_capacity};
use crate::consumer::pull_size::SCALE_MAX;
use crate::service::BoxError;
use crate::types::{Backoff, SharedSort};
use identity::check_identity;
use intake::IntakeCheck;
use routing::route;

const PULL_MESSAGES: u64 = 2048;
const RETRY_DELAY: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// In a cluster, each update of the consumer's summary is a change of the servers' shared metadata.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(10);
/// Number of messages that are fetched by sequence at once. They share a connection with the node's requests.
const CONCURRENT_FETCHES: usize = 16;
/// After this many failures in a row, as on a very slow link, the relay reads from its oldest message instead.
const FAILED_FETCHES_MAX: u32 = 3;

pub(super) struct RelaySource<'a> {
    relay: &'a RelayContext,
    /// The name to use next. None is used twice, because a request that timed out may still be executed.
    next_id: DurableId,
    /// The configuration of the current consumer.
    config: Option<WithJson<ConsumerConfig>>,
    failed_fetches: u32,
    intake: IntakeCheck,
}

/// The state of reading from one consumer.
struct OpenConsumer<'a> {
    puller: Puller<'a>,
    id: DurableId,
    has_predecessor: bool,
    needs_acks: bool,
    /// These four are as of the consumer's creation.
    stream_settings: StreamSettings,
    rewinds: u64,
    first_wanted: u64,
    connects: u64,
    /// Schedules are never acknowledged, because the stream would then delete them.
    schedules: u64,
    /// The server's ack floor, if it lacked acknowledgements at the last check.
    suspect_floor: Option<SequenceInfo>,
}

impl<'a> RelaySource<'a> {
    pub(super) fn new(relay: &'a RelayContext) -> Self {
        Self {
            relay,
            next_id: DurableId::first_of(&relay.grant.token),
            config: None,
            failed_fetches: 0,
            intake: IntakeCheck::default(),
        }
    }

    /// Never returns.
    pub(super) async fn run(&mut self) {
        let mut backoff = Backoff::new(RETRY_DELAY, RETRY_DELAY_MAX);

        loop {
            self.wait_for_record().await;

            let error = match self.open().await {
                Ok(consumer) => {
                    backoff.reset();
                    let Err(error) = self.read(consumer).await else { continue };
                    error
                }
                Err(error) => error,
            };

            tracing::warn!(%error, "cannot read the stream; retrying with a new consumer");
            self.relay.undelivered.store(u64::MAX, Ordering::Relaxed);
            self.relay.read_problem.send_replace(Some(error.to_string()));
            sleep(backoff.next_delay()).await;
        }
    }

    /// Until the record is stored, the consumer that the next one replaces may have the only copy of it.
    async fn wait_for_record(&self) {
        let rewinds = self.relay.window().rewinds;
        self.relay.wake_recorder.notify_one();

        let mut stored = self.relay.stored.subscribe();
        let _ = stored.wait_for(|stored| stored.is_some_and(|state| state.rewinds >= rewinds)).await;
    }

    async fn open(&mut self) -> Result<OpenConsumer<'a>, BoxError> {
        let relay = self.relay;
        let context = &relay.stream.consumer;
        let consumers = relay.stream.consumers();

        let connects = relay.node.bus.connects();
        let inbox = context.client.open_inbox(inbox_capacity(PULL_MESSAGES * SCALE_MAX as u64)).await?;
        let stream = context.fetch_stream().await?;
        let mut older = self.list_older().await?;

        let is_filtered = is_filtered_by_server(&relay.stream.initial.selection.filters, &stream);
        let has_lost_consumer = older.is_empty();
        check_identity(relay, &stream, has_lost_consumer);

        if is_filtered {
            let purged_through = consumers.purged_through(&older).await?;
            self.report_removed_through(purged_through.min(stream.removed_through()), &stream);
        }

        // The new consumer would hide this loss from the next relay.
        if is_filtered && has_lost_consumer {
            self.report_dropped_backlog(&stream);
        }

        context.notes.store_missed(&context.bucket).await?;

        // A work queue forbids two consumers. An interest stream drops the messages that no consumer wants, so it
        // keeps the oldest, which all of its servers have.
        older.shared_sort_by(|a, b| b.cmp(a));
        let retained = if stream.has_interest_retention() { older.pop() } else { None };
        consumers.delete(&older).await?;

        let rewinds = relay.window().rewinds;
        let first_sequence = self.first_sequence(&stream).await?;
        relay.removal_causes.send_replace(stream.removal_causes());

        if stream.keeps_acked_messages() {
            self.fetch_exceptions(&stream, first_sequence, rewinds).await?;
        }

        let first_wanted = relay.window().next_wanted();
        let record = relay.window().to_record();
        let known_through = record.through;

        let id = self.next_id;
        self.next_id.serial += 1;
        let config = consumers.config(id, &stream, first_sequence, &record.summary());

        // If the request seems to fail, an interest stream may already hold messages for this consumer alone.
        let created = match stream.has_interest_retention() {
            true => consumers.api.create(config).await?,
            false => consumers.api.create_own(config).await?,
        };

        let current = context.fetch_stream().await?;
        if current.created != stream.created {
            return Err("the stream has just been recreated".into());
        }

        if is_filtered && has_lost_consumer {
            self.report_dropped_backlog(&current);
        }

        // Only a later check shows whether every server of a cluster has the new consumer.
        let is_replicated = stream.config.num_replicas > 1;
        if !is_replicated {
            consumers.delete(retained.as_slice()).await?;
        }

        self.config = created.described_config().cloned();
        relay.window().is_filtered = is_filtered;
        self.report_if_overtaken(&stream);

        Ok(OpenConsumer {
            puller: Puller::new(context, &created, inbox, PULL_MESSAGES, known_through),
            id,
            has_predecessor: is_replicated && retained.is_some(),
            needs_acks: !stream.keeps_acked_messages(),
            stream_settings: settings_of(&stream),
            rewinds,
            first_wanted,
            connects,
            schedules: 0,
            suspect_floor: None,
        })
    }

    /// An interest stream drops the messages that no consumer wants.
    fn report_dropped_backlog(&self, stream: &StreamInfo) {
        let through = self.relay.window().head().through;

        if stream.has_interest_retention() && stream.may_have_removed_after(through) {
            self.report_removed_through(stream.state.last_seq, stream);
        }
    }

    /// Gives the window the unfinished messages before `start`.
    async fn fetch_exceptions(&mut self, stream: &StreamInfo, start: u64, rewinds: u64) -> Result<(), BoxError> {
        let relay = self.relay;
        let lookup = MessageLookup { client: &relay.stream.consumer.client, stream };
        let exceptions = relay.window().exceptions_before(start);

        let lookup = &lookup;
        let fetch = |(sequence, is_oversized)| async move { (sequence, lookup.fetch(sequence, is_oversized).await) };
        let mut fetches = stream::iter(exceptions).map(fetch).buffered(CONCURRENT_FETCHES);

        while let Some((sequence, fetched)) = fetches.next().await {
            self.failed_fetches = if fetched.is_ok() { 0 } else { self.failed_fetches + 1 };

            let mut window = relay.window();
            if window.rewinds != rewinds {
                break;
            }

            match fetched? {
                Some(message) => window.receive(route(relay, message)?),
                None => window.skip_to(sequence),
            }

            relay.wake_server.notify_one();
            relay.wake_recorder.notify_one();
        }

        Ok(())
    }

    /// Lists the ring's consumers. Fails if a later relay has created one.
    async fn list_older(&mut self) -> Result<Vec<DurableId>, BoxError> {
        let ids = self.relay.stream.consumers().list().await?;
        self.next_id.advance_past(&ids)?;

        // Checked after the listing, so that it cannot include a consumer of a ring that has replaced this one.
        if self.relay.grant.is_current() { Ok(ids) } else { Err("this node's lease has lapsed".into()) }
    }

    /// Where the next consumer starts. Without `limits` retention, it must deliver each unfinished message, to
    /// acknowledge it. If the stream was recreated or rolled back, its new messages have lower sequences, so they are
    /// found by their time.
    async fn first_sequence(&self, stream: &StreamInfo) -> Result<u64, BoxError> {
        let newest_nanos = self.relay.window().head().newest_nanos;
        let stored_position = self.relay.stored.borrow().map_or(1, |state| state.position);

        let wanted = match stream.keeps_acked_messages() {
            true if self.failed_fetches < FAILED_FETCHES_MAX => self.relay.window().reading_start(),
            true => self.relay.window().next_wanted(),
            // An interest stream drops the earlier messages, so a stored record must have them as finished.
            false => self.relay.window().oldest_unfinished().min(stored_position),
        };

        // Reading one message again reveals a rollback that happens before the consumer exists.
        let last_read = self.relay.window().head().through.max(1);
        let wanted = wanted.min(last_read).min(stream.state.last_seq + 1);
        if stream.is_work_queue() || stream.state.last_ts.nanos() <= newest_nanos {
            return Ok(wanted);
        }

        let lookup = MessageLookup { client: &self.relay.stream.consumer.client, stream };
        match lookup.sequence_before_time(UNIX_EPOCH + Duration::from_nanos(newest_nanos + 1), wanted - 1).await {
            Err(error) if error.code == Some(TOO_MANY_CONSUMERS) => Err(format!("{error}; raise max_consumers").into()),
            before_new => Ok(before_new? + 1),
        }
    }

    /// Reads until the window needs another start, or fails with the reason that the consumer is unusable.
    async fn read(&mut self, mut consumer: OpenConsumer<'_>) -> Result<(), BoxError> {
        let relay = self.relay;
        let mut periodic_check_at = Instant::now() + CHECK_INTERVAL;
        let mut summary_at = Instant::now() + SUMMARY_INTERVAL;

        while !self.needs_new_consumer(&consumer) {
            relay.undelivered.store(consumer.puller.unread, Ordering::Relaxed);

            let now = Instant::now();
            if now >= consumer.puller.check_at || (consumer.puller.is_idle() && now >= periodic_check_at) {
                let stream = relay.stream.consumer.fetch_stream().await?;

                // A consumer takes its limits, and whether it acknowledges, from the stream's settings.
                if settings_of(&stream) != consumer.stream_settings {
                    break;
                }

                self.check(&mut consumer, &stream).await?;
                periodic_check_at = Instant::now() + CHECK_INTERVAL;
                continue;
            }

            if consumer.puller.is_idle() && now >= summary_at {
                self.write_summary().await;

                // A starting or frozen node can create a consumer late.
                if !consumer.has_predecessor {
                    self.delete_others(consumer.id).await;
                }

                summary_at = Instant::now() + SUMMARY_INTERVAL;
            }

            if consumer.puller.is_idle() && relay.window().has_room() {
                consumer.puller.send_pull().await;
            }

            let check_at = consumer.puller.check_at;
            tokio::select! {
                biased;
                received = consumer.puller.receive() => {
                    self.fill_window(&mut consumer)?;
                    received?;
                }
                () = relay.wake_source.notified() => {}
                () = sleep_until(check_at) => {}
            }
        }

        Ok(())
    }

    fn needs_new_consumer(&self, consumer: &OpenConsumer<'_>) -> bool {
        // A server that has restarted may have lost messages, and its consumer would skip their successors.
        let has_reconnected = self.relay.node.bus.connects() != consumer.connects;

        self.relay.window().rewinds != consumer.rewinds || has_reconnected
    }

    fn fill_window(&self, consumer: &mut OpenConsumer<'_>) -> Result<(), BoxError> {
        let mut window = self.relay.window();

        for PulledMessage { message, consumer_sequence, .. } in std::mem::take(&mut consumer.puller.pulled) {
            if window.rewinds != consumer.rewinds {
                break;
            }

            let is_schedule = message.is_schedule();
            consumer.schedules += u64::from(is_schedule);

            let context = &self.relay.stream.consumer;
            let ring = window.head().letter_ring(&context.ring);
            if let Some((sequence, timestamp_nanos)) = original_of(&message, ring, &context.settings.stream) {
                window.supersede(sequence, timestamp_nanos);
            }

            let mut read = route(self.relay, message)?;
            if consumer.needs_acks && !is_schedule {
                read.ack_subject = Some(consumer.puller.ack_subject(read.sequence, consumer_sequence));
            }

            window.receive(read);
        }

        self.relay.wake_server.notify_one();
        self.relay.wake_recorder.notify_one();
        Ok(())
    }

    /// Compares the stream and the consumer with the window.
    async fn check(&mut self, consumer: &mut OpenConsumer<'_>, stream: &StreamInfo) -> Result<(), BoxError> {
        let read_through = consumer.puller.last_sequence;
        let last = stream.state.last_seq;
        self.relay.removal_causes.send_replace(stream.removal_causes());

        let checked = consumer.puller.check().await;
        self.fill_window(consumer)?;
        let Some(info) = checked? else { return Ok(()) };

        if let Some(problem) = consumer.puller.problem.take() {
            return Err(problem.into());
        }

        if last < read_through {
            return Err("the stream has lost its latest messages".into());
        }

        if self.relay.window().is_filtered {
            consumer.puller.report_shortfall().await;
        }

        if consumer.puller.unread > 0 {
            self.report_if_overtaken(stream);
        }

        let obstacle = if consumer.has_predecessor { reason_to_keep_predecessor(&info) } else { None };
        if consumer.has_predecessor && obstacle.is_none() {
            consumer.has_predecessor = !self.delete_others(consumer.id).await;
        }

        let stopped = self.intake.obstacle(self.relay, &info, consumer.schedules);
        self.relay.read_problem.send_replace(describe_rollback(stream, consumer.first_wanted).or(stopped).or(obstacle));

        let is_caught_up = consumer.puller.unread == 0 && self.ends_in_gap(stream).await;
        let passed = if is_caught_up { last } else { info.delivered.stream_seq };

        let mut window = self.relay.window();
        if window.rewinds == consumer.rewinds {
            window.skip_to(passed.max(stream.removed_through()).min(last));
        }

        if window.is_filtered && consumer.puller.unread == 0 && stream.config.max_age.is_set() {
            window.set_caught_up(stream.ts.nanos());
        }

        let unacked = (window.held_count() + window.output.ack_subjects.len()) as u64 + consumer.schedules;
        check_acks(consumer, &info, unacked)
    }

    /// Whether the stream has removed all the messages that the window wants. No later one may come to reveal that, and
    /// the server's count of waiting messages is no proof.
    async fn ends_in_gap(&self, stream: &StreamInfo) -> bool {
        let wanted = self.relay.window().next_wanted();
        if self.relay.window().is_filtered || wanted > stream.state.last_seq || stream.state.num_deleted == 0 {
            return false;
        }

        let lookup = MessageLookup { client: &self.relay.stream.consumer.client, stream };
        matches!(lookup.get(json!({ "seq": wanted, "next_by_subj": ">" })).await, Ok(None))
    }

    /// Where gaps show nothing, a limit that has moved the stream's start past the relay is reason enough for an alert.
    fn report_if_overtaken(&self, stream: &StreamInfo) {
        let window = self.relay.window();
        let read_until =
            UNIX_EPOCH + Duration::from_nanos(window.head().newest_nanos.max(window.head().caught_up_nanos));
        let is_filtered = window.is_filtered;
        drop(window);

        if is_filtered && stream.may_have_discarded_since(read_until) {
            self.report_removed_through(stream.removed_through(), stream);
        }
    }

    fn report_removed_through(&self, last: u64, stream: &StreamInfo) {
        let first = self.relay.window().head().through + 1;

        if first <= last {
            let missed = format!("any selected messages among the sequences {first} to {last}");
            let detail = format!("{missed} were removed unread, {}", stream.removal_causes());
            self.relay.stream.consumer.report_missed(0, detail);
        }
    }

    /// Returns whether `current` is now the ring's only consumer.
    async fn delete_others(&mut self, current: DurableId) -> bool {
        let Ok(mut others) = self.list_older().await else { return false };
        let Some(index) = others.iter().position(|id| *id == current) else { return false };
        others.remove(index);

        self.relay.stream.consumers().delete(&others).await.is_ok()
    }

    /// After a failure, the older summary still holds.
    pub(super) async fn write_summary(&mut self) {
        let summary = self.relay.window().to_record().summary();

        if let Some(config) = &mut self.config {
            let _ = self.relay.stream.consumers().write_summary(config, &summary).await;
        }
    }

    /// Call this after the last acknowledgement.
    pub(super) async fn mark_stopped(&mut self) {
        if let Some(config) = &mut self.config
            && self.relay.window().is_filtered
        {
            let _ = self.relay.stream.consumers().mark_stopped(config).await;
        }
    }
}

/// The settings that a consumer depends on.
#[derive(PartialEq)]
struct StreamSettings {
    retention: Retention,
    consumer_limits: WithJson<ConsumerLimits>,
    allows_wider_filter: bool,
}

fn settings_of(stream: &StreamInfo) -> StreamSettings {
    StreamSettings {
        retention: stream.config.retention,
        consumer_limits: stream.config.consumer_limits.clone(),
        allows_wider_filter: stream.allows_wider_filter(),
    }
}

fn describe_rollback(stream: &StreamInfo, first_wanted: u64) -> Option<String> {
    let last = stream.state.last_seq;
    let gone = format!("any earlier messages from sequence {first_wanted} on are gone");

    (last + 1 < first_wanted)
        .then(|| format!("stream {} was recreated or rolled back to sequence {last}; {gone}", stream.name))
}

/// Fails if the server waits for more than the `unacked` messages at two checks, and its floor has not moved.
fn check_acks(consumer: &mut OpenConsumer<'_>, info: &ConsumerInfo, unacked: u64) -> Result<(), BoxError> {
    let lacks_acks = info.num_ack_pending > unacked;
    let floor = lacks_acks.then(|| info.ack_floor.clone());

    if std::mem::replace(&mut consumer.suspect_floor, floor) == consumer.suspect_floor && lacks_acks {
        return Err("acknowledgements were lost".into());
    }

    Ok(())
}
