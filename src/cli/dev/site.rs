//! `dev --site`: serves a directory, and passes calls and watches to the running nodes, as a proxy would in production.
//! A page therefore needs no CORS, and keeps its address when a node is killed.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, TRANSFER_ENCODING};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::StreamExt;
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use percent_encoding::percent_decode_str;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::nats_server::is_free;
use crate::cli::common::exit::{CliError, Code};
use crate::http::{self, ApiError, BrowserPolicy, ConnectionLimits, RequestLimits, ServeEnd};
use crate::service::ServiceError;
use crate::types::{ErrorCode, spawn_boxed};

const FORWARDED_PREFIXES: [&str; 2] = ["/v1/call/", "/v1/watch/"];
/// More than a node accepts.
const BODY_MAX_BYTES: usize = 4 << 20;

/// Serves until it is dropped.
pub(super) struct DevSite {
    pub(super) url: String,
    nodes: watch::Sender<Vec<SocketAddr>>,
    _server: AbortOnDropHandle<ServeEnd>,
}

impl DevSite {
    /// Takes any free port if `port` is in use.
    pub(super) async fn start(directory: &Path, port: u16) -> Result<Self, CliError> {
        if !directory.join("index.html").is_file() {
            let message = format!("--site needs a directory with an index.html, but {} has none", directory.display());
            return Err(CliError::new(Code::Usage, message));
        }

        let port = if is_free(port) { port } else { 0 };
        let listener = http::bind((Ipv4Addr::LOCALHOST, port).into()).await.map_err(start_error)?;
        let port = listener.local_addr().map_err(start_error)?.port();

        let nodes = watch::Sender::default();
        let handler = Arc::new(SiteHandler {
            directory: directory.to_owned(),
            nodes: nodes.subscribe(),
            requests: AtomicUsize::new(0),
            client: Client::builder(TokioExecutor::new()).build(HttpConnector::new()),
        });

        let routes = Router::new().fallback(move |request: Request| Arc::clone(&handler).handle(request));
        let routes = BrowserPolicy::default().protect(routes);
        let server = spawn_boxed(http::serve(listener, routes, ConnectionLimits::default(), std::future::pending()));

        Ok(Self { url: format!("http://localhost:{port}"), nodes, _server: AbortOnDropHandle::new(server) })
    }

    /// Ends the requests to all other nodes.
    pub(super) fn set_nodes(&self, addresses: Vec<SocketAddr>) {
        self.nodes.send_replace(addresses);
    }
}

fn start_error(error: impl std::fmt::Display) -> CliError {
    CliError::new(Code::Http, format!("cannot serve --site: {error}"))
}

struct SiteHandler {
    directory: PathBuf,
    nodes: watch::Receiver<Vec<SocketAddr>>,
    requests: AtomicUsize,
    client: Client<HttpConnector, Full<Bytes>>,
}

impl SiteHandler {
    async fn handle(self: Arc<Self>, request: Request) -> Result<Response, ApiError> {
        let path = request.uri().path().to_owned();
        if FORWARDED_PREFIXES.iter().any(|prefix| path.starts_with(prefix)) {
            return Ok(self.forward(request).await?);
        }

        let missing = || ServiceError::new(ErrorCode::NotFound, format!("the site has no file at {path:.100}"));
        Ok(self.read_file(&path).await.ok_or_else(missing)?)
    }

    async fn read_file(&self, path: &str) -> Option<Response> {
        let file = self.directory.join(file_name(path)?);
        let content_type = content_type(&file);
        let headers = [(CONTENT_TYPE, content_type.as_str()), (CACHE_CONTROL, "no-store")];
        let content = tokio::task::spawn_blocking(move || std::fs::read(file)).await.ok()?.ok()?;

        Some((headers, content).into_response())
    }

    /// The nodes take turns. One that refuses the connection has not seen the request, so the next one gets it.
    async fn forward(&self, request: Request) -> Result<Response, ServiceError> {
        let mut request = buffered(request).await?;
        let target = request.uri().path_and_query().map(ToString::to_string).unwrap_or_default();

        let nodes = self.nodes.borrow().clone();
        let first = self.requests.fetch_add(1, Ordering::Relaxed);

        for offset in 0..nodes.len() {
            let node = nodes[(first + offset) % nodes.len()];
            *request.uri_mut() = format!("http://{node}{target}").parse().map_err(ServiceError::internal)?;

            let response = tokio::select! {
                response = self.client.request(request.clone()) => response,
                () = self.removal_of(node) => return Err(no_response(node)),
            };

            let response = match response {
                Ok(response) => response,
                Err(error) if error.is_connect() => continue,
                Err(_) => return Err(no_response(node)),
            };

            return Ok(
                response.map(|body| Body::from_stream(body.into_data_stream().take_until(self.removal_of(node))))
            );
        }

        Err(ServiceError::safe_to_retry("no node is running"))
    }

    /// A frozen node keeps its connections open.
    fn removal_of(&self, node: SocketAddr) -> impl Future<Output = ()> + use<> {
        let mut nodes = self.nodes.clone();

        async move {
            let _ = nodes.wait_for(|nodes| !nodes.contains(&node)).await;
        }
    }
}

async fn buffered(request: Request) -> Result<Request<Full<Bytes>>, ServiceError> {
    let (mut head, body) = request.into_parts();
    head.headers.remove(TRANSFER_ENCODING);

    let read = axum::body::to_bytes(body, BODY_MAX_BYTES);
    let Ok(Ok(body)) = tokio::time::timeout(RequestLimits::default().body_timeout, read).await else {
        return Err(ServiceError::bad_request(format!("the body is incomplete, or has over {BODY_MAX_BYTES} bytes")));
    };

    Ok(Request::from_parts(head, Full::new(body)))
}

fn no_response(node: SocketAddr) -> ServiceError {
    ServiceError::outcome_unknown(format!("the node at {node} did not respond; retry with the same Idempotency-Key"))
}

/// `None` for a hidden file, and for one outside the directory.
fn file_name(path: &str) -> Option<PathBuf> {
    let path = percent_decode_str(path).decode_utf8().ok()?;
    if path.split('/').any(|segment| segment.starts_with('.')) {
        return None;
    }

    let name = PathBuf::from(path.trim_start_matches('/'));
    Some(if path.ends_with('/') { name.join("index.html") } else { name })
}

fn content_type(file: &Path) -> String {
    let media_type = mime_guess::from_path(file).first_or_octet_stream();
    let charset = if media_type.type_() == mime::TEXT { "; charset=utf-8" } else { "" };

    format!("{media_type}{charset}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_extension_selects_the_content_type() {
        for (file, expected) in [
            ("INDEX.HTML", "text/html; charset=utf-8"),
            ("a.js", "text/javascript; charset=utf-8"),
            ("a.wasm", "application/wasm"),
            ("a.png", "image/png"),
            ("a", "application/octet-stream"),
        ] {
            assert_eq!(content_type(Path::new(file)), expected);
        }
    }

    #[test]
    fn only_visible_files_within_the_directory_are_served() {
        for (path, name) in [("/", "index.html"), ("/a%20b/", "a b/index.html"), ("//a/b.js", "a/b.js")] {
            assert_eq!(file_name(path), Some(name.into()));
        }

        for path in ["/../a", "/a/%2e%2e%2fb", "/.env", "/%ff"] {
            assert_eq!(file_name(path), None, "{path}");
        }
    }
}
