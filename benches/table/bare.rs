//! Baselines for `make table`: the cost of a request without the ring, using the program's allocator, runtimes and
//! build.
//!
//! - `bare http PORT` serves `GET` and `PUT`.
//! - `bare respond NATS NUMBER` responds on one subject.
//! - `bare ask NATS IN_FLIGHT SECONDS` sends requests to three responders in turn, and prints results like
//!   `nats-ring bench --json`.
//! - `bare workers …` and `bare state …` run the programs that those modules describe.
#![allow(clippy::print_stdout, clippy::disallowed_methods)]

mod state;
mod workers;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use axum::routing::get;
use axum::serve::{Listener, ListenerExt};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::try_join_all;
use tokio::runtime::{Builder, Runtime};

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

const VALUE: &[u8] = &[b'v'; 100];
const SUBJECTS: [&str; 3] = ["bare.0", "bare.1", "bare.2"];

type Done<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

fn main() -> Done {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["http", port] => Runtime::new()?.block_on(http(port.parse()?)),
        ["respond", nats, number] => Runtime::new()?.block_on(respond(nats, number)),
        ["ask", nats, in_flight, seconds] => {
            let asking = ask(nats, in_flight.parse()?, Duration::from_secs(seconds.parse()?));
            Builder::new_current_thread().enable_all().build()?.block_on(asking)
        }
        ["state", ref rest @ ..] => state::run(rest),
        ["workers", ref rest @ ..] => workers::run(rest),
        _ => Err("run by make table".into()),
    }
}

async fn listen(port: u16) -> Done<impl Listener<Addr = SocketAddr>> {
    Ok(tokio::net::TcpListener::bind(("127.0.0.1", port)).await?.tap_io(|stream| drop(stream.set_nodelay(true))))
}

async fn http(port: u16) -> Done {
    let entry = get(async || VALUE).put(async |_: Bytes| StatusCode::NO_CONTENT);
    Ok(axum::serve(listen(port).await?, axum::Router::new().route("/v1/keys/{*key}", entry)).await?)
}

async fn respond(nats: &str, number: &str) -> Done {
    let client = async_nats::connect(nats).await?;
    let mut requests = client.subscribe(format!("bare.{number}")).await?;

    // Run on a worker thread, like a node's readers.
    let responding = tokio::spawn(async move {
        while let Some(reply) = requests.next().await.and_then(|request| request.reply) {
            client.publish(reply, Bytes::from_static(VALUE)).await?;
        }

        Ok(())
    });

    responding.await?
}

async fn ask(nats: &str, in_flight: usize, during: Duration) -> Done {
    let client = async_nats::connect(nats).await?;
    let end = Instant::now() + during;
    let one_after_another = async |first| {
        let mut took = Vec::new();
        for subject in SUBJECTS.into_iter().cycle().skip(first).take_while(|_| Instant::now() < end) {
            let began = Instant::now();
            client.request(subject, Bytes::from_static(b"key-1234")).await?;
            took.push(began.elapsed());
        }

        Done::Ok(took)
    };

    let mut took = try_join_all((0..in_flight).map(one_after_another)).await?.concat();
    took.sort_unstable();

    let ms = |percent: usize| took[took.len() * percent / 100].as_secs_f64() * 1000.0;
    let per_second = took.len() as f64 / during.as_secs_f64();
    println!("{}", serde_json::json!({ "per_second": per_second, "p50_ms": ms(50), "p99_ms": ms(99) }));

    Ok(())
}
