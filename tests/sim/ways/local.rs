//! Observes local commands and batches, which call the cache without passing through the wrapping service.
//!
//! They execute while their caller's future is polled, and no other task runs meanwhile. A read that the cache counts
//! during that poll, or an entry that changes, therefore shows a local execution. The service offers its local API only
//! during such an observation, so no execution goes unchecked. Start at `observe`.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use nats_ring::service::Grant;
use nats_ring::types::{PartitionId, Version};

use super::Way;
use crate::change_log::may_end;
use crate::history::{Answered, Term, What};
use crate::invariants::ensure;
use crate::service::Recorded;

const NEEDS_GRANT: &str = "a local execution has a grant";

/// A case of an acknowledged local write, counted to show that the seeds reach it.
#[derive(Debug, Clone, Copy)]
pub(super) enum LocalCase {
    WithRequestId,
    /// At `quorum` or `strong`, on a replicated partition.
    Replicated,
    /// Also replicated, and the node no longer owned the partition when the call returned.
    AfterOwnerChange,
}

/// The state of one process's observations.
#[derive(Default)]
pub(crate) struct LocalObserver(Mutex<ObserverState>);

#[derive(Default)]
struct ObserverState {
    /// The grants between `on_own` and `on_release`.
    grants: BTreeMap<PartitionId, Grant>,
    /// Set during an observation.
    before: Option<CacheState>,
    /// The writes of the current poll.
    writes: Vec<(Grant, Version)>,
}

/// The part of a cache's state that a call can change.
struct CacheState {
    way: Way,
    reads: u64,
    versions: BTreeMap<(PartitionId, Bytes), Option<Version>>,
}

impl LocalObserver {
    fn state(&self) -> MutexGuard<'_, ObserverState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn owned(&self, grants: &[Grant]) {
        self.state().grants.extend(grants.iter().map(|grant| (grant.partition, grant.clone())));
    }

    pub(crate) fn released(&self, grants: &[Grant]) {
        for grant in grants {
            self.state().grants.remove(&grant.partition);
        }
    }

    pub(crate) fn is_observing(&self) -> bool {
        self.state().before.is_some()
    }

    fn served_grant(&self, partition: PartitionId) -> Option<Grant> {
        self.state().grants.get(&partition).filter(|grant| grant.has_started() && !grant.is_revoked()).cloned()
    }
}

impl CacheState {
    fn read<'k>(service: &Recorded, way: Way, keys: impl Iterator<Item = &'k (PartitionId, Bytes)>) -> Self {
        let mut versions = BTreeMap::new();
        for (partition, key) in keys {
            let version = service.cache.local_entry(*partition, key).map(|(version, _)| version);
            versions.insert((*partition, key.clone()), version);
        }

        let stats = service.cache.stats();
        Self { way, reads: stats.hits + stats.misses, versions }
    }
}

/// What a call has executed locally.
pub(crate) struct LocalEffects {
    way: Way,
    /// Whether the call executed only locally, and returned without waiting.
    is_immediate: bool,
    writes: Vec<(Grant, Version)>,
}

/// Runs a call on these keys through the node of `service`, and checks its local executions.
pub(crate) async fn observe<T>(
    service: &Recorded,
    way: Way,
    keys: &[(PartitionId, Bytes)],
    call: impl Future<Output = T>,
) -> (T, LocalEffects) {
    let mut call = pin!(call);
    let mut effects = LocalEffects { way, is_immediate: true, writes: Vec::new() };

    let observed = poll_fn(|context| {
        let before = CacheState::read(service, way, keys.iter());
        service.local.state().before = Some(before);

        let polled = call.as_mut().poll(context);
        let has_executed = end_observation(service);

        effects.is_immediate &= has_executed && polled.is_ready();
        effects.writes.append(&mut service.local.state().writes);
        polled
    });

    let output = observed.await;
    (output, effects)
}

/// Ends the current observation, if there is one, and returns whether it has found an execution. The service calls this
/// before it uses the cache itself.
pub(crate) fn end_observation(service: &Recorded) -> bool {
    let Some(before) = service.local.state().before.take() else { return false };

    let after = CacheState::read(service, before.way, before.versions.keys());
    if after.reads == before.reads && after.versions == before.versions {
        return false;
    }

    record_executions(service, &before);
    record_writes(service, &before, &after);
    true
}

/// The count of reads names no partition, so this records an execution on each of the call's partitions that the node
/// serves. They share one gate.
fn record_executions(service: &Recorded, call: &CacheState) {
    let way = call.way;
    let partitions = call.versions.keys().map(|(partition, _)| *partition);
    let grants: Vec<Grant> = partitions.filter_map(|partition| service.local.served_grant(partition)).collect();
    service.witness.judge(|_, _| ensure(!grants.is_empty(), NEEDS_GRANT, || format!("{way:?} at {}", service.of)));

    for grant in &grants {
        service.check_execution(way, grant, None);
    }
}

/// Reports the last write of each key, in the order of the log. A delete leaves no version behind, and is reported with
/// that of the entry which it removed.
fn record_writes(service: &Recorded, before: &CacheState, after: &CacheState) {
    let mut writes = Vec::new();
    for (((partition, key), old), new) in before.versions.iter().zip(after.versions.values()) {
        if old != new
            && let Some(version) = new.or(*old)
        {
            writes.push((version, *partition, key, new.is_none()));
        }
    }

    writes.sort();

    for (version, partition, key, deletes) in writes {
        let grant = service.local.served_grant(partition);
        let describe = || format!("{} writes {version} of partition {partition}", service.of);
        service.witness.judge(|_, _| ensure(grant.is_some(), NEEDS_GRANT, describe));
        let Some(grant) = grant else { continue };

        service.witness.note(Some(service.process), || What::Wrote { partition, version });
        service.witness.ask(|judge| {
            if let Some(copies) = &mut judge.copies {
                copies.appended(partition, Term::from(&grant.token), version, (key.clone(), deletes, may_end(key)));
            }
        });

        service.local.state().writes.push((grant, version));
    }
}

impl LocalEffects {
    /// Checks the result of one command of the call. `is_firm` is set for `quorum` and `strong`.
    pub(crate) fn check_result(
        &self,
        service: &Recorded,
        partition: PartitionId,
        answered: Answered,
        is_firm: bool,
        has_request_id: bool,
    ) {
        let way = self.way;
        let has_failed = matches!(answered, Answered::Unknown | Answered::Refused | Answered::TooFew);
        if self.is_immediate && !has_failed {
            service.witness.judge(|judge, _| judge.gates.responds_at_once(&service.of, service.clock.now(), way));
        }

        let Answered::Stored(version) = answered else { return };

        for (grant, written) in self.writes.iter().filter(|(grant, _)| grant.partition == partition) {
            service.witness.ask(|judge| {
                judge.reached.add((way, LocalCase::WithRequestId), has_request_id.into());

                if is_firm && let Some(copies) = &mut judge.copies {
                    judge.reached.add((way, LocalCase::Replicated), 1);
                    judge.reached.add((way, LocalCase::AfterOwnerChange), grant.is_revoked().into());

                    if *written == version {
                        copies.committed(partition, Term::from(&grant.token), version);
                    }
                }
            });
        }
    }
}
