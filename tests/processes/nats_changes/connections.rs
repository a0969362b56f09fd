//! Which servers a node connects to, and how it logs in there.

use std::time::{SystemTime, UNIX_EPOCH};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::*;
use crate::common::identity::{Authority, Identity, Operator};
use crate::common::nats_server::NatsCluster;
use crate::common::ports::free_ports;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewed_creds_file_is_used_when_the_old_jwt_expires() {
    let operator = Operator::new();
    let folder = tempfile::tempdir().unwrap();
    let server = server(&operator.server_lines);
    let file = folder.path().join("node.creds");
    let renewed = folder.path().join("renewed.creds");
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
    assert!(!node.log().contains("for plain NATS clients"), "{}", node.log());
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
    let store = tempfile::tempdir().unwrap();
    let port = free_ports(1)[0];
    let start = |extra| NatsServer::start_with(ServerOptions { jetstream: false, extra, ..ServerOptions::default() });

    let hub = start(format!(
        "jetstream {{ store_dir: {:?}, domain: hub }}\nleafnodes {{ listen: \"127.0.0.1:{port}\" }}",
        store.path()
    ));

    let leaf = start(format!("server_name: leaf\nleafnodes {{ remotes: [{{ url: \"nats://127.0.0.1:{port}\" }}] }}"));
    let hub_url = format!("{}?domain=hub", hub.url());
    let leaf_url = format!("{}?domain=hub", leaf.url());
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lone_leaf_server_has_room_for_the_journal() {
    let port = free_ports(1)[0];
    let extra = format!("leafnodes {{ listen: \"127.0.0.1:{port}\" }}");
    let _hub = NatsServer::start_with(ServerOptions { jetstream: false, extra, ..ServerOptions::default() });
    let leaf = server(&format!("server_name: leaf\nleafnodes {{ remotes: [{{ url: \"nats://127.0.0.1:{port}\" }}] }}"));
    let url = leaf.url();
    let node = node("node-1", &url, &["--journal", "1h"]);

    eventually(LIMIT, "the journal has an entry", || async {
        let (code, output) = run(&url, &["journal"]).await;
        if code == Some(0) && output.contains("node-1") { Ok(()) } else { Err(output) }
    })
    .await;

    node.drain(LIMIT).await;
    assert!(!node.log().contains("no room"), "{}", node.log());
}

/// The names of the connections at the servers with these monitoring ports, sorted.
async fn connection_names(monitors: &[u16]) -> Result<Vec<String>, String> {
    let mut names = Vec::new();
    for port in monitors {
        let listed = Http::new().get(&format!("http://127.0.0.1:{port}/connz")).await?.json();
        let connections = listed["connections"].as_array().unwrap().iter();
        names.extend(connections.filter_map(|connection| connection["name"].as_str().map(str::to_owned)));
    }

    names.sort();
    Ok(names)
}

async fn wait_for_all_connections(monitors: &[u16]) {
    let expected = ["data", "heartbeat", "requests"].map(|role| format!("cache-platform node-1 {role}"));
    eventually(LIMIT, &format!("the node's three connections are at {monitors:?}"), || async {
        let names = connection_names(monitors).await?;
        if names == expected { Ok(()) } else { Err(format!("{names:?}")) }
    })
    .await;
}

/// The servers advertise IP addresses, which their certificate does not have.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_leaves_a_lame_duck_server_for_one_that_it_discovered_under_the_same_tls_name() {
    assert_leaves_lame_duck_server_over_tls("localhost").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_leaves_a_lame_duck_server_for_a_discovered_one_whose_certificate_has_its_ip_address() {
    assert_leaves_lame_duck_server_over_tls("127.0.0.1").await;
}

/// `host` is in the servers' certificate, and in the node's only URL.
async fn assert_leaves_lame_duck_server_over_tls(host: &str) {
    let authority = Authority::new("ours");
    let Identity { certificate, key } = authority.issue(host);
    let routes = free_ports(3);
    let monitors = free_ports(3);
    let urls: Vec<_> = routes.iter().map(|port| format!("nats://127.0.0.1:{port}")).collect();
    let servers = [0, 1, 2].map(|n| {
        server(&format!(
            "server_name: server-{n}\nhttp: \"127.0.0.1:{}\"\n\
             cluster {{ name: test, listen: \"127.0.0.1:{}\", routes: {urls:?} }}\n\
             tls {{ cert_file: {certificate:?}, key_file: {key:?} }}\n\
             lame_duck_grace_period: \"4m\"\nlame_duck_duration: \"5m\"",
            monitors[n], routes[n]
        ))
    });
    eventually(LIMIT, "the first server knows the others", || async {
        let varz = Http::new().get(&format!("http://127.0.0.1:{}/varz", monitors[0])).await?.json();
        if varz["connect_urls"].as_array().is_some_and(|urls| urls.len() == 3) { Ok(()) } else { Err(String::new()) }
    })
    .await;
    let url = format!("tls://{host}:{}", servers[0].port());
    let node = node("node-1", &url, &["--nats-ca", authority.file.to_str().unwrap(), "--wait", "60s"]);
    node.wait_ready(LIMIT).await;

    signal(&servers[0], Signal::USR2);
    wait_for_all_connections(&monitors[1..]).await;
    set(&node, "k", "v").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_remembers_a_discovered_server_that_its_own_server_no_longer_lists() {
    let mut cluster = tokio::task::block_in_place(NatsCluster::start);
    let observer = async_nats::connect(cluster.server(0).url()).await.unwrap();
    let wait_for_listed = async |count: usize| {
        eventually(LIMIT, &format!("the first server lists {count}"), || async {
            let listed = observer.server_info().connect_urls;
            (listed.len() == count).then_some(()).ok_or(listed)
        })
        .await;
    };

    wait_for_listed(3).await;
    let connection = nats_ring::connect::Connection::open_core(&cluster.server(0).connect_options()).await.unwrap();

    cluster.server(1).kill9();
    cluster.server(2).kill9();
    wait_for_listed(1).await;

    cluster.server(0).kill9();
    tokio::time::timeout(LIMIT, connection.connected().wait_for(|is_up| !is_up)).await.unwrap().unwrap();

    cluster.server(1).start_again();
    tokio::time::timeout(LIMIT, connection.connected().wait_for(|is_up| *is_up)).await.unwrap().unwrap();
}

/// Forwards one connection to `port`. A node's connection for plain clients is closed whenever `refuse` is set.
async fn forward(mut client: TcpStream, port: u16, mut refuse: watch::Receiver<bool>) -> std::io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    let mut connect = Vec::new();
    let (mut from_server, mut to_server) = server.split();
    let (mut from_client, mut to_client) = client.split();

    let upstream = async {
        while !connect.contains(&b'\n') && from_client.read_buf(&mut connect).await? > 0 {}
        let is_listener = String::from_utf8_lossy(&connect).contains(" requests\"");
        tokio::select! {
            biased;
            _ = refuse.wait_for(|refuse| *refuse && is_listener) => Ok(0),
            copied = async {
                to_server.write_all(&connect).await?;
                tokio::io::copy(&mut from_client, &mut to_server).await
            } => copied,
        }
    };

    tokio::select! {
        copied = upstream => copied.map(drop),
        copied = tokio::io::copy(&mut from_server, &mut to_client) => copied.map(drop),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_clients_are_served_while_the_third_connection_is_refused() {
    let monitors = free_ports(1);
    let server = server(&format!("http: \"127.0.0.1:{}\"", monitors[0]));
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = server.port();
    let url = format!("nats://{}", proxy.local_addr().unwrap());
    let (refuse, refused) = watch::channel(false);
    tokio::spawn(async move {
        while let Ok((client, _)) = proxy.accept().await {
            tokio::spawn(forward(client, port, refused.clone()));
        }
    });
    let node = node("node-1", &url, &[]);
    wait_replicated(&[&node], 1).await;
    wait_for_all_connections(&monitors).await;
    let client = async_nats::connect(server.url()).await.unwrap();

    refuse.send_replace(true);
    node.wait_log("plain NATS clients", LIMIT).await;
    wait_plain_write(&client, "cache-platform.set").await;
    wait_plain_write(&client, "cache-platform.p.0.set").await;

    refuse.send_replace(false);
    wait_for_all_connections(&monitors).await;
    wait_plain_write(&client, "cache-platform.set").await;
    node.drain(LIMIT).await;
}
