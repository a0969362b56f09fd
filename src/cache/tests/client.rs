//! Tests of the client against a service, through a fake caller that can substitute responses.

use async_trait::async_trait;
use parking_lot::Mutex;

use super::*;
use crate::cache::{CacheClient, CacheEntry, ContentType, EntryInfo, Limits, NewEntry};
use crate::rpc::{CallError, Caller, Reply};
use crate::types::{AdmissionBudget, BudgetShare};

/// Routes every call to one node and records its operation and timeout. `substitute` replaces the response.
pub(super) struct DirectCaller {
    node: Node,
    calls: Mutex<Vec<(String, Duration)>>,
    substitute: Option<Bytes>,
}

impl DirectCaller {
    /// The number of calls so far.
    pub(super) fn call_count(&self) -> usize {
        self.calls.lock().len()
    }
}

#[async_trait]
impl Caller for DirectCaller {
    async fn call(&self, key: Bytes, operation: &str, payload: Bytes, timeout: Duration) -> Result<Reply, CallError> {
        self.calls.lock().push((operation.to_owned(), timeout));
        let grant = grant(4, 9);
        let response = self.node.cache.handle(&grant, request(operation, &key, payload, Form::Native)).await?;
        let payload = self.substitute.clone().unwrap_or(response);

        Ok(Reply { partition: grant.partition, node: NodeName::new("node-1").unwrap(), epoch: grant.epoch(), payload })
    }
}

pub(super) async fn client(substitute: Option<Bytes>) -> (CacheClient, Arc<DirectCaller>) {
    let node = node();
    node.own(&grant(4, 9)).await;

    let caller = Arc::new(DirectCaller { node, calls: Mutex::default(), substitute });
    (CacheClient::new(caller.clone(), Limits { max_value_bytes: 100 }), caller)
}

#[tokio::test]
async fn responses_are_typed_and_carry_node_version_and_remaining_ttl() {
    let (client, caller) = client(None).await;
    let key = Bytes::from_static(b"user:1");
    assert_eq!(client.get(key.clone()).await.unwrap().found, None);

    let ttl = Some(Duration::from_millis(1500));
    let stored = client.set(key.clone(), Bytes::from_static(b"[1]"), ttl).await.unwrap();
    assert_eq!((stored.node.as_str(), stored.version, stored.created), ("node-1", version(9, 1), true));

    caller.node.clock.advance(Duration::from_millis(500));
    let reply = client.get(key.clone()).await.unwrap();
    let remaining_ttl = Some(Duration::from_secs(1));
    let content_type = ContentType::JSON;
    let age = Duration::from_millis(500);
    let value = Bytes::from_static(b"[1]");
    let entry = CacheEntry { value, content_type, version: version(9, 1), age, remaining_ttl };
    assert_eq!((reply.node.as_str(), reply.found), ("node-1", Some(entry)));

    let deleted = client.delete(key).await.unwrap();
    assert_eq!((deleted.existed, deleted.version), (true, version(9, 2)));

    let read = Duration::from_secs(5);
    let write = Duration::from_secs(5);
    let expected = [("get", read), ("set", write), ("get", read), ("delete", write)];
    let calls = caller.calls.lock().clone();
    assert_eq!(calls, expected.map(|(operation, timeout)| (operation.to_owned(), timeout)));
}

#[tokio::test]
async fn bytes_of_any_type_come_back_and_are_touched_persisted_inspected_and_deleted_under_conditions() {
    let (client, caller) = client(None).await;
    let key = Bytes::from_static(b"image");
    let content_type = ContentType::new("image/png").unwrap();
    let entry = NewEntry { value: Bytes::from_static(b"\xff\0"), content_type: content_type.clone(), ttl: None };

    client.put(key.clone(), entry.clone(), Condition::if_absent()).await.unwrap();
    let rejected = client.put(key.clone(), entry.clone(), Condition::if_absent()).await.unwrap_err();
    assert_eq!(rejected.code(), "precondition_failed");

    caller.node.clock.advance(Duration::from_secs(2));
    let reply = client.get(key.clone()).await.unwrap().found.unwrap();
    assert_eq!((reply.value, reply.content_type, reply.remaining_ttl), (entry.value, content_type.clone(), None));

    let ttl = Duration::from_secs(60);
    let touched = client.touch(key.clone(), ttl, Condition::if_version(version(9, 1))).await.unwrap();
    assert_eq!(touched.version, Some(version(9, 2)));

    let inspected = client.inspect(key.clone()).await.unwrap();
    let expected = EntryInfo {
        bytes: 2,
        content_type,
        version: version(9, 2),
        age: Duration::from_secs(2),
        remaining_ttl: Some(ttl),
    };

    assert_eq!((inspected.partition, inspected.found), (PartitionId::new(4), Some(expected)));
    let stale = client.persist(key.clone(), Condition::if_version(version(9, 1))).await.unwrap_err();
    assert_eq!(stale.code(), "precondition_failed");
    assert_eq!(client.persist(key.clone(), Condition::NONE).await.unwrap().version, Some(version(9, 3)));
    assert_eq!(client.inspect(key.clone()).await.unwrap().found.unwrap().remaining_ttl, None);
    assert!(client.delete_if(key.clone(), Condition::if_version(version(9, 3))).await.unwrap().existed);
    assert_eq!(client.touch(key.clone(), ttl, Condition::NONE).await.unwrap().version, None);
    assert_eq!(client.inspect(key).await.unwrap().found, None);
}

#[tokio::test]
async fn a_request_over_a_limit_is_rejected_before_it_is_sent() {
    let (client, caller) = client(None).await;
    let key = Bytes::from_static(b"k");
    let value = Bytes::from_static(b"1");
    let excessive_ttl = Some(Duration::from_secs(u64::MAX / 4));

    let rejected = [
        (client.get(Bytes::new()).await.unwrap_err(), "bad_request"),
        (client.set(key.clone(), json_string(101).into(), None).await.unwrap_err(), "too_large"),
        (client.set(key, value, excessive_ttl).await.unwrap_err(), "bad_request"),
    ];

    for (error, code) in rejected {
        assert_eq!(error.code(), code, "{error}");
    }

    assert!(caller.calls.lock().is_empty());
}

#[tokio::test]
async fn an_undecodable_response_leaves_the_outcome_unknown() {
    let stored = encode(&CacheResponse::Stored { version: version(1, 1), created: true }, 0).unwrap();
    for response in [Bytes::from_static(&[77, 0]), stored] {
        let (client, _) = client(Some(response)).await;
        let unknown = client.delete(Bytes::from_static(b"k")).await.unwrap_err();
        assert!(matches!(unknown, CallError::Unknown { .. }), "{unknown}");
    }
}

#[tokio::test]
async fn a_replicated_map_shows_its_prefix_when_debugged() {
    let map = crate::ReplicatedMap::<u8>::new(client(None).await.0, "carts");
    assert_eq!(format!("{map:?}"), r#"ReplicatedMap { prefix: "carts:", ttl: None, .. }"#);
}

/// Two reads that are in flight together can overtake each other, so that the later one returns the older value.
#[tokio::test]
async fn a_read_that_is_repeated_in_a_batch_is_sent_once() {
    let (client, caller) = client(None).await;
    client.set("a".into(), "1".into(), None).await.unwrap();
    let replies = client.get_many(["a", "b", "a"].map(Bytes::from).into()).await;
    let values: Vec<_> = replies.into_iter().map(|reply| reply.unwrap().found.map(|entry| entry.value)).collect();
    assert_eq!((values, caller.call_count()), (vec![Some("1".into()), None, Some("1".into())], 3));

    let get = r#"{"command":"get","key":"a"}"#;
    let incr = r#"{"command":"incr","key":"a"}"#;
    let body = format!("[{get},{get},{incr},{get},{get}]");
    let response = crate::cache::client::batch::run(&client, body.as_bytes(), 1 << 20).await.unwrap();
    let response: serde_json::Value = serde_json::from_slice(&response).unwrap();
    let values: Vec<_> = response["answers"].as_array().unwrap().iter().map(|answer| &answer["value"]).collect();
    assert_eq!(values, [1, 1, 2, 2, 2]);
    assert_eq!(caller.call_count(), 6);
}

#[tokio::test(start_paused = true)]
#[allow(clippy::disallowed_methods)] // A batch's deadline is on tokio's clock.
async fn a_batch_stops_waiting_for_memory_at_its_deadline() {
    let (_, caller) = client(None).await;
    let client = CacheClient::new(caller, Limits { max_value_bytes: 1000 });
    client.set("a".into(), json_string(1000).into(), None).await.unwrap();

    let budget = AdmissionBudget::new(1 << 20);
    let _full = [BudgetShare::Responses, BudgetShare::BatchResponses].map(|share| budget.charge(share, 1 << 20));

    let body = br#"[{"command":"get","key":"a"}]"#;
    let deadline = tokio::time::Instant::now() + Duration::from_secs(1);
    let result = crate::cache::client::batch::run_until(&budget, &client, body, 1 << 20, deadline).await;

    assert!(result.is_err());
    assert_eq!(budget.rejections(BudgetShare::BatchResponses), 1);
    assert!(deadline.elapsed() < Duration::from_millis(10));
}
