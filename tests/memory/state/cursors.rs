//! Watches with a cursor. The simulation covers faults.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::StreamExt;
use futures::future::join_all;
use nats_ring::state::{ReplyEvent, ReplyStream, StateClient, StateHandler, Stateful, Turn};
use nats_ring::testing::TestRing;
use nats_ring::{Bytes, Request, Ring, ServiceError, async_trait};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::fixture::{MILLISECOND, SECOND, assert_fails};

const KEY: &str = "room";
const PAGE_ENTRIES: u64 = 10;

/// The entries are the numbers from 1 to the state. A read's `reply` replaces its own.
struct Numbers {
    reads: Arc<AtomicUsize>,
}

#[async_trait]
impl StateHandler for Numbers {
    type State = u64;

    async fn call(&self, turn: &mut Turn<u64>, request: Request) -> Result<Bytes, ServiceError> {
        if request.operation == "add" {
            *turn.state_or_default() += request.json::<u64>()?;
            return Ok(Bytes::new());
        }

        self.reads.fetch_add(1, Ordering::Relaxed);
        let body: Value = request.json()?;
        let count = turn.state().copied().unwrap_or(0);

        let after = body["cursor"].as_u64().unwrap_or(0);
        let last = count.min(after + PAGE_ENTRIES);
        let page = json!({ "entries": Vec::from_iter(after + 1..=last), "cursor": last, "more": last < count });

        nats_ring::json(body.get("reply").unwrap_or(&page))
    }
}

struct Room {
    ring: TestRing,
    node: Ring,
    client: StateClient,
    reads: Arc<AtomicUsize>,
}

impl Room {
    async fn start() -> Self {
        let ring = TestRing::builder().partitions(1).build();
        let reads = Arc::default();

        let service = Stateful::new(Numbers { reads: Arc::clone(&reads) }).operations(["add"]).reads(["read"]);
        let node = service.start_in(&ring, "a").await.unwrap();
        ring.settled().await;

        Self { client: StateClient::new(Arc::new(node.clone())), ring, node, reads }
    }

    async fn add(&self, count: u64) {
        self.node.call(KEY, "add", count.to_string()).once().await.unwrap();
    }

    async fn watch(&self, body: &str, cursor: &str) -> ReplyStream {
        self.client.watch_from(KEY, "read", body.to_owned(), cursor).await.unwrap()
    }

    fn take_reads(&self) -> usize {
        self.reads.swap(0, Ordering::Relaxed)
    }
}

/// The entries of all replies until the watch is quiet.
async fn take_entries(replies: &mut ReplyStream) -> Vec<u64> {
    let mut entries = Vec::new();

    while let Ok(event) = timeout(MILLISECOND * 500, replies.next()).await {
        let Some(ReplyEvent::Reply(reply)) = event else { panic!("{event:?}") };
        let page: Value = serde_json::from_slice(&reply).unwrap();

        entries.extend(page["entries"].as_array().unwrap().iter().map(|entry| entry.as_u64().unwrap()));
    }

    entries
}

#[tokio::test(start_paused = true)]
async fn a_hundred_watchers_get_only_each_new_entry_with_one_read() {
    let room = Room::start().await;
    let mut all = join_all((0..100).map(|_| room.watch("", "null"))).await;
    join_all(all.iter_mut().map(take_entries)).await;
    room.take_reads();

    for number in 1..=10 {
        room.add(1).await;

        assert_eq!(join_all(all.iter_mut().map(take_entries)).await, [[number]; 100]);
        assert_eq!(room.take_reads(), 1);
    }

    assert_eq!(all[0].cursor(), Some("10"));
}

#[tokio::test(start_paused = true)]
async fn a_slow_watcher_causes_no_reads_and_then_pages_through_all_that_it_lacks() {
    let room = Room::start().await;
    room.add(5).await;
    let mut slow = room.watch(r#"{"other":1}"#, "2").await;

    for _ in 0..50 {
        room.add(1).await;
        room.ring.advance(MILLISECOND * 100).await;
    }

    assert_eq!((room.take_reads(), slow.cursor()), (1, Some("2")));
    assert_eq!(take_entries(&mut slow).await, Vec::from_iter(3..=55));
    assert_eq!(room.take_reads(), 5);
}

#[tokio::test(start_paused = true)]
async fn a_read_that_always_has_more_runs_20_times_a_second_and_keeps_its_cursor() {
    let room = Room::start().await;
    let mut replies = room.watch(r#"{"reply":{"entries":[1],"more":true}}"#, "7").await;
    assert_eq!(take_entries(&mut replies).await, [1]);

    room.take_reads();
    room.ring.advance(SECOND * 5).await;

    assert!((90..=100).contains(&room.take_reads()));
    assert_eq!(replies.cursor(), Some("7"));
}

#[tokio::test(start_paused = true)]
async fn an_invalid_cursor_or_body_is_rejected_and_a_long_cursor_in_a_reply_fails() {
    let room = Room::start().await;
    let long = json!("x".repeat(255)).to_string();

    for (body, cursor, code, cause) in [
        ("", "", "bad_request", "not valid JSON"),
        ("", "a1", "bad_request", "not valid JSON"),
        ("", &long, "too_large", "257 bytes"),
        ("[]", "null", "bad_request", "must be a JSON object"),
        (r#"{"cursor":1}"#, "null", "bad_request", "must not have"),
    ] {
        assert_fails(room.client.watch_from(KEY, "read", body, cursor).await, code, cause);
    }

    let mut replies = room.watch(&format!(r#"{{"reply":{{"cursor":{long}}}}}"#), "1").await;
    let event = replies.next().await;

    assert!(matches!(&event, Some(ReplyEvent::Failed(error)) if error.message.contains("257 bytes")), "{event:?}");
    assert_eq!(replies.cursor(), Some("1"));
}

#[tokio::test(start_paused = true)]
async fn a_crowd_whose_cursor_keeps_growing_does_not_starve_another_watcher() {
    let room = Room::start().await;
    room.add(1000).await;

    let mut crowd = join_all((0..500).map(|_| room.watch("", "1000"))).await;
    let mut other = room.client.watch(KEY, "read", r#"{"cursor":1000}"#).await.unwrap();
    let _ = other.next().await;

    let keep_adding = async {
        for _ in 0..500 {
            room.add(1).await;
            room.ring.advance(MILLISECOND * 20).await;
        }
    };

    let wait_for_full_page = async {
        while !matches!(other.next().await, Some(ReplyEvent::Reply(reply)) if reply.windows(4).any(|text| text == b"true"))
        {
        }
        room.ring.elapsed()
    };

    let started_at = room.ring.elapsed();
    let ((), _, served_at) =
        tokio::join!(keep_adding, join_all(crowd.iter_mut().map(take_entries)), wait_for_full_page);

    assert!(served_at - started_at < SECOND, "{:?}", served_at - started_at);
}
