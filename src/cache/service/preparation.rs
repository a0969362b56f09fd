//! The waits before a command may execute: for lagging replicas, and for the database behind its key.
//!
//! A request does not count as running during these waits, so they do not delay a handoff. Afterwards it is dispatched
//! and prepared again, until nothing is left to wait for.

use std::sync::Arc;

use bytes::Bytes;

use super::cache_service::CacheService;
use crate::cache::backing::read_through::KeyNeed;
use crate::cache::backing::source::BackingSource;
use crate::cache::backing::turns::TurnGuard;
use crate::cache::engine::context::CommandContext;
use crate::cache::engine::executor::is_throttled;
use crate::cache::engine::store::CacheStore;
use crate::cache::model::consistency;
use crate::cache::protocol::command::Command;
use crate::cache::storage::dedup::DedupKey;
use crate::service::{Grant, Preparation, Request};
use crate::types::Time;

/// Returns the future that a write must await before it executes, if the replicas lag too far.
pub(super) fn prepare_replication(service: &CacheService, grant: &Grant, request: &Request) -> Option<Preparation> {
    let admitted = consistency::await_admission(grant, request)?;

    // A malformed request is rejected when it executes.
    let fields = service.parse_fields(request).ok()?;
    let decoded = service.decode(request, &fields).ok()?;

    if !is_throttled(&decoded.command) {
        return None;
    }

    // A retry of an executed write must not be reported as not executed.
    let dedup_key = decoded.dedup_key(request);
    if was_executed(&service.store, grant, &request.key, dedup_key) {
        return None;
    }

    let store = Arc::clone(&service.store);
    let grant = grant.clone();
    let key = request.key.clone();

    Some(Box::pin(async move {
        match admitted.await {
            // Another attempt was ahead in the queue.
            Err(_) if was_executed(&store, &grant, &key, dedup_key) => Ok(()),
            result => result,
        }
    }))
}

/// Returns the next wait of a request whose key has a database. In order, a request waits for room among the pending
/// writes, for its turn on a write-through key, and for the entry.
pub(super) fn prepare_backing(service: &CacheService, grant: &Grant, request: &Request) -> Option<Preparation> {
    let CacheService { store, backing, .. } = service;
    let key = &request.key;
    let source = backing.source_of(key)?;

    if let Err(error) = store.missing_stores.check_backed_key(key) {
        return Some(Box::pin(std::future::ready(Err(error))));
    }

    let now = service.now();
    let need = service.loader().key_need(grant.partition, key, source, now);
    if matches!(need, KeyNeed::Nothing) && !source.has_writer() {
        return None;
    }

    // A malformed request is rejected when it executes.
    let fields = service.parse_fields(request).ok()?;
    let decoded = service.decode(request, &fields).ok()?;
    let command = &decoded.command;
    let was_executed = || was_executed(store, grant, key, decoded.dedup_key(request));

    // A request that has to wait for room passes its turn on.
    let turn = held_turn(service, request);
    if let Some(room) = service.flusher().backpressure(source, grant.partition, key, command, was_executed) {
        return Some(room);
    }

    // A retry of an executed write adds no pending write, so it delays no other command.
    let would_overtake = || command.needs_backing_write() && backing.turns.is_contended(key, now) && !was_executed();
    if source.is_written_through() && turn.is_none() && (would_see_pending_write(command, &need) || would_overtake()) {
        let partition = Arc::downgrade(&store.partition(grant.partition)?);
        return Some(backing.turns.join(request, command.observes_entry(), partition, Arc::clone(store.clock())));
    }

    let entry = wait_for_entry(service, source, key, command, need, now);
    keep_turn_after(entry, turn)
}

/// The request's turn on a write-through key, if it has it. Dropping the guard passes the turn on.
#[inline]
pub(super) fn held_turn(service: &CacheService, request: &Request) -> Option<TurnGuard> {
    if !service.backing.source_of(&request.key)?.is_written_through() {
        return None;
    }

    service.backing.turns.held_by(request)
}

fn would_see_pending_write(command: &Command<'_>, need: &KeyNeed) -> bool {
    command.observes_entry() && matches!(need, KeyNeed::WriteOutcome(_))
}

fn wait_for_entry(
    service: &CacheService,
    source: &Arc<BackingSource>,
    key: &Bytes,
    command: &Command<'_>,
    need: KeyNeed,
    now: Time,
) -> Option<Preparation> {
    if command.needs_entry() || would_see_pending_write(command, &need) {
        return service.loader().satisfy(need, source, key, now);
    }

    if matches!(command, Command::Delete { .. }) && source.has_writer() {
        return service.loader().load_before_delete(&need, source, key, now);
    }

    None
}

/// Leaves the turn with the request for its execution, unless `wait` fails.
fn keep_turn_after(wait: Option<Preparation>, turn: Option<TurnGuard>) -> Option<Preparation> {
    let Some(turn) = turn else { return wait };
    let Some(wait) = wait else {
        turn.keep();
        return None;
    };

    Some(Box::pin(async move { wait.await.map(|()| turn.keep()) }))
}

/// Whether an earlier attempt of a request was executed.
fn was_executed(store: &CacheStore, grant: &Grant, key: &[u8], dedup_key: Option<DedupKey>) -> bool {
    let context = CommandContext { dedup_key: dedup_key.as_ref(), ..CommandContext::new(grant, key) };

    dedup_key.is_some() && store.was_executed(&context)
}
