//! Starts nodes with a file of tokens, and sends requests with a token.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::http::Uri;
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::{Method, Request, Response};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use serde_json::json;
use tempfile::TempDir;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::common::cli::PROGRAM;
use crate::common::event_stream::EventStream;
use crate::common::eventually::eventually;
use crate::common::http::{Answer, Http};
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;

pub const LIMIT: Duration = Duration::from_secs(60);
pub const ROLES: [&str; 4] = ["metrics", "read", "write", "admin"];

/// One entry of the file. The secret is `s3cret-NAME`.
pub fn token(name: &str, role: &str, prefixes: Option<&[&str]>) -> String {
    let prefixes = prefixes.map(|prefixes| format!(", prefixes = {prefixes:?}")).unwrap_or_default();

    format!("{{ name = '{name}', secret = 's3cret-{name}', role = '{role}'{prefixes} }}")
}

pub fn file_of(tokens: &[String]) -> String {
    format!("tokens = [\n{},\n]\n", tokens.join(",\n"))
}

/// For each role, a token of that name for all keys, and `own-ROLE` for the prefixes `own:` and `also/`.
pub fn every_kind() -> String {
    let of_role = |role| [token(role, role, None), token(&format!("own-{role}"), role, Some(&["own:", "also/"]))];

    file_of(ROLES.map(of_role).as_flattened())
}

pub struct Site {
    pub node: NodeProcess,
    pub http: Http,
    pub folder: TempDir,
    _server: NatsServer,
}

impl Site {
    /// `arguments` precede the common flags, so they may start with a command.
    pub async fn start(tokens: &str, arguments: &[&str]) -> Self {
        let server = NatsServer::start();
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("tokens.toml");
        std::fs::write(&file, tokens).unwrap();

        let mut command = std::process::Command::new(PROGRAM);
        command.args(arguments).args(["--node", "node-1", "--nats", &server.url(), "--http", ":0"]);
        command.args(["--platform", "shop", "--partitions", "4", "--lease", "20s", "--http-tokens"]).arg(&file);

        let site = Self {
            node: NodeProcess::spawn_command("node-1", command),
            http: Http::with_limit(LIMIT),
            folder,
            _server: server,
        };

        let health = site.node.url("/health?scope=ring").await;
        site.node.wait_ready(LIMIT).await;
        eventually(LIMIT, "all partitions are served", || async {
            let response = site.http.get(&health).await?;
            if response.status == 200 { Ok(()) } else { Err(response.text()) }
        })
        .await;

        site
    }

    pub fn file(&self) -> PathBuf {
        self.folder.path().join("tokens.toml")
    }

    /// `line` is a method and a path.
    pub async fn send(&self, name: &str, line: &str, body: &str) -> Answer {
        self.send_with(&format!("Bearer s3cret-{name}"), line, body).await
    }

    pub async fn send_with(&self, authorization: &str, line: &str, body: &str) -> Answer {
        let (method, path) = line.split_once(' ').unwrap();
        let method = Method::from_bytes(method.as_bytes()).unwrap();
        let url = self.node.url(path).await;
        let headers = [("authorization", authorization)];

        self.http.request_with(method, &url, &headers, Some(body.to_owned().into())).await.unwrap()
    }

    pub async fn wait_for_status(&self, name: &str, line: &str, status: u16) {
        eventually(LIMIT, &format!("{name} gets {status} for {line}"), || async {
            let response = self.send(name, line, "").await;
            if response.status == status { Ok(()) } else { Err(response) }
        })
        .await;
    }

    /// Returns once the response's head has arrived.
    pub async fn open(&self, name: &str, line: &str, body: &str) -> Response<Incoming> {
        let (method, path) = line.split_once(' ').unwrap();
        let request = Request::builder().method(method).uri(self.node.url(path).await);
        let request = request.header("authorization", format!("Bearer s3cret-{name}"));

        let client = Client::builder(TokioExecutor::new()).build_http();
        let response = client.request(request.body(Full::new(Bytes::from(body.to_owned()))).unwrap());

        timeout(LIMIT, response).await.unwrap().unwrap()
    }

    pub async fn watch(&self, name: &str, query: &str) -> EventStream {
        let response = self.open(name, &format!("GET /v1/watch?{query}"), "").await;
        let mut watch = EventStream::new(response);

        assert!(watch.receives("watching").await, "{}", watch.text);
        watch
    }
}

/// A worker with the operation `add` and, if it is stateful, the read `peek`.
pub struct Worker {
    pub url: String,
    calls: Arc<AtomicUsize>,
    _server: AbortOnDropHandle<()>,
}

impl Worker {
    pub async fn start(is_stateful: bool) -> Self {
        let calls = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&calls);

        let respond = move |uri: Uri, _: Bytes| {
            let body = match uri.path() {
                "/health" if is_stateful => json!({ "operations": ["add"], "reads": ["peek"] }),
                "/health" => json!({ "operations": ["add"], "hooks": [] }),
                "/call/add" => json!({ "state": 1, "reply": 1 }),
                _ => json!({ "reply": 1 }),
            };

            counted.fetch_add(usize::from(uri.path().starts_with("/call/")), Ordering::Relaxed);
            std::future::ready(([("ring-instance", "1")], body.to_string()))
        };

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let server =
            tokio::spawn(async { axum::serve(listener, axum::Router::new().fallback(respond)).await.unwrap() });

        Self { url, calls, _server: AbortOnDropHandle::new(server) }
    }

    pub fn calls(&self) -> usize {
        self.calls.load(Ordering::Relaxed)
    }
}
