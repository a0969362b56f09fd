//! A session store for a web service. Any process can serve any session, and sessions outlive the process that created
//! them.
//!
//! Start NATS (`nats-server -c nats/single.conf`), then run in two terminals:
//! ```sh
//! cargo run --example session_store -- nats://localhost:4222 127.0.0.1:8081
//! cargo run --example session_store -- nats://localhost:4222 127.0.0.1:8082
//! ```
//! and in a third:
//! ```sh
//! id=$(curl -sX POST localhost:8081/login/ann)
//! curl localhost:8082/visit/$id
//! ```
//! A session expires 30 minutes after its last use. Ctrl-C hands a process's sessions off to the other process.
#![allow(clippy::print_stdout, clippy::disallowed_methods)]

use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use nats_ring::{BoxError, CacheNode, CallError, ConnectOptions, NodeBuilder, NodeName, ReplicatedMap, RingName};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// A visitor's session data.
#[derive(Serialize, Deserialize)]
struct Session {
    user: String,
    visits: u32,
}

type Sessions = ReplicatedMap<Session>;

fn unavailable(error: CallError) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, error.to_string())
}

async fn login(State(sessions): State<Sessions>, Path(user): Path<String>) -> Result<String, (StatusCode, String)> {
    let id = Uuid::new_v4().to_string();
    sessions.insert(&id, &Session { user, visits: 0 }).await.map_err(unavailable)?;
    Ok(id)
}

async fn visit(State(sessions): State<Sessions>, Path(id): Path<String>) -> Result<String, (StatusCode, String)> {
    let count_visit =
        |session: Option<Session>| session.map(|session| Session { visits: session.visits + 1, ..session });
    match sessions.update(&id, count_visit).await.map_err(unavailable)? {
        Some(Session { user, visits }) => Ok(format!("{user}, visit {visits}\n")),
        None => Err((StatusCode::UNAUTHORIZED, "log in first\n".to_owned())),
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let mut arguments = std::env::args().skip(1);
    let nats = ConnectOptions::new([arguments.next().unwrap_or_else(|| "nats://localhost:4222".to_owned())]);
    let listener =
        tokio::net::TcpListener::bind(arguments.next().unwrap_or_else(|| "127.0.0.1:8081".to_owned())).await?;
    let address = listener.local_addr()?;

    // Each node needs a unique name, so the name includes the HTTP port.
    let name = NodeName::new(format!("web-{}", address.port()))?;
    let node = CacheNode::start(NodeBuilder::new(nats, RingName::new("sessions")?, name), 64 << 20).await?;
    let sessions: Sessions = node.map("session").with_ttl(Duration::from_secs(30 * 60));

    let app = Router::new().route("/login/{user}", post(login)).route("/visit/{id}", get(visit)).with_state(sessions);
    println!("listening on http://{address}");
    let shutdown_signal = async {
        let _ = tokio::signal::ctrl_c().await;
    };
    axum::serve(listener, app).with_graceful_shutdown(shutdown_signal).await?;
    node.shutdown().await?;
    println!("drained");
    Ok(())
}
