//! A *feed* is one subscription to the keys of a scope. It yields the current state (the *listing*), then every change,
//! and an error once anything is missed.
//!
//! Each filter has its own consumer. For a lagging consumer with several filters, the server scans all subjects of a
//! storage block for each message, and a hundred such consumers keep it from ever catching up.
//!
//! The client's ordered consumer takes ten seconds to notice that it was deleted, so these consumers use their own
//! heartbeat interval. Recovery is left to the `watch` module. Start at `FeedSource::open`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_nats::header::{HeaderMap, HeaderName, NATS_LAST_CONSUMER, NATS_LAST_STREAM};
use async_nats::jetstream::consumer::{self, AckPolicy, DeliverPolicy, push};
use async_nats::jetstream::context::{Context, GetStreamErrorKind};
use async_nats::jetstream::response::Response;
use async_nats::jetstream::stream::ClusterInfo;
use async_nats::jetstream::{self, ErrorCode};
use async_nats::{Message, StatusCode, Subscriber};
use futures::StreamExt;
use futures::future::{try_join, try_join_all};
use futures::stream::{BoxStream, FuturesUnordered, SelectAll};
use tokio::time::Instant;

use super::listing::{ExpectedKeys, FeedListing};
use super::tail::Tail;
use super::warnings::BucketWarnings;
use super::{consumer_limit, leader};
use crate::connect::Connection;
use crate::coord::store::{Entry, Revision, WatchScope};

pub(super) const CLAIMS_FILTER: &str = "own.*";
/// Limits the creation of a feed's consumers. It is generous because each request has its own timeout. The listing may
/// take longer as long as its messages keep arriving, because starting over would add to a busy server's load.
const CREATION_TIMEOUT: Duration = Duration::from_secs(60);
/// The server deletes a consumer that has had no subscriber for this long.
const INACTIVE_THRESHOLD: Duration = Duration::from_secs(10);
/// The repeats end when the first attempt times out.
const CREATION_REPEAT_DELAY: Duration = Duration::from_millis(300);
/// Maximum number of leases watched with one consumer each. Above it, one consumer receives all leases and the client
/// filters them.
const SINGLE_LEASES_MAX: usize = 4;

/// The parameters needed to open a feed.
#[derive(Clone)]
pub(super) struct FeedSource {
    pub(super) connection: Connection,
    pub(super) jetstream: Context,
    pub(super) stream: String,
    /// Subject prefix of the bucket's keys.
    pub(super) prefix: String,
    pub(super) scope: WatchScope,
    /// Non-overlapping key filters. They may match keys outside the scope.
    pub(super) filters: Vec<String>,
    pub(super) idle_heartbeat: Duration,
    pub(super) warnings: BucketWarnings,
    /// Whether the ring has many members. The watch of `WatchScope::Ring` sets it, and all watches then reread their
    /// state less often.
    pub(super) is_large_ring: Arc<AtomicBool>,
    /// Whether this is a node that has not yet tried to lift the default limit on the bucket's consumers. The need can
    /// arise at any time, through an upgrade of the server.
    pub(super) may_lift_limit: Arc<AtomicBool>,
    /// How many consumers are requested for one filter while none has appeared. A command has no time to start again,
    /// but the nodes of a large ring would add to an overload.
    pub(super) creation_attempts_max: usize,
    /// Where the claims start. `None` lists them all.
    pub(super) tail: Option<Tail>,
}

/// Why a feed could not be opened.
#[derive(Debug)]
pub(super) enum OpenError {
    /// The bucket no longer exists.
    BucketMissing,
    /// Any error worth retrying.
    Transient(String),
}

/// A feed that has delivered its initial state.
pub(super) struct OpenedFeed {
    pub(super) feed: KvFeed,
    pub(super) idle_heartbeat: Duration,
    /// When the stream was created.
    pub(super) created: String,
    /// The stream's last revision just before the feed began.
    pub(super) head: Revision,
    /// The last write of every key in scope, delete markers included, except for the claims before `tail`.
    pub(super) listing: FeedListing,
    pub(super) tail: Option<Tail>,
    /// The number of claims in the bucket, or zero if they are not in scope.
    pub(super) stored_claims: u64,
}

/// One write.
pub(super) struct Delivery {
    pub(super) entry: Entry,
    /// The server's timestamp, which distinguishes two writes with the same revision after a rollback.
    pub(super) published_nanos: i128,
}

/// An item of a feed.
pub(super) enum FeedEvent {
    Delivery(Delivery),
    /// Nothing new and nothing missed. Carries the server's revision as of its previous heartbeat.
    Heartbeat(Revision),
}

/// Delivery progress of one consumer.
struct ConsumerProgress {
    name: String,
    /// Consumer sequence of the last message received.
    delivered: u64,
    last_received_at: Instant,
}

/// A newly created consumer and its subscription.
struct CreatedConsumer {
    messages: Subscriber,
    info: consumer::Info,
}

/// A set of ordered consumers, deleted on drop on a best-effort basis.
pub(super) struct KvFeed {
    jetstream: Context,
    connection: Connection,
    /// The messages of all consumers, each with its index in `consumers`.
    messages: SelectAll<BoxStream<'static, (usize, Message)>>,
    consumers: Vec<ConsumerProgress>,
    stream: String,
    scope: WatchScope,
    prefix_bytes: usize,
    silence_max: Duration,
}

/// Returns non-overlapping filters that cover a scope.
pub(super) fn filters(scope: &WatchScope) -> Vec<String> {
    let to_strings = |filters: &[&str]| filters.iter().map(|filter| (*filter).to_owned()).collect();
    match scope {
        // `*` matches `meta`, `config` and `plan`.
        WatchScope::Ring => to_strings(&[CLAIMS_FILTER, "member.*", "*"]),
        WatchScope::Routes => to_strings(&[CLAIMS_FILTER, "meta"]),
        WatchScope::Leases(nodes) if nodes.len() <= SINGLE_LEASES_MAX => {
            nodes.iter().map(|node| format!("lease.{node}")).collect()
        }
        WatchScope::Members => to_strings(&["member.*"]),
        WatchScope::AllLeases | WatchScope::Leases(_) => to_strings(&["lease.*"]),
    }
}

impl FeedSource {
    /// Creates new consumers and reads their listing. A consumer that is silent for `silence_max` counts as lost.
    pub(super) async fn open(&self, silence_max: Duration) -> Result<OpenedFeed, OpenError> {
        let timed_out = |_| OpenError::Transient(format!("JetStream created no consumer within {CREATION_TIMEOUT:?}"));
        let mut opened =
            tokio::time::timeout(CREATION_TIMEOUT, self.create(silence_max)).await.map_err(timed_out)??;

        opened.feed.read_listing(&mut opened.listing).await.map_err(OpenError::Transient)?;
        Ok(opened)
    }

    /// Returns a feed whose listing is still empty.
    async fn create(&self, silence_max: Duration) -> Result<OpenedFeed, OpenError> {
        if !self.connection.is_connected() {
            return Err(OpenError::Transient("not connected".to_owned()));
        }

        let stream = self.jetstream.get_stream(&self.stream).await.map_err(|error| match error.kind() {
            GetStreamErrorKind::JetStream(cause) if cause.error_code() == ErrorCode::STREAM_NOT_FOUND => {
                OpenError::BucketMissing
            }
            _ => OpenError::Transient(error.to_string()),
        })?;

        let info = stream.cached_info();
        self.warnings.check(&self.connection.server_version(), info);

        if let Some(reason) = leader::unreliable_reason(info.cluster.as_ref()) {
            return Err(OpenError::Transient(reason));
        }

        if consumer_limit::may_have_default(info) && self.may_lift_limit.swap(false, Ordering::Relaxed) {
            consumer_limit::lift_default(&self.jetstream, &self.stream).await;
        }

        let created = info.created.to_string();
        let head = Revision(info.state.last_sequence);
        let counts = try_join_all(self.filters.iter().map(|filter| self.count_keys(filter)));
        let consumers = try_join_all(self.filters.iter().map(|filter| self.create_consumer(filter)));
        let (counts, consumers) = try_join(counts, consumers).await?;
        let hosting_server = |cluster: Option<&ClusterInfo>| cluster.and_then(|cluster| cluster.leader.clone());
        let is_on_leader = |consumer: &CreatedConsumer| {
            hosting_server(info.cluster.as_ref()) == hosting_server(consumer.info.cluster.as_ref())
        };

        let claims_index = self.filters.iter().position(|filter| filter == CLAIMS_FILTER);
        let stored_claims = claims_index.map_or(0, |index| counts[index]);
        let skipped_keys = |filter| self.tail_of(filter).map_or(0, |tail| tail.older_claims);

        let expected = self.filters.iter().zip(&consumers).zip(counts).map(|((filter, consumer), keys)| ExpectedKeys {
            filter: filter.clone(),
            count: keys.saturating_sub(skipped_keys(filter)).max(consumer.info.num_pending),
            leader_revision: is_on_leader(consumer).then_some(head),
        });

        let listing = FeedListing::new(expected, head);
        let feed = self.build_feed(consumers, silence_max);

        Ok(OpenedFeed {
            feed,
            idle_heartbeat: self.idle_heartbeat,
            created,
            head,
            listing,
            tail: self.tail,
            stored_claims,
        })
    }

    fn tail_of(&self, filter: &str) -> Option<Tail> {
        self.tail.filter(|_| filter == CLAIMS_FILTER)
    }

    /// Asks the stream how many keys match `filter`. A new consumer's `num_pending` is not enough: about once in a
    /// thousand times it omits keys that are being rewritten at that moment.
    async fn count_keys(&self, filter: &str) -> Result<u64, OpenError> {
        #[derive(serde::Deserialize)]
        struct Subjects {
            total: u64,
        }

        // An offset past the last page returns the count without the names.
        let page = serde_json::json!({ "subjects_filter": format!("{}{filter}", self.prefix), "offset": i32::MAX });
        match self.jetstream.request(format!("STREAM.INFO.{}", self.stream), &page).await {
            Ok(Response::Ok(Subjects { total })) => Ok(total),
            Ok(Response::Err { error }) => Err(OpenError::Transient(error.to_string())),
            Err(error) => Err(OpenError::Transient(error.to_string())),
        }
    }

    /// A cluster puts each consumer on a random server, which this one may be unable to reach.
    async fn create_consumer(&self, filter: &str) -> Result<CreatedConsumer, OpenError> {
        let mut attempts = FuturesUnordered::new();

        loop {
            attempts.push(self.create_consumer_once(filter));

            tokio::select! {
                biased;
                Some(result) = attempts.next() => return result,
                () = tokio::time::sleep(CREATION_REPEAT_DELAY), if attempts.len() < self.creation_attempts_max => {}
            }
        }
    }

    async fn create_consumer_once(&self, filter: &str) -> Result<CreatedConsumer, OpenError> {
        let client = self.connection.client();
        let transient = |error: String| OpenError::Transient(error);
        let deliver_subject = client.new_inbox();

        // Subscribe first, so that the server sees the subscription before it delivers.
        let messages = client.subscribe(deliver_subject.clone()).await.map_err(|error| transient(error.to_string()))?;
        let deliver_policy = match self.tail_of(filter) {
            Some(tail) => DeliverPolicy::ByStartSequence { start_sequence: tail.start.0 },
            None => DeliverPolicy::LastPerSubject,
        };

        let config = push::Config {
            deliver_subject,
            deliver_policy,
            ack_policy: AckPolicy::None,
            filter_subject: format!("{}{filter}", self.prefix),
            idle_heartbeat: self.idle_heartbeat,
            inactive_threshold: INACTIVE_THRESHOLD,
            memory_storage: true,
            num_replicas: 1,
            ..push::Config::default()
        };

        let consumer = self.jetstream.create_consumer_on_stream(config, &self.stream).await;
        let consumer = consumer.map_err(|error| match consumer_limit::explain(&error, &self.stream) {
            Some(explanation) => {
                self.warnings.on_consumer_limit(&explanation);
                transient(explanation)
            }
            None => transient(error.to_string()),
        })?;

        Ok(CreatedConsumer { messages, info: consumer.cached_info().clone() })
    }

    fn build_feed(&self, created: Vec<CreatedConsumer>, silence_max: Duration) -> KvFeed {
        let mut messages = SelectAll::new();
        let mut consumers = Vec::with_capacity(created.len());
        for (index, created) in created.into_iter().enumerate() {
            messages.push(created.messages.map(move |message| (index, message)).boxed());
            consumers.push(ConsumerProgress {
                name: created.info.name,
                delivered: 0,
                last_received_at: Instant::now(),
            });
        }

        KvFeed {
            jetstream: self.jetstream.clone(),
            connection: self.connection.clone(),
            messages,
            consumers,
            stream: self.stream.clone(),
            scope: self.scope.clone(),
            prefix_bytes: self.prefix.len(),
            silence_max,
        }
    }
}

impl KvFeed {
    async fn read_listing(&mut self, listing: &mut FeedListing) -> Result<(), String> {
        while !listing.is_complete(Instant::now()) {
            match self.next_with_consumer().await? {
                // The server sends a heartbeat only when it has nothing else to send.
                (consumer, FeedEvent::Heartbeat(_)) => listing.mark_complete(consumer),
                (consumer, FeedEvent::Delivery(delivery)) => listing.add(consumer, delivery, Instant::now()),
            }
        }

        listing.retain(|key| self.scope.contains(key));
        Ok(())
    }

    /// Raises the time for which a consumer may be silent to at least `silence_max`.
    pub(super) fn tolerate_silence(&mut self, silence_max: Duration) {
        self.silence_max = self.silence_max.max(silence_max);
    }

    /// Returns the next write or heartbeat, or an error if anything was missed. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<FeedEvent, String> {
        loop {
            match self.next_with_consumer().await?.1 {
                FeedEvent::Delivery(delivery) if !self.scope.contains(&delivery.entry.key) => {}
                event => return Ok(event),
            }
        }
    }

    /// Returns the next event, in scope or not, with the index of its consumer.
    async fn next_with_consumer(&mut self) -> Result<(usize, FeedEvent), String> {
        let oldest_received_at = self.consumers.iter().map(|consumer| consumer.last_received_at).min();
        let deadline = oldest_received_at.unwrap_or_else(Instant::now) + self.silence_max;
        let (index, message) = tokio::time::timeout_at(deadline, self.messages.next())
            .await
            .map_err(|_| format!("no heartbeat for {:?}", self.silence_max))?
            .ok_or_else(|| "connection closed".to_owned())?;

        self.consumers[index].last_received_at = Instant::now();
        self.connection.record_watch_message();

        let event = match message.status {
            None => self.delivery(index, message).map(FeedEvent::Delivery),
            Some(StatusCode::IDLE_HEARTBEAT) => self.heartbeat(index, &message),
            Some(status) => Err(format!("{status} {}", message.description.unwrap_or_default())),
        };

        event.map(|event| (index, event))
    }

    fn heartbeat(&self, consumer: usize, message: &Message) -> Result<FeedEvent, String> {
        let header_number = |name: HeaderName| message.headers.as_ref()?.get_last(name)?.as_str().parse::<u64>().ok();
        let delivered = self.consumers[consumer].delivered;
        match header_number(NATS_LAST_CONSUMER) {
            Some(sent) if sent != delivered => Err(format!("only {delivered} of {sent} messages arrived")),
            // A heartbeat without a revision must not look like a lagging server.
            _ => Ok(FeedEvent::Heartbeat(header_number(NATS_LAST_STREAM).map_or(Revision(u64::MAX), Revision))),
        }
    }

    fn delivery(&mut self, consumer: usize, message: Message) -> Result<Delivery, String> {
        let message = jetstream::Message { message, context: self.jetstream.clone() };
        let info = message.info().map_err(|error| error.to_string())?;
        let delivered = &mut self.consumers[consumer].delivered;

        if info.consumer_sequence != *delivered + 1 {
            return Err(format!("message {} came after message {delivered}", info.consumer_sequence));
        }

        *delivered = info.consumer_sequence;
        let revision = Revision(info.stream_sequence);
        let published_nanos = info.published.unix_timestamp_nanos();
        let key = message.subject.get(self.prefix_bytes..).unwrap_or_default().to_owned();
        let deleted = message.headers.as_ref().is_some_and(is_delete_marker);
        let value = (!deleted).then(|| message.message.payload.clone());

        Ok(Delivery { entry: Entry { key, value, revision }, published_nanos })
    }
}

impl Drop for KvFeed {
    fn drop(&mut self) {
        // If they cannot be deleted here, the server deletes the consumers after `INACTIVE_THRESHOLD`.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };

        if !self.connection.is_connected() {
            return;
        }

        let jetstream = self.jetstream.clone();
        let stream = self.stream.clone();
        let names: Vec<String> = self.consumers.drain(..).map(|consumer| consumer.name).collect();

        runtime.spawn(async move {
            for name in names {
                if let Err(error) = jetstream.delete_consumer_from_stream(&name, &stream).await {
                    tracing::debug!(
                        %error, name,
                        "failed to delete a consumer; it will expire after its inactivity threshold"
                    );
                }
            }
        });
    }
}

/// Whether a message marks its key as deleted, purged or expired.
pub(super) fn is_delete_marker(headers: &HeaderMap) -> bool {
    let operation = headers.get("KV-Operation").is_some_and(|operation| matches!(operation.as_str(), "DEL" | "PURGE"));
    operation || headers.get("Nats-Marker-Reason").is_some()
}
