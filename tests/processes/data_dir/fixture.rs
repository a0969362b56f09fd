//! A NATS server, and nodes whose data directories and disk faults a test controls.

use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::sync::OnceLock;
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::cli::{PROGRAM, selected_program};
use crate::common::cluster::Cluster;
use crate::common::node::NodeProcess;
use crate::common::preload;
use crate::eventually::eventually;
use crate::http::Http;

pub const LIMIT: Duration = Duration::from_secs(90);
pub const KEYS: Range<usize> = 0..20;
/// Enables the write-ahead log.
pub const LOG: &[&str] = &["--snapshot-interval", "10s"];

fn fault_library() -> &'static Path {
    static LIBRARY: OnceLock<PathBuf> = OnceLock::new();

    LIBRARY.get_or_init(|| preload::build("tests/processes/data_dir/disk_faults.c"))
}

pub struct DataDirs {
    pub cluster: Cluster,
    data: TempDir,
    faults: TempDir,
}

impl DataDirs {
    pub fn new() -> Self {
        Self { cluster: Cluster::start(), data: tempfile::tempdir().unwrap(), faults: tempfile::tempdir().unwrap() }
    }

    pub fn data_dir(&self, node: &str) -> PathBuf {
        self.data.path().join("nodes").join(node)
    }

    /// The paths in a node's data directory whose name contains `part`.
    pub fn files(&self, node: &str, part: &str) -> Vec<PathBuf> {
        let all = std::fs::read_dir(self.data_dir(node)).unwrap().map(|file| file.unwrap());
        all.filter(|file| file.file_name().to_str().unwrap().contains(part)).map(|file| file.path()).collect()
    }

    pub async fn wait_for_file(&self, node: &str, part: &str) -> PathBuf {
        eventually(LIMIT, part, || async { self.files(node, part).pop().ok_or("no such file") }).await
    }

    /// Starts a node without waiting for it.
    pub fn spawn(&self, node: &str, more: &[&str]) -> NodeProcess {
        let mut command = self.cluster.node_command(selected_program(), node);
        command.args(["--partitions", "4"]).args(more);
        command.arg("--data-dir").arg(self.data_dir(node)).env("LD_PRELOAD", fault_library());
        command.env("DISK_FAULTS", self.faults.path());
        command.env("DISK_FAULTS_DATA", self.data.path().canonicalize().unwrap());

        NodeProcess::spawn_command(node, command)
    }

    pub async fn start(&self, node: &str, more: &[&str]) -> NodeProcess {
        let node = self.spawn(node, more);
        node.wait_ready(LIMIT).await;
        node
    }

    /// Activates a fault of `disk_faults.c`.
    pub fn inject(&self, fault: &str) {
        std::fs::write(self.faults.path().join(fault), "").unwrap();
    }

    pub fn heal(&self, fault: &str) {
        std::fs::remove_file(self.faults.path().join(fault)).unwrap();
    }

    /// Whether a file or directory of this name has been synced.
    pub fn was_synced(&self, name: &str) -> bool {
        self.faults.path().join(format!("synced-{name}")).exists()
    }

    /// Waits until a node writes to a snapshot file for the first time.
    pub async fn wait_for_snapshot(&self) {
        let report = self.faults.path().join("snapshot-begun");
        eventually(LIMIT, "a snapshot", || async { report.exists().then_some(()).ok_or("none") }).await;
    }

    /// The length that a file had when its last complete sync began.
    pub fn synced_len(&self, file: &Path) -> u64 {
        let report = self.faults.path().join(format!("length-{}", file.metadata().unwrap().ino()));
        report.metadata().map_or(0, |report| report.len())
    }

    /// Cuts each file of a dead node to its synced length, as a power failure may.
    pub fn lose_unsynced_data(&self, node: &str) {
        for file in self.files(node, "").into_iter().filter(|path| path.is_file()) {
            truncate(&file, self.synced_len(&file).min(file.metadata().unwrap().len()));
        }
    }

    /// The number of temporary files whose sync has begun.
    pub fn temp_files_synced(&self) -> usize {
        let all = std::fs::read_dir(self.faults.path()).unwrap().map(|file| file.unwrap().file_name());
        all.filter(|name| name.to_str().unwrap().contains(".unfinished-")).count()
    }

    /// Runs a client command, which must succeed, and returns its JSON output.
    pub async fn command(&self, arguments: &[&str]) -> Value {
        let mut command = tokio::process::Command::new(PROGRAM);
        command.args(arguments).args(["--json", "--timeout", "60s", "--nats", &self.cluster.server.url()]);

        let Output { status, stdout, stderr } = command.kill_on_drop(true).output().await.unwrap();
        assert!(status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&stderr));

        serde_json::from_slice(&stdout).unwrap()
    }

    /// Runs a client command, and returns all that it has printed, whatever its exit code.
    pub async fn output(&self, arguments: &[&str]) -> String {
        let mut command = tokio::process::Command::new(PROGRAM);
        command.args(arguments).args(["--nats", &self.cluster.server.url()]);

        let Output { stdout, stderr, .. } = command.kill_on_drop(true).output().await.unwrap();
        String::from_utf8([stdout, stderr].concat()).unwrap()
    }

    /// Waits until the node has renewed its lease three more times.
    pub async fn assert_renews(&self, node: &str) {
        let client = async_nats::connect(self.cluster.server.url()).await.unwrap();
        let bucket = async_nats::jetstream::new(client).get_key_value("ring-cache-platform").await.unwrap();
        let beat = || async {
            let lease = bucket.get(format!("lease.{node}")).await.unwrap().unwrap();
            serde_json::from_slice::<Value>(&lease).unwrap()["beat"].as_u64().unwrap()
        };

        let before = beat().await;
        eventually(LIMIT, "three renewals", || async { (beat().await >= before + 3).then_some(()).ok_or(before) })
            .await;
    }
}

pub fn truncate(file: &Path, len: u64) {
    std::fs::File::options().write(true).open(file).unwrap().set_len(len).unwrap();
}

pub async fn stop(node: &NodeProcess) {
    node.drain(LIMIT).await;
}

pub async fn set_all(node: &NodeProcess, keys: Range<usize>, value: &str, consistency: &str) {
    let http = Http::new();
    for key in keys {
        let body = json!({"key": format!("key-{key}"), "value": value, "consistency": consistency, "tags": ["t"]});
        node.post_until_ok(&http, "/set", &body, LIMIT).await;
    }
}

/// Asserts the first definite response for each key.
pub async fn assert_all(node: &NodeProcess, keys: Range<usize>, value: Option<&str>) {
    let http = Http::new();
    for key in keys {
        let url = node.url(&format!("/get?key=key-{key}")).await;
        let found = eventually(LIMIT, "a read", || async {
            let response = http.get(&url).await?;
            if matches!(response.status, 200 | 404) { Ok(response.json()) } else { Err(response.text()) }
        })
        .await;

        assert_eq!(found["value"].as_str(), value, "key-{key}");
    }
}

/// Waits until the node's own alert of this name is active, or is not.
pub async fn wait_for_alert(node: &NodeProcess, alert: &str, is_active: bool) {
    let http = Http::new();
    let url = node.url("/metrics").await;
    let line = format!("alert_active{{alert=\"{alert}\"}} {}", u8::from(is_active));

    eventually(LIMIT, &line, || async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        http.get(&url).await?.text().contains(&line).then_some(()).ok_or_else(String::new)
    })
    .await;
}
