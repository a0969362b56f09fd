//! Unpacks a recorded ring, and runs today's program on it.
//!
//! TTLs, timers and recorded replies age by the wall clock. So that no archive ever goes stale, the program always sees
//! a machine that has rebooted, and whose clock is [`DOWNTIME_SECONDS`] past the recording.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use async_nats::jetstream;
use serde_json::Value;
use tempfile::TempDir;

use crate::common::cli::{PROGRAM, root};
use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::common::preload;

pub const LIMIT: Duration = Duration::from_secs(90);
pub const DOWNTIME_SECONDS: f64 = 3600.0;
/// How much a deadline may differ from the expected one, for the time that the recording and the test have taken.
const TOLERANCE_SECONDS: f64 = 600.0;

static REBOOT_LIBRARY: LazyLock<PathBuf> =
    LazyLock::new(|| preload::build("tests/processes/workers/stateful/reboot.c"));

pub struct StoredRing {
    /// The content of `recorded.json`.
    pub recorded: Value,
    /// The ring that nodes and commands use. At first it is the recorded one.
    pub name: &'static str,
    folder: TempDir,
    server: NatsServer,
    clock_offset_seconds: i64,
}

impl StoredRing {
    /// Unpacks the archive, and starts a server on the recorded streams.
    pub fn open(commit: &str, archive: &str) -> Self {
        let mut ring = Self::open_files(commit, archive);
        let store = tempfile::tempdir().unwrap();
        std::fs::rename(ring.path("nats/jetstream"), store.path().join("jetstream")).unwrap();

        ring.server.stop();
        ring.server.restore_files(store);
        ring.server.start_again();

        ring
    }

    /// Unpacks the archive, and starts an empty server.
    pub fn open_files(commit: &str, archive: &str) -> Self {
        let archive = root().join(format!("tests/released/{commit}/stored/{archive}.tar.gz"));
        let folder = tempfile::tempdir().unwrap();

        let unpacked = Command::new("tar").arg("-xzmf").arg(&archive).current_dir(&folder).status().unwrap();
        assert!(unpacked.success(), "{}", archive.display());
        std::fs::write(folder.path().join("boot_id"), uuid::Uuid::new_v4().to_string()).unwrap();

        let recorded = std::fs::read(folder.path().join("recorded.json")).unwrap();
        let recorded: Value = serde_json::from_slice(&recorded).unwrap();

        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
        let clock_offset_seconds = (recorded["time"].as_f64().unwrap() + DOWNTIME_SECONDS - now) as i64;

        Self { recorded, name: "shop", folder, server: NatsServer::start(), clock_offset_seconds }
    }

    /// Whether the release is 0.`minor` or later.
    pub fn is_since(&self, minor: u64) -> bool {
        let release: [u64; 2] = serde_json::from_value(self.recorded["release"].clone()).unwrap();
        release >= [0, minor]
    }

    pub fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.folder.path().join(name)
    }

    pub async fn jetstream(&self) -> jetstream::Context {
        jetstream::new(async_nats::connect(self.server.url()).await.unwrap())
    }

    fn command(&self, arguments: &str) -> Command {
        let mut command = Command::new(PROGRAM);
        command.args(arguments.split_whitespace()).current_dir(&self.folder);
        command.env("NATS_RING_NATS", self.server.url()).env("NATS_RING_PLATFORM", self.name);
        command.env("NATS_RING_DEGRADED_ABOVE", "never");

        command.env("LD_PRELOAD", &*REBOOT_LIBRARY).env("REBOOT_ID_FILE", self.path("boot_id"));
        command.env("REBOOT_SECONDS_AHEAD", self.clock_offset_seconds.to_string());

        command
    }

    pub fn spawn(&self, name: &str, arguments: &str) -> NodeProcess {
        NodeProcess::spawn_command(name, self.command(&format!("{arguments} --node {name} --http :0 --lease 5s")))
    }

    /// Starts a node, and waits until it serves all partitions.
    pub async fn start(&self, name: &str, arguments: &str) -> NodeProcess {
        let node = self.spawn(name, arguments);
        node.wait_ready(LIMIT).await;

        let is_served = |partition: &Value| partition["state"] == "serving" && partition["owner"] == name;
        wait_for(&node, "/ring", |ring| ring["partitions"].as_array().unwrap().iter().all(is_served)).await;

        node
    }

    /// Runs a command that must succeed, and returns its standard output.
    pub async fn run(&self, arguments: &str) -> String {
        let mut command = tokio::process::Command::from(self.command(&format!("{arguments} --timeout 30s")));
        let output = tokio::time::timeout(LIMIT, command.kill_on_drop(true).output()).await.unwrap().unwrap();
        assert!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));

        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a command with `--json`, and returns its documents.
    pub async fn run_json(&self, arguments: &str) -> Vec<Value> {
        let output = self.run(&format!("{arguments} --json")).await;
        output.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Asserts that no node has rejected a file.
    pub fn assert_all_files_used(&self, data_dir: &str) {
        let names = std::fs::read_dir(self.path(data_dir)).unwrap().map(|file| file.unwrap().file_name());
        let unused = Vec::from_iter(names.filter(|name| name.to_string_lossy().contains(".unused-")));

        assert!(unused.is_empty(), "{unused:?}");
    }
}

/// Waits for a successful response for which `holds` is true, and returns it.
pub async fn wait_for(node: &NodeProcess, path: &str, holds: impl Fn(&Value) -> bool) -> Value {
    let url = node.url(path).await;

    eventually(LIMIT, path, || async {
        let answer = Http::new().get(&url).await?;
        if answer.status == 200 && holds(&answer.json()) { Ok(answer.json()) } else { Err(answer.text()) }
    })
    .await
}

pub async fn get(node: &NodeProcess, path: &str) -> Value {
    let answer = Http::with_limit(LIMIT).get(&node.url(path).await).await.unwrap();
    assert_eq!(answer.status, 200, "{path}: {}", answer.text());

    answer.json()
}

/// Asserts that a deadline that was `recorded_seconds` away at the recording has come closer by the downtime.
#[track_caller]
pub fn assert_aged(remaining: &Value, recorded_seconds: f64, what: &str) {
    let expected = recorded_seconds - DOWNTIME_SECONDS;
    let is_close = remaining.as_f64().is_some_and(|seconds| (seconds - expected).abs() < TOLERANCE_SECONDS);

    assert!(is_close, "{what}: {remaining} s remain instead of {expected} s");
}
