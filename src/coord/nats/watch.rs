//! A watch that outlives its consumers, turning successive feeds into one stream of [`WatchItem`]s.
//!
//! A new feed is opened after a reconnect, after a missed message, when the feed's server lags, and periodically. A
//! working feed keeps running until its replacement is ready, so a relist delays no changes. Each new listing is
//! compared with the state seen so far, and a rollback or a recreated bucket ends the watch. Start at `run`.
//!
//! A *feed* is one set of JetStream consumers. It delivers the current state (its *listing*) and then every change. A
//! *relist* is the periodic replacement of a working feed, which reads the whole state again. Other new feeds may list
//! only the newest claims (see `tail`).

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::backoff::WatchBackoff;
use super::feed::{Delivery, FeedEvent, FeedSource, KvFeed, OpenError, OpenedFeed};
use super::tail::Tail;
use crate::coord::store::{Position, Revision, StoreError, WatchItem, WatchScope, WatchStream};
use crate::types::{SharedSort, spawn_boxed};

/// Capacity of the channel to the reader. The feed blocks when it is full.
const ITEMS_MAX: usize = 256;
/// Consecutive observations needed to confirm a rollback. A new leader or a lagging server may briefly appear rolled
/// back.
const ROLLBACK_CONFIRMATIONS: u32 = 4;
/// Number of heartbeats for which a feed's server may lag. A feed may be on any replica of the bucket, and one that was
/// isolated can take ten seconds or more to catch up while still sending heartbeats.
const HEARTBEATS_BEHIND_MAX: u32 = 3;
/// The key whose revision and timestamp show whether the bucket is still the same one or was recreated.
const META: &str = "meta";
const MEMBER_PREFIX: &str = "member.";
/// The time between relists is one `relist_every` for each this many keys in the scope, rounded up.
const KEYS_PER_RELIST_INTERVAL: usize = 256;
/// From this many members, relists and the heartbeats of the `WatchScope::Ring` watch slow down by
/// `LARGE_RING_SLOWDOWN`, since they are most of an idle ring's server load. Feeds of other scopes, and feeds that
/// replace a lost one, keep the normal heartbeat. The watch tolerates the longer silence with either heartbeat: a busy
/// node that wrongly gives up its feed makes the server send it every claim again.
const LARGE_RING_MEMBERS: usize = 64;
const LARGE_RING_SLOWDOWN: u32 = 3;
/// Consumers requested per filter to replace a lost feed. If one of three servers is unreachable, a single attempt for
/// each of three filters fails 70% of the time, and the reader sees no changes meanwhile.
const RECOVERY_ATTEMPTS_MAX: usize = 4;
/// How long a caller waits for a first listing that keeps making progress. An overloaded server can take a minute.
const FIRST_OPEN_TIMEOUT: Duration = Duration::from_mins(5);
/// Delay before rechecking a suspected rollback.
const ROLLBACK_RECHECK_PAUSE: Duration = Duration::from_millis(400);

/// Timing of a watch.
#[derive(Debug, Clone, Copy)]
pub struct WatchTuning {
    /// Interval of the server's idle heartbeats. A consumer is replaced after three are missed, or more if one was
    /// replaced recently.
    pub idle_heartbeat: Duration,
    /// Interval at which the whole state is read again, plus up to 25% jitter. Multiplied by the number of keys divided
    /// by 256, rounded up, and by three in a ring of 64 or more members.
    pub relist_every: Duration,
}

impl Default for WatchTuning {
    fn default() -> Self {
        Self { idle_heartbeat: Duration::from_millis(500), relist_every: Duration::from_secs(30) }
    }
}

type PendingOpen = BoxFuture<'static, Result<OpenedFeed, OpenError>>;

struct KvWatch {
    source: FeedSource,
    tuning: WatchTuning,
    items: mpsc::Sender<WatchItem>,
    /// The stream's creation time, as of the current feed.
    created: String,
    /// The last write seen for each key, with its server timestamp.
    seen: HashMap<String, Delivery>,
    /// The highest revision seen on this watch or on any other that shares the position.
    position: Position,
    /// The value of `position` when the pending open began.
    position_at_open: Revision,
    /// Heartbeat interval of the current feed.
    idle_heartbeat: Duration,
    lag: LagTracker,
    backoff: WatchBackoff,
    /// Consecutive opens that suggested a rollback or a deleted bucket.
    suspicions: u32,
    /// Set from a tail that could not be confirmed until a feed is adopted.
    needs_full_listing: bool,
    /// `None` from the loss of a feed until its replacement is adopted.
    feed: Option<KvFeed>,
}

/// The reader was dropped or the store was reset, so the watch ends.
struct WatchEnded;

/// Opens the first feed, then continues in a task that ends when the stream is dropped.
pub(super) async fn start(
    source: FeedSource,
    tuning: WatchTuning,
    position: Position,
) -> Result<WatchStream, StoreError> {
    let position_at_open = position.get();
    let backoff = WatchBackoff::new(tuning.idle_heartbeat);

    let opened = tokio::time::timeout(FIRST_OPEN_TIMEOUT, open(&source, backoff.silence_max())).await;
    let opened = opened.unwrap_or_else(|_| Err(OpenError::Transient(format!("not listed in {FIRST_OPEN_TIMEOUT:?}"))));
    let opened = opened.map_err(|error| StoreError(format!("watch of '{}': {}", source.stream, describe(&error))))?;
    let (items, reader) = mpsc::channel(ITEMS_MAX);

    let watch = KvWatch {
        source,
        tuning,
        items,
        created: opened.created.clone(),
        seen: HashMap::new(),
        position,
        position_at_open,
        idle_heartbeat: opened.idle_heartbeat,
        lag: LagTracker::default(),
        backoff,
        suspicions: 0,
        needs_full_listing: false,
        feed: None,
    };

    // Dropping the stream closes the channel, which ends the task.
    spawn_boxed(watch.run(opened));
    Ok(Box::pin(futures::stream::unfold(
        reader,
        |mut reader| async move { reader.recv().await.map(|item| (item, reader)) },
    )))
}

async fn open(source: &FeedSource, silence_max: Duration) -> Result<OpenedFeed, OpenError> {
    source.open(silence_max).await.inspect_err(|_| source.connection.record_bucket_failure())
}

fn describe(error: &OpenError) -> String {
    match error {
        OpenError::BucketMissing => "the bucket does not exist".to_owned(),
        OpenError::Transient(reason) => reason.clone(),
    }
}

impl KvWatch {
    async fn run(mut self, first: OpenedFeed) {
        let mut connected = self.source.connection.connected();
        connected.mark_unchanged();

        let mut opening: Option<PendingOpen> = Some(futures::future::ready(Ok(first)).boxed());
        let mut listing = LastListing::now();

        loop {
            let silence_max = self.silence_max();
            if self.is_large_ring_watch()
                && let Some(feed) = self.feed.as_mut()
            {
                feed.tolerate_silence(silence_max);
            }

            // The state can grow a hundredfold while a ring starts, when relists by all nodes would overload the server.
            let relist_at = listing.next_at(self.tuning.relist_every * self.slowdown(), self.seen.len());

            tokio::select! {
                () = self.items.closed() => return,
                event = next_event(&mut self.feed) => match self.handle_event(event).await {
                    Err(WatchEnded) => return,
                    Ok(None) => {}
                    Ok(Some(reason)) => {
                        self.feed = None;
                        self.source.connection.record_bucket_failure();
                        if self.send(WatchItem::Gap(reason)).await.is_err() { return }
                        let pause = self.backoff.record_loss(Instant::now());
                        opening = Some(self.open(pause));
                    }
                },
                opened = pending_open(&mut opening) => {
                    opening = None;
                    match self.finish_open(opened).await {
                        Err(WatchEnded) => return,
                        Ok(OpenOutcome::Adopted(new)) => self.feed = Some(*new),
                        Ok(OpenOutcome::RetryAfter(pause)) => opening = Some(self.open(pause)),
                    }

                    // A tail counts too, or every relist that became due during an outage would start at its end.
                    listing = LastListing::now();
                }
                changed = connected.changed() => {
                    if changed.is_err() { return }
                    if *connected.borrow_and_update() {
                        opening = Some(self.open(Duration::ZERO));
                    }
                }
                () = tokio::time::sleep_until(relist_at), if opening.is_none() => {
                    opening = Some(self.open_with(Duration::ZERO, self.heartbeat_slowdown(), None));
                }
            }
        }
    }

    /// Updates `is_large_ring` for all watches, if this is the one that sees the members.
    fn count_members(&self) {
        if self.source.scope == WatchScope::Ring {
            let members = self.seen.keys().filter(|key| key.starts_with(MEMBER_PREFIX)).count();
            self.source.is_large_ring.store(members >= LARGE_RING_MEMBERS, Ordering::Relaxed);
        }
    }

    fn is_large_ring_watch(&self) -> bool {
        self.source.scope == WatchScope::Ring && self.source.is_large_ring.load(Ordering::Relaxed)
    }

    fn heartbeat_slowdown(&self) -> u32 {
        if self.is_large_ring_watch() { LARGE_RING_SLOWDOWN } else { 1 }
    }

    /// How long a consumer may be silent, also during its listing.
    fn silence_max(&self) -> Duration {
        self.backoff.silence_max() * self.heartbeat_slowdown()
    }

    fn creation_attempts_max(&self) -> usize {
        let is_large_ring = self.source.is_large_ring.load(Ordering::Relaxed);
        let is_urgent = self.feed.is_none() && self.source.connection.is_clustered() && !is_large_ring;

        self.source.creation_attempts_max.max(if is_urgent { RECOVERY_ATTEMPTS_MAX } else { 1 })
    }

    /// The factor by which relists slow down.
    fn slowdown(&self) -> u32 {
        if self.source.is_large_ring.load(Ordering::Relaxed) { LARGE_RING_SLOWDOWN } else { 1 }
    }

    /// Handles a feed event. Returns a reason if the feed must be replaced.
    async fn handle_event(&mut self, event: Result<FeedEvent, String>) -> Result<Option<String>, WatchEnded> {
        match event {
            Ok(FeedEvent::Delivery(delivery)) => self.forward(delivery).await.map(|()| None),
            Ok(FeedEvent::Heartbeat(server_revision)) => {
                let now = Instant::now();
                let max_lag = self.idle_heartbeat * HEARTBEATS_BEHIND_MAX;
                let due = self.lag.due(now, self.position.get(), max_lag).filter(|due| server_revision < *due);

                let describe_lag = |due: Revision| {
                    format!(
                        "the server for this watch is lagging: it is at revision {}, but {} was written long ago",
                        server_revision.0, due.0
                    )
                };

                Ok(due.map(describe_lag))
            }
            Err(reason) => Ok(Some(reason)),
        }
    }

    fn open(&mut self, pause: Duration) -> PendingOpen {
        let tail = if self.needs_full_listing { None } else { Tail::of(&self.seen) };
        self.open_with(pause, 1, tail)
    }

    /// Opens a feed after `pause`, with its heartbeat interval multiplied by `slowdown`.
    fn open_with(&mut self, pause: Duration, slowdown: u32, tail: Option<Tail>) -> PendingOpen {
        self.position_at_open = self.position.get();
        let source = FeedSource {
            idle_heartbeat: self.source.idle_heartbeat * slowdown,
            creation_attempts_max: self.creation_attempts_max(),
            tail,
            ..self.source.clone()
        };
        let silence_max = self.silence_max();

        async move {
            tokio::time::sleep(pause).await;
            open(&source, silence_max).await
        }
        .boxed()
    }

    /// Adopts the new feed, schedules a retry, or ends the watch.
    async fn finish_open(&mut self, opened: Result<OpenedFeed, OpenError>) -> Result<OpenOutcome, WatchEnded> {
        let reset = match opened {
            Ok(opened) if !self.is_tail_confirmed(&opened) => {
                self.needs_full_listing = true;
                return Ok(OpenOutcome::RetryAfter(Duration::ZERO));
            }
            Ok(opened) if self.creation_time_changed(&opened) && !self.seen.contains_key(META) => {
                // Without `meta`, this watch cannot tell whether the bucket is new, so it ends with a gap. The caller
                // checks the bucket's identity before it opens the next watch.
                self.send(WatchItem::Gap("the stream's creation time changed".to_owned())).await?;
                return Err(WatchEnded);
            }
            Ok(opened) => match self.detect_reset(&opened) {
                None => {
                    self.backoff.record_open(Instant::now());
                    self.suspicions = 0;
                    return self.adopt(opened).await.map(|feed| OpenOutcome::Adopted(Box::new(feed)));
                }
                Some(reason) => reason,
            },
            Err(OpenError::BucketMissing) => "the bucket no longer exists".to_owned(),
            Err(OpenError::Transient(reason)) => {
                tracing::debug!(reason, stream = self.source.stream, "watch not opened yet");
                return Ok(OpenOutcome::RetryAfter(self.backoff.record_failed_open()));
            }
        };

        self.suspicions += 1;
        tracing::debug!(reset, suspicions = self.suspicions, "the ring's metadata may have been rolled back");

        if self.suspicions < ROLLBACK_CONFIRMATIONS {
            return Ok(OpenOutcome::RetryAfter(ROLLBACK_RECHECK_PAUSE));
        }

        self.send(WatchItem::Reset(reset)).await?;
        Err(WatchEnded)
    }

    fn is_tail_confirmed(&self, opened: &OpenedFeed) -> bool {
        opened.tail.is_none_or(|tail| tail.is_confirmed(&self.seen, &opened.listing, opened.stored_claims))
    }

    /// Returns a reason if the new feed shows that the store was recreated or rolled back.
    fn detect_reset(&mut self, opened: &OpenedFeed) -> Option<String> {
        if self.creation_time_changed(opened) && !self.has_same_meta(opened) {
            // A lagging server cannot explain this, so no confirmation is needed.
            self.suspicions = ROLLBACK_CONFIRMATIONS;
            return Some(format!(
                "the bucket was recreated: its creation time is {} instead of {}, and its 'meta' record changed",
                opened.created, self.created
            ));
        }

        if opened.head < self.position_at_open {
            return Some(format!(
                "the bucket's last revision went back to {} from {}",
                opened.head.0, self.position_at_open.0
            ));
        }

        opened.listing.iter().find_map(|listed| {
            let seen = self.seen.get(&listed.entry.key)?;
            let key = &listed.entry.key;
            let listed_revision = listed.entry.revision;
            let seen_revision = seen.entry.revision;
            let rolled_back = listed_revision < seen_revision && seen_revision <= opened.listing.complete_up_to(key);
            let rewritten = listed_revision == seen_revision && listed.published_nanos != seen.published_nanos;

            (rolled_back || rewritten).then(|| {
                format!(
                    "key '{key}' is at revision {}, which conflicts with revision {} seen earlier",
                    listed_revision.0, seen_revision.0
                )
            })
        })
    }

    /// Whether the stream's creation time differs from the current feed's. That alone does not prove a new bucket:
    /// several server versions lose the creation time if the stream is edited between two restarts.
    fn creation_time_changed(&self, opened: &OpenedFeed) -> bool {
        opened.created != self.created
    }

    /// Whether the new feed lists the write of `meta` that was seen last. `meta` is never deleted, and its revision and
    /// timestamp identify a write uniquely.
    fn has_same_meta(&self, opened: &OpenedFeed) -> bool {
        let listed = opened.listing.get(META).map(|listed| (listed.entry.revision, listed.published_nanos));
        let seen = self.seen.get(META);
        listed.is_some() && listed == seen.map(|seen| (seen.entry.revision, seen.published_nanos))
    }

    /// Yields the feed's state as one snapshot, merged with any newer writes already seen.
    async fn adopt(&mut self, opened: OpenedFeed) -> Result<KvFeed, WatchEnded> {
        self.lag = LagTracker::default();
        self.created = opened.created;
        self.idle_heartbeat = opened.idle_heartbeat;
        self.position.saw(opened.head);
        self.needs_full_listing = false;

        let listing = &opened.listing;
        let is_skipped = |seen: &Delivery| opened.tail.is_some_and(|tail| tail.skips(seen));

        // A known key that the new feed lacks was removed, unless it is newer than the feed has reached.
        self.seen.retain(|key, seen| {
            is_skipped(seen) || listing.get(key).is_some() || seen.entry.revision > listing.complete_up_to(key)
        });
        opened.listing.into_deliveries().for_each(|listed| self.record(listed));
        self.count_members();

        let exists = |seen: &&Delivery| seen.entry.value.is_some();
        let mut entries: Vec<_> = self.seen.values().filter(exists).map(|seen| seen.entry.clone()).collect();
        entries.shared_sort_by_key(|entry| entry.revision);
        self.send(WatchItem::Snapshot(entries)).await?;

        Ok(opened.feed)
    }

    /// Yields a change, unless it or a later change of its key was already yielded.
    async fn forward(&mut self, delivery: Delivery) -> Result<(), WatchEnded> {
        let seen = self.seen.get(&delivery.entry.key);
        if seen.is_some_and(|seen| seen.entry.revision >= delivery.entry.revision) {
            return Ok(());
        }

        let entry = delivery.entry.clone();
        let is_new_member = seen.is_none() && entry.key.starts_with(MEMBER_PREFIX);
        self.record(delivery);

        if is_new_member {
            self.count_members();
        }

        self.send(WatchItem::Change(entry)).await
    }

    fn record(&mut self, Delivery { entry, published_nanos }: Delivery) {
        self.position.saw(entry.revision);
        let known = self.seen.get(&entry.key).is_some_and(|seen| seen.entry.revision >= entry.revision);
        if !known {
            self.seen.insert(entry.key.clone(), Delivery { entry, published_nanos });
        }
    }

    async fn send(&mut self, item: WatchItem) -> Result<(), WatchEnded> {
        self.items.send(item).await.map_err(|_| WatchEnded)
    }
}

/// When a watch last read the whole state.
struct LastListing {
    at: Instant,
    /// Keeps the nodes of a ring from relisting in step.
    jitter: f64,
}

impl LastListing {
    fn now() -> Self {
        Self { at: Instant::now(), jitter: rand::random_range(1.0..=1.25) }
    }

    /// Limits the total listing load of all nodes. Missed messages are detected by other means, and the relist is only
    /// a safety net.
    fn next_at(&self, relist_every: Duration, keys: usize) -> Instant {
        let intervals = u32::try_from(keys.div_ceil(KEYS_PER_RELIST_INTERVAL).max(1)).unwrap_or(u32::MAX);

        self.at + relist_every.mul_f64(self.jitter * f64::from(intervals))
    }
}

/// The highest known revision at each recent heartbeat, used to detect that the feed's server is lagging.
#[derive(Debug, Default)]
struct LagTracker(VecDeque<(Instant, Revision)>);

impl LagTracker {
    /// Records the current revision, and returns one at least `max_lag` old, which the server must have reached.
    fn due(&mut self, now: Instant, highest_revision: Revision, max_lag: Duration) -> Option<Revision> {
        self.0.push_back((now, highest_revision));
        let (_, due) = *self.0.front().filter(|(recorded_at, _)| now - *recorded_at >= max_lag)?;
        self.0.pop_front();

        Some(due)
    }
}

enum OpenOutcome {
    Adopted(Box<KvFeed>),
    RetryAfter(Duration),
}

/// The feed's next event. Never resolves if there is no feed.
async fn next_event(feed: &mut Option<KvFeed>) -> Result<FeedEvent, String> {
    match feed {
        Some(feed) => feed.next().await,
        None => std::future::pending().await,
    }
}

/// The result of the pending open. Never resolves if there is none.
async fn pending_open(opening: &mut Option<PendingOpen>) -> Result<OpenedFeed, OpenError> {
    match opening {
        Some(opening) => opening.await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_due_revision_is_three_heartbeats_old_even_after_a_reader_stall() {
        let mut lag = LagTracker::default();
        let started_at = Instant::now();
        let mut due = |ms: u64, highest_revision: u64| {
            lag.due(started_at + Duration::from_millis(ms), Revision(highest_revision), Duration::from_millis(1500))
                .map(|due| due.0)
        };

        assert_eq!([due(0, 6), due(500, 7), due(1000, 8)], [None; 3]);
        assert_eq!([due(1500, 9), due(2000, 10)], [Some(6), Some(7)]);

        // Queued heartbeats are read in a burst, and describe the server's state long ago.
        assert_eq!([due(9000, 50), due(9000, 50), due(9000, 50), due(9000, 50)], [Some(8), Some(9), Some(10), None]);
    }
}
