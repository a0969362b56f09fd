//! Fixture for command tests: a NATS server, three nodes in two zones, and helpers that run the CLI to completion.

use std::io::Write;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use serde_json::Value;

use super::common::cli::PROGRAM;
use super::common::cluster::Cluster;
use super::common::eventually::eventually;
use super::common::http::Http;
use super::common::nats_server::NatsServer;
use super::common::node::NodeProcess;

/// How long nodes may take to get ready: the machine may be busy with other tests.
pub(crate) const READY: Duration = Duration::from_secs(60);

/// A ring of three nodes: `a-1` and `a-2` in zone `a`, `b-1` in zone `b`.
/// Starts the ring and waits until it is balanced and fully replicated.
pub(crate) async fn start_cluster() -> Cluster {
    let server = NatsServer::start();
    let nodes: Vec<NodeProcess> = [("a-1", "a"), ("a-2", "a"), ("b-1", "b")]
        .into_iter()
        .map(|(name, zone)| NodeProcess::spawn(name, &server.url(), &["--zone", zone, "--lease", "2s"]))
        .collect();

    let cluster = Cluster::new(server, nodes);
    cluster.wait_ready(READY).await;

    eventually(READY, "all nodes see the partitions shared out evenly, with their copies", || shared_out(&cluster))
        .await;
    cluster
}

/// The owner of each partition, according to the node's `/ring` endpoint.
pub(crate) async fn owners_seen_by(cluster: &Cluster, node: usize) -> Vec<Option<String>> {
    let url = cluster.nodes[node].url("/ring").await;
    let body = Http::new().get(&url).await.unwrap().json();
    let partitions = body["partitions"].as_array().unwrap();

    partitions.iter().map(|one| one["owner"].as_str().map(str::to_owned)).collect()
}

/// The number of in-sync replicas of each partition, according to the first node's `/ring` endpoint.
pub(crate) async fn replica_counts(cluster: &Cluster) -> Vec<usize> {
    let body = Http::new().get(&cluster.nodes[0].url("/ring").await).await.unwrap().json();
    body["partitions"].as_array().unwrap().iter().map(|one| one["in_sync"].as_array().unwrap().len()).collect()
}

async fn shared_out(cluster: &Cluster) -> Result<(), Vec<Option<String>>> {
    let first = owners_seen_by(cluster, 0).await;
    let mut even = first.iter().all(Option::is_some);
    for (number, node) in cluster.nodes.iter().enumerate() {
        let count = first.iter().flatten().filter(|owner| **owner == node.name).count();
        even &= (21..=22).contains(&count) && owners_seen_by(cluster, number).await == first;
    }

    even &= replica_counts(cluster).await.iter().all(|copies| *copies == cluster.nodes.len());

    if even { Ok(()) } else { Err(first) }
}

/// Builds a CLI command that targets this ring.
pub(crate) fn cli_command(cluster: &Cluster, arguments: &[&str]) -> Command {
    let mut command = program(arguments);
    command.env("NATS_RING_NATS", cluster.server.url());
    command
}

/// Runs a command to completion.
pub(crate) async fn run_cli(cluster: &Cluster, arguments: &[&str]) -> Run {
    finish(cli_command(cluster, arguments), "").await
}

/// Runs a command with `--json` and asserts that it succeeds with exactly one document.
pub(crate) async fn cli_json(cluster: &Cluster, arguments: &[&str]) -> Value {
    let run = run_cli(cluster, &[arguments, &["--json"]].concat()).await;
    assert_eq!(run.code, Some(0), "{arguments:?}: {run:?}");
    assert_eq!(run.out.lines().count(), 1, "{arguments:?}: {run:?}");

    run.documents().remove(0)
}

/// Exit code and output of a command.
#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) code: Option<i32>,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl Run {
    /// Parses each line of stdout as JSON.
    #[track_caller]
    pub(crate) fn documents(&self) -> Vec<Value> {
        self.out.lines().map(|line| serde_json::from_str(line).unwrap_or_else(|e| panic!("{e}: {self:?}"))).collect()
    }

    /// Asserts that the command exited with `code` and one line on stderr that contains all of `says`.
    #[track_caller]
    pub(crate) fn assert_failed(&self, code: i32, says: &[&str]) {
        assert_eq!(self.code, Some(code), "{self:?}");
        assert_eq!(self.err.lines().count(), 1, "{self:?}");
        assert!(self.err.starts_with("nats-ring: "), "{self:?}");

        for text in says {
            assert!(self.err.contains(text), "'{text}' is not in: {}", self.err);
        }
    }

    /// Asserts that the command succeeded and that stdout contains all of `says`.
    #[track_caller]
    pub(crate) fn assert_says(&self, says: &[&str]) {
        assert_eq!((self.code, self.err.as_str()), (Some(0), ""), "{self:?}");

        for text in says {
            assert!(self.out.contains(text), "'{text}' is not in:\n{}", self.out);
        }
    }
}

/// Builds a CLI command that inherits no NATS, logging or colour environment variables.
pub(crate) fn program(arguments: &[&str]) -> Command {
    let mut command = Command::new(PROGRAM);
    command.args(arguments).env_remove("RUST_LOG").env_remove("NO_COLOR");

    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("NATS_")) {
        command.env_remove(name);
    }

    command
}

/// Runs a command to completion with the given stdin.
pub(crate) async fn finish(mut command: Command, stdin: &str) -> Run {
    let stdin = stdin.to_owned();
    let wait = move || -> Output {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdin.take().unwrap().write_all(stdin.as_bytes()).unwrap();

        child.wait_with_output().unwrap()
    };

    let output = tokio::task::spawn_blocking(wait).await.unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    Run { code: output.status.code(), out: text(output.stdout), err: text(output.stderr) }
}
