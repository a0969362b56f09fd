//! The format of a read from a replica: the operation's prefix, and the staleness bound in the response.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

/// Prefix that marks an operation as a replica read.
pub(crate) const REPLICA_READ_PREFIX: &str = "of-copy.";

/// Why a read goes to a replica. Such a read is never forwarded, so the `hops` of its head carry this number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplicaReadReason {
    /// The owner does not respond.
    Fallback = 0,
    /// The caller's read preference allows a replica.
    Preference = 1,
}

impl ReplicaReadReason {
    pub(crate) fn from_hops(hops: u8) -> Self {
        if hops == Self::Preference as u8 { Self::Preference } else { Self::Fallback }
    }
}

/// Staleness as reported to clients: seconds, rounded up to a tenth.
pub(crate) fn stale_seconds(age: Duration) -> f64 {
    (age.as_secs_f64() * 10.0).ceil() / 10.0
}

/// Appends a `stale` field to a response that is a non-empty JSON object.
pub(crate) fn with_stale(response: Bytes, age: Duration) -> Bytes {
    match response.strip_suffix(b"}") {
        Some(fields) if fields.starts_with(b"{\"") => {
            [fields, format!(r#","stale":{}}}"#, stale_seconds(age)).as_bytes()].concat().into()
        }
        _ => response,
    }
}

/// A replica's response to a read.
#[derive(Debug, Clone)]
pub(crate) struct ReplicaResponse {
    pub(crate) payload: Bytes,
    /// Staleness bound: the replica has every write older than this.
    pub(crate) staleness: Duration,
}

impl ReplicaResponse {
    /// Encodes the response: the staleness in milliseconds (four bytes, little endian), then the service's payload.
    pub(crate) fn encode(&self) -> Bytes {
        let mut message = BytesMut::with_capacity(4 + self.payload.len());
        message.put_u32_le(u32::try_from(self.staleness.as_millis()).unwrap_or(u32::MAX));
        message.put_slice(&self.payload);

        message.freeze()
    }

    pub(in crate::rpc) fn decode(message: &Bytes) -> Option<Self> {
        let age_ms = u32::from_le_bytes(message.get(..4)?.try_into().ok()?);
        Some(Self { payload: message.slice(4..), staleness: Duration::from_millis(age_ms.into()) })
    }
}
