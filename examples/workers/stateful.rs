//! Counters that survive crashes. `add` with `{"key","by"}` returns `{"count"}`. Start three, and kill any of them:
//!
//! ```text
//! cargo run --example stateful -- nats://localhost:4222 node-1
//! nats req counters.add '{"key":"visits","by":2}'
//! ```

use nats_ring::state::{StateHandler, Stateful, Turn};
use nats_ring::{BoxError, Bytes, ConnectOptions, NodeBuilder, NodeName, Request, RingName, ServiceError};
use nats_ring::{async_trait, json};

#[derive(serde::Deserialize)]
struct Add {
    by: i64,
}

struct Counter;

#[async_trait]
impl StateHandler for Counter {
    type State = i64;

    async fn call(&self, turn: &mut Turn<i64>, request: Request) -> Result<Bytes, ServiceError> {
        let Add { by } = request.json()?;
        let count = turn.state().unwrap_or(&0).saturating_add(by);
        turn.set(count);

        json(&serde_json::json!({ "count": count }))
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let mut arguments = std::env::args().skip(1);
    let url = arguments.next().unwrap_or_else(|| "nats://localhost:4222".to_owned());
    let name = arguments.next().unwrap_or_else(|| "node-1".to_owned());

    let node = NodeBuilder::new(ConnectOptions::new([url]), RingName::new("counters")?, NodeName::new(name)?);
    let ring = Stateful::new(Counter).operations(["add"]).data_dir("nats-ring-data").start(node).await?;

    tokio::select! {
        ended = ring.wait() => return Ok(ended?),
        signal = tokio::signal::ctrl_c() => signal?,
    }

    Ok(ring.shutdown().await?)
}
