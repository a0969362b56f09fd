//! Exhausts a node's resources: descriptors, memory for requests and responses, and disk space.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use futures::future::join_all;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpSocket, TcpStream};

use crate::common::http::Http;

/// A node's soft and hard limit on open files.
const DESCRIPTORS: usize = 512;
const MACOS_OPEN_MAX: u64 = 10_240;
/// Number of clients that stop halfway through a request, and of those that do not read their responses.
const STALLED_CLIENTS: usize = 100;
const VALUE_BYTES: usize = 200_000;
/// Responses that a stalled reader requests, which together exceed the socket buffers.
const UNREAD_RESPONSES: usize = 4;
const LARGE_KEY: &str = "large";
/// Time allowed for a connection to be accepted into the node's backlog and to send its bytes.
const CONNECT_LIMIT: Duration = Duration::from_secs(1);

/// A command that runs `program` with few descriptors, and in which a file size limit makes writes fail.
pub fn limited(program: &Path) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", &format!(r#"ulimit -n {DESCRIPTORS} && trap '' XFSZ && exec "$0" "$@""#)]).arg(program);
    command
}

/// Lets this process open more connections than a node has descriptors.
pub fn raise_own_descriptor_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // macOS reports no hard limit, but rejects an unlimited soft limit.
    let current = maximum.or(Some(MACOS_OPEN_MAX));

    setrlimit(Resource::Nofile, Rlimit { current, maximum }).unwrap();
}

/// Opens more idle connections than the node has descriptors.
pub async fn idle_connections(address: SocketAddr) -> Vec<TcpStream> {
    connect_all(address, DESCRIPTORS + 100, &[]).await
}

/// Opens connections that send part of a large request, and others that request a large value and do not read it.
pub async fn stalled_clients(address: SocketAddr) -> Vec<TcpStream> {
    let value = "x".repeat(VALUE_BYTES);

    // An earlier fault may still make this fail. The readers then get a short response.
    let large_entry = json!({ "key": LARGE_KEY, "value": value, "ttl": 10 });
    let _ = Http::with_limit(CONNECT_LIMIT).post(&format!("http://{address}/set"), &large_entry).await;
    let upload = format!(
        "PUT /v1/keys/upload HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n{value}",
        VALUE_BYTES * 2
    );
    let download = format!("GET /v1/keys/{LARGE_KEY} HTTP/1.1\r\nHost: localhost\r\n\r\n").repeat(UNREAD_RESPONSES);
    let mut connections = connect_all(address, STALLED_CLIENTS, upload.as_bytes()).await;

    connections.extend(connect_all(address, STALLED_CLIENTS, download.as_bytes()).await);
    connections
}

/// Returns the connections that were established in time. An exhausted node may reject the others.
async fn connect_all(address: SocketAddr, count: usize, request: &[u8]) -> Vec<TcpStream> {
    let connect = || async {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(4096).unwrap();

        let mut stream = tokio::time::timeout(CONNECT_LIMIT, socket.connect(address)).await.ok()?.ok()?;
        let _ = tokio::time::timeout(CONNECT_LIMIT, stream.write_all(request)).await;
        Some(stream)
    };

    join_all((0..count).map(|_| connect())).await.into_iter().flatten().collect()
}

/// Makes every write of the node to a file fail, or succeed again. Only Linux can change another process's limits.
#[cfg(target_os = "linux")]
pub fn set_disk_full(node: &crate::common::node::NodeProcess, is_full: bool) {
    use rustix::process::{Pid, prlimit};

    let maximum = getrlimit(Resource::Fsize).maximum;
    let pid = Pid::from_raw(node.pid().try_into().unwrap());

    // This fails only if the node has exited, which the round reports.
    let _ = prlimit(pid, Resource::Fsize, Rlimit { current: if is_full { Some(0) } else { maximum }, maximum });
}
