//! The record `meta`: a ring's identity, and the fields that keep a generation apart from the rings and generations
//! before it. The node that starts a generation writes it.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::types::{Epoch, Generation, KeyHash, NodeId, PartitionCount, UnknownKeyHash};

/// 2025-01-01 UTC as Unix time.
const ORIGIN_MS: i128 = 1_735_689_600_000;
/// First epochs advance once in this time, which is faster than a partition changes owners over the life of a ring.
const TICK_MS: i128 = 250;
/// First epochs repeat after this many ticks, or 31 years. That leaves 2^28 epochs before the next generation's range.
const TICKS_MAX: i128 = (1 << 32) - (1 << 28);

const KIND_SEPARATOR: char = '+';

/// `meta`: the parameters on which every node of a ring must agree.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(into = "StoredMeta", try_from = "StoredMeta")]
pub struct Meta {
    /// The ring's random ID, part of every fencing token.
    pub nonce: Uuid,
    /// Counts rollbacks and re-creations of the store.
    pub generation: Generation,
    /// Number of partitions.
    pub partitions: PartitionCount,
    /// The hash that maps keys to partitions.
    pub key_hash: KeyHash,
    /// The kind of service for which the ring is reserved, if any.
    pub exclusive_kind: Option<String>,
    /// The epoch of each partition's first owner, if it is not the lowest of the generation.
    pub first_epoch: Option<Epoch>,
    /// The longest lease that was known to be in use before the metadata loss.
    pub previous_lease_ms: Option<u64>,
    /// Incarnations that ran on a rolled-back store before this generation. Their data and records must be dropped.
    pub voided: Vec<NodeId>,
    /// The generation and version of the last plan in the files from which one node alone has resumed a stateful ring.
    pub resumed_alone_at: Option<(Generation, u64)>,
}

impl Meta {
    /// A record without any of the optional fields.
    pub fn new(nonce: Uuid, generation: Generation, partitions: PartitionCount, key_hash: KeyHash) -> Self {
        Self {
            nonce,
            generation,
            partitions,
            key_hash,
            exclusive_kind: None,
            first_epoch: None,
            previous_lease_ms: None,
            voided: Vec::new(),
            resumed_alone_at: None,
        }
    }

    /// Whether both records name the same generation of one ring, and map keys to partitions alike.
    pub(crate) fn has_same_shape(&self, other: &Self) -> bool {
        self.nonce == other.nonce
            && self.generation == other.generation
            && self.partitions == other.partitions
            && self.key_hash == other.key_hash
    }

    /// Derives the first epoch from the date. Nothing else outlasts a deleted ring, whose clients may still hold its
    /// versions and fencing tokens.
    pub(crate) fn set_date(&mut self, unix_time: Duration) {
        let ticks = ((unix_time.as_millis().cast_signed() - ORIGIN_MS) / TICK_MS).rem_euclid(TICKS_MAX);
        self.first_epoch = Some(Epoch::new(Epoch::first_of(self.generation).get() + ticks as u64));
    }

    /// Whether an epoch of this or a later `generation` is older than this record, by its date. Outdated files can begin
    /// a generation whose number the ring has used before.
    pub(crate) fn has_forked_from(&self, generation: Generation, epoch: Epoch) -> bool {
        let ticks = |generation, epoch: Epoch| epoch.get().saturating_sub(Epoch::first_of(generation).get());
        let first_ticks = ticks(self.generation, self.first_epoch.unwrap_or_default());

        generation >= self.generation && ticks(generation, epoch) < first_ticks
    }

    pub(crate) fn set_previous_lease(&mut self, lease: Duration) {
        self.previous_lease_ms = Some(u64::try_from(lease.as_millis()).unwrap_or(u64::MAX));
    }

    /// Zero if unknown.
    pub(crate) fn previous_lease(&self) -> Duration {
        Duration::from_millis(self.previous_lease_ms.unwrap_or_default())
    }
}

/// The JSON of a [`Meta`].
#[derive(Serialize, Deserialize)]
struct StoredMeta {
    nonce: Uuid,
    generation: Generation,
    partitions: PartitionCount,
    /// The exclusive kind follows the key hash, as in `xxh3+state`.
    key_hash: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    first_epoch: Option<Epoch>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    previous_lease_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    voided: Vec<NodeId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    resumed_alone_at: Option<(Generation, u64)>,
}

impl From<Meta> for StoredMeta {
    fn from(meta: Meta) -> Self {
        let key_hash = match meta.exclusive_kind {
            Some(kind) => format!("{}{KIND_SEPARATOR}{kind}", meta.key_hash),
            None => meta.key_hash.to_string(),
        };

        let Meta { nonce, generation, partitions, first_epoch, previous_lease_ms, voided, resumed_alone_at, .. } = meta;

        Self { nonce, generation, partitions, key_hash, first_epoch, previous_lease_ms, voided, resumed_alone_at }
    }
}

impl TryFrom<StoredMeta> for Meta {
    type Error = UnknownKeyHash;

    fn try_from(stored: StoredMeta) -> Result<Self, UnknownKeyHash> {
        let (key_hash, exclusive_kind) = match stored.key_hash.split_once(KIND_SEPARATOR) {
            Some((name, kind)) => (name.parse()?, Some(kind.to_owned())),
            None => (stored.key_hash.parse()?, None),
        };

        Ok(Self {
            nonce: stored.nonce,
            generation: stored.generation,
            partitions: stored.partitions,
            key_hash,
            exclusive_kind,
            first_epoch: stored.first_epoch,
            previous_lease_ms: stored.previous_lease_ms,
            voided: stored.voided,
            resumed_alone_at: stored.resumed_alone_at,
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::coord::{Key, Record};

    #[test]
    fn the_stored_form_of_the_optional_fields_is_stable() {
        let stored = concat!(
            r#"{"format":1,"nonce":"00000000-0000-0000-0000-000000000009","generation":2,"partitions":64,"#,
            r#""key_hash":"nats+state","first_epoch":4294967400,"previous_lease_ms":3000,"#,
            r#""voided":[{"node":"b","incarnation":{"start":2,"id":"00000000-0000-0000-0000-000000000007"}}],"#,
            r#""resumed_alone_at":[1,5]}"#
        );

        let Record::Meta(meta) = Record::decode(&Key::Meta, stored.as_bytes()).unwrap() else { panic!("no meta") };
        assert_eq!(meta.key_hash, KeyHash::Nats);
        assert_eq!(meta.exclusive_kind.as_deref(), Some("state"));
        assert_eq!(meta.first_epoch, Some(Epoch::new(4_294_967_400)));
        assert_eq!(meta.previous_lease(), Duration::from_secs(3));
        assert_eq!(meta.voided[0].node.as_str(), "b");
        assert_eq!(meta.resumed_alone_at, Some((Generation::new(1), 5)));

        assert_eq!(Record::Meta(meta).encode(), stored);
    }

    #[test]
    fn a_generation_has_forked_from_the_same_or_a_later_one_with_an_earlier_date() {
        let dated = |generation, unix_seconds: u64| {
            let mut meta = Meta::new(Uuid::nil(), Generation::new(generation), PartitionCount::DEFAULT, KeyHash::Xxh3);
            meta.set_date(Duration::from_secs(1_800_000_000 + unix_seconds));
            meta
        };

        let cases = [(1, 99, false), (2, 99, true), (3, 99, true), (2, 100, false), (3, 101, false)];

        for (generation, unix_seconds, expected) in cases {
            let other = dated(generation, unix_seconds);
            let has_forked = dated(2, 100).has_forked_from(other.generation, other.first_epoch.unwrap());

            assert_eq!(has_forked, expected, "generation {generation} at {unix_seconds}");
        }
    }

    #[test]
    fn the_first_epoch_grows_with_the_date_and_stays_within_its_generation() {
        let generation = Generation::new(2);
        let first_epoch = |unix_seconds| {
            let mut meta = Meta::new(Uuid::nil(), generation, PartitionCount::DEFAULT, KeyHash::Xxh3);
            meta.set_date(Duration::from_secs(unix_seconds));
            meta.first_epoch.unwrap().get()
        };

        let range = Epoch::first_of(generation).get()..Epoch::first_of(generation.next()).get();
        for unix_seconds in [0, 1_800_000_000, 5_000_000_000] {
            assert_eq!(first_epoch(unix_seconds + 1), first_epoch(unix_seconds) + 4);
            assert!(range.contains(&first_epoch(unix_seconds)));
        }
    }
}
