//! The names of a ring's JetStream consumers, and the subjects on which their messages are acknowledged.

use crate::types::{PartitionId, RingName};

/// Identifies one of a partition's successive JetStream consumers. Those of one ring sort from oldest to newest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DurableId {
    /// The start of the ring's random ID. A ring that is created again under the same name repeats its epochs.
    pub(super) ring: u32,
    pub(super) epoch: u64,
    /// Counts the consumers that the owner has created in this epoch.
    pub(super) serial: u64,
}

impl DurableId {
    pub(super) fn name(self, ring: &RingName, partition: PartitionId) -> String {
        format!("{ring}-{partition}-{}-{}-{:08x}", self.epoch, self.serial, self.ring)
    }

    /// Returns `None` for the consumers of other rings and applications.
    pub(super) fn parse(name: &str, ring: &RingName) -> Option<(PartitionId, Self)> {
        let mut fields = name.strip_prefix(ring.as_str())?.strip_prefix('-')?.split('-');
        let partition = PartitionId::new(fields.next()?.parse().ok()?);
        let epoch = fields.next()?.parse().ok()?;
        let serial = fields.next()?.parse().ok()?;
        let id = Self { epoch, serial, ring: u32::from_str_radix(fields.next()?, 16).ok()? };

        (id.name(ring, partition) == name).then_some((partition, id))
    }
}

/// The reply subject of a delivered message.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct AckSubject<'a> {
    /// The part that names the consumer, with its final dot.
    pub(super) prefix: &'a str,
    pub(super) deliveries: u64,
    pub(super) stream_sequence: u64,
    pub(super) consumer_sequence: u64,
    pub(super) timestamp_nanos: u64,
    /// Number of messages that the consumer has yet to deliver.
    pub(super) pending: u64,
}

impl<'a> AckSubject<'a> {
    /// Parses `$JS.ACK.[<domain>.<account>.]<stream>.<consumer>.<deliveries>.<sequences>.<time>.<pending>`.
    pub(super) fn parse(subject: &'a str) -> Option<Self> {
        let mut dots = memchr::memchr_iter(b'.', subject.as_bytes());
        let prefix_tokens = if dots.clone().count() == 8 { 4 } else { 6 };
        let (prefix, rest) = subject.split_at(dots.nth(prefix_tokens - 1)? + 1);
        let mut numbers = rest.split('.').map(|number| number.parse().ok());
        let deliveries = numbers.next()??;
        let stream_sequence = numbers.next()??;
        let consumer_sequence = numbers.next()??;

        Some(Self {
            prefix,
            deliveries,
            stream_sequence,
            consumer_sequence,
            timestamp_nanos: numbers.next()??,
            pending: numbers.next()??,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ring_recognises_only_its_own_consumers() {
        let ring = RingName::new("a").unwrap();
        let partition = PartitionId::new(7);
        let id = DurableId { ring: 0xbeef, epoch: 3, serial: 1 };
        assert_eq!(DurableId::parse("a-7-3-1-0000beef", &ring), Some((partition, id)));

        for other in ["a-1-7-3-1-0000beef", "ab-7-3-1-0000beef", "a-7-3-1-2", "a-7", "a", ""] {
            assert_eq!(DurableId::parse(other, &ring), None, "{other}");
        }
    }

    #[test]
    fn both_forms_of_the_ack_subject_are_parsed_and_truncated_ones_are_not() {
        for prefix in ["$JS.ACK.S.c.", "$JS.ACK._.hash.S.c."] {
            let subject = format!("{prefix}1.20.3.1700000000.9");
            let expected = AckSubject {
                prefix,
                deliveries: 1,
                stream_sequence: 20,
                consumer_sequence: 3,
                timestamp_nanos: 1_700_000_000,
                pending: 9,
            };

            assert_eq!(AckSubject::parse(&subject), Some(expected));
            assert!((0..subject.len()).all(|length| AckSubject::parse(&subject[..length]).is_none()));
        }
    }
}
