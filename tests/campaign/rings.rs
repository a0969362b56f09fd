//! The rings of each workload: how their nodes start, and how long they may take to recover.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::clients::{CACHE_RING, WRITERS_RING};
use crate::common::cli::selected_program;
use crate::common::sink::program;
use crate::exhaustion;
use crate::failing_disks;
use crate::schedule::LEASE;
use crate::servers::PASSWORD;
use crate::stateful;

/// Time allowed for the cache ring to recover after all faults are healed: two JetStream elections plus a margin.
pub const SETTLE_LIMIT: Duration = Duration::from_secs(40);

/// The rings of a round.
pub enum Rings {
    /// A cache, and a ring of writers to the sink at this address.
    Cache { sink: String },
    /// Stateful sidecars, whose worker has this URL.
    State { worker: String, sync: bool },
}

pub fn is_writer(name: &str) -> bool {
    name.starts_with("writer")
}

impl Rings {
    /// The command for a node. `nats` holds its server URLs.
    pub fn command(&self, name: &str, nats: &str, data_dir: &Path) -> Command {
        let mut command = match self {
            Self::Cache { sink } if is_writer(name) => writer(nats, sink),
            Self::Cache { .. } => cache_node(&nats.replace("://", &format!("://{name}:{PASSWORD}@")), data_dir),
            Self::State { worker, sync } => sidecar(nats, data_dir, &format!("{worker}/{name}"), *sync),
        };

        command.args(["--node", name, "--lease", &format!("{}ms", LEASE.as_millis())]);
        command
    }

    /// The streams of the rings' buckets. The first is that of the ring which the HTTP clients use.
    pub fn buckets(&self) -> Vec<String> {
        let rings: &[&str] = match self {
            Self::Cache { .. } => &[CACHE_RING, WRITERS_RING],
            Self::State { .. } => &[stateful::RING],
        };

        rings.iter().map(|ring| format!("KV_ring-{ring}")).collect()
    }

    /// Whether the workload checks how fast the ring recovers. The stateful one checks only that it does.
    pub fn is_timed(&self) -> bool {
        matches!(self, Self::Cache { .. })
    }

    pub fn settle_limit(&self) -> Duration {
        if self.is_timed() { SETTLE_LIMIT } else { stateful::LIMIT }
    }
}

fn writer(nats: &str, sink: &str) -> Command {
    let mut command = Command::new(program());
    command.args(["--nats", nats, "--ring", WRITERS_RING, "--sink", sink]);
    command
}

fn cache_node(nats: &str, data_dir: &Path) -> Command {
    let mut command = exhaustion::limited(&selected_program());
    command.args(["--nats", nats, "--platform", CACHE_RING, "--http", ":0", "--partitions", "64"]);
    command.args(["--memory", "128MiB", "--snapshot-interval", "10s", "--return-delay", "2s"]);
    command.arg("--data-dir").arg(data_dir);

    command
}

fn sidecar(nats: &str, data_dir: &Path, worker: &str, sync: bool) -> Command {
    let mut command = failing_disks::command(&selected_program(), data_dir);
    command.args(["sidecar", "--state", "--nats", nats, "--platform", stateful::RING, "--worker", worker]);
    command.args(["--http", "127.0.0.1:0", "--partitions", &stateful::PARTITIONS.to_string()]);
    command.args(["--memory", "128MiB", "--snapshot-interval", "10s"]);
    command.args(["--return-delay", "6s", "--dedup-window", "1h"]);
    command.arg("--data-dir").arg(data_dir).args((!sync).then_some("--sync=false"));

    command.args(["--consume", stateful::streams::INPUT, "--message-key", "token:2"]);
    command.args(["--publish", &format!("{}.*", stateful::streams::OUTPUT)]);

    // A busy machine must not make a node exit, its worker count as down, or a message block its key.
    command.args(["--wait", "5m", "--worker-timeout", "20s", "--max-attempts", "1000"]);
    command
}
