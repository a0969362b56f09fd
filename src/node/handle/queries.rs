//! Handles queries: plain NATS requests that any node can respond to itself, without routing them to an owner.
//!
//! `Ingress` receives them before the node's handle exists, so `QueryContext` is given the handle and the handler
//! later.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::ring::{Ring, WeakRing};
use crate::node::base::{LaterAnswer, Status};
use crate::node::ingress::LocalQueries;
use crate::rpc::{MemoryReport, Message};
use crate::service::{ReadThrough, Request, ServiceError, json};

/// The query through which commands read alerts and load. It needs no handler.
pub(super) const ALERTS_QUERY: &str = "alerts";

/// Handles queries: plain NATS requests on `<ring>.<query>` that any node responds to itself, without routing.
///
/// Name the queries with [`NodeBuilder::queries`](crate::NodeBuilder::queries), and install the handler with
/// [`Ring::answer_queries`].
///
/// ```no_run
/// # use std::sync::Arc;
/// # use nats_ring::{BoxError, Bytes, NodeBuilder, Ring, Service, ServiceError};
/// struct Owned;
///
/// impl nats_ring::node::Queries for Owned {
///     fn answer(&self, ring: &Ring, _query: &str, _payload: &[u8]) -> Result<Bytes, ServiceError> {
///         Ok(ring.status().owned().to_string().into())
///     }
/// }
///
/// # async fn example(node: NodeBuilder, service: Arc<dyn Service>) -> Result<(), BoxError> {
/// let ring = node.queries(vec!["owned"]).start(service).await?;
/// ring.answer_queries(Arc::new(Owned));
/// # Ok(()) }
/// ```
pub trait Queries: Send + Sync + 'static {
    /// Returns the text response to `query`.
    ///
    /// `ring` is the node that received the query. Do not store it: a node drains only when its last handle is dropped.
    ///
    /// # Errors
    ///
    /// [`ServiceError`] if the query is malformed or cannot be answered now.
    fn answer(&self, ring: &Ring, query: &str, payload: &[u8]) -> Result<Bytes, ServiceError>;

    /// Returns a future that produces the response to a slow query, or `None` if [`Queries::answer`] handles the query.
    /// The future may hold a handle to the node.
    ///
    /// Called only for messages on `<ring>.<query>` itself, so permission to publish on subjects that contain a key
    /// does not grant access to these queries.
    fn answer_later(&self, _ring: &Ring, _query: &str, _message: &Message) -> Option<LaterAnswer> {
        None
    }

    /// Whether [`Queries::answer`] handles the query, which then also works on `<ring>.key.<query>.<key>`. Defaults to
    /// `true`.
    fn accepts_key(&self, _query: &str) -> bool {
        true
    }

    /// Whether a plain NATS client's read asks to be served by the nearest replica, even if that is stale. Defaults to
    /// `false`.
    fn is_for_nearest(&self, _request: &Request) -> bool {
        false
    }

    /// Serves a plain read of another node's key through the near cache, with a staleness bound if the result may be
    /// stale. The default, `None`, sends the read to the owner.
    fn read_through(&self, _request: &Request) -> Option<ReadThrough> {
        None
    }
}

/// The node's handle and its query handler, each set once.
#[derive(Default)]
pub(super) struct QueryContext {
    pub(super) ring: OnceLock<WeakRing>,
    pub(super) handler: OnceLock<Arc<dyn Queries>>,
}

impl QueryContext {
    /// The node's handle, or `None` while the node is starting or leaving.
    fn ring(&self) -> Option<Ring> {
        self.ring.get()?.upgrade()
    }
}

impl LocalQueries for QueryContext {
    fn status(&self) -> Option<Status> {
        self.ring().map(|ring| ring.status())
    }

    fn save_problem(&self) -> Option<String> {
        self.ring()?.inner.persistence_alert.save_problem()
    }

    fn may_handle_messages(&self) -> bool {
        self.ring().and_then(|ring| ring.consumer_report()).is_some_and(|report| report.may_handle_messages())
    }

    fn memory_report(&self) -> Option<MemoryReport> {
        let ring = self.ring()?;
        let parts = &ring.inner.parts;
        let hooks = parts.service.builtin_hooks();
        let usage = match hooks.stored_state {
            Some(state) => state.usage(),
            None => hooks.memory?.usage(),
        };

        Some(MemoryReport {
            usage,
            is_stateful: hooks.stored_state.is_some(),
            is_expected_back: parts.returning.keep.is_some() && !parts.returning.delay.is_zero(),
        })
    }

    fn answer(&self, query: &str, payload: &[u8]) -> Option<Result<Bytes, ServiceError>> {
        let ring = self.ring()?;
        match self.handler.get() {
            Some(handler) => Some(handler.answer(&ring, query, payload)),
            None => (query == ALERTS_QUERY).then(|| json(&ring.health())),
        }
    }

    fn answer_later(&self, query: &str, message: &Message) -> Option<LaterAnswer> {
        self.handler.get()?.answer_later(&self.ring()?, query, message)
    }

    fn accepts_key(&self, query: &str) -> bool {
        self.handler.get().is_some_and(|handler| handler.accepts_key(query))
    }

    fn is_for_nearest(&self, request: &Request) -> bool {
        self.handler.get().is_some_and(|handler| handler.is_for_nearest(request))
    }

    fn read_through(&self, request: &Request) -> Option<ReadThrough> {
        self.handler.get()?.read_through(request)
    }
}
