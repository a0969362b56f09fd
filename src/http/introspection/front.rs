//! Adapters that connect a cache node to its *front ends*, the interfaces for callers that do not use this crate: HTTP,
//! plain NATS requests and Prometheus.
//!
//! - [`CacheNodeView`] supplies the node's status to the HTTP API.
//! - [`CacheQueries`] handles *queries*: plain NATS requests, such as `<ring>.stats`, that any node can serve.
//! - [`RequestCounter`] and [`count_events`] record requests and ring events in the node's [`Metrics`].
//!
//! ```no_run
//! use std::sync::Arc;
//!
//! use nats_ring::http::front::{CacheNodeView, CacheQueries, RequestCounter, count_events, queries};
//! use nats_ring::metrics::Metrics;
//!
//! # use nats_ring::{BoxError, NodeBuilder, cache::CacheService};
//! # async fn example(builder: NodeBuilder, cache: Arc<CacheService>) -> Result<(), BoxError> {
//! let metrics = Arc::new(Metrics::new(&["get", "set", "delete"]));
//! let builder = builder.queries(queries()).observer(Arc::new(RequestCounter(metrics.clone())));
//! let ring = builder.start(cache.clone()).await?;
//! ring.answer_queries(Arc::new(CacheQueries { cache: cache.clone(), metrics: metrics.clone() }));
//! tokio::spawn(count_events(&ring, metrics.clone()));
//! let view = CacheNodeView { ring, cache, metrics }; // for `AppState::new`
//! # Ok(()) }
//! ```

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use serde_json::json;
use tokio::sync::broadcast::error::RecvError;

use super::any_service::{ALERTS, JOURNAL, answer_query, journal, metrics_text, owner_view};
use super::metrics::{cache_metrics, database_metrics, near_cache_metrics, repair_metrics};
use super::view::{NodeView, OwnerView};
use crate::cache::fields::Field;
use crate::cache::misnamed_fields::IntendedOption;
use crate::cache::selection_params::{SELECTION_OPERATIONS, SelectionParams};
use crate::cache::{CacheClient, CacheService, batch};
use crate::health::Health;
use crate::journal::{JournalPage, JournalQuery};
use crate::metrics::{Hook, Metrics, RequestOutcome, SampledMetric};
use crate::node::{Event, LaterAnswer, MemberChange, Queries, Ring, Status, WeakRing};
use crate::rpc::Message;
use crate::rpc::server::RequestObserver;
use crate::service::{ReadThrough, Request, ServiceError};
use crate::types::{NodeName, ReadFrom, RequestTotals};

/// The source of the status routes of a cache node. See the [module's example](crate::http::front).
pub struct CacheNodeView {
    /// The node.
    pub ring: Ring,
    /// The cache service on the node.
    pub cache: Arc<CacheService>,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
}

impl NodeView for CacheNodeView {
    fn node(&self) -> NodeName {
        self.ring.name().clone()
    }

    fn status(&self) -> Status {
        self.ring.status()
    }

    fn owner(&self, key: &[u8]) -> OwnerView {
        owner_view(&self.ring, key)
    }

    fn cache_stats(&self) -> serde_json::Value {
        // Only numbers, so serialisation cannot fail.
        let mut stats = serde_json::to_value(self.cache.stats()).unwrap_or_default();
        if let Some(stats) = stats.as_object_mut() {
            stats.insert("copies_compared".to_owned(), json!(self.cache.repair_stats()));

            let loads = self.cache.load_stats().into_iter().map(|(prefix, loads)| (prefix, json!(loads)));
            let databases = serde_json::Map::from_iter(loads);
            if !databases.is_empty() {
                let pending_bytes = self.cache.pending_write_bytes();
                stats.insert("databases".to_owned(), json!({ "loads": databases, "unwritten_bytes": pending_bytes }));
            }

            stats.extend(self.cache.near_stats().map(|near_stats| ("near".to_owned(), json!(near_stats))));
        }

        stats
    }

    fn reaches_itself(&self, timeout: Duration) -> BoxFuture<'_, bool> {
        self.ring.reaches_itself(timeout).boxed()
    }

    fn reads_from(&self) -> ReadFrom {
        self.ring.reads_from()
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

    fn metrics_text(&self) -> String {
        let mut sampled = cache_metrics(&self.cache.stats());
        let help = "Requests per second for the hottest key that this node owns";
        sampled.push(SampledMetric::gauge(
            "hottest_key_requests_per_second",
            help,
            self.cache.hottest_key_rate() as f64,
        ));

        sampled.extend(repair_metrics(&self.cache.repair_stats()));
        sampled.extend(database_metrics(&self.cache));
        sampled.extend(self.cache.near_stats().iter().flat_map(near_cache_metrics));

        metrics_text(&self.ring, &self.metrics, sampled, Vec::new())
    }
}

/// Handles the [`queries`] on a cache node. See the [module's example](crate::http::front).
pub struct CacheQueries {
    /// The cache service on the node.
    pub cache: Arc<CacheService>,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
}

impl Queries for CacheQueries {
    fn answer(&self, ring: &Ring, query: &str, payload: &[u8]) -> Result<bytes::Bytes, ServiceError> {
        let ring = ring.clone();
        let cache = Arc::clone(&self.cache);
        let metrics = Arc::clone(&self.metrics);

        answer_query(&CacheNodeView { ring, cache, metrics }, &queries(), query, payload)
    }

    fn answer_later(&self, ring: &Ring, query: &str, message: &Message) -> Option<LaterAnswer> {
        let ring = ring.clone();
        let limits = self.cache.limits();
        let payload = message.payload.clone();

        if query == JOURNAL {
            return Some(async move { journal(&ring, &payload).await }.boxed());
        }

        let client = CacheClient::new(Arc::new(ring), limits);

        if query == BATCH {
            let client = batch::client_for_headers(client, &message.headers);
            return Some(async move { batch::run(&client?, &payload, limits.max_value_bytes).await }.boxed());
        }

        let operation = SELECTION_OPERATIONS.into_iter().find(|operation| *operation == query)?;

        // These operations store nothing, so a header that only resembles an option of a write is ignored.
        let mut headers = message.headers.clone();
        headers.retain(|(name, _)| Field::of_header(name).is_some() || IntendedOption::from_name(name).is_none());

        let client = batch::client_for_headers(client, &headers);
        let select = async move {
            let response = SelectionParams::parse(operation, &payload)?.execute(&client?, operation).await;
            Ok(response?.to_string().into())
        };

        Some(select.boxed())
    }

    fn accepts_key(&self, query: &str) -> bool {
        QUERIES.contains(&query) || query == ALERTS
    }

    fn is_for_nearest(&self, request: &Request) -> bool {
        CacheService::wants_nearest_read(request)
    }

    fn read_through(&self, request: &Request) -> Option<ReadThrough> {
        self.cache.read_via_near_cache(request)
    }
}

/// The basic queries that any node answers locally. [`queries`] returns the full list.
pub const QUERIES: [&str; 3] = ["owner", "stats", "ring"];
/// The query that runs several commands at once.
const BATCH: &str = "batch";

/// All queries that plain NATS clients can send to any node.
pub fn queries() -> Vec<&'static str> {
    QUERIES.into_iter().chain([BATCH]).chain(SELECTION_OPERATIONS).chain([ALERTS, JOURNAL]).collect()
}

/// A request observer that records each request's outcome and latency in these metrics. See the [module's
/// example](crate::http::front).
pub struct RequestCounter(pub Arc<Metrics>);

impl RequestObserver for RequestCounter {
    fn answered(&self, operation: &str, code: &str, elapsed: Duration) {
        self.answered_many(operation, code, elapsed, 1);
    }

    fn answered_many(&self, operation: &str, code: &str, elapsed: Duration, count: u64) {
        let outcome = if code == "ok" { RequestOutcome::Ok } else { RequestOutcome::of_error(code) };
        self.0.record_requests(operation, outcome, elapsed, count);
    }

    fn request_totals(&self) -> RequestTotals {
        self.0.request_totals()
    }

    fn confirmed(&self) {
        self.0.record_confirmed_request();
    }
}

/// Records ring events in `metrics`, from this call until the node's handle is dropped.
pub fn count_events(ring: &Ring, metrics: Arc<Metrics>) -> impl Future<Output = ()> + Send + use<> {
    let mut events = ring.events();
    let ring = ring.downgrade();
    async move {
        loop {
            match events.recv().await {
                Ok(event) => count_event(&metrics, &ring, &event),
                // Metrics are best effort, so missed events are not recovered.
                Err(RecvError::Lagged(missed)) => tracing::warn!(missed, "metrics missed some ring events"),
                Err(RecvError::Closed) => return,
            }
        }
    }
}

fn count_event(metrics: &Metrics, ring: &WeakRing, event: &Event) {
    match event {
        Event::Owned { .. } => metrics.record_epoch_change(),
        // Requests are parked for the whole move, including the state transfer, so the pause is also its duration.
        Event::MoveFinished { pause, .. } => metrics.record_move(*pause, *pause),
        Event::MoveAbandoned { pause, .. } => metrics.record_move_abandoned(*pause),
        Event::HookFailed { hook, .. } | Event::HookHung { hook, .. } => metrics.record_hook_failure(match *hook {
            "on_own" => Hook::OnOwn,
            "snapshot" => Hook::Snapshot,
            "restore" => Hook::Restore,
            _ => Hook::OnRelease,
        }),
        Event::Member { node, change: MemberChange::Gone }
            if ring.upgrade().is_some_and(|ring| ring.was_evicted(node)) =>
        {
            metrics.record_eviction_seen()
        }
        Event::TaskRestarted { .. } => metrics.record_task_restart(),
        _ => {}
    }
}
