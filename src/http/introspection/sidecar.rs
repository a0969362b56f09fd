//! Connects a sidecar node to HTTP and to plain NATS queries.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use serde_json::Value;

use super::any_service::{ALERTS, JOURNAL, answer_query, journal, metrics_text, owner_view};
use super::view::{NodeView, OwnerView};
use crate::health::{Health, JobCounts};
use crate::journal::{JournalPage, JournalQuery};
use crate::metrics::{Metrics, SampledMetric};
use crate::node::{LaterAnswer, Queries, Ring, Status};
use crate::rpc::Message;
use crate::service::ServiceError;
use crate::sidecar::WorkerService;
use crate::state::{StateService, StateStats};
use crate::types::NodeName;

pub(in crate::http) struct SidecarView {
    pub(in crate::http) ring: Ring,
    pub(in crate::http) metrics: Arc<Metrics>,
    /// Set if the view serves the node's readiness and metrics.
    pub(in crate::http) service: Option<SidecarService>,
}

pub(in crate::http) enum SidecarService {
    Plain(Arc<WorkerService>),
    Stateful(Arc<StateService>),
}

impl NodeView for SidecarView {
    fn node(&self) -> NodeName {
        self.ring.name().clone()
    }

    fn status(&self) -> Status {
        let mut status = self.ring.status();

        if let Some(SidecarService::Plain(service)) = &self.service {
            status.not_ready = status.not_ready.or_else(|| service.not_ready_reason());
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
        let of_service = match &self.service {
            Some(SidecarService::Stateful(service)) => {
                let stats = service.stats();
                [state_metrics(&stats), job_metrics(&stats)].concat()
            }
            _ => Vec::new(),
        };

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

fn state_metrics(stats: &StateStats) -> Vec<SampledMetric> {
    let gauge = |name, help, value: u64| SampledMetric::gauge(name, help, value as f64);

    vec![
        gauge("state_keys", "Keys with a state or a timer in owned partitions", stats.keys),
        gauge("state_timers", "Timers in owned partitions", stats.timers),
        gauge("state_pending_messages", "Committed messages that are not published yet", stats.pending_messages),
        gauge("state_pending_sends", "Sends that wait at their sender or their target", stats.pending_sends),
        gauge("state_watches", "Watches that HTTP clients have open at this node", stats.watches),
        gauge("state_replies", "Replies that are recorded for retries", stats.replies),
        gauge("state_bytes", "Memory used by state in bytes, including replicas", stats.held_bytes),
        gauge("state_quota_bytes", "The quota of each partition in bytes", stats.quota_bytes),
        gauge(
            "state_fullest_partition_bytes",
            "Quota used by the fullest owned partition",
            stats.fullest_partition_bytes,
        ),
        SampledMetric::counter("state_calls", "Calls that the worker completed or rejected", stats.calls),
        SampledMetric::counter("state_replays", "Retries that got a recorded reply", stats.replays),
        SampledMetric::counter("state_timers_fired", "Timers that were handled successfully", stats.timers_fired),
        SampledMetric::counter("state_timer_failures", "Failed attempts to handle a timer", stats.timer_failures),
        SampledMetric::counter("state_sends_handled", "Sends that were handled successfully", stats.sends_handled),
        SampledMetric::counter("state_send_failures", "Failed attempts to handle a send", stats.send_failures),
        SampledMetric::counter(
            "state_messages_published",
            "Messages that a stream has stored",
            stats.messages_published,
        ),
        SampledMetric::counter("state_publish_failures", "Failed attempts to publish", stats.publish_failures),
    ]
}

fn job_metrics(stats: &StateStats) -> Vec<SampledMetric> {
    let gauges = |name, help, value_of: fn(&JobCounts) -> f64| {
        let values = stats.jobs.iter().map(|(operation, counts)| (operation.clone(), value_of(counts)));
        SampledMetric::by_operation(name, help, values.collect())
    };

    vec![
        gauges("state_jobs_running", "Jobs whose attempt has started", |jobs| jobs.running as f64),
        gauges("state_jobs_waiting", "Jobs that wait for a slot or a retry", |jobs| jobs.waiting as f64),
        gauges("state_jobs_finished", "Jobs that wait for the turn of their result", |jobs| jobs.finished as f64),
        gauges("state_job_wait_seconds", "The longest time for which a waiting job has been due", |jobs| {
            jobs.oldest_wait_ms as f64 / 1000.0
        }),
        SampledMetric::counter("state_job_failures", "Failed attempts at a job", stats.job_failures),
        SampledMetric::counter("state_job_results", "Job results that were handled successfully", stats.job_results),
        SampledMetric::counter(
            "state_job_result_failures",
            "Failed attempts to handle a job's result",
            stats.job_result_failures,
        ),
    ]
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
