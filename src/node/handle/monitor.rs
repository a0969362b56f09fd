//! Checks the node's health every second, raises and resolves alerts, and exchanges health reports with other nodes.
//!
//! Reports travel over core NATS and expire. They influence where work is placed, but never who may act as an owner.

#[cfg(test)]
#[cfg(feature = "testing")]
#[allow(clippy::unwrap_used)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use serde_json::json;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::TryRecvError;

use super::network::NodeNetwork;
use super::report::phase;
use super::ring::{Ring, WeakRing};
use super::share;
use crate::health::{
    ActivityReading, Alert, AlertChange, AlertKind, AlertRules, AlertTracker, ConsumerReport, Degradation, Health,
    HealthReport, MemberNames, Meter, NodeActivity, NodeLoad, RingSignals, SAMPLE_INTERVAL, Usage, Vitals,
};
use crate::node::base::{Phase, catch_panic_sync};
use crate::node::handoff::HookFailures;
use crate::ring::io::Input;
use crate::ring::status::MemberStatus;
use crate::ring::{Event, Machine};
use crate::rpc::{Bus, Message, subject};
use crate::types::{NodeName, Time};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between the statistics entries in the journal.
const STATS_INTERVAL: Duration = Duration::from_secs(60);
/// Every report reaches every node, so the interval grows by this much per member. A node then receives about two
/// reports per second in a ring of any size.
const REPORT_INTERVAL_PER_NODE: Duration = Duration::from_millis(500);
/// Changes are reported ahead of time, but an overload changes every node of a large ring again and again.
const REPORTS_PER_INTERVAL_MAX: u32 = 5;
/// Number of consecutive lost reports that is tolerated.
const MAX_LOST_REPORTS: u32 = 2;
const REPORT_SUBSCRIPTION_CAPACITY: usize = 1024;
/// A write-ahead log counts as failing, or as working again, after this many checks in a row.
const LOG_CHECKS_MIN: u32 = 3;
/// Large enough for all of a node's alerts.
const REPORT_MAX_BYTES: usize = 32 * 1024;
/// As many as a sidecar's worker may list. It keeps a report within its size limit.
const REPORTED_JOB_OPERATIONS_MAX: usize = 64;

impl Ring {
    /// The alerts and load of all nodes, as last reported to this one. The data may be a few seconds old.
    pub fn health(&self) -> Health {
        self.inner.router.health().health(self.inner.parts.clock.now())
    }

    /// The reports behind [`Ring::health`], and the current time on their clock.
    #[cfg(feature = "http")]
    pub(crate) fn health_board(&self) -> (&crate::health::HealthBoard, Time) {
        (self.inner.router.health(), self.inner.parts.clock.now())
    }

    /// Sets or clears the condition of the alert `stream-unsafe` for published messages.
    pub(crate) fn report_weak_stream(&self, weakness: Option<String>) {
        *self.inner.router.health().weak_stream() = weakness;
    }

    /// This node's progress in its stream, if it is a [consumer](crate::consumer). [`Ring::health`] has that of all nodes.
    pub fn consumer_report(&self) -> Option<ConsumerReport> {
        self.inner.parts.service.vitals().consumer
    }

    /// Starts health monitoring for an in-memory node, using `meter` to measure resource usage.
    #[cfg(feature = "testing")]
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn monitor_by(&self, meter: impl FnMut(Time) -> Usage + Send + 'static) {
        self.monitor(meter, Some(crate::health::DEGRADED_ABOVE));
    }

    /// Makes an in-memory node treat `nodes` as degraded, regardless of their reports.
    #[cfg(feature = "testing")]
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn treat_as_degraded(&self, nodes: BTreeSet<crate::types::NodeName>) {
        if let Some(machine) = self.shared_machine() {
            machine.defer(Input::Degraded(nodes));
        }
    }

    /// Makes an in-memory node's writes to its log fail, or succeed again.
    #[cfg(feature = "testing")]
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn set_disk_full(&self, is_full: bool) {
        self.inner.persistence_alert.set_disk_full(is_full);
    }

    /// Starts health monitoring, which runs until the node ends. `meter` measures resource usage. The node is degraded
    /// above the utilisation `degraded_above`, or never if that is `None`.
    pub(super) fn monitor(&self, mut meter: impl FnMut(Time) -> Usage + Send + 'static, degraded_above: Option<f64>) {
        let weak = self.downgrade();
        let parts = &self.inner.parts;
        let mut monitor = Monitor::new(self, degraded_above);

        self.spawn_background(
            "health reports",
            receive_reports(weak.clone(), self.bus(), subject::health(&parts.ring)),
        );

        self.spawn_background("health monitor", async move {
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                let Some(ring) = weak.upgrade() else { return };

                let now = ring.inner.parts.clock.now();
                let message = monitor.check(&ring, now, meter(now));
                let bus = spare_bus(&ring).unwrap_or_else(|| ring.bus());

                drop(ring);

                if let Some(message) = message {
                    // A lost report is soon replaced by the next.
                    let _ = bus.publish(message).await;
                }
            }
        });
    }
}

fn spare_bus(ring: &Ring) -> Option<Arc<dyn Bus>> {
    Some(Arc::new(ring.inner.network.as_ref()?.spare_bus()?))
}

/// Stores other nodes' reports in the router's table of health reports.
async fn receive_reports(ring: WeakRing, bus: Arc<dyn Bus>, subject: String) {
    loop {
        if let Ok(mut reports) = bus.subscribe(&subject, None, REPORT_SUBSCRIPTION_CAPACITY).await {
            while let Some(Message { payload, .. }) = reports.next().await {
                let Some(ring) = ring.upgrade() else { return };

                let report =
                    (payload.len() <= REPORT_MAX_BYTES).then(|| serde_json::from_slice::<HealthReport>(&payload));
                if let Some(Ok(report)) = report
                    && report.load.node != *ring.name()
                {
                    ring.inner.router.health().put(ring.inner.parts.clock.now(), report);
                }
            }
        }

        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// The state that one health check passes to the next.
struct Monitor {
    events: Receiver<Arc<Event>>,
    degradation: Degradation,
    hook_failures: HookFailures,
    rules: AlertRules,
    alerts: AlertTracker,
    /// See [`Monitor::update_unable_to_serve`].
    unable_to_serve: Option<String>,
    is_log_failing: bool,
    /// The checks in a row that have contradicted `is_log_failing`.
    contrary_log_checks: u32,
    has_stopped_serving: bool,
    /// The reading for the last published report, and the activity in that report.
    reading: ActivityReading,
    activity: NodeActivity,
    next_reading_at: Time,
    next_report_at: Time,
    /// When a change may be reported.
    earliest_report_at: Time,
    next_stats_at: Time,
}

impl Monitor {
    fn new(ring: &Ring, degraded_above: Option<f64>) -> Self {
        Self {
            events: ring.events(),
            degradation: Degradation::new(degraded_above),
            hook_failures: HookFailures::new(ring.inner.parts.timing.backoff_max),
            rules: AlertRules::default(),
            alerts: AlertTracker::default(),
            unable_to_serve: None,
            is_log_failing: false,
            contrary_log_checks: 0,
            has_stopped_serving: false,
            reading: ActivityReading { at: ring.inner.started, ..ActivityReading::default() },
            activity: NodeActivity::default(),
            next_reading_at: Time::ZERO,
            next_report_at: Time::ZERO,
            earliest_report_at: Time::ZERO,
            next_stats_at: Time::ZERO,
        }
    }

    fn list_alerts(&self, ring: &Ring, now: Time) -> Vec<Alert> {
        let mut alerts = self.alerts.list(now, ring.name());

        for alert in &mut alerts {
            alert.detail = ring.ring_name().add_to_commands(&alert.detail);
            alert.hint = ring.ring_name().add_to_commands(&alert.hint);
        }

        alerts
    }

    /// Runs one health check, and returns the report to publish if one is due.
    fn check(&mut self, ring: &Ring, now: Time, usage: Usage) -> Option<Message> {
        let error = self.last_error(now);
        let signals = ring_signals(ring, self.hook_failures.describe(now), share::describe_excess(ring, now));
        let mut vitals = catch_panic_sync(|| ring.inner.parts.service.vitals()).unwrap_or_default();
        if let Some(consumer) = vitals.consumer.as_mut() {
            let non_consumer = ring.inner.router.health().describe_non_consumer(&consumer.stream, now);
            consumer.stalled = non_consumer.or(consumer.stalled.take());
        }
        let mut load =
            NodeLoad::new(ring.name().clone(), usage, self.degradation.evaluate(now, usage, error.as_deref()));
        load.consumer = vitals.consumer.clone().map(ConsumerReport::shortened);
        load.jobs.extend(std::mem::take(&mut vitals.jobs).into_iter().take(REPORTED_JOB_OPERATIONS_MAX));
        load.state = vitals.state.take();
        load.cache = vitals.capacity_bytes.map(|capacity| (vitals.bytes as f64 / capacity.max(1) as f64).min(1.0));
        for change in self.alerts.update(now, &self.rules.conditions(&signals, &vitals, &load)) {
            let (AlertChange::Raised(alert, _) | AlertChange::Resolved(alert, _)) = &change;

            // The coordinator moves this node's partitions when it learns of this.
            if *alert == AlertKind::ServiceDown {
                self.earliest_report_at = now;
            }

            if !alert.is_about_ring() {
                self.next_report_at = self.earliest_report_at;
            }

            ring.inner.events.emit(match change {
                AlertChange::Raised(alert, detail) => Event::AlertRaised { alert, detail },
                AlertChange::Resolved(alert, after) => Event::AlertResolved { alert, after },
            });
        }

        self.update_unable_to_serve(&vitals);
        self.check_log(ring, now);

        // Other nodes show a suspension in their verdict, and the next regular report can be a minute away.
        let was_suspended = self.activity.lease_margin_seconds == Some(0.0);
        if was_suspended != (signals.lease_margin == Some(Duration::ZERO)) {
            self.activity.lease_margin_seconds = signals.lease_margin.map(|margin| margin.as_secs_f64());
            self.next_report_at = self.earliest_report_at;
        }

        let has_stopped_serving = ring.suspended().is_some_and(|suspended| !suspended.serves_with_copies);
        if has_stopped_serving != self.has_stopped_serving {
            self.has_stopped_serving = has_stopped_serving;
            self.next_report_at = self.earliest_report_at;
        }

        if now >= self.next_stats_at {
            self.next_stats_at = now + STATS_INTERVAL;
            record_stats(ring, &vitals, &load);
        }
        if now >= self.next_report_at.max(self.next_reading_at) {
            // A rate that lasted less than this could fall between two samples of the history.
            self.next_reading_at = now + SAMPLE_INTERVAL;
            let requests = ring.inner.parts.observer.request_totals();
            let resident_bytes = Meter::resident_bytes();
            let reading =
                ActivityReading { at: now, requests, vitals, resident_bytes, lease_margin: signals.lease_margin };

            self.activity = reading.since(&self.reading);
            self.reading = reading;
        }
        let report_interval =
            REPORT_INTERVAL_PER_NODE * u32::try_from(signals.serving.len() + signals.joining).unwrap_or(1);
        let valid_for_ms = u32::try_from(((report_interval + CHECK_INTERVAL) * (MAX_LOST_REPORTS + 1)).as_millis())
            .unwrap_or(u32::MAX);
        let mut report = HealthReport {
            load,
            alerts: self.list_alerts(ring, now),
            activity: Some(self.activity.clone()),
            is_withdrawn: signals.withdrawal_reason.is_some(),
            unable_to_serve: self.unable_to_serve.clone(),
            is_log_failing: self.is_log_failing,
            has_stopped_serving,
            valid_for_ms,
        };
        let health_table = ring.inner.router.health();
        health_table.put(now, report.clone());
        // A node that receives no reports would record a drop in traffic, so it leaves a gap.
        if ring.bus().is_connected() && signals.lease_margin != Some(Duration::ZERO) {
            health_table.record_history(&signals.serving, now.since(ring.inner.started), now);
        }
        if let Some(machine) = ring.shared_machine() {
            machine.defer(Input::Degraded(health_table.degraded(now)));
            machine.defer(Input::UnableToServe(health_table.unable_to_serve(now)));
            machine.defer(Input::FailingLogs(health_table.failing_logs(now)));
        }
        if now < self.next_report_at {
            return None;
        }
        self.next_report_at = now + report_interval;
        self.earliest_report_at = now + report_interval / REPORTS_PER_INTERVAL_MAX;

        // Omit ring-wide alerts, which each node derives itself.
        report.alerts.retain(|alert| alert.node.is_some());

        // A report on the spare bus may have to fit in one packet.
        if spare_bus(ring).is_some() {
            report.alerts.retain(|alert| alert.name == AlertKind::NetworkFault.name());
            report.activity = None;
        }

        let payload = serde_json::to_vec(&report).ok()?.into();
        Some(Message { subject: subject::health(&ring.inner.parts.ring), payload, ..Message::default() })
    }

    /// The node stays unable to serve until its alert is resolved, so that partitions do not move back and forth while
    /// a service keeps failing.
    fn update_unable_to_serve(&mut self, vitals: &Vitals) {
        if vitals.unable_to_serve.is_some() || self.unable_to_serve.is_some() {
            self.unable_to_serve = self.alerts.active_detail(AlertKind::ServiceDown).map(str::to_owned);
        }
    }

    /// A change is reported at once, because the owners' sends and messages wait for it.
    fn check_log(&mut self, ring: &Ring, now: Time) {
        let replicas = ring.inner.view.borrow().replicas.clone();
        let needs_log = ring.inner.parts.service.builtin_hooks().needs_working_log;
        let is_failing = needs_log && replicas.is_some_and(|replicas| replicas.is_log_failing());

        self.contrary_log_checks = if is_failing == self.is_log_failing { 0 } else { self.contrary_log_checks + 1 };
        if self.contrary_log_checks < LOG_CHECKS_MIN {
            return;
        }

        match is_failing {
            true => {
                tracing::warn!("the write-ahead log fails; other nodes take over as far as the ring can spare this one")
            }
            false => tracing::info!("the write-ahead log works again"),
        }

        self.is_log_failing = is_failing;
        self.contrary_log_checks = 0;
        self.next_report_at = now;
    }

    /// The latest error since the previous check. Only local faults count, because NATS or database failures affect all
    /// nodes alike.
    fn last_error(&mut self, now: Time) -> Option<String> {
        let mut last_error = None;
        loop {
            match self.events.try_recv().inspect(|event| self.hook_failures.observe(now, event)).as_deref() {
                // Reasons are truncated to 200 characters, to keep the report small.
                Ok(
                    Event::HookFailed { hook: source, reason, .. } | Event::TaskRestarted { task: source, reason, .. },
                ) => {
                    last_error = Some(format!("{source}: {reason:.200}"));
                }
                Ok(Event::RecoveryFailed { reason, .. }) => last_error = Some(format!("takeover: {reason:.200}")),
                Ok(_) | Err(TryRecvError::Lagged(_)) => {}
                Err(TryRecvError::Empty | TryRecvError::Closed) => return last_error,
            }
        }
    }
}

/// Collects the inputs for the alert rules. Avoids `Ring::status`, which takes milliseconds with thousands of
/// partitions.
fn ring_signals(ring: &Ring, hook_failures: Option<String>, excess_share: Option<String>) -> RingSignals {
    let view = ring.inner.view.borrow().clone();
    let lease_margin = ring.inner.gates.borrow().margin();
    let machine = view.machine.as_ref().map(|machine| machine.lock());
    let is_own_name_reused = machine.as_ref().is_some_and(|machine| machine.has_reused_name());
    let crash_loops = machine.as_ref().and_then(|machine| machine.describe_crash_loops());
    let lease_difference = machine.as_ref().and_then(|machine| machine.describe_lease_difference());
    let participation = machine.as_deref().map(Machine::participation).unwrap_or_default();
    let members = machine.as_deref().map(Machine::members).unwrap_or_default();
    let settings = machine.as_deref().map(Machine::replication_settings).unwrap_or_default();
    let under_replicated = machine.as_deref().map_or(0, Machine::under_replicated);
    let moves_due = machine.as_deref().map_or(0, Machine::pending_handoffs);
    let unavailability = machine.as_deref().and_then(Machine::describe_unavailability);
    drop(machine);

    let active = members.iter().filter(|member| matches!(member.state, "active" | "draining"));
    let serving = active.clone().map(|member| member.node.clone()).collect();
    let node_with_other_settings = find_other_settings(ring, |node| active.clone().any(|member| member.node == *node));

    RingSignals {
        serving,
        joining: members.iter().filter(|member| member.state == "joining").count(),
        settings_difference: node_with_other_settings
            .map(|node| format!("{node} has other --pass-status, --pass-headers or --forward-headers")),
        members: member_names(&members, settings.replicas.get(), is_own_name_reused),
        zones: active.filter_map(|member| member.zone.as_deref()).collect::<BTreeSet<_>>().len(),
        under_replicated,
        unavailability,
        moves_due,
        full_sync_bytes: view.replicas.as_ref().map_or(0, |replicas| replicas.full_sync_bytes()),
        lease_margin: (!matches!(phase(participation, lease_margin), Phase::Joining | Phase::Left))
            .then_some(lease_margin),
        lease: ring.inner.parts.timing.lease,
        persistence_error: ring.inner.persistence_alert.get(),
        crash_loops,
        lease_difference,
        unused_files: ring.inner.persistence_alert.unused_files(),
        journal_error: ring.inner.journal.get().and_then(|journal| journal.write_error.borrow().clone()),
        self_probe_failure: ring.inner.self_probe.get().and_then(|self_probe| self_probe.failure()),
        network_fault: ring.inner.network.as_ref().and_then(NodeNetwork::describe_fault),
        server_departure: ring.inner.network.as_ref().and_then(NodeNetwork::describe_departure),
        hook_failures,
        excess_share,
        withdrawal_reason: ring.inner.withdrawal.latest().reason,
        token_file_error: ring.inner.router.health().token_file_error().clone(),
        weak_stream: ring.inner.router.health().weak_stream().clone(),
    }
}

fn member_names(members: &[MemberStatus], replicas: usize, is_own_name_reused: bool) -> MemberNames {
    let members = members.iter();
    let unreachable = members.clone().filter(|member| member.state == "unreachable");

    MemberNames {
        all: members.map(|member| member.node.clone()).collect(),
        unreachable: unreachable.map(|member| member.node.clone()).collect(),
        is_own_name_reused,
        replicas,
    }
}

/// A node that `is_active`, and announces other settings than this one.
fn find_other_settings(ring: &Ring, is_active: impl Fn(&NodeName) -> bool) -> Option<NodeName> {
    let own_hash = ring.inner.parts.service.builtin_hooks().facts().settings_hash?;
    let peers = ring.shared_machine()?.lock().peer_services()?;
    let mut others = peers.into_iter().filter(|(_, facts)| facts.settings_hash.is_some_and(|hash| hash != own_hash));

    others.find_map(|(node, _)| is_active(&node).then_some(node))
}

/// Adds the node's statistics to the journal, if it writes one.
fn record_stats(ring: &Ring, vitals: &Vitals, load: &NodeLoad) {
    let Some(journal_buffer) = ring.inner.router.journal_buffer() else { return };

    let status = ring.status();
    let Vitals { entries, bytes, hits, misses, evicted, .. } = vitals;
    let stats = json!({
        "cpu": load.cpu, "memory": load.memory, "owned": status.owned(), "under_replicated": status.under_replicated_here(),
        "entries": entries, "bytes": bytes, "hits": hits, "misses": misses, "evicted": evicted,
    });

    journal_buffer.add("figures.snapshot", stats);
}
