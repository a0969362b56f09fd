//! Tests of a near cache in front of one owner, on a manual clock.

use std::sync::Mutex;

use async_trait::async_trait;

use super::*;
use crate::cache::{CacheClient, GetReply, Limits, Selection};
use crate::rpc::{CallError, Caller, OneCall, Reply};
use crate::types::guard::{Guard, without};
use crate::types::{Consistency, PartitionCount, Process};

const BOUND: Duration = Duration::from_secs(1);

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
        let slow = *self.request_delay.lock().unwrap();
        tokio::time::sleep(slow).await;
        self.calls.lock().unwrap().push(operation.to_owned());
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
        let late = *self.response_delay.lock().unwrap();
        tokio::time::sleep(late).await;
        replies
    }
}

/// A client with a near cache and a client without one.
struct TwoClients {
    near: CacheClient,
    far: CacheClient,
    owner: Arc<FakeOwner>,
}

impl TwoClients {
    async fn with(max_bytes: u64) -> Self {
        let node = node();
        node.own(&grant(0, 9)).await;
        let clock = Arc::clone(&node.clock);
        let owner = Arc::new(FakeOwner {
            node,
            calls: Mutex::default(),
            response_delay: Mutex::default(),
            request_delay: Mutex::default(),
        });
        let far = CacheClient::new(owner.clone(), Limits { max_value_bytes: 4096 });
        let near = far.clone().with_near_cache_in((max_bytes, BOUND), clock, Process::real());
        Self { near, far, owner }
    }

    /// Advances both the manual clock and tokio's timers.
    async fn advance(&self, span: Duration) {
        for _ in 0..span.as_millis() / 10 {
            self.owner.node.clock.advance(Duration::from_millis(10));
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Number of `get` calls that reached the owner since the last call to this method.
    fn reads(&self) -> usize {
        std::mem::take(&mut *self.owner.calls.lock().unwrap()).iter().filter(|operation| *operation == "get").count()
    }

    async fn read(&self) -> Option<Vec<u8>> {
        self.near.get(KEY).await.unwrap().found.map(|entry| entry.value.to_vec())
    }

    /// Reads the key until it is cached.
    async fn warm(&self) {
        self.read().await;
        self.advance(Duration::from_millis(50)).await;
        self.read().await;
        self.reads();
    }
}

const KEY: Bytes = Bytes::from_static(b"user:1");

fn json(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

#[tokio::test(start_paused = true)]
async fn repeated_reads_are_local_and_other_writes_are_seen_within_the_bound() {
    let two = TwoClients::with(1 << 20).await;
    two.far.set(KEY, json("1"), None).await.unwrap();
    two.warm().await;
    for _ in 0..100 {
        assert_eq!(two.read().await.as_deref(), Some(&b"1"[..]));
    }
    assert_eq!(two.reads(), 0);
    two.far.set(KEY, json("2"), None).await.unwrap();
    let (reply, age) = two.near.read(KEY).await.unwrap();
    assert_eq!(reply.found.unwrap().value, json("1"), "nobody has asked since");
    assert!(age.is_some_and(|age| age < BOUND), "{age:?}");
    two.advance(BOUND / 2).await;
    assert_eq!(two.read().await.as_deref(), Some(&b"2"[..]));
    two.far.invalidate(&Selection::All).await.unwrap();
    two.advance(BOUND / 2).await;
    assert_eq!(two.read().await, None);
    two.reads();
    assert_eq!((two.read().await, two.reads()), (None, 0), "that there is none is kept as well");
}

#[tokio::test(start_paused = true)]
async fn a_client_reads_its_own_writes_of_every_kind() {
    let two = TwoClients::with(1 << 20).await;
    two.near.set(KEY, json("1"), None).await.unwrap();
    two.warm().await;
    two.near.increment(KEY, 4, None).await.unwrap();
    assert_eq!(two.read().await.as_deref(), Some(&b"5"[..]));
    let entry = crate::cache::NewEntry { value: json("6"), content_type: crate::cache::ContentType::JSON, ttl: None };
    two.near.set_many(vec![(KEY, entry)]).await[0].as_ref().unwrap();
    assert_eq!(two.read().await.as_deref(), Some(&b"6"[..]));
    two.near.invalidate(&Selection::Prefix(json("user:"))).await.unwrap();
    assert_eq!(two.read().await, None);
}

#[tokio::test(start_paused = true)]
async fn a_read_is_never_older_than_an_earlier_read_or_notification() {
    let two = TwoClients::with(1 << 20).await;
    two.far.set(KEY, json("1"), None).await.unwrap();
    two.warm().await;
    two.far.set(KEY, json("2"), None).await.unwrap();
    two.near.clone().with_consistency(Consistency::Quorum).get(KEY).await.unwrap();
    assert_eq!(two.read().await.as_deref(), Some(&b"2"[..]));
    two.warm().await;
    two.far.set(KEY, json("3"), None).await.unwrap();
    let change = r#"{"event":"set","key":"user:1","version":"9.3","partition":0}"#;
    two.near.near_listener().unwrap().on_change(&serde_json::from_str(change).unwrap());
    assert_eq!(two.read().await.as_deref(), Some(&b"3"[..]));
}

#[tokio::test(start_paused = true)]
async fn concurrent_misses_send_one_read_to_the_owner() {
    let two = TwoClients::with(1 << 20).await;
    two.far.set(KEY, json("1"), None).await.unwrap();
    two.warm().await;
    two.near.set(KEY, json("2"), None).await.unwrap();
    *two.owner.request_delay.lock().unwrap() = Duration::from_millis(5);
    let all = futures::future::join_all((0..100).map(|_| two.read())).await;
    assert!(all.iter().all(|value| value.as_deref() == Some(b"2")));
    assert_eq!(two.reads(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_key_in_use_is_refreshed_in_the_background() {
    let two = TwoClients::with(1 << 20).await;
    two.far.set(KEY, json("1"), None).await.unwrap();
    two.warm().await;
    *two.owner.request_delay.lock().unwrap() = Duration::from_millis(100);
    for _ in 0..300 {
        let started = two.owner.node.clock.now();
        two.read().await;
        assert_eq!(two.owner.node.clock.now(), started, "it did not wait");
        two.advance(Duration::from_millis(100)).await;
    }
    assert!((2..=3).contains(&two.reads()), "in 30 s");
}

#[tokio::test(start_paused = true)]
async fn a_cached_entry_ages_and_expires_on_time() {
    let two = TwoClients::with(1 << 20).await;
    two.far.set(KEY, json("1"), Some(Duration::from_millis(700))).await.unwrap();
    two.warm().await;
    two.advance(Duration::from_millis(300)).await;
    let GetReply { found, .. } = two.near.get(KEY).await.unwrap();
    let entry = found.unwrap();
    assert_eq!(two.reads(), 0);
    assert!(entry.age >= Duration::from_millis(350), "{:?}", entry.age);
    assert!(entry.remaining_ttl.unwrap() <= Duration::from_millis(350), "{:?}", entry.remaining_ttl);
    two.advance(Duration::from_millis(400)).await;
    assert_eq!(two.read().await, None);
}

/// Overwrites the entry just after the owner has executed a poll whose response is delayed by `ago`. Returns the
/// staleness that the cached read then reports.
async fn reported_staleness_after_overwrite(ago: Duration) -> Duration {
    let two = TwoClients::with(1 << 20).await;
    two.far.set(KEY, json("1"), None).await.unwrap();
    two.warm().await;
    *two.owner.response_delay.lock().unwrap() = ago;
    two.owner.calls.lock().unwrap().clear();
    while two.owner.calls.lock().unwrap().is_empty() {
        two.advance(Duration::from_millis(10)).await;
    }
    two.far.set(KEY, json("2"), None).await.unwrap();
    two.advance(ago + Duration::from_millis(20)).await;
    let (reply, age) = two.near.read(KEY).await.unwrap();
    assert_eq!(reply.found.unwrap().value, json("1"));
    age.unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_late_poll_response_does_not_understate_staleness() {
    let ago = Duration::from_millis(400);
    assert!(reported_staleness_after_overwrite(ago).await >= ago);
    let _off = without(&[Guard::NearSent]);
    assert!(reported_staleness_after_overwrite(ago).await < ago, "it is that rule that sees to it");
}

#[tokio::test(start_paused = true)]
async fn reads_at_a_higher_level_or_from_the_owner_bypass_the_near_cache() {
    let two = TwoClients::with(1 << 20).await;
    two.far.set(KEY, json("1"), None).await.unwrap();
    two.warm().await;
    two.near.clone().with_reads_from(crate::types::ReadFrom::Owner).get(KEY).await.unwrap();
    assert_eq!(two.reads(), 1);
    two.near.clone().with_consistency(Consistency::Quorum).get(KEY).await.unwrap();
    assert_eq!(two.reads(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_size_limit_holds_and_polling_stops_without_reads() {
    let two = TwoClients::with(64 << 10).await;
    for number in 0..200 {
        let key = Bytes::from(format!("key:{number}"));
        two.far.set(key.clone(), Bytes::from(format!("\"{}\"", "x".repeat(1000))), None).await.unwrap();
        two.near.get(key.clone()).await.unwrap();
        two.advance(Duration::from_millis(10)).await;
        two.near.get(key).await.unwrap();
    }
    two.owner.node.cache.register_near_cache(&two.near);
    let stats = two.owner.node.cache.near_stats().unwrap();
    assert!(stats.entries > 20 && stats.bytes <= 64 << 10, "{stats:?}");
    two.advance(Duration::from_secs(12)).await;
    two.owner.calls.lock().unwrap().clear();
    two.advance(Duration::from_secs(5)).await;
    assert_eq!(two.owner.calls.lock().unwrap().len(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_batch_combines_cached_and_fetched_keys() {
    let two = TwoClients::with(1 << 20).await;
    let other = Bytes::from_static(b"user:2");
    two.far.set(KEY, json("1"), None).await.unwrap();
    two.far.set(other.clone(), json("2"), None).await.unwrap();
    two.warm().await;
    let found = two.near.get_many(vec![other.clone(), KEY, other]).await;
    let values: Vec<_> = found.into_iter().map(|reply| reply.unwrap().found.unwrap().value).collect();
    assert_eq!(values, [json("2"), json("1"), json("2")]);
    assert_eq!(two.reads(), 2);
}
