//! Node crashes and restarts.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;

use crate::common::http::Http;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::world::{
    DEFAULT_LEASE, DRAIN_LIMIT, FAST, Read, SETTLE_LIMIT, all, coordinator, owned_by, read_all, set, settled, start,
    start_number, taken_over, three,
};

/// Polls `/ready` on a set of nodes.
struct ReadyWatch {
    stop: Arc<AtomicBool>,
    lookers: Vec<JoinHandle<(usize, Vec<String>)>>,
}

impl ReadyWatch {
    async fn start(nodes: &[&NodeProcess]) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let mut lookers = Vec::new();
        for node in nodes {
            lookers.push(tokio::spawn(look(node.url("/ready").await, Arc::clone(&stop))));
        }

        Self { stop, lookers }
    }

    /// Stops polling. Panics if any poll found a node not ready.
    async fn assert_always_ready(self) {
        self.stop.store(true, Ordering::SeqCst);

        for looker in self.lookers {
            let (looks, refused) = looker.await.unwrap();
            assert!(refused.is_empty(), "not ready {} of {looks} times: {}", refused.len(), refused[0]);
            assert!(looks > 10, "looked {looks} times only");
        }
    }
}

async fn look(url: String, stop: Arc<AtomicBool>) -> (usize, Vec<String>) {
    let http = Http::with_limit(Duration::from_secs(3));
    let mut pace = tokio::time::interval(Duration::from_millis(50));
    let mut looks = 0;
    let mut refused = Vec::new();

    while !stop.load(Ordering::SeqCst) {
        pace.tick().await;
        looks += 1;

        match http.get(&url).await {
            Ok(answer) if answer.status == 200 => {}
            Ok(answer) => refused.push(format!("{} {}", answer.status, answer.text())),
            Err(error) => refused.push(error),
        }
    }

    (looks, refused)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survivors_stay_ready_and_serve_all_partitions_within_two_leases_of_kill_9() {
    let (_server, nodes) = three(&[]).await;
    set(&nodes[0], &all(), "before").await.unwrap();

    let before = settled(&nodes.iter().collect::<Vec<_>>(), SETTLE_LIMIT).await;
    let lost = owned_by(&before, "node-2");
    let kept: Vec<usize> = all().into_iter().filter(|p| !lost.contains(p)).collect();
    let survivors = [&nodes[0], &nodes[2]];
    let watch = ReadyWatch::start(&survivors).await;
    let killed = Instant::now();

    nodes[1].kill9();
    taken_over(&survivors, DEFAULT_LEASE * 2).await;
    eprintln!("killed: all 64 answered again by the others after {:?}", killed.elapsed());

    let after = settled(&survivors, SETTLE_LIMIT).await;
    watch.assert_always_ready().await;

    for node in survivors {
        let wrong = read_all(node, &kept).await.into_iter().filter(|r| *r != Read::Value("before".into())).count();
        assert_eq!(wrong, 0, "{}: keys of survivors kept their values", node.name);
    }

    assert!(lost.iter().all(|p| after[*p].1 > before[*p].1), "a takeover is a new epoch");
    assert!(kept.iter().all(|p| after[*p] == before[*p]), "what survivors owned stayed where it was");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_node_owns_all_partitions_after_successive_coordinators_are_killed() {
    let server = NatsServer::start();
    let mut nodes = start(&server.url(), &["node-1", "node-2", "node-3", "node-4"], &[]).await;
    assert_eq!(coordinator(&nodes[3]).await, "node-1");

    nodes.remove(0).kill9();
    taken_over(&nodes.iter().collect::<Vec<_>>(), DEFAULT_LEASE * 2).await;
    settled(&nodes.iter().collect::<Vec<_>>(), SETTLE_LIMIT).await;
    assert_eq!(coordinator(&nodes[2]).await, "node-2");

    let killed = Instant::now();
    nodes[0].kill9();
    nodes[1].kill9();

    // The two leases are timed in sequence: the second node is checked only after the first is found unresponsive.
    taken_over(&[&nodes[2]], DEFAULT_LEASE * 4).await;
    eprintln!("coordinator and next oldest killed: the last one owned everything after {:?}", killed.elapsed());
    assert_eq!(coordinator(&nodes[2]).await, "node-4");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ring_recovers_with_higher_epochs_after_all_nodes_restart_at_once() {
    let (server, mut nodes) = three(FAST).await;
    for how in ["SIGTERM", "kill -9"] {
        let before = settled(&nodes.iter().collect::<Vec<_>>(), SETTLE_LIMIT).await;
        let starts = [start_number(&nodes[0]).await, start_number(&nodes[1]).await, start_number(&nodes[2]).await];

        if how == "SIGTERM" {
            nodes.iter().for_each(NodeProcess::sigterm);

            for node in &nodes {
                assert_eq!(node.wait_exit(DRAIN_LIMIT).await, Some(0), "{}:\n{}", node.name, node.log());
            }
        } else {
            nodes.iter().for_each(NodeProcess::kill9);
        }

        nodes = (1..=3).map(|n| NodeProcess::spawn(&format!("node-{n}"), &server.url(), FAST)).collect();
        let after = settled(&nodes.iter().collect::<Vec<_>>(), SETTLE_LIMIT).await;

        for (node, start) in nodes.iter().zip(starts) {
            assert_eq!(start_number(node).await, start + 1, "{how}: {}", node.name);
        }

        let grew = before.iter().zip(&after).all(|(before, after)| after.1 > before.1);
        assert!(grew, "{how}: every partition has a new owner, so every epoch grew: {before:?} {after:?}");

        set(&nodes[0], &all(), how).await.unwrap();
        crate::world::all_read(&nodes.iter().collect::<Vec<_>>(), &all(), how, Duration::from_secs(5)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_with_the_same_name_after_kill_9_waits_for_the_old_lease() {
    let server = NatsServer::start();
    let mut nodes = start(&server.url(), &["node-1", "node-2"], &[]).await;
    let first_life = start_number(&nodes[1]).await;

    nodes.remove(1).kill9();
    let killed = Instant::now();
    let again = NodeProcess::spawn("node-2", &server.url(), &[]);

    again.wait_log("waiting for its lease to expire", DEFAULT_LEASE).await;
    again.wait_ready(SETTLE_LIMIT).await;

    // The last heartbeat was sent at most a sixth of a lease before the kill.
    assert!(killed.elapsed() >= DEFAULT_LEASE * 5 / 6, "ready after {:?}: it did not wait", killed.elapsed());
    nodes.push(again);
    settled(&nodes.iter().collect::<Vec<_>>(), SETTLE_LIMIT).await;
    assert_eq!(start_number(&nodes[1]).await, first_life + 1);

    // A lone node has no peer to check its old lease. Both replicas are lost, but it takes eleven leases to be certain
    // that both nodes are dead rather than partitioned and still serving.
    nodes.iter().for_each(NodeProcess::kill9);
    let alone = NodeProcess::spawn("node-1", &server.url(), &[]);
    let until_empty = SETTLE_LIMIT + DEFAULT_LEASE * 11;

    alone.wait_ready(until_empty).await;
    taken_over(&[&alone], until_empty).await;
    assert!(alone.is_running());
}
