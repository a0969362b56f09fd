//! `watch` reports events as they happen, and exits on `--for`, `--count` or Ctrl-C.

use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use super::common::node::NodeProcess;
use super::fixture::{READY, cli_json, program, run_cli, start_cluster};
use crate::common::cluster::Cluster;

/// Spawns a command in the background, so that a test can wait for its output.
fn background(cluster: &Cluster, arguments: &[&str]) -> NodeProcess {
    let mut command: Command = program(arguments);
    command.env("NATS_RING_NATS", cluster.server.url());
    NodeProcess::spawn_command("watch", command)
}

/// Waits until the watch is established and will report later changes.
async fn watching(watch: &NodeProcess) {
    watch.wait_log("watching", READY).await;
}

#[tokio::test]
async fn watch_reports_live_events_and_exits_on_request() {
    let cluster = start_cluster().await;
    a_move_and_a_pause_are_told(&cluster).await;
    it_ends_after_the_time_given(&cluster).await;
    it_ends_quietly_on_ctrl_c(&cluster).await;
}

async fn a_move_and_a_pause_are_told(cluster: &Cluster) {
    let watch = background(cluster, &["watch", "--json"]);
    watching(&watch).await;

    let owner = cli_json(cluster, &["ring"]).await["partitions"][9]["owner"].clone();
    let target = if owner == "a-1" { "b-1" } else { "a-1" };
    cli_json(cluster, &["move", "9", target, "--wait", "40s"]).await;
    cli_json(cluster, &["pause"]).await;
    watch.wait_log("\"paused\":true", READY).await;
    watch.wait_log("\"partition\":9,", READY).await;

    let events: Vec<Value> = watch.log().lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(events[0]["type"], "watching");

    let of = |kind: &str| events.iter().filter(|event| event["type"] == kind).cloned().collect::<Vec<_>>();
    let moved = of("partition_owned").into_iter().find(|event| event["partition"] == 9).unwrap();
    assert_eq!((&moved["from"], &moved["to"]), (&owner, &json!(target)), "{events:?}");

    let changes = of("config_changed");
    assert_eq!(changes[0]["config"]["pins"], json!({ "9": target }), "{events:?}");
    assert!(!of("plan_written").is_empty(), "{events:?}");
}

async fn it_ends_after_the_time_given(cluster: &Cluster) {
    let run = run_cli(cluster, &["watch", "--for", "300ms"]).await;
    run.assert_says(&["watching: plan", "a-1", "a-2", "b-1"]);

    let counted = background(cluster, &["watch", "--count", "1"]);
    watching(&counted).await;
    cli_json(cluster, &["resume"]).await;
    assert_eq!(counted.wait_exit(READY).await, Some(0), "{}", counted.log());
    assert_eq!(counted.log().lines().count(), 2, "{}", counted.log());
    assert!(counted.log().contains("configuration: not paused"), "{}", counted.log());
}

async fn it_ends_quietly_on_ctrl_c(cluster: &Cluster) {
    let watch = background(cluster, &["watch"]);
    watching(&watch).await;

    let pid = rustix::process::Pid::from_raw(i32::try_from(watch.pid()).unwrap()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    assert_eq!(watch.wait_exit(Duration::from_secs(20)).await, Some(0), "{}", watch.log());
    assert_eq!(watch.log().lines().count(), 1, "{}", watch.log());
}
