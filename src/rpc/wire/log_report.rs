//! The health of a node's write-ahead log, which it adds to its response to a [memory query](super::memory_report).
//! Releases before 0.8 neither send nor read the field.

use serde::{Deserialize, Serialize};

/// A response with the added field.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WithLogProblem<T> {
    #[serde(flatten)]
    pub(crate) response: T,
    /// Why the node's log is stalled or failing or, without a log, why a drain could not save its replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) log_problem: Option<String>,
}
