//! The names of a ring's JetStream consumers, and the subjects on which their messages are acknowledged.

use std::fmt::Display;

use crate::types::{FencingToken, PartitionId, RingName};

/// Takes the place of the partition in the name of a relay's consumer.
pub(in crate::consumer) const RELAY_LABEL: &str = "relay";

/// Identifies one of a partition's successive JetStream consumers. Those of one ring sort from oldest to newest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::consumer) struct DurableId {
    /// The start of the ring's random ID. A ring that is created again under the same name repeats its epochs.
    pub(in crate::consumer) ring: u32,
    pub(in crate::consumer) epoch: u64,
    /// Counts the consumers that the owner has created in this epoch.
    pub(in crate::consumer) serial: u64,
}

impl DurableId {
    /// `reader` is a partition, or `RELAY_LABEL`.
    pub(in crate::consumer) fn name(self, ring: &RingName, reader: impl Display) -> String {
        format!("{ring}-{reader}-{}-{}-{:08x}", self.epoch, self.serial, self.ring)
    }

    /// The first ID of an owner.
    pub(in crate::consumer) fn first_of(token: &FencingToken) -> Self {
        Self { ring: token.ring.as_fields().0, epoch: token.epoch.get(), serial: 0 }
    }

    /// Parses the name of a partition's consumer. Returns `None` for those of other rings and applications.
    pub(in crate::consumer) fn parse(name: &str, ring: &RingName) -> Option<(PartitionId, Self)> {
        let (reader, id) = Self::split(name, ring)?;
        Some((PartitionId::new(reader.parse().ok()?), id))
    }

    /// Like `parse`, for the consumer of a relay.
    pub(in crate::consumer) fn parse_relay(name: &str, ring: &RingName) -> Option<Self> {
        let (reader, id) = Self::split(name, ring)?;
        (reader == RELAY_LABEL).then_some(id)
    }

    fn split<'a>(name: &'a str, ring: &RingName) -> Option<(&'a str, Self)> {
        let mut fields = name.strip_prefix(ring.as_str())?.strip_prefix('-')?.split('-');
        let reader = fields.next()?;
        let epoch = fields.next()?.parse().ok()?;
        let serial = fields.next()?.parse().ok()?;
        let id = Self { epoch, serial, ring: u32::from_str_radix(fields.next()?, 16).ok()? };

        (id.name(ring, reader) == name).then_some((reader, id))
    }

    /// Raises the serial above those that this owner has used. Fails if a later owner has created a consumer.
    pub(in crate::consumer) fn advance_past(&mut self, existing: &[Self]) -> Result<(), String> {
        match existing.iter().filter(|id| id.ring == self.ring && **id >= *self).max() {
            Some(id) if id.epoch > self.epoch => {
                return Err(format!("a consumer of epoch {} belongs to a later owner", id.epoch));
            }
            Some(id) => self.serial = id.serial + 1,
            None => {}
        }

        Ok(())
    }
}

/// The reply subject of a delivered message.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::consumer) struct AckSubject<'a> {
    /// The part that names the consumer, with its final dot.
    pub(in crate::consumer) prefix: &'a str,
    pub(in crate::consumer) deliveries: u64,
    pub(in crate::consumer) stream_sequence: u64,
    pub(in crate::consumer) consumer_sequence: u64,
    pub(in crate::consumer) timestamp_nanos: u64,
    /// Number of messages that the consumer has yet to deliver.
    pub(in crate::consumer) pending: u64,
}

impl<'a> AckSubject<'a> {
    /// Parses `$JS.ACK.[<domain>.<account>.]<stream>.<consumer>.<deliveries>.<sequences>.<time>.<pending>`.
    pub(in crate::consumer) fn parse(subject: &'a str) -> Option<Self> {
        let mut dots = memchr::memchr_iter(b'.', subject.as_bytes());
        let prefix_tokens = if dots.clone().count() == 8 { 4 } else { 6 };
        let (prefix, rest) = subject.split_at(dots.nth(prefix_tokens - 1)? + 1);
        let mut rest = rest.bytes();

        Some(Self {
            prefix,
            deliveries: take_number(&mut rest)?,
            stream_sequence: take_number(&mut rest)?,
            consumer_sequence: take_number(&mut rest)?,
            timestamp_nanos: take_number(&mut rest)?,
            pending: take_number(&mut rest)?,
        })
    }
}

/// Reads a decimal token and the dot after it. One pass is much faster than `split` and `parse` on such short text.
fn take_number(bytes: &mut impl Iterator<Item = u8>) -> Option<u64> {
    let mut number = None;

    for byte in bytes.take_while(|byte| *byte != b'.') {
        let digit = char::from(byte).to_digit(10)?;
        let tens = number.unwrap_or(0_u64).checked_mul(10)?;
        number = Some(tens.checked_add(digit.into())?);
    }

    number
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

    proptest::proptest! {
        #![proptest_config(proptest::test_runner::Config {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..Default::default()
        })]

        #[test]
        fn a_token_is_read_as_the_standard_parser_reads_it(token in "[0-9]{0,21}[x-]?") {
            assert_eq!(take_number(&mut format!("{token}.1").bytes()), token.parse().ok());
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
