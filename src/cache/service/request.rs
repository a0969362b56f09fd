//! The path of a request through the service: decodes a native or plain request, executes it on the store and encodes
//! the response. Start at `CacheService::execute`.
//!
//! A *native* request comes from the Rust client, in the binary encoding. A *plain* request is JSON, from any NATS
//! client.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
#[cfg(feature = "http")]
use futures::FutureExt;
use futures::future::BoxFuture;

use super::cache_service::CacheService;
use super::comparison::serve_comparison;
use crate::cache::backing::read_through::KeyNeed;
use crate::cache::engine::context::{CommandContext, NOT_LOADED};
use crate::cache::engine::execute;
use crate::cache::engine::load;
use crate::cache::model::condition::PRECONDITION_FAILED;
use crate::cache::model::consistency;
use crate::cache::model::limits::{UNAVAILABLE, bad_request, check_key};
use crate::cache::model::rejection::RejectedRequest;
use crate::cache::protocol::command::{CacheResponse, Command};
use crate::cache::protocol::json::{self, RequestFields, ResponseOrigin};
use crate::cache::protocol::native;
#[cfg(feature = "http")]
use crate::cache::protocol::plain;
use crate::cache::protocol::table;
use crate::cache::storage::dedup::DedupKey;
#[cfg(feature = "http")]
use crate::service::ReadThrough;
use crate::service::{Form, Grant, Request, ServiceError};
use crate::types::{Capability, Consistency, DedupInfo, ErrorCode, RequestId, Version};

/// Time limit for reloading an entry while its request is in flight.
const RELOAD_TIMEOUT: Duration = Duration::from_millis(200);
/// Pause before executing again if another request has reloaded the entry meanwhile.
const RELOAD_PAUSE: Duration = Duration::from_millis(1);

/// Rejects a write whose effect would be lost if a member without `capability` replicated it.
fn require_capability(grant: &Grant, capability: Capability, feature: &str) -> Result<(), ServiceError> {
    let Some(node) = grant.log().and_then(|log| log.member_without(capability)) else { return Ok(()) };
    Err(ServiceError::new(UNAVAILABLE, format!("not executed: {feature} need support on every node; upgrade '{node}'")))
}

/// A decoded request. `body` is hashed into the fingerprint by which deduplication detects a request ID that is reused
/// for a different request.
pub(super) struct DecodedRequest<'r> {
    pub(super) command: Command<'r>,
    pub(super) consistency: Option<Consistency>,
    pub(super) dedup: Option<DedupInfo>,
    pub(super) body: &'r [u8],
}

impl CacheService {
    /// Returns the future that a request for a key with a backing database must await before it executes, such as the
    /// load of its entry, or `None` if it can execute at once. Implements [`crate::service::Service::prepare`].
    pub(super) fn prepare_backing(
        &self,
        grant: &Grant,
        request: &Request,
    ) -> Option<BoxFuture<'static, Result<(), ServiceError>>> {
        let (source, now) = (self.backing.source_of(&request.key)?, self.now());
        let need = self.loader().key_need(grant.partition, &request.key, source, now);
        if matches!(need, KeyNeed::Nothing) && !source.has_writer() {
            return None;
        }
        // A malformed request is rejected when it executes.
        let fields = self.parse_fields(request).ok()?;
        let DecodedRequest { command, dedup, body, .. } = self.decode(request, &fields).ok()?;
        let was_executed = || {
            let dedup_key = dedup.map(|dedup| DedupKey::of(request, dedup, body));
            let context = CommandContext { dedup_key: dedup_key.as_ref(), ..CommandContext::new(grant, &request.key) };
            dedup_key.is_some() && self.store.was_executed(&context)
        };
        let turns = source.is_written_through().then_some(&self.backing.turns);
        let turn = turns.and_then(|turns| turns.held_by(request));
        if let Some(wait) = self.flusher().backpressure(source, grant.partition, &request.key, &command, was_executed) {
            return Some(wait);
        }
        let observes_entry = command.observes_entry();
        if let Some(turns) = turns.filter(|_| turn.is_none()) {
            let is_unconfirmed = observes_entry && matches!(need, KeyNeed::WriteOutcome(_));
            // A retry of an executed write adds no pending write, so it delays no other command.
            let would_overtake =
                || command.needs_backing_write() && turns.is_contended(&request.key, now) && !was_executed();
            if is_unconfirmed || would_overtake() {
                let partition = Arc::downgrade(&self.store.partition(grant.partition)?);
                return Some(turns.join(request, observes_entry, partition, Arc::clone(self.store.clock())));
            }
        }
        let wait = if command.needs_entry() || observes_entry && matches!(need, KeyNeed::WriteOutcome(_)) {
            self.loader().satisfy(need, source, &request.key, now)
        } else {
            let deletes_row = matches!(command, Command::Delete { .. }) && source.has_writer();
            deletes_row.then(|| self.loader().load_before_delete(&need, source, &request.key, now)).flatten()
        };
        let Some(turn) = turn else { return wait };
        let Some(wait) = wait else {
            turn.keep();
            return None;
        };
        Some(Box::pin(async move { wait.await.map(|()| turn.keep()) }))
    }

    /// Executes a request. If the entry that `prepare_backing` loaded from the database has since been evicted, loads
    /// it again; if a write-through of the key has since begun, waits for it. Both are limited to `RELOAD_TIMEOUT`,
    /// because a request in flight delays a handoff.
    pub(super) async fn execute_loaded(
        &self,
        grant: &Grant,
        request: &Request,
    ) -> Result<(Bytes, Option<Version>), ServiceError> {
        let mut deadline = None;
        loop {
            let executed = self.execute(grant, request).await;
            let Err(error) = &executed else { return executed };
            if error.code != NOT_LOADED {
                return executed;
            }
            let deadline = *deadline.get_or_insert_with(|| self.now() + RELOAD_TIMEOUT);
            let time_left = deadline.since(self.now());
            let timed_out = || ServiceError::new(ErrorCode::Unavailable, error.message.clone());
            if time_left.is_zero() {
                return Err(timed_out());
            }
            match self.prepare_backing(grant, request) {
                Some(prepared) => tokio::time::timeout(time_left, prepared).await.map_err(|_| timed_out())??,
                None => tokio::time::sleep(RELOAD_PAUSE).await,
            }
        }
    }

    /// Executes a request if enough replicas are in sync, and responds once they have the write that the response
    /// depends on. Also returns the write's version if the write is queued for a backing database.
    pub(super) async fn execute(
        &self,
        grant: &Grant,
        request: &Request,
    ) -> Result<(Bytes, Option<Version>), ServiceError> {
        let source = self.backing.source_of(&request.key);
        let is_written_through = source.is_some_and(|source| source.is_written_through());
        let turn = if is_written_through { self.backing.turns.held_by(request) } else { None };
        let fields = self.parse_fields(request)?;
        let DecodedRequest { command, consistency, dedup, body } = self.decode(request, &fields)?;
        // Rare paths are boxed, because this future is created and moved for every request.
        if command.is_anti_entropy()
            && let Some(result) =
                Box::pin(serve_comparison(&self.store, &self.process, self.limits, grant, &command)).await
        {
            return result.map(|response| (response, None));
        }
        if let Command::Backlog { upto } = command {
            return Ok((self.flusher().encode_backlog(grant, upto)?, None));
        }
        if !command.targets_partition() {
            check_key(&request.key)?;
            self.store.hot_keys.record_request(grant.partition, &request.key, || self.now());
        }
        let backing_prefix_len = self.backing.writer_prefix_len(&request.key).filter(|_| command.needs_backing_write());
        if command.needs_upgraded_members() {
            require_capability(grant, Capability::Tags, "tags and invalidation")?;
        }
        if backing_prefix_len.is_some() {
            require_capability(grant, Capability::DatabaseWrites, "database writes")?;
        }
        let dedup_key = dedup.map(|dedup| DedupKey::of(request, dedup, body));
        let context = CommandContext {
            grant,
            key: &request.key,
            dedup_key: dedup_key.as_ref(),
            backing_prefix_len,
            is_backed: source.is_some() && command.needs_entry(),
            needs_confirmed_entry: is_written_through && command.observes_entry(),
            backing_ttl: backing_prefix_len.and(source).map(|source| source.entry_ttl(self.store.rng())),
            is_cache_only: source.is_some_and(|source| source.is_read_only_with_grace())
                && command.needs_backing_write()
                && require_capability(grant, Capability::Tags, "tags").is_ok(),
        };
        let level = self.effective_level(&context, consistency)?;
        let encode = |response: &CacheResponse<'_>| match request.form {
            Form::Native => native::encode_response(&command, native::wants_ttl(&request.payload), response),
            Form::Plain => {
                let origin = ResponseOrigin {
                    node: &self.node,
                    partition: grant.partition,
                    replicas: consistency::replica_status(grant),
                };
                let text = json::render_response(&command, response, &origin);
                self.limits.check_response(&text).map(|()| text)
            }
        };
        let mut executed = execute::execute(&self.store, &context, &command, &self.limits, &encode);
        drop(turn);
        // A loaded value was rejected. If its load permit is still held, release it so that the next caller can reload.
        if let Err(RejectedRequest { error, .. }) = &executed
            && error.code == PRECONDITION_FAILED
            && command.value().is_some()
            && command.condition().has_permit()
        {
            load::release_rejected_permit(&self.store, &context, command.condition());
        }
        // Another caller is loading the key: wait briefly for that load, and try once more.
        if load::is_loading(&executed) {
            Box::pin(load::wait_for_load(&self.store, &context)).await;
            executed = execute::execute(&self.store, &context, &command, &self.limits, &encode);
        }
        if let Ok((_, version)) = &executed
            && !command.is_read_only()
        {
            consistency::throttle_for_replicas(grant, *version).await;
        }
        match executed {
            Ok((response, version)) => consistency::await_replication(grant, level, version)
                .await
                .map(|()| (response, backing_prefix_len.map(|_| version))),
            // This reports an earlier attempt's success, so it needs the same confirmation.
            Err(RejectedRequest { error, based_on: Some(version) }) if error.code == ErrorCode::AnswerGone.as_str() => {
                Box::pin(consistency::await_replication(grant, level, version)).await?;
                if let Some(verdict) = self.flusher().await_write_through(grant.partition, &request.key, version) {
                    verdict.await?;
                }
                Err(error)
            }
            Err(RejectedRequest { error, based_on: Some(version) }) => {
                Err(Box::pin(consistency::confirm_rejection(grant, level, version, error)).await)
            }
            Err(RejectedRequest { error, based_on: None }) => Err(error),
        }
    }

    /// Parses the JSON fields of a plain request. A native request has none.
    pub(super) fn parse_fields<'r>(&self, request: &'r Request) -> Result<RequestFields<'r>, ServiceError> {
        match request.form {
            Form::Native => Ok(RequestFields::default()),
            Form::Plain => RequestFields::read_without_key(&request.operation, &request.payload),
        }
    }

    /// Decodes a native or plain request.
    pub(super) fn decode<'r>(
        &self,
        request: &'r Request,
        fields: &'r RequestFields<'r>,
    ) -> Result<DecodedRequest<'r>, ServiceError> {
        let Request { operation, key, payload, once: dedup, .. } = request;
        match request.form {
            Form::Native => {
                let (consistency, command) = native::decode_command(payload)?;
                if command.name() != operation {
                    let actual = command.name();
                    return Err(bad_request(format!(
                        "operation '{operation}' does not match its message, which is for '{actual}'"
                    )));
                }
                let is_json_checked = false;
                command.check(&self.limits, is_json_checked)?;
                Ok(DecodedRequest { command, consistency, dedup: *dedup, body: native::body(payload) })
            }
            Form::Plain => {
                let parsed = fields.parse_command(table::find(operation)?, &self.limits)?;
                let dedup_for_id = |request_id: Bytes| {
                    let id = RequestId::named(&request_id, operation, key);
                    let id = id.map_err(|error| bad_request(format!("field \"request_id\": {error}")))?;
                    Ok::<_, ServiceError>(DedupInfo { id, first_sent: self.now(), again: false })
                };
                // Deduplication details that came with the message take precedence over a `request_id` field in the
                // body.
                let dedup =
                    dedup.map_or_else(|| parsed.request_id.map(dedup_for_id).transpose(), |dedup| Ok(Some(dedup)))?;
                Ok(DecodedRequest { command: parsed.command, consistency: parsed.consistency, dedup, body: payload })
            }
        }
    }

    /// Returns the effective consistency level. A retry of an executed write is accepted even if too few replicas are
    /// now in sync.
    fn effective_level(
        &self,
        context: &CommandContext<'_>,
        requested: Option<Consistency>,
    ) -> Result<Consistency, ServiceError> {
        match consistency::check(context.grant, requested) {
            Err(_) if self.store.was_executed(context) => {
                Ok(requested.unwrap_or(consistency::replica_status(context.grant).consistency))
            }
            checked => checked,
        }
    }
}

/// Reads through the near cache, for the front ends.
#[cfg(feature = "http")]
impl CacheService {
    /// Whether a plain client's read has the read preference `nearest`.
    pub(crate) fn wants_nearest_read(request: &Request) -> bool {
        /// Name of the read preference field in a plain request.
        const READ_FROM: &[u8] = b"read_from";
        let payload = &request.payload;
        // Few requests have the field, so a byte search avoids parsing most of them twice.
        payload.windows(READ_FROM.len()).any(|part| part == READ_FROM)
            && RequestFields::read_without_key("get", payload)
                .is_ok_and(|fields| fields.reads_from_nearest().unwrap_or(false))
    }

    /// Serves a plain client's `get` through the node's near cache, if the request opts in. Opting in is required
    /// because a plain client's requests go to different nodes, so it could read a value older than its own write.
    pub(crate) fn read_via_near_cache(&self, request: &Request) -> Option<ReadThrough> {
        let near = self.near.get()?.upgrade().filter(|_| request.operation == "get" && request.form == Form::Plain)?;
        if !Self::wants_nearest_read(request) {
            return None;
        }
        // Malformed requests are left for the owner to reject.
        let fields = RequestFields::read_without_key("get", &request.payload).ok()?;
        let level = fields.parse_command(table::find("get").ok()?, &self.limits).ok()?.consistency;
        let client = near.reader(level, request.remaining)?;
        let (key, limits) = (request.key.clone(), self.limits());
        let read = async move {
            let (reply, staleness) = client.read(key).await?;
            let text = match &reply.found {
                Some(entry) => plain::found(entry, &reply.node),
                None => plain::not_found(&reply.node),
            };
            limits.check_response(&text)?;
            Ok((text, staleness))
        };
        Some(read.boxed())
    }
}
