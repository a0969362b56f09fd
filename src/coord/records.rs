//! The records in the coordination store: one versioned JSON value per key.
//!
//! A record in any other format than `FORMAT` is rejected, never interpreted.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::member_facts::MemberFacts;
use super::meta::Meta;
use super::ring_config::RingConfig;
use super::store::Revision;
use crate::types::{Epoch, Generation, Incarnation, NodeId, NodeName, PartitionId, Version};

/// The format this release writes, and the only one it reads.
pub(crate) const FORMAT: u32 = 1;
/// The prefix of every value that this version encodes.
const FORMAT_PREFIX: &[u8] = b"{\"format\":1,";

/// A key of the ring's bucket.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Key {
    /// The ring's identity. It changes only after metadata loss.
    Meta,
    /// Settings that operators can change at runtime.
    Config,
    /// A node's right to act.
    Lease(NodeName),
    /// A node's self-reported state.
    Member(NodeName),
    /// The intended assignment of partitions.
    Plan,
    /// The claim on a partition.
    Own(PartitionId),
}

impl Key {
    /// Returns the key in its stored form.
    pub fn text(&self) -> String {
        match self {
            Self::Meta => "meta".to_owned(),
            Self::Config => "config".to_owned(),
            Self::Plan => "plan".to_owned(),
            Self::Lease(node) => ["lease.", node.as_str()].concat(),
            Self::Member(node) => ["member.", node.as_str()].concat(),
            Self::Own(partition) => format!("own.{partition}"),
        }
    }

    /// Parses a stored key. Returns `None` for an unknown key.
    pub fn parse(text: &str) -> Option<Self> {
        match text.split_once('.') {
            None => match text {
                "meta" => Some(Self::Meta),
                "config" => Some(Self::Config),
                "plan" => Some(Self::Plan),
                _ => None,
            },
            Some(("lease", node)) => NodeName::new(node).ok().map(Self::Lease),
            Some(("member", node)) => NodeName::new(node).ok().map(Self::Member),
            Some(("own", partition)) => partition.parse().ok().map(|number| Self::Own(PartitionId::new(number))),
            Some(_) => None,
        }
    }
}

/// State of a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LeaseState {
    /// Renewed by its holder.
    Live,
    /// Released by its holder.
    Left,
    /// Revoked by another node after a full lease without a renewal, or by `end_lease` after the holder's process
    /// exited.
    Evicted,
}

/// `lease.<node>`: a node's right to act. It outlives its holder, as positive evidence of how the incarnation ended,
/// until the coordinator's garbage collection removes it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Lease {
    /// The holder's incarnation.
    pub incarnation: Incarnation,
    /// Live, left or evicted.
    pub state: LeaseState,
    /// The number of heartbeats, that is, renewals.
    pub beat: u64,
    /// The lease's duration in milliseconds: how long other nodes wait after a renewal before they may evict the
    /// holder.
    pub lease_ms: u64,
    /// Recovery information, set if the node replicates and the incarnation began after metadata loss, that is, in a
    /// generation after the first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resumed: Option<RejoinInfo>,
}

impl Lease {
    /// Estimates how long the lease was held after renewal number `renewal`, at six renewals per lease duration.
    pub(crate) fn held_since(&self, renewal: u64) -> Duration {
        Duration::from_millis(self.beat.saturating_sub(renewal).saturating_mul(self.lease_ms) / 6)
    }
}

/// Recovery information that an incarnation publishes after metadata loss.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RejoinInfo {
    /// The generation in which this incarnation began. An older lease has a different one, or none.
    pub generation: Generation,
    /// The node's view of the ring before the metadata loss. `None` if its process has restarted since.
    pub knew: Option<PriorKnowledge>,
}

/// A process's knowledge of the ring before it rejoined after metadata loss.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PriorKnowledge {
    /// Generation of the newest plan that it knew.
    pub generation: Generation,
    /// That plan's version.
    pub plan: u64,
    /// Its previous incarnation.
    pub was: Incarnation,
}

/// The self-reported state of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberState {
    /// Accepts its share of partitions.
    Active,
    /// Leaving: hands off all partitions and accepts no new ones.
    Draining,
    /// Left voluntarily.
    Left,
}

/// `member.<node>`: written by that node, under its own incarnation only.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub struct Member {
    /// The incarnation that wrote this record.
    pub incarnation: Incarnation,
    /// Revision at which this incarnation's lease was created. Orders the members by age.
    pub since: Revision,
    /// Active, draining or left.
    pub state: MemberState,
    /// Failure zone, if any.
    pub zone: Option<String>,
    /// Share relative to other nodes.
    pub weight: u32,
    /// Its HTTP address, if any.
    pub http: Option<String>,
    /// Its release, and the other facts that it announces.
    #[serde(flatten, with = "super::stored_facts")]
    pub facts: MemberFacts,
    /// Partitions that this node failed to start. They are not assigned to it until it removes them from the list.
    pub excluded: Vec<PartitionId>,
    /// Whether it holds replicas of partitions that it does not own. Versions without replication omit this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replicates: bool,
    /// How long its replica assignments are reserved for its return if it goes offline, in milliseconds. With zero they
    /// are reassigned immediately.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub return_ms: u64,
}

impl Member {
    /// Whether the node has left and will bring back no replicas, which is how `forget` marks a dead node.
    pub(crate) fn is_forgotten(&self) -> bool {
        self.state == MemberState::Left && self.return_ms == 0 && !self.replicates
    }

    /// The zone by which its replicas are placed. Without one, the nodes on a machine fail together.
    pub(crate) fn failure_zone(&self) -> Option<&str> {
        self.zone.as_deref().or(self.facts.machine.as_deref())
    }

    /// Whether the node belongs to a stateful ring. It does so even while it is stopped, until an operator removes it.
    pub(crate) fn remains(&self) -> bool {
        // In the record of an earlier release, only a zero time to return shows that.
        let has_left = self.state == MemberState::Left && self.return_ms == 0;
        let leaves_for_good = self.facts.leaves_for_good || (has_left && self.facts.choices.is_none());

        self.facts.recovers_disks && !leaves_for_good && !self.is_forgotten()
    }
}

/// A member as recorded in the plan.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PlanMember {
    /// The node and its incarnation.
    pub id: NodeId,
    /// See [`Member::since`]. A lower revision means an older member.
    pub since: Revision,
    /// Whether it is draining.
    pub draining: bool,
    /// Its zone.
    pub zone: Option<String>,
    /// Its share relative to other nodes.
    pub weight: u32,
    /// Partitions that must not be assigned to it.
    pub excluded: Vec<PartitionId>,
    /// Whether it holds replicas of partitions that it does not own.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replicates: bool,
    /// How long its replica assignments are reserved for its return, in milliseconds, from its member record.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub return_ms: u64,
}

impl PlanMember {
    /// Builds the plan's entry from a node's member record.
    pub fn announced(node: &NodeName, member: &Member) -> Self {
        Self {
            id: NodeId { node: node.clone(), incarnation: member.incarnation },
            since: member.since,
            draining: member.state == MemberState::Draining,
            zone: member.failure_zone().map(str::to_owned),
            weight: member.weight,
            excluded: member.excluded.clone(),
            replicates: member.replicates,
            return_ms: member.return_ms,
        }
    }
}

/// Omits a default, so that the encoding matches that of earlier versions.
#[allow(clippy::trivially_copy_pass_by_ref)] // Signature required by serde.
fn is_zero(value: &u64) -> bool {
    *value == 0
}

/// Replica assignments reserved for a node that is offline, or has returned and is catching up.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PlanReservation {
    /// The incarnation that held them. If a plan member has the same name and another incarnation, the node has
    /// returned but not yet caught up on every partition.
    pub id: NodeId,
    /// The zone it was in.
    pub zone: Option<String>,
    /// Duration of the reservation in milliseconds, which each node counts from when it first saw this node offline. It
    /// restarts when this node returns.
    pub return_ms: u64,
    /// The reserved partitions.
    pub partitions: Vec<PartitionId>,
}

/// `plan`: the intended assignment of partitions to nodes. Written by the coordinator.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PlanRecord {
    /// Grows with each plan.
    pub version: u64,
    /// The coordinator that wrote it.
    pub author: NodeId,
    /// The generation in which it was written.
    pub generation: Generation,
    /// Live members, oldest first.
    pub members: Vec<PlanMember>,
    /// Dead incarnations that still appear in claims.
    pub gone: Vec<NodeId>,
    /// The replicas of each partition, intended owner first. Empty if no node can hold the partition.
    pub rows: Vec<Vec<NodeName>>,
    /// The ring configuration from which it was computed.
    #[serde(default)]
    pub config: RingConfig,
    /// Replica assignments left vacant in `rows` for nodes that may return.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept: Vec<PlanReservation>,
    /// After metadata loss, the generation and version of the last plan that the nodes had restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resumed_from: Option<(Generation, u64)>,
}

/// State of a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClaimState {
    /// Owned.
    Held,
    /// Owned, but its state is still being recovered from the surviving replicas.
    Recovering,
    /// Unowned. Any node in the partition's plan row may claim it.
    Released,
}

/// `own.<p>`: the authoritative record of a partition's owner.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Claim {
    /// The generation in which it was written.
    pub generation: Generation,
    /// Increases with each new owner.
    pub epoch: Epoch,
    /// The owner, or the last owner if the claim is released.
    pub owner: NodeId,
    /// In-sync replicas, the owner included.
    pub replicas: Vec<NodeId>,
    /// Held, recovering, released.
    pub state: ClaimState,
    /// The nodes outside the in-sync set that have every acknowledged write.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub eligible: Vec<NodeId>,
    /// In a released claim, the version of the partition's last write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_write: Option<Version>,
}

impl Claim {
    /// A claim without eligible nodes or a last write.
    pub fn new(generation: Generation, epoch: Epoch, owner: NodeId, replicas: Vec<NodeId>, state: ClaimState) -> Self {
        Self { generation, epoch, owner, replicas, state, eligible: Vec::new(), last_write: None }
    }

    /// Whether its owner has finished recovering the partition in `generation`.
    pub(crate) fn has_served_in(&self, generation: Generation) -> bool {
        self.generation == generation && self.state != ClaimState::Recovering
    }

    /// The claim that replaces this one in the same epoch. The caller must decide which nodes remain eligible.
    pub(crate) fn with_set(&self, replicas: Vec<NodeId>, eligible: Vec<NodeId>) -> Self {
        Self { eligible, ..Self::new(self.generation, self.epoch, self.owner.clone(), replicas, self.state) }
    }

    /// Whether both claims have the same generation, epoch, owner, in-sync set and state.
    pub(crate) fn has_same_ownership(&self, other: &Self) -> bool {
        self.generation == other.generation
            && self.epoch == other.epoch
            && self.owner == other.owner
            && self.replicas == other.replicas
            && self.state == other.state
    }

    /// The owner, unless the claim was released.
    pub fn holder(&self) -> Option<&NodeId> {
        (self.state != ClaimState::Released).then_some(&self.owner)
    }
}

/// A record of any type.
#[derive(Debug, Clone, PartialEq, Hash)]
pub enum Record {
    /// `meta`
    Meta(Meta),
    /// `config`, or its decoding error. On an error, nodes keep the last valid configuration.
    Config(Result<RingConfig, String>),
    /// `lease.<node>`
    Lease(Lease),
    /// `member.<node>`
    Member(Member),
    /// `plan`
    Plan(PlanRecord),
    /// `own.<p>`
    Own(Claim),
}

/// A value that cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    /// Not JSON of the expected shape.
    #[error("cannot decode the value of key '{key}': {source}")]
    Malformed {
        /// The record's key.
        key: String,
        /// The decoder's error.
        source: serde_json::Error,
    },
    /// Written in another version's format.
    #[error("the value of key '{key}' has format {found}, this release reads format {FORMAT}: upgrade this node")]
    Format {
        /// The record's key.
        key: String,
        /// Its format.
        found: u32,
    },
}

#[derive(Serialize)]
struct VersionedRecord<'a, T> {
    format: u32,
    #[serde(flatten)]
    body: &'a T,
}

#[derive(Deserialize)]
struct FormatOnly {
    format: u32,
}

pub(super) fn encode_body<T: Serialize>(body: &T) -> Bytes {
    // Plain data with string keys: serialising it cannot fail.
    serde_json::to_vec(&VersionedRecord { format: FORMAT, body }).unwrap_or_default().into()
}

fn decode_body<T: DeserializeOwned>(key: &Key, value: &[u8]) -> Result<T, RecordError> {
    let malformed = |source| RecordError::Malformed { key: key.text(), source };

    // Fast path: every version so far writes `format` first, which saves a separate parse.
    if !value.starts_with(FORMAT_PREFIX) {
        let FormatOnly { format } = serde_json::from_slice(value).map_err(malformed)?;
        if format != FORMAT {
            return Err(RecordError::Format { key: key.text(), found: format });
        }
    }

    // Validating UTF-8 once saves the parser from validating each string.
    match str::from_utf8(value) {
        Ok(text) => serde_json::from_str(text),
        Err(_) => serde_json::from_slice(value),
    }
    .map_err(malformed)
}

impl Record {
    /// Encodes the record as a KV value.
    pub fn encode(&self) -> Bytes {
        match self {
            Self::Meta(body) => encode_body(body),
            Self::Config(Ok(body)) => encode_body(body),
            // An undecodable configuration is never written back.
            Self::Config(Err(_)) => Bytes::new(),
            Self::Lease(body) => encode_body(body),
            Self::Member(body) => encode_body(body),
            Self::Plan(body) => encode_body(body),
            Self::Own(body) => encode_body(body),
        }
    }

    /// Decodes a KV value.
    ///
    /// # Errors
    /// [`RecordError`] if the value is not JSON of the expected shape, or has another format.
    pub fn decode(key: &Key, value: &[u8]) -> Result<Self, RecordError> {
        Ok(match key {
            Key::Meta => Self::Meta(decode_body(key, value)?),
            Key::Config => Self::Config(
                decode_body::<RingConfig>(key, value)
                    .map(RingConfig::without_format)
                    .map_err(|error| error.to_string()),
            ),
            Key::Lease(_) => Self::Lease(decode_body(key, value)?),
            Key::Member(_) => Self::Member(decode_body(key, value)?),
            Key::Plan => Self::Plan(decode_body(key, value)?),
            Key::Own(_) => Self::Own(decode_body(key, value)?),
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::coord::OnLoss;
    use crate::types::Consistency;

    fn claim() -> Record {
        let owner = NodeId {
            node: NodeName::new("node-1").unwrap(),
            incarnation: Incarnation { start: 3, id: Uuid::from_u128(9) },
        };

        Record::Own(Claim {
            generation: Generation::new(1),
            epoch: Epoch::new(4),
            owner: owner.clone(),
            replicas: vec![owner],
            state: ClaimState::Held,
            eligible: Vec::new(),
            last_write: None,
        })
    }

    #[test]
    fn the_stored_form_of_a_claims_optional_fields_is_stable() {
        let required = concat!(
            r#"{"format":1,"generation":1,"epoch":4,"#,
            r#""owner":{"node":"a","incarnation":{"start":3,"id":"00000000-0000-0000-0000-000000000009"}},"#,
            r#""replicas":[],"state":"released""#
        );
        let optional = concat!(
            r#""eligible":[{"node":"b","incarnation":{"start":2,"id":"00000000-0000-0000-0000-000000000007"}}],"#,
            r#""last_write":{"epoch":4,"sequence":17}"#
        );

        let stored = format!("{required},{optional}}}");
        let record = Record::decode(&Key::Own(PartitionId::new(7)), stored.as_bytes()).unwrap();
        assert_eq!(record.encode(), stored);

        let Record::Own(claim) = record else { panic!("no claim") };
        assert_eq!(claim.eligible[0].node.as_str(), "b");
        assert_eq!(claim.last_write.unwrap().sequence, 17);

        let rewritten = claim.with_set(Vec::new(), Vec::new());
        assert_eq!(Record::Own(rewritten).encode(), format!("{required}}}"));
    }

    #[test]
    fn a_record_reads_back_as_it_was_written() {
        let key = Key::Own(PartitionId::new(7));
        assert_eq!(Record::decode(&key, &claim().encode()).unwrap(), claim());
    }

    #[test]
    fn the_format_field_may_appear_anywhere_in_a_record() {
        let key = Key::Own(PartitionId::new(7));
        let text = String::from_utf8(claim().encode().to_vec()).unwrap();
        assert!(text.as_bytes().starts_with(FORMAT_PREFIX));

        let format_last = text.replace("\"format\":1,", "").replace("\"held\"}", "\"held\",\"format\": 1}");
        assert_eq!(Record::decode(&key, format_last.as_bytes()).unwrap(), claim());

        let without_format = text.replace("\"format\":1,", "");
        assert!(matches!(Record::decode(&key, without_format.as_bytes()), Err(RecordError::Malformed { .. })));
    }

    #[test]
    fn a_record_of_another_format_is_rejected_with_its_format() {
        let key = Key::Own(PartitionId::new(7));
        let newer = String::from_utf8(claim().encode().to_vec()).unwrap().replace("\"format\":1", "\"format\":2");
        let error = Record::decode(&key, newer.as_bytes()).unwrap_err();
        assert!(matches!(error, RecordError::Format { found: 2, .. }), "{error}");
    }

    fn config(text: &str) -> Result<RingConfig, String> {
        match Record::decode(&Key::Config, text.as_bytes()) {
            Ok(Record::Config(config)) => config,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_config_preserves_unknown_fields() {
        let text = r#"{"format":1,"paused":true,"pins":{"17":"b"},"later":{"limit":3}}"#;
        let mut decoded = config(text).unwrap();
        assert_eq!((decoded.paused, decoded.cordoned.len()), (true, 0));
        assert_eq!(decoded.pins[&PartitionId::new(17)].as_str(), "b");

        decoded.cordoned.insert(NodeName::new("a").unwrap());
        let written: serde_json::Value = serde_json::from_slice(&Record::Config(Ok(decoded)).encode()).unwrap();
        let expected = serde_json::json!({"format": 1, "paused": true, "cordoned": ["a"], "pins": {"17": "b"},
            "later": {"limit": 3}});
        assert_eq!(written, expected);
    }

    #[test]
    fn an_invalid_config_decodes_to_a_record_with_an_error() {
        assert_eq!(config(r#"{"format":1}"#).unwrap(), RingConfig::default());

        for bad in ["", "{}", "[]", r#"{"format":1,"paused":"yes"}"#, r#"{"format":1,"cordoned":["a b"]}"#] {
            assert!(config(bad).unwrap_err().contains("'config'"), "{bad}");
        }

        assert!(config(r#"{"format":2}"#).unwrap_err().contains("format 2"));

        for bad in ["0", "8", "256", "\"3\"", "-1"] {
            let error = config(&format!("{{\"format\":1,\"replicas\":{bad}}}")).unwrap_err();
            assert!(error.contains("'config'"), "{error}");
        }

        assert!(config(r#"{"format":1,"replicas":8}"#).unwrap_err().contains("from 1 to 7"));
        assert!(config(r#"{"format":1,"consistency":"most"}"#).is_err());
        assert!(config(r#"{"format":1,"on_loss":"panic"}"#).is_err());
    }

    #[test]
    fn replication_settings_round_trip_and_have_defaults() {
        let text = r#"{"format":1,"paused":false,"cordoned":[],"pins":{},"replicas":2,"consistency":"quorum","on_loss":"wait"}"#;
        let decoded = config(text).unwrap();
        assert_eq!(
            (decoded.factor().get(), decoded.consistency, decoded.on_loss),
            (2, Consistency::Quorum, OnLoss::Wait)
        );
        assert_eq!(Record::Config(Ok(decoded)).encode(), text);

        let absent = config(r#"{"format":1}"#).unwrap();
        assert_eq!((absent.replicas, absent.factor().get()), (None, 3));
        assert_eq!((absent.consistency, absent.on_loss), (Consistency::Eventual, OnLoss::Accept));
    }

    #[test]
    fn keys_round_trip() {
        let node = NodeName::new("node-1").unwrap();
        for key in [
            Key::Meta,
            Key::Config,
            Key::Plan,
            Key::Lease(node.clone()),
            Key::Member(node),
            Key::Own(PartitionId::new(63)),
        ] {
            assert_eq!(Key::parse(&key.text()), Some(key));
        }

        assert_eq!(Key::parse("own.x"), None);
        assert_eq!(Key::parse("other"), None);
    }
}
