//! The view of a node that HTTP needs.
//!
//! Only the methods that return futures wait for the network.

use std::time::Duration;

use futures::future::BoxFuture;

use crate::health::Health;
use crate::journal::{JournalPage, JournalQuery};
use crate::node::{LossWait, Ring, Status, Suspended};
use crate::service::ServiceError;
use crate::types::{Epoch, ErrorCode, NodeName, PartitionId, ReadFrom};

/// The owner of a key, as known to this node.
#[derive(Debug, Clone, PartialEq)]
pub struct OwnerView {
    /// The key's partition.
    pub partition: PartitionId,
    /// Its owner; `None` while there is none.
    pub owner: Option<NodeName>,
    /// Its epoch.
    pub epoch: Epoch,
    /// The nodes with an in-sync replica, owner first.
    pub replicas: Vec<NodeName>,
    /// Set if the partition has lost all replicas: the event that it is waiting for.
    pub waits: Option<LossWait>,
    /// The responding node's suspension state, if it is suspended.
    pub suspended: Option<Suspended>,
}

/// The source of everything that the HTTP API reports about a node. Use [`CacheNodeView`](super::front::CacheNodeView);
/// the methods are internal to this crate.
pub trait NodeView: Send + Sync {
    /// This node's name.
    fn node(&self) -> NodeName;
    /// The status of this node and its view of the ring.
    fn status(&self) -> Status;
    /// The owner of a key.
    fn owner(&self, key: &[u8]) -> OwnerView;
    /// Cache statistics.
    fn cache_stats(&self) -> serde_json::Value;
    /// Whether a loopback request over NATS returns within `timeout`.
    fn reaches_itself(&self, timeout: Duration) -> BoxFuture<'_, bool>;
    /// Text for Prometheus: see [`Metrics::encode`](crate::metrics::Metrics::encode) and
    /// [`node_gauges`](crate::http::node_gauges).
    fn metrics_text(&self) -> String;

    /// The default read preference at *eventual* consistency.
    fn reads_from(&self) -> ReadFrom {
        ReadFrom::default()
    }

    /// The node itself, which `/v1/overview` and `/v1/history` need.
    fn ring_handle(&self) -> Option<&Ring> {
        None
    }

    /// Alerts and load of all nodes; none by default.
    fn health(&self) -> Health {
        Health::default()
    }

    /// A page of the ring's journal; by default there is none.
    fn journal<'a>(&'a self, query: &'a JournalQuery) -> BoxFuture<'a, Result<JournalPage, ServiceError>> {
        let _ = query;
        Box::pin(std::future::ready(Err(ServiceError::new(
            ErrorCode::NotFound,
            "the journal is not available on this node",
        ))))
    }
}
