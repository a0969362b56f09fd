//! [`Admin`], the public handle. Its methods delegate to the module for each kind of command.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::task::AbortOnDropHandle;

use super::bucket::RingBucket;
use super::config::{ConfigUpdate, update_config};
use super::error::AdminError;
#[cfg(feature = "cli")]
use super::status_reports::{self, NodeReports};
use super::types::{ConfigChange, DrainOptions, DrainSteps, Overview, Preview, Reason, RingEvents, Safety};
use super::{drain, events, forget, node_reports, overview, preview, safety};
use crate::connect::Connection;
use crate::coord::Store;
use crate::coord::nats::{NatsStore, bucket_name, bucket_probe};
#[cfg(feature = "cli")]
use crate::coord::{AnsweringStream, MemberFacts};
use crate::rpc::nats::NatsBus;
#[cfg(feature = "cli")]
use crate::rpc::subject;
use crate::rpc::{Bus, ConnectivityMonitor, Participant, RouteTable};
use crate::types::{Consistency, Factor, NodeName, OnLoss, PartitionId, ReadFrom, RingName};

/// Default timeout of a command.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// A handle on a ring for operators. Cheap to clone.
///
/// ```no_run
/// use std::time::Duration;
///
/// use nats_ring::admin::Admin;
/// use nats_ring::{ConnectOptions, Connections, NodeName, RingName};
///
/// # async fn example() -> Result<(), nats_ring::BoxError> {
/// let nats = Connections::open(&ConnectOptions::new(["nats://localhost:4222"])).await?;
/// let admin = Admin::open(nats.data(), &RingName::new("cache-platform")?).await?;
/// admin.cordon(&NodeName::new("node-2")?).await?;
/// for node in admin.overview(Duration::ZERO).await?.nodes {
///     println!("{} owns {} partitions", node.node, node.owned);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Admin {
    bucket: RingBucket,
    bus: Arc<dyn Bus>,
    _monitor: Option<Arc<AbortOnDropHandle<()>>>,
}

/// Needs a server that reaches the bucket.
struct Operator;

impl Participant for Operator {
    fn table(&self) -> Option<RouteTable> {
        None
    }
}

impl Admin {
    /// Opens an existing ring without creating or joining anything.
    ///
    /// # Errors
    /// [`AdminError::NoRing`] if the ring does not exist.
    pub async fn open(connection: &Connection, ring: &RingName) -> Result<Self, AdminError> {
        Self::open_with_timeout(connection, ring, DEFAULT_TIMEOUT).await
    }

    /// Like `open`, with a command timeout that also applies to the first read.
    pub(crate) async fn open_with_timeout(
        connection: &Connection,
        ring: &RingName,
        timeout: Duration,
    ) -> Result<Self, AdminError> {
        let found = NatsStore::find(connection, ring).await.map_err(|error| AdminError::Store(error.to_string()))?;
        let no_ring = || AdminError::NoRing { ring: ring.clone(), bucket: bucket_name(ring), what: "does not exist" };
        let store = Arc::new(found.ok_or_else(no_ring)?);

        let monitor = ConnectivityMonitor::spawn_for_client(connection, ring, bucket_probe(connection, ring), Operator);
        let bucket = RingBucket { ring: ring.clone(), store, timeout, connection: Some(connection.clone()) };
        bucket.read().await?;

        Ok(Self { bucket, bus: Arc::new(NatsBus::new(connection.clone())), _monitor: monitor.map(Arc::new) })
    }

    /// Like `open`, but over any store and bus.
    ///
    /// # Errors
    /// [`AdminError::NoRing`] if no node has ever started in this store.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) async fn over(ring: RingName, store: Arc<dyn Store>, bus: Arc<dyn Bus>) -> Result<Self, AdminError> {
        let bucket = RingBucket { ring, store, timeout: DEFAULT_TIMEOUT, connection: None };
        bucket.read().await?;
        Ok(Self { bucket, bus, _monitor: None })
    }

    /// Sets the command timeout (default 10 s). Time spent observing leases or watching a drain is not counted. In a
    /// cluster, a read that fails is repeated for this long, because the servers may be electing a leader.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.bucket.timeout = timeout;
        self
    }

    /// The ring's name.
    pub fn ring(&self) -> &RingName {
        &self.bucket.ring
    }

    /// The kind of service for which the ring is reserved, such as `state`. `None` for any other ring.
    ///
    /// # Errors
    /// [`AdminError`] if the ring's metadata cannot be read.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) async fn exclusive_kind(&self) -> Result<Option<String>, AdminError> {
        self.bucket.read_exclusive_kind().await
    }

    /// Returns the current state of the ring.
    ///
    /// If `observe` is non-zero, watches the leases for up to that long, or until all have been renewed. Nodes that do
    /// not renew for at least half a lease are reported as suspects.
    ///
    /// # Errors
    /// [`AdminError`] if the bucket cannot be read.
    pub async fn overview(&self, observe: Duration) -> Result<Overview, AdminError> {
        let (view, observation) = self.bucket.observe(observe).await?;

        Ok(overview::overview(&self.bucket.ring, &view, &observation))
    }

    /// Stops assigning new partitions to a node. The node keeps its current ones.
    ///
    /// # Errors
    /// [`AdminError::UnknownNode`], or a failure to write the bucket.
    pub async fn cordon(&self, node: &NodeName) -> Result<ConfigChange, AdminError> {
        update_config(&self.bucket, ConfigUpdate::Cordon(node)).await
    }

    /// Makes a cordoned node eligible for new partitions again.
    ///
    /// # Errors
    /// As [`Admin::cordon`].
    pub async fn uncordon(&self, node: &NodeName) -> Result<ConfigChange, AdminError> {
        update_config(&self.bucket, ConfigUpdate::Uncordon(node)).await
    }

    /// Pauses rebalancing between healthy members. Handoffs in flight complete, and the partitions of drained or
    /// crashed nodes are still reassigned.
    ///
    /// # Errors
    /// Fails if the bucket cannot be written.
    pub async fn pause(&self) -> Result<ConfigChange, AdminError> {
        update_config(&self.bucket, ConfigUpdate::Pause).await
    }

    /// Resumes rebalancing immediately.
    ///
    /// # Errors
    /// Fails if the bucket cannot be written.
    pub async fn resume(&self) -> Result<ConfigChange, AdminError> {
        update_config(&self.bucket, ConfigUpdate::Resume).await
    }

    /// Moves a partition to a node and keeps it there while the node can own it.
    ///
    /// ```no_run
    /// use nats_ring::PartitionId;
    ///
    /// # use nats_ring::{BoxError, NodeName, admin::Admin};
    /// # async fn example(admin: Admin, node: NodeName) -> Result<(), BoxError> {
    /// let change = admin.pin(PartitionId::new(7), &node).await?;
    /// for note in change.notes {
    ///     println!("{note}"); // for example, that the node is offline
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`AdminError::UnknownNode`], [`AdminError::UnknownPartition`], or a failure to write the bucket.
    pub async fn pin(&self, partition: PartitionId, node: &NodeName) -> Result<ConfigChange, AdminError> {
        update_config(&self.bucket, ConfigUpdate::Pin(partition, node)).await
    }

    /// Removes a partition's pin.
    ///
    /// # Errors
    /// [`AdminError::UnknownPartition`], or a failure to write the bucket.
    pub async fn unpin(&self, partition: PartitionId) -> Result<ConfigChange, AdminError> {
        update_config(&self.bucket, ConfigUpdate::Unpin(partition)).await
    }

    /// Declares that a dead node will not return. The ring stops counting it as failed, reassigns the replicas reserved
    /// for it, and removes its cordon and pins. Partitions stop waiting for the files that the node saved when it
    /// drained, and follow the `on_loss` policy. The name can be used again at any time.
    ///
    /// # Errors
    /// [`AdminError::AlreadyMember`] while the node holds its lease, [`AdminError::UnknownNode`], or a failure to write
    /// the bucket. After a failure the change may be partly applied, and the call is safe to repeat.
    pub async fn forget(&self, node: &NodeName) -> Result<ConfigChange, AdminError> {
        forget::forget(&self.bucket, node).await
    }

    /// Sets the number of replicas per partition, including the owner's. The effective number is capped at the node
    /// count.
    ///
    /// # Errors
    /// Fails if the bucket cannot be written.
    pub async fn set_replicas(&self, replicas: Factor) -> Result<ConfigChange, AdminError> {
        update_config(&self.bucket, ConfigUpdate::Replicas(replicas)).await
    }

    /// Sets the consistency level for requests that specify none.
    ///
    /// # Errors
    /// Fails if the bucket cannot be written.
    pub async fn set_consistency(&self, consistency: Consistency) -> Result<ConfigChange, AdminError> {
        update_config(&self.bucket, ConfigUpdate::Consistency(consistency)).await
    }

    /// Sets the policy for partitions that have lost all replicas. It also applies to partitions that are already
    /// waiting for a lost replica to return.
    ///
    /// # Errors
    /// Fails if the bucket cannot be written.
    pub async fn set_on_loss(&self, on_loss: OnLoss) -> Result<ConfigChange, AdminError> {
        update_config(&self.bucket, ConfigUpdate::OnLoss(on_loss)).await
    }

    /// Sets the TTL of future entries that are stored without one. With `None` they never expire.
    ///
    /// # Errors
    /// Fails if the bucket cannot be written.
    pub async fn set_default_ttl(&self, ttl: Option<Duration>) -> Result<ConfigChange, AdminError> {
        update_config(&self.bucket, ConfigUpdate::DefaultTtl { ttl, sliding: false }).await
    }

    /// Sets a sliding TTL, renewed by each read, for future values that are stored without a TTL.
    ///
    /// # Errors
    /// Fails if the bucket cannot be written.
    pub async fn set_sliding_ttl(&self, ttl: Duration) -> Result<ConfigChange, AdminError> {
        update_config(&self.bucket, ConfigUpdate::DefaultTtl { ttl: Some(ttl), sliding: true }).await
    }

    /// Whether reads renew the [default TTL](Self::default_ttl).
    ///
    /// # Errors
    /// Fails if the bucket cannot be read.
    pub async fn is_ttl_sliding(&self) -> Result<bool, AdminError> {
        Ok(self.bucket.read().await?.effective_config().sliding)
    }

    /// Sets the read preference for `eventual` reads that specify none.
    ///
    /// # Errors
    /// Fails if the bucket cannot be written.
    pub async fn set_reads_from(&self, preference: ReadFrom) -> Result<ConfigChange, AdminError> {
        update_config(&self.bucket, ConfigUpdate::ReadFrom(preference)).await
    }

    /// Returns the read preference for `eventual` reads that specify none.
    ///
    /// # Errors
    /// Fails if the bucket cannot be read.
    pub async fn reads_from(&self) -> Result<ReadFrom, AdminError> {
        Ok(self.bucket.read().await?.effective_config().read_from)
    }

    /// Returns the TTL of entries that are stored without one.
    ///
    /// # Errors
    /// Fails if the bucket cannot be read.
    pub async fn default_ttl(&self) -> Result<Option<Duration>, AdminError> {
        Ok(self.bucket.read().await?.effective_config().default_ttl_ms.map(Duration::from_millis))
    }

    /// Streams future changes, starting with [`RingEvent::Watching`](super::RingEvent::Watching).
    ///
    /// Changes to one key arrive in order. Changes to different keys arrive in the order observed, which may differ
    /// from the order written. For a key that changed while NATS was unavailable, only the latest state is reported.
    ///
    /// # Errors
    /// Fails if the bucket cannot be watched.
    pub async fn watch(&self) -> Result<RingEvents, AdminError> {
        events::watch(&self.bucket).await
    }

    /// Drains and stops a node, exactly as SIGTERM does, and returns a stream of progress reports.
    ///
    /// The node has acknowledged the request when this returns. The drain continues whether or not the stream is read.
    /// See [`DrainOptions`] for an example.
    ///
    /// # Errors
    /// [`AdminError::NotLive`], [`AdminError::NobodyElse`] unless forced, [`AdminError::NoAnswer`].
    pub async fn drain(&self, node: &NodeName, options: DrainOptions) -> Result<DrainSteps, AdminError> {
        drain::start(&self.bucket, &*self.bus, node, options).await
    }

    /// Previews the moves that would follow if `node` left.
    ///
    /// ```no_run
    /// # use nats_ring::{BoxError, NodeName, admin::Admin};
    /// # async fn example(admin: Admin, node: NodeName) -> Result<(), BoxError> {
    /// let preview = admin.plan_without(&node).await?;
    /// println!("{} partitions would move", preview.moves.len());
    /// for share in preview.nodes {
    ///     println!("{}: {} -> {}", share.node, share.before, share.after);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`AdminError::UnknownNode`], or [`AdminError::NotLive`].
    pub async fn plan_without(&self, node: &NodeName) -> Result<Preview, AdminError> {
        preview::without_node(&self.bucket.read().await?, node)
    }

    /// Previews the moves that would follow if a node with this name, zone and weight joined.
    ///
    /// # Errors
    /// [`AdminError::AlreadyMember`], or [`AdminError::Plan`] if the weight is zero.
    pub async fn plan_with(&self, node: &NodeName, zone: Option<&str>, weight: u32) -> Result<Preview, AdminError> {
        let view = self.bucket.read().await?;
        preview::preview(&view, &preview::members_with(&view, node, zone, weight)?)
    }

    /// Checks whether `node` can be stopped gracefully without rejecting a request or losing an entry. Call it between
    /// the steps of a rolling restart. Stopping is safe if:
    ///
    /// - the plan reflects the current configuration and every partition is owned as planned;
    /// - no node is joining, draining or suspect (leases are observed for up to one lease);
    /// - other nodes can take all of this node's partitions, and have the memory for them;
    /// - with replication, each partition on this node has another in-sync replica, and enough replicas remain for the
    ///   ring's consistency level.
    ///
    /// The result holds only for the present moment, so check and stop one node at a time.
    ///
    /// ```no_run
    /// # use nats_ring::{BoxError, NodeName, admin::Admin};
    /// # async fn example(admin: Admin, node: NodeName) -> Result<(), BoxError> {
    /// let safety = admin.safe_to_stop(&node).await?;
    /// if !safety.safe {
    ///     for reason in safety.reasons {
    ///         println!("{}: {}", reason.code, reason.message);
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`AdminError::UnknownNode`].
    pub async fn safe_to_stop(&self, node: &NodeName) -> Result<Safety, AdminError> {
        safety::safe_to_stop(&self.bucket, &*self.bus, node).await
    }

    /// Lists the effects of stopping a node that [`Admin::safe_to_stop`] and [`Admin::drain`] allow, although they may
    /// matter to some clients. `not_enough_replicas` means that requests that ask for `quorum` would fail, in a ring
    /// whose default level is `eventual`. `log_failing` means that the node cannot write to its data directory, and may
    /// therefore not start again.
    ///
    /// # Errors
    /// [`AdminError`] if the ring's bucket cannot be read.
    pub async fn stop_warnings(&self, node: &NodeName) -> Result<Vec<Reason>, AdminError> {
        let view = self.bucket.read().await?;
        let collected = node_reports::collect_memory(&*self.bus, &self.bucket, &view).await;

        let mut warnings = Vec::from_iter(safety::quorum_warning(&view, node)?);
        warnings.extend(super::failing_logs::warning(&collected.log_problems, node));

        for warning in &mut warnings {
            warning.message = self.ring().add_to_commands(&warning.message);
        }

        Ok(warnings)
    }

    /// Waits until the ring has converged: the plan reflects the current configuration, no node is joining or draining,
    /// and every claim, including its in-sync set, matches the plan. A partition whose planned owner has no memory for it
    /// is not waited for.
    ///
    /// # Errors
    /// [`AdminError::Restless`] after `limit`.
    pub async fn wait_for_convergence(&self, limit: Duration) -> Result<Overview, AdminError> {
        safety::wait_for_convergence(&self.bucket, &*self.bus, limit).await
    }

    /// Finds a JetStream stream that captures these operations' subjects and replies in place of the nodes. Returns
    /// `None` if there is none or the lookup fails, for example for lack of permission.
    #[cfg(feature = "cli")]
    pub(crate) async fn answering_stream(&self, operations: &[&str]) -> Option<AnsweringStream> {
        let found = self.bucket.store.answering_stream(&subject::all(self.ring(), operations)).await;
        found.unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot check for streams that capture the ring's subjects");
            None
        })
    }

    /// Queries the status of every live node in `overview`. Nodes that do not respond within a second are listed as
    /// silent.
    #[cfg(feature = "cli")]
    pub(crate) async fn query_nodes(&self, overview: &Overview) -> NodeReports {
        status_reports::collect(&*self.bus, self.ring(), self.bucket.timeout, overview).await
    }

    /// Whether all live nodes have stopped handling stream messages.
    #[cfg(feature = "cli")]
    pub(crate) async fn confirm_stream_pause(&self) -> Result<bool, AdminError> {
        let view = self.bucket.read().await?;

        Ok(node_reports::confirm_pause(&*self.bus, &self.bucket, &view).await)
    }
}

#[cfg(feature = "cli")]
pub(crate) struct RingDetails {
    /// The owned partitions that have too few in-sync replicas for the ring's consistency level.
    pub(crate) below_consistency: usize,
    /// The live ones.
    pub(crate) members: Vec<(NodeName, MemberFacts)>,
    /// The operator's choices, if a node has returned with the files of an earlier ring.
    pub(crate) dispute: Option<String>,
    /// Whether the user has chosen no consistency level.
    pub(crate) follows_size: bool,
}

#[cfg(feature = "cli")]
impl Admin {
    /// Like `overview`, with what `status` needs beyond it.
    pub(crate) async fn detailed_overview(&self, observe: Duration) -> Result<(Overview, RingDetails), AdminError> {
        let (view, observation) = self.bucket.observe(observe).await?;

        let live = view.live_members().into_iter().map(|member| member.id.node);
        let with_facts = live.filter_map(|node| Some((node.clone(), view.members.get(&node)?.facts.clone())));
        let details = RingDetails {
            below_consistency: overview::below_consistency(&view),
            members: with_facts.collect(),
            dispute: view.rival().map(crate::coord::describe_dispute),
            follows_size: view.config.iter().flatten().all(crate::coord::RingConfig::follows_size),
        };

        Ok((overview::overview(&self.bucket.ring, &view, &observation), details))
    }

    /// The databases that any member announces.
    pub(crate) async fn stores(&self) -> Result<Vec<crate::types::StoreFacts>, AdminError> {
        let view = self.bucket.read().await?;

        Ok(view.members.values().flat_map(|member| &member.facts.service.stores).cloned().collect())
    }

    /// The ring's unique ID, which identifies it to the databases that it writes to.
    pub(crate) async fn ring_id(&self) -> Result<uuid::Uuid, AdminError> {
        let meta = self.bucket.read().await?.meta;
        meta.map(|meta| meta.nonce).ok_or_else(|| AdminError::Store("its 'meta' key is missing".to_owned()))
    }

    /// The bytes that each node would hold if `node` left for good.
    pub(crate) async fn project_without(&self, node: &NodeName) -> Result<Vec<super::NodeProjection>, AdminError> {
        let view = self.bucket.read().await?;
        self.project(&view, &preview::other_members(&view, node)).await
    }

    /// The bytes that each node would hold if this one joined.
    pub(crate) async fn project_with(
        &self,
        node: &NodeName,
        zone: Option<&str>,
        weight: u32,
    ) -> Result<Vec<super::NodeProjection>, AdminError> {
        let view = self.bucket.read().await?;
        self.project(&view, &preview::members_with(&view, node, zone, weight)?).await
    }

    async fn project(
        &self,
        view: &super::bucket_view::BucketView,
        members: &[crate::coord::PlanMember],
    ) -> Result<Vec<super::NodeProjection>, AdminError> {
        let memory = node_reports::collect_memory(&*self.bus, &self.bucket, view).await;
        if let Some(node) = memory.missing_node() {
            tracing::warn!(%node, "memory is not projected, because a node did not report its entries");
            return Ok(Vec::new());
        }

        Ok(super::projection::project(&memory.reports, &preview::planned_rows(view, members)?))
    }

    /// Explains why the other nodes cannot take over from `node`, if the reason is their memory or their logs.
    pub(crate) async fn drain_objection(
        &self,
        node: &NodeName,
        is_for_good: bool,
    ) -> Result<Option<String>, AdminError> {
        let view = self.bucket.read().await?;
        let collected = node_reports::collect_memory(&*self.bus, &self.bucket, &view).await;

        if let Some(reason) = super::failing_logs::objection(&view, &collected.log_problems, node) {
            return Ok(Some(reason.message));
        }

        super::projection::objection_to_stop(&view, &collected.reports, node, is_for_good)
    }
}
