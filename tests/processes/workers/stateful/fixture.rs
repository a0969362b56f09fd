//! Starts stateful sidecars for the ring `billing`, and calls them.

use std::path::PathBuf;
use std::process::Command;

use hyper::Method;
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::cli::root;
use crate::common::cluster::Cluster;
use crate::common::eventually::eventually;
use crate::common::http::{Answer, Http};
use crate::common::node::NodeProcess;
use crate::common::ports::free_ports;
use crate::workers::fixture::{LIMIT, WorkerRing, get, settled};

/// The worker of most tests. Commands run in `examples/workers`.
pub const SCRIPTED: &str = "python3 ../../tests/processes/workers/stateful/scripted.py";
/// Other tests share the machine, and may delay a heartbeat or a health check by seconds.
pub const PATIENT: &str = "--lease 10s --worker-timeout 20s";

pub struct StatefulRing {
    pub cluster: Cluster,
    pub billing: WorkerRing,
    folder: TempDir,
}

pub struct NodePair {
    pub owner: &'static str,
    pub other: &'static str,
}

impl StatefulRing {
    pub async fn new() -> Self {
        let cluster = Cluster::start();
        let billing = WorkerRing::new(cluster.server.url()).await;

        Self { cluster, billing, folder: tempfile::tempdir().unwrap() }
    }

    /// Starts the nodes `w1`, `w2`, … with eight partitions, and waits until they have all their replicas.
    pub async fn start(nodes: usize, flags: &str, worker: &str) -> Self {
        let mut ring = Self::new().await;

        for number in 1..=nodes {
            ring.spawn(&format!("w{number}"), &format!("--partitions 8 {flags}"), worker);
        }

        ring.settled().await;
        ring
    }

    /// Starts two nodes with one partition, so that all keys have the same owner.
    pub async fn start_pair(flags: &str, worker: &str) -> (Self, NodePair) {
        let mut ring = Self::new().await;

        for name in ["w1", "w2"] {
            ring.spawn(name, &format!("--partitions 1 {flags}"), worker);
        }

        ring.settled().await;

        let (owner, other) = if ring.owner("w1", "a").await == "w1" { ("w1", "w2") } else { ("w2", "w1") };
        (ring, NodePair { owner, other })
    }

    /// The node's own folder, which its worker knows as `CONTROL`.
    pub fn folder_of(&self, name: &str) -> PathBuf {
        let folder = self.folder.path().join(name);
        std::fs::create_dir_all(&folder).unwrap();

        folder
    }

    /// A node that has a data directory only if `flags` names one. `worker` is a line of shell.
    pub fn command(&self, name: &str, flags: &str, worker: &str) -> Command {
        self.durable_command(name, &format!("--temporary {flags}"), worker)
    }

    /// A node with the default data directory. Give it another working directory.
    pub fn durable_command(&self, name: &str, flags: &str, worker: &str) -> Command {
        let port = free_ports(1)[0];
        let clients = root().join("target/clients");

        let mut command =
            self.billing.command(&format!("sidecar --state --node {name} --worker http://127.0.0.1:{port} {flags}"));
        command.args(["--", "sh", "-c", &format!("exec {worker}")]).env("CONTROL", self.folder_of(name));
        command.env("PYTHONPATH", clients.join("frameworks")).env("PYTHONDONTWRITEBYTECODE", "1");
        command.env("NODE_PATH", clients.join("express/node_modules"));

        command
    }

    pub fn spawn(&mut self, name: &str, flags: &str, worker: &str) -> &NodeProcess {
        let command = self.command(name, flags, worker);
        self.cluster.spawn_command(name, command)
    }

    /// Waits until the nodes share the partitions evenly, and each has a replica of all of them, up to three.
    pub async fn settled(&self) {
        let nodes = self.cluster.all_nodes();

        // A framework can take long to load.
        for node in &nodes {
            eventually(LIMIT, "the node has started", || async { node.known_address().ok_or_else(|| node.log()) })
                .await;
        }

        settled(&nodes).await;

        for node in &nodes {
            eventually(LIMIT, "all replicas are in sync", || async {
                let overview = get(node, "/v1/overview").await.json();
                let partitions = overview["partitions"].as_array().unwrap();
                let is_replicated =
                    |partition: &Value| partition["in_sync"].as_array().unwrap().len() == nodes.len().min(3);

                partitions.iter().all(is_replicated).then_some(()).ok_or_else(|| overview["partitions"].to_string())
            })
            .await;
        }
    }

    pub fn node(&self, name: &str) -> &NodeProcess {
        self.cluster.node(name)
    }

    pub async fn call(&self, name: &str, operation: &str, body: &Value) -> Answer {
        self.call_with(name, operation, &[], body.to_string().as_bytes()).await
    }

    /// `operation` may be followed by a query. The body has no content type.
    pub async fn call_with(&self, name: &str, operation: &str, headers: &[(&str, &str)], body: &[u8]) -> Answer {
        let url = self.node(name).url(&format!("/v1/call/{operation}")).await;
        Http::with_limit(LIMIT).request_with(Method::POST, &url, headers, Some(body.to_vec().into())).await.unwrap()
    }

    /// Returns the new count.
    pub async fn add(&self, name: &str, key: &str, by: i64) -> i64 {
        let answer = self.call(name, "add", &json!({ "key": key, "by": by })).await;
        assert_eq!(answer.status, 200, "{}", answer.text());

        answer.json()["count"].as_i64().unwrap()
    }

    /// Has the scripted worker respond with `text`.
    pub async fn respond(&self, name: &str, key: &str, text: &str) -> Answer {
        self.call(name, "respond", &json!({ "key": key, "text": text })).await
    }

    /// Has the scripted worker start the job `job`, of the operation `work` unless `fields` has another.
    pub async fn start_job(&self, name: &str, key: &str, mut fields: Value) -> Answer {
        fields.as_object_mut().unwrap().entry("operation").or_insert(json!("work"));

        self.respond(name, key, &json!({ "jobs": { "job": fields } }).to_string().replace("FILLER", "FILL\\u0045R"))
            .await
    }

    /// Waits for the turn of a job's result, which the scripted worker keeps as the state.
    pub async fn result_turn(&self, name: &str, key: &str) -> Value {
        eventually(LIMIT, &format!("the job of {key} has ended"), || async {
            let report = get(self.node(name), &format!("/v1/state/{key}")).await.json();

            if report["state"]["name"] == "job" { Ok(report["state"].clone()) } else { Err(report) }
        })
        .await
    }

    /// The IDs of the key's turns that the node's scripted worker has recorded, one for each run.
    pub fn recorded_ids(&self, name: &str, key: &str) -> Vec<String> {
        let lines = std::fs::read_to_string(self.folder_of(name).join("ids")).unwrap_or_default();

        lines.lines().filter_map(|line| line.strip_prefix(key)?.strip_prefix(' ')).map(str::to_owned).collect()
    }

    pub async fn state(&self, name: &str, key: &str) -> Value {
        get(self.node(name), &format!("/v1/state/{key}")).await.json()["state"].clone()
    }

    pub async fn wait_for_state(&self, name: &str, key: &str, expected: Value) {
        eventually(LIMIT, &format!("the state of {key} is {expected}"), || async {
            let state = self.state(name, key).await;
            (state == expected).then_some(()).ok_or(state)
        })
        .await;
    }

    pub async fn owner(&self, name: &str, key: &str) -> String {
        get(self.node(name), &format!("/owner?key={key}")).await.json()["owner"].as_str().unwrap().to_owned()
    }

    /// The bodies of a stream's messages, once it has exactly `count`.
    pub async fn stored_messages(&self, stream: &str, count: u64) -> Vec<String> {
        let stream = self.billing.jetstream.get_stream(stream).await.unwrap();
        eventually(LIMIT, "the messages are stored", || async {
            let stored = stream.get_info().await.unwrap().state.messages;
            (stored == count).then_some(()).ok_or(stored)
        })
        .await;

        let mut bodies = Vec::new();
        for sequence in 1..=count {
            bodies.push(String::from_utf8(stream.get_raw_message(sequence).await.unwrap().payload.to_vec()).unwrap());
        }

        bodies
    }
}

/// Asserts that the call failed with this code, and that its message contains `cause`.
#[track_caller]
pub fn assert_error(answer: &Answer, code: &str, cause: &str) {
    let error = &answer.json()["error"];
    assert!(error["code"] == code && error["message"].as_str().unwrap().contains(cause), "{}", answer.text());
}

/// Asserts that the error tells the caller how to retry a call whose handler may have had effects outside the ring.
#[track_caller]
pub fn assert_handler_may_have_run(answer: &Answer) {
    for phrase in ["nothing was committed", "the handler may have run", "Idempotency-Key"] {
        assert_error(answer, "unavailable", phrase);
    }

    let body = answer.json();
    let message = body["error"]["message"].as_str().unwrap();
    assert!(message.starts_with("not executed: ") && !message.contains("safe to retry"), "{message}");
    assert_eq!(answer.status, 503);
}

/// Signals the process group of the node's worker.
pub fn signal_worker(node: &NodeProcess, signal: Signal) {
    kill_process_group(worker_pid(node).unwrap(), signal).unwrap();
}

/// Waits until the signal has taken effect, because the worker's other threads run until then.
pub async fn freeze_worker(node: &NodeProcess) {
    let pid = worker_pid(node).unwrap().as_raw_nonzero().to_string();
    signal_worker(node, Signal::STOP);

    eventually(LIMIT, "the worker has stopped", || async {
        let listed = Command::new("ps").args(["-o", "stat=", "-p", &pid]).output().unwrap();
        let state = String::from_utf8(listed.stdout).unwrap();

        state.trim_start().starts_with('T').then_some(()).ok_or(state)
    })
    .await;
}

/// The worker is the node's only child that is not the reaper.
pub fn worker_pid(node: &NodeProcess) -> Option<Pid> {
    let listed = Command::new("ps").args(["-A", "-o", "ppid=,pid=,args="]).output().unwrap();
    let listed = String::from_utf8(listed.stdout).unwrap();

    let parent = node.pid().to_string();
    let mut children = listed.lines().filter(|line| line.split_whitespace().next() == Some(&parent));
    let worker = children.find(|line| !line.contains("--worker-reaper") && !line.contains("<defunct>"))?;

    let pid = worker.split_whitespace().nth(1).unwrap().parse().unwrap();
    Pid::from_raw(pid)
}
