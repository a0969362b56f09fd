//! Makes each node consider random peers degraded until all faults heal. This may affect balance, but nothing else.

use std::collections::BTreeSet;
use std::time::Duration;

use nats_ring::Ring;
use nats_ring::types::RandomSource;

use crate::generator::{FaultClass, Scenario};

const CHANGES_EVERY: Duration = Duration::from_millis(700);

/// Skips seeds recorded as evidence elsewhere, and runs without faults.
pub(super) fn now_and_then(scenario: &Scenario, ring: &Ring, elapsed: Duration) {
    if scenario.seed < 500
        || scenario.seed % 15 != 11
        || matches!(scenario.fault_class, FaultClass::Planned | FaultClass::Saturated)
    {
        return;
    }

    let rounds = scenario.heals_at.saturating_sub(elapsed).as_millis() / CHANGES_EVERY.as_millis();
    let own: u64 = ring.name().as_str().bytes().map(u64::from).sum();
    let ring = ring.downgrade();
    let chance = RandomSource::seeded(scenario.seed ^ own);

    tokio::spawn(async move {
        for left in (0..rounds).rev() {
            tokio::time::sleep(CHANGES_EVERY).await;
            let Some(ring) = ring.upgrade() else { return };

            let mut degraded = BTreeSet::new();
            for member in ring.status().members {
                if left > 0 && chance.hits(0.3) {
                    degraded.insert(member.node);
                }
            }

            ring.treat_as_degraded(degraded);
        }
    });
}
