//! The journal keeps a ring's events available for queries, even after the nodes involved have gone.
#![allow(clippy::unwrap_used)]

use std::process::Command;
use std::time::Duration;

use async_nats::jetstream::stream;
use nats_ring::internals::journal::Journal;
use nats_ring::journal::JournalQuery;
use serde_json::{Value, json};

use crate::common::cli::PROGRAM;
use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::nats_server::{NatsCluster, NatsServer, ServerOptions};
use crate::common::node::NodeProcess;

const LIMIT: Duration = Duration::from_secs(30);

/// Runs `nats-ring journal` and returns its exit code, stdout and stderr.
fn journal(nats: &str, more: &[&str]) -> (Option<i32>, String, String) {
    let mut command = Command::new(PROGRAM);
    let run = command.args(["journal", "--nats", nats]).args(more).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();

    (run.status.code(), text(run.stdout), text(run.stderr))
}

fn entries(nats: &str, more: &[&str]) -> Vec<Value> {
    let (code, out, err) = journal(nats, &[&["--json"], more].concat());
    assert_eq!(code, Some(0), "{err}");
    out.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Waits for an entry of this type about this node.
async fn written(nats: &str, kind: &str, node: &str) -> Value {
    eventually(LIMIT, &format!("{kind} {node}"), || async {
        // The command may fail at first, because the stream is created with the first entry.
        let (_, out, err) = journal(nats, &["--json", "--type", kind, "--node", node]);
        out.lines()
            .map(|line| serde_json::from_str::<Value>(line).unwrap())
            .find(|entry| entry["node"] == node)
            .ok_or(err)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joins_failures_leaves_and_moves_are_journalled() {
    let server = NatsServer::start();
    let nats = server.url();
    let nodes = ["node-1", "node-2", "node-3"].map(|name| NodeProcess::spawn(name, &nats, &["--journal", "1h"]));
    for node in &nodes {
        node.wait_ready(LIMIT).await;
    }
    assert!(written(&nats, "node.started", "node-2").await["start"].as_u64() >= Some(1));
    nodes[1].kill9();
    let failed = written(&nats, "node.failed", "node-2").await;
    assert!(failed["detected_by"].is_string() && failed["silent_seconds"].as_f64() > Some(0.5), "{failed}");
    nodes[2].sigterm();
    assert_eq!(nodes[2].wait_exit(LIMIT).await, Some(0));
    written(&nats, "node.left", "node-3").await;

    let of_one = entries(&nats, &["--partition", "7"]);
    assert!(!of_one.is_empty() && of_one.iter().all(|entry| entry["partition"] == json!(7)), "{of_one:?}");
    assert!(!entries(&nats, &["--key", "user:1", "--type", "partition"]).is_empty());
    let (code, text, _) = journal(&nats, &["--type", "node"]);
    assert!(code == Some(0) && text.contains("node.failed           node-2  detected by node-"), "{text}");
    assert!(text.lines().is_sorted_by_key(|line| line.split(' ').next()), "in the order of time: {text}");
    assert_eq!(journal(&nats, &["--type", "node.*"]).0, Some(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_journal_gives_a_hint_and_a_deleted_one_is_recreated() {
    let server = NatsServer::start();
    let nats = server.url();
    let first = NodeProcess::spawn("node-1", &nats, &[]);
    first.wait_ready(LIMIT).await;
    let (code, _, why) = journal(&nats, &[]);
    assert!(code == Some(10) && why.contains("--journal 7d"), "{code:?} {why}");

    let second = NodeProcess::spawn("node-2", &nats, &["--journal", "1h"]);
    second.wait_ready(LIMIT).await;
    written(&nats, "node.started", "node-2").await;
    let client = async_nats::connect(&nats).await.unwrap();
    async_nats::jetstream::new(client).delete_stream("journal-cache-platform").await.unwrap();
    second.sigterm();
    assert_eq!(second.wait_exit(LIMIT).await, Some(0));
    written(&nats, "node.left", "node-2").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_entries_are_written_even_if_an_acknowledgement_is_lost() {
    let server = NatsServer::start();
    let nats = server.url();
    let node = NodeProcess::spawn("node-1", &nats, &["--journal", "1h"]);

    node.wait_ready(LIMIT).await;
    written(&nats, "node.started", "node-1").await;

    // The server drops the entries that are in flight when it deletes a stream, and responds to none of them. While
    // this subscriber exists, later entries get no response either.
    let client = async_nats::connect(&nats).await.unwrap();
    let _silent = client.subscribe("cache-platform.journal.>").await.unwrap();
    async_nats::jetstream::new(client).delete_stream("journal-cache-platform").await.unwrap();
    node.sigterm();
    node.wait_exit(LIMIT).await;
    written(&nats, "node.left", "node-1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_are_journalled_and_every_front_end_reads_the_same_pages() {
    let server = NatsServer::start();
    let nats = server.url();
    let http = Http::new();
    let node = NodeProcess::spawn("node-1", &nats, &["--journal", "1h"]);
    node.wait_ready(LIMIT).await;
    let get = async |path: &str| http.get(&node.url(path).await).await.unwrap();
    http.post(&node.url("/set").await, &json!({ "key": "user:1", "value": "text" })).await.unwrap();
    assert_eq!((get("/get?key=user:1").await.status, get("/get?key=user:2").await.status), (200, 404));
    assert_eq!(http.post(&node.url("/v1/keys/user:1/incr").await, &json!(1)).await.unwrap().status, 400);
    http.delete(&node.url("/v1/keys?prefix=user:").await).await.unwrap();
    for (kind, field, value) in [("request.refused", "operation", "incr"), ("cache.invalidated", "prefix", "user:")] {
        assert_eq!(written(&nats, kind, "node-1").await[field], value);
    }
    for kind in ["cache.hit", "cache.miss", "request.refused"] {
        let event = written(&nats, kind, "node-1").await;
        assert!(event["partition"].is_u64() && !event.to_string().contains("user:"), "{event}");
    }
    assert!(written(&nats, "figures.snapshot", "node-1").await["entries"].is_u64());

    let first = get("/journal?type=partition.owned&limit=40").await.json();
    let rest = json!({ "type": "partition.owned", "cursor": first["cursor"] }).to_string();
    let rest = async_nats::connect(&nats).await.unwrap().request("cache-platform.journal", rest.into()).await.unwrap();
    let rest: Value = serde_json::from_slice(&rest.payload).unwrap();
    let pages = [&first, &rest].map(|page| page["entries"].as_array().unwrap().clone());
    assert_eq!((pages[0].len(), pages[1].len(), &rest["cursor"]), (40, 24, &Value::Null));
    let journal = Journal::of(&server.connect().await, &"cache-platform".parse().unwrap());
    let unpaged = journal.read(&JournalQuery::default().of_type("partition.owned")).await.unwrap();
    assert_eq!(json!(unpaged.entries), json!(pages.concat()));
    assert_eq!(get("/journal?since=2h&until=1h").await.json()["entries"], json!([]));
    assert_eq!(get("/journal?typ=node").await.status, 400);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_journal_does_not_block_requests_and_catches_up_later() {
    let server = NatsServer::start();
    let nats = server.url();
    let jetstream = async_nats::jetstream::new(async_nats::connect(&nats).await.unwrap());
    let name = "journal-cache-platform".to_owned();
    let subjects = vec!["cache-platform.journal.>".to_owned()];
    let roomy = stream::Config { name, subjects, discard: stream::DiscardPolicy::New, ..Default::default() };

    jetstream.create_stream(stream::Config { max_messages: 1, ..roomy.clone() }).await.unwrap();
    let node = NodeProcess::spawn("node-1", &nats, &["--journal", "1h"]);
    node.wait_log("cannot write the journal", LIMIT).await;

    let stored = Http::new().post(&node.url("/set").await, &json!({ "key": "k", "value": 1 })).await.unwrap();
    assert_eq!(stored.status, 200);

    jetstream.update_stream(roomy).await.unwrap();
    eventually(LIMIT, "each partition has its entry", || async {
        let owned = entries(&nats, &["--type", "partition.owned"]).len();
        (owned == 64).then_some(()).ok_or(owned)
    })
    .await;
}

/// Starts a server with these lines in its `jetstream` block and after it.
fn server_with(store: &tempfile::TempDir, jetstream: &str, more: &str) -> NatsServer {
    let extra = format!("jetstream {{ store_dir: {:?}\n{jetstream} }}\n{more}", store.path());
    NatsServer::start_with(ServerOptions { jetstream: false, extra, ..ServerOptions::default() })
}

/// Server configuration that puts all clients into an account with these JetStream limits.
fn account_with(limits: &str) -> String {
    format!("accounts {{ A {{ jetstream {{ {limits} }}, users: [{{ user: a, password: a }}] }} }}\nno_auth_user: a")
}

/// Starts a node with a journal, and returns the settings of the stream that it creates.
async fn created_stream(nats: &str) -> stream::Config {
    let _node = NodeProcess::spawn("node-1", nats, &["--journal", "1h", "--partitions", "4"]);
    written(nats, "node.started", "node-1").await;

    let jetstream = async_nats::jetstream::new(async_nats::connect(nats.split(',').next().unwrap()).await.unwrap());
    eventually(LIMIT, "the stream's settings", || async {
        jetstream.get_stream("journal-cache-platform").await.map(|stream| stream.cached_info().config.clone())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_stream_fits_the_account_and_the_server_and_leaves_room_for_the_bucket() {
    for (server_limit, account_limits, mib) in [
        ("", "max_file: 50MB", 24..=25),
        ("", "max_file: 1GB, disk_max_stream_bytes: 32MB", 32..=32),
        ("max_file_store: 30MB", "", 4..=4),
        ("", "", 64..=64),
    ] {
        let store = tempfile::tempdir().unwrap();
        let server = server_with(&store, server_limit, &account_with(account_limits));
        let max_bytes = created_stream(&server.url()).await.max_bytes;
        assert!(mib.contains(&(max_bytes >> 20)), "{server_limit}{account_limits}: {max_bytes}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_stream_replicas_share_the_accounts_quota() {
    let cluster = NatsCluster::start_with(&account_with("max_file: 150MB"));
    cluster.connect().await;

    let config = created_stream(&cluster.url()).await;
    assert!(config.num_replicas == 3 && (24..=25).contains(&(config.max_bytes >> 20)), "{config:?}");
}

/// Reads 30 entries 20 times from a server with this configuration.
async fn read_repeatedly(jetstream: &str, more: &str) {
    let store = tempfile::tempdir().unwrap();
    let server = server_with(&store, jetstream, more);
    let jetstream = async_nats::jetstream::new(async_nats::connect(server.url()).await.unwrap());
    let name = "journal-cache-platform".to_owned();
    let subjects = vec!["cache-platform.journal.>".to_owned()];

    jetstream.create_stream(stream::Config { name, subjects, ..Default::default() }).await.unwrap();

    for number in 0..30 {
        let entry = json!({ "type": "node.started", "node": "node-1", "start": number }).to_string();
        jetstream.publish("cache-platform.journal.node.started", entry.into()).await.unwrap().await.unwrap();
    }

    let journal = Journal::of(&server.connect().await, &"cache-platform".parse().unwrap());
    for _ in 0..20 {
        let page = journal.read(&JournalQuery::default()).await.unwrap();
        let numbers: Vec<_> = page.entries.iter().map(|entry| entry.fields["start"].as_u64().unwrap()).collect();
        assert_eq!(numbers, Vec::from_iter(0..30));
    }
}

#[tokio::test]
async fn reads_respect_the_servers_limit_on_pull_requests() {
    read_repeatedly("limits { max_request_batch: 7 }", "").await;
}

#[tokio::test]
async fn a_pull_that_finds_no_consumer_is_repeated() {
    // Half of the pulls get "no responders", as they do in a cluster until every server knows of a new consumer.
    let pulls = "$JS.API.CONSUMER.MSG.NEXT.journal-cache-platform.*";
    read_repeatedly("", &format!(r#"mappings {{ "{pulls}": [{{ destination: "nobody.$1", weight: 50% }}] }}"#)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_alert_names_the_archive_that_blocks_the_journal_until_it_is_removed() {
    let server = NatsServer::start();
    let http = Http::new();
    let nats = server.url();
    let jetstream = async_nats::jetstream::new(async_nats::connect(&nats).await.unwrap());
    let name = "ARCHIVE".to_owned();
    let subjects = vec!["cache-platform.>".to_owned()];

    jetstream.create_stream(stream::Config { name, subjects, no_ack: true, ..Default::default() }).await.unwrap();
    let node = NodeProcess::spawn("node-1", &nats, &["--journal", "1h", "--partitions", "4"]);
    node.wait_ready(LIMIT).await;

    let url = node.url("/alerts").await;
    let wait_for_alert = async |what, holds: fn(&Value) -> bool| {
        eventually(2 * LIMIT, what, || async {
            let health = http.get(&url).await?.json();
            let mut alerts = health["alerts"].as_array().unwrap().iter();
            alerts
                .any(|alert| alert["name"] == "journal-failing" && holds(alert))
                .then_some(())
                .ok_or(health.to_string())
        })
        .await;
    };

    wait_for_alert("raised", |alert| alert["detail"].as_str().unwrap().contains("stream 'ARCHIVE' already")).await;
    jetstream.delete_stream("ARCHIVE").await.unwrap();
    wait_for_alert("resolved", |alert| alert["resolved_seconds_ago"].is_u64()).await;
    written(&nats, "node.started", "node-1").await;
}
