//! A sidecar's part in the readiness and the metrics of its node.

use crate::health::JobCounts;
use crate::http::introspection::service_view::ServiceStatus;
use crate::metrics::SampledMetric;
use crate::sidecar::WorkerService;
use crate::state::{StateService, StateStats};

impl ServiceStatus for WorkerService {
    fn not_ready(&self) -> Option<String> {
        self.not_ready_reason()
    }
}

impl ServiceStatus for StateService {
    fn metrics(&self) -> Vec<SampledMetric> {
        let stats = self.stats();
        [state_metrics(&stats), job_metrics(&stats)].concat()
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
