//! The errors of starting a consumer and of preparing its stream.

use crate::connect::JetStreamError;
use crate::node::StartError;

/// Why a consumer could not start, or a stream could not be prepared.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConsumerError {
    /// The stream or a setting is unsuitable. Nothing was changed.
    #[error("{problem}: {remedy}")]
    Unsuitable {
        /// A description of the problem.
        problem: String,
        /// How to fix it, usually with a command.
        remedy: String,
    },
    /// JetStream did not respond, or rejected a request.
    #[error("cannot use the stream: {0}")]
    JetStream(String),
    /// The node could not start.
    #[error(transparent)]
    Start(#[from] StartError),
}

impl ConsumerError {
    /// Whether an election may be the cause.
    #[cfg(feature = "cli")]
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, Self::JetStream(_))
    }

    pub(super) fn unsuitable(problem: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self::Unsuitable { problem: problem.into(), remedy: remedy.into() }
    }
}

impl From<JetStreamError> for ConsumerError {
    fn from(error: JetStreamError) -> Self {
        Self::JetStream(error.to_string())
    }
}
