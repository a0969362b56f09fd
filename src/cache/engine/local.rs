//! Executes the commands of a client in this process as function calls, if they need not wait for anything.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;

use super::context::CommandContext;
use super::execute::execute;
use super::store::CacheStore;
use crate::cache::model::consistency::replica_status;
use crate::cache::model::limits::Limits;
use crate::cache::protocol::command::{CacheResponse, Command};
use crate::cache::storage::stats::add;
use crate::service::{Grant, ServiceError, UNKNOWN};
use crate::types::{Capability, Consistency};

/// The part of the cache's service that a client in the same process may call.
pub(in crate::cache) struct LocalEngine {
    pub(in crate::cache) store: Arc<CacheStore>,
    pub(in crate::cache) limits: Limits,
    /// The prefixes of the keys that have a backing store.
    pub(in crate::cache) backed_prefixes: Vec<Box<[u8]>>,
}

impl LocalEngine {
    /// Whether the command involves neither replicas, a database nor a load permit. Only then does it end without a
    /// retry, and so can do without a request ID.
    #[inline]
    pub(in crate::cache) fn accepts(
        &self,
        grant: &Grant,
        key: &[u8],
        command: &Command<'_>,
        level: Option<Consistency>,
    ) -> bool {
        let lacks_tags = || grant.log().is_some_and(|log| log.member_without(Capability::Tags).is_some());
        let needs_service = matches!(command, Command::GetOrLoad { .. })
            || command.condition().has_permit()
            || command.targets_partition()
            || command.needs_upgraded_members() && lacks_tags()
            || self.backed_prefixes.iter().any(|prefix| key.starts_with(prefix));

        !needs_service && level.unwrap_or_else(|| replica_status(grant).consistency) == Consistency::Eventual
    }

    /// Executes a valid command that `accepts` has allowed.
    /// `respond` gets the response under the partition's lock. If it is called twice, the second response counts.
    pub(in crate::cache) fn execute(
        &self,
        grant: &Grant,
        key: &[u8],
        command: &Command<'_>,
        respond: &impl Fn(&CacheResponse<'_>) -> Result<(), ServiceError>,
    ) -> Result<(), ServiceError> {
        let encode = |response: &CacheResponse<'_>| respond(response).map(|()| Bytes::new());
        let store = &*self.store;
        store.hot_keys.record_request(grant.partition, key, || store.now());

        let run = || execute(store, &CommandContext::new(grant, key), command, &self.limits, &encode);
        let error = match catch_unwind(AssertUnwindSafe(run)) {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(rejected)) => rejected.error,
            Err(_) => ServiceError::new(UNKNOWN, "outcome unknown: the cache panicked while executing the request"),
        };

        add(&store.counters.failures, 1);
        Err(error)
    }
}
