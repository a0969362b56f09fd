//! Tests of tags, listings and invalidations at an owner, its replicas and the next owner.

use super::replication::FakeChangeLog;
use super::*;
use crate::cache::model::selector::Selector;
use crate::cache::protocol::command::ListCursor;

fn tagged<'a>(value: &'a [u8], stored_type: &'a [u8]) -> Command<'a> {
    Command::Set { value, content_type: stored_type, ttl_ms: None, condition: Condition::NONE }
}

impl Node {
    async fn invalidate(&self, grant: &Grant, selector: Selector<'_>) -> Version {
        let response = self.native(grant, b"", &Command::Invalidate(selector)).await.unwrap();
        let CacheResponse::Stored { version, .. } = decode(&response).unwrap() else {
            panic!("not a response to invalidate")
        };

        version
    }

    async fn count(&self, grant: &Grant, selector: Selector<'_>) -> u64 {
        let response = self.native(grant, b"", &Command::Count(selector)).await.unwrap();
        let CacheResponse::Counted(count) = decode(&response).unwrap() else { panic!("not a response to count") };
        count
    }

    async fn list(&self, grant: &Grant, after: Option<ListCursor>, limit: u32) -> (Vec<Vec<u8>>, Option<ListCursor>) {
        let response = self.native(grant, b"", &Command::List { selector: Selector::All, after, limit }).await.unwrap();
        let CacheResponse::Listed { keys, next } = decode(&response).unwrap() else { panic!("not a response to list") };
        (keys.iter().map(|key| key.0.to_vec()).collect(), next)
    }
}

#[tokio::test]
async fn an_invalidation_is_immediate_and_spares_later_writes() {
    let (node, grant) = node().owning(grant(0, 1)).await;

    for n in 0..1000 {
        let stored = [b"\x1feven".to_vec(), format!("\x1fn:{}", n % 10).into_bytes()].concat();
        node.native(&grant, format!("key:{n}").as_bytes(), &tagged(b"7", &stored)).await.unwrap();
    }

    assert_eq!(node.count(&grant, Selector::Tag(b"n:3")).await, 100);
    let version = node.invalidate(&grant, Selector::Tag(b"n:3")).await;
    assert_eq!(version, super::version(1, 1001));
    assert_eq!((node.count(&grant, Selector::Tag(b"n:3")).await, node.count(&grant, Selector::All).await), (0, 900));
    assert_eq!((node.get(&grant, b"key:3").await, node.get(&grant, b"key:4").await.is_some()), (None, true));

    // Read-modify-write operations treat an invalidated entry as absent.
    let response = node.plain(&grant, "incr", "key:3", "{}").await.unwrap();
    assert!(response.contains(r#""value":1,"#), "{response}");
    assert!(!node.delete(&grant, b"key:13").await.0);

    node.native(&grant, b"key:23", &tagged(b"8", b"\x1fn:3")).await.unwrap();
    assert!(node.get(&grant, b"key:23").await.is_some(), "it was written after the invalidation");

    node.invalidate(&grant, Selector::Prefix(b"key:1")).await;
    assert_eq!(node.count(&grant, Selector::Prefix(b"key:1")).await, 0);

    let visible = node.count(&grant, Selector::All).await;
    let stored_count = node.cache.stats().entries;
    assert!(visible < stored_count, "{visible} {stored_count}");

    for _ in 0..10 {
        node.sweep(1000);
    }

    assert_eq!((node.count(&grant, Selector::All).await, node.cache.stats().entries), (visible, visible));
    node.invalidate(&grant, Selector::All).await;
    assert_eq!(node.get(&grant, b"key:23").await, None);
    assert_eq!(
        (node.cache.stats().expired, node.cache.stats().evicted),
        (0, 0),
        "invalidated entries count as neither expired nor evicted"
    );
}

#[tokio::test]
async fn invalidations_reach_replicas_and_the_next_owner() {
    let log = FakeChangeLog::new(2, 2);
    let (node, epoch_1) = node().owning(grant(0, 1).with_log(log.clone())).await;

    for key in [b"a:1", b"a:2", b"b:1"] {
        node.set(&epoch_1, key, b"1", None).await;
    }

    let before = log.take();
    node.invalidate(&epoch_1, Selector::Prefix(b"a:")).await;
    node.set(&epoch_1, b"a:2", b"2", None).await;

    let after = log.take();
    let replica = super::node();
    for changes in [&before, &after] {
        replica.cache.copy_changes(epoch_1.partition, changes).unwrap();
    }

    let epoch_2 = grant(0, 2);
    replica.own(&epoch_2).await;
    assert_eq!(replica.get(&epoch_2, b"a:1").await, None, "at the replica");
    assert_eq!(replica.get(&epoch_2, b"a:2").await.unwrap().value, b"2");
    assert!(replica.get(&epoch_2, b"b:1").await.is_some());

    // A handoff snapshot omits the invalidated entry.
    let chunks =
        futures::TryStreamExt::try_collect(node.cache.snapshot(&epoch_1, 16_384).await.unwrap()).await.unwrap();
    let next = super::node();
    next.cache.restore(&epoch_2, chunks, Duration::ZERO).await.unwrap();
    next.own(&epoch_2).await;
    assert_eq!((next.get(&epoch_2, b"a:1").await, next.cache.stats().entries), (None, 2));
}

/// A snapshot chunk read before an invalidation can arrive after it.
#[tokio::test]
async fn an_invalidated_entry_that_reaches_a_replica_late_stays_invalid() {
    let log = FakeChangeLog::new(2, 2);
    let (node, epoch_1) = node().owning(grant(0, 1).with_log(log.clone())).await;
    node.set(&epoch_1, b"a", b"1", None).await;

    let chunks: Vec<Bytes> =
        futures::TryStreamExt::try_collect(node.cache.copy_snapshot(&epoch_1, 16_384).await.unwrap()).await.unwrap();
    log.take();
    node.invalidate(&epoch_1, Selector::All).await;

    let replica = super::node();
    replica.cache.copy_chunk(epoch_1.partition, chunks[1].clone(), Duration::ZERO).unwrap();
    replica.cache.copy_changes(epoch_1.partition, &log.take()).unwrap();
    replica.sweep(1000);
    replica.clock.advance(Duration::from_secs(30));
    replica.sweep(1000);
    replica.cache.copy_chunk(epoch_1.partition, chunks[0].clone(), Duration::from_secs(30)).unwrap();
    replica.own(&grant(0, 2)).await;
    assert_eq!(replica.get(&grant(0, 2), b"a").await, None);
}

#[tokio::test]
async fn pages_list_each_key_once_and_resume_at_the_next_owner() {
    let (node, epoch_1) = node().owning(grant(0, 1)).await;

    for n in 0..500 {
        node.set(&epoch_1, format!("key:{n}").as_bytes(), b"1", None).await;
    }

    let (first, next) = node.list(&epoch_1, None, 200).await;
    assert_eq!(first.len(), 200);

    node.set(&epoch_1, b"new", b"1", None).await;
    let (second, next) = node.list(&epoch_1, next, 200).await;
    let chunks =
        futures::TryStreamExt::try_collect(node.cache.snapshot(&epoch_1, 16_384).await.unwrap()).await.unwrap();
    let (next_owner, epoch_2) = successor_from(chunks).await;

    let (third, end) = next_owner.list(&epoch_2, next, 200).await;
    let mut all: Vec<_> = [first, second, third].concat().into_iter().filter(|key| key != b"new").collect();
    all.sort_unstable();
    all.dedup();
    assert_eq!((all.len(), end), (500, None));
}

#[tokio::test]
async fn merge_keeps_the_tags_of_json_that_was_stored_as_a_form() {
    let (node, grant) = node().owning(grant(0, 1)).await;
    node.native(&grant, b"cart", &tagged(br#"{"a":1}"#, b"application/x-www-form-urlencoded\x1fshop")).await.unwrap();

    let merge = Command::Merge { value: br#"{"b":2}"#, content_type: b"", ttl_ms: None, condition: Condition::NONE };
    node.native(&grant, b"cart", &merge).await.unwrap();
    assert_eq!(node.count(&grant, Selector::Tag(b"shop")).await, 1);
}

#[tokio::test]
async fn a_listing_resumes_after_its_partition_has_left_the_node_and_returned() {
    let node = node();
    let before = grant(0, 1);
    let after = grant(0, 3);

    node.own(&before).await;

    for n in 0..500 {
        node.set(&before, format!("key:{n}").as_bytes(), b"1", None).await;
    }

    let (_, next) = node.list(&before, None, 200).await;
    let chunks = futures::TryStreamExt::try_collect(node.cache.snapshot(&before, 16_384).await.unwrap()).await.unwrap();
    node.cache.discard(before.partition).await;
    node.cache.restore(&after, chunks, Duration::ZERO).await.unwrap();
    node.own(&after).await;
    assert_eq!(node.list(&after, next, 500).await.0.len(), 300);
}
