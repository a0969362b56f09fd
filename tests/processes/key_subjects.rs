//! Requests with the key in the subject, against real servers. They reach the key's owner in one hop if the server uses
//! `nats/mapping.conf`, and are forwarded otherwise.
#![allow(clippy::unwrap_used)]

use crate::common;

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use async_nats::client::RequestErrorKind;
use async_nats::{HeaderMap, Message, Subscriber};
use common::cluster::Cluster;
use common::eventually::eventually;
use common::http::Http;
use common::nats_server::{NatsServer, ServerOptions};
use common::node::NodeProcess;
use common::ports::free_ports;
use futures::StreamExt;
use nats_ring::types::{KeyHash, PartitionCount};
use serde_json::{Value, json};

const READY: Duration = Duration::from_secs(30);
const REQUEST_LIMIT: Duration = Duration::from_secs(10);
const ATTEMPT_LIMIT: Duration = Duration::from_millis(500);
const MAPPING: &str = include_str!("../../nats/mapping.conf");

/// Two nodes, each with half of the partitions, and each the only subscriber to the subjects of its half.
async fn start_cluster(conf: &str, flags: &[&str]) -> Cluster {
    let monitoring_port = free_ports(1)[0];
    let extra = format!("http: 127.0.0.1:{monitoring_port}\n{conf}");
    let server = NatsServer::start_with(ServerOptions { extra, ..ServerOptions::default() });

    // Nodes that start together would move partitions only on a busy machine. In this order, they always do.
    let first = NodeProcess::spawn("node-1", &server.url(), flags);
    first.wait_ready(READY).await;
    let nodes = [first, NodeProcess::spawn("node-2", &server.url(), flags)];

    let options = async_nats::ConnectOptions::new().request_timeout(Some(REQUEST_LIMIT));
    let client = options.connect(server.url()).await.unwrap();
    let cluster = Cluster::new(server, nodes).with_nats(client);
    let http = Http::new();

    // Either node may answer an owner query, so both must have the final routing table.
    for node in &cluster.nodes {
        let url = node.url("/ring").await;
        eventually(READY, &format!("{} sees that both have their half", node.name), || async {
            let seen = http.get(&url).await?.json();
            let of = |name: &str| {
                let rows = seen["partitions"].as_array().cloned().unwrap_or_default();
                rows.iter().filter(|row| row["owner"] == name && row["state"] == "serving").count()
            };

            if (of("node-1"), of("node-2")) == (32, 32) { Ok(()) } else { Err(seen.to_string()) }
        })
        .await;
    }

    wait_for_former_owners(monitoring_port).await;
    cluster
}

/// A former owner receives a share of a partition's requests for some seconds after the move.
async fn wait_for_former_owners(monitoring_port: u16) {
    let http = Http::new();
    let url = format!("http://127.0.0.1:{monitoring_port}/subsz?subs=1");

    eventually(READY, "each partition's subject has one subscriber", || async {
        let listed = http.get(&url).await?.json();
        let subscriptions = listed["subscriptions_list"].as_array().unwrap();
        let subjects = subscriptions.iter().map(|subscription| subscription["subject"].as_str().unwrap());
        let count = subjects.filter(|subject| subject.starts_with("cache-platform.p.")).count();

        if count == 64 { Ok(()) } else { Err(format!("{count} subscriptions")) }
    })
    .await;
}

async fn send_request(cluster: &Cluster, subject: &str, headers: &[(&str, &str)], payload: &str) -> Message {
    let headers: HeaderMap =
        headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
    let answer = cluster.nats().request_with_headers(subject.to_owned(), headers, payload.to_owned().into()).await;
    answer.unwrap_or_else(|error| panic!("{subject}: {error}"))
}

async fn ask(cluster: &Cluster, subject: &str, payload: &str) -> Value {
    serde_json::from_slice(&send_request(cluster, subject, &[], payload).await.payload).unwrap()
}

async fn owner_of(cluster: &Cluster, key: &str) -> Value {
    let answer = ask(cluster, "cache-platform.owner", &json!({ "key": key }).to_string()).await;
    assert!(answer["owner"].is_string(), "{answer}");
    answer["owner"].clone()
}

/// Subscribes to calls between nodes: forwarded requests and replication traffic.
async fn between_nodes(cluster: &Cluster) -> Subscriber {
    overhear(cluster, "cache-platform.node.*.*.call").await
}

async fn overhear(cluster: &Cluster, subject: &'static str) -> Subscriber {
    let subscriber = cluster.nats().subscribe(subject).await.unwrap();

    // A round trip on the same connection proves that the server has registered the subscription.
    ask(cluster, "cache-platform.ring", "").await;
    subscriber
}

/// Returns the messages received so far, using a marker on the same connection as a barrier.
async fn collect_heard(cluster: &Cluster, mut overheard: Subscriber) -> Vec<Message> {
    let end = "overheard.end";
    let mut until = cluster.nats().subscribe(end).await.unwrap();
    cluster.nats().publish(end, "".into()).await.unwrap();
    tokio::time::timeout(REQUEST_LIMIT, until.next()).await.unwrap().unwrap();
    overheard.unsubscribe().await.unwrap();

    overheard.collect().await
}

fn speaks_of(message: &Message, key: &str) -> bool {
    message.payload.windows(key.len()).any(|part| part == key.as_bytes())
}

#[track_caller]
fn refused(answer: &Message, status: &str, says: &str) {
    let body: Value = serde_json::from_slice(&answer.payload).unwrap();
    let message = body["error"]["message"].as_str().unwrap_or_else(|| panic!("no error: {body}"));
    assert!(message.contains(says), "'{says}' is not in: {message}");

    let headers = answer.headers.as_ref().unwrap();
    assert_eq!(headers.get("Nats-Service-Error-Code").unwrap().as_str(), status, "{body}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_mapping_any_node_takes_the_request_and_the_owner_answers() {
    let cluster = start_cluster("", &[]).await;
    let mut answered = BTreeSet::new();
    for number in 0..20 {
        let key = format!("user:{number}");
        let set = ask(&cluster, &format!("cache-platform.key.set.{key}"), "Alice").await;
        assert_eq!((&set["success"], &set["node"]), (&json!(true), &owner_of(&cluster, &key).await), "{key}");

        let got = ask(&cluster, "cache-platform.get", &json!({ "key": key }).to_string()).await;
        assert_eq!(got["value"], "Alice");

        answered.insert(set["node"].to_string());
    }

    assert_eq!(answered.len(), 2, "keys of both nodes were asked for");

    // Everything after the operation is the key, so keys may contain dots.
    ask(&cluster, "cache-platform.key.set.a.dotted.key", "[1, 2.50]").await;
    let got = ask(&cluster, "cache-platform.key.get.a.dotted.key", "").await;
    assert_eq!((&got["found"], &got["value"]), (&json!(true), &json!([1, 2.5])));
    assert_eq!(ask(&cluster, "cache-platform.get", r#"{"key":"a.dotted.key"}"#).await["found"], true);
    assert_eq!(ask(&cluster, "cache-platform.key.delete.a.dotted.key", "").await["deleted"], true);
    assert_eq!(ask(&cluster, "cache-platform.key.get.a.dotted.key", "").await["found"], false);

    let owner = ask(&cluster, "cache-platform.key.owner.user:1", "").await;
    assert_eq!((&owner["key"], &owner["owner"]), (&json!("user:1"), &owner_of(&cluster, "user:1").await));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn set_uses_payload_and_headers_and_rejects_invalid_ones() {
    let cluster = start_cluster("", &[]).await;
    let set = "cache-platform.key.set.k";
    let value = || async { ask(&cluster, "cache-platform.key.get.k", "").await["value"].clone() };

    send_request(&cluster, set, &[], r#"{"name":"Bob"}"#).await;
    assert_eq!(value().await, json!({"name": "Bob"}));

    send_request(&cluster, set, &[("Content-Type", "text/plain")], "12").await;
    assert_eq!(value().await, json!("12"));

    send_request(&cluster, set, &[("Nats-Ring-Ttl", "1.5")], "short").await;
    assert_eq!(value().await, json!("short"));

    eventually(READY, "its time to live is over", || async {
        let answer = ask(&cluster, "cache-platform.key.get.k", "").await;
        if answer["found"] == false { Ok(()) } else { Err(answer) }
    })
    .await;

    refused(&send_request(&cluster, set, &[("Nats-Ring-Ttl", "soon")], "x").await, "400", "Nats-Ring-Ttl");
    refused(&send_request(&cluster, set, &[("Nats-Ring-Timeout-Ms", "abc")], "x").await, "400", "Nats-Ring-Timeout-Ms");
    refused(&send_request(&cluster, set, &[("Content-Type", "application/json")], "Alice").await, "400", "not JSON");
    refused(
        &send_request(&cluster, "cache-platform.key.frobnicate.k", &[], "").await,
        "400",
        "one of: get, set, delete",
    );
    refused(
        &send_request(&cluster, "cache-platform.p.3.frobnicate.k", &[], "").await,
        "400",
        "one of: get, set, delete",
    );
    refused(&send_request(&cluster, "cache-platform.key.get", &[], "").await, "400", "missing key");

    let long = format!("cache-platform.key.get.{}", "k".repeat(1025));
    refused(&send_request(&cluster, &long, &[], "").await, "413", "1025 bytes");
    assert_eq!(ask(&cluster, "cache-platform.key.get.k", "").await["found"], false);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_the_mapping_the_owner_gets_the_request_at_the_first_hop() {
    let cluster = start_cluster(MAPPING, &["--key-hash", "nats"]).await;
    let between = between_nodes(&cluster).await;
    let partitions = overhear(&cluster, "cache-platform.p.>").await;
    let keys: Vec<String> = (0..320).map(|n| format!("{}:{n}", ["user", "ключ", "a-b_c", "{"][n % 4])).collect();
    let mut answered = BTreeSet::new();

    for key in &keys {
        let set = ask(&cluster, &format!("cache-platform.key.set.{key}"), key).await;
        assert_eq!(set["success"], true, "{key}: {set}");

        let got = ask(&cluster, &format!("cache-platform.key.get.{key}"), "").await;
        assert_eq!((&got["value"], &got["node"]), (&json!(key), &set["node"]), "{key}");

        answered.insert(set["node"].to_string());
    }

    assert_eq!(answered.len(), 2, "keys of both nodes were asked for");

    for message in collect_heard(&cluster, between).await {
        assert!(!keys.iter().any(|key| speaks_of(&message, key)), "a request was forwarded: {message:?}");
    }

    let partition = |key: &str| KeyHash::Nats.partition(key.as_bytes(), PartitionCount::DEFAULT);
    let both = |key: &String| ["set", "get"].map(|op| format!("cache-platform.p.{}.{op}.{key}", partition(key)));
    let heard = collect_heard(&cluster, partitions).await;
    let subjects: Vec<&str> = heard.iter().map(|message| message.subject.as_str()).collect();
    assert_eq!(subjects, keys.iter().flat_map(both).collect::<Vec<_>>());
}

/// Generates the mapping for another ring with the command in the file's header.
fn mapping_of_orders() -> String {
    let folder = tempfile::tempdir().unwrap();
    std::fs::create_dir(folder.path().join("nats")).unwrap();
    std::fs::write(folder.path().join("nats/mapping.conf"), MAPPING).unwrap();

    let command = MAPPING.lines().find_map(|line| line.strip_prefix("#   sed ")).unwrap();
    let run = Command::new("sh").args(["-c", &format!("sed {command}")]).current_dir(folder.path()).status().unwrap();
    assert!(run.success(), "sed {command}");

    std::fs::read_to_string(folder.path().join("nats/mapping-orders.conf")).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_header_command_generates_a_mapping_for_another_ring() {
    let server = NatsServer::start_with(ServerOptions { extra: mapping_of_orders(), ..ServerOptions::default() });
    let flags = ["--platform", "orders", "--partitions", "256", "--key-hash", "nats"];
    let node = NodeProcess::spawn("node-1", &server.url(), &flags);
    let http = Http::new();
    let url = node.url("/health?scope=ring").await;

    eventually(READY, "all partitions are served", || async {
        let answer = http.get(&url).await?;
        if answer.status == 200 { Ok(()) } else { Err(answer.text()) }
    })
    .await;

    let client = async_nats::connect(server.url()).await.unwrap();
    let mut overheard = client.subscribe("orders.p.>").await.unwrap();
    for number in 0..50 {
        let key = format!("order:{number}");
        let answer = client.request(format!("orders.key.set.{key}"), "1".into()).await.unwrap();
        assert!(answer.payload.starts_with(br#"{"success":true"#), "{answer:?}");

        let heard = tokio::time::timeout(REQUEST_LIMIT, overheard.next()).await.unwrap().unwrap();
        let partition = KeyHash::Nats.partition(key.as_bytes(), PartitionCount::new(256).unwrap());
        assert_eq!(heard.subject.as_str(), format!("orders.p.{partition}.set.{key}"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_misrouted_tagged_key_is_forwarded_to_the_owner_of_its_tag() {
    let cluster = start_cluster(MAPPING, &["--key-hash", "nats"]).await;
    let mut forwarded = 0;
    for number in 0..40 {
        let key = format!("{{user:1}}:{number}");
        let status = ask(&cluster, "cache-platform.ring", "").await;
        let there = &status["partitions"][fnv_modulo(&key)]["owner"];
        let mut between = between_nodes(&cluster).await;
        let set = ask(&cluster, &format!("cache-platform.key.set.{key}"), "1").await;

        if *there == set["node"] {
            let heard = collect_heard(&cluster, between).await;
            assert!(
                !heard.iter().any(|message| speaks_of(message, &key)),
                "{key} was forwarded by its owner: {heard:?}"
            );
        } else {
            // The server may deliver the response before this subscriber's copy of the forwarded request.
            let passed_on = async { while !speaks_of(&between.next().await.unwrap(), &key) {} };
            let passed_on = tokio::time::timeout(REQUEST_LIMIT, passed_on).await;
            assert!(passed_on.is_ok(), "{key} came to {there}, and nobody forwarded it to {}", set["node"]);

            forwarded += 1;
        }

        assert_eq!(set["node"], owner_of(&cluster, "user:1").await, "{key} is where its tag is");
        let got = ask(&cluster, "cache-platform.get", &json!({ "key": key }).to_string()).await;
        assert_eq!(got["value"], 1, "{key} is found by others too");
    }

    assert!(forwarded > 0, "no key was taken elsewhere: the test does not test");
}

/// The server's partition function, which hashes the whole token.
fn fnv_modulo(token: &str) -> usize {
    let hash = token.bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    hash as usize % 64
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_at_another_partitions_subject_is_executed_by_the_keys_owner() {
    // The server and the ring use different hashes, so nearly every request is mapped to the wrong partition.
    let cluster = start_cluster(MAPPING, &["--key-hash", "xxh3"]).await;
    let mut elsewhere = 0;
    for number in 0..40 {
        let key = format!("user:{number}");
        let set = ask(&cluster, &format!("cache-platform.key.set.{key}"), "1").await;
        let owner = owner_of(&cluster, &key).await;
        assert_eq!(set["node"], owner, "{key}");

        for partition in [0, 63] {
            let got = ask(&cluster, &format!("cache-platform.p.{partition}.get.{key}"), "").await;
            assert_eq!((&got["value"], &got["node"]), (&json!(1), &owner), "{key} at {partition}");
        }

        let status = ask(&cluster, "cache-platform.ring", "").await;
        elsewhere += usize::from(status["partitions"][fnv_modulo(&key)]["owner"] != owner);
    }

    assert!(elsewhere > 0, "no key was taken elsewhere: the test does not test");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_of_a_crashed_owner_have_no_responders_until_takeover() {
    let cluster = start_cluster(MAPPING, &["--key-hash", "nats"]).await;
    let mut key = String::new();
    for number in 0..64 {
        key = format!("user:{number}");

        if owner_of(&cluster, &key).await == "node-2" {
            break;
        }
    }

    // Time out quickly, because the server may still route a request to the dead node.
    let request = || cluster.nats().request(format!("cache-platform.key.get.{key}"), "".into());
    let mapped = || async { tokio::time::timeout(ATTEMPT_LIMIT, request()).await.map_err(|_| "no answer") };
    cluster.nodes[1].kill9();

    // This happens as soon as the server notices the disconnect, long before the lease expires.
    eventually(READY, "nobody is on the subject", || async {
        match mapped().await {
            Ok(Err(error)) if error.kind() == RequestErrorKind::NoResponders => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;

    let answer = eventually(READY, "it is taken over", || async { mapped().await?.map_err(|_| "no responders") }).await;
    let answer: Value = serde_json::from_slice(&answer.payload).unwrap();
    assert_eq!((&answer["found"], &answer["node"]), (&json!(false), &json!("node-1")), "{answer}");
}
