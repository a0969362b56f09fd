//! The drain request and its response. Both are JSON, so that they are readable with `nats req`. An empty request uses
//! the defaults.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::coord::Revision;
use crate::types::{NodeId, NodeName};

/// Options for a drain.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainRequest {
    /// The node will not return: its replica assignments are not reserved, and it leaves no files.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub for_good: bool,
}

impl DrainRequest {
    /// Encodes the request. The default request has an empty payload.
    pub fn encode(&self) -> Bytes {
        if *self == Self::default() { Bytes::new() } else { json(self) }
    }

    /// Decodes a request. A malformed payload yields the defaults, for compatibility with versions that ignored the
    /// payload.
    pub fn decode(payload: &[u8]) -> Self {
        serde_json::from_slice(payload).unwrap_or_default()
    }
}

/// A drain request with the result of the sender's safety check.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct CheckedDrainRequest {
    #[serde(flatten)]
    pub(crate) options: DrainRequest,
    /// The record that the node must write before it drains. `None` for a forced drain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) approved: Option<DrainApproval>,
}

/// The new content of the bucket's `drains` record, and the revision that it must replace.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DrainApproval {
    pub(crate) revision: Revision,
    pub(crate) nodes: Vec<NodeId>,
}

impl CheckedDrainRequest {
    pub(crate) fn encode(&self) -> Bytes {
        json(self)
    }

    /// Like [`DrainRequest::decode`].
    pub(crate) fn decode(payload: &[u8]) -> Self {
        serde_json::from_slice(payload).unwrap_or_default()
    }
}

/// Why a node has not started a checked drain.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "rejected", rename_all = "snake_case")]
pub(crate) enum DrainRejection {
    /// Another drain was approved after the check.
    CheckOutdated,
    /// The store did not acknowledge the record.
    NotRecorded { reason: String },
}

impl DrainRejection {
    pub(crate) fn encode(&self) -> Bytes {
        json(self)
    }

    /// Returns `None` for any other response.
    pub(crate) fn decode(payload: &[u8]) -> Option<Self> {
        serde_json::from_slice(payload).ok()
    }
}

/// Confirms that the node has started to drain. Its lease and claims show the progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainAnswer {
    /// The draining node.
    pub node: NodeName,
    /// The start number of its incarnation.
    pub start: u64,
}

impl DrainAnswer {
    /// Encodes the response as JSON.
    pub fn encode(&self) -> Bytes {
        json(self)
    }

    /// Decodes a response.
    ///
    /// # Errors
    /// A description of the problem if the payload is malformed.
    pub fn decode(payload: &[u8]) -> Result<Self, String> {
        serde_json::from_slice(payload).map_err(|error| format!("cannot decode the node's response: {error}"))
    }
}

fn json(value: &impl Serialize) -> Bytes {
    // Plain data: serialising it cannot fail.
    serde_json::to_vec(value).unwrap_or_default().into()
}
