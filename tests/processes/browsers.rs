//! Requests from web pages: `--cors-origin` and `--allowed-host`.

use std::time::Duration;

use hyper::Method;
use serde_json::Value;

use crate::common::http::{Answer, Http};
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::effective_settings::Home;
use crate::eventually::eventually;

const LIMIT: Duration = Duration::from_secs(30);
const TOKEN: (&str, &str) = ("authorization", "Bearer secret");
const SHOP: (&str, &str) = ("origin", "https://shop.example");
const OTHER: (&str, &str) = ("origin", "https://other.example");

async fn send(node: &NodeProcess, line: &str, headers: &[(&str, &str)]) -> Answer {
    let (method, path) = line.split_once(' ').unwrap();
    let method: Method = method.parse().unwrap();
    let body = [Method::PUT, Method::POST].contains(&method).then(|| r#"{"key":"k","value":2}"#.into());

    Http::new().request_with(method, &node.url(path).await, headers, body).await.unwrap()
}

#[tokio::test]
async fn a_foreign_page_changes_nothing_by_default() {
    let server = NatsServer::start();
    let node = NodeProcess::spawn("node-1", &server.url(), &["--partitions", "4"]);
    node.wait_ready(LIMIT).await;
    let stored = send(&node, "PUT /v1/keys/k", &[]).await;
    for line in [
        "POST /set",
        "POST /v1/batch",
        "POST /v1/keys/k/take",
        "PUT /v1/keys/k",
        "PATCH /v1/keys/k",
        "DELETE /v1/keys/k",
        "DELETE /delete?key=k",
        "DELETE /v1/keys?all=true",
        "OPTIONS /set",
    ] {
        let response = send(&node, line, &[OTHER, ("content-type", "text/plain")]).await;
        assert_eq!((response.status, &response.json()["error"]["code"]), (403, &"unauthorized".into()), "{line}");
    }
    let read = send(&node, "GET /v1/keys/k", &[OTHER]).await;
    assert_eq!((read.status, &read.headers["etag"]), (200, &stored.headers["etag"]));
    assert!(!read.headers.contains_key("access-control-allow-origin"));

    let run = Home::new().run(&["default-ttl", "1h", "--sliding", "--nats", &server.url()], &[]);
    assert_eq!(run.code, Some(0), "{run:?}");
    eventually(LIMIT, "a read that would renew the TTL is rejected", || async {
        let status = send(&node, "GET /v1/keys/k", &[OTHER]).await.status;
        (status == 403).then_some(()).ok_or(status.to_string())
    })
    .await;
}

#[tokio::test]
async fn an_allowed_page_gets_preflights_without_a_token_and_can_read_every_response() {
    let server = NatsServer::start();
    let flags = ["--partitions", "4", "--http-token", "secret", "--cors-origin", SHOP.1, "--allowed-host", "localhost"];
    let node = NodeProcess::spawn("node-1", &server.url(), &flags);

    node.wait_ready(LIMIT).await;
    let method = ("access-control-request-method", "PUT");
    let names = ("access-control-request-headers", "authorization");
    let preflight = send(&node, "OPTIONS /v1/keys/k", &[SHOP, method, names]).await;
    assert_eq!(preflight.status, 204);

    for (name, value) in [("origin", SHOP.1), ("methods", "PUT"), ("headers", "authorization"), ("credentials", "true")]
    {
        assert_eq!(preflight.headers[format!("access-control-allow-{name}")], value);
    }

    assert_eq!(send(&node, "OPTIONS /v1/keys/k", &[OTHER, method, names]).await.status, 403);

    for (line, headers, status, exposed) in [
        ("PUT /v1/keys/k", &[SHOP][..], 401, "www-authenticate"),
        ("PUT /v1/keys/k", &[SHOP, TOKEN], 201, "etag"),
        ("GET /v1/keys/k", &[SHOP, TOKEN], 200, "age"),
        ("POST /set", &[SHOP, TOKEN], 200, "content-type"),
    ] {
        let response = send(&node, line, headers).await;
        assert_eq!(response.status, status, "{line}");
        assert_eq!(response.headers["access-control-allow-origin"], SHOP.1, "{line}");

        let names = response.headers["access-control-expose-headers"].to_str().unwrap();
        assert!(names.split(", ").any(|name| name == exposed), "{line}: {names}");
    }

    for (line, expected) in [
        ("GET /v1/keys/k?cacheable=60", "Authorization, Consistency, Nats-Ring-Consistency, Read-From, Origin"),
        ("GET /metrics", "Accept, Origin"),
    ] {
        let response = send(&node, line, &[SHOP, TOKEN]).await;
        assert_eq!(Vec::from_iter(response.headers.get_all("vary")), [expected], "{line}");
    }

    for line in ["GET /v1/keys/k", "GET /stats"] {
        let accepted = send(&node, line, &[TOKEN, ("host", "localhost:1")]).await;
        assert!(accepted.status == 200 && accepted.headers["vary"].to_str().unwrap().ends_with("Origin"), "{line}");
        assert_eq!(send(&node, line, &[TOKEN, ("host", "other.example")]).await.status, 403, "{line}");
    }
}

#[tokio::test]
async fn a_foreign_host_name_needs_a_login_or_a_flag() {
    let server = NatsServer::start();

    for (name, flags, status) in [
        ("plain", &[][..], 403),
        ("listed", &["--allowed-host", "other.example"], 201),
        ("login", &["--http-token", "secret"], 201),
        ("open", &["--unprotected"], 201),
    ] {
        let node =
            NodeProcess::spawn(name, &server.url(), &[&["--platform", name, "--partitions", "4"], flags].concat());
        node.wait_ready(LIMIT).await;

        let foreign = send(&node, "PUT /v1/keys/a", &[TOKEN, ("host", "other.example")]).await;
        assert_eq!(foreign.status, status, "{name}");

        let local = send(&node, "PUT /v1/keys/b", &[TOKEN, ("host", "app.localhost")]).await;
        assert_eq!(local.status, 201, "{name}");
    }
}

#[test]
fn an_outside_address_needs_a_login_or_a_flag() {
    let home = Home::new();
    let worker = ["sidecar", "--platform", "shop", "--worker", "http://127.0.0.1:1"];

    for address in ["0.0.0.0:0", "[::]:0"] {
        for command in [&["serve"][..], &worker, &["config"]] {
            let run = home.run(&[command, &["--http", address]].concat(), &[]);
            assert!(run.code == Some(2) && run.err.contains("--unprotected"), "{run:?}");
        }

        for variable in [("NATS_RING_UNPROTECTED", "true"), ("NATS_RING_HTTP_TOKEN", "secret")] {
            let run = home.run(&["config", "--http", address], &[variable]);
            assert_eq!(run.code, Some(0), "{run:?}");
        }
    }
}

#[test]
fn origins_and_hosts_come_from_flags_variables_and_files() {
    let home = Home::new();
    home.write("ring.toml", "cors-origin = ['http://a', 'http://b']\nallowed-host = 'a'");

    let values = |arguments: &[&str], variables: &[(&str, &str)]| {
        let run = home.run(&[&["config", "--json", "--config", "ring.toml"], arguments].concat(), variables);
        let settings = serde_json::from_str::<Value>(&run.out).unwrap()["settings"].take();
        ["cors-origin", "allowed-host"].map(|name| settings[name]["value"].clone())
    };

    assert_eq!(values(&[], &[]), ["http://a,http://b", "a"]);
    let flags = ["--cors-origin", "http://c", "--cors-origin", "http://d"];
    assert_eq!(values(&flags, &[("NATS_RING_ALLOWED_HOST", "b,c")]), ["http://c,http://d", "b,c"]);

    for (name, value) in [("cors-origin", "shop.example"), ("allowed-host", "a:80"), ("allowed-host", "")] {
        let run = home.run(&["config", &format!("--{name}"), value], &[]);
        assert!(run.code == Some(2) && run.err.contains(name), "{run:?}");
    }
}
