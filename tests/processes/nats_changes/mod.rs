//! NATS changes under running nodes: limits, permissions, credentials and the set of servers.
//!
//! `NATS_RING_PROGRAM` names another build of the program to test.

mod certificates;
mod closed_clients;
mod connections;
mod consumers;
mod limits;
mod permissions;

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::cli::selected_program;
use crate::common::cluster::Cluster;
use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::nats_server::{NatsServer, ServerOptions};
use crate::common::node::NodeProcess;

const LIMIT: Duration = Duration::from_secs(60);
const PARTITIONS: usize = 8;

fn program() -> Command {
    Command::new(selected_program())
}

/// Starts a node with a lease that outlasts the pauses of a busy machine.
fn node(name: &str, url: &str, more: &[&str]) -> NodeProcess {
    let mut command = NodeProcess::command(selected_program(), name, url);
    command.args(["--lease", "12s", "--partitions", &PARTITIONS.to_string()]).args(more);

    NodeProcess::spawn_command(name, command)
}

/// Runs a command of the program. Returns its exit code, and its standard output followed by its standard error.
async fn run(url: &str, arguments: &[&str]) -> (Option<i32>, String) {
    let mut command = tokio::process::Command::from(program());
    let output = command.args(arguments).args(["--nats", url]).kill_on_drop(true).output();
    let output = tokio::time::timeout(LIMIT, output).await.unwrap().unwrap();

    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

fn signal(server: &NatsServer, signal: Signal) {
    kill_process(Pid::from_raw(server.process_id().try_into().unwrap()).unwrap(), signal).unwrap();
}

fn server(extra: &str) -> NatsServer {
    NatsServer::start_with(ServerOptions { extra: extra.to_owned(), ..ServerOptions::default() })
}

/// A server with configuration lines that can be replaced while it runs.
struct ReloadableServer {
    cluster: Cluster,
    folder: TempDir,
}

impl ReloadableServer {
    fn start(lines: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("lines.conf"), lines).unwrap();

        // An included path is relative to the server's own temporary directory.
        let included = PathBuf::from("..").join(folder.path().file_name().unwrap()).join("lines.conf");
        let extra = format!("include {included:?}");
        let log = Some(folder.path().join("log"));

        let server = NatsServer::start_with(ServerOptions { extra, log, ..ServerOptions::default() });
        Self { cluster: Cluster::new(server, []), folder }
    }

    fn url(&self) -> String {
        self.cluster.server.url()
    }

    /// How often the server has logged `text`.
    fn logged(&self, text: &str) -> usize {
        std::fs::read_to_string(self.folder.path().join("log")).unwrap().matches(text).count()
    }

    async fn reload(&self, lines: &str) {
        let reloads = || self.logged("Reloaded server configuration");
        let before = reloads();
        std::fs::write(self.folder.path().join("lines.conf"), lines).unwrap();
        signal(&self.cluster.server, Signal::HUP);
        eventually(LIMIT, "the server reloads", || async { (reloads() > before).then_some(()).ok_or("not yet") }).await;
    }
}

/// Waits until every node is ready and owns its share, and each partition has `replicas` in-sync replicas.
async fn wait_replicated(nodes: &[&NodeProcess], replicas: usize) {
    for node in nodes {
        node.wait_ready(LIMIT).await;
        let url = node.url("/ring").await;
        eventually(LIMIT, &format!("{} sees {replicas} replicas of each partition", node.name), || async {
            let ring = Http::new().get(&url).await?.json();
            let partitions = ring["partitions"].as_array().unwrap();
            let owned = partitions.iter().filter(|partition| partition["owner"] == *node.name).count();
            let is_replicated = |partition: &Value| partition["in_sync"].as_array().unwrap().len() == replicas;
            let is_done = owned == PARTITIONS / nodes.len() && partitions.iter().all(is_replicated);

            if is_done { Ok(()) } else { Err(ring.to_string()) }
        })
        .await;
    }
}

/// Sets `key` over HTTP, retrying until that succeeds.
async fn set(node: &NodeProcess, key: &str, value: &str) {
    let url = node.url("/set").await;
    let body = json!({ "key": key, "value": value });
    eventually(LIMIT, &format!("{} stores {key}", node.name), || async {
        let answer = Http::new().post(&url, &body).await?;
        if answer.status == 200 { Ok(()) } else { Err(answer.text()) }
    })
    .await;
}

/// Waits until a read of `key` over HTTP returns `value`.
async fn wait_value(node: &NodeProcess, key: &str, value: &str) {
    let url = node.url(&format!("/get?key={key}")).await;
    eventually(LIMIT, &format!("{} returns {key}", node.name), || async {
        let answer = Http::new().get(&url).await?;
        if answer.json()["value"] == value { Ok(()) } else { Err(format!("{:.200}", answer.text())) }
    })
    .await;
}

/// Waits until a plain client's write on `subject` succeeds.
async fn wait_plain_write(client: &async_nats::Client, subject: &str) {
    eventually(LIMIT, &format!("a write on {subject} succeeds"), || async {
        let body = json!({ "key": "plain", "value": 1 }).to_string();
        let request = async_nats::Request::new().payload(body.into()).timeout(Some(Duration::from_secs(2)));
        let response = client.send_request(subject.to_owned(), request).await.map_err(|error| error.to_string())?;
        let response: Value = serde_json::from_slice(&response.payload).unwrap();

        if response["success"] == true { Ok(()) } else { Err(response.to_string()) }
    })
    .await;
}
