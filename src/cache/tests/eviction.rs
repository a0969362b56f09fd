//! Tests that the memory limit holds, is shared between partitions, and never drops a write silently, and
//! that the right entries are evicted.

use futures::TryStreamExt;

use super::replication::FakeChangeLog;
use super::*;
use crate::cache::engine::replica::restore_evicted;
use crate::cache::model::item::{Item, NEVER, WrittenAt};
use crate::cache::storage::bounded_map::{BoundedMap, RemovalCounts};
use crate::cache::storage::snapshot;
use crate::types::Time;

const BOUND_BYTES: u64 = 1 << 20;

async fn fill(node: &Node, grant: &Grant, entries: usize, value_len: usize) {
    for number in 0..entries {
        node.set(grant, format!("key:{number}").as_bytes(), &json_string(value_len), None).await;
    }
}

#[tokio::test]
async fn the_limit_holds_and_evictions_are_counted() {
    let node = node_with_memory(BOUND_BYTES);
    let grants: Vec<_> = (0..4).map(|partition| grant(partition, 1)).collect();
    node.cache.on_own(&grants).await.unwrap();

    let mut written = 0;
    for (round, value_len) in [100, 5000, 300, 60_000, 1000].into_iter().enumerate() {
        for number in 0..600 {
            let grant = &grants[(number + round) % 4];
            node.set(grant, format!("{round}:{number}").as_bytes(), &json_string(value_len), None).await;
            written += 1;

            let stats = node.cache.stats();
            assert!(stats.bytes <= BOUND_BYTES, "{} bytes", stats.bytes);
            assert_eq!(stats.entries + stats.evicted, written);
        }
    }
}

#[test]
fn an_entry_whose_successor_was_not_admitted_stays() {
    let now = Time::ZERO;
    let mut map = BoundedMap::new(1);
    map.resize(2000, now);

    let mut put = |len| {
        let value = json_string(len);
        let written = WrittenAt::before(now, Duration::ZERO);
        let item =
            Item { key: b"k", value: &value, content_type: b"", version: version(1, 1), deadline: NEVER, written };

        map.insert(&item, now)
    };

    assert_eq!(put(100), (RemovalCounts::default(), true));
    assert_eq!(put(5000), (RemovalCounts::default(), false));
    assert_eq!(map.peek_key(b"k", now).unwrap().value.len(), 100);
}

#[tokio::test]
async fn a_new_write_is_readable_however_full_the_cache_is() {
    let node = node_with_memory(BOUND_BYTES);
    let grants: Vec<_> = (0..16).map(|partition| grant(partition, 1)).collect();
    node.cache.on_own(&grants).await.unwrap();

    for number in 0..2000_usize {
        let grant = &grants[number * 7 % 16];
        let key = format!("key:{}", number % 90);

        // Rewrite the same keys with other lengths, so that existing entries grow.
        let value = json_string(100 + number * 7919 % 60_000);
        node.set(grant, key.as_bytes(), &value, None).await;
        assert_eq!(node.get(grant, key.as_bytes()).await.map(|got| got.value.len()), Some(value.len()));
    }
}

#[tokio::test]
async fn a_busy_partition_uses_what_idle_ones_leave_and_yields_when_they_become_busy() {
    let node = node_with_memory(BOUND_BYTES);
    let grants: Vec<_> = (0..4).map(|partition| grant(partition, 1)).collect();
    node.cache.on_own(&grants).await.unwrap();
    fill(&node, &grants[0], 2000, 1000).await;
    assert!(node.cache.stats().bytes > BOUND_BYTES * 3 / 4, "{:?}", node.cache.stats());

    for grant in &grants[1..] {
        fill(&node, grant, 2000, 1000).await;
    }

    // Every partition, including the first, now has about an equal share.
    node.cache.discard(PartitionId::new(0)).await;
    let remaining_bytes = node.cache.stats().bytes;
    assert!(
        remaining_bytes < BOUND_BYTES * 9 / 10 && remaining_bytes > BOUND_BYTES / 2,
        "{remaining_bytes} bytes in three partitions"
    );
}

#[tokio::test]
async fn memory_of_expired_and_of_discarded_entries_is_used_by_others() {
    let node = node_with_memory(BOUND_BYTES);
    let first = grant(1, 1);
    let second = grant(2, 1);
    let third = grant(3, 1);

    node.cache.on_own(&[first.clone(), second.clone(), third.clone()]).await.unwrap();

    for number in 0..700 {
        node.set(&first, format!("key:{number}").as_bytes(), &json_string(1000), Some(1)).await;
    }

    assert_eq!(node.cache.stats().evicted, 0);
    node.clock.advance(Duration::from_secs(1));

    while node.sweep(100) == 100 {}
    fill(&node, &second, 650, 1000).await;
    assert_eq!(node.cache.stats().evicted, 0);

    node.cache.discard(PartitionId::new(2)).await;
    fill(&node, &third, 650, 1000).await;
    assert_eq!(node.cache.stats().evicted, 0);
}

#[tokio::test]
async fn an_entry_that_can_never_fit_is_rejected_and_the_old_one_stays() {
    let (node, grant) = node_with_memory(50_000).owning(grant(0, 1)).await;
    node.set(&grant, b"k", b"1", None).await;

    let rejected = node.try_set(&grant, b"k", &json_string(60_000), None).await.unwrap_err();
    assert_eq!(rejected.code, "too_large");
    assert!(rejected.message.contains("60000 bytes") && rejected.message.contains("limit of 50000"), "{rejected}");
    assert_eq!(node.get(&grant, b"k").await.unwrap().value, b"1");

    node.set(&grant, b"k", &json_string(35_000), None).await;
    assert_eq!(node.get(&grant, b"k").await.unwrap().value.len(), 35_000);
}

#[tokio::test]
async fn entries_read_again_outlive_a_scan_of_entries_written_once() {
    let (node, grant) = node_with_memory(BOUND_BYTES).owning(grant(0, 1)).await;

    for number in 0..100 {
        let key = format!("hot:{number}");
        node.set(&grant, key.as_bytes(), &json_string(1000), None).await;
        node.get(&grant, key.as_bytes()).await;
    }

    fill(&node, &grant, 5000, 1000).await;
    let mut survivors = 0;
    for number in 0..100 {
        survivors += usize::from(node.get(&grant, format!("hot:{number}").as_bytes()).await.is_some());
    }

    assert!(survivors >= 95, "{survivors} of 100 survived");
}

/// The numbers in this range whose `key:<number>` is stored. Does not count as a use.
fn stored(node: &Node, numbers: std::ops::Range<usize>, grants: &[Grant]) -> Vec<usize> {
    let partition = |number: usize| grants[number % grants.len()].partition;
    let version = |number: usize| node.cache.store.local_version(partition(number), format!("key:{number}").as_bytes());
    numbers.filter(|number| version(*number).is_some()).collect()
}

#[tokio::test]
async fn unread_entries_are_evicted_oldest_first_even_while_the_capacity_changes() {
    let node = node_with_memory(BOUND_BYTES);
    let grants: Vec<_> = (0..4).map(|partition| grant(partition, 1)).collect();
    node.cache.on_own(&grants).await.unwrap();

    for number in 0..2100 {
        node.set(&grants[number % 4], format!("key:{number}").as_bytes(), &json_string(500), None).await;

        if number == 2050 {
            assert!(node.cache.stats().evicted > 0);
            node.cache.share_memory(BOUND_BYTES / 8);
            node.sweep(10);
        }
    }

    assert_eq!(stored(&node, 2000..2100, &grants).len(), 100, "the last 5% are all there");
    let all = stored(&node, 0..2100, &grants);
    for partition in 0..4 {
        let kept: Vec<_> = all.iter().copied().filter(|number| number % 4 == partition).collect();
        assert!(kept[0] > 100, "{kept:?}");
        assert_eq!(kept, Vec::from_iter((kept[0]..2100).step_by(4)));
    }
}

#[tokio::test]
async fn new_entries_have_room_when_all_old_ones_were_read() {
    let node = node_with_memory(BOUND_BYTES);
    let grants = [grant(0, 1)];
    node.own(&grants[0]).await;

    for number in 0..1040 {
        let key = format!("key:{number}");
        node.set(&grants[0], key.as_bytes(), &json_string(1000), None).await;

        if number < 1000 {
            node.get(&grants[0], key.as_bytes()).await;
        }
    }

    node.cache.share_memory(BOUND_BYTES / 8);
    node.sweep(10);
    assert_eq!(stored(&node, 1000..1040, &grants).len(), 40);
}

#[tokio::test]
async fn a_smaller_node_keeps_the_read_and_the_newest_entries_of_a_snapshot() {
    let (owner, epoch_1) = node().owning(grant(0, 1)).await;
    fill(&owner, &epoch_1, 400, 1000).await;

    for number in 200..220 {
        owner.get(&epoch_1, format!("key:{number}").as_bytes()).await;
    }

    let chunks = owner.cache.snapshot(&epoch_1, 100_000).await.unwrap().try_collect().await.unwrap();
    let successor = node_with_memory(100_000);
    let epoch_2 = [grant(0, 2)];

    successor.cache.restore(&epoch_2[0], chunks, Duration::ZERO).await.unwrap();
    let kept = stored(&successor, 0..400, &epoch_2);
    assert!((60..100).contains(&kept.len()), "{kept:?}");
    assert_eq!(kept, Vec::from_iter((200..220).chain(420 - kept.len()..400)));
}

#[tokio::test]
async fn read_entries_from_a_handoff_or_a_full_sync_displace_newer_unread_entries_of_other_partitions() {
    let owner = node();
    owner.own(&grant(0, 1)).await;
    fill(&owner, &grant(0, 1), 700, 1000).await;
    for number in 0..700 {
        owner.get(&grant(0, 1), format!("key:{number}").as_bytes()).await;
    }
    owner.clock.advance(Duration::from_secs(100));
    let chunks: Vec<Bytes> = owner.cache.snapshot(&grant(0, 1), 100_000).await.unwrap().try_collect().await.unwrap();

    for is_handoff in [true, false] {
        let receiver = node_with_memory(BOUND_BYTES);
        receiver.own(&grant(1, 1)).await;
        fill(&receiver, &grant(1, 1), 1000, 1000).await;

        if is_handoff {
            receiver.cache.restore(&grant(0, 2), chunks.clone(), Duration::ZERO).await.unwrap();
        } else {
            // A full sync displaces only other replicas.
            receiver.cache.follow(PartitionId::new(1));

            receiver.apply_chunks(chunks.clone(), Duration::ZERO);
        }

        assert_eq!(stored(&receiver, 0..700, &[grant(0, 2)]).len(), 700);
    }
}

#[tokio::test]
async fn writes_evict_the_oldest_entries_although_a_full_sync_has_evicted_newer_ones() {
    let owner = node();
    owner.own(&grant(0, 1)).await;
    fill(&owner, &grant(0, 1), 700, 1000).await;
    let chunks: Vec<Bytes> = owner.cache.snapshot(&grant(0, 1), 100_000).await.unwrap().try_collect().await.unwrap();

    let receiver = node_with_memory(BOUND_BYTES);
    receiver.own(&grant(1, 1)).await;
    fill(&receiver, &grant(1, 1), 600, 1000).await;
    receiver.clock.advance(Duration::from_secs(100));

    receiver.apply_chunks(chunks, Duration::ZERO);

    let epoch_2 = [grant(0, 2)];
    receiver.own(&epoch_2[0]).await;
    let synced = stored(&receiver, 0..700, &epoch_2);
    assert!(synced.len() < 700);

    for number in 700..800 {
        receiver.set(&epoch_2[0], format!("key:{number}").as_bytes(), &json_string(1000), None).await;
    }

    assert_eq!(stored(&receiver, 0..700, &epoch_2), synced);
}

#[tokio::test]
async fn a_write_that_finds_no_entry_removes_it_from_a_replica_that_has_not_evicted_it() {
    for command in
        [Command::Take { condition: Condition::NONE }, Command::Touch { ttl_ms: 1, condition: Condition::NONE }]
    {
        let log = FakeChangeLog::new(1, 3);
        let owner = node();
        let replica = node();
        let epoch_1 = grant(0, 1).with_log(log.clone());
        let id = epoch_1.partition;

        owner.own(&epoch_1).await;
        let version = owner.set(&epoch_1, b"k", b"1", None).await;
        owner.cache.store.partition(id).unwrap().write().map.evict_key(b"k", Time::ZERO);

        replica.cache.copy_changes(id, &log.take()).unwrap();
        assert_eq!(replica.cache.store.local_version(id, b"k"), Some(version));

        owner.native(&epoch_1, b"k", &command).await.unwrap();
        replica.cache.copy_changes(id, &log.take()).unwrap();
        assert_eq!(replica.cache.store.local_version(id, b"k"), None, "{command:?}");
    }
}

#[tokio::test]
async fn entries_in_use_displace_those_of_other_partitions_that_are_no_longer_read() {
    let node = node_with_memory(BOUND_BYTES);
    let grants: Vec<_> = (0..8).map(|partition| grant(partition, 1)).collect();
    node.cache.on_own(&grants).await.unwrap();
    for number in 0..1000 {
        let key = format!("old:{number}");
        node.set(&grants[number % 8], key.as_bytes(), &json_string(1000), None).await;
        node.get(&grants[number % 8], key.as_bytes()).await;
    }

    for newest in 0..20 {
        node.clock.advance(Duration::from_secs(1));
        node.set(&grants[0], format!("key:{newest}").as_bytes(), &json_string(40_000), None).await;

        for number in 0..=newest {
            assert!(node.get(&grants[0], format!("key:{number}").as_bytes()).await.is_some(), "{number} of {newest}");
        }
    }
}

#[tokio::test]
async fn a_write_that_finds_no_memory_leaves_every_entry_in_place() {
    let node = node_with_memory(50_000);
    let grants = [grant(0, 1), grant(1, 1)];
    node.cache.on_own(&grants).await.unwrap();
    for grant in &grants {
        fill(&node, grant, 2, 100).await;
    }
    node.cache.require_memory(1 << 30);
    node.sweep(1);

    let rejected = node.try_set(&grants[0], b"key:0", &json_string(30_000), None).await.unwrap_err();
    assert_eq!(rejected.code, "overloaded");
    assert_eq!(stored(&node, 0..2, &grants), [0, 1]);
}

#[tokio::test]
async fn a_key_that_was_deleted_before_a_full_sync_does_not_count_as_unchanged() {
    let log = FakeChangeLog::new(1, 3);
    let (owner, epoch_1) = node().owning(grant(0, 1).with_log(log.clone())).await;

    let read_at = owner.set(&epoch_1, b"k", b"1", None).await;
    owner.delete(&epoch_1, b"k").await;
    log.take();

    let replica = node();
    let partition = replica.cache.store.replica(epoch_1.partition);
    partition.write().begin_fetch(Time::ZERO);

    owner.set(&epoch_1, b"other", b"1", None).await;
    replica.cache.copy_changes(epoch_1.partition, &log.take()).unwrap();
    assert!(!partition.read().is_unchanged_since(b"k", read_at));
}

#[tokio::test]
async fn a_fetched_entry_neither_undoes_a_later_write_nor_overtakes_the_log() {
    let log = FakeChangeLog::new(1, 3);
    let owner = node();
    let replica = node();
    let epoch_1 = grant(0, 1).with_log(log.clone());
    let id = epoch_1.partition;
    let store = &replica.cache.store;
    owner.own(&epoch_1).await;
    let replicate = || replica.cache.copy_changes(id, &log.take()).unwrap();
    let evict = || store.partition(id).unwrap().write().map.remove(b"k", Time::ZERO).unwrap();
    let fetch = async || {
        let version_before = store.partition(id).unwrap().write().begin_fetch(Time::ZERO);
        let command = Command::Fetch { keys: vec![crate::cache::protocol::command::WireKey(b"k")] };
        let response = owner.native(&epoch_1, b"", &command).await.unwrap();
        let CacheResponse::Entries { chunk } = decode(&response).unwrap() else { panic!("not a response to fetch") };

        (response.slice_ref(chunk), version_before)
    };
    let restore = |(chunk, version_before): (Bytes, Version)| {
        snapshot::each_entry(&chunk, Time::ZERO, Duration::ZERO, |item| {
            let partition = store.partition(id).unwrap();
            restore_evicted(store, &partition, &item, 0, |data| data.is_unchanged_since(item.key, version_before));
            Ok(())
        })
        .unwrap();

        store.local_version(id, b"k")
    };

    let first = owner.set(&epoch_1, b"k", b"1", None).await;
    replicate();
    evict();
    assert_eq!(restore(fetch().await), Some(first));

    evict();
    let fetched = fetch().await;
    owner.set(&epoch_1, b"other", b"1", None).await;
    replicate();
    assert_eq!(restore(fetched), Some(first), "another key was written during the fetch");

    let stale = fetch().await;
    owner.set(&epoch_1, b"k", b"2", None).await;
    replicate();
    evict();
    assert_eq!(restore(stale), None, "overwritten and evicted during the fetch");

    let stale = fetch().await;
    owner.delete(&epoch_1, b"k").await;
    replicate();
    assert_eq!(restore(stale), None, "deleted during the fetch");

    owner.set(&epoch_1, b"k", b"3", None).await;
    assert_eq!(restore(fetch().await), None, "not replicated yet");
}

proptest::proptest! {
    /// Evictions and removals move slots within the table, which must not lose or mix up the others.
    #[test]
    fn a_full_map_finds_exactly_the_entries_that_it_counts(
        steps in proptest::collection::vec((0_u8..8, 0_u8..120, 0_usize..400), 1..400),
    ) {
        let now = Time::ZERO;
        let mut map = BoundedMap::new(1);
        let mut latest = [0; 120];
        map.resize(10_000, now);
        for (operation, key, len) in steps {
            match operation {
                0 => _ = map.remove(&[key], now),
                1 => _ = map.get(&[key], now),
                2 => _ = map.resize(len as u64 * 60, now),
                _ => {
                    let value = &vec![key; len];
                    let written = WrittenAt::before(now, Duration::ZERO);
                    let version = version(1, 1);
                    let item = Item { key: &[key], value, content_type: b"", version, deadline: NEVER, written };
                    let (_, admitted) = map.insert(&item, now);
                    if admitted {
                        assert!(map.peek_key(&[key], now).is_some());
                        latest[usize::from(key)] = len;
                    }
                }
            }
            assert!(map.weight() <= map.capacity());
        }
        let found: Vec<_> = (0..120).filter_map(|key| map.peek_key(&[key], now)).collect();
        assert_eq!((found.len(), found.iter().map(Item::weight).sum::<u64>()), (map.len(), map.weight()));
        assert!(found.iter().all(|item| item.value == vec![item.key[0]; latest[usize::from(item.key[0])]]));
    }
}
