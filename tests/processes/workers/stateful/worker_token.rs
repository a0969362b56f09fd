//! The token with which a worker calls its own sidecar.

use hyper::Method;
use serde_json::json;

use super::fixture::{PATIENT, SCRIPTED, StatefulRing};
use crate::common::eventually::eventually;
use crate::common::http::{Answer, Http};
use crate::common::node::NodeProcess;
use crate::common::ports::free_ports;
use crate::workers::fixture::LIMIT;

const RING_TOKEN: &str = "the-token-of-the-ring";

/// Prints the worker's token to the file `token`, before it starts `worker`.
fn saving_token(worker: &str) -> String {
    format!(r#"sh -c 'printf %s "$SIDECAR_TOKEN" > "$CONTROL/token"; exec {worker}'"#)
}

fn token_of(ring: &StatefulRing, name: &str) -> String {
    std::fs::read_to_string(ring.folder_of(name).join("token")).unwrap()
}

async fn request(node: &NodeProcess, token: &str, method: Method, path: &str, body: &str) -> Answer {
    let url = node.url(path).await;
    let authorization = format!("Bearer {token}");
    let headers = [("authorization", authorization.as_str())];

    Http::with_limit(LIMIT).request_with(method, &url, &headers, Some(body.to_owned().into())).await.unwrap()
}

#[tokio::test]
async fn a_job_calls_its_sidecar_with_a_token_that_allows_no_repair_and_no_other_node() {
    let mut ring = StatefulRing::new().await;
    let flags = format!("--partitions 1 {PATIENT} --http-token {RING_TOKEN}");

    for name in ["w1", "w2"] {
        ring.spawn(name, &flags, &saving_token(SCRIPTED)).wait_ready(LIMIT).await;
    }

    let node = ring.node("w1");
    let job = json!({ "operation": "work", "body": { "adds to": "b" } });
    let call = json!({ "key": "a", "text": json!({ "jobs": { "job": job } }).to_string() }).to_string();
    assert_eq!(request(node, RING_TOKEN, Method::POST, "/v1/call/respond", &call).await.status, 200);

    let result = eventually(LIMIT, "the job has ended", || async {
        let report = request(node, RING_TOKEN, Method::GET, "/v1/state/a", "").await.json();
        if report["state"]["name"] == "job" { Ok(report["state"]["result"].clone()) } else { Err(report) }
    })
    .await;
    assert_eq!(result, json!({ "count": 1 }));

    let token = token_of(&ring, "w1");
    assert_eq!(request(node, &token, Method::DELETE, "/v1/state/b", "").await.status, 403);
    assert_eq!(request(ring.node("w2"), &token, Method::GET, "/owner?key=b", "").await.status, 401);
    assert!(!node.log().contains(&token));
}

#[tokio::test]
async fn a_sidecar_without_state_accepts_its_workers_token_until_it_exits() {
    let mut ring = StatefulRing::new().await;
    let port = free_ports(1)[0];
    let arguments = format!("sidecar --node w1 --worker http://127.0.0.1:{port} {PATIENT} --http-token {RING_TOKEN}");
    let mut tokens = Vec::new();

    for expected in [&[200][..], &[401, 200]] {
        let mut command = ring.billing.command(&arguments);
        command.args(["--", "sh", "-c", &format!("exec {}", saving_token("python3 counter.py"))]);
        command.env("CONTROL", ring.folder_of("w1"));

        ring.cluster.spawn_command("w1", command).wait_ready(LIMIT).await;
        tokens.push(token_of(&ring, "w1"));

        for (token, status) in tokens.iter().zip(expected) {
            assert_eq!(request(ring.node("w1"), token, Method::GET, "/owner?key=a", "").await.status, *status);
        }

        ring.cluster.take("w1").drain(LIMIT).await;
    }
}
