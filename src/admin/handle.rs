//! The admin API: inspects and configures a ring without joining it.
//!
//! Start at [`Admin`]. It reads the ring's bucket (`reading`) and writes only the `config` key (`steer`). Drain
//! requests (`drain`) and queries for state that is not in the bucket (`told`) go directly to the nodes. Previews run
//! the same planner as the nodes (`preview`). Results are plain data that serialises to JSON (`answers`).
//!
//! Liveness is never inferred from timestamps, only from the lease records and from renewals observed while watching.

mod answers;
mod changes;
mod drain;
mod error;
mod overview;
mod preview;
mod reading;
mod state;
mod steer;
mod told;

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;

use crate::connect::Connection;
use crate::coord::Store;
use crate::coord::nats::{NatsStore, bucket_name};
use crate::rpc::Bus;
use crate::rpc::nats::NatsBus;
use crate::types::{Consistency, Factor, NodeName, OnLoss, PartitionId, ReadFrom, RingName};

pub use answers::{
    Change, ConfigView, DrainOptions, DrainStep, NodeOverview, NodeShare, NodeState, Overview, PartitionMove,
    PartitionOverview, PartitionStanding, PlacesKeptFor, Preview, Reason, RingEvent, Safety,
};
pub use error::AdminError;
pub use told::{SuspendedNode, Told};

use reading::{Observed, entries, watch_closed};
use steer::ConfigUpdate;

/// Default timeout of a command.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A handle on a ring for operators. Cheap to clone.
#[derive(Clone)]
pub struct Admin {
    ring: RingName,
    store: Arc<dyn Store>,
    bus: Arc<dyn Bus>,
    timeout: Duration,
}

/// Steps of a drain, up to [`DrainStep::Left`] or an error.
pub type DrainSteps = BoxStream<'static, Result<DrainStep, AdminError>>;
/// A stream of ring changes. Ends after [`RingEvent::StoreReset`] or when the connection closes.
pub type RingEvents = BoxStream<'static, RingEvent>;

impl Admin {
    /// Opens an existing ring without creating or joining anything.
    ///
    /// # Errors
    /// [`AdminError::NoRing`] if the ring does not exist.
    pub async fn open(connection: &Connection, ring: &RingName) -> Result<Self, AdminError> {
        let found = NatsStore::find(connection, ring).await.map_err(|error| AdminError::Store(error.to_string()))?;
        let what = "does not exist";
        let none = || AdminError::NoRing { ring: ring.clone(), bucket: bucket_name(ring), what };
        let store = Arc::new(found.ok_or_else(none)?);
        Self::over(ring.clone(), store, Arc::new(NatsBus::new(connection.clone()))).await
    }

    /// Like `open`, but over any store and bus.
    ///
    /// # Errors
    /// [`AdminError::NoRing`] if no node has ever started in this store.
    pub async fn over(ring: RingName, store: Arc<dyn Store>, bus: Arc<dyn Bus>) -> Result<Self, AdminError> {
        let admin = Self { ring, store, bus, timeout: TIMEOUT };
        admin.read().await?;
        Ok(admin)
    }

    /// Sets the command timeout (default 10 s). Time spent observing leases or watching a drain is not counted.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// The ring's name.
    pub fn ring(&self) -> &RingName {
        &self.ring
    }

    /// Returns the current state of the ring.
    ///
    /// If `observe` is non-zero, watches the leases for up to that long, or until all have been renewed. Nodes that do
    /// not renew for at least half a lease are reported as suspects.
    ///
    /// # Errors
    /// [`AdminError`] if the bucket cannot be read.
    pub async fn overview(&self, observe: Duration) -> Result<Overview, AdminError> {
        let (state, observed) = match observe {
            Duration::ZERO => (self.read().await?, Observed::default()),
            limit => self.observe(limit).await?,
        };
        Ok(overview::overview(&self.ring, &state, &observed))
    }

    /// Stops assigning new partitions to a node. The node keeps its current ones.
    ///
    /// # Errors
    /// [`AdminError::UnknownNode`], or a failure to write the bucket.
    pub async fn cordon(&self, node: &NodeName) -> Result<Change, AdminError> {
        self.update_config(ConfigUpdate::Cordon(node)).await
    }

    /// Makes a cordoned node eligible for new partitions again.
    ///
    /// # Errors
    /// As [`Admin::cordon`].
    pub async fn uncordon(&self, node: &NodeName) -> Result<Change, AdminError> {
        self.update_config(ConfigUpdate::Uncordon(node)).await
    }

    /// Pauses rebalancing between healthy members. Handoffs in flight complete, and the partitions of drained or
    /// crashed nodes are still reassigned.
    ///
    /// # Errors
    /// Fails if the bucket cannot be written.
    pub async fn pause(&self) -> Result<Change, AdminError> {
        self.update_config(ConfigUpdate::Pause).await
    }

    /// Resumes rebalancing immediately.
    ///
    /// # Errors
    /// Fails if the bucket cannot be written.
    pub async fn resume(&self) -> Result<Change, AdminError> {
        self.update_config(ConfigUpdate::Resume).await
    }

    /// Moves a partition to a node and keeps it there while the node can own it.
    ///
    /// # Errors
    /// [`AdminError::UnknownNode`], [`AdminError::UnknownPartition`], or a failure to write the bucket.
    pub async fn pin(&self, partition: PartitionId, node: &NodeName) -> Result<Change, AdminError> {
        self.update_config(ConfigUpdate::Pin(partition, node)).await
    }

    /// Removes a partition's pin.
    ///
    /// # Errors
    /// [`AdminError::UnknownPartition`], or a failure to write the bucket.
    pub async fn unpin(&self, partition: PartitionId) -> Result<Change, AdminError> {
        self.update_config(ConfigUpdate::Unpin(partition)).await
    }

    /// Sets the number of replicas per partition, including the owner's. The effective number is capped at the node
    /// count.
    ///
    /// # Errors
    /// Fails if the bucket cannot be written.
    pub async fn set_replicas(&self, replicas: Factor) -> Result<Change, AdminError> {
        self.update_config(ConfigUpdate::Replicas(replicas)).await
    }

    /// Sets the consistency level for requests that specify none.
    ///
    /// # Errors
    /// Fails if the bucket cannot be written.
    pub async fn set_consistency(&self, consistency: Consistency) -> Result<Change, AdminError> {
        self.update_config(ConfigUpdate::Consistency(consistency)).await
    }

    /// Sets the policy for partitions that have lost all replicas, including those already waiting.
    ///
    /// # Errors
    /// Fails if the bucket cannot be written.
    pub async fn set_on_loss(&self, on_loss: OnLoss) -> Result<Change, AdminError> {
        self.update_config(ConfigUpdate::OnLoss(on_loss)).await
    }

    /// Sets the TTL of future entries that are stored without one. With `None` they never expire.
    ///
    /// # Errors
    /// Fails if the bucket cannot be written.
    pub async fn set_default_ttl(&self, ttl: Option<Duration>) -> Result<Change, AdminError> {
        self.update_config(ConfigUpdate::DefaultTtl { ttl, sliding: false }).await
    }

    /// Sets a sliding TTL, renewed by each read, for future values that are stored without a TTL.
    ///
    /// # Errors
    /// Fails if the bucket cannot be written.
    pub async fn set_sliding_ttl(&self, ttl: Duration) -> Result<Change, AdminError> {
        self.update_config(ConfigUpdate::DefaultTtl { ttl: Some(ttl), sliding: true }).await
    }

    /// Whether reads renew the [default TTL](Self::default_ttl).
    ///
    /// # Errors
    /// Fails if the bucket cannot be read.
    pub async fn is_ttl_sliding(&self) -> Result<bool, AdminError> {
        Ok(self.read().await?.config_in_force().sliding)
    }

    /// Sets the read preference for `eventual` reads that specify none.
    ///
    /// # Errors
    /// Fails if the bucket cannot be written.
    pub async fn set_reads_from(&self, from: ReadFrom) -> Result<Change, AdminError> {
        self.update_config(ConfigUpdate::ReadFrom(from)).await
    }

    /// Returns the read preference for `eventual` reads that specify none.
    ///
    /// # Errors
    /// Fails if the bucket cannot be read.
    pub async fn reads_from(&self) -> Result<ReadFrom, AdminError> {
        Ok(self.read().await?.config_in_force().read_from)
    }

    /// Returns the TTL of entries that are stored without one.
    ///
    /// # Errors
    /// Fails if the bucket cannot be read.
    pub async fn default_ttl(&self) -> Result<Option<Duration>, AdminError> {
        Ok(self.read().await?.config_in_force().default_ttl_ms.map(Duration::from_millis))
    }

    /// The ring's unique ID, which identifies it to the databases that it writes to.
    pub(crate) async fn ring_number(&self) -> Result<uuid::Uuid, AdminError> {
        let meta = self.read().await?.meta;
        meta.map(|meta| meta.nonce).ok_or_else(|| AdminError::Store("its 'meta' key is missing".to_owned()))
    }

    /// Waits until the ring has converged: the plan reflects the current configuration, no node is joining or draining,
    /// and every claim, including its in-sync set, matches the plan.
    ///
    /// # Errors
    /// [`AdminError::Restless`] after `limit`.
    pub async fn wait_at_rest(&self, limit: Duration) -> Result<Overview, AdminError> {
        let (mut state, mut items) = self.follow().await?;
        let mut last = String::new();
        let rest = async {
            loop {
                let seen = overview::overview(&self.ring, &state, &Observed::default());
                let reason = preview::convergence_blockers(&seen, None)
                    .into_iter()
                    .next()
                    .or_else(|| preview::replica_sync_reason(&seen));
                let Some(reason) = reason else { return Ok(seen) };
                last = reason.message;
                let item = items.next().await.ok_or_else(watch_closed)?;
                entries(item)?.iter().for_each(|entry| _ = state.apply(entry));
            }
        };
        let rested = tokio::time::timeout(limit, rest).await;
        rested.unwrap_or(Err(AdminError::Restless { limit, reason: last }))
    }
}
