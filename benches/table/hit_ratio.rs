//! Prints a table comparing the hit ratio of a node's cache with LRU, `moka` and the optimum.
//!
//! Each cache reads the same generated keys and stores its misses. The others get a capacity equal to the node's peak
//! entry count.
#![allow(clippy::print_stdout, clippy::unwrap_used)]

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::executor::block_on;
use nats_ring::cache::{CacheConfig, CacheService};
use nats_ring::internals::service::{Gate, Validity};
use nats_ring::internals::types::ManualClock;
use nats_ring::service::{Form, Grant, Request, Service};
use nats_ring::types::{
    Epoch, FencingToken, Generation, Incarnation, KeyHash, NodeName, PartitionCount, Process, RandomSource, Time,
};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand_distr::{Distribution, Zipf};
use uuid::Uuid;

const REQUESTS: u64 = 1_000_000;
const KEYS: u64 = 500_000;
const MEMORY_BYTES: u64 = 6 << 20;

fn main() {
    let scanning = |(at, key): (u64, u64)| if at / 50_000 % 4 == 3 { KEYS + at } else { key };
    let shifting = |(at, key): (u64, u64)| key + at / 200_000 * KEYS;
    let loads: [(&str, Vec<u64>); 5] = [
        ("Zipf 0.8", zipf(0.8).collect()),
        ("Zipf 1.0", zipf(1.0).collect()),
        ("Zipf 1.0, a quarter of the time a scan", (0..).zip(zipf(1.0)).map(scanning).collect()),
        ("Zipf 1.0, other keys every 200,000 reads", (0..).zip(zipf(1.0)).map(shifting).collect()),
        ("a loop over 40,000 keys", (0..REQUESTS).map(|at| at % 40_000).collect()),
    ];

    println!("| load | entries | nats-ring | LRU | moka | optimum |\n|---|---|---|---|---|---|");

    for (name, keys) in loads {
        let (hits, entries) = node(&keys);
        let all = [hits, by_rank(&keys, entries, 0..), moka(&keys, entries), optimum(&keys, entries)];
        let shares = all.map(|hits| format!("{:.1} %", 100.0 * hits as f64 / REQUESTS as f64));

        println!("| {name} | {entries} | {} |", shares.join(" | "));
    }
}

fn zipf(exponent: f64) -> impl Iterator<Item = u64> {
    let ranks = Zipf::new(KEYS as f64, exponent).unwrap().sample_iter(SmallRng::seed_from_u64(1));
    ranks.map(|rank| rank as u64).take(REQUESTS as usize)
}

/// Returns the node's hits and peak entry count.
fn node(keys: &[u64]) -> (u64, u64) {
    let clock = Arc::new(ManualClock::default());
    let partitions = PartitionCount::DEFAULT;
    let config = CacheConfig { memory_bytes: MEMORY_BYTES, max_value_bytes: 1024, node: NodeName::new("n").unwrap() };
    let cache = CacheService::new_in(config, clock.clone(), Process::real(), RandomSource::seeded(1));
    let incarnation = Incarnation { start: 1, id: Uuid::nil() };
    let token = FencingToken { ring: Uuid::nil(), generation: Generation::new(1), epoch: Epoch::new(1), incarnation };
    let validity = Validity::new(Gate::closed(clock));
    let grants: Vec<_> = partitions.ids().map(|id| Grant::new(id, token.clone(), validity.clone())).collect();

    block_on(cache.on_own(&grants)).unwrap();
    let ask = |operation: &str, key: u64, payload: Bytes| {
        let operation = operation.to_owned();
        let key = Bytes::from(format!("{key:020}"));
        let grant = &grants[KeyHash::default().partition(&key, partitions).index()];
        let request =
            Request { operation, key, payload, form: Form::Plain, remaining: Duration::from_secs(1), once: None };

        block_on(cache.handle(grant, request)).unwrap()
    };

    let value = Bytes::from(format!(r#"{{"value":"{}"}}"#, "v".repeat(98)));
    let mut entries = 0;
    for some in keys.chunks(5000) {
        for key in some {
            if memchr::memmem::find(&ask("get", *key, Bytes::new()), b"vvvv").is_none() {
                ask("set", *key, value.clone());
            }
        }

        cache.sweep(Time::ZERO, 1000);
        entries = entries.max(cache.stats().entries);
    }

    (cache.stats().hits, entries)
}

/// Hits of a cache that assigns the next rank to each key read and evicts the lowest rank. Increasing ranks give LRU.
fn by_rank(keys: &[u64], entries: u64, ranks: impl Iterator<Item = usize>) -> u64 {
    let mut rank_of = HashMap::new();
    let mut order = BTreeSet::new();
    let mut hits = 0;

    for (key, rank) in keys.iter().zip(ranks) {
        if let Some(before) = rank_of.insert(key, rank) {
            order.remove(&(before, key));
            hits += 1;
        }

        order.insert((rank, key));

        if order.len() as u64 > entries {
            rank_of.remove(order.pop_first().unwrap().1);
        }
    }

    hits
}

/// Hits of the optimal policy, which evicts the key whose next read is furthest away.
fn optimum(keys: &[u64], entries: u64) -> u64 {
    let mut next_read = HashMap::new();
    let ranks: Vec<usize> =
        keys.iter().rev().zip(1..).map(|(key, from_end)| next_read.insert(key, from_end).unwrap_or(0)).collect();
    by_rank(keys, entries, ranks.into_iter().rev())
}

fn moka(keys: &[u64], entries: u64) -> u64 {
    let cache = moka::sync::Cache::new(entries);
    keys.iter().filter(|key| !cache.entry(**key).or_insert(()).is_fresh()).count() as u64
}
