//! A repeated request ID gets the first outcome, and has no second effect.

use futures::future::join_all;
use nats_ring::internals::rpc::Bus;
use nats_ring::state::request_id;
use nats_ring::testing::Link;
use nats_ring::types::RequestId;
use serde_json::{Value, json};

use super::fixture::{Fixture, MILLISECOND, SECOND, THREE, assert_fails, run_on};

/// Calls as a plain NATS client, and returns the body of the response.
async fn run_plain(fixture: &Fixture, name: &str, script: Value) -> String {
    let headers = vec![("Idempotency-Key".to_owned(), name.to_owned())];
    let bus = fixture.ring.bus();
    let response = bus.request("test-ring.key.run.key", headers, script.to_string().into(), SECOND * 5).await;

    String::from_utf8(response.unwrap().payload.into()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn replies_and_rejections_are_replayed_after_a_crash_a_move_and_a_full_sync() {
    let fixture = Fixture::three_nodes().await;
    let assert_outcomes = async || {
        assert_eq!(fixture.run_as("first", "key", json!({"add": 1})).await, Ok(1));
        assert_fails(fixture.run_as("second", "key", json!({"fails": "sold_out"})).await, "sold_out", "count is 1");
    };

    assert_outcomes().await;
    assert_eq!(fixture.add("key").await, 2);
    assert_outcomes().await;

    fixture.crash_owner("key").await;
    assert_outcomes().await;

    fixture.drain_owner("key").await;
    assert_outcomes().await;

    let last = fixture.owner("key");
    fixture.start(&["d"]).await;
    fixture.ring.leave(&last).await.unwrap();
    assert_outcomes().await;

    assert_eq!(fixture.handler.runs("").len(), 3);
    assert_eq!(fixture.account("key").await.count, 2);
}

#[tokio::test(start_paused = true)]
async fn a_call_whose_owner_dies_before_replying_takes_effect_once() {
    let fixture = Fixture::three_nodes().await;
    let owner = fixture.owner("key");
    let others = fixture.others("key");
    let caller = fixture.ring.node(&others[0]);

    // One replica applies the change, and the other holds back the reply.
    fixture.ring.set_data_link(&others[1], Link::Deaf);
    let crash = async {
        fixture.ring.advance(MILLISECOND * 100).await;
        fixture.ring.crash(&owner).await;
        fixture.ring.set_data_link(&others[1], Link::Up);
    };

    let (count, ()) = tokio::join!(run_on(&caller, "key", json!({"add": 1})), crash);
    assert_eq!(count, Ok(1));
    assert_eq!(fixture.handler.runs("").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn plain_nats_and_the_library_share_request_ids() {
    let fixture = Fixture::three_nodes().await;

    // Without its top bit, the ID of such a name would look like a generated one, whose reply lasts only a minute.
    let is_marked = |name: &String| RequestId::named(name.as_bytes(), "run", b"key").unwrap().get() >> 112 == 0x8000;
    let unlucky = (0..1_000_000).map(|number| format!("order-{number}")).find(is_marked).unwrap();

    assert_eq!(run_plain(&fixture, &unlucky, json!({"add": 1})).await, "1");
    assert_eq!(fixture.run_as("other", "key", json!({"add": 1})).await, Ok(2));
    fixture.ring.advance(SECOND * 70).await;

    assert_eq!(fixture.run_as(&unlucky, "key", json!({"add": 1})).await, Ok(1));
    assert_eq!(run_plain(&fixture, "other", json!({"add": 1})).await, "2");
    assert_eq!(fixture.account("key").await.count, 2);
}

#[tokio::test(start_paused = true)]
async fn an_id_that_is_reused_for_another_request_is_rejected() {
    let fixture = Fixture::three_nodes().await;
    assert_eq!(fixture.run_as("order", "key", json!({"add": 1})).await, Ok(1));

    assert_fails(fixture.run_as("order", "key", json!({"add": 2})).await, "request_id_reused", "different request");
    assert_eq!(fixture.run_as("order", "key", json!({"add": 1})).await, Ok(1));
    assert_eq!(fixture.run_as("order", "other key", json!({"add": 2})).await, Ok(2));
}

#[tokio::test(start_paused = true)]
async fn a_failure_is_not_recorded_and_its_retry_has_the_same_turn_id() {
    let fixture = Fixture::three_nodes().await;

    for code in ["internal", "unavailable"] {
        let script = json!({"fails": code, "label": code});
        assert_fails(fixture.run_as(code, "key", script.clone()).await, code, "");
        assert_fails(fixture.run_as(code, "key", script).await, code, "");

        let ids: Vec<_> = fixture.handler.runs(code).iter().map(|run| run.id).collect();
        assert_eq!(ids, [request_id(code, "run", "key").unwrap(); 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_reply_lasts_for_the_window_which_a_new_owner_does_not_restart() {
    let fixture = Fixture::new(1);
    fixture.start_with(&THREE, |service| service.dedup_window(SECOND * 30)).await;

    let window_ends = fixture.ring.elapsed() + SECOND * 30;
    assert_eq!(fixture.run_as("order", "key", json!({"add": 1})).await, Ok(1));
    fixture.crash_owner("key").await;

    fixture.ring.advance(window_ends - fixture.ring.elapsed() - MILLISECOND * 10).await;
    assert_eq!(fixture.run_as("order", "key", json!({"add": 1})).await, Ok(1));

    fixture.ring.advance(SECOND * 2).await;
    assert_eq!(fixture.run_as("order", "key", json!({"add": 1})).await, Ok(2));
}

#[tokio::test(start_paused = true)]
async fn a_retry_that_says_it_is_older_than_the_window_is_not_executed() {
    let fixture = Fixture::new(1);
    fixture.start_with(&["a"], |service| service.dedup_window(SECOND * 10)).await;
    assert_eq!(run_plain(&fixture, "order", json!({"add": 1})).await, "1");
    fixture.ring.advance(SECOND * 15).await;

    let headers = [("Idempotency-Key", "order"), ("Nats-Ring-Retry-Age-Ms", "15000")];
    let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
    let bus = fixture.ring.bus();
    let response = bus.request("test-ring.key.run.key", headers, r#"{"add":1}"#.into(), SECOND).await.unwrap();

    assert_eq!(serde_json::from_slice::<Value>(&response.payload).unwrap()["error"]["code"], "unknown");
    assert_eq!(fixture.account("key").await.count, 1);
}

#[tokio::test(start_paused = true)]
async fn a_slow_call_runs_once_and_has_its_outcome_even_after_waiting_for_its_key() {
    let fixture = Fixture::three_nodes().await;
    let node = fixture.ring.node(&fixture.others("key")[0]);

    for (operation, script, code) in [
        ("read", json!({}), "ok"),
        ("run", json!({"fails": "internal"}), "internal"),
        ("run", json!({"fails": "unavailable"}), "unavailable"),
        ("run", json!({"panics": true}), "internal"),
    ] {
        let calls = ["first", "second"].map(async |position| {
            let label = format!("{position} {script}");
            let mut script = script.clone();
            script["label"] = json!(label);
            script["sleep_ms"] = json!(2000);

            let result = node.call("key", operation, script.to_string()).once().await;
            assert_eq!(result.as_ref().map_or_else(|error| error.code(), |_| "ok"), code, "{result:?}");

            fixture.ring.advance(SECOND * 10).await;
            assert_eq!(fixture.handler.runs(&label).len(), 1, "{label}");
        });

        join_all(calls).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_that_has_too_little_time_left_after_waiting_for_its_key_is_not_executed() {
    let fixture = Fixture::three_nodes().await;

    for entrance in THREE {
        let node = fixture.ring.node(entrance);
        let add = || run_on(&node, entrance, json!({"add": 1, "sleep_ms": 3000}));
        let mut results = join_all([add(), add()]).await;
        results.sort_by_key(Result::is_err);

        assert_eq!(results[0], Ok(1));
        assert_fails(results.remove(1), "unavailable", "not executed");

        fixture.ring.advance(SECOND * 10).await;
        assert_eq!(fixture.account(entrance).await.count, 1);

        let nearly_too_slow = json!({"add": 1, "sleep_ms": 4450});
        assert_eq!(run_on(&node, entrance, nearly_too_slow).await, Ok(2));
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_that_waits_for_its_key_has_an_outcome_however_many_replies_are_dropped_meanwhile() {
    let fixture = Fixture::new(1);
    fixture.start_with(&THREE, |service| service.quota(40_000)).await;
    let node = fixture.ring.node(&fixture.others("key")[0]);

    for reply_padding_bytes in [0, 30_000] {
        let key = format!("slow-{reply_padding_bytes}");
        let script = json!({"add": 1, "sleep_ms": 1000, "reply_padding_bytes": reply_padding_bytes});
        let waiting = join_all((0..4).map(|_| run_on(&node, &key, script.clone())));

        let busy = async {
            for _ in 0..300 {
                run_on(&node, "busy", json!({"sleep_ms": 10, "reply_padding_bytes": reply_padding_bytes}))
                    .await
                    .unwrap();
            }
        };

        assert_eq!(tokio::join!(waiting, busy).0, [1, 2, 3, 4].map(Ok));
    }
}

#[tokio::test(start_paused = true)]
async fn large_replies_do_not_make_calls_unknown_while_their_partition_moves() {
    let fixture = Fixture::new(1);
    fixture.start_with(&THREE, |service| service.quota(400_000)).await;
    let node = fixture.ring.node(&fixture.others("key")[0]);
    let script = json!({"add": 1, "sleep_ms": 400, "reply_padding_bytes": 200_000});

    let keys = ["w", "x", "y", "z"];
    let calls = join_all(keys.iter().cycle().take(16).map(|key| run_on(&node, key, script.clone())));
    let (results, ()) = tokio::join!(calls, fixture.drain_owner("key"));

    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert_eq!(fixture.account("w").await.count, 4);
}

#[tokio::test(start_paused = true)]
async fn an_overloaded_key_keeps_committing_and_no_call_is_unknown() {
    let fixture = Fixture::three_nodes().await;
    let node = fixture.ring.node(&fixture.others("key")[0]);

    // For a minute, five calls arrive each second, and the handler has time for 200 of them.
    let call = async |number: u32| {
        tokio::time::sleep(MILLISECOND * 200 * number).await;
        run_on(&node, "key", json!({"add": 1, "sleep_ms": 300})).await
    };

    let results = join_all((0..300).map(call)).await;
    let replies = results.iter().flatten().count();
    let unknown = results.iter().find(|result| result.as_ref().is_err_and(|error| error.code() != "unavailable"));

    assert_eq!(unknown, None);
    assert!(replies >= 180, "{replies}");
    assert_eq!(fixture.account("key").await.count, replies as i64);
}
