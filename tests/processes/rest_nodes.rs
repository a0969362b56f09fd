//! REST and cache operations on real nodes. The owner and a forwarding node respond identically over HTTP and NATS, and
//! entries keep their content type, age and expiry across a handoff.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

use crate::common;

use std::time::Duration;

use bytes::Bytes;
use common::cluster::Cluster;
use common::eventually::eventually;
use common::http::{Answer, Http};
use serde_json::{Value, json};

const READY: Duration = Duration::from_secs(30);

/// Starts two nodes, and waits until each owns half of the partitions.
async fn two_nodes() -> Cluster {
    let mut cluster = Cluster::start();
    cluster.http = Http::with_limit(READY);

    for name in ["node-1", "node-2"] {
        cluster.spawn(name, &[]);
    }

    let nats = async_nats::connect(cluster.server.url()).await.unwrap();
    let cluster = cluster.with_nats(nats);
    cluster.wait_ready(READY).await;

    eventually(READY, "both own half of the ring", || async {
        let table = ask(&cluster, 0, "GET /ring", &[], "").await.json();
        let count = |name: &str| table["partitions"].as_array().unwrap().iter().filter(|p| p["owner"] == name).count();
        if (count("node-1"), count("node-2")) == (32, 32) { Ok(()) } else { Err(table.to_string()) }
    })
    .await;

    cluster
}

/// Sends a request, given as `METHOD path`, to one of the nodes.
async fn ask(cluster: &Cluster, node: usize, line: &str, headers: &[(&str, &str)], body: impl Into<Bytes>) -> Answer {
    let (method, path) = line.split_once(' ').unwrap();
    let url = cluster.nodes[node].url(path).await;

    cluster.http.request_with(method.parse().unwrap(), &url, headers, Some(body.into())).await.unwrap()
}

/// Returns the response status, after checking that any error has a well-formed body.
async fn status(cluster: &Cluster, node: usize, line: &str, headers: &[(&str, &str)]) -> u16 {
    let answer = ask(cluster, node, line, headers, "").await;
    if answer.status >= 400 && !line.starts_with("HEAD") {
        assert!(answer.json()["error"]["code"].is_string(), "{:?}", answer.body);
    }

    answer.status
}

async fn over_nats(cluster: &Cluster, operation: &str, body: Value) -> Value {
    let subject = format!("cache-platform.{operation}");
    let answer = cluster.nats().request(subject, body.to_string().into()).await.unwrap();
    let mut read: Value = serde_json::from_slice(&answer.payload).unwrap();

    if let Some(headers) = answer.headers {
        read["status"] = json!(headers.get("Nats-Service-Error-Code").unwrap().as_str());
    }

    read
}

/// One key owned by each node.
async fn key_per_node(cluster: &Cluster) -> [String; 2] {
    let mut keys = [String::new(), String::new()];
    for number in 0..64 {
        let key = format!("dir/key {number}");
        let owner = ask(cluster, 0, &format!("GET /owner?key=dir/key+{number}"), &[], "").await.json();
        let at = usize::from(owner["owner"] == "node-2");

        keys[at] = key;
    }

    assert!(keys.iter().all(|key| !key.is_empty()));
    keys.map(|key| key.replace(' ', "%20"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_answers_for_every_key_with_the_same_statuses_and_headers() {
    let cluster = two_nodes().await;
    for key in key_per_node(&cluster).await {
        for node in [0, 1] {
            contract(&cluster, node, &format!("/v1/keys/{key}")).await;
        }
    }

    let metrics = ask(&cluster, 0, "GET /metrics", &[], "").await;
    let metrics = String::from_utf8(metrics.body.to_vec()).unwrap();
    for operation in ["get", "set", "delete", "touch", "persist", "inspect"] {
        let line = format!(r#"nats_ring_requests_total{{operation="{operation}",outcome="ok"}}"#);
        let count = metrics.lines().find_map(|l| l.strip_prefix(&line)).unwrap_or_else(|| panic!("no {operation}"));
        assert!(count.trim().parse::<u64>().unwrap() > 0, "{operation}: {count}");
    }

    assert!(metrics.contains(r#"operation="set",outcome="precondition_failed"} "#), "{metrics}");
}

async fn contract(cluster: &Cluster, node: usize, path: &str) {
    let line = |method: &str| format!("{method} {path}");
    let value = vec![0xff; 300_000];
    let put = [("content-type", "image/png"), ("cache-control", "max-age=600"), ("if-none-match", "*")];
    let created = ask(cluster, node, &line("PUT"), &put, value.clone()).await;
    assert_eq!((created.status, created.body.len()), (201, 0));
    let first = created.header("etag").to_owned();
    assert_eq!(ask(cluster, node, &line("PUT"), &put, "again").await.json()["error"]["code"], "precondition_failed");

    let got = ask(cluster, node, &line("GET"), &[], "").await;
    assert!(got.status == 200 && got.body == value);
    let head = ask(cluster, node, &line("HEAD"), &[], "").await;
    assert_eq!((head.status, head.body.len()), (200, 0));
    for answer in [&got, &head] {
        assert_eq!((answer.header("content-type"), answer.header("etag")), ("image/png", &*first));
        assert_eq!(
            (answer.header("content-length"), answer.header("cache-control")),
            ("300000", "max-age=600, no-cache")
        );
        assert!(answer.header("age").parse::<u64>().unwrap() < 600 && !answer.headers.contains_key("last-modified"));
    }
    assert_eq!(status(cluster, node, &line("GET"), &[("if-none-match", &first)]).await, 304);
    assert_eq!(status(cluster, node, &line("HEAD"), &[("if-none-match", "*")]).await, 304);
    assert_eq!(status(cluster, node, &line("GET"), &[("if-match", "\"1.999999\"")]).await, 412);
    assert_eq!(status(cluster, node, &line("DELETE"), &[("if-match", "\"1.999999\"")]).await, 412);

    let touched = ask(cluster, node, &format!("POST {path}/touch"), &[("cache-control", "max-age=60")], "").await;
    assert_eq!(touched.status, 204);
    assert_ne!(touched.header("etag"), first);
    assert_eq!(status(cluster, node, &format!("POST {path}/persist"), &[("if-match", &first)]).await, 412);
    assert_eq!(status(cluster, node, &format!("POST {path}/persist"), &[]).await, 204);
    assert_eq!(ask(cluster, node, &line("HEAD"), &[], "").await.header("cache-control"), "no-cache");

    assert_eq!(ask(cluster, node, &line("PUT"), &[("content-type", "text/plain")], "short").await.status, 204);
    for (header, value) in [("if-match", "nonsense"), ("cache-control", "max-age=x"), ("content-type", "x")] {
        assert_eq!(status(cluster, node, &line("PUT"), &[(header, value)]).await, 400, "{header}");
    }
    assert_eq!(status(cluster, node, &format!("GET {path}%zz"), &[]).await, 400);
    assert_eq!(ask(cluster, node, &line("PUT"), &[], vec![0; 800_000]).await.status, 413);
    assert_eq!(status(cluster, node, &line("DELETE"), &[]).await, 204);
    for method in ["DELETE", "GET", "HEAD"] {
        assert_eq!(status(cluster, node, &line(method), &[]).await, 404);
    }
    assert_eq!(status(cluster, node, &format!("POST {path}/persist"), &[]).await, 404);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_nats_clients_have_the_same_operations() {
    let cluster = two_nodes().await;
    let png = ask(&cluster, 0, "PUT /v1/keys/logo", &[("content-type", "image/png")], &b"\xff\0"[..]).await;
    assert_eq!(png.status, 201);
    let got = over_nats(&cluster, "get", json!({"key": "logo"})).await;
    assert_eq!((&got["value"], &got["encoding"]), (&json!("/wA="), &json!("base64")));

    let set = over_nats(&cluster, "set", json!({"key": "k", "value": [1], "if_absent": true})).await;
    let version = set["version"].clone();
    let again = over_nats(&cluster, "set", json!({"key": "k", "value": [2], "if_absent": true})).await;
    assert_eq!((&again["error"]["code"], &again["status"]), (&json!("precondition_failed"), &json!("412")));
    let touched = over_nats(&cluster, "touch", json!({"key": "k", "ttl": 60, "if_version": version})).await;
    assert_eq!(touched["touched"], true, "{touched}");
    let seen = over_nats(&cluster, "inspect", json!({"key": "k"})).await;
    let owner = over_nats(&cluster, "owner", json!({"key": "k"})).await;
    assert_eq!((&seen["node"], &seen["partition"]), (&owner["owner"], &owner["partition"]));
    assert_eq!((&seen["version"], &seen["bytes"]), (&touched["version"], &json!(3)));
    assert!(seen["ttl"].as_f64().unwrap() > 30.0 && seen["age"].as_f64().unwrap() < 60.0, "{seen}");
    assert_eq!(over_nats(&cluster, "touch", json!({"key": "k"})).await["status"], "400");
    let stale = over_nats(&cluster, "delete", json!({"key": "k", "if_version": version})).await;
    assert_eq!(stale["status"], "412", "{stale}");
    assert_eq!(over_nats(&cluster, "persist", json!({"key": "k"})).await["persisted"], true);
    let got = ask(&cluster, 1, "GET /v1/keys/k", &[], "").await;
    assert_eq!((got.header("content-type"), &got.body[..]), ("application/json", &b"[1]"[..]));
    assert_eq!(over_nats(&cluster, "delete", json!({"key": "k"})).await["deleted"], true);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn increments_at_both_nodes_over_http_and_nats_add_up_exactly() {
    let cluster = two_nodes().await;
    for key in key_per_node(&cluster).await {
        let line = format!("POST /v1/keys/{key}/incr?by=3");
        let plain = key.replace("%20", " ");
        let http = (0..40).map(|number| ask(&cluster, number % 2, &line, &[], ""));
        let nats = (0..20).map(|_| over_nats(&cluster, "incr", json!({"key": plain, "by": -1})));
        let (http, nats) = futures::join!(futures::future::join_all(http), futures::future::join_all(nats));
        assert!(http.iter().all(|answer| answer.status == 200) && nats.iter().all(|answer| answer["value"].is_i64()));
        let mut tags: Vec<_> = http.iter().map(|answer| answer.header("etag").trim_matches('"').to_owned()).collect();
        tags.extend(nats.iter().map(|answer| answer["version"].as_str().unwrap().to_owned()));
        tags.sort_unstable();
        tags.dedup();
        assert_eq!(tags.len(), 60, "each is a write of its own");
        assert_eq!(ask(&cluster, 1, &format!("GET /v1/keys/{key}"), &[], "").await.body, "100");

        let fresh = format!("POST /v1/keys/{key}:lock/get-or-set");
        let racing = (0..16).map(|asker| ask(&cluster, asker % 2, &fresh, &[], asker.to_string()));
        let answers = futures::future::join_all(racing).await;
        assert_eq!(answers.iter().filter(|answer| answer.status == 201).count(), 1);
        assert!(answers.iter().all(|answer| answer.body == answers[0].body), "all get the one that was stored");
    }

    let got = cluster.nats().request("cache-platform.key.incr.counter", "5".into()).await.unwrap();
    let got: Value = serde_json::from_slice(&got.payload).unwrap();
    assert_eq!(got["value"], 5, "{got}");

    let taken = over_nats(&cluster, "get-or-set", json!({"key": "counter", "value": 9})).await;
    assert_eq!((&taken["stored"], &taken["value"]), (&json!(false), &json!(5)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entry_keeps_its_type_etag_age_and_expiry_across_a_handoff() {
    let cluster = two_nodes().await;
    let keys = key_per_node(&cluster).await;
    let path = format!("/v1/keys/{}", keys[1]);
    let put = [("content-type", "text/css"), ("cache-control", "max-age=900")];
    let created = ask(&cluster, 0, &format!("PUT {path}"), &put, "a{}").await;
    let tag = created.header("etag").to_owned();

    // Let the entry age, so that a reset of its age would be visible.
    tokio::time::sleep(Duration::from_millis(2100)).await;
    cluster.nodes[1].sigterm();
    assert_eq!(cluster.nodes[1].wait_exit(READY).await, Some(0));

    let got = ask(&cluster, 0, &format!("GET {path}"), &[], "").await;
    assert_eq!((got.status, got.header("content-type"), got.header("etag")), (200, "text/css", &*tag));
    assert!(got.header("age").parse::<u64>().unwrap() >= 2, "{}", got.header("age"));

    let max_age = got.header("cache-control").strip_prefix("max-age=").and_then(|rest| rest.strip_suffix(", no-cache"));
    let max_age: u64 = max_age.unwrap().parse().unwrap();
    assert!((899..=900).contains(&max_age), "{max_age}");

    // The new owner evaluates conditions against the same version.
    assert_eq!(status(&cluster, 0, &format!("DELETE {path}"), &[("if-match", &tag)]).await, 204);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exactly_one_racing_conditional_write_wins() {
    let cluster = two_nodes().await;
    for key in key_per_node(&cluster).await {
        let line = format!("PUT /v1/keys/{key}");
        let mut tag = ask(&cluster, 0, &line, &[], "0").await.header("etag").to_owned();
        for round in 0..10 {
            let condition = [("if-match", &*tag)];
            let racing =
                (0..16).map(|writer| ask(&cluster, writer % 2, &line, &condition, format!("{round}:{writer}")));
            let answers = futures::future::join_all(racing).await;
            let won: Vec<_> = answers.iter().filter(|answer| answer.status == 204).collect();
            assert_eq!(won.len(), 1);
            assert!(answers.iter().all(|answer| [204, 412].contains(&answer.status)));

            let next = won[0].header("etag").to_owned();
            assert_eq!(ask(&cluster, 1, &format!("GET /v1/keys/{key}"), &[], "").await.header("etag"), next);

            tag = next;
        }
    }
}
