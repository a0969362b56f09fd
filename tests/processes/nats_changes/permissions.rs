//! Permissions that a reload removes from running nodes, and a later one restores.

use nats_ring::connect::Connections;
use nats_ring::{CacheNode, NodeBuilder, NodeName, RingName};

use super::*;

/// The user `node` with these permissions. Clients that do not log in have all permissions.
fn users(permissions: &str) -> String {
    format!(
        "authorization {{ users: [{{ user: node, password: node, permissions {{ {permissions} }} }}, \
         {{ user: app, password: app }}] }}\nno_auth_user: app\n"
    )
}

fn deny(operation: &str, subject: &str) -> String {
    users(&format!("{operation} {{ deny: [{subject:?}] }}"))
}

fn allow_all() -> String {
    deny("subscribe", "unused")
}

fn restricted_node(name: &str, server: &ReloadableServer) -> NodeProcess {
    node(name, &server.url(), &["--nats-user", "node", "--nats-password", "node"])
}

/// Waits until `/ready`, the alerts and `status --check` all report that the node cannot be reached.
async fn wait_unreachable(node: &NodeProcess, server: &ReloadableServer) {
    let ready = node.url("/ready").await;
    let alerts = node.url("/alerts").await;
    eventually(LIMIT, &format!("{} reports that it is unreachable", node.name), || async {
        let ready = Http::new().get(&ready).await?;
        let alerts = Http::new().get(&alerts).await?.json();
        let is_raised = alerts["alerts"].as_array().unwrap().iter().any(|alert| {
            alert["name"] == "self-probe-failing"
                && alert["node"] == *node.name
                && alert["resolved_seconds_ago"].is_null()
        });

        let is_unready = ready.status == 503 && ready.text().contains("unreachable over NATS");
        if is_unready && is_raised { Ok(()) } else { Err(format!("{} {alerts}", ready.text())) }
    })
    .await;

    eventually(LIMIT, "status --check fails", || async {
        let (code, output) = run(&server.url(), &["status", "--check", "--timeout", "2s"]).await;
        let names_node = output.contains(&format!("node {} is unreachable over NATS", node.name));
        if code == Some(11) && names_node { Ok(()) } else { Err(output) }
    })
    .await;
}

/// Waits until the nodes serve every partition, over HTTP and to plain clients.
async fn wait_recovered(nodes: &[&NodeProcess], server: &ReloadableServer) {
    wait_replicated(nodes, nodes.len()).await;

    for (number, node) in (0..30).zip(nodes.iter().cycle()) {
        set(node, &format!("k{number}"), "v").await;
    }

    let client = async_nats::connect(server.url()).await.unwrap();
    wait_plain_write(&client, "cache-platform.set").await;

    for partition in 0..PARTITIONS {
        wait_plain_write(&client, &format!("cache-platform.p.{partition}.set")).await;
    }

    eventually(LIMIT, "status --check passes", || async {
        let (code, output) = run(&server.url(), &["status", "--check"]).await;
        if code == Some(0) { Ok(()) } else { Err(output) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_are_unready_without_the_rings_subjects_and_recover_when_the_permission_returns() {
    let server = ReloadableServer::start(&allow_all());
    let nodes = ["node-1", "node-2"].map(|name| restricted_node(name, &server));
    wait_replicated(&nodes.each_ref(), 2).await;
    server.reload(&deny("subscribe", "cache-platform.>")).await;
    wait_unreachable(&nodes[0], &server).await;
    server.reload(&allow_all()).await;
    wait_recovered(&nodes.each_ref(), &server).await;
}

/// Removes one permission from a single node, and restores it.
async fn is_unready_and_recovers(operation: &str, subject: &str) {
    let server = ReloadableServer::start(&allow_all());
    let node = restricted_node("node-1", &server);
    wait_replicated(&[&node], 1).await;
    server.reload(&deny(operation, subject)).await;
    wait_unreachable(&node, &server).await;
    server.reload(&allow_all()).await;
    wait_recovered(&[&node], &server).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_is_unready_without_one_subject_of_plain_clients_and_recovers() {
    is_unready_and_recovers("subscribe", "cache-platform.set").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_is_unready_without_its_inboxes_and_recovers() {
    is_unready_and_recovers("subscribe", "_INBOX.>").await;
}

/// No subscription is lost here, so only the probe can notice.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_may_not_respond_is_unready_and_recovers() {
    is_unready_and_recovers("publish", "_INBOX.>").await;
}

/// The server reports no error for a part of a wildcard subscription.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_is_unready_without_routed_requests_and_recovers() {
    is_unready_and_recovers("subscribe", "cache-platform.node.*.*.call").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_may_not_publish_to_another_is_unready_and_recovers() {
    let server = ReloadableServer::start(&allow_all());
    let nodes = [node("node-1", &server.url(), &[]), restricted_node("node-2", &server)];
    wait_replicated(&nodes.each_ref(), 2).await;
    server.reload(&deny("publish", "cache-platform.node.node-1.>")).await;

    // Some of these keys belong to node-1.
    let keys = nodes[1].url("/v1/keys/k").await;
    let reads = (0..30).map(|number| format!("{keys}{number}"));
    let reads = tokio::spawn(futures::future::join_all(reads.map(|url| async move { Http::new().get(&url).await })));

    wait_unreachable(&nodes[1], &server).await;
    reads.abort();
    server.reload(&allow_all()).await;
    wait_recovered(&nodes.each_ref(), &server).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_service_discovery_is_ready() {
    let server = ReloadableServer::start(&deny("subscribe", "$SRV.>"));
    let node = restricted_node("node-1", &server);
    node.wait_log("Permissions Violation for Subscription", LIMIT).await;
    wait_recovered(&[&node], &server).await;
}

/// The node does not see the server's errors on such clients.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_on_supplied_clients_is_unready_without_its_subjects_and_recovers() {
    let server = ReloadableServer::start(&allow_all());
    let client = async || {
        let options = async_nats::ConnectOptions::with_user_and_password("node".to_owned(), "node".to_owned());
        options.connect(server.url()).await.unwrap()
    };

    let connections = Connections::from_clients(client().await, client().await).await.unwrap();
    let builder = NodeBuilder::new(connections, RingName::new("shop").unwrap(), NodeName::new("node-1").unwrap());
    let node = CacheNode::start(builder, 16 << 20).await.unwrap();

    server.reload(&deny("subscribe", "shop.>")).await;
    eventually(LIMIT, "the node is unreachable", || async {
        let reason = node.ring().status().not_ready.unwrap_or_default();
        if reason.contains("unreachable over NATS") { Ok(()) } else { Err(reason) }
    })
    .await;

    server.reload(&allow_all()).await;
    wait_plain_write(&async_nats::connect(server.url()).await.unwrap(), "shop.set").await;
    tokio::time::timeout(LIMIT, node.ring().ready()).await.unwrap().unwrap();
}
