//! Encodes a caller's request without first copying its operation and key into a `CallHead`.

use serde::{Serialize, Serializer};

use super::envelope::{DedupHead, EnvelopeError, FORMAT};
use crate::types::{Epoch, PartitionId, Time};

/// The envelope's format and the length of its head.
const PREFIX_BYTES: usize = 3;
/// An option's tag, and the time.
const SEND_TIME_BYTES: usize = 9;
/// Upper bound on a head without the contents of its operation, key and trace.
const FIXED_FIELDS_MAX_BYTES: usize = 88;

/// The borrowed form of [`TimedCallHead`](super::envelope::TimedCallHead), with the same fields and encoding.
#[derive(Serialize)]
pub(in crate::rpc) struct OutgoingHead<'a> {
    pub(in crate::rpc) partition: PartitionId,
    pub(in crate::rpc) epoch: Epoch,
    pub(in crate::rpc) hops: u8,
    pub(in crate::rpc) plain: bool,
    pub(in crate::rpc) remaining_ms: u32,
    pub(in crate::rpc) operation: &'a str,
    #[serde(serialize_with = "serialize_bytes")]
    pub(in crate::rpc) key: &'a [u8],
    pub(in crate::rpc) trace: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::rpc) once: Option<DedupHead>,
    /// Appended by `begin`.
    #[serde(skip)]
    pub(in crate::rpc) sent_at: Option<Time>,
}

fn serialize_bytes<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

impl OutgoingHead<'_> {
    /// Like [`seal`](super::envelope::seal).
    pub(in crate::rpc) fn seal(&self, payload: &[u8]) -> Result<Vec<u8>, EnvelopeError> {
        let mut message = Vec::new();
        self.begin(&mut message, payload.len())?;
        message.extend_from_slice(payload);

        Ok(message)
    }

    /// Replaces `message` with the part before the payload. The head's size has a bound, so it is written into a slice,
    /// which is faster than extending a vector field by field.
    pub(in crate::rpc) fn begin(&self, message: &mut Vec<u8>, payload_bytes: usize) -> Result<(), EnvelopeError> {
        let text_bytes = self.operation.len() + self.key.len() + self.trace.map_or(0, str::len);
        let max_bytes = PREFIX_BYTES + FIXED_FIELDS_MAX_BYTES + text_bytes;
        message.clear();
        message.reserve_exact(max_bytes + payload_bytes);
        message.resize(max_bytes, 0);
        let head = postcard::to_slice(self, &mut message[PREFIX_BYTES..]);
        let mut head_bytes = head.map_err(|error| EnvelopeError::Malformed(error.to_string()))?.len();

        if let Some(sent_at) = self.sent_at {
            // The buffer is zeroed, and a zero encodes the absent request ID.
            head_bytes += usize::from(self.once.is_none());

            let field = &mut message[PREFIX_BYTES + head_bytes..][..SEND_TIME_BYTES];
            field[0] = 1;
            field[1..].copy_from_slice(&sent_at.as_nanos().to_le_bytes());
            head_bytes += SEND_TIME_BYTES;
        }

        let [low, high] = u16::try_from(head_bytes).map_err(|_| EnvelopeError::HeadTooLarge(head_bytes))?.to_le_bytes();
        message[..PREFIX_BYTES].copy_from_slice(&[FORMAT, low, high]);
        message.truncate(PREFIX_BYTES + head_bytes);
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::rpc::wire::envelope::{BorrowedCallHead, CallHead, TimedCallHead, open, seal};
    use crate::types::RequestId;

    #[test]
    fn the_encoding_is_that_of_a_call_head_with_the_largest_fields() {
        let partition = PartitionId::new(u16::MAX);
        let epoch = Epoch::new(u64::MAX);
        let remaining_ms = u32::MAX;
        let dedup = DedupHead { id: RequestId::named(b"n", "set", b"k").unwrap(), age_ms: u32::MAX };

        for (bytes, once) in [(0, None), (5, Some(dedup)), (20_000, Some(dedup)), (40_000, None)] {
            let text = "x".repeat(bytes);
            let operation = text.as_str();
            let key = text.as_bytes();
            let trace = once.map(|_| text.as_str());
            let hops = 2;
            let plain = true;
            let borrowed = OutgoingHead {
                partition,
                epoch,
                hops,
                plain,
                remaining_ms,
                operation,
                key,
                trace,
                once,
                sent_at: None,
            };
            let operation = operation.to_owned();
            let key = key.to_vec();
            let trace = trace.map(str::to_owned);
            let owned = CallHead { partition, epoch, hops, plain, remaining_ms, operation, key, trace, once };
            assert_eq!(borrowed.seal(b"payload"), seal(&owned, b"payload").map(Vec::from));

            let sent_at = Some(Time::from_nanos(u64::MAX - 1));
            let Ok(timed) = OutgoingHead { sent_at, ..borrowed }.seal(b"payload").map(bytes::Bytes::from) else {
                continue;
            };
            assert_eq!(open(&timed), Ok((owned, "payload".into())), "an older release skips the send time");
            assert_eq!(open::<TimedCallHead>(&timed).unwrap().0.sent_at, sent_at);
            assert_eq!(BorrowedCallHead::open(&timed).unwrap().0.sent_at, sent_at);
        }
    }
}
