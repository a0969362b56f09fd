//! Changes to entries are streamed over HTTP and to the CLI, and replayed to a client that reconnects.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::TcpStream;
use tokio::process::Command;

use crate::common::cli::PROGRAM;
use crate::common::http::Http;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;

const READY: Duration = Duration::from_secs(40);
const SOON: Duration = Duration::from_secs(10);

/// A server-sent events client, like a browser's.
struct Events {
    lines: Lines<BufReader<TcpStream>>,
    last_id: String,
}

impl Events {
    async fn open(node: &NodeProcess, query: &str, last_id: Option<&str>) -> Self {
        let mut stream = TcpStream::connect(node.address().await).await.unwrap();
        let last = last_id.map_or(String::new(), |id| format!("last-event-id: {id}\r\n"));
        let request = format!("GET /v1/watch{query} HTTP/1.1\r\nhost: localhost\r\n{last}\r\n");

        stream.write_all(request.as_bytes()).await.unwrap();
        let mut lines = BufReader::new(stream).lines();
        let status = lines.next_line().await.unwrap().unwrap();
        assert!(status.contains("200"), "{status}");

        Self { lines, last_id: String::new() }
    }

    /// Name and data of the next event.
    async fn next(&mut self) -> (String, Value) {
        let next = async {
            let mut name = String::new();
            loop {
                let line = self.lines.next_line().await.unwrap().expect("the stream goes on");
                if let Some(text) = line.strip_prefix("event: ") {
                    name = text.to_owned();
                } else if let Some(text) = line.strip_prefix("id: ") {
                    self.last_id = text.to_owned();
                } else if let Some(data) = line.strip_prefix("data: ") {
                    let data = serde_json::from_str(data).unwrap();

                    // The `id` field follows `data`.
                    while let Some(rest) = self.lines.next_line().await.unwrap().filter(|line| !line.is_empty()) {
                        self.last_id = rest.strip_prefix("id: ").map_or(self.last_id.clone(), str::to_owned);
                    }

                    return (name, data);
                }
            }
        };

        tokio::time::timeout(SOON, next).await.expect("an event within ten seconds")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_arrive_in_order_and_are_replayed_after_a_reconnect() {
    let server = NatsServer::start();
    let nodes = ["node-1", "node-2", "node-3"].map(|name| NodeProcess::spawn(name, &server.url(), &[]));
    for node in &nodes {
        node.wait_ready(READY).await;
    }
    let http = Http::new();
    let set = async |key: &str, value: u64, tags: &[&str]| {
        let body = json!({"key": key, "value": value, "tags": tags});
        let answer = http.post(&nodes[0].url("/set").await, &body).await.unwrap().json();
        assert_eq!(answer["success"], true, "{answer}");

        answer["version"].clone()
    };
    let mut events = Events::open(&nodes[1], "?prefix=w:", None).await;
    assert_eq!(events.next().await.0, "watching");
    set("other", 1, &[]).await;
    let first = set("w:1", 1, &["red"]).await;
    let (name, change) = events.next().await;
    assert_eq!(name, "set");
    assert_eq!(change, json!({"event": "set", "key": "w:1", "version": first, "tags": ["red"]}));
    let id = events.last_id.clone();
    drop(events);

    // Make changes while the client is disconnected.
    let second = set("w:1", 2, &[]).await;
    assert_eq!(http.delete(&nodes[2].url("/delete?key=w:1").await).await.unwrap().json()["deleted"], true);
    let mut events = Events::open(&nodes[1], "?prefix=w:", Some(&id)).await;
    let missed = [events.next().await, events.next().await];
    assert_eq!((&*missed[0].0, &missed[0].1["version"], &*missed[1].0), ("set", &second, "delete"));
    let mut elsewhere = Events::open(&nodes[2], "", Some(&id)).await;
    assert_eq!(elsewhere.next().await.0, "missed", "another node does not know what was missed");

    http.delete(&nodes[0].url("/v1/keys?tag=red").await).await.unwrap();
    http.delete(&nodes[0].url("/v1/keys?prefix=none:").await).await.unwrap();
    set("w:2", 1, &[]).await;
    let (name, change) = events.next().await;
    assert_eq!((&*name, &change["tag"]), ("invalidate", &json!("red")));
    let next = loop {
        match events.next().await {
            (name, _) if name == "invalidate" => {}
            (_, change) => break change,
        }
    };
    assert_eq!(next["key"], "w:2", "{next}");

    let watching = Command::new(PROGRAM)
        .args(["watch", "w:3", "--count", "1", "--for", "20s", "--json", "--nats", &server.url()])
        .kill_on_drop(true)
        .output();
    let write = async {
        for value in 0..40 {
            set("w:3", value, &[]).await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let (output, ()) = tokio::join!(watching, write);
    let told = String::from_utf8(output.unwrap().stdout).unwrap();
    assert!(told.contains("\"event\":\"set\",\"key\":\"w:3\""), "{told}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expiries_reach_only_the_http_clients_and_commands_that_ask_for_them() {
    let server = NatsServer::start();
    let node = NodeProcess::spawn("node-1", &server.url(), &["--partitions", "4"]);
    node.wait_ready(READY).await;

    let mut command = Command::new(PROGRAM);
    command.args(["watch", "--expiry", "--json", "--nats", &server.url()]);
    let mut command = command.stdout(std::process::Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut printed = BufReader::new(command.stdout.take().unwrap()).lines();
    let mut next_printed = async || {
        let line = tokio::time::timeout(SOON, printed.next_line()).await.unwrap().unwrap().unwrap();
        serde_json::from_str::<Value>(&line).unwrap()["event"].clone()
    };
    assert_eq!(next_printed().await, "watching");

    let mut ordinary = Events::open(&node, "?tag=online", None).await;
    let mut with_expiry = Events::open(&node, "?tag=online&expiry=true", None).await;
    assert_eq!([ordinary.next().await.0, with_expiry.next().await.0], ["watching"; 2]);

    let http = Http::new();
    node.post_until_ok(&http, "/set", &json!({"key": "a", "value": 1, "ttl": 0.2, "tags": ["online"]}), SOON).await;

    let (_, set) = with_expiry.next().await;
    let expected = json!({"event": "expire", "key": "a", "version": set["version"], "tags": ["online"]});
    assert_eq!(with_expiry.next().await, ("expire".to_owned(), expected));
    assert_eq!([next_printed().await, next_printed().await], ["set", "expire"]);

    node.post_until_ok(&http, "/set", &json!({"key": "b", "value": 1, "tags": ["online"]}), SOON).await;
    assert_eq!([ordinary.next().await.0, ordinary.next().await.0], ["set"; 2]);
}
