//! A node's response to an operator's command that projects memory.
//!
//! The request is a status request with the payload [`MEMORY_QUERY`]. A service without a memory limit responds with
//! its status, which does not decode as a report.

use serde::{Deserialize, Serialize};

use crate::service::MemoryUsage;

pub(crate) const MEMORY_QUERY: &[u8] = b"memory";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemoryReport {
    pub(crate) usage: MemoryUsage,
    /// Whether its replica assignments stay reserved while it restarts.
    pub(crate) is_expected_back: bool,
    /// Whether the node exceeds its capacity, where a cache would evict.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_stateful: bool,
}
