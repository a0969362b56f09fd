//! HTTP authentication, TLS and request size limits.
#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use nats_ring::internals::rpc::WRITE_TIMEOUT;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::sleep;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;

const LIMIT: Duration = Duration::from_secs(30);
/// More than the socket and TLS buffers of a connection hold.
const LARGE_VALUE_BYTES: usize = 700_000;

/// Writes a certificate and key for `localhost`, and returns a connector that trusts the certificate.
fn certificate(folder: &Path) -> TlsConnector {
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();

    // Some editors add a byte order mark.
    std::fs::write(folder.join("cert.pem"), format!("\u{feff}{}", made.cert.pem())).unwrap();
    std::fs::write(folder.join("key.pem"), made.signing_key.serialize_pem()).unwrap();

    let mut roots = RootCertStore::empty();
    roots.add(made.cert.der().clone()).unwrap();

    // The node's own provider. It is deprecated for its lack of post-quantum algorithms.
    #[allow(deprecated)]
    let provider = tokio_rustls::rustls::crypto::ring::default_provider();

    let builder = ClientConfig::builder_with_provider(Arc::new(provider));
    let config = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    TlsConnector::from(Arc::new(config.with_no_client_auth()))
}

async fn get(node: &NodeProcess, tls: &TlsConnector, path: &str, authorization: &str) -> String {
    let stream = TcpStream::connect(node.address().await).await.unwrap();
    let mut stream = tls.connect(ServerName::try_from("localhost").unwrap(), stream).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n{authorization}\r\n");

    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await.unwrap();

    String::from_utf8(answer).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_over_tls_need_the_token_but_probes_do_not() {
    let server = NatsServer::start();
    let folder = tempfile::tempdir().unwrap();
    let tls = certificate(folder.path());
    let file = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    let flags = ["--http-token", "secret", "--http-cert", &file("cert.pem"), "--http-key", &file("key.pem")];
    let node = NodeProcess::spawn("node-1", &server.url(), &flags);
    assert!(get(&node, &tls, "/health", "").await.starts_with("HTTP/1.1 200"));

    let refused = get(&node, &tls, "/stats", "").await;
    assert!(refused.starts_with("HTTP/1.1 401") && refused.contains("www-authenticate: Bearer"), "{refused}");
    assert!(refused.contains("\"unauthorized\""), "{refused}");

    let answered = get(&node, &tls, "/stats", "authorization: Bearer secret\r\n").await;
    assert!(answered.starts_with("HTTP/1.1 200"), "{answered}");

    for (shown, status) in
        [("", 401), ("authorization: Bearer other\r\n", 401), ("authorization: Bearer secret\r\n", 400)]
    {
        let entry = get(&node, &tls, "/v1/keys/%zz", shown).await;
        assert!(entry.starts_with(&format!("HTTP/1.1 {status}")), "{shown}: {entry}");
    }

    assert!(Http::with_limit(LIMIT).get(&node.url("/health").await).await.is_err(), "not encrypted");
}

/// Connects with a small receive buffer, so that a large unread response blocks the requests behind it.
async fn connect_with_small_buffer(node: &NodeProcess, tls: &TlsConnector) -> TlsStream<TcpStream> {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(64 << 10).unwrap();

    let stream = socket.connect(node.address().await).await.unwrap();
    stream.set_nodelay(true).unwrap();

    let name = ServerName::try_from("localhost").unwrap();
    tls.connect(name, stream).await.unwrap()
}

async fn send(stream: &mut TlsStream<TcpStream>, requests: &str) {
    stream.write_all(requests.as_bytes()).await.unwrap();
    stream.flush().await.unwrap();
}

fn get_request(key: &str, padding_bytes: usize) -> String {
    let padding = "a".repeat(padding_bytes);
    format!("GET /v1/keys/{key} HTTP/1.1\r\nhost: localhost\r\npadding: {padding}\r\n\r\n")
}

fn put_request(key: &str, value: &str) -> String {
    format!("PUT /v1/keys/{key} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n{value}", value.len())
}

/// Stores a key that must not exist yet.
async fn create(node: &NodeProcess, tls: &TlsConnector, key: &str, value: &str) {
    let mut stream = connect_with_small_buffer(node, tls).await;
    send(&mut stream, &put_request(key, value)).await;

    let mut status = [0_u8; "HTTP/1.1 201".len()];
    stream.read_exact(&mut status).await.unwrap();
    assert_eq!(String::from_utf8_lossy(&status), "HTTP/1.1 201", "{key}");
}

/// Lets a write expire behind unread responses for the key `large`, and then sends one more request after it.
async fn assert_pipelined_write_expires(node: &NodeProcess, tls: &TlsConnector, padding_bytes: usize) {
    let key = format!("key-{padding_bytes}");
    let mut stream = connect_with_small_buffer(node, tls).await;

    // Two TLS records. The padding puts the write beyond hyper's first read, where it would wait already decrypted.
    let first_record = [get_request("large", 0).repeat(3), get_request("missing", 4_000)].concat();
    let second_record = [get_request("missing", padding_bytes), put_request(&key, "old")].concat();
    send(&mut stream, &first_record).await;
    send(&mut stream, &second_record).await;

    sleep(WRITE_TIMEOUT + Duration::from_secs(1)).await;
    create(node, tls, &key, "new").await;

    // The node resumes sending, and notes that any further input is recent. The second response blocks it again.
    let mut received = vec![0_u8; LARGE_VALUE_BYTES];
    stream.read_exact(&mut received).await.unwrap();
    sleep(Duration::from_millis(300)).await;

    let last_request = format!("GET /v1/keys/{key} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n");
    send(&mut stream, &last_request).await;
    stream.read_to_end(&mut received).await.unwrap();

    let text = String::from_utf8(received).unwrap();
    let responses: Vec<&str> = text.split("HTTP/1.1 ").skip(1).collect();
    let statuses: Vec<&str> = responses.iter().map(|response| &response[..3]).collect();
    assert_eq!(statuses, ["200", "200", "200", "404", "404", "503", "200"], "{key}");
    assert!(responses[6].ends_with("\r\n\r\nnew"), "{key}: {}", responses[6]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pipelined_write_over_tls_expires_even_if_a_new_request_follows_it() {
    let server = NatsServer::start();
    let folder = tempfile::tempdir().unwrap();
    let tls = certificate(folder.path());
    let file = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    let flags = ["--http-cert", &file("cert.pem"), "--http-key", &file("key.pem")];
    let node = NodeProcess::spawn("node-1", &server.url(), &flags);

    eventually(LIMIT, "the node is ready", || async {
        let response = get(&node, &tls, "/ready", "").await;
        if response.starts_with("HTTP/1.1 200") { Ok(()) } else { Err(response) }
    })
    .await;
    create(&node, &tls, "large", &"x".repeat(LARGE_VALUE_BYTES)).await;

    // Several sizes, because hyper adapts the size of its reads.
    let cases = [6_000, 13_000, 15_000].map(|padding_bytes| assert_pipelined_write_expires(&node, &tls, padding_bytes));
    tokio::time::timeout(LIMIT, join_all(cases)).await.unwrap();
}

#[tokio::test]
async fn incomplete_or_invalid_auth_and_tls_settings_are_rejected_by_name() {
    let folder = tempfile::tempdir().unwrap();
    let other = folder.path().join("other.pem");
    std::fs::write(&other, "nothing").unwrap();

    let other = other.to_str().unwrap();
    for (flags, says) in [
        (vec!["--http-user", "a"], "http-password"),
        (vec!["--http-token", "a", "--http-user", "b"], "http-token"),
        (vec!["--http-cert", "a.pem"], "http-key"),
        (vec!["--http-cert", other, "--http-key", other], "no certificate"),
    ] {
        let node = NodeProcess::spawn("node-1", "nats://127.0.0.1:9", &flags);
        assert_eq!(node.wait_exit(LIMIT).await, Some(2), "{flags:?}: {}", node.log());
        assert!(node.log().contains(says), "{flags:?}: {}", node.log());
    }
}

#[tokio::test]
async fn oversized_paths_and_headers_get_json_errors_and_lookalike_values_are_unchanged() {
    let server = NatsServer::start();
    let node = NodeProcess::spawn("node-1", &server.url(), &[]);
    node.wait_ready(LIMIT).await;

    let exchange = async |request: String| {
        let mut stream = TcpStream::connect(node.address().await).await.unwrap();
        let mut answer = String::new();
        stream.write_all(request.as_bytes()).await.unwrap();
        tokio::time::timeout(LIMIT, stream.read_to_string(&mut answer)).await.unwrap().unwrap();

        answer
    };

    for (status, path, headers) in
        [(414, "k".repeat(70_000), String::new()), (431, String::new(), "a: b\r\n".repeat(101))]
    {
        let answer = exchange(format!("GET /v1/keys/{path} HTTP/1.1\r\n{headers}\r\n")).await;
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        assert!(
            head.starts_with(&format!("HTTP/1.1 {status} ")) && head.contains(&format!("length: {}\r", body.len())),
            "{answer}"
        );
        assert_eq!(serde_json::from_str::<serde_json::Value>(body).unwrap()["error"]["code"], "too_large");
    }

    let value = "HTTP/1.1 414 URI Too Long\r\ncontent-length: 0\r\n\r\n";
    let put = format!("PUT /v1/keys/k HTTP/1.1\r\ncontent-length: {}\r\n\r\n{value}", value.len());
    assert!(exchange(put + "GET /v1/keys/k HTTP/1.1\r\nconnection: close\r\n\r\n").await.ends_with(value));
}
