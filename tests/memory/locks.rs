//! Lock guards, and conditional writes and `take` that are in flight while the key's owner fails.
#![allow(clippy::unwrap_used)]

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use nats_ring::cache::{
    CacheClient, CacheConfig, CacheService, Condition, ContentType, Limits, LockError, LockGuard, LockOptions, NewEntry,
};
use nats_ring::internals::rpc::mem::BusFaults;
use nats_ring::testing::TestRing;
use nats_ring::types::{Consistency, NodeName};

const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
const TIMEOUT: Duration = Duration::from_secs(30);
const SECOND: Duration = Duration::from_secs(1);
const TTL: Duration = Duration::from_secs(12);

/// A ring, the owner of the key `lock`, and a client on another node.
async fn start() -> (TestRing, NodeName, CacheClient) {
    start_seeded(0).await
}

async fn start_seeded(seed: u64) -> (TestRing, NodeName, CacheClient) {
    let ring = TestRing::builder().seed(seed).partitions(4).lease(Duration::from_secs(3)).build();
    for name in NODES {
        let config = CacheConfig { memory_bytes: 1 << 24, max_value_bytes: 1024, node: name.parse().unwrap() };
        ring.add_node(name, Arc::new(CacheService::new_in(config, ring.clock(), ring.process(), ring.fork_rng())))
            .await;
    }

    ring.settled().await;
    ring.advance(Duration::from_secs(10)).await;

    let owner = ring.node("node-1").node_for("lock").unwrap().node;
    let survivor = ring.node(NODES.into_iter().find(|name| *name != owner.as_str()).unwrap());
    let cache = CacheClient::new(Arc::new(survivor), Limits::default())
        .with_consistency(Consistency::Quorum)
        .with_timeouts(TIMEOUT, TIMEOUT);

    (ring, owner, cache)
}

#[tokio::test(start_paused = true)]
async fn a_contender_is_rejected_by_the_next_owner_and_never_acquires_the_lock_later() {
    let (ring, owner, cache) = start().await;
    let acquire = async |client: CacheClient| {
        let entry = NewEntry { value: "worker".into(), content_type: ContentType::TEXT, ttl: None };
        client.put("lock".into(), entry, Condition::if_absent()).await
    };
    acquire(cache.clone()).await.unwrap();

    ring.pause(owner.as_str());
    let paused_at = ring.elapsed();
    let (generated, named) = tokio::join!(acquire(cache.clone()), acquire(cache.clone().with_request_id("mine")));
    for result in [generated, named] {
        assert_eq!(result.unwrap_err().code(), "precondition_failed");
    }
    assert!(ring.elapsed() - paused_at < TIMEOUT / 3, "the contenders waited for the former owner");

    cache.delete("lock".into()).await.unwrap();
    ring.resume(owner.as_str());
    ring.advance(Duration::from_secs(10)).await;
    assert_eq!(cache.get("lock".into()).await.unwrap().found, None);
}

#[tokio::test(start_paused = true)]
async fn a_take_whose_response_is_lost_with_its_owner_fails_as_soon_as_the_next_owner_serves() {
    let mut codes = Vec::new();
    for pause_after_ms in [5, 15, 25, 35] {
        let (ring, owner, cache) = start().await;
        cache.set("lock".into(), "1".into(), None).await.unwrap();
        ring.set_bus_faults(BusFaults { delay: Duration::from_millis(10), ..BusFaults::default() });

        let started_at = ring.elapsed();
        let (taken, ()) = tokio::join!(cache.take("lock".into(), Condition::NONE), async {
            ring.advance(Duration::from_millis(pause_after_ms)).await;
            ring.pause(owner.as_str());
        });

        assert!(ring.elapsed() - started_at < TIMEOUT / 3, "the request waited for the former owner");
        codes.extend(taken.err().map(|error| error.code().to_owned()));
    }

    assert!(!codes.is_empty() && codes.iter().all(|code| code == "answer_gone"), "{codes:?}");
}

/// A client with the default timeouts, at `eventual` consistency.
fn client_at(ring: &TestRing, node: &str) -> CacheClient {
    CacheClient::new(Arc::new(ring.node(node)), Limits::default())
}

fn other_nodes(owner: &NodeName) -> Vec<&'static str> {
    NODES.into_iter().filter(|name| *name != owner.as_str()).collect()
}

async fn lock(cache: &CacheClient, wait: Duration) -> Result<LockGuard, LockError> {
    cache.lock("lock".into(), LockOptions::default().ttl(TTL).wait(wait)).await
}

#[tokio::test(start_paused = true)]
async fn a_guard_holds_its_lock_beyond_the_ttl_and_through_a_crash_of_the_owner() {
    let (ring, owner, _) = start().await;
    let cache = client_at(&ring, other_nodes(&owner)[0]);

    // The renewals must not share this ID.
    let first = lock(&cache.clone().with_request_id("once"), Duration::ZERO).await.unwrap();
    ring.crash(owner.as_str()).await;

    let waited_from = ring.elapsed();
    assert_eq!(lock(&cache, TTL * 5).await.unwrap_err(), LockError::Held);
    assert!((TTL * 5..TTL * 5 + SECOND).contains(&(ring.elapsed() - waited_from)));
    assert!(first.is_held());

    let first_token = first.token();
    first.release().await.unwrap();

    let second = lock(&cache, Duration::ZERO).await.unwrap();
    assert!(second.token() > first_token);

    drop(second);
    assert!(lock(&cache, SECOND).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn an_isolated_holder_has_time_to_stop_before_another_acquires_the_lock() {
    let (ring, owner, _) = start().await;
    let [isolated, other] = other_nodes(&owner)[..] else { panic!() };

    let first = lock(&client_at(&ring, isolated), Duration::ZERO).await.unwrap();
    ring.advance(TTL).await;
    ring.cut(isolated);

    let contender = client_at(&ring, other);
    let losing = async { (first.lost().await, ring.elapsed()) };
    let acquiring = async { (lock(&contender, TTL * 2).await.unwrap(), ring.elapsed()) };
    let ((loss, lost_at), (second, acquired_at)) = tokio::join!(losing, acquiring);

    assert!(matches!(loss, LockError::NotRenewed(_)), "{loss}");
    assert!(acquired_at - lost_at >= TTL / 5, "{lost_at:?} {acquired_at:?}");

    ring.heal(isolated);
    ring.advance(TTL * 2).await;
    assert!(!first.is_held());

    assert!(matches!(first.release().await, Err(LockError::NotRenewed(_))));
    assert_eq!(second.release().await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_holder_whose_entry_was_replaced_neither_renews_nor_releases_it() {
    for notices_first in [true, false] {
        let (ring, _, cache) = start().await;
        let guard = lock(&cache, Duration::ZERO).await.unwrap();
        let replaced = cache.set("lock".into(), "1".into(), None).await.unwrap();
        let replaced_at = ring.elapsed();

        if notices_first {
            assert_eq!(guard.lost().await, LockError::Lost);
            assert!(ring.elapsed() - replaced_at < TTL / 3 + SECOND);
        }

        assert_eq!(guard.release().await, Err(LockError::Lost));
        assert_eq!(cache.get("lock".into()).await.unwrap().found.unwrap().version, replaced.version);
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_fails_at_once_if_it_is_invalid_and_after_its_ttl_without_a_quorum() {
    let (ring, owner, _) = start().await;
    let cache = client_at(&ring, owner.as_str());
    let code_of = async |key: &'static str, ttl| match cache.lock(key.into(), LockOptions::default().ttl(ttl)).await {
        Err(LockError::Call(error)) => error.code().to_owned(),
        other => panic!("{other:?}"),
    };

    let started_at = ring.elapsed();
    for (key, ttl) in [("", TTL), ("lock", SECOND / 2), ("lock", Duration::MAX)] {
        assert_eq!(code_of(key, ttl).await, "bad_request");
    }
    assert_eq!(ring.elapsed(), started_at);

    for name in other_nodes(&owner) {
        ring.leave(name).await.unwrap();
    }

    let started_at = ring.elapsed();
    assert_eq!(code_of("lock", TTL).await, "not_enough_replicas");
    assert!((TTL..TTL * 2).contains(&(ring.elapsed() - started_at)));
}

#[tokio::test(start_paused = true)]
async fn a_waiter_outlasts_an_outage_for_as_long_as_it_was_asked_to_wait() {
    let (ring, owner, _) = start().await;
    let isolated = other_nodes(&owner)[0];
    let cache = client_at(&ring, isolated);

    ring.cut(isolated);
    let (guard, ()) = tokio::join!(lock(&cache, TTL * 10), async {
        ring.advance(TTL * 3).await;
        ring.heal(isolated);
    });

    assert!(guard.unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn an_entry_that_expires_during_its_release_is_not_reported_as_lost() {
    let (ring, owner, cache) = start().await;
    let guard = cache.lock("lock".into(), LockOptions::default().ttl(SECOND)).await.unwrap();

    ring.pause(owner.as_str());
    let (released, ()) = tokio::join!(guard.release(), async {
        ring.advance(SECOND * 3 / 2).await;
        ring.resume(owner.as_str());
    });

    assert_eq!(released, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn holders_never_overlap_although_messages_are_lost_late_and_repeated_and_nodes_freeze() {
    let mut losses = 0;

    for seed in 0..6 {
        let (ring, _, _) = start_seeded(seed).await;
        let delay = Duration::from_millis(100);
        ring.set_bus_faults(BusFaults { delay, delay_in: delay, loss: 0.03, duplicate: 0.1, ..BusFaults::default() });

        let random = ring.fork_rng();
        let ends_at = ring.elapsed() + TTL * 12;
        let is_working = Cell::new(false);
        let tokens = RefCell::new(Vec::new());

        let contend = async |node: &str| {
            let cache = client_at(&ring, node);
            let mut losses = 0;

            while ring.elapsed() < ends_at {
                let Ok(guard) = lock(&cache, TTL).await else { continue };
                assert!(!is_working.replace(true), "seed {seed}: two holders");
                tokens.borrow_mut().push(guard.token());

                let work = SECOND * random.up_to(TTL.as_secs() * 3 / 2) as u32;
                losses += u32::from(tokio::time::timeout(work, guard.lost()).await.is_ok());

                is_working.set(false);
                let _ = guard.release().await;
            }

            losses
        };

        let freeze_nodes = async {
            while ring.elapsed() < ends_at {
                let node = NODES[random.up_to(2) as usize];
                ring.pause(node);
                ring.advance(SECOND * random.up_to(TTL.as_secs() * 3 / 2) as u32).await;

                ring.resume(node);
                ring.advance(TTL).await;
            }
        };

        let (counts, ()) = tokio::join!(futures::future::join_all(NODES.map(&contend)), freeze_nodes);
        losses += counts.into_iter().sum::<u32>();

        let tokens = tokens.take();
        assert!(tokens.len() >= 4 && tokens.is_sorted_by(|a, b| a < b), "seed {seed}: {tokens:?}");
    }

    assert!(losses > 0, "no holder lost its lock");
}
