//! The file of tokens changes while a node serves, or has mistakes.

use std::os::unix::fs::symlink;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use futures::future::join_all;

use super::fixture::{LIMIT, Site, every_kind, file_of, token};
use crate::common::cli::PROGRAM;
use crate::common::eventually::eventually;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;

const CLIENTS: usize = 8;
/// The requests that the clients complete in each phase of a rotation.
const REQUESTS_PER_PHASE: usize = 300;

/// Publishes a version of the file as Kubernetes updates a Secret: by swapping the link to its folder.
fn swap_in(site: &Site, version: &str, text: &str) {
    let folder = site.folder.path();
    std::fs::create_dir(folder.join(version)).unwrap();
    std::fs::write(folder.join(version).join("tokens.toml"), text).unwrap();

    for (target, link) in [(version, "..data"), ("..data/tokens.toml", "tokens.toml")] {
        symlink(target, folder.join("..new")).unwrap();
        std::fs::rename(folder.join("..new"), folder.join(link)).unwrap();
    }
}

/// Waits until the alert is active with this text, or resolved.
async fn wait_for_alert(site: &Site, detail: Option<&str>) {
    eventually(LIMIT, &format!("the alert's detail is {detail:?}"), || async {
        let health = site.send("read", "GET /alerts", "").await.json();
        let alerts = health["alerts"].as_array().unwrap();
        let alert = alerts.iter().find(|alert| alert["name"] == "tokens-invalid").ok_or_else(|| health.to_string())?;

        let is_active = alert["resolved_seconds_ago"].is_null();
        let is_expected = detail.map_or(!is_active, |text| is_active && alert["detail"].to_string().contains(text));
        if is_expected { Ok(()) } else { Err(alert.to_string()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_is_rotated_under_load_without_a_failed_request() {
    let [old, new] = ["old", "new"].map(|name| token(name, "write", Some(&["own:"])));
    let site = Site::start(&file_of(std::slice::from_ref(&old)), &[]).await;

    let uses_new = AtomicBool::new(false);
    let is_done = AtomicBool::new(false);
    let switched_clients = AtomicUsize::new(0);
    let requests = AtomicUsize::new(0);

    let client = async |number: usize| {
        let mut name = "old";

        while !is_done.load(Ordering::Relaxed) {
            if name == "old" && uses_new.load(Ordering::Relaxed) {
                name = "new";
                switched_clients.fetch_add(1, Ordering::Relaxed);
            }

            // Both the fast path and the router, on connections that stay open.
            for (method, action) in [("PUT", ""), ("GET", ""), ("POST", "/incr")] {
                let body = if method == "GET" { "" } else { "1" };
                let response = site.send(name, &format!("{method} /v1/keys/own:{number}{action}"), body).await;

                assert!(response.status < 300, "{name}: {} {}", response.status, response.text());
                requests.fetch_add(1, Ordering::Relaxed);
            }
        }
    };

    let wait_for_count = async |counter: &AtomicUsize, count: usize| {
        let reached = || async { (counter.load(Ordering::Relaxed) >= count).then_some(()).ok_or("not yet") };
        eventually(LIMIT, "the clients make progress", reached).await;
    };
    let run_phase = async || wait_for_count(&requests, requests.load(Ordering::Relaxed) + REQUESTS_PER_PHASE).await;

    let rotation = async {
        run_phase().await;

        swap_in(&site, "..2", &file_of(&[old.clone(), new.clone()]));
        site.wait_for_status("new", "GET /ring", 200).await;
        run_phase().await;

        uses_new.store(true, Ordering::Relaxed);
        wait_for_count(&switched_clients, CLIENTS).await;

        swap_in(&site, "..3", &file_of(std::slice::from_ref(&new)));
        site.wait_for_status("old", "GET /v1/keys/own:0", 401).await;
        run_phase().await;

        is_done.store(true, Ordering::Relaxed);
    };

    tokio::join!(join_all((0..CLIENTS).map(client)), rotation);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_ends_when_its_token_is_removed_or_narrowed_and_not_otherwise() {
    let [kept, removed, wide] = ["kept", "removed", "narrowed"].map(|name| token(name, "write", None));
    let site = Site::start(&file_of(&[kept.clone(), removed, wide]), &[]).await;
    let mut watches = join_all(["kept", "removed", "narrowed"].map(|name| site.watch(name, "prefix=other:"))).await;

    std::fs::write(site.file(), file_of(&[token("narrowed", "write", Some(&["own:"])), kept])).unwrap();
    site.wait_for_status("narrowed", "GET /v1/keys/other:1", 403).await;
    assert_eq!(site.send("kept", "PUT /v1/keys/other:1", "1").await.status, 201);

    let received = join_all(watches.iter_mut().map(|watch| watch.receives("other:1"))).await;
    assert_eq!(received, [true, false, false]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unusable_file_keeps_the_previous_tokens_and_raises_an_alert() {
    let valid = every_kind();
    let site = Site::start(&valid, &[]).await;
    let half_written = &valid[..valid.rfind(", prefixes").unwrap()];

    for (text, detail) in [(Some(half_written), "invalid TOML"), (Some(""), "is empty"), (None, "No such file")] {
        match text {
            Some(text) => std::fs::write(site.file(), text).unwrap(),
            None => std::fs::remove_file(site.file()).unwrap(),
        }

        wait_for_alert(&site, Some(detail)).await;
        assert_eq!(site.send("own-admin", "GET /v1/keys/own:1", "").await.status, 404);
        assert_eq!(site.send("own-admin", "GET /v1/keys/other:1", "").await.status, 403);
    }

    // Other alerts quote keys.
    let overview = site.send("own-read", "GET /v1/overview", "").await.text();
    assert!(overview.contains("tokens-invalid") && !overview.contains("No such file"), "{overview}");

    let from_windows = file_of(&[token("read", "read", None), token("new", "read", None)]).replace('\n', "\r\n");
    std::fs::write(site.file(), format!("\u{feff}{from_windows}")).unwrap();
    site.wait_for_status("new", "GET /ring", 200).await;
    wait_for_alert(&site, None).await;

    assert!(!site.node.log().contains("s3cret"), "{}", site.node.log());
}

#[tokio::test]
async fn mistakes_in_the_file_are_reported_at_startup_without_the_secrets() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("tokens.toml");
    let with = |fields: &str| format!("tokens = [{{ name = 'a', secret = 's3cret', {fields} }}]");

    for (text, expected) in [
        (with("role = 'read', prefix = ['a']"), "did you mean `prefixes`?"),
        (with("role = 'read', s3cret = 1"), "token 1: line 1: unknown field"),
        (with("role = 'read', prefixes = []"), "`prefixes` is empty"),
        (with("role = 'read', prefixes = ['a', '']"), "a prefix is empty"),
        (with("role = 'read', prefixes = ['a:*']"), "not a pattern"),
        (with("role = 'read', prefixes = 'a'"), "must be a list"),
        (with("role = 'read', role = 'admin'"), "invalid TOML"),
        (with("role = 's3cret'"), "read, write or admin"),
        (with("prefixes = ['a']"), "`role` is missing"),
        (with("role = 'read'") + "\nprefixes = ['a']", "line 2: expected only"),
        (with("role = 'read'").replace("'s3cret'", "s3cret"), "invalid TOML"),
        (with("role = 'read'").replace("s3cret", " "), "`secret` must have"),
        (file_of(&[token("a", "read", None), token("a", "admin", None)]), "the same secret as token 1"),
        ("[[tokens]]\nname = 'a'\nsecret = 's3cret'\nrole = 'read'".to_owned(), "write one list"),
        ("s3cret".to_owned(), "invalid TOML"),
        ("# none yet".to_owned(), "the file is empty"),
    ] {
        std::fs::write(&file, &text).unwrap();

        let mut command = Command::new(PROGRAM);
        let output = command.arg("config").arg("--http-tokens").arg(&file).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);

        assert_eq!(output.status.code(), Some(2), "{text}: {error}");
        assert!(error.contains(expected) && !error.contains("s3cret"), "{text}: {error}");
    }

    let server = NatsServer::start();
    let node = NodeProcess::spawn("node-1", &server.url(), &["--http-tokens", "s3cret"]);
    assert_eq!(node.wait_exit(LIMIT).await, Some(2), "{}", node.log());
    assert!(node.log().contains("http-tokens") && !node.log().contains("s3cret"), "{}", node.log());
}
