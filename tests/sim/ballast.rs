//! Puts the rings of some seeds under memory pressure while their faults are active.
//!
//! Their nodes have unequal memory, and large entries fill the smaller ones until shortly before the faults heal. The
//! workload's entries may then be evicted, so they may be missing but never stale. `memory` checks what must be kept.

use std::sync::Arc;
use std::time::Duration;

use rand::rngs::SmallRng;

use crate::generator::{Scenario, one_of};
use crate::world::World;

/// Earlier seeds have ample memory, so that the recorded ones replay unchanged.
pub(crate) const FIRST_SEED: u64 = 7_000_000_000;
const MEMORY_BYTES: [u64; 4] = [300_000, 600_000, 600_000, 256 << 20];
const VALUE_BYTES: usize = 8000;
const INTERVAL: Duration = Duration::from_millis(40);
pub(crate) const TTL: Duration = Duration::from_secs(5);

pub(crate) fn adapt(rng: &mut SmallRng, scenario: &mut Scenario) {
    for node in &mut scenario.nodes {
        node.memory_bytes = one_of(rng, &MEMORY_BYTES);
    }
}

/// Stores the large entries. The last of them expires when the faults heal.
pub(crate) async fn run(world: Arc<World>) {
    let count = (world.scenario.heals_at - TTL).as_millis() / INTERVAL.as_millis();
    let value = "x".repeat(VALUE_BYTES);

    for number in 0..count {
        let body = format!(r#"{{"key":"ballast-{number}","value":"{value}","ttl":"{}s"}}"#, TTL.as_secs());

        // The response does not matter.
        let _ =
            tokio::join!(tokio::time::timeout(INTERVAL, world.ring.plain("set", body)), world.ring.advance(INTERVAL));
    }
}
