//! The *link probe*: a small request that a node answers at once, with the time on its monotonic clock.
//!
//! It is encoded as a call for a partition that cannot exist. It therefore needs no permission of its own, and arrives
//! in order with the sender's calls.

use bytes::{Buf, Bytes};

use super::envelope::{ReplyHead, open, seal};
use crate::types::Time;

/// A sealed call of the operation `$probe` for partition 65535.
pub(crate) const LINK_PROBE: &[u8] = b"\x01\x10\0\xff\xff\x03\0\0\0\0\x06$probe\0\0";

/// A node's response to a link probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProbeReport {
    pub(crate) now: Time,
    /// Changes whenever the node may have lost messages.
    pub(crate) losses: u64,
}

impl ProbeReport {
    pub(crate) fn encode(self) -> Bytes {
        let fields = [self.now.as_nanos().to_le_bytes(), self.losses.to_le_bytes()];

        seal(&ReplyHead::NotExecuted(String::new()), fields.as_flattened()).unwrap_or_default()
    }

    /// `None` for a response without a report.
    pub(crate) fn decode(response: &Bytes) -> Option<Self> {
        Self::split(response).map(|(report, _)| report)
    }

    /// The report, and the bytes that follow it.
    pub(super) fn split(response: &Bytes) -> Option<(Self, Bytes)> {
        let (ReplyHead::NotExecuted(_), mut fields) = open(response).ok()? else { return None };
        let now = Time::from_nanos(fields.try_get_u64_le().ok()?);
        let losses = fields.try_get_u64_le().ok()?;

        Some((Self { now, losses }, fields))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::rpc::wire::envelope::CallHead;

    #[test]
    fn an_older_release_reads_a_probe_as_a_call_and_its_rejection_is_no_report() {
        let (head, _) = open::<CallHead>(&Bytes::from_static(LINK_PROBE)).unwrap();
        assert_eq!((head.partition.get(), head.operation.as_str()), (u16::MAX, "$probe"));
        assert_eq!(seal(&head, &[]).unwrap(), LINK_PROBE);

        let rejection = seal(&ReplyHead::NotExecuted("there is no partition 65535".to_owned()), &[]).unwrap();
        assert_eq!(ProbeReport::decode(&rejection), None);
    }

    #[test]
    fn the_format_of_a_report_is_stable() {
        let report = ProbeReport { now: Time::from_nanos(258), losses: 3 };

        assert_eq!(report.encode(), &b"\x01\x02\0\x02\0\x02\x01\0\0\0\0\0\0\x03\0\0\0\0\0\0\0"[..]);
        assert_eq!(ProbeReport::decode(&report.encode()), Some(report));
    }
}
