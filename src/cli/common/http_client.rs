//! A minimal HTTP client for requests to nodes, with connection reuse and a timeout on every request.

use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Method, Request};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;

/// Far larger than any expected response.
const RESPONSE_MAX_BYTES: usize = 4 << 20;

/// HTTP client. Cheap to clone.
#[derive(Debug, Clone)]
pub(in crate::cli) struct NodeHttpClient {
    client: Client<HttpConnector, Full<Bytes>>,
    timeout: Duration,
    headers: Vec<(&'static str, String)>,
}

#[derive(Debug)]
pub(in crate::cli) struct HttpResponse {
    pub(in crate::cli) status: u16,
    pub(in crate::cli) body: Bytes,
}

impl NodeHttpClient {
    /// `timeout` bounds each request, including connection setup.
    pub(in crate::cli) fn new(timeout: Duration) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        Self { client: Client::builder(TokioExecutor::new()).build(connector), timeout, headers: Vec::new() }
    }

    /// Adds a header to every request.
    pub(in crate::cli) fn with_header(mut self, name: &'static str, value: String) -> Self {
        self.headers.push((name, value));
        self
    }

    pub(in crate::cli) async fn get(&self, node: impl Display, path: &str) -> Result<HttpResponse, String> {
        self.request(node, Method::GET, path, Bytes::new()).await
    }

    pub(in crate::cli) async fn post(
        &self,
        node: impl Display,
        path: &str,
        json: String,
    ) -> Result<HttpResponse, String> {
        self.request(node, Method::POST, path, json.into()).await
    }

    pub(in crate::cli) async fn put(
        &self,
        node: impl Display,
        path: &str,
        json: Bytes,
    ) -> Result<HttpResponse, String> {
        self.request(node, Method::PUT, path, json).await
    }

    async fn request(
        &self,
        node: impl Display,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<HttpResponse, String> {
        let request = Request::builder().method(method).uri(format!("http://{node}{path}"));
        let request = self.headers.iter().fold(request, |request, (name, value)| request.header(*name, value));
        let request = request.header("content-type", "application/json").body(Full::new(body));
        let request = request.map_err(|error| error.to_string())?;

        let exchange = async {
            let response = self.client.request(request).await.map_err(|error| error.to_string())?;
            let status = response.status().as_u16();
            let body = Limited::new(response.into_body(), RESPONSE_MAX_BYTES).collect().await;

            Ok(HttpResponse { status, body: body.map_err(|error| error.to_string())?.to_bytes() })
        };

        let result = tokio::time::timeout(self.timeout, exchange).await;
        result.unwrap_or_else(|_| Err(format!("no response within {:?}", self.timeout)))
    }
}
