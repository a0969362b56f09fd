//! Connects a sidecar node to HTTP and to plain NATS queries.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use serde_json::Value;

use super::any_service::{ALERTS, JOURNAL, answer_query, journal, metrics_text, owner_view};
use super::view::{NodeView, OwnerView};
use crate::health::Health;
use crate::journal::{JournalPage, JournalQuery};
use crate::metrics::Metrics;
use crate::node::{LaterAnswer, Queries, Ring, Status};
use crate::rpc::Message;
use crate::service::ServiceError;
use crate::sidecar::WorkerService;
use crate::types::NodeName;

pub(in crate::http) struct SidecarView {
    pub(in crate::http) ring: Ring,
    pub(in crate::http) metrics: Arc<Metrics>,
    /// Set if the view decides the node's readiness.
    pub(in crate::http) service: Option<Arc<WorkerService>>,
}

impl NodeView for SidecarView {
    fn node(&self) -> NodeName {
        self.ring.name().clone()
    }

    fn status(&self) -> Status {
        let mut status = self.ring.status();

        status.not_ready = status.not_ready.or_else(|| self.service.as_ref()?.not_ready_reason());
        status
    }

    fn owner(&self, key: &[u8]) -> OwnerView {
        owner_view(&self.ring, key)
    }

    fn cache_stats(&self) -> Value {
        Value::Null
    }

    fn reaches_itself(&self, timeout: Duration) -> BoxFuture<'_, bool> {
        self.ring.reaches_itself(timeout).boxed()
    }

    fn metrics_text(&self) -> String {
        metrics_text(&self.ring, &self.metrics, Vec::new())
    }

    fn ring_handle(&self) -> Option<&Ring> {
        Some(&self.ring)
    }

    fn health(&self) -> Health {
        self.ring.health()
    }

    fn journal<'a>(&'a self, query: &'a JournalQuery) -> BoxFuture<'a, Result<JournalPage, ServiceError>> {
        self.ring.journal(query).boxed()
    }
}

pub(crate) struct SidecarQueries(pub(crate) Arc<Metrics>);

impl SidecarQueries {
    pub(crate) const NAMES: [&str; 5] = ["owner", "stats", "ring", ALERTS, JOURNAL];
}

impl Queries for SidecarQueries {
    fn answer(&self, ring: &Ring, query: &str, payload: &[u8]) -> Result<Bytes, ServiceError> {
        let view = SidecarView { ring: ring.clone(), metrics: Arc::clone(&self.0), service: None };

        answer_query(&view, &Self::NAMES, query, payload)
    }

    fn answer_later(&self, ring: &Ring, query: &str, message: &Message) -> Option<LaterAnswer> {
        let ring = ring.clone();
        let payload = message.payload.clone();
        (query == JOURNAL).then(|| async move { journal(&ring, &payload).await }.boxed())
    }

    fn accepts_key(&self, query: &str) -> bool {
        query != JOURNAL
    }
}
