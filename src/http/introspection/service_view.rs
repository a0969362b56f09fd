//! Connects the node of a service other than the cache to HTTP and to plain NATS queries.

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
use crate::metrics::{Metrics, SampledMetric};
use crate::node::{LaterAnswer, Queries, Ring, Status};
use crate::rpc::Message;
use crate::service::ServiceError;
use crate::types::NodeName;

pub(crate) struct ServiceView {
    pub(crate) ring: Ring,
    pub(crate) metrics: Arc<Metrics>,
    /// Set if the view serves the node's readiness and metrics.
    pub(crate) service: Option<Arc<dyn ServiceStatus>>,
}

/// What a service adds to the status of its node.
pub(crate) trait ServiceStatus: Send + Sync {
    /// The reason why the service cannot take requests.
    fn not_ready(&self) -> Option<String> {
        None
    }

    fn metrics(&self) -> Vec<SampledMetric> {
        Vec::new()
    }
}

impl NodeView for ServiceView {
    fn node(&self) -> NodeName {
        self.ring.name().clone()
    }

    fn status(&self) -> Status {
        let mut status = self.ring.status();

        if let Some(service) = &self.service {
            status.not_ready = status.not_ready.or_else(|| service.not_ready());
        }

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
        let of_service = self.service.as_ref().map(|service| service.metrics()).unwrap_or_default();

        metrics_text(&self.ring, &self.metrics, Vec::new(), of_service)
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

pub(crate) struct ServiceQueries(pub(crate) Arc<Metrics>);

impl ServiceQueries {
    pub(crate) const NAMES: [&str; 5] = ["owner", "stats", "ring", ALERTS, JOURNAL];
}

impl Queries for ServiceQueries {
    fn answer(&self, ring: &Ring, query: &str, payload: &[u8]) -> Result<Bytes, ServiceError> {
        let view = ServiceView { ring: ring.clone(), metrics: Arc::clone(&self.0), service: None };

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
