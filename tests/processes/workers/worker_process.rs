//! How a sidecar treats the processes of a worker that it runs itself.
#![cfg(target_os = "linux")]

use std::path::Path;
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};

use super::fixture::{LIMIT, WorkerRing, drain, until};
use crate::common::cli::PROGRAM;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::common::ports::free_ports;

/// Runs the `setup` statements in Python, which then becomes a sidecar with the shell script `worker`.
async fn start(server: &NatsServer, setup: &str, is_supervised: bool, worker: &str) -> NodeProcess {
    let script = format!("import ctypes, os, resource, sys; {setup}; os.execv(sys.argv[1], sys.argv[1:])");
    let arguments = format!("sidecar --partitions 1 --worker http://127.0.0.1:{} --", free_ports(1)[0]);
    let mut command: Command = WorkerRing::new(server.url()).await.command_of(Path::new("python3"), "-c");

    command.args([&script, PROGRAM]).args(arguments.split(' ')).args(["sh", "-c", worker]);
    command.env("NATS_RING_SUPERVISE", is_supervised.to_string());

    let node = NodeProcess::spawn_command("w1", command);
    node.wait_ready(LIMIT).await;
    node
}

/// The number that follows the first `label` in the log.
async fn logged_pid(node: &NodeProcess, label: &str) -> i32 {
    node.wait_log(label, LIMIT).await;
    node.log().split_once(label).unwrap().1.split_whitespace().next().unwrap().parse().unwrap()
}

#[tokio::test]
async fn a_worker_behind_a_wrapper_gets_its_time_to_exit() {
    let server = NatsServer::start();
    let worker = "(trap 'sleep 1; echo flushed; exit' TERM; python3 counter.py & wait) & wait";
    let node = start(&server, "pass", false, worker).await;

    drain(&node).await;
    assert!(node.log().contains("flushed"), "{}", node.log());
}

#[tokio::test]
async fn a_sidecar_that_adopts_the_orphans_of_its_worker_collects_them() {
    const SET_CHILD_SUBREAPER: &str = "ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)";

    for is_supervised in [true, false] {
        let server = NatsServer::start();
        let worker = "sleep 600 & echo orphan=$!; echo leader=$$; exec python3 counter.py";
        let node = start(&server, SET_CHILD_SUBREAPER, is_supervised, worker).await;
        let orphan = format!("/proc/{}", logged_pid(&node, "orphan=").await);

        kill_process(Pid::from_raw(logged_pid(&node, "leader=").await).unwrap(), Signal::KILL).unwrap();
        until("the orphan is collected", || !Path::new(&orphan).exists()).await;
        drain(&node).await;
    }
}

#[tokio::test]
async fn a_worker_does_not_inherit_the_tuning_of_its_sidecar() {
    let thp_line = |status: String| status.lines().find(|line| line.starts_with("THP_enabled")).map(str::to_owned);
    let status_of = |pid: &str| std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let setup = "resource.setrlimit(resource.RLIMIT_NOFILE, (512, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))";

    for is_supervised in [true, false] {
        let server = NatsServer::start();
        let worker = "echo files=$(ulimit -n); echo leader=$$; exec python3 counter.py";
        let node = start(&server, setup, is_supervised, worker).await;
        let worker_pid = logged_pid(&node, "leader=").await;

        assert!(node.log().contains("files=512"), "{}", node.log());
        assert_eq!(thp_line(status_of(&worker_pid.to_string())), thp_line(status_of("self")));
        drain(&node).await;
    }
}
