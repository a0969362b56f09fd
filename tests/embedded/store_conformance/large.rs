//! Properties that large rings need on a real server: consumers avoid subject scans, and listings are complete while
//! keys change.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::TryStreamExt;
use nats_ring::coord::nats::{WatchTuning, bucket_name};
use nats_ring::coord::{Revision, Store, WatchScope};

use super::fixture::*;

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
