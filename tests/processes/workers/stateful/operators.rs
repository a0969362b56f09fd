//! An operator's view of a stateful ring: HTTP, the command line, metrics, and mistakes at startup.

use serde_json::{Value, json};

use super::fixture::{PATIENT, SCRIPTED, StatefulRing, assert_error};
use crate::common::http::{Http, query};
use crate::common::node::NodeProcess;
use crate::workers::fixture::{LIMIT, drain, get, shows};

#[tokio::test]
async fn state_is_listed_read_and_deleted_over_http() {
    let ring = StatefulRing::start(2, PATIENT, SCRIPTED).await;
    let node = ring.node("w2");

    let mut keys: Vec<String> = (0..25).map(|number| format!("cart:{number}")).collect();
    keys.extend(["cart:a/b c", "cart:é"].map(str::to_owned));
    keys.sort();

    for key in keys.iter().map(String::as_str).chain(["..", "other"]) {
        ring.respond("w1", key, r#"{"state":[1.50],"timer":600}"#).await;
    }

    let mut listed = Vec::new();
    let mut path = "/v1/state?prefix=cart:&limit=10".to_owned();
    loop {
        let page = get(node, &path).await.json();
        listed
            .extend(page["keys"].as_array().unwrap().iter().map(|summary| summary["key"].as_str().unwrap().to_owned()));

        let Some(cursor) = page["cursor"].as_str() else { break };
        path = format!("/v1/state?prefix=cart:&limit=10&cursor={}", query(cursor));
    }
    assert_eq!(listed, keys);

    for path in ["/v1/state/cart:a/b%20c", "/v1/state/?key=.."] {
        let found = get(node, path).await;
        assert!(found.text().ends_with(r#""pending_messages":0,"state":[1.50]}"#), "{}", found.text());
        assert!((400.0..=600.0).contains(&found.json()["timer"].as_f64().unwrap()));

        let url = node.url(path).await;
        assert_eq!(Http::new().delete(&url).await.unwrap().status, 204);
        assert_error(&Http::new().delete(&url).await.unwrap(), "not_found", "no state");
        assert_error(&get(node, path).await, "not_found", "no state");
    }

    assert_error(&get(node, "/v1/state?limit=0").await, "bad_request", "1 to 1000");
    assert_error(&get(node, "/v1/state?prefx=a").await, "bad_request", "prefx");
    assert!(get(node, "/openapi.json").await.json()["paths"]["/v1/state/{key}"]["delete"].is_object());
}

#[tokio::test]
async fn a_sidecar_that_forwards_other_headers_raises_an_alert() {
    let mut ring = StatefulRing::start(1, &format!("{PATIENT} --forward-headers X-User,X-Role"), SCRIPTED).await;
    ring.spawn("w2", &format!("{PATIENT} --partitions 8 --forward-headers x-role,x-user"), SCRIPTED);
    ring.spawn("w3", &format!("{PATIENT} --partitions 8"), SCRIPTED);
    ring.settled().await;

    shows(ring.node("w1"), "/alerts", "w3 has other --pass-status").await;

    let log = ring.node("w1").log();
    assert!(!log.contains("w2 has other"), "{log}");
}

#[tokio::test]
async fn the_commands_in_an_errors_advice_name_the_ring() {
    let mut ring = StatefulRing::new().await;
    ring.spawn("w1", PATIENT, SCRIPTED);
    ring.settled().await;

    let error = ring.billing.run("state skip a", 10).await;
    assert!(error.contains("'nats-ring stream skip --platform billing'"), "{error}");
}

#[tokio::test]
async fn the_advice_for_unused_files_restores_the_state_of_an_old_volume() {
    let mut ring = StatefulRing::new().await;
    let data = ring.folder_of("data");
    let old_volume = data.with_extension("old");
    let with_files = format!("{PATIENT} --partitions 8 --data-dir {}", data.display());

    ring.spawn("w1", &with_files, SCRIPTED);
    ring.settled().await;
    ring.add("w1", "a", 600).await;
    ring.cluster.take("w1").drain(LIMIT).await;

    assert!(std::process::Command::new("cp").arg("-Rp").args([&data, &old_volume]).status().unwrap().success());

    ring.spawn("w1", &with_files, SCRIPTED);
    ring.settled().await;
    ring.add("w1", "a", 50).await;
    ring.cluster.take("w1").drain(LIMIT).await;

    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&old_volume, &data).unwrap();

    ring.spawn("w1", &with_files, SCRIPTED).wait_log("http listening", LIMIT).await;
    shows(ring.node("w1"), "/alerts", "replace each node's files with its unused ones").await;
    shows(ring.node("w1"), "/alerts", "'nats-ring restore DIR --platform billing'").await;
    ring.cluster.take("w1").drain(LIMIT).await;

    let later_files = data.with_extension("later");
    std::fs::rename(&data, &later_files).unwrap();
    std::fs::rename(later_files.join("billing.w1.unused-1"), &data).unwrap();
    ring.billing.api("STREAM.DELETE.KV_ring-billing", Value::Null).await;

    ring.spawn("w1", &with_files, SCRIPTED);
    ring.settled().await;
    assert_eq!(ring.add("w1", "a", 1).await, 601);
}

#[tokio::test]
async fn state_is_listed_read_and_deleted_on_the_command_line_and_counted_in_the_metrics() {
    let ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;
    for key in ["b", "a", "c"] {
        ring.respond("w1", key, "{\"state\":{\n\"n\":1},\"timer\":600}").await;
    }

    assert_eq!(ring.billing.run("state list", 0).await, "a\nb\nc");
    assert_eq!(ring.billing.run("state list --limit 2", 0).await, "a\nb");
    assert_eq!(ring.billing.run("state get a", 0).await, "{\n\"n\":1}");

    let line = ring.billing.run("state get a --json", 0).await;
    assert_eq!(line.lines().count(), 1);
    assert_eq!(serde_json::from_str::<Value>(&line).unwrap()["state"], json!({ "n": 1 }));

    assert!(ring.billing.run("state delete a", 0).await.contains("deleted the state of 'a' in ring 'billing'"));
    assert!(ring.billing.run("state get a", 10).await.contains("has no state"));
    assert!(ring.billing.run("status", 0).await.contains("billing: "));

    shows(ring.node("w1"), "/metrics", "nats_ring_state_keys 2").await;
    shows(ring.node("w1"), "/metrics", "nats_ring_state_timers 2").await;
}

#[tokio::test]
async fn a_stateful_ring_and_a_cache_reject_each_others_nodes() {
    let mut ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;
    assert!(ring.billing.run("--node cache --partitions 8", 7).await.contains("state"));

    ring.cluster.spawn("cache", &["--platform", "shop"]).wait_ready(LIMIT).await;
    assert_eq!(ring.spawn("w2", "--platform shop", SCRIPTED).wait_exit(LIMIT).await, Some(7));
    assert!(ring.billing.run("state list --platform shop", 2).await.contains("keeps no state for workers"));
}

#[tokio::test]
async fn restore_names_the_way_back_to_a_stateful_backup() {
    let mut ring = StatefulRing::new().await;
    let directory = ring.folder_of("data").display().to_string();

    ring.spawn("w1", &format!("{PATIENT} --partitions 1 --data-dir {directory}"), SCRIPTED);
    ring.settled().await;
    ring.add("w1", "a", 1).await;

    assert!(ring.billing.run(&format!("restore {directory}"), 2).await.contains("replace their data directories"));
}

#[tokio::test]
async fn mistakes_in_the_settings_or_the_worker_are_named_at_startup() {
    let ring = StatefulRing::new().await;

    for (flags, worker, cause) in [
        ("--sync", SCRIPTED, "--sync cannot be used with --temporary"),
        ("--consume ORDERS --message-timeout 1s", SCRIPTED, "--message-timeout cannot be used with --state"),
        ("--calls-per-key 4", SCRIPTED, "--calls-per-key cannot be used with --state"),
        ("--near-cache 1MB", SCRIPTED, "--near-cache applies only to cache nodes"),
        ("--publish a..b", SCRIPTED, "'a..b'"),
        ("--dedup-window 1s", SCRIPTED, "dedup-window"),
        ("", "python3 counter.py", "never calls"),
        ("", "python3 -m http.server --bind 127.0.0.1 $PORT", "the worker lacks this route"),
    ] {
        let node = NodeProcess::spawn_command("w1", ring.command("w1", flags, worker));

        assert_eq!(node.wait_exit(LIMIT).await, Some(2), "{flags} {worker}");
        assert!(node.log().contains(cause), "{}", node.log());
    }

    let without_state = ring.billing.run("sidecar --worker http://127.0.0.1:9 --publish a", 2).await;
    assert!(without_state.contains("--publish requires --state"), "{without_state}");
}

#[tokio::test]
async fn a_ring_says_what_its_state_survives_and_what_it_lacks_for_production() {
    let mut ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;

    let status = ring.billing.run("status --check", 0).await;
    let expected = "state can be lost if one node crashes. For production: keep at least 3 nodes running; give w1 \
                    --data-dir in a rolling restart";
    assert!(status.contains(expected), "{status}");

    for name in ["w2", "w3", "w4"] {
        let data_dir = ring.folder_of(name).join("data");
        let flags = format!("{PATIENT} --partitions 8 --snapshot-interval 1h --data-dir {}", data_dir.display());
        ring.spawn(name, &flags, SCRIPTED);
    }

    ring.billing.wait_for_line("status", "but not a restart of all nodes. For production: give w1 --data-dir").await;

    drain(ring.node("w1")).await;

    let summary =
        "state survives the loss of a node and a restart of all nodes; a power failure is no worse than a restart";
    shows(ring.node("w2"), "/v1/overview", &format!(r#""durability":{{"summary":"{summary}","missing":[]}}"#)).await;

    let status: Value = serde_json::from_str(&ring.billing.run("status --json", 0).await).unwrap();
    assert_eq!(status["durability"], json!({ "summary": summary, "missing": [] }));

    let folder = ring.folder_of("w3");
    std::fs::rename(folder.join("data"), folder.join("renamed")).unwrap();
    ring.billing.wait_for_line("status", "For production: repair the data directory of w3").await;
}

#[tokio::test]
async fn a_node_warns_of_an_empty_zone() {
    let ring = StatefulRing::new().await;
    let mut command = ring.command("w1", "", SCRIPTED);
    command.env("NATS_RING_ZONE", "");

    NodeProcess::spawn_command("w1", command).wait_log("NATS_RING_ZONE is empty", LIMIT).await;
}
