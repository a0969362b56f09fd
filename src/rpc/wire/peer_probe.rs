//! The *peer probe*: a link probe with headers, which tests the path to a node and asks which server it is on.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::bus::Headers;
use super::link_probe::{LINK_PROBE, ProbeReport};
use super::subject::{self, Intent};
use crate::connect::Probe;
use crate::types::{NodeId, NodeName, RingName};

const PADDING_HEADER: &str = "Nats-Ring-Padding";
/// More than an Ethernet frame.
const PADDING_BYTES: usize = 1600;
/// Asks the receiver to probe `<node>.<incarnation>`, and to return that node's response.
const TARGET_HEADER: &str = "Nats-Ring-Probe-Target";

/// What a node says about itself. It follows the [`ProbeReport`], as JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PeerReport {
    /// The server of its data connection.
    pub(crate) server: String,
    /// Whether it yields, or cannot reach the ring's bucket.
    #[serde(rename = "cut_off")]
    pub(crate) is_cut_off: bool,
}

impl PeerReport {
    pub(crate) fn encode(&self, link_report: ProbeReport) -> Bytes {
        let json = serde_json::to_vec(self).unwrap_or_default();
        [&link_report.encode()[..], &json].concat().into()
    }

    pub(crate) fn decode(response: &Bytes) -> Option<Self> {
        let (_, json) = ProbeReport::split(response)?;
        serde_json::from_slice(&json).ok()
    }
}

pub(crate) fn padding(max_payload: usize) -> Headers {
    vec![(PADDING_HEADER.to_owned(), "x".repeat(PADDING_BYTES.min(max_payload / 2)))]
}

pub(crate) fn peer_probe(ring: &RingName, peer: &NodeId, max_payload: usize) -> Probe {
    probe_with(ring, peer, padding(max_payload))
}

/// Asks `witness` to probe `target`.
pub(crate) fn witness_probe(ring: &RingName, witness: &NodeId, target: &NodeId) -> Probe {
    let headers = vec![(TARGET_HEADER.to_owned(), format!("{}.{}", target.node, target.incarnation.token()))];
    let accepts = |response: &[u8]| PeerReport::decode(&Bytes::copy_from_slice(response)).is_some();

    Probe { accepts, ..probe_with(ring, witness, headers) }
}

fn probe_with(ring: &RingName, peer: &NodeId, headers: Headers) -> Probe {
    let subject = Intent::Call.at(&subject::node(ring, peer));
    Probe { headers, payload: Bytes::from_static(LINK_PROBE), ..Probe::new(subject) }
}

/// The subject that a witness is asked to probe, if the headers name a node.
pub(crate) fn target_subject(ring: &RingName, headers: &Headers) -> Option<String> {
    let (_, target) = headers.iter().find(|(name, _)| name == TARGET_HEADER)?;
    let (node, incarnation) = target.split_once('.')?;

    // Both must be single tokens, which every valid name is.
    let node = NodeName::new(node).ok()?;
    let incarnation = NodeName::new(incarnation).ok()?;

    Some(Intent::Call.at(&subject::node_with_token(ring, &node, incarnation.as_str())))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::types::{Incarnation, Time};

    #[test]
    fn a_peer_report_extends_the_report_that_release_0_4_reads() {
        let link_report = ProbeReport { now: Time::ZERO, losses: 3 };
        let report = PeerReport { server: "s".to_owned(), is_cut_off: true };
        let response = report.encode(link_report);

        assert!(response.ends_with(br#"{"server":"s","cut_off":true}"#));
        assert_eq!(ProbeReport::decode(&response), Some(link_report));
        assert_eq!(PeerReport::decode(&response), Some(report));
        assert_eq!(PeerReport::decode(&link_report.encode()), None);
    }

    #[test]
    fn a_witness_probes_only_the_call_subject_of_a_node() {
        let ring = RingName::new("r").unwrap();
        let incarnation = Incarnation { start: u64::MAX, id: uuid::Uuid::max() };
        let id = NodeId { node: NodeName::new("a").unwrap(), incarnation };

        let probe = witness_probe(&ring, &id, &id);
        assert_eq!(target_subject(&ring, &probe.headers), Some(probe.subject));

        for invalid in ["a", "a.b.drain", "a.b c", "*.>", "."] {
            assert_eq!(target_subject(&ring, &vec![(TARGET_HEADER.to_owned(), invalid.to_owned())]), None);
        }
    }
}
