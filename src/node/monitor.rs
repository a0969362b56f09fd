//! Looks at the node once a second, raises and resolves its alerts, and exchanges reports of health with the other nodes.
//!
//! Reports go over core NATS and run out by themselves: they steer where work goes, and decide nothing about who may act.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use serde_json::json;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::TryRecvError;

use super::report::phase;
use super::ring::{Ring, WeakRing};
use super::status::Phase;
use crate::health::{
    AlertBook, AlertChange, AlertRules, Degradation, Health, HealthReport, NodeLoad, RingSigns, Usage, Vitals,
};
use crate::ring::Event;
use crate::rpc::{Bus, Message, subject};
use crate::types::Time;

const LOOK_EVERY: Duration = Duration::from_secs(1);
const FIGURES_EVERY: Duration = Duration::from_secs(60);
/// Each report reaches every node. Between two there is so long for each member, so that a node hears of two a second in a ring of any size.
const REPORT_PAUSE_PER_NODE: Duration = Duration::from_millis(500);
/// So many reports in a row may be lost.
const REPORTS_LOST_MAX: u32 = 2;
const UNREAD_MAX: usize = 1024;
/// More than all alerts of a node take.
const REPORT_MAX_BYTES: usize = 32 * 1024;

impl Ring {
    /// Alerts and load of all nodes, as far as this one has heard: some seconds old.
    pub fn health(&self) -> Health {
        self.inner.router.health().health(self.inner.parts.clock.now())
    }

    /// Has a node of a ring in memory look after its health as real ones do, by this meter.
    #[cfg(feature = "testing")]
    pub fn monitor_by(&self, meter: impl FnMut(Time) -> Usage + Send + 'static) {
        self.monitor(meter, Some(crate::health::DEGRADED_ABOVE));
    }

    /// Has a node of a ring in memory take these for degraded, whatever they say.
    #[cfg(feature = "testing")]
    pub fn take_for_degraded(&self, nodes: BTreeSet<crate::types::NodeName>) {
        if let Some(driven) = self.driven() {
            driven.machine().spare(nodes);
        }
    }

    /// From now on, until the node has ended.
    pub(super) fn monitor(&self, mut meter: impl FnMut(Time) -> Usage + Send + 'static, degraded_above: Option<f64>) {
        let (weak, parts) = (self.downgrade(), &self.inner.parts);
        let mut monitor = Monitor::new(self, degraded_above);
        self.spawn_beside("health reports", listen(weak.clone(), self.bus(), subject::health(&parts.ring)));
        self.spawn_beside("health monitor", async move {
            loop {
                tokio::time::sleep(LOOK_EVERY).await;
                let Some(ring) = weak.upgrade() else { return };
                let now = ring.inner.parts.clock.now();
                let (message, bus) = (monitor.look(&ring, now, meter(now)), ring.bus());
                drop(ring);
                if let Some(message) = message {
                    // It is said again soon.
                    let _ = bus.publish(message).await;
                }
            }
        });
    }
}

/// Puts what others report on the board.
async fn listen(ring: WeakRing, bus: Arc<dyn Bus>, subject: String) {
    loop {
        if let Ok(mut reports) = bus.subscribe(&subject, None, UNREAD_MAX).await {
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
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

struct Monitor {
    events: Receiver<Arc<Event>>,
    degradation: Degradation,
    rules: AlertRules,
    alerts: AlertBook,
    report_at: Time,
    figures_at: Time,
}

impl Monitor {
    fn new(ring: &Ring, degraded_above: Option<f64>) -> Self {
        Self {
            events: ring.events(),
            degradation: Degradation::new(degraded_above),
            rules: AlertRules::default(),
            alerts: AlertBook::default(),
            report_at: Time::ZERO,
            figures_at: Time::ZERO,
        }
    }

    /// Answers what the others are to be told, if it is time for that.
    fn look(&mut self, ring: &Ring, now: Time, usage: Usage) -> Option<Message> {
        let (signs, vitals, error) = (signs(ring), ring.inner.parts.service.vitals(), self.last_error());
        let load = NodeLoad::new(ring.name().clone(), usage, self.degradation.judge(now, usage, error.as_deref()));
        for change in self.alerts.update(now, &self.rules.conditions(&signs, &vitals, &load)) {
            self.report_at = now;
            ring.inner.events.emit(match change {
                AlertChange::Raised(alert, detail) => Event::AlertRaised { alert, detail },
                AlertChange::Resolved(alert, after) => Event::AlertResolved { alert, after },
            });
        }
        if now >= self.figures_at {
            self.figures_at = now + FIGURES_EVERY;
            note_figures(ring, &vitals, &load);
        }
        let pause = REPORT_PAUSE_PER_NODE * u32::try_from(signs.active).unwrap_or(1);
        let good_for_ms =
            u32::try_from(((pause + LOOK_EVERY) * (REPORTS_LOST_MAX + 1)).as_millis()).unwrap_or(u32::MAX);
        let mut report = HealthReport { load, alerts: self.alerts.list(now, ring.name()), good_for_ms };
        let board = ring.inner.router.health();
        board.put(now, report.clone());
        if let Some(driven) = ring.driven() {
            driven.machine().spare(board.degraded(now));
        }
        if now < self.report_at {
            return None;
        }
        self.report_at = now + pause;
        // Each node has its own view of the ring.
        report.alerts.retain(|alert| alert.node.is_some());
        let payload = serde_json::to_vec(&report).ok()?.into();
        Some(Message { subject: subject::health(&ring.inner.parts.ring), payload, ..Message::default() })
    }

    /// Since the last look. Only faults of this very node count: what NATS or a database does hits all alike.
    fn last_error(&mut self) -> Option<String> {
        let mut last = None;
        loop {
            match self.events.try_recv().as_deref() {
                Ok(Event::HookFailed { hook: what, reason, .. } | Event::TaskRestarted { task: what, reason, .. }) => {
                    last = Some(format!("{what}: {reason:.200}"));
                }
                Ok(Event::RecoveryFailed { reason, .. }) => last = Some(format!("takeover: {reason:.200}")),
                Ok(_) | Err(TryRecvError::Lagged(_)) => {}
                Err(TryRecvError::Empty | TryRecvError::Closed) => return last,
            }
        }
    }
}

/// Not from its status: with thousands of partitions that takes milliseconds.
fn signs(ring: &Ring) -> RingSigns {
    let (shown, margin) = (ring.inner.shown.borrow().clone(), ring.inner.gates.borrow().margin());
    let machine = shown.driven.as_ref().map(|driven| driven.machine());
    let (report, under_replicated, moves_due) = machine
        .map(|machine| (machine.brief_report(), machine.under_replicated(), machine.moves_due()))
        .unwrap_or_default();
    let active = report.members.iter().filter(|member| matches!(member.state, "active" | "draining"));
    RingSigns {
        active: active.clone().count(),
        unreachable: report.members.iter().filter(|member| member.state == "unreachable").count(),
        zones: active.filter_map(|active| active.member.zone.as_deref()).collect::<BTreeSet<_>>().len(),
        under_replicated,
        moves_due,
        copied_bytes: shown.copies.as_ref().map_or(0, |copies| copies.copied_bytes()),
        lease_margin: (!matches!(phase(&report, margin), Phase::Joining | Phase::Left)).then_some(margin),
        lease: ring.inner.parts.timing.lease,
        keep_trouble: ring.inner.keep_trouble.get(),
    }
}

fn note_figures(ring: &Ring, vitals: &Vitals, load: &NodeLoad) {
    let Some(notes) = ring.inner.router.notes() else { return };
    let status = ring.status();
    let Vitals { entries, bytes, hits, misses, evicted, .. } = vitals;
    let figures = json!({
        "cpu": load.cpu, "memory": load.memory, "owned": status.owned(), "under_replicated": status.under_replicated_here(),
        "entries": entries, "bytes": bytes, "hits": hits, "misses": misses, "evicted": evicted,
    });
    notes.add("figures.snapshot", figures);
}
