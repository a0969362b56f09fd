//! Three nodes with data directories lose no acknowledged call to one node's disk or clock, in whatever order they stop
//! and return.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use futures::future::join_all;
use hyper::Method;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::fixture::{SCRIPTED, StatefulRing};
use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::node::NodeProcess;
use crate::workers::fixture::{LIMIT, get};

const NODES: [&str; 3] = ["w1", "w2", "w3"];
const KEYS: usize = 10;

/// A ring at `quorum` whose nodes have data directories.
struct DurableRing {
    ring: StatefulRing,
    partitions: u16,
    flags: &'static str,
}

impl DurableRing {
    async fn start(flags: &'static str) -> Self {
        Self::with_partitions(8, flags).await
    }

    async fn with_partitions(partitions: u16, flags: &'static str) -> Self {
        let mut durable = Self { ring: StatefulRing::new().await, partitions, flags };

        for name in NODES {
            durable.spawn(name);
        }

        durable.ring.settled().await;
        durable.ring.billing.wait_for_line("status", "consistency quorum").await;
        durable
    }

    fn data_dir(&self, name: &str) -> PathBuf {
        self.ring.folder_of(name).join("data")
    }

    fn command(&self, name: &str) -> Command {
        let common = format!("--partitions {} --worker-timeout 20s", self.partitions);
        let flags = format!("{common} --data-dir {} {}", self.data_dir(name).display(), self.flags);

        let mut command = self.ring.command(name, &flags, SCRIPTED);
        command.env("RUST_LOG", "info,async_nats=warn,nats_ring::node::replication::clock_exchange=debug");

        command
    }

    fn spawn(&mut self, name: &str) -> &NodeProcess {
        let command = self.command(name);
        self.ring.cluster.spawn_command(name, command)
    }

    /// Kills the nodes together, so that none of them sees another one fail.
    fn crash(&mut self, names: &[&str]) {
        let nodes = Vec::from_iter(names.iter().map(|name| self.ring.cluster.take(name)));

        nodes.iter().for_each(|node| node.signal(Signal::KILL));
        nodes.iter().for_each(NodeProcess::kill9);
    }

    /// Increments `keys` keys through `w1`, retrying under the request ID. Returns the counts in the replies.
    async fn increment(&self, keys: usize, request_id: &str) -> Vec<u64> {
        let increment = async |key: usize| {
            let body = json!({ "key": format!("k{key}"), "by": 1 });
            self.call_until_ok("add", request_id, &body).await["count"].as_u64().unwrap()
        };

        join_all((0..keys).map(increment)).await
    }

    async fn call_until_ok(&self, operation: &str, request_id: &str, body: &Value) -> Value {
        let url = self.ring.node("w1").url(&format!("/v1/call/{operation}")).await;
        let headers = [("Idempotency-Key", request_id)];

        eventually(LIMIT, &format!("{operation} succeeds for {body}"), || async {
            let answer = Http::new().request_with(Method::POST, &url, &headers, Some(body.to_string().into())).await?;
            if answer.status == 200 { Ok(answer.json()) } else { Err(answer.text()) }
        })
        .await
    }

    /// Asserts that each key has had exactly `count` increments, and takes another.
    async fn assert_counts(&self, count: u64) {
        assert_eq!(self.increment(KEYS, "check").await, [count + 1; KEYS], "acknowledged calls are lost or repeated");
    }

    async fn assert_rejects_calls(&self) {
        let answer = self.ring.call("w1", "add", &json!({ "key": "rejected", "by": 1 })).await;
        assert!([503, 504].contains(&answer.status), "{} {}", answer.status, answer.text());
    }

    /// Waits until the node has taken over all partitions, and is their only in-sync replica.
    async fn wait_until_alone(&self, name: &str) {
        eventually(LIMIT, "one node holds all partitions alone", || async {
            let overview = get(self.ring.node(name), "/v1/overview").await.json();
            let is_alone = |partition: &Value| partition["served"] == true && partition["in_sync"] == json!([name]);

            let partitions = &overview["partitions"];
            partitions.as_array().unwrap().iter().all(is_alone).then_some(()).ok_or_else(|| partitions.to_string())
        })
        .await;
    }
}

/// Copies a running node's files as of one moment, as a snapshot of its volume does.
fn take_volume_snapshot(node: &NodeProcess, data_dir: &Path, snapshot: &Path) {
    node.sigstop();
    let copied = Command::new("cp").arg("-Rp").args([data_dir, snapshot]).status().unwrap();
    node.sigcont();

    assert!(copied.success());
}

/// All nodes have crashed after two increments, and the volume of `w1` has been restored to a snapshot between them.
async fn after_crash_with_old_volume() -> DurableRing {
    let mut durable = DurableRing::start("").await;
    let data_dir = durable.data_dir("w1");
    let snapshot = data_dir.with_extension("snapshot");
    durable.increment(KEYS, "before-the-snapshot").await;

    take_volume_snapshot(durable.ring.node("w1"), &data_dir, &snapshot);
    durable.increment(KEYS, "after-the-snapshot").await;
    durable.crash(&NODES);

    std::fs::remove_dir_all(&data_dir).unwrap();
    std::fs::rename(&snapshot, &data_dir).unwrap();

    durable
}

#[tokio::test]
async fn the_ring_recovers_from_two_crashed_nodes_after_the_last_one_has_lost_its_disk() {
    let mut durable = DurableRing::start("").await;
    durable.increment(KEYS, "first").await;

    durable.crash(&["w2", "w3"]);
    durable.wait_until_alone("w1").await;
    durable.assert_rejects_calls().await;

    // A drain would record the last write in the claims, which shows that the other nodes' files are complete.
    durable.crash(&["w1"]);
    std::fs::remove_dir_all(durable.data_dir("w1")).unwrap();

    for name in NODES {
        durable.spawn(name);
    }

    durable.assert_counts(1).await;
    durable.ring.settled().await;
}

#[tokio::test]
async fn a_node_that_returns_first_with_a_recent_snapshot_of_its_volume_undoes_no_call() {
    /// Six leases, which is longer than a takeover waits for a majority of the replicas.
    const HEAD_START: Duration = Duration::from_secs(18);

    let mut durable = after_crash_with_old_volume().await;

    durable.spawn("w1").wait_log("http listening", LIMIT).await;
    tokio::time::sleep(HEAD_START).await;

    durable.spawn("w2");
    durable.spawn("w3");
    durable.ring.settled().await;
    durable.assert_counts(2).await;
}

#[tokio::test]
async fn nodes_that_each_start_when_the_previous_one_is_ready_recover_all_calls() {
    let mut durable = DurableRing::start("").await;
    durable.increment(KEYS, "first").await;
    durable.crash(&NODES);

    for name in NODES {
        durable.spawn(name).wait_ready(LIMIT).await;
    }

    durable.ring.settled().await;
    durable.assert_counts(1).await;
}

#[tokio::test]
async fn the_only_node_that_returns_waits_until_the_operator_forgets_another() {
    let mut durable = DurableRing::start("").await;
    durable.increment(KEYS, "first").await;
    durable.crash(&NODES);

    durable.spawn("w1").wait_ready(LIMIT).await;
    let billing = &durable.ring.billing;

    let status = billing.wait_for_output("status", &["nats-ring forget w", "w2", "w3"]).await;
    let partitions = get(durable.ring.node("w1"), "/v1/overview").await.json()["partitions"].take();
    assert!(partitions.as_array().unwrap().iter().all(|partition| partition["served"] == false), "{status}");
    durable.assert_rejects_calls().await;

    let alerts = billing.wait_for_output("alerts --check", &["partitions-unavailable is active", "w2, w3"]).await;
    assert!(!alerts.contains("--copy-rate"), "{alerts}");

    billing.run("forget w2", 0).await;
    durable.spawn("w4");
    durable.assert_counts(1).await;

    let status = durable.ring.billing.wait_for_output("status", &["partitions"]).await;
    assert!(!status.contains("nats-ring forget"), "{status}");
}

#[tokio::test]
async fn forgetting_one_node_does_not_make_a_lone_node_trust_its_old_files() {
    /// Longer than a takeover takes.
    const HEAD_START: Duration = Duration::from_secs(5);

    let mut durable = after_crash_with_old_volume().await;

    durable.spawn("w1").wait_ready(LIMIT).await;
    durable.ring.billing.wait_for_output("status", &["nats-ring forget w2"]).await;
    durable.ring.billing.run("forget w2", 0).await;
    tokio::time::sleep(HEAD_START).await;

    durable.spawn("w3");
    durable.assert_counts(2).await;
}

#[tokio::test]
async fn a_node_that_returns_after_the_operator_has_ended_the_wait_keeps_its_later_writes() {
    let forget_both = &["forget w2", "forget w3"][..];
    let cases = [(forget_both, &["w3"][..]), (forget_both, &["w2", "w3"]), (&["consistency eventual"], &["w3"])];

    for (commands, returning) in cases {
        let mut durable = after_crash_with_old_volume().await;

        durable.spawn("w1").wait_ready(LIMIT).await;
        durable.ring.billing.wait_for_output("status", &["nats-ring forget w"]).await;

        for command in commands {
            durable.ring.billing.run(command, 0).await;
        }

        durable.wait_until_alone("w1").await;

        for name in returning {
            durable.spawn(name).wait_ready(LIMIT).await;
        }

        durable.ring.node("w3").wait_log(r#"alert="unused-files""#, LIMIT).await;
    }
}

#[tokio::test]
async fn nodes_that_have_run_without_their_volumes_resume_from_them() {
    let mut durable = DurableRing::start("").await;
    durable.increment(KEYS, "first").await;
    durable.crash(&NODES);

    for name in NODES {
        let data_dir = durable.data_dir(name);

        std::fs::rename(&data_dir, data_dir.with_extension("volume")).unwrap();
        durable.spawn(name);
    }

    durable.ring.billing.wait_for_output("status", &["start those nodes with their files", "3 active"]).await;
    durable.assert_rejects_calls().await;

    for name in NODES {
        let data_dir = durable.data_dir(name);
        durable.ring.cluster.take(name).drain(LIMIT).await;

        std::fs::remove_dir_all(&data_dir).unwrap();
        std::fs::rename(data_dir.with_extension("volume"), &data_dir).unwrap();
        durable.spawn(name);
    }

    durable.assert_counts(1).await;
}

#[tokio::test]
async fn the_only_current_files_are_used_after_metadata_loss_once_the_other_replica_is_forgotten() {
    let mut durable = DurableRing::start("").await;
    durable.increment(KEYS, "with-three-nodes").await;

    durable.ring.cluster.take("w3").drain(LIMIT).await;
    durable.increment(KEYS, "with-two-nodes").await;
    durable.crash(&["w1", "w2"]);

    std::fs::remove_dir_all(durable.data_dir("w2")).unwrap();
    durable.ring.billing.api("STREAM.DELETE.KV_ring-billing", Value::Null).await;

    for name in ["w1", "w3", "w2"] {
        durable.spawn(name).wait_log("lease acquired", LIMIT).await;
    }

    durable.ring.billing.wait_for_output("status", &["3 active", "stop it and run 'nats-ring forget NODE"]).await;
    durable.assert_rejects_calls().await;

    durable.ring.cluster.take("w2").drain(LIMIT).await;
    durable.ring.billing.run("forget w2", 0).await;
    durable.assert_counts(2).await;

    durable.spawn("w2");
    durable.ring.settled().await;
}

#[tokio::test]
async fn the_nodes_that_left_earlier_continue_after_metadata_loss_once_the_last_one_is_forgotten() {
    let mut durable = DurableRing::start("").await;
    durable.increment(KEYS, "first").await;

    durable.ring.cluster.take("w3").drain(LIMIT).await;
    durable.increment(KEYS, "second").await;

    for name in ["w1", "w2"] {
        durable.ring.cluster.take(name).drain(LIMIT).await;
    }

    std::fs::remove_dir_all(durable.data_dir("w2")).unwrap();
    durable.ring.billing.api("STREAM.DELETE.KV_ring-billing", Value::Null).await;

    for name in ["w1", "w3", "w2"] {
        durable.spawn(name).wait_log("lease acquired", LIMIT).await;
    }

    durable.ring.billing.wait_for_output("status", &["3 active", "stop it and run 'nats-ring forget NODE"]).await;
    durable.ring.cluster.take("w2").drain(LIMIT).await;
    durable.ring.billing.run("forget w2", 0).await;

    durable.assert_counts(2).await;
}

/// Only Linux has a boot ID.
#[cfg(target_os = "linux")]
mod reboot {
    use std::time::SystemTime;

    use super::*;
    use crate::common::preload;
    use crate::workers::fixture::until;

    const KEYS: usize = 30;
    const TIMER_SECONDS: f64 = 1800.0;
    const CLOCK_AHEAD: Duration = Duration::from_secs(3600);
    const BOOT_ID: &str = "00000000-0000-4000-8000-000000000001";

    /// Starts a node on a machine that has a new boot ID, and whose wall clock is ahead.
    async fn start_rebooted(durable: &mut DurableRing, name: &str) {
        let id_file = durable.ring.folder_of(name).join("boot_id");
        std::fs::write(&id_file, BOOT_ID).unwrap();

        let mut command = durable.command(name);
        command.env("LD_PRELOAD", preload::build("tests/processes/workers/stateful/reboot.c"));
        command.env("REBOOT_ID_FILE", id_file).env("REBOOT_SECONDS_AHEAD", CLOCK_AHEAD.as_secs().to_string());

        let line = durable.ring.cluster.spawn_command(name, command).wait_log("lease acquired", LIMIT).await;
        let logged_at = humantime::parse_rfc3339(line.split_whitespace().next().unwrap()).unwrap();
        assert!(logged_at > SystemTime::now() + CLOCK_AHEAD / 2, "the clock is not ahead: {line}");

        let has_boot_id =
            |file: PathBuf| String::from_utf8_lossy(&std::fs::read(file).unwrap_or_default()).contains(BOOT_ID);
        let mut files = std::fs::read_dir(durable.data_dir(name)).unwrap().map(|file| file.unwrap().path());
        assert!(files.any(has_boot_id), "the node has not seen the new boot ID");
    }

    #[tokio::test]
    async fn a_clock_that_is_ahead_after_a_reboot_fires_no_timer_and_repeats_no_call() {
        let mut durable = DurableRing::start("--lease 10s").await;
        let timer_keys = Vec::from_iter((0..KEYS).map(|number| format!("timer{number}")));

        for key in &timer_keys {
            let response = json!({ "timer": TIMER_SECONDS, "reply": {} }).to_string();
            durable.call_until_ok("respond", "timer", &json!({ "key": key, "text": response })).await;
        }

        durable.increment(KEYS, "retried").await;

        durable.ring.cluster.take("w3").drain(LIMIT).await;
        start_rebooted(&mut durable, "w3").await;
        durable.ring.settled().await;

        let counts = durable.increment(KEYS, "retried").await;
        let repeated = counts.iter().filter(|count| **count != 1).count();

        let ring = &durable.ring;
        let report = async |key: &String| get(ring.node("w1"), &format!("/v1/state/{key}")).await.json();
        let reports = join_all(timer_keys.iter().map(report)).await;
        let early = reports.iter().filter(|report| report["timer"].as_f64() < Some(TIMER_SECONDS - 300.0)).count();

        assert!(early + repeated == 0, "of {KEYS} each, {early} timers are early and {repeated} calls ran twice");

        let owners = join_all(timer_keys.iter().map(|key| ring.owner("w1", key))).await;
        assert!(owners.iter().any(|owner| owner == "w3"), "the rebooted node owns no timer");
    }

    #[tokio::test]
    async fn drained_nodes_that_start_in_order_after_a_reboot_need_no_full_sync() {
        let mut durable = DurableRing::start("").await;

        // These keys reach every partition.
        durable.increment(KEYS, "first").await;

        for name in NODES.iter().rev() {
            durable.ring.cluster.take(name).drain(LIMIT).await;
        }

        for name in ["w1", "w2"] {
            start_rebooted(&mut durable, name).await;
            durable.ring.node(name).wait_ready(LIMIT).await;
        }

        durable.assert_counts(1).await;

        for name in ["w1", "w2"] {
            assert_eq!(full_sync_bytes(&durable, name).await, 0, "{name}");
        }
    }

    #[tokio::test]
    async fn clocks_that_are_ahead_after_all_nodes_have_rebooted_repeat_no_call() {
        let mut durable = DurableRing::start("").await;
        durable.increment(KEYS, "retried").await;
        durable.crash(&NODES);

        for name in NODES {
            start_rebooted(&mut durable, name).await;
        }

        assert_eq!(durable.increment(KEYS, "retried").await, [1; KEYS]);
    }

    #[tokio::test]
    async fn a_slow_clock_that_a_reboot_corrects_repeats_no_call() {
        let mut durable = DurableRing { ring: StatefulRing::new().await, partitions: 8, flags: "" };
        let id_file = durable.ring.folder_of("w1").join("boot_id");
        std::fs::write(&id_file, BOOT_ID).unwrap();

        let mut command = durable.command("w1");
        command.env("LD_PRELOAD", preload::build("tests/processes/workers/stateful/reboot.c"));
        command.env("REBOOT_ID_FILE", id_file).env("REBOOT_SECONDS_AHEAD", format!("-{}", CLOCK_AHEAD.as_secs()));
        durable.ring.cluster.spawn_command("w1", command).wait_ready(LIMIT).await;

        durable.increment(KEYS, "retried").await;
        durable.crash(&["w1"]);
        durable.spawn("w1").wait_ready(LIMIT).await;

        assert_eq!(durable.increment(KEYS, "retried").await, [1; KEYS]);
    }

    #[tokio::test]
    async fn two_nodes_that_reboot_keep_their_replicas_and_serve_without_the_third() {
        let mut durable = DurableRing::start("").await;
        durable.increment(KEYS, "first").await;

        for name in ["w1", "w2"] {
            durable.ring.node("w3").wait_log(&format!("learned the boot clock of {name}"), LIMIT).await;
        }

        let sent_before = full_sync_bytes(&durable, "w3").await;
        durable.crash(&["w1", "w2"]);
        durable.wait_until_alone("w3").await;

        for name in ["w1", "w2"] {
            start_rebooted(&mut durable, name).await;
        }

        durable.ring.settled().await;
        assert_eq!(full_sync_bytes(&durable, "w3").await, sent_before);

        // The wall clocks are an hour ahead, and the replies are still recorded.
        durable.crash(&["w3"]);
        assert_eq!(durable.increment(KEYS, "first").await, [1; KEYS]);
    }

    /// A node without a boot ID rewrites its files at each start, and gets a full sync. Here that takes it 48 s.
    #[tokio::test]
    async fn a_full_sync_does_not_erase_the_only_other_replica_while_its_node_is_busy_with_snapshots() {
        const ALL_KEYS: usize = 300;

        let mut durable = DurableRing::with_partitions(48, "--lease 10s").await;
        durable.crash(&["w3"]);
        durable.increment(ALL_KEYS, "without-w3").await;

        durable.crash(&["w2"]);
        durable.wait_until_alone("w1").await;
        let sent_before = full_sync_bytes(&durable, "w1").await;

        let folder = durable.ring.folder_of("w2");
        std::fs::write(folder.join("boot_id"), "").unwrap();
        std::fs::write(folder.join("slow-snapshot"), "").unwrap();

        let sources = ["tests/processes/workers/stateful/reboot.c", "tests/processes/data_dir/disk_faults.c"];
        let mut command = durable.command("w2");
        command.env("LD_PRELOAD", std::env::join_paths(sources.map(preload::build)).unwrap());
        command.env("REBOOT_ID_FILE", folder.join("boot_id")).env("REBOOT_SECONDS_AHEAD", "0");
        command.env("DISK_FAULTS", &folder).env("DISK_FAULTS_DATA", durable.data_dir("w2"));

        // Otherwise the first full syncs could come before the snapshots.
        durable.ring.node("w1").sigstop();
        durable.ring.cluster.spawn_command("w2", command);
        until("w2 writes snapshots", || folder.join("snapshot-begun").exists()).await;
        durable.ring.node("w1").sigcont();

        eventually(LIMIT, "a full sync has begun", || async {
            (full_sync_bytes(&durable, "w1").await > sent_before).then_some(()).ok_or("nothing is sent")
        })
        .await;

        durable.crash(&["w1", "w2"]);
        std::fs::remove_dir_all(durable.data_dir("w1")).unwrap();

        for name in NODES {
            durable.spawn(name);
        }

        assert_eq!(durable.increment(ALL_KEYS, "check").await, [2; ALL_KEYS]);
    }

    async fn full_sync_bytes(durable: &DurableRing, name: &str) -> u64 {
        let metrics = get(durable.ring.node(name), "/metrics").await.text();
        let sent = metrics.lines().find(|line| line.starts_with("nats_ring_copied_bytes_total")).unwrap();

        sent.rsplit(' ').next().unwrap().parse().unwrap()
    }
}
