//! Responses reach plain NATS clients in other accounts, and short-lived clients of a cluster or across a gateway.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use async_nats::ConnectOptions;
use futures::{StreamExt, stream};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use crate::common::nats_server::{NatsCluster, NatsServer, ServerOptions};
use crate::common::node::NodeProcess;
use crate::common::ports::free_ports;

const LIMIT: Duration = Duration::from_secs(60);
const ACCOUNTS: &str = r#"
accounts {
  RING: { jetstream: enabled, users: [{ user: ring, password: ring }], exports: [{ service: "cache-platform.>" }] }
  TEAM: {
    users: [{ user: team, password: team }]
    imports: [{ service: { account: RING, subject: "cache-platform.>" }, to: "store.>" }]
  }
}
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_in_another_account_get_responses_on_remapped_subjects() {
    let server = NatsServer::start_with(ServerOptions { extra: ACCOUNTS.to_owned(), ..ServerOptions::default() });
    let login = ["--nats-user", "ring", "--nats-password", "ring"];
    let nodes = ["node-1", "node-2", "node-3"].map(|name| NodeProcess::spawn(name, &server.url(), &login));

    for node in &nodes {
        node.wait_ready(LIMIT).await;
    }

    let team = ConnectOptions::with_user_and_password("team".to_owned(), "team".to_owned());
    let client = team.connect(server.url()).await.unwrap();
    for key in 0..60 {
        let set = json!({"key": format!("key-{key}"), "value": key}).to_string();
        client.request("store.set", set.into()).await.unwrap();

        let got = client.request(format!("store.key.get.key-{key}"), "".into()).await.unwrap();
        let got: Value = serde_json::from_slice(&got.payload).unwrap();
        assert_eq!(got["value"], json!(key), "{got}");
    }

    let refused = client.request("store.set", "{}".into()).await.unwrap();
    assert!(refused.headers.is_some_and(|headers| headers.get("Nats-Service-Error-Code").is_some()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_shot_clients_of_a_cluster_all_get_responses() {
    const ASKED: u64 = 600;

    let mut cluster = NatsCluster::start();
    cluster.connect().await;

    let urls = [0, 1, 2].map(|n| cluster.server(n).url());
    let nodes = [0, 1, 2].map(|n| NodeProcess::spawn(&format!("node-{n}"), &urls[n], &[]));
    for node in &nodes {
        node.wait_ready(LIMIT).await;
    }

    let ask = |number: u64| {
        let url = urls[usize::try_from(number % 3).unwrap()].clone();
        async move {
            let client = async_nats::connect(url).await.unwrap();
            let body = json!({"key": format!("count-{}", number % 20)}).to_string();
            client.request("cache-platform.incr", body.into()).await.map_err(|error| format!("{number}: {error}"))
        }
    };

    let answers: Vec<_> = stream::iter((0..ASKED).map(ask)).buffer_unordered(16).collect().await;
    let lost: Vec<String> = answers.iter().filter_map(|answer| answer.as_ref().err().cloned()).collect();
    assert_eq!(lost, Vec::<String>::new());

    let last = ask(0).await.unwrap();
    let last: Value = serde_json::from_slice(&last.payload).unwrap();
    assert_eq!(last["value"], json!(ASKED / 20 + 1), "{last}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn same_named_rings_joined_by_a_leaf_node_are_reported_at_both_sites() {
    let folders = tempfile::tempdir().unwrap();
    let port = free_ports(1)[0];
    let site = |domain: &str, leaf: String| {
        let store = folders.path().join(domain);
        let extra = format!("jetstream {{ store_dir: {store:?}, domain: {domain} }}\n{leaf}\n");
        NatsServer::start_with(ServerOptions { jetstream: false, extra, ..ServerOptions::default() })
    };

    let hub = site("hub", format!("leafnodes {{ listen: \"127.0.0.1:{port}\" }}"));
    let shop = site("shop", format!("leafnodes {{ remotes: [{{ url: \"nats-leaf://127.0.0.1:{port}\" }}] }}"));
    let nodes = [&hub, &shop].map(|site| NodeProcess::spawn("node-1", &site.url(), &[]));

    for node in &nodes {
        node.wait_ready(LIMIT).await;
    }

    for node in &nodes {
        node.wait_log("another ring with the same name", LIMIT).await;
    }
}

/// Scripts send the subscription and the request in one write, so the response can be published before the subscription
/// has propagated to the other cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_shot_clients_across_a_gateway_all_get_responses() {
    let ports = free_ports(4);
    let sites = [(0, 1), (1, 0)].map(|(own, other)| {
        let route = ports[2 + own];
        let gateway = ports[own];
        let remote = ports[other];

        let extra = format!(
            r#"server_name: site-{own}
            cluster {{ name: C{own}, listen: "127.0.0.1:{route}", routes: ["nats://127.0.0.1:{route}"] }}
            gateway {{ name: C{own}, listen: "127.0.0.1:{gateway}", gateways: [{{ name: C{other}, url: "nats://127.0.0.1:{remote}" }}] }}
            "#
        );

        NatsServer::start_with(ServerOptions { extra, ..ServerOptions::default() })
    });

    let flags = ["--kv-replicas", "1", "--partitions", "8", "--wait", "60s"];
    let nodes = ["node-1", "node-2"].map(|name| NodeProcess::spawn(name, &sites[0].url(), &flags));
    for node in &nodes {
        node.wait_ready(LIMIT).await;
    }

    let ask = async |number: usize| {
        // Include error responses, which have headers.
        let (operation, expected) =
            if number.is_multiple_of(5) { ("touch", "{\"error\"") } else { ("get", "{\"found\"") };
        let mut socket = TcpStream::connect(("127.0.0.1", sites[1].port())).await.unwrap();
        let inbox = format!("_INBOX.{number}");
        let said = format!(
            "CONNECT {{\"headers\":true}}\r\nSUB {inbox} 1\r\nPUB cache-platform.key.{operation}.{number} {inbox} 0\r\n\r\n"
        );

        socket.write_all(said.as_bytes()).await.unwrap();
        let mut lines = BufReader::new(socket).lines();
        let answered = async { while !lines.next_line().await.unwrap().unwrap().starts_with(expected) {} };
        assert!(tokio::time::timeout(LIMIT / 4, answered).await.is_ok(), "client {number} has no answer");
    };

    stream::iter(0..500).for_each_concurrent(4, &ask).await;
}

mod upgrade {
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

    use futures::future::{join, join_all};

    use super::*;
    use crate::common::cli::PROGRAM;
    use crate::common::eventually::eventually;
    use crate::common::release::previous_program;

    /// Increments one key, and checks that each response has the next count.
    async fn count_until(stop: &AtomicBool, answered: &AtomicU64, client: &async_nats::Client, number: usize) {
        let body = json!({"key": format!("count-{number}")}).to_string();

        for count in (1..).take_while(|_| !stop.load(Ordering::SeqCst)) {
            let response = client.request("cache-platform.incr", body.clone().into()).await.unwrap();
            let response: Value = serde_json::from_slice(&response.payload).unwrap();
            assert_eq!(response["value"], json!(count), "{response}");

            answered.fetch_add(1, Ordering::SeqCst);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Bundles pass between the versions.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn concurrent_clients_of_a_cluster_get_their_responses_during_an_upgrade_and_a_rollback() {
        let previous = previous_program();
        let mut cluster = NatsCluster::start();
        cluster.connect().await;

        let urls = [0, 1, 2].map(|n| cluster.server(n).url());
        let start = async |program: &std::path::Path, n: usize| {
            let name = format!("node-{n}");
            let mut command = NodeProcess::command(program, &name, &urls[n]);
            command.args(["--lease", "10s", "--partitions", "12"]);

            let node = NodeProcess::spawn_command(&name, command);
            node.wait_ready(LIMIT).await;
            node
        };

        let _current = [start(PROGRAM.as_ref(), 0).await, start(PROGRAM.as_ref(), 1).await];
        let mut replaced = start(&previous, 2).await;

        let clients = join_all(urls.iter().map(async |url| async_nats::connect(url).await.unwrap())).await;
        let (stop, answered) = (AtomicBool::new(false), AtomicU64::new(0));
        let callers = join_all((0..24).map(|number| count_until(&stop, &answered, &clients[number % 3], number)));

        let serve_for_a_while = async || {
            let goal = answered.load(Ordering::SeqCst) + 1500;
            let is_reached = || async { (answered.load(Ordering::SeqCst) >= goal).then_some(()).ok_or("too few") };
            eventually(LIMIT, "requests are served", is_reached).await;
        };

        let replace = async {
            for program in [PROGRAM.as_ref(), previous.as_path()] {
                serve_for_a_while().await;
                replaced.drain(LIMIT).await;
                replaced = start(program, 2).await;
            }

            serve_for_a_while().await;
            stop.store(true, Ordering::SeqCst);
        };

        join(callers, replace).await;
    }
}
