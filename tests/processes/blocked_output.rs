//! A node keeps serving, and exits, while its stderr or its certificate files block.

use std::io::{BufRead, BufReader, Read};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, ChildStderr, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::common::cli::selected_program;
use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;

const LIMIT: Duration = Duration::from_secs(60);

fn command(nats_url: &str) -> Command {
    let program = selected_program();
    let mut command = Command::new(program);
    command.args(["--node", "node-1", "--http", ":0", "--lease", "10s", "--nats", nats_url]);

    command
}

/// A node whose stderr is a pipe that is read only on demand.
struct UnreadNode {
    child: Child,
    stderr: BufReader<ChildStderr>,
}

impl Drop for UnreadNode {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl UnreadNode {
    /// Starts a node, and makes it log until it drops lines.
    async fn with_full_log(server: &NatsServer) -> Self {
        let mut command = command(&server.url());
        command.env("NATS_RING_SUPERVISE", "false").env("RUST_LOG", "info,nats_ring::node::ingress=debug");

        let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let mut node = Self { stderr: BufReader::new(child.stderr.take().unwrap()), child };
        let mut address = None;
        let mut incarnation = None;

        while address.is_none() || incarnation.is_none() {
            let mut line = String::new();
            assert!(node.stderr.read_line(&mut line).unwrap() > 0, "the node has exited");

            let field = |name: &str| Some(line.split_once(name)?.1.split_whitespace().next()?.to_owned());
            address = address.or(field("http listening address="));

            if line.contains("lease acquired") {
                incarnation = incarnation.or(field("incarnation="));
            }
        }

        // Each message on an unknown subject is logged with that subject.
        let subject = format!("cache-platform.node.node-1.{}.{}", incarnation.unwrap(), "x".repeat(2000));
        let client = async_nats::connect(server.url()).await.unwrap();
        let url = format!("http://{}", address.unwrap());

        eventually(LIMIT, "the node drops log lines", || async {
            for _ in 0..200 {
                client.publish(subject.clone(), "".into()).await.unwrap();
            }

            let text = Http::new().get(&format!("{url}/metrics")).await?.text();
            let dropped = text.lines().find_map(|line| line.strip_prefix("nats_ring_dropped_log_lines_total "));
            dropped.filter(|count| *count != "0").map(drop).ok_or("none dropped".to_owned())
        })
        .await;

        eventually(LIMIT, "the node serves requests", || async {
            let answer =
                Http::new().post(&format!("{url}/set"), &serde_json::json!({ "key": "k", "value": 1 })).await?;
            if answer.status == 200 { Ok(()) } else { Err(answer.text()) }
        })
        .await;

        node
    }

    fn terminate(&self) {
        kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_serves_and_exits_while_nobody_reads_its_log() {
    let server = NatsServer::start();
    let mut node = UnreadNode::with_full_log(&server).await;
    node.terminate();

    let exited = || std::future::ready(node.child.try_wait().unwrap().ok_or("still running"));
    assert!(eventually(LIMIT, "the node exits", exited).await.success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_log_lines_are_reported_and_the_last_lines_are_written_at_exit() {
    let server = NatsServer::start();
    let mut node = UnreadNode::with_full_log(&server).await;
    assert!(node.stderr.by_ref().lines().any(|line| line.unwrap().contains("dropped log lines")));

    node.terminate();
    assert!(node.stderr.by_ref().lines().any(|line| line.unwrap().contains("drained and left")));
}

/// Whether the server responds to the start of an invalid handshake, for which it needs its certificate.
async fn responds_to_handshake(address: SocketAddr) -> bool {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(b"no handshake").await.unwrap();
    timeout(LIMIT, stream.read(&mut [0; 16])).await.is_ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_file_that_blocks_does_not_stop_https() {
    let server = NatsServer::start();
    let folder = tempfile::tempdir().unwrap();
    let certificate = folder.path().join("cert.pem");
    let key = folder.path().join("key.pem");
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();

    std::fs::write(&certificate, made.cert.pem()).unwrap();
    std::fs::write(&key, made.signing_key.serialize_pem()).unwrap();

    let mut command = command(&server.url());
    command.arg("--http-cert").arg(&certificate).arg("--http-key").arg(&key);

    let node = NodeProcess::spawn_command("node-1", command);
    let address = node.address().await;

    // Opening a named pipe blocks like a hung network file system.
    std::fs::remove_file(&certificate).unwrap();
    assert!(Command::new("mkfifo").arg(&certificate).status().unwrap().success());

    // The files are checked at most every 10 s.
    tokio::time::sleep(Duration::from_secs(10)).await;

    for _ in 0..3 {
        assert!(responds_to_handshake(address).await);
    }
}

/// Waits until `node` is blocked reading the named pipe `file`, and checks that it still acts on a signal.
async fn assert_stops_while_reading(node: &NodeProcess, file: &Path) {
    // Opening the writing end fails until there is a reader.
    let open = || std::future::ready(pipe::OpenOptions::new().open_sender(file).map_err(|error| error.to_string()));
    let _writer = eventually(LIMIT, "the node reads the file", open).await;
    node.sigterm();
    assert_eq!(node.wait_exit(LIMIT).await, Some(0), "{}", node.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_stops_while_the_nats_client_is_blocked_on_the_systems_certificates() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let folder = tempfile::tempdir().unwrap();
    let certificates = folder.path().join("system.pem");
    let fifo = folder.path().join("fifo");

    std::fs::write(&certificates, "").unwrap();
    assert!(Command::new("mkfifo").arg(&fifo).status().unwrap().success());

    let mut command = command(&format!("tls://{}", listener.local_addr().unwrap()));
    command.args(["--supervise", "false"]).env("SSL_CERT_FILE", &certificates);

    let node = NodeProcess::spawn_command("node-1", command);

    // The node reads the file before it connects, and the client library reads it again after the greeting.
    let (mut socket, _) = timeout(LIMIT, listener.accept()).await.unwrap().unwrap();
    std::fs::rename(&fifo, &certificates).unwrap();

    let _server = AbortOnDropHandle::new(tokio::spawn(async move {
        let mut greeted = Vec::new();
        loop {
            let _ = socket.write_all(b"INFO {\"tls_required\":true}\r\n").await;
            greeted.push(socket);
            (socket, _) = listener.accept().await.unwrap();
        }
    }));

    assert_stops_while_reading(&node, &certificates).await;
}

#[cfg(feature = "postgres")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_stops_while_the_ca_file_of_its_database_blocks() {
    let server = NatsServer::start();
    let folder = tempfile::tempdir().unwrap();
    let ca_file = folder.path().join("ca.pem");
    let settings = folder.path().join("node.toml");
    assert!(Command::new("mkfifo").arg(&ca_file).status().unwrap().success());

    let url = format!("postgres://127.0.0.1/shop?sslrootcert={}", ca_file.display());
    std::fs::write(&settings, format!("[store]\nurl = '{url}'\ntable = 'carts'\nkey = 'id'\n")).unwrap();

    let mut command = command(&server.url());
    command.args(["--supervise", "false", "--config"]).arg(&settings);
    assert_stops_while_reading(&NodeProcess::spawn_command("node-1", command), &ca_file).await;
}
