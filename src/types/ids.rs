//! Identifiers: partitions, nodes and their incarnations, epochs and fencing tokens.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use serde::de::{self, Deserializer, Visitor};
use serde::{Deserialize, Serialize, Serializer};
use uuid::Uuid;

/// Longest accepted ring or node name, in bytes.
pub(crate) const NAME_MAX_BYTES: usize = 64;

/// A name that is not valid as a single token of a subject and of a KV key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid {what} name '{given}': use 1 to {NAME_MAX_BYTES} of the characters a-z A-Z 0-9 - _ (the name becomes one \
     token of NATS subjects and keys)"
)]
pub struct InvalidName {
    /// The kind of name: `ring` or `node`.
    pub what: &'static str,
    /// The rejected text, truncated for display.
    pub given: String,
}

fn check_name(kind: &'static str, text: &str) -> Result<(), InvalidName> {
    let has_valid_length = (1..=NAME_MAX_BYTES).contains(&text.len());
    let has_valid_characters = text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_');
    if has_valid_length && has_valid_characters {
        return Ok(());
    }

    Err(InvalidName { what: kind, given: text.chars().take(NAME_MAX_BYTES + 1).collect() })
}

/// A name that is cheap to clone and compare. Most names differ or end within their first eight bytes, so comparing
/// `prefix` is usually enough.
#[derive(Clone)]
struct PrefixedName {
    /// The first eight bytes as a big-endian number, which sorts like the text. Shorter names are padded with zeros,
    /// which no name contains.
    prefix: u64,
    text: Arc<str>,
}

impl PrefixedName {
    fn new(text: &str) -> Self {
        let mut prefix = [0; 8];
        prefix.iter_mut().zip(text.bytes()).for_each(|(slot, byte)| *slot = byte);
        Self { prefix: u64::from_be_bytes(prefix), text: Arc::from(text) }
    }

    /// Whether the last byte of `prefix` is padding, which proves that `prefix` holds the whole name.
    fn fits_in_prefix(&self) -> bool {
        self.prefix.trailing_zeros() >= u8::BITS
    }
}

impl PartialEq for PrefixedName {
    fn eq(&self, other: &Self) -> bool {
        self.prefix == other.prefix && (self.fits_in_prefix() || self.text == other.text)
    }
}

impl Eq for PrefixedName {}

impl PartialOrd for PrefixedName {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for PrefixedName {
    fn cmp(&self, other: &Self) -> Ordering {
        match self.prefix.cmp(&other.prefix) {
            Ordering::Equal if !self.fits_in_prefix() => self.text.cmp(&other.text),
            order => order,
        }
    }
}

impl Hash for PrefixedName {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.text.hash(state);
    }
}

macro_rules! name_type {
    ($(#[$doc:meta])* $name:ident, $kind:literal) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(PrefixedName);

        impl $name {
            /// Checks that `text` is one subject token.
            ///
            /// # Errors
            /// [`InvalidName`] if it is empty, too long, or has invalid characters.
            pub fn new(text: impl AsRef<str>) -> Result<Self, InvalidName> {
                check_name($kind, text.as_ref())?;
                Ok(Self(PrefixedName::new(text.as_ref())))
            }

            /// The name as text.
            pub fn as_str(&self) -> &str {
                &self.0.text
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.as_str())
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                struct NameVisitor;
                impl Visitor<'_> for NameVisitor {
                    type Value = $name;

                    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                        f.write_str("a string")
                    }

                    fn visit_str<E: de::Error>(self, text: &str) -> Result<$name, E> {
                        $name::new(text).map_err(E::custom)
                    }
                }
                deserializer.deserialize_str(NameVisitor)
            }
        }

        impl FromStr for $name {
            type Err = InvalidName;
            fn from_str(text: &str) -> Result<Self, InvalidName> {
                Self::new(text)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }
    };
}

name_type!(
    /// The name of a ring (`--platform`): first token of all its subjects, part of its bucket's name.
    ///
    /// # Examples
    /// ```
    /// # fn main() -> Result<(), nats_ring::BoxError> {
    /// use nats_ring::RingName;
    ///
    /// let ring = RingName::new("sessions")?;
    /// assert_eq!(ring.as_str(), "sessions");
    /// assert!(RingName::new("eu.sessions").is_err()); // a dot would split the subject token
    /// # Ok(()) }
    /// ```
    RingName,
    "ring"
);

impl RingName {
    /// A command line for advice. It names the ring, because it would otherwise act on the default one.
    pub(crate) fn command(&self, arguments: impl fmt::Display) -> String {
        format!("nats-ring {arguments} --platform {self}")
    }

    /// The same for a text that has commands in single quotes, such as `see 'nats-ring alerts'`.
    pub(crate) fn add_to_commands(&self, text: &str) -> String {
        const START: &str = "'nats-ring ";
        const COMMANDS_WITHOUT_RING: [&str; 3] = ["dev", "sidecar", "config --help"];

        let complete = |rest: &str| match rest.split_once('\'') {
            Some((arguments, after))
                if !arguments.contains("--platform") && !COMMANDS_WITHOUT_RING.contains(&arguments) =>
            {
                format!("'{}'{after}", self.command(arguments))
            }
            _ => format!("{START}{rest}"),
        };

        let mut parts = text.split(START);
        let before = parts.next().unwrap_or_default().to_owned();

        parts.map(complete).fold(before, |text, part| text + &part)
    }
}

name_type!(
    /// The name of a node. It is stable across restarts, and at most one live process holds it.
    ///
    /// # Examples
    /// ```
    /// # fn main() -> Result<(), nats_ring::BoxError> {
    /// use nats_ring::NodeName;
    ///
    /// let node: NodeName = "node-1".parse()?;
    /// assert_eq!(node, NodeName::new("node-1")?);
    /// assert!(NodeName::new("node 1").is_err());
    /// # Ok(()) }
    /// ```
    NodeName,
    "node"
);

/// One partition, `0..P`: the unit of ownership, routing and handoff.
///
/// # Examples
/// ```
/// use nats_ring::{PartitionCount, PartitionId};
///
/// let mut requests = vec![0_u64; usize::from(PartitionCount::DEFAULT.get())];
/// let partition = PartitionId::new(61);
/// requests[partition.index()] += 1;
/// assert!(PartitionCount::DEFAULT.contains(partition));
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PartitionId(u16);

impl PartitionId {
    /// The partition with this number.
    pub const fn new(number: u16) -> Self {
        Self(number)
    }

    /// The partition number.
    pub const fn get(self) -> u16 {
        self.0
    }

    /// The partition number, for indexing a table of all partitions.
    pub const fn index(self) -> usize {
        self.0 as usize
    }
}

impl fmt::Display for PartitionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// How many partitions a ring has: fixed when the ring is created, 1 to [`PartitionCount::MAX`].
///
/// # Examples
/// ```
/// # fn main() -> Result<(), nats_ring::BoxError> {
/// use nats_ring::{PartitionCount, PartitionId};
///
/// let count = PartitionCount::new(256).ok_or("out of range")?;
/// assert_eq!(count.ids().last(), Some(PartitionId::new(255)));
/// assert_eq!(PartitionCount::new(0), None);
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u16", into = "u16")]
pub struct PartitionCount(u16);

impl PartitionCount {
    /// The maximum count. It is limited because the plan, a single KV value, names every partition's owner.
    pub const MAX: u16 = 4096;
    /// The default count.
    pub const DEFAULT: Self = Self(64);

    /// A count of partitions, or `None` outside 1 to [`Self::MAX`].
    pub const fn new(count: u16) -> Option<Self> {
        if count == 0 || count > Self::MAX { None } else { Some(Self(count)) }
    }

    /// The count as a number.
    pub const fn get(self) -> u16 {
        self.0
    }

    /// All partitions in order.
    pub fn ids(self) -> impl DoubleEndedIterator<Item = PartitionId> + ExactSizeIterator + Clone {
        (0..self.0).map(PartitionId)
    }

    /// Whether the partition exists in a ring of this size.
    pub const fn contains(self, partition: PartitionId) -> bool {
        partition.0 < self.0
    }
}

impl TryFrom<u16> for PartitionCount {
    type Error = String;
    fn try_from(count: u16) -> Result<Self, String> {
        Self::new(count).ok_or_else(|| format!("invalid partition count {count}: expected 1 to {}", Self::MAX))
    }
}

impl From<PartitionCount> for u16 {
    fn from(count: PartitionCount) -> u16 {
        count.0
    }
}

/// A partition's ownership counter, incremented at each change of owner. A replicated ring derives its first epoch from
/// the date, so that it does not repeat the versions of an earlier ring.
///
/// # Examples
/// ```
/// use nats_ring::Epoch;
///
/// let stored = Epoch::new(4); // for example, read from a database column
/// let after_takeover = stored.next();
/// assert!(after_takeover > stored);
/// assert_eq!(after_takeover.get(), 5);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Epoch(u64);

impl Epoch {
    /// Before the first owner.
    pub const ZERO: Self = Self(0);

    /// The epoch with this number.
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// The lowest epoch of a generation. It exceeds all epochs of earlier generations, so versions and tokens are never
    /// reused: each generation has a range of 2^32 epochs. The first generation starts at 1.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) const fn first_of(generation: Generation) -> Self {
        Self((generation.0.saturating_sub(1) << 32) + 1)
    }

    /// The epoch number.
    pub const fn get(self) -> u64 {
        self.0
    }

    /// The epoch of the next owner.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Counts recoveries from metadata loss, that is, from the deletion or rollback of the ring's bucket. A
/// [`FencingToken`] is ordered by generation first, then by epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Generation(u64);

impl Generation {
    /// The generation with this number.
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// The generation number.
    pub const fn get(self) -> u64 {
        self.0
    }

    /// The generation after this one.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// Whether a generation came before this one.
    pub(crate) const fn has_former(self) -> bool {
        self.0 > 1
    }
}

impl fmt::Display for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// One period of a node's membership: a start number that increases per name, and a unique ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Incarnation {
    /// The number of times this name has started, including this time.
    pub start: u64,
    /// Unique per start, so incarnations stay distinct even if the start number is rolled back.
    pub id: Uuid,
}

/// The UUID variant bits of an incarnation ID that contains a lease duration. A random UUID has `10` there.
const LEASE_MARK: u64 = 0b11 << 62;
/// The duration follows the mark, in 26 bits of milliseconds. The remaining bits stay random.
const LEASE_MAX_MS: u64 = (1 << 26) - 1;
const LEASE_SHIFT: u32 = 36;

impl Incarnation {
    /// Whether this incarnation inherits the replicas of `previous`, another incarnation of the same name. An
    /// incarnation that inherits replicas also keeps the first half of `id`, the *memory ID*. A memory ID of zero
    /// matches no other incarnation. Earlier releases randomise the whole ID on every start.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn continues(&self, previous: &Self) -> bool {
        let memory_id = self.id.as_u64_pair().0;
        let previous_memory_id = previous.id.as_u64_pair().0;
        self == previous || (memory_id == previous_memory_id && memory_id != 0)
    }

    /// Builds the `id` of an incarnation that inherits the replicas of `previous`, with its second half from `random`.
    pub(crate) fn inheriting_id(previous: Uuid, random: Uuid) -> Uuid {
        Uuid::from_u64_pair(previous.as_u64_pair().0, random.as_u64_pair().1)
    }

    /// Stores the lease duration in the second half of an incarnation's `id`. Every claim, plan and file that names the
    /// incarnation then tells how long it may act, even one that an earlier release has rewritten.
    pub(crate) fn id_with_lease(id: Uuid, lease: Duration) -> Uuid {
        let (memory_id, random) = id.as_u64_pair();
        let lease_ms = lease.as_millis().min(LEASE_MAX_MS.into()) as u64;
        Uuid::from_u64_pair(memory_id, LEASE_MARK | (lease_ms << LEASE_SHIFT) | (random % (1 << LEASE_SHIFT)))
    }

    /// The duration of this incarnation's lease. `None` if it ran a release before 0.4.
    pub(crate) fn lease(&self) -> Option<Duration> {
        let (_, bits) = self.id.as_u64_pair();
        (bits & LEASE_MARK == LEASE_MARK).then(|| Duration::from_millis((bits >> LEASE_SHIFT) & LEASE_MAX_MS))
    }

    /// Formats the incarnation as one subject token.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn token(&self) -> String {
        let mut id = Uuid::encode_buffer();
        [&*self.start.to_string(), "-", self.id.simple().encode_lower(&mut id)].concat()
    }
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.start, self.id.simple())
    }
}

/// A specific incarnation of a node, as named in claims, plans and in-sync sets.
///
/// ```
/// use nats_ring::NodeId;
///
/// fn has_restarted(before: &NodeId, now: &NodeId) -> bool {
///     before.node == now.node && before.incarnation != now.incarnation
/// }
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId {
    /// The node's name.
    pub node: NodeName,
    /// The node's incarnation.
    pub incarnation: Incarnation,
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.node, self.incarnation.start)
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Identifies one period of ownership. An external store compares tokens to reject writes from a former owner.
///
/// Tokens of one ring are ordered by generation, then epoch. Two tokens with the same generation and epoch but
/// different incarnations conflict, and the one seen later must be rejected ([`FencingToken::admits`]).
///
/// # Examples
/// ```
/// use nats_ring::FencingToken;
///
/// /// Runs in the external store, atomically with the write. `highest` is stored per partition.
/// fn accept_write(highest: &mut Option<FencingToken>, token: &FencingToken) -> bool {
///     let accepted = highest.as_ref().is_none_or(|highest| highest.admits(token));
///     if accepted {
///         *highest = Some(token.clone());
///     }
///     accepted
/// }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FencingToken {
    /// The ring's random ID, which prevents comparing tokens of different rings. The type is from the `uuid` crate.
    pub ring: Uuid,
    /// The ring's generation.
    pub generation: Generation,
    /// The partition's epoch.
    pub epoch: Epoch,
    /// The owner's incarnation.
    pub incarnation: Incarnation,
}

impl FencingToken {
    /// Whether a store whose highest token so far is `self` may accept a write that carries `other`.
    pub fn admits(&self, other: &Self) -> bool {
        let highest = (self.generation, self.epoch);
        let offered = (other.generation, other.epoch);
        self.ring == other.ring && (offered > highest || (offered == highest && self.incarnation == other.incarnation))
    }
}

impl fmt::Display for FencingToken {
    /// `<ring>/<generation>/<epoch>/<incarnation>`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}/{}", self.ring.simple(), self.generation, self.epoch, self.incarnation)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_quoted_commands_that_lack_a_ring_get_its_name() {
        let complete = |text| RingName::new("shop").unwrap().add_to_commands(text);

        assert_eq!(
            complete("see 'nats-ring alerts', or run 'nats-ring forget b' for 'b'"),
            "see 'nats-ring alerts --platform shop', or run 'nats-ring forget b --platform shop' for 'b'"
        );

        for text in ["", "'nats-ring status --platform a'", "'nats-ring dev' runs", "key 'nats-ring is cut off"] {
            assert_eq!(complete(text), text);
        }
    }

    fn token(generation: u64, epoch: u64, id: u128) -> FencingToken {
        FencingToken {
            ring: Uuid::from_u128(7),
            generation: Generation::new(generation),
            epoch: Epoch::new(epoch),
            incarnation: Incarnation { start: 1, id: Uuid::from_u128(id) },
        }
    }

    #[test]
    fn names_that_are_not_one_subject_token_are_rejected() {
        for bad in ["", "a.b", "a b", "*", ">", "ü", "a/b", &"x".repeat(65)] {
            assert!(NodeName::new(bad).is_err(), "{bad:?} was accepted");
        }

        assert_eq!(NodeName::new("node-1_B").unwrap().as_str(), "node-1_B");
    }

    #[test]
    fn names_sort_like_their_text() {
        let texts = ["a", "a-", "a-1", "abcdefg", "abcdefgh", "abcdefgh-1", "abcdefgh-2", "abcdefgi", "b"];
        for (left, right) in texts.iter().flat_map(|left| texts.iter().map(move |right| (left, right))) {
            let names = (NodeName::new(left).unwrap(), NodeName::new(right).unwrap());
            assert_eq!(names.0.cmp(&names.1), left.cmp(right), "{left} {right}");
            assert_eq!(names.0 == names.1, left == right, "{left} {right}");
        }
    }

    #[test]
    fn a_generation_starts_above_all_epochs_of_the_previous_one() {
        let first = |generation| Epoch::first_of(Generation::new(generation)).get();
        assert_eq!((first(1), first(2), first(3)), (1, (1 << 32) + 1, (2 << 32) + 1));
    }

    #[test]
    fn an_incarnation_continues_those_with_the_same_memory_id() {
        let incarnation = |start, id| Incarnation { start, id };
        let first_id = Uuid::from_u64_pair(7, 1);
        let unrelated_id = Uuid::from_u64_pair(8, 2);
        let inherited_id = Incarnation::inheriting_id(first_id, unrelated_id);
        assert!(incarnation(2, inherited_id).continues(&incarnation(1, first_id)) && inherited_id != first_id);
        assert!(!incarnation(2, unrelated_id).continues(&incarnation(1, first_id)));
        assert!(
            !incarnation(2, Uuid::from_u128(1)).continues(&incarnation(1, Uuid::from_u128(2))),
            "a memory ID of zero matches nothing"
        );
        assert!(incarnation(2, Uuid::from_u128(1)).continues(&incarnation(2, Uuid::from_u128(1))));
    }

    #[test]
    fn tokens_order_by_generation_then_epoch_and_reject_a_second_incarnation() {
        assert!(token(1, 5, 1).admits(&token(2, 1, 2)));
        assert!(token(1, 5, 1).admits(&token(1, 6, 2)));
        assert!(token(1, 5, 1).admits(&token(1, 5, 1)));
        assert!(!token(1, 5, 1).admits(&token(1, 5, 2)));
        assert!(!token(1, 5, 1).admits(&token(1, 4, 1)));
        assert!(!token(2, 1, 1).admits(&token(1, 9, 1)));
    }
}
