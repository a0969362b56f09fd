//! Errors from creating a client.

use crate::connect::ConnectError;
use crate::coord::ReadMetaError;
use crate::coord::nats::bucket_name;
use crate::types::RingName;

/// Error from creating a client.
///
/// ```no_run
/// use nats_ring::{ClientError, ConnectOptions, RingClient, RingName};
///
/// # async fn example() -> Result<(), nats_ring::BoxError> {
/// let nats = ConnectOptions::new(["nats://localhost:4222"]);
/// match RingClient::connect(nats, RingName::new("counters")?).await {
///     Ok(client) => println!("{} partitions", client.partitions().get()),
///     Err(ClientError::NoSuchRing { ring, .. }) => println!("start a node of {ring} first"),
///     Err(error) => return Err(error.into()),
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// NATS is unreachable, rejected the connection, or is unsuitable.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// No node has created this ring on this NATS deployment.
    #[error(
        "there is no ring '{ring}' on this NATS server (bucket '{bucket}' is missing or empty): start a node first, \
         or check the ring name"
    )]
    NoSuchRing {
        /// The requested ring name.
        ring: RingName,
        /// The bucket that a ring of this name would use.
        bucket: String,
    },
    /// The ring's metadata was written by an incompatible version.
    #[error("ring '{ring}': {reason}")]
    Unreadable {
        /// The ring's name.
        ring: RingName,
        /// Why the metadata is unreadable.
        reason: String,
    },
    /// The ring's bucket could not be read.
    #[error("cannot read the bucket of ring '{ring}': {reason}; check JetStream with 'nats stream ls -a'")]
    Store {
        /// The ring's name.
        ring: RingName,
        /// The underlying error.
        reason: String,
    },
}

impl ClientError {
    pub(super) fn from_read_meta(ring: &RingName, error: ReadMetaError) -> Self {
        let ring = ring.clone();
        match error {
            ReadMetaError::Unreadable(reason) => Self::Unreadable { ring, reason },
            ReadMetaError::Store(reason) => Self::Store { ring, reason },
        }
    }

    pub(super) fn no_such_ring(ring: &RingName) -> Self {
        Self::NoSuchRing { ring: ring.clone(), bucket: bucket_name(ring) }
    }
}
