//! The form of [`MemberFacts`] in a member's record: the object `facts`, and *labels* in the field `version`.
//!
//! Up to release 0.8, a record had only the labels. They are the version's build metadata, as in `0.8.0+tags.wal`. A
//! node of 0.8 reads nothing else, and drops `facts` when it rewrites another node's record. Both forms are therefore
//! written, and the labels are read if `facts` is missing. No other file reads or writes labels.

use data_encoding::HEXLOWER;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::member_facts::MemberFacts;
use crate::types::{ServiceFacts, StateFacts, StoreFacts};

/// A node of 0.8 turns a feature off while any member lacks its label.
const FEATURES: [&str; 8] =
    ["tags", "db-writes", "renewals", "db-requeue", "grouped-appends", "use-reports", "complete-first", "inbox-relay"];
const STATE_FEATURES: [&str; 4] = ["full-replies", "portable-ids", "sends", "jobs"];
const SIDECAR_FEATURE: &str = "labelled-bodies";

const WRITE_AHEAD_LOG: &str = "wal";
const REFILLS: &str = "refills";
const DISK_RECOVERY: &str = "disk-recovery";
const WAS_FORGOTTEN: &str = "was-forgotten";
const INCOMPLETE_REPLICA: &str = "evicted";
const FULL: &str = "full";
const STATE_SYNC: &str = "state-sync";

const FIRST_START_PREFIX: &str = "first-start-";
const OPERATION_PREFIX: &str = "op-";
const STATE_QUOTA_PREFIX: &str = "state-quota-";
const SETTINGS_PREFIX: &str = "settings-";
const LOADS_PREFIX: &str = "loads-";
const WRITES_PREFIX: &str = "writes-";

#[derive(Serialize, Deserialize)]
struct StoredFacts {
    version: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    facts: Option<MemberFacts>,
}

pub(super) fn serialize<S: Serializer>(facts: &MemberFacts, serializer: S) -> Result<S::Ok, S::Error> {
    let has_facts = *facts != MemberFacts::of_release(&facts.release);
    let stored = StoredFacts { version: version_of(facts), facts: has_facts.then(|| facts.clone()) };

    stored.serialize(serializer)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<MemberFacts, D::Error> {
    let StoredFacts { version, facts } = StoredFacts::deserialize(deserializer)?;
    let (release, labels) = version.split_once('+').unwrap_or((&version, ""));
    let facts = facts.unwrap_or_else(|| parse_labels(labels));

    Ok(MemberFacts { release: release.to_owned(), ..facts })
}

fn version_of(facts: &MemberFacts) -> String {
    let mut labels = Vec::from_iter(features_of(facts).into_iter().map(str::to_owned));
    let flags = [
        (REFILLS, facts.takes_refills),
        (DISK_RECOVERY, facts.recovers_disks),
        (WRITE_AHEAD_LOG, facts.has_write_ahead_log),
        (WAS_FORGOTTEN, facts.was_forgotten),
        (INCOMPLETE_REPLICA, facts.memory.has_incomplete_replica),
        (FULL, facts.memory.is_full),
    ];

    labels.extend(flags.iter().filter(|(_, is_set)| *is_set).map(|(label, _)| (*label).to_owned()));
    labels.extend(facts.first_start.map(|start| format!("{FIRST_START_PREFIX}{start}")));
    labels.extend(service_labels(&facts.service));

    // A name with a dot fits only `<ring>.<operation>`, which needs no announcement.
    let operations = facts.operations.iter().filter(|operation| !operation.contains('.'));
    labels.extend(operations.map(|operation| format!("{OPERATION_PREFIX}{operation}")));

    if labels.is_empty() { facts.release.clone() } else { format!("{}+{}", facts.release, labels.join(".")) }
}

fn features_of(facts: &MemberFacts) -> Vec<&'static str> {
    // The record of an old member is rewritten when it is forgotten.
    if facts.is_too_old() {
        return Vec::new();
    }

    let mut features = FEATURES.to_vec();

    if facts.service.state.is_some() {
        features.extend(STATE_FEATURES);
    } else if facts.service.is_plain_sidecar() {
        features.push(SIDECAR_FEATURE);
    }

    features
}

fn service_labels(service: &ServiceFacts) -> Vec<String> {
    let mut labels = Vec::new();

    if let Some(state) = service.state {
        labels.push(format!("{STATE_QUOTA_PREFIX}{}", state.quota_bytes));
        labels.extend(state.syncs.then(|| STATE_SYNC.to_owned()));
    }

    for store in &service.stores {
        let prefix = HEXLOWER.encode(&store.prefix);
        labels.push(format!("{LOADS_PREFIX}{prefix}"));
        labels.extend(store.has_writer.then(|| format!("{WRITES_PREFIX}{prefix}")));
    }

    labels.extend(service.settings_hash.map(|hash| format!("{SETTINGS_PREFIX}{hash:x}")));
    labels
}

/// Unknown labels are ignored.
fn parse_labels(labels: &str) -> MemberFacts {
    let has = |wanted: &str| labels.split('.').any(|label| label == wanted);
    let values_of = |prefix: &'static str| labels.split('.').filter_map(move |label| label.strip_prefix(prefix));

    let quota_bytes = values_of(STATE_QUOTA_PREFIX).find_map(|bytes| bytes.parse().ok());
    let parse_store = |hex: &str| {
        let prefix = HEXLOWER.decode(hex.as_bytes()).ok()?;
        let has_writer = values_of(WRITES_PREFIX).any(|written| written == hex);

        Some(StoreFacts { prefix, has_writer })
    };

    let mut facts = MemberFacts {
        has_write_ahead_log: has(WRITE_AHEAD_LOG),
        takes_refills: has(REFILLS),
        recovers_disks: has(DISK_RECOVERY),
        first_start: values_of(FIRST_START_PREFIX).find_map(|start| start.parse().ok()),
        was_forgotten: has(WAS_FORGOTTEN),
        operations: values_of(OPERATION_PREFIX).map(str::to_owned).collect(),
        ..MemberFacts::default()
    };

    facts.memory.has_incomplete_replica = has(INCOMPLETE_REPLICA);
    facts.memory.is_full = has(FULL);
    facts.service = ServiceFacts {
        state: quota_bytes.map(|quota_bytes| StateFacts { quota_bytes, syncs: has(STATE_SYNC) }),
        stores: values_of(LOADS_PREFIX).filter_map(parse_store).collect(),
        settings_hash: values_of(SETTINGS_PREFIX).find_map(|hash| u64::from_str_radix(hash, 16).ok()),
    };

    facts
}

#[cfg(test)]
impl MemberFacts {
    /// Lets a test state a member's facts briefly, as in `0.8.0+disk-recovery.wal`.
    pub(crate) fn from_version(version: &str) -> Self {
        deserialize(serde_json::json!({ "version": version })).unwrap()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::{Value, json};

    use super::*;

    const COMMON: &str = "tags.db-writes.renewals.db-requeue.grouped-appends.use-reports.complete-first.inbox-relay";

    /// The labels of a cache, a sidecar and a stateful node of release 0.8.
    fn versions_of_0_8() -> [String; 3] {
        let stateful = "disk-recovery.state-quota-4096.full-replies.portable-ids.sends.jobs.settings-1f.state-sync";

        [
            format!("0.8.0+{COMMON}.refills.loads-613a.writes-613a.loads-.wal.evicted.full"),
            format!("0.8.0+{COMMON}.labelled-bodies.settings-ffffffffffffffff.op-add.op-get-all"),
            format!("0.8.0+{COMMON}.{stateful}.wal.first-start-12.was-forgotten.op-add"),
        ]
    }

    fn stored(facts: &MemberFacts) -> Value {
        serialize(facts, serde_json::value::Serializer).unwrap()
    }

    fn labels_in(version: &str) -> BTreeSet<&str> {
        version.split_once('+').unwrap().1.split('.').collect()
    }

    #[test]
    fn the_labels_of_release_0_8_become_fields() {
        let [cache, sidecar, stateful] = versions_of_0_8().map(|version| MemberFacts::from_version(&version));
        let written = StoreFacts { prefix: b"a:".to_vec(), has_writer: true };

        assert_eq!(cache.service.stores, [written, StoreFacts { prefix: Vec::new(), has_writer: false }]);
        assert!(cache.takes_refills && cache.memory.is_full && cache.memory.has_incomplete_replica);
        assert!(cache.has_write_ahead_log && !cache.recovers_disks);

        assert_eq!(sidecar.operations, ["add", "get-all"]);
        assert_eq!(sidecar.service.settings_hash, Some(u64::MAX));
        assert!(!sidecar.has_write_ahead_log);

        assert_eq!(stateful.service.state, Some(StateFacts { quota_bytes: 4096, syncs: true }));
        assert_eq!(stateful.first_start, Some(12));
        assert!(stateful.recovers_disks && stateful.was_forgotten && !stateful.memory.is_full);
    }

    #[test]
    fn a_node_of_release_0_8_finds_every_label_that_it_would_announce_itself() {
        for version in versions_of_0_8() {
            let stored = stored(&MemberFacts::from_version(&version));

            assert_eq!(labels_in(stored["version"].as_str().unwrap()), labels_in(&version));
        }
    }

    #[test]
    fn the_fields_hold_every_fact_without_the_labels() {
        for version in versions_of_0_8() {
            let facts = MemberFacts::from_version(&version);
            let without_labels = json!({ "version": "0.8.0", "facts": stored(&facts)["facts"] });

            assert_eq!(deserialize(without_labels).unwrap(), facts);
        }
    }

    #[test]
    fn the_rewritten_record_of_an_old_member_claims_no_features() {
        assert_eq!(stored(&MemberFacts::from_version("0.1.0")), json!({ "version": "0.1.0" }));
        assert_eq!(stored(&MemberFacts::from_version("0.4.0+tags.memory-9.wal"))["version"], "0.4.0+wal");
    }
}
