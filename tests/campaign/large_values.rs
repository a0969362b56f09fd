//! Clients that fill throttled links with `quorum` writes of up to 768 KiB, each to a key of its own.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::join_all;
use hyper::Method;

use crate::clients::Endpoints;
use crate::common::http::Http;

const CLIENTS: usize = 12;
const SIZES: [usize; 5] = [64 * 1024, 768 * 1024, 200_000, 500_000, 768 * 1024];
/// Back-off after a failed request.
const PAUSE: Duration = Duration::from_millis(200);
const READ_LIMIT: Duration = Duration::from_secs(20);
/// A node that has seen a lower `max_payload` asks for it again at least once a minute.
const RAISE_LIMIT: Duration = Duration::from_secs(75);

/// What one client wrote.
#[derive(Default)]
pub struct Writer {
    path: String,
    acknowledged: Option<Bytes>,
    /// Writes with an unknown outcome since the last acknowledged one.
    unknown: Vec<Bytes>,
    /// Bytes that the nodes had to send at most: to the owner and, unless it rejected the write, to two replicas.
    pub needed_bytes: u64,
    /// The first failure other than `overloaded`.
    pub failure: Option<String>,
}

/// Writes through all nodes in turn for this long, and waits for the last responses.
pub async fn store(endpoints: &Endpoints, duration: Duration) -> Vec<Writer> {
    let end = Instant::now() + duration;
    join_all((0..CLIENTS).map(|client| Writer::run(client, endpoints, end))).await
}

/// Describes a violation, unless every node takes large values again after `max_payload` was restored.
pub async fn wait_until_accepted(endpoints: &Endpoints) -> Option<String> {
    let http = Http::new();
    let end = Instant::now() + RAISE_LIMIT;
    let value = Bytes::from(vec![b'x'; SIZES[0]]);
    let endpoints = endpoints.read().unwrap().clone();

    for (name, base) in &endpoints {
        // Several keys, because a request for the node's own key does not pass through NATS.
        for number in 0..CLIENTS {
            let url = format!("{base}/v1/keys/raised-{number}");
            let write = || http.request_with(Method::PUT, &url, &[], Some(value.clone()));

            while write().await.is_ok_and(|response| response.status == 413) {
                if Instant::now() > end {
                    return Some(format!("{name} rejects large values {RAISE_LIMIT:?} after max_payload was restored"));
                }

                tokio::time::sleep(PAUSE).await;
            }
        }
    }

    None
}

impl Writer {
    async fn run(client: usize, endpoints: &Endpoints, end: Instant) -> Self {
        let http = Http::new();
        let mut writer = Self { path: format!("/v1/keys/large-{client}?consistency=quorum"), ..Self::default() };
        for turn in (client..).take_while(|_| Instant::now() < end) {
            let value = Bytes::from(rand::random::<[u8; 8]>().repeat(SIZES[turn % SIZES.len()] / 8));
            let response = http.request_with(Method::PUT, &writer.url(endpoints, turn), &[], Some(value.clone())).await;

            let status = response.as_ref().map_or(504, |response| response.status);
            writer.record(value, status);
            if status >= 300 && status != 429 {
                writer.failure.get_or_insert(response.map_or_else(|error| error, |response| response.text()));
            }
            if status >= 300 {
                tokio::time::sleep(PAUSE).await;
            }
        }

        writer
    }

    fn record(&mut self, value: Bytes, status: u16) {
        let transfers = if matches!(status, 200..300 | 504) { 3 } else { 1 };
        self.needed_bytes += transfers * value.len() as u64;

        if status < 300 {
            self.acknowledged = Some(value);
            self.unknown.clear();
        } else if status == 504 {
            self.unknown.push(value);
        }
    }

    fn url(&self, endpoints: &Endpoints, turn: usize) -> String {
        let endpoints = endpoints.read().unwrap();
        format!("{}{}", endpoints[turn % endpoints.len()].1, self.path)
    }

    /// Describes a violation, unless the key has its last acknowledged value or a later one.
    pub async fn verify(&self, endpoints: &Endpoints) -> Option<String> {
        let acknowledged = self.acknowledged.as_ref()?;
        let end = Instant::now() + READ_LIMIT;
        for turn in (0..).take_while(|_| Instant::now() < end) {
            match Http::new().get(&self.url(endpoints, turn)).await {
                Ok(response) if response.body == acknowledged || self.unknown.contains(&response.body) => return None,
                Ok(response) if matches!(response.status, 200 | 404) => {
                    return Some(format!("{}: the last acknowledged value is lost ({})", self.path, response.status));
                }
                _ => tokio::time::sleep(PAUSE).await,
            }
        }

        Some(format!("{} cannot be read within {READ_LIMIT:?}", self.path))
    }
}
