//! The programs of `workers.py`. All use the stream `BENCH`, and consumers print their count when it changes.
//!
//! - `publish NATS COUNT` publishes 100-byte messages over 1,000 keys.
//! - `pause NATS PREFIX UNIX_SECONDS` pauses the JetStream consumers with this prefix until that time.
//! - `plain NATS` is one async-nats pull consumer, and `member NATS RING NODE HANDLER_MS` one node of a ring.
//!   `stateful NATS RING NODE DATA_DIR` is such a node that counts each key's messages in replicated state.
//! - `worker PORT` is a sidecar's worker that does nothing. `relay NATS PORT` passes requests to it without a ring.
//! - `calls NATS PORT` prints the median time of each kind of request, in microseconds.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};

use async_nats::jetstream;
use async_nats::jetstream::consumer::{AckPolicy, pull};
use async_nats::jetstream::stream::RetentionPolicy;
use axum::routing::{get, post};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::{Client, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use nats_ring::consumer::{Consumer, Handler, StreamMessage, StreamOptions};
use nats_ring::state::{StateHandler, Stateful, Turn};
use nats_ring::{ConnectOptions, Connections, Grant, NodeBuilder, NodeName, RingClient, RingName, async_trait};
use nats_ring::{Request, ServiceError};
use serde_json::{Value, json};
use tokio::runtime::{Builder, Runtime};

use crate::{Done, VALUE, listen};

const STREAM: &str = "BENCH";
/// Like the ring, the baseline pulls this many messages and records its progress in bulk.
const PULL_MESSAGES: u16 = 2048;
const MESSAGES_PER_ACK: u64 = 500;
static HANDLED: AtomicU64 = AtomicU64::new(0);

pub(crate) fn run(arguments: &[&str]) -> Done {
    let single_thread = || Builder::new_current_thread().enable_all().build();
    match *arguments {
        ["publish", nats, count] => single_thread()?.block_on(publish(nats, count.parse()?)),
        ["pause", nats, prefix, until] => single_thread()?.block_on(pause(nats, prefix, until.parse()?)),
        ["plain", nats] => Runtime::new()?.block_on(plain(nats)),
        ["member", nats, ring, node, ms] => Runtime::new()?.block_on(member(nats, ring, node, ms.parse()?)),
        ["stateful", nats, ring, node, data_dir] => Runtime::new()?.block_on(stateful(nats, ring, node, data_dir)),
        ["worker", port] => single_thread()?.block_on(worker(port.parse()?)),
        ["relay", nats, port] => single_thread()?.block_on(relay(nats, port)),
        ["calls", nats, port] => single_thread()?.block_on(calls(nats, port)),
        _ => Err("run by make bench-workers".into()),
    }
}

async fn publish(nats: &str, count: usize) -> Done {
    let jetstream = jetstream::new(async_nats::connect(nats).await?);
    let store =
        async |number| jetstream.publish(format!("bench.k{}", number % 1000), VALUE.into()).await?.await.map(drop);
    Ok(futures::stream::iter(0..count).map(store).buffer_unordered(1000).try_collect().await?)
}

async fn pause(nats: &str, prefix: &str, unix_seconds: f64) -> Done {
    let jetstream = jetstream::new(async_nats::connect(nats).await?);
    let names: Vec<String> = jetstream.get_stream(STREAM).await?.consumer_names().try_collect().await?;
    let until = humantime::format_rfc3339_micros(UNIX_EPOCH + Duration::from_secs_f64(unix_seconds)).to_string();

    for name in names.iter().filter(|name| name.starts_with(prefix)) {
        let response: Value =
            jetstream.request(format!("CONSUMER.PAUSE.{STREAM}.{name}"), &json!({ "pause_until": until })).await?;
        if response["paused"] != true {
            return Err(format!("{name}: {response}").into());
        }
    }

    Ok(())
}

async fn print_counts() -> Done {
    let mut printed = None;
    loop {
        let count = HANDLED.load(Ordering::Relaxed);
        if printed.replace(count) != Some(count) {
            println!("{count}");
        }

        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

async fn plain(nats: &str) -> Done {
    let stream = jetstream::new(async_nats::connect(nats).await?).get_stream(STREAM).await?;

    // A work queue allows no cumulative acknowledgements.
    let is_work_queue = stream.cached_info().config.retention == RetentionPolicy::WorkQueue;
    let config = pull::Config {
        durable_name: Some("plain".to_owned()),
        ack_policy: if is_work_queue { AckPolicy::Explicit } else { AckPolicy::All },
        // The server's default of 1,000 would end each pull early.
        max_ack_pending: 4 * i64::from(PULL_MESSAGES),
        ..pull::Config::default()
    };

    let consumer = stream.create_consumer(config).await?;
    let mut messages = consumer.stream().max_messages_per_batch(PULL_MESSAGES.into()).messages().await?;

    tokio::spawn(print_counts());
    let consume = tokio::spawn(async move {
        while let Some(message) = messages.next().await {
            let message = match message {
                // The consumer is paused between its turns, and the client recovers from this by itself.
                Err(error) if error.kind() == pull::MessagesErrorKind::MissingHeartbeat => continue,
                message => message?,
            };

            let handled = HANDLED.fetch_add(1, Ordering::Relaxed) + 1;
            if is_work_queue || handled.is_multiple_of(MESSAGES_PER_ACK) {
                message.ack().await?;
            }
        }

        Ok(())
    });

    consume.await?
}

struct CountAfter(Duration);

#[async_trait]
impl Handler for CountAfter {
    async fn handle(&self, _: &Grant, _: &StreamMessage) -> Done {
        if !self.0.is_zero() {
            tokio::time::sleep(self.0).await;
        }

        HANDLED.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

async fn member(nats: &str, ring: &str, node: &str, handler_ms: u64) -> Done {
    let node = NodeBuilder::new(ConnectOptions::new([nats]), RingName::new(ring)?, NodeName::new(node)?);
    let _ring = Consumer::new(STREAM, CountAfter(Duration::from_millis(handler_ms))).start(node).await?;
    print_counts().await
}

struct CountInState;

#[async_trait]
impl StateHandler for CountInState {
    type State = u64;

    async fn call(&self, turn: &mut Turn<u64>, _: Request) -> Result<Bytes, ServiceError> {
        nats_ring::json(&turn.state())
    }

    async fn message(&self, turn: &mut Turn<u64>, _: &StreamMessage) -> Result<(), ServiceError> {
        *turn.state_or_default() += 1;
        HANDLED.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

async fn stateful(nats: &str, ring: &str, node: &str, data_dir: &str) -> Done {
    let node = NodeBuilder::new(ConnectOptions::new([nats]), RingName::new(ring)?, NodeName::new(node)?);
    let _ring = Stateful::new(CountInState)
        .data_dir(data_dir)
        .sync(false)
        .consume(StreamOptions::new(STREAM))
        .start(node)
        .await?;
    print_counts().await
}

async fn worker(port: u16) -> Done {
    const INSTANCE: [(&str, &str); 1] = [("ring-instance", "1")];

    let count = async |_: Bytes| {
        HANDLED.fetch_add(1, Ordering::Relaxed);
        INSTANCE
    };

    tokio::spawn(print_counts());
    let routes = axum::Router::new()
        .route("/message", post(count))
        .route("/health", get(async || (INSTANCE, r#"{"operations":["get"],"hooks":["message"]}"#)))
        .route("/call/get", post(async |_: Bytes| (INSTANCE, VALUE)));

    Ok(axum::serve(listen(port).await?, routes).await?)
}

/// A function that calls the worker.
fn poster(worker_port: &str) -> Done<impl AsyncFn(Bytes) -> Done<Bytes> + use<>> {
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);

    let http = Client::builder(TokioExecutor::new()).build(connector);
    let url: hyper::Uri = format!("http://127.0.0.1:{worker_port}/call/get").parse()?;
    Ok(async move |body| {
        Ok(http.request(hyper::Request::post(&url).body(Full::new(body))?).await?.collect().await?.to_bytes())
    })
}

async fn relay(nats: &str, worker_port: &str) -> Done {
    let client = async_nats::connect(nats).await?;
    let post = poster(worker_port)?;
    let mut requests = client.subscribe("relay").await?;

    while let Some(async_nats::Message { reply: Some(reply), payload, .. }) = requests.next().await {
        client.publish(reply, post(payload).await?).await?;
    }

    Ok(())
}

/// The rings `one` and `three` have that many sidecars. The kinds take turns, in runs of 100 requests.
async fn calls(nats: &str, worker_port: &str) -> Done {
    let client = async_nats::connect(nats).await?;
    let router =
        RingClient::connect(&Connections::open(&ConnectOptions::new([nats])).await?, RingName::new("three")?).await?;
    let post = poster(worker_port)?;
    let mut kinds = ["bare.0", "http", "relay", "one.get", "library", "three.get"].map(|kind| (kind, Vec::new()));

    for number in 0..12_000 {
        let (kind, took) = &mut kinds[number / 100 % 6];
        let body = Bytes::from(format!(r#"{{"key":"k{number}"}}"#));
        let began = Instant::now();

        let response = match *kind {
            "http" => post(body).await?,
            "library" => router.call(&body, "get", body.clone()).await?.payload,
            subject => client.request(subject, body).await?.payload,
        };

        took.push(began.elapsed());
        assert_eq!(response, VALUE);
    }

    kinds.iter_mut().for_each(|(_, took)| took.sort_unstable());
    println!("{}", Value::from_iter(kinds.map(|(kind, took)| (kind, took[took.len() / 2].as_secs_f64() * 1e6))));
    Ok(())
}
