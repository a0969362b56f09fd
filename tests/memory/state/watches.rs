//! Watching the reply of a read.

use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use nats_ring::state::{ReplyEvent, ReplyStream, StateClient};
use nats_ring::testing::Link;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::fixture::{Fixture, MILLISECOND, SECOND, assert_fails};

const KEY: &str = "key";

/// Its node outlasts the key's owner.
fn remote_client(fixture: &Fixture) -> StateClient {
    StateClient::new(std::sync::Arc::new(fixture.ring.node(&fixture.others(KEY)[0])))
}

async fn watch(client: &StateClient, script: Value) -> ReplyStream {
    client.watch(KEY, "read", script.to_string()).await.unwrap()
}

async fn next_within(replies: &mut ReplyStream, limit: Duration) -> Option<ReplyEvent> {
    timeout(limit, replies.next()).await.ok().map(Option::unwrap)
}

/// Waits far less than for the periodic read.
async fn assert_next(replies: &mut ReplyStream, count: i64) {
    assert_eq!(next_within(replies, SECOND).await, Some(ReplyEvent::Reply(count.to_string().into())));
}

#[tokio::test(start_paused = true)]
async fn a_watch_lasts_through_a_move_a_crash_and_the_deletion_of_its_key() {
    for crashes in [false, true] {
        let fixture = Fixture::three_nodes().await;
        let mut replies = watch(&remote_client(&fixture), json!({})).await;
        assert_next(&mut replies, 0).await;
        assert_next(&mut replies, fixture.add(KEY).await).await;

        let started_at = fixture.ring.elapsed();
        if crashes {
            fixture.crash_owner(KEY).await
        } else {
            fixture.drain_owner(KEY).await
        }

        assert_next(&mut replies, fixture.add(KEY).await).await;
        assert!(fixture.ring.elapsed() - started_at < SECOND * 20);

        fixture.client().delete(KEY).await.unwrap();
        assert_next(&mut replies, 0).await;

        fixture.run("other", json!({"send": [[KEY, "run", {"add": 7}]]})).await.unwrap();
        assert_next(&mut replies, 7).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_runs_after_each_change_and_every_30_seconds_until_the_watch_is_dropped() {
    let fixture = Fixture::three_nodes().await;
    let mut replies = watch(&remote_client(&fixture), json!({"label": "watched"})).await;
    let reads = || fixture.handler.runs("watched").len();
    assert_next(&mut replies, 0).await;

    for change in [json!({"padding_bytes": 1}), json!({"timers": [["later", 999_000]]}), json!({})] {
        fixture.run(KEY, change).await.unwrap();
        fixture.add("other").await;
        assert_eq!(next_within(&mut replies, SECOND).await, None);
    }

    assert_eq!(reads(), 3);
    assert_eq!(next_within(&mut replies, SECOND * 65).await, None);
    assert_eq!(reads(), 5);
    assert_eq!(fixture.client().inspect(KEY).await.unwrap().turns.len(), 3);

    drop(replies);
    fixture.add(KEY).await;
    fixture.ring.advance(SECOND * 40).await;
    assert_eq!(reads(), 5);
}

#[tokio::test(start_paused = true)]
async fn equal_watchers_share_their_reads_and_a_slow_one_gets_only_the_latest_reply() {
    let fixture = Fixture::three_nodes().await;
    let client = remote_client(&fixture);
    let mut all = join_all((0..100).map(|_| watch(&client, json!({"label": "shared"})))).await;
    let reads_before = fixture.handler.runs("shared").len();
    assert_next(&mut all[0], 0).await;

    for _ in 0..5 {
        assert_next(&mut all[0], fixture.add(KEY).await).await;
    }

    assert_eq!(fixture.handler.runs("shared").len() - reads_before, 5);

    for replies in &mut all[1..] {
        assert_next(replies, 5).await;
    }
}

#[tokio::test(start_paused = true)]
async fn distinct_watchers_delay_a_call_by_one_read_and_take_turns() {
    let fixture = Fixture::three_nodes().await;
    let client = remote_client(&fixture);
    let slow = |number: u32| watch(&client, json!({"label": number.to_string(), "sleep_ms": 400}));
    let _all = join_all((0..10).map(slow)).await;

    for _ in 0..25 {
        timeout(MILLISECOND * 450, fixture.add(KEY)).await.unwrap();
        fixture.ring.advance(MILLISECOND * 50).await;
    }

    for number in 0..10 {
        assert!(fixture.handler.runs(&number.to_string()).len() >= 3, "{number}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_change_that_only_one_read_sees_is_undone_for_its_watcher_too() {
    let fixture = Fixture::three_nodes().await;
    let client = remote_client(&fixture);
    let _first = watch(&client, json!({"label": "a", "sleep_ms": 100})).await;
    let mut second = watch(&client, json!({"label": "b", "sleep_ms": 100})).await;

    for amount in [1, 1, -1] {
        fixture.run(KEY, json!({"add": amount})).await.unwrap();
        fixture.ring.advance(MILLISECOND * 50).await;
    }

    assert_next(&mut second, 2).await;
    assert_next(&mut second, 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_watch_continues_after_a_rejection_and_after_a_failure() {
    let fixture = Fixture::three_nodes().await;
    let client = remote_client(&fixture);
    let mut rejected = watch(&client, json!({"fails": "not_found"})).await;

    for count in 0..2 {
        let error = nats_ring::ServiceError::new("not_found", format!("the count is {count}"));
        assert_eq!(next_within(&mut rejected, SECOND).await, Some(ReplyEvent::Rejected(error)));
        fixture.add(KEY).await;
    }

    let mut replies = watch(&client, json!({})).await;
    assert_next(&mut replies, 2).await;

    client.set(KEY, r#""unreadable""#).await.unwrap();
    assert!(matches!(next_within(&mut replies, SECOND).await, Some(ReplyEvent::Failed(_))));
    assert_eq!(next_within(&mut replies, SECOND * 60).await, None);

    client.delete(KEY).await.unwrap();
    assert_eq!(next_within(&mut replies, SECOND * 6).await, Some(ReplyEvent::Reply("0".into())));
}

#[tokio::test(start_paused = true)]
async fn only_a_read_can_be_watched_and_it_changes_nothing() {
    let fixture = Fixture::three_nodes().await;
    let client = remote_client(&fixture);

    for operation in ["run", "missing", "$delete", "$get"] {
        assert_fails(client.watch(KEY, operation, r#"{"add":1}"#).await, "bad_request", "the worker lists read");
    }

    assert_fails(client.watch("", "read", "{}").await, "bad_request", "1 to 1024 bytes");
    assert_fails(client.watch(KEY, "read", vec![b' '; 4097]).await, "too_large", "4096 bytes");

    let event = next_within(&mut watch(&client, json!({"add": 1})).await, SECOND).await;
    assert!(matches!(event, Some(ReplyEvent::Failed(error)) if error.message.contains("declared as a read")));
    assert_eq!(fixture.account(KEY).await.count, 0);
}

#[tokio::test(start_paused = true)]
async fn reads_that_hang_fail_no_call_and_starve_no_other_watcher() {
    let fixture = Fixture::three_nodes().await;
    let client = remote_client(&fixture);
    let mut healthy = watch(&client, json!({})).await;
    assert_next(&mut healthy, 0).await;

    let _hanging = join_all((0..4).map(|number| watch(&client, json!({"sleep_ms": 60_000 + number})))).await;

    for _ in 0..10 {
        let expected = ReplyEvent::Reply(fixture.add(KEY).await.to_string().into());
        assert_eq!(next_within(&mut healthy, SECOND * 13).await, Some(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn keys_with_slow_reads_do_not_delay_the_events_of_others() {
    let fixture = Fixture::three_nodes().await;
    let client = remote_client(&fixture);
    let mut healthy = watch(&client, json!({})).await;
    assert_next(&mut healthy, 0).await;

    let keys = Vec::from_iter((0..300).map(|number| number.to_string()));
    let _slow = join_all(keys.iter().map(|key| client.watch(key, "read", r#"{"sleep_ms":600}"#))).await;
    join_all(keys.iter().map(|key| fixture.add(key))).await;

    assert_next(&mut healthy, fixture.add(KEY).await).await;
}

#[tokio::test(start_paused = true)]
async fn a_watcher_learns_that_its_node_has_lost_nats() {
    let fixture = Fixture::three_nodes().await;
    let mut replies = watch(&remote_client(&fixture), json!({})).await;
    assert_next(&mut replies, 0).await;

    fixture.ring.set_link(&fixture.others(KEY)[0], Link::Down);
    assert!(matches!(next_within(&mut replies, SECOND * 6).await, Some(ReplyEvent::Failed(_))));
}
