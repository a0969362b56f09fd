//! A turn's messages are published after its commit, in order per key, and at least once.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use futures::StreamExt;
use futures::future::join_all;
use nats_ring::internals::rpc::{Bus, Message};
use nats_ring::state::Stateful;
use nats_ring::types::Consistency;
use serde_json::json;

use super::fixture::{Fixture, MILLISECOND, SECOND, THREE, assert_fails, run_on};

/// Stands in for a stream on `events.>`. It records every attempt, including duplicates.
#[derive(Clone, Default)]
struct Stream {
    received: Arc<Mutex<Vec<Message>>>,
    is_silent: Arc<AtomicBool>,
    is_slow: Arc<AtomicBool>,
}

impl Stream {
    async fn start(fixture: &Fixture) -> Self {
        let stream = Self::default();
        let bus = fixture.ring.bus();
        let mut messages = bus.subscribe("events.>", None, 1024).await.unwrap();

        let shared = stream.clone();
        tokio::spawn(async move {
            while let Some(message) = messages.next().await {
                let acknowledgement = Message { subject: message.reply.clone().unwrap(), ..Message::default() };
                shared.received.lock().unwrap().push(message);

                if shared.is_slow.load(Ordering::SeqCst) {
                    tokio::time::sleep(MILLISECOND * 30).await;
                }

                if !shared.is_silent.load(Ordering::SeqCst) {
                    bus.publish(acknowledgement).await.unwrap();
                }
            }
        });

        stream
    }

    fn bodies(&self, subject: &str) -> Vec<String> {
        let received = self.received.lock().unwrap();
        let matching = received.iter().filter(|message| message.subject == subject);

        matching.map(|message| String::from_utf8(message.payload.to_vec()).unwrap()).collect()
    }

    fn header_values(&self, name: &str) -> Vec<String> {
        let received = self.received.lock().unwrap();
        let headers = received.iter().flat_map(|message| &message.headers);

        headers.filter(|(header, _)| header == name).map(|(_, value)| value.clone()).collect()
    }
}

async fn pending_messages(fixture: &Fixture, key: &str) -> u64 {
    fixture.client().get(key).await.unwrap().map_or(0, |held| held.pending_messages)
}

#[tokio::test(start_paused = true)]
async fn a_message_is_published_only_after_its_turn_has_committed() {
    let fixture = Fixture::three_nodes().await;
    let stream = Stream::start(&fixture).await;
    let owner = fixture.ring.node(&fixture.owner("key"));
    let follower = &fixture.others("key")[0];

    fixture.ring.pause(follower);
    let resume = async {
        fixture.ring.advance(MILLISECOND * 200).await;
        assert!(stream.bodies("events.paid").is_empty());
        fixture.ring.resume(follower);
    };

    let script = json!({"publish": [["events.paid", "7"]], "headers": [["Currency", "EUR"]]});
    tokio::join!(run_on(&owner, "key", script), resume).0.unwrap();
    fixture.ring.advance(MILLISECOND * 100).await;

    assert_eq!(stream.header_values("Currency"), ["EUR"]);
    assert_eq!(fixture.client().get("key").await, Ok(None));

    fixture.crash_owner("key").await;
    fixture.ring.advance(SECOND).await;
    assert_eq!(stream.bodies("events.paid"), ["7"], "the next owner knows that it was stored");
}

#[tokio::test(start_paused = true)]
async fn the_messages_of_a_key_keep_their_order_across_batches_and_failures() {
    let fixture = Fixture::three_nodes().await;
    let expected: Vec<String> = (0..300).map(|number| number.to_string()).collect();

    // There is no stream yet, so every attempt fails.
    for bodies in expected.chunks(10) {
        for key in ["x", "y"] {
            let publish: Vec<_> = bodies.iter().map(|body| json!([format!("events.{key}"), body])).collect();
            fixture.run(key, json!({"publish": publish})).await.unwrap();
        }

        fixture.ring.advance(MILLISECOND * 20).await;
    }

    let stream = Stream::start(&fixture).await;
    fixture.run("x", json!({"publish": [["events.x", "last"]]})).await.unwrap();
    fixture.ring.advance(SECOND * 11).await;

    assert_eq!(stream.bodies("events.y"), expected);
    assert_eq!(stream.bodies("events.x"), [expected, vec!["last".to_owned()]].concat());
}

#[tokio::test(start_paused = true)]
async fn the_next_owner_repeats_an_unacknowledged_message_with_the_same_id() {
    let fixture = Fixture::three_nodes().await;
    let stream = Stream::start(&fixture).await;

    stream.is_silent.store(true, Ordering::SeqCst);
    fixture.run("key", json!({"publish": [["events.x", "first"], ["events.x", "second"]]})).await.unwrap();
    fixture.until("the first attempt", || !stream.bodies("events.x").is_empty()).await;

    stream.is_silent.store(false, Ordering::SeqCst);
    fixture.crash_owner("key").await;
    fixture.ring.advance(SECOND).await;

    let ids = stream.header_values("Nats-Msg-Id");
    assert_eq!(stream.bodies("events.x"), ["first", "first", "second"]);
    assert!(ids[0] == ids[1] && ids[1] != ids[2], "{ids:?}");
}

#[tokio::test(start_paused = true)]
async fn a_failing_key_blocks_only_itself_and_raises_an_alert_until_it_is_purged() {
    let fixture = Fixture::three_nodes().await;
    let stream = Stream::start(&fixture).await;

    let script = json!({"add": 1, "publish": [["unstored.x", ""], ["events.stuck", "held back"]]});
    fixture.run("stuck", script).await.unwrap();
    fixture.run("also stuck", json!({"publish": [["unstored.x", ""]]})).await.unwrap();
    fixture.run("other", json!({"publish": [["events.other", "1"]]})).await.unwrap();

    fixture.ring.advance(MILLISECOND * 50).await;
    assert_eq!(stream.bodies("events.other"), ["1"]);
    fixture.until("the alert is raised", || fixture.has_alert("stuck' is not published")).await;

    assert_eq!(fixture.client().delete("stuck").await, Ok(true));
    assert_eq!(pending_messages(&fixture, "stuck").await, 2);
    assert_eq!(fixture.client().purge("stuck").await, Ok(true));
    assert_eq!(pending_messages(&fixture, "also stuck").await, 1);
    assert_eq!(fixture.client().purge("also stuck").await, Ok(true));

    fixture.run("stuck", json!({"publish": [["events.stuck", "new"]]})).await.unwrap();
    fixture.until("the alert ends", || !fixture.has_alert("is not published")).await;
    assert_eq!(stream.bodies("events.stuck"), ["new"]);

    fixture.crash_owner("stuck").await;
    assert_eq!(pending_messages(&fixture, "stuck").await, 0);
}

#[tokio::test(start_paused = true)]
async fn many_keys_whose_messages_time_out_do_not_starve_the_key_behind_them() {
    let fixture = Fixture::new(1);
    fixture.start(&["a"]).await;
    let stream = Stream::start(&fixture).await;
    let _never_read = fixture.ring.bus().subscribe("unstored.*", None, 1).await.unwrap();

    // Each batch of 256 takes five seconds to fail.
    let keys: Vec<String> = (0..1200).map(|number| format!("key-{number}")).collect();
    join_all(keys.iter().map(|key| fixture.run(key, json!({"publish": [["unstored.x", ""]]})))).await;
    fixture.run("last", json!({"publish": [["events.last", "1"]]})).await.unwrap();

    fixture.until("the last message is published", || !stream.bodies("events.last").is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn a_message_that_is_not_allowed_fails_its_whole_turn() {
    let fixture = Fixture::new(1);
    fixture.start_with(&["a"], |service| service.publish(["*.open"])).await;
    let stream = Stream::start(&fixture).await;

    let messages = [
        ("orders.paid", json!([]), "allows only events.>"),
        ("events", json!([]), "allows only"),
        ("_INBOX.open", json!([]), "allows only"),
        ("test-ring.open", json!([]), "reserved for its calls"),
        ("events.*", json!([]), "without wildcards"),
        ("events.a b", json!([]), "without wildcards, spaces"),
        ("events.x", json!([["nats-msg-id", "1"]]), "are reserved"),
        ("events.x", json!([["Note", "a\r\nb"]]), "line break"),
        ("events.x", json!([["A: b", ""]]), "without spaces or colons"),
    ];

    for (subject, headers, cause) in messages {
        let script = json!({"add": 1, "publish": [["events.x", ""], [subject, ""]], "headers": headers});
        assert_fails(fixture.run("key", script).await, "internal", cause);
    }

    fixture.ring.advance(SECOND).await;
    assert_eq!(fixture.client().get("key").await, Ok(None));
    assert!(stream.bodies("events.x").is_empty());
}

#[tokio::test(start_paused = true)]
async fn no_subject_is_allowed_by_default() {
    let fixture = Fixture::new(1);
    Stateful::new(fixture.handler.clone()).start_in(&fixture.ring, "a").await.unwrap();
    fixture.ring.settled().await;

    assert_fails(fixture.run("key", json!({"publish": [["events.x", ""]]})).await, "internal", "no subject is allowed");
}

#[tokio::test(start_paused = true)]
async fn retries_that_take_long_to_fail_do_not_delay_other_keys() {
    let fixture = Fixture::new(1);
    fixture.start(&["a"]).await;
    let stream = Stream::start(&fixture).await;

    // A subscriber that never responds makes each attempt wait for its timeout.
    let _silent = fixture.ring.bus().subscribe("unstored.>", None, 1024).await.unwrap();
    fixture.run("stuck", json!({"publish": [["unstored.x", "never"]]})).await.unwrap();
    fixture.ring.advance(SECOND * 6).await;

    for count in 1..=30 {
        fixture.run("other", json!({"publish": [["events.x", "soon"]]})).await.unwrap();
        fixture.ring.advance(MILLISECOND * 500).await;
        assert_eq!(stream.bodies("events.x").len(), count);
    }

    assert_eq!(pending_messages(&fixture, "stuck").await, 1);
}

#[tokio::test(start_paused = true)]
async fn neither_a_move_nor_a_stop_of_all_nodes_repeats_a_message() {
    let fixture = Fixture::with_data_dir(2);
    fixture.configure(3, Consistency::Quorum).await;
    fixture.start(&THREE).await;

    let stream = Stream::start(&fixture).await;
    stream.is_slow.store(true, Ordering::SeqCst);

    let keys = ["w", "x", "y", "z"];
    let expected = Vec::from_iter((0..200).map(|number| number.to_string()));
    for key in keys {
        let publish = Vec::from_iter(expected.iter().map(|body| json!([format!("events.{key}"), body])));
        fixture.run(key, json!({"publish": publish})).await.unwrap();
    }

    fixture.ring.advance(SECOND).await;
    fixture.drain_owner("x").await;

    let nodes = fixture.ring.nodes();
    join_all(nodes.iter().map(async |name| fixture.ring.leave(name.as_str()).await.unwrap())).await;
    assert!(stream.bodies("events.x").len() < expected.len(), "the stop comes too late");

    fixture.start(&THREE).await;
    fixture.ring.advance(SECOND * 60).await;

    for key in keys {
        assert_eq!(stream.bodies(&format!("events.{key}")), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stop_repeats_no_message_although_another_gets_no_response() {
    let fixture = Fixture::with_data_dir(1);
    fixture.start(&["a"]).await;
    let stream = Stream::start(&fixture).await;
    let _silent = fixture.ring.bus().subscribe("unstored.>", None, 1024).await.unwrap();

    fixture.run("key", json!({"publish": [["events.x", "once"], ["unstored.x", "never"]]})).await.unwrap();
    while stream.bodies("events.x").is_empty() {
        fixture.ring.advance(MILLISECOND * 10).await;
        assert!(fixture.ring.elapsed() < SECOND * 600);
    }

    fixture.ring.leave("a").await.unwrap();
    fixture.start(&["a"]).await;
    fixture.ring.advance(SECOND * 30).await;

    assert_eq!(stream.bodies("events.x"), ["once"]);
    assert_eq!(pending_messages(&fixture, "key").await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_message_that_has_failed_can_be_skipped_without_losing_the_state_or_later_messages() {
    let fixture = Fixture::three_nodes().await;
    let stream = Stream::start(&fixture).await;

    let script = json!({"add": 1, "publish": [["unstored.x", ""], ["events.x", "later"]]});
    fixture.run("key", script).await.unwrap();
    fixture.ring.advance(SECOND * 20).await;

    assert_eq!(fixture.client().skip_message("key").await, Ok(true));
    assert_eq!(fixture.client().skip_message("key").await, Ok(false));

    fixture.until("the next message is published", || stream.bodies("events.x") == ["later"]).await;
    assert_eq!(fixture.account("key").await.count, 1);
}
