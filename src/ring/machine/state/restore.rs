//! Progress in restoring the previous generation's records after metadata loss.

use std::collections::{BTreeMap, BTreeSet};

use crate::coord::{Key, Record, Revision};
use crate::ring::io::OpId;
use crate::ring::metadata_backup::MetadataBackup;
use crate::types::{Incarnation, PartitionId, Time, Version};

/// The remembered records, and those still to be restored.
#[derive(Debug, Clone, Default)]
pub(crate) struct RestoreState {
    pub(crate) backup: MetadataBackup,
    /// The keys whose records have yet to be written.
    pub(crate) remaining: BTreeSet<Key>,
    /// The key of each write in flight.
    pub(crate) writes: BTreeMap<OpId, Key>,
    pub(crate) retry_at: Time,
    /// The revision of the `meta` record that started this generation.
    pub(crate) generation_began_at: Option<Revision>,
    /// The revision of the stored `config`, recorded when the stored plan is replaced by the remembered one, unless an
    /// operator wrote that `config`. Only this revision may be overwritten, so an operator's later change is kept too.
    pub(crate) outdated_config: Option<Revision>,
    /// The partitions that must not start from this node's files, because those may be stale.
    pub(crate) rejected_files: BTreeSet<PartitionId>,
    /// The partitions of which this node's files had no replica, until a full sync of one begins.
    pub(crate) missing_replicas: BTreeSet<PartitionId>,
    /// The version of each replica that this incarnation started with.
    pub(crate) versions: BTreeMap<PartitionId, Version>,
    /// Those of them that are from an earlier boot.
    pub(crate) rebooted: BTreeSet<PartitionId>,
    /// The incarnation that saved this node's replicas and `backup`, if they come straight from its files.
    pub(crate) saved_by: Option<Incarnation>,
    /// Whether this incarnation ends because those files have turned out to be an old copy.
    pub(crate) has_outdated_files: bool,
    /// Whether it ends because other nodes serve older state than this node's.
    pub(crate) is_overtaken: bool,
}

impl RestoreState {
    /// The remembered record to write under `key`, if there is one.
    pub(crate) fn record(&self, key: &Key) -> Option<Record> {
        match key {
            Key::Own(partition) => self.backup.claims.get(partition).map(|entry| Record::Own(entry.claim.clone())),
            Key::Plan => self.backup.plan.clone().map(Record::Plan),
            Key::Config => self.backup.config.clone().map(|config| Record::Config(Ok(config))),
            _ => None,
        }
    }

    /// Whether the claim's owner was alive when last seen, and so gets the first chance to restore it.
    pub(crate) fn waits_for_owner(&self, key: &Key) -> bool {
        matches!(key, Key::Own(partition) if self.backup.claims.get(partition).is_some_and(|entry| entry.owner_was_live))
    }
}
