//! The state shared by the handlers, and the cache clients that they derive from a request's headers.

use std::fmt;
use std::sync::Arc;

use axum::http::HeaderMap;
use tokio_util::sync::CancellationToken;

use super::watch_hub::WatchHub;
use crate::cache::{CacheClient, MAX_KEY_BYTES};
use crate::http::introspection::NodeView;
use crate::http::protocol::headers::{idempotency_key, read_from, tags};
use crate::http::protocol::{ApiError, BodyBudget, RequestLimits};
use crate::types::Consistency;

/// Allowance for the rest of a body: the key, each byte of which may be escaped as `\uXXXX`, other fields and white
/// space.
const BODY_OVERHEAD_BYTES: usize = 6 * MAX_KEY_BYTES + 4096;

/// State shared by the handlers. Cheap to clone.
#[derive(Clone)]
pub struct AppState {
    pub(super) cache: CacheClient,
    pub(super) view: Arc<dyn NodeView>,
    pub(super) bodies: BodyBudget,
    pub(in crate::http) limits: RequestLimits,
    /// Cancelled when the node is about to leave, which fails `/ready`.
    pub(super) leaving: CancellationToken,
    pub(super) hub: Option<Arc<WatchHub>>,
}

impl AppState {
    /// Serves cache operations through `cache`, and everything else from `view`.
    pub fn new(cache: CacheClient, view: Arc<dyn NodeView>, limits: RequestLimits) -> Self {
        let body_max_bytes = cache.limits().max_value_bytes + BODY_OVERHEAD_BYTES;
        Self {
            cache,
            view,
            bodies: BodyBudget::new(limits, body_max_bytes),
            limits,
            leaving: CancellationToken::new(),
            hub: None,
        }
    }

    /// Serves `/v1/watch` from this hub.
    #[must_use]
    pub fn with_watch_hub(self, hub: Arc<WatchHub>) -> Self {
        hub.set_near_listener(self.cache.near_listener());
        Self { hub: Some(hub), ..self }
    }

    /// Makes `/ready` fail once `leaving` is cancelled. The node keeps serving other requests until it leaves.
    #[must_use]
    pub fn with_shutdown_token(self, leaving: CancellationToken) -> Self {
        Self { leaving, ..self }
    }

    /// The former name of [`Self::with_watch_hub`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `with_watch_hub`")]
    #[must_use]
    pub fn watched_by(self, hub: Arc<WatchHub>) -> Self {
        self.with_watch_hub(hub)
    }

    /// The former name of [`Self::with_shutdown_token`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `with_shutdown_token`")]
    #[must_use]
    pub fn leaving_once(self, leaving: CancellationToken) -> Self {
        self.with_shutdown_token(leaving)
    }

    /// A cache client with the requested consistency level, if any.
    pub(super) fn cache_at(&self, consistency: Option<Consistency>) -> CacheClient {
        let cache = self.cache.clone();
        match consistency {
            Some(level) => cache.with_consistency(level),
            None => cache,
        }
    }

    /// A cache client for a read, with the request's read preference or else the ring's default.
    pub(super) fn reader(
        &self,
        headers: &HeaderMap,
        consistency: Option<Consistency>,
    ) -> Result<CacheClient, ApiError> {
        Ok(self.cache_at(consistency).with_reads_from(read_from(headers)?.unwrap_or_else(|| self.view.reads_from())))
    }

    /// A cache client for a write, with the request ID and tags from the headers.
    pub(super) fn writer(
        &self,
        headers: &HeaderMap,
        consistency: Option<Consistency>,
    ) -> Result<CacheClient, ApiError> {
        let cache = match tags(headers)? {
            Some(tags) => self.cache_at(consistency).with_tags(tags)?,
            None => self.cache_at(consistency),
        };
        Ok(match idempotency_key(headers)? {
            Some(name) => cache.with_request_id(name),
            None => cache,
        })
    }
}

impl fmt::Debug for AppState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AppState").field("limits", &self.limits).finish_non_exhaustive()
    }
}
