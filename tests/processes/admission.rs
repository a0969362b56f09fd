//! Clients cannot exhaust a real node: under each kind of load its peak resident memory stays within the margin, excess
//! work waits or gets `overloaded`, and probes are served.
//!
//! `NATS_RING_PROGRAM` selects another binary to measure. With `FULL_SIZE` set, as by `make memory`, the tests in
//! `peak` put larger loads on three full nodes.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, clippy::print_stdout)] // The test prints its measurements.

use std::iter::once;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use hyper::Method;
use nats_ring::cache::{CacheClient, Limits};
use nats_ring::internals::rpc::envelope::{CallHead, seal};
use nats_ring::internals::rpc::subject::Intent;
use nats_ring::{Epoch, PartitionId, RingClient, RingName};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use crate::common::cli::selected_program;
use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::nats_server::{NatsServer, ServerOptions};
use crate::common::node::NodeProcess;

const LIMIT: Duration = Duration::from_secs(90);
const MIB: u64 = 1 << 20;
const MEMORY_MIB: u64 = 128;
/// The margin above `--memory` that the manual promises. For a nearly empty node, it bounds the growth.
const MARGIN_MIB: u64 = 64;

fn is_full_size() -> bool {
    std::env::var_os("FULL_SIZE").is_some()
}

/// A server that never drops a slow consumer, so that every request gets a response however busy the machine is.
fn server() -> NatsServer {
    let extra = "max_pending: 1GB\nwrite_deadline: \"90s\"\nping_max: 100".to_owned();
    NatsServer::start_with(ServerOptions { extra, ..ServerOptions::default() })
}

/// Starts a node after the shell command `setup`.
async fn start(name: &str, server: &NatsServer, setup: &str, flags: &[&str]) -> NodeProcess {
    let program = selected_program();
    let mut command = Command::new("bash");
    command.args(["-c", &format!("{setup} && exec \"$@\""), "-"]).arg(program);
    command.args(["--node", name, "--nats", &server.url(), "--http", ":0", "--lease", "30s"]);
    command.args(["--memory", &format!("{MEMORY_MIB}MiB"), "--degraded-above", "never"]).args(flags);

    let node = NodeProcess::spawn_command(name, command);
    node.wait_ready(LIMIT).await;
    node
}

fn peak_mib(node: &NodeProcess) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.split_whitespace().next().unwrap().parse::<u64>().unwrap().div_ceil(1024)
}

fn assert_growth(load: &str, node: &NodeProcess, before_mib: u64, max_mib: u64) {
    let growth = peak_mib(node) - before_mib;
    println!("{load}: {} grew by {growth} MiB from {before_mib} MiB", node.name);
    assert!(growth <= max_mib, "{load}: {} grew by {growth} MiB", node.name);
}

async fn metric(node: &NodeProcess, name: &str) -> f64 {
    let text = Http::with_limit(LIMIT).get(&node.url("/metrics").await).await.unwrap().text();
    let value = text.lines().find_map(|line| line.strip_prefix("nats_ring_")?.strip_prefix(name));
    value.unwrap_or_else(|| panic!("no metric {name}")).trim().parse().unwrap()
}

/// Waits until the node holds nothing for clients but the scrape's own connection.
async fn assert_budget_is_released(node: &NodeProcess) {
    for share in "incoming requests calls parked responses outgoing small_batches batches batch_responses".split(' ') {
        let name = format!("admission_used_bytes{{share=\"{share}\"}}");
        eventually(LIMIT, &name, || async {
            Some(metric(node, &name).await).filter(|used| *used > 0.0).map_or(Ok(()), Err)
        })
        .await;
    }
}

async fn put(node: &NodeProcess, key: &str, bytes: usize) {
    let url = node.url(&format!("/v1/keys/{key}")).await;
    let value = format!("\"{}\"", "v".repeat(bytes));
    eventually(LIMIT, "the value is stored", || async {
        let answer = Http::with_limit(LIMIT).request(Method::PUT, &url, Some(value.clone().into())).await?;
        if answer.status < 300 { Ok(()) } else { Err(answer.text()) }
    })
    .await;
}

/// Publishes the requests at once. Returns the number that succeeded; the others must have got `overloaded`.
async fn burst(server: &NatsServer, operation: &str, payloads: impl ExactSizeIterator<Item = Bytes>) -> usize {
    let count = payloads.len();
    let client = async_nats::connect(server.url()).await.unwrap();
    let mut replies = client.subscribe("replies").await.unwrap();

    for payload in payloads {
        client.publish_with_reply(format!("cache-platform.{operation}"), "replies", payload).await.unwrap();
    }

    let mut succeeded = 0;
    for _ in 0..count {
        let reply = timeout(LIMIT, replies.next()).await.unwrap().unwrap();
        match reply.headers.as_ref().filter(|headers| headers.get("Nats-Service-Error").is_some()) {
            None => succeeded += 1,
            Some(headers) => {
                let error: Value = serde_json::from_slice(&reply.payload).unwrap();

                // A request that one of three busy nodes routes to another may miss its deadline.
                if is_full_size() && matches!(error["error"]["code"].as_str(), Some("unavailable" | "unknown")) {
                    continue;
                }

                assert_eq!(error["error"]["code"], "overloaded", "{error}");
                assert_eq!(headers.get("Retry-After").unwrap().as_str(), "1");
            }
        }
    }

    succeeded
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_nats_responses_wait_for_a_slow_link_within_the_margin() {
    let server = server();
    let node = start("node-1", &server, "true", &[]).await;
    put(&node, "k", 500_000).await;

    let before = peak_mib(&node);
    let client = async_nats::connect(server.url()).await.unwrap();

    // The node is frozen while the requests are published, and the server while the node executes them.
    let mut replies = client.subscribe("replies").await.unwrap();
    node.sigstop();

    for _ in 0..300 {
        client.publish_with_reply("cache-platform.key.get.k", "replies", Bytes::new()).await.unwrap();
    }

    client.request("$JS.API.INFO", Bytes::new()).await.unwrap();
    server.pause();
    node.sigcont();
    tokio::time::sleep(Duration::from_secs(2)).await;
    server.resume();

    let mut values = 0;
    for _ in 0..300 {
        let reply = timeout(LIMIT, replies.next()).await.unwrap().unwrap().payload;
        assert!(reply.len() > 500_000 || String::from_utf8_lossy(&reply).contains("overloaded"), "{reply:?}");
        values += usize::from(reply.len() > 500_000);
    }

    assert!(values > 200, "{values}");
    assert_growth("NATS gets", &node, before, MARGIN_MIB);
    assert_budget_is_released(&node).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_that_wait_for_a_replica_are_bounded_and_the_rest_get_overloaded() {
    let server = server();
    let flags = ["--partitions", "1", "--replicas", "2", "--consistency", "strong"];
    let owner = start("node-1", &server, "true", &flags).await;
    let replica = start("node-2", &server, "true", &flags).await;

    put(&owner, "k", 1).await;
    let client = RingClient::connect(server.connect_options(), RingName::new("cache-platform").unwrap()).await.unwrap();
    let cache = CacheClient::new(std::sync::Arc::new(client), Limits::default()).with_timeouts(LIMIT, LIMIT);
    let before = peak_mib(&owner);
    let value = Bytes::from(format!("\"{}\"", "v".repeat(300_000)));

    replica.sigstop();
    let writes = join_all((0..60).map(|_| cache.set("k".into(), value.clone(), None)));
    let resume = async {
        // The first few writes execute. The rest wait before their execution, because the replica lags.
        let name = "admission_rejections_total{share=\"parked\"}";
        eventually(LIMIT, name, || async { (metric(&owner, name).await > 0.0).then_some(()).ok_or("none") }).await;
        replica.sigcont();
    };

    let (results, ()) = tokio::join!(writes, resume);
    let codes: Vec<_> = results.iter().map(|result| result.as_ref().err().map_or("ok", |error| error.code())).collect();
    assert!(
        codes.iter().all(|code| ["ok", "overloaded", "unknown", "not_enough_replicas"].contains(code)),
        "{codes:?}"
    );
    assert_growth("waiting writes", &owner, before, MARGIN_MIB);
    assert_budget_is_released(&owner).await;
}

async fn two_owners(server: &NatsServer) -> [NodeProcess; 2] {
    let flags = ["--replicas", "1", "--partitions", "8"];
    let nodes = [start("node-1", server, "true", &flags).await, start("node-2", server, "true", &flags).await];
    eventually(LIMIT, "both nodes own partitions", || async {
        Some(metric(&nodes[1], "owned_partitions ").await).filter(|owned| *owned != 4.0).map_or(Ok(()), Err)
    })
    .await;

    nodes
}

async fn wait_for_use(node: &NodeProcess, share: &str, min_mib: u64) {
    let name = format!("admission_used_bytes{{share=\"{share}\"}}");
    eventually(LIMIT, &name, || async {
        Some(metric(node, &name).await).filter(|used| *used < (min_mib * MIB) as f64).map_or(Ok(()), Err)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_uploads_do_not_make_an_owner_reject_routed_writes() {
    let server = server();
    let nodes = two_owners(&server).await;
    let mut stalled = Vec::new();

    for _ in 0..80 {
        let mut stream = TcpStream::connect(nodes[1].address().await).await.unwrap();
        stream.write_all(b"PUT /v1/keys/k HTTP/1.1\r\ncontent-length: 100000\r\n\r\n").await.unwrap();
        stalled.push(stream);
    }

    wait_for_use(&nodes[1], "requests", 1).await;

    for key in 0..20 {
        put(&nodes[0], &key.to_string(), 256 * 1024).await;
    }

    assert_eq!(metric(&nodes[1], "admission_rejections_total{share=\"calls\"}").await, 0.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parked_requests_are_bounded_and_do_not_make_a_node_reject_others() {
    let server = server();
    let node = start("node-1", &server, "true", &["--partitions", "1"]).await;
    put(&node, "k", 1).await;

    let before = peak_mib(&node);
    let client = async_nats::connect(server.url()).await.unwrap();

    // The node's self-probe shows its subject.
    let mut probes = client.subscribe(Intent::Status.at("cache-platform.node.*.*")).await.unwrap();
    let probe = timeout(LIMIT, probes.next()).await.unwrap().unwrap();
    let subject = Intent::Call.at(probe.subject.rsplit_once('.').unwrap().0);

    // A request for a later epoch is parked until its deadline.
    let head = CallHead {
        partition: PartitionId::new(0),
        epoch: Epoch::new(1 << 40),
        hops: 0,
        plain: false,
        remaining_ms: 600_000,
        operation: "set".to_owned(),
        key: b"k".to_vec(),
        trace: None,
        once: None,
    };

    let call = seal(&head, &[0; 8000]).unwrap();
    let name = "admission_rejections_total{share=\"parked\"}";
    eventually(LIMIT, name, || async {
        for _ in 0..200 {
            client.publish(subject.clone(), call.clone()).await.unwrap();
        }

        (metric(&node, name).await > 0.0).then_some(()).ok_or("none")
    })
    .await;

    // The response to a probe shows that the node has read all of them.
    let request = async_nats::Request::new().payload(probe.payload).timeout(Some(LIMIT));
    client.send_request(probe.subject, request).await.unwrap();

    let set = json!({ "key": "k", "value": "v".repeat(100_000) }).to_string();
    assert_eq!(burst(&server, "set", once(set.into())).await, 1);
    assert_eq!(burst(&server, "key.get.k", once(Bytes::new())).await, 1);
    assert_growth("parked requests", &node, before, MARGIN_MIB);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_burst_of_large_routed_reads_stays_within_the_margin() {
    let server = server();
    let node = start("node-1", &server, "true", &[]).await;
    put(&node, "k", 500_000).await;

    let client = RingClient::connect(server.connect_options(), RingName::new("cache-platform").unwrap()).await.unwrap();
    let cache = CacheClient::new(std::sync::Arc::new(client), Limits::default()).with_timeouts(LIMIT, LIMIT);
    cache.get("k".into()).await.unwrap();

    let before = peak_mib(&node);
    let results = join_all((0..200).map(|_| async { cache.get("k".into()).await.map(drop) })).await;
    let errors: Vec<_> = results.iter().filter_map(|result| Some(result.as_ref().err()?.code())).collect();
    assert!(errors.len() < 100 && errors.iter().all(|code| *code == "overloaded"), "{errors:?}");
    assert_growth("routed gets", &node, before, MARGIN_MIB);
    assert_budget_is_released(&node).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_batch_does_not_wait_for_a_slow_large_one() {
    let server = server();
    let nodes = two_owners(&server).await;
    let http = Http::with_limit(LIMIT);
    let url = nodes[0].url("/v1/batch").await;
    let large: Value = (0..10_000).map(|key| json!({ "command": "get", "key": key.to_string() })).collect();

    // These need admission, but no owner.
    let small: Value = (0..100).map(|_| json!({ "command": "get" })).collect();
    nodes[1].sigstop();

    let keep_busy = async {
        for _ in 0..100 {
            http.post(&url, &large).await.unwrap();
        }
    };

    let send_small = async {
        wait_for_use(&nodes[0], "batches", 10).await;
        http.post(&url, &small).await.unwrap()
    };

    let answer = tokio::select! {
        answer = send_small => answer,
        () = keep_busy => panic!("the small batch got no response"),
    };

    nodes[1].sigcont();
    assert_eq!(answer.status, 200, "{}", answer.text());
}

#[tokio::test]
async fn a_batch_of_several_slices_executes_each_write_once_and_keeps_its_results_in_place() {
    let server = server();
    let node = start("node-1", &server, "true", &[]).await;
    let commands: Value = (1..5000).map(|by| json!({ "command": "incr", "key": by.to_string(), "by": by })).collect();
    let answer = Http::with_limit(LIMIT).post(&node.url("/v1/batch").await, &commands).await.unwrap().json();
    let values: Vec<_> = answer["answers"].as_array().unwrap().iter().map(|result| result["value"].as_u64()).collect();
    assert_eq!(values, (1..5000).map(Some).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_batch_of_several_rounds_executes_each_write_once_and_in_order() {
    let server = server();
    let node = start("node-1", &server, "true", &[]).await;
    put(&node, "large", 400_000).await;

    let pair = [json!({ "command": "get", "key": "large" }), json!({ "command": "incr", "key": "count" })];
    let commands: Value = pair.iter().cycle().take(20).cloned().collect();
    let answer = Http::with_limit(LIMIT).post(&node.url("/v1/batch").await, &commands).await.unwrap().json();
    assert_eq!(answer["answers"].as_array().unwrap().len(), 20);

    for (index, pair) in answer["answers"].as_array().unwrap().chunks(2).enumerate() {
        assert_eq!((pair[0]["value"].as_str().map(str::len), &pair[1]["value"]), (Some(400_000), &json!(index + 1)));
    }
}

async fn idle_connections(address: SocketAddr, count: usize) -> Vec<TcpStream> {
    idle_connections_after(address, count, "GET /v1/keys/missing HTTP/1.1\r\n\r\n", "HTTP/1.1 404").await
}

/// Opens connections that make one request each and then stay open, like those of a pool.
async fn idle_connections_after(
    address: SocketAddr,
    count: usize,
    request: &str,
    status_prefix: &str,
) -> Vec<TcpStream> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();

    let mut streams = Vec::new();
    let open = async {
        while streams.len() < count {
            let mut stream = TcpStream::connect(address).await.unwrap();
            let mut status = [0; 12];
            stream.write_all(request.as_bytes()).await.unwrap();

            if stream.read_exact(&mut status).await.is_ok() && status.starts_with(status_prefix.as_bytes()) {
                streams.push(stream);
            }
        }
    };

    timeout(LIMIT, open).await.unwrap();
    streams
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_beyond_the_hard_descriptor_limit_leave_room_for_probes_and_files() {
    let server = server();
    let node = start("node-1", &server, "ulimit -n 256", &[]).await;
    let _idle = idle_connections(node.address().await, 300).await;
    let descriptors = std::fs::read_dir(format!("/proc/{}/fd", node.pid())).unwrap().count();
    assert!(descriptors < 160, "{descriptors}");
    assert!(metric(&node, "http_closed_connections_total{reason=\"limit\"}").await > 0.0);
    node.wait_log("too many HTTP connections", LIMIT).await;

    // Watches never become idle, so they end up with every slot.
    let address = node.address().await;
    let mut watches = Vec::new();
    let fill = async {
        while watches.len() < 96 {
            let mut stream = TcpStream::connect(address).await.unwrap();
            let mut status = [0; 12];
            stream.write_all(b"GET /v1/watch HTTP/1.1\r\n\r\n").await.unwrap();

            if stream.read_exact(&mut status).await.is_ok() && &status == b"HTTP/1.1 200" {
                watches.push(stream);
            }
        }
    };
    timeout(LIMIT, fill).await.unwrap();
    for (path, status) in [("/health", 200), ("/ready", 200), ("/v1/keys/k", 429)] {
        let url = node.url(path).await;
        let answer = eventually(LIMIT, path, || async { Http::new().get(&url).await }).await;
        assert_eq!((answer.status, answer.headers.contains_key("retry-after")), (status, status == 429), "{path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_room_for_some_partition_subjects_raises_an_alert_and_stays_ready() {
    // Enough for the check at startup, which counts at most 256 partitions.
    let extra = "max_subscriptions: 320".to_owned();
    let server = NatsServer::start_with(ServerOptions { extra, ..ServerOptions::default() });
    let node = start("node-1", &server, "true", &["--partitions", "320"]).await;
    let url = node.url("/alerts").await;

    eventually(LIMIT, "the alert is raised", || async {
        let alerts = Http::with_limit(LIMIT).get(&url).await?.text();
        let is_raised = alerts.contains("self-probe-failing") && alerts.contains("maximum subscriptions exceeded");
        if is_raised { Ok(()) } else { Err(alerts) }
    })
    .await;

    node.wait_ready(LIMIT).await;
    put(&node, "k", 1).await;
}

/// The loads that also have a full size.
mod peak {
    use super::*;

    const BATCH_KEYS: usize = 200;

    /// Measures the peak resident memory of nodes from now on.
    struct Peaks<'a> {
        nodes: &'a [NodeProcess],
        before_mib: Vec<u64>,
    }

    impl<'a> Peaks<'a> {
        fn start(nodes: &'a [NodeProcess]) -> Self {
            if is_full_size() {
                // Resets the kernel's peak, so that each load is reported on its own.
                for node in nodes {
                    std::fs::write(format!("/proc/{}/clear_refs", node.pid()), "5").unwrap();
                }
            }

            Self { nodes, before_mib: nodes.iter().map(peak_mib).collect() }
        }

        /// A full node must stay within `--memory` and the margin. An empty one may grow by `growth_mib`.
        fn are_bounded(&self, growth_mib: u64) -> bool {
            let bound_mib = |before_mib| if is_full_size() { MEMORY_MIB + MARGIN_MIB } else { before_mib + growth_mib };
            self.nodes.iter().zip(&self.before_mib).all(|(node, before_mib)| peak_mib(node) <= bound_mib(*before_mib))
        }

        fn assert_bounded(&self, load: &str, growth_mib: u64) {
            let peaks_mib: Vec<_> = self.nodes.iter().map(peak_mib).collect();
            let report = format!("{load}: peaks of {peaks_mib:?} MiB, from {:?} MiB", self.before_mib);
            println!("{report}");
            assert!(self.are_bounded(growth_mib), "{report}");
        }
    }

    async fn one_empty_or_three_full(server: &NatsServer, setup: &str) -> Vec<NodeProcess> {
        if is_full_size() { three_full(server, setup).await } else { vec![start("node-1", server, setup, &[]).await] }
    }

    /// Starts three nodes that each hold every partition, and writes more than fits.
    async fn three_full(server: &NatsServer, setup: &str) -> Vec<NodeProcess> {
        let nodes = join_all(["node-1", "node-2", "node-3"].map(|name| start(name, server, setup, &[]))).await;
        for node in &nodes {
            eventually(LIMIT, "each node owns a third of the partitions", || async {
                Some(metric(node, "owned_partitions ").await).filter(|owned| *owned < 21.0).map_or(Ok(()), Err)
            })
            .await;
        }

        let writes = futures::stream::iter(nodes.iter().cycle().take(2400).enumerate());
        writes
            .for_each_concurrent(4, |(key, node)| async move { put(node, &format!("fill-{key}"), 60_000).await })
            .await;

        for node in &nodes {
            eventually(LIMIT, "each node is full", || async {
                let stats = Http::with_limit(LIMIT).get(&node.url("/stats").await).await?.json();
                if stats["cache"]["evicted"].as_u64() > Some(0) { Ok(()) } else { Err(stats.to_string()) }
            })
            .await;
        }

        nodes
    }

    /// Stores a value. On full nodes it also reads it, so that unread entries are evicted first.
    async fn put_retained(node: &NodeProcess, key: &str, bytes: usize) {
        put(node, key, bytes).await;

        if is_full_size() {
            let http = Http::with_limit(LIMIT);
            let url = node.url(&format!("/v1/keys/{key}")).await;
            for _ in 0..2 {
                assert_eq!(http.get(&url).await.unwrap().status, 200, "{key}");
            }
        }
    }

    async fn put_batch_values(node: &NodeProcess) {
        for key in 0..BATCH_KEYS {
            put_retained(node, &key.to_string(), 100_000 + key).await;
        }
    }

    fn batch_of_gets(commands: usize) -> Value {
        (0..BATCH_KEYS).cycle().take(commands).map(|key| json!({ "command": "get", "key": key.to_string() })).collect()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_burst_of_large_nats_writes_stays_within_the_margin_and_each_gets_a_response() {
        let server = server();
        let nodes = one_empty_or_three_full(&server, "true").await;
        let peaks = Peaks::start(&nodes);

        let succeeded = if is_full_size() {
            let value = "v".repeat(500_000);
            burst(&server, "set", (0..1500).map(|key| format!(r#"{{"key":"{key}","value":"{value}"}}"#).into())).await
        } else {
            // Numbers are slow to parse, so requests arrive faster than they are executed on any machine.
            let set = format!(r#"{{"key":"k","value":[{}0]}}"#, "1,".repeat(250_000));
            burst(&server, "set", std::iter::repeat_n(set.into(), 600)).await
        };

        assert!(succeeded > 0);
        peaks.assert_bounded("NATS sets", MARGIN_MIB);
        assert_budget_is_released(&nodes[0]).await;
    }

    async fn read_batches(nodes: &[NodeProcess], readers: usize, commands: usize) {
        let peaks = Peaks::start(nodes);
        let gets = batch_of_gets(commands);
        let http = Http::with_limit(LIMIT);
        let url = nodes[0].url("/v1/batch").await;

        let read = async || loop {
            let answer = http.post(&url, &gets).await.unwrap();
            if answer.status == 200 {
                return answer;
            }

            assert!(answer.status == 429 && answer.headers["retry-after"] == "1", "{}", answer.text());
        };

        let answers = timeout(2 * LIMIT, join_all((0..readers).map(|_| read()))).await.unwrap();
        peaks.assert_bounded(&format!("{readers} x {commands} gets in a batch"), MARGIN_MIB);

        for answer in answers {
            let results = answer.json()["answers"].as_array().unwrap().clone();
            assert_eq!(results.len(), commands);

            for (key, result) in (0..BATCH_KEYS).cycle().zip(&results) {
                // On a busy machine a read may miss its deadline, but it is never dropped or misplaced.
                let length = result["value"].as_str().map(str::len);
                assert!(length == Some(100_000 + key) || result["error"]["code"] == "unavailable", "{key}: {length:?}");
            }
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn concurrent_large_batch_reads_stay_within_the_margin_and_are_complete() {
        let server = server();
        let nodes = if is_full_size() { three_full(&server, "true").await } else { two_owners(&server).await.into() };
        put_batch_values(&nodes[0]).await;
        read_batches(&nodes, if is_full_size() { 12 } else { 6 }, BATCH_KEYS).await;

        if is_full_size() {
            // Just under the largest response, 32 MiB.
            read_batches(&nodes, 1, 333).await;
        }

        assert_budget_is_released(&nodes[0]).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn stalled_readers_stay_within_the_margin_and_are_disconnected() {
        let server = server();
        let nodes = one_empty_or_three_full(&server, "true").await;
        let node = &nodes[0];
        let mut requests = Vec::new();

        if is_full_size() {
            put_batch_values(node).await;
            let gets = batch_of_gets(BATCH_KEYS).to_string();
            requests = vec![format!("POST /v1/batch HTTP/1.1\r\ncontent-length: {}\r\n\r\n{gets}", gets.len()); 4];
        }

        put_retained(node, "large", 700_000).await;
        put_retained(node, "small", 10).await;

        // More responses than the kernel buffers.
        let gets = "GET /v1/keys/large HTTP/1.1\r\n\r\n".repeat(16);
        requests.extend(vec![gets; if is_full_size() { 300 } else { 120 }]);

        let peaks = Peaks::start(&nodes);
        let address = node.address().await;
        let mut stalled = Vec::new();

        for request in requests {
            let socket = TcpSocket::new_v4().unwrap();
            socket.set_recv_buffer_size(4096).unwrap();

            let mut stream = socket.connect(address).await.unwrap();
            stream.write_all(request.as_bytes()).await.unwrap();
            stalled.push(stream);
        }

        let http = Http::with_limit(LIMIT);
        let name = "http_closed_connections_total{reason=\"stalled\"}";
        eventually(LIMIT, "a stalled reader is disconnected", || async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            assert_eq!(http.get(&node.url("/ready").await).await.unwrap().status, 200);

            // At full size, the stalled readers and their batch leave no room for another connection's buffers.
            let status = http.get(&node.url("/v1/keys/small").await).await.unwrap().status;
            assert!(status == 200 || (is_full_size() && status == 429), "{status}");
            assert!(peaks.are_bounded(MARGIN_MIB), "grew from {:?} to {} MiB", peaks.before_mib, peak_mib(node));

            (metric(node, name).await > 0.0).then_some(()).ok_or("none")
        })
        .await;

        peaks.assert_bounded("stalled readers", MARGIN_MIB);
        drop(stalled);
        assert_budget_is_released(node).await;
        assert_eq!(http.get(&node.url("/v1/keys/large").await).await.unwrap().status, 200);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn idle_connections_are_cheap_and_the_soft_descriptor_limit_is_raised() {
        let server = server();
        let nodes = one_empty_or_three_full(&server, "ulimit -S -n 256").await;
        let node = &nodes[0];
        let peaks = Peaks::start(&nodes);
        let upload = format!("PUT /v1/keys/k HTTP/1.1\r\ncontent-length: 700000\r\n\r\n{}", "v".repeat(700_000));
        let uploads = if is_full_size() { 250 } else { 0 };
        let _uploaded = idle_connections_after(node.address().await, uploads, &upload, "HTTP/1.1 20").await;
        let mut idle = idle_connections(node.address().await, 2000).await;

        peaks.assert_bounded("idle connections", 24);
        let states = ["idle", "active"].map(|state| format!("http_connections{{state=\"{state}\"}}"));
        eventually(LIMIT, "the connections have released their buffers", || async {
            (metric(node, &states[0]).await >= 2000.0).then_some(()).ok_or(metric(node, &states[1]).await)
        })
        .await;

        assert!(metric(node, "http_responses_total{status=\"404\"}").await >= 2000.0);
        let mut stream = idle.pop().unwrap();
        let mut responses = String::new();

        stream.write_all(b"GET /stats HTTP/1.1\r\nconnection: close\r\n\r\n").await.unwrap();
        timeout(LIMIT, stream.read_to_string(&mut responses)).await.unwrap().unwrap();
        assert!(responses.contains("HTTP/1.1 200"), "{responses}");
    }
}
