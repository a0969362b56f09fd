//! Handles requests from plain NATS clients, on the ring's plain subjects and the partition subjects.
//!
//! A *plain* client uses NATS directly, without this crate's envelope or routing table. Each request is validated, then
//! handled locally if it is a *query*, which any node can answer itself, and dispatched to the key's owner otherwise.
//! Start at `Ingress::handle_plain`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;

use super::arrival::Arrival;
use super::read_failover::{ReadRouting, respond_to_read};
use super::state::{Ingress, MAX_ASYNC_QUERIES, admit};
use crate::connect::NOP_HEADER;
use crate::node::base::LaterAnswer;
use crate::rpc::server::{
    Job, Refusal, ResponseTarget, check_offered, plain_message, respond_plain, retryable_if_offered,
};
use crate::rpc::trace::{Span, with_trace_context};
use crate::rpc::{
    Message, REQUEST_ID_HEADER, RETRY_AGE_HEADER, TRACE_HEADER, UNREADABLE_HEADER, is_no_responders, parse_traceparent,
    subject,
};
use crate::service::{Form, Request, ServiceError};
use crate::types::{AdmissionBudget, BudgetShare, DedupInfo, Epoch, ErrorCode, OUTCOME_UNKNOWN, ReadFrom, RequestId};

/// Header in which a plain client gives its timeout, in milliseconds.
const TIMEOUT_HEADER: &str = "Nats-Ring-Timeout-Ms";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_TIMEOUT: Duration = Duration::from_secs(60);

/// The validated parts of a plain request.
struct PlainRequest {
    key: Bytes,
    payload: Bytes,
    id: Option<RequestId>,
    /// The time since the first attempt, if the client retries one that has no response.
    retry_age: Option<Duration>,
    /// The client's timeout.
    remaining: Duration,
}

impl Ingress {
    pub(super) async fn handle_plain(&self, message: Message, arrival: Arrival) {
        // The server sends "no responders" to the reply subject of a forwarded request, which the caller chose.
        if header(&message, NOP_HEADER).is_some() || is_no_responders(&message) {
            return;
        }

        if let Some(reason) = header(&message, UNREADABLE_HEADER) {
            self.micro.record(subject::parse_plain(&message.subject).operation, Duration::ZERO, Some(reason));
            let error = ServiceError::bad_request(reason);
            return self.reject(message.reply, error).await;
        }

        let parsed = subject::parse_plain(&message.subject);
        let operation = parsed.operation.to_owned();
        let key = parsed.key.map(str::to_owned);
        let rejection = self.plain_request(&operation, key.as_deref(), message, arrival).await;

        // For forwarded or still running requests, only the time spent here is recorded. The node that responds counts
        // their errors.
        let elapsed = self.clock.now().since(arrival.read_at);
        self.micro.record(&operation, elapsed, rejection.as_ref().map(|error| error.message.as_str()));
    }

    /// Dispatches a plain request, and returns the error if it was rejected here. `key` is the key in the subject, if
    /// any.
    async fn plain_request(
        &self,
        operation: &str,
        key: Option<&str>,
        message: Message,
        arrival: Arrival,
    ) -> Option<ServiceError> {
        if let Err(rejection) = admit(&*self.bus, &message).await {
            let error = ServiceError::new(rejection.code(), rejection.message());

            if let Some(reply) = message.reply {
                self.respond(plain_message(reply, Err(rejection))).await;
            }

            return Some(error);
        }

        if self.query_names.contains(&operation) {
            self.handle_query(operation, key, message, arrival).await;
            return None;
        }

        let request = catch_service_panic(|| {
            // A service may fail to parse the request of an operation that only other members have.
            let (key, payload) = self
                .key_and_payload(operation, key, &message)
                .map_err(|error| retryable_if_offered(&*self.service, &self.table, operation, error))?;
            let id = request_id(operation, &key, &message)?;
            let retry_age = milliseconds_header(&message, RETRY_AGE_HEADER)?;
            let remaining = milliseconds_header(&message, TIMEOUT_HEADER)?.unwrap_or(DEFAULT_TIMEOUT).min(MAX_TIMEOUT);

            Ok(PlainRequest { key, payload, id, retry_age, remaining })
        });

        match request {
            Ok(request) => {
                let span = ingress_span(operation, &message);
                let mut job = self.plain_job(operation.to_owned(), request, message, arrival);
                job.trace = span.context().or(job.trace);

                if self.service.only_reads(operation) {
                    self.dispatch_read(job).await;
                } else {
                    job.deadline = arrival.write_deadline(job.request.remaining);
                    self.server.dispatch(job).await;
                }

                None
            }
            Err(error) => {
                self.reject(message.reply, error.clone()).await;
                Some(error)
            }
        }
    }

    /// Dispatches a plain read to the near cache, a replica or the owner, with failover if the owner is down.
    async fn dispatch_read(&self, job: Job) {
        let preference = self.table.read_preference();

        if let Some(route) = self.table.route(job.partition)
            && route.owner != self.me
            && preference != ReadFrom::Owner
            && let ResponseTarget::Plain(client) = &job.answer
        {
            let failover = Arc::clone(&self.read_failover);
            let cached_read = self.queries.read_through(&job.request);
            if let Some(cached_read) = cached_read
                && let Ok(permit) = Arc::clone(&failover.near_cache_permits).try_acquire_owned()
            {
                let bus = Arc::clone(&self.bus);
                let client = client.clone();
                let micro = Arc::clone(&self.micro);
                let operation = job.request.operation.clone();

                return self.tasks.spawn(async move {
                    let result = cached_read.await.inspect_err(|error| micro.record_error(&operation, &error.message));
                    respond_to_read(&*bus, client, result).await;
                    drop(permit);
                });
            }

            if (matches!(preference, ReadFrom::Nearest | ReadFrom::Any) || self.queries.is_for_nearest(&job.request))
                && let Some((reply, age)) =
                    failover.router.read_local_replica(job.partition, &job.request, job.deadline)
            {
                let bus = Arc::clone(&self.bus);
                let client = client.clone();
                let send = async move { respond_to_read(&*bus, client, Ok((reply.payload, Some(age)))).await };

                return self.poll_or_spawn(send.boxed());
            }

            match failover.route_read(&route.owner, &job, client) {
                ReadRouting::Forward => {}
                ReadRouting::ForwardAndProbe => {
                    let server = Arc::clone(&self.server);
                    self.tasks.spawn(async move { failover.probe_owner(route, server).await });
                }
                ReadRouting::ReadReplicas(read) => {
                    let server = Arc::clone(&self.server);
                    return self.tasks.spawn(async move {
                        if !failover.read_replicas(&read).await {
                            // No replica responded, so wait for the next owner like any other request.
                            server.dispatch(job).await;
                        }
                    });
                }
            }
        }

        self.server.dispatch(job).await;
    }

    /// Returns the key and payload in the form that the service expects. The partition in the subject is ignored,
    /// because a subject mapping or client may have derived it from another key or an old partition count.
    fn key_and_payload(
        &self,
        operation: &str,
        key: Option<&str>,
        message: &Message,
    ) -> Result<(Bytes, Bytes), ServiceError> {
        if !self.operations.contains(&operation) {
            check_offered(&*self.service, &self.table, operation, &self.query_names)?;
        }

        let payload = message.payload.clone();
        match key {
            Some(key) => {
                let payload = self.service.keyed_payload(operation, key, payload, &message.headers)?;
                Ok((Bytes::copy_from_slice(key.as_bytes()), payload))
            }
            None if subject::wants_key(&message.subject) => {
                let message = format!("{operation}: missing key at the end of subject '{}'", message.subject);
                Err(ServiceError::new(ErrorCode::BadRequest, message))
            }
            None => {
                self.service.check_headers(operation, &payload, &message.headers)?;
                Ok((self.service.plain_key(operation, &payload)?, payload))
            }
        }
    }

    /// Handles a query. If the subject contains a key, the handler receives `{"key": <key>}` instead of the message's
    /// payload.
    async fn handle_query(&self, query: &str, key: Option<&str>, message: Message, arrival: Arrival) {
        let Some(reply) = message.reply.clone() else { return };

        // Slow queries are served only on `<ring>.<query>`, so that permission to publish on subjects with a key does
        // not grant access to them.
        if subject::is_plain(&message.subject)
            && let Some(response) = self.queries.answer_later(query, &message)
        {
            let timeout = milliseconds_header(&message, TIMEOUT_HEADER).ok().flatten();
            let response = arrival.write_limit(timeout).scope(response);

            let span = ingress_span(query, &message);
            let response = with_trace_context(span.context(), response)
                .map(move |result| result.inspect_err(|error| span.fail(&error.code)));
            return self.respond_async(query, reply, message.payload.len(), response.boxed()).await;
        }

        let payload = match key {
            Some(key) => serde_json::json!({ "key": key }).to_string().into(),
            None => message.payload,
        };

        let result = match catch_service_panic(|| self.queries.answer(query, &payload).transpose()).transpose() {
            Some(result) => result.map_err(Refusal::Service),
            None => Err(Refusal::NotExecuted("the node is starting or leaving the ring".to_owned())),
        };

        let result = result.inspect_err(|rejection| self.micro.record_error(query, rejection.message()));
        self.respond(plain_message(reply, result)).await;
    }

    /// Responds from a separate task when the query completes. Concurrency is limited because responses may be large.
    async fn respond_async(&self, query: &str, reply: String, request_bytes: usize, response: LaterAnswer) {
        let Ok(permit) = Arc::clone(&self.query_permits).try_acquire_owned() else {
            let reason = format!("the node is already handling its limit of {MAX_ASYNC_QUERIES} requests of this kind");
            self.micro.record_error(query, &reason);
            return self.respond(plain_message(reply, Err(Refusal::Overloaded(reason)))).await;
        };

        let budget = AdmissionBudget::process();

        // The request is held as received, and as encoded commands.
        let Some(memory) = budget.try_reserve(BudgetShare::Calls, 2 * request_bytes) else {
            budget.record_rejection(BudgetShare::Calls);
            let rejection = Refusal::no_memory();
            self.micro.record_error(query, rejection.message());
            return self.respond(plain_message(reply, Err(rejection))).await;
        };

        let bus = Arc::clone(&self.bus);
        let micro = Arc::clone(&self.micro);
        let query = query.to_owned();

        self.tasks.spawn(async move {
            let message = "the request timed out and may have been partly executed; check its effect before retrying";
            let timed_out = || Err(ServiceError::outcome_unknown(message));
            let result = tokio::time::timeout(MAX_TIMEOUT, response).await.unwrap_or_else(|_| timed_out());
            let result = result.inspect_err(|error| micro.record_error(&query, &error.message));

            respond_plain(&*bus, plain_message(reply, result.map_err(Refusal::Service)), || false).await;
            drop((permit, memory));
        });
    }

    fn plain_job(&self, operation: String, request: PlainRequest, message: Message, arrival: Arrival) -> Job {
        let PlainRequest { key, payload, id, retry_age, remaining } = request;
        let now = self.clock.now();
        let first_sent = now - retry_age.unwrap_or_default() - arrival.delay();
        let dedup = id.map(|id| DedupInfo { id, first_sent, again: retry_age.is_some() });
        let mut request = Request { operation, key, payload, form: Form::Plain, remaining, once: dedup };

        if !message.headers.is_empty()
            && let Some(hooks) = self.service.builtin_hooks().plain_headers
            && let Some(operation) = hooks.plain_operation(&request, &message.headers)
        {
            request.operation = operation;
        }

        Job {
            partition: self.key_hash.partition(&request.key, self.partitions),
            epoch: Epoch::ZERO,
            hops: 0,
            trace: header(&message, TRACE_HEADER).and_then(parse_traceparent),
            request,
            deadline: now + remaining,
            answer: message.reply.map_or(ResponseTarget::Nobody, ResponseTarget::Plain),
        }
    }

    async fn reject(&self, reply: Option<String>, error: ServiceError) {
        if let Some(reply) = reply {
            self.respond(plain_message(reply, Err(Refusal::Service(error)))).await;
        }
    }
}

fn ingress_span(operation: &str, message: &Message) -> Span {
    Span::for_request(
        || format!("NATS {operation}"),
        |name| {
            let values = message.headers.iter().filter(|(header_name, _)| header_name.eq_ignore_ascii_case(name));
            values.map(|(_, value)| value.as_str()).collect()
        },
    )
}

/// Catches panics, so that a message that panics the service does not kill its subject's reader.
fn catch_service_panic<T>(work: impl FnOnce() -> Result<T, ServiceError>) -> Result<T, ServiceError> {
    let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
    outcome.unwrap_or_else(|_| {
        Err(ServiceError::new(
            ErrorCode::Internal,
            format!("{OUTCOME_UNKNOWN}: the service panicked while handling the request; see the node's log"),
        ))
    })
}

/// The value of a header that gives a duration in milliseconds.
fn milliseconds_header(message: &Message, name: &str) -> Result<Option<Duration>, ServiceError> {
    let Some(text) = header(message, name) else { return Ok(None) };

    let invalid = |_| {
        let escaped = text.escape_debug();
        ServiceError::bad_request(format!("header \"{name}\": expected a number of milliseconds, got '{escaped}'"))
    };

    text.trim().parse().map(Duration::from_millis).map(Some).map_err(invalid)
}

/// The request ID, if the client supplied one.
fn request_id(operation: &str, key: &[u8], message: &Message) -> Result<Option<RequestId>, ServiceError> {
    let http_form = || header(message, "Idempotency-Key").map(|name| name.trim().trim_matches('"'));
    let Some(name) = header(message, REQUEST_ID_HEADER).or_else(http_form) else { return Ok(None) };
    RequestId::named(name.trim().as_bytes(), operation, key)
        .map(Some)
        .map_err(|error| ServiceError::new(ErrorCode::BadRequest, format!("header \"{REQUEST_ID_HEADER}\": {error}")))
}

fn header<'a>(message: &'a Message, name: &str) -> Option<&'a str> {
    message
        .headers
        .iter()
        .find(|(header_name, _)| header_name.eq_ignore_ascii_case(name))
        .map(|(_, value)| value.as_str())
}
