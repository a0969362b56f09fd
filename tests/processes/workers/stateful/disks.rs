//! The use of the disk follows the changes, and a disk that is small, full or hanging, or whose directory is replaced,
//! costs no data.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use futures::future::join_all;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::fixture::{PATIENT, SCRIPTED, StatefulRing};
use crate::common::eventually::eventually;
use crate::common::node::NodeProcess;
use crate::common::preload;
use crate::common::small_disk::SmallDisk;
use crate::workers::fixture::{LIMIT, get, shows, until};

const NODES: [&str; 3] = ["w1", "w2", "w3"];
const MIB: u64 = 1024 * 1024;
const KEYS: usize = 100;
const STATE_BYTES: usize = 200_000;
/// Three times the data plus 64 MiB.
const ADVISED_BYTES: u64 = 3 * (KEYS * STATE_BYTES) as u64 + 64 * MIB;

/// A ring at `quorum` whose nodes have a disk each, with the faults of `disk_faults.c`.
struct DiskRing {
    ring: StatefulRing,
    disks: BTreeMap<&'static str, SmallDisk>,
    fault_library: PathBuf,
    flags: &'static str,
}

impl DiskRing {
    /// Calls continue on a disk that has failed.
    async fn start_without_sync(nodes: &[&'static str], disk_bytes: u64) -> Self {
        Self::start_with(nodes, disk_bytes, "--sync=false").await
    }

    async fn start(nodes: &[&'static str], disk_bytes: u64) -> Self {
        Self::start_with(nodes, disk_bytes, "").await
    }

    async fn start_with(nodes: &[&'static str], disk_bytes: u64, flags: &'static str) -> Self {
        let ring = StatefulRing::new().await;
        let mount =
            |name: &&'static str| (*name, SmallDisk::mount(&ring.folder_of(&format!("{name}-disk")), disk_bytes));
        let disks = nodes.iter().map(mount).collect();
        let fault_library = preload::build("tests/processes/data_dir/disk_faults.c");

        let mut started = Self { ring, disks, fault_library, flags };
        started.spawn_all().await;
        started
    }

    fn data_dir(&self, name: &str) -> PathBuf {
        self.disks[name].path.join("data")
    }

    async fn spawn_all(&mut self) {
        self.spawn_all_without_waiting();
        self.ring.settled().await;
    }

    fn spawn_all_without_waiting(&mut self) {
        for name in Vec::from_iter(self.disks.keys().copied()) {
            self.spawn(name);
        }
    }

    fn command(&self, name: &str) -> Command {
        let replication = format!("--partitions 8 --replicas {} --consistency quorum", self.disks.len());
        let flags = format!("{PATIENT} {replication} {} --data-dir {}", self.flags, self.data_dir(name).display());
        let mut command = self.ring.command(name, &flags, SCRIPTED);

        command.env("LD_PRELOAD", &self.fault_library).env("DISK_FAULTS", self.ring.folder_of(name));
        command.env("DISK_FAULTS_DATA", self.ring.folder_of(&format!("{name}-disk")));

        command
    }

    fn spawn(&mut self, name: &str) -> &NodeProcess {
        let command = self.command(name);
        self.ring.cluster.spawn_command(name, command)
    }

    fn crash_all(&mut self) {
        let nodes = Vec::from_iter(self.disks.keys().map(|name| self.ring.cluster.take(name)));
        nodes.iter().for_each(|node| node.signal(Signal::KILL));
        nodes.iter().for_each(NodeProcess::kill9);
    }

    async fn crash_and_restart_all(&mut self) {
        self.crash_all();
        self.spawn_all().await;
    }

    fn log_count(&self, name: &str) -> usize {
        files_in(&self.data_dir(name), Ok).keys().filter(|file| file.ends_with(".log")).count()
    }

    fn set_fault(&self, name: &str, fault: &str, is_active: bool) {
        let path = self.ring.folder_of(name).join(fault);
        if is_active { std::fs::write(path, "").unwrap() } else { std::fs::remove_file(path).unwrap() }
    }

    /// Gives each key a large state that starts with `tag`, `rounds` times. Calls may only be slowed down.
    async fn write_large_states(&self, rounds: usize, tag: &str) {
        const CALLERS: usize = 10;

        let caller = async |first_call: usize| {
            for call in (first_call..rounds * KEYS).step_by(CALLERS) {
                // A state that stays the same is not logged.
                let text = json!({ "state": [tag, call, "FILLER"] }).to_string();
                let body = json!({ "key": format!("k{}", call % KEYS), "text": text, "filler": STATE_BYTES });

                eventually(LIMIT, "the call is executed", || async {
                    let answer = self.ring.call("w1", "respond", &body).await;
                    assert!([200, 429].contains(&answer.status), "{}", answer.text());

                    (answer.status == 200).then_some(()).ok_or_else(|| answer.text())
                })
                .await;
            }
        };

        join_all((0..CALLERS).map(caller)).await;
    }

    async fn assert_large_states(&self, tag: &str) {
        for key in 0..KEYS {
            assert_eq!(self.ring.state("w1", &format!("k{key}")).await[0], tag, "k{key}");
        }
    }

    /// Sends to the key `bob` from every partition, and waits until its count is `expected`.
    async fn send_from_16_keys(&self, expected: u64) {
        let send = json!({ "send": [{ "key": "bob", "operation": "add", "body": { "by": 1 } }] });
        for payer in 0..16 {
            assert_eq!(self.ring.respond("w1", &format!("payer-{payer}"), &send.to_string()).await.status, 200);
        }

        eventually(LIMIT, "all sends have arrived", || async {
            let count = self.ring.state("w1", "bob").await;
            (count == json!(expected)).then_some(()).ok_or(count)
        })
        .await;
    }

    /// Fills all disks, and calls until that is rejected. Returns the acknowledged count.
    async fn count_until_full(&self) -> i64 {
        let mut count = self.ring.add("w1", "counter", 1).await;

        loop {
            self.disks.values().for_each(SmallDisk::fill);

            let answer = self.ring.call("w1", "add", &json!({ "key": "counter", "by": 1 })).await;
            let Some(next) = answer.json()["count"].as_i64() else { return count };

            count = next;
        }
    }

    /// Asserts that the counter has every acknowledged call, and at most the one that failed.
    async fn assert_count(&self, acknowledged: i64) {
        let count = eventually(LIMIT, "the counter is served", || async {
            let answer = self.ring.call("w1", "add", &json!({ "key": "counter", "by": 0 })).await;
            answer.json()["count"].as_i64().ok_or_else(|| answer.text())
        })
        .await;

        assert!((acknowledged..=acknowledged + 1).contains(&count), "{count} of {acknowledged}");
    }

    async fn wait_for_alert(&self, name: &str, alert: &str, is_active: bool) {
        let line = format!("alert_active{{alert=\"{alert}\"}} {}", u8::from(is_active));
        shows(self.ring.node(name), "/metrics", &line).await;
    }
}

/// The regular files in a directory. Those that vanish meanwhile are left out.
fn files_in<T>(folder: &Path, read: impl Fn(PathBuf) -> std::io::Result<T>) -> BTreeMap<String, T> {
    let entries = std::fs::read_dir(folder).unwrap().flatten().filter(|entry| entry.path().is_file());
    entries.filter_map(|entry| Some((entry.file_name().into_string().unwrap(), read(entry.path()).ok()?))).collect()
}

/// All bytes that the process has passed to `write` and its like, which leaves out its sockets.
fn written_bytes(node: &NodeProcess) -> u64 {
    let counters = std::fs::read_to_string(format!("/proc/{}/io", node.pid())).unwrap();
    counters.lines().find_map(|line| line.strip_prefix("wchar: ")).unwrap().parse().unwrap()
}

#[tokio::test]
async fn an_idle_node_writes_less_than_a_megabyte_a_minute() {
    /// Release 0.7 rewrote all state every 60 s.
    const OBSERVED: Duration = Duration::from_secs(65);

    let disks = DiskRing::start(&["w1"], ADVISED_BYTES).await;
    disks.write_large_states(1, "only").await;

    let before = written_bytes(disks.ring.node("w1"));
    tokio::time::sleep(OBSERVED).await;

    let written = written_bytes(disks.ring.node("w1")) - before;
    assert!(written < 1_000_000, "{written} bytes");
}

#[tokio::test]
async fn a_burst_keeps_the_directory_within_three_times_the_data_plus_64_mib() {
    let disks = DiskRing::start(&["w1"], 1024 * MIB).await;
    disks.set_fault("w1", "slow-snapshot", true);

    let mut peak_bytes = 0;
    let observe = async {
        loop {
            let lengths = files_in(&disks.data_dir("w1"), |path| Ok(path.metadata()?.len()));
            peak_bytes = lengths.values().sum::<u64>().max(peak_bytes);

            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };

    tokio::select! {
        () = disks.write_large_states(12, "burst") => {}
        () = observe => {}
    }

    assert!((ADVISED_BYTES / 3..=ADVISED_BYTES).contains(&peak_bytes), "{peak_bytes} of {ADVISED_BYTES} bytes");
}

#[tokio::test]
async fn a_burst_on_disks_of_the_advised_size_stops_no_send_and_loses_no_call() {
    let mut disks = DiskRing::start(&NODES, ADVISED_BYTES).await;
    disks.write_large_states(7, "burst").await;
    disks.write_large_states(1, "last").await;
    disks.send_from_16_keys(16).await;

    for name in NODES {
        assert!(!disks.ring.node(name).log().contains("persistence is paused"), "{}", disks.ring.node(name).log());
    }

    disks.crash_and_restart_all().await;
    disks.assert_large_states("last").await;
}

#[tokio::test]
async fn a_node_whose_syncs_hang_leaves_the_sets_and_returns_when_they_work() {
    let disks = DiskRing::start_without_sync(&NODES, ADVISED_BYTES).await;
    disks.set_fault("w3", "stalled-file-sync", true);
    disks.send_from_16_keys(16).await;

    eventually(LIMIT, "w3 is in no set", || async {
        let overview = get(disks.ring.node("w1"), "/v1/overview").await.json();
        let mut sets = overview["partitions"].as_array().unwrap().iter().map(|partition| &partition["in_sync"]);

        sets.all(|set: &Value| !set.to_string().contains("w3")).then_some(()).ok_or_else(|| overview.to_string())
    })
    .await;

    disks.ring.billing.wait_for_line("alerts", "it does not complete a sync of its log").await;

    disks.set_fault("w3", "stalled-file-sync", false);
    disks.ring.settled().await;
    disks.send_from_16_keys(32).await;
}

#[tokio::test]
async fn no_other_node_may_be_stopped_while_a_disk_is_full() {
    let disks = DiskRing::start_without_sync(&NODES, ADVISED_BYTES).await;
    disks.disks["w3"].fill();
    disks.write_large_states(1, "first").await;
    disks.wait_for_alert("w3", "keep-failing", true).await;

    for command in ["safe-to-stop w1", "drain w1"] {
        let output = disks.ring.billing.run(command, 11).await;
        assert!(output.contains("'w3' cannot, because its write-ahead log was paused"), "{output}");
    }

    disks.ring.billing.wait_for_line("safe-to-stop w3", "'w3' may not save its replicas, or start again").await;

    disks.disks["w3"].free();
    disks.ring.billing.wait_for_line("safe-to-stop w1", "w1 can be stopped").await;
}

#[tokio::test]
async fn a_full_disk_keeps_its_logs_and_is_complete_again_once_it_has_space() {
    let mut disks = DiskRing::start_without_sync(&["w1"], ADVISED_BYTES).await;
    let read_logs = |disks: &DiskRing| {
        let mut lengths = files_in(&disks.data_dir("w1"), |path| Ok(path.metadata()?.len()));
        lengths.retain(|name, _| name.ends_with(".log"));
        lengths
    };

    // Without snapshots, these logs are the only record of the calls, and far larger than a round needs.
    disks.set_fault("w1", "failing-snapshot", true);
    disks.write_large_states(3, "first").await;
    let logs = read_logs(&disks);

    disks.disks["w1"].fill();
    disks.write_large_states(1, "last").await;

    // The alert has the latest error, which may already be that of a snapshot.
    disks.ring.node("w1").wait_log("paused until a retry succeeds error=No space left on device", LIMIT).await;
    disks.wait_for_alert("w1", "keep-failing", true).await;
    assert!(logs.iter().all(|(name, bytes)| read_logs(&disks).get(name) >= Some(bytes)), "{logs:?}");

    disks.set_fault("w1", "failing-snapshot", false);
    disks.disks["w1"].free();
    disks.wait_for_alert("w1", "keep-failing", false).await;
    disks.send_from_16_keys(16).await;

    disks.crash_and_restart_all().await;
    disks.assert_large_states("last").await;
}

#[tokio::test]
async fn a_paused_log_is_not_resumed_until_a_snapshot_would_fit() {
    let disks = DiskRing::start_without_sync(&["w1"], ADVISED_BYTES).await;
    disks.write_large_states(1, "first").await;

    disks.disks["w1"].fill();
    disks.write_large_states(1, "last").await;
    disks.ring.node("w1").wait_log("persistence is paused", LIMIT).await;

    let log_count = disks.log_count("w1");
    disks.disks["w1"].fill();
    disks.disks["w1"].free_only(MIB);
    disks.ring.billing.wait_for_line("alerts", &format!("the disk has only {MIB} free")).await;

    assert_eq!(disks.log_count("w1"), log_count);
}

#[tokio::test]
async fn a_replica_is_not_saved_before_its_full_sync_if_that_would_fill_the_disk() {
    let mut disks = DiskRing::start(&NODES, ADVISED_BYTES).await;
    disks.write_large_states(1, "first").await;
    disks.ring.cluster.take("w3").drain(LIMIT).await;
    disks.write_large_states(1, "last").await;

    // After a restart, the owners have no recent changes with which `w3` could fill its disk before any full sync.
    let crashed = ["w1", "w2"].map(|name| disks.ring.cluster.take(name));
    crashed.iter().for_each(NodeProcess::kill9);

    disks.spawn("w1");
    disks.spawn("w2").wait_ready(LIMIT).await;
    disks.ring.node("w1").wait_ready(LIMIT).await;
    disks.ring.billing.wait_for_line("status", "billing: healthy").await;

    // With the sets too small, the returning node is asked to save its replicas. Each is larger than the free space.
    disks.ring.cluster.take("w2").drain(LIMIT).await;
    disks.disks["w3"].fill();
    disks.disks["w3"].free_only(MIB);

    let warning = disks.spawn("w3").wait_log("cannot keep a replica on disk during its full sync", LIMIT).await;
    assert!(warning.contains("error=a snapshot needs"), "{warning}");

    disks.disks["w3"].free();
    disks.ring.settled().await;
    disks.assert_large_states("last").await;
}

#[tokio::test]
async fn files_of_an_unfinished_repair_restore_every_call_from_before_the_disk_was_full() {
    let mut disks = DiskRing::start_without_sync(&["w1"], ADVISED_BYTES).await;
    let data_dir = disks.data_dir("w1");
    disks.write_large_states(1, "first").await;
    disks.ring.add("w1", "counter", 1).await;

    disks.disks["w1"].fill();
    disks.write_large_states(1, "lost").await;
    disks.ring.node("w1").wait_log("persistence is paused", LIMIT).await;
    disks.ring.add("w1", "counter", 10).await;

    let log_count = disks.log_count("w1");
    disks.set_fault("w1", "failing-snapshot", true);
    disks.disks["w1"].free();
    until("the log is resumed", || disks.log_count("w1") > log_count).await;
    disks.ring.add("w1", "counter", 100).await;

    disks.crash_all();
    disks.spawn_all_without_waiting();
    disks.wait_for_alert("w1", "unused-files", true).await;
    disks.crash_all();

    std::fs::rename(&data_dir, data_dir.with_extension("old")).unwrap();
    std::fs::rename(data_dir.with_extension("old").join("billing.w1.unused-1"), &data_dir).unwrap();
    disks.ring.billing.jetstream.delete_key_value("ring-billing").await.unwrap();

    disks.spawn_all().await;
    disks.assert_large_states("first").await;
    assert_eq!(disks.ring.add("w1", "counter", 2).await, 3);

    // No snapshot has been written, so this start reads the same logs, and one that continues the restored replicas.
    disks.crash_and_restart_all().await;
    disks.assert_large_states("first").await;
    assert_eq!(disks.ring.state("w1", "counter").await, 3);
}

#[tokio::test]
async fn a_backup_that_is_moved_into_the_place_of_the_directory_is_moved_aside_whole() {
    let mut disks = DiskRing::start(&["w1"], 1024 * MIB).await;
    let data_dir = disks.data_dir("w1");
    let backup = data_dir.with_extension("backup");
    disks.write_large_states(2, "old").await;

    let node = disks.ring.node("w1");
    node.sigstop();
    assert!(Command::new("cp").arg("-Rp").args([&data_dir, &backup]).status().unwrap().success());
    node.sigcont();

    let mut saved = files_in(&backup, std::fs::read);
    saved.retain(|name, _| !name.contains(".unfinished-"));
    disks.write_large_states(1, "new").await;

    std::fs::rename(&data_dir, data_dir.with_extension("replaced")).unwrap();
    std::fs::rename(&backup, &data_dir).unwrap();
    disks.wait_for_alert("w1", "unused-files", true).await;
    disks.send_from_16_keys(16).await;

    let moved = files_in(&data_dir.join("billing.w1.unused-1"), std::fs::read);
    assert_eq!(Vec::from_iter(moved.keys()), Vec::from_iter(saved.keys()));
    assert!(moved == saved, "a file of the backup has changed");

    disks.crash_and_restart_all().await;
    disks.assert_large_states("new").await;
}

#[tokio::test]
async fn a_call_is_acknowledged_only_once_it_is_synced() {
    let disks = DiskRing::start(&["w1"], ADVISED_BYTES).await;
    disks.set_fault("w1", "stalled-file-sync", true);

    let answer = disks.ring.call("w1", "add", &json!({ "key": "counter", "by": 1 })).await;
    assert_ne!(answer.status, 200, "{}", answer.text());

    disks.set_fault("w1", "stalled-file-sync", false);
    disks.assert_count(0).await;
}

async fn assert_return_from_full_disks(nodes: &[&'static str], stop: Signal) {
    /// Longer than the last second of a power failure, which files may always lack.
    const FULL_FOR: Duration = Duration::from_secs(8);

    let mut disks = DiskRing::start(nodes, ADVISED_BYTES).await;
    disks.write_large_states(1, "first").await;

    let acknowledged = disks.count_until_full().await;
    tokio::time::sleep(FULL_FOR).await;

    let stopped = Vec::from_iter(nodes.iter().map(|name| disks.ring.cluster.take(name)));
    stopped.iter().for_each(|node| node.signal(stop));
    join_all(stopped.iter().map(|node| node.wait_exit(LIMIT))).await;

    // A supervisor restarts the nodes in vain.
    disks.disks.values().for_each(SmallDisk::fill);
    let restarted = Vec::from_iter(nodes.iter().map(|name| NodeProcess::spawn_command(name, disks.command(name))));
    assert_eq!(join_all(restarted.iter().map(|node| node.wait_exit(LIMIT))).await, vec![Some(9); nodes.len()]);

    disks.disks.values().for_each(SmallDisk::free);
    disks.spawn_all().await;

    disks.assert_count(acknowledged).await;
    disks.assert_large_states("first").await;
}

#[tokio::test]
async fn the_ring_is_unavailable_while_full_disks_reject_every_change() {
    let disks = DiskRing::start(&NODES, ADVISED_BYTES).await;
    let acknowledged = disks.count_until_full().await;

    for name in NODES {
        shows(disks.ring.node(name), "/health?scope=ring", "changes are rejected").await;
    }

    let status = disks.ring.billing.run("status --check", 11).await;
    assert!(
        status.contains("unavailable: changes are rejected until these nodes can write to their disks"),
        "{status}"
    );

    disks.disks.values().for_each(SmallDisk::free);
    disks.assert_count(acknowledged).await;
    disks.ring.billing.wait_for_line("status", "billing: healthy").await;
}

#[tokio::test]
async fn one_node_that_was_killed_on_a_full_disk_returns_with_every_call() {
    assert_return_from_full_disks(&["w1"], Signal::KILL).await;
}

#[tokio::test]
async fn one_node_that_was_drained_on_a_full_disk_returns_with_every_call() {
    assert_return_from_full_disks(&["w1"], Signal::TERM).await;
}

#[tokio::test]
async fn one_node_that_restarts_without_room_for_a_snapshot_returns_with_every_call() {
    let mut disks = DiskRing::start(&["w1"], ADVISED_BYTES).await;
    disks.write_large_states(1, "first").await;
    let acknowledged = disks.count_until_full().await;

    let stopped = disks.ring.cluster.take("w1");
    stopped.sigterm();
    stopped.wait_exit(LIMIT).await;

    disks.disks["w1"].fill();
    disks.disks["w1"].free_only(4 * MIB);
    disks.spawn("w1").wait_log("lease acquired", LIMIT).await;
    disks.crash_all();

    disks.disks["w1"].free();
    disks.spawn_all().await;

    disks.assert_count(acknowledged).await;
    disks.assert_large_states("first").await;
}

#[tokio::test]
async fn three_nodes_that_were_killed_on_full_disks_return_with_every_call() {
    assert_return_from_full_disks(&NODES, Signal::KILL).await;
}

#[tokio::test]
async fn three_nodes_that_were_drained_on_full_disks_return_with_every_call() {
    assert_return_from_full_disks(&NODES, Signal::TERM).await;
}

#[tokio::test]
async fn a_node_that_crashes_while_it_repairs_its_files_returns_with_every_call() {
    let mut disks = DiskRing::start(&["w1"], ADVISED_BYTES).await;
    disks.write_large_states(1, "first").await;
    let acknowledged = disks.count_until_full().await;

    let log_count = disks.log_count("w1");
    disks.set_fault("w1", "failing-snapshot", true);
    disks.disks["w1"].free();
    until("the log is resumed", || disks.log_count("w1") > log_count).await;

    disks.crash_all();
    disks.set_fault("w1", "failing-snapshot", false);
    disks.spawn_all().await;
    disks.assert_count(acknowledged).await;

    let count = disks.ring.add("w1", "counter", 100).await;
    disks.crash_and_restart_all().await;
    disks.assert_count(count).await;
    disks.assert_large_states("first").await;
}

/// `w3` is away, and the other two crash. Only `w1` can use its files again.
async fn assert_no_operator_is_needed(break_disk: impl FnOnce(&DiskRing)) {
    let mut disks = DiskRing::start(&NODES, ADVISED_BYTES).await;
    disks.ring.cluster.take("w3").drain(LIMIT).await;
    let acknowledged = disks.ring.add("w1", "counter", 7).await;

    break_disk(&disks);

    let crashed = ["w1", "w2"].map(|name| disks.ring.cluster.take(name));
    crashed.iter().for_each(|node| node.signal(Signal::KILL));
    crashed.iter().for_each(NodeProcess::kill9);

    disks.spawn_all_without_waiting();
    disks.ring.node("w1").wait_ready(LIMIT).await;
    disks.assert_count(acknowledged).await;
}

#[tokio::test]
async fn a_node_that_cannot_start_on_its_full_disk_is_not_waited_for() {
    assert_no_operator_is_needed(|disks| disks.disks["w2"].fill()).await;
}

#[tokio::test]
async fn a_node_whose_disk_hangs_at_its_start_is_not_waited_for() {
    assert_no_operator_is_needed(|disks| disks.set_fault("w2", "stalled-file-sync", true)).await;
}

#[tokio::test]
async fn a_node_that_cannot_create_a_file_is_not_waited_for() {
    assert_no_operator_is_needed(|disks| disks.disks["w2"].use_all_inodes()).await;
}
