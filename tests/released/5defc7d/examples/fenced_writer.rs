//! A service that writes to an external store, the *sink*, which uses fencing tokens to reject a former owner. The sink
//! is a separate TCP server and is not part of this example.
//!
//! `cargo run --example fenced_writer -- --node writer-1 --sink 127.0.0.1:9000 [--nats URL] [--ring NAME] [--lease 3s]`
//!
//! `nats req fenced-writer.write '{"key":"a","value":1}'` reaches the owner of key `a`, which then:
//!
//! 1. connects to the sink and sends `{"ask":…}`;
//! 2. waits for the line `go`, which represents any delay before a write;
//! 3. sends `{"partition":…,"token":{…},"value":…}`;
//! 4. receives `{"accepted":true}` or `{"accepted":false}`.
//!
//! The process can freeze after any local check, so every write carries the token. The sink keeps the highest token per
//! partition, and rejects a write unless `FencingToken::admits` accepts it.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use clap::Parser;
use nats_ring::connect::ConnectOptions;
use nats_ring::node::NodeBuilder;
use nats_ring::ring::Timing;
use nats_ring::service::{BoxError, Grant, Release, Request, Service, ServiceError};
use nats_ring::types::{NodeName, RingName};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// Timeout for the whole exchange with the sink.
const SINK_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Parser)]
struct Arguments {
    /// This node's name
    #[arg(long)]
    node: NodeName,
    /// Address of the sink
    #[arg(long)]
    sink: String,
    #[arg(long, default_value = "nats://localhost:4222")]
    nats: String,
    #[arg(long, default_value = "fenced-writer")]
    ring: RingName,
    #[arg(long, default_value = "3s")]
    lease: humantime::Duration,
}

struct FencedWriter {
    sink: String,
}

fn sink_error(error: impl std::fmt::Display) -> ServiceError {
    ServiceError::new("sink_failed", format!("sink failed: {error}"))
}

impl FencedWriter {
    /// Writes a value with the grant's token. Returns whether the sink accepted it.
    async fn write(&self, grant: &Grant, value: &Value) -> Result<bool, ServiceError> {
        let mut sink = BufReader::new(TcpStream::connect(&self.sink).await.map_err(sink_error)?);
        if !grant.is_current() {
            return Err(ServiceError::new("not_owner", "this node no longer owns the partition"));
        }
        send_line(&mut sink, &json!({ "ask": value })).await?;
        let go = read_line(&mut sink).await?;
        if go != "go" {
            return Err(sink_error(format!("unexpected response '{go}'")));
        }
        send_line(&mut sink, &json!({ "partition": grant.partition, "token": grant.token, "value": value })).await?;
        let verdict: Value = serde_json::from_str(&read_line(&mut sink).await?).map_err(sink_error)?;
        Ok(verdict["accepted"] == true)
    }
}

async fn send_line(sink: &mut BufReader<TcpStream>, line: &Value) -> Result<(), ServiceError> {
    sink.write_all(format!("{line}\n").as_bytes()).await.map_err(sink_error)
}

async fn read_line(sink: &mut BufReader<TcpStream>) -> Result<String, ServiceError> {
    let mut line = String::new();
    sink.read_line(&mut line).await.map_err(sink_error)?;
    Ok(line.trim_end().to_owned())
}

#[async_trait]
impl Service for FencedWriter {
    async fn on_own(&self, _: &[Grant]) -> Result<(), BoxError> {
        Ok(())
    }

    async fn on_release(&self, _: &[Grant], _: Release) -> Result<(), BoxError> {
        Ok(())
    }

    async fn handle(&self, grant: &Grant, request: Request) -> Result<Bytes, ServiceError> {
        let body: Value = serde_json::from_slice(&request.payload)
            .map_err(|error| ServiceError::new("bad_request", format!("write: expected JSON: {error}")))?;
        let written = tokio::time::timeout(SINK_TIMEOUT, self.write(grant, &body["value"])).await;
        match written.map_err(|_| sink_error(format!("no response within {SINK_TIMEOUT:?}")))?? {
            true => Ok(json!({ "written": true, "epoch": grant.epoch() }).to_string().into()),
            false => Err(ServiceError::new("fenced", format!("the sink rejected token {}", grant.token))),
        }
    }

    fn operations(&self) -> Vec<&'static str> {
        vec!["write"]
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let Arguments { node, sink, nats, ring, lease } = Arguments::parse();
    let builder = NodeBuilder::new(ConnectOptions::new([nats]), ring, node).timing(Timing::for_lease(lease.into()));
    let running = builder.start(Arc::new(FencedWriter { sink })).await?;
    tokio::select! {
        result = running.wait() => result?,
        _ = tokio::signal::ctrl_c() => running.shutdown().await?,
    }
    Ok(())
}
