//! The path of a request through the service: decodes a native or plain request, executes it on the store and encodes
//! the response. Start at `CacheService::try_execute`, or at `CacheService::execute` for a request that must wait
//! before it executes.
//!
//! A *native* request comes from the Rust client, in the binary encoding. A *plain* request is JSON, from any NATS
//! client.

use std::cell::RefCell;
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
use crate::cache::engine::store::CacheStore;
use crate::cache::model::condition::PRECONDITION_FAILED;
use crate::cache::model::consistency;
use crate::cache::model::limits::{UNAVAILABLE, bad_request, check_key};
use crate::cache::model::rejection::RejectedRequest;
use crate::cache::protocol::command::{CacheResponse, Command, Encode};
use crate::cache::protocol::json::{self, RequestFields, ResponseOrigin};
use crate::cache::protocol::native;
#[cfg(feature = "http")]
use crate::cache::protocol::plain;
use crate::cache::protocol::table;
use crate::cache::storage::dedup::DedupKey;
use crate::cache::storage::stats::add;
#[cfg(feature = "http")]
use crate::service::ReadThrough;
use crate::service::{ExecutedNow, Form, Grant, Preparation, REQUEST_ID_REUSED, Request, ServiceError};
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

/// Whether the command waits while replicas lag. `get-or-load` is a read that at most issues a load permit.
fn is_throttled(command: &Command<'_>) -> bool {
    !command.is_read_only() && !matches!(command, Command::GetOrLoad { .. })
}

/// Whether an earlier attempt of a request was executed.
fn was_executed(store: &CacheStore, grant: &Grant, key: &[u8], dedup_key: Option<DedupKey>) -> bool {
    let context = CommandContext { dedup_key: dedup_key.as_ref(), ..CommandContext::new(grant, key) };

    dedup_key.is_some() && store.was_executed(&context)
}

/// A decoded request. `body` is hashed into the fingerprint by which deduplication detects a request ID that is reused
/// for a different request.
pub(super) struct DecodedRequest<'r> {
    pub(super) command: Command<'r>,
    pub(super) consistency: Option<Consistency>,
    pub(super) dedup: Option<DedupInfo>,
    pub(super) body: &'r [u8],
}

/// The outcome of a command, before the replicas have confirmed it.
struct AppliedCommand {
    /// The response, and the write that it depends on.
    result: Result<(Bytes, Version), RejectedRequest>,
    level: Consistency,
    is_throttled: bool,
    is_queued_for_database: bool,
}

impl AppliedCommand {
    /// Whether `confirm` would return the result at once.
    fn is_final(&self, grant: &Grant) -> bool {
        grant.log().is_none_or(|log| self.level == Consistency::Eventual && !(self.is_throttled && log.is_far_ahead()))
    }

    /// Returns the result once the replicas have the write that it depends on, if the level requires that.
    async fn confirm(self, grant: &Grant) -> Result<(Bytes, Version), ServiceError> {
        let level = self.level;
        match self.result {
            Ok((response, version)) => {
                if self.is_throttled && level == Consistency::Eventual {
                    consistency::throttle_for_replicas(grant, version).await?;
                }

                consistency::await_replication(grant, level, version).await.map(|()| (response, version))
            }
            // This reports an earlier attempt's success, so it needs the same confirmation.
            Err(RejectedRequest { error, based_on: Some(version) }) if error.code == ErrorCode::AnswerGone.as_str() => {
                Box::pin(consistency::await_replication(grant, level, version)).await.and(Err(error))
            }
            Err(RejectedRequest { error, based_on: Some(version) }) => {
                Err(Box::pin(consistency::confirm_rejection(grant, level, version, error)).await)
            }
            Err(RejectedRequest { error, based_on: None }) => Err(error),
        }
    }
}

impl CacheService {
    /// Returns the future that a write must await before it executes, if the replicas lag too far.
    pub(super) fn prepare_replication(&self, grant: &Grant, request: &Request) -> Option<Preparation> {
        let admitted = consistency::await_admission(grant, request)?;

        // A malformed request is rejected when it executes.
        let fields = self.parse_fields(request).ok()?;
        let decoded = self.decode(request, &fields).ok()?;

        if !is_throttled(&decoded.command) {
            return None;
        }

        // A retry of an executed write must not be reported as not executed.
        let dedup_key = decoded.dedup.map(|dedup| DedupKey::of(request, dedup, decoded.body));
        if was_executed(&self.store, grant, &request.key, dedup_key) {
            return None;
        }

        let store = Arc::clone(&self.store);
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

    /// Returns the future that a request for a key with a backing database must await before it executes, such as the
    /// load of its entry, or `None` if it can execute at once. Implements [`crate::service::Service::prepare`].
    pub(super) fn prepare_backing(
        &self,
        grant: &Grant,
        request: &Request,
    ) -> Option<BoxFuture<'static, Result<(), ServiceError>>> {
        let source = self.backing.source_of(&request.key)?;
        let now = self.now();
        if let Err(error) = self.store.missing_stores.check_backed_key(&request.key) {
            return Some(Box::pin(std::future::ready(Err(error))));
        }

        let need = self.loader().key_need(grant.partition, &request.key, source, now);
        if matches!(need, KeyNeed::Nothing) && !source.has_writer() {
            return None;
        }
        // A malformed request is rejected when it executes.
        let fields = self.parse_fields(request).ok()?;
        let decoded = self.decode(request, &fields).ok()?;
        let command = &decoded.command;
        let dedup_key = || decoded.dedup.map(|dedup| DedupKey::of(request, dedup, decoded.body));
        let was_executed = || was_executed(&self.store, grant, &request.key, dedup_key());
        let turns = source.is_written_through().then_some(&self.backing.turns);
        let turn = turns.and_then(|turns| turns.held_by(request));
        if let Some(wait) = self.flusher().backpressure(source, grant.partition, &request.key, command, was_executed) {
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

    /// Executes a request for one key, unless it has to wait for replicas, a database or another caller's load.
    /// Implements [`crate::service::Service::execute_now`].
    pub(super) fn try_execute(
        &self,
        grant: &Grant,
        request: &Request,
        out: &mut Vec<u8>,
    ) -> Result<Option<ExecutedNow>, ServiceError> {
        if self.backing.backs(&request.key) {
            return Ok(None);
        }

        let fields = self.parse_fields(request)?;
        let decoded = self.decode(request, &fields)?;
        let command = &decoded.command;

        if command.targets_partition() {
            return Ok(None);
        }

        if is_throttled(command) && consistency::await_admission(grant, request).is_some() {
            return Ok(None);
        }

        check_key(&request.key)?;
        let start = out.len();
        let out = RefCell::new(out);

        let encode = |response: &CacheResponse<'_>| {
            let out = &mut **out.borrow_mut();

            // If the engine encodes several responses, the last one counts.
            out.truncate(start);

            match request.form {
                Form::Native => native::append_response(out, command, native::wants_ttl(&request.payload), response)?,
                Form::Plain if start == 0 => *out = self.render_plain(grant, command, response)?.into(),
                Form::Plain => out.extend_from_slice(&self.render_plain(grant, command, response)?),
            }

            Ok(Bytes::new())
        };

        let applied = self.apply(grant, request, &decoded, &encode);
        if applied.as_ref().is_ok_and(|applied| load::is_loading(&applied.result)) {
            return Ok(None);
        }

        self.store.hot_keys.record_request(grant.partition, &request.key, || self.now());
        let applied = applied?;
        if applied.is_final(grant) {
            return Ok(Some(ExecutedNow::Finished(applied.result.map(drop).map_err(|rejected| rejected.error))));
        }

        let grant = grant.clone();
        let store = Arc::clone(&self.store);
        Ok(Some(ExecutedNow::Waiting(Box::pin(async move {
            applied.confirm(&grant).await.map(drop).inspect_err(|_| add(&store.counters.failures, 1))
        }))))
    }

    /// Executes any request, and responds once the replicas have the write that the response depends on. Also returns
    /// the write's version if the write is queued for a backing database.
    async fn execute(&self, grant: &Grant, request: &Request) -> Result<(Bytes, Option<Version>), ServiceError> {
        let is_written_through = self.backing.source_of(&request.key).is_some_and(|source| source.is_written_through());
        let turn = if is_written_through { self.backing.turns.held_by(request) } else { None };
        let fields = self.parse_fields(request)?;
        let decoded = self.decode(request, &fields)?;
        let command = &decoded.command;

        // Rare paths are boxed, because this future is created and moved for each request.
        if command.is_anti_entropy()
            && let Some(result) =
                Box::pin(serve_comparison(&self.store, &self.process, self.limits, grant, command)).await
        {
            return result.map(|response| (response, None));
        }

        if let Command::Backlog { upto } = *command {
            return Ok((self.flusher().encode_backlog(grant, upto)?, None));
        }

        if !command.targets_partition() {
            check_key(&request.key)?;
            self.store.hot_keys.record_request(grant.partition, &request.key, || self.now());
        }

        let encode = |response: &CacheResponse<'_>| match request.form {
            Form::Native => native::encode_response(command, native::wants_ttl(&request.payload), response),
            Form::Plain => self.render_plain(grant, command, response),
        };

        let mut applied = self.apply(grant, request, &decoded, &encode)?;
        drop(turn);

        // Another caller is loading the key: wait briefly for that load, and try once more.
        if load::is_loading(&applied.result) {
            Box::pin(load::wait_for_load(&self.store, &CommandContext::new(grant, &request.key))).await;
            applied = self.apply(grant, request, &decoded, &encode)?;
        }

        let based_on = applied.result.as_ref().err().and_then(|rejected| rejected.based_on);
        let is_queued_for_database = applied.is_queued_for_database;
        let result = applied.confirm(grant).await;

        // The earlier attempt has succeeded only once a write-through has reached the database.
        if let (Err(error), Some(version)) = (&result, based_on)
            && error.code == ErrorCode::AnswerGone.as_str()
            && let Some(verdict) = self.flusher().await_write_through(grant.partition, &request.key, version)
        {
            verdict.await?;
        }

        result.map(|(response, version)| (response, is_queued_for_database.then_some(version)))
    }

    fn render_plain(
        &self,
        grant: &Grant,
        command: &Command<'_>,
        response: &CacheResponse<'_>,
    ) -> Result<Bytes, ServiceError> {
        let replicas = consistency::replica_status(grant);
        let origin = ResponseOrigin { node: &self.node, partition: grant.partition, replicas };
        let text = json::render_response(command, response, &origin);

        self.limits.check_response(&text).map(|()| text)
    }

    /// Executes a command on the store, if enough replicas are in sync and all members support it.
    fn apply(
        &self,
        grant: &Grant,
        request: &Request,
        decoded: &DecodedRequest<'_>,
        encode: &Encode<'_>,
    ) -> Result<AppliedCommand, ServiceError> {
        let DecodedRequest { ref command, consistency, dedup, body } = *decoded;
        let source = self.backing.source_of(&request.key);
        let is_written_through = source.is_some_and(|source| source.is_written_through());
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
        let mut result = execute::execute(&self.store, &context, command, &self.limits, encode);

        // An earlier attempt may have reached an owner of release 0.1, in the older form of the command.
        if result.as_ref().is_err_and(|rejected| rejected.error.code == REQUEST_ID_REUSED)
            && let (Some(dedup), Some(legacy)) = (dedup, command.legacy_equivalent())
        {
            let legacy_key = DedupKey::of(request, dedup, native::body(&native::encode_command(&legacy, None, 0)?));
            let context = CommandContext { dedup_key: Some(&legacy_key), ..context };
            result = execute::execute(&self.store, &context, command, &self.limits, encode);
        }

        // A loaded value was rejected. If its load permit is still held, release it so that the next caller can reload.
        if let Err(RejectedRequest { error, .. }) = &result
            && error.code == PRECONDITION_FAILED
            && command.value().is_some()
            && command.condition().has_permit()
        {
            load::release_rejected_permit(&self.store, &context, command.condition());
        }

        let is_throttled = is_throttled(command);
        let is_queued_for_database = backing_prefix_len.is_some();
        Ok(AppliedCommand { result, level, is_throttled, is_queued_for_database })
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
        let key = request.key.clone();
        let limits = self.limits();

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
