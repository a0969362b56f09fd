//! A message with a non-UTF-8 subject or malformed headers is rejected with a reason, and does not affect other
//! requests.
//!
//! `NATS_RING_PROGRAM` names another build of the program for the tests with `nats/permissions.conf`.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::StreamExt;
use serde_json::{Value, json};

use crate::common::cli::selected_program;
use crate::common::http::Http;
use crate::common::nats_server::{NatsServer, ServerOptions};
use crate::common::node::NodeProcess;
use crate::common::ports::free_ports;

const READY: Duration = Duration::from_secs(30);
const ANSWER: Duration = Duration::from_secs(5);

const PERMISSIONS: &str = include_str!("../../nats/permissions.conf");

/// Header lines that a NATS server passes on, although they are invalid.
pub(crate) const MALFORMED_HEADERS: [&[u8]; 4] = [b"A: b\rc", b"User: Zo\xeb", b"no colon", b"Two Words: b"];

pub(crate) struct RawMessage {
    pub(crate) subject: Vec<u8>,
    /// The headers and the payload.
    pub(crate) content: Vec<u8>,
}

/// A NATS client that can send arbitrary bytes.
pub(crate) struct RawClient {
    stream: TcpStream,
    read: BufReader<TcpStream>,
}

impl RawClient {
    pub(crate) fn connect(server: &NatsServer) -> Self {
        let mut client = Self::open(server, json!({ "verbose": false, "headers": true, "no_responders": true }));
        client.send(b"SUB answers 1\r\n");
        client
    }

    /// Logs in as a user of `PERMISSIONS`.
    fn log_in(server: &NatsServer, user: &str) -> Self {
        Self::open(
            server,
            json!({ "verbose": false, "headers": true, "user": user, "pass": format!("change-me-{user}") }),
        )
    }

    fn open(server: &NatsServer, options: Value) -> Self {
        let url = server.url();
        let stream = TcpStream::connect(url.trim_start_matches("nats://")).unwrap();
        stream.set_read_timeout(Some(ANSWER)).unwrap();

        let mut client = Self { read: BufReader::new(stream.try_clone().unwrap()), stream };
        client.send(format!("CONNECT {options}\r\n").as_bytes());
        client
    }

    fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).unwrap();
    }

    /// A request without a payload.
    fn request(&mut self, subject: &[u8], header: &[u8]) {
        let block = [b"NATS/1.0\r\n", header, b"\r\n\r\n"].concat();
        let sizes = format!(" answers {0} {0}\r\n", block.len());
        self.send(&[b"HPUB ", subject, sizes.as_bytes(), &block, b"\r\n"].concat());
    }

    /// Publishes a message whose payload is not JSON.
    pub(crate) fn publish(&mut self, subject: &[u8], reply: &[u8], header: &[u8]) {
        let block = [b"NATS/1.0\r\n", header, b"\r\n\r\n"].concat();
        let sizes = format!(" {} {}\r\n", block.len(), block.len() + 1);
        self.send(&[b"HPUB ", subject, b" ", reply, sizes.as_bytes(), &block, b"?\r\n"].concat());
    }

    /// Publishes each kind of malformed message to a subject that matches `pattern`.
    fn publish_malformed(&mut self, pattern: &str) {
        let subject = pattern.replace('*', "0").replace('>', "get.a");

        for header in MALFORMED_HEADERS {
            self.publish(subject.as_bytes(), b"_INBOX_app.a", header);
        }

        self.publish(subject.as_bytes(), b"_INBOX_app.Zo\xeb", b"A: b");

        if pattern.ends_with(['*', '>']) {
            self.publish(&[subject.as_bytes(), b"\xeb"].concat(), b"_INBOX_app.a", b"A: b");
        }
    }

    /// Waits until the server has accepted everything that was sent.
    pub(crate) fn flush(&mut self) {
        self.send(b"PING\r\n");

        loop {
            let mut line = String::new();
            let bytes = self.read.read_line(&mut line).unwrap();
            assert!(bytes > 0 && !line.starts_with("-ERR"), "the server refuses: {line}");

            if line.starts_with("PONG") {
                return;
            }
        }
    }

    /// Receives the messages on these subjects from now on.
    pub(crate) fn subscribe(&mut self, subjects: &str) {
        self.send(format!("SUB {subjects} {subjects}\r\n").as_bytes());
        self.flush();
    }

    /// The next message: its headers and payload as text.
    fn answer(&mut self) -> String {
        String::from_utf8_lossy(&self.next_message().content).into_owned()
    }

    pub(crate) fn next_message(&mut self) -> RawMessage {
        loop {
            let mut raw_line = Vec::new();
            let bytes = self.read.read_until(b'\n', &mut raw_line).unwrap();
            let line = String::from_utf8_lossy(&raw_line);
            assert!(bytes > 0 && !line.starts_with("-ERR"), "the server refuses: {line}");

            if line.starts_with("PING") {
                self.send(b"PONG\r\n");
            }

            if line.starts_with("MSG") || line.starts_with("HMSG") {
                let bytes: usize = line.split_whitespace().last().unwrap().parse().unwrap();
                let mut content = vec![0; bytes + 2];
                self.read.read_exact(&mut content).unwrap();

                let subject = raw_line.split(|byte| *byte == b' ').nth(1).unwrap().to_vec();
                return RawMessage { subject, content };
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_messages_are_rejected_without_affecting_other_clients() {
    let server = NatsServer::start();
    let nodes = ["node-1", "node-2"].map(|name| NodeProcess::spawn(name, &server.url(), &[]));
    for node in &nodes {
        node.wait_ready(READY).await;
    }

    let stop = Arc::new(AtomicBool::new(false));
    let client = async_nats::connect(server.url()).await.unwrap();
    let others = tokio::spawn({
        let stop = Arc::clone(&stop);
        async move {
            let mut asked = 0;
            while !stop.load(Ordering::Relaxed) {
                let body = json!({"key": format!("k{}", asked % 64)}).to_string();
                let answer = client.request("cache-platform.incr", body.into()).await.unwrap();
                let answer: Value = serde_json::from_slice(&answer.payload).unwrap();
                assert!(answer["value"].is_u64(), "{answer}");

                asked += 1;
            }

            asked
        }
    });

    let mut raw = RawClient::connect(&server);
    for _ in 0..20 {
        for (subject, header, told) in [
            (&b"cache-platform.key.get.Zo\xeb"[..], &b"A: b"[..], "is not UTF-8"),
            (b"cache-platform.key.get.a", b"User: Zo\xeb", "is not UTF-8"),
            (b"cache-platform.key.get.a", b"no colon", "has no colon"),
            (b"cache-platform.key.get.a", b"Two Words: b", "\"found\""),
        ] {
            raw.request(subject, header);
            let answer = raw.answer();
            assert!(answer.contains(told), "{} {}: {answer}", subject.escape_ascii(), header.escape_ascii());
        }
    }

    stop.store(true, Ordering::Relaxed);
    let asked = others.await.unwrap();
    assert!(asked > 20, "{asked} requests beside the others show nothing");

    for node in nodes {
        let log = node.log();
        assert!(!log.contains("connection to NATS"), "{log}");
    }
}

/// The subjects to which each user of `PERMISSIONS` other than the nodes may publish.
fn client_permissions() -> BTreeMap<&'static str, Vec<&'static str>> {
    let mut permissions = BTreeMap::new();

    for block in PERMISSIONS.split("user: \"").skip(1) {
        let user = block.split('"').next().unwrap();
        let list = block.split_once("publish: [").unwrap().1.split(']').next().unwrap();
        let lines = list.lines().map(|line| line.split('#').next().unwrap());
        let subjects = lines.flat_map(|line| line.split('"').skip(1).step_by(2));

        permissions.insert(user, Vec::from_iter(subjects));
    }

    permissions.remove("node");
    assert!(permissions["reader"].contains(&"cache-platform.watch"), "{permissions:?}");
    permissions
}

/// Two cache nodes on a server with `PERMISSIONS`.
struct RestrictedRing {
    nodes: [NodeProcess; 2],
    server: NatsServer,
    monitor_port: u16,
}

impl RestrictedRing {
    async fn start() -> Self {
        let monitor_port = free_ports(1)[0];
        let extra = format!("{PERMISSIONS}\nhttp: \"127.0.0.1:{monitor_port}\"");
        let server = NatsServer::start_with(ServerOptions { extra, ..ServerOptions::default() });

        let nodes = ["node-1", "node-2"].map(|name| {
            let mut command = NodeProcess::command(selected_program(), name, &server.url());
            command.args(["--nats-user", "node", "--nats-password", "change-me-node"]);
            command.args(["--nats-inbox-prefix", "_INBOX_node", "--lease", "12s", "--partitions", "8"]);

            NodeProcess::spawn_command(name, command)
        });

        let ring = Self { nodes, server, monitor_port };
        ring.assert_serving().await;
        ring
    }

    async fn assert_serving(&self) {
        let http = Http::new();

        for node in &self.nodes {
            node.wait_ready(READY).await;

            for number in 0..16 {
                node.post_until_ok(&http, "/set", &json!({ "key": format!("k{number}"), "value": 1 }), READY).await;
            }
        }
    }

    /// The server's ID for each of the nodes' connections, by name. A reconnect changes it.
    async fn connection_ids(&self) -> BTreeMap<String, Value> {
        let url = format!("http://127.0.0.1:{}/connz", self.monitor_port);
        let listed = Http::new().get(&url).await.unwrap().json();
        let mut ids = BTreeMap::new();

        for connection in listed["connections"].as_array().unwrap() {
            let name = connection["name"].as_str().unwrap_or_default();

            if ["data", "heartbeat", "requests"].iter().any(|role| name.ends_with(role)) {
                ids.insert(name.to_owned(), connection["cid"].clone());
            }
        }

        ids
    }

    /// `<ring>.node.<node>.<incarnation>` for each node, as seen in the probes that the nodes send to themselves.
    async fn node_subjects(&self) -> BTreeSet<String> {
        let options = async_nats::ConnectOptions::with_user_and_password("node".into(), "change-me-node".into());
        let client = options.connect(self.server.url()).await.unwrap();
        let mut messages = client.subscribe("cache-platform.node.*.*.*").await.unwrap();
        let mut subjects = BTreeSet::new();

        while subjects.len() < self.nodes.len() {
            let message = tokio::time::timeout(READY, messages.next()).await.unwrap().unwrap();
            subjects.insert(message.subject.rsplit_once('.').unwrap().0.to_owned());
        }

        subjects
    }
}

/// Whether the subject is reserved for routers and operators, whose messages arrive on a node's data connection.
fn is_privileged(pattern: &str) -> bool {
    pattern.starts_with("cache-platform.node.") || pattern.starts_with("$KV.")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_malformed_message_of_a_plain_client_costs_a_node_a_connection() {
    let ring = RestrictedRing::start().await;
    let before = ring.connection_ids().await;
    assert_eq!(before.len(), 6, "{before:?}");

    for (user, patterns) in client_permissions() {
        let mut client = RawClient::log_in(&ring.server, user);

        for pattern in patterns.into_iter().filter(|pattern| !is_privileged(pattern)) {
            client.publish_malformed(pattern);
        }

        client.flush();
    }

    ring.assert_serving().await;
    assert_eq!(ring.connection_ids().await, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_cannot_make_a_node_respond_to_a_subject_that_breaks_its_connection() {
    let ring = RestrictedRing::start().await;
    let before = ring.connection_ids().await;
    let mut client = RawClient::log_in(&ring.server, "reader");

    for node_subject in ring.node_subjects().await {
        for token in ["a\u{2003}b".as_bytes(), b"a\x0bb", b"Zo\xeb"] {
            client.publish(b"cache-platform.get", &[node_subject.as_bytes(), b".", token].concat(), b"A: b");
        }
    }

    client.flush();
    ring.assert_serving().await;
    assert_eq!(ring.connection_ids().await, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_keep_serving_after_malformed_messages_on_their_own_subjects() {
    let ring = RestrictedRing::start().await;
    let node_subjects = ring.node_subjects().await;

    for (user, patterns) in client_permissions() {
        let mut client = RawClient::log_in(&ring.server, user);

        // Any readable message on the `drain` subject is an operator's order to leave.
        let is_request = |pattern: &&str| pattern.starts_with("cache-platform.node.") && !pattern.ends_with(".drain");

        for pattern in patterns.into_iter().filter(is_request) {
            for node_subject in &node_subjects {
                client.publish_malformed(&pattern.replace("cache-platform.node.*.*", node_subject));
            }

            client.flush();
            ring.assert_serving().await;
        }
    }
}
