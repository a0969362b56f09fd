//! The simulated store: compare-and-set writes, and watches with a separate delay per key.
//!
//! A write may be lost, be applied without an acknowledgement, or be applied long after its timeout if its expected
//! revision still matches. Watches preserve order within a key but not across keys, and may skip superseded records.

use std::collections::BTreeMap;

use rand::RngExt;

use super::checker::Checked;
use super::{MS, World, WorldEvent};
use crate::coord::Update;
use crate::coord::{CasError, Claim, Key, Lease, Record, Revision, WatchScope};
use crate::ring::io::{Input, OpId};
use crate::types::guard::{self, Guard};
use crate::types::{NodeName, PartitionId};

/// The records, and when they were written.
#[derive(Debug, Default)]
pub(super) struct WorldStore {
    pub(super) last: u64,
    pub(super) records: BTreeMap<Key, (Revision, Record)>,
    pub(super) written: BTreeMap<Key, u64>,
    /// Start and end of the last outage that lasted more than half a lease.
    pub(super) outage: Option<(u64, u64)>,
}

impl WorldStore {
    pub(super) fn claim(&self, partition: PartitionId) -> Option<&Claim> {
        match &self.records.get(&Key::Own(partition))?.1 {
            Record::Own(claim) => Some(claim),
            _ => None,
        }
    }

    pub(super) fn lease(&self, node: &NodeName) -> Option<&Lease> {
        match &self.records.get(&Key::Lease(node.clone()))?.1 {
            Record::Lease(lease) => Some(lease),
            _ => None,
        }
    }

    fn snapshot(&self, wanted: impl Fn(&Key) -> bool) -> Vec<Update> {
        let mut updates: Vec<Update> = self
            .records
            .iter()
            .filter(|(key, _)| wanted(key))
            .map(|(key, (revision, record))| Update { key: key.clone(), revision: *revision, record: record.clone() })
            .collect();

        updates.sort_by_key(|update| update.revision);
        updates
    }
}

/// A write in flight to the store.
#[derive(Debug, Clone)]
pub(super) struct WorldWrite {
    pub(super) process: usize,
    pub(super) session: u32,
    pub(super) op: OpId,
    pub(super) key: Key,
    pub(super) expected: Revision,
    pub(super) record: Record,
    /// The response deadline. `None` if the writer has been given a timeout instead.
    pub(super) respond_by: Option<u64>,
}

/// Whether a watch of `scope` follows `key`.
fn follows(scope: &WatchScope, key: &Key) -> bool {
    match (scope, key) {
        (WatchScope::Ring, key) => !matches!(key, Key::Lease(_)),
        (WatchScope::Routes, key) => matches!(key, Key::Meta | Key::Own(_)),
        (WatchScope::Members, key) => matches!(key, Key::Member(_)),
        (WatchScope::AllLeases, key) => matches!(key, Key::Lease(_)),
        (WatchScope::Leases(names), Key::Lease(node)) => names.contains(node),
        (WatchScope::Leases(_), _) => false,
    }
}

/// The index of a key's watch delay in `WorldProcess::lags`.
fn lag_class(key: &Key) -> usize {
    match key {
        Key::Lease(_) => 0,
        Key::Plan => 1,
        Key::Own(_) => 2,
        _ => 3,
    }
}

fn checks_revision(key: &Key) -> bool {
    match key {
        Key::Own(_) => guard::holds(Guard::ClaimRevision),
        Key::Lease(_) => guard::holds(Guard::LeaseRevision),
        Key::Plan => guard::holds(Guard::PlanRevision),
        _ => true,
    }
}

fn unknown() -> Result<Revision, CasError> {
    Err(CasError::Unknown("no answer in time".to_owned()))
}

impl World {
    fn lag(&mut self, process: usize, lag_class: usize) -> u64 {
        let max_lag = if self.faulty { self.processes[process].lags[lag_class] } else { 5 * MS };
        self.rng.random_range(MS / 10..=max_lag)
    }

    fn respond(&mut self, write: &WorldWrite, at: u64, result: Result<Revision, CasError>) {
        let WorldWrite { process, session, op, .. } = *write;
        self.schedule_at(at, WorldEvent::Deliver { process, session, input: Input::Cas { op, result } });
    }

    /// Sends a machine's write. `timeout` is in global time.
    pub(super) fn send_write(&mut self, mut write: WorldWrite, heartbeat: bool, timeout: u64) {
        let deadline = self.now + timeout;
        let linked = !self.nats_down && (heartbeat || self.processes[write.process].data_up);
        if !linked {
            if self.roll_percent(50) {
                let fails_at = self.now + self.rng.random_range(MS..=5 * MS);
                return self.respond(&write, fails_at, Err(CasError::NotSent("not connected".to_owned())));
            }

            return self.send_late(write, deadline, 30);
        }

        let fate = if self.faulty { self.rng.random_range(0..100) } else { 100 };
        if fate < self.fault_rates.unknown_outcome {
            return self.send_late(write, deadline, 60);
        }

        let response_lost = fate < 2 * self.fault_rates.unknown_outcome;
        if response_lost {
            self.respond(&write, deadline, unknown());
        }

        write.respond_by = (!response_lost).then_some(deadline);
        let delay = self.rng.random_range(MS / 10..=self.fault_rates.max_latency);
        self.schedule_in(delay, WorldEvent::Arrive(Box::new(write)));
    }

    /// Times the write out. With probability `percent` it still arrives later.
    fn send_late(&mut self, mut write: WorldWrite, deadline: u64, percent: u32) {
        self.respond(&write, deadline, unknown());

        if self.roll_percent(percent) {
            let late = deadline + self.rng.random_range(0..=3 * super::LEASE);
            write.respond_by = None;
            self.schedule_at(late, WorldEvent::Arrive(Box::new(write)));
        }
    }

    /// A write reaches the store.
    pub(super) fn arrive(&mut self, write: WorldWrite) -> Checked {
        if self.nats_down {
            if let Some(deadline) = write.respond_by {
                self.respond(&write, deadline.max(self.now), unknown());
            }

            if self.roll_percent(50) {
                let later = self.rng.random_range(MS..=super::LEASE);
                self.schedule_in(later, WorldEvent::Arrive(Box::new(WorldWrite { respond_by: None, ..write })));
            }

            return Ok(());
        }

        let current = self.kv.records.get(&write.key).map_or(Revision::NONE, |(revision, _)| *revision);
        let result = if current == write.expected || !checks_revision(&write.key) {
            Ok(self.write(&write)?)
        } else {
            Err(CasError::Conflict)
        };

        self.trace(|| {
            let by = write.process + 1;
            let key = write.key.text();
            format!("store: p{by} {key}@{} {} -> {result:?}", write.expected.0, brief(&write.record))
        });

        if let Some(deadline) = write.respond_by {
            let responds_at = self.now + self.rng.random_range(MS / 10..=self.fault_rates.max_latency);
            let result = if responds_at < deadline { result } else { unknown() };
            self.respond(&write, responds_at.min(deadline), result);
        }

        Ok(())
    }

    pub(super) fn write(&mut self, write: &WorldWrite) -> Result<Revision, String> {
        let key = &write.key;
        let record = &write.record;
        self.check_write(key, record)?;

        if let (Key::Own(partition), Record::Own(claim)) = (key, record) {
            self.record_claim(*partition, claim)?;
        }

        self.kv.last += 1;
        let revision = Revision(self.kv.last);
        self.kv.records.insert(key.clone(), (revision, record.clone()));
        self.kv.written.insert(key.clone(), self.now);

        if let Key::Own(partition) = key {
            self.check_replicas(*partition)?;
        }

        for process in 0..self.processes.len() {
            self.publish(process, Update { key: key.clone(), revision, record: record.clone() });
        }

        Ok(revision)
    }

    fn publish(&mut self, process: usize, update: Update) {
        let watcher = &self.processes[process];
        let lease = matches!(update.key, Key::Lease(_));
        let live = if lease { watcher.lease_live } else { watcher.ring_live };
        let scope = if lease { watcher.scope.as_ref() } else { Some(&WatchScope::Ring) };

        if watcher.machine.is_none() || !live || !scope.is_some_and(|scope| follows(scope, &update.key)) {
            return;
        }

        let session = watcher.session;
        let lag = self.lag(process, lag_class(&update.key));
        let watcher = &mut self.processes[process];
        let floor = if lease { watcher.lease_floor } else { watcher.ring_floor };
        let last = watcher.delivered.entry(update.key.clone()).or_default();
        let at = (self.now + lag).max(*last).max(floor);

        *last = at;
        self.schedule_at(at, WorldEvent::Change { process, session, update });
    }

    /// Delivers a watch update. A superseded record may be skipped, because the bucket keeps only one record per key.
    pub(super) fn change(&mut self, process: usize, session: u32, update: Update) -> Checked {
        let watcher = &self.processes[process];
        let lease = matches!(update.key, Key::Lease(_));
        let live = if lease { watcher.lease_live } else { watcher.ring_live };
        let overtaken = self.kv.records.get(&update.key).is_some_and(|(revision, _)| *revision > update.revision);

        if overtaken && live && self.faulty && self.roll_percent(30) {
            return Ok(());
        }

        let input = if lease { Input::LeaseChange(update) } else { Input::RingChange(update) };
        self.deliver(process, session, input)
    }

    /// Starts the ring watch: an atomic snapshot, followed by changes.
    pub(super) fn ring_watch(&mut self, process: usize, session: u32) {
        if self.processes[process].session != session || !self.is_linked(process) {
            return;
        }

        let at = self.now + self.lag(process, 3);
        let updates = self.kv.snapshot(|key| follows(&WatchScope::Ring, key));
        let watcher = &mut self.processes[process];

        watcher.ring_live = true;
        watcher.ring_floor = at;
        self.schedule_at(at, WorldEvent::Deliver { process, session, input: Input::RingSnapshot(updates) });
    }

    /// Starts the lease watch.
    pub(super) fn lease_watch(&mut self, process: usize, session: u32, watch: u32) {
        let watcher = &self.processes[process];
        if watcher.session != session || watcher.lease_watch != watch || !self.is_linked(process) {
            return;
        }

        let Some(scope) = watcher.scope.clone() else { return };

        let at = self.now + self.lag(process, 0);
        let leases = self.kv.snapshot(|key| follows(&scope, key));
        let watcher = &mut self.processes[process];

        watcher.lease_live = true;
        watcher.lease_floor = at;
        let all = scope == WatchScope::AllLeases;
        self.schedule_at(at, WorldEvent::Deliver { process, session, input: Input::LeaseSnapshot { all, leases } });
    }
}

/// A one-line summary of a record.
pub(in super::super) fn brief(record: &Record) -> String {
    match record {
        Record::Lease(lease) => format!("#{} beat {} {:?}", lease.incarnation.start, lease.beat, lease.state),
        Record::Own(claim) => {
            let set: Vec<String> = claim.replicas.iter().map(ToString::to_string).collect();
            let set = if set.len() > 1 { format!(" [{}]", set.join(" ")) } else { String::new() };
            format!("{} e{} {:?}{set}", claim.owner, claim.epoch, claim.state)
        }
        Record::Member(member) => format!("#{} {:?} not {:?}", member.incarnation.start, member.state, member.excluded),
        Record::Plan(plan) => {
            let owners: Vec<String> =
                plan.rows.iter().map(|row| row.first().map_or("-".to_owned(), ToString::to_string)).collect();
            format!("v{} by {} gone {:?} rows {}", plan.version, plan.author, plan.gone, owners.join(" "))
        }
        other => format!("{other:?}"),
    }
}
