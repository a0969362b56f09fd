//! The HTTP and NATS front ends on a whole ring: options under their other names, and embedded routes.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::Router;
use axum::body::Body;
use axum::http::Request;
use bytes::Bytes;
use nats_ring::admin::Admin;
use nats_ring::cache::{BackingStore, CacheClient, CacheConfig, CacheService, ContentType, Limits, Loader, NewEntry};
use nats_ring::http::front::CacheQueries;
use nats_ring::http::{AppState, BrowserPolicy, RequestLimits, app};
use nats_ring::internals::rpc::{Bus, Headers, Message};
use nats_ring::metrics::Metrics;
use nats_ring::node::Queries;
use nats_ring::rpc::Caller;
use nats_ring::service::{BoxError, ServiceError};
use nats_ring::testing::TestRing;
use serde_json::{Value, json};
use tower::ServiceExt;

use crate::one_node::Fake;
use crate::rest::Answer;

const SECOND: Duration = Duration::from_secs(1);

/// A table in which every key has the value 123.
struct Table;

#[async_trait]
impl Loader for Table {
    async fn load(&self, keys: Vec<Bytes>) -> Result<Vec<Option<NewEntry>>, BoxError> {
        let row = |_| Some(NewEntry { value: "123".into(), content_type: ContentType::JSON, ttl: None });
        Ok(keys.iter().map(row).collect())
    }
}

/// A ring of one node, which has too few replicas for `strong`.
struct Fixture {
    ring: TestRing,
    queries: CacheQueries,
    routes: Router,
}

impl Fixture {
    async fn new() -> Self {
        let ring = TestRing::builder().partitions(2).build();
        let config = CacheConfig { memory_bytes: 1 << 24, max_value_bytes: 1000, node: "node-1".parse().unwrap() };
        let service = CacheService::new_in(config, ring.clock(), ring.process(), ring.fork_rng());
        let service = Arc::new(service.backed_by(vec![BackingStore::new(Table).for_keys("row:")]));
        let node = Arc::new(ring.add_node("node-1", service.clone()).await);

        tokio::spawn(service.clone().run_backing_stores(CacheClient::new(node.clone(), Limits::default())));
        ring.settled().await;

        let queries = CacheQueries { cache: service, metrics: Arc::new(Metrics::new(&[])) };
        Self { ring, queries, routes: routes(node).await }
    }

    async fn command(&self, subject: &str, headers: &[(&str, &str)], payload: &'static str) -> Value {
        let subject = format!("{}.{subject}", self.ring.node("node-1").status().ring);
        let response = self.ring.bus().request(&subject, nats_headers(headers), payload.into(), SECOND).await.unwrap();
        serde_json::from_slice(&response.payload).unwrap()
    }

    /// The nodes of a `TestRing` do not subscribe to the subjects of queries, so this calls their handler.
    async fn query(&self, name: &str, headers: &[(&str, &str)], payload: &'static str) -> Result<Value, ServiceError> {
        let message = Message { headers: nats_headers(headers), payload: payload.into(), ..Message::default() };
        let response = self.queries.answer_later(&self.ring.node("node-1"), name, &message).unwrap().await?;
        Ok(serde_json::from_slice(&response).unwrap())
    }
}

fn nats_headers(headers: &[(&str, &str)]) -> Headers {
    headers.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

async fn routes(caller: Arc<dyn Caller>) -> Router {
    app(AppState::new(CacheClient::new(caller, Limits::default()), Fake::new().await, RequestLimits::default()))
}

async fn send(routes: &Router, line: &str, headers: &[(&str, &str)], body: &'static str) -> Answer {
    let (method, uri) = line.split_once(' ').unwrap();
    let request = headers.iter().fold(Request::builder(), |request, (name, value)| request.header(*name, *value));
    let request = request.method(method).uri(uri).body(Body::from(body)).unwrap();

    Answer::of(routes.clone().oneshot(request).await.unwrap()).await
}

#[tokio::test(start_paused = true)]
async fn the_consistency_level_is_honoured_under_each_of_its_names() {
    let world = Fixture::new().await;
    let strong = [("nats-ring-consistency", "strong")];
    for (line, headers, body) in [
        ("GET /v1/keys/k", &strong[..], ""),
        ("GET /get?key=k", &strong, ""),
        ("GET /v1/count", &strong, ""),
        ("PUT /v1/keys/k", &strong, "1"),
        ("POST /set", &strong, r#"{"key":"k","value":1}"#),
        ("DELETE /delete?key=k", &strong, ""),
        ("DELETE /v1/keys/k", &[], r#"{"consistency":"strong"}"#),
    ] {
        send(&world.routes, line, headers, body).await.refused(503, "not_enough_replicas", "strong");
    }

    assert_eq!(world.query("count", &[("Consistency", "strong")], "").await.unwrap_err().code, "not_enough_replicas");
    assert_eq!(world.query("count", &[("Timeout", "5")], "").await.unwrap(), json!({ "count": 0 }));
}

#[tokio::test(start_paused = true)]
async fn the_read_preference_is_honoured_in_the_query() {
    let world = Fixture::new().await;
    let clock = world.ring.clock();
    let process = world.ring.process();
    let cache = CacheClient::new(Arc::new(world.ring.node("node-1")), Limits::default());
    let near = cache.clone().with_near_cache_in((1 << 20, SECOND * 60), clock, process);
    let routes = app(AppState::new(near, Fake::new().await, RequestLimits::default()));

    for value in ["1", "2"] {
        cache.set("k".into(), value.into(), None).await.unwrap();
        let read = send(&routes, "GET /v1/keys/k?read_from=owner", &[("read-from", "nearest")], "").await;
        read.is(200, &[("stale", None)], value.as_bytes());
    }

    send(&routes, "GET /v1/keys/k?read_from=me", &[], "").await.refused(400, "bad_request", "read_from");
}

#[tokio::test(start_paused = true)]
async fn a_write_runs_once_under_each_name_of_the_request_id() {
    let world = Fixture::new().await;
    for _ in 0..2 {
        world.command("incr", &[("Idempotency-Key", "\"json\"")], r#"{"key":"n"}"#).await;
        world.command("key.incr.n", &[("idempotency-key", "subject")], "").await;
        world.query("batch", &[("Idempotency-Key", "batch")], r#"[{"command":"incr","key":"n"}]"#).await.unwrap();
        world.query("batch", &[], r#"{"commands":[{"command":"incr","key":"n"}],"request_id":"field"}"#).await.unwrap();
        send(&world.routes, "POST /v1/keys/n/incr?request_id=query", &[], "").await.status_is(200);
        send(&world.routes, "POST /v1/keys/n/incr", &[("nats-ring-request-id", "header")], "").await.status_is(200);
        assert_eq!(world.command("key.get.n", &[], "").await["value"], 6);
    }
}

#[tokio::test(start_paused = true)]
async fn incr_over_nats_reports_the_time_left() {
    let world = Fixture::new().await;
    assert_eq!(world.command("incr", &[], r#"{"key":"n","new_ttl":60}"#).await["ttl"], 60.0);

    world.ring.advance(SECOND * 20).await;
    let ttl = world.command("incr", &[], r#"{"key":"n","new_ttl":60}"#).await["ttl"].as_f64().unwrap();
    assert!((39.0..=40.0).contains(&ttl), "{ttl}");
}

#[tokio::test(start_paused = true)]
async fn head_of_a_row_that_is_not_cached_has_the_length_of_the_row() {
    let world = Fixture::new().await;
    let length = [("content-length", Some("3"))];
    send(&world.routes, "HEAD /v1/keys/row:1", &[], "").await.is(200, &length, b"");
    send(&world.routes, "HEAD /v1/keys/row:2", &[("if-none-match", "*")], "").await.is(304, &length, b"");
}

#[tokio::test(start_paused = true)]
async fn a_ttl_of_zero_gets_the_rings_default_and_head_renews_it() {
    let Fixture { ring, routes, .. } = &Fixture::new().await;
    let name = ring.node("node-1").status().ring;
    let admin = Admin::over(name, Arc::new(ring.store().clone()), Arc::new(ring.bus())).await.unwrap();

    admin.set_sliding_ttl(SECOND * 4).await.unwrap();
    ring.advance(SECOND * 5).await;
    send(routes, "POST /set", &[], r#"{"key":"k","value":1,"ttl":0}"#).await.status_is(200);

    for _ in 0..10 {
        ring.advance(SECOND).await;
        send(routes, "HEAD /v1/keys/k", &[], "").await.status_is(200);
    }

    ring.advance(SECOND * 5).await;
    send(routes, "HEAD /v1/keys/k", &[], "").await.status_is(404);
}

#[tokio::test]
async fn embedded_routes_reject_a_forged_post_unless_a_policy_allows_its_origin() {
    let routes = routes(Fake::new().await).await;
    let shop = ("origin", "https://shop.example");
    let entry = r#"{"key":"k","value":1}"#;
    for headers in [&[shop][..], &[shop, ("content-type", "text/plain")], &[shop, ("content-type", "text/ping")]] {
        send(&routes, "POST /set", headers, entry).await.refused(403, "unauthorized", "BrowserPolicy");
    }
    send(&routes, "OPTIONS /set", &[shop, ("access-control-request-method", "POST")], "").await.status_is(405);
    send(&routes, "GET /v1/keys/k", &[shop], "").await.status_is(404);

    // A browser sends these only after the application's own CORS layer has granted a preflight request.
    send(&routes, "POST /set", &[shop, ("content-type", "application/json")], entry).await.status_is(200);
    send(&routes, "DELETE /v1/keys/k", &[shop], "").await.status_is(204);

    let allowed = BrowserPolicy::default().allow_origin(shop.1).unwrap().protect(routes);
    send(&allowed, "POST /set", &[shop], entry).await.status_is(200);
}
