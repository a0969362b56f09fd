//! The drain request and its response. Both are JSON, so that they are readable with `nats req`. An empty request uses
//! the defaults.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::NodeName;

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
