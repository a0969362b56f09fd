//! Tests of read-modify-write operations: exact sums, a single winner for get-or-set, and the changes that are
//! replicated.

use std::collections::HashSet;
use std::thread;

use proptest::prelude::*;

use super::replication::FakeChangeLog;
use super::*;
use crate::cache::storage::change::Effect;
use crate::cache::{ContentType, NewEntry};

fn increment(by: i64) -> Command<'static> {
    Command::Increment { by, ttl_ms: None }
}

impl Node {
    async fn increment(&self, grant: &Grant, key: &[u8], by: i64) -> Result<(i64, Version), ServiceError> {
        let response = self.native(grant, key, &increment(by)).await?;
        let CacheResponse::Incremented { value, version } = decode(&response).unwrap() else {
            panic!("not a response to incr")
        };

        Ok((value, version))
    }
}

#[tokio::test]
async fn an_absent_or_expired_entry_counts_as_zero_and_the_sum_is_an_entry_like_any_other() {
    let (node, grant) = node().owning(grant(0, 3)).await;
    assert_eq!(node.increment(&grant, b"n", 5).await.unwrap(), (5, version(3, 1)));
    assert_eq!(node.increment(&grant, b"n", -7).await.unwrap(), (-2, version(3, 2)));
    assert_eq!(node.get(&grant, b"n").await.unwrap().value, b"-2");

    node.set(&grant, b"n", b" 40 ", Some(10)).await;
    assert_eq!(node.increment(&grant, b"n", 2).await.unwrap().0, 42);

    node.clock.advance(Duration::from_millis(10));
    assert_eq!(node.increment(&grant, b"n", 1).await.unwrap().0, 1, "it has expired");

    let response = node.plain(&grant, "incr", "n", r#"{"key":"n","by":9}"#).await.unwrap();
    assert_eq!(response, r#"{"value":10,"node":"node-1","version":"3.6"}"#);
}

#[tokio::test]
async fn an_increment_keeps_the_time_to_live_unless_it_gives_another() {
    let (node, grant) = node().owning(grant(0, 1)).await;
    node.set(&grant, b"n", b"1", Some(1000)).await;
    node.clock.advance(Duration::from_millis(400));
    node.increment(&grant, b"n", 1).await.unwrap();

    let entry = node.get(&grant, b"n").await.unwrap();
    assert_eq!((entry.remaining_ttl_ms, entry.age_ms), (Some(600), 0));

    let renewed = Command::Increment { by: 1, ttl_ms: Some(5000) };
    node.native(&grant, b"n", &renewed).await.unwrap();
    assert_eq!(node.get(&grant, b"n").await.unwrap().remaining_ttl_ms, Some(5000));

    let rejected = node.native(&grant, b"n", &Command::Increment { by: 1, ttl_ms: Some(0) }).await.unwrap_err();
    assert!(rejected.message.contains("\"ttl\""), "{rejected}");
}

#[tokio::test]
async fn a_non_integer_or_an_overflow_is_rejected_and_the_entry_is_unchanged() {
    let (node, grant) = node().owning(grant(0, 1)).await;

    for (value, by, expected_text) in [
        ("1.5", 1, "needs an integer"),
        ("1e3", 1, "(1e3)"),
        ("\"seven\"", 1, "application/json"),
        ("null", 1, "needs an integer"),
        ("[1]", 1, "needs an integer"),
        ("9223372036854775808", 1, "needs an integer"),
        ("9223372036854775807", 1, "out of range"),
        ("-9223372036854775808", -1, "out of range"),
    ] {
        let stored = node.set(&grant, b"n", value.as_bytes(), None).await;
        let rejected = node.increment(&grant, b"n", by).await.unwrap_err();
        assert!(rejected.code == "bad_request" && rejected.message.contains(expected_text), "{value}: {rejected}");

        let entry = node.get(&grant, b"n").await.unwrap();
        assert_eq!((entry.value, entry.version), (value.as_bytes().to_vec(), stored));
    }

    let text = Command::Set { value: b"7", content_type: b"text/plain", ttl_ms: None, condition: Condition::NONE };
    node.native(&grant, b"n", &text).await.unwrap();
    assert_eq!(
        node.increment(&grant, b"n", 1).await.unwrap().0,
        8,
        "digits count as a number, whatever the content type"
    );
}

#[tokio::test]
async fn a_number_in_a_json_string_is_incremented_and_stays_a_string() {
    let (node, grant) = node().owning(grant(0, 1)).await;
    node.set(&grant, b"n", br#""5""#, None).await;
    assert_eq!(node.increment(&grant, b"n", 1).await.unwrap().0, 6);
    assert_eq!(node.get(&grant, b"n").await.unwrap().value, br#""6""#);
}

#[tokio::test]
async fn fractions_add_exactly_and_a_new_counter_can_have_its_own_ttl() {
    let (node, grant) = node().owning(grant(0, 1)).await;

    let add = async |by: &str| node.plain(&grant, "incr", "n", &format!(r#"{{"by":{by},"new_ttl":60}}"#)).await;
    assert!(add("0.1").await.unwrap().contains(r#""value":0.1,"#));

    node.clock.advance(Duration::from_secs(20));
    assert_eq!(add("0.2").await.unwrap(), r#"{"value":0.3,"node":"node-1","version":"1.2","ttl":40}"#);
    assert_eq!(node.get(&grant, b"n").await.unwrap().remaining_ttl_ms, Some(40_000));
    assert!(
        node.increment(&grant, b"n", 1).await.unwrap_err().message.contains("needs an integer"),
        "an integer increment rejects a fraction"
    );
    assert!(add("0.7").await.unwrap().contains(r#""value":1,"#));
    assert_eq!(node.increment(&grant, b"n", 1).await.unwrap().0, 2);
}

#[tokio::test]
async fn append_merge_get_and_set_and_take_return_the_documented_responses() {
    let (node, grant) = node().owning(grant(0, 1)).await;

    let version = |number: u32| format!(r#""node":"node-1","version":"1.{number}"}}"#);
    let stored = |number| format!(r#"{{"success":true,{}"#, version(number));
    let found = |value: &str, number| format!(r#"{{"found":true,"value":{value},{}"#, version(number));

    for (operation, body, expected) in [
        ("append", r#"{"value":["a"],"ttl":9}"#, stored(1)),
        ("append", r#"{"value":["b"]}"#, stored(2)),
        ("get-and-set", r#"{"value":{"a":1,"b":2}}"#, found(r#"["a","b"]"#, 3)),
        ("merge", r#"{"value":{"a":null,"c":3}}"#, stored(4)),
        ("get-and-touch", r#"{"ttl":5}"#, found(r#"{"b":2,"c":3}"#, 5)),
        ("exists", "", r#"{"exists":true,"node":"node-1"}"#.to_owned()),
        ("take", r#"{"if_version":"1.5"}"#, found(r#"{"b":2,"c":3}"#, 6)),
        ("take", "", format!(r#"{{"found":false,{}"#, version(6))),
        ("exists", "", r#"{"exists":false,"node":"node-1"}"#.to_owned()),
    ] {
        assert_eq!(node.plain(&grant, operation, "k", body).await.unwrap(), expected, "{operation} {body}");

        if operation == "append" {
            assert_eq!(node.get(&grant, b"k").await.unwrap().remaining_ttl_ms, Some(9000), "append keeps the TTL");
        }
    }

    node.set(&grant, b"k", b"1", None).await;

    for (operation, body, expected_text) in [
        ("append", r#"{"value":"a"}"#, "two strings or two arrays"),
        ("take", r#"{"if_version":"9.9"}"#, "version 1.7"),
        ("get-and-set", r#"{"value":2,"if_absent":true}"#, "version 1.7"),
        ("merge", "{}", "\"value\" is missing"),
    ] {
        let rejected = node.plain(&grant, operation, "k", body).await.unwrap_err();
        assert!(rejected.message.contains(expected_text), "{operation}: {rejected}");
    }

    assert_eq!(
        node.get(&grant, b"k").await.unwrap().version,
        super::version(1, 7),
        "rejected requests changed nothing"
    );
}

#[tokio::test]
async fn a_value_that_grows_over_the_limit_is_rejected() {
    let (node, grant) = node().owning(grant(0, 1)).await;
    node.set(&grant, b"k", &json_string(60_000), None).await;

    let more = String::from_utf8(json_string(60_000)).unwrap();
    let rejected = node.plain(&grant, "append", "k", &format!(r#"{{"value":{more}}}"#)).await.unwrap_err();
    assert!(rejected.code == "too_large" && rejected.message.contains("100000"), "{rejected}");
}

#[tokio::test]
async fn get_or_set_returns_an_existing_entry_and_stores_only_if_absent() {
    let (node, grant) = node().owning(grant(0, 2)).await;

    let body = |value: &str| format!(r#"{{"key":"k","value":{value},"ttl":1}}"#);
    let first = node.plain(&grant, "get-or-set", "k", &body("[1]")).await.unwrap();
    assert_eq!(first, r#"{"stored":true,"value":[1],"node":"node-1","version":"2.1"}"#);

    let second = node.plain(&grant, "get-or-set", "k", &body("2")).await.unwrap();
    assert_eq!(second, r#"{"stored":false,"value":[1],"node":"node-1","version":"2.1"}"#);

    node.clock.advance(Duration::from_secs(1));
    let third = node.plain(&grant, "get-or-set", "k", &body("3")).await.unwrap();
    assert_eq!(third, r#"{"stored":true,"value":3,"node":"node-1","version":"2.2"}"#);
    assert_eq!((node.cache.stats().hits, node.cache.stats().misses), (1, 2));

    let bad = Command::GetOrSet { value: b"{", content_type: b"", ttl_ms: None };
    assert!(node.native(&grant, b"k", &bad).await.unwrap_err().message.contains("not JSON"));
}

#[tokio::test]
async fn replicas_receive_the_sum_and_nothing_for_reads() {
    let log = FakeChangeLog::new(1, 3);
    let (node, grant) = node().owning(grant(0, 1).with_log(log.clone())).await;
    node.increment(&grant, b"n", 4).await.unwrap();
    node.native(&grant, b"n", &Command::Increment { by: 3, ttl_ms: Some(9) }).await.unwrap();

    let get_or_set = |key: &'static [u8]| (key, Command::GetOrSet { value: b"1", content_type: b"", ttl_ms: None });
    for (key, operation) in [get_or_set(b"n"), get_or_set(b"m")] {
        node.native(&grant, key, &operation).await.unwrap();
    }

    let changes = log.take();
    let effects: Vec<_> =
        changes.iter().map(|change| (change.version, Effect::decode(&change.body).unwrap().0)).collect();
    let set = |key, value, ttl_ns| Effect::Set { key, value, content_type: b"", ttl_ns, age_ns: 0 };

    let expected = [
        (version(1, 1), set(&b"n"[..], &b"4"[..], None)),
        (version(1, 2), set(b"n", b"7", Some(9_000_000))),
        (version(1, 3), set(b"m", b"1", None)),
    ];

    assert_eq!(effects, expected);
}

#[tokio::test]
async fn the_client_returns_typed_replies_to_increment_and_get_or_set() {
    let (client, caller) = client::client(None).await;
    let key = Bytes::from_static(b"n");
    let sum = client.increment(key.clone(), 7, None).await.unwrap();
    assert_eq!((sum.node.as_str(), sum.value, sum.version), ("node-1", 7, version(9, 1)));

    let new = || NewEntry {
        value: Bytes::from_static(b"<b>"),
        content_type: ContentType::new("text/html").unwrap(),
        ttl: Some(Duration::from_secs(2)),
    };

    let found = client.get_or_set(key, new()).await.unwrap();
    assert_eq!((found.stored, &found.entry.value[..], found.entry.version), (false, &b"7"[..], version(9, 1)));

    let other = Bytes::from_static(b"page");
    let stored = client.get_or_set(other.clone(), new()).await.unwrap();
    assert!(stored.stored);
    assert_eq!(client.get(other).await.unwrap().found, Some(stored.entry));

    let large = NewEntry { value: Bytes::from(vec![b'1'; 101]), content_type: ContentType::JSON, ttl: None };
    let calls = caller.call_count();
    assert_eq!(client.get_or_set(Bytes::from_static(b"k"), large).await.unwrap_err().code(), "too_large");
    assert_eq!(caller.call_count(), calls, "rejected before it was sent");
}

/// Applies each list of increments from its own thread, and returns all the sums in the responses.
fn add_all(node: &Node, grant: &Grant, lists: &[Vec<i32>]) -> Vec<i64> {
    let run = |list: &[i32]| {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let sums = list.iter().map(|by| runtime.block_on(node.increment(grant, b"sum", i64::from(*by))).unwrap());
        sums.collect::<Vec<_>>()
    };

    thread::scope(|scope| {
        let threads: Vec<_> = lists.iter().map(|list| scope.spawn(move || run(list))).collect();
        let responses: Vec<_> = threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect();
        let versions: HashSet<Version> = responses.iter().map(|(_, version)| *version).collect();
        assert_eq!(versions.len(), responses.len(), "each write has a version of its own");

        responses.into_iter().map(|(sum, _)| sum).collect()
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    #[test]
    fn increments_at_the_same_time_add_up_exactly(lists in prop::collection::vec(prop::collection::vec(any::<i32>(), 1..60), 2..5)) {
        let node = node();
        let grant = grant(0, 1);
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(node.own(&grant));
        let sums = add_all(&node, &grant, &lists);
        let total: i64 = lists.iter().flatten().copied().map(i64::from).sum();
        let entry = runtime.block_on(node.get(&grant, b"sum")).unwrap();
        prop_assert_eq!(String::from_utf8(entry.value).unwrap(), total.to_string());
        prop_assert_eq!(entry.version.sequence, sums.len() as u64);
        prop_assert!(sums.contains(&total));
    }
}
