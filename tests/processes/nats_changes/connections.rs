//! Which servers a node connects to, and how it logs in there.

use std::time::{SystemTime, UNIX_EPOCH};

use super::*;
use crate::common::identity::Operator;
use crate::common::ports::free_ports;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewed_creds_file_is_used_when_the_old_jwt_expires() {
    let (operator, folder) = (Operator::new(), tempfile::tempdir().unwrap());
    let server = server(&operator.server_lines);
    let (file, renewed) = (folder.path().join("node.creds"), folder.path().join("renewed.creds"));
    let lifetime = Duration::from_secs(6);
    let expired_at = tokio::time::Instant::now() + lifetime + Duration::from_secs(1);
    operator.creds_until(&file, (SystemTime::now().duration_since(UNIX_EPOCH).unwrap() + lifetime).as_secs());
    operator.creds(&renewed);
    let node = node("node-1", &server.url(), &["--nats-creds", file.to_str().unwrap()]);
    // Renew in time even if the node is slow to start.
    let _ = tokio::time::timeout(lifetime / 2, node.wait_ready(LIMIT)).await;
    std::fs::rename(&renewed, &file).unwrap();
    tokio::time::sleep_until(expired_at).await;

    let options = async_nats::ConnectOptions::with_credentials_file(&file).await.unwrap();
    wait_plain_write(&options.connect(server.url()).await.unwrap(), "cache-platform.set").await;
    node.wait_ready(LIMIT).await;
    assert!(!node.log().contains("cannot receive requests from plain NATS clients"), "{}", node.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_websocket_url_is_rejected_by_name_before_anything_is_sent() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    for scheme in ["ws", "wss"] {
        let url = format!("{scheme}://ring:s3cr3t@{}", listener.local_addr().unwrap());
        for command in [&["--http", ":0", "--wait", "0s"][..], &["get", "k"]] {
            let (code, output) = run(&url, command).await;
            assert!(code == Some(2) && output.contains("WebSocket URLs are not supported"), "{code:?} {output}");
            assert!(!output.contains("s3cr3t"), "{output}");
        }
    }
    assert!(listener.accept().is_err(), "the program connected");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_and_commands_at_a_leaf_use_the_domain_in_the_url() {
    let (store, port) = (tempfile::tempdir().unwrap(), free_ports(1)[0]);
    let start = |extra| NatsServer::start_with(ServerOptions { jetstream: false, extra, ..ServerOptions::default() });
    let hub = start(format!(
        "jetstream {{ store_dir: {:?}, domain: hub }}\nleafnodes {{ listen: \"127.0.0.1:{port}\" }}",
        store.path()
    ));
    let leaf = start(format!("server_name: leaf\nleafnodes {{ remotes: [{{ url: \"nats://127.0.0.1:{port}\" }}] }}"));
    let (hub_url, leaf_url) = (format!("{}?domain=hub", hub.url()), format!("{}?domain=hub", leaf.url()));
    let nodes = [node("node-1", &leaf_url, &["--journal", "1h"]), node("node-2", &hub_url, &[])];
    wait_replicated(&nodes.each_ref(), 2).await;
    set(&nodes[0], "k", "v").await;
    wait_value(&nodes[1], "k", "v").await;
    for (command, expected) in [(&["status", "--check"][..], "2 active"), (&["journal"], "node-1")] {
        eventually(LIMIT, &format!("{command:?} works at the leaf"), || async {
            let (code, output) = run(&leaf_url, command).await;
            if code == Some(0) && output.contains(expected) { Ok(()) } else { Err(output) }
        })
        .await;
    }
    let (code, output) = run(&leaf.url(), &["status"]).await;
    assert!(code == Some(3) && output.contains("?domain="), "{code:?} {output}");
}
