//! Replication messages between the replicas of one partition.
//!
//! They are encoded with postcard and framed by `rpc::envelope`, whose compatibility rules for fields apply here.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::log::ReplicatedChange;
use crate::types::{Epoch, NodeId, Version};

/// Maximum number of full-sync chunks in flight. A chunk beyond this window is rejected.
pub(crate) const CHUNK_WINDOW: u32 = 8;

/// A replication request. All but `Leave` go to a replica, from the owner or from a node that is taking over.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ReplicationRequest {
    /// Appends the writes that follow `prev`. With no changes, it only probes the follower's position.
    Append {
        /// The owner's epoch.
        epoch: Epoch,
        /// Increases with each message from this owner, so that the follower can detect a delayed one.
        number: u64,
        /// The position that the owner believes the follower has reached.
        prev: Version,
        /// The writes, in order and without gaps.
        changes: Vec<ReplicatedChange>,
        /// The version that every in-sync replica has. The follower retains later writes, because the next owner may
        /// lack them. For compatibility, `node::replication::wire` sends it after the serialised fields; it is the
        /// default version if the owner omits it.
        #[serde(skip)]
        committed: Version,
    },
    /// Starts a full sync. The follower clears its replica.
    CopyBegin {
        /// The owner's epoch.
        epoch: Epoch,
        /// Identifies the full sync. Taken from the same counter as the `number` of [`ReplicationRequest::Append`].
        stream: u64,
        /// The owner's latest version before its snapshot began.
        since: Version,
    },
    /// One chunk of a full sync. Chunks may arrive out of order within the window, but are applied in order. A
    /// duplicate is acknowledged again.
    CopyChunk {
        /// The owner's epoch.
        epoch: Epoch,
        /// The full sync that the chunk belongs to.
        stream: u64,
        /// The chunk's index, from zero.
        number: u32,
        /// XXH3-64 of the body.
        checksum: u64,
        /// Time since the chunk was created.
        age_ms: u32,
        /// The data, in the service's own encoding.
        body: Bytes,
    },
    /// Ends a full sync.
    CopyEnd {
        /// The owner's epoch.
        epoch: Epoch,
        /// The full sync that is ending.
        stream: u64,
        /// The total number of chunks.
        chunks: u32,
        /// The owner's latest version after its snapshot ended. The chunks may reflect writes up to this version.
        until: Version,
    },
    /// Takeover: the replica must reject all lower epochs from now on, and report its position.
    Promise {
        /// The new owner's epoch.
        epoch: Epoch,
    },
    /// Takeover: fetches the writes after `after` from a surviving replica that is ahead.
    Fetch {
        /// The new owner's epoch.
        epoch: Epoch,
        /// The new owner's position.
        after: Version,
    },
    /// A node that is no longer assigned the replica asks the owner for permission to drop it. Denied while the owner
    /// counts on that replica.
    Leave {
        /// The owner's epoch.
        epoch: Epoch,
        /// The node that holds the replica.
        node: NodeId,
    },
}

impl ReplicationRequest {
    /// Builds a chunk and computes its checksum.
    pub(crate) fn chunk(epoch: Epoch, stream: u64, number: u32, age: Duration, body: Bytes) -> Self {
        let age_ms = u32::try_from(age.as_millis()).unwrap_or(u32::MAX);
        Self::CopyChunk { epoch, stream, number, checksum: xxh3_64(&body), age_ms, body }
    }

    /// The epoch that the request carries.
    pub(crate) fn epoch(&self) -> Epoch {
        match self {
            Self::Append { epoch, .. }
            | Self::CopyBegin { epoch, .. }
            | Self::CopyChunk { epoch, .. }
            | Self::CopyEnd { epoch, .. }
            | Self::Leave { epoch, .. }
            | Self::Promise { epoch }
            | Self::Fetch { epoch, .. } => *epoch,
        }
    }
}

/// The response to a [`ReplicationRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ReplicationResponse {
    /// The replica has exactly the requester's history up to this version.
    At(Version),
    /// The replica is not at the position that the requester expected.
    Elsewhere {
        /// The actual position, or `None` if the replica is incomplete.
        at: Option<Version>,
    },
    /// The `CopyBegin`, `CopyChunk` or `Leave` was accepted.
    Accepted,
    /// The replica knows of a later epoch.
    Stale {
        /// The highest epoch that it knows.
        promised: Epoch,
    },
    /// The replica will reject lower epochs from now on.
    Promised {
        /// The replica's position, or `None` if it is incomplete.
        at: Option<Version>,
    },
    /// The requested writes, as many as fit. Empty if there are none, or if the log does not contain the position.
    Fetched(Vec<ReplicatedChange>),
    /// The request was rejected. The text gives the reason and the remedy.
    Refused(String),
}
