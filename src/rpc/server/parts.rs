//! The dependencies and resource limits that a server is created with.

use std::sync::Arc;
use std::time::Duration;

use super::notice::Notices;
use super::observer::RequestObserver;
use crate::rpc::routes::{LinkIo, RouteTable};
use crate::rpc::wire::Bus;
use crate::service::{Gate, Service};
use crate::types::{Clock, NodeId, PartitionCount, Process};

/// The dependencies of a server.
pub struct ServerParts {
    /// This node's name and incarnation.
    pub me: NodeId,
    /// The number of partitions.
    pub partitions: PartitionCount,
    /// The service that executes requests.
    pub service: Arc<dyn Service>,
    /// Carries responses and forwarded requests.
    pub bus: Arc<dyn Bus>,
    /// Open while this node's lease is valid.
    pub gate: Arc<Gate>,
    /// For deadlines.
    pub clock: Arc<dyn Clock>,
    /// Spawns the executions that have to wait.
    pub process: Process,
    /// The routing table.
    pub table: RouteTable,
    /// Resource limits.
    pub limits: ServerLimits,
    /// Notifications for the node's event loop.
    pub notices: Arc<Notices>,
    /// Notified of every response from this node.
    pub observer: Arc<dyn RequestObserver>,
}

impl ServerParts {
    pub(super) fn link_io(&self) -> LinkIo<'_> {
        LinkIo { bus: &self.bus, clock: &self.clock, process: &self.process }
    }
}

/// The resource limits of a server.
#[derive(Debug, Clone)]
pub struct ServerLimits {
    /// Maximum number of concurrent executions. Further requests fail as `overloaded`.
    pub running: usize,
    /// Maximum number of parked requests per partition. Further requests fail as `overloaded`.
    pub parked: usize,
    /// Time limit for one execution, after which its outcome is unknown.
    pub execution: Duration,
}

impl Default for ServerLimits {
    fn default() -> Self {
        Self { running: 16_384, parked: 2048, execution: Duration::from_secs(10) }
    }
}
