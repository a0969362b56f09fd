//! Tests of a near cache in front of one owner, on a manual clock.

use async_trait::async_trait;
use parking_lot::Mutex;

use super::*;
use crate::cache::{BackingStore, CacheClient, GetReply, Limits, Loader, NewEntry, Selection};
use crate::rpc::{CallError, Caller, OneCall, Reply};
use crate::service::BoxError;
use crate::types::guard::{Guard, without};
use crate::types::{Consistency, PartitionCount, Process};

const MAX_STALENESS: Duration = Duration::from_secs(1);

/// Routes every call to one node and records its operation.
struct FakeOwner {
    node: Node,
    calls: Mutex<Vec<String>>,
    /// Delay of the responses to `call_many`, which carries the polls.
    response_delay: Mutex<Duration>,
    /// Delay before each call is executed.
    request_delay: Mutex<Duration>,
}

#[async_trait]
impl Caller for FakeOwner {
    async fn call(&self, key: Bytes, operation: &str, payload: Bytes, _: Duration) -> Result<Reply, CallError> {
        let delay = *self.request_delay.lock();
        tokio::time::sleep(delay).await;
        self.calls.lock().push(operation.to_owned());

        let grant = grant(0, 9);
        let payload = self.node.cache.handle(&grant, request(operation, &key, payload, Form::Native)).await?;
        Ok(Reply { partition: grant.partition, node: NodeName::new("node-1").unwrap(), epoch: grant.epoch(), payload })
    }

    fn partitions(&self) -> Option<PartitionCount> {
        PartitionCount::new(1)
    }

    fn partition_of(&self, _: &[u8]) -> Option<PartitionId> {
        Some(PartitionId::new(0))
    }

    async fn call_many(&self, calls: Vec<OneCall>, timeout: Duration) -> Vec<Result<Reply, CallError>> {
        let mut replies = Vec::new();
        for OneCall { key, operation, payload, .. } in calls {
            replies.push(self.call(key, &operation, payload, timeout).await);
        }

        let delay = *self.response_delay.lock();
        tokio::time::sleep(delay).await;
        replies
    }
}

/// A client with a near cache and a client without one.
struct TwoClients {
    near: CacheClient,
    direct: CacheClient,
    owner: Arc<FakeOwner>,
}

impl TwoClients {
    async fn new(max_bytes: u64) -> Self {
        let node = node();
        node.own(&grant(0, 9)).await;

        let clock = Arc::clone(&node.clock);
        let owner = Arc::new(FakeOwner {
            node,
            calls: Mutex::default(),
            response_delay: Mutex::default(),
            request_delay: Mutex::default(),
        });

        let direct = CacheClient::new(owner.clone(), Limits { max_value_bytes: 4096 });
        let near = direct.clone().with_near_cache_in((max_bytes, MAX_STALENESS), clock, Process::real());
        Self { near, direct, owner }
    }

    /// `KEY` has the value 1, and is in the near cache.
    async fn with_cached_key() -> Self {
        let clients = Self::new(1 << 20).await;
        clients.direct.set(KEY, json("1"), None).await.unwrap();
        clients.warm().await;

        clients
    }

    /// Advances both the manual clock and tokio's timers.
    async fn advance(&self, span: Duration) {
        for _ in 0..span.as_millis() / 10 {
            self.owner.node.clock.advance(Duration::from_millis(10));
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Number of `get` calls that reached the owner since the last call to this method.
    fn take_owner_reads(&self) -> usize {
        std::mem::take(&mut *self.owner.calls.lock()).iter().filter(|operation| *operation == "get").count()
    }

    async fn read(&self) -> Option<Vec<u8>> {
        self.near.get(KEY).await.unwrap().found.map(|entry| entry.value.to_vec())
    }

    /// Reads the key until it is cached.
    async fn warm(&self) {
        self.read().await;
        self.advance(Duration::from_millis(50)).await;
        self.read().await;
        self.take_owner_reads();
    }
}

const KEY: Bytes = Bytes::from_static(b"user:1");

fn json(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

#[tokio::test(start_paused = true)]
async fn repeated_reads_are_local_and_other_writes_are_seen_within_the_bound() {
    let clients = TwoClients::with_cached_key().await;

    for _ in 0..100 {
        assert_eq!(clients.read().await.as_deref(), Some(&b"1"[..]));
    }

    assert_eq!(clients.take_owner_reads(), 0);
    clients.direct.set(KEY, json("2"), None).await.unwrap();

    let (reply, staleness) = clients.near.read(KEY).await.unwrap();
    assert_eq!(reply.found.unwrap().value, json("1"), "no poll has run since the write");
    assert!(staleness.is_some_and(|staleness| staleness < MAX_STALENESS), "{staleness:?}");

    clients.advance(MAX_STALENESS / 2).await;
    assert_eq!(clients.read().await.as_deref(), Some(&b"2"[..]));

    clients.direct.invalidate(&Selection::All).await.unwrap();
    clients.advance(MAX_STALENESS / 2).await;
    assert_eq!(clients.read().await, None);

    clients.take_owner_reads();
    assert_eq!((clients.read().await, clients.take_owner_reads()), (None, 0), "the absence of an entry is cached too");
}

#[tokio::test(start_paused = true)]
async fn a_client_reads_its_own_writes_of_every_kind() {
    let clients = TwoClients::new(1 << 20).await;
    clients.near.set(KEY, json("1"), None).await.unwrap();
    clients.warm().await;
    clients.near.increment(KEY, 4, None).await.unwrap();
    assert_eq!(clients.read().await.as_deref(), Some(&b"5"[..]));

    let entry = crate::cache::NewEntry { value: json("6"), content_type: crate::cache::ContentType::JSON, ttl: None };
    clients.near.set_many(vec![(KEY, entry)]).await[0].as_ref().unwrap();
    assert_eq!(clients.read().await.as_deref(), Some(&b"6"[..]));

    clients.near.invalidate(&Selection::Prefix(json("user:"))).await.unwrap();
    assert_eq!(clients.read().await, None);
}

#[tokio::test(start_paused = true)]
async fn a_read_is_never_older_than_an_earlier_read_or_notification() {
    let clients = TwoClients::with_cached_key().await;
    clients.direct.set(KEY, json("2"), None).await.unwrap();
    clients.near.clone().with_consistency(Consistency::Quorum).get(KEY).await.unwrap();
    assert_eq!(clients.read().await.as_deref(), Some(&b"2"[..]));

    clients.warm().await;
    clients.direct.set(KEY, json("3"), None).await.unwrap();

    let change = r#"{"event":"set","key":"user:1","version":"9.3","partition":0}"#;
    clients.near.near_listener().unwrap().on_change(&serde_json::from_str(change).unwrap());
    assert_eq!(clients.read().await.as_deref(), Some(&b"3"[..]));
}

#[tokio::test(start_paused = true)]
async fn concurrent_misses_send_one_read_to_the_owner() {
    let clients = TwoClients::with_cached_key().await;
    clients.near.set(KEY, json("2"), None).await.unwrap();
    *clients.owner.request_delay.lock() = Duration::from_millis(5);

    let all = futures::future::join_all((0..100).map(|_| clients.read())).await;
    assert!(all.iter().all(|value| value.as_deref() == Some(b"2")));
    assert_eq!(clients.take_owner_reads(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_key_in_use_is_refreshed_in_the_background() {
    let clients = TwoClients::with_cached_key().await;
    *clients.owner.request_delay.lock() = Duration::from_millis(100);

    for _ in 0..300 {
        let started = clients.owner.node.clock.now();
        clients.read().await;
        assert_eq!(clients.owner.node.clock.now(), started, "the read did not wait for the owner");

        clients.advance(Duration::from_millis(100)).await;
    }

    assert!((2..=3).contains(&clients.take_owner_reads()), "refetches in 30 s");
}

#[tokio::test(start_paused = true)]
async fn a_cached_entry_ages_and_expires_on_time() {
    let clients = TwoClients::new(1 << 20).await;
    clients.direct.set(KEY, json("1"), Some(Duration::from_millis(700))).await.unwrap();
    clients.warm().await;
    clients.advance(Duration::from_millis(300)).await;

    let GetReply { found, .. } = clients.near.get(KEY).await.unwrap();
    let entry = found.unwrap();
    assert_eq!(clients.take_owner_reads(), 0);
    assert!(entry.age >= Duration::from_millis(350), "{:?}", entry.age);
    assert!(entry.remaining_ttl.unwrap() <= Duration::from_millis(350), "{:?}", entry.remaining_ttl);

    clients.advance(Duration::from_millis(400)).await;
    assert_eq!(clients.read().await, None);
}

/// Overwrites the entry just after the owner has executed a poll whose response is delayed by `poll_delay`. Returns the
/// staleness that the cached read then reports.
async fn reported_staleness_after_overwrite(poll_delay: Duration) -> Duration {
    let clients = TwoClients::with_cached_key().await;
    *clients.owner.response_delay.lock() = poll_delay;
    clients.owner.calls.lock().clear();

    while clients.owner.calls.lock().is_empty() {
        clients.advance(Duration::from_millis(10)).await;
    }

    clients.direct.set(KEY, json("2"), None).await.unwrap();
    clients.advance(poll_delay + Duration::from_millis(20)).await;

    let (reply, staleness) = clients.near.read(KEY).await.unwrap();
    assert_eq!(reply.found.unwrap().value, json("1"));

    staleness.unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_late_poll_response_does_not_understate_staleness() {
    let poll_delay = Duration::from_millis(400);
    assert!(reported_staleness_after_overwrite(poll_delay).await >= poll_delay);

    let _guard_disabled = without(&[Guard::NearSent]);
    assert!(
        reported_staleness_after_overwrite(poll_delay).await < poll_delay,
        "the guard is what keeps the bound correct"
    );
}

#[tokio::test(start_paused = true)]
async fn reads_at_a_higher_level_or_from_the_owner_bypass_the_near_cache() {
    let clients = TwoClients::with_cached_key().await;
    clients.near.clone().with_reads_from(crate::types::ReadFrom::Owner).get(KEY).await.unwrap();
    assert_eq!(clients.take_owner_reads(), 1);

    clients.near.clone().with_consistency(Consistency::Quorum).get(KEY).await.unwrap();
    assert_eq!(clients.take_owner_reads(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_size_limit_holds_and_polling_stops_without_reads() {
    let clients = TwoClients::new(64 << 10).await;
    for number in 0..200 {
        let key = Bytes::from(format!("key:{number}"));
        clients.direct.set(key.clone(), Bytes::from(format!("\"{}\"", "x".repeat(1000))), None).await.unwrap();
        clients.near.get(key.clone()).await.unwrap();
        clients.advance(Duration::from_millis(10)).await;
        clients.near.get(key).await.unwrap();
    }

    clients.owner.node.cache.register_near_cache(&clients.near);
    let stats = clients.owner.node.cache.near_stats().unwrap();
    assert!(stats.entries > 20 && stats.bytes <= 64 << 10, "{stats:?}");

    clients.advance(Duration::from_secs(12)).await;
    clients.owner.calls.lock().clear();
    clients.advance(Duration::from_secs(5)).await;
    assert_eq!(clients.owner.calls.lock().len(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_batch_combines_cached_and_fetched_keys() {
    let clients = TwoClients::new(1 << 20).await;
    let other = Bytes::from_static(b"user:2");
    clients.direct.set(KEY, json("1"), None).await.unwrap();
    clients.direct.set(other.clone(), json("2"), None).await.unwrap();
    clients.warm().await;

    let found = clients.near.get_many(vec![other.clone(), KEY, other]).await;
    let values: Vec<_> = found.into_iter().map(|reply| reply.unwrap().found.unwrap().value).collect();
    assert_eq!(values, [json("2"), json("1"), json("2")]);
    assert_eq!(clients.take_owner_reads(), 1, "the repeated key is read once");
}

struct EmptyTable;

#[async_trait]
impl Loader for EmptyTable {
    async fn load(&self, keys: Vec<Bytes>) -> Result<Vec<Option<NewEntry>>, BoxError> {
        Ok(vec![None; keys.len()])
    }
}

#[tokio::test(start_paused = true)]
async fn a_database_row_is_read_from_the_owner_once_its_grace_period_begins() {
    let grace = Duration::from_secs(60);
    let step = Duration::from_millis(600);

    for (prefix, ttl_secs, owner_reads) in [("user:", 61, 1), ("other:", 61, 0), ("user:", 59, 0)] {
        let clients = TwoClients::new(1 << 20).await;
        let store = BackingStore::new(EmptyTable).for_keys(prefix).stale_if_error(grace);
        node().cache.backed_by(vec![store]).register_near_cache(&clients.near);

        clients.direct.set(KEY, json("1"), Some(Duration::from_secs(ttl_secs))).await.unwrap();
        clients.warm().await;

        for expected in [0, owner_reads, owner_reads] {
            clients.advance(step).await;
            clients.read().await;
            clients.read().await;

            assert_eq!(clients.take_owner_reads(), expected, "{prefix} {ttl_secs}");
        }
    }
}
