//! Fills a cache with many entries and reads them back, for tests that move partitions.
//!
//! Values are slices of one block of noise, so hundreds of megabytes can be verified without being stored.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used)] // shared by tests: none uses all of it

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use nats_ring::types::{KeyHash, PartitionCount};
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use super::http::Http;

const VALUE_BYTES_MIN: usize = 10_000;
const VALUE_BYTES_MAX: usize = 60_000;
/// Number of concurrent requests.
const CONCURRENCY: usize = 32;

/// A generated data set, indexed by key number.
pub struct Bulk {
    count: usize,
    noise: Vec<u8>,
    /// The version returned by each write.
    versions: Mutex<Vec<String>>,
}

/// A deterministic pseudo-random hash of `number`.
fn scrambled(number: usize) -> usize {
    let mixed = (number as u64).wrapping_add(1).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    ((mixed ^ (mixed >> 29)).wrapping_mul(0xBF58_476D_1CE4_E5B9) >> 16) as usize
}

/// The subject that reaches the key's owner directly.
fn subject(key: &str, operation: &str) -> String {
    let partition = KeyHash::Xxh3.partition(key.as_bytes(), PartitionCount::DEFAULT);
    format!("cache-platform.p.{partition}.{operation}")
}

impl Bulk {
    pub fn new(count: usize) -> Arc<Self> {
        let letters = (0..2 * VALUE_BYTES_MAX).map(|at| b'!' + (scrambled(at) % 90) as u8);
        let noise = letters.map(|letter| if letter == b'"' || letter == b'\\' { b'.' } else { letter }).collect();
        Arc::new(Self { count, noise, versions: Mutex::new(vec![String::new(); count]) })
    }

    pub fn key(number: usize) -> String {
        format!("bulk-{number}")
    }

    /// A JSON string of 10 to 60 KB.
    fn value(&self, number: usize) -> Vec<u8> {
        let random = scrambled(number);
        let size = VALUE_BYTES_MIN + random % (VALUE_BYTES_MAX - VALUE_BYTES_MIN);
        let from = (random >> 20) % (self.noise.len() - size);

        [format!("\"{number} ").as_bytes(), &self.noise[from..from + size], b"\""].concat()
    }

    /// Total size of all keys and values.
    pub fn bytes(&self) -> usize {
        (0..self.count).map(|number| Self::key(number).len() + self.value(number).len()).sum()
    }

    /// Writes every entry over NATS, directly to its partition's subject.
    pub async fn write_all(self: &Arc<Self>, client: &async_nats::Client) {
        let next = Arc::new(AtomicUsize::new(0));
        let mut workers = JoinSet::new();
        for _ in 0..CONCURRENCY {
            let bulk = Arc::clone(self);
            let next = Arc::clone(&next);
            let client = client.clone();

            workers.spawn(async move {
                while let Some(number) = bulk.take(&next) {
                    bulk.write(&client, number).await;
                }
            });
        }

        while let Some(ended) = workers.join_next().await {
            ended.unwrap();
        }
    }

    async fn write(&self, client: &async_nats::Client, number: usize) {
        let key = Self::key(number);
        let body = [format!(r#"{{"key":"{key}","value":"#).as_bytes(), &self.value(number), b"}"].concat();
        let answer = client.request(subject(&key, "set"), body.into()).await.unwrap();
        let answer: serde_json::Value = serde_json::from_slice(&answer.payload).unwrap();
        let version = answer["version"].as_str().unwrap_or_else(|| panic!("{key}: {answer}"));

        version.clone_into(&mut self.versions.lock().await[number]);
    }

    /// Reads every entry from its owner over NATS. Also reads every sixteenth over HTTP, rotating through `addresses`
    /// to cover all pairs of node and partition. Panics if an entry differs from what was written.
    pub async fn read_all(self: &Arc<Self>, client: &async_nats::Client, addresses: &[String]) {
        let next = Arc::new(AtomicUsize::new(0));
        let http = Http::new();
        let mut workers = JoinSet::new();

        for _ in 0..CONCURRENCY {
            let bulk = Arc::clone(self);
            let next = Arc::clone(&next);
            let client = client.clone();
            let http = http.clone();
            let addresses = addresses.to_vec();

            workers.spawn(async move {
                let mut wrong = Vec::new();
                while let Some(number) = bulk.take(&next) {
                    wrong.extend(bulk.read(&client, number).await.err());

                    if number % 16 == 0 {
                        let address = &addresses[number / 16 % addresses.len()];
                        wrong.extend(bulk.read_over_http(&http, address, number).await.err());
                    }
                }

                wrong
            });
        }

        let wrong = workers.join_all().await.concat();
        let some = &wrong[..wrong.len().min(10)];
        assert!(wrong.is_empty(), "{} of {} are not as written: {some:#?}", wrong.len(), self.count);
    }

    async fn read(&self, client: &async_nats::Client, number: usize) -> Result<(), String> {
        let key = Self::key(number);
        let body = format!(r#"{{"key":"{key}"}}"#);
        let answer = client.request(subject(&key, "get"), body.into()).await.map_err(|e| format!("{key}: {e}"))?;

        self.check(number, &answer.payload).await
    }

    async fn read_over_http(&self, http: &Http, address: &str, number: usize) -> Result<(), String> {
        let answer = http.get(&format!("{address}/get?key={}", Self::key(number))).await?;
        self.check(number, &answer.body).await.map_err(|why| format!("{} from {address}: {why}", answer.status))
    }

    /// Checks that the value and version match byte for byte.
    async fn check(&self, number: usize, answer: &[u8]) -> Result<(), String> {
        let begin = [br#"{"found":true,"value":"#, &self.value(number)[..], br#","node":""#].concat();
        let version = format!(r#""version":"{}"}}"#, self.versions.lock().await[number]);
        if answer.starts_with(&begin) && answer.ends_with(version.as_bytes()) {
            return Ok(());
        }

        let end = String::from_utf8_lossy(&answer[answer.len().saturating_sub(120)..]).into_owned();
        Err(format!("{}: …{end}, expected {version}", Self::key(number)))
    }

    fn take(&self, next: &AtomicUsize) -> Option<usize> {
        Some(next.fetch_add(1, Ordering::Relaxed)).filter(|number| *number < self.count)
    }
}
