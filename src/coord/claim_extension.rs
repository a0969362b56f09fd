//! The optional fields of a stored claim. [`Claim`] is a released struct that cannot gain a field, so they are kept
//! beside it. An older release ignores them, and drops them when it rewrites the claim.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::record_watcher::{Update, read_entry};
use super::records::{Claim, Record, encode_body};
use super::store::Entry;
use crate::types::{NodeId, Version};

/// Most claims have none of these fields, and a search is cheaper than a second parse.
const FIELD_NAMES: [&[u8]; 2] = [b"\"eligible\"", b"\"last_write\""];

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct ClaimExtension {
    /// The nodes outside the in-sync set that have every acknowledged write.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) eligible: Vec<NodeId>,
    /// In a released claim, the version of the partition's last write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) last_write: Option<Version>,
}

#[derive(Serialize)]
struct ExtendedClaim<'a> {
    #[serde(flatten)]
    claim: &'a Claim,
    #[serde(flatten)]
    extension: &'a ClaimExtension,
}

impl ClaimExtension {
    pub(crate) fn with_eligible(eligible: Vec<NodeId>) -> Self {
        Self { eligible, last_write: None }
    }

    /// Encodes a record. Only a claim gets the extension's fields.
    pub(crate) fn encode(&self, record: &Record) -> Bytes {
        match record {
            Record::Own(claim) if *self != Self::default() => encode_body(&ExtendedClaim { claim, extension: self }),
            record => record.encode(),
        }
    }

    fn decode(value: &[u8]) -> Self {
        if FIELD_NAMES.iter().all(|name| memchr::memmem::find(value, name).is_none()) {
            return Self::default();
        }

        serde_json::from_slice(value).unwrap_or_default()
    }
}

/// A record as a watch delivered it, with its extension if it is a claim.
#[derive(Debug, Clone, PartialEq, Hash)]
pub(crate) struct ExtendedUpdate {
    pub(crate) update: Update,
    pub(crate) extension: ClaimExtension,
}

impl ExtendedUpdate {
    /// Like [`read_entry`].
    pub(crate) fn read(entry: Entry) -> Option<Self> {
        let value = entry.value.clone()?;
        let update = read_entry(entry)?;

        match update.record {
            Record::Own(_) => Some(Self { update, extension: ClaimExtension::decode(&value) }),
            _ => Some(update.into()),
        }
    }
}

impl From<Update> for ExtendedUpdate {
    fn from(update: Update) -> Self {
        Self { update, extension: ClaimExtension::default() }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::coord::{Key, Revision};
    use crate::types::PartitionId;

    const STORED: &str = concat!(
        r#"{"format":1,"generation":1,"epoch":4,"#,
        r#""owner":{"node":"a","incarnation":{"start":3,"id":"00000000-0000-0000-0000-000000000009"}},"#,
        r#""replicas":[],"state":"released","#,
        r#""eligible":[{"node":"b","incarnation":{"start":2,"id":"00000000-0000-0000-0000-000000000007"}}],"#,
        r#""last_write":{"epoch":4,"sequence":17}}"#
    );

    fn read(value: Bytes) -> ExtendedUpdate {
        ExtendedUpdate::read(Entry { key: "own.7".to_owned(), value: Some(value), revision: Revision(1) }).unwrap()
    }

    #[test]
    fn the_stored_form_is_stable() {
        let ExtendedUpdate { update, extension } = read(STORED.into());

        assert_eq!(extension.eligible[0].node.as_str(), "b");
        assert_eq!(extension.last_write.unwrap().sequence, 17);
        assert_eq!(extension.encode(&update.record), STORED);
    }

    #[test]
    fn an_older_release_reads_the_claim_and_writes_it_without_the_extension() {
        let record = Record::decode(&Key::Own(PartitionId::new(7)), STORED.as_bytes()).unwrap();

        assert_eq!(read(record.encode()).extension, ClaimExtension::default());
        assert_eq!(ClaimExtension::default().encode(&record), record.encode());
    }
}
