//! The limits of servers and accounts: payload size, control line length and number of subscriptions.

use futures::StreamExt;
use nats_ring::connect::Connection;

use super::*;

const PAYLOAD_VIOLATION: &str = "maximum payload exceeded";

/// An account for all clients, with these limits.
fn account(limits: &str) -> String {
    format!(
        "accounts {{ ring {{ jetstream: enabled, users: [{{ user: ring, password: ring }}], \
         limits {{ {limits} }} }} }}\n\
         no_auth_user: ring\n"
    )
}

fn entries(count: usize, value_bytes: usize) -> Vec<(String, String)> {
    (0..count).map(|number| (format!("k{number}"), (number % 10).to_string().repeat(value_bytes))).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_joining_node_gets_replicas_within_the_accounts_max_payload() {
    let server = ReloadableServer::start(&account("max_payload: 64KB"));
    let first = node("node-1", &server.url(), &[]);
    let entries = entries(24, 40_000);

    for (key, value) in &entries {
        set(&first, key, value).await;
    }

    let second = node("node-2", &server.url(), &[]);
    wait_replicated(&[&first, &second], 2).await;

    for (key, value) in &entries {
        wait_value(&second, key, value).await;
    }

    let too_large = "v".repeat(70_000);
    let answer = Http::new().post(&first.url("/set").await, &json!({ "key": "k", "value": too_large })).await.unwrap();
    assert_eq!(answer.status, 413, "{}", answer.text());
    assert_eq!(server.logged(PAYLOAD_VIOLATION), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_above_a_lowered_max_payload_are_replicated_handed_off_and_read() {
    for replicas in [2, 1] {
        let server = ReloadableServer::start("");
        let first = node("node-1", &server.url(), &["--replicas", &replicas.to_string()]);
        let entries = entries(12, 100_000);

        for (key, value) in &entries {
            set(&first, key, value).await;
        }

        server.reload("max_payload: 64KB").await;
        let second = node("node-2", &server.url(), &[]);
        wait_replicated(&[&first, &second], replicas).await;

        for (key, value) in &entries {
            wait_value(&first, key, value).await;
            wait_value(&second, key, value).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_follows_max_payload_down_and_up_again() {
    use nats_ring::internals::rpc::nats::NatsBus;
    use nats_ring::internals::rpc::{Bus, Message};

    let original = account("max_payload: 256KB");
    for lowered in [account("max_payload: 64KB"), format!("{original}max_payload: 64KB")] {
        let server = ReloadableServer::start(&original);
        let connection = Connection::open(&server.cluster.server.connect_options()).await.unwrap();
        let bus = NatsBus::new(connection.clone());

        let wait_limit = async |bytes: usize| {
            eventually(LIMIT, &format!("the limit is {bytes}"), || async {
                // A lower limit shows only when a message exceeds it.
                let payload = vec![0; 100_000].into();
                let _ = bus.publish(Message { subject: "large".to_owned(), payload, ..Message::default() }).await;

                if connection.max_payload() == bytes { Ok(()) } else { Err(connection.max_payload()) }
            })
            .await;
        };

        wait_limit(256 * 1024).await;
        server.reload(&lowered).await;
        wait_limit(64 * 1024).await;
        server.reload(&original).await;
        wait_limit(256 * 1024).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_that_have_moved_to_another_server_notice_a_restored_max_payload() {
    use futures::future::join_all;
    use nats_ring::internals::rpc::nats::NatsBus;
    use nats_ring::internals::rpc::{Bus, Message};

    // Each one reconnects to a random server when it exceeds the lower limit.
    const CONNECTIONS: usize = 12;

    let mut cluster = crate::common::nats_server::NatsCluster::start_with("max_payload: 256KB");
    let connections = join_all((0..CONNECTIONS).map(|_| cluster.connect())).await;

    for (old, new) in [(256, 64), (64, 256)] {
        for number in 0..3 {
            cluster.server(number).edit_config(&format!("max_payload: {old}KB"), &format!("max_payload: {new}KB"));
        }

        let wait_for_limit = async |connection: &Connection| {
            let bus = NatsBus::new(connection.clone());

            eventually(LIMIT, &format!("the limit is {new} KiB"), || async {
                let payload = vec![0; 100_000].into();
                let _ = bus.publish(Message { subject: "large".to_owned(), payload, ..Message::default() }).await;

                if connection.max_payload() == new * 1024 { Ok(()) } else { Err(connection.max_payload()) }
            })
            .await;
        };

        join_all(connections.iter().map(wait_for_limit)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reply_subject_near_the_control_line_limit_disconnects_no_node() {
    let server = ReloadableServer::start("");
    let nodes = ["node-1", "node-2"].map(|name| node(name, &server.url(), &[]));
    wait_replicated(&nodes.each_ref(), 2).await;

    let client = async_nats::connect(server.url()).await.unwrap();
    let mut responses = client.subscribe("reply.*").await.unwrap();
    let requests = 32;

    for number in 0..requests {
        let reply = format!("reply.{number:0>4061}");
        let body = json!({ "key": format!("k{number}"), "value": 1 }).to_string();
        client.publish_with_reply("cache-platform.set", reply, body.into()).await.unwrap();
    }

    // A request that is too long to be forwarded gets an error.
    let all = tokio::time::timeout(LIMIT, responses.by_ref().take(requests).count()).await;
    assert_eq!((all, server.logged("maximum control line exceeded")), (Ok(requests), 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_does_not_start_with_too_few_subscriptions_and_names_the_number_that_it_needs() {
    let server = ReloadableServer::start(&account("max_subscriptions: 30"));
    let refused = node("node-1", &server.url(), &[]);
    assert_eq!(refused.wait_exit(LIMIT).await, Some(3), "{}", refused.log());
    let line = refused.wait_log("nats-ring: ", LIMIT).await;
    assert!(line.contains("raise max_subscriptions"), "{line}");
    let needed = line.split_once("only 30 of the ").unwrap().1.split(' ').next().unwrap();

    server.reload(&account(&format!("max_subscriptions: {needed}"))).await;
    let node = node("node-1", &server.url(), &[]);
    wait_replicated(&[&node], 1).await;
    let client = async_nats::connect(server.url()).await.unwrap();
    for partition in 0..PARTITIONS {
        wait_plain_write(&client, &format!("cache-platform.p.{partition}.set")).await;
    }
    assert!(!node.log().contains("maximum subscriptions"), "{}", node.log());
}
