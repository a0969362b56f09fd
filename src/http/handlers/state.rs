//! The state shared by the handlers, and the cache clients that they derive from a request's headers.

use std::fmt;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, Uri};
use bytes::Bytes;
use tokio_util::sync::CancellationToken;

use super::read_window::ReadWindow;
use super::status::StatusState;
use super::watch_hub::WatchHub;
use crate::cache::command::Command;
use crate::cache::json::BodyOptions;
use crate::cache::{CacheClient, GetReply, MAX_KEY_BYTES, after_local_attempt, fresh_ttl, get_local};
use crate::http::introspection::NodeView;
use crate::http::protocol::headers::tags;
use crate::http::protocol::parameters::{consistency, read_from, request_id};
use crate::http::protocol::{ApiError, BodyReader, HeaderKinds, RequestLimits, UNCOUNTED_BYTES};
use crate::rpc::Reply;
use crate::types::{AdmissionBudget, BudgetPermit, BudgetShare, Consistency};

/// Allowance for the part of a JSON body that is not the value: the key, each byte of which may take six bytes as
/// `\uXXXX`, and 4 KiB for other fields and white space.
const BODY_OVERHEAD_BYTES: usize = 6 * MAX_KEY_BYTES + 4096;

/// The result of [`AppState::read`].
pub(super) struct AdmittedRead {
    pub(super) reply: GetReply,
    /// How far behind the owner the reply may be. `None` if the owner served it.
    pub(super) staleness: Option<Duration>,
    /// Memory for the response, if the value is large.
    pub(super) permit: Option<BudgetPermit>,
}

/// State shared by the handlers. Cheap to clone. See [`app`](crate::http::app) for an example.
#[derive(Clone)]
pub struct AppState {
    pub(super) cache: CacheClient,
    pub(super) view: Arc<dyn NodeView>,
    pub(super) body_reader: BodyReader,
    read_window: Arc<ReadWindow>,
    pub(in crate::http) limits: RequestLimits,
    /// Cancelled when the node is about to leave, which fails `/ready` and ends the streams of `/v1/watch`.
    pub(super) shutdown: CancellationToken,
    /// If `None`, `/v1/watch` responds with 503.
    pub(super) watch_hub: Option<Arc<WatchHub>>,
}

impl AppState {
    /// Serves cache operations through `cache`, and everything else from `view`.
    pub fn new(cache: CacheClient, view: Arc<dyn NodeView>, limits: RequestLimits) -> Self {
        let body_max_bytes = cache.limits().max_value_bytes + BODY_OVERHEAD_BYTES;
        Self {
            cache,
            view,
            body_reader: BodyReader::new(limits, body_max_bytes),
            read_window: Arc::new(ReadWindow::new()),
            limits,
            shutdown: CancellationToken::new(),
            watch_hub: None,
        }
    }

    /// Serves `/v1/watch` from this hub.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn with_watch_hub(self, watch_hub: Arc<WatchHub>) -> Self {
        watch_hub.set_near_listener(self.cache.near_listener());
        Self { watch_hub: Some(watch_hub), ..self }
    }

    /// Makes `/ready` fail once `shutdown` is cancelled. The node keeps serving other requests until it leaves.
    #[must_use]
    pub fn with_shutdown_token(self, shutdown: CancellationToken) -> Self {
        Self { shutdown, ..self }
    }

    /// How long a browser or proxy may reuse an entry, if the caller allows `wanted`.
    pub(super) fn max_age(
        &self,
        wanted: Duration,
        key: &str,
        age: Duration,
        remaining_ttl: Option<Duration>,
    ) -> Duration {
        let Some(remaining_ttl) = remaining_ttl else { return wanted };

        wanted.min(fresh_ttl(&self.cache, key.as_bytes(), age, remaining_ttl))
    }

    /// Uses `budget` instead of the one that was sized by the request limits.
    #[cfg(feature = "cli")]
    pub(in crate::http) fn with_budget(mut self, budget: &Arc<AdmissionBudget>) -> Self {
        self.body_reader.budget = Arc::clone(budget);
        self
    }

    pub(in crate::http) fn status_state(&self) -> StatusState {
        StatusState { service: "cache", view: Arc::clone(&self.view), shutdown: self.shutdown.clone() }
    }

    pub(in crate::http) fn budget(&self) -> &Arc<AdmissionBudget> {
        &self.body_reader.budget
    }

    /// Waits for the memory for a response of this size.
    async fn reserve_response(&self, bytes: usize) -> Result<BudgetPermit, ApiError> {
        let permit = self.budget().reserve(BudgetShare::Responses, bytes, self.limits.body_timeout).await;
        permit.ok_or_else(ApiError::no_memory_for_response)
    }

    /// Reads an entry. Its size is known only afterwards, so a value that does not fit in the budget is discarded, and
    /// read again when it does.
    ///
    /// `reader` is the request's own client, if it has options.
    pub(super) async fn read(&self, reader: Option<&CacheClient>, key: &[u8]) -> Result<AdmittedRead, ApiError> {
        let client = reader.unwrap_or(&self.cache);

        // A large local value is copied and counted without a wait in between, so it needs no slot in the window.
        let cache = if let Some(reply) = get_local(client, key, UNCOUNTED_BYTES).await.transpose()? {
            let bytes = value_bytes(&reply);
            if bytes <= UNCOUNTED_BYTES {
                return Ok(AdmittedRead { reply, staleness: None, permit: None });
            }

            if let Some(permit) = self.budget().try_reserve(BudgetShare::Responses, bytes) {
                return Ok(AdmittedRead { reply, staleness: None, permit: Some(permit) });
            }

            client.clone()
        } else {
            after_local_attempt(client)
        };

        let cache = if reader.is_some() { cache } else { cache.with_reads_from(self.view.reads_from()) };

        // Boxed, so that this larger future is not moved for every local read.
        Box::pin(self.fetch(cache, Bytes::copy_from_slice(key))).await
    }

    async fn fetch(&self, cache: CacheClient, key: Bytes) -> Result<AdmittedRead, ApiError> {
        let mut permit = None;
        loop {
            let bytes = {
                let fetch = pin!(cache.read(key.clone()));
                let (reply, staleness) = self.fetch_value(fetch, |(reply, _)| value_bytes(reply)).await?;
                let bytes = value_bytes(&reply);

                if bytes > UNCOUNTED_BYTES && permit.is_none() {
                    permit = self.budget().try_reserve(BudgetShare::Responses, bytes);
                }

                if bytes <= UNCOUNTED_BYTES || permit.is_some() {
                    return Ok(AdmittedRead { reply, staleness, permit });
                }

                bytes
            };

            permit = Some(self.reserve_response(bytes).await?);
        }
    }

    /// Runs a write that returns a value. It cannot be rejected once the size of its response is known. So unless the
    /// largest value would fit, it first waits for that much memory.
    pub(super) async fn write_and_read(
        &self,
        cache: &CacheClient,
        key: Bytes,
        command: &Command<'_>,
    ) -> Result<Reply, ApiError> {
        let write = pin!(async {
            let max_bytes = cache.limits().max_value_bytes;
            let _permit = match self.budget().has_room(BudgetShare::Responses, max_bytes) {
                true => None,
                false => Some(self.reserve_response(max_bytes).await?),
            };
            Ok(cache.run(key, command).await?)
        });

        self.fetch_value(write, |reply| reply.payload.len()).await
    }

    /// Runs `fetch` in the read window, which keeps the values in flight to what the budget has left.
    fn fetch_value<T, E>(
        &self,
        fetch: Pin<&mut impl Future<Output = Result<T, E>>>,
        bytes_of: impl FnOnce(&T) -> usize,
    ) -> impl Future<Output = Result<T, E>> {
        let memory_bytes = || self.budget().in_flight_limit_bytes();
        self.read_window.run(memory_bytes, fetch, |result| result.as_ref().map_or(0, bytes_of))
    }

    /// A cache client with the requested consistency level, if any.
    fn cache_with_consistency(&self, consistency: Option<Consistency>) -> CacheClient {
        let cache = self.cache.clone();
        match consistency {
            Some(level) => cache.with_consistency(level),
            None => cache,
        }
    }

    /// A cache client for a read, with the request's consistency level, and its read preference or else the ring's.
    pub(super) fn reader(&self, uri: &Uri, headers: &HeaderMap) -> Result<CacheClient, ApiError> {
        let level = consistency(uri, headers)?;

        let given = HeaderKinds::of_request(uri, headers);
        let preference = if given.has(HeaderKinds::FRESHNESS) { read_from(uri, headers)? } else { None };
        let preference = preference.unwrap_or_else(|| self.view.reads_from());

        Ok(self.cache_with_consistency(level).with_reads_from(preference))
    }

    /// A cache client for a write, with the request's consistency level, tags and request ID.
    pub(super) fn writer(
        &self,
        uri: &Uri,
        headers: &HeaderMap,
        in_body: &BodyOptions,
    ) -> Result<CacheClient, ApiError> {
        let cache = self.cache_with_consistency(consistency(uri, headers)?.or(in_body.consistency));
        let cache = match tags(headers)? {
            Some(tags) => cache.with_tags(tags)?,
            None => cache,
        };

        Ok(match request_id(uri, headers, in_body)? {
            Some(request_id) => cache.with_request_id(request_id),
            None => cache,
        })
    }
}

fn value_bytes(reply: &GetReply) -> usize {
    reply.found.as_ref().map_or(0, |entry| entry.value.len())
}

impl fmt::Debug for AppState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AppState").field("limits", &self.limits).finish_non_exhaustive()
    }
}
