//! A worker that accepts all work, and lists its requests.

use std::sync::Arc;

use axum::Json;
use axum::http::{HeaderMap, Uri};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio_util::task::AbortOnDropHandle;

use super::fixture::LIMIT;
use crate::common::eventually::eventually;

#[derive(Debug, Clone)]
pub struct Request {
    pub path: String,
    pub headers: HeaderMap,
    pub body: Value,
}

pub struct Worker {
    /// The flags that connect a sidecar to it.
    pub flags: String,
    requests: Arc<Mutex<Vec<Request>>>,
    _server: AbortOnDropHandle<()>,
}

impl Worker {
    pub async fn start(health: Value, respond: fn(&Request) -> Value) -> Self {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let shared = requests.clone();

        let serve = move |uri: Uri, headers: HeaderMap, body: String| async move {
            let instance = [("ring-instance", "1")];
            if uri.path() == "/health" {
                return (instance, Json(health));
            }

            let body = serde_json::from_str(&body).unwrap_or_else(|_| json!({ "not_json": body }));
            let request = Request { path: uri.path().to_owned(), headers, body };
            let response = respond(&request);
            shared.lock().push(request);

            (instance, Json(response))
        };

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let flags = format!("--worker http://{} --worker-timeout 20s", listener.local_addr().unwrap());
        let server = tokio::spawn(async { axum::serve(listener, axum::Router::new().fallback(serve)).await.unwrap() });

        Self { flags, requests, _server: AbortOnDropHandle::new(server) }
    }

    /// The requests so far, in order of arrival.
    pub fn requests(&self) -> Vec<Request> {
        self.requests.lock().clone()
    }

    pub async fn wait_for_requests(&self, count: usize) {
        eventually(LIMIT, &format!("the worker has {count} requests"), || async {
            let requests = self.requests();
            if requests.len() >= count { Ok(()) } else { Err(requests) }
        })
        .await;
    }
}
