//! Slows links down, and loads them with large values.

use std::sync::Arc;
use std::time::Duration;

use nats_ring::testing::LinkShape;
use nats_ring::types::Consistency;

use super::{End, World};
use crate::generator::FaultClass;
use crate::history::{Asked, ProcessId};
use crate::link_faults::LARGE_KEYS;
use crate::load::{self, Wanted};

/// ID of the first client that stores large values.
const FIRST_CLIENT: usize = 2000;
const WRITES_PER_CLIENT: usize = 4;
/// Leases until a ring serves all keys again after one node has become slow.
const RECOVERY_LEASES: u32 = 5;

pub(super) fn shape(world: &World, who: usize, outbound: LinkShape, inbound: LinkShape, lasts: Duration) {
    let Some(process) = world.pick(who, |_| true) else { return };
    set_shape(world, process, outbound, inbound);
    world.later(lasts, End::Unshape(process));

    if world.scenario.fault_class == FaultClass::OneDistantNode {
        let now = world.witness.now();
        world.state().recovered = now + world.scenario.timing.lease * RECOVERY_LEASES..now + lasts;
    }
}

pub(super) fn unshape(world: &World, process: ProcessId) {
    if world.with(process, |member| member.is_shaped) == Some(true) {
        set_shape(world, process, LinkShape::default(), LinkShape::default());
    }
}

fn set_shape(world: &World, process: ProcessId, outbound: LinkShape, inbound: LinkShape) {
    let is_shaped = [outbound, inbound] != [LinkShape::default(); 2];
    let found = world.with(process, |member| {
        member.is_shaped = is_shaped;
        member.service.of.node.clone()
    });
    let Some(node) = found else { return };
    world.ring.set_link_shape(node.as_str(), outbound, inbound);

    let drained_at = world.witness.now() + world.ring.link_round_trip(node.as_str());
    let mut state = world.state();
    state.told_by = state.told_by.max(drained_at);
    drop(state);

    // Saturation is no fault, so it excuses nothing.
    if world.scenario.fault_class != FaultClass::Saturated {
        world.witness.ask(|judge| judge.set_slow_until(&node, if is_shaped { Duration::MAX } else { drained_at }));
    }
}

/// Starts clients that each store a few large values through one node after another, and read the last one back.
pub(super) fn store_large_values(world: &Arc<World>, clients: usize, bytes: usize, level: Consistency) {
    for client in 0..clients {
        let world = Arc::clone(world);
        tokio::spawn(async move {
            let key = world.keys.len() - 1 - client % LARGE_KEYS;
            let level = world.scenario.copying.and(Some(level));
            let writes = (0..WRITES_PER_CLIENT).map(|_| world.figures.next_write(None));

            for (turn, asked) in writes.chain([Asked::Get]).enumerate() {
                let wanted = Wanted { key, asked, level, padded_bytes: bytes };
                load::request(&world, FIRST_CLIENT + client, wanted, Some(client + turn)).await;
            }
        });
    }
}
