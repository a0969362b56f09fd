//! Sends every endpoint and command that a node lists, with every kind of token. One without an expectation fails.

use serde_json::json;

use super::fixture::{ROLES, Site, Worker, every_kind};

const READ_COMMANDS: [&str; 3] = ["get", "exists", "inspect"];

#[derive(Clone, Copy, PartialEq)]
enum Keys {
    /// Any token with the role may send the request.
    Any,
    /// The request names one, in place of `KEY`.
    Named,
    All,
}

/// A request, and the rights that it needs.
struct Case {
    line: String,
    body: String,
    role: &'static str,
    keys: Keys,
}

fn case(line: &str, role: &'static str, keys: Keys) -> Case {
    Case { line: line.to_owned(), body: String::new(), role, keys }
}

fn case_with_body(line: &str, body: &str, role: &'static str) -> Case {
    Case { body: body.to_owned(), ..case(line, role, Keys::Named) }
}

fn role_of_command(command: &str) -> &'static str {
    if READ_COMMANDS.contains(&command) { "read" } else { "write" }
}

fn cases_of(endpoint: &str) -> Vec<Case> {
    use Keys::{All, Any, Named};

    let route = endpoint.split('?').next().unwrap();
    let with = |query: &str, role, keys| case(&format!("{route}?{query}"), role, keys);
    let in_path_and_query = |role| {
        vec![case(&route.replace("{key}", "KEY"), role, Named), case(&route.replace("{key}", "?key=KEY"), role, Named)]
    };

    if let Some(command) = route.strip_prefix("POST /v1/keys/{key}/") {
        // A load permit would make the next request wait.
        let options = if command == "get-or-load" { "ttl=0.001" } else { "" };
        let lines = [
            format!("POST /v1/keys/KEY/{command}?{options}"),
            format!("POST /v1/keys/?key=KEY&command={command}&{options}"),
        ];

        return lines.map(|line| case(&line, role_of_command(command), Named)).into();
    }

    match route {
        "GET /v1/keys/{key}" | "HEAD /v1/keys/{key}" => in_path_and_query("read"),
        "PUT /v1/keys/{key}" | "PATCH /v1/keys/{key}" | "DELETE /v1/keys/{key}" => in_path_and_query("write"),
        "GET /v1/state/{key}" | "PUT /v1/state/{key}" | "DELETE /v1/state/{key}" => in_path_and_query("admin"),
        "GET /get" | "GET /owner" => vec![with("key=KEY", "read", Named)],
        "DELETE /delete" => vec![with("key=KEY", "write", Named)],
        "POST /set" => vec![case_with_body(route, r#"{"key":"KEY","value":1}"#, "write")],
        "POST /v1/batch" => vec![case_with_body(route, r#"[{"command":"get","key":"KEY"}]"#, "read")],
        "GET /v1/keys" | "GET /v1/count" => vec![
            with("prefix=KEY", "read", Named),
            with("prefix=own", "read", All),
            with("prefix=", "read", All),
            with("tag=t", "read", All),
            with("all=true", "read", All),
            case(route, "read", All),
        ],
        "DELETE /v1/keys" => vec![
            with("prefix=KEY", "write", Named),
            with("prefix=own", "write", All),
            with("tag=t", "write", All),
            with("prefix=", "admin", All),
            with("all=true", "admin", All),
        ],
        "GET /v1/watch" => vec![
            with("key=KEY", "read", Named),
            with("prefix=KEY", "read", Named),
            with("prefix=KEY&tag=t", "read", Named),
            with("tag=t", "read", All),
            case(route, "read", All),
        ],
        "GET /v1/watch/{operation}" => vec![case("GET /v1/watch/peek?key=KEY", "read", Named)],
        "GET /v1/state" => vec![with("prefix=KEY", "admin", Named), case(route, "admin", All)],
        "POST /v1/call/{operation}" => vec![
            case("POST /v1/call/add?key=KEY", "write", Named),
            case_with_body("POST /v1/call/add", r#"{"key":"KEY"}"#, "write"),
        ],
        "GET /stats" | "GET /alerts" | "GET /journal" => vec![case(route, "read", All)],
        "GET /health" | "GET /ready" | "GET /metrics" => vec![case(route, "metrics", Any)],
        "GET /ring" | "GET /openapi.json" | "GET /v1/history" | "GET /v1/grant" | "GET /hot" | "GET /v1/overview" => {
            vec![case(route, "read", Any)]
        }
        _ => panic!("{endpoint} needs a row in src/http/router/route_rights.rs, and an expectation in this test"),
    }
}

/// The node's own table, which it sends in response to a path that resembles none.
async fn endpoints(site: &Site) -> Vec<String> {
    let response = site.send("own-read", "GET /zzzzzzzzzzzz", "").await;
    assert_eq!(response.status, 404);

    let endpoints: Vec<String> = serde_json::from_value(response.json()["endpoints"].take()).unwrap();
    assert!(endpoints.len() > 10, "{endpoints:?}");

    endpoints
}

async fn check(site: &Site, case: &Case) {
    let rank = |role| ROLES.iter().position(|known| *known == role);

    for role in ROLES {
        let own = format!("own-{role}");
        let attempts = [
            (role, "other:1", true),
            (&own, "own:1", case.keys != Keys::All),
            (&own, "other:1", case.keys == Keys::Any),
        ];

        for (name, key, has_keys) in attempts {
            let line = case.line.replace("KEY", key);
            let body = case.body.replace("KEY", key);
            let status = site.open(name, &line, &body).await.status().as_u16();

            let is_allowed = has_keys && rank(role) >= rank(case.role);
            assert_eq!(status != 403, is_allowed, "{name} got {status} for {line} {body}");
            assert!(status != 401 && status != 405 && status < 500, "{name} got {status} for {line} {body}");
        }
    }

    let is_probe = ["GET /health", "GET /ready"].contains(&&*case.line);
    let status = site.open("unknown", &case.line, &case.body).await.status();
    assert_eq!(status == 401, !is_probe, "{}", case.line);
}

async fn check_all_endpoints(site: &Site) {
    for case in endpoints(site).await.iter().flat_map(|endpoint| cases_of(endpoint)) {
        check(site, &case).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_endpoint_of_a_cache_needs_its_role_and_its_keys() {
    let site = Site::start(&every_kind(), &[]).await;
    check_all_endpoints(&site).await;

    // What has no row in the table of rights is left to administrators of all keys.
    for (name, status) in [("write", 403), ("own-admin", 403), ("admin", 405)] {
        assert_eq!(site.send(name, "POST /ring", "").await.status, status, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_command_in_a_batch_needs_its_role_and_its_key() {
    let site = Site::start(&every_kind(), &[]).await;

    let endpoints = endpoints(&site).await;
    let actions = endpoints.iter().filter_map(|endpoint| endpoint.strip_prefix("POST /v1/keys/{key}/"));

    for command in actions.chain(["get", "set", "delete", "exists"]) {
        let batch = match command {
            "set" | "get-or-set" | "merge" => json!([{ "command": command, "key": "KEY", "value": {} }]),
            "append" => json!([{ "command": command, "key": "KEY", "value": "a" }]),
            "touch" | "get-and-touch" => json!([{ "command": command, "key": "KEY", "ttl": 60 }]),
            _ => json!([{ "command": command, "key": "KEY" }]),
        };

        let response = site.send("admin", "POST /v1/batch", &batch.to_string()).await.text();
        if !response.contains("not allowed in a batch") {
            check(&site, &case_with_body("POST /v1/batch", &batch.to_string(), role_of_command(command))).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_endpoint_of_a_sidecar_needs_its_role_and_its_keys() {
    let worker = Worker::start(false).await;
    let site = Site::start(&every_kind(), &["sidecar", "--worker", &worker.url, "--worker-timeout", "30s"]).await;
    check_all_endpoints(&site).await;

    let calls = worker.calls();
    assert_eq!(site.send("own-write", "POST /v1/call/add?key=own:1", r#"{"key":"other:1"}"#).await.status, 403);
    assert_eq!(site.send("read", "POST /v1/call/add?key=own:1", "").await.status, 403);
    assert_eq!(site.send("own-write", "POST /v1/call/add?key=own:1", "").await.status, 200);
    assert_eq!(worker.calls(), calls + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_endpoint_of_a_stateful_sidecar_needs_its_role_and_its_keys() {
    let worker = Worker::start(true).await;
    let arguments =
        ["sidecar", "--state", "--temporary", "--worker", &worker.url, "--worker-timeout", "30s", "--replicas", "1"];
    let site = Site::start(&every_kind(), &arguments).await;

    check_all_endpoints(&site).await;
    check(&site, &case("POST /v1/call/peek?key=KEY", "read", Keys::Named)).await;

    let calls = worker.calls();
    assert_eq!(site.send("read", "POST /v1/call/add?key=own:1", "").await.status, 403);
    assert_eq!(site.send("own-read", "POST /v1/call/peek?key=own:1", "").await.status, 200);
    assert_eq!(worker.calls(), calls + 1);
}
