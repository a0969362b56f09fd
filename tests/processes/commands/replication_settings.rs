//! `replicas`, `consistency` and `on-loss`: changing the replication settings of a running ring.

use serde_json::json;

use super::common::eventually::eventually;
use super::common::http::Http;
use super::common::nats_server::NatsServer;
use super::common::node::NodeProcess;
use super::fixture::{READY, cli_json, run_cli, start_cluster};
use crate::common::cluster::Cluster;

const WAIT: &str = "40s";

#[tokio::test]
async fn replication_settings_can_be_changed_at_runtime() {
    let cluster = start_cluster().await;
    a_command_without_an_argument_shows_its_setting(&cluster).await;
    fewer_copies_are_kept_and_more_again(&cluster).await;
    requests_that_name_no_consistency_get_the_rings(&cluster).await;
    a_choice_for_losses_is_kept(&cluster).await;
    what_cannot_be_asked_for_is_refused(&cluster).await;
    a_node_is_safe_to_stop_where_one_copy_is_asked_for_and_where_others_have_theirs(&cluster).await;
}

/// Syncing 12 MB at 1 MB/s is slow enough to observe.
#[tokio::test]
async fn status_shows_full_sync_progress() {
    let server = NatsServer::start();
    let flags = ["--lease", "6s", "--partitions", "4", "--copy-rate", "1MB"];
    let first = NodeProcess::spawn("a-1", &server.url(), &flags);

    first.wait_ready(READY).await;
    let http = Http::new();
    let url = first.url("/set").await;

    for number in 0..24 {
        let body = json!({"key": format!("key-{number}"), "value": "v".repeat(500_000)});
        assert_eq!(http.post(&url, &body).await.unwrap().status, 200);
    }

    let second = NodeProcess::spawn("a-2", &server.url(), &flags);
    let cluster = Cluster::new(server, [first, second]);
    let seen = eventually(READY, "a copy is under way", || async {
        let status = cli_json(&cluster, &["status"]).await;
        let copied = status["copies_under_way"]["copied_bytes"].as_u64();
        if copied.is_some_and(|bytes| bytes > 0) { Ok(status) } else { Err(status) }
    })
    .await;

    let copies = &seen["copies_under_way"];
    assert_eq!((&seen["silent"], &seen["suspended"]), (&json!([]), &json!([])), "{seen}");

    let one = &copies["listed"][0];
    assert_eq!(
        (&one["from"], &one["node"], &one["caught_up"]),
        (&json!("a-1"), &json!("a-2"), &json!(false)),
        "{seen}"
    );
    assert!(one["total_bytes"].as_u64().unwrap() > 400_000 && one["bytes_per_second"].is_u64(), "{seen}");

    run_cli(&cluster, &["status"]).await.assert_says(&[
        "syncing  ",
        " in progress: ",
        "a-1 -> a-2  ",
        " of ",
        "B/s, ",
        " left",
    ]);
}

async fn a_command_without_an_argument_shows_its_setting(cluster: &Cluster) {
    for (command, text, document) in [
        ("replicas", "3 replicas", json!({ "replicas": 3 })),
        ("consistency", "eventual", json!({ "consistency": "eventual" })),
        ("on-loss", "on-loss accept", json!({ "on_loss": "accept" })),
    ] {
        run_cli(cluster, &[command]).await.assert_says(&[text]);
        assert_eq!(cli_json(cluster, &[command]).await, document);
    }
}

async fn fewer_copies_are_kept_and_more_again(cluster: &Cluster) {
    let change = cli_json(cluster, &["replicas", "2", "--wait", WAIT]).await;
    assert_eq!((&change["changed"], &change["config"]["replicas"]), (&json!(true), &json!(2)), "{change}");
    assert_eq!(change["notes"], json!([]), "{change}");

    let seen = cli_json(cluster, &["ring"]).await;
    for one in seen["partitions"].as_array().unwrap() {
        let replicas = one["replicas"].as_array().unwrap();
        assert_eq!((replicas.len(), &replicas[0]), (2, &one["owner"]), "{one}");
        assert_eq!((&one["learners"], &one["under_replicated"]), (&json!([]), &json!(false)), "{one}");
    }

    run_cli(cluster, &["ring", "--partitions"]).await.assert_says(&["in sync", "learners", "63"]);
    run_cli(cluster, &["replicas", "2"]).await.assert_says(&["nothing to change: 2 replicas"]);

    let change = cli_json(cluster, &["replicas", "5", "--wait", WAIT]).await;
    assert!(change["notes"][0].as_str().unwrap().contains("3 of 5"), "{change}");

    run_cli(cluster, &["status"]).await.assert_says(&["3 per partition (5 configured, too few nodes)", "healthy\n"]);
    assert_eq!(cli_json(cluster, &["replicas", "3", "--wait", WAIT]).await["changed"], true);
}

async fn requests_that_name_no_consistency_get_the_rings(cluster: &Cluster) {
    run_cli(cluster, &["set", "k", "0"]).await.assert_says(&["stored"]);
    let change = run_cli(cluster, &["consistency", "strong"]).await;
    change.assert_says(&["default consistency level: strong (ring 'cache-platform')"]);

    let told = eventually(READY, "its owner knows", || async {
        let seen = cli_json(cluster, &["inspect", "k"]).await;
        if seen["consistency"] == "strong" { Ok(()) } else { Err(seen) }
    });

    told.await;
    let status = cli_json(cluster, &["status"]).await;
    assert_eq!(status["config"]["consistency"], "strong");

    run_cli(cluster, &["set", "k", "1"]).await.assert_says(&["stored"]);
    assert_eq!(cli_json(cluster, &["consistency", "eventual"]).await["config"]["consistency"], "eventual");
}

async fn a_choice_for_losses_is_kept(cluster: &Cluster) {
    assert_eq!(cli_json(cluster, &["on-loss", "wait"]).await["config"]["on_loss"], "wait");
    run_cli(cluster, &["status"]).await.assert_says(&["on-loss wait"]);
    run_cli(cluster, &["on-loss"]).await.assert_says(&["on-loss wait"]);
    run_cli(cluster, &["on-loss", "accept"]).await.assert_says(&["restarts empty"]);
}

async fn what_cannot_be_asked_for_is_refused(cluster: &Cluster) {
    for count in ["0", "8", "-1", "many"] {
        run_cli(cluster, &["replicas", count]).await.assert_failed(2, &[count, "1 to 7"]);
    }

    run_cli(cluster, &["consistency", "all"]).await.assert_failed(2, &["'all'", "eventual, quorum or strong"]);
    run_cli(cluster, &["on-loss", "panic"]).await.assert_failed(2, &["'panic'", "accept or wait"]);
    assert_eq!(cli_json(cluster, &["status"]).await["config"]["replicas"], 3);
}

async fn a_node_is_safe_to_stop_where_one_copy_is_asked_for_and_where_others_have_theirs(cluster: &Cluster) {
    cli_json(cluster, &["replicas", "1", "--wait", WAIT]).await;
    let safety = cli_json(cluster, &["safe-to-stop", "a-1"]).await;
    assert_eq!(safety["safe"], true, "one copy is all that is asked for: {safety}");

    cli_json(cluster, &["replicas", "3", "--wait", WAIT]).await;
    assert_eq!(cli_json(cluster, &["safe-to-stop", "a-1"]).await["reasons"], json!([]));
}
