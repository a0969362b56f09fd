//! A token with prefixes neither changes nor sees other keys, however it names them.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures::future::join_all;
use serde_json::json;

use super::fixture::{LIMIT, Site, every_kind};
use crate::common::eventually::eventually;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_denied_request_names_the_missing_right_and_is_not_executed() {
    let site = Site::start(&every_kind(), &[]).await;
    assert_eq!(site.send("write", "PUT /v1/keys/other:1", "kept").await.status, 201);

    for (name, needed) in [("read", "needs the role write"), ("own-write", "needs the key 'other:1'")] {
        let response = site.send(name, "PUT /v1/keys/other:1", "changed").await;
        let text = response.text();

        assert_eq!(response.status, 403);
        assert_eq!(response.json()["error"]["code"], "unauthorized");
        assert!(text.contains(&format!("token '{name}'")) && text.contains(needed), "{text}");
    }

    let own_write = r#"{"command":"set","key":"own:1","value":1}"#;
    for (line, body, status) in [
        ("PUT /v1/keys/%6Fther%3A1", "1", 403),
        ("PUT /v1/keys/other:1?key=own:1", "1", 403),
        ("PUT /v1/keys/?%6Bey=other%3A1", "1", 403),
        ("PUT /v1/keys/?key=own:1&key=other:1", "1", 400),
        ("PUT /v1/keys/OWN:1", "1", 403),
        ("PUT /v1/keys/own%253A1", "1", 403),
        ("POST /v1/keys/other:1/TAKE", "", 403),
        ("POST /v1/keys/also/take", "", 403),
        ("DELETE /v1/keys?prefix=own:&tag=t", "", 403),
        ("POST /set", r#"{"key":"\u006fther:1","value":1}"#, 403),
        ("POST /set", r#"{"key":"own:1","key":"other:1","value":1}"#, 400),
        ("POST /v1/batch", &format!(r#"[{own_write},{{"command":"DELETE","key":"\u006fther:1"}}]"#), 403),
        (
            "POST /v1/batch",
            &format!("\u{feff}{{\"commands\":[{own_write},{{\"command\":\"get\",\"key\":\"a\"}}]}}"),
            403,
        ),
    ] {
        assert_eq!(site.send("own-write", line, body).await.status, status, "{line} {body}");
    }

    assert_eq!(site.send("read", "GET /v1/keys", "").await.json()["keys"], json!(["other:1"]));
    assert!(site.send("read", "GET /v1/keys/other:1", "").await.text().contains("kept"));

    for line in ["PUT /v1/keys/own%3A1", "PUT /v1/keys/?key=also%2F1", "PUT /v1/keys/own:/../other:1"] {
        assert_eq!(site.send("own-write", line, "1").await.status, 201, "{line}");
    }

    let cacheable = site.send("own-read", "GET /v1/keys/own:1?cacheable=60", "").await;
    assert!(cacheable.header("vary").contains("Authorization"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_cursors_and_hot_keys_show_only_the_keys_of_the_token() {
    let site = Site::start(&every_kind(), &[]).await;
    let mut watch = site.watch("own-read", "prefix=own:").await;

    for number in 0..20 {
        site.send("write", &format!("PUT /v1/keys/other:{number}"), "1").await;
    }
    site.send("write", "PUT /v1/keys/own:1", "1").await;
    assert!(watch.receives("own:1").await && !watch.text.contains("other:"), "{}", watch.text);

    let page = site.send("read", "GET /v1/keys?limit=1", "").await.json();
    let continued = format!("GET /v1/keys?prefix=own:&cursor={}", page["cursor"].as_str().unwrap());
    assert!(!site.send("own-read", &continued, "").await.text().contains("other:"));

    let reads = ["own:1", "other:1"].map(|key| json!({ "command": "get", "key": key }));
    let batch = json!(Vec::from_iter(reads.iter().cycle().take(1000))).to_string();

    for line in ["GET /hot", "GET /v1/overview"] {
        let limited = eventually(LIMIT, "both keys are hot", || async {
            join_all(["own:1", "other:1"].repeat(20).into_iter().map(async |key| {
                site.send("read", &format!("GET /v1/keys/{key}"), "").await;
            }))
            .await;
            site.send("read", "POST /v1/batch", &batch).await;

            let limited = site.send("own-read", line, "").await.text();
            let full = site.send("read", line, "").await.text();
            if limited.contains("own:1") && full.contains("other:1") { Ok(limited) } else { Err(full) }
        })
        .await;

        assert!(!limited.contains("other:1"), "{limited}");
    }

    let overview = site.send("own-read", "GET /v1/overview", "").await.json();
    assert_eq!(overview["token"], json!({ "name": "own-read", "role": "read", "prefixes": ["own:", "also/"] }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_or_password_in_a_flag_keeps_all_rights_beside_the_file() {
    let basic = format!("Basic {}", BASE64.encode("ops:pw"));

    for (flags, authorization, challenges) in [
        (&["--http-token", "full"][..], "Bearer full", 1),
        (&["--http-user", "ops", "--http-password", "pw"], &basic, 2),
    ] {
        let site = Site::start(&every_kind(), flags).await;
        assert_eq!(site.send_with(authorization, "PUT /v1/keys/a", "1").await.status, 201);
        assert_eq!(site.send_with(authorization, "DELETE /v1/keys?all=true", "").await.status, 200);
        assert_eq!(site.send("read", "PUT /v1/keys/a", "1").await.status, 403);

        for wrong in ["", "Bearer", "Bearer s3cret-rea", "Bearer read", "Basic s3cret-read"] {
            let response = site.send_with(wrong, "GET /v1/keys/a", "").await;
            assert_eq!(response.status, 401, "{wrong}");
            assert_eq!(response.headers.get_all("www-authenticate").iter().count(), challenges);
        }
    }
}
