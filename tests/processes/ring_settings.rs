//! Ring-wide settings (`--replicas`, `--consistency`, `--on-loss`) come from the node that creates the ring. Also
//! covers replication metrics, per-request consistency and the default TTL.
#![allow(clippy::unwrap_used)]

use crate::common;

use std::time::Duration;

use common::cli::PROGRAM;
use common::eventually::eventually;
use common::http::Http;
use common::nats_server::NatsServer;
use common::node::NodeProcess;
use hyper::Method;
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(60);

async fn ring(node: &NodeProcess) -> Value {
    Http::new().get(&node.url("/ring").await).await.unwrap().json()
}

async fn rules(node: &NodeProcess) -> [Value; 3] {
    let ring = ring(node).await;
    ["replicas", "consistency", "on_loss"].map(|field| ring[field].clone())
}

/// Waits until `node` sees `copies` replicas of every partition.
async fn all_have(node: &NodeProcess, copies: usize) {
    eventually(LIMIT, &format!("every partition has {copies} copies"), || async {
        let ring = ring(node).await;
        let count = |one: &Value| one["in_sync"].as_array().unwrap().len();
        let lacking = ring["partitions"].as_array().unwrap().iter().find(|one| count(one) != copies);

        lacking.map_or(Ok(()), |one| Err(one.to_string()))
    })
    .await;
}

/// Reads an unlabelled metric from a node.
async fn figure(node: &NodeProcess, name: &str) -> u64 {
    let text = Http::new().get(&node.url("/metrics").await).await.unwrap().text();
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.unwrap_or_else(|| panic!("no {name} in\n{text}")).parse().unwrap()
}

#[tokio::test]
async fn the_first_node_sets_ring_wide_settings_and_later_conflicts_are_logged() {
    let server = NatsServer::start();
    let given = ["--replicas", "2", "--consistency", "quorum", "--on-loss", "wait"];
    let first = NodeProcess::spawn("node-1", &server.url(), &given);

    first.wait_ready(LIMIT).await;
    assert_eq!(rules(&first).await, [json!(2), json!("quorum"), json!("wait")]);

    let others = ["--replicas", "3", "--consistency", "quorum"];
    let second = NodeProcess::spawn("node-2", &server.url(), &others);
    second.wait_ready(LIMIT).await;

    let words = ["replicas is a ring-wide setting", "ring uses 2", "value 3 is ignored", "nats-ring replicas 3"];
    eventually(LIMIT, "the second node is told", || async {
        let log = second.log();
        if words.iter().all(|word| log.contains(word)) { Ok(()) } else { Err(log) }
    })
    .await;

    let log = second.log();
    let first_log = first.log();
    assert_eq!(
        log.matches("is a ring-wide setting").count(),
        1,
        "one line for what differs, none for the rest:\n{log}"
    );
    assert!(!first_log.contains("is a ring-wide setting"), "{first_log}");

    for node in [&first, &second] {
        assert_eq!(rules(node).await, [json!(2), json!("quorum"), json!("wait")]);
        all_have(node, 2).await;
    }
}

#[tokio::test]
async fn later_nodes_cannot_override_ring_wide_defaults() {
    let server = NatsServer::start();
    let first = NodeProcess::spawn("node-1", &server.url(), &[]);
    first.wait_ready(LIMIT).await;

    let second = NodeProcess::spawn("node-2", &server.url(), &["--on-loss", "wait"]);
    second.wait_ready(LIMIT).await;
    eventually(LIMIT, "it is told", || async {
        let log = second.log();
        if log.contains("nats-ring on-loss wait") { Ok(()) } else { Err(log) }
    })
    .await;

    assert_eq!(rules(&second).await, [json!(3), json!("eventual"), json!("accept")]);
}

#[tokio::test]
async fn syncing_a_joining_node_is_counted_and_ends_fully_replicated() {
    const VALUES: u64 = 40;
    const VALUE_BYTES: u64 = 50_000;

    let server = NatsServer::start();
    let first = NodeProcess::spawn("node-1", &server.url(), &[]);
    first.wait_ready(LIMIT).await;

    let http = Http::new();
    let url = first.url("/set").await;
    let value = "v".repeat(VALUE_BYTES as usize);

    for number in 0..VALUES {
        let body = json!({ "key": format!("k{number}"), "value": value });
        assert_eq!(http.post(&url, &body).await.unwrap().status, 200);
    }

    assert_eq!(figure(&first, "nats_ring_copied_bytes_total").await, 0);
    let second = NodeProcess::spawn("node-2", &server.url(), &[]);
    second.wait_ready(LIMIT).await;
    all_have(&second, 2).await;

    let copied = figure(&first, "nats_ring_copied_bytes_total").await;
    assert!(copied >= VALUES * VALUE_BYTES, "{copied} bytes");

    eventually(LIMIT, "nothing is under way any more", || async {
        let mut figures = Vec::new();
        for node in [&first, &second] {
            for name in ["nats_ring_learners", "nats_ring_under_replicated_partitions"] {
                figures.push(figure(node, name).await);
            }
        }

        if figures.iter().all(|figure| *figure == 0) { Ok(()) } else { Err(figures) }
    })
    .await;
}

/// The error code of a response, if it is an error.
fn code(answer: &Value) -> Option<&str> {
    answer["error"]["code"].as_str()
}

#[tokio::test]
async fn every_front_end_rejects_a_consistency_level_that_lacks_replicas() {
    let server = NatsServer::start();
    let nodes = ["node-1", "node-2"].map(|name| NodeProcess::spawn(name, &server.url(), &["--replicas", "3"]));
    for node in &nodes {
        node.wait_ready(LIMIT).await;
    }

    all_have(&nodes[1], 2).await;
    let http = Http::new();
    let base = nodes[0].url("").await;
    let nats = async_nats::connect(server.url()).await.unwrap();

    let put = async |key: &str, levels: &[&str]| {
        let headers: Vec<_> = levels.iter().map(|level| ("Consistency", *level)).collect();
        let url = format!("{base}/v1/keys/{key}");
        http.request_with(Method::PUT, &url, &headers, Some("1".into())).await.unwrap()
    };

    let set = async |key: &str, level: &str| {
        let body = json!({"key": key, "value": 1, "consistency": level});
        http.post(&format!("{base}/set"), &body).await.unwrap()
    };

    let plain = async |key: &str, level: &str| {
        let body = json!({"key": key, "value": 1, "consistency": level}).to_string();
        let answer = nats.request("cache-platform.set", body.into()).await.unwrap();
        serde_json::from_slice::<Value>(&answer.payload).unwrap()
    };

    let keyed = async |key: &str, level: &str| {
        let headers =
            async_nats::HeaderMap::from_iter([("Nats-Ring-Consistency".parse().unwrap(), level.parse().unwrap())]);
        let answer = nats.request_with_headers(format!("cache-platform.key.set.{key}"), headers, "1".into()).await;
        serde_json::from_slice::<Value>(&answer.unwrap().payload).unwrap()
    };

    for (level, refused) in [("strong", Some("not_enough_replicas")), ("quorum", None), ("most", Some("bad_request"))] {
        let answers = [put("v1", &[level]).await, set("set", level).await];
        let status = match refused {
            None => [200, 201].as_slice(),
            Some("bad_request") => &[400],
            Some(_) => &[503],
        };

        for answer in answers {
            assert!(status.contains(&answer.status), "{level}: {} {}", answer.status, answer.text());
            let told = if refused.is_some() { answer.json() } else { Value::Null };
            assert_eq!(code(&told), refused, "{level}: {told}");
        }

        for answer in [plain("plain", level).await, keyed("keyed", level).await] {
            assert_eq!(code(&answer), refused, "{level}: {answer}");
        }

        for key in ["v1", "set", "plain", "keyed"] {
            // `strong` runs first and is rejected, so nothing is stored until `quorum`.
            let found = http.get(&format!("{base}/get?key={key}")).await.unwrap().json();
            assert_eq!(found["found"], level != "strong", "{key} after {level}: {found}");
        }

        let deleted = http.delete(&format!("{base}/delete?key=v1&consistency={level}")).await.unwrap();
        assert_eq!(deleted.status == 200, refused.is_none(), "{level}: {}", deleted.text());

        if refused.is_none() {
            put("v1", &[level]).await;
        }
    }

    let twice = put("v1", &["quorum", "strong"]).await;
    assert!(twice.status == 400 && twice.text().contains("more than once"), "{}", twice.text());
}

#[tokio::test]
async fn the_default_ttl_applies_only_to_new_entries_without_a_ttl() {
    let server = NatsServer::start();
    let node = NodeProcess::spawn("node-1", &server.url(), &[]);
    node.wait_ready(LIMIT).await;

    let http = Http::new();
    let ask = |method: Method, path: &str| {
        let http = http.clone();
        let node = &node;
        let path = path.to_owned();

        async move { http.request(method, &node.url(&path).await, None).await.unwrap() }
    };

    let command = |ttl: &str| {
        let mut command = std::process::Command::new(PROGRAM);
        let output = command.args(["default-ttl", ttl, "--nats", &server.url()]).output().unwrap();
        assert!(output.status.success(), "{output:?}");

        String::from_utf8(output.stdout).unwrap()
    };

    ask(Method::PUT, "/v1/keys/before").await;
    assert_eq!(command("1h"), "entries written without a TTL expire after 1h (ring 'cache-platform')\n");

    eventually(LIMIT, "the node goes by it", || async {
        ask(Method::PUT, "/v1/keys/new").await;
        let header = ask(Method::HEAD, "/v1/keys/new").await.headers["cache-control"].clone();
        if header == "max-age=3600, no-cache" { Ok(()) } else { Err(header) }
    })
    .await;

    for (line, lives) in [
        ("POST /v1/keys/counter/incr", "max-age=3600, no-cache"),
        ("POST /v1/keys/counter/persist", "no-cache"),
        ("POST /v1/keys/counter/incr", "no-cache"),
        ("PUT /v1/keys/own?ttl=60", "max-age=60, no-cache"),
        ("POST /v1/keys/before/append", "no-cache"),
        ("POST /v1/keys/list/append", "max-age=3600, no-cache"),
    ] {
        let (method, path) = line.split_once(' ').unwrap();
        let done = ask(method.parse().unwrap(), path).await;
        assert!(done.status < 300, "{line}: {}", done.text());

        let entry = path.split('?').next().unwrap().split('/').take(4).collect::<Vec<_>>().join("/");
        assert_eq!(ask(Method::HEAD, &entry).await.headers["cache-control"], lives, "{line}");
    }

    assert_eq!(command("none"), "entries written without a TTL never expire (ring 'cache-platform')\n");
}

#[tokio::test]
async fn a_node_with_a_data_directory_warns_once_unless_the_ring_waits_or_accept_was_chosen() {
    let server = crate::common::nats_server::NatsServer::start();
    let folder = tempfile::tempdir().unwrap();
    let limit = std::time::Duration::from_secs(40);

    for (ring, flags, expected) in
        [("a", &[][..], 1), ("b", &["--on-loss", "wait"], 0), ("c", &["--on-loss", "accept"], 0)]
    {
        let common = ["--platform", ring, "--partitions", "1", "--data-dir", folder.path().to_str().unwrap()];
        let node = crate::common::node::NodeProcess::spawn("node-1", &server.url(), &[&common, flags].concat());

        node.wait_ready(limit).await;
        node.drain(limit).await;

        let advice = format!("run `nats-ring on-loss wait --platform {ring}`");
        assert_eq!(node.log().matches(&advice).count(), expected, "{}", node.log());
    }
}
