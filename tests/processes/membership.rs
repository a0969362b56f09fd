//! Membership with real processes: a node in a crash loop, forgetting a dead node, and nodes with different leases.

use std::process::Command;
use std::time::Duration;

use nats_ring::admin::{Admin, NodeState, Overview};
use nats_ring::types::RingName;
use serde_json::Value;

use crate::common::cli::selected_program;
use crate::common::cluster::Cluster;
use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;

const LIMIT: Duration = Duration::from_secs(90);

/// A NATS server with a ring of eight partitions.
fn start_cluster() -> Cluster {
    Cluster::new(NatsServer::start(), [])
}

fn cli_command(cluster: &Cluster, arguments: &[&str]) -> Command {
    let program = selected_program();
    let mut command = Command::new(program);
    command.args(arguments).args(["--nats", &cluster.server.url()]);

    command
}

fn spawn_node(cluster: &Cluster, name: &str, more: &[&str]) -> NodeProcess {
    let arguments = [&["--node", name, "--http", "127.0.0.1:0", "--partitions", "8"], more].concat();
    NodeProcess::spawn_command(name, cli_command(cluster, &arguments))
}

async fn start_node(cluster: &Cluster, name: &str, more: &[&str]) -> NodeProcess {
    let node = spawn_node(cluster, name, more);
    node.wait_ready(LIMIT).await;
    node
}

/// Runs a command. Returns its exit code, and its stdout followed by its stderr.
async fn run(cluster: &Cluster, arguments: &[&str]) -> (Option<i32>, String) {
    let mut command = cli_command(cluster, arguments);
    let output = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
    (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

async fn open_admin(cluster: &Cluster) -> Admin {
    Admin::open(&cluster.server.connect().await, &RingName::new("cache-platform").unwrap()).await.unwrap()
}

async fn await_overview(admin: &Admin, limit: Duration, what: &str, holds: impl Fn(&Overview) -> bool) -> Overview {
    eventually(limit, what, || async {
        let overview = admin.overview(Duration::ZERO).await.map_err(|error| error.to_string())?;
        if holds(&overview) {
            return Ok(overview);
        }

        // Each overview opens several consumers.
        tokio::time::sleep(Duration::from_millis(100)).await;
        Err(format!("{:?}", overview.nodes))
    })
    .await
}

fn state_of(overview: &Overview, name: &str) -> Option<NodeState> {
    overview.nodes.iter().find(|node| node.node.as_str() == name).map(|node| node.state)
}

async fn get(node: &NodeProcess, path: &str) -> Result<Value, String> {
    Ok(Http::new().get(&node.url(path).await).await?.json())
}

/// Waits until `node` lists an active alert whose detail contains `text` or, with `None`, lists no active one.
async fn await_alert(node: &NodeProcess, name: &str, text: Option<&str>) {
    eventually(LIMIT, &format!("the alert {name} is {text:?}"), || async {
        let health = get(node, "/alerts").await?;
        let mut alerts = health["alerts"].as_array().unwrap().iter();
        let active = alerts.find(|alert| alert["name"] == name && alert["resolved_seconds_ago"].is_null());

        let is_expected = match (active, text) {
            (Some(alert), Some(text)) => alert["detail"].as_str().unwrap().contains(text),
            (active, text) => active.is_none() && text.is_none(),
        };

        if is_expected { Ok(()) } else { Err(health.to_string()) }
    })
    .await;
}

/// Kills the node and ends its lease, as its supervisor would.
async fn crash(cluster: &Cluster, node: NodeProcess, incarnation_file: &str) {
    node.kill9();
    let (code, output) = run(cluster, &["ended", "--life-file", incarnation_file]).await;
    assert_eq!(code, Some(0), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_keeps_crashing_is_held_back_and_named_until_it_is_forgotten() {
    let cluster = start_cluster();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("incarnation");
    let file = file.to_str().unwrap();
    // The long leases keep a busy machine from causing evictions of its own.
    let healthy = start_node(&cluster, "healthy", &["--lease", "30s"]).await;
    let flags = ["--lease", "30s", "--life-file", file];
    let admin = open_admin(&cluster).await;
    for _ in 0..2 {
        crash(&cluster, start_node(&cluster, "faulty", &flags).await, file).await;
    }
    for failures in 2..5 {
        // An empty file shows that the new process has not recorded its incarnation yet.
        std::fs::write(file, "").unwrap();
        let faulty = spawn_node(&cluster, "faulty", &flags);
        await_alert(&healthy, "crash-loop", Some(&format!("faulty failed {failures} times"))).await;

        let is_recorded =
            || async { std::fs::read_to_string(file).unwrap().contains("faulty").then_some(()).ok_or("empty") };
        eventually(LIMIT, "the incarnation is recorded", is_recorded).await;
        crash(&cluster, faulty, file).await;
    }
    let faulty = spawn_node(&cluster, "faulty", &flags);
    await_alert(&healthy, "crash-loop", Some("faulty failed 5 times in a row soon after it started, and gets no"))
        .await;
    // Without the delay of 30 s, it would have partitions by now.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let overview = admin.overview(Duration::ZERO).await.unwrap();
    assert_eq!(state_of(&overview, "faulty"), Some(NodeState::Joining));
    assert!(overview.nodes.iter().all(|node| node.node.as_str() == "healthy" || node.planned + node.copies == 0));

    crash(&cluster, faulty, file).await;
    assert_eq!(run(&cluster, &["forget", "faulty"]).await.0, Some(0));
    await_alert(&healthy, "crash-loop", None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forgetting_a_dead_node_ends_its_reservation_cordon_and_pins() {
    let cluster = start_cluster();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("incarnation");
    let file = file.to_str().unwrap();
    let mut others = Vec::new();
    for name in ["a", "b", "c"] {
        others.push(start_node(&cluster, name, &["--lease", "30s"]).await);
    }
    let dead = start_node(&cluster, "dead", &["--lease", "30s", "--life-file", file, "--evicted-delay", "10m"]).await;
    let admin = open_admin(&cluster).await;
    admin.pin(nats_ring::PartitionId::new(3), &"dead".parse().unwrap()).await.unwrap();
    admin.wait_for_convergence(LIMIT).await.unwrap();
    admin.cordon(&"dead".parse().unwrap()).await.unwrap();

    let (code, output) = run(&cluster, &["forget", "dead"]).await;
    assert!(code == Some(11) && output.contains("still holds its lease"), "{code:?} {output}");
    let (code, output) = run(&cluster, &["forget", "other"]).await;
    assert!(code == Some(10) && output.contains("there is no node 'other'"), "{code:?} {output}");

    crash(&cluster, dead, file).await;
    await_overview(&admin, LIMIT, "its replicas are reserved", |overview| !overview.places_kept.is_empty()).await;
    assert_eq!(
        run(&cluster, &["forget", "dead"]).await,
        (Some(0), "dead is forgotten (ring 'cache-platform')\n".to_owned())
    );
    let is_whole = |overview: &Overview| overview.places_kept.is_empty() && overview.under_replicated.is_empty();
    let overview = await_overview(&admin, LIMIT, "its replicas are replaced", is_whole).await;
    assert_eq!(state_of(&overview, "dead"), Some(NodeState::Left));
    assert!(overview.config.cordoned.is_empty() && overview.config.pins.is_empty(), "{:?}", overview.config);
    eventually(LIMIT, "a node that does not coordinate no longer counts it as failed", || async {
        let ring = get(&others[2], "/ring").await?.to_string();
        if ring.contains("unreachable") { Err(ring) } else { Ok(()) }
    })
    .await;
    assert_eq!(
        run(&cluster, &["forget", "dead"]).await,
        (Some(0), "nothing to change: dead is forgotten (ring 'cache-platform')\n".to_owned())
    );
    start_node(&cluster, "dead", &["--lease", "30s"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_lease_is_reported_and_does_not_delay_the_failover_of_another_node() {
    let cluster = start_cluster();
    let coordinator = start_node(&cluster, "long", &["--lease", "60s", "--replicas", "1"]).await;
    let survivor = start_node(&cluster, "survivor", &[]).await;
    let victim = start_node(&cluster, "victim", &[]).await;
    await_alert(&coordinator, "leases-differ", Some("; 60s on long")).await;
    let admin = open_admin(&cluster).await;
    admin.wait_for_convergence(LIMIT).await.unwrap();

    coordinator.kill9();
    victim.kill9();
    // The coordinator's lease ends no sooner than 50 s from now.
    let overview =
        await_overview(&admin, Duration::from_secs(45), "the victim's partitions are taken over", |overview| {
            overview
                .nodes
                .iter()
                .any(|node| node.node.as_str() == "victim" && node.state == NodeState::Evicted && node.owned == 0)
        })
        .await;
    assert_eq!(state_of(&overview, "long"), Some(NodeState::Active));
    assert!(survivor.is_running());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_only_shows_a_setting_waits_for_the_ring_if_asked() {
    let cluster = start_cluster();
    let _first = start_node(&cluster, "first", &["--lease", "60s"]).await;
    let frozen = start_node(&cluster, "frozen", &["--lease", "60s"]).await;

    let (code, output) = run(&cluster, &["replicas", "--wait", "30s"]).await;
    assert!(code == Some(0) && output.contains("3 replicas per partition"), "{code:?} {output}");

    frozen.sigstop();
    let _joining = spawn_node(&cluster, "joining", &["--lease", "60s"]);

    eventually(LIMIT, "the command waits for the frozen node", || async {
        let (code, output) = run(&cluster, &["replicas", "--wait", "1s"]).await;
        if code == Some(14) { Ok(()) } else { Err(output) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_in_its_drain_delay_does_not_count_as_a_survivor() {
    let cluster = start_cluster();
    let leaving = start_node(&cluster, "leaving", &["--drain-delay", "60s"]).await;
    let _last = start_node(&cluster, "last", &[]).await;

    eventually(LIMIT, "either node can be stopped", || async {
        let (code, output) = run(&cluster, &["safe-to-stop", "last"]).await;
        if code == Some(0) { Ok(()) } else { Err(output) }
    })
    .await;

    leaving.sigterm();
    eventually(LIMIT, "the node is shutting down", || async {
        let ready = get(&leaving, "/ready").await?.to_string();
        if ready.contains("shutting down") { Ok(()) } else { Err(ready) }
    })
    .await;

    for command in ["safe-to-stop", "drain"] {
        let (code, output) = run(&cluster, &[command, "last"]).await;
        assert_eq!(code, Some(11), "{output}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_cordoned_node_gets_the_replicas_that_no_other_node_can_take() {
    let cluster = start_cluster();
    let nodes = [
        start_node(&cluster, "a", &[]).await,
        start_node(&cluster, "b", &[]).await,
        start_node(&cluster, "c", &[]).await,
    ];
    assert_eq!(run(&cluster, &["cordon", "a"]).await.0, Some(0));

    nodes[0].sigterm();
    assert_eq!(nodes[0].wait_exit(LIMIT).await, Some(0));

    let restarted = start_node(&cluster, "a", &[]).await;
    let ring = get(&restarted, "/ring").await.unwrap();
    for partition in ring["partitions"].as_array().unwrap() {
        assert!(partition["in_sync"].as_array().unwrap().contains(&"a".into()), "{partition}");
        assert_ne!(partition["owner"], "a");
    }
}
