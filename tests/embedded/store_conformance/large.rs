//! Properties that large rings need on a real server: consumers avoid subject scans, listings are complete while keys
//! change, and a watch recovers without listing every claim.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_nats::jetstream::stream::Stream;
use futures::TryStreamExt;
use nats_ring::internals::coord::nats::{WatchTuning, bucket_name};
use nats_ring::internals::coord::{Entry, Revision, Store, WatchItem, WatchScope, WatchStream};

use super::fixture::*;
use super::server::{put_in_the_end, until_seen};

const MANY_CLAIMS: usize = 600;

/// A lagging consumer with several filters makes the server scan all subjects for each message.
#[tokio::test]
async fn each_consumer_of_a_watch_has_a_single_filter() {
    let real = NatsFixture::open().await;
    create(&real.store, "meta").await;

    let many: Vec<String> = (0..9).map(|n| format!("node-{n}")).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    let scopes = [WatchScope::Ring, WatchScope::Routes, WatchScope::AllLeases, leases(&["a", "b"]), leases(&many)];
    let mut watches = Vec::new();

    for scope in scopes {
        watches.push(real.store.watch(scope).await.unwrap());
    }

    let stream = real.jetstream().await.get_stream(format!("KV_{}", bucket_name(&ring()))).await.unwrap();
    let consumers: Vec<_> = stream.consumers().try_collect().await.unwrap();
    let filters = |info: &async_nats::jetstream::consumer::Info| {
        (info.config.filter_subject.clone(), info.config.filter_subjects.len())
    };

    let mut filters: Vec<_> = consumers.iter().map(filters).collect();
    filters.sort();
    assert!(filters.iter().all(|(one, several)| !one.is_empty() && *several == 0), "{filters:?}");
    assert!((5..=9).contains(&filters.len()), "of nine leases all are followed at once: {filters:?}");
}

/// `nats-ring status` relies on this while partitions move.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_listing_has_every_key_while_they_are_rewritten() {
    const KEYS: usize = 600;

    let real = NatsFixture::open().await;
    let mut at = Vec::new();
    for n in 0..KEYS {
        at.push(create(&real.store, &format!("own.{n}")).await);
    }

    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = at
        .chunks(KEYS / 4)
        .enumerate()
        .map(|(part, revisions)| {
            let store = real.store.clone();
            let stop = Arc::clone(&stop);
            let mut at = revisions.to_vec();

            tokio::spawn(async move {
                while !stop.load(Ordering::SeqCst) {
                    for (n, revision) in at.iter_mut().enumerate() {
                        *revision =
                            put(&store, &format!("own.{}", part * KEYS / 4 + n), *revision, "again").await.unwrap();
                    }
                }

                at.into_iter().max()
            })
        })
        .collect();

    let mut last = Revision::NONE;
    for _ in 0..40 {
        let entries = snapshot(&mut real.store.watch(WatchScope::Ring).await.unwrap()).await;
        assert_eq!(entries.len(), KEYS);
        last = last.max(entries.iter().map(|entry| entry.revision).max().unwrap());
    }

    stop.store(true, Ordering::SeqCst);
    assert!(last > at[KEYS - 1], "nothing was rewritten meanwhile");

    for writer in writers {
        writer.await.unwrap();
    }
}

#[tokio::test]
async fn a_large_idle_ring_slows_consumer_heartbeats_except_for_leases() {
    let real = NatsFixture::open().await;
    let store = real
        .store
        .clone()
        .with_watch_tuning(WatchTuning { relist_every: Duration::from_secs(1), ..WatchTuning::default() });

    for number in 0..64 {
        create(&store, &format!("member.node-{number}")).await;
    }

    let _watches = (store.watch(WatchScope::Ring).await.unwrap(), store.watch(WatchScope::AllLeases).await.unwrap());
    let stream = real.jetstream().await.get_stream(format!("KV_{}", bucket_name(&ring()))).await.unwrap();
    crate::eventually::eventually(SOON, "three consumers beat less often", || async {
        let beats = stream.consumers().map_ok(|info| info.config.idle_heartbeat.as_millis());
        let mut beats_ms: Vec<_> = beats.try_collect().await.unwrap();
        beats_ms.sort_unstable();

        if beats_ms == [500, 1500, 1500, 1500] { Ok(()) } else { Err(beats_ms) }
    })
    .await;
}

/// Creates the claims and returns their revisions.
async fn create_many_claims(store: &dyn Store) -> Vec<Revision> {
    let mut revisions = Vec::new();
    for number in 0..MANY_CLAIMS {
        revisions.push(create(store, &format!("own.{number}")).await);
    }

    revisions
}

/// Deletes the watch's consumers and returns the bucket's stream. The watch misses the next writes.
async fn delete_consumers(real: &NatsFixture) -> Stream {
    let stream = real.jetstream().await.get_stream(format!("KV_{}", bucket_name(&ring()))).await.unwrap();
    let names: Vec<String> = stream.consumer_names().try_collect().await.unwrap();
    for name in names {
        stream.delete_consumer(&name).await.unwrap();
    }

    stream
}

/// The next snapshot, or the reason for a reset.
async fn after_recovery(watch: &mut WatchStream) -> Result<Vec<Entry>, String> {
    loop {
        match next(watch).await {
            WatchItem::Snapshot(entries) => return Ok(entries),
            WatchItem::Reset(reason) => return Err(reason),
            WatchItem::Change(_) | WatchItem::Gap(_) => {}
        }
    }
}

/// If all nodes of a large ring list every claim after an outage, they overload the server for minutes.
#[tokio::test]
async fn a_watch_of_many_claims_recovers_without_reading_them_all_again() {
    let real = NatsFixture::open().await;
    let revisions = create_many_claims(&real.store).await;
    let mut watch = real.store.watch(WatchScope::Ring).await.unwrap();
    snapshot(&mut watch).await;

    let stream = delete_consumers(&real).await;
    let last = MANY_CLAIMS - 1;
    let oldest = put(&real.store, "own.0", revisions[0], "missed").await.unwrap();
    let newest = put(&real.store, &format!("own.{last}"), revisions[last], "missed").await.unwrap();
    let added = create(&real.store, &format!("own.{MANY_CLAIMS}")).await;

    let mut entries = after_recovery(&mut watch).await.unwrap();
    while entries.iter().all(|entry| entry.revision != added) {
        entries = after_recovery(&mut watch).await.unwrap();
    }

    let listed = Vec::from_iter(entries.iter().map(|entry| entry.revision));
    assert_eq!(listed, [&revisions[1..last], &[oldest, newest, added]].concat());

    let sent: Vec<u64> =
        stream.consumers().map_ok(|info| info.delivered.consumer_sequence).try_collect().await.unwrap();
    assert!(sent.iter().sum::<u64>() < MANY_CLAIMS as u64 / 4, "{sent:?}");
}

#[tokio::test]
async fn a_watch_of_many_claims_notices_that_an_old_one_was_purged() {
    let real = NatsFixture::open().await;
    create_many_claims(&real.store).await;
    let mut watch = real.store.watch(WatchScope::Ring).await.unwrap();
    snapshot(&mut watch).await;

    let stream = real.jetstream().await.get_stream(format!("KV_{}", bucket_name(&ring()))).await.unwrap();
    stream.purge().filter(format!("$KV.{}.own.3", bucket_name(&ring()))).await.unwrap();
    delete_consumers(&real).await;

    let entries = after_recovery(&mut watch).await.unwrap();
    assert_eq!(entries.len(), MANY_CLAIMS - 1);
    assert!(!keys(&entries).contains(&"own.3"));
}

#[tokio::test]
async fn a_watch_of_many_claims_notices_a_rollback_that_later_writes_have_hidden() {
    let mut real = NatsFixture::open().await;
    let revisions = create_many_claims(&real.store).await;
    real.server.stop();

    let backup = real.server.copy_files();
    real.server.start_again();

    let lost = put_in_the_end(&real.store, "own.3", revisions[3]).await;
    let mut watch = real.store.watch(WatchScope::Ring).await.unwrap();
    until_seen(&mut watch, "own.3", lost).await;

    real.server.kill9();
    real.server.restore_files(backup);
    real.server.start_again();

    // The old write of `own.3` is not among the newest, and the bucket is back at its former revision.
    assert_eq!(put_in_the_end(&real.store, "own.4", revisions[4]).await, lost);
    assert!(after_recovery(&mut watch).await.is_err(), "the rollback went unnoticed");
}
