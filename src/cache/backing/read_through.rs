//! Read-through: loads a missing entry before its request executes, with one load for all concurrent requests.
//!
//! The owner loads like any other client, under a *load permit*: the exclusive right to load a key, which a write,
//! delete or invalidation of that key revokes. A stale result therefore cannot undo one of those. A request that waits
//! for its initial load is not yet in flight, so it does not block a handoff. Start at `LoadHandler::key_need` and
//! `LoadHandler::load`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};

use super::source::BackingSource;
use super::state::{BackingState, LoadRequest};
use crate::cache::client::cache_client::CacheClient;
use crate::cache::client::load::{LoadDecision, LoadPermitGuard, get_or_acquire_permit};
use crate::cache::engine::context::stale_for;
use crate::cache::engine::store::CacheStore;
use crate::cache::model::condition::{Condition, PRECONDITION_FAILED};
use crate::cache::model::content_type::ContentType;
use crate::cache::model::replies::NewEntry;
use crate::cache::model::tags::media_type_of;
use crate::cache::storage::stats::add;
use crate::rpc::CallError;
use crate::rpc::trace::{Span, SpanRole};
use crate::service::ServiceError;
use crate::types::{Consistency, ErrorCode, PartitionId, Time};

/// Maximum attempts to load a key that keeps being written or deleted concurrently.
const MAX_LOAD_ATTEMPTS: usize = 20;

/// The preparation that a key needs before a request can execute.
pub(in crate::cache) enum KeyNeed {
    /// The request can execute at once.
    Nothing,
    /// The entry is not cached, and must be loaded.
    Entry,
    /// A write-through is pending, and the database may still reject the cached value. The future resolves when any of
    /// the partition's pending writes is committed or rejected.
    WriteOutcome(BoxFuture<'static, ()>),
    /// The entry has been stale for this long, and should be reloaded.
    Refresh(Duration),
}

/// Loads entries from the backing stores into the cache.
pub(in crate::cache) struct LoadHandler<'a> {
    /// The cache's own partitions and entries.
    pub(in crate::cache) store: &'a CacheStore,
    pub(in crate::cache) backing: &'a BackingState,
}

impl LoadHandler<'_> {
    /// Runs the queued loads concurrently. Never returns.
    pub(in crate::cache) async fn load_loop(&self, client: CacheClient) {
        // A loaded value can be reloaded, so it need not wait for replicas.
        let client = client.with_consistency(Consistency::Eventual);
        let mut requests = self.backing.load_receiver.lock().await;
        let mut in_flight = FuturesUnordered::new();

        loop {
            tokio::select! {
                biased;
                Some(()) = in_flight.next() => {}
                Some(request) = requests.recv() => in_flight.push(self.run_load(&client, request)),
            }
        }
    }

    async fn run_load(&self, client: &CacheClient, LoadRequest { source, key, done }: LoadRequest) {
        let result = self.load(client, &source, &key).await;
        self.backing.in_flight().remove(&key);

        // The requester may have given up.
        let _ = done.send(result);
    }

    /// Loads a key under a permit and stores the result. Succeeds without loading if the database fails but a stale
    /// entry can be served.
    async fn load(&self, client: &CacheClient, source: &BackingSource, key: &Bytes) -> Result<(), ServiceError> {
        for _ in 0..MAX_LOAD_ATTEMPTS {
            // The partition has moved. The new owner will load the key.
            if !client.owns(key) {
                return Ok(());
            }

            let decision =
                get_or_acquire_permit(client, key, source.settings.timeout * 2, Some(source.settings.grace())).await;
            let (permit, stale_entry) = match decision.map_err(service_error)? {
                LoadDecision::Found(_) | LoadDecision::Missing => return Ok(()),
                LoadDecision::Load { permit, expiring } => (LoadPermitGuard::new(client, permit, key), expiring),
            };

            // If a stale value exists, do not wait for a database that is known to be failing.
            let found = tokio::select! {
                biased;
                found = self.fetch(client, source, key) => found,
                () = source.on_failure.notified(), if stale_entry.is_some() => return Ok(()),
            };

            let stored = match found {
                Ok(Some(entry)) => {
                    let entry = NewEntry { ttl: Some(source.settings.entry_ttl(entry.ttl, self.store.rng())), ..entry };
                    client.put(key.clone(), entry, permit.condition()).await.map(|_| ())
                }
                Ok(None) => match &stale_entry {
                    // The key was deleted from the database.
                    Some(stale_entry) => {
                        client.evict_if(key.clone(), Condition::if_version(stale_entry.version)).await.map(|_| ())
                    }
                    None => permit.report_missing(source.settings.missing_for).await,
                },
                Err(error) => {
                    source.record_failure(self.store.now(), &error.message);
                    return if stale_entry.is_some() { Ok(()) } else { Err(error) };
                }
            };

            match stored {
                Ok(()) => {
                    permit.mark_used();
                    return Ok(());
                }
                // The key was written, deleted or invalidated meanwhile, so the loaded value may be stale.
                Err(error) if error.code() == PRECONDITION_FAILED => {}
                Err(error) => return Err(service_error(error)),
            }
        }

        let detail = "the key was modified during every attempt to load it; retry";
        Err(ServiceError::not_executed(ErrorCode::Unavailable, detail))
    }

    /// Fetches a key's value. A pending write takes precedence, because it is newer than the database's value.
    async fn fetch(
        &self,
        client: &CacheClient,
        source: &BackingSource,
        key: &Bytes,
    ) -> Result<Option<NewEntry>, ServiceError> {
        let partition = client.caller.partition_of(key).and_then(|id| self.store.partition(id));
        let pending = partition.and_then(|partition| {
            let data = partition.read();
            let pending = data.owner().and_then(|_| data.outbox.pending(key))?;
            Some(pending.map(|(value, content_type)| {
                (Bytes::copy_from_slice(value), Bytes::copy_from_slice(media_type_of(content_type)))
            }))
        });

        match pending {
            None => source.load(key.clone()).await,
            // A pending delete.
            Some(None) => Ok(None),
            Some(Some((value, content_type))) => {
                Ok(Some(NewEntry { value, content_type: ContentType::from_stored(content_type)?, ttl: None }))
            }
        }
    }

    /// Starts or joins the load that a key needs. Returns a future if the request must wait.
    pub(in crate::cache) fn satisfy(
        &self,
        need: KeyNeed,
        source: &Arc<BackingSource>,
        key: &Bytes,
        now: Time,
    ) -> Option<BoxFuture<'static, Result<(), ServiceError>>> {
        match need {
            KeyNeed::Nothing => None,
            KeyNeed::WriteOutcome(settled) => Some(settled.map(Ok).boxed()),
            KeyNeed::Refresh(_) if source.is_failing(now) => {
                add(&self.backing.stale_responses, 1);
                None
            }
            KeyNeed::Refresh(stale_for) if stale_for < source.settings.stale_while_revalidate => {
                // Serve the stale entry at once. The load continues in the background without its future.
                drop(self.backing.start_load(source, key));
                None
            }
            KeyNeed::Entry | KeyNeed::Refresh(_) => Some(
                Span::in_current_trace(SpanRole::Client, "database load").around(self.backing.start_load(source, key)),
            ),
        }
    }

    /// Loads a key that an unconditional delete is about to remove from the database, so that the response can say
    /// whether it existed. The delete does not depend on the value, and goes ahead if the load fails.
    pub(in crate::cache) fn load_before_delete(
        &self,
        need: &KeyNeed,
        source: &Arc<BackingSource>,
        key: &Bytes,
        now: Time,
    ) -> Option<BoxFuture<'static, Result<(), ServiceError>>> {
        if !matches!(need, KeyNeed::Entry) || source.is_failing(now) || source.settings.missing_for.is_zero() {
            return None;
        }

        let loaded = self.satisfy(KeyNeed::Entry, source, key, now)?;
        let source = Arc::clone(source);
        let clock = Arc::clone(self.store.clock());

        Some(Box::pin(async move {
            if let Err(error) = loaded.await {
                // The request is prepared again next, and must not start another load.
                source.record_failure(clock.now(), &error.message);
            }

            Ok(())
        }))
    }

    /// The step that a request for this key needs before it can execute.
    pub(in crate::cache) fn key_need(&self, id: PartitionId, key: &[u8], source: &BackingSource, now: Time) -> KeyNeed {
        let Some(partition) = self.store.partition(id) else { return KeyNeed::Nothing };

        let data = partition.read();
        let pending = data.outbox.pending(key);
        if pending.is_some() && source.settings.is_written_through() {
            let mut settled = Box::pin(Arc::clone(&data.outbox.settled).notified_owned());

            // Register while the lock is held, so that no notification is missed.
            settled.as_mut().enable();
            return KeyNeed::WriteOutcome(settled);
        }

        // `pending` is `Some(None)` for a pending delete, and `Some(Some(_))` for a pending value.
        match (data.map.peek_key(key, now), pending) {
            // A pending write or delete is newer than the database's value.
            (None, Some(None)) | (Some(_), Some(_)) => KeyNeed::Nothing,
            (None, _) if data.permits.is_missing(key, now) => KeyNeed::Nothing,
            (None, _) => KeyNeed::Entry,
            (Some(item), None) => {
                stale_for(&item, source.settings.grace(), now).map_or(KeyNeed::Nothing, KeyNeed::Refresh)
            }
        }
    }
}

fn service_error(error: CallError) -> ServiceError {
    match error {
        CallError::Service(error) => error,
        error => ServiceError::new(ErrorCode::Unavailable, format!("cannot store the loaded value: {error}")),
    }
}
