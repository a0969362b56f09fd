//! Why an operator's command failed, with what to do about it.

use std::time::Duration;

use crate::connect::ConnectError;
use crate::types::{NodeName, PartitionCount, PartitionId, RingName};

/// Why an operator's command failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdminError {
    /// No such ring on this NATS.
    #[error(
        "there is no ring '{ring}' on this NATS (bucket '{bucket}' {what}): check the ring's name, or start its first node"
    )]
    NoRing {
        /// Which.
        ring: RingName,
        /// Where it would be.
        bucket: String,
        /// `does not exist`, or `is empty`.
        what: &'static str,
    },
    /// NATS or JetStream did not do its part.
    #[error("cannot use the ring's bucket: {0}")]
    Store(String),
    /// No answer in time.
    #[error("{what} timed out after {limit:?}: retry, or check JetStream with 'nats stream ls -a'")]
    Timeout {
        /// What was done.
        what: String,
        /// How long it may take.
        limit: Duration,
    },
    /// A record that the command depends on cannot be read.
    #[error("cannot read key '{key}' in the ring's bucket: {reason}")]
    Unreadable {
        /// Which.
        key: String,
        /// Why.
        reason: String,
    },
    /// Others kept changing the same key.
    #[error("not applied: other clients changed key '{key}' during all {tries} attempts; retry the command")]
    Contended {
        /// Which.
        key: String,
        /// How often it was tried.
        tries: u32,
    },
    /// A node nobody has heard of.
    #[error("there is no node '{node}' in this ring; known nodes: {}", names(known))]
    UnknownNode {
        /// As given.
        node: NodeName,
        /// Those there are.
        known: Vec<NodeName>,
    },
    /// A name that is in use.
    #[error("node '{node}' is already a member of the ring")]
    AlreadyMember {
        /// Which.
        node: NodeName,
    },
    /// A partition outside the ring's.
    #[error("there is no partition {partition}: this ring has {}, numbered from 0", partitions.get())]
    UnknownPartition {
        /// As given.
        partition: PartitionId,
        /// How many there are.
        partitions: PartitionCount,
    },
    /// The node does not run.
    #[error("node '{node}' is not live ({state}): only a running node can be drained or used with 'plan --without'")]
    NotLive {
        /// Which.
        node: NodeName,
        /// What its lease says.
        state: &'static str,
    },
    /// Nobody could take what the node owns.
    #[error(
        "drain not started: no other node can take {} of the {owned} partitions of node '{node}', so their data \
         could be lost; start another node first, or use 'drain --force'",
        stranded.len()
    )]
    NobodyElse {
        /// Which node.
        node: NodeName,
        /// How many it owns.
        owned: usize,
        /// Those without another node.
        stranded: Vec<PartitionId>,
    },
    /// The node did not acknowledge.
    #[error(
        "node '{node}' did not acknowledge the request ({reason}): it may be frozen, have restarted or run an older \
         version; check with 'nats-ring nodes'"
    )]
    NoAnswer {
        /// Which.
        node: NodeName,
        /// What was seen.
        reason: String,
    },
    /// The node ended in another way than by leaving.
    #[error(
        "the drain of node '{node}' failed because the node was {how}; other nodes take over its remaining partitions"
    )]
    DrainBroken {
        /// Which.
        node: NodeName,
        /// `evicted`, or `restarted`.
        how: &'static str,
    },
    /// The drain goes on, but the time to watch it is over.
    #[error("node '{node}' still owns {left} partitions after {limit:?}; the drain continues")]
    DrainSlow {
        /// Which.
        node: NodeName,
        /// How many it still owns.
        left: usize,
        /// How long it was watched.
        limit: Duration,
    },
    /// The ring did not come to rest in time.
    #[error("the ring has not finished rebalancing after {limit:?}: {reason}")]
    Restless {
        /// How long it was watched.
        limit: Duration,
        /// What is missing.
        reason: String,
    },
    /// The planner refused its input.
    #[error("cannot compute a plan: {0}")]
    Plan(String),
    /// There is no connection.
    #[error(transparent)]
    Connect(#[from] ConnectError),
}

impl AdminError {
    /// For scripts: one word per kind of error.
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
            Self::NoAnswer { .. } => "no_answer",
            Self::DrainBroken { .. } => "drain_broken",
            Self::DrainSlow { .. } => "drain_slow",
            Self::Restless { .. } => "restless",
            Self::Plan(_) => "plan",
            Self::Connect(_) => "connect",
        }
    }
}

fn names(known: &[NodeName]) -> String {
    let known: Vec<&str> = known.iter().map(NodeName::as_str).collect();
    if known.is_empty() { "none yet".to_owned() } else { known.join(", ") }
}
