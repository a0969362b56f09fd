//! A response never acts as a command or changes JetStream, whatever reply subject the caller names.

use std::time::Duration;

use async_nats::jetstream::{self, stream};
use async_nats::{Client, ConnectOptions};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use futures::StreamExt;
use nats_ring::internals::coord::Lease;
use serde_json::{Value, json};

use crate::common::cluster::Cluster;
use crate::common::nats_server::{NatsServer, ServerOptions};
use crate::common::node::NodeProcess;

const LIMIT: Duration = Duration::from_secs(60);
/// Enough keys that some requests are forwarded and some are not.
const KEYS: usize = 12;
const ACCOUNTS: &str = r#"
accounts {
  RING: {
    jetstream: enabled
    exports: [{ service: "main.>" }]
    users: [{ user: ring, password: ring }, { user: reader, password: reader, permissions: { publish: "main.get" } }]
  }
  TEAM: {
    jetstream: enabled
    imports: [{ service: { account: RING, subject: "main.>" }, to: "store.>" }]
    users: [{ user: team, password: team }]
  }
}
"#;

/// The rings `main`, of two nodes, and `other`, each with the entry `victim`.
async fn start_cluster() -> Cluster {
    let server = NatsServer::start_with(ServerOptions { extra: ACCOUNTS.to_owned(), ..ServerOptions::default() });
    let nodes = [("node-1", "main"), ("node-2", "main"), ("node-1", "other")].map(|(name, ring)| {
        // With different prefixes, the nodes' responses to each other are marked too.
        let flags = format!(
            "--platform {ring} --partitions 4 --nats-user ring --nats-password ring --nats-inbox-prefix {name}"
        );

        NodeProcess::spawn(name, &server.url(), &flags.split(' ').collect::<Vec<_>>())
    });
    for node in &nodes {
        node.wait_ready(LIMIT).await;
    }

    let admin = connect(&server, "ring", "_INBOX").await;
    for ring in ["main", "other"] {
        admin.request(format!("{ring}.key.set.victim"), "intact".into()).await.unwrap();
    }
    Cluster::new(server, nodes).with_nats(admin)
}

async fn bucket(cluster: &Cluster, ring: &str) -> jetstream::kv::Store {
    jetstream::new(cluster.nats().clone()).get_key_value(format!("ring-{ring}")).await.unwrap()
}

async fn node_subject(cluster: &Cluster, ring: &str) -> String {
    let lease = bucket(cluster, ring).await.get("lease.node-1").await.unwrap().unwrap();
    let lease: Lease = serde_json::from_slice(&lease).unwrap();
    format!("{ring}.node.node-1.{}", lease.incarnation.token())
}

/// Subjects on which a message does damage, directly or when a node relays it.
async fn harmful_subjects(cluster: &Cluster) -> Vec<String> {
    let mut subjects =
        ["orders.new", "orders.offer-1", "orders.node.a.b.back-1", "$KV.ring-main.planted"].map(String::from).to_vec();
    for ring in ["main", "other"] {
        let commands = ["key.delete.victim", "key.set.victim", "p.0.set.victim"];
        subjects.extend(commands.map(|command| format!("{ring}.{command}")));
        subjects.push(format!("{}.drain", node_subject(cluster, ring).await));
    }

    let relay = node_subject(cluster, "main").await;
    let relayed = subjects.iter().map(|subject| format!("{relay}.back-0-{}", BASE64.encode(subject))).collect();
    [subjects, relayed].concat()
}

async fn assert_unharmed(cluster: &Cluster, orders: &stream::Stream) {
    // These requests queue behind the earlier ones, and behind the responses to those.
    for ring in ["main", "other"].repeat(KEYS) {
        let response = get(cluster.nats(), &format!("{ring}.get"), "victim").await;
        assert_eq!(response["value"], "intact", "{ring}: {response}");
    }

    assert_eq!(bucket(cluster, "main").await.get("planted").await.unwrap(), None);
    assert_eq!(orders.get_info().await.unwrap().state.messages, 0);
    for node in &cluster.nodes {
        assert!(!node.log().contains("drain requested"), "{}", node.log());
    }
}

async fn connect(server: &NatsServer, user: &str, inbox_prefix: &str) -> Client {
    let options = ConnectOptions::with_user_and_password(user.to_owned(), user.to_owned());
    options.custom_inbox_prefix(inbox_prefix).connect(server.url()).await.unwrap()
}

async fn create_orders(client: &Client) -> stream::Stream {
    let config = stream::Config { name: "orders".into(), subjects: vec!["orders.>".into()], ..Default::default() };
    jetstream::new(client.clone()).create_stream(config).await.unwrap()
}

async fn get(client: &Client, subject: &str, key: &str) -> Value {
    let response = client.request(subject.to_owned(), json!({ "key": key }).to_string().into()).await.unwrap();
    serde_json::from_slice(&response.payload).unwrap()
}

async fn send_with_reply(client: &Client, subject: &str, reply: &str) {
    for key in 0..KEYS {
        let request = json!({ "key": key.to_string() }).to_string();
        client.publish_with_reply(subject.to_owned(), reply.to_owned(), request.into()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_cannot_write_through_its_reply_subject_but_may_choose_its_inbox() {
    let cluster = start_cluster().await;
    let orders = create_orders(cluster.nats()).await;
    let reader = connect(&cluster.server, "reader", "_INBOX").await;

    for reply in harmful_subjects(&cluster).await {
        send_with_reply(&reader, "main.get", &reply).await;
    }
    get(&reader, "main.get", "victim").await;
    assert_unharmed(&cluster, &orders).await;

    for prefix in ["replies", "main.inbox", "app.node.7", "app.key.get"] {
        let reader = connect(&cluster.server, "reader", prefix).await;
        for key in 0..KEYS {
            assert_eq!(get(&reader, "main.get", &key.to_string()).await["found"], false, "{prefix}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_to_discovery_and_node_requests_do_no_harm() {
    let cluster = start_cluster().await;
    let orders = create_orders(cluster.nats()).await;
    let node = node_subject(&cluster, "main").await;
    let harmful = harmful_subjects(&cluster).await;

    for subject in ["$SRV.PING", "main.owner", "main.node.identity", &format!("{node}.status"), &format!("{node}.call")]
    {
        for reply in &harmful {
            cluster.nats().publish_with_reply(subject.to_owned(), reply.clone(), "".into()).await.unwrap();
        }

        cluster.nats().request(subject.to_owned(), "".into()).await.unwrap();
    }

    assert_unharmed(&cluster, &orders).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_to_another_account_reach_neither_its_imported_commands_nor_its_streams() {
    let cluster = start_cluster().await;
    let team = connect(&cluster.server, "team", "replies").await;
    let orders = create_orders(&team).await;

    for reply in ["store.key.set.victim", "orders.new"] {
        let responses = team.subscribe(reply).await.unwrap();
        send_with_reply(&team, "store.get", reply).await;
        tokio::time::timeout(LIMIT, responses.take(KEYS).count()).await.unwrap();
    }

    assert_eq!(get(&team, "store.get", "victim").await["value"], "intact");
    assert_unharmed(&cluster, &orders).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_error_that_quotes_the_name_of_a_mark_is_not_stored_in_a_stream() {
    let cluster = start_cluster().await;
    let orders = create_orders(cluster.nats()).await;
    let reader = connect(&cluster.server, "reader", "_INBOX").await;
    let responses = reader.subscribe("orders.new").await.unwrap();

    for key in 0..KEYS {
        let request = json!({ "key": key.to_string(), "consistency": "Nats-Expected-Stream".repeat(2) });
        reader.publish_with_reply("main.get", "orders.new", request.to_string().into()).await.unwrap();
    }

    tokio::time::timeout(LIMIT, responses.take(KEYS).count()).await.unwrap();
    assert_unharmed(&cluster, &orders).await;
}
