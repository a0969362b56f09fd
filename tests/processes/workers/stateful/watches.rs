//! `GET /v1/watch/<operation>` and `state watch`.

use rustix::process::Signal;
use serde_json::{Value, json};

use super::fixture::{PATIENT, SCRIPTED, StatefulRing, assert_error, signal_worker};
use crate::common::event_stream::EventStream;
use crate::common::http::query;
use crate::workers::fixture::{LIMIT, drain, get, shows};

async fn watch(ring: &StatefulRing, name: &str, parameters: &str, headers: &[(&str, &str)]) -> EventStream {
    EventStream::open(&ring.node(name).url(&format!("/v1/watch/peek?{parameters}")).await, headers).await
}

async fn watch_script(ring: &StatefulRing, script: Value) -> EventStream {
    watch(ring, "w1", &format!("key=a&body={}", query(&script.to_string())), &[]).await
}

#[tokio::test]
async fn a_watch_follows_its_key_through_a_deploy_and_a_drain_ends_only_that_nodes_watches() {
    let ring = StatefulRing::start(2, &format!("{PATIENT} --call-timeout 30s"), SCRIPTED).await;
    let owner = ring.owner("w1", "a").await;
    let other = if owner == "w1" { "w2" } else { "w1" };

    let mut at_owner = watch(&ring, &owner, "key=a", &[]).await;
    let mut elsewhere = watch(&ring, other, "key=a", &[]).await;
    elsewhere.assert_receives("[null]").await;

    signal_worker(ring.node(&owner), Signal::KILL);
    ring.add(other, "a", 1).await;
    at_owner.assert_receives("[1]").await;
    elsewhere.assert_receives("[1]").await;

    drain(ring.node(&owner)).await;
    ring.add(other, "a", 1).await;
    assert!(!at_owner.receives("[2]").await);

    elsewhere.assert_receives("[2]\n\n").await;
    assert_eq!(elsewhere.text.replace(":\n", ""), "retry: 1000\nid: 1\ndata: [null]\n\ndata: [1]\n\ndata: [2]\n\n");

    let printed = ring.billing.run("state watch a peek --count 1 --json", 0).await;
    assert_eq!(printed.trim(), r#"{"event":"reply","reply":[2]}"#);
    assert!(ring.billing.run("state watch a add", 2).await.contains("cannot watch 'add'"));
}

#[tokio::test]
async fn each_watcher_gets_the_outcome_of_its_own_read() {
    let ring = StatefulRing::start(1, &format!("{PATIENT} --forward-headers x-user --pass-status"), SCRIPTED).await;
    let mut alice = watch(&ring, "w1", "key=a", &[("x-user", "alice")]).await;
    let mut bob = watch(&ring, "w1", "key=a", &[("x-user", "bob")]).await;

    let broken = ring.folder_of("w1").join("broken");
    std::fs::write(&broken, "").unwrap();
    ring.add("w1", "a", 1).await;
    alice.assert_receives("event: failed\ndata: {\"error\":{\"code\":\"internal\"").await;

    std::fs::remove_file(broken).unwrap();
    alice.assert_receives(r#"data: [1, "alice"]"#).await;
    bob.assert_receives(r#"data: [1, "bob"]"#).await;
    assert!(!alice.text.contains("bob") && !bob.text.contains("alice"));

    let mut lines = watch_script(&ring, json!({ "text": "{\"reply\":[\n\r\n \"a\\nb\"]}" })).await;
    lines.assert_receives("data: [\ndata: \ndata:  \"a\\nb\"]\n\n").await;

    let mut large = watch_script(&ring, json!({ "text": r#"{"reply":"FILLER"}"#, "filler": 700_000 })).await;
    large.assert_receives("x\"\n\n").await;
    assert_eq!(large.text.matches('x').count(), 700_000);

    let mut rejected = watch_script(&ring, json!({ "status": 400, "text": "members\nonly" })).await;
    rejected.assert_receives("event: rejected\ndata: members\ndata: only\n\n").await;
}

#[tokio::test]
async fn a_watch_is_rejected_with_its_cause() {
    let ring = StatefulRing::start(1, &format!("{PATIENT} --cors-origin http://shop.test"), SCRIPTED).await;

    for (request, cause) in [
        ("add?key=a", r#"only an operation under "reads" can be watched; the worker lists peek"#),
        ("hidden?key=a", "cannot watch 'hidden'"),
        ("$get?key=a", "unknown operation"),
        ("peek", "key"),
        ("peek?key=a&prefix=b", "prefix"),
        ("peek?key=a&body=x", "not valid JSON"),
    ] {
        assert_error(&get(ring.node("w1"), &format!("/v1/watch/{request}")).await, "bad_request", cause);
    }

    // A browser would not try again after the deploy that adds the read.
    let url = ring.node("w1").url("/v1/watch/new?key=a").await;
    EventStream::open(&url, &[("last-event-id", "1")]).await.assert_receives("event: failed").await;

    for (origin, status) in [("http://shop.test", 200), ("http://other.test", 403)] {
        assert_eq!(watch(&ring, "w1", "key=a", &[("origin", origin)]).await.status, status);
    }
}

#[tokio::test]
async fn a_watch_ends_when_its_token_changes() {
    let mut ring = StatefulRing::new().await;
    let file = ring.folder_of("w1").join("tokens.toml");
    let set_token = |secret: &str| {
        let tokens = format!("tokens = [{{ name = 'page', secret = '{secret}', role = 'read' }}]");
        std::fs::write(&file, tokens).unwrap();
    };

    set_token("the-first-secret");
    ring.spawn("w1", &format!("{PATIENT} --http-tokens {}", file.display()), SCRIPTED).wait_ready(LIMIT).await;

    let mut events = watch(&ring, "w1", "key=a", &[("authorization", "Bearer the-first-secret")]).await;
    events.assert_receives("[null]").await;

    set_token("the-second-secret");
    assert!(!events.receives("the end").await);
}

#[tokio::test]
async fn a_node_with_all_its_watches_rejects_more_and_still_takes_calls() {
    /// With 64 MiB. The admission budget has no room for so many busy connections.
    const WATCHES_MAX: usize = 682;

    let ring = StatefulRing::start(1, &format!("{PATIENT} --memory 64MiB"), SCRIPTED).await;
    let mut all = Vec::new();

    for _ in 0..WATCHES_MAX {
        all.push(watch(&ring, "w1", "key=a", &[]).await);
    }

    assert_error(&get(ring.node("w1"), "/v1/watch/peek?key=b").await, "overloaded", "limit of 682 watches");

    let mut reconnecting = watch(&ring, "w1", "key=b", &[("last-event-id", "1")]).await;
    assert_eq!(reconnecting.status, 200);
    reconnecting.assert_receives("event: failed").await;

    ring.add("w1", "a", 1).await;
    for events in &mut all {
        events.assert_receives("[1]").await;
    }

    all.truncate(2);
    shows(ring.node("w1"), "/metrics", "state_watches 2.0\n").await;
    watch(&ring, "w1", "key=b", &[]).await.assert_receives("[null]").await;
}

#[tokio::test]
async fn a_watch_with_a_cursor_sends_only_what_is_new_and_resumes_from_the_last_event_id() {
    let ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;
    ring.add("w1", "a", 2).await;

    let mut first = watch(&ring, "w1", "key=a&cursor=null", &[]).await;
    let expected = "retry: 1000\nid: cbnVsbA\ndata: {\"new\": [1, 2], \"cursor\": 2}\nid: cMg\n\n";
    assert_eq!(first.take_event().await.unwrap(), expected);

    ring.add("w1", "a", 1).await;
    first.assert_receives("data: {\"new\": [3], \"cursor\": 3}\nid: cMw\n\n").await;

    for (id, new) in [("cMg", "[3]"), ("cMg==", "[3]"), ("1", "[2, 3]"), ("c!", "[2, 3]"), ("", "[2, 3]")] {
        let mut resumed = watch(&ring, "w1", "key=a&cursor=1", &[("last-event-id", id)]).await;
        assert!(resumed.take_event().await.unwrap().contains(&format!(r#""new": {new}"#)), "{id}");
    }

    let long = query(&json!({ "and": { "cursor": "x".repeat(300) } }).to_string());
    let failed = watch(&ring, "w1", &format!("key=a&cursor=2&body={long}"), &[]).await.take_event().await.unwrap();
    assert!(
        failed.starts_with("retry: 1000\nid: cMg\nevent: failed\n") && failed.matches("id: ").count() == 1,
        "{failed}"
    );

    for (parameters, cause) in [("cursor=a1", "not valid JSON"), ("cursor=null&body=1", "must be a JSON object")] {
        assert_error(&get(ring.node("w1"), &format!("/v1/watch/peek?key=a&{parameters}")).await, "bad_request", cause);
    }

    let printed = ring.billing.run("state watch a peek --cursor 1 --count 1", 0).await;
    assert_eq!(printed.trim(), r#"{"new": [2, 3], "cursor": 3}"#);
}

#[tokio::test]
async fn a_null_cursor_in_a_reply_fails_the_read_and_the_watcher_gets_each_entry_once() {
    let ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;
    ring.add("w1", "a", 2).await;

    let body = query(&json!({ "null if empty": true }).to_string());
    let mut events = watch(&ring, "w1", &format!("key=a&cursor=2&body={body}"), &[]).await;
    let first = events.take_event().await.unwrap();

    ring.add("w1", "a", 1).await;
    assert_eq!(events.take_event().await.unwrap(), "data: {\"new\": [3], \"cursor\": 3}\nid: cMw\n\n");
    assert!(first.contains("event: failed\n") && first.contains("omit the field"), "{first}");
}
