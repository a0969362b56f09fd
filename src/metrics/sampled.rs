//! Metrics that are sampled at each scrape instead of being updated continuously.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::{Registry, Unit};

use super::labels::PREFIX;

type GaugeLabels = Vec<(&'static str, &'static str)>;

/// One metric of a service, with its help text.
#[derive(Debug, Clone, PartialEq)]
pub struct SampledMetric {
    name: &'static str,
    help: &'static str,
    value: MetricValue,
}

#[derive(Debug, Clone, PartialEq)]
enum MetricValue {
    Counter(u64),
    Gauge(f64),
    /// One gauge for each value of `label`.
    Gauges {
        label: &'static str,
        values: Vec<(&'static str, f64)>,
    },
    /// One gauge for each partition number.
    ByPartition(Vec<(u16, f64)>),
    /// One gauge for each operation.
    #[cfg(feature = "cli")]
    ByOperation(Vec<(String, f64)>),
}

impl SampledMetric {
    /// A monotonic counter.
    pub const fn counter(name: &'static str, help: &'static str, value: u64) -> Self {
        Self { name, help, value: MetricValue::Counter(value) }
    }

    /// A gauge.
    pub const fn gauge(name: &'static str, help: &'static str, value: f64) -> Self {
        Self { name, help, value: MetricValue::Gauge(value) }
    }

    /// A family of gauges, distinguished by `label`.
    pub const fn gauges_by(
        name: &'static str,
        help: &'static str,
        label: &'static str,
        values: Vec<(&'static str, f64)>,
    ) -> Self {
        Self { name, help, value: MetricValue::Gauges { label, values } }
    }

    /// A family of gauges with the label `partition`.
    pub(crate) const fn by_partition(name: &'static str, help: &'static str, values: Vec<(u16, f64)>) -> Self {
        Self { name, help, value: MetricValue::ByPartition(values) }
    }

    /// A family of gauges with the label `operation`.
    #[cfg(feature = "cli")]
    pub(crate) const fn by_operation(name: &'static str, help: &'static str, values: Vec<(String, f64)>) -> Self {
        Self { name, help, value: MetricValue::ByOperation(values) }
    }

    pub(super) fn register(&self, target: &mut Registry) {
        let Self { name, help, value } = self;
        match value {
            MetricValue::Counter(value) => target.register(*name, *help, ConstCounter::new(*value)),
            MetricValue::Gauge(value) => target.register(*name, *help, ConstGauge::new(*value)),
            MetricValue::ByPartition(values) => {
                let family = Family::<[(&str, u16); 1], Gauge<f64, AtomicU64>>::default();
                for (partition, value) in values {
                    family.get_or_create(&[("partition", *partition)]).set(*value);
                }

                target.register(*name, *help, family);
            }
            #[cfg(feature = "cli")]
            MetricValue::ByOperation(values) => {
                let family = Family::<[(&str, String); 1], Gauge<f64, AtomicU64>>::default();
                for (operation, value) in values {
                    family.get_or_create(&[("operation", operation.clone())]).set(*value);
                }

                target.register(*name, *help, family);
            }
            MetricValue::Gauges { label, values } => {
                let family = Family::<GaugeLabels, Gauge<f64, AtomicU64>>::default();
                for (label_value, value) in values {
                    family.get_or_create(&vec![(*label, *label_value)]).set(*value);
                }

                target.register(*name, *help, family);
            }
        }
    }
}

/// The current state of a node and its ring, as metric values.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Gauges {
    /// Partitions of the ring.
    pub partitions: usize,
    /// Partitions that this node owns.
    pub owned_partitions: usize,
    /// Number of partitions in each state.
    pub partitions_by_state: Vec<(&'static str, usize)>,
    /// Number of members in each state.
    pub members_by_state: Vec<(&'static str, usize)>,
    /// Handoffs in progress from this node.
    pub moves_under_way: usize,
    /// Partitions owned by this node with fewer replicas than are both configured and possible.
    pub under_replicated: usize,
    /// Replicas that are catching up from this node.
    pub learners: usize,
    /// Bytes sent to other nodes in full syncs.
    pub copied_bytes: u64,
    /// Bytes of writes sent to nodes that had missed them.
    pub difference_bytes: u64,
    /// Number of partitions without a replica that can take over, by the event that they are waiting for.
    pub waiting_partitions: Vec<(&'static str, usize)>,
    /// The plan's version.
    pub plan_version: u64,
    /// How long this node may act without a further heartbeat.
    pub lease_margin: Duration,
    /// Whether this node is suspended.
    pub suspended: bool,
    /// Seconds for which a suspended node may keep serving with confirmation from its replicas.
    pub suspension_margin: f64,
    /// Whether this node is ready.
    pub ready: bool,
    /// Messages dropped so far because their reader was too slow.
    pub dropped_messages: u64,
    /// Requests that this node has retried because the owner did not respond.
    pub resends: u64,
    /// The cache's metrics, named without a prefix.
    pub cache: Vec<SampledMetric>,
}

impl Gauges {
    pub(super) fn registry(&self) -> Registry {
        let mut registry = Registry::with_prefix(PREFIX);
        let target = &mut registry;
        register_count(target, "partitions", "Partitions in the ring", self.partitions);
        register_count(target, "owned_partitions", "Partitions this node owns", self.owned_partitions);

        let help = "Partitions by state, as this node sees them";
        register_counts(target, "partitions_by_state", "state", help, &self.partitions_by_state);
        register_counts(target, "members", "state", "Members of the ring by state", &self.members_by_state);

        let help = "Partitions without a replica that can take over, by the event they are waiting for";
        register_counts(target, "waiting_partitions", "waits_for", help, &self.waiting_partitions);
        register_count(target, "moves_under_way", "Planned moves in progress from this node", self.moves_under_way);

        let help = "Partitions owned by this node with fewer in-sync replicas than configured and possible";
        register_count(target, "under_replicated_partitions", help, self.under_replicated);
        register_count(
            target,
            "learners",
            "Replicas on other nodes that are catching up from this node",
            self.learners,
        );

        let help = "Bytes sent to other nodes in full syncs and acknowledged";
        target.register_with_unit("copied", help, Unit::Bytes, ConstCounter::new(self.copied_bytes));

        let help = "Bytes of missed writes sent to replicas to catch them up, excluding full syncs";
        target.register_with_unit("difference", help, Unit::Bytes, ConstCounter::new(self.difference_bytes));
        register_count(
            target,
            "plan_version",
            "Version of the partition assignment plan that this node follows",
            self.plan_version,
        );

        let margin = ConstGauge::new(self.lease_margin.as_secs_f64());
        target.register_with_unit(
            "lease_margin",
            "Time until this node is suspended unless another heartbeat is acknowledged",
            Unit::Seconds,
            margin,
        );

        register_count(target, "suspended", "1 while this node cannot renew its lease", u8::from(self.suspended));
        let margin = ConstGauge::new(self.suspension_margin);
        let help = "Time left for this suspended node to serve with confirmation from replicas, otherwise 0";

        target.register_with_unit("suspension_margin", help, Unit::Seconds, margin);
        register_count(target, "ready", "1 while this node is ready", u8::from(self.ready));

        let help = "NATS messages dropped because this process read them too slowly";
        target.register("dropped_messages", help, ConstCounter::new(self.dropped_messages));

        let help = "Requests retried because the owner did not respond in time";
        target.register("router_resends", help, ConstCounter::new(self.resends));

        let cache = target.sub_registry_with_prefix("cache");
        self.cache.iter().for_each(|metric| metric.register(cache));
        registry
    }
}

fn register_count<N: TryInto<i64>>(target: &mut Registry, name: &str, help: &str, value: N) {
    target.register(name, help, ConstGauge::new(value.try_into().unwrap_or(i64::MAX)));
}

fn register_counts(
    target: &mut Registry,
    name: &str,
    label: &'static str,
    help: &str,
    counts: &[(&'static str, usize)],
) {
    let family = Family::<GaugeLabels, Gauge>::default();
    for (label_value, number) in counts {
        family.get_or_create(&vec![(label, *label_value)]).set(i64::try_from(*number).unwrap_or(i64::MAX));
    }

    target.register(name, help, family);
}
