//! Settings for a test ring and its nodes.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::clock::{Boot, SimulatedClock};
use super::observer::Observer;
use super::ring::TestRing;
use crate::node::{FullSyncLimits, NodeSettings, RejoinSettings};
use crate::ring::Timing;
use crate::rpc::server::ServerLimits;
use crate::types::{KeyHash, NodeName, PartitionCount, RingName};

const DEFAULT_PARTITIONS: u16 = 16;
const DEFAULT_STORE_DELAY: Duration = Duration::from_millis(1);

/// Settings of a [`TestRing`]. Each has a default.
///
/// # Examples
/// ```no_run
/// # use std::sync::Arc;
/// # use std::time::Duration;
/// # use nats_ring::testing::*;
/// # async fn example(service: Arc<dyn nats_ring::Service>) {
/// let ring = TestRing::builder()
///     .partitions(4)
///     .lease(Duration::from_secs(1))
///     .seed(42) // another seed orders concurrent events differently
///     .build();
/// ring.add_node("node-1", service).await;
/// # }
/// ```
#[derive(Clone)]
pub struct TestRingBuilder {
    pub(super) name: RingName,
    /// Each [`TestNode`] has its own zone, weight and limits.
    pub(super) node: NodeSettings,
    pub(super) seed: u64,
    pub(super) store_delay: Duration,
    pub(super) observer: Option<Arc<dyn Observer>>,
}

impl Default for TestRingBuilder {
    fn default() -> Self {
        Self {
            name: ring_name("test-ring"),
            node: NodeSettings { partitions: partition_count(DEFAULT_PARTITIONS), ..NodeSettings::default() },
            seed: 1,
            store_delay: DEFAULT_STORE_DELAY,
            observer: None,
        }
    }
}

impl TestRingBuilder {
    /// Sets the ring's name, the first token of its subjects. Defaults to `test-ring`.
    ///
    /// # Panics
    /// If the name is invalid.
    #[must_use]
    pub fn name(mut self, name: &str) -> Self {
        self.name = ring_name(name);
        self
    }

    /// Sets the number of partitions. Defaults to 16, which keeps tests fast.
    ///
    /// # Panics
    /// If the count is out of range.
    #[must_use]
    pub fn partitions(mut self, count: u16) -> Self {
        self.node.partitions = partition_count(count);
        self
    }

    /// Sets how keys map to partitions. The default is the same as in production.
    #[must_use]
    pub fn key_hash(mut self, key_hash: KeyHash) -> Self {
        self.node.key_hash = key_hash;
        self
    }

    /// Sets the lease duration, 3 s by default, and resets all timeouts to match it. See [`TestRingBuilder::timing`].
    #[must_use]
    pub fn lease(mut self, lease: Duration) -> Self {
        self.node.timing = Timing::for_lease(lease);
        self
    }

    /// Sets all timeouts, including those of hooks.
    #[must_use]
    pub fn timing(mut self, timing: Timing) -> Self {
        self.node.timing = timing;
        self
    }

    /// Sets the limits on the number and rate of full syncs.
    #[must_use]
    pub fn full_sync_limits(mut self, limits: FullSyncLimits) -> Self {
        self.node.full_sync_limits = limits;
        self
    }

    /// Sets how the ring handles nodes that return after a short absence.
    #[must_use]
    pub fn rejoin_settings(mut self, settings: RejoinSettings) -> Self {
        self.node.rejoin_settings = settings;
        self
    }

    /// Sets the policy with which a node creates the ring. A real stateful node with files has `Wait`.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn on_loss(mut self, policy: crate::types::OnLoss) -> Self {
        self.node.initial_settings.on_loss = Some(policy);
        self
    }

    /// Makes running nodes persist their replicas at this interval, in the real directory [`RejoinSettings::keep`].
    #[must_use]
    pub fn keep_every(mut self, interval: Option<Duration>) -> Self {
        self.node.checkpoint_interval = interval;
        self
    }

    /// Sets the random seed. Defaults to 1.
    #[must_use]
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = seed;
        self
    }

    /// Sets the maximum one-way delay to the store. Each delay is a random whole number of simulated milliseconds.
    /// Defaults to 1 ms; zero makes every write immediate.
    #[must_use]
    pub fn store_delay(mut self, max_delay: Duration) -> Self {
        self.store_delay = max_delay;
        self
    }

    /// Sets an observer of all externally visible events. There is none by default.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn observer(mut self, observer: Arc<dyn Observer>) -> Self {
        self.observer = Some(observer);
        self
    }

    /// Builds a ring with no nodes, at time zero, and pauses tokio's clock.
    ///
    /// # Panics
    /// Outside a current-thread tokio runtime.
    pub fn build(self) -> TestRing {
        TestRing::from_settings(self, SimulatedClock::start())
    }
}

impl fmt::Debug for TestRingBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestRingBuilder")
            .field("name", &self.name)
            .field("partitions", &self.node.partitions)
            .field("seed", &self.seed)
            .finish_non_exhaustive()
    }
}

fn ring_name(name: &str) -> RingName {
    RingName::new(name).unwrap_or_else(|error| panic!("invalid test ring name {name:?}: {error}"))
}

fn partition_count(count: u16) -> PartitionCount {
    let max = PartitionCount::MAX;
    PartitionCount::new(count).unwrap_or_else(|| panic!("a ring has 1 to {max} partitions, not {count}"))
}

/// The name and settings of a node to add to a [`TestRing`]. `"node-1".into()` gives the defaults.
///
/// # Examples
/// ```no_run
/// # use std::sync::Arc;
/// # use std::time::Duration;
/// # use nats_ring::testing::*;
/// # async fn example(ring: TestRing, service: Arc<dyn nats_ring::Service>) {
/// let node = TestNode::new("node-1")
///     .zone("rack-a")
///     .weight(2) // twice the default share of partitions
///     .clock_rate(1.04);
/// ring.add_node(node, service).await;
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct TestNode {
    pub(crate) name: NodeName,
    pub(super) zone: Option<String>,
    pub(super) weight: u32,
    pub(super) clock_rate: f64,
    /// `None` for the machine that runs the test.
    pub(super) boot: Option<Boot>,
    pub(super) learns_boot_clocks: bool,
    pub(super) limits: ServerLimits,
}

impl TestNode {
    /// Creates a node with no zone, weight 1 and an accurate clock.
    ///
    /// # Panics
    /// If the name is invalid.
    pub fn new(name: &str) -> Self {
        Self {
            name: node_name(name),
            zone: None,
            weight: 1,
            clock_rate: 1.0,
            boot: None,
            learns_boot_clocks: false,
            limits: ServerLimits::default(),
        }
    }

    /// Sets the node's failure zone.
    #[must_use]
    pub fn zone(mut self, zone: &str) -> Self {
        self.zone = Some(zone.to_owned());
        self
    }

    /// Sets the node's relative share of the partitions.
    #[must_use]
    pub fn weight(mut self, weight: u32) -> Self {
        self.weight = weight;
        self
    }

    /// Sets the speed of the node's clock: 1.04 runs 4 % fast. The ring tolerates a drift of 5 %.
    ///
    /// # Panics
    /// If `rate` is outside 0.5 to 2.
    #[must_use]
    pub fn clock_rate(mut self, rate: f64) -> Self {
        assert!((0.5..=2.0).contains(&rate), "invalid clock rate {rate}: expected 0.5 to 2 times real time");
        self.clock_rate = rate;
        self
    }

    /// Runs the node on a machine that booted when [`TestRing::elapsed`] was `at`, and whose wall clock is ahead by
    /// `wall_clock_error_ms`. A restart with another `at` is a reboot.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn boot(mut self, at: Duration, wall_clock_error_ms: i64) -> Self {
        self.boot = Some(Boot { at, wall_clock_error_ms });
        self
    }

    /// Whether a node with a `boot` asks the others for their boot clocks, as a real one does.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn learns_boot_clocks(mut self, is_enabled: bool) -> Self {
        self.learns_boot_clocks = is_enabled;
        self
    }

    /// Sets the limits on running and parked requests.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn limits(mut self, limits: ServerLimits) -> Self {
        self.limits = limits;
        self
    }
}

impl From<&str> for TestNode {
    fn from(name: &str) -> Self {
        Self::new(name)
    }
}

pub(super) fn node_name(name: &str) -> NodeName {
    NodeName::new(name).unwrap_or_else(|error| panic!("invalid node name {name:?}: {error}"))
}
