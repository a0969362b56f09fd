//! HTTP authentication, TLS and request size limits.
#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::ring::default_provider;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::common::http::Http;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;

const LIMIT: Duration = Duration::from_secs(30);

/// Writes a certificate and key for `localhost`, and returns a connector that trusts the certificate.
fn certificate(folder: &Path) -> TlsConnector {
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    // Some editors add a byte order mark.
    std::fs::write(folder.join("cert.pem"), format!("\u{feff}{}", made.cert.pem())).unwrap();
    std::fs::write(folder.join("key.pem"), made.signing_key.serialize_pem()).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(made.cert.der().clone()).unwrap();
    let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()));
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
    let (server, folder) = (NatsServer::start(), tempfile::tempdir().unwrap());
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
        let (mut stream, mut answer) = (TcpStream::connect(node.address().await).await.unwrap(), String::new());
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
