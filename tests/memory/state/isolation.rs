//! A slow or failing key holds up only the turns that depend on it, and the operator is led to it.

use std::time::Duration;

use futures::{FutureExt, StreamExt};
use nats_ring::internals::rpc::Bus;
use nats_ring::types::Consistency;
use nats_ring::types::OnLoss;
use serde_json::{Value, json};

use super::fixture::{Fixture, MILLISECOND, SECOND, THREE, assert_fails};
use super::sends::{SMALL_MEMORY_BYTES, failing_keys, ring_with_memory, send_to, spread_keys};

const BROKEN: &str = "broken";
/// Makes the send count as about 2,400 bytes.
const PADDING_BYTES: usize = 2000;

fn payment() -> Value {
    json!({"add": 1, "label": "x".repeat(PADDING_BYTES)})
}

/// The handler cannot decode this state, so all turns of the key fail until it is deleted.
async fn break_key(fixture: &Fixture, key: &str) {
    fixture.client().set(key, "[]").await.unwrap();
}

/// Sends to the key from many others until it is full, and returns the number of sends that were accepted.
async fn fill(fixture: &Fixture, key: &str, script: &Value) -> i64 {
    let mut accepted = 0;

    for attempt in 0..300 {
        match fixture.run(&format!("payer-{}", attempt % 50), send_to(key, script)).await {
            Ok(_) => accepted += 1,
            rejected => assert_fails(rejected, "overloaded", &format!("key '{key}'")),
        }

        fixture.ring.advance(MILLISECOND * 10).await;
    }

    assert!(accepted < 300, "the key has not become full");
    accepted
}

async fn ring_with_full_key(partitions: u16) -> (Fixture, i64) {
    let fixture = ring_with_memory(partitions, SMALL_MEMORY_BYTES).await;
    break_key(&fixture, BROKEN).await;

    let accepted = fill(&fixture, BROKEN, &payment()).await;
    (fixture, accepted)
}

async fn assert_send_arrives_at_once(fixture: &Fixture, from: &str, to: &str) {
    let count = fixture.account(to).await.count;
    fixture.run(from, send_to(to, &payment())).await.unwrap();
    fixture.ring.advance(MILLISECOND * 10).await;

    assert_eq!(fixture.account(to).await.count, count + 1, "from {from} to {to}");
}

/// Lets `count` keys each receive a send whose turn sends to the broken key.
async fn start_forwarders(fixture: &Fixture, count: usize) {
    let forward = json!({"label": "forward", "add": 1, "send": [[BROKEN, "run", {"add": 1}]]});
    let sends = Vec::from_iter((0..count).map(|number| json!([format!("forwarder-{number}"), "run", forward])));

    fixture.run("starter", json!({"send": sends})).await.unwrap();
    fixture.ring.advance(SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn a_failing_key_holds_up_only_the_calls_that_send_to_it_and_loses_nothing() {
    let (fixture, accepted) = ring_with_full_key(4).await;
    assert!((50..=60).contains(&accepted), "half of the account is 54 sends, but {accepted} were accepted");
    assert_fails(fixture.run("ann", send_to(BROKEN, &payment())).await, "overloaded", "key 'broken' is full");

    let neighbour = format!("{{{BROKEN}}}neighbour");
    for other in spread_keys::<4>(&fixture) {
        assert_send_arrives_at_once(&fixture, &neighbour, &other).await;
        assert_send_arrives_at_once(&fixture, &other, &neighbour).await;
    }

    assert_send_arrives_at_once(&fixture, "payer-0", &neighbour).await;

    fixture.client().delete(BROKEN).await.unwrap();
    fixture.ring.advance(SECOND * 2).await;

    assert_eq!(fixture.account(BROKEN).await.count, accepted);
    assert_send_arrives_at_once(&fixture, "payer-0", BROKEN).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_replica_of_a_full_key_knows_of_it_also_after_a_move() {
    let fixture = Fixture::new(6);
    fixture.configure_with(1, Consistency::Eventual, OnLoss::Wait).await;
    fixture.start_with(&THREE, |service| service.memory(SMALL_MEMORY_BYTES)).await;
    break_key(&fixture, BROKEN).await;

    let accepted = fill(&fixture, BROKEN, &payment()).await;
    assert!((50..=70).contains(&accepted), "{accepted}");

    fixture.drain_owner(BROKEN).await;
    fixture.ring.advance(SECOND * 10).await;
    assert_eq!(fill(&fixture, BROKEN, &payment()).await, 0);
}

#[tokio::test(start_paused = true)]
async fn thirty_keys_that_fill_one_after_another_leave_room_for_other_sends() {
    let fixture = ring_with_memory(4, SMALL_MEMORY_BYTES * 4).await;

    for key in (0..30).map(|number| format!("broken-{number}")) {
        break_key(&fixture, &key).await;
        fill(&fixture, &key, &payment()).await;
    }

    assert_send_arrives_at_once(&fixture, "ann", "bob").await;
    fixture.run("ann", send_to("cy", &json!({"label": "x".repeat(700_000)}))).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn work_that_is_held_up_costs_little_and_resumes_with_its_id_once_there_is_room() {
    const FORWARDERS: usize = 200;

    let (fixture, accepted) = ring_with_full_key(4).await;
    start_forwarders(&fixture, FORWARDERS).await;
    assert_eq!(fixture.add("forwarder-0").await, 1, "the key is free, and its turn has had no effect");

    let bus = fixture.ring.bus();
    let mut messages = bus.subscribe("test-ring.>", None, 1 << 16).await.unwrap();
    let runs_before = fixture.handler.runs("forward").len();
    fixture.ring.advance(SECOND * 20).await;

    let received = std::iter::from_fn(|| messages.next().now_or_never().flatten());
    let bytes: usize = received.map(|message| message.payload.len()).sum();
    let reruns = fixture.handler.runs("forward").len() - runs_before;
    assert!(bytes < 20 * 10_000 && reruns <= 20 * 15, "{bytes} bytes and {reruns} runs in 20 s");

    fixture.client().delete(BROKEN).await.unwrap();
    fixture.ring.advance(SECOND * 2).await;
    assert_eq!(fixture.account(BROKEN).await.count, accepted + FORWARDERS as i64);

    let runs = Vec::from_iter(fixture.handler.runs("forward").into_iter().filter(|run| run.key == "forwarder-7"));
    assert!(runs.len() > 1 && runs.iter().all(|run| run.id == runs[0].id), "{runs:?}");
}

#[tokio::test(start_paused = true)]
async fn the_list_the_alert_and_a_discard_lead_to_the_cause_and_spare_the_keys_that_wait() {
    let (fixture, accepted) = ring_with_full_key(4).await;
    let client = fixture.client();
    start_forwarders(&fixture, 20).await;

    fixture.until("the alert", || fixture.has_alert("key 'broken' is full with")).await;
    assert!(fixture.has_alert("to key 'broken' keeps failing"));
    assert_eq!(failing_keys(&fixture).await, [BROKEN]);

    let report = client.inspect("forwarder-0").await.unwrap();
    assert!(report.is_held_up() && !report.is_failing());
    assert_eq!(report.waiting[0].waits_for.as_deref(), Some(BROKEN));
    assert_fails(client.discard_sends("forwarder-0").await, "precondition_failed", "only wait for key 'broken'");
    assert!(!client.skip_message("forwarder-0").await.unwrap());

    assert_eq!(client.discard_sends(BROKEN).await, Ok(accepted as u64));
    fixture.ring.advance(SECOND).await;
    assert_eq!(fixture.account("forwarder-0").await.count, 1);
}

#[tokio::test(start_paused = true)]
async fn a_full_key_that_only_waits_does_not_hide_the_failing_keys_of_its_node() {
    let (fixture, _) = ring_with_full_key(12).await;
    let keys = spread_keys::<12>(&fixture);
    let owner = fixture.others(BROKEN).remove(0);
    let mut neighbours = keys.iter().filter(|key| fixture.owner(key) == owner);

    fill(&fixture, neighbours.next().unwrap(), &send_to(BROKEN, &payment())).await;

    for key in neighbours.take(2) {
        fixture.run("ann", send_to(key, &json!({"fails": "sold_out"}))).await.unwrap();
    }

    fixture.until("the alert", || fixture.has_alert("2 background turns are failing on this node")).await;
    assert!(fixture.has_alert("keeps failing: the count is 0"));
}

#[tokio::test(start_paused = true)]
async fn one_discard_also_takes_the_sends_that_are_still_at_their_senders_and_no_others() {
    let fixture = ring_with_memory(4, SMALL_MEMORY_BYTES).await;
    let neighbour = format!("{{{BROKEN}}}neighbour");
    break_key(&fixture, BROKEN).await;

    // An export's hold makes the partition refuse deliveries.
    let hold = postcard::to_vec(&(7_u64, Duration::from_secs(3), None::<()>)).unwrap();
    fixture.any_node().call(BROKEN, "$hold", hold).await.unwrap();

    for payer in spread_keys::<4>(&fixture) {
        let sends = json!([[BROKEN, "run", {"add": 1}], [neighbour, "run", {"add": 1}], [BROKEN, "run", {"add": 1}]]);
        fixture.run(&payer, json!({"send": sends})).await.unwrap();
    }

    fixture.ring.advance(SECOND).await;
    assert_eq!(fixture.client().discard_sends("k0").await, Ok(0), "a sender's own sends stay");
    assert_eq!(fixture.client().discard_sends(BROKEN).await, Ok(8));

    fixture.ring.advance(SECOND).await;
    assert_eq!(fixture.client().inspect(BROKEN).await.unwrap().waiting, []);
    assert_eq!(fixture.account(&neighbour).await.count, 4);
}

#[tokio::test(start_paused = true)]
async fn refused_deliveries_are_not_sent_again_until_their_target_accepts() {
    let fixture = ring_with_memory(16, 1 << 30).await;
    let hold = postcard::to_vec(&(7_u64, Duration::from_secs(20), None::<()>)).unwrap();
    fixture.any_node().call("bob", "$hold", hold).await.unwrap();

    for payer in spread_keys::<16>(&fixture) {
        fixture.run(&payer, send_to("bob", &json!({"add": 1, "label": "x".repeat(100_000)}))).await.unwrap();
    }

    fixture.ring.advance(SECOND * 5).await;
    let bus = fixture.ring.bus();
    let mut messages = bus.subscribe("test-ring.>", None, 1 << 16).await.unwrap();
    fixture.ring.advance(SECOND * 10).await;

    let received = std::iter::from_fn(|| messages.next().now_or_never().flatten());
    let is_delivery = |payload: &[u8]| payload.windows(8).any(|window| window == b"$deliver");
    let sizes = Vec::from_iter(received.filter(|sent| is_delivery(&sent.payload)).map(|sent| sent.payload.len()));
    assert!((1..=30).contains(&sizes.len()) && sizes.iter().all(|bytes| *bytes < 500), "{sizes:?}");

    fixture.ring.advance(SECOND * 8).await;
    assert_eq!(fixture.account("bob").await.count, 16);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_loads_more_sends_than_its_reserve_keeps_them_and_refuses_deliveries_until_it_has_room() {
    const LARGE_SENDS: i64 = 5;

    let fixture = Fixture::with_data_dir(1);
    fixture.configure(1, Consistency::Eventual).await;
    fixture.start(&["a"]).await;
    break_key(&fixture, BROKEN).await;

    for _ in 0..LARGE_SENDS {
        fixture.run("ann", send_to(BROKEN, &json!({"add": 1, "label": "x".repeat(700_000)}))).await.unwrap();
    }

    // The hold keeps the next send at its sender until the restart.
    fixture.ring.advance(SECOND * 3).await;
    let hold = postcard::to_vec(&(7_u64, Duration::from_secs(20), None::<()>)).unwrap();
    fixture.any_node().call("bob", "$hold", hold).await.unwrap();
    fixture.run("ann", send_to("bob", &json!({"add": 1}))).await.unwrap();
    fixture.ring.advance(SECOND * 3).await;

    fixture.crash_all().await;
    fixture.start_with(&["a"], |service| service.memory(SMALL_MEMORY_BYTES)).await;
    fixture.ring.advance(SECOND * 10).await;
    assert_eq!(fixture.account("bob").await.count, 0);

    fixture.client().delete(BROKEN).await.unwrap();
    fixture.ring.advance(SECOND * 5).await;
    assert_eq!((fixture.account(BROKEN).await.count, fixture.account("bob").await.count), (LARGE_SENDS, 1));
}

#[tokio::test(start_paused = true)]
async fn an_endless_loop_leaves_room_for_other_sends_and_an_operator_can_end_it() {
    let fixture = ring_with_memory(1, SMALL_MEMORY_BYTES).await;
    fixture.run("loop", json!({"add": 1, "repeats_at": ["loop", "loop"]})).await.unwrap();

    fixture.until("the loop has stopped", || fixture.has_alert("if that is an endless loop")).await;
    assert!(fixture.has_alert("key 'loop' is full"));
    fixture.run("ann", send_to("cy", &json!({"label": "x".repeat(30_000)}))).await.unwrap();
    fixture.ring.advance(SECOND).await;
    assert_send_arrives_at_once(&fixture, "ann", "bob").await;

    // The account, and half of the reserve.
    let discarded = fixture.client().discard_sends("loop").await.unwrap();
    assert!((180..=195).contains(&(discarded * 370 * 1000 / SMALL_MEMORY_BYTES)), "{discarded}");

    fixture.until("the alert ends", || !fixture.has_alert("key 'loop'")).await;
    assert!(fixture.account("loop").await.count > 0);
}

#[tokio::test(start_paused = true)]
async fn delivered_sends_do_not_make_a_healthy_key_full_while_a_loop_uses_up_the_account() {
    let fixture = ring_with_memory(16, SMALL_MEMORY_BYTES).await;
    fixture.run("loop", json!({"add": 1, "repeats_at": ["loop", "loop"]})).await.unwrap();
    fixture.until("the loop has stopped", || fixture.has_alert("if that is an endless loop")).await;

    let payers = spread_keys::<16>(&fixture);
    let own_node = fixture.owner("bob");

    for payer in payers.iter().filter(|payer| fixture.owner(payer) == own_node).cycle().take(100) {
        fixture.run(payer, send_to("bob", &json!({"add": 1, "label": "x".repeat(500)}))).await.unwrap();
        fixture.ring.advance(MILLISECOND * 5).await;
    }

    assert_eq!(fixture.account("bob").await.count, 100);
}

#[tokio::test(start_paused = true)]
async fn the_keys_of_an_endless_loop_do_not_all_refer_the_operator_to_each_other() {
    for keys in [["x", "y"], ["k0", "k1"], ["left", "right"]] {
        let fixture = ring_with_memory(4, SMALL_MEMORY_BYTES).await;
        fixture
            .run(keys[0], json!({"sleep_ms": 1, "label": "x".repeat(PADDING_BYTES), "repeats_at": keys}))
            .await
            .unwrap();
        fixture.ring.advance(SECOND * 3).await;

        let client = fixture.client();
        let first = client.discard_sends(keys[0]).await;
        assert!(first.is_ok() || client.discard_sends(keys[1]).await.is_ok(), "{first:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_40_000_sends_to_one_busy_key_is_accepted_whole() {
    let fixture = Fixture::new(64);
    fixture.start(&["a"]).await;
    fixture.run("ann", send_to("bob", &json!({"sleep_ms": 5000}))).await.unwrap();

    let sends = vec![json!(["bob", "run", {"add": 1}]); 2000];
    for _ in 0..20 {
        fixture.run("ann", json!({"send": sends})).await.unwrap();
    }

    fixture.ring.advance(SECOND).await;
    assert_eq!(fixture.client().inspect("bob").await.unwrap().waiting[0].count, 40_001);
}

#[tokio::test(start_paused = true)]
async fn the_alert_names_the_operation_whose_slow_sends_take_all_slots() {
    let fixture = Fixture::new(4);
    fixture.start_with(&["a"], |service| service.internal(["pay"]).background_concurrency(4)).await;

    let sends = Vec::from_iter((0..20).map(|number| json!([number.to_string(), "pay", {"sleep_ms": 8000}])));
    fixture.run("ann", json!({"send": sends})).await.unwrap();

    fixture.ring.advance(SECOND * 17).await;
    assert!(fixture.has_alert("4 of the 4 running background turns are 'pay'"));
    fixture.until("the alert ends", || !fixture.has_alert("overdue")).await;
}

#[tokio::test(start_paused = true)]
async fn the_alert_names_a_slow_key_that_is_minutes_behind() {
    let fixture = Fixture::new(1);
    fixture.start(&["a"]).await;
    fixture.run("ann", json!({"send": vec![json!(["slow", "run", {"sleep_ms": 1000}]); 200]})).await.unwrap();

    fixture.ring.advance(SECOND * 60).await;
    assert!(!fixture.has_alert("overdue"));

    fixture.ring.advance(SECOND * 15).await;
    assert!(fixture.has_alert("to key 'slow' is overdue"));
}

#[tokio::test(start_paused = true)]
async fn a_send_that_found_its_partition_full_runs_within_seconds_of_the_room() {
    let fixture = Fixture::new(1);
    fixture.start_with(&["a"], |service| service.quota(20_000)).await;
    fixture.run("large", json!({"padding_bytes": 19_000})).await.unwrap();

    // The first send takes the reserve.
    fixture.run("ann", send_to("large", &json!({"padding_bytes": 22_000}))).await.unwrap();
    fixture.ring.advance(SECOND).await;
    fixture.run("ann", send_to("bob", &json!({"add": 1, "padding_bytes": 5000}))).await.unwrap();

    // The backoff has just begun to be 30 s.
    fixture.ring.advance(SECOND * 55).await;
    assert_eq!(fixture.client().get("bob").await.unwrap().unwrap().state, None);

    fixture.client().delete("large").await.unwrap();
    fixture.ring.advance(SECOND * 3).await;

    assert_eq!(fixture.account("bob").await.count, 1);
}

#[tokio::test(start_paused = true)]
async fn the_unpublished_messages_of_one_key_leave_half_of_its_partition_to_the_others() {
    let fixture = Fixture::new(1);
    fixture.start_with(&["a"], |service| service.quota(100_000)).await;
    let publish = json!({"publish": [["unstored.x", "x".repeat(1000)]]});

    for _ in 0..100 {
        let _ = fixture.run("stuck", publish.clone()).await;
    }

    assert_fails(fixture.run("stuck", publish.clone()).await, "overloaded", "bytes of unpublished messages");
    fixture.run("other", publish).await.unwrap();
    fixture.run("other", json!({"padding_bytes": 45_000})).await.unwrap();
}
