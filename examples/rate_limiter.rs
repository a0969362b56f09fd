//! Limits each caller's requests per minute, counted across all processes of a service.
//!
//! Start NATS (`nats-server -c nats/single.conf`), then run:
//! ```sh
//! cargo run --example rate_limiter
//! for i in 1 2 3 4 5 6; do curl -i -H 'x-api-key: ann' localhost:8083/hello; done
//! ```
//! The sixth request gets a 429. The first argument is the NATS URL, and the second is the HTTP address.
#![allow(clippy::print_stdout)]

use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::RETRY_AFTER;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use nats_ring::cache::CacheClient;
use nats_ring::types::Decimal;
use nats_ring::{BoxError, Bytes, CacheNode, ConnectOptions, NodeBuilder, NodeName, RingName};

const MAX_REQUESTS: i64 = 5;
const WINDOW: Duration = Duration::from_secs(60);

async fn rate_limit(State(cache): State<CacheClient>, request: Request, next: Next) -> Response {
    let caller = request.headers().get("x-api-key").and_then(|key| key.to_str().ok()).unwrap_or("anonymous");
    // The counter expires a minute after the first request. Later requests do not extend its TTL.
    let result = cache.add(Bytes::from(format!("calls:{caller}")), Decimal::from(1), Some(WINDOW)).await;
    match result {
        Ok(calls) if calls.value > Decimal::from(MAX_REQUESTS) => {
            (StatusCode::TOO_MANY_REQUESTS, [(RETRY_AFTER, WINDOW.as_secs().to_string())], "too many requests\n")
                .into_response()
        }
        Ok(_) => next.run(request).await,
        // Fail open: admitting too many requests is better than rejecting all.
        Err(error) => {
            println!("could not count the request: {error}");
            next.run(request).await
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let mut arguments = std::env::args().skip(1);
    let nats = ConnectOptions::new([arguments.next().unwrap_or_else(|| "nats://localhost:4222".to_owned())]);
    let listener =
        tokio::net::TcpListener::bind(arguments.next().unwrap_or_else(|| "127.0.0.1:8083".to_owned())).await?;
    let address = listener.local_addr()?;
    let name = NodeName::new(format!("api-{}", address.port()))?;
    let node = CacheNode::start(NodeBuilder::new(nats, RingName::new("rate-limits")?, name), 16 << 20).await?;

    let app =
        Router::new().route("/hello", get(|| async { "hello\n" })).layer(from_fn_with_state(node.cache(), rate_limit));
    println!("listening on http://{address}");
    let shutdown_signal = async {
        let _ = tokio::signal::ctrl_c().await;
    };
    axum::serve(listener, app).with_graceful_shutdown(shutdown_signal).await?;
    Ok(node.shutdown().await?)
}
