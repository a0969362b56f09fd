//! The requests of a run, and a ledger of the values that each key may have.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use nats_ring::types::Consistency;

use super::scenario::{Fill, Scenario, Traffic};
use super::world::World;
use crate::values;

const VALUE_BYTES: usize = 4000;
/// What an entry counts against a node's memory: its key, its value and the overhead.
pub(super) const ENTRY_BYTES: u64 = 9 + VALUE_BYTES as u64 + 115;
/// What the record of a write's request ID counts, for a minute, on every node that holds its partition.
pub(super) const REQUEST_ID_BYTES: u64 = 144;
const OVERFILL_PERCENT: u64 = 130;
/// Requests come in bursts, so that several overlap with one message of a copy.
const BURST_INTERVAL: Duration = Duration::from_millis(200);
const BURST_REQUESTS: usize = 4;
/// Deletes are limited to every nth key, so that the memory pressure remains.
const DELETED_EVERY: usize = 8;

/// The values that a key may have. Eviction can always leave it with none.
#[derive(Default)]
struct KeyHistory {
    /// `None` before the first write, and after a delete.
    acknowledged: Option<u64>,
    /// Writes with an unknown outcome.
    possible: Vec<u64>,
}

pub(super) struct Ledger {
    keys: RefCell<Vec<KeyHistory>>,
    /// The keys for which a delete was ever sent.
    pub(super) deleted: RefCell<BTreeSet<usize>>,
    last_value: Cell<u64>,
    pub(super) writes: Cell<u64>,
}

/// The number of keys that the scenario's fill writes.
pub(super) fn key_count(scenario: &Scenario) -> usize {
    let percent = if let Fill::Percent(percent) = scenario.fill { percent } else { OVERFILL_PERCENT };
    let bytes = scenario.nodes as u64 * scenario.memory_bytes * percent / 100;

    (bytes / u64::from(scenario.replicas) / ENTRY_BYTES) as usize
}

impl Ledger {
    pub(super) fn new(keys: usize) -> Self {
        let keys = RefCell::new((0..keys).map(|_| KeyHistory::default()).collect());
        Self { keys, deleted: RefCell::default(), last_value: Cell::new(values::FIRST_TRACEABLE), writes: Cell::new(0) }
    }

    pub(super) fn allows(&self, number: usize, value: &[u8]) -> bool {
        let history = &self.keys.borrow()[number];
        let value = values::decode(value);

        history.acknowledged == Some(value) || history.possible.contains(&value)
    }

    pub(super) async fn fill(&self, world: &World) {
        for number in 0..world.keys.len() {
            self.set(world, number).await;

            // Eviction goes by the time of the write.
            if number % 16 == 0 {
                world.ring.advance(Duration::from_millis(10)).await;
            }
        }

        if world.scenario.fill == Fill::FullOnce {
            for number in (0..world.keys.len()).filter(|number| number % 3 != 0) {
                self.delete(world, number).await;
            }
        }
    }

    /// Sends the scenario's traffic until `is_over`.
    pub(super) async fn run_traffic(&self, world: &World, is_over: &Cell<bool>) -> Result<(), String> {
        while world.scenario.traffic != Traffic::None && !is_over.get() {
            for _ in 0..BURST_REQUESTS {
                self.send_any(world).await?;
            }

            world.ring.advance(BURST_INTERVAL).await;
        }

        Ok(())
    }

    async fn send_any(&self, world: &World) -> Result<(), String> {
        let number = world.rng.number() as usize % world.keys.len();
        let deletable = number - number % DELETED_EVERY;

        match world.rng.number() % 3 {
            // Deleting a key that no node holds would only add a request ID, for which a full node evicts.
            0 if world.is_held(deletable) => self.delete(world, deletable).await,
            1 if world.scenario.traffic == Traffic::Writes => self.set(world, number).await,
            _ => return self.get(world, number).await,
        }

        Ok(())
    }

    async fn get(&self, world: &World, number: usize) -> Result<(), String> {
        let Some(client) = world.client(number) else { return Ok(()) };
        let reply = client.with_consistency(Consistency::Quorum).get(world.keys[number].0.clone()).await;

        match reply.ok().and_then(|reply| reply.found) {
            Some(entry) if !self.allows(number, &entry.value) => Err(format!("no read is stale: key {number}")),
            _ => Ok(()),
        }
    }

    async fn set(&self, world: &World, number: usize) {
        let Some(client) = world.client(number) else { return };
        let value = self.last_value.get() + 1;
        self.last_value.set(value);
        self.writes.update(|writes| writes + 1);

        let mut body = value.to_string().into_bytes();
        body.resize(VALUE_BYTES, b'0');

        let client = client.with_consistency(Consistency::Quorum);
        let result = client.set(world.keys[number].0.clone(), body.into(), None).await;

        let history = &mut self.keys.borrow_mut()[number];
        match result {
            Ok(_) => history.acknowledged = Some(value),
            Err(_) => history.possible.push(value),
        }
    }

    async fn delete(&self, world: &World, number: usize) {
        let Some(client) = world.client(number) else { return };
        self.deleted.borrow_mut().insert(number);
        self.writes.update(|writes| writes + 1);

        if client.with_consistency(Consistency::Quorum).delete(world.keys[number].0.clone()).await.is_ok() {
            self.keys.borrow_mut()[number].acknowledged = None;
        }
    }
}
