//! Configures and starts a node.
//!
//! `NodeBuilder::start` validates the settings, opens the ring's bucket on the data and heartbeat connections, and
//! returns a running [`Ring`].

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::journal::{JournalObserver, write_journal};
use super::network::NodeNetwork;
use super::queries::ALERTS_QUERY;
use super::ring::{NodeJournal, Ring, WeakRing};
use super::roll_call;
use super::self_probe::SelfProbe;
use crate::connect::{ConnectError, ConnectOptions, Connections, Nats};
use crate::coord::StoreError;
use crate::coord::nats::NatsStore;
use crate::coord::nats::journal::JournalStream;
use crate::health::{DEGRADED_ABOVE, Meter};
use crate::journal::Journal;
use crate::node::base::{FullSyncLimits, InitialRingSettings, NodeParts, NodeSettings, RejoinSettings};
use crate::node::driver::NodeError;
use crate::node::membership::{MetaError, failed_disk, old_members, stream_check};
use crate::node::persistence::check_writable;
use crate::ring::Timing;
use crate::rpc::nats::NatsBus;
use crate::rpc::server::{RequestObserver, Unobserved};
use crate::service::{JournalBuffer, Service};
use crate::types::{BootClock, Clock, KeyHash, NodeName, PartitionCount, Process, RandomSource, RingName, spawn_boxed};

/// Minimum heartbeat interval, because timers have millisecond resolution.
const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(1);
/// Delay between attempts to read the bucket at startup. An attempt may itself take seconds.
const START_RETRY_DELAY: Duration = Duration::from_millis(250);
/// Successive delays before the node again announces its ring's identity. See `reannounce`.
const REANNOUNCE_DELAYS: [Duration; 3] = [Duration::from_secs(2), Duration::from_secs(10), Duration::from_secs(60)];
/// Subscriptions for plain NATS clients other than those per operation and partition: nine for service discovery, one
/// for keys in subjects, and one for watchers.
const FIXED_SUBSCRIPTIONS: usize = 11;
/// A node must be able to subscribe to all partitions, or to this many: larger rings have many nodes.
const REQUIRED_PARTITION_SUBSCRIPTIONS_MAX: usize = 256;

/// Why a node could not be started.
///
/// ```no_run
/// # use std::sync::Arc;
/// # use nats_ring::{NodeBuilder, Service, StartError};
/// # async fn example(node: NodeBuilder, service: Arc<dyn Service>) {
/// match node.start(service).await {
///     Ok(ring) => println!("started {}", ring.name()),
///     Err(StartError::Connect(error)) => eprintln!("check the NATS servers: {error}"),
///     Err(error) => eprintln!("cannot start: {error}"),
/// }
/// # }
/// ```
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A setting has a value with which the node could never join.
    #[error("invalid {setting} {value}: expected {limit}")]
    Setting {
        /// The name of the [`NodeBuilder`] method.
        setting: &'static str,
        /// The rejected value.
        value: String,
        /// The accepted values.
        limit: &'static str,
    },
    /// NATS is unreachable, rejects the connection, or is unsuitable.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The ring's bucket cannot be opened.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The node cannot join the ring.
    #[error(transparent)]
    Node(#[from] NodeError),
}

impl StartError {
    /// The error for a data directory that cannot be created or written.
    pub(crate) fn data_dir(folder: &std::path::Path, error: &std::io::Error) -> Self {
        Self::Setting {
            setting: "data directory",
            value: format!("'{}' ({error})", folder.display()),
            limit: "a directory in which this user can create files",
        }
    }
}

/// Configures and starts a node. Every setting but the names and the service has a default.
///
/// ```no_run
/// use nats_ring::{ConnectOptions, NodeBuilder, NodeName, PartitionCount, RingName};
///
/// # async fn example(service: std::sync::Arc<dyn nats_ring::Service>) -> Result<(), nats_ring::BoxError> {
/// let nats = ConnectOptions::new(["nats://localhost:4222"]);
/// let ring = NodeBuilder::new(nats, RingName::new("orders")?, NodeName::new("node-1")?)
///     .zone(Some("rack-1".to_owned()))
///     .partitions(PartitionCount::new(128).ok_or("invalid partition count")?)
///     .start(service)
///     .await?;
/// ring.ready().await?;
/// # Ok(()) }
/// ```
pub struct NodeBuilder {
    nats: Nats,
    ring: RingName,
    node: NodeName,
    settings: NodeSettings,
    kv_replicas: Option<usize>,
    clock: Arc<dyn Clock>,
    journal_retention: Option<Duration>,
    degraded_above: Option<f64>,
    observer: Arc<dyn RequestObserver>,
}

impl NodeBuilder {
    /// Creates a builder for `node` in `ring`. `nats` is either [`ConnectOptions`] for dedicated connections, or
    /// [`Connections`] shared with other nodes and clients of this process.
    ///
    /// Dedicated connections are named `<ring> <node>`, unless the options set a name. They try to reconnect once per
    /// heartbeat interval (a sixth of the lease), or more often if the options set a shorter delay.
    pub fn new(nats: impl Into<Nats>, ring: RingName, node: NodeName) -> Self {
        Self {
            nats: nats.into(),
            ring,
            node,
            settings: NodeSettings::default(),
            kv_replicas: None,
            clock: Arc::new(BootClock),
            journal_retention: None,
            degraded_above: Some(DEGRADED_ABOVE),
            observer: Arc::new(Unobserved),
        }
    }

    /// The node's failure zone; none by default. A partition's replicas are placed in different zones where possible.
    #[must_use]
    pub fn zone(mut self, zone: Option<String>) -> Self {
        self.settings.zone = zone;
        self
    }

    /// Share of partitions relative to other nodes; 1 by default.
    #[must_use]
    pub fn weight(mut self, weight: u32) -> Self {
        self.settings.weight = weight;
        self
    }

    /// This process's HTTP address, shown in member listings.
    #[must_use]
    pub fn http(mut self, address: Option<String>) -> Self {
        self.settings.http = address;
        self
    }

    /// Number of partitions; 64 by default. It must match the ring's, unless this node creates the ring.
    #[must_use]
    pub fn partitions(mut self, partitions: PartitionCount) -> Self {
        self.settings.partitions = partitions;
        self
    }

    /// The hash that maps keys to partitions; XXH3 by default. It must match the ring's, unless this node creates the
    /// ring.
    #[must_use]
    pub fn key_hash(mut self, key_hash: KeyHash) -> Self {
        self.settings.key_hash = key_hash;
        self
    }

    /// Number of JetStream replicas of the ring's bucket, if this node creates it.
    #[must_use]
    pub fn kv_replicas(mut self, replicas: Option<usize>) -> Self {
        self.kv_replicas = replicas;
        self
    }

    /// Initial replication settings, if this node creates the ring. Use [`admin`](crate::admin) to change them later.
    #[must_use]
    pub fn initial_settings(mut self, settings: InitialRingSettings) -> Self {
        self.settings.initial_settings = settings;
        self
    }

    /// The lease duration and other timeouts; by default, those for a lease of 3 s.
    #[must_use]
    pub fn timing(mut self, timing: Timing) -> Self {
        self.settings.timing = timing;
        self
    }

    /// The clock; the system's by default.
    #[must_use]
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = clock;
        self
    }

    /// How long the service may execute one request; 10 s by default. The execution is then cancelled, and its outcome
    /// is unknown. Each caller has a timeout of its own.
    #[must_use]
    pub fn call_timeout(mut self, timeout: Duration) -> Self {
        self.settings.limits.execution = timeout;
        self
    }

    /// Maximum bytes of partition state that this node buffers while receiving handoffs; 256 MiB by default.
    #[must_use]
    pub fn staging_bytes(mut self, bytes: usize) -> Self {
        self.settings.staging_bytes = bytes;
        self
    }

    /// Limits on the full syncs that this node sends.
    #[must_use]
    pub fn full_sync_limits(mut self, limits: FullSyncLimits) -> Self {
        self.settings.full_sync_limits = limits;
        self
    }

    /// Settings for nodes that return after a short absence, including this one.
    #[must_use]
    pub fn rejoin_settings(mut self, settings: RejoinSettings) -> Self {
        self.settings.rejoin_settings = settings;
        self
    }

    /// Logs each change to the directory [`RejoinSettings::keep`], so that a killed node recovers its data. Snapshots of
    /// all replicas replace the log when it outgrows them, and at this interval unless nothing has changed. With `None`,
    /// the default, replicas are saved only when the node drains. The program's flag for this is `--snapshot-interval`.
    #[must_use]
    pub fn keep_every(mut self, interval: Option<Duration>) -> Self {
        self.settings.checkpoint_interval = interval;
        self
    }

    /// Records events in the ring's [journal](crate::journal). `retention` applies only if this node creates the
    /// journal. With `None`, the default, this node records nothing.
    #[must_use]
    pub fn journal(mut self, retention: Option<Duration>) -> Self {
        self.journal_retention = retention;
        self
    }

    /// The CPU or memory utilisation, up to 1, above which the node is degraded and receives no new partitions; 0.9 by
    /// default. Repeated errors also degrade a node. With `None`, it is never degraded for either reason.
    #[must_use]
    pub fn degraded_above(mut self, utilisation: Option<f64>) -> Self {
        self.degraded_above = utilisation;
        self
    }

    /// An observer notified of every request that this node completes; none by default.
    #[must_use]
    pub fn observer(mut self, observer: Arc<dyn RequestObserver>) -> Self {
        self.observer = observer;
        self
    }

    /// Names of the queries that this node responds to itself. See [`Queries`](crate::node::Queries).
    #[must_use]
    pub fn queries(mut self, queries: Vec<&'static str>) -> Self {
        self.settings.queries = queries;
        self
    }

    /// Connects to NATS if necessary, and starts the node with `service`.
    ///
    /// # Errors
    /// [`StartError`] if a setting is invalid, NATS or the bucket is unavailable, or the node cannot join the ring.
    pub async fn start(self, service: Arc<dyn Service>) -> Result<Ring, StartError> {
        self.check()?;

        let has_state = service.builtin_hooks().exclusive_kind.is_some();
        let data_dir = self.settings.rejoin_settings.keep.clone().filter(|_| service.replicates());

        if let Some(folder) = data_dir.clone().filter(|_| !has_state) {
            check_data_dir(folder).await?;
        }

        let nats = self.connections().await?;
        #[allow(clippy::disallowed_methods)] // This deadline does not affect ownership.
        let deadline = Instant::now() + nats.data().startup_timeout();
        let operations: Vec<&str> =
            service.operations().into_iter().chain(self.settings.queries.iter().copied()).collect();

        // A JetStream stream that captured the ring's subjects would reply to requests before the nodes do.
        stream_check::ensure_absent(nats.data(), &self.ring, &operations).await?;
        let partitions = usize::from(self.settings.partitions.get()).min(REQUIRED_PARTITION_SUBSCRIPTIONS_MAX);
        nats.check_subscription_limit(FIXED_SUBSCRIPTIONS + operations.len() + partitions).await?;

        let store = NatsStore::open(nats.data(), &self.ring, self.kv_replicas).await?;
        let heartbeat_store = NatsStore::open(nats.heartbeat(), &self.ring, self.kv_replicas).await?;
        let journal = self.journal_retention.map(|retention| (retention, Arc::new(JournalBuffer::default())));

        let observer = match &journal {
            Some((_, buffer)) => Arc::new(JournalObserver { inner: self.observer, buffer: Arc::clone(buffer) }),
            None => self.observer,
        };

        let parts = NodeParts {
            ring: self.ring,
            node: self.node,
            zone: self.settings.zone,
            weight: self.settings.weight,
            http: self.settings.http,
            partitions: self.settings.partitions,
            key_hash: self.settings.key_hash,
            created_with: self.settings.initial_settings,
            timing: self.settings.timing,
            service,
            store: Arc::new(store),
            heartbeat_store: Arc::new(heartbeat_store),
            connected: nats.data().connected(),
            bus: Arc::new(NatsBus::from(&nats)),
            clock: self.clock,
            process: Process::real(),
            chance: RandomSource::real(),
            limits: self.settings.limits,
            staging_bytes: self.settings.staging_bytes,
            copying: self.settings.full_sync_limits,
            returning: self.settings.rejoin_settings,
            queries: self.settings.queries,
            learns_boot_clocks: true,
            observer,
        };

        // A stateful node checks this late, because it must be able to tell the ring.
        if let Some(folder) = data_dir.filter(|_| has_state) {
            failed_disk::watch(&parts, check_data_dir(folder)).await?;
        }

        let check_members = || async { Ok(old_members::ensure_none_runs(&*parts.store).await?) };
        retry_until(deadline, check_members).await?;

        let network = NodeNetwork::new(nats.clone());
        let start =
            || Ring::start_with_checkpoints(parts.clone(), self.settings.checkpoint_interval, Some(network.clone()));
        let ring = retry_until(deadline, start).await?;

        ring.spawn_background("network", network.run(ring.inner.view.clone(), ring.inner.router.table().clone()));

        if has_state {
            roll_call::start(&ring);
        }

        let self_probe =
            Arc::clone(ring.inner.self_probe.get_or_init(|| SelfProbe::new(nats.clone(), parts.ring.clone())));
        ring.spawn_background("self-probe", self_probe.run(ring.inner.view.clone(), ring.bus()));

        let stream = JournalStream::new(nats.data(), &parts.ring).with_replicas(self.kv_replicas);
        let reader = Journal::of(nats.data(), &parts.ring);
        let (errors, write_error) = watch::channel(None);
        let writer_finished =
            journal.map(|(retention, buffer)| write_journal(&ring, stream, retention, buffer, errors));
        let _ = ring.inner.journal.set(NodeJournal { reader, writer_finished, write_error });
        let mut meter = Meter::new(parts.clock.now());

        ring.monitor(move |now| meter.read(now), self.degraded_above);
        ring.announce().await;
        spawn_boxed(reannounce(ring.downgrade()));

        Ok(ring)
    }

    /// Opens the connections. Returns the builder, the node's name, and the server's maximum message size in bytes.
    pub(crate) async fn open_connections(mut self) -> Result<(Self, NodeName, usize), StartError> {
        let max_payload = self.connect().await?.max_payload();
        let name = self.node.clone();
        Ok((self, name, max_payload))
    }

    /// Opens the connections that the node will use.
    pub(crate) async fn connect(&mut self) -> Result<Connections, StartError> {
        self.check()?;
        let nats = self.connections().await?;
        self.nats = Nats::Shared(nats.clone());

        Ok(nats)
    }

    pub(crate) fn ring_name(&self) -> &RingName {
        &self.ring
    }

    pub(crate) fn node_name(&self) -> &NodeName {
        &self.node
    }

    pub(crate) fn execution_timeout(&self) -> Duration {
        self.settings.limits.execution
    }

    pub(crate) fn partition_count(&self) -> PartitionCount {
        self.settings.partitions
    }

    /// Gives each hook, and a drain that waits for one, this much more time.
    pub(crate) fn extend_hook_limit(mut self, extra: Duration) -> Self {
        self.settings.timing.extend_hook_limit(extra);
        self
    }

    pub(crate) fn shared_clock(&self) -> Arc<dyn Clock> {
        Arc::clone(&self.clock)
    }

    /// Makes a data directory, given here or earlier, imply a write-ahead log and waiting for lost partitions, unless
    /// those are set.
    pub(crate) fn with_write_ahead_log(mut self, directory: Option<std::path::PathBuf>, interval: Duration) -> Self {
        self.settings.rejoin_settings.keep = directory.or(self.settings.rejoin_settings.keep);

        if self.has_data_dir() {
            self.settings.checkpoint_interval.get_or_insert(interval);
            self.settings.initial_settings.on_loss.get_or_insert(crate::types::OnLoss::Wait);
        }

        self
    }

    pub(crate) fn has_data_dir(&self) -> bool {
        self.settings.rejoin_settings.keep.is_some()
    }

    /// Lets `nats-ring status` read the node's alerts and load, unless the application has its own queries.
    pub(crate) fn with_default_queries(self) -> Self {
        if self.settings.queries.is_empty() { self.queries(vec![ALERTS_QUERY]) } else { self }
    }

    fn check(&self) -> Result<(), StartError> {
        let lease = self.settings.timing.lease;
        let invalid = |setting, value, limit| Err(StartError::Setting { setting, value, limit });

        if self.settings.weight == 0 {
            return invalid("weight", self.settings.weight.to_string(), "1 or more");
        }

        if self.settings.limits.execution.is_zero() {
            return invalid("call_timeout", format!("{:?}", self.settings.limits.execution), "more than zero");
        }

        if let Some(threshold) = self.degraded_above.filter(|threshold| !(f64::EPSILON..=1.0).contains(threshold)) {
            return invalid("degraded_above", threshold.to_string(), "a fraction above 0 and at most 1");
        }

        if self.settings.timing.beat() < HEARTBEAT_INTERVAL_MIN {
            return invalid("timing.lease", format!("{lease:?}"), "6 ms or more; 1 s or more outside of tests");
        }

        Ok(())
    }

    /// Replaces the default name and reconnect delay with ones that suit this node.
    fn own_options(&self, given: &ConnectOptions) -> ConnectOptions {
        let mut options = given.clone();
        let defaults = ConnectOptions::new([""]);
        if given.name == defaults.name {
            options.name = format!("{} {}", self.ring, self.node);
        }

        let heartbeat_interval = self.settings.timing.beat();
        if given.reconnect_delay_max == defaults.reconnect_delay_max || given.reconnect_delay_max > heartbeat_interval {
            options.reconnect_delay_max = heartbeat_interval;
        }

        options
    }

    async fn connections(&self) -> Result<Connections, ConnectError> {
        let heartbeat_interval = self.settings.timing.beat();
        match &self.nats {
            Nats::Own(options) => {
                Connections::open_with_heartbeat_interval(&self.own_options(options), heartbeat_interval).await
            }
            Nats::Shared(connections) => {
                let delay = connections.reconnect_delay_max();
                if delay > heartbeat_interval {
                    tracing::warn!(
                        ?delay,
                        beat = ?heartbeat_interval,
                        "the shared NATS connections may take longer to reconnect than the heartbeat interval (a \
                         sixth of the lease); lower their maximum reconnect delay"
                    );
                }

                Ok(connections.clone())
            }
        }
    }
}

/// Checks now that the data directory is usable, rather than failing during the drain.
async fn check_data_dir(folder: std::path::PathBuf) -> Result<(), StartError> {
    let path = folder.clone();
    let checked = tokio::task::spawn_blocking(move || check_writable(&folder)).await;
    checked.unwrap_or_else(|error| Err(error.into())).map_err(|error| StartError::data_dir(&path, &error))
}

/// Repeats the announcement of the ring's identity, by which nodes detect and warn about another ring of the same name.
/// Two such rings that start together may each announce before the other subscribes.
async fn reannounce(ring: WeakRing) {
    for delay in REANNOUNCE_DELAYS {
        tokio::time::sleep(delay).await;
        let Some(ring) = ring.upgrade() else { return };
        ring.announce().await;
    }
}

/// Retries `start` until `deadline` while the bucket is unreadable, as it is for some seconds during a leader election,
/// or while the node waits for another node or for an operator.
async fn retry_until<T, F>(deadline: Instant, start: impl Fn() -> F) -> Result<T, NodeError>
where
    F: Future<Output = Result<T, NodeError>>,
{
    let mut has_explained = false;

    loop {
        match start().await {
            Err(error @ NodeError::Meta(MetaError::FilesOfOtherNode { .. } | MetaError::TwoRings { .. }))
                if !has_passed(deadline) =>
            {
                if !std::mem::replace(&mut has_explained, true) {
                    tracing::warn!("waiting to join the ring: {error}");
                }
            }
            Err(NodeError::Meta(MetaError::Store(reason))) if !has_passed(deadline) => {
                tracing::info!(reason, "waiting for the ring's bucket");
            }
            result => return result,
        }

        tokio::time::sleep(START_RETRY_DELAY).await;
    }
}

#[allow(clippy::disallowed_methods)] // This deadline does not affect ownership.
fn has_passed(deadline: Instant) -> bool {
    Instant::now() >= deadline
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Such a node would never become ready.
    #[test]
    fn zero_weight_and_too_short_a_lease_are_rejected_by_name() {
        let node = || {
            let ring = RingName::new("r").unwrap();
            let node = NodeName::new("n").unwrap();
            NodeBuilder::new(ConnectOptions::new(["nats://localhost:4222"]), ring, node)
        };

        let lease = |ms| node().timing(Timing::for_lease(Duration::from_millis(ms)));
        assert!(node().check().is_ok() && lease(6).check().is_ok());

        let error_of = |node: NodeBuilder| node.check().unwrap_err().to_string();
        assert_eq!(error_of(node().weight(0)), "invalid weight 0: expected 1 or more");
        assert!(error_of(lease(0)).starts_with("invalid timing.lease 0ns: expected 6 ms or more"));
    }

    #[test]
    fn a_given_connection_name_and_a_shorter_reconnect_delay_are_kept() {
        let defaults = ConnectOptions::new(["nats://localhost:4222"]);
        let node = NodeBuilder::new(defaults.clone(), RingName::new("r").unwrap(), NodeName::new("n").unwrap())
            .timing(Timing::for_lease(Duration::from_secs(6)));
        let used = |given: &ConnectOptions| {
            let options = node.own_options(given);
            (options.name, options.reconnect_delay_max.as_millis())
        };

        let custom = |ms| ConnectOptions {
            name: "checkout".to_owned(),
            reconnect_delay_max: Duration::from_millis(ms),
            ..defaults.clone()
        };

        assert_eq!(used(&defaults), ("r n".to_owned(), 1000));
        assert_eq!(used(&custom(50)), ("checkout".to_owned(), 50));
        assert_eq!(used(&custom(9000)), ("checkout".to_owned(), 1000));
    }

    /// Returns whether startup succeeds, and how long it takes, if the bucket fails for `unreadable_for`.
    #[allow(clippy::disallowed_methods)] // The clock is paused.
    async fn started_after(unreadable_for: Duration, timeout: Duration, error: MetaError) -> (bool, Duration) {
        let started_at = Instant::now();
        let outcome = retry_until(started_at + timeout, || async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            if started_at.elapsed() < unreadable_for { Err(error.clone().into()) } else { Ok(()) }
        });

        (outcome.await.is_ok(), started_at.elapsed())
    }

    /// A node must survive starting while its server is isolated from the stream's leader.
    #[tokio::test(start_paused = true)]
    async fn startup_retries_an_unreadable_bucket_until_the_deadline_but_not_a_rejection() {
        let short = Duration::from_secs(10);
        let long = Duration::from_secs(30);
        let unreadable = || MetaError::Store("no leader".to_owned());
        let (started, after) = started_after(short, long, unreadable()).await;
        assert!(started && after < short + Duration::from_secs(2), "{started} {after:?}");

        let (started, after) = started_after(long, short, unreadable()).await;
        assert!(!started && after < short + Duration::from_secs(2), "{started} {after:?}");

        let (started, after) = started_after(short, long, MetaError::Refused("not permitted".to_owned())).await;
        assert!(!started && after < Duration::from_secs(2), "{started} {after:?}");
    }
}
