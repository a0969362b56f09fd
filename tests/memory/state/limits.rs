//! The quota, and results that are too large or invalid.

use nats_ring::StartError;
use serde_json::json;

use super::fixture::{Fixture, SECOND, THREE, assert_fails};

const QUOTA_BYTES: u64 = 20_000;

/// Stores keys of about 1,200 bytes until one is rejected, and returns their number.
async fn fill(fixture: &Fixture) -> usize {
    for number in 0..100 {
        let result = fixture.run(&format!("key-{number}"), json!({"add": 1, "padding_bytes": 1000})).await;

        if result.is_err() {
            assert_fails(result, "overloaded", &format!("of its {QUOTA_BYTES} bytes"));
            return number;
        }
    }

    panic!("the quota has rejected nothing");
}

#[tokio::test(start_paused = true)]
async fn a_full_partition_rejects_growth_allows_shrinking_and_evicts_nothing() {
    let fixture = Fixture::new(1);
    fixture.start_with(&THREE, |service| service.quota(QUOTA_BYTES)).await;

    let stored = fill(&fixture).await;
    assert_eq!(stored, 16);
    fixture.crash_owner("key-0").await;

    let growth = json!({"add": 1, "padding_bytes": 2500});
    assert_fails(fixture.run("key-0", growth.clone()).await, "overloaded", "delete state, or raise the state quota");
    assert_fails(fixture.run("key-0", growth.clone()).await, "overloaded", "the handler may have run");
    assert_eq!(fixture.run("key-0", json!({"add": 0})).await, Ok(1), "a turn of the same size");

    for number in 0..stored {
        assert_eq!(fixture.account(&format!("key-{number}")).await.count, 1);
    }

    // Even a reply that is larger than the saving does not prevent a turn that shrinks its key.
    let shrink = json!({"padding_bytes": 900, "reply_padding_bytes": 1000});
    assert_eq!(fixture.run_as("shrink", "key-1", shrink).await, Ok(1));

    assert_eq!(fixture.run("key-2", json!({"deletes": true})).await, Ok(0));
    assert_eq!(fixture.client().delete("key-3").await, Ok(true));
    assert_eq!(fixture.run("key-0", growth).await, Ok(2));
}

#[tokio::test(start_paused = true)]
async fn sends_exceed_the_quota_by_an_eighth_or_by_one_turn_and_calls_do_not() {
    // Calls leave about 200 bytes, and the reserve has 2,500.
    for (padding_bytes, expected) in [(1000, 2), (10_000, 1)] {
        let fixture = Fixture::new(1);
        fixture.start_with(&["a"], |service| service.quota(QUOTA_BYTES)).await;
        fill(&fixture).await;

        let script = json!({"add": 1, "padding_bytes": padding_bytes});
        let sends = Vec::from_iter((0..5).map(|number| json!([format!("target-{number}"), "run", script])));
        fixture.run("sender", json!({"send": sends})).await.unwrap();
        fixture.ring.advance(SECOND * 60).await;

        assert_eq!(fixture.client().list("target-", None, 10).await.unwrap().keys.len(), expected);
        assert_fails(fixture.run("new", json!({"add": 1})).await, "overloaded", "has no room");
    }
}

#[tokio::test(start_paused = true)]
async fn replies_to_callers_ids_fill_the_quota_until_their_window_ends() {
    let fixture = Fixture::new(1);
    fixture.start_with(&["a"], |service| service.quota(QUOTA_BYTES).dedup_window(SECOND * 10)).await;
    let script = json!({"add": 1, "reply_padding_bytes": 9000});

    assert_eq!(fixture.run_as("first", "key", script.clone()).await, Ok(1));
    assert_eq!(fixture.run_as("second", "key", script.clone()).await, Ok(2));
    assert_fails(
        fixture.run_as("third", "key", script.clone()).await,
        "overloaded",
        "until the recorded replies expire",
    );
    assert_eq!(fixture.run_as("first", "key", script.clone()).await, Ok(1));

    fixture.ring.advance(SECOND * 12).await;
    assert_eq!(fixture.run_as("third", "key", script).await, Ok(3));
}

#[tokio::test(start_paused = true)]
async fn a_full_partition_drops_old_replies_on_every_replica_and_never_runs_their_calls_again() {
    let fixture = Fixture::new(1);
    fixture.start_with(&THREE, |service| service.quota(QUOTA_BYTES)).await;
    let call = async |number: i64| {
        fixture.run_as(&number.to_string(), "busy", json!({"add": 1, "reply_padding_bytes": 2000})).await
    };

    for number in 1..=20 {
        assert_eq!(call(number).await, Ok(number));

        if number == 8 {
            assert_eq!(call(1).await, Ok(1), "an old reply stays while there is room");
        }

        fixture.ring.advance(SECOND * 15).await;
    }

    assert!(fixture.has_alert("drops replies after a minute") && !fixture.has_alert("delete"));

    for _ in 0..2 {
        assert_fails(call(1).await, "answer_gone", "was executed");
        assert_eq!(call(19).await, Ok(19));
        fixture.crash_owner("busy").await;
    }

    assert_eq!(fixture.run("neighbour", json!({"add": 1, "padding_bytes": 3000})).await, Ok(1));
    assert_eq!(fixture.account("busy").await.count, 20);
}

#[tokio::test(start_paused = true)]
async fn an_alert_is_raised_before_the_quota_is_reached_and_ends_with_the_pressure() {
    let fixture = Fixture::new(1);
    fixture.start_with(&["a"], |service| service.quota(QUOTA_BYTES)).await;
    let alert = format!("of its {QUOTA_BYTES} bytes");

    fixture.run("key", json!({"padding_bytes": 15_000})).await.unwrap();
    fixture.ring.advance(SECOND * 60).await;
    assert!(!fixture.has_alert(&alert));

    fixture.run("key", json!({"padding_bytes": 17_000})).await.unwrap();
    fixture.until("the alert is raised", || fixture.has_alert(&alert)).await;

    fixture.client().delete("key").await.unwrap();
    fixture.until("the alert ends", || !fixture.has_alert(&alert)).await;
}

#[tokio::test(start_paused = true)]
async fn a_rejection_raises_the_alert_for_a_minute_at_any_number_of_partitions() {
    for partitions in [1, 256] {
        let fixture = Fixture::new(partitions);
        fixture.start_with(&["a"], |service| service.quota(QUOTA_BYTES)).await;

        let rejected = fixture.run("key", json!({"padding_bytes": QUOTA_BYTES})).await;
        assert_fails(rejected, "overloaded", "may only have 20000");
        fixture.ring.advance(SECOND * 59).await;
        assert!(fixture.has_alert("a turn of key 'key' was recently rejected"));

        fixture.ring.advance(SECOND * 10).await;
        assert!(!fixture.has_alert("was recently rejected"));
    }
}

#[tokio::test(start_paused = true)]
async fn the_smallest_quota_of_the_members_applies_but_replicas_keep_everything() {
    let fixture = Fixture::new(1);
    fixture.start(&["a"]).await;
    fixture.run("large", json!({"add": 1, "padding_bytes": 50_000})).await.unwrap();

    fixture.start_with(&["b"], |service| service.quota(QUOTA_BYTES)).await;
    fixture.ring.advance(SECOND * 2).await;
    assert_eq!(fixture.owner("key"), "a");
    assert_eq!(fill(&fixture).await, 0);
    assert_fails(fixture.run("key", json!({"add": 1})).await, "overloaded", "node 'b' has the smallest quota");

    fixture.ring.leave("a").await.unwrap();
    assert_eq!(fixture.account("large").await.count, 1);

    fixture.start(&["c"]).await;
    fixture.ring.leave("b").await.unwrap();
    fixture.ring.advance(SECOND * 2).await;
    assert_eq!(fixture.add("key").await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_result_that_is_too_large_or_invalid_changes_nothing_and_names_the_cause() {
    let fixture = Fixture::three_nodes().await;
    fixture.add("key").await;
    let before = fixture.client().get("key").await.unwrap();

    let results = [
        (json!({"padding_bytes": 800_000}), "too_large", "over the limit of 786432 bytes"),
        (json!({"reply_padding_bytes": 800_000}), "too_large", "the reply has 800001 bytes"),
        (json!({"padding_bytes": 400_000, "reply_padding_bytes": 400_000}), "too_large", "together"),
        (json!({"timer_ms": u64::MAX}), "internal", "more than ten years"),
        (json!({"stores_nan": true}), "internal", "cannot be read back"),
    ];

    for (mut script, code, cause) in results {
        script["add"] = json!(1);

        assert_fails(fixture.run("key", script).await, code, cause);
        assert_eq!(fixture.client().get("key").await.unwrap(), before, "{cause}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_state_of_nearly_the_largest_size_reaches_a_new_replica() {
    let fixture = Fixture::new(1);
    let key = "k".repeat(1024);
    fixture.start(&["a"]).await;
    fixture.run(&key, json!({"add": 1, "padding_bytes": 785_000})).await.unwrap();
    fixture.run(&key, json!({"timer_ms": 3_600_000})).await.unwrap();

    fixture.start(&["b"]).await;
    fixture.ring.leave("a").await.unwrap();
    assert_eq!(fixture.add(&key).await, 2);
}

#[tokio::test(start_paused = true)]
async fn a_node_with_an_invalid_setting_does_not_start() {
    let fixture = Fixture::new(1);
    let services = [
        (fixture.service().quota(100), "state quota"),
        (fixture.service().dedup_window(SECOND), "dedup window"),
        (fixture.service().publish(["events.>.x"]), "subject to publish"),
        (fixture.service().operations(["$get"]), "operation"),
        (fixture.service().sync(true), "sync"),
    ];

    for (service, expected) in services {
        let error = service.start_in(&fixture.ring, "a").await.err().unwrap();
        assert!(matches!(error, StartError::Setting { setting, .. } if setting == expected), "{error}");
    }
}
