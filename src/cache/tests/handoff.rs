//! Tests of ownership changes: snapshot and restore, cancelled handoffs, loss, and leftover data.

use futures::TryStreamExt;

use super::*;
use crate::service::Release;

const CHUNK_BYTES: usize = 4096;

async fn snapshot(node: &Node, grant: &Grant) -> Vec<Bytes> {
    node.cache.snapshot(grant, CHUNK_BYTES).await.unwrap().try_collect().await.unwrap()
}

async fn release(node: &Node, grant: &Grant, reason: Release) {
    node.cache.on_release(std::slice::from_ref(grant), reason).await.unwrap();
}

/// Returns a node that has handed off its partition in epoch 1, and the snapshot. Besides `entries` permanent keys, it
/// wrote `short` (10 s TTL, 4 s ago) and `over` (expired).
async fn handed_off(entries: usize) -> (Node, Vec<Bytes>) {
    let (node, epoch_1) = node().owning(grant(0, 1)).await;

    for number in 0..entries {
        node.set(&epoch_1, format!("key:{number}").as_bytes(), &json_string(1000), None).await;
    }

    node.set(&epoch_1, b"short", b"1", Some(10_000)).await;
    node.set(&epoch_1, b"over", b"1", Some(1)).await;
    node.clock.advance(Duration::from_secs(4));
    release(&node, &epoch_1, Release::Handoff).await;

    let chunks = snapshot(&node, &epoch_1).await;
    (node, chunks)
}

#[tokio::test]
async fn the_next_owner_has_all_live_entries_with_their_versions_and_writes_in_its_own_epoch() {
    let (_, chunks) = handed_off(100).await;
    assert!(chunks.len() > 20 && chunks.iter().all(|chunk| chunk.len() <= CHUNK_BYTES));

    let next = node();
    let epoch_2 = grant(0, 2);
    next.clock.advance(Duration::from_secs(1_000_000));
    next.cache.restore(&epoch_2, chunks, Duration::ZERO).await.unwrap();
    assert_eq!(next.native(&epoch_2, b"key:7", &Command::Get).await.unwrap_err().code, "unavailable");

    next.own(&epoch_2).await;

    for number in 0..100 {
        let got = next.get(&epoch_2, format!("key:{number}").as_bytes()).await.unwrap();
        assert_eq!((got.value, got.version), (json_string(1000), version(1, number + 1)));
    }

    let short = next.get(&epoch_2, b"short").await.unwrap();
    assert_eq!((short.age_ms, short.remaining_ttl_ms), (4000, Some(6000)));
    assert_eq!(next.get(&epoch_2, b"over").await, None);
    assert_eq!(next.cache.stats().entries, 101);
    assert_eq!(next.set(&epoch_2, b"key:7", b"2", None).await, version(2, 1));

    next.clock.advance(Duration::from_secs(6));
    assert_eq!(next.get(&epoch_2, b"short").await, None);
    assert_eq!(next.sweep(10), 1);
}

#[tokio::test]
async fn time_that_a_chunk_waits_for_the_rest_is_subtracted_from_the_time_to_live() {
    let (node, epoch_1) = node().owning(grant(0, 1)).await;
    node.set(&epoch_1, b"short", b"1", Some(10_000)).await;

    let mut stream = node.cache.snapshot(&epoch_1, CHUNK_BYTES).await.unwrap();
    let first = stream.try_next().await.unwrap().unwrap();
    node.clock.advance(Duration::from_secs(3));

    let trailer = stream.try_next().await.unwrap().unwrap();
    assert!(stream.try_next().await.unwrap().is_none());

    let (next, epoch_2) = successor_from(vec![first, trailer]).await;

    let short = next.get(&epoch_2, b"short").await.unwrap();
    assert_eq!((short.age_ms, short.remaining_ttl_ms), (3000, Some(7000)));
}

#[tokio::test]
async fn an_incomplete_or_corrupt_snapshot_is_rejected_and_existing_data_stays() {
    let (_, chunks) = handed_off(20).await;
    let (next, epoch_2) = node().owning(grant(0, 2)).await;
    next.set(&epoch_2, b"mine", b"1", None).await;

    let mut damaged: Vec<(String, Vec<Bytes>)> = vec![("none".into(), Vec::new())];
    for index in 0..chunks.len() {
        let mut without = chunks.clone();
        without.remove(index);
        damaged.push((format!("without {index}"), without));

        let mut swapped = chunks.clone();
        swapped.swap(index, (index + 1) % chunks.len());
        damaged.push((format!("swapped {index}"), swapped));

        for (byte, mask) in
            [(0, 0xff), (1, 1), (2, 1), (5, 0x80), (chunks[index].len() / 2, 4), (chunks[index].len() - 1, 1)]
        {
            let mut flipped = chunks.clone();
            let mut bytes = flipped[index].to_vec();
            bytes[byte] ^= mask;
            flipped[index] = bytes.into();
            damaged.push((format!("chunk {index} byte {byte}"), flipped));
        }

        let mut truncated = chunks.clone();
        truncated[index] = truncated[index].slice(..truncated[index].len() / 2);
        damaged.push((format!("cut {index}"), truncated));

        let mut doubled = chunks.clone();
        doubled.insert(index, doubled[index].clone());
        damaged.push((format!("doubled {index}"), doubled));
    }

    for (description, chunks) in damaged {
        assert!(next.cache.restore(&epoch_2, chunks, Duration::ZERO).await.is_err(), "{description} was accepted");
    }

    assert_eq!(next.cache.stats().entries, 1);
    assert_eq!(next.get(&epoch_2, b"mine").await.unwrap().value, b"1");

    next.cache.restore(&epoch_2, chunks, Duration::ZERO).await.unwrap();
}

#[tokio::test]
async fn an_empty_partition_has_a_snapshot_too_and_an_entry_over_the_chunk_size_gets_its_own_chunk() {
    let (node, epoch_1) = node().owning(grant(0, 1)).await;

    let chunks = snapshot(&node, &epoch_1).await;
    assert_eq!(chunks.len(), 1);

    node.cache.restore(&grant(0, 2), chunks, Duration::ZERO).await.unwrap();
    node.own(&grant(0, 2)).await;
    node.set(&grant(0, 2), b"large", &json_string(5000), None).await;
    node.set(&grant(0, 2), b"small", &json_string(100), None).await;

    let chunks = snapshot(&node, &grant(0, 2)).await;
    assert_eq!((chunks.len(), chunks.iter().filter(|chunk| chunk.len() > CHUNK_BYTES).count()), (3, 1));

    node.cache.restore(&grant(0, 3), chunks, Duration::ZERO).await.unwrap();
}

#[tokio::test]
async fn a_cancelled_handoff_keeps_the_entries_in_the_next_epoch() {
    let (node, _) = handed_off(3).await;
    let epoch_2 = grant(0, 2);
    node.own(&epoch_2).await;
    assert_eq!(node.get(&epoch_2, b"key:1").await.unwrap().version, version(1, 2));
    assert_eq!(node.set(&epoch_2, b"key:1", b"2", None).await, version(2, 1));
}

#[tokio::test]
async fn entries_left_from_before_another_owner_are_never_served() {
    let (node, _) = handed_off(3).await;
    let epoch_3 = grant(0, 3);
    node.own(&epoch_3).await;
    assert_eq!(node.get(&epoch_3, b"key:1").await, None);
    assert_eq!(node.cache.stats().entries, 0);
}

#[tokio::test]
async fn data_restored_for_a_cancelled_handoff_is_not_used_in_a_later_epoch() {
    let (_, chunks) = handed_off(3).await;
    let next = node();
    next.cache.restore(&grant(0, 2), chunks, Duration::ZERO).await.unwrap();
    next.own(&grant(0, 3)).await;
    assert_eq!(next.get(&grant(0, 3), b"key:1").await, None);
}

#[tokio::test]
async fn a_lost_partition_is_dropped_at_once_and_a_handed_off_one_when_discarded() {
    let (node, _) = handed_off(3).await;
    assert_eq!(node.cache.stats().entries, 5);

    node.cache.discard(PartitionId::new(0)).await;
    assert_eq!((node.cache.stats().entries, node.cache.stats().bytes), (0, 0));

    let epoch_5 = grant(0, 5);
    node.own(&epoch_5).await;
    node.set(&epoch_5, b"k", b"1", None).await;
    release(&node, &epoch_5, Release::Lost).await;
    assert_eq!(node.cache.stats().entries, 0);
    assert_eq!(node.native(&epoch_5, b"k", &Command::Get).await.unwrap_err().code, "unavailable");
}

#[tokio::test]
async fn the_delay_after_the_last_chunk_is_subtracted_from_the_ttl() {
    let (_, chunks) = handed_off(1).await;
    let next = node();
    let epoch_2 = grant(0, 2);

    next.cache.restore(&epoch_2, chunks, Duration::from_secs(5)).await.unwrap();
    next.own(&epoch_2).await;

    // Of the 10 s TTL, 4 s passed before the handoff and 5 s in transit. This node's clock has only just started, so
    // the entry predates it.
    assert_eq!(next.get(&epoch_2, b"short").await.unwrap().age_ms, 9000);
    next.clock.advance(Duration::from_millis(1000));
    assert!(next.get(&epoch_2, b"short").await.is_none());
}

/// Simulates a busy machine: no blocking thread is free until the test releases one.
#[test]
fn the_wait_for_a_blocking_thread_is_subtracted_from_the_ttl() {
    let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
    runtime.block_on(async {
        let (_, chunks) = handed_off(1).await;
        let next = node();
        let epoch_2 = grant(0, 2);
        let (free, busy) = std::sync::mpsc::sync_channel::<()>(1);
        let occupied = tokio::task::spawn_blocking(move || busy.recv());

        let later = async {
            next.clock.advance(Duration::from_secs(5));
            free.send(()).unwrap();
        };

        let (restored, ()) = tokio::join!(next.cache.restore(&epoch_2, chunks, Duration::ZERO), later);
        restored.unwrap();
        occupied.await.unwrap().unwrap();
        next.own(&epoch_2).await;
        assert_eq!(next.get(&epoch_2, b"short").await.unwrap().age_ms, 9000);
    });
}

/// Returns an owner in epoch 1 with the keys `flushed` and `pending`. The backing database lacks the latter.
async fn owner_with_a_pending_write() -> Node {
    let (node, epoch_1) = node().owning(grant(0, 1)).await;
    node.set(&epoch_1, b"flushed", b"1", None).await;

    let version = node.set(&epoch_1, b"pending", b"2", None).await;
    let partition = node.cache.store.partition(epoch_1.partition).unwrap();
    partition.write().outbox.add(b"", version, b"pending", Some((b"2", b"")));

    node
}

#[tokio::test]
async fn a_handoff_with_pending_writes_keeps_every_entry_except_theirs() {
    let chunks = snapshot(&owner_with_a_pending_write().await, &grant(0, 1)).await;
    let (next, epoch_2) = successor_from(chunks).await;
    assert_eq!(next.get(&epoch_2, b"flushed").await.unwrap().value, b"1");
    assert_eq!(next.get(&epoch_2, b"pending").await, None, "the database will never have this value");
}

#[tokio::test]
async fn the_retry_of_a_write_abandoned_in_a_handoff_has_an_unknown_outcome() {
    let (owner, epoch_1) = node().owning(grant(0, 1)).await;

    let write = |node: &Node, key: &[u8], again| {
        let id = crate::types::RequestId::named(b"id", "set", key).unwrap();
        let once = Some(crate::types::DedupInfo { id, first_sent: node.clock.now() - Duration::from_secs(1), again });
        Request { once, ..request("set", key, encode(&set(b"1", None), 0).unwrap(), Form::Native) }
    };

    owner.clock.advance(Duration::from_secs(10));

    for key in [b"flushed", b"pending"] {
        owner.cache.handle(&epoch_1, write(&owner, key, false)).await.unwrap();
    }

    let partition = owner.cache.store.partition(epoch_1.partition).unwrap();
    partition.write().outbox.add(b"", version(1, 2), b"pending", Some((b"1", b"")));

    let next = node();
    let epoch_2 = grant(0, 2);
    next.clock.advance(Duration::from_secs(10));
    next.cache.restore(&epoch_2, snapshot(&owner, &epoch_1).await, Duration::ZERO).await.unwrap();
    next.own(&epoch_2).await;
    next.cache.handle(&epoch_2, write(&next, b"flushed", true)).await.unwrap();
    assert_eq!(next.cache.handle(&epoch_2, write(&next, b"pending", true)).await.unwrap_err().code, "unknown");
}

#[tokio::test]
async fn full_syncs_and_files_carry_pending_writes_and_their_entries() {
    let owner = owner_with_a_pending_write().await;
    let epoch_1 = grant(0, 1);
    let synced = owner.cache.copy_snapshot(&epoch_1, CHUNK_BYTES).await.unwrap().try_collect().await.unwrap();
    let saved = owner.cache.copy_chunks(epoch_1.partition, CHUNK_BYTES).unwrap().map(Result::unwrap).collect();

    for chunks in [synced, saved] as [Vec<Bytes>; 2] {
        let replica = node();
        replica.apply_chunks(chunks, Duration::ZERO);

        assert_eq!(replica.cache.store.partition(epoch_1.partition).unwrap().read().outbox.len(), 1);
        assert!(replica.cache.store.local_version(epoch_1.partition, b"pending").is_some());
    }
}
