//! Every part of an HTTP request is honoured or rejected, and values are stored as given.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::Request;
use nats_ring::NodeName;
use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Limits};
use nats_ring::http::{AppState, RequestLimits, app};
use nats_ring::testing::TestRing;
use serde_json::{Value, json};
use tower::ServiceExt;

use crate::one_node::Fake;
use crate::rest::{Answer, ask, fake};

async fn one_node_ring() -> (TestRing, CacheClient, axum::Router) {
    let ring = TestRing::builder().partitions(2).build();
    let config = CacheConfig { memory_bytes: 1 << 24, max_value_bytes: 1000, node: NodeName::new("node-1").unwrap() };
    ring.add_node("node-1", Arc::new(CacheService::new(config, ring.clock()))).await;
    ring.settled().await;
    let cache = CacheClient::new(Arc::new(ring.node("node-1")), Limits { max_value_bytes: 1000 });
    let routes = app(AppState::new(cache.clone(), Fake::new().await, RequestLimits::default()));

    (ring, cache, routes)
}

fn json_of(answer: &Answer) -> Value {
    serde_json::from_slice(&answer.body).unwrap()
}

#[tokio::test]
async fn max_age_on_get_or_load_is_not_the_lifetime_of_the_permit() {
    let (fake, _) = fake().await;
    for (line, header, seconds) in [
        ("POST /v1/keys/a/get-or-load", "cache-control: max-age=300", 10.0),
        ("POST /v1/keys/b/get-or-load", "cache-control: max-age=3600", 10.0),
        ("POST /v1/keys/c/get-or-load?ttl=20", "cache-control: max-age=3600", 20.0),
    ] {
        assert_eq!(json_of(&ask(&fake, line, &[header], "").await)["permit_seconds"], seconds, "{line}");
    }
}

#[tokio::test]
async fn giving_up_with_the_entrys_cache_control_does_not_cache_not_found() {
    let (fake, _) = fake().await;
    let load = async || ask(&fake, "POST /v1/keys/k/get-or-load", &[], "").await.header("permit").map(str::to_owned);
    for control in ["cache-control: max-age=60, stale-if-error=600", "cache-control: max-age=60"] {
        let permit = format!("if-match: {}", load().await.unwrap());
        ask(&fake, "POST /v1/keys/k/give-up", &[&permit, control], "").await.status_is(204);
    }

    assert_eq!(load().await, None, "max-age alone caches \"not found\"");
}

#[tokio::test]
async fn the_response_of_get_can_be_sent_to_set_to_copy_any_value() {
    let (fake, _) = fake().await;
    for (content_type, value) in
        [("image/png", &b"\x89PNG\0\xff"[..]), ("text/html", b"<b>\"hi\"</b>\n"), ("text/plain", b"\xff")]
    {
        ask(&fake, "PUT /v1/keys/from", &[&format!("content-type: {content_type}")], value).await;
        let mut entry = json_of(&ask(&fake, "GET /get?key=from", &[], "").await);
        entry["key"] = json!("to");
        ask(&fake, "POST /set", &[], entry.to_string()).await.status_is(200);
        ask(&fake, "GET /v1/keys/to", &[], "").await.is(200, &[("content-type", Some(content_type))], value);
    }

    for (fields, says) in [
        (r#""value":"?","encoding":"base64""#, "base64"),
        (r#""value":"a","encoding":"hex""#, "encoding"),
        (r#""value":5,"content_type":"text/plain""#, "string"),
        (r#""value":"ew==","encoding":"base64","content_type":"application/json""#, "not JSON"),
    ] {
        ask(&fake, "POST /set", &[], format!(r#"{{"key":"k",{fields}}}"#)).await.refused(400, "bad_request", says);
    }
}

/// The OpenAPI document is generated from the command table, so this covers every command.
#[tokio::test]
async fn a_parameter_that_an_operation_does_not_describe_is_rejected() {
    let (fake, _) = fake().await;
    let document = json_of(&ask(&fake, "GET /openapi.json", &[], "").await);
    let paths = document["paths"].as_object().unwrap().iter().filter(|(path, _)| path.starts_with("/v1/keys/"));

    for (path, methods) in paths {
        for (method, operation) in methods.as_object().unwrap() {
            let described = operation["parameters"].as_array().unwrap();
            let line = format!("{} {}", method.to_uppercase(), path.replace("{key}", "k"));
            for name in ["ttl", "new_ttl", "refresh", "by", "cacheable", "value", "if_version", "tags", "prefix"] {
                let is_described = described.iter().any(|parameter| parameter["name"] == name);

                // A parameter that is read has its value checked.
                let answer =
                    ask(&fake, &format!("{line}?{name}={}", if is_described { "x" } else { "7" }), &[], "").await;
                let body = String::from_utf8_lossy(&answer.body);
                assert!(answer.status == 400 && (method == "head" || body.contains(name)), "{line} {name}: {body}");
            }
        }
    }
}

#[tokio::test]
async fn options_that_a_route_would_ignore_are_rejected() {
    let (fake, _) = fake().await;
    ask(&fake, "PUT /v1/keys/k?unknown=1", &["limit: 1"], "v").await.status_is(201);

    for (line, header, body, says) in [
        ("DELETE /v1/keys/k", "cache-tag: a", "", "cache-tag"),
        ("DELETE /v1/keys/k", "x: y", r#"{"ttl":5}"#, "ttl"),
        ("DELETE /delete?key=k&if_absent=true", "x: y", "", "if_absent"),
        ("DELETE /v1/keys?all=true", "cache-tag: a", "", "cache-tag"),
        ("POST /v1/keys/k/take", "x: y", r#"{"tags":["a"]}"#, "tags"),
        ("POST /v1/keys/k/incr?value=0", "x: y", "", "value"),
        ("POST /v1/batch?encoding=base64", "x: y", "[]", "encoding"),
        ("PUT /v1/keys/k?encoding=hex", "x: y", "00", "encoding"),
        ("GET /get?key=k&ttl=5", "x: y", "", "ttl"),
        ("GET /v1/keys/k?consistency=most", "x: y", "", "consistency"),
    ] {
        ask(&fake, line, &[header], body).await.refused(400, "bad_request", says);
    }

    let encoded = ask(&fake, "PUT /v1/keys/k", &["content-encoding: identity", "content-encoding: gzip"], "x").await;
    assert_eq!((encoded.status, encoded.header("accept-encoding")), (415, Some("identity")));

    ask(&fake, "GET /v1/keys/k", &[], "").await.is(200, &[("cache-control", Some("no-cache"))], b"v");
}

#[tokio::test]
async fn options_that_a_client_sends_with_every_command_are_accepted() {
    let (fake, _) = fake().await;
    let headers = ["cache-control: max-age=60", "content-type: application/json", "read-from: nearest"];
    ask(&fake, "PUT /v1/keys/k", &headers, "1").await.status_is(201);
    ask(&fake, "POST /v1/keys/k/persist", &headers, "").await.status_is(204);
    assert_eq!(json_of(&ask(&fake, "POST /v1/keys/k/inspect", &headers, "").await)["ttl"], Value::Null);

    ask(&fake, "GET /v1/keys/k?read_from=nearest", &[], "").await.status_is(200);
    ask(&fake, "DELETE /v1/keys/k", &headers, r#"{"content_type":"application/json"}"#).await.status_is(204);
}

#[tokio::test]
async fn conditions_and_ttls_are_honoured_in_the_body_and_the_query() {
    let (fake, _) = fake().await;
    ask(&fake, "PUT /v1/keys/k", &[], "1").await.status_is(201);

    for line in ["DELETE /v1/keys/k", "DELETE /delete?key=k", "POST /v1/keys/k/take"] {
        ask(&fake, line, &[], r#"{"if_version":"9.9"}"#).await.status_is(412);
    }

    for line in ["GET /v1/keys/k?", "HEAD /v1/keys/k?", "GET /get?key=k&"] {
        for (query, status) in [("if_version=3.1", 200), ("if_version=9.9", 412), ("ttl=0&tag=&acks=1", 200)] {
            ask(&fake, &format!("{line}{query}"), &[], "").await.status_is(status);
        }
    }

    ask(&fake, "POST /v1/keys/k/touch", &[], r#"{"ttl":60,"if_version":"","request_id":""}"#).await.status_is(204);
    assert_eq!(json_of(&ask(&fake, "POST /v1/keys/k/inspect", &[], "").await)["ttl"], 60.0);

    ask(&fake, "DELETE /v1/keys/k", &[], r#"{"value":1,"if_version":"3.2"}"#).await.status_is(204);
}

#[tokio::test]
async fn the_type_and_encoding_of_a_value_are_honoured_in_the_query() {
    let (fake, _) = fake().await;
    let query = "content_type=image/png&encoding=base64";
    ask(&fake, &format!("PUT /v1/keys/a?{query}"), &["content-type: text/plain"], "AP8=").await.status_is(201);
    ask(&fake, &format!("POST /set?{query}"), &[], r#"{"key":"b","value":"AP8="}"#).await.status_is(200);

    for line in ["GET /v1/keys/a", "GET /v1/keys/b"] {
        ask(&fake, line, &[], "").await.is(200, &[("content-type", Some("image/png"))], b"\0\xff");
    }
}

#[tokio::test]
async fn incr_reports_the_time_left_rounded_up() {
    let (fake, clock) = fake().await;
    for (count, control) in [("1", "max-age=60, no-cache"), ("2", "max-age=31, no-cache"), ("3", "max-age=1, no-cache")]
    {
        let counted = ask(&fake, "POST /v1/keys/n/incr?new_ttl=60", &[], "").await;
        counted.is(200, &[("cache-control", Some(control)), ("age", Some("0"))], count.as_bytes());
        clock.advance(Duration::from_millis(29_900));
    }
}

#[tokio::test]
async fn a_ttl_of_zero_in_a_parameter_or_header_stores_nothing() {
    let (fake, _) = fake().await;

    for (line, headers) in [
        ("PUT /v1/keys/n?ttl=0", &[][..]),
        ("PUT /v1/keys/n?ttl=0s", &[]),
        ("PUT /v1/keys/n", &["cache-control: max-age=0"]),
        ("POST /v1/keys/n/incr?ttl=0", &[]),
        ("POST /v1/keys/n/incr?new_ttl=0", &[]),
        ("POST /v1/keys/n/incr", &["cache-control: max-age=0"]),
        ("POST /v1/keys/n/get-or-set?ttl=0", &[]),
    ] {
        ask(&fake, line, headers, "1").await.refused(400, "bad_request", "TTL must be");
    }

    ask(&fake, "GET /v1/keys/n", &["cache-control: max-age=0"], "").await.status_is(404);
}

#[tokio::test]
async fn append_and_merge_add_their_tags_and_inspect_shows_them() {
    let (fake, _) = fake().await;
    let tags =
        async |key: &str| json_of(&ask(&fake, &format!("POST /v1/keys/{key}/inspect"), &[], "").await)["tags"].clone();
    ask(&fake, "POST /set", &[], r#"{"key":"object","value":{},"tags":[" a"]}"#).await.status_is(200);
    ask(&fake, "PATCH /v1/keys/object", &["cache-tag: b"], "{}").await.status_is(204);
    assert_eq!(tags("object").await, json!([" a", "a", "b"]));

    for header in ["cache-tag: a", "cache-tag: a, b"] {
        ask(&fake, "POST /v1/keys/log/append", &[header], "x").await;
    }

    let too_many = format!("cache-tag: {}", (0..15).map(|n| n.to_string()).collect::<Vec<_>>().join(","));
    ask(&fake, "POST /v1/keys/log/append", &[&too_many], "x").await.refused(413, "too_large", "17 tags");
    assert_eq!(tags("log").await, json!(["a", "b"]));
}

#[tokio::test]
async fn a_cacheable_response_counts_from_now_and_varies_with_the_token() {
    let (fake, clock) = fake().await;
    ask(&fake, "PUT /v1/keys/k?ttl=30", &[], "v").await;
    clock.advance(Duration::from_secs(20));

    for (seconds, control, for_nginx) in [(1, "max-age=1", "0"), (60, "max-age=10", "9")] {
        let expected = [
            ("cache-control", Some(control)),
            ("x-accel-expires", Some(for_nginx)),
            ("age", None),
            ("vary", Some("Authorization, Consistency, Nats-Ring-Consistency, Read-From")),
        ];

        ask(&fake, &format!("GET /v1/keys/k?cacheable={seconds}"), &[], "").await.is(200, &expected, b"v");
        let json = ask(&fake, &format!("GET /get?key=k&cacheable={seconds}"), &[], "").await;
        assert_eq!(json.header("cache-control"), Some(control));
    }
}

#[tokio::test]
async fn validators_and_locations_describe_the_stored_entry() {
    let (fake, _) = fake().await;
    let marked = ask(&fake, "PUT /v1/keys/k", &["content-type: application/json"], "\u{feff}123").await;
    marked.is(201, &[("etag", None)], b"");
    ask(&fake, "HEAD /v1/keys/k", &["if-none-match: *"], "").await.is(304, &[("content-length", Some("3"))], b"");

    let length = ask(&fake, "GET /get?key=k", &[], "").await.body.len().to_string();
    ask(&fake, "HEAD /get?key=k", &["if-none-match: *"], "").await.is(304, &[("content-length", Some(&length))], b"");
    ask(&fake, "GET /get?key=k", &["if-match: \"3.1\""], "").await.status_is(200);
    ask(&fake, "GET /get?key=k", &["if-match: \"9.9\""], "").await.status_is(412);
    ask(&fake, "PUT /v1/keys/k", &["if-match: W/\"3.1\""], "").await.refused(412, "precondition_failed", "weak tag");
    ask(&fake, "PATCH /v1/keys/pr/merge", &[], "{}").await.is(201, &[("location", None)], b"");
}

#[tokio::test]
async fn a_rejected_request_has_its_body_read() {
    let (fake, _) = fake().await;
    for line in ["POST /v1/keys/k", "POST /v1/keys/%zz/append", "PATCH /v1/keys/k", "PATCH /v1/keys/%zz"] {
        let (sender, mut was_read) = tokio::sync::oneshot::channel();
        let body = futures::stream::once(async move { sender.send(()).map(|()| "x").map_err(|()| "dropped") });
        let answer = ask(&fake, line, &["content-type: text/html"], Body::from_stream(body)).await;
        assert!(answer.status >= 400 && was_read.try_recv().is_ok(), "{line}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_invalidation_runs_once_per_request_id_and_rejects_a_pattern_that_removes_nothing() {
    let (_ring, cache, routes) = one_node_ring().await;
    let invalidate = async |query: &str, id: &str| {
        let request = Request::delete(format!("/v1/keys?{query}")).header("idempotency-key", id);
        let response = routes.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap();
        (response.status().as_u16(), to_bytes(response.into_body(), 1000).await.unwrap())
    };
    let exists = async |key: &'static str| cache.get(key.into()).await.unwrap().found.is_some();

    assert_eq!(invalidate("prefix=user:", "first").await.0, 200);
    cache.clone().with_tags(["a"]).unwrap().set("user:1".into(), "1".into(), None).await.unwrap();
    assert_eq!(invalidate("prefix=user:", "first").await.0, 200);
    for query in ["prefix=user:*", "tag=a,b"] {
        let (status, body) = invalidate(query, query).await;
        assert_eq!(status, 400, "{query}: {body:?}");
    }
    cache.set("user:*".into(), "1".into(), None).await.unwrap();
    assert_eq!(invalidate("prefix=user:*", "literal").await.0, 200);
    assert!(exists("user:1").await && !exists("user:*").await);
}

#[tokio::test]
async fn a_misspelled_option_is_rejected_with_the_name_that_the_route_takes() {
    let (fake, _) = fake().await;
    for (line, header, body, right) in [
        ("POST /v1/keys/k/incr?amount=10", "x: y", "", "by"),
        ("POST /v1/keys/k/incr", "x: y", r#"{"delta":10}"#, "by"),
        ("PUT /v1/keys/k?tll=5m", "x: y", "1", "ttl"),
        ("PUT /v1/keys/k?if_absnet=1", "x: y", "1", "If-None-Match"),
        ("PUT /v1/keys/k?if_absnet=true", "x: y", "1", "If-None-Match"),
        ("PUT /v1/keys/k", "consistancy: quorum", "1", "consistency"),
        ("GET /v1/keys/k?consistancy=quorum", "x: y", "", "consistency"),
        ("DELETE /v1/keys/k", "x: y", r#"{"if_verison":"4.17"}"#, "if_version"),
        ("DELETE /delete?key=k&if_verison=4.17", "x: y", "", "if_version"),
        ("POST /set", "x: y", r#"{"key":"k","value":1,"tll":60}"#, "ttl"),
        ("POST /set?tll=60", "x: y", r#"{"key":"k","value":1}"#, "ttl"),
        ("POST /v1/batch", "x: y", r#"{"commands":[],"reqest_id":"a"}"#, "request_id"),
        ("GET /v1/count?prefx=a", "x: y", "", "prefix"),
        ("GET /v1/count", "consistancy: quorum", "", "consistency"),
    ] {
        ask(&fake, line, &[header], body).await.refused(400, "bad_request", &format!("\"{right}\"?"));
    }

    let batch = ask(&fake, "POST /v1/batch", &[], r#"[{"command":"incr","key":"k","amount":10}]"#).await;
    assert_eq!(json_of(&batch)["answers"][0]["error"]["code"], "bad_request");
    ask(&fake, "GET /v1/keys/k", &[], "").await.status_is(404);
}

#[tokio::test]
async fn a_similar_name_is_ignored_if_the_option_is_given_or_the_value_does_not_fit() {
    let (fake, _) = fake().await;
    for (query, header, body, sum) in [
        ("amount=10&by=2", "x: y", "", "2"),
        ("amount=10", "x: y", "2", "4"),
        ("step=checkout&tel=5", "request-id: 7f3a", "", "5"),
        ("tll=5", "cache-control: max-age=60", "", "6"),
    ] {
        ask(&fake, &format!("POST /v1/keys/n/incr?{query}"), &[header], body).await.is(200, &[], sum.as_bytes());
    }
}

#[tokio::test]
async fn a_ttl_may_have_units() {
    let (fake, _) = fake().await;
    for (line, body, seconds) in [
        ("POST /v1/keys/k/incr?new_ttl=90s", "", 90.0),
        ("PUT /v1/keys/k?ttl=5m", "1", 300.0),
        ("PUT /v1/keys/k?ttl=10y", "1", 315_360_000.0),
        ("POST /set", r#"{"key":"k","value":1,"ttl":"1h30m"}"#, 5400.0),
        ("POST /v1/keys/k/touch", r#"{"ttl":"500ms"}"#, 0.5),
    ] {
        ask(&fake, line, &[], body).await;
        assert_eq!(json_of(&ask(&fake, "POST /v1/keys/k/inspect", &[], "").await)["ttl"], seconds, "{line}");
    }

    for ttl in ["5M", "-5m", "11y", "5parsecs", "18446744073709551615s1000ms"] {
        ask(&fake, &format!("PUT /v1/keys/k?ttl={ttl}"), &[], "1").await.refused(400, "bad_request", "\"ttl\"");
    }
}

#[tokio::test]
async fn incr_takes_its_json_fields_as_the_body() {
    let (fake, _) = fake().await;
    let line = "POST /v1/keys/n/incr";

    let created = ask(&fake, line, &[], r#"{"by":10,"new_ttl":60}"#).await;
    created.is(200, &[("cache-control", Some("max-age=60, no-cache"))], b"10");

    for (body, says) in [(r#"{"value":5}"#, "value"), (r#"{"by":5,}"#, "trailing comma"), (r#"{"ex":5}"#, "ttl")] {
        ask(&fake, line, &[], body).await.refused(400, "bad_request", says);
    }
    ask(&fake, line, &[], r#"{"by":5,"key":"z"}"#).await.refused(400, "bad_request", "\"key\"");
    ask(&fake, line, &[], r#"{"n":10}"#).await.refused(400, "bad_request", "the amount is");
    ask(&fake, &format!("{line}?by=1"), &[], r#"{"by":2}"#).await.refused(400, "bad_request", "not both");
    ask(&fake, line, &[], r#"{"by":0}"#).await.is(200, &[], b"10");
}

#[tokio::test]
async fn text_with_curls_default_content_type_can_be_appended_to_any_text() {
    let (fake, _) = fake().await;
    let form = ["content-type: application/x-www-form-urlencoded"];

    ask(&fake, "PUT /v1/keys/name", &["content-type: text/plain"], "Alice").await;
    ask(&fake, "POST /v1/keys/name/append", &form, " Jr").await.status_is(204);
    ask(&fake, "GET /v1/keys/name", &[], "").await.is(200, &[("content-type", Some("text/plain"))], b"Alice Jr");

    ask(&fake, "PUT /v1/keys/logo", &["content-type: image/png"], "PNG").await;
    ask(&fake, "POST /v1/keys/logo/append", &form, " Jr").await.refused(400, "bad_request", "cannot append");
}

#[tokio::test]
async fn commands_and_levels_are_accepted_in_any_case() {
    let (fake, _) = fake().await;

    let batch = r#"[{"command":"SET","key":"n","value":1,"consistency":"EVENTUAL"}]"#;
    assert_eq!(json_of(&ask(&fake, "POST /v1/batch", &[], batch).await)["answers"][0]["success"], true);

    ask(&fake, "POST /v1/keys/n/INCR", &["consistency: Eventual"], "").await.is(200, &[], b"2");
    ask(&fake, "POST /v1/keys/?key=n&command=INCR", &[], "").await.is(200, &[], b"3");
}

#[tokio::test]
async fn invalid_json_is_rejected_with_its_cause() {
    let (fake, _) = fake().await;
    for line in ["POST /set", "POST /v1/batch", "PUT /v1/keys/k"] {
        for (body, cause) in [
            ("// note\n{}", "a comment at line 1 column 1"),
            ("```json\n{}\n```", "a Markdown code fence"),
            (r#"{"key":"k",}"#, "a trailing comma at line 1 column 11"),
            (r#"{"commands":[{},]}"#, "a trailing comma"),
            ("{\"key\":\u{a0}1}", "a no-break space"),
            ("", "the input is empty"),
        ] {
            ask(&fake, line, &["content-type: application/json"], body).await.refused(400, "bad_request", cause);
        }
    }
}

#[tokio::test]
async fn an_invalidation_is_rejected_if_its_body_has_a_filter_or_is_not_json() {
    let (_ring, cache, routes) = one_node_ring().await;
    let status_and_survival = async |body: &'static str| {
        cache.set("a2".into(), "1".into(), None).await.unwrap();

        let request = Request::delete("/v1/keys?prefix=a").body(Body::from(body)).unwrap();
        let response = routes.clone().oneshot(request).await.unwrap();

        (response.status().as_u16(), cache.get("a2".into()).await.unwrap().found.is_some())
    };

    for body in [
        r#"{"prefix":"a1"}"#,
        r#"{"dry_run":true}"#,
        r#"{"tags":["t"]}"#,
        r#"{"Tag":"t"}"#,
        r#"{"data":{"tag":"t"}}"#,
        r#"{"exclude":"a2"}"#,
        r#"["a1"]"#,
        r#""{\"tag\":\"t\"}""#,
        "{'tag':'t',}",
        "tag=t",
        "params%5Btags%5D%5B%5D=t",
        "[object Object]",
        r#"{"cache_tags":["t"]}"#,
        "t\0a\0g\0=\0t\0",
        "--b\r\nContent-Disposition: form-data; name=\"tag\"\r\n\r\nt\r\n--b--\r\n",
        "remove old keys",
        "--b\r\nContent-Disposition: form-data; name=\"reason\"\r\n\r\ntag\r\n--b--\r\n",
        "prefix=a\n",
        "dry_run=false&reason=new+tag",
        r#"{"$serde_json::private::RawValue":"1","tag":"t"}"#,
    ] {
        assert_eq!(status_and_survival(body).await, (400, true), "{body}");
    }

    for body in [
        "",
        "{}",
        "null",
        r#"{"prefix":"a","reason":"new tag","batch":7}"#,
        r#"{"tags":[],"tag":""}"#,
        r#"{"dry_run":"false"}"#,
    ] {
        assert_eq!(status_and_survival(body).await, (200, false), "{body}");
    }
}

/// serde_json's `Value` would parse the string under this key as JSON.
#[tokio::test]
async fn a_body_that_nests_json_in_strings_does_not_overflow_the_stack() {
    let (ring, _cache, _routes) = one_node_ring().await;
    let cache = CacheClient::new(Arc::new(ring.node("node-1")), Limits::default());
    let routes = app(AppState::new(cache, Fake::new().await, RequestLimits::default()));

    let (open, close) = ("[".repeat(120), "]".repeat(120));
    let nested = (0..250).fold("1".to_owned(), |inner, _| {
        let escaped = inner.replace('\\', r"\u005c").replace('"', r"\u0022");

        format!(r#"{open}{{"$serde_json::private::RawValue":"{escaped}"}}{close}"#)
    });

    let request = Request::delete("/v1/keys?prefix=a").body(Body::from(nested)).unwrap();
    let response = routes.oneshot(request).await.unwrap();

    assert_eq!(response.status(), 200);
}
