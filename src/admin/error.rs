//! Errors of the admin API. Messages suggest a remedy where there is one.

use std::time::Duration;

use crate::connect::ConnectError;
use crate::types::{Factor, NodeName, PartitionCount, PartitionId, RingName};

/// Why an operator's command failed.
///
/// ```no_run
/// use nats_ring::admin::AdminError;
///
/// # async fn example(admin: nats_ring::admin::Admin, node: nats_ring::NodeName) -> Result<(), nats_ring::BoxError> {
/// match admin.cordon(&node).await {
///     Ok(_) => println!("cordoned"),
///     Err(AdminError::UnknownNode { known, .. }) => println!("choose one of {known:?}"),
///     Err(error) => println!("{}: {error}", error.code()),
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdminError {
    /// No such ring on this NATS.
    #[error(
        "there is no ring '{ring}' on this NATS (bucket '{bucket}' {what}): check the ring's name, or start its first node"
    )]
    NoRing {
        /// Ring name.
        ring: RingName,
        /// Name of the ring's bucket.
        bucket: String,
        /// The state of the bucket: `does not exist` or `is empty`.
        what: &'static str,
    },
    /// A NATS or JetStream operation failed.
    #[error("cannot use the ring's bucket: {0}")]
    Store(String),
    /// An operation timed out. If it was a configuration change, it may have been applied.
    #[error("{what} timed out after {limit:?}: retry, or check JetStream with 'nats stream ls -a'")]
    Timeout {
        /// The operation.
        what: String,
        /// The timeout.
        limit: Duration,
    },
    /// A record that the command depends on cannot be read.
    #[error("cannot read key '{key}' in the ring's bucket: {reason}")]
    Unreadable {
        /// The record's key.
        key: String,
        /// The decoding error.
        reason: String,
    },
    /// Every compare-and-set attempt lost to a concurrent write.
    #[error("not applied: other clients changed key '{key}' during all {tries} attempts; retry the command")]
    Contended {
        /// The contended key.
        key: String,
        /// Number of attempts.
        tries: u32,
    },
    /// The ring has no record of the node.
    #[error("there is no node '{node}' in this ring; known nodes: {}", join_names(known))]
    UnknownNode {
        /// The requested name.
        node: NodeName,
        /// All known nodes.
        known: Vec<NodeName>,
    },
    /// A live node already has this name.
    #[error("node '{node}' is already a member of the ring")]
    AlreadyMember {
        /// Node name.
        node: NodeName,
    },
    /// The partition number is out of range.
    #[error("there is no partition {partition}: this ring has {}, numbered from 0", partitions.get())]
    UnknownPartition {
        /// The requested partition.
        partition: PartitionId,
        /// The ring's partition count.
        partitions: PartitionCount,
    },
    /// The node is not running.
    #[error("node '{node}' is not live ({state}): only a running node can be drained or used with 'plan --without'")]
    NotLive {
        /// Node name.
        node: NodeName,
        /// The state of its lease.
        state: &'static str,
    },
    /// No other node can take some of the node's partitions. If `stranded` is empty, no other node can take its
    /// replicas, and too few would remain for the ring's consistency level.
    #[error(
        "drain not started: {}; first start another node that has enough memory, or use \
         'drain --force'",
        drain_risk(node, *owned, stranded.len())
    )]
    NobodyElse {
        /// Node name.
        node: NodeName,
        /// Number of partitions it owns.
        owned: usize,
        /// Partitions that no other node can take.
        stranded: Vec<PartitionId>,
    },
    /// A stateful ring would stop serving with this replica count.
    #[error(
        "not applied: {replicas} replicas need {needed} nodes for a quorum, but {nodes} run; start more nodes first"
    )]
    TooFewNodes {
        /// The requested count.
        replicas: Factor,
        /// A majority of that count.
        needed: usize,
        /// Number of running nodes that are not draining.
        nodes: usize,
    },
    /// The node did not acknowledge.
    #[error(
        "node '{node}' did not acknowledge the request ({reason}): it may be frozen, have restarted or run an older \
         version; check with 'nats-ring nodes'"
    )]
    NoAnswer {
        /// Node name.
        node: NodeName,
        /// Why the request failed.
        reason: String,
    },
    /// The node stopped without completing its drain.
    #[error(
        "the drain of node '{node}' failed because the node was {how}; other nodes take over its remaining partitions"
    )]
    DrainBroken {
        /// Node name.
        node: NodeName,
        /// The cause: `evicted`, `restarted` or `stopped before it had finished`.
        how: &'static str,
    },
    /// The drain did not finish within [`DrainOptions::limit`](super::DrainOptions::limit). It continues.
    #[error("node '{node}' still owns {left} partitions after {limit:?}; the drain continues")]
    DrainSlow {
        /// Node name.
        node: NodeName,
        /// Number of partitions that it still owns.
        left: usize,
        /// How long it was watched.
        limit: Duration,
    },
    /// The ring did not finish rebalancing within the limit given to `Admin::wait_for_convergence`.
    #[error("the ring has not finished rebalancing after {limit:?}: {reason}")]
    Restless {
        /// How long it was watched.
        limit: Duration,
        /// The condition that is still unmet.
        reason: String,
    },
    /// The planner rejected its input.
    #[error("cannot compute a plan: {0}")]
    Plan(String),
    /// The connection to NATS could not be established.
    #[error(transparent)]
    Connect(#[from] ConnectError),
}

impl AdminError {
    /// A machine-readable code for the kind of error.
    pub fn code(&self) -> &'static str {
        match self {
            Self::NoRing { .. } => "no_ring",
            Self::Store(_) => "store",
            Self::Timeout { .. } => "timeout",
            Self::Unreadable { .. } => "unreadable",
            Self::Contended { .. } => "contended",
            Self::UnknownNode { .. } => "unknown_node",
            Self::AlreadyMember { .. } => "already_member",
            Self::UnknownPartition { .. } => "unknown_partition",
            Self::NotLive { .. } => "not_live",
            Self::NobodyElse { .. } => "nobody_else",
            Self::TooFewNodes { .. } => "too_few_nodes",
            Self::NoAnswer { .. } => "no_answer",
            Self::DrainBroken { .. } => "drain_broken",
            Self::DrainSlow { .. } => "drain_slow",
            Self::Restless { .. } => "restless",
            Self::Plan(_) => "plan",
            Self::Connect(_) => "connect",
        }
    }
}

fn drain_risk(node: &NodeName, owned: usize, stranded: usize) -> String {
    if stranded == 0 {
        return format!("without node '{node}', too few replicas would remain for the ring's consistency level");
    }

    format!("no other node can take {stranded} of the {owned} partitions of node '{node}', so their data could be lost")
}

fn join_names(known: &[NodeName]) -> String {
    let known: Vec<&str> = known.iter().map(NodeName::as_str).collect();
    if known.is_empty() { "none yet".to_owned() } else { known.join(", ") }
}
