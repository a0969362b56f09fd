//! Builds and parses the NATS subjects of a ring.

use crate::types::{NodeId, NodeName, PartitionId, RingName};

/// Queue group for requests that any node may handle.
pub const QUEUE: &str = "nats-ring";
const KEY_TOKEN: &str = "key";
const PARTITION_TOKEN: &str = "p";

/// `<ring>.<operation>`: any node, which forwards to the owner.
pub(crate) fn entry(ring: &RingName, operation: &str) -> String {
    format!("{ring}.{operation}")
}

/// `<ring>.key.>`: like [`entry`], but with the key in the subject. A NATS subject mapping can rewrite such a subject
/// to the partition's subject.
pub(crate) fn keyed(ring: &RingName) -> String {
    format!("{ring}.{KEY_TOKEN}.>")
}

/// `<ring>.key.<operation>.*`, for display. The wildcard represents the key.
pub(crate) fn keyed_operation(ring: &RingName, operation: &str) -> String {
    format!("{ring}.{KEY_TOKEN}.{operation}.*")
}

/// Whether the subject's form requires a key after the operation.
pub(crate) fn wants_key(subject: &str) -> bool {
    let Some((_, rest)) = split_first_token(subject) else { return false };

    rest.strip_prefix(KEY_TOKEN).is_some_and(|rest| rest.starts_with('.'))
}

/// Like `split_once('.')`, which is slower on text as short as a subject.
fn split_first_token(subject: &str) -> Option<(&str, &str)> {
    let dot = memchr::memchr(b'.', subject.as_bytes())?;

    Some((&subject[..dot], &subject[dot + 1..]))
}

/// Whether `subject` is `<ring>.<operation>`, with neither key nor partition.
pub(crate) fn is_plain(subject: &str) -> bool {
    subject.split('.').count() == 2
}

/// `<ring>.p.<partition>.>`: the partition's owner. The subject may include the key.
pub(crate) fn partition(ring: &RingName, partition: PartitionId) -> String {
    format!("{ring}.{PARTITION_TOKEN}.{partition}.>")
}

/// The start of every [`partition`] subject.
pub(crate) fn partition_prefix(ring: &RingName) -> String {
    format!("{ring}.{PARTITION_TOKEN}.")
}

/// Returns a concrete subject that matches a pattern ending in `>`. The substituted token has no meaning.
pub(crate) fn matching_subject(pattern: &str) -> String {
    pattern.replace('>', "nop")
}

/// The operation and key in the subject of a request from a plain client: any NATS client that does not use this
/// library.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PlainSubject<'a> {
    /// The operation name.
    pub operation: &'a str,
    /// The key, if the subject includes one. It may contain dots.
    pub key: Option<&'a str>,
}

/// Parses `<ring>.<operation>`, `<ring>.key.<operation>.<key>`, `<ring>.p.<partition>.<operation>` and
/// `<ring>.p.<partition>.<operation>.<key>`. Ring names contain no dots.
pub(crate) fn parse_plain(subject: &str) -> PlainSubject<'_> {
    let (_, rest) = split_first_token(subject).unwrap_or(("", subject));
    let rest = match split_first_token(rest) {
        Some((KEY_TOKEN, rest)) => rest,
        Some((PARTITION_TOKEN, rest)) => split_first_token(rest).map_or(rest, |(_, rest)| rest),
        _ => return PlainSubject { operation: rest, key: None },
    };

    match split_first_token(rest) {
        Some((operation, key)) => PlainSubject { operation, key: Some(key) },
        None => PlainSubject { operation: rest, key: None },
    }
}

/// `<ring>.node.<node>.<incarnation>`: the prefix of all node-to-node subjects. An [`Intent`] token follows it.
pub(crate) fn node(ring: &RingName, id: &NodeId) -> String {
    node_with_token(ring, &id.node, &id.incarnation.token())
}

/// Like `node`, given the incarnation's token.
pub(crate) fn node_with_token(ring: &RingName, node: &NodeName, incarnation: &str) -> String {
    [ring.as_str(), ".node.", node.as_str(), ".", incarnation].concat()
}

/// Whether the pattern subscribes to the subjects of exactly one node.
pub(crate) fn is_single_node_pattern(pattern: &str) -> bool {
    let tokens: Vec<&str> = pattern.split('.').collect();
    matches!(tokens[..], [ring, "node", node, incarnation, _] if ![ring, node, incarnation].contains(&"*"))
}

/// Whether requests to this subject (`Intent::Call`) may be bundled: sent several to one NATS message, if the receiver
/// supports that.
pub(crate) fn takes_bundles(subject: &str) -> bool {
    subject.ends_with(".call")
}

/// `<ring>.node.identity`: every node replies with its ring's identity, whatever the state of its lease.
pub(crate) fn identity(ring: &RingName) -> String {
    [ring.as_str(), ".node.identity"].concat()
}

/// `<ring>.node.health`: each node broadcasts its load and alerts here.
pub(crate) fn health(ring: &RingName) -> String {
    [ring.as_str(), ".node.health"].concat()
}

/// `<ring>.node.room`: a stateful node broadcasts its waiting sends here.
pub(crate) fn room(ring: &RingName) -> String {
    [ring.as_str(), ".node.room"].concat()
}

/// Patterns for every subject that the ring serves: `operations`, and the key, partition and node subjects.
pub(crate) fn all(ring: &RingName, operations: &[&str]) -> Vec<String> {
    let wildcards = [KEY_TOKEN, PARTITION_TOKEN, "node"].map(|token| format!("{ring}.{token}.>"));
    operations.iter().map(|operation| entry(ring, operation)).chain(wildcards).collect()
}

/// The last token of a subject.
pub(crate) fn last_token(subject: &str) -> &str {
    subject.bytes().rposition(|byte| byte == b'.').map_or(subject, |dot| &subject[dot + 1..])
}

/// The type of a message on a node's subject, given by the last token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    /// A request that a router sends, or a node forwards, to the key's owner.
    Call,
    /// Like `Call`, for a retry of a request that may already have been executed. Releases without deduplication do not
    /// recognise this token and ignore the request, so they cannot execute it twice.
    Again,
    /// A chunk of a partition's state.
    Chunk,
    /// A handoff offer that follows the chunks of the partition's state.
    Offer,
    /// A replication message.
    Copy,
    /// A handoff offer to a node that already has a replica.
    Switch,
    /// A notification that the sender is leaving the ring. The receiver responds once it knows the new owners of the
    /// sender's partitions.
    Farewell,
    /// An operator's request to drain the node.
    Drain,
    /// An operator's request for the node's status.
    Status,
}

impl Intent {
    /// The subject token of this intent.
    pub fn token(self) -> &'static str {
        match self {
            Self::Call => "call",
            Self::Again => "again",
            Self::Chunk => "chunk",
            Self::Offer => "offer",
            Self::Copy => "copy",
            Self::Switch => "switch",
            Self::Farewell => "farewell",
            Self::Drain => "drain",
            Self::Status => "status",
        }
    }

    /// Appends this intent's token to a node's subject.
    pub fn at(self, node_subject: &str) -> String {
        [node_subject, ".", self.token()].concat()
    }

    /// Parses a subject token.
    pub fn parse(token: &str) -> Option<Self> {
        let between_nodes =
            [Self::Call, Self::Again, Self::Chunk, Self::Offer, Self::Copy, Self::Switch, Self::Farewell];
        between_nodes.into_iter().chain([Self::Drain, Self::Status]).find(|intent| intent.token() == token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plain_subject_yields_the_operation_and_an_optional_key() {
        let with = |operation, key| PlainSubject { operation, key: Some(key) };
        let without = |operation| PlainSubject { operation, key: None };
        for (subject, expected) in [
            ("ring.get", without("get")),
            ("ring.p.7.get", without("get")),
            ("ring.p.7.get.user:1", with("get", "user:1")),
            ("ring.p.7.get.a.b.c", with("get", "a.b.c")),
            ("ring.key.set.{user:1}:a", with("set", "{user:1}:a")),
            ("ring.key.get.get", with("get", "get")),
            ("ring.key.get.p.7", with("get", "p.7")),
            ("ring.key.get", without("get")),
            ("key.get", without("get")),
            ("p.key.get.k", with("get", "k")),
        ] {
            assert_eq!(parse_plain(subject), expected, "{subject}");
        }
    }
}
