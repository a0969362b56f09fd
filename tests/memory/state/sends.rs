//! Sends between keys: their limits, their failures, and what an operator sees. The simulation covers faults.

use futures::future::join_all;
use nats_ring::internals::rpc::traced;
use nats_ring::state::EventKind;
use nats_ring::testing::Link;
use nats_ring::types::Consistency;
use nats_ring::types::OnLoss;
use serde_json::{Value, json};

use super::fixture::{Fixture, SECOND, THREE, assert_fails};

/// An eighth of it is the account, so a key is full with about 350 small sends.
pub(super) const SMALL_MEMORY_BYTES: u64 = 2 << 20;

pub(super) async fn ring_with_memory(partitions: u16, memory_bytes: u64) -> Fixture {
    let fixture = Fixture::new(partitions);
    fixture.start_with(&THREE, |service| service.internal(["hidden"]).memory(memory_bytes)).await;

    fixture
}

async fn start_ring() -> Fixture {
    ring_with_memory(4, 1 << 30).await
}

pub(super) fn send_to(key: &str, script: &Value) -> Value {
    json!({"send": [[key, "run", script]]})
}

/// A key of each partition.
pub(super) fn spread_keys<const N: usize>(fixture: &Fixture) -> [String; N] {
    let node = fixture.any_node();
    let key_in = |index| (0..).map(|number| format!("k{number}")).find(|key| node.partition_for(key).index() == index);

    std::array::from_fn(|index| key_in(index).unwrap())
}

pub(super) async fn failing_keys(fixture: &Fixture) -> Vec<String> {
    let page = fixture.client().list_failing("", None, 10).await.unwrap();
    page.keys.into_iter().map(|summary| summary.key).collect()
}

#[tokio::test(start_paused = true)]
async fn only_a_send_reaches_an_internal_operation_and_it_has_its_sender_and_trace() {
    const TRACE: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    let fixture = start_ring().await;
    let script =
        json!({"send": [["bob", "hidden", {"label": "sent", "send": [["bob", "hidden", {"label": "sent"}]]}]]});

    traced(Some(TRACE.to_owned()), fixture.run("ann", script)).await.unwrap();
    fixture.ring.advance(SECOND).await;

    let runs = fixture.handler.runs("sent");
    assert_eq!(Vec::from_iter(runs.iter().map(|run| run.sender.as_deref().unwrap())), ["ann", "bob"]);
    assert!(runs.iter().all(|run| run.trace.as_deref() == Some(TRACE)), "{runs:?}");
    assert_ne!(runs[0].id, runs[1].id);

    assert_fails(fixture.any_node().call("bob", "hidden", "{}").await, "bad_request", "unknown operation");
}

#[tokio::test(start_paused = true)]
async fn an_invalid_send_fails_its_turn_with_the_cause_and_changes_nothing() {
    let fixture = start_ring().await;
    let valid = json!(["bob", "run", {"add": 1}]);

    for (sends, code, cause) in [
        (json!([valid, ["", "run", {}]]), "internal", "1 to 1024 bytes"),
        (json!([valid, ["k".repeat(1025), "run", {}]]), "internal", "1 to 1024 bytes"),
        (json!([valid, ["bob", "runn", {}]]), "internal", "does not list 'runn'"),
        (json!([valid, ["bob", "$delete", {}]]), "internal", "does not list '$delete'"),
        (json!([valid, ["bob", "read", {}]]), "internal", "'read' is a read"),
        (json!(vec![&valid; 2049]), "too_large", "2049 sends, over the limit of 2048"),
        (json!([valid, ["bob", "run", "x".repeat(768 * 1024)]]), "too_large", "over the limit"),
    ] {
        assert_fails(fixture.run("ann", json!({"add": 1, "send": sends})).await, code, cause);
    }

    let from_read = fixture.any_node().call("ann", "read", json!({"send": [valid]}).to_string()).await;
    assert_fails(from_read, "internal", "declared as a read");
    assert_fails(fixture.run("ann", json!({"send": [valid], "fails": "sold_out"})).await, "sold_out", "");

    fixture.ring.advance(SECOND).await;
    assert_eq!(fixture.client().list("", None, 10).await.unwrap().keys, []);
}

#[tokio::test(start_paused = true)]
async fn the_largest_send_that_a_turn_can_commit_is_delivered() {
    let fixture = ring_with_memory(4, SMALL_MEMORY_BYTES).await;
    let mut label_bytes = 768 * 1024 - 40;

    let script = |bytes| send_to("bob", &json!({"add": 1, "label": "x".repeat(bytes)})).to_string();
    while fixture.any_node().call("ann", "run", script(label_bytes)).await.is_err() {
        label_bytes -= 4;
    }

    fixture.ring.advance(SECOND).await;
    assert_eq!(fixture.account("bob").await.count, 1);
}

#[tokio::test(start_paused = true)]
async fn one_turn_reaches_a_thousand_keys_that_all_respond_even_with_little_memory() {
    let fixture = ring_with_memory(4, SMALL_MEMORY_BYTES).await;
    let response = send_to("room", &json!({"add": 1}));
    let sends = Vec::from_iter((0..1000).map(|member| json!([member.to_string(), "run", response])));

    fixture.run("room", json!({"send": sends})).await.unwrap();
    fixture.ring.advance(SECOND * 30).await;

    assert_eq!(fixture.account("room").await.count, 1000);
}

#[tokio::test(start_paused = true)]
async fn responses_that_queue_behind_further_fan_outs_do_not_deadlock() {
    let fixture = ring_with_memory(4, SMALL_MEMORY_BYTES).await;
    let response = send_to("room", &json!({"add": 1}));
    let post = json!({"send": Vec::from_iter((0..20).map(|member| json!([member.to_string(), "run", response])))});

    fixture.run("author", json!({"send": vec![json!(["room", "run", post]); 50]})).await.unwrap();
    fixture.ring.advance(SECOND * 60).await;

    assert_eq!(fixture.account("room").await.count, 1000);
}

#[tokio::test(start_paused = true)]
async fn a_failing_send_delays_only_the_sends_to_its_key_until_it_is_skipped() {
    let fixture = ring_with_memory(1, 1 << 30).await;
    let client = fixture.client();

    fixture.run("ann", send_to("bob", &json!({"label": "failing", "add": 100, "fails": "sold_out"}))).await.unwrap();
    fixture.run("ann", send_to("bob", &json!({"add": 10}))).await.unwrap();
    fixture.run("ann", send_to("cy", &json!({"add": 1}))).await.unwrap();

    fixture.until("the alert", || fixture.has_alert("'run' from key 'ann' to key 'bob' keeps failing")).await;
    assert_eq!((fixture.add("bob").await, fixture.account("cy").await.count), (1, 1));
    assert_eq!(failing_keys(&fixture).await, ["bob"]);

    let runs = fixture.handler.runs("failing");
    assert!(runs.len() < 12 && runs.iter().all(|run| run.id == runs[0].id), "{runs:?}");

    let waiting = client.inspect("bob").await.unwrap().waiting.remove(0);
    assert_eq!((waiting.kind, waiting.peer.as_deref(), waiting.count), (EventKind::Send, Some("ann"), 2));

    assert!(client.purge("bob").await.unwrap());
    assert!(client.skip_message("bob").await.unwrap());
    assert!(!client.skip_message("bob").await.unwrap());

    fixture.until("the alert ends", || !fixture.has_alert("keeps failing")).await;
    assert_eq!(fixture.account("bob").await.count, 10);
}

#[tokio::test(start_paused = true)]
async fn two_overloaded_keys_that_forward_to_each_other_do_not_deadlock() {
    let fixture = ring_with_memory(8, SMALL_MEMORY_BYTES / 8).await;
    let [left, right, callers @ ..] = spread_keys::<8>(&fixture);

    let forward = |key: &str, next: Value| json!({"sleep_ms": 20, "send": [[key, "run", next]]});
    let round_trip = |first: &str, second: &str| send_to(first, &forward(second, forward(first, json!({"add": 1}))));

    let call = async |caller: &String| {
        for (first, second) in [(&left, &right), (&right, &left)].repeat(40) {
            while fixture.run(caller, round_trip(first, second)).await.is_err() {
                assert!(fixture.ring.elapsed() < SECOND * 120, "the sends are stuck");
                fixture.ring.advance(SECOND / 10).await;
            }
        }
    };

    join_all(callers.iter().map(call)).await;
    fixture.ring.advance(SECOND * 30).await;

    assert_eq!((fixture.account(&left).await.count, fixture.account(&right).await.count), (240, 240));
}

#[tokio::test(start_paused = true)]
async fn a_send_waits_for_a_target_that_lacks_its_operation() {
    let fixture = Fixture::new(2);
    fixture.start(&["old"]).await;
    fixture.start_with(&["new"], |service| service.internal(["hidden"])).await;

    let mut keys = spread_keys::<2>(&fixture);
    keys.sort_by_key(|key| fixture.owner(key));
    let [on_new, on_old] = keys;

    fixture.run(&on_new, json!({"send": [[on_old, "hidden", {"add": 1}]]})).await.unwrap();
    fixture.until("the alert", || fixture.has_alert("does not list 'hidden'")).await;

    fixture.drain_owner(&on_old).await;
    fixture.ring.advance(SECOND).await;
    assert_eq!(fixture.account(&on_old).await.count, 1);
}

#[tokio::test(start_paused = true)]
async fn sends_flow_in_both_directions_after_a_partition_has_started_empty() {
    let fixture = Fixture::new(2);
    fixture.configure_with(1, Consistency::Eventual, OnLoss::Accept).await;
    fixture.start(&["a", "b"]).await;
    let [lost, kept] = spread_keys(&fixture);

    let exchange = async |rounds| {
        for (from, to) in [(&lost, &kept), (&kept, &lost)].repeat(rounds) {
            fixture.run(from, send_to(to, &json!({"add": 1}))).await.unwrap();
        }

        fixture.ring.advance(SECOND).await;
    };

    exchange(5).await;
    fixture.crash_owner(&lost).await;
    exchange(1).await;

    assert_eq!((fixture.account(&lost).await.count, fixture.account(&kept).await.count), (1, 6));
}

#[tokio::test(start_paused = true)]
async fn a_repeated_delivery_is_not_acknowledged_before_the_replicas_have_the_first() {
    let fixture = Fixture::three_nodes().await;
    let owner = fixture.ring.node(&fixture.owner("bob"));
    let replicas = fixture.others("bob");

    let position = (1_u64, 1_u64, 0_u32);
    let send = ("ann", "bob", "run", r#"{"add":1}"#, 7_u128, None::<&str>);
    let batch = postcard::to_vec(&(0_u16, 0_u64, vec![(position, send)])).unwrap();
    let deliver = async || owner.call("bob", "$deliver", batch.clone()).await.unwrap().payload;

    replicas.iter().for_each(|name| fixture.ring.set_data_link(name, Link::Deaf));
    for _ in 0..2 {
        assert!(tokio::time::timeout(SECOND / 10, deliver()).await.is_err());
    }

    replicas.iter().for_each(|name| fixture.ring.set_data_link(name, Link::Up));
    assert_eq!(postcard::from_bytes(&deliver().await), Ok(Ok::<(), String>(())));
    assert_eq!(fixture.account("bob").await.count, 1);
}
