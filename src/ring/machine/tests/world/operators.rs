//! Simulated operators, which pause, cordon and pin at random times and sometimes write a malformed config.

use rand::RngExt;

use super::checker::Checked;
use super::faults::Fault;
use super::store::WorldWrite;
use super::{World, WorldEvent};
use crate::coord::{Key, OnLoss, Record, Revision, RingConfig};
use crate::ring::io::OpId;
use crate::types::{Factor, NodeName};

impl World {
    pub(super) fn schedule_config_changes(&mut self) {
        if self.roll_percent(60) {
            return;
        }

        for _ in 0..self.rng.random_range(1..=4) {
            let at = self.rng.random_range(0..self.fault_rates.fault_duration);
            self.schedule_at(at, WorldEvent::Fault(Fault::Reconfigure));
        }
    }

    /// Writes a random config.
    pub(super) fn write_random_config(&mut self) -> Checked {
        if self.roll_percent(10) {
            return self.write_config(Err("malformed".to_owned()));
        }

        let mut config = RingConfig::default();
        config.paused = self.roll_percent(40);

        let names: Vec<NodeName> = self.processes.iter().map(|process| process.name.clone()).collect();
        config.cordoned = names.iter().filter(|_| self.roll_percent(25)).cloned().collect();

        for partition in self.partitions.ids() {
            if self.roll_percent(20) {
                let node = self.rng.random_range(0..names.len());
                config.pins.insert(partition, names[node].clone());
            }
        }

        if self.replicates {
            config.replicas = Factor::new(self.rng.random_range(1..=4)).ok();
            config.on_loss = if self.roll_percent(30) { OnLoss::Wait } else { OnLoss::Accept };
        }

        self.write_config(Ok(config))
    }

    /// On healing, resets the config in half of the simulations.
    pub(super) fn heal_config(&mut self) -> Checked {
        let configured = self.kv.records.contains_key(&Key::Config);
        if configured && self.roll_percent(50) {
            return self.write_config(Ok(RingConfig::default()));
        }

        // With `OnLoss::Wait`, a lost partition would never settle.
        match self.current_config() {
            Some(mut config) if config.on_loss == OnLoss::Wait => {
                config.on_loss = OnLoss::Accept;
                self.write_config(Ok(config))
            }
            None if self.replicates => self.write_config(Ok(RingConfig::default())),
            _ => Ok(()),
        }
    }

    fn write_config(&mut self, config: Result<RingConfig, String>) -> Checked {
        self.trace(|| format!("operators: {config:?}"));
        let key = Key::Config;
        let record = Record::Config(config);
        let expected = Revision::NONE;

        self.write(&WorldWrite { process: 0, session: 0, op: OpId(0), key, expected, record, respond_by: None })
            .map(drop)
    }

    /// The current config, or `None` if it is malformed.
    pub(super) fn current_config(&self) -> Option<RingConfig> {
        match self.kv.records.get(&Key::Config) {
            Some((_, Record::Config(config))) => config.clone().ok(),
            _ => Some(RingConfig::default()),
        }
    }

    /// Describes a partition whose owner differs from the plan.
    pub(super) fn unplanned(&self) -> Option<String> {
        let Some((_, Record::Plan(plan))) = self.kv.records.get(&Key::Plan) else { return None };

        let elsewhere = self.partitions.ids().find(|partition| {
            let owner = self.kv.claim(*partition).and_then(|claim| claim.holder()).map(|id| &id.node);
            plan.rows[partition.index()].first() != owner
        });

        elsewhere.map(|partition| format!("partition {partition} is not where the plan wants it: {:?}", plan.rows))
    }

    /// Describes an unsatisfied pin to a live node.
    pub(super) fn unmet_pin(&self) -> Option<String> {
        let pins = self.current_config()?.pins;
        let unmet = pins.iter().find(|(partition, node)| {
            let pinned = self.processes.iter().find(|process| process.machine.is_some() && process.name == **node);
            pinned.is_some_and(|process| process.executes(**partition, self.now).is_none())
        });

        unmet.map(|(partition, node)| format!("partition {partition} is pinned to {node} and not there"))
    }
}
