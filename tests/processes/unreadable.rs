//! A message with a non-UTF-8 subject or malformed headers is rejected with a reason, and does not affect other
//! requests.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::{Value, json};

use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;

const READY: Duration = Duration::from_secs(30);
const ANSWER: Duration = Duration::from_secs(5);

/// A NATS client that can send arbitrary bytes.
struct RawClient {
    stream: TcpStream,
    read: BufReader<TcpStream>,
}

impl RawClient {
    fn connect(server: &NatsServer) -> Self {
        let url = server.url();
        let stream = TcpStream::connect(url.trim_start_matches("nats://")).unwrap();
        stream.set_read_timeout(Some(ANSWER)).unwrap();

        let mut client = Self { read: BufReader::new(stream.try_clone().unwrap()), stream };
        client.send(b"CONNECT {\"verbose\":false,\"headers\":true,\"no_responders\":true}\r\nSUB answers 1\r\n");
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

    /// The next message: its headers and payload as text.
    fn answer(&mut self) -> String {
        loop {
            let mut line = String::new();
            let bytes = self.read.read_line(&mut line).unwrap();
            assert!(bytes > 0 && !line.starts_with("-ERR"), "the server refuses: {line}");

            if line.starts_with("PING") {
                self.send(b"PONG\r\n");
            }

            if line.starts_with("MSG") || line.starts_with("HMSG") {
                let bytes: usize = line.split_whitespace().last().unwrap().parse().unwrap();
                let mut message = vec![0; bytes + 2];
                self.read.read_exact(&mut message).unwrap();
                return String::from_utf8_lossy(&message).into_owned();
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
