//! A node behind a real nginx, with nginx's defaults and with the configuration in the manual.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::Duration;

use hyper::Method;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::common::http::{Answer, Http};
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::common::ports::free_ports;
use crate::eventually::eventually;

const LIMIT: Duration = Duration::from_secs(30);
const TOKEN: (&str, &str) = ("authorization", "Bearer secret");

/// Only a cache is added to nginx's defaults. The paths and ports are those of the manual.
const DEFAULTS: &str = "proxy_cache_path /var/cache/nginx-nats-ring keys_zone=cache:1m;
    server { listen 8080; location / { proxy_pass http://127.0.0.1:8081; proxy_cache cache; } }";

struct Nginx {
    _process: NodeProcess,
    _folder: TempDir,
    address: String,
    http: Http,
}

impl Nginx {
    /// Runs nginx as a single process, with `site` in its `http` block and all its files in a temporary folder.
    async fn start(site: &str, node: &NodeProcess) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let address = format!("127.0.0.1:{}", free_ports(1)[0]);
        std::fs::set_permissions(folder.path(), std::fs::Permissions::from_mode(0o755)).unwrap();

        let mut site = site.to_owned();
        for (shown, actual) in [
            ("127.0.0.1:8081", node.address().await.to_string()),
            ("listen 8080", format!("listen {address}")),
            ("/var/cache/nginx-nats-ring", "cache".to_owned()),
        ] {
            assert!(site.contains(shown), "{shown}");
            site = site.replace(shown, &actual);
        }

        let paths =
            ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path {kind};"));
        let config = format!(
            "daemon off; master_process off; pid nginx.pid; error_log stderr; events {{}}
            http {{ access_log off; {} {site} }}",
            paths.concat()
        );

        std::fs::write(folder.path().join("nginx.conf"), config).unwrap();
        let mut command = Command::new(crate::cli::nginx());
        command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(folder.path());

        let process = NodeProcess::spawn_command("nginx", command);
        eventually(LIMIT, "nginx listens", || async { TcpStream::connect(&address).await.map_err(|_| process.log()) })
            .await;
        Self { _process: process, _folder: folder, address, http: Http::new() }
    }

    async fn send(&self, method: Method, key: &str, headers: &[(&str, &str)]) -> Answer {
        let url = format!("http://{}/v1/keys/{key}", self.address);
        let body = (method == Method::PUT).then(|| "1".into());
        self.http.request_with(method, &url, headers, body).await.unwrap()
    }

    async fn status(&self, method: Method, key: &str) -> u16 {
        self.send(method, key, &[TOKEN]).await.status
    }
}

async fn a_watch_delivers_at_once(nginx: &Nginx) {
    let mut stream = TcpStream::connect(&nginx.address).await.unwrap();
    let request = "GET /v1/watch?key=watched HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer secret\r\n\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();

    let mut lines = BufReader::new(stream).lines();
    let mut wait_for = async |line: &str| while lines.next_line().await.unwrap().unwrap() != line {};

    // Shorter than the keep-alive interval.
    let soon = Duration::from_secs(10);
    timeout(soon, wait_for(r#"data: {"event":"watching"}"#)).await.unwrap();
    assert_eq!(nginx.status(Method::PUT, "watched").await, 201);

    timeout(soon, wait_for("event: set")).await.unwrap();
}

async fn a_cached_response_needs_the_token(nginx: &Nginx) {
    assert_eq!(nginx.status(Method::PUT, "private").await, 201);
    assert_eq!(nginx.status(Method::GET, "private?cacheable=600").await, 200);
    assert_eq!(nginx.status(Method::DELETE, "private").await, 204);
    assert_eq!(nginx.status(Method::GET, "private?cacheable=600").await, 200, "nginx has cached the response");
    assert_eq!(nginx.send(Method::GET, "private?cacheable=600", &[]).await.status, 401);
}

async fn a_cached_response_expires_on_time_whatever_the_age_of_the_entry(nginx: &Nginx) {
    assert_eq!(nginx.status(Method::PUT, "old").await, 201);
    sleep(Duration::from_secs(3)).await;
    assert_eq!(nginx.status(Method::GET, "old?cacheable=1").await, 200);
    assert_eq!(nginx.status(Method::DELETE, "old").await, 204);

    // nginx counts in whole seconds, so it may add up to one.
    sleep(Duration::from_millis(2200)).await;
    assert_eq!(nginx.status(Method::GET, "old?cacheable=1").await, 404);
}

async fn encoded_slashes_survive(nginx: &Nginx, node: &NodeProcess) {
    assert_eq!(nginx.status(Method::PUT, "https%3A%2F%2Fa%2F%2Fb").await, 201);
    let url = node.url("/get?key=https://a//b").await;
    assert_eq!(nginx.http.request_with(Method::GET, &url, &[TOKEN], None).await.unwrap().json()["found"], true);
}

/// Checks what must hold with any configuration. Returns the servers for further checks.
async fn check(site: &str) -> (Nginx, NodeProcess, NatsServer) {
    crate::cli::nginx();
    let server = NatsServer::start();
    let flags = ["--http-token", "secret", "--partitions", "4", "--cors-origin", "https://shop.example"];
    let node = NodeProcess::spawn("node-1", &server.url(), &flags);

    node.wait_ready(LIMIT).await;
    let nginx = Nginx::start(site, &node).await;
    tokio::join!(
        a_watch_delivers_at_once(&nginx),
        a_cached_response_needs_the_token(&nginx),
        a_cached_response_expires_on_time_whatever_the_age_of_the_entry(&nginx),
        encoded_slashes_survive(&nginx, &node),
    );

    (nginx, node, server)
}

#[tokio::test]
async fn watches_cached_reads_and_keys_work_with_the_defaults() {
    check(DEFAULTS).await;
}

#[tokio::test]
async fn watches_cached_reads_keys_and_origins_work_with_the_documented_configuration() {
    let page = include_str!("../../docs/guides/security.md");
    let (nginx, _node, _server) = check(page.split("```nginx").nth(1).unwrap().split("```").next().unwrap()).await;
    for (origin, status) in [("https://other.example", 403), (&format!("http://{}", nginx.address), 201)] {
        assert_eq!(nginx.send(Method::PUT, "page", &[TOKEN, ("origin", origin)]).await.status, status, "{origin}");
    }
}
