//! The micro-service statistics and endpoint descriptions of running nodes match what plain NATS clients experience.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use serde_json::{Value, json};

use crate::common::eventually::eventually;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;

const LIMIT: Duration = Duration::from_secs(60);

/// The endpoints in the responses of `instances` nodes to a discovery request.
async fn endpoints(client: &async_nats::Client, verb: &str, instances: usize) -> Vec<Value> {
    let inbox = client.new_inbox();
    let responses = client.subscribe(inbox.clone()).await.unwrap().take(instances).collect::<Vec<_>>();
    client.publish_with_reply(format!("$SRV.{verb}.cache-platform"), inbox, "".into()).await.unwrap();

    let responses = tokio::time::timeout(LIMIT, responses).await.unwrap();
    let responses = responses.iter().map(|response| serde_json::from_slice::<Value>(&response.payload).unwrap());
    responses.flat_map(|response| response["endpoints"].as_array().unwrap().clone()).collect()
}

/// Sends a request, and returns the message of its error, if any.
async fn error_of(client: &async_nats::Client, subject: String, payload: String) -> Option<String> {
    let request = async_nats::Request::new().payload(payload.into()).timeout(Some(LIMIT));
    let response = client.send_request(subject, request).await.unwrap();
    response.headers?.get("Nats-Service-Error").map(ToString::to_string)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_error_response_is_counted_once() {
    let server = NatsServer::start();
    let flags = ["--partitions", "8", "--lease", "20s"];
    let nodes = ["node-1", "node-2"].map(|name| NodeProcess::spawn(name, &server.url(), &flags));

    for node in &nodes {
        node.wait_ready(LIMIT).await;
    }

    let client = async_nats::connect(server.url()).await.unwrap();
    let mut returned = BTreeMap::new();
    for number in 0..10 {
        let key = format!("key-{number}");
        for (endpoint, payload) in [
            ("set", json!({ "key": key, "value": "text" })),
            // Rejected by the owner, by the receiving node, by a query and by a slow query.
            ("incr", json!({ "key": key })),
            ("get", json!({})),
            ("owner", json!({})),
            ("journal", json!({})),
        ] {
            let error = error_of(&client, format!("cache-platform.{endpoint}"), payload.to_string()).await;
            *returned.entry(endpoint).or_insert(0) += u64::from(error.is_some());
        }
    }

    assert!(returned.iter().all(|(endpoint, errors)| *endpoint == "set" || *errors > 0), "{returned:?}");
    eventually(LIMIT, "the errors are counted", || async {
        let stats = endpoints(&client, "STATS", nodes.len()).await;
        let errors = |name: &str| -> u64 {
            stats.iter().filter(|stats| stats["name"] == name).map(|stats| stats["num_errors"].as_u64().unwrap()).sum()
        };

        let counted: BTreeMap<_, _> = returned.keys().map(|name| (*name, errors(name))).collect();
        (counted == returned).then_some(()).ok_or(format!("{counted:?} of {returned:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_endpoint_names_a_key_subject_only_if_that_subject_works() {
    let server = NatsServer::start();
    let node = NodeProcess::spawn("node-1", &server.url(), &["--partitions", "8"]);
    node.wait_ready(LIMIT).await;

    let client = async_nats::connect(server.url()).await.unwrap();
    let mut without = Vec::new();
    for endpoint in endpoints(&client, "INFO", 1).await {
        let name = endpoint["name"].as_str().unwrap().to_owned();
        let error = error_of(&client, format!("cache-platform.key.{name}.k"), String::new()).await.unwrap_or_default();
        let works = !error.contains("without a key in the subject");
        let expected = works.then(|| format!("cache-platform.key.{name}.*"));
        assert_eq!(endpoint["metadata"]["key_subject"], json!(expected), "{name}: {error}");

        without.extend((!works).then_some(name));
    }

    without.sort();
    assert_eq!(without, ["batch", "count", "hot", "invalidate", "journal", "keys"]);
}
