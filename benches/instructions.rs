//! Counts instructions per request with callgrind, and fails if they differ from the recorded baselines.
//!
//! Run with `make bench-check`. The ring is in memory on a simulated clock, so the work is deterministic and excludes
//! NATS and the kernel.
#![allow(missing_docs, clippy::unwrap_used, clippy::expect_used, clippy::print_stdout)]

use std::process::Command;
use std::sync::Arc;

use bytes::Bytes;
use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Limits};
use nats_ring::testing::TestRing;
use nats_ring::types::{Consistency, NodeName};
use tokio::runtime::{Builder, Runtime};

const REQUESTS: usize = 2000;
/// The compiler used for the baselines. With it, counts must be within [`TIGHT`] in either direction; otherwise only an
/// increase of a third fails.
const COMPILER: &str = "rustc 1.100.";
const TIGHT: f64 = 0.05;

struct Case {
    name: &'static str,
    nodes: usize,
    writes: Option<Consistency>,
    instructions: f64,
}

const CASES: [Case; 4] = [
    Case { name: "get at the owner", nodes: 1, writes: None, instructions: 7_870.0 },
    Case { name: "set at the owner, one copy", nodes: 1, writes: Some(Consistency::Eventual), instructions: 12_300.0 },
    Case { name: "routed get", nodes: 3, writes: None, instructions: 43_340.0 },
    Case { name: "routed set at quorum", nodes: 3, writes: Some(Consistency::Quorum), instructions: 178_250.0 },
];

fn main() {
    if let Some(case) = CASES.iter().find(|case| std::env::args().any(|argument| argument == case.name)) {
        return run(case);
    }

    let compiler = Command::new("rustc").arg("--version").output().unwrap().stdout;
    let is_alike = compiler.starts_with(COMPILER.as_bytes()) && cfg!(all(target_arch = "x86_64", debug_assertions));
    let allowed = if is_alike { 1.0 - TIGHT..1.0 + TIGHT } else { 0.0..4.0 / 3.0 };
    let mut all_hold = true;

    for case in &CASES {
        let Some(counted) = count(case) else {
            assert!(std::env::var_os("NATS_RING_REQUIRE_VALGRIND").is_none(), "valgrind is required, and missing");
            return println!("**** SKIPPED: instructions are counted by valgrind, which is not installed ****");
        };

        let ratio = counted / case.instructions;
        println!(
            "{:28} {counted:7.0} instructions, {ratio:.3} of what is written down; allowed {allowed:.2?}",
            case.name
        );

        all_hold &= allowed.contains(&ratio);
    }

    assert!(all_hold, "if that was meant, write the new counts into benches/instructions.rs");
}

/// Instructions per request, or `None` if valgrind is missing.
fn count(case: &Case) -> Option<f64> {
    let folder = tempfile::tempdir().unwrap();
    let mut callgrind = Command::new("valgrind");
    callgrind.args(["--tool=callgrind", "--toggle-collect=instructions::counted", "--callgrind-out-file=counts"]);

    let ended = callgrind.arg(std::env::current_exe().unwrap()).arg(case.name).current_dir(&folder).output().ok()?;
    assert!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));

    let counts = std::fs::read_to_string(folder.path().join("counts")).unwrap();
    let total: f64 = counts.lines().find_map(|line| line.strip_prefix("totals: ")).unwrap().parse().unwrap();
    assert!(total > 0.0, "callgrind did not find the function that is counted");

    Some(total / REQUESTS as f64)
}

fn run(case: &Case) {
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let _within = runtime.enter();
    let ring = TestRing::builder().partitions(12).build();
    let limits = Limits::default();

    let join = |number| {
        let node = NodeName::new(format!("node-{number}")).unwrap();
        let config = CacheConfig { memory_bytes: 1 << 28, max_value_bytes: limits.max_value_bytes, node: node.clone() };
        let cache = CacheService::new_in(config, ring.clock(), ring.process(), ring.fork_rng());

        runtime.block_on(ring.add_node(node.as_str(), Arc::new(cache)))
    };

    let nodes: Vec<_> = (0..case.nodes).map(join).collect();
    runtime.block_on(ring.settled());

    let keys = (0..).map(|number| Bytes::from(format!("key-{number}")));
    let keys: Vec<_> = keys.filter(|key| nodes[0].owns_key(key) == (case.nodes == 1)).take(REQUESTS).collect();
    let cache = CacheClient::new(Arc::new(nodes[0].clone()), limits).with_consistency(case.writes.unwrap_or_default());

    runtime.block_on(ask(&cache, &keys, true));
    counted(&runtime, &cache, &keys, case.writes.is_some());
}

#[inline(never)]
fn counted(runtime: &Runtime, cache: &CacheClient, keys: &[Bytes], writes: bool) {
    runtime.block_on(ask(cache, keys, writes));
}

async fn ask(cache: &CacheClient, keys: &[Bytes], writes: bool) {
    let value = Bytes::from(format!("\"{}\"", "v".repeat(98)));
    for key in keys {
        if writes {
            cache.set(key.clone(), value.clone(), None).await.unwrap();
        } else {
            assert!(cache.get(key.clone()).await.unwrap().found.is_some());
        }
    }
}
