//! While the nodes' leases differ, no node starts a partition that a node with a longer lease may still be serving.

use std::time::Duration;

use async_nats::{ConnectOptions, jetstream};
use serde_json::Value;

use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::nats_server::{NatsServer, ServerOptions};
use crate::common::node::NodeProcess;
use crate::world::{STREAM, set};

const LIMIT: Duration = Duration::from_secs(60);
const USERS: &str = r#"
authorization {
  users: [
    { user: isolated, password: isolated, permissions: { publish: { deny: ["nothing"] } } }
    { user: healthy, password: healthy }
  ]
}
"#;

fn start_server() -> NatsServer {
    NatsServer::start_with(ServerOptions { extra: USERS.to_owned(), ..ServerOptions::default() })
}

/// Cuts the user `isolated` off from JetStream. Its nodes still reach each other and their clients.
fn isolate(server: &mut NatsServer) {
    server.edit_config(r#""nothing""#, r#""$KV.>", "$JS.>""#);
}

fn spawn(server: &NatsServer, name: &str, user: &str, lease: &str) -> NodeProcess {
    let flags = format!("--partitions 1 --replicas 2 --lease {lease} --nats-user {user} --nats-password {user}");
    NodeProcess::spawn(name, &server.url(), &flags.split(' ').collect::<Vec<_>>())
}

/// Starts the owner of the only partition, and then its replica.
async fn start_pair(server: &NatsServer, leases: [&str; 2]) -> [NodeProcess; 2] {
    let owner = spawn(server, "node-1", "isolated", leases[0]);
    owner.wait_ready(LIMIT).await;

    let replica = spawn(server, "node-2", "isolated", leases[1]);
    replica.wait_ready(LIMIT).await;
    [owner, replica]
}

/// Waits until the JSON at `path` has a number at `pointer`.
async fn reported_seconds(node: &NodeProcess, path: &str, pointer: &str) -> f64 {
    eventually(LIMIT, pointer, || async {
        let response = Http::new().get(&node.url(path).await).await?;
        response.json().pointer(pointer).and_then(Value::as_f64).ok_or(response.text())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_metadata_loss_a_new_node_with_a_shorter_lease_outwaits_the_isolated_owner() {
    let mut server = start_server();
    let [owner, _replica] = start_pair(&server, ["2s", "2s"]).await;
    isolate(&mut server);
    reported_seconds(&owner, "/stats", "/node/suspended/remaining_seconds").await;
    let login = ConnectOptions::with_user_and_password("healthy".to_owned(), "healthy".to_owned());
    jetstream::new(login.connect(server.url()).await.unwrap()).delete_stream(STREAM).await.unwrap();
    set(&owner, &[0], "confirmed by the replica").await.unwrap();

    let successor = spawn(&server, "node-3", "healthy", "1s");
    eventually(LIMIT, "the new node serves", || set(&successor, &[0], "new owner")).await;

    assert!(set(&owner, &[0], "old owner").await.is_err(), "two owners accept writes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_wait_for_a_lost_set_counts_in_its_lease_although_the_lease_records_were_replaced() {
    let server = start_server();
    start_pair(&server, ["5s", "5s"]).await.iter().for_each(NodeProcess::kill9);

    let restarted = ["node-1", "node-2"].map(|name| spawn(&server, name, "healthy", "1s"));

    let wait_seconds = reported_seconds(&restarted[0], "/ring", "/partitions/0/waits/remaining_seconds").await;
    assert!(wait_seconds > 40.0, "{wait_seconds}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_isolated_owner_serves_for_at_most_ten_of_the_shortest_lease() {
    let mut server = start_server();
    let [owner, _replica] = start_pair(&server, ["5s", "2s"]).await;

    isolate(&mut server);

    let remaining_seconds = reported_seconds(&owner, "/stats", "/node/suspended/remaining_seconds").await;
    assert!(remaining_seconds < 20.0, "{remaining_seconds}");
}
