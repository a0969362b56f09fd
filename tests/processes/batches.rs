//! Batches over HTTP and NATS, sent to nodes that own only some of the keys.

use std::time::Duration;

use serde_json::{Value, json};

use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;

const READY: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_responses_keep_command_order_across_owners() {
    let server = NatsServer::start();
    let nodes = ["node-1", "node-2", "node-3"].map(|name| NodeProcess::spawn(name, &server.url(), &[]));
    for node in &nodes {
        node.wait_ready(READY).await;
    }
    let http = Http::new();
    let nats = async_nats::connect(server.url()).await.unwrap();
    let url = nodes[0].url("/v1/batch").await;
    let set = |n: usize| json!({"command": "set", "key": format!("key-{n}"), "value": n, "ttl": 600});
    let answer = http.post(&url, &json!({"commands": (0..1000).map(set).collect::<Vec<_>>()})).await.unwrap();
    let answers = answer.json()["answers"].as_array().unwrap().clone();
    assert!(answers.len() == 1000 && answers.iter().all(|answer| answer["success"] == true), "{}", answer.text());

    // The last replicas may still be joining their sets, which `strong` needs.
    let strong_count = nodes[0].url("/v1/count?consistency=strong").await;
    eventually(READY, "all replicas are in sync", || async {
        let response = http.get(&strong_count).await?;
        if response.status == 200 { Ok(()) } else { Err(response.text()) }
    })
    .await;

    let mixed = json!([
        {"command": "get", "key": "key-7"},
        {"command": "incr", "key": "key-7", "by": 0.5, "consistency": "strong"},
        {"command": "fly", "key": "key-7"},
        {"command": "set", "key": "key-8", "value": 1, "if_absent": true},
        {"command": "get", "key": "nothing"},
        {"command": "take", "key": "key-9"},
        {"command": "delete", "key": "key-9"},
        {"command": "exists"},
    ]);
    let over_nats = nats.request("cache-platform.batch", mixed.to_string().into()).await.unwrap();
    let over_nats: Value = serde_json::from_slice(&over_nats.payload).unwrap();
    let answers = over_nats["answers"].as_array().unwrap();
    assert_eq!((&answers[0]["value"], &answers[1]["value"]), (&json!(7), &json!(7.5)), "{over_nats}");
    for (place, code) in [(2, "bad_request"), (3, "precondition_failed"), (5, "bad_request"), (7, "bad_request")] {
        assert_eq!(answers[place]["error"]["code"], code, "{place}: {over_nats}");
    }
    assert_eq!((&answers[4]["found"], &answers[6]["deleted"]), (&json!(false), &json!(true)), "{over_nats}");

    for (body, names) in [(json!({"command": "get"}), "commands"), (json!(7), "commands")] {
        let refused = http.post(&url, &body).await.unwrap();
        assert!(refused.status == 400 && refused.text().contains(names), "{} {}", refused.status, refused.text());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_batch_responses_fail_over_nats_but_succeed_over_http() {
    let server = NatsServer::start();
    let nodes = ["node-1", "node-2"].map(|name| NodeProcess::spawn(name, &server.url(), &[]));
    for node in &nodes {
        node.wait_ready(READY).await;
    }

    let http = Http::new();
    let nats = async_nats::connect(server.url()).await.unwrap();
    let value = "v".repeat(300_000);

    for n in 0..8 {
        let set =
            http.post(&nodes[n % 2].url("/set").await, &json!({"key": format!("large-{n}"), "value": value})).await;
        assert_eq!(set.unwrap().status, 200);
    }

    let get: Vec<Value> = (0..8).map(|n| json!({"command": "get", "key": format!("large-{n}")})).collect();
    let answer = http.post(&nodes[0].url("/v1/batch").await, &json!(get)).await.unwrap().json();
    let complete = answer["answers"].as_array().unwrap().iter().filter(|answer| answer["value"] == value.as_str());
    assert_eq!(complete.count(), 8);

    let answer = nats.request("cache-platform.batch", json!(get).to_string().into()).await.unwrap();
    let answer: Value = serde_json::from_slice(&answer.payload).unwrap();
    let answers = answer["answers"].as_array().unwrap();
    let (complete, too_large): (Vec<_>, Vec<_>) = answers.iter().partition(|answer| answer["value"] == value.as_str());
    assert!(
        complete.len() == 2 && too_large.iter().all(|answer| answer["error"]["code"] == "too_large"),
        "{}",
        complete.len()
    );
}

#[tokio::test]
async fn options_outside_the_json_command_are_never_silently_ignored() {
    let server = NatsServer::start();
    let node = NodeProcess::spawn("node-1", &server.url(), &[]);
    node.wait_ready(READY).await;

    let http = Http::new();
    let set = json!({"command": "set", "key": "k", "value": 1});
    for (path, body, says) in [
        ("/set?ttl=60", set.clone(), "in the command"),
        ("/set?nx=true", set.clone(), "if_absent"),
        ("/set?consistency=strong", set.clone(), "not_enough_replicas"),
        ("/v1/batch?ex=60", json!([set]), "ttl"),
        ("/v1/batch", json!({"consistency": "strong", "commands": [set]}), "in the command"),
    ] {
        let answer = http.post(&node.url(path).await, &body).await.unwrap().text();
        assert!(answer.contains("error") && answer.contains(says), "{path}: {answer}");
    }

    let url = node.url("/set").await;
    let other = r#"{"key":"other","value":1}"#;
    for (control, status) in
        [("max-age=60", 400), ("Max-Age=1m", 400), ("no-store, s-maxage=5", 400), ("max-age=0", 200), ("no-store", 200)]
    {
        let headers = [("cache-control", control)];
        let answer = http.request_with(hyper::Method::POST, &url, &headers, Some(other.into())).await.unwrap();
        assert_eq!(answer.status, status, "{control}: {}", answer.text());
    }

    let nats = async_nats::connect(server.url()).await.unwrap();
    let mut headers = async_nats::HeaderMap::new();
    headers.insert("Nats-Ring-Ttl", "60");

    let twice = json!({"key": "other", "value": 1, "ttl": 60});
    for (to, body, is_refused) in [("batch", json!([set]), true), ("set", set, true), ("set", twice, false)] {
        let answer =
            nats.request_with_headers(format!("cache-platform.{to}"), headers.clone(), body.to_string().into());
        assert_eq!(answer.await.unwrap().payload.starts_with(b"{\"error"), is_refused, "{body}");
    }

    assert_eq!(http.get(&node.url("/v1/keys/k").await).await.unwrap().status, 404);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_on_one_key_take_effect_in_order_and_a_full_response_keeps_its_results() {
    let server = NatsServer::start();
    let nodes = ["node-1", "node-2"].map(|name| NodeProcess::spawn(name, &server.url(), &[]));
    for node in &nodes {
        node.wait_ready(READY).await;
    }
    let http = Http::new();
    let nats = async_nats::connect(server.url()).await.unwrap();
    // More commands for each owner than fit in one message.
    let keys = || (0..600).map(|n| format!("key-{n}"));
    let steps = ["set", "incr", "get", "delete", "exists"];
    let command = |name: &str, key: &str| match name {
        "set" => json!({"command": name, "key": key, "value": 1}),
        _ => json!({"command": name, "key": key}),
    };
    let commands: Vec<Value> = keys().flat_map(|key| steps.map(|name| command(name, &key))).collect();
    let response = http.post(&nodes[0].url("/v1/batch").await, &json!(commands)).await.unwrap().json();
    let results = response["answers"].as_array().unwrap();
    assert_eq!(results.len(), commands.len());
    for results in results.chunks(steps.len()) {
        assert!(
            results[2]["value"] == 2 && results[3]["deleted"] == true && results[4]["exists"] == false,
            "{results:?}"
        );
    }

    // The values fill the message, and the errors for the others must fit as well.
    let set = http.post(&nodes[0].url("/set").await, &json!({"key": "k", "value": "v".repeat(2000)})).await;
    assert_eq!(set.unwrap().status, 200);
    let gets = json!(vec![command("get", "k"); 1000]).to_string();
    let response = nats.request("cache-platform.batch", gets.into()).await.unwrap();
    let response: Value = serde_json::from_slice(&response.payload).unwrap();
    assert_eq!(response["answers"][0]["found"], true, "{}", response["error"]);
    assert_eq!(response["answers"][999]["error"]["code"], "too_large");
}
