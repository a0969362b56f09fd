//! Process supervision: a parent detects the death of its node, and a node detects the death of its parent.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::common::cli::PROGRAM;
use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::world::{SETTLE_LIMIT, all, all_read, set, settled};

/// Longer than `SOON`, so that no test can pass by waiting for the lease to expire.
const LONG_LEASE: &str = "20s";
/// Half of `LONG_LEASE`.
const SOON: Duration = Duration::from_secs(10);

fn spawn(server: &NatsServer, name: &str) -> NodeProcess {
    let mut command = Command::new(PROGRAM);
    command.args(["--node", name, "--nats", &server.url(), "--http", ":0", "--lease", LONG_LEASE]);
    NodeProcess::spawn_command(name, command_watched(command))
}

fn command_watched(mut command: Command) -> Command {
    command.env("NATS_RING_SUPERVISE", "true");
    command
}

/// Returns the PID of the node process, the child of `parent`.
fn within(parent: &NodeProcess) -> Pid {
    let listed = Command::new("pgrep").args(["-P", &parent.pid().to_string()]).output().unwrap();
    let children = String::from_utf8(listed.stdout).unwrap();
    Pid::from_raw(children.trim().parse().unwrap()).unwrap()
}

async fn three(server: &NatsServer) -> Vec<NodeProcess> {
    let nodes: Vec<NodeProcess> = ["node-1", "node-2", "node-3"].map(|name| spawn(server, name)).into();
    for node in &nodes {
        node.wait_ready(SETTLE_LIMIT).await;
    }

    settled(&nodes.iter().collect::<Vec<_>>(), SETTLE_LIMIT).await;
    set(&nodes[0], &all(), "kept").await.unwrap();
    copied(&nodes).await;

    nodes
}

/// Waits until every partition has three replicas.
async fn copied(nodes: &[NodeProcess]) {
    let http = Http::new();
    let url = nodes[1].url("/ring").await;
    eventually(SETTLE_LIMIT, "three copies of each partition", || async {
        let ring = http.get(&url).await?.json();
        let rows = ring["partitions"].as_array().cloned().unwrap_or_default();
        let replicated = rows.iter().filter(|row| row["in_sync"].as_array().is_some_and(|all| all.len() == 3)).count();

        if replicated == 64 { Ok(()) } else { Err(format!("{replicated} have")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_node_fails_over_and_rejoins_without_waiting_for_its_lease() {
    let server = NatsServer::start();
    let mut nodes = three(&server).await;

    // `node-1` is the coordinator; `node-3` is not.
    for (killed, name) in [(0, "node-1"), (2, "node-3")] {
        let process = within(&nodes[killed]);
        let began = Instant::now();
        kill_process(process, Signal::KILL).unwrap();

        let others: Vec<&NodeProcess> =
            nodes.iter().enumerate().filter(|(n, _)| *n != killed).map(|(_, n)| n).collect();
        eventually(SOON, "all can be written", || async {
            set(others[0], &all(), "after").await.map_err(|error| format!("{error:?}"))
        })
        .await;

        eprintln!("{name} killed: all partitions written after {:?}", began.elapsed());
        assert_eq!(nodes[killed].wait_exit(SOON).await, Some(137), "{}", nodes[killed].log());
        assert!(
            nodes[killed].log().contains("node process died; other nodes were notified"),
            "{}",
            nodes[killed].log()
        );

        nodes[killed] = spawn(&server, name);
        nodes[killed].wait_ready(SOON).await;
        copied(&nodes).await;
        all_read(&nodes.iter().collect::<Vec<_>>(), &all(), "after", SOON).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_leaves_the_ring_and_exits_when_its_parent_is_killed() {
    let server = NatsServer::start();
    let nodes = three(&server).await;
    let process = within(&nodes[2]);

    nodes[2].kill9();
    eventually(SOON, "the node has ended", || async {
        let listed = Command::new("ps").args(["-o", "stat=", "-p", &process.as_raw_nonzero().to_string()]).output();
        let state = String::from_utf8(listed.unwrap().stdout).unwrap().trim().to_owned();

        // A zombie has exited, even though it has not been reaped.
        if state.is_empty() || state.starts_with('Z') { Ok(()) } else { Err(state) }
    })
    .await;

    let others: Vec<&NodeProcess> = nodes[..2].iter().collect();
    settled(&others, SOON).await;
    all_read(&others, &all(), "kept", SOON).await;
}

/// Runs `nats-ring ended`, as a supervisor does after a service stops. Returns the exit code and output.
async fn ended(server: &NatsServer, file: &Path) -> (Option<i32>, String) {
    let mut command = tokio::process::Command::new(PROGRAM);
    command.args(["ended", "--nats", &server.url(), "--life-file"]).arg(file);

    let told = command.output().await.unwrap();
    let text = [told.stdout, told.stderr].concat();
    (told.status.code(), String::from_utf8_lossy(&text).into_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ended_command_revokes_only_the_killed_incarnation() {
    let server = NatsServer::start();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("life");

    let start = || {
        let more = ["--lease", LONG_LEASE, "--life-file", file.to_str().unwrap()];
        NodeProcess::spawn("node-1", &server.url(), &more)
    };

    let other = spawn(&server, "node-2");
    let node = start();
    settled(&[&node, &other], SETTLE_LIMIT).await;
    assert_eq!(ended(&server, &file).await.0, Some(11), "it lives");

    node.kill9();
    let revoked =
        "revoked the lease of node-1 in ring 'cache-platform'; the other nodes will take over its partitions\n";
    assert_eq!(ended(&server, &file).await, (Some(0), revoked.to_owned()));

    settled(&[&other], SOON).await;
    assert_eq!(
        ended(&server, &file).await,
        (Some(0), "nothing to do: the lease of node-1 has already ended\n".to_owned())
    );

    let again = start();
    again.wait_ready(SOON).await;
    assert_eq!(ended(&server, &file).await.0, Some(11), "another life, which goes on");

    again.sigterm();
    assert_eq!(again.wait_exit(SOON).await, Some(0), "{}", again.log());
    assert_eq!(
        ended(&server, &file).await,
        (Some(0), "nothing to do: the node has already left the ring, or never joined it\n".to_owned())
    );
}
