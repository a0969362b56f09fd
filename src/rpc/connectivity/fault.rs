//! Describes what is wrong with the network, for logs and alerts.

use std::time::Duration;

use crate::types::NodeName;

/// A fault as one process sees it. `server` is the server of its data connection.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NetworkFault {
    #[error("NATS server {server} does not respond")]
    ServerSilent { server: String },
    #[error("small messages reach NATS server {server}, but large ones are lost, as with a wrong MTU")]
    LargeMessagesLost { server: String },
    #[error("the connection to NATS server {server} has stalled")]
    Stalled { server: String },
    #[error("NATS server {server} cannot reach the ring's bucket")]
    NoJetStream { server: String },
    #[error("messages do not pass between NATS servers {server} and {peer_server}, so {peer} cannot be reached")]
    RouteBroken { server: String, peer: NodeName, peer_server: String },
    #[error("{peer}, last seen on NATS server {peer_server}, does not respond through server {server}")]
    PeerSilent { server: String, peer: NodeName, peer_server: String },
}

impl NetworkFault {
    /// How long the fault must last to be reported. Silence alone may be a backlog, or a crash before its eviction.
    pub(super) fn report_delay(&self) -> Duration {
        match self {
            Self::Stalled { .. } | Self::PeerSilent { .. } => Duration::from_secs(5),
            _ => Duration::from_millis(500),
        }
    }

    /// Whether requests through other nodes are likely to fare better.
    pub(crate) fn is_local(&self) -> bool {
        !matches!(self, Self::PeerSilent { .. })
    }
}
