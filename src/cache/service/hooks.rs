//! The cache's implementation of the hooks that only built-in services have.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;

use super::cache_service::CacheService;
use super::refill::{self, RefillSender};
use crate::cache::engine::context::stale_for;
use crate::cache::engine::ttl::is_renewal_due;
use crate::cache::protocol::command::Command;
use crate::cache::protocol::native;
use crate::cache::storage::change::Effect;
use crate::cache::storage::prefetch::prefetch;
use crate::cache::storage::stats::add;
use crate::cache::storage::usage::UsageRecord;
use crate::service::{
    AppliedRefill, BoxError, ExecutedNow, FastPathHooks, Grant, MembershipHooks, MemoryHooks, MemoryUsage,
    PersistenceHooks, Refill, RefillPosition, ReplicaReadHooks, Request, ServiceError, Shortage, UpcomingKey,
};
use crate::types::{Consistency, NodeName, PartitionId, ServiceFacts, Version};

impl FastPathHooks for CacheService {
    fn execute_now(&self, grant: &Grant, request: &Request, response: &mut Vec<u8>) -> Option<ExecutedNow> {
        self.try_execute(grant, request, response).unwrap_or_else(|error| {
            add(&self.store.counters.failures, 1);
            Some(ExecutedNow::Finished(Err(error)))
        })
    }

    fn prefetch_keys(&self, keys: &mut dyn Iterator<Item = UpcomingKey<'_>>) {
        prefetch(keys.filter_map(|key| Some((self.store.partition(key.partition)?, key))));
    }

    fn prefetch_changes(&self, bodies: &mut dyn Iterator<Item = (PartitionId, &[u8])>) {
        self.prefetch_keys(&mut bodies.filter_map(|(partition, body)| {
            Some(UpcomingKey { partition, key: Effect::key_of_set(body)?, request_id: None })
        }));
    }

    fn local_api(&self) -> Option<&dyn std::any::Any> {
        Some(&self.executor)
    }
}

impl MembershipHooks for CacheService {
    fn facts(&self) -> ServiceFacts {
        ServiceFacts { stores: self.backing.facts(), ..ServiceFacts::default() }
    }

    fn set_peer_facts(&self, peers: &BTreeMap<NodeName, ServiceFacts>) {
        self.store.missing_stores.update(&self.backing.facts(), peers);
    }

    fn is_flushing(&self) -> bool {
        self.backing.releases.is_any_waiting()
    }
}

impl ReplicaReadHooks for CacheService {
    fn is_due_for_refresh(&self, id: PartitionId, key: &[u8]) -> bool {
        let Some(backed) = self.executor.backing_of(key) else { return false };
        let Some(partition) = self.store.partition(id) else { return false };

        let now = self.now();
        let data = partition.read();
        data.map.peek_key(key, now).is_some_and(|item| stale_for(&item, backed.grace, now).is_some())
    }

    fn renewal_after_read(&self, id: PartitionId, request: &Request, ttl: Duration) -> Option<(&'static str, Bytes)> {
        if request.operation == Command::Inspect.name() {
            return None;
        }

        let partition = self.store.partition(id)?;
        if !is_renewal_due(&partition.read(), &request.key, ttl, self.now()) {
            return None;
        }

        Some((Command::Exists.name(), native::encode_command(&Command::Exists, Some(Consistency::Eventual), 0).ok()?))
    }

    fn use_after_read(&self, id: PartitionId, request: &Request) -> Option<(&'static str, Bytes)> {
        // Nodes are sized alike, so this node's memory stands for the owner's.
        let is_at_risk = request.operation == Command::Get.name()
            && self.store.is_filling_up()
            && self.store.local_version(id, &request.key).is_some();
        if !is_at_risk {
            return None;
        }

        let payload = native::encode_command(&Command::MarkUsed, Some(Consistency::Eventual), 0).ok()?;
        Some((Command::MarkUsed.name(), payload))
    }
}

impl PersistenceHooks for CacheService {
    fn note_loaded(&self, partition: PartitionId, version: Version) {
        if let Some(partition) = self.store.partition(partition) {
            partition.write().record_loaded(version);
        }
    }

    fn usage_record(&self) -> Option<Vec<u8>> {
        self.store.is_filling_up().then(|| UsageRecord::encode(&self.store.partitions()))
    }

    fn recall_usage(&self, record: Option<&[u8]>) {
        self.store.is_replaying.store(record.is_some(), Ordering::Relaxed);
        self.store.recall_usage(record.and_then(UsageRecord::decode).map(Arc::new));
    }
}

impl MemoryHooks for CacheService {
    fn shortage(&self) -> Shortage {
        self.store.shortage()
    }

    fn usage(&self) -> MemoryUsage {
        self.store.usage()
    }

    fn expect_ownership(&self, partition: PartitionId, within: Duration) {
        self.store.expect_ownership(partition, 0, within);
    }

    fn cancel_expectation(&self, partition: PartitionId) {
        self.store.cancel_expectation(partition);
    }

    fn set_vacant(&self, partitions: &BTreeSet<PartitionId>) {
        self.store.set_vacant(partitions);
    }

    fn begin_refill(&self, grant: &Grant, is_forced: bool, max_bytes: usize) -> Result<Box<dyn Refill>, ServiceError> {
        let partition = self.store.owned(grant)?;
        Ok(Box::new(RefillSender::new(partition, Arc::clone(self.store.clock()), is_forced, max_bytes)))
    }

    fn apply_refill(
        &self,
        partition: PartitionId,
        position: RefillPosition,
        message: &Bytes,
        age: Duration,
    ) -> Result<AppliedRefill, BoxError> {
        refill::apply(&self.store, partition, position, message, age)
    }
}
