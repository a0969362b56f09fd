//! The hooks that only this crate's services implement, in one small private trait for each purpose.
//!
//! A service offers them through `Service::builtin_hooks`. New hooks belong here, where they can still be changed.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;

use super::{Grant, MemoryHooks, MemoryUsage, Preparation, Request, ServiceError};
use crate::types::{NodeName, PartitionId, RequestId, ServiceFacts, Version};

/// The private hooks of one of this crate's services. Other crates can only pass them on.
#[derive(Default, Clone, Copy)]
pub struct BuiltinHooks<'a> {
    pub(crate) fast_path: Option<&'a dyn FastPathHooks>,
    pub(crate) membership: Option<&'a dyn MembershipHooks>,
    pub(crate) key_queue: Option<&'a dyn KeyQueueHooks>,
    pub(crate) plain_headers: Option<&'a dyn PlainHeaders>,
    pub(crate) replica_reads: Option<&'a dyn ReplicaReadHooks>,
    pub(crate) persistence: Option<&'a dyn PersistenceHooks>,
    pub(crate) memory: Option<&'a dyn MemoryHooks>,
    pub(crate) stored_state: Option<&'a dyn StoredStateHooks>,
    pub(crate) jobs: Option<&'a dyn JobHooks>,
    /// Names a kind of service that must not share its ring with any other kind.
    pub(crate) exclusive_kind: Option<&'static str>,
    /// Sizes the replication logs of a service that never evicts, and so does not implement `Service::memory`.
    pub(crate) memory_bytes: Option<u64>,
    /// Whether a node whose write-ahead log fails gives up its partitions, and leaves the in-sync sets.
    pub(crate) needs_working_log: bool,
}

/// For test services outside this crate.
#[cfg(feature = "internals")]
impl<'a> BuiltinHooks<'a> {
    /// Replaces the hooks on the path of a request.
    #[must_use]
    pub fn with_fast_path(self, hooks: &'a dyn FastPathHooks) -> Self {
        Self { fast_path: Some(hooks), ..self }
    }

    /// Replaces the hooks for membership.
    #[must_use]
    pub fn with_membership(self, hooks: &'a dyn MembershipHooks) -> Self {
        Self { membership: Some(hooks), ..self }
    }

    /// Replaces the kind of service.
    #[must_use]
    pub fn with_exclusive_kind(self, kind: Option<&'static str>) -> Self {
        Self { exclusive_kind: kind, ..self }
    }
}

impl BuiltinHooks<'_> {
    pub(crate) fn facts(&self) -> ServiceFacts {
        self.membership.map(MembershipHooks::facts).unwrap_or_default()
    }
}

impl fmt::Debug for BuiltinHooks<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BuiltinHooks").finish_non_exhaustive()
    }
}

/// Shortcuts on the path of a request. A service that has them runs only this crate's code: its requests neither take
/// long nor call the ring, and each release has a fixed set of operations.
pub trait FastPathHooks: Sync {
    /// Executes a request synchronously, in place of `prepare` and `perform`, and appends the response to `response`.
    /// Returns `None` if it has changed nothing and the request needs those methods.
    ///
    /// The key may be a part of a much larger buffer, so it must not be retained.
    fn execute_now(&self, grant: &Grant, request: &Request, response: &mut Vec<u8>) -> Option<ExecutedNow>;

    /// Announces the keys of requests that are about to be executed, so that their data can be read from memory
    /// together.
    fn prefetch_keys(&self, _keys: &mut dyn Iterator<Item = UpcomingKey<'_>>) {}

    /// Like `prefetch_keys`, with the bodies of changes that are about to be applied.
    fn prefetch_changes(&self, _bodies: &mut dyn Iterator<Item = (PartitionId, &[u8])>) {}

    /// An interface that the service's typed client calls instead of `perform` for the partitions of its own node.
    fn local_api(&self) -> Option<&dyn std::any::Any> {
        None
    }
}

/// The result of `FastPathHooks::execute_now`.
pub enum ExecutedNow {
    /// The result is final.
    Finished(Result<(), ServiceError>),
    /// The response must wait, as for replicas, and an error replaces it. The request counts as running meanwhile.
    Waiting(Preparation),
}

/// A key that is about to be used. See `FastPathHooks::prefetch_keys`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UpcomingKey<'a> {
    pub(crate) partition: PartitionId,
    pub(crate) key: &'a [u8],
    /// The ID that the owner will look up.
    pub(crate) request_id: Option<RequestId>,
}

/// Announces facts about this service, and receives those of the other members.
pub trait MembershipHooks: Sync {
    /// The facts about this service that the node announces in its member record.
    fn facts(&self) -> ServiceFacts {
        ServiceFacts::default()
    }

    /// Receives the facts of the other members. Called before the first `on_own`, and after each change. Must not
    /// block.
    fn set_peer_facts(&self, _peers: &BTreeMap<NodeName, ServiceFacts>) {}

    /// Whether `on_release` is saving state under a deadline of its own. Neither it nor a drain times out meanwhile.
    fn is_flushing(&self) -> bool {
        false
    }
}

/// Lets commands check that a node has room for further partitions of a service that never evicts.
pub(crate) trait StoredStateHooks: Sync {
    fn usage(&self) -> MemoryUsage;
}

/// Lets a planned handoff wait for work that runs outside any request. The methods must not block.
pub(crate) trait JobHooks: Sync {
    /// The longest wait.
    fn grace(&self) -> Duration;

    /// Starts no more jobs under this grant. The result is ready once none is running, or the grace is cancelled.
    fn begin_grace(&self, grant: &Grant) -> BoxFuture<'static, ()>;

    fn cancel_grace(&self, partition: PartitionId);
}

/// Decides about requests whose key is busy. The methods are called under a lock, and must not block.
pub(crate) trait KeyQueueHooks: Sync {
    /// Whether the operation may run beside the key's other requests.
    fn skips_queue(&self, operation: &str) -> bool;

    /// Whether the response waits for an event on purpose, so that its time is no latency.
    fn is_long_poll(&self, operation: &str) -> bool;

    /// Whether the caller waits for the write-ahead log itself, before anyone can see the outcome.
    fn defers_log_wait(&self, operation: &str) -> bool;

    /// Whether the request is a first attempt, and certainly has not been executed under its request ID.
    fn is_unexecuted(&self, partition: PartitionId, request: &Request) -> bool;

    /// Whether the request should be cancelled if it outlasts its caller. Its execution must then have had no effect.
    fn is_cancellable(&self, request: &Request) -> bool;
}

/// Carries the headers of a plain client's request to the service, and those of the response back.
pub(crate) trait PlainHeaders: Sync {
    /// Replaces the operation of a plain client's request, to give it a parameter that is derived from the headers.
    fn plain_operation(&self, request: &Request, headers: &[(String, String)]) -> Option<String>;

    /// Removes the headers for a plain client from a successful response of `handle`, and returns them.
    fn take_plain_headers(&self, response: &mut Bytes) -> Vec<(String, String)>;
}

/// Keeps the owner's entries current when a replica serves their reads.
pub(crate) trait ReplicaReadHooks: Sync {
    /// Whether the owner would refresh the key's data before a read. A replica then serves the key only if the owner
    /// does not respond.
    fn is_due_for_refresh(&self, partition: PartitionId, key: &[u8]) -> bool;

    /// Called after [`Service::read_copy`] has served `request`, if the ring's default TTL slides. Returns the
    /// operation and native payload of a read that makes the owner renew the entry, if that is due.
    fn renewal_after_read(
        &self,
        partition: PartitionId,
        request: &Request,
        sliding_ttl: Duration,
    ) -> Option<(&'static str, Bytes)>;

    /// Like `renewal_after_read`, for a read that keeps the owner from evicting the entry, if it might do so.
    fn use_after_read(&self, partition: PartitionId, request: &Request) -> Option<(&'static str, Bytes)>;
}

/// Helps a service to resume from the data directory.
pub(crate) trait PersistenceHooks: Sync {
    /// Reports that a replica whose chunks came from a file has received all writes up to `version`.
    fn note_loaded(&self, partition: PartitionId, version: Version);

    /// Describes which state is in use, if the service would need that to choose what to evict during a replay of the
    /// write-ahead log. Called periodically, on a separate thread.
    fn usage_record(&self) -> Option<Vec<u8>>;

    /// Called before a replay with the last `usage_record`, which may be old, damaged or empty, and afterwards with
    /// `None`.
    fn recall_usage(&self, record: Option<&[u8]>);
}
