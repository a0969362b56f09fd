//! Tests of preconditions, touch, persist and inspect at the owner.

use std::sync::atomic::{AtomicU64, Ordering};

use futures::executor::block_on;
use serde_json::{Value, json};

use super::replication::FakeChangeLog;
use super::*;
use crate::cache::Matching;
use crate::cache::model::condition::MAX_VERSIONS;
use crate::cache::protocol::native::encode_command;
use crate::types::Consistency;

fn json_of(text: &str) -> Value {
    serde_json::from_str(text).unwrap()
}

fn put<'a>(value: &'a [u8], content_type: &'a [u8], condition: Condition) -> Command<'a> {
    Command::Set { value, content_type, ttl_ms: None, condition }
}

#[tokio::test]
async fn a_failed_precondition_leaves_no_trace() {
    let (node, grant) = node().owning(grant(0, 1)).await;
    node.set(&grant, b"k", b"1", Some(1000)).await;

    let stale = Condition::if_version(version(1, 9));
    let absent = Condition::if_absent();
    let before = node.cache.stats();

    for operation in [
        put(b"2", b"", stale.clone()),
        put(b"2", b"", absent),
        Command::Delete { condition: stale.clone() },
        Command::Touch { ttl_ms: 5, condition: stale.clone() },
        Command::Persist { condition: stale.clone() },
    ] {
        let rejected = node.native(&grant, b"k", &operation).await.unwrap_err();
        assert_eq!(rejected.code, "precondition_failed", "{operation:?}");
        assert!(rejected.message.contains("version 1.1"), "{rejected}");
    }

    let rejected = node.native(&grant, b"new", &put(b"2", b"", stale)).await.unwrap_err();
    assert_eq!(rejected.code, "precondition_failed");

    let after = node.cache.stats();
    assert_eq!((after.entries, after.bytes, after.with_ttl), (before.entries, before.bytes, before.with_ttl));

    // The rejected writes did not consume a version.
    assert_eq!(node.set(&grant, b"k", b"2", None).await, version(1, 2));
}

#[tokio::test]
async fn a_rejection_that_reveals_an_entry_waits_for_its_commit() {
    let log = FakeChangeLog::new(2, 3);
    let (node, grant) = node().owning(grant(0, 1).with_log(log.clone())).await;
    let stale = Condition::if_version(version(1, 99));
    for (operation, code) in [
        (put(b"2", b"", Condition::if_absent()), "precondition_failed"),
        (Command::Delete { condition: stale.clone() }, "precondition_failed"),
        (Command::Touch { ttl_ms: 5, condition: stale }, "precondition_failed"),
        (Command::Increment { by: 1, ttl_ms: None }, "bad_request"),
    ] {
        let written = node.set(&grant, b"k", b"\"x\"", None).await;
        let payload = encode_command(&operation, Some(Consistency::Quorum), 0).unwrap();
        let quorum_request = request(operation.name(), b"k", payload, Form::Native);
        let rejected = node.cache.handle(&grant, quorum_request);

        tokio::pin!(rejected);
        assert!(futures::poll!(&mut rejected).is_pending(), "{operation:?} revealed an uncommitted write");

        log.commit(written);
        assert_eq!(rejected.await.unwrap_err().code, code, "{operation:?}");
    }

    // At the ring's default level, here eventual, the rejection does not wait.
    node.set(&grant, b"k", b"1", None).await;
    let absent = put(b"2", b"", Condition::if_absent());
    assert_eq!(node.native(&grant, b"k", &absent).await.unwrap_err().code, "precondition_failed");
}

#[tokio::test]
async fn a_rejected_write_evicts_nothing() {
    let node = node_with_memory(200_000);
    let full = grant(0, 1);
    let empty = grant(1, 1);

    node.cache.on_own(&[full.clone(), empty.clone()]).await.unwrap();

    for number in 0..1000 {
        node.set(&full, format!("key:{number}").as_bytes(), &json_string(1000), None).await;
    }

    let before = node.cache.stats();
    let large = json_string(100_000);
    let put_if = |condition| put(&large, b"", condition);
    let rejected = node.native(&empty, b"new", &put_if(Condition::if_version(version(1, 1)))).await;
    assert_eq!(rejected.unwrap_err().code, "precondition_failed");
    assert_eq!((node.cache.stats().entries, node.cache.stats().evicted), (before.entries, before.evicted));

    node.native(&empty, b"new", &put_if(Condition::if_absent())).await.unwrap();
    assert!(node.cache.stats().evicted > before.evicted, "the cache was not full, so the test proves nothing");
}

#[tokio::test]
async fn an_expired_entry_counts_as_absent() {
    let (node, grant) = node().owning(grant(0, 1)).await;

    let old = node.set(&grant, b"k", b"1", Some(10)).await;
    node.clock.advance(Duration::from_millis(10));
    assert_eq!(node.set_ttl(&grant, b"k", Some(1000)).await, None);

    let rejected = node.native(&grant, b"k", &put(b"2", b"", Condition::if_version(old))).await.unwrap_err();
    assert!(rejected.message.contains("does not exist"), "{rejected}");

    let created = node.native(&grant, b"k", &put(b"2", b"", Condition::if_absent())).await.unwrap();
    assert_eq!(
        decode::<CacheResponse<'_>>(&created).unwrap(),
        CacheResponse::Stored { version: version(1, 2), created: true }
    );
}

#[tokio::test]
async fn touch_and_persist_change_the_expiry_and_the_sweeper_honours_it() {
    let (node, grant) = node().owning(grant(0, 1)).await;

    for key in [b"a", b"b", b"c"] {
        node.set(&grant, key, b"1", Some(1000)).await;
    }

    assert_eq!(node.set_ttl(&grant, b"a", Some(5000)).await, Some(version(1, 4)));
    assert_eq!(node.set_ttl(&grant, b"b", None).await, Some(version(1, 5)));

    // No TTL is left to remove, so the version stays the same.
    assert_eq!(node.set_ttl(&grant, b"b", None).await, Some(version(1, 5)));
    assert_eq!(node.cache.stats().with_ttl, 2);

    node.clock.advance(Duration::from_secs(1));
    assert_eq!((node.sweep(10), node.cache.stats().entries), (1, 2));

    let a = node.get(&grant, b"a").await.unwrap();
    assert_eq!((a.version, a.age_ms, a.remaining_ttl_ms), (version(1, 4), 1000, Some(4000)));

    node.clock.advance(Duration::from_secs(4));
    assert_eq!((node.sweep(10), node.cache.stats().entries, node.cache.stats().with_ttl), (1, 1, 0));
}

#[tokio::test]
async fn the_memory_limit_holds_with_content_types_and_ttls() {
    const BOUND_BYTES: u64 = 300_000;

    let (node, grant) = node_with_memory(BOUND_BYTES).owning(grant(0, 1)).await;

    let content_type = format!("text/{}", "x".repeat(250));
    for number in 0..3000_u64 {
        let key = format!("key:{number}");
        let operation = put(b"v", content_type.as_bytes(), Condition::NONE);
        node.native(&grant, key.as_bytes(), &operation).await.unwrap();
        node.get(&grant, key.as_bytes()).await;
        node.set_ttl(&grant, format!("key:{}", number.saturating_sub(number % 7)).as_bytes(), Some(60_000)).await;

        let stats = node.cache.stats();
        assert!(stats.bytes <= BOUND_BYTES, "{} bytes", stats.bytes);

        // Each entry weighs at least the 255 bytes of its content type.
        assert!(stats.bytes >= stats.entries * 255, "{stats:?}");
        assert_eq!(stats.entries + stats.evicted, number + 1);
    }

    assert!(node.cache.stats().bytes > BOUND_BYTES * 8 / 10);
    node.clock.advance(Duration::from_secs(60));

    while node.sweep(100) == 100 {}
    assert_eq!(node.cache.stats().with_ttl, 0);
}

#[tokio::test]
async fn plain_clients_touch_persist_inspect_and_write_under_conditions() {
    let (node, grant) = node().owning(grant(3, 7)).await;

    let send = async |operation: &str, body: &str| node.plain(&grant, operation, "k", body).await;
    let touched = |version: &str| json!({"touched": true, "node": "node-1", "version": version});
    assert_eq!(json_of(&send("touch", r#"{"ttl":9}"#).await.unwrap()), json!({"touched": false, "node": "node-1"}));

    let missing = json!({"found": false, "partition": 3, "node": "node-1",
        "replicas": 1, "in_sync": 1, "consistency": "eventual"});
    assert_eq!(json_of(&send("inspect", r#"{"key":"k"}"#).await.unwrap()), missing);

    send("set", r#"{"key":"k","value":[1],"if_absent":true}"#).await.unwrap();
    let duplicate = send("set", r#"{"key":"k","value":[2],"if_absent":true}"#).await.unwrap_err();
    assert_eq!(duplicate.code, "precondition_failed");

    send("set", r#"{"key":"k","value":[2, 3],"if_version":["7.9","7.1"]}"#).await.unwrap();
    node.clock.advance(Duration::from_millis(1500));

    let response = send("touch", r#"{"key":"k","ttl":60,"if_version":"7.2"}"#).await.unwrap();
    assert_eq!(json_of(&response), touched("7.3"));

    let inspected = json!({"found": true, "partition": 3, "node": "node-1", "version": "7.3", "age": 1.5, "ttl": 60.0,
        "replicas": 1, "in_sync": 1, "consistency": "eventual",
        "bytes": 6, "content_type": "application/json"});

    assert_eq!(json_of(&send("inspect", "{}").await.unwrap()), inspected);
    assert_eq!(send("persist", r#"{"key":"k","if_version":"7.2"}"#).await.unwrap_err().code, "precondition_failed");

    let persisted = json!({"persisted": true, "node": "node-1", "version": "7.4"});
    assert_eq!(json_of(&send("persist", r#"{"key":"k"}"#).await.unwrap()), persisted);
    assert_eq!(json_of(&send("inspect", "{}").await.unwrap())["ttl"], Value::Null);
    assert_eq!(send("delete", r#"{"if_version":"7.1"}"#).await.unwrap_err().code, "precondition_failed");
    assert_eq!(json_of(&send("delete", r#"{"if_version":"7.4"}"#).await.unwrap())["deleted"], true);

    // There is no entry for the condition to protect.
    assert_eq!(json_of(&send("delete", r#"{"if_version":"7.4"}"#).await.unwrap())["deleted"], false);
}

#[tokio::test]
async fn a_value_too_large_for_a_json_response_is_rejected_with_a_pointer_to_http() {
    let (node, grant) = node().owning(grant(0, 1)).await;

    let bytes = vec![0xff; 100_000];
    node.native(&grant, b"k", &put(&bytes, b"image/png", Condition::NONE)).await.unwrap();

    let rejected = node.plain(&grant, "get", "k", "{}").await.unwrap_err();
    assert_eq!(rejected.code, "too_large");
    assert!(rejected.message.contains("/v1/keys/"), "{rejected}");
    assert_eq!(node.get(&grant, b"k").await.unwrap().value, bytes);

    node.native(&grant, b"k", &put(&bytes[..70_000], b"image/png", Condition::NONE)).await.unwrap();
    assert!(node.plain(&grant, "get", "k", "{}").await.unwrap().contains(r#""encoding":"base64""#));
}

#[tokio::test]
async fn a_condition_with_too_many_versions_is_rejected() {
    let (node, grant) = node().owning(grant(0, 1)).await;

    let if_match = Some(Matching::OneOf(vec![version(1, 1); MAX_VERSIONS + 1]));
    let condition = Condition { if_match, if_none_match: None };
    let rejected = node.native(&grant, b"k", &Command::Delete { condition }).await.unwrap_err();
    assert_eq!(rejected.code, "bad_request");
}

/// The threads spin until each round starts, so that their writes overlap. Each version must have one winner, and none
/// may be skipped.
#[test]
fn exactly_one_racing_conditional_write_wins_each_version() {
    const WRITERS: u64 = 2;
    const ROUNDS: u64 = 20_000;

    let node = node();
    let grant = grant(0, 1);
    block_on(node.own(&grant));

    let first = block_on(node.set(&grant, b"k", b"0", None));
    let arrived = AtomicU64::new(0);
    let wins: Vec<_> = (0..ROUNDS).map(|_| AtomicU64::new(0)).collect();

    let write = || {
        for (winners, round) in wins.iter().zip(0..) {
            let expected = Version { sequence: first.sequence + round, ..first };
            let payload = encode(&put(b"1", b"", Condition::if_version(expected)), 0).unwrap();
            let request = request("set", b"k", payload, Form::Native);

            arrived.fetch_add(1, Ordering::SeqCst);
            let mut spins = 0_u32;
            while arrived.load(Ordering::SeqCst) < (round + 1) * WRITERS {
                spins += 1;
                // If another process has the second core, pure spinning would waste whole time slices.
                if spins.is_multiple_of(1000) { std::thread::yield_now() } else { std::hint::spin_loop() }
            }

            match block_on(node.cache.handle(&grant, request)) {
                Ok(_) => drop(winners.fetch_add(1, Ordering::SeqCst)),
                Err(rejected) => assert_eq!(rejected.code, "precondition_failed"),
            }
        }
    };

    std::thread::scope(|scope| (0..WRITERS).for_each(|_| drop(scope.spawn(write))));
    let bad_rounds = wins.iter().filter(|winners| winners.load(Ordering::SeqCst) != 1).count();
    assert_eq!(bad_rounds, 0, "rounds without exactly one winner, out of {ROUNDS}");
    assert_eq!(block_on(node.get(&grant, b"k")).unwrap().version.sequence, first.sequence + ROUNDS);
}
