//! Every kind of planned stop lets a running job end. `job_interruptions` has the rolling restart.

use std::os::unix::process::CommandExt;

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::json;

use super::fixture::{PATIENT, SCRIPTED, StatefulRing};
use crate::common::node::NodeProcess;
use crate::workers::fixture::{LIMIT, until};

const ONE: [&str; 1] = ["w1"];
const THREE: [&str; 3] = ["w1", "w2", "w3"];

/// Starts each node as a terminal does: under its supervisor, and in a process group of its own.
async fn start(ring: &mut StatefulRing, names: &[&str]) {
    let consistency = if names.len() > 1 { "--consistency quorum" } else { "" };

    for name in names {
        let folder = ring.folder_of(name).join("data");
        let flags = format!("--partitions 1 {PATIENT} {consistency} --sync --data-dir {}", folder.display());

        let mut command = ring.command(name, &flags, SCRIPTED);
        command.env("NATS_RING_SUPERVISE", "true").process_group(0);
        ring.cluster.spawn_command(name, command);
    }

    ring.settled().await;
}

/// Stops all nodes while a job of 4 s runs, and starts them again.
async fn assert_job_runs_once(names: &[&str], stop: impl AsyncFn(&StatefulRing, &NodeProcess)) {
    let runs = |ring: &StatefulRing| names.iter().map(|name| ring.recorded_ids(name, "a").len()).sum::<usize>();

    let mut ring = StatefulRing::new().await;
    start(&mut ring, names).await;

    ring.start_job("w1", "a", json!({ "body": { "seconds": 4 } })).await;
    until("the job runs", || runs(&ring) == 1).await;

    for name in names {
        stop(&ring, ring.node(name)).await;
    }

    for name in names {
        assert_eq!(ring.cluster.take(name).wait_exit(LIMIT).await, Some(0), "{name}");
    }

    start(&mut ring, names).await;
    ring.result_turn("w1", "a").await;
    assert_eq!(runs(&ring), 1);
}

#[tokio::test]
async fn a_job_runs_once_when_the_only_node_gets_sigterm() {
    assert_job_runs_once(&ONE, async |_, node| node.sigterm()).await;
}

#[tokio::test]
async fn a_job_runs_once_when_the_only_node_gets_ctrl_c() {
    let press_ctrl_c = async |_: &StatefulRing, node: &NodeProcess| {
        let group = Pid::from_raw(node.pid().cast_signed()).unwrap();
        kill_process_group(group, Signal::INT).unwrap();
    };

    assert_job_runs_once(&ONE, press_ctrl_c).await;
}

#[tokio::test]
async fn a_job_runs_once_when_the_only_node_is_drained_by_force() {
    assert_job_runs_once(&ONE, async |ring, _| drop(ring.billing.run("drain w1 --force", 0).await)).await;
}

#[tokio::test]
async fn a_job_runs_once_when_all_nodes_stop_together() {
    assert_job_runs_once(&THREE, async |_, node| node.sigterm()).await;
}

/// `interrupt` runs while `w1` leaves for good, before it has handed off the only replica.
async fn assert_only_replica_survives(interrupt: impl AsyncFn(&StatefulRing, &NodeProcess)) {
    let flags = |ring: &StatefulRing, name| {
        let folder = ring.folder_of(name).join("data");
        format!("--partitions 1 --replicas 1 --lease 2s --job-grace 60s --data-dir {}", folder.display())
    };

    let mut ring = StatefulRing::new().await;
    ring.spawn("w1", &flags(&ring, "w1"), SCRIPTED).wait_ready(LIMIT).await;
    ring.add("w1", "count", 7).await;

    // The job's grace delays the handoff.
    ring.start_job("w1", "a", json!({ "body": { "seconds": 50 } })).await;
    until("the job runs", || ring.recorded_ids("w1", "a").len() == 1).await;
    ring.spawn("w2", &flags(&ring, "w2"), SCRIPTED).wait_log("lease acquired", LIMIT).await;
    ring.billing.run("drain w1 --for-good --force --for 1s", 8).await;

    let leaving = ring.cluster.take("w1");
    interrupt(&ring, &leaving).await;
    assert_eq!(leaving.wait_exit(LIMIT).await, Some(8));

    ring.spawn("w1", &flags(&ring, "w1"), SCRIPTED).wait_ready(LIMIT).await;
    ring.wait_for_state("w1", "count", json!(7)).await;
}

#[tokio::test]
async fn a_node_that_is_evicted_while_it_leaves_for_good_keeps_the_only_replica() {
    assert_only_replica_survives(async |ring, leaving| {
        leaving.sigstop();
        ring.billing.wait_for_line("nodes", "evicted").await;
        leaving.sigcont();
    })
    .await;
}

#[tokio::test]
async fn a_node_that_leaves_for_good_while_the_bucket_is_lost_keeps_the_only_replica() {
    assert_only_replica_survives(async |ring, _| {
        ring.billing.api("STREAM.DELETE.KV_ring-billing", json!(null)).await;
    })
    .await;
}
