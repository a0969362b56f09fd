//! The path of a request through the service: decodes a native or plain request, passes it to the executor and encodes
//! the response. Start at `CacheService::try_execute`, or at `CacheService::execute` for a request that must wait
//! before it executes.
//!
//! A *native* request comes from the Rust client, in the binary encoding. A *plain* request is JSON, from any NATS
//! client.

use std::cell::RefCell;
use std::time::Duration;

use bytes::Bytes;
#[cfg(feature = "http")]
use futures::FutureExt;

use super::cache_service::CacheService;
use super::comparison::serve_comparison;
use super::preparation::{held_turn, prepare_backing};
use crate::cache::engine::context::{CommandContext, NOT_LOADED};
use crate::cache::engine::executor::CommandCall;
use crate::cache::engine::load;
use crate::cache::model::consistency;
use crate::cache::model::limits::{bad_request, check_key};
use crate::cache::protocol::command::{CacheResponse, Command};
use crate::cache::protocol::json::{self, RequestFields, ResponseOrigin};
use crate::cache::protocol::native;
#[cfg(feature = "http")]
use crate::cache::protocol::plain;
use crate::cache::protocol::table;
use crate::cache::storage::dedup::DedupKey;
#[cfg(feature = "http")]
use crate::service::ReadThrough;
use crate::service::{ExecutedNow, Form, Grant, Request, ServiceError};
use crate::types::{Consistency, DedupInfo, ErrorCode, RequestId, Version};

/// Time limit for reloading an entry while its request is in flight.
const RELOAD_TIMEOUT: Duration = Duration::from_millis(200);
/// Pause before executing again if another request has reloaded the entry meanwhile.
const RELOAD_PAUSE: Duration = Duration::from_millis(1);
/// Short, because a request in flight delays a handoff.
const CENSUS_COMMIT_TIMEOUT: Duration = Duration::from_secs(1);

/// A decoded request. `body` is hashed into the fingerprint by which deduplication detects a request ID that is reused
/// for a different request.
pub(super) struct DecodedRequest<'r> {
    pub(super) command: Command<'r>,
    pub(super) consistency: Option<Consistency>,
    pub(super) dedup: Option<DedupInfo>,
    pub(super) body: &'r [u8],
}

impl DecodedRequest<'_> {
    pub(super) fn dedup_key(&self, request: &Request) -> Option<DedupKey> {
        self.dedup.map(|dedup| DedupKey::of(request, dedup, self.body))
    }

    /// Passes the request to `execute` in the form that the executor takes.
    #[inline]
    fn as_call<T>(&self, grant: &Grant, request: &Request, execute: impl FnOnce(&CommandCall<'_>) -> T) -> T {
        let replicas = consistency::replica_status(grant);

        execute(&CommandCall {
            grant,
            replicas: &replicas,
            key: &request.key,
            command: &self.command,
            level: self.consistency.unwrap_or(replicas.consistency),
            dedup_key: self.dedup_key(request).as_ref(),
            remaining: request.remaining,
        })
    }
}

impl CacheService {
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
            let timed_out = || error.clone().with_code(ErrorCode::Unavailable);

            if time_left.is_zero() {
                return Err(timed_out());
            }

            match prepare_backing(self, grant, request) {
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
        let fields = self.parse_fields(request)?;
        let decoded = self.decode(request, &fields)?;
        let command = &decoded.command;

        if command.targets_partition() {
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

        let applied = decoded.as_call(grant, request, |call| self.executor.try_execute(call, &encode));
        let Some(applied) = applied else { return Ok(None) };
        drop(held_turn(self, request));

        Ok(Some(self.executor.result_or_wait(grant, applied)))
    }

    /// Executes any request, and responds once the replicas have the write that the response depends on. Also returns
    /// the write's version if the write is queued for a backing database.
    async fn execute(&self, grant: &Grant, request: &Request) -> Result<(Bytes, Option<Version>), ServiceError> {
        let turn = held_turn(self, request);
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

        let source = self.backing.source_of(&request.key);
        let written_source = source.filter(|source| source.has_writer() && command.needs_backing_write());
        let backing_ttl = written_source.map(|source| source.entry_ttl(self.store.rng()));
        let apply =
            || decoded.as_call(grant, request, |call| self.executor.execute_prepared(call, backing_ttl, &encode));

        let mut applied = apply()?;
        drop(turn);

        // Another caller is loading the key: wait briefly for that load, and try once more.
        if load::is_loading(&applied.result) {
            Box::pin(load::wait_for_load(&self.store, &CommandContext::new(grant, &request.key))).await;
            applied = apply()?;
        }

        let based_on = applied.result.as_ref().err().and_then(|rejected| rejected.based_on);
        let is_queued_for_database = written_source.is_some();
        let result = applied.replicated(grant).await;

        if let (Command::Census { .. }, Ok((_, version))) = (command, &result) {
            Box::pin(await_in_sync_replicas(grant, *version)).await?;
        }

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
}

/// Waits until the in-sync replicas, however few, have the writes up to `version`.
async fn await_in_sync_replicas(grant: &Grant, version: Version) -> Result<(), ServiceError> {
    let Some(log) = grant.log() else { return Ok(()) };

    if let Ok(Ok(_)) = tokio::time::timeout(CENSUS_COMMIT_TIMEOUT, log.committed(version)).await {
        return Ok(());
    }

    let message = format!("the replicas of partition {} have not confirmed its writes; retry", grant.partition);
    Err(ServiceError::new(ErrorCode::Unavailable, message))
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
        let near = self.near.get()?.upgrade()?;
        if request.operation != "get" || request.form != Form::Plain || !Self::wants_nearest_read(request) {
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
