//! Checks that resident memory stays within 1.2 times the cache's memory limit, for any value size and under sustained
//! turnover.
//!
//! This is a separate binary, so that no other test's memory is measured.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::executor::block_on;
use nats_ring::cache::{CacheConfig, CacheService};
use nats_ring::internals::cache::MAX_VALUE_BYTES;
use nats_ring::internals::service::{Gate, Validity};
use nats_ring::service::{Form, Grant, Request, Service};
use nats_ring::types::{BootClock, Clock, Epoch, FencingToken, Generation, Incarnation, NodeName, PartitionId};
use tikv_jemalloc_ctl::{Access, Name};
use tikv_jemallocator::Jemalloc;
use uuid::Uuid;

// The same allocator as the binary. Measured peak over all phases, as a multiple of the limit: 1.16 as configured, 1.86
// with jemalloc's defaults, 1.75 with glibc and 2.1 with mimalloc. Without the compacted log, all of them reach 1.6 to
// 2.1.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

const BOUND_BYTES: u64 = 128 * 1024 * 1024;
const PARTITIONS: u16 = 22;
const THREADS: u64 = 4;
/// Each phase writes this multiple of the memory limit.
const TURNOVERS: u64 = 2;

fn resident_bytes() -> u64 {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
    let pages: u64 = statm.split(' ').nth(1).unwrap().parse().unwrap();
    pages * rustix::param::page_size() as u64
}

fn grant(partition: u16) -> Grant {
    let token = FencingToken {
        ring: Uuid::from_u128(1),
        generation: Generation::new(1),
        epoch: Epoch::new(1),
        incarnation: Incarnation { start: 1, id: Uuid::from_u128(2) },
    };

    Grant::new(PartitionId::new(partition), token, Validity::new(Gate::closed(Arc::new(BootClock))))
}

fn request(operation: &str, key: &str, payload: String) -> Request {
    Request {
        operation: operation.to_owned(),
        key: Bytes::copy_from_slice(key.as_bytes()),
        payload: Bytes::from(payload),
        form: Form::Plain,
        remaining: Duration::from_secs(1),
        once: None,
    }
}

/// Stores an entry and reads it, so that it passes through both queues of the eviction policy.
fn set_and_get(cache: &CacheService, grants: &[Grant], number: u64, value_len: usize, ttl: bool) {
    let key = format!("key:{number}");
    let ttl = if ttl { ",\"ttl\":3600" } else { "" };
    let payload = format!("{{\"key\":\"{key}\",\"value\":\"{}\"{ttl}}}", "v".repeat(value_len - 2));
    let partition = (number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40) % u64::from(PARTITIONS);
    let grant = &grants[partition as usize];

    block_on(cache.handle(grant, request("set", &key, payload))).unwrap();
    block_on(cache.handle(grant, request("get", &key, String::new()))).unwrap();
}

/// Writes several times the memory limit from several threads, and returns the peak resident memory. `length` maps an
/// entry's number to its value size.
fn fill(cache: &CacheService, grants: &[Grant], from: u64, length: fn(u64) -> usize, ttl: bool) -> u64 {
    let peak = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            let peak = &peak;
            scope.spawn(move || {
                let mut written = 0;
                let mut number = from + thread;
                while written < BOUND_BYTES * TURNOVERS / THREADS {
                    let length = length(number);
                    set_and_get(cache, grants, number, length, ttl);

                    // A lower bound on the entry's accounted size.
                    written += length as u64 + 192;
                    number += THREADS;

                    if number % 256 == thread {
                        // Stands in for the node's periodic sweep.
                        cache.sweep(BootClock.now(), 1000);
                        peak.fetch_max(resident_bytes(), Ordering::Relaxed);
                    }
                }
            });
        }
    });

    peak.into_inner()
}

#[test]
fn resident_memory_stays_within_1_2_times_the_bound_over_values_of_all_sizes() {
    nats_ring::cli::configure_allocator();
    let node = NodeName::new("node-1").unwrap();
    let config = CacheConfig { memory_bytes: BOUND_BYTES, max_value_bytes: MAX_VALUE_BYTES, node };
    let cache = CacheService::new(config, Arc::new(BootClock));
    let grants: Vec<_> = (0..PARTITIONS).map(grant).collect();

    block_on(cache.on_own(&grants)).unwrap();
    let baseline = resident_bytes();
    type Phase = (&'static str, fn(u64) -> usize, bool);

    let phases: [Phase; 6] = [
        ("100 B", |_| 100, false),
        ("64 KiB", |_| 64 * 1024, false),
        ("1 KiB", |_| 1024, false),
        ("100 B with a ttl", |_| 100, true),
        ("mixed", |number| [100, 1024, 300, 64 * 1024, 5000][(number % 5) as usize], false),
        ("1 KiB again", |_| 1024, true),
    ];

    for (number, (name, length, ttl)) in phases.into_iter().enumerate() {
        let peak = fill(&cache, &grants, number as u64 * 1_000_000_000, length, ttl);
        let stats = cache.stats();
        let resident = peak - baseline;
        let factor = resident as f64 / BOUND_BYTES as f64;
        let held = (stats.entries, stats.bytes);

        eprintln!("{name}: {held:?} entries and bytes, at most {resident} bytes resident, {factor:.3} x bound");
        assert!(stats.bytes <= BOUND_BYTES, "{name}: entries of {} bytes", stats.bytes);
        assert!(stats.bytes > BOUND_BYTES * 8 / 10, "{name}: the bound is not used: {} bytes", stats.bytes);
        assert!(factor <= 1.2, "{name}: resident {resident} bytes, {factor:.3} times the bound");
    }
}

#[test]
fn jemalloc_accepts_the_decay_options() {
    nats_ring::cli::configure_allocator();

    for option in [c"arenas.dirty_decay_ms", c"arenas.muzzy_decay_ms"] {
        // SAFETY: both options are of the type `ssize_t`, and reading them has no effect.
        #[allow(unsafe_code)]
        let name = unsafe { Name::<isize>::from_c_str(option) }.unwrap();

        assert_eq!(name.read().unwrap(), 0, "{option:?}");
    }
}
