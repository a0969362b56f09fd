//! Reads over HTTP and NATS during a node failure, the near cache, and stampede protection with `get-or-load`.
#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::print_stderr)]

use std::time::{Duration, Instant};

use futures::StreamExt;
use serde_json::{Value, json};

use crate::common::cluster::Cluster;
use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::nats_server::{NatsServer, ServerOptions};
use crate::common::node::NodeProcess;
use crate::common::ports::free_ports;

const READY: Duration = Duration::from_secs(40);
const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
const KEYS: usize = 40;
/// Longer than the ring needs to detect an unreported crash.
const WATCHED_FOR: Duration = Duration::from_secs(6);

/// Starts three fully replicated, unsupervised nodes, so that a crash is detected only when the lease expires.
async fn start_cluster(monitoring_port: u16) -> Cluster {
    let extra = format!("http: 127.0.0.1:{monitoring_port}\n");
    let server = NatsServer::start_with(ServerOptions { extra, ..ServerOptions::default() });
    let more = ["--supervise", "false"];
    let nodes: Vec<_> = NODES.iter().map(|name| NodeProcess::spawn(name, &server.url(), &more)).collect();

    for node in &nodes {
        node.wait_ready(READY).await;
    }

    let http = Http::new();
    let strong = nodes[0].url("/v1/count?consistency=strong").await;
    eventually(READY, "every partition has all its copies", || async {
        let answer = http.get(&strong).await?;
        if answer.status == 200 { Ok(()) } else { Err(answer.text()) }
    })
    .await;

    let nats = async_nats::connect(server.url()).await.unwrap();
    let mut cluster = Cluster::new(server, nodes).with_nats(nats);
    cluster.http = http;
    cluster
}

/// Whether the NATS server still counts the node as connected, and so may deliver requests to it.
async fn is_connected(cluster: &Cluster, monitoring_port: u16, node: &str) -> bool {
    let connections = cluster.http.get(&format!("http://127.0.0.1:{monitoring_port}/connz")).await.unwrap();
    connections.text().contains(&format!("cache-platform {node} "))
}

async fn ask_nats(cluster: &Cluster, operation: &str, body: Value) -> (Value, bool) {
    let subject = format!("cache-platform.{operation}");
    let answer = cluster.nats().request(subject, body.to_string().into()).await.unwrap();
    let stale = answer.headers.is_some_and(|headers| headers.get("Nats-Ring-Stale").is_some());

    (serde_json::from_slice(&answer.payload).unwrap(), stale)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_survive_a_node_crash_and_replica_reads_are_marked_stale() {
    let monitoring_port = free_ports(1)[0];
    let cluster = start_cluster(monitoring_port).await;
    for number in 0..KEYS {
        let (stored, _) =
            ask_nats(&cluster, "set", json!({"key": format!("k{number}"), "value": number, "consistency": "strong"}))
                .await;
        assert_eq!(stored["success"], true, "{stored}");
    }

    let urls = [cluster.nodes[1].url("").await, cluster.nodes[2].url("").await];
    assert!(is_connected(&cluster, monitoring_port, NODES[0]).await);

    cluster.nodes[0].kill9();

    // Core NATS loses a request that it delivers to a closed connection, and no node can see that request.
    eventually(READY, "NATS notices the closed connections", || async {
        if is_connected(&cluster, monitoring_port, NODES[0]).await { Err("still connected") } else { Ok(()) }
    })
    .await;

    let began = Instant::now();
    let mut took = Vec::new();
    let mut stale = [0, 0];

    while began.elapsed() < WATCHED_FOR {
        for number in 0..KEYS {
            let url = format!("{}/v1/keys/k{number}", urls[number % 2].trim_end_matches('/'));
            let asked = Instant::now();
            let answer = cluster.http.get(&url).await.unwrap();

            took.push(asked.elapsed());
            assert_eq!((answer.status, answer.text()), (200, number.to_string()));

            stale[0] += usize::from(answer.headers.contains_key("stale"));
            let (got, of_copy) = ask_nats(&cluster, "get", json!({"key": format!("k{number}")})).await;
            assert_eq!(got["value"], number, "{got}");

            stale[1] += usize::from(of_copy);
        }
    }

    took.sort_unstable();
    let at = |share: f64| took[((took.len() - 1) as f64 * share) as usize];
    eprintln!("{} reads over HTTP: p50 {:?}, p99.9 {:?}, longest {:?}", took.len(), at(0.5), at(0.999), at(1.0));
    assert!(stale.iter().all(|stale| *stale > 0), "copies answered over HTTP and NATS: {stale:?}");

    let last = cluster.http.get(&format!("{}/v1/keys/k0", urls[0].trim_end_matches('/'))).await.unwrap();
    assert!(!last.headers.contains_key("stale"), "it has an owner again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_near_cache_serves_remote_keys_within_the_staleness_bound() {
    let server = NatsServer::start();
    let more = ["--near-cache", "4MiB", "--max-staleness", "500ms"];
    let nodes = ["node-1", "node-2"].map(|name| NodeProcess::spawn(name, &server.url(), &more));

    for node in &nodes {
        node.wait_ready(READY).await;
    }

    let http = Http::new();
    let nats = async_nats::connect(server.url()).await.unwrap();
    let value = |number: usize| json!({"key": "k", "value": number});
    let urls = [nodes[0].url("/v1/keys/k").await, nodes[1].url("/v1/keys/k").await];

    for number in 0..3 {
        assert_eq!(http.post(&nodes[number % 2].url("/set").await, &value(number)).await.unwrap().status, 200);
        let written = Instant::now();
        let mut stale = 0;
        let mut plain_stale = 0;

        // One of the two nodes does not own the key. On a busy machine, its first hit can take a while.
        while written.elapsed() < Duration::from_millis(1500) || stale == 0 || plain_stale == 0 {
            assert!(written.elapsed() < READY, "near cache hits: {stale} over HTTP, {plain_stale} over NATS");

            for url in &urls {
                let asked = written.elapsed();
                let answer = http.get(url).await.unwrap();
                let is_old = answer.text() != number.to_string();
                assert!(!is_old || asked < Duration::from_millis(500), "{} {asked:?} after {number}", answer.text());

                stale += usize::from(answer.headers.contains_key("stale"));
            }

            for (body, may_be_old) in [(r#"{"key":"k"}"#, false), (r#"{"key":"k","read_from":"nearest"}"#, true)] {
                let answer = nats.request("cache-platform.get", body.into()).await.unwrap();
                let answer: Value = serde_json::from_slice(&answer.payload).unwrap();
                assert!(answer["value"] == number || may_be_old && answer["stale"].is_number(), "{body}: {answer}");

                plain_stale += usize::from(answer["stale"].is_number());
            }
        }
    }

    let stats = [nodes[0].url("/stats").await, nodes[1].url("/stats").await];
    let stats = [http.get(&stats[0]).await.unwrap().json(), http.get(&stats[1]).await.unwrap().json()];
    let hits = stats.iter().map(|stats| stats["cache"]["near"]["hits"].as_u64().unwrap()).sum::<u64>();
    assert!(hits > 0, "{stats:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_any_kind_load_a_missing_key_once() {
    let monitoring_port = free_ports(1)[0];
    let cluster = start_cluster(monitoring_port).await;
    let url = cluster.nodes[0].url("/v1/keys/report").await;
    let to_load = cluster.http.post(&format!("{url}/get-or-load"), &json!(null)).await.unwrap();
    assert_eq!(to_load.status, 404, "{}", to_load.text());
    let permit = to_load.headers["etag"].to_str().unwrap().to_owned();
    assert_eq!(format!("\"{}\"", to_load.json()["permit"].as_str().unwrap()), permit);
    // All other callers wait, over both HTTP and NATS.
    let others = futures::stream::iter(0..20).map(|number| {
        let cluster = &cluster;
        let url = format!("{url}/get-or-load");
        async move {
            if number % 2 == 0 {
                return cluster.http.post(&url, &json!(null)).await.unwrap().text();
            }

            loop {
                let (answer, _) = ask_nats(cluster, "get-or-load", json!({"key": "report"})).await;
                match answer["error"]["code"].as_str() {
                    Some(code) => assert_eq!(code, "loading"),
                    None => return answer["value"].as_str().unwrap().to_owned(),
                }
            }
        }
    });
    let store = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let headers = [("if-match", permit.as_str()), ("content-type", "text/plain")];
        let put = cluster.http.request_with(hyper::Method::PUT, &url, &headers, Some("loaded".into())).await.unwrap();
        assert_eq!(put.status, 201, "{}", put.text());

        let late = cluster.http.request_with(hyper::Method::PUT, &url, &headers, Some("late".into())).await.unwrap();
        assert_eq!(late.status, 412, "{}", late.text());
    };
    let (answers, ()) = tokio::join!(others.buffer_unordered(20).collect::<Vec<_>>(), store);
    assert_eq!(answers, vec!["loaded"; 20]);

    let unnamed = ask_nats(&cluster, "give-up", json!({"key": "other"})).await.0;
    assert!(unnamed["error"]["message"].as_str().unwrap().contains("permit is missing"), "{unnamed}");
    // Over NATS, with a loader that gives up.
    let (first, _) = ask_nats(&cluster, "get-or-load", json!({"key": "other", "ttl": 30})).await;
    assert_eq!((&first["found"], &first["permit_seconds"]), (&json!(false), &json!(30.0)), "{first}");
    let (given_up, _) = ask_nats(&cluster, "give-up", json!({"key": "other", "if_version": first["permit"]})).await;
    assert_eq!(given_up["given_up"], true, "{given_up}");
    let (second, _) = ask_nats(&cluster, "get-or-load", json!({"key": "other"})).await;
    let stale = json!({"key": "other", "value": 1, "if_version": first["permit"]});
    assert_eq!(ask_nats(&cluster, "set", stale).await.0["error"]["code"], "precondition_failed");
    let current = json!({"key": "other", "value": 2, "if_version": second["permit"]});
    assert_eq!(ask_nats(&cluster, "set", current).await.0["success"], true);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_entry_is_served_during_a_reload_and_after_it_fails() {
    let monitoring_port = free_ports(1)[0];
    let cluster = start_cluster(monitoring_port).await;
    let url = cluster.nodes[0].url("/v1/keys/report").await;
    let control = ("cache-control", "max-age=1, stale-while-revalidate=30, stale-if-error=600");
    let ask = async || {
        let answer = cluster
            .http
            .request_with(hyper::Method::POST, &format!("{url}/get-or-load"), &[control], None)
            .await
            .unwrap();
        (answer.text(), answer.headers.get("permit").map(|permit| permit.to_str().unwrap().to_owned()))
    };
    let permit = ask().await.1.unwrap();
    let headers = [control, ("if-match", &permit), ("content-type", "text/plain")];
    cluster.http.request_with(hyper::Method::PUT, &url, &headers, Some("old".into())).await.unwrap();
    let (value, permit) = eventually(Duration::from_secs(30), "it is stale", || async {
        let (value, permit) = ask().await;
        permit.map(|permit| (value, permit)).ok_or("fresh")
    })
    .await;
    assert_eq!((value.as_str(), ask().await), ("old", ("old".to_owned(), None)));

    ask_nats(&cluster, "give-up", json!({ "key": "report", "if_version": permit.trim_matches('"') })).await;
    let (next, _) = ask_nats(&cluster, "get-or-load", json!({ "key": "report", "refresh": 600 })).await;
    assert!(next["value"] == "old" && next["permit"].is_string(), "{next}");
    ask_nats(&cluster, "set", json!({ "key": "report", "value": 2, "ttl": 900, "if_version": next["permit"] })).await;
    assert_eq!(ask().await, ("2".to_owned(), None));

    for (query, is_asked_each_time) in [("", true), ("?cacheable=60", false)] {
        let answer = cluster.http.get(&format!("{url}{query}")).await.unwrap();
        let said = answer.headers["cache-control"].to_str().unwrap();
        assert!(said.starts_with("max-age=") && said.contains("no-cache") == is_asked_each_time, "{said}");
    }
}
