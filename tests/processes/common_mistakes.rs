//! Common mistakes and habits from other systems are either rejected with a specific error or handled as intended, and
//! never lose entries.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

use std::time::{Duration, Instant};

use hyper::Method;
use serde_json::{Value, json};

use crate::common::cli::PROGRAM;
use crate::common::cluster::Cluster;
use crate::common::eventually::eventually;
use crate::common::http::{Answer, Http};
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;

const READY: Duration = Duration::from_secs(30);
const FORM: (&str, &str) = ("content-type", "application/x-www-form-urlencoded");

async fn start_cluster() -> Cluster {
    let server = NatsServer::start();
    let process = NodeProcess::spawn("node-1", &server.url(), &[]);
    process.wait_ready(READY).await;

    let nats = async_nats::connect(server.url()).await.unwrap();
    Cluster::new(server, [process]).with_nats(nats)
}

async fn ask(cluster: &Cluster, line: &str, headers: &[(&str, &str)], body: &str) -> Answer {
    let (method, path) = line.split_once(' ').unwrap();
    let method = Method::from_bytes(method.as_bytes()).unwrap();
    let body = body.to_owned().into();

    cluster.http.request_with(method, &cluster.nodes[0].url(path).await, headers, Some(body)).await.unwrap()
}

async fn over_nats(cluster: &Cluster, subject: &str, body: &str) -> Value {
    let answer = cluster.nats().request(format!("cache-platform.{subject}"), body.to_owned().into()).await.unwrap();
    serde_json::from_slice(&answer.payload).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsupported_options_are_rejected_by_name_and_change_nothing() {
    let cluster = start_cluster().await;
    assert_eq!(ask(&cluster, "PUT /v1/keys/kept", &[], "one").await.status, 201);

    for (line, headers, body, names) in [
        ("DELETE /v1/keys?prefix=", &[][..], "", "empty"),
        ("DELETE /v1/keys?all=no", &[], "", "expected true or false"),
        ("DELETE /v1/keys?all", &[], "", "expected true or false"),
        ("DELETE /v1/keys?prefix=k&limit=1", &[], "", "limit"),
        ("DELETE /v1/keys?prefix=k", &[("if-match", "\"9.9\"")], "", "if-match"),
        ("DELETE /delete?key=kept", &[("if-match", "\"9.9\"")], "", "if-match"),
        ("POST /set", &[("if-none-match", "*")], r#"{"key":"kept","value":2}"#, "if-none-match"),
        ("POST /set", &[], r#"{"key":"kept","value":2,"nx":true}"#, "if_absent"),
        ("POST /set", &[], r#"{"key":"kept","value":2,"tag":"shop"}"#, "tags"),
        ("POST /set", &[], r#"{"key":"kept","value":2,"expires_at":5}"#, "\\\"ttl\\\""),
        ("POST /set", &[], r#"{"key":"kept","value":2,"new_ttl":5}"#, "\\\"ttl\\\""),
        ("PUT /v1/keys/kept?if_absent=true", &[], "2", "If-None-Match"),
        ("PUT /v1/keys/kept?tags=a", &[], "2", "Cache-Tag"),
        ("PUT /v1/keys/kept?new_ttl=60", &[], "2", "?ttl="),
        ("PUT /v1/keys/kept", &[("surrogate-key", "a")], "2", "Cache-Tag"),
        ("PUT /v1/keys/kept", &[("nats-ring-ttl", "60")], "2", "?ttl="),
        ("POST /v1/keys/rl/incr?new-ttl=60", &[], "", "new-ttl"),
        ("POST /v1/keys/rl/incr?ttl=5&new_ttl=60", &[], "", "not both"),
        ("POST /v1/keys/rl/incr", &[("cache-tag", "a")], "", "cache-tag"),
        ("POST /v1/keys/kept/touch", &[], "", "?ttl="),
        ("POST /v1/keys/kept/touch?ttl=0", &[], "", "above 0"),
        ("POST /v1/keys/kept/merge", &[], "[1]", "must be a JSON object"),
        ("GET /v1/keys?limit=0", &[], "", "1 to 10000"),
        ("GET /v1/keys?consistency=most", &[], "", "consistency"),
    ] {
        let answer = ask(&cluster, line, headers, body).await;
        assert!(answer.status == 400 && answer.text().contains(names), "{line}: {} {}", answer.status, answer.text());
    }

    for (subject, body) in [
        ("invalidate", r#"{"prefix":""}"#),
        ("p.0.invalidate", r#"{"all":true}"#),
        ("key.invalidate.x", r#"{"all":true}"#),
        ("p.0.batch", r#"[{"command":"delete","key":"kept"}]"#),
        ("incr", r#"{"key":"rl","amount":10}"#),
        ("key.incr.rl", r#"{"delta":10}"#),
        ("set", r#"{"key":"kept","value":2,"if_absnet":true}"#),
        ("merge", r#"{"key":"kept","value":"{}"}"#),
    ] {
        assert_eq!(over_nats(&cluster, subject, body).await["error"]["code"], "bad_request", "{subject} {body}");
    }

    let patch = [("content-type", "application/json-patch+json")];
    let refused = ask(&cluster, "PATCH /v1/keys/kept", &patch, r#"[{"op":"remove","path":"/a"}]"#).await;
    assert_eq!(
        (refused.status, &refused.headers["accept-patch"]),
        (415, &"application/merge-patch+json".parse().unwrap())
    );
    assert_eq!(ask(&cluster, "GET /v1/keys/kept", &[], "").await.text(), "one");
    assert_eq!(ask(&cluster, "GET /v1/keys/rl", &[], "").await.status, 404);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_without_percent_encoding_has_its_location() {
    let cluster = start_cluster().await;
    let created = ask(&cluster, "POST /v1/keys/café/append", &[FORM], r#"["x"]"#).await;

    assert_eq!((created.status, created.headers["location"].as_bytes()), (201, "../café".as_bytes()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn json_with_curls_default_content_type_is_json_and_tag_headers_are_merged() {
    let cluster = start_cluster().await;
    ask(&cluster, "PUT /v1/keys/cart", &[FORM], r#"{"apple":1}"#).await;
    assert_eq!(ask(&cluster, "PATCH /v1/keys/cart", &[FORM], "\u{feff}{\"pear\":2}").await.status, 204);
    let cart = ask(&cluster, "GET /v1/keys/cart", &[], "").await;
    assert_eq!(
        (cart.text().as_str(), &cart.headers["content-type"]),
        (r#"{"apple":1,"pear":2}"#, &"application/json".parse().unwrap())
    );
    let created = ask(&cluster, "POST /v1/keys/dir%2Flist/append", &[FORM], r#"["x"]"#).await;
    assert_eq!((created.status, &created.headers["location"]), (201, &"../dir%2Flist".parse().unwrap()));
    ask(
        &cluster,
        "POST /v1/keys/dir%2Flist/append",
        &[("content-type", "application/json; charset=utf-8")],
        r#"["y"]"#,
    )
    .await;
    assert_eq!(ask(&cluster, "GET /v1/keys/dir%2Flist", &[], "").await.text(), r#"["x","y"]"#);
    assert_eq!(ask(&cluster, "PUT /v1/keys/form", &[FORM], "a=1&b=2").await.status, 201);
    assert_eq!(ask(&cluster, "GET /v1/keys/form", &[], "").await.headers["content-type"], FORM.1);

    let tags = [("cache-tag", "a"), ("cache-tag", "b, c")];
    ask(&cluster, "PUT /v1/keys/page", &tags, "x").await;
    ask(&cluster, "PATCH /v1/keys/profile", &tags, r#"{"a":1}"#).await;
    for tag in ["a", "b", "c"] {
        assert_eq!(ask(&cluster, &format!("GET /v1/count?tag={tag}"), &[], "").await.json()["count"], 2, "{tag}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_require_revalidation_and_carry_the_current_version() {
    let cluster = start_cluster().await;
    ask(&cluster, "PUT /v1/keys/page", &[], "one").await;

    for line in ["GET /v1/keys/page", "GET /v1/keys/none", "HEAD /v1/keys/page", "GET /get?key=page", "GET /stats"] {
        assert_eq!(ask(&cluster, line, &[], "").await.headers["cache-control"], "no-cache", "{line}");
    }

    let replaced = ask(&cluster, "POST /v1/keys/page/get-and-set", &[], "two").await;
    let now = ask(&cluster, "HEAD /v1/keys/page", &[], "").await;
    assert_eq!((replaced.text().as_str(), &replaced.headers["etag"]), ("one", &now.headers["etag"]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retried_batch_executes_once_and_a_discarded_response_fails_fast() {
    let cluster = start_cluster().await;
    let name = [("idempotency-key", "batch-1")];
    let twice = json!([{"command":"incr","key":"n"},{"command":"incr","key":"n"}]).to_string();
    for _ in 0..2 {
        let answers = ask(&cluster, "POST /v1/batch", &name, &twice).await.json();
        assert_eq!((&answers["answers"][0]["value"], &answers["answers"][1]["value"]), (&json!(1), &json!(2)));
    }
    let strong = ask(&cluster, "POST /v1/batch", &[("consistency", "strong")], &twice).await.json();
    assert_eq!(strong["answers"][0]["error"]["code"], "not_enough_replicas", "{strong}");

    ask(&cluster, "PUT /v1/keys/code", &[], "4711").await;
    let name = [("idempotency-key", "take-1")];
    assert_eq!(ask(&cluster, "POST /v1/keys/code/take", &name, "").await.text(), "4711");
    let asked = Instant::now();
    let again = ask(&cluster, "POST /v1/keys/code/take", &name, "").await;
    assert_eq!((again.status, &again.json()["error"]["code"]), (409, &json!("answer_gone")));
    assert!(asked.elapsed() < Duration::from_secs(2), "{:?}", asked.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pattern_that_matches_nothing_gets_a_hint() {
    let cluster = start_cluster().await;
    ask(&cluster, "PUT /v1/keys/user:1", &[], "1").await;
    ask(&cluster, "PUT /v1/keys/star*", &[], "1").await;

    for (line, has_hint) in [
        ("GET /v1/keys?prefix=user:*", true),
        ("GET /v1/count?prefix=user:*", true),
        ("GET /v1/count?tag=a,b", true),
        ("DELETE /v1/keys?prefix=user:*:cart", true),
        ("GET /v1/keys?prefix=star*", false),
        ("GET /v1/count?prefix=star*", false),
        ("GET /v1/keys?prefix=none", false),
        ("DELETE /v1/keys?prefix=none", false),
    ] {
        let answer = ask(&cluster, line, &[], "").await;
        assert_eq!(answer.status, 200, "{line}");
        assert_eq!(answer.json().get("hint").is_some(), has_hint, "{line}");
    }

    let counted = over_nats(&cluster, "count", r#"{"prefix":"user:*"}"#).await;
    assert!(counted["hint"].as_str().unwrap().contains("use 'user:'"), "{counted}");
}

/// Requests wait until the frozen node's lease expires and another node takes over.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_to_a_frozen_owner_are_served_after_takeover() {
    let server = NatsServer::start();
    let nodes = ["node-1", "node-2"].map(|name| NodeProcess::spawn(name, &server.url(), &["--lease", "2s"]));
    for node in &nodes {
        node.wait_ready(READY).await;
    }

    let http = Http::new();

    // A served ring is not enough: a partition that has just moved to node-2 has no replica on node-1 yet.
    for node in &nodes {
        eventually(READY, "the ring is balanced and replicated", || async {
            let ring = http.get(&node.url("/stats").await).await?.json()["ring"].take();
            if ring["owned"] == 32 && ring["under_replicated"] == 0 { Ok(()) } else { Err(ring.to_string()) }
        })
        .await;
    }

    let keys: Vec<String> = (0..20).map(|n| format!("key-{n}")).collect();
    for key in &keys {
        let entry = json!({"key": key, "value": 1, "consistency": "quorum"});
        assert_eq!(http.post(&nodes[0].url("/set").await, &entry).await.unwrap().status, 200);
    }

    let mut owned = Vec::new();
    for key in &keys {
        let owner = http.get(&nodes[0].url(&format!("/owner?key={key}")).await).await.unwrap().json();
        owned.extend((owner["owner"] == "node-2").then_some(key));
    }

    nodes[1].sigstop();
    let read = nodes[0].url(&format!("/v1/keys/{}", owned[0])).await;
    let take = nodes[0].url(&format!("/v1/keys/{}/take", owned[1])).await;
    let mut command = tokio::process::Command::new(PROGRAM);
    let command = command.args(["get", owned[2], "--timeout", "9s", "--nats", &server.url()]).output();
    let (read, take, command) = tokio::join!(http.get(&read), http.request(Method::POST, &take, None), command);

    nodes[1].sigcont();
    assert_eq!((read.unwrap().status, take.unwrap().status), (200, 200));

    let command = command.unwrap();
    assert!(command.status.success(), "{command:?}");
}
