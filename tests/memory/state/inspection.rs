//! An operator reads, lists and deletes state with `StateClient`.

use serde_json::json;

use super::fixture::{Fixture, SECOND, THREE, assert_fails};

#[tokio::test(start_paused = true)]
async fn get_and_delete_cover_state_and_timer_without_calling_the_handler() {
    let fixture = Fixture::three_nodes().await;
    let client = fixture.client();
    assert_eq!(client.get("key").await, Ok(None));
    assert_eq!(client.delete("key").await, Ok(false));

    fixture.run("key", json!({"add": 7, "timer_ms": 60_000})).await.unwrap();
    fixture.ring.advance(SECOND * 10).await;

    let held = client.get("key").await.unwrap().unwrap();
    assert_eq!(held.state.unwrap(), r#"{"count":7,"timers_fired":0,"padding":"","ratio":0.0}"#);
    assert!((SECOND * 49..=SECOND * 50).contains(&held.timer.unwrap()), "{:?}", held.timer);

    assert_eq!(client.delete("key").await, Ok(true));
    fixture.crash_owner("key").await;

    assert_eq!(fixture.client().get("key").await, Ok(None));
    assert_eq!(fixture.handler.runs("").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn pages_of_any_size_list_each_matching_key_once_in_order() {
    let fixture = Fixture::new(8);
    fixture.start(&THREE).await;
    let client = fixture.client();

    let expected: Vec<String> = (0..30).map(|number| format!("cart:{number:02}")).collect();
    for key in expected.iter().map(String::as_str).chain(["car", "cart", "carts", "a", "z"]) {
        fixture.add(key).await;
    }

    for limit in [1, 7, 30, 1000] {
        let mut listed: Vec<String> = Vec::new();

        for pages_left in (0..expected.len().div_ceil(limit)).rev() {
            let page = client.list("cart:", listed.last().map(String::as_str), limit).await.unwrap();

            assert_eq!(page.has_more, pages_left > 0, "limit {limit}");
            listed.extend(page.keys.into_iter().map(|summary| summary.key));
        }

        assert_eq!(listed, expected, "limit {limit}");
    }

    assert_eq!(client.list("cart:", Some("a"), 100).await.unwrap().keys.len(), 30);
    assert!(client.list("cart:", Some("d"), 100).await.unwrap().keys.is_empty());
    assert_fails(client.list("", None, 0).await, "bad_request", "expected 1 to 1000");
}

#[tokio::test(start_paused = true)]
async fn a_key_with_only_a_timer_is_listed() {
    let fixture = Fixture::new(2);
    fixture.start(&["a"]).await;
    fixture.run("key", json!({"timer_ms": 5000})).await.unwrap();

    let page = fixture.client().list("", None, 10).await.unwrap();
    assert_eq!(page.keys.len(), 1);
    assert_eq!(page.keys[0].state_bytes, 0);
    assert_eq!(page.keys[0].timer, Some(SECOND * 5));
}
